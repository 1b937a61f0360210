//! What the leader does for machines that join, and for learners.
//!
//! A machine without data that has the name or an address of a dead member replaces it: the leader removes
//! the dead member first and then adds a learner, so no quorum ever grows by a member without data. It
//! replaces one member at a time, and only while the others are a quorum.
//!
//! An empty disk never returns under the ID of a member that may have voted or acknowledged entries, since
//! Raft relies on a member remembering both. So only the process that was added last, and repeats its request
//! because the response was lost, gets the same ID twice.

use std::time::Duration;

use apply::{Cluster, Member};
use futures_util::lock::Mutex;
use raft::quorum::majority;
use serde::{Deserialize, Serialize};

use crate::MembershipHost;
use crate::membership::{self, ChangeError, promote_as_leader, uptime};
use crate::waits::{self, Work};

/// How often the leader checks whether a learner has caught up.
const LEARNER_INTERVAL: Duration = Duration::from_secs(1);

/// How long a connection must have lasted for its other end to count as healthy (etcd's number).
pub const HEALTHY: Duration = Duration::from_secs(5);

/// How much of the leader's log a learner must have before it may vote, in percent (etcd's number).
pub const CAUGHT_UP_PERCENT: u64 = 90;

/// A request to join, as a machine without data sends it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The name that the member will have.
    pub name: String,
    /// Where other members will reach it.
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    /// The random number that identifies the process, or 0 from releases that send none.
    #[serde(default)]
    pub process: u64,
}

/// Why a machine is not admitted, for now at least.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinRequestError {
    /// Another member leads, and only the leader admits machines.
    NotLeader,
    /// Any other reason, as a message for the operator.
    Refused(String),
}

impl From<ChangeError> for JoinRequestError {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::Failed(engine::Error::NotLeader) => JoinRequestError::NotLeader,
            error => JoinRequestError::Refused(error.to_string()),
        }
    }
}

/// The state of the admissions and repairs that this member decides as leader. The lock allows one decision
/// at a time.
#[derive(Debug, Default)]
pub struct Joins(pub(crate) Mutex<Decisions>);

#[derive(Debug, Default)]
pub(crate) struct Decisions {
    last: Option<Admitted>,
    /// What the leader remembers between repair requests.
    pub(crate) repairs: super::repair::Memory,
}

/// The last machine that was admitted.
#[derive(Clone, Copy, Debug)]
struct Admitted {
    process: u64,
    id: u64,
}

/// Admits a machine without data, if `leader` leads. Returns the member list.
///
/// # Errors
/// The machine cannot join now.
pub async fn admit(
    leader: &impl MembershipHost,
    request: &JoinRequest,
) -> Result<Vec<Member>, JoinRequestError> {
    // The decision holds only in this term: the next leader may admit another machine while this member still
    // waits.
    let term = Some(raft::Term(leader.raft().term()));
    if !leader.raft().is_leader() {
        return Err(JoinRequestError::NotLeader);
    }
    // A leader admits no machine before it has published itself: until then it may still have to correct its
    // own address, or to stop because it finds a competing cluster.
    if !leader.phases().published.is_set() && !planted::is("admitted-while-starting") {
        return Err(JoinRequestError::Refused("the leader is starting".to_owned()));
    }
    let last = &mut leader.joins().0.lock().await.last;
    leader.linearize().await.map_err(|error| JoinRequestError::Refused(error.to_string()))?;
    let cluster = leader.cluster();
    // The learner that was added for this very process, if the request is a repetition.
    let added = last.filter(|last| last.process == request.process && request.process != 0);
    let added = added.map(|last| last.id);
    let learners =
        Learners { limit: leader.settings().max_learners, are_promoted: leader.settings().auto_promote };
    match decide_admission(&cluster, request, added, learners, |id| uptime(leader, id)) {
        Admission::Refuse(reason) => return Err(JoinRequestError::Refused(reason)),
        Admission::Added => return Ok(cluster.members.values().cloned().collect()),
        Admission::Add => {}
        Admission::Replace(id) => {
            tracing::warn!(
                "local-member-id" = format!("{:x}", leader.id()),
                "removed-member-id" = format!("{id:x}"),
                name = request.name,
                "peer-urls" = request.peer_urls.join(","),
                "removing a dead member, because its machine asks to join again with an empty data directory"
            );
            membership::remove_in(leader, term, id).await?;
        }
    }
    // Adds the machine as a learner (`true`). Like the removal, the change enters the log only in `term`.
    let (learner, members) = match membership::add_in(leader, term, &request.peer_urls, true).await {
        Err(error @ ChangeError::Unhealthy) => {
            let cluster = leader.cluster();
            let advice = disconnected_advice(&cluster, cluster.voters(), |id| uptime(leader, id));
            return Err(JoinRequestError::Refused(format!("{error}{advice}")));
        }
        added => added?,
    };
    *last = Some(Admitted { process: request.process, id: learner.id });
    tracing::info!(
        "local-member-id" = format!("{:x}", leader.id()),
        "added-member-id" = format!("{:x}", learner.id),
        name = request.name,
        "peer-urls" = request.peer_urls.join(","),
        "added a machine that asked to join, as a learner"
    );
    Ok(members)
}

/// Admits a machine only as a member that was already added with its address, and has never started. Any
/// other machine is refused with the message `why`. Returns the member list.
///
/// If there is a leader, only the leader should get this request. But the cluster may have no quorum until
/// this very machine joins, so without a leader any member may admit it, and is then passed as `leader`.
///
/// # Errors
/// No such member exists, or another machine has joined as that member.
pub async fn admit_expected(
    leader: &impl MembershipHost,
    request: &JoinRequest,
    why: &str,
) -> Result<Vec<Member>, JoinRequestError> {
    let last = &mut leader.joins().0.lock().await.last;
    let cluster = leader.cluster();
    let id =
        expected(&cluster, &request.peer_urls).ok_or_else(|| JoinRequestError::Refused(why.to_owned()))?.id;
    if last.is_some_and(|last| last.id == id && last.process != request.process) {
        return Err(JoinRequestError::Refused(format!(
            "another machine, or an earlier process of this one, has joined as {id:x}; remove that member \
             with `cairn member remove`, and add it again"
        )));
    }
    *last = Some(Admitted { process: request.process, id });
    tracing::info!(
        "local-member-id" = format!("{:x}", leader.id()),
        "added-member-id" = format!("{id:x}"),
        name = request.name,
        "peer-urls" = request.peer_urls.join(","),
        "a machine joins as the member that was already added for it"
    );
    Ok(cluster.members.values().cloned().collect())
}

/// The member with exactly these addresses, if it has never started.
pub(crate) fn expected<'a>(cluster: &'a Cluster, peer_urls: &[String]) -> Option<&'a Member> {
    cluster
        .members
        .values()
        .find(|member| member.peer_urls == peer_urls)
        .filter(|member| !member.has_started())
}

/// How the leader treats learners.
#[derive(Clone, Copy, Debug)]
struct Learners {
    limit: usize,
    /// `--auto-promote`.
    are_promoted: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Admission {
    /// The machine was added already, and has not started yet.
    Added,
    Add,
    /// The machine replaces the member with this ID.
    Replace(u64),
    Refuse(String),
}

/// Decides on a request to join. `added` is the learner that was already added for the requesting process.
/// `connected_for` returns for how long a member has been connected, or None if it is not.
fn decide_admission(
    cluster: &Cluster,
    request: &JoinRequest,
    added: Option<u64>,
    learners: Learners,
    connected_for: impl Fn(u64) -> Option<Duration>,
) -> Admission {
    let members = cluster.members.values();
    // The members that have the machine's name or one of its addresses. If there is exactly one, it is the
    // `former` member, which the machine was before it lost its data.
    let mut same: Vec<&Member> = members
        .filter(|member| member.name == request.name || urls_overlap(&member.peer_urls, &request.peer_urls))
        .collect();
    let former = match (same.pop(), same.pop()) {
        (Some(former), None) => Some(former),
        (None, _) => None,
        (Some(one), Some(other)) => {
            return Admission::Refuse(format!(
                "the name {:?} and the address {} belong to two different members, {:x} and {:x}",
                request.name,
                request.peer_urls.join(","),
                one.id,
                other.id
            ));
        }
    };
    if let Some(former) = former {
        // Planted: lost-disk-keeps-its-id.
        let keeps_its_id = planted::is("lost-disk-keeps-its-id") && former.peer_urls == request.peer_urls;
        if added == Some(former.id) || keeps_its_id {
            return Admission::Added;
        }
        // Planted: replace-the-living.
        if connected_for(former.id).is_some() && !planted::is("replace-the-living") {
            return Admission::Refuse(format!(
                "the member {:?} runs at {}; a joining machine needs a different --name and peer URL",
                former.name,
                former.peer_urls.join(",")
            ));
        }
    }
    // Planted: dead-learner-blocks.
    let is_other = |member: &&Member| {
        former.is_none_or(|former| former.id != member.id) || planted::is("dead-learner-blocks")
    };
    let others = || cluster.members.values().filter(is_other);
    // A learner that is meant to remain one does not count as joining.
    let is_joining = |member: &&Member| member.is_learner && (learners.are_promoted || !member.has_started());
    // The successor of an unfinished repair counts as joining too, unless this machine replaces it.
    let repaired = cluster.unfinished_repair().map(|(_, repair)| repair.successor);
    let repaired = repaired.filter(|id| former.is_none_or(|former| former.id != *id));
    // Planted: two-join-at-once.
    if !planted::is("two-join-at-once") {
        if let Some(id) = others().find(is_joining).map(|member| member.id).or(repaired) {
            let advice = disconnected_advice(cluster, [id], &connected_for);
            return Admission::Refuse(format!(
                "machines join one at a time, and member {id:x} is still joining{advice}"
            ));
        }
        // The limit is checked here, so that the former member is not removed for an addition that would
        // fail.
        let other_learners =
            Vec::from_iter(others().filter(|member| member.is_learner).map(|member| member.id));
        if other_learners.len() >= learners.limit {
            let advice = disconnected_advice(cluster, other_learners, &connected_for);
            return Admission::Refuse(format!(
                "the cluster has as many learners as --max-learners allows{advice}"
            ));
        }
    }
    let voters = cluster.voters().len();
    let is_healthy = |member: &&Member| connected_for(member.id).is_some_and(|time| time > HEALTHY);
    let running = others().filter(|member| !member.is_learner).filter(is_healthy).count();
    if running < majority(voters) {
        return Admission::Refuse(format!(
            "only {running} of {voters} voting members have a stable connection, which is no quorum; start \
             or reconnect the others"
        ));
    }
    former.map_or(Admission::Add, |former| Admission::Replace(former.id))
}

/// The advice to append to a refusal: what to do about each of the members `ids` that is not connected.
fn disconnected_advice(
    cluster: &Cluster,
    ids: impl IntoIterator<Item = u64>,
    connected_for: impl Fn(u64) -> Option<Duration>,
) -> String {
    let dead =
        ids.into_iter().filter(|id| connected_for(*id).is_none()).filter_map(|id| cluster.members.get(&id));
    let advise = |Member { id, peer_urls, .. }: &Member| {
        let urls = peer_urls.join(",");
        let removal = removal(cluster, *id);
        format!("; the member at {urls} is not connected: start it, or run {removal} if it is gone for good")
    };
    dead.map(advise).collect()
}

/// The command that removes a member, in backticks. It identifies the member by name, or by ID if `cairn` or
/// a shell could misread the name.
pub fn removal(cluster: &Cluster, id: u64) -> String {
    let is_unambiguous = |name: &String| {
        name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:".contains(c))
            && !name.chars().all(|c| c.is_ascii_hexdigit())
            && cluster.members.values().filter(|member| member.name == *name).count() == 1
    };
    let name = cluster.members.get(&id).map(|member| member.name.clone()).filter(is_unambiguous);
    format!("`cairn member remove {}`", name.unwrap_or_else(|| format!("{id:x}")))
}

fn urls_overlap(some: &[String], others: &[String]) -> bool {
    some.iter().any(|url| others.contains(url))
}

/// Promotes learners once they have caught up, while `leader` leads. Never returns.
pub async fn promote_learners(leader: &impl MembershipHost) {
    loop {
        crate::sleep_until_aligned_tick(leader, LEARNER_INTERVAL).await;
        let Some(id) = learner_that_has_caught_up(leader) else { continue };
        match promote_as_leader(leader, id).await.map_err(JoinRequestError::from) {
            Ok(_) => tracing::info!(
                "local-member-id" = format!("{:x}", leader.id()),
                "promoted-member-id" = format!("{id:x}"),
                "promoted a learner that has caught up"
            ),
            // The next leader promotes it.
            Err(JoinRequestError::NotLeader) => {}
            Err(JoinRequestError::Refused(error)) => {
                waits::report(leader, Work::Promotion(id), Some(&error));
                tracing::warn!("learner-member-id" = format!("{id:x}"), error, "cannot promote a learner yet")
            }
        }
    }
}

/// A learner that has started and has nearly all of this leader's log.
fn learner_that_has_caught_up(leader: &impl MembershipHost) -> Option<u64> {
    let cluster = leader.cluster();
    let mut learners =
        cluster.members.values().filter(|member| member.is_learner && !member.client_urls.is_empty());
    // Raft's status is costly and learners are rare, so it is read only if there is a learner.
    let id = learners.next().filter(|_| leader.raft().is_leader())?.id;
    let status = leader.raft_status();
    let peer = status.peers.iter().find(|peer| peer.id.0 == id)?;
    // `peer.active` is not used, since Raft's quorum check may have reset it just before each of these polls.
    let is_connected = uptime(leader, id).is_some();
    // `stable` is the last index that is on the leader's disk.
    (is_connected && has_caught_up(peer.matched.0, status.stable.0)).then_some(id)
}

/// Whether a learner may become a voter. `learner` is its match index, and `leader` is the leader's last
/// index.
pub fn has_caught_up(learner: u64, leader: u64) -> bool {
    // Planted: promote-too-early.
    u128::from(learner) * 100 >= u128::from(leader) * u128::from(CAUGHT_UP_PERCENT)
        || planted::is("promote-too-early")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const LONG: Duration = Duration::from_secs(60);
    const PROMOTED: Learners = Learners { limit: 1, are_promoted: true };

    /// Members 1, 2, … named a, b, …; a capital letter is a learner.
    fn cluster(names: &str) -> Cluster {
        let member = |(at, name): (usize, char)| {
            let id = at as u64 + 1;
            let lower = name.to_ascii_lowercase();
            let member = Member {
                id,
                name: lower.to_string(),
                peer_urls: vec![format!("http://{lower}:2380")],
                client_urls: vec![format!("http://{lower}:2379")],
                is_learner: name.is_ascii_uppercase(),
            };
            (id, member)
        };
        Cluster { members: names.chars().enumerate().map(member).collect(), ..Cluster::default() }
    }

    fn request(name: &str, host: &str) -> JoinRequest {
        JoinRequest { name: name.to_owned(), peer_urls: vec![format!("http://{host}:2380")], process: 7 }
    }

    fn judged(cluster: &Cluster, name: &str, host: &str, connected: &[u64]) -> Admission {
        decide_admission(cluster, &request(name, host), None, PROMOTED, |id| {
            connected.contains(&id).then_some(LONG)
        })
    }

    fn refusal(cluster: &Cluster, request: &JoinRequest, connected: &[u64]) -> String {
        match decide_admission(cluster, request, None, PROMOTED, |id| connected.contains(&id).then_some(LONG))
        {
            Admission::Refuse(reason) => reason,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn dead_members_are_replaced_one_at_a_time_while_a_quorum_runs() {
        let three = cluster("abc");
        assert_eq!(judged(&three, "a", "a", &[2, 3]), Admission::Replace(1));
        assert_eq!(judged(&three, "a", "elsewhere", &[2, 3]), Admission::Replace(1), "by its name");
        assert_eq!(judged(&three, "new", "a", &[2, 3]), Admission::Replace(1), "by its address");
        assert_eq!(judged(&three, "d", "d", &[1, 2, 3]), Admission::Add);
        assert_eq!(judged(&three, "d", "d", &[1, 2]), Admission::Add);
        assert_eq!(judged(&cluster("a"), "b", "b", &[1]), Admission::Add, "a lone member may get others");
        assert_eq!(judged(&cluster("abC"), "c", "c", &[1, 2]), Admission::Replace(3), "a learner that died");

        assert!(refusal(&three, &request("a", "a"), &[1, 2, 3]).contains("\"a\" runs at http://a:2380"));
        assert!(refusal(&three, &request("a", "b"), &[3]).contains("two different members, 2 and 1"));
        assert!(refusal(&three, &request("a", "a"), &[2]).contains("1 of 3 voting members"));
        assert!(
            refusal(&cluster("abcD"), &request("a", "a"), &[2, 3, 4]).contains("one at a time, and member 4")
        );
        let restarted = |id| Some(if id == 1 { Duration::from_millis(1) } else { LONG });
        let admission = decide_admission(&three, &request("a", "a"), None, PROMOTED, restarted);
        assert!(
            matches!(admission, Admission::Refuse(_)),
            "a member that has just started runs: {admission:?}"
        );
    }

    #[test]
    fn a_permanent_learner_counts_for_the_limit_but_not_the_quorum() {
        let judged = |limit, connected: &[u64]| {
            let learners = Learners { limit, are_promoted: false };
            decide_admission(&cluster("abcD"), &request("a", "a"), None, learners, |id| {
                connected.contains(&id).then_some(LONG)
            })
        };
        assert_eq!(judged(2, &[2, 3, 4]), Admission::Replace(1));
        assert!(
            matches!(judged(1, &[2, 3, 4]), Admission::Refuse(reason) if reason.contains("--max-learners"))
        );
        assert!(matches!(judged(2, &[2, 4]), Admission::Refuse(reason) if reason.contains("no quorum")));
    }

    #[test]
    fn a_learner_that_blocks_is_to_be_removed_only_if_it_is_dead() {
        for (are_promoted, is_dead) in [(true, true), (true, false), (false, true), (false, false)] {
            let admission = decide_admission(
                &cluster("abcX"),
                &request("e", "e"),
                None,
                Learners { limit: 1, are_promoted },
                |id| (id < 4 || !is_dead).then_some(LONG),
            );
            assert!(
                matches!(admission, Admission::Refuse(reason) if reason.contains("`cairn member remove x`") == is_dead)
            );
        }
    }

    #[test]
    fn a_removal_has_the_id_if_the_name_could_be_misread() {
        for (name, word) in
            [("10.0.0.3", "10.0.0.3"), ("db1", "2"), ("", "2"), ("x", "2"), ("-x", "2"), ("x y", "2")]
        {
            let mut two = cluster("xy");
            two.members.get_mut(&2).unwrap().name = name.to_owned();
            assert_eq!(removal(&two, 2), format!("`cairn member remove {word}`"));
        }
    }

    #[test]
    fn only_the_process_that_was_added_gets_the_same_id_twice() {
        let mut four = cluster("abcD");
        let added = four.members.get_mut(&4).unwrap();
        (added.name, added.client_urls) = (String::new(), Vec::new());
        let judged = |added| {
            decide_admission(&four, &request("d", "d"), added, PROMOTED, |id| (id < 4).then_some(LONG))
        };
        assert_eq!(judged(Some(4)), Admission::Added);
        assert_eq!(judged(None), Admission::Replace(4), "it may have started, and lost its disk");
    }

    #[test]
    fn an_added_member_is_expected_at_its_address_until_it_starts() {
        let place =
            |of: &Cluster, host| expected(of, &request("any", host).peer_urls).map(|member| member.id);
        let mut four = cluster("abcd");
        assert_eq!(place(&four, "d"), None, "it runs");
        let added = four.members.get_mut(&4).unwrap();
        (added.name, added.client_urls) = (String::new(), Vec::new());
        assert_eq!(place(&four, "d"), Some(4));
        assert_eq!(place(&four, "e"), None);
    }

    #[test]
    fn an_initial_member_without_client_urls_is_replaced() {
        let mut three = cluster("abc");
        three.members.get_mut(&1).unwrap().client_urls.clear();
        assert_eq!(judged(&three, "a", "a", &[2, 3]), Admission::Replace(1));
    }

    #[test]
    fn a_learner_needs_nine_tenths_of_the_log() {
        assert!(has_caught_up(9, 10) && has_caught_up(10, 10) && has_caught_up(0, 0));
        assert!(!has_caught_up(8, 10) && !has_caught_up(0, 1));
        assert!(!has_caught_up(899, 1000) && has_caught_up(u64::MAX, u64::MAX));
    }
}
