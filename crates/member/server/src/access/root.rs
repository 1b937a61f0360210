//! `CAIRN_ROOT_PASSWORD` and `ETCD_ROOT_PASSWORD`: enable authentication before the first client is accepted. The second may be left
//! over from an image that ignored it, so [`PasswordSetup::effect`] can spare the cluster.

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
    /// It is `CAIRN_ROOT_PASSWORD`, for which no other fact matters.
    pub is_required: bool,
    /// `--listen-client-urls` or a configuration file chooses the client port.
    pub has_port: bool,
    /// `--join` is given. Such a member detects its address, so the password supplies none.
    pub has_join: bool,
    /// `--replica-of` or `--initial-cluster-state=existing` is given.
    pub joins_otherwise: bool,
    /// `ALLOW_NONE_AUTHENTICATION` opens the port with or without a password.
    pub allows_no_password: bool,
    /// The data directory is neither Bitnami's nor Cairn's, and etcd's image ignores the password.
    pub may_be_etcds_image: bool,
}

/// What a password does to a cluster without authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    /// It enables authentication.
    Lock,
    /// Nothing.
    Ignore,
    /// Nothing, so the port that it has opened serves only local clients.
    LocalOnly,
}

impl PasswordSetup {
    /// True if nothing but the password opens the client port to other machines.
    pub fn opens_port(self) -> bool {
        !(self.has_port || self.has_join || self.allows_no_password)
    }

    /// `is_in_use` is true if the cluster has been written to, so that it may have clients without a password.
    #[rustfmt::skip]
    fn effect(self, is_in_use: bool, was_added: bool) -> Effect {
        match self {
            _ if self.is_required || !is_in_use                   => Effect::Lock,
            Self { may_be_etcds_image: true, has_port: true, .. } => Effect::Ignore,
            _ if !was_added                                       => Effect::Lock,
            _ if self.opens_port()                                => Effect::LocalOnly,
            _                                                     => Effect::Ignore,
        }
    }

    /// The IDs prove most founders. Any other process was added, unless its files say that it has founded the cluster and its flags
    /// do not say that it joins.
    fn was_added(self, has_founders_ids: bool, has_founded: bool) -> bool {
        !has_founders_ids && (self.has_join || self.joins_otherwise || !has_founded)
    }
}

/// The password that the user `root` gets if it does not exist yet.
#[derive(Clone, PartialEq, Eq)]
pub struct RootPassword {
    text: String,
    /// What the settings say.
    pub setup: PasswordSetup,
    /// The member's files are those of a founder or of a restore. The start sets this.
    pub(crate) has_founded: bool,
}

impl RootPassword {
    /// # Errors
    /// It is empty, or too long for bcrypt.
    pub fn new(password: &str, setup: PasswordSetup) -> Result<Self, String> {
        match password.len() {
            1..=LONGEST => Ok(Self { text: password.to_owned(), setup, has_founded: false }),
            _ => Err(format!("the password must be 1 to {LONGEST} bytes long")),
        }
    }

    fn effect(&self, member: &Member, is_in_use: bool) -> Effect {
        let token = &member.config().cluster_token;
        let has_founders_ids = is_founder(member.id(), &member.cluster(), member.cluster_id(), token);
        self.setup.effect(is_in_use, self.setup.was_added(has_founders_ids, self.has_founded))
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

/// The present effect of the member's password; none once authentication is enabled. A new cluster stays at revision 1 until then,
/// even across restarts, since it accepts no client before.
fn effect(member: &Member) -> Option<Effect> {
    let password = member.config().root_password.as_ref().filter(|_| !member.auth().is_enabled())?;
    Some(password.effect(member, member.store().current_revision() > 1))
}

/// The advice for a member whose password has no effect.
pub fn password_advice(member: &Member) -> Option<&'static str> {
    (effect(member)? != Effect::Lock).then_some(
        "ETCD_ROOT_PASSWORD has no effect, because the cluster already has data, so clients need no password. Run \
         `cairn user add root` and `cairn auth enable`, or remove the variable.",
    )
}

/// Whether only local clients may connect, because the password that has opened the client port does not protect it.
pub fn is_port_unprotected(member: &Member) -> bool {
    effect(member) == Some(Effect::LocalOnly)
}

/// Returns once authentication is enabled, or the password has no effect. Each step can be repeated, so all members may do this at once.
pub(crate) async fn enable_authentication(member: &Member, password: &RootPassword) {
    if effect(member) == Some(Effect::Lock) && password.effect(member, true) != Effect::Lock {
        // Until then, a new member may lack the cluster's data.
        member.published().await;
    }
    if let Some(advice) = password_advice(member) {
        // Each listener waits here.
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

    /// Every combination of the settings, of the use of the cluster, and of what the IDs and the files say about the founders.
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

    fn effect(setup: PasswordSetup, [is_in_use, has_founders_ids, has_founded]: [bool; 3]) -> Effect {
        setup.effect(is_in_use, setup.was_added(has_founders_ids, has_founded))
    }

    #[test]
    fn no_added_member_locks_a_cluster_in_use_and_no_opened_port_is_unprotected() {
        for (setup, facts @ [is_in_use, has_founders_ids, has_founded]) in combinations() {
            let effect = effect(setup, facts);
            let is_added = !has_founders_ids && !has_founded;
            assert!(!(is_added && is_in_use && effect == Effect::Lock), "{setup:?} {facts:?}");
            assert!(!(setup.opens_port() && effect == Effect::Ignore), "{setup:?} {facts:?}");
            assert!(is_in_use || effect == Effect::Lock, "{setup:?} {facts:?}");
            assert_eq!(self::effect(PasswordSetup { is_required: true, ..setup }, facts), Effect::Lock);
        }
    }

    #[test]
    fn a_founder_locks_a_cluster_in_use_unless_it_may_have_run_in_etcds_image() {
        for (setup, facts @ [is_in_use, has_founders_ids, _]) in combinations() {
            if is_in_use && has_founders_ids {
                let is_spared = setup.may_be_etcds_image && setup.has_port;
                assert_eq!(effect(setup, facts) == Effect::Lock, !is_spared, "{setup:?} {facts:?}");
            }
        }
    }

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
