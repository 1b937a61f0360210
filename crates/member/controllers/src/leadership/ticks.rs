//! What a member does at each tick of its clock.

use std::time::Duration;

use clock::Clock;

use super::fitness::Fitness;
use super::preferred::PreferredLeaders;
use crate::MembershipHost;

/// The time after a start in which a member may shorten its first election timeout (etcd's number).
const TICK_ADVANCE_WINDOW: Duration = Duration::from_secs(5);

/// The number of ticks that are left of the shortened election timeout. A leader sends a heartbeat on a new
/// connection within one tick.
const REMAINING_TICKS: u64 = 3;

/// The state of the thread that ticks. An idle member ticks as often as a busy one: every skipped heartbeat
/// would shorten the pause that the cluster tolerates without an election.
pub struct Ticker {
    last: Duration,
    /// True while the first election timeout may still be shortened: see [`advance_clock`].
    may_advance: bool,
    /// Measures for how long this member has been blocked, and so whether it can lead.
    fitness: Fitness,
    preferred: PreferredLeaders,
}

impl Ticker {
    /// A ticker whose last tick was at `now`.
    pub fn new(now: Duration) -> Ticker {
        Ticker {
            last: now,
            may_advance: true,
            fitness: Fitness::default(),
            preferred: PreferredLeaders::default(),
        }
    }

    /// The time until the next tick is due.
    pub fn remaining(&self, host: &impl MembershipHost) -> Duration {
        (self.last + host.settings().heartbeat).saturating_sub(host.now())
    }

    /// The tick of a replica, which has no Raft. Here `engine::tick` only fails the requests that were
    /// forwarded to a leader that is now lost.
    pub fn tick_without_raft(&mut self, host: &(impl MembershipHost + engine::Host)) {
        self.last = Clock::now(host);
        engine::tick(host, false);
        // Logs a WAL write that hangs.
        host.leadership().wal_wait.report(self.last, super::stall(host).wal_hangs);
    }

    /// Gives a tick to Raft and to the leases, and checks this member's fitness to lead. Call
    /// [`engine::drive`] afterwards.
    pub fn tick(&mut self, host: &(impl MembershipHost + engine::Host)) {
        let now = Clock::now(host);
        let settings = host.settings();
        let elapsed = now - std::mem::replace(&mut self.last, now);
        // `shard_stall` is the number of ticks for which a thread that serves clients has been blocked.
        self.fitness.tick(host, host.shard_stall());
        // The second argument reports that this tick is more than an election timeout late, as after a pause
        // of the process.
        engine::tick(host, elapsed > settings.heartbeat + settings.election_timeout);
        self.may_advance = self.may_advance && settings.initial_election_tick_advance && !advance_clock(host);
        self.preferred.tick(host);
        // A leader with a bad link checks whether another member should lead.
        super::placement::tick(host);
    }
}

/// Shortens the first election timeout. A starting member receives a heartbeat within a tick or two of being
/// connected, so if none arrives, there is no leader to wait for. Returns false if too few peers are
/// connected yet, so that the next tick must try again.
fn advance_clock(host: &impl MembershipHost) -> bool {
    if host.raft().leader() != 0 || host.raft().is_alone() || host.now() > TICK_ADVANCE_WINDOW {
        return true;
    }
    let is_reached = |id: &&u64| **id != host.id() && host.connected_for(**id).is_some();
    let reached = host.cluster().members.keys().filter(is_reached).count();
    // As in etcd, at least two peers must be connected.
    if reached < 2 {
        return false;
    }
    let ticks = host.settings().election_ticks().saturating_sub(REMAINING_TICKS);
    tracing::info!(
        "local-member-id" = format!("{:x}", host.id()),
        "forward-ticks" = ticks,
        "active-remote-members" = reached,
        "initialized peer connections; fast-forwarding election ticks"
    );
    host.engine().inbox().advance_clock(ticks);
    true
}
