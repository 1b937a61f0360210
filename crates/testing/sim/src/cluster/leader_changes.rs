//! Runs in which the leader changes every few seconds while a lease expires that nobody renews.
//!
//! Each new leader continues from the last checkpoint, so the lease must end soon after its time. A leader
//! that transfers its leadership or stops writes checkpoints first; one that is killed has written the last
//! ones some time before.

use api::etcdserverpb::LeaseGrantRequest;

use super::Plan;
use super::checks::{Checked, ensure};
use super::event::Event;
use super::plan::{MILLISECOND, SECOND, Time};
use super::requests::{ADMIN, ClientRequest, Token};
use super::world::World;
use crate::Random;

const LEASE: i64 = 1 << 40;
const STEP: Time = 10 * MILLISECOND;

/// For requests whose answers are ignored.
const IGNORED: Token = Token { client: ADMIN, step: 0 };

/// How the leader changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Transfer,
    Restart,
    Kill,
}

/// Grants a lease that nobody renews, and changes the leader until it has ended.
pub(crate) fn expire_a_lease(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0x5ca1_ab1e);
    let plan = Plan { checkpoint: 300 * SECOND, ..Plan::quiet(seed, [1, 3, 3, 5][random.below(4) as usize]) };
    let change = match random.below(3) {
        0 if plan.members > 1 => Change::Transfer,
        1 => Change::Kill,
        _ => Change::Restart,
    };
    let mut world = World::with_plan(plan, seed);
    world.begin();
    world.until(6 * SECOND)?;

    let asked = world.env.queue.now;
    let ttl = 5 + random.below(26);
    let request = LeaseGrantRequest { id: LEASE, ttl: ttl as i64 };
    if let Some(leader) = world.leader() {
        world.send(leader, IGNORED, ClientRequest::Grant(request));
    }
    world.until(asked + SECOND)?;
    world.env.checks.promise_lease(LEASE, asked, ttl as i64)?;

    // The latest time at which the lease may end. Each change of the leader adds to it.
    let mut latest = asked + (ttl + 1) * SECOND;
    let mut changes = 0;
    let mut term_began = None;
    let pause = |random: &mut Random| match change {
        Change::Kill => 4 * SECOND + random.below(5 * SECOND),
        _ => 3 * SECOND / 2 + random.below(4 * SECOND),
    };
    let mut next = world.env.queue.now + pause(&mut random);
    while !world.env.checks.ended.contains_key(&LEASE) {
        let now = world.env.queue.now;
        ensure!(
            now < latest,
            "a lease of {ttl} s, asked for at {asked} and never renewed, is still there at {now}, after {changes} \
             changes of the leader ({change:?}){}",
            world.describe_members()
        );
        if now < next {
            world.until(now + STEP)?;
            continue;
        }
        // Checkpoints are in whole seconds, rounded up, and reach the log a little later.
        latest += 3 * SECOND / 2;
        if change == Change::Kill {
            // The last checkpoint is at most half as old as the leader's term; in the first term, half the
            // TTL.
            latest += SECOND + term_began.map_or(ttl * SECOND / 2, |began| (now - began) / 2);
        }
        world.change_leader(change, &mut random)?;
        latest += world.env.queue.now - now;
        term_began = Some(world.env.queue.now);
        changes += 1;
        next = world.env.queue.now + pause(&mut random);
    }
    Ok(())
}

/// Pauses the leader of an idle cluster for three quarters of an election timeout, at random moments. It must
/// stay.
pub(crate) fn pause_an_idle_leader(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0x1d1e);
    let plan = Plan { clients: 0, ..Plan::quiet(seed, 3) };
    let pause = plan.election_timeout() * 3 / 4;
    let mut world = World::with_plan(plan, seed);
    world.begin();
    world.until(10 * SECOND)?;
    let term = world.primary_term();
    for _ in 0..20 {
        let leader = world.leader().filter(|_| world.primary_term() == term);
        ensure!(leader.is_some(), "a pause of {pause} us caused an election{}", world.describe_members());
        world.slots[leader.unwrap_or_default()].paused_until = world.env.queue.now + pause;
        world.run_for(3 * SECOND + random.below(SECOND))?;
    }
    Ok(())
}

impl World {
    /// Starts another term, perhaps of the same leader. Returns when its leader has started the clocks of
    /// leases.
    fn change_leader(&mut self, change: Change, random: &mut Random) -> Checked {
        let Some(leader) = self.leader() else { return Ok(()) };
        let before = self.primary_term();
        let others: Vec<usize> = self.up().into_iter().filter(|machine| *machine != leader).collect();
        if change != Change::Kill {
            let to = others.get(random.below(others.len().max(1) as u64) as usize).copied();
            self.run_as_admin(leader, async move |thread| match to.filter(|_| change == Change::Transfer) {
                Some(to) => _ = controllers::membership::move_leader(thread, to as u64 + 1).await,
                None => controllers::leadership::hand_over(thread).await,
            });
            self.run_for(SECOND / 5)?;
        }
        if change != Change::Transfer {
            self.power_off(leader, false);
            self.env.queue.after(SECOND / 5 + random.below(SECOND), Event::Start(leader));
        }
        let deadline = self.env.queue.now + 20 * SECOND;
        while self.primary_term().is_none_or(|term| Some(term) == before) {
            ensure!(
                self.env.queue.now < deadline,
                "nobody leads after {change:?}{}",
                self.describe_members()
            );
            self.run_for(STEP)?;
        }
        Ok(())
    }

    /// The term of the leader, once it has started the clocks of leases.
    pub(super) fn primary_term(&self) -> Option<u64> {
        let member = self.slots[self.leader()?].member()?;
        member.shared().lessor.lock().is_primary().then(|| member.engine.status().term())
    }
}
