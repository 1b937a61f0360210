//! The thread that ticks Raft, the leases and the time index, once per heartbeat interval.

use std::sync::atomic::{AtomicBool, Ordering};

use controllers::leadership::Ticker;

use crate::member::Member;
use crate::membership::peer_events;

/// Ticks until `stop` is set and the thread is unparked.
pub(crate) fn run(member: &Member, stop: &AtomicBool) {
    let mut ticker = Ticker::new(member.now());
    let mut revision_times = crate::revision_times::Ticker::default();
    // Only in tests: extra ticks for each interval, which shorten the first election.
    let mut extra_ticks = crate::test_settings::first_election_pace(member.config().duties.election_ticks());
    while !stop.load(Ordering::Acquire) {
        let remaining = ticker.remaining(member);
        if !remaining.is_zero() {
            let due = member.now() + remaining;
            std::thread::park_timeout(remaining);
            // A late wake-up shows that the process lacks CPU time, which `cairn slow` reports.
            member.vitals.overslept(member.now().saturating_sub(due));
            continue;
        }
        // `cairn dev` can pause a member to imitate a stopped process.
        if member.config().switches.as_ref().is_some_and(|dev| dev.is_paused.load(Ordering::Acquire)) {
            std::thread::park_timeout(member.config().duties.heartbeat);
            continue;
        }
        match member.replication.is_replica() {
            true => ticker.tick_without_raft(member),
            false => ticker.tick(member),
        }
        extra_ticks = extra_ticks.filter(|_| member.raft().leader() == 0 && !member.replication.is_replica());
        if let Some(ticks) = extra_ticks {
            member.inbox().tick(ticks, false);
        }
        revision_times.tick(member);
        peer_events::disconnect_removed(member);
        // Runs Raft on the ticks that were just queued.
        member.drive();
    }
}
