//! Requests that were on their way to a leader when it was lost.
//!
//! They may be in its log or in none. Once the first entry of the next leader's term is applied here, all that is left of
//! the old log is applied and answered. An old leader that is still alive may then pass on what it has received; one that
//! is gone cannot. After that, a request without an answer was lost, as far as anybody can tell: its client learns that
//! the outcome is unknown, and does not wait for the time limit of requests. It is never proposed again.

use std::time::Duration;

use raft::{NodeId, Term};

use crate::engine::Engine;
use crate::host::Host;
use crate::raft_status::Leadership;

/// The last leader that this member has lost.
#[derive(Debug)]
pub(crate) struct LostLeader {
    id: u64,
    at: Duration,
    /// Ticks since the first entry of another leader's term was applied here.
    replaced: Option<u64>,
}

/// Notes the loss of a leader, or of its term.
pub(crate) fn follow<H: Host>(host: &H, before: Leadership, now: Leadership) {
    if before.leader != 0 && (before.leader, before.term) != (now.leader, now.term) {
        let lost = LostLeader { id: before.leader, at: host.now(), replaced: None };
        *host.engine().lost_leader.lock() = Some(lost);
    }
}

/// The first entry of a term is applied, and all answers up to there are posted.
pub(crate) fn term_begun(engine: &Engine, term: Term) {
    if let Some(lost) = &mut *engine.lost_leader.lock()
        && engine.status.term() == term.0
    {
        lost.replaced.get_or_insert(0);
    }
}

/// Tells the shards which requests are lost, if it is time.
pub(crate) fn tick<H: Host>(host: &H) {
    let engine = host.engine();
    let mut lost = engine.lost_leader.lock();
    let Some(LostLeader { id, at, replaced: Some(ticks) }) = &mut *lost else { return };
    *ticks += 1;
    let may_pass_on = *id != engine.id && host.is_connected(NodeId(*id));
    if !may_pass_on || *ticks > engine.election_ticks {
        engine.mailboxes.iter().for_each(|mailbox| mailbox.post_lost(*at));
        *lost = None;
    }
}
