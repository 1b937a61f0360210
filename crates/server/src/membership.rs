//! Client requests to change the members or the leader.
//!
//! Whether a member exists or a URL is taken is decided where entries are applied, on all members alike. Here one
//! member checks a request before it proposes it: would the cluster still have a running quorum, has a learner caught
//! up? The rules are etcd's, and `--strict-reconfig-check=false` disables those about the quorum.
//!
//! The member list is replicated state, in the same record as raft's configuration, changed by the same entries one at a time.
//! The two are compared after every change and at every start. `--max-learners` is checked by the member that is asked and by the
//! leader, not where the entry is applied, or members with other flags would diverge. A repair may exceed it by one.

mod copy_note;
pub(crate) mod directories;
pub(crate) mod downgrade;
pub(crate) mod outdated;
pub(crate) mod peer_events;
pub(crate) mod shared_secret;
pub(crate) mod versions;

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use apply::{ChangeContext, Cluster, Member as Other, Rejection, Repair};
use engine::Error;
use joining::{CAUGHT_UP_PERCENT, HEALTHY, has_caught_up};
use raft::{Change, ChangeKind, ConfChange, NodeId, Term};

use crate::bootstrap::identity::member_id;
use crate::corruption::copies::is_leader_disputed;
use crate::member::Member;

/// The interval at which a leader checks whether its transfer is complete.
const TRANSFER_LOOK: Duration = Duration::from_millis(5);

/// The reason why the members did not change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeError {
    /// The proposal failed.
    Failed(Error),
    /// The change was rejected, on every member alike.
    Rejected(Rejection),
    /// The peer URLs are invalid.
    BadUrls,
    /// Too few of the future voters have ever started.
    NotEnoughStarted,
    /// Too few of the future voters are connected to this member.
    Unhealthy,
    /// The learner lacks too much of the log, or is not connected.
    LearnerNotReady,
    /// The alarm `CORRUPT` names the leader or member 0, and a new voter would be a copy of the leader.
    Disputed,
    /// The leader gave another answer, which this is.
    Unforeseen(String),
}

impl fmt::Display for ChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(error) => write!(f, "{error}"),
            Self::Rejected(rejection) => write!(f, "{rejection}"),
            Self::BadUrls => f.write_str("given member URLs are invalid"),
            Self::NotEnoughStarted => {
                f.write_str("re-configuration failed due to not enough started members")
            }
            Self::Unhealthy => f.write_str("unhealthy cluster"),
            Self::LearnerNotReady => {
                f.write_str("can only promote a learner member which is in sync with leader")
            }
            Self::Disputed => f.write_str(
                "no member is added or promoted while the alarm CORRUPT names the leader or member 0, because it would copy \
                 data that may be damaged; remove the damaged member first",
            ),
            Self::Unforeseen(words) => f.write_str(words),
        }
    }
}

impl std::error::Error for ChangeError {}

impl From<Error> for ChangeError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// The result of a change: the members after it, by id.
pub type Changed = Result<Vec<Other>, ChangeError>;

impl Member {
    /// Adds a member with these URLs. Returns its id, and all members.
    ///
    /// # Errors
    /// [`ChangeError::BadUrls`], [`ChangeError::NotEnoughStarted`], [`ChangeError::Unhealthy`], or what
    /// became of the proposal.
    pub async fn add_member(
        self: &Arc<Self>,
        peer_urls: &[String],
        is_learner: bool,
    ) -> Result<(Other, Vec<Other>), ChangeError> {
        let peer_urls = checked_urls(peer_urls).ok_or(ChangeError::BadUrls)?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        // etcd hashes the time in place of the cluster's token, so a URL that was removed and added again has another
        // id.
        let id = member_id(&peer_urls, &now.to_string());
        let other = Other { id, peer_urls, is_learner, ..Other::default() };
        self.may_add(&other)?;
        let kind = if is_learner { ChangeKind::AddLearnerNode } else { ChangeKind::AddNode };
        let members = self.change(kind, id, &apply::to_json(&other)).await?;
        Ok((other, members))
    }

    fn may_add(&self, other: &Other) -> Result<(), ChangeError> {
        if is_leader_disputed(self) {
            return Err(ChangeError::Disputed);
        }
        if !self.config().strict_reconfig_check {
            return Ok(());
        }
        let cluster = self.cluster();
        let refuse = |error: ChangeError| {
            tracing::warn!(
                "local-member-id" = format!("{:x}", self.id()),
                "requested-member-add" = format!("{:x} {:?}", other.id, other.peer_urls),
                %error,
                "rejecting member add request"
            );
            Err(error)
        };
        if !other.is_learner && !ready_to_add_voter(&cluster) {
            return refuse(ChangeError::NotEnoughStarted);
        }
        let voters = cluster.voters();
        // The new member does not run yet. A cluster of one must be able to grow.
        if voters.len() > 1 && self.connected(&voters) < quorum(voters.len() + 1) {
            return refuse(ChangeError::Unhealthy);
        }
        Ok(())
    }

    /// Removes a member, which may be this one.
    ///
    /// # Errors
    /// [`ChangeError::NotEnoughStarted`], [`ChangeError::Unhealthy`], or what became of the proposal.
    pub async fn remove_member(self: &Arc<Self>, id: u64) -> Changed {
        self.may_remove(id)?;
        self.change(ChangeKind::RemoveNode, id, &[]).await
    }

    fn may_remove(&self, id: u64) -> Result<(), ChangeError> {
        let cluster = self.cluster();
        let is_learner = cluster.members.get(&id).is_some_and(|other| other.is_learner);
        if !self.config().strict_reconfig_check || is_learner {
            return Ok(());
        }
        let refuse = |error: ChangeError| {
            tracing::warn!(
                "local-member-id" = format!("{:x}", self.id()),
                "requested-member-remove-id" = format!("{id:x}"),
                %error,
                "rejecting member remove request"
            );
            Err(error)
        };
        if !ready_to_remove_voter(&cluster, id) {
            return refuse(ChangeError::NotEnoughStarted);
        }
        // A member that is down does not count for the running quorum.
        if id != self.id() && self.active_since(id).is_none() {
            return Ok(());
        }
        let voters = cluster.voters();
        if self.connected(&voters) < 1 + quorum(voters.len().saturating_sub(1)) {
            return refuse(ChangeError::Unhealthy);
        }
        Ok(())
    }

    /// Changes a member's peer URLs.
    ///
    /// # Errors
    /// [`ChangeError::BadUrls`], or what became of the proposal.
    pub async fn update_member(self: &Arc<Self>, id: u64, peer_urls: &[String]) -> Changed {
        // etcd accepts anything here, and then every member panics when it is applied. As in etcd, an unknown member is
        // reported first.
        let peer_urls =
            checked_urls(peer_urls).ok_or_else(|| match self.cluster().members.contains_key(&id) {
                true => ChangeError::BadUrls,
                false => ChangeError::Rejected(Rejection::MemberNotFound),
            })?;
        let other = Other { id, peer_urls, ..Other::default() };
        self.change(ChangeKind::UpdateNode, id, &apply::to_json(&other)).await
    }

    /// Promotes a learner to a voter. Another leader is asked to do so, with the caller's token.
    ///
    /// # Errors
    /// As [`Member::promote_here`], but for [`Error::NotLeader`].
    pub async fn promote_member(self: &Arc<Self>, id: u64, token: Option<&str>) -> Changed {
        match self.promote_here(id).await {
            Err(ChangeError::Failed(Error::NotLeader)) => self.promote_at_leader(id, token).await,
            result => result,
        }
    }

    /// Promotes a learner to a voter, if this member leads.
    ///
    /// # Errors
    /// [`Error::NotLeader`], [`ChangeError::LearnerNotReady`], [`ChangeError::NotEnoughStarted`], or what
    /// became of the proposal.
    pub async fn promote_here(self: &Arc<Self>, id: u64) -> Changed {
        let promoted = self.try_to_promote(id).await;
        match &promoted {
            Ok(_) => self.metrics().learners_promoted.inc(),
            Err(ChangeError::Failed(Error::NotLeader)) => {}
            Err(error) => {
                self.metrics().learners_refused.with_label_values(&[error.to_string().as_str()]).inc();
            }
        }
        promoted
    }

    async fn try_to_promote(self: &Arc<Self>, id: u64) -> Changed {
        if !self.raft().is_leader() {
            return Err(Error::NotLeader.into());
        }
        // The learner may have been added just now.
        self.linearize().await?;
        self.keeps_up(id)?;
        if is_leader_disputed(self) {
            return Err(ChangeError::Disputed);
        }
        if self.config().strict_reconfig_check && !ready_to_promote(&self.cluster()) {
            tracing::warn!(
                "local-member-id" = format!("{:x}", self.id()),
                "requested-member-promote-id" = format!("{id:x}"),
                "rejecting member promote request; not enough healthy members"
            );
            return Err(ChangeError::NotEnoughStarted);
        }
        let context = ChangeContext { member: Other { id, ..Other::default() }, is_promote: true };
        self.change(ChangeKind::AddNode, id, &apply::to_json(&context)).await
    }

    /// Checks that a member has nearly all of the leader's log and is connected.
    fn keeps_up(self: &Arc<Self>, id: u64) -> Result<(), ChangeError> {
        let picture = self.raft_status();
        if picture.role != raft::RoleKind::Leader {
            return Err(Error::NotLeader.into());
        }
        if id == self.id() {
            return Err(ChangeError::Rejected(Rejection::MemberNotLearner));
        }
        let Some(peer) = picture.peers.iter().find(|peer| peer.id.0 == id) else {
            return Err(ChangeError::Rejected(Rejection::MemberNotFound));
        };
        if !peer.learner {
            return Err(ChangeError::Rejected(Rejection::MemberNotLearner));
        }
        // A member that is gone must not become a voter, even with a complete log.
        let is_there = peer.active || self.active_since(id).is_some();
        if !is_there || !has_caught_up(peer.matched.0, picture.stable.0) {
            tracing::error!(
                "learner-match" = peer.matched.0,
                "leader-match" = picture.stable.0,
                "ready-percent-threshold" = CAUGHT_UP_PERCENT,
                active = is_there,
                "rejecting promote learner: learner is not ready"
            );
            return Err(ChangeError::LearnerNotReady);
        }
        Ok(())
    }

    /// Transfers the leadership, and waits until this member follows the new leader.
    ///
    /// # Errors
    /// [`Error::NotLeader`], [`Error::BadTransferee`], [`Error::TimeoutLeaderTransfer`].
    pub async fn move_leader(self: &Arc<Self>, to: u64) -> Result<(), Error> {
        if !self.raft().is_leader() {
            return Err(Error::NotLeader);
        }
        if self.cluster().members.get(&to).is_none_or(|other| other.is_learner) {
            return Err(Error::BadTransferee);
        }
        let began = Instant::now();
        tracing::info!(
            "local-member-id" = format!("{:x}", self.id()),
            "transferee-member-id" = format!("{to:x}"),
            "leadership transfer starting"
        );
        self.transfer_leader(to);
        while self.raft().leader() != to {
            if began.elapsed() > self.request_timeout() {
                return Err(Error::TimeoutLeaderTransfer);
            }
            tokio::select! {
                () = tokio::time::sleep(TRANSFER_LOOK) => {}
                () = self.stopping() => return Err(Error::Stopped),
            }
        }
        tracing::info!(
            "local-member-id" = format!("{:x}", self.id()),
            "new-leader-member-id" = format!("{to:x}"),
            took = ?began.elapsed(),
            "leadership transfer finished"
        );
        Ok(())
    }

    /// True if this member is a learner.
    pub fn is_learner(&self) -> bool {
        self.cluster().members.get(&self.id()).is_some_and(|own| own.is_learner)
    }

    /// Removes a damaged member and keeps a place for it, as the leader of `term`. [`joining`] has checked the quorum.
    pub(crate) async fn remove_for_repair(self: &Arc<Self>, term: Term, id: u64, repair: &Repair) -> Changed {
        let change = Change { kind: ChangeKind::RemoveNode, node: NodeId(id) };
        self.change_with(change, &apply::to_json(repair), self.config().max_learners, Some(term)).await
    }

    /// Adds the learner for which a repair keeps a place, if the cluster then has at most `max_learners`.
    pub(crate) async fn add_successor(self: &Arc<Self>, repair: &Repair, max_learners: usize) -> Changed {
        let change = Change { kind: ChangeKind::AddLearnerNode, node: NodeId(repair.successor) };
        self.change_with(change, &apply::to_json(&repair.learner()), max_learners, None).await
    }

    async fn change(self: &Arc<Self>, kind: ChangeKind, id: u64, context: &[u8]) -> Changed {
        self.change_with(Change { kind, node: NodeId(id) }, context, self.config().max_learners, None).await
    }

    async fn change_with(
        self: &Arc<Self>,
        change: Change,
        context: &[u8],
        max_learners: usize,
        only_in: Option<Term>,
    ) -> Changed {
        let Change { kind, node: NodeId(id) } = change;
        // A change that would be rejected need not be proposed, and this member knows the present number of learners.
        // The leader counts them again when no other change is pending. A flag must not decide how an entry is applied.
        let named = ConfChange { id: 0, change, context: context.into() };
        let check = || self.cluster().check(&named, max_learners);
        if check().is_err() {
            // This member may be behind.
            self.linearize().await?;
            check().map_err(ChangeError::Rejected)?;
        }
        let members = self.propose_change(change, context.into(), only_in).await?;
        let members = members.map_err(ChangeError::Rejected)?;
        tracing::info!(
            "local-member-id" = format!("{:x}", self.id()),
            "raft-conf-change" = ?kind,
            "raft-conf-change-node-id" = format!("{id:x}"),
            "applied a configuration change through raft"
        );
        Ok(members)
    }

    /// The number of these members that are healthy. This one is.
    fn connected(&self, members: &[u64]) -> usize {
        members.iter().filter(|id| self.connected_for(**id).is_some_and(|time| time > HEALTHY)).count()
    }

    /// The time since a member was connected; none if it is not.
    pub(crate) fn connected_for(&self, id: u64) -> Option<Duration> {
        match id == self.id() {
            true => Some(Duration::MAX),
            false => self.active_since(id).map(|since| since.elapsed()),
        }
    }
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// A member has a name once it has started for the first time.
fn started(cluster: &Cluster, but: Option<u64>) -> (usize, usize) {
    let voters = cluster.members.values().filter(|other| !other.is_learner && Some(other.id) != but);
    voters.fold((0, 0), |(all, started), other| (all + 1, started + usize::from(!other.name.is_empty())))
}

fn ready_to_add_voter(cluster: &Cluster) -> bool {
    match started(cluster, None) {
        // A cluster of one may grow, or it could never be restored from one member.
        (1, 1) => true,
        (all, started) => started >= quorum(all + 1),
    }
}

fn ready_to_remove_voter(cluster: &Cluster, id: u64) -> bool {
    let (all, started) = started(cluster, Some(id));
    started >= quorum(all)
}

/// The learner has started, and counts as a voter.
fn ready_to_promote(cluster: &Cluster) -> bool {
    let (all, started) = started(cluster, None);
    started + 1 >= quorum(all + 1)
}

/// Peer URLs in the form and order in which etcd hashes and shows them; none if one is invalid, or there are none.
pub(crate) fn checked_urls(urls: &[String]) -> Option<Vec<String>> {
    let mut checked = urls.iter().map(|url| checked_url(url)).collect::<Option<Vec<String>>>()?;
    checked.sort();
    (!checked.is_empty()).then_some(checked)
}

fn checked_url(url: &str) -> Option<String> {
    let (scheme, rest) = url.trim().split_once("://")?;
    let scheme = scheme.to_ascii_lowercase();
    let is_text = |text: &str| text.chars().all(|c| !c.is_control() && !c.is_whitespace());
    match scheme.as_str() {
        "http" | "https" => {
            let authority = rest.split(['/', '?', '#']).next()?;
            let (host, port) = authority.rsplit_once(':')?;
            let host_is_one = match host.strip_prefix('[') {
                Some(address) => address.ends_with(']'),
                None => !host.contains([':', '[', ']', '@']),
            };
            let port_is_one = port.is_empty() || port.parse::<u16>().is_ok();
            let is_url = host_is_one && port_is_one && authority == rest && is_text(rest);
            is_url.then(|| format!("{scheme}://{rest}"))
        }
        "unix" | "unixs" => is_text(rest).then(|| format!("{scheme}://{rest}")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A cluster in a word: a letter per member, `V` for a voter that has started, `v` for one that has
    /// not, `L` for a learner; ids count from 1.
    fn cluster(word: &str) -> Cluster {
        let mut cluster = Cluster::default();
        for (id, letter) in (1..).zip(word.chars()) {
            let name = if letter == 'v' { String::new() } else { "n".to_owned() };
            let member = Other { id, name, is_learner: letter == 'L', ..Other::default() };
            cluster.members.insert(id, member);
        }
        cluster
    }

    /// etcd's cases, from its tests of membership.
    #[test]
    fn a_change_must_leave_a_quorum_of_members_that_have_started() {
        for (word, ready) in [
            ("VVV", true),
            ("VVv", false),
            ("Vvv", false),
            ("V", true),
            ("v", false),
            ("", false),
            ("VVVv", true),
            ("VVL", true),
            ("vL", false),
        ] {
            assert_eq!(ready_to_add_voter(&cluster(word)), ready, "adding to {word}");
        }
        for (word, id, ready) in [
            ("VVV", 3, true),
            ("VV", 2, true),
            ("Vv", 2, true),
            ("vV", 2, false),
            ("VVv", 1, false),
            ("VVv", 3, true),
            ("V", 1, false),
            ("VvL", 2, true),
            ("VVVvv", 1, false),
        ] {
            assert_eq!(ready_to_remove_voter(&cluster(word), id), ready, "removing {id} of {word}");
        }
        for (word, ready) in [("VL", true), ("vL", false), ("VvL", true), ("VvvL", false), ("L", true)] {
            assert_eq!(ready_to_promote(&cluster(word)), ready, "promoting in {word}");
        }
    }

    #[test]
    fn urls_are_checked_and_sorted() {
        let check =
            |urls: &[&str]| checked_urls(&urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>());
        let good = check(&["http://b:2380", " HTTP://[::1]:1 ", "https://a:"]);
        assert_eq!(good.unwrap_or_default(), ["http://[::1]:1", "http://b:2380", "https://a:"]);
        for bad in [
            "",
            "a:1",
            "http://a",
            "http://a:1/",
            "http://a:1/x",
            "http://a:1?x",
            "http://::1:1",
            "ftp://a:1",
            "http://a:port",
            "http://a b:1",
            "127.0.0.1:2380",
        ] {
            assert_eq!(check(&[bad]), None, "{bad}");
        }
        assert_eq!(check(&[]), None);
    }
}
