//! Enables authentication before the first client is accepted.

use std::fmt;
use std::sync::Once;

use api::Method;
use api::etcdserverpb::{AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};
use apply::{Cluster, Rejection};
use duties::membership::ids::{cluster_id, member_id};
use duties::waits::{self, Work};
use service::{Call, Credentials, Error, users};

use super::passwords::LONGEST;
use crate::Member;

/// The password that the user `root` gets if it does not exist yet.
#[derive(Clone, PartialEq, Eq)]
pub struct RootPassword {
    text: String,
    /// It has no effect on a cluster that has been written to, whose clients may have no password.
    is_for_new_cluster: bool,
    /// The settings let this process join a running cluster.
    may_join: bool,
    /// Nothing else has opened the client port to other machines.
    pub opens_port: bool,
}

impl RootPassword {
    /// # Errors
    /// It is empty, or too long for bcrypt.
    pub fn new(password: &str, is_for_new_cluster: bool, may_join: bool) -> Result<Self, String> {
        match password.len() {
            1..=LONGEST => {
                Ok(Self { text: password.to_owned(), is_for_new_cluster, may_join, opens_port: false })
            }
            _ => Err(format!("a password needs 1 to {LONGEST} bytes")),
        }
    }

    /// A process that has joined a cluster does not decide who may use it.
    fn spares_data(&self, member: &Member) -> bool {
        let token = &member.config().cluster_token;
        self.is_for_new_cluster
            || self.may_join && !is_founder(member.id(), &member.cluster(), member.cluster_id(), token)
    }
}

/// A founder's ID is a hash of its first peer URLs and the token, and the cluster's ID is a hash of the founders' IDs. The second
/// still holds after the URLs have changed, as they do when a lone or restored member gets `--join`.
fn is_founder(id: u64, cluster: &Cluster, of_cluster: u64, token: &str) -> bool {
    cluster.members.get(&id).is_some_and(|own| {
        id == member_id(&own.peer_urls, token)
            || of_cluster == cluster_id(&[id])
            || !own.is_learner && of_cluster == cluster_id(&cluster.voters())
    })
}

impl fmt::Debug for RootPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// The advice for a member whose password has no effect. A new cluster stays at revision 1 until authentication is enabled, even
/// across restarts, since it accepts no client before.
pub fn password_advice(member: &Member) -> Option<&'static str> {
    let password = member.config().root_password.as_ref()?;
    (password.spares_data(member) && member.store().current_revision() > 1 && !member.auth().is_enabled()).then_some(
        "ETCD_ROOT_PASSWORD has no effect, because the cluster already has data, so clients need no password. Run \
         `cairn user add root` and `cairn auth enable`, or remove the variable.",
    )
}

/// Whether only local clients may connect, because the password that has opened the client port does not protect it.
pub fn is_port_unprotected(member: &Member) -> bool {
    member.config().root_password.as_ref().is_some_and(|password| password.opens_port)
        && password_advice(member).is_some()
}

/// Returns once authentication is enabled, or the password has no effect. Each step can be repeated, so all members may do this at once.
pub(crate) async fn enable_authentication(member: &Member, password: &RootPassword) {
    if password.spares_data(member) && !member.auth().is_enabled() && password_advice(member).is_none() {
        // Until then, a new member may lack the cluster's data.
        member.published().await;
    }
    if let Some(advice) = password_advice(member) {
        // Each listener waits here.
        static WARNING: Once = Once::new();
        let closed = if password.opens_port {
            " Without authentication, only local clients can connect, unless you set --listen-client-urls."
        } else {
            ""
        };
        return WARNING.call_once(|| tracing::warn!("{advice}{closed}"));
    }
    while !member.auth().is_enabled() {
        if member.raft().leader() != 0
            && let Err(error) = propose(member, password).await
            && !member.auth().is_enabled()
        {
            tracing::warn!(%error, "cannot enable authentication yet, so no client is accepted");
            waits::report(member, Work::Authentication, Some(&error));
        }
        tokio::time::sleep(member.config().duties.heartbeat).await;
    }
    waits::report(member, Work::Authentication, None);
}

async fn propose(member: &Member, password: &RootPassword) -> Result<(), Error> {
    let (call, root) = (Call::new(Method::AuthEnable, Credentials::default()), || "root".to_owned());
    let user = AuthUserAddRequest { name: root(), password: password.text.clone(), ..Default::default() };
    match users::user_add(member, &call, user).await {
        Ok(_) | Err(Error::Rejected(Rejection::Auth(auth::Error::UserAlreadyExist))) => {}
        Err(error) => return Err(error),
    }
    users::user_grant_role(member, &call, AuthUserGrantRoleRequest { user: root(), role: root() }).await?;
    users::enable(member, &call, AuthEnableRequest {}).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn founders_are_told_from_added_members() {
        let member = |url: &str, token, is_learner| {
            let peer_urls = vec![url.to_owned()];
            apply::Member { id: member_id(&peer_urls, token), peer_urls, is_learner, ..Default::default() }
        };
        let (a, b) = (member("a", "first", false), member("b", "first", false));
        let (voter, learner) = (member("c", "time", false), member("d", "time", true));
        for (founders, added, token) in [
            (vec![&a], vec![&voter, &learner], "other"),
            (vec![&a, &b], vec![&voter, &learner], "first"),
            (vec![&a, &b], vec![&learner], "other"),
        ] {
            let ids: Vec<u64> = founders.iter().map(|founder| founder.id).collect();
            let members = founders.into_iter().chain(added).map(|one| (one.id, one.clone())).collect();
            let cluster = Cluster { members, ..Cluster::default() };
            // A replica is none of the members.
            for id in cluster.members.keys().chain(&[7]) {
                assert_eq!(
                    is_founder(*id, &cluster, cluster_id(&ids), token),
                    ids.contains(id),
                    "{cluster:?}"
                );
            }
        }
    }
}
