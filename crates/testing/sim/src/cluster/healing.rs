//! A run in which machines bootstrap a cluster by themselves, lose disks or find them damaged, and must heal
//! it.

use super::Plan;
use super::applicants::Joining;
use super::checks::{Checked, Violation, ensure};
use super::event::{Event, JoinEvent};
use super::plan::{Fault, SECOND, Time};
use super::world::World;
use crate::Random;

/// How long all names may take to become voters once faults have ended.
const HEALS_WITHIN: Time = 120 * SECOND;

/// Starts machines that are all given the same `--join`, and injects faults. Once those have ended, every
/// name must become a voter. Returns how many members were repaired.
///
/// # Errors
/// An invariant is broken.
pub(crate) fn run(seed: u64) -> Result<u64, Violation> {
    let mut random = Random::new(seed ^ 0x0bad_5eed);
    let founders = [1, 3, 3, 3, 5][random.below(5) as usize];
    let mut world = world(plan(seed, founders), seed, Joining { founders, ..Joining::default() });
    world.begin();
    world.env.queue.at(10 * SECOND, Event::Fault);
    world.env.queue.at(0, Event::Join(JoinEvent::Fault));
    world.until(60 * SECOND + random.below(60 * SECOND))?;

    world.faults().end();
    world.joining().unresolved.clear();
    for machine in 0..=founders {
        world.env.queue.after(SECOND, Event::Start(machine));
    }
    wait_until_all_names_vote(&mut world)?;

    world.run_for(15 * SECOND)?;
    world.verifier().check_progress()?;
    world.clients_stopped = true;
    world.run_for(15 * SECOND)?;
    world.verifier().check_final_state()?;
    world.verifier().check_linearizability()?;
    Ok(world.joining().repairs.granted)
}

/// In a healthy cluster of five, a machine starts with the name of a member that runs. Then two members lose
/// their disks at once. The first machine must stay out, and the other two must return one after the other.
pub(crate) fn replace_members(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0x4e91_ace5);
    let founders = 5;
    let mut world = world(plan(seed, founders), seed, Joining { founders, ..Joining::default() });
    world.begin();
    world.until(15 * SECOND)?;
    wait_until_all_names_vote(&mut world)?;

    let before = world.env.checks.conf_at(world.env.checks.last()).clone();
    world.env.queue.after(1, Event::Start(founders));
    world.run_for(15 * SECOND)?;
    ensure!(
        *world.env.checks.conf_at(world.env.checks.last()) == before,
        "a member that runs was replaced{}",
        world.describe_members()
    );
    world.joins().stop_machine(founders);

    let first = random.below(founders as u64) as usize;
    for machine in [first, (first + 1) % founders] {
        world.joins().stop_machine(machine);
        world.joins().remove_disk(machine);
        // It remains a learner for a while.
        world.env.sync_delay[machine] = random.below(SECOND);
        world.env.queue.after(8 * SECOND + random.below(SECOND), Event::Start(machine));
    }
    wait_until_all_names_vote(&mut world)?;
    world.env.sync_delay.fill(0);
    world.clients_stopped = true;
    world.run_for(15 * SECOND)?;
    world.verifier().check_final_state()
}

pub(crate) fn wait_until_all_names_vote(world: &mut World) -> Checked {
    let deadline = world.env.now() + HEALS_WITHIN;
    while !world.joins().all_names_vote() {
        ensure!(
            world.env.now() < deadline,
            "not every name is a voter {} s after faults ended{}",
            HEALS_WITHIN / SECOND,
            world.describe_members()
        );
        world.run_for(SECOND)?;
    }
    Ok(())
}

/// The plan of a run in which machines find their cluster by themselves.
pub(crate) fn plan(seed: u64, founders: usize) -> Plan {
    let faults = vec![
        Fault::Loss,
        Fault::Delay,
        Fault::Partition,
        Fault::OneWayPartition,
        Fault::ProcessKill,
        Fault::PowerLoss,
        Fault::SlowDisk,
        Fault::Pause,
        Fault::Transfer,
    ];
    Plan {
        clients: 2,
        think_time: SECOND / 2,
        fault_interval: 6 * SECOND,
        faults,
        ..Plan::quiet(seed, founders)
    }
}

/// Machines of which none is a member yet.
pub(crate) fn world(plan: Plan, seed: u64, joining: Joining) -> World {
    let mut world = World::with_plan(plan, seed);
    for slot in &mut world.slots {
        slot.identity = None;
    }
    world.env.machines.clear();
    world.joining = Some(joining);
    world
}
