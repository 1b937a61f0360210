//! Fails the requests that were on their way to a leader when that leader was lost.
//!
//! Such a request may be in the old leader's log, or in no log. Once this member has applied the first entry
//! of the next term, every surviving entry of the old log is applied and has its result. An old leader that
//! is still connected may yet forward the proposals that it has received, so it gets one more election
//! timeout. After that, a request without a result was most likely lost. Its client learns that the outcome
//! is unknown, without waiting for the request timeout. The request is never proposed again.

use std::time::Duration;

use raft::{NodeId, Term};

use crate::engine::Engine;
use crate::host::Host;
use crate::raft_status::Leadership;

/// The last leader that this member has lost.
#[derive(Debug)]
pub(crate) struct LostLeader {
    id: u64,
    /// When the leader was lost.
    at: Duration,
    /// The ticks since the first entry of the next leader's term was applied here; `None` until then.
    ticks_in_next_term: Option<u64>,
}

/// Records the loss if the previous leader is gone, or its term has ended.
pub(crate) fn follow<H: Host>(host: &H, before: Leadership, now: Leadership) {
    if before.leader != 0 && (before.leader, before.term) != (now.leader, now.term) {
        let lost = LostLeader { id: before.leader, at: host.now(), ticks_in_next_term: None };
        *host.engine().lost_leader.lock() = Some(lost);
    }
}

/// Starts counting ticks, if `term` is still the current term. Call it once the first entry of `term` is
/// applied, and the results up to that entry are in the shards' mailboxes.
pub(crate) fn term_begun(engine: &Engine, term: Term) {
    if let Some(lost) = &mut *engine.lost_leader.lock()
        && engine.status.term() == term.0
    {
        lost.ticks_in_next_term.get_or_insert(0);
    }
}

/// Counts a tick, and notifies the shards of the lost requests once the old leader can no longer forward
/// them.
pub(crate) fn tick<H: Host>(host: &H) {
    let engine = host.engine();
    let mut lost = engine.lost_leader.lock();
    let Some(LostLeader { id, at, ticks_in_next_term: Some(ticks) }) = &mut *lost else { return };
    *ticks += 1;
    let may_forward = *id != engine.id && host.is_connected(NodeId(*id));
    if !may_forward || *ticks > engine.election_ticks {
        // The shards then fail the requests that went to a leader before the time `at`, and still have no
        // result.
        engine.mailboxes.iter().for_each(|mailbox| mailbox.post_lost(*at));
        *lost = None;
    }
}
