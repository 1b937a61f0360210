//! Runs in which a client keeps the store empty: it writes a key, compacts, deletes the key, and compacts
//! again.
//!
//! The second compaction changes the hash of the store ([`mvcc::HashKv::is_ambiguous`]). It happens while a
//! member compares itself with the others. As in every run, no healthy member may stop serving keys, and no
//! alarm may be raised.

use std::time::Duration;

use api::Method;
use api::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
use controllers::LocalMember;
use controllers::corruption::{consistency_status, suspect};
use service::{Error, kv};

use super::checks::{Checked, ensure};
use super::plan::{MILLISECOND, Plan, SECOND, Time};
use super::request_handler::admit_root;
use super::sim_thread::Thread;
use super::world::World;
use crate::Random;

const ROUNDS: usize = 5;

/// The time in which each member flushes a compaction, and removes its rows.
const COMPACTION_TIME: Time = 4 * SECOND;

pub(crate) fn run(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0xe3_9717);
    let members = [3, 3, 5][random.below(3) as usize];
    let corrupt_check = Duration::from_secs(random.below(2));
    let plan = Plan { clients: 0, corrupt_check, flush_age: SECOND, ..Plan::quiet(seed, members) };
    let mut world = World::with_plan(plan, seed);
    world.begin();
    world.run_for(5 * SECOND)?;
    for _ in 0..ROUNDS {
        // Requests fail while there is no leader. That costs only this round its subject.
        world.run_at_any_member(async |thread| drop(put_and_compact(thread).await));
        world.run_for(COMPACTION_TIME)?;
        world.run_at_any_member(async |thread| drop(delete(thread).await));
        world.run_for(SECOND / 2)?;
        let machine = random.below(members as u64) as usize;
        if random.one_in(2) {
            world.run_as_admin(machine, async |thread| suspect(thread));
        } else {
            restart(&mut world, machine)?;
        }
        world.run_for(random.below(300 * MILLISECOND))?;
        world.run_at_any_member(async |thread| drop(compact(thread).await));
        world.run_for(COMPACTION_TIME)?;
        for machine in world.up() {
            let differing =
                world.inspect(machine, |thread| consistency_status(thread).differing).unwrap_or_default();
            ensure!(differing.is_empty(), "machine {machine} finds that the members {differing:x?} differ");
        }
    }
    ensure!(world.env.checks.compacted > 0, "nothing was compacted");
    world.verifier().check_final_state()
}

/// Restarts a member, and waits until it is ready. It then begins to compare itself.
fn restart(world: &mut World, machine: usize) -> Checked {
    world.power_off(machine, false);
    world.start(machine)?;
    let deadline = world.env.now() + 60 * SECOND;
    while world.inspect(machine, |thread| thread.phases().published.is_set()) != Some(true) {
        ensure!(world.env.now() < deadline, "machine {machine} does not start{}", world.describe_members());
        world.run_for(20 * MILLISECOND)?;
    }
    Ok(())
}

async fn put_and_compact(thread: &Thread<'_>) -> Result<(), Error> {
    let put = PutRequest { key: "job".into(), ..PutRequest::default() };
    kv::put(thread, &admit_root(thread, Method::Put).await?, put).await?;
    compact(thread).await
}

async fn delete(thread: &Thread<'_>) -> Result<(), Error> {
    let delete = DeleteRangeRequest { key: "job".into(), ..DeleteRangeRequest::default() };
    kv::delete_range(thread, &admit_root(thread, Method::DeleteRange).await?, delete).await.map(drop)
}

async fn compact(thread: &Thread<'_>) -> Result<(), Error> {
    let request = CompactionRequest { revision: thread.store().current_revision(), physical: false };
    kv::compact(thread, &admit_root(thread, Method::Compact).await?, request).await.map(drop)
}
