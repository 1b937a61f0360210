//! Client requests to change the members or the leader.
//!
//! Whether a member exists or a URL is in use is decided when entries are applied, on all members alike. In
//! this module, one member checks a request before it proposes it: whether the cluster would still have a
//! running quorum, and whether a learner has caught up. The rules are etcd's, and
//! `--strict-reconfig-check=false` disables those about the quorum. A change that has waited for another
//! change is checked again afterwards ([`keeps_quorum`]).
//!
//! The member list is replicated state, in the same record as raft's configuration, changed by the same
//! entries one at a time. The two are compared after every change and at every start. `--max-learners` is
//! checked by the member that gets the request, and by the leader. It is not checked when the entry is
//! applied, since members with different flags would then diverge. A repair may exceed it by one. etcd does
//! check the limit when it applies the entry, so in a cluster with etcd members, Cairn's members adopt the
//! decision of the etcd members ([`apply::UndecidedConfChanges`]).

pub mod downgrade;
pub mod ids;
pub(crate) mod joiners;
pub mod undecided_learners;
pub mod versions;

use std::time::Duration;

use apply::{ChangeContext, Cluster, Member, Rejection, Repair};
use engine::Error;
use raft::quorum::majority;
use raft::{Change, ChangeKind, ConfChange, NodeId, Term};

use crate::calls::{placement, promote};
use crate::corruption::copies::is_leader_disputed;
use crate::joining::{CAUGHT_UP_PERCENT, HEALTHY, Joins, has_caught_up};
use crate::leadership::LeaderState;
use crate::leadership::ranking::Patience;
use crate::{LocalMember, Measurement, Transport};

/// The interval at which a leader checks whether its transfer is complete.
const TRANSFER_POLL: Duration = Duration::from_millis(5);

/// The delay before a request to the leader is retried (etcd's number).
const FORWARD_RETRY: Duration = Duration::from_millis(50);

/// The interval at which a member without a leader checks for one. etcd waits for a whole election timeout.
const LEADER_POLL: Duration = Duration::from_millis(10);

/// What changes of the members and of the leader need.
pub trait MembershipHost: LocalMember + Transport {
    /// Proposes a change, and waits until it is applied here. With `only_in`, it enters the log only in that
    /// term.
    fn propose_change(
        &self,
        change: Change,
        context: Vec<u8>,
        only_in: Option<Term>,
    ) -> impl Future<Output = Result<Result<Vec<Member>, Rejection>, Error>>;

    /// For how long another member has been connected; none if it is not.
    fn connected_for(&self, id: u64) -> Option<Duration>;

    /// The URL of the open stream to another member.
    fn connected_url(&self, id: u64) -> Option<String>;

    /// Raft's state. This method takes Raft's lock, so a thread that is running Raft must not call it.
    fn raft_status(&self) -> raft::Status;

    /// The voter among `candidates` that should lead next ([`raft::Raft::successor`]); unrelated to the
    /// successor of a repair. This method takes Raft's lock too.
    fn successor(&self, candidates: &[NodeId]) -> Option<NodeId>;

    /// The shortest round trip of the last probes that another member has responded to.
    fn round_trip(&self, id: u64) -> Option<Duration>;

    /// The quality of the link to another member, according to this member's probes.
    fn link_quality(&self, id: u64) -> peer::Quality;

    /// Whether other members fail to connect to this one, although it connects to them.
    fn is_unreachable(&self) -> bool;

    /// The oldest release among the peers that are known to run etcd.
    fn oldest_etcd(&self) -> Option<peer::EtcdVersion> {
        None
    }

    /// Starts a leadership transfer, through [`crate::leadership::start_transfer`].
    fn transfer_leader(&self, to: u64);

    /// What this member knows about leaders.
    fn leadership(&self) -> &LeaderState;

    /// The admissions and repairs that this member decides on.
    fn joins(&self) -> &Joins;

    /// Checks that the owner of a token may change the members.
    fn require_root(&self, token: Option<&str>) -> impl Future<Output = Result<(), Rejection>>;
}

/// The reason why the members did not change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The proposal failed.
    #[error("{0}")]
    Failed(#[from] Error),
    /// The change was rejected, on every member alike.
    #[error("{0}")]
    Rejected(Rejection),
    /// The peer URLs are invalid.
    #[error("given member URLs are invalid")]
    BadUrls,
    /// Too few of the future voters have ever started.
    #[error("re-configuration failed due to not enough started members")]
    NotEnoughStarted,
    /// Too few of the future voters are connected to this member.
    #[error("unhealthy cluster")]
    Unhealthy,
    /// The learner lacks too much of the log, or is not connected.
    #[error("can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    /// The alarm `CORRUPT` names the leader or ID 0 (an unknown member), and a new voter would be a copy of
    /// the leader.
    #[error(
        "no member can be added or promoted while the alarm CORRUPT names the leader or member 0 (an \
         unknown member), because the new member would copy data that may be damaged; remove the damaged member first"
    )]
    Disputed,
    /// A member runs a release of etcd that lists a learner as a voter after its update, and then refuses to
    /// promote it.
    #[error(
        "a learner cannot be updated while a member runs etcd before 3.5.31 or 3.6.12, which would list it as a voter; remove \
         the learner, and add it with the new URL"
    )]
    LearnerUpdateSplits,
    /// The request to the leader failed, or its response was unexpected.
    #[error("{0}")]
    Unforeseen(String),
}

/// The result of a change: the members after it, ordered by ID.
pub type Changed = Result<Vec<Member>, ChangeError>;

/// Adds a member with these URLs. Returns it, and all members.
pub async fn add(
    host: &impl MembershipHost,
    peer_urls: &[String],
    is_learner: bool,
) -> Result<(Member, Vec<Member>), ChangeError> {
    add_in(host, None, peer_urls, is_learner).await
}

/// As [`add`]. With `only_in`, the change enters the log only in that term.
pub(crate) async fn add_in(
    host: &impl MembershipHost,
    only_in: Option<Term>,
    peer_urls: &[String],
    is_learner: bool,
) -> Result<(Member, Vec<Member>), ChangeError> {
    let peer_urls = checked_urls(peer_urls).ok_or(ChangeError::BadUrls)?;
    // etcd hashes the time in place of the cluster's token, so a URL that is removed and added again gets
    // another ID.
    let id = ids::member_id(&peer_urls, &host.unix_time().to_string());
    let added = Member { id, peer_urls, is_learner, ..Member::default() };
    check_addition(host, is_learner).inspect_err(|error| {
        tracing::warn!(
            "local-member-id" = format!("{:x}", host.id()),
            "requested-member-add" = format!("{id:x} {:?}", added.peer_urls),
            %error,
            "rejecting member add request"
        );
    })?;
    let kind = if is_learner { ChangeKind::AddLearnerNode } else { ChangeKind::AddNode };
    let members = change(host, kind, id, &apply::to_json(&added), only_in).await?;
    Ok((added, members))
}

fn check_addition(host: &impl MembershipHost, is_learner: bool) -> Result<(), ChangeError> {
    if is_leader_disputed(host) {
        return Err(ChangeError::Disputed);
    }
    if !host.settings().strict_reconfig_check {
        return Ok(());
    }
    let cluster = host.cluster();
    if !is_learner && !ready_to_add_voter(&cluster) {
        return Err(ChangeError::NotEnoughStarted);
    }
    let voters = cluster.voters();
    // The new member does not run yet. A cluster of one must be able to grow.
    if voters.len() > 1 && count_healthy(host, &voters) < majority(voters.len() + 1) {
        return Err(ChangeError::Unhealthy);
    }
    Ok(())
}

/// Removes a member, which may be this one.
pub async fn remove(host: &impl MembershipHost, id: u64) -> Changed {
    remove_in(host, None, id).await
}

/// As [`remove`]. With `only_in`, the change enters the log only in that term.
pub(crate) async fn remove_in(host: &impl MembershipHost, only_in: Option<Term>, id: u64) -> Changed {
    check_removal(host, id).inspect_err(|error| {
        tracing::warn!(
            "local-member-id" = format!("{:x}", host.id()),
            "requested-member-remove-id" = format!("{id:x}"),
            %error,
            "rejecting member remove request"
        );
    })?;
    change(host, ChangeKind::RemoveNode, id, &[], only_in).await
}

fn check_removal(host: &impl MembershipHost, id: u64) -> Result<(), ChangeError> {
    let cluster = host.cluster();
    if !host.settings().strict_reconfig_check || is_learner(&cluster, id) {
        return Ok(());
    }
    if !ready_to_remove_voter(&cluster, id) {
        return Err(ChangeError::NotEnoughStarted);
    }
    let voters = cluster.voters();
    // Removing a member that is down costs no running vote. Otherwise the healthy voters without the removed
    // one must be a quorum of the smaller cluster.
    if uptime(host, id).is_some()
        && count_healthy(host, &voters) < 1 + majority(voters.len().saturating_sub(1))
    {
        return Err(ChangeError::Unhealthy);
    }
    Ok(())
}

/// Repeats the checks of [`add`] and [`remove`] for a change that is about to enter the log. Promotions and
/// repairs have their own checks, and always pass here.
pub fn keeps_quorum(host: &impl MembershipHost, change: &ConfChange) -> bool {
    let Change { kind, node: NodeId(id) } = change.change;
    let is_member = host.cluster().members.contains_key(&id);
    match kind {
        ChangeKind::AddNode if !is_member => check_addition(host, false).is_ok(),
        // Only a removal for a repair has a context.
        ChangeKind::RemoveNode if is_member && change.context.is_empty() => check_removal(host, id).is_ok(),
        _ => true,
    }
}

/// Changes a member's peer URLs.
pub async fn update(host: &impl MembershipHost, id: u64, peer_urls: &[String]) -> Changed {
    // etcd accepts invalid URLs here, and then every member panics when it applies the change. Cairn refuses
    // them. As in etcd, an unknown member is reported first.
    let peer_urls =
        checked_urls(peer_urls).ok_or_else(|| match host.cluster().members.contains_key(&id) {
            true => ChangeError::BadUrls,
            false => ChangeError::Rejected(Rejection::MemberNotFound),
        })?;
    if matches!(host.oldest_etcd(), Some((3, 5, ..31) | (3, 6, ..12))) {
        // The member may have been added or promoted just now.
        host.linearize().await?;
        if is_learner(&host.cluster(), id) {
            return Err(ChangeError::LearnerUpdateSplits);
        }
    }
    let updated = Member { id, peer_urls, ..Member::default() };
    change(host, ChangeKind::UpdateNode, id, &apply::to_json(&updated), None).await
}

/// Promotes a learner to a voter. Only the leader knows how much of the log a learner has, so other members
/// forward the request with the caller's token, and retry through elections until the request timeout.
pub async fn promote(host: &impl MembershipHost, id: u64, token: Option<&str>) -> Changed {
    let deadline = host.now() + host.settings().request_timeout();
    loop {
        match promote_as_leader(host, id).await {
            Err(ChangeError::Failed(Error::NotLeader)) => {}
            result => return result,
        }
        let leader = host.cluster().members.get(&host.raft().leader()).cloned();
        let (delay, timeout) = match leader {
            Some(_) => (FORWARD_RETRY, Error::Timeout),
            None => (LEADER_POLL, Error::NoLeader),
        };
        if let Some(leader) = leader.filter(|leader| leader.id != host.id()) {
            for url in urls_of(host, &leader) {
                match promote::request(
                    host,
                    (leader.id, &url),
                    id,
                    token,
                    deadline.saturating_sub(host.now()),
                )
                .await
                {
                    Err(ChangeError::Unforeseen(error)) => {
                        tracing::warn!(error, "failed to forward a member promote request");
                    }
                    result => return result,
                }
            }
        }
        if host.now() + delay > deadline {
            return Err(timeout.into());
        }
        sleep_unless_stopping(host, delay).await?;
    }
}

/// The URLs to try for a request to the leader: that of its open stream if there is one, since the member
/// list may have stale or unreachable ones.
pub fn urls_of(host: &impl MembershipHost, leader: &Member) -> Vec<String> {
    host.connected_url(leader.id).map_or_else(|| leader.peer_urls.clone(), |url| vec![url])
}

/// Promotes a learner to a voter. Fails with [`Error::NotLeader`] on other members.
pub(crate) async fn promote_as_leader(host: &impl MembershipHost, id: u64) -> Changed {
    let promoted = try_to_promote(host, id).await;
    match &promoted {
        Ok(_) => host.measure(Measurement::LearnerPromoted),
        Err(ChangeError::Failed(Error::NotLeader)) => {}
        Err(error) => host.measure(Measurement::PromotionFailed(error)),
    }
    promoted
}

async fn try_to_promote(host: &impl MembershipHost, id: u64) -> Changed {
    if !host.raft().is_leader() {
        return Err(Error::NotLeader.into());
    }
    // The learner may have been added just now.
    host.linearize().await?;
    check_caught_up(host, id)?;
    if is_leader_disputed(host) {
        return Err(ChangeError::Disputed);
    }
    if host.settings().strict_reconfig_check && !ready_to_promote(&host.cluster()) {
        tracing::warn!(
            "local-member-id" = format!("{:x}", host.id()),
            "requested-member-promote-id" = format!("{id:x}"),
            "rejecting member promote request; not enough healthy members"
        );
        return Err(ChangeError::NotEnoughStarted);
    }
    let context = ChangeContext { member: Member { id, ..Member::default() }, is_promote: true };
    change(host, ChangeKind::AddNode, id, &apply::to_json(&context), None).await
}

/// Checks that a learner is connected and has nearly all of the leader's log.
fn check_caught_up(host: &impl MembershipHost, id: u64) -> Result<(), ChangeError> {
    let status = host.raft_status();
    if status.role != raft::RoleKind::Leader {
        return Err(Error::NotLeader.into());
    }
    let peer = match status.peers.iter().find(|peer| peer.id.0 == id) {
        Some(peer) if peer.learner => peer,
        None if id != host.id() => return Err(ChangeError::Rejected(Rejection::MemberNotFound)),
        _ => return Err(ChangeError::Rejected(Rejection::MemberNotLearner)),
    };
    // A member that is down must not become a voter, even with a complete log.
    let is_active = peer.active || host.connected_for(id).is_some();
    // `stable` is the last index that is on the leader's disk.
    if !is_active || !has_caught_up(peer.matched.0, status.stable.0) {
        tracing::error!(
            "learner-match" = peer.matched.0,
            "leader-match" = status.stable.0,
            "ready-percent-threshold" = CAUGHT_UP_PERCENT,
            active = is_active,
            "rejecting promote learner: learner is not ready"
        );
        return Err(ChangeError::LearnerNotReady);
    }
    Ok(())
}

/// Transfers the leadership for the operator. The new leader stays even if another member is faster.
pub async fn move_leader(host: &impl MembershipHost, to: u64) -> Result<(), Error> {
    transfer(host, to).await?;
    // Unlimited patience tells the new leader never to transfer the leadership for lower latency.
    placement::appoint(host, to, Patience::UNLIMITED, 0).await;
    Ok(())
}

/// Transfers the leadership, and waits until this member follows the new leader.
pub(crate) async fn transfer(host: &impl MembershipHost, to: u64) -> Result<(), Error> {
    if !host.raft().is_leader() {
        return Err(Error::NotLeader);
    }
    if host.cluster().members.get(&to).is_none_or(|member| member.is_learner) {
        return Err(Error::BadTransferee);
    }
    let began = host.now();
    tracing::info!(
        "local-member-id" = format!("{:x}", host.id()),
        "transferee-member-id" = format!("{to:x}"),
        "leadership transfer starting"
    );
    host.transfer_leader(to);
    while host.raft().leader() != to {
        if host.now() - began > host.settings().request_timeout() {
            return Err(Error::TimeoutLeaderTransfer);
        }
        sleep_unless_stopping(host, TRANSFER_POLL).await?;
    }
    tracing::info!(
        "local-member-id" = format!("{:x}", host.id()),
        "new-leader-member-id" = format!("{to:x}"),
        took = ?(host.now() - began),
        "leadership transfer finished"
    );
    Ok(())
}

async fn sleep_unless_stopping(member: &impl LocalMember, time: Duration) -> Result<(), Error> {
    clock::timeout(member, time, member.phases().stopping.wait())
        .await
        .map_or(Ok(()), |()| Err(Error::Stopped))
}

/// Removes a damaged member and reserves a place for its successor, as the leader of `term`.
/// [`crate::joining`] has checked the quorum.
pub(crate) async fn remove_for_repair(
    host: &impl MembershipHost,
    term: Term,
    id: u64,
    repair: &Repair,
) -> Changed {
    change(host, ChangeKind::RemoveNode, id, &apply::to_json(repair), Some(term)).await
}

/// Adds the learner for which a repair has reserved a place, if the cluster then has at most `max_learners`.
pub(crate) async fn add_successor(
    host: &impl MembershipHost,
    repair: &Repair,
    max_learners: usize,
) -> Changed {
    let change = Change { kind: ChangeKind::AddLearnerNode, node: NodeId(repair.successor) };
    change_with(host, change, &apply::to_json(&repair.learner()), max_learners, None).await
}

async fn change(
    host: &impl MembershipHost,
    kind: ChangeKind,
    id: u64,
    context: &[u8],
    only_in: Option<Term>,
) -> Changed {
    change_with(host, Change { kind, node: NodeId(id) }, context, host.settings().max_learners, only_in).await
}

async fn change_with(
    host: &impl MembershipHost,
    change: Change,
    context: &[u8],
    max_learners: usize,
    only_in: Option<Term>,
) -> Changed {
    let Change { kind, node: NodeId(id) } = change;
    // The change is checked here first, so that one that would be rejected is not proposed. This check
    // includes the limit of learners, which the leader checks again when no other change is pending. The
    // limit is not checked when the entry is applied, because members with different flags would then
    // diverge.
    let proposed = ConfChange { id: 0, change, context: context.into() };
    let check = || host.cluster().check(&proposed, max_learners);
    if check().is_err() {
        // This member may be behind, so it catches up and checks again.
        host.linearize().await?;
        check().map_err(ChangeError::Rejected)?;
    }
    let members =
        host.propose_change(change, context.into(), only_in).await?.map_err(ChangeError::Rejected)?;
    tracing::info!(
        "local-member-id" = format!("{:x}", host.id()),
        "raft-conf-change" = ?kind,
        "raft-conf-change-node-id" = format!("{id:x}"),
        "applied a configuration change through raft"
    );
    Ok(members)
}

/// The number of these members that have been connected long enough to count as healthy.
fn count_healthy(host: &impl MembershipHost, members: &[u64]) -> usize {
    members.iter().filter(|id| uptime(host, **id).is_some_and(|time| time > HEALTHY)).count()
}

/// For how long a member has been connected, or None if it is not. The local member counts as connected
/// forever.
pub(crate) fn uptime(host: &impl MembershipHost, id: u64) -> Option<Duration> {
    if id == host.id() { Some(Duration::MAX) } else { host.connected_for(id) }
}

/// Whether the member `id` is a learner.
pub fn is_learner(cluster: &Cluster, id: u64) -> bool {
    cluster.members.get(&id).is_some_and(|member| member.is_learner)
}

/// Counts the voters, and those among them that have started. A member has a name once it has started.
fn started(cluster: &Cluster, excluded: Option<u64>) -> (usize, usize) {
    let voters = cluster.members.values().filter(|other| !other.is_learner && Some(other.id) != excluded);
    voters.fold((0, 0), |(all, started), other| (all + 1, started + usize::from(!other.name.is_empty())))
}

fn ready_to_add_voter(cluster: &Cluster) -> bool {
    match started(cluster, None) {
        // A cluster of one must be allowed to grow, so that a cluster can be rebuilt from a single member.
        (1, 1) => true,
        (all, started) => started >= majority(all + 1),
    }
}

fn ready_to_remove_voter(cluster: &Cluster, id: u64) -> bool {
    let (all, started) = started(cluster, Some(id));
    started >= majority(all)
}

/// Whether the started voters would be a quorum after a promotion. The learner has started, and counts among
/// them.
fn ready_to_promote(cluster: &Cluster) -> bool {
    let (all, started) = started(cluster, None);
    started + 1 >= majority(all + 1)
}

/// Peer URLs in the form and order in which etcd hashes and shows them; none if one is invalid, or there are
/// none.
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
            let is_valid_host = match host.strip_prefix('[') {
                Some(address) => address.ends_with(']'),
                None => !host.contains([':', '[', ']', '@']),
            };
            let is_valid_port = port.is_empty() || port.parse::<u16>().is_ok();
            let is_url = is_valid_host && is_valid_port && authority == rest && is_text(rest);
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
            let member = Member { id, name, is_learner: letter == 'L', ..Member::default() };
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
