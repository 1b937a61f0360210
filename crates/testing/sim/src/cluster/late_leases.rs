//! Runs that bound how late a lease expires beside blocked shards, and how late a renewal reaches a new
//! leader.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use api::etcdserverpb::LeaseGrantRequest;
use clock::Clock;

use super::Plan;
use super::checks::{Checked, ensure};
use super::env::Env;
use super::locks::check;
use super::plan::{MILLISECOND, SECOND, Time};
use super::request_handler::serve;
use super::requests::{ClientAnswer, ClientRequest};
use super::sim_thread::Thread;
use super::world::World;
use crate::Random;

const RENEWED: i64 = 1;

/// How late a lease may end under one leader whose waits do not stop its clock: a wait, a tick, and two more
/// to commit and apply the revocation.
pub(super) fn lateness(env: &Env) -> Time {
    env.shard_wait + 3 * env.plan.tick
}

/// Grants a lease, which then must not end early.
pub(super) async fn grant(thread: &Thread<'_>, id: i64, ttl: i64) {
    let asked = thread.env(|env| env.now());
    if serve(thread, ClientRequest::Grant(LeaseGrantRequest { id, ttl })).await.is_ok() {
        check(thread, |env| env.checks.promise_lease(id, asked, ttl));
    }
}

async fn renew(thread: &Thread<'_>) -> bool {
    matches!(serve(thread, ClientRequest::Renew(RENEWED)).await, Ok(ClientAnswer::Renewed(_)))
}

/// For a while each shard keeps waiting, never for so long that the leadership moves. Leases without renewals
/// are late by that while at most, and one that is renewed whenever its shard runs stays, even if it is
/// shorter than the waits.
pub(crate) fn block_shards(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0x5a4d);
    let members = [1, 3][seed as usize % 2];
    let plan = Plan { shards: 1 + random.below(8) as usize, ..Plan::quiet(seed, members) };
    let mut world = World::with_plan(plan, seed);
    world.begin();
    world.until(5 * SECOND)?;
    let leader = world.leader().unwrap_or_default();
    world.run_as_admin(leader, async |thread| {
        grant(thread, RENEWED, 2).await;
        loop {
            renew(thread).await;
            Clock::sleep(thread, Duration::from_millis(50)).await;
        }
    });
    world.run_for(SECOND)?;
    let wait = 300 * MILLISECOND + random.below(if members == 1 { 6 * SECOND } else { 2 * SECOND });
    for id in 2..5 {
        let ttl = 2 + random.below(5);
        let asked = world.env.now();
        world.run_at_any_member(async move |thread| grant(thread, id, ttl as i64).await);
        while !world.env.checks.leases_at(world.env.checks.last()).contains_key(&id) {
            ensure!(world.env.now() < asked + 30 * SECOND, "no lease is granted");
            world.run_for(10 * MILLISECOND)?;
        }
        world.env.shard_wait = wait;
        world.run_for(3 * wait)?;
        world.env.shard_wait = 0;
        world.run_for(wait + ttl * SECOND + lateness(&world.env))?;
        let ended = &world.env.checks.ended;
        ensure!(ended.contains_key(&id), "a lease of {ttl} s is late by more than its waits of {wait} us");
        ensure!(!ended.contains_key(&RENEWED), "a lease has expired while its renewal waited for a shard");
    }
    Ok(())
}

/// The leader falls silent while a follower forwards renewals. They succeed within two ticks of its knowing
/// the next one.
pub(crate) fn follow_the_leader(seed: u64) -> Checked {
    let mut world = World::with_plan(Plan::quiet(seed, [3, 5][seed as usize % 2]), seed);
    world.begin();
    world.until(5 * SECOND)?;
    let leader = world.leader().unwrap_or_default();
    world.run_as_admin(leader, async |thread| grant(thread, RENEWED, 60).await);
    world.run_for(SECOND)?;
    world.slots[leader].paused_until = 60 * SECOND;
    let follower = (leader + 1) % 3;
    let waiting = Rc::new(Cell::new(0));
    let known =
        |world: &World| world.slots[follower].member().map_or(0, |member| member.engine.status().leader());
    while [0, leader as u64 + 1].contains(&known(&world)) {
        ensure!(world.env.now() < 20 * SECOND, "nobody leads{}", world.describe_members());
        waiting.set(waiting.get() + 1);
        let waiting = Rc::clone(&waiting);
        world.run_as_admin(follower, async move |thread| {
            // A second request outlasts split votes.
            if renew(thread).await || renew(thread).await {
                waiting.set(waiting.get() - 1);
            }
        });
        world.run_for(50 * MILLISECOND)?;
    }
    world.run_for(2 * world.env.plan.tick)?;
    ensure!(waiting.get() == 0, "{} renewals still wait for the former leader", waiting.get());
    Ok(())
}
