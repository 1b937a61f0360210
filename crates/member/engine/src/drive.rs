//! Runs Raft on whichever thread has queued input for it, under one lock.
//!
//! Raft has no thread. A thread that has added an input to the inbox tries to take the lock. If it succeeds,
//! it passes all waiting inputs to Raft, including those of other threads. If it fails, it returns: the
//! holder checks the inbox again after releasing the lock, so no input is missed. This saves two thread
//! switches per batch: a shard's read round usually completes on the shard's own thread, and the thread of
//! the log commits what it has just synced.

use std::sync::atomic::Ordering;

use apply::Rejection;
use raft::{
    DropReason, EntryKind, HardState, Index, NodeId, Raft, ReadOutcome, Ready, RoleKind, SoftState, Status,
    Term,
};

use crate::apply_queue::apply_quick;
use crate::committed::{commit, commit_snapshot, set_leadership};
use crate::engine::Engine;
use crate::error::Error;
use crate::host::{Host, Pause};
use crate::inbox::Inputs;
use crate::log_writer::LogJob;
use crate::node::Node;
use crate::proposal::{ProposalResult, RequestId};
use crate::raft_status::Leadership;

/// Marks raft as broken and ends the member if the thread panics while it runs raft, even if a caller catches
/// the panic.
struct BreakOnPanic<'a>(&'a Engine);

impl Drop for BreakOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.broken.store(true, Ordering::Release);
            self.0.apply_queue.fail(crate::ApplyError::RaftPanicked);
        }
    }
}

/// The most times in a row that a thread runs Raft before it returns to its own work. Other threads rarely
/// add inputs fast enough to reach this.
const MAX_RUNS: usize = 16;

/// Passes all waiting inputs to Raft, unless another thread is doing so. Then applies the committed entries,
/// or wakes the thread "apply" for those that may take long. Must not be called with a lock that applying
/// needs. An engine without Raft leaves the inputs in the inbox, and calls [`Host::inputs_waiting`].
pub fn drive<H: Host>(host: &H) {
    while drive_briefly(host) {}
}

/// Like [`drive`], but with a bounded amount of work, for a thread that also serves clients. If it returns
/// true, inputs may be left that no other thread will handle, so the caller must call it again soon.
pub(crate) fn drive_briefly<H: Host>(host: &H) -> bool {
    let engine = host.engine();
    let Some(node) = &engine.node else {
        if !engine.inbox.is_empty() {
            host.inputs_waiting();
        }
        return apply_quick(host);
    };
    for _ in 0..MAX_RUNS {
        if engine.inbox.is_empty() {
            // Only the thread that has run Raft last is certain to see all apply jobs that Raft has queued,
            // so that thread applies the quick ones.
            return apply_quick(host);
        }
        host.pause(Pause::Step);
        let Some(mut node) = node.try_lock() else { return false };
        if engine.broken.load(Ordering::Acquire) {
            return false;
        }
        let panic_guard = BreakOnPanic(engine);
        run_raft(host, &mut node);
        drop(panic_guard);
        // Other threads may run raft while this one sends.
        drop(node);
        host.pause(Pause::Step);
        host.send_queued();
    }
    true
}

/// Raft's state. This waits for the node's lock, so a thread that is running Raft must not call it. An engine
/// without Raft reports the state of a follower that has only committed entries, and none in memory.
pub fn status<H: Host>(host: &H) -> Status {
    query_raft(host, Raft::status).unwrap_or_else(|| {
        let engine = host.engine();
        let applied = Index(engine.status.applied());
        let commit = Index(engine.status.committed());
        let term = Term(engine.status.term());
        Status {
            id: NodeId(engine.id),
            role: RoleKind::Follower,
            leader: Some(NodeId(engine.status.leader())).filter(|leader| leader.0 != 0),
            hard_state: HardState { term, vote: None, commit },
            begin: commit,
            last: commit,
            last_term: term,
            stable: commit,
            applied,
            log_bytes: 0,
            conf_state: engine.shared.cluster.get().conf_state.clone(),
            reads_waiting: 0,
            transferee: None,
            peers: Vec::new(),
        }
    })
}

/// Queries Raft, if there is one. This waits for the node's lock, so a thread that is running Raft must not
/// call it.
pub fn query_raft<H: Host, T>(host: &H, query: impl FnOnce(&Raft) -> T) -> Option<T> {
    let result = query(host.lock(host.engine().node.as_ref()?).raft());
    // Threads that failed to take the lock during the query rely on this thread to pass on their inputs.
    drive(host);
    Some(result)
}

/// Passes all waiting inputs to Raft, and handles every `Ready` that results.
fn run_raft<H: Host>(host: &H, node: &mut Node) {
    let engine = host.engine();
    // A member that has lost log entries is in *recovery*, and does not vote until it has them again. The
    // host must record each change of that state.
    let before = node.raft().recovery();
    let mut inputs = engine.inbox.take();
    recheck_changes(host, node, &mut inputs);
    node.feed(inputs, host.now());
    let recovery = node.raft().recovery();
    if recovery != before {
        host.recovery_changed(recovery);
    }
    // Publish for other threads: whether this member may vote, whether it is the only voter, and for how many
    // ticks applying has made no progress.
    engine.status.set_voting(node.raft());
    engine.status.set_alone(node.votes_alone());
    engine.status.set_apply_stall(node.apply_stall);
    loop {
        let ready = node.ready();
        // The only voter serves reads at its local read index, without a read round. That index must be
        // published before a commit or a new voter in this `Ready` becomes visible, or a read could be stale.
        engine.status.set_local_read_index(node.raft());
        let Some(ready) = ready else { break };
        host.observe_ready(&ready);
        handle_ready(host, node.raft(), ready);
    }
    // The node withholds an acknowledgement while applying is far behind. Raft must then run again as soon as
    // more entries are applied, to send it.
    if node.withheld.is_some() {
        engine.inbox.await_applied();
    }
}

/// Checks waiting membership changes against the present members, and drops those that would lose the quorum.
/// A change that has waited behind another change was checked against the member list from before that other
/// change. Two changes that each keep the quorum may lose it together. If another member proposed the dropped
/// change, that member is not notified, and its request times out, as in etcd.
fn recheck_changes<H: Host>(host: &H, node: &mut Node, inputs: &mut Inputs) {
    let loses_quorum = |kind: EntryKind, data: &[u8]| {
        kind == EntryKind::ConfChange
            && apply::read_change(data).is_ok_and(|change| !host.keeps_quorum(&change))
    };
    for refused in inputs.proposals.extract_if(.., |own| loses_quorum(own.kind, &own.data)) {
        dropped(host.engine(), RequestId(refused.id), DropReason::ConfChangeInvalid);
    }
    // If a membership change has just been applied, the other members' proposals that wait in the node are
    // checked too.
    if inputs.applied.iter().any(|(changes, _)| !changes.is_empty()) {
        node.drop_held(|entry| loses_quorum(entry.kind, &entry.data));
    }
}

/// Carries out a `Ready`. Nothing here blocks: slow work is queued for its own thread.
fn handle_ready<H: Host>(host: &H, raft: &Raft, ready: Ready) {
    let engine = host.engine();
    // A change of leadership is published first, since a member that no longer leads must not confirm reads.
    if let Some(SoftState { leader, role, term }) = ready.soft_state {
        let leader = leader.map_or(0, |leader| leader.0);
        set_leadership(host, Leadership { term: term.0, leader, leads: role == RoleKind::Leader });
        host.pause(Pause::Step);
    }
    if let Some(persist) = ready.persist {
        engine.log_queue.push(LogJob::Persist(persist));
        host.pause(Pause::Step);
    }
    if let Some(snapshot) = ready.install {
        commit_snapshot(host, snapshot);
        host.pause(Pause::Step);
    }
    if !ready.committed.is_empty() {
        commit(host, ready.committed);
        host.pause(Pause::Step);
    }
    for read in ready.reads {
        match read {
            ReadOutcome::Ready { id, index } => engine.confirm_read(id, index),
            ReadOutcome::Dropped { id } => engine.post_read(id, Err(Error::NoLeader)),
        }
        host.pause(Pause::Step);
    }
    ready.dropped.into_iter().for_each(|(id, reason)| dropped(engine, RequestId(id), reason));
    ready.log_reads.into_iter().for_each(|read| engine.log_reads.push(read));
    ready.snapshots_wanted.into_iter().for_each(|to| host.make_snapshot(to));
    ready.refused.into_iter().for_each(|(from, why)| host.refused(from, why));
    if !ready.messages.is_empty() {
        host.queue_messages(ready.messages, raft);
    }
}

/// Reports a proposal that Raft has dropped to the shard that waits for it.
fn dropped(engine: &Engine, id: RequestId, reason: DropReason) {
    let result = match reason {
        // The proposal is in no log, and can be retried when there is a leader, or when the change before it
        // is applied.
        DropReason::NoLeader
        | DropReason::Transferring
        | DropReason::NotMember
        | DropReason::ConfChangePending => ProposalResult::Postponed,
        DropReason::Backlog => ProposalResult::Failed(Error::TooManyRequests),
        // The change removes the last voter, or leaves no quorum.
        DropReason::ConfChangeInvalid => ProposalResult::Applied(Err(Rejection::NoVoters), None),
        DropReason::TooManyLearners => ProposalResult::Applied(Err(Rejection::TooManyLearners), None),
        DropReason::OtherTerm => ProposalResult::Failed(Error::NotLeader),
    };
    engine.post_result(id, result);
}
