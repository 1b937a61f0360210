//! Any thread that queues input for raft may run it, under one lock.
//!
//! Raft has no thread. A thread that has put something into the inbox then tries to take the lock, and if it gets it,
//! hands over everything that waits, its own input and others'. If it does not get it, the holder looks into the inbox
//! once more after letting go, so nothing is left lying. This saves two thread switches per batch: a shard's read round
//! is usually answered on the spot, and the thread of the log commits what it has just synced.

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
use crate::proposal::{Answer, RequestId};
use crate::raft_status::Leadership;

/// Marks raft as broken and ends the member if the thread panics while it runs raft, even if a caller catches the panic.
struct BreakOnPanic<'a>(&'a Engine);

impl Drop for BreakOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.broken.store(true, Ordering::Release);
            self.0.apply_queue.fail("a thread panicked while running Raft".to_owned());
        }
    }
}

/// How often a thread runs raft before it returns to its own work. Others rarely add so many inputs.
const MAX_RUNS: usize = 16;

/// Gives raft all inputs that wait, unless another thread does so, and has committed entries applied. Must not be
/// called with a lock that applying needs. Without Raft the inputs are left to [`Host::inputs_waiting`].
pub fn drive<H: Host>(host: &H) {
    while drive_briefly(host) {}
}

/// The same for a thread that others wait for. If it returns true, inputs may be left: no other thread looks for them,
/// so the caller must call it again soon.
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
            // The last thread that ran raft must do this itself.
            return apply_quick(host);
        }
        host.pause(Pause::Step);
        let Some(mut node) = node.try_lock() else { return false };
        if engine.broken.load(Ordering::Acquire) {
            return false;
        }
        let breaks = BreakOnPanic(engine);
        run_raft(host, &mut node);
        drop(breaks);
        // Other threads may run raft while this one sends.
        drop(node);
        host.pause(Pause::Step);
        host.send_queued();
    }
    true
}

/// Raft's state. Waits for the thread that runs raft, so it must not be called there. Without Raft it is the state of a
/// follower that has only committed entries, and none in memory.
pub fn status<H: Host>(host: &H) -> Status {
    ask(host, Raft::status).unwrap_or_else(|| {
        let engine = host.engine();
        let (applied, commit) = (Index(engine.status.applied()), Index(engine.status.committed()));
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

/// Queries Raft, if there is one. Waits for the thread that runs it, so it must not be called there.
pub fn ask<H: Host, T>(host: &H, question: impl FnOnce(&Raft) -> T) -> Option<T> {
    let answer = question(host.lock(host.engine().node.as_ref()?).raft());
    // Other threads left their inputs to the holder of the lock.
    drive(host);
    Some(answer)
}

/// Tells raft all that waits, and has done what it returns.
fn run_raft<H: Host>(host: &H, node: &mut Node) {
    let engine = host.engine();
    let before = node.raft().recovery();
    let mut inputs = engine.inbox.take();
    recheck_changes(host, node, &mut inputs);
    node.tell(inputs, host.now());
    let recovery = node.raft().recovery();
    if recovery != before {
        host.recovery_changed(recovery);
    }
    engine.status.set_voting(node.raft());
    engine.status.set_alone(node.votes_alone());
    engine.status.set_apply_stall(node.apply_stall);
    loop {
        let ready = node.ready();
        // Before any other thread or member can learn of a commit, or of another voter.
        engine.status.set_local_read_index(node.raft());
        let Some(ready) = ready else { break };
        host.observe_ready(&ready);
        handle_ready(host, node.raft(), ready);
    }
    if node.withheld.is_some() {
        engine.inbox.await_applied();
    }
}

/// A change of the members may have waited for another one, and was then checked against the members before that one. Two that
/// each keep the quorum may lose it together. The proposer of a held change gets a timeout, as in etcd.
fn recheck_changes<H: Host>(host: &H, node: &mut Node, inputs: &mut Inputs) {
    let loses_quorum = |kind: EntryKind, data: &[u8]| {
        kind == EntryKind::ConfChange
            && apply::read_change(data).is_ok_and(|change| !host.keeps_quorum(&change))
    };
    for refused in inputs.proposals.extract_if(.., |own| loses_quorum(own.kind, &own.data)) {
        dropped(host.engine(), RequestId(refused.id), DropReason::ConfChangeInvalid);
    }
    if inputs.applied.iter().any(|(changes, _)| !changes.is_empty()) {
        node.drop_held(|entry| loses_quorum(entry.kind, &entry.data));
    }
}

/// Does what raft wants. Nothing here waits: work that takes time is queued for its own thread.
fn handle_ready<H: Host>(host: &H, raft: &Raft, ready: Ready) {
    let engine = host.engine();
    // First, since a member that no longer leads must not confirm reads.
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

fn dropped(engine: &Engine, id: RequestId, reason: DropReason) {
    let answer = match reason {
        // It is in no log, and can be proposed again when there is a leader, or when the change before it is applied.
        DropReason::NoLeader
        | DropReason::Transferring
        | DropReason::NotMember
        | DropReason::ConfChangePending => Answer::Postponed,
        DropReason::Backlog => Answer::Failed(Error::TooManyRequests),
        // The change removes the last voter, or leaves no quorum.
        DropReason::ConfChangeInvalid => Answer::Applied(Err(Rejection::NoVoters), None),
        DropReason::TooManyLearners => Answer::Applied(Err(Rejection::TooManyLearners), None),
        DropReason::OtherTerm => Answer::Failed(Error::NotLeader),
    };
    engine.post_answer(id, answer);
}
