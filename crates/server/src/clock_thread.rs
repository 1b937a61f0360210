//! The thread that gives ticks to raft and to leases.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::leadership::fitness::Fitness;
use crate::leadership::preferred::PreferredLeaders;
use crate::member::Member;
use crate::membership::peer_events;
use crate::moments::Ticker;

/// The time after a start in which a member may shorten its first election timeout (etcd's number).
const YOUTH: Duration = Duration::from_secs(5);

/// The ticks that are left of it. A leader answers a new connection with a heartbeat within one.
const REMAINING: u64 = 3;

/// Ticks until `stop` is set and the thread is unparked. An idle member ticks as often as a busy one: every skipped
/// heartbeat would shorten the pause that the cluster tolerates without an election.
pub(crate) fn run(member: &Arc<Member>, stop: &AtomicBool) {
    let tick = member.config().heartbeat;
    let mut last = Instant::now();
    let mut young = member.config().initial_election_tick_advance;
    let (mut fitness, mut preferred) = (Fitness::default(), PreferredLeaders::default());
    let mut moments = Ticker::default();
    while !stop.load(Ordering::Acquire) {
        let Some(late) = last.elapsed().checked_sub(tick) else {
            std::thread::park_timeout(tick.saturating_sub(last.elapsed()));
            continue;
        };
        if member.config().switches.as_ref().is_some_and(|dev| dev.is_paused.load(Ordering::Acquire)) {
            std::thread::park_timeout(tick);
            continue;
        }
        last = Instant::now();
        engine::tick(&**member, late > member.config().election_timeout);
        if young {
            young = !advance_clock(member);
        }
        moments.tick(member);
        member.stall().report(member.now(), member.config().election_timeout);
        fitness.tick(member);
        preferred.tick(member);
        peer_events::disconnect_removed(member);
        member.drive();
    }
}

/// Shortens the first election timeout. A member that starts hears a leader within a heartbeat or two of being
/// connected; if there is none, it need not wait. True if this was done, or is not necessary.
fn advance_clock(member: &Arc<Member>) -> bool {
    if member.raft().leader() != 0 || member.raft().is_alone() || member.started().elapsed() > YOUTH {
        return true;
    }
    let cluster = member.cluster();
    let others = cluster.members.keys().filter(|id| **id != member.id());
    let reached = others.filter(|id| member.active_since(**id).is_some()).count();
    // At least two of them, as in etcd.
    if reached < 2 {
        return false;
    }
    let ticks = member.config().election_ticks().saturating_sub(REMAINING);
    tracing::info!(
        "local-member-id" = format!("{:x}", member.id()),
        "forward-ticks" = ticks,
        "active-remote-members" = reached,
        "initialized peer connections; fast-forwarding election ticks"
    );
    member.inbox().advance_clock(ticks);
    true
}
