//! Runs in which a member returns after the others have gone on without it. A storm has these moments too,
//! but rarely.

use controllers::membership;

use super::Plan;
use super::checks::{Checked, ensure};
use super::event::{Event, MemberEvent};
use super::network::peer_url;
use super::plan::{MILLISECOND, SECOND};
use super::world::{LATE_RETURN, World};
use crate::Random;

/// A member with watchers misses so much that it needs a snapshot, after which no client writes. Its watchers
/// must get all events. In half of the runs a learner is added just before, and the leader is slow to flush
/// that change.
pub(crate) fn return_with_a_snapshot(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0x1a7e_5a95);
    let members = 5;
    let plan = Plan {
        clients: 3,
        watchers: 8,
        think_time: 100 * MILLISECOND,
        catch_up: 0,
        segment_bytes: 4096,
        ..Plan::quiet(seed, members)
    };
    let mut world = World::with_plan(plan, seed);
    world.begin();
    world.until(8 * SECOND)?;
    ensure!(world.faults().isolate_one_member(), "not all members run{}", world.describe_members());
    world.run_for(LATE_RETURN)?;
    world.clients_stopped = true;
    world.run_for(2 * SECOND)?;

    if let Some(leader) = world.leader().filter(|_| random.one_in(2)) {
        world.env.plan.flush_age = 20 * SECOND;
        world.env.sync_delay[leader] = random.below(400 * MILLISECOND);
        world.run_as_admin(leader, async move |thread| {
            drop(membership::add(thread, &[peer_url(members)], true).await)
        });
        world.run_for(random.below(SECOND / 2))?;
    }
    world.env.network.heal();
    world.run_for(3 * SECOND)?;
    world.verifier().check_watchers()?;
    world.env.sync_delay.fill(0);
    world.run_for(15 * SECOND)?;
    world.verifier().check_final_state()
}

/// Leaders are paused until another one is elected, while clients renew leases. What a leader decides in the
/// moment of its return must not shorten a lease.
pub(crate) fn resume_deposed_leaders(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0x00de_905e);
    let plan = Plan { lease_clients: 12, checkpoint: SECOND, ..Plan::quiet(seed, 3) };
    let mut world = World::with_plan(plan, seed);
    world.begin();
    world.until(6 * SECOND)?;
    for _ in 0..15 {
        let until = world.env.now() + 3 * SECOND + random.below(3 * SECOND);
        if let Some(leader) = world.leader() {
            world.slots[leader].paused_until = until;
            let resumed = Event::Member(world.env.process_on(leader), MemberEvent::ProcessResumed);
            world.env.queue.at(until, resumed);
        }
        world.until(until + SECOND + random.below(2 * SECOND))?;
    }
    world.clients_stopped = true;
    world.run_for(40 * SECOND)?;
    world.verifier().check_final_state()
}
