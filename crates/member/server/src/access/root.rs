//! Enables authentication before the first client is accepted, if `CAIRN_ROOT_PASSWORD` or
//! `ETCD_ROOT_PASSWORD` is set.
//!
//! Bitnami's image honors `ETCD_ROOT_PASSWORD`, but etcd's own image ignores it. So that variable may be a
//! leftover, and enforcing it would lock out the clients of a cluster in use. [`PasswordSetup::effect`]
//! decides whether it is enforced.
//!
//! In a container, a password also *opens the port*: unless the settings choose a client address, the member
//! listens on all interfaces instead of only on localhost.

use std::fmt;
use std::sync::Once;

use api::Method;
use api::etcdserverpb::{AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};
use apply::{Cluster, Rejection};
use controllers::membership::ids::{cluster_id, member_id};
use controllers::waits::{self, Work};
use service::{Call, Credentials, Error, users};

use super::passwords::LONGEST;
use crate::Member;

/// The facts about a container that decide what its password does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PasswordSetup {
    /// The password comes from `CAIRN_ROOT_PASSWORD`, which is always enforced.
    pub is_required: bool,
    /// The client address is set explicitly, by `--listen-client-urls` or by a configuration file.
    pub has_port: bool,
    /// `--join` is given. Such a member detects its own address, so the password is not what opens its port.
    pub has_join: bool,
    /// The process joins a cluster without `--join`: `--replica-of` or `--initial-cluster-state=existing` is
    /// given.
    pub joins_otherwise: bool,
    /// `ALLOW_NONE_AUTHENTICATION` is set, which opens the port with or without a password.
    pub allows_no_password: bool,
    /// The data directory is at the path of neither Bitnami's image nor Cairn's, so the cluster may have run
    /// in etcd's image, which ignores the password.
    pub may_be_etcds_image: bool,
}

/// What a password does to a cluster without authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    /// The password enables authentication.
    EnableAuthentication,
    /// The password has no effect.
    Ignore,
    /// The password does not enable authentication, so the port that it has opened serves only local clients.
    LocalOnly,
}

impl PasswordSetup {
    /// True if nothing but the password opens the client port to other machines.
    pub fn opens_port(self) -> bool {
        !(self.has_port || self.has_join || self.allows_no_password)
    }

    /// Decides what the password does. `is_in_use` is true if the cluster has been written to, so that it may
    /// have clients without a password. `was_added` is true unless this process is an initial member.
    #[rustfmt::skip]
    fn effect(self, is_in_use: bool, was_added: bool) -> Effect {
        match self {
            _ if self.is_required || !is_in_use                   => Effect::EnableAuthentication,
            Self { may_be_etcds_image: true, has_port: true, .. } => Effect::Ignore,
            _ if !was_added                                       => Effect::EnableAuthentication,
            _ if self.opens_port()                                => Effect::LocalOnly,
            _                                                     => Effect::Ignore,
        }
    }

    /// Whether this process was added to an existing cluster. Most initial members are recognized by their
    /// IDs (`has_initial_ids`, from [`is_initial_member`]). Any other process counts as added, unless its
    /// files record that it created the cluster and none of its flags makes it join one.
    fn was_added(self, has_initial_ids: bool, created_cluster: bool) -> bool {
        !has_initial_ids && (self.has_join || self.joins_otherwise || !created_cluster)
    }
}

/// The password that the user `root` gets if it does not exist yet.
#[derive(Clone, PartialEq, Eq)]
pub struct RootPassword {
    text: String,
    /// The settings that decide the password's effect.
    pub setup: PasswordSetup,
    /// Whether the data directory records that this member created its cluster, or was restored. It is set
    /// during the start.
    pub(crate) created_cluster: bool,
}

/// A password for `root` is empty, or too long for bcrypt.
#[derive(Debug, thiserror::Error)]
#[error("the password must be 1 to {LONGEST} bytes long")]
pub struct PasswordLengthError;

impl RootPassword {
    /// Checks the length of a password.
    ///
    /// # Errors
    /// The password is empty, or too long for bcrypt.
    pub fn new(password: &str, setup: PasswordSetup) -> Result<Self, PasswordLengthError> {
        match password.len() {
            1..=LONGEST => Ok(Self { text: password.to_owned(), setup, created_cluster: false }),
            _ => Err(PasswordLengthError),
        }
    }

    fn effect(&self, member: &Member, is_in_use: bool) -> Effect {
        let token = &member.config().cluster_token;
        let has_initial_ids = is_initial_member(member.id(), &member.cluster(), member.cluster_id(), token);
        self.setup.effect(is_in_use, self.setup.was_added(has_initial_ids, self.created_cluster))
    }
}

/// Whether the IDs prove that member `id` is an initial member. Such a member's ID is a hash of its first
/// peer URLs and the token, and the cluster ID is a hash of the initial members' IDs. The check of the
/// cluster ID still works after the URLs have changed, as they do when a single or restored member is
/// restarted with `--join`.
fn is_initial_member(id: u64, cluster: &Cluster, stored_cluster_id: u64, token: &str) -> bool {
    cluster.members.get(&id).is_some_and(|own| {
        id == member_id(&own.peer_urls, token)
            || stored_cluster_id == cluster_id(&[id])
            || !own.is_learner && stored_cluster_id == cluster_id(&cluster.voters())
    })
}

impl fmt::Debug for RootPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// The current effect of the member's password, or None once authentication is enabled. A new cluster accepts
/// no client before authentication is enabled, so it stays at revision 1 until then, even across restarts. A
/// higher revision therefore shows that the cluster is in use.
fn effect(member: &Member) -> Option<Effect> {
    let password = member.config().root_password.as_ref().filter(|_| !member.auth().is_enabled())?;
    Some(password.effect(member, member.store().current_revision() > 1))
}

/// The advice for a member whose password has no effect.
pub fn password_advice(member: &Member) -> Option<&'static str> {
    (effect(member)? != Effect::EnableAuthentication).then_some(
        "ETCD_ROOT_PASSWORD has no effect, because the cluster already has data, so clients need no password. Run \
         `cairn user add root` and `cairn auth enable`, or remove the variable.",
    )
}

/// Whether only local clients may connect, because the password that has opened the client port does not
/// protect it.
pub fn is_port_unprotected(member: &Member) -> bool {
    effect(member) == Some(Effect::LocalOnly)
}

/// Returns once authentication is enabled, or the password has no effect. Each step can be repeated, so all
/// members may do this at once.
///
/// The member must accept no clients until this function has returned.
pub(crate) async fn enable_authentication(member: &Member, password: &RootPassword) {
    if effect(member) == Some(Effect::EnableAuthentication)
        && password.effect(member, true) != Effect::EnableAuthentication
    {
        // The store looks unused, but the effect would differ for a cluster in use. A new member knows which
        // is the case only once it has caught up.
        member.published().await;
    }
    if let Some(advice) = password_advice(member) {
        // Each listener calls this function, but the warning is logged only once.
        static WARNING: Once = Once::new();
        let closed = if is_port_unprotected(member) {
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
            tracing::warn!(
                %error,
                "cannot enable authentication with the root password yet; retrying, and accepting no clients \
                 until that succeeds"
            );
            // `cairn status` lists this task as blocked, until the report without an error below clears that.
            waits::report(member, Work::Authentication, Some(&error));
        }
        tokio::time::sleep(member.config().duties.heartbeat).await;
    }
    waits::report(member, Work::Authentication, None);
}

async fn propose(member: &Member, password: &RootPassword) -> Result<(), Error> {
    let call = Call::new(Method::AuthEnable, Credentials::default());
    let root = || "root".to_owned();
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

    /// Every combination of the settings, of the use of the cluster, and of the evidence that the IDs and the
    /// files give of an initial member.
    fn combinations() -> impl Iterator<Item = (PasswordSetup, [bool; 3])> {
        (0..1 << 8).map(|bits: u32| {
            let [has_port, has_join, joins_otherwise, allows_no_password, may_be_etcds_image, rest @ ..] =
                std::array::from_fn::<bool, 8, _>(|at| bits >> at & 1 == 1);
            (
                PasswordSetup {
                    is_required: false,
                    has_port,
                    has_join,
                    joins_otherwise,
                    allows_no_password,
                    may_be_etcds_image,
                },
                rest,
            )
        })
    }

    fn effect(setup: PasswordSetup, [is_in_use, has_initial_ids, created_cluster]: [bool; 3]) -> Effect {
        setup.effect(is_in_use, setup.was_added(has_initial_ids, created_cluster))
    }

    #[test]
    fn added_members_spare_used_clusters_and_opened_ports_are_protected() {
        for (setup, facts @ [is_in_use, has_initial_ids, created_cluster]) in combinations() {
            let effect = effect(setup, facts);
            let is_added = !has_initial_ids && !created_cluster;
            assert!(
                !(is_added && is_in_use && effect == Effect::EnableAuthentication),
                "{setup:?} {facts:?}"
            );
            assert!(!(setup.opens_port() && effect == Effect::Ignore), "{setup:?} {facts:?}");
            assert!(is_in_use || effect == Effect::EnableAuthentication, "{setup:?} {facts:?}");
            assert_eq!(
                self::effect(PasswordSetup { is_required: true, ..setup }, facts),
                Effect::EnableAuthentication
            );
        }
    }

    #[test]
    fn an_initial_member_enforces_the_password_outside_etcds_image() {
        for (setup, facts @ [is_in_use, has_initial_ids, _]) in combinations() {
            if is_in_use && has_initial_ids {
                let is_spared = setup.may_be_etcds_image && setup.has_port;
                assert_eq!(
                    effect(setup, facts) == Effect::EnableAuthentication,
                    !is_spared,
                    "{setup:?} {facts:?}"
                );
            }
        }
    }

    #[test]
    fn initial_members_are_distinguished_from_added_ones() {
        let member = |url: &str, token, is_learner| {
            let peer_urls = vec![url.to_owned()];
            apply::Member { id: member_id(&peer_urls, token), peer_urls, is_learner, ..Default::default() }
        };
        let a = member("a", "first", false);
        let b = member("b", "first", false);
        let voter = member("c", "time", false);
        let learner = member("d", "time", true);
        for (initial_members, added, token) in [
            (vec![&a], vec![&voter, &learner], "other"),
            (vec![&a, &b], vec![&voter, &learner], "first"),
            (vec![&a, &b], vec![&learner], "other"),
        ] {
            let ids: Vec<u64> = initial_members.iter().map(|initial| initial.id).collect();
            let members = initial_members.into_iter().chain(added).map(|one| (one.id, one.clone())).collect();
            let cluster = Cluster { members, ..Cluster::default() };
            // A replica is not in the member list.
            for id in cluster.members.keys().chain(&[7]) {
                assert_eq!(
                    is_initial_member(*id, &cluster, cluster_id(&ids), token),
                    ids.contains(id),
                    "{cluster:?}"
                );
            }
        }
    }
}
