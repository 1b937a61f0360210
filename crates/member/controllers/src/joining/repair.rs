//! The leader's part of a repair: a member with damaged data is removed, and returns as a learner without
//! that data.
//!
//! In the diagram, F is the former, damaged member, and S is its *successor*: the new member ID for the same
//! machine. The *place* of a request is the member, or the reserved successor, that the request stands for.
//!
//! ```text
//! damaged member              leader                                      log
//! request ──────────────────► checks the address, the quorum, the queue ► remove F, keep a place for S
//!                                                                       ► add the learner S
//! renames its data ◄───────── grant
//! starts as S, compares data                                            ► S has started
//!                             S has caught up, and F was a voter        ► promote S
//! ```
//!
//! The state of a repair is in the log ([`apply::Repair`]), so any leader continues it
//! ([`continue_repairs`]). [`decide`] is a function of that state and of what the leader has just observed.
//! Its rules:
//!
//! - One repair runs at a time, until the successor has the former member's role (voter or learner).
//! - A voter is removed only if the other voters are a quorum. If the voter still runs, the others must
//!   also be undamaged and up to date, because the cluster loses a working vote.
//! - A voter is removed only if it has served in this cluster, or if the cluster began with a restore. The
//!   reason: if a majority of the data directories is emptied, those members create an empty cluster with the
//!   same IDs. A voter that has never served in that cluster then has the only copy of the old data.
//! - No member is removed while the member lists differ: it may be the only one with the right list.
//! - Only the process that listens at a member's peer URL can ask for its repair. A copy of its directory
//!   cannot.
//! - A member that was removed other than for a repair stays out, as does an old copy of a repaired member.
//! - A repair that cannot continue raises the alarm [`apply::REPAIR_BLOCKED`], which is cleared when its
//!   cause is gone.

use std::collections::BTreeMap;
use std::time::Duration;

use apply::{Cluster, Member, Repair};
use futures_util::future::join_all;
use raft::quorum::majority;
use raft::{Index, NodeId, Term};
use serde::{Deserialize, Serialize};

use super::leader::{HEALTHY, JoinRequestError, expected, has_caught_up};
use crate::RepairHost;
use crate::calls::repair::request_condition;
use crate::corruption::member_lists;
use crate::leadership::connected_voters;
use crate::membership::{ChangeError, add_successor, promote_as_leader, remove_for_repair, uptime};
use crate::repair::leader::{blocked, learner_limit, set_blocked};

/// How long a repair may be blocked before the alarm is raised. It covers an election and [`HEALTHY`].
pub const ALARM_AFTER: Duration = Duration::from_secs(10);

/// The smallest number of voters among which one can be repaired.
pub const MIN_VOTERS: usize = 3;

/// A damaged member's request for its repair. It is repeated until it is granted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairRequest {
    /// The member ID that belongs to the damaged data.
    pub member: u64,
    /// The member's peer URLs, as it last knew them.
    pub peer_urls: Vec<String>,
    /// The process number of the requester.
    pub process: u64,
    /// Why the member cannot be repaired now. The request then only raises the alarm.
    pub obstacle: Option<String>,
}

/// What a process reports about itself at its peer URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The process number of the responding process.
    pub process: u64,
    /// Whether it knows that its data are damaged.
    pub is_damaged: bool,
}

/// The leader's response once the cluster has removed the damaged member, and has added its successor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The member that the machine becomes.
    pub successor: Member,
    /// All members.
    pub members: Vec<Member>,
    /// Whether the successor is to be promoted. None if the log has no such record, because the operator or
    /// an earlier release added the successor.
    pub gets_vote: Option<bool>,
}

/// Why a repair is not granted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairError {
    /// The member that got the request is not the leader.
    NotLeader,
    /// The repair is not possible now, for this reason.
    Blocked(String),
    /// The repair will never be granted, because the data belongs to a removed member. The text is for the
    /// operator.
    Removed(String),
}

impl From<JoinRequestError> for RepairError {
    fn from(error: JoinRequestError) -> Self {
        match error {
            JoinRequestError::NotLeader => Self::NotLeader,
            JoinRequestError::Refused(reason) => Self::Blocked(reason),
        }
    }
}

impl From<ChangeError> for RepairError {
    fn from(error: ChangeError) -> Self {
        JoinRequestError::from(error).into()
    }
}

/// What a leader remembers between requests. The next leader needs none of it.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    term: Term,
    /// The last index of the log when a removal had an unknown outcome. Nothing is decided until that index
    /// is applied.
    unsettled: Index,
    /// Blocked repairs, by member.
    waiting: BTreeMap<u64, Waiting>,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    since: Duration,
    /// The commit index at the last refusal.
    committed: Index,
}

impl Memory {
    /// Forgets everything if the term has changed.
    fn enter(&mut self, term: Term) {
        if self.term != term {
            *self = Memory { term, ..Memory::default() };
        }
    }

    /// Records that a repair cannot continue, and raises the alarm once `delay` has passed.
    async fn block(&mut self, leader: &impl RepairHost, id: u64, reason: &str, delay: Duration) {
        let now = leader.now();
        let committed = leader.raft_status().hard_state.commit;
        let waiting = self.waiting.entry(id).or_insert(Waiting { since: now, committed });
        waiting.committed = committed;
        if now.saturating_sub(waiting.since) >= delay && !blocked(leader).contains(&id) {
            set_blocked(leader, id, true).await;
            if blocked(leader).contains(&id) {
                tracing::error!("member-id" = format!("{id:x}"), reason, "the repair of a member is blocked");
            }
        }
    }
}

/// The member or reserved successor that a repair request stands for, according to the applied state.
#[derive(Clone, Copy, Debug)]
enum Place<'a> {
    /// The damaged member, which has to be removed first.
    Taken(&'a Member),
    /// A successor whose ID is reserved, but that has not been added yet.
    Reserved(&'a Repair),
    /// A member that was added for this machine, and has never started.
    Ready(&'a Member),
}

impl<'a> Place<'a> {
    fn of(cluster: &'a Cluster, request: &RepairRequest) -> Result<Place<'a>, String> {
        let former = request.member;
        if let Some(member) = cluster.members.get(&former) {
            return Ok(Place::Taken(member));
        }
        // A successor that never got its data may have been replaced in turn.
        let chain = std::iter::successors(cluster.repairs.get(&former), |repair| {
            cluster.repairs.get(&repair.successor)
        });
        if let Some(repair) = chain.take(cluster.repairs.len()).last() {
            match cluster.members.get(&repair.successor) {
                Some(successor) if successor.has_started() => {
                    return Err(format!(
                        "member {former:x} has been repaired already, and is now {:x}; this data directory is an old copy",
                        successor.id
                    ));
                }
                Some(successor) => return Ok(Place::Ready(successor)),
                None if cluster.unfinished_repair().is_some_and(|(_, unfinished)| unfinished == repair) => {
                    return Ok(Place::Reserved(repair));
                }
                None => {}
            }
        }
        match expected(cluster, &request.peer_urls) {
            Some(added) => Ok(Place::Ready(added)),
            None => Err(format!(
                "member {former:x} has been permanently removed from the cluster; to let this machine in \
                 again, run `cairn member add NAME --peer-urls={}`, and start the machine",
                tty::shell::quoted(&request.peer_urls.join(","))
            )),
        }
    }

    fn id(self) -> u64 {
        match self {
            Place::Taken(member) | Place::Ready(member) => member.id,
            Place::Reserved(repair) => repair.successor,
        }
    }

    fn peer_urls(self) -> &'a [String] {
        match self {
            Place::Taken(member) | Place::Ready(member) => &member.peer_urls,
            Place::Reserved(repair) => &repair.peer_urls,
        }
    }
}

/// What the leader knows about one member.
#[derive(Clone, Copy, Debug, Default)]
struct Observed {
    connected_for: Option<Duration>,
    /// The member's match index, as this leader knows it.
    matched: Index,
    is_damaged: bool,
}

/// What the leader knows besides the log.
#[derive(Clone, Debug, Default)]
struct View {
    leader: u64,
    members: BTreeMap<u64, Observed>,
    /// The peer URLs at which the requesting process has responded.
    requester_at: Vec<String>,
    /// A recent commit index. A member that has it is up to date.
    committed: Index,
    learner_limit: usize,
    /// Whether the log began with an empty cluster, and not with a restore.
    began_empty: bool,
    /// The name of a member that has another member list than the leader.
    other_member_list: Option<String>,
}

impl View {
    fn of(&self, id: u64) -> Observed {
        self.members.get(&id).copied().unwrap_or_default()
    }
}

/// What the leader does about a request.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Remove(u64, Repair),
    Add(Repair),
    Grant(u64),
    /// The repair of this member has to wait, which leads to the alarm.
    Wait(u64, String),
    /// The request does not come from a present member or its successor.
    Refuse(RepairError),
}

/// Decides the next step for a request, by the rules at the top of this file.
fn decide(cluster: &Cluster, request: &RepairRequest, view: &View) -> Decision {
    let place = match Place::of(cluster, request) {
        Ok(place) => place,
        Err(reason) => return Decision::Refuse(RepairError::Removed(reason)),
    };
    let id = place.id();
    let urls = place.peer_urls();
    let is_connected = view.of(id).connected_for.is_some();
    let is_the_member = urls.iter().any(|url| view.requester_at.contains(url));
    // Planted: copy-is-repaired.
    if !is_the_member && !planted::is("copy-is-repaired") {
        let reason = format!(
            "this process does not respond at {}, the peer URL of member {id:x}: either it runs on a copy \
             of that member's data, or the URL is outdated and needs `cairn member update`",
            urls.join(",")
        );
        // A member that cannot be repaired may exit as soon as it has reported why, and so no longer
        // responds.
        return match (place, &request.obstacle) {
            (Place::Taken(_), Some(obstacle)) if !is_connected => Decision::Wait(id, obstacle.clone()),
            _ => Decision::Refuse(RepairError::Blocked(reason)),
        };
    }
    let member = match place {
        Place::Reserved(repair) => return Decision::Add(repair.clone()),
        // An empty disk must not return under an id that has acknowledged entries.
        Place::Ready(member) if view.of(id).matched == Index(0) => return Decision::Grant(member.id),
        Place::Ready(member) | Place::Taken(member) => member,
    };
    match request.obstacle.clone().map_or_else(|| may_remove(cluster, member, view), Err) {
        Ok(()) => Decision::Remove(id, plan(cluster, member, request.process)),
        Err(reason) => Decision::Wait(id, reason),
    }
}

/// Checks that the cluster can do without `member`, and can add its successor.
fn may_remove(cluster: &Cluster, member: &Member, view: &View) -> Result<(), String> {
    if view.of(view.leader).is_damaged || member.id == view.leader {
        return Err(
            "the leader is damaged, and has found no undamaged voting member to transfer the leadership to"
                .to_owned(),
        );
    }
    if let Some(other) = &view.other_member_list {
        return Err(format!(
            "member {other} and the leader have different member lists; `cairn status` shows what to do"
        ));
    }
    // Planted: two-repairs-at-once.
    if let Some((former, repair)) = cluster.unfinished_repair()
        && repair.successor != member.id
        && !planted::is("two-repairs-at-once")
    {
        return Err(format!(
            "one repair at a time: member {former:x} is being repaired, and will rejoin as member {:x}",
            repair.successor
        ));
    }
    if member.is_learner {
        return Ok(());
    }
    // A member without client URLs has never served in this cluster.
    if view.began_empty && member.client_urls.is_empty() {
        return Err(format!(
            "member {:x} has never served clients in the other members' cluster, whose data directories \
             may have been emptied, so its data may be the only copy. If that data is not needed, replace the member",
            member.id
        ));
    }
    let voters = cluster.voters();
    if voters.len() < MIN_VOTERS {
        return Err(too_few_voters(voters.len()));
    }
    let learners = cluster.members.len() - voters.len();
    if learners >= view.learner_limit {
        return Err(format!("the cluster has {learners} learners, and --max-learners allows no more"));
    }
    let still_votes = view.of(member.id).connected_for.is_some();
    let is_reliable = |id: &&u64| {
        let other = view.of(**id);
        let is_sound = !other.is_damaged && (**id == view.leader || other.matched >= view.committed);
        other.connected_for.is_some_and(|time| time > HEALTHY) && (is_sound || !still_votes)
    };
    let others = voters.iter().filter(|id| **id != member.id).filter(is_reliable).count();
    if others < majority(voters.len()) {
        return Err(format!(
            "only {others} of {} voting members are healthy and have a stable connection, which is no quorum",
            voters.len()
        ));
    }
    Ok(())
}

/// The reason why a cluster with fewer than [`MIN_VOTERS`] repairs no voter.
pub fn too_few_voters(voters: usize) -> String {
    format!(
        "the cluster has {voters} voting members, too few for an automatic repair, which needs at least {MIN_VOTERS}"
    )
}

/// Chooses an unused ID and the role for the successor of `member`.
fn plan(cluster: &Cluster, member: &Member, salt: u64) -> Repair {
    let is_free = |id: &u64| {
        *id != 0
            && !cluster.members.contains_key(id)
            && !cluster.removed.contains(id)
            && cluster.repair_that_added(*id).is_none()
    };
    // The multiplication and the rotation only mix the bits, so that the ID looks random.
    let first = (member.id ^ salt).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    let successor = (0..).map(|step| first.wrapping_add(step)).find(is_free).expect("ids outnumber members");
    // If `member` is itself the unpromoted successor of a voter, its own successor becomes a voter.
    let is_learner =
        member.is_learner && cluster.repair_that_added(member.id).is_none_or(|earlier| earlier.is_learner);
    // Planted: repaired-learner-votes.
    let is_learner = is_learner && !planted::is("repaired-learner-votes");
    Repair { successor, peer_urls: member.peer_urls.clone(), is_learner }
}

/// Handles the request of a damaged member, if `leader` leads.
///
/// # Errors
/// The repair is not granted.
pub async fn grant_repair(leader: &impl RepairHost, request: &RepairRequest) -> Result<Grant, RepairError> {
    if !leader.raft().is_leader() {
        return Err(RepairError::NotLeader);
    }
    let hard_state = leader.raft_status().hard_state;
    let (conditions, lists) =
        tokio::join!(request_conditions(leader, request), member_lists::compare(leader));
    lists.map_err(|error| JoinRequestError::Refused(error.to_string()))?;
    let memory = &mut leader.joins().0.lock().await.repairs;
    memory.enter(hard_state.term);
    leader.linearize().await.map_err(|error| JoinRequestError::Refused(error.to_string()))?;
    // A repair needs three decisions at most: the removal, the addition and the grant.
    for _ in 0..3 {
        let status = leader.raft_status();
        if !leader.raft().is_leader() || status.hard_state.term != hard_state.term {
            return Err(RepairError::NotLeader);
        }
        if status.applied < memory.unsettled {
            break;
        }
        let cluster = leader.cluster();
        // After a refusal, the other voters need only have reached the commit index of that time. Under load
        // they would always lag behind the present one.
        let committed = memory.waiting.get(&request.member).map_or(hard_state.commit, |last| last.committed);
        let view = View { committed, ..observe(leader, &cluster, &status, request, &conditions) };
        match decide(&cluster, request, &view) {
            Decision::Remove(id, repair) => {
                if let Err(error) = remove_for_repair(leader, hard_state.term, id, &repair).await {
                    memory.unsettled = leader.raft_status().last;
                    return Err(error.into());
                }
                tracing::warn!(
                    "removed-member-id" = format!("{id:x}"),
                    "successor-member-id" = format!("{:x}", repair.successor),
                    "removed a damaged member, which will rejoin without its data"
                );
            }
            Decision::Add(repair) => drop(add_successor(leader, &repair, learner_limit(leader)).await?),
            Decision::Grant(id) => {
                return Ok(Grant {
                    successor: cluster.members[&id].clone(),
                    members: cluster.members.values().cloned().collect(),
                    gets_vote: cluster.repair_that_added(id).map(|repair| !repair.is_learner),
                });
            }
            Decision::Wait(id, reason) => {
                let delay = if request.obstacle.is_some() { Duration::ZERO } else { ALARM_AFTER };
                memory.block(leader, id, &reason, delay).await;
                return Err(RepairError::Blocked(reason));
            }
            Decision::Refuse(error) => return Err(error),
        }
    }
    Err(RepairError::Blocked("an earlier membership change is not applied yet".to_owned()))
}

/// Queries the process at the requester's peer URLs, and all connected members. Returns their conditions by
/// peer URL.
async fn request_conditions(
    leader: &impl RepairHost,
    request: &RepairRequest,
) -> BTreeMap<String, Condition> {
    let cluster = leader.cluster();
    let Ok(place) = Place::of(&cluster, request) else { return BTreeMap::new() };
    let is_asked = |member: &&Member| {
        member.id != leader.id() && member.id != place.id() && uptime(leader, member.id).is_some()
    };
    let others = cluster.members.values().filter(is_asked).flat_map(|member| &member.peer_urls);
    let query = async |url: &String| Some((url.clone(), request_condition(leader, url).await?));
    let mut requests = Vec::new();
    for url in others.chain(place.peer_urls()) {
        requests.push(query(url));
    }
    join_all(requests).await.into_iter().flatten().collect()
}

/// Collects what the leader knows about the members, from Raft, its connections and their `conditions`.
fn observe(
    leader: &impl RepairHost,
    cluster: &Cluster,
    status: &raft::Status,
    request: &RepairRequest,
    conditions: &BTreeMap<String, Condition>,
) -> View {
    let observed = |member: &Member| Observed {
        connected_for: uptime(leader, member.id),
        matched: matched(status, member.id),
        is_damaged: match member.id == leader.id() {
            true => leader.damage().is_some(),
            false => member.peer_urls.iter().filter_map(|url| conditions.get(url)).any(|one| one.is_damaged),
        },
    };
    let requester = conditions.iter().filter(|(_, condition)| condition.process == request.process);
    View {
        leader: leader.id(),
        members: cluster.members.values().map(|member| (member.id, observed(member))).collect(),
        requester_at: requester.map(|(url, _)| url.clone()).collect(),
        committed: status.hard_state.commit,
        learner_limit: learner_limit(leader),
        began_empty: leader.first_state().is_some_and(|origin| origin == crate::identity::EMPTY),
        other_member_list: leader.repairs().other_member_list(),
    }
}

fn matched(status: &raft::Status, id: u64) -> Index {
    status.peers.iter().find(|peer| peer.id.0 == id).map_or(Index(0), |peer| peer.matched)
}

/// Performs the next step of the unfinished repair, and clears alarms whose cause is gone, if `leader` leads.
/// Call it every second or two. Returns true if a repair is in progress.
pub async fn continue_repairs(leader: &impl RepairHost) -> bool {
    if !leader.raft().is_leader()
        || leader.cluster().unfinished_repair().is_none() && blocked(leader).is_empty()
    {
        return false;
    }
    end_alarms(leader).await;
    if leader.cluster().unfinished_repair().is_none() {
        return false;
    }
    let memory = &mut leader.joins().0.lock().await.repairs;
    if leader.linearize().await.is_err() {
        return true;
    }
    let cluster = leader.cluster();
    let status = leader.raft_status();
    memory.enter(status.hard_state.term);
    let Some((former, repair)) = cluster.unfinished_repair() else { return false };
    let id = repair.successor;
    match cluster.members.get(&id) {
        None => {
            let added = add_successor(leader, repair, learner_limit(leader)).await;
            if let Err(JoinRequestError::Refused(reason)) = added.map_err(JoinRequestError::from) {
                memory.block(leader, former, &reason, ALARM_AFTER).await;
            }
        }
        Some(_) if uptime(leader, id).is_none() => {
            let reason = "the member was removed for its repair, and has not rejoined; check that it runs";
            memory.block(leader, id, reason, ALARM_AFTER).await;
        }
        Some(successor) => {
            memory.waiting.remove(&id);
            // The successor publishes its name, and so counts as started, only after it has compared its data
            // with the others'.
            if successor.has_started() && has_caught_up(matched(&status, id).0, status.stable.0) {
                // If the promotion fails, the next call retries it.
                let _ = promote_as_leader(leader, id).await;
            }
        }
    }
    true
}

/// Clears the alarm `REPAIR_BLOCKED` for members that are gone, or that run and are not damaged.
async fn end_alarms(leader: &impl RepairHost) {
    for id in blocked(leader) {
        let cluster = leader.cluster();
        let is_over = match cluster.members.get(&id) {
            None => cluster.unfinished_repair().is_none_or(|(former, repair)| {
                former != id || cluster.members.contains_key(&repair.successor)
            }),
            Some(_) if id == leader.id() => leader.damage().is_none(),
            Some(_) if uptime(leader, id).is_none() => false,
            Some(member) => {
                let conditions =
                    join_all(member.peer_urls.iter().map(|url| request_condition(leader, url))).await;
                conditions.into_iter().flatten().any(|condition| !condition.is_damaged)
            }
        };
        if is_over {
            leader.joins().0.lock().await.repairs.waiting.remove(&id);
            set_blocked(leader, id, false).await;
        }
    }
}

/// The voter to which a damaged leader hands over: Raft's best candidate among those that report no damage.
/// Here, `successor` means the next leader, not the new member of a repair.
pub async fn undamaged_voter(leader: &impl RepairHost) -> Option<u64> {
    let mut voters = connected_voters(leader);
    let cluster = leader.cluster();
    while let Some(NodeId(id)) = leader.successor(&voters) {
        voters.retain(|other| other.0 != id);
        let conditions =
            join_all(cluster.members.get(&id)?.peer_urls.iter().map(|url| request_condition(leader, url)))
                .await;
        if !conditions.into_iter().flatten().any(|condition| condition.is_damaged) {
            return Some(id);
        }
    }
    None
}

#[cfg(test)]
mod tests;
