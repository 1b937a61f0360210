//! The thread that ticks Raft, the leases and the time index, once per heartbeat interval.

use std::sync::atomic::{AtomicBool, Ordering};

use controllers::leadership::Ticker;

use crate::member::Member;
use crate::membership::peer_events;

/// Ticks until `stop` is set and the thread is unparked.
pub(crate) fn run(member: &Member, stop: &AtomicBool) {
    let mut ticker = Ticker::new(member.now());
    let mut revision_times = crate::revision_times::Ticker::default();
    let mut pace = crate::test_settings::first_election_pace(member.config().duties.election_ticks());
    while !stop.load(Ordering::Acquire) {
        let remaining = ticker.remaining(member);
        if !remaining.is_zero() {
            let due = member.now() + remaining;
            std::thread::park_timeout(remaining);
            member.vitals.overslept(member.now().saturating_sub(due));
            continue;
        }
        if member.config().switches.as_ref().is_some_and(|dev| dev.is_paused.load(Ordering::Acquire)) {
            std::thread::park_timeout(member.config().duties.heartbeat);
            continue;
        }
        match member.replication.is_replica() {
            true => ticker.tick_without_raft(member),
            false => ticker.tick(member),
        }
        pace = pace.filter(|_| member.raft().leader() == 0 && !member.replication.is_replica());
        if let Some(ticks) = pace {
            member.inbox().tick(ticks, false);
        }
        revision_times.tick(member);
        peer_events::disconnect_removed(member);
        member.drive();
    }
}
