//! The thread that gives ticks to raft and to leases.

use std::sync::atomic::{AtomicBool, Ordering};

use duties::leadership::Ticker;

use crate::member::Member;
use crate::membership::peer_events;

/// Ticks until `stop` is set and the thread is unparked.
pub(crate) fn run(member: &Member, stop: &AtomicBool) {
    let mut ticker = Ticker::new(member.now());
    let mut moments = crate::moments::Ticker::default();
    while !stop.load(Ordering::Acquire) {
        let remaining = ticker.remaining(member);
        if !remaining.is_zero() {
            std::thread::park_timeout(remaining);
            continue;
        }
        if member.config().switches.as_ref().is_some_and(|dev| dev.is_paused.load(Ordering::Acquire)) {
            std::thread::park_timeout(member.config().heartbeat);
            continue;
        }
        match member.replication.is_replica() {
            true => ticker.tick_without_raft(member),
            false => ticker.tick(member),
        }
        moments.tick(member);
        peer_events::disconnect_removed(member);
        member.drive();
    }
}
