//! Runs in which one member has long had other keys than the rest, and nothing but a start compares them.
//!
//! In every run of the simulator, no healthy member may stop serving keys, and no alarm may be raised.
//! Checked here:
//!
//! - Without a majority the difference is known, and all members serve.
//! - With one, the member serves no keys, writes no backups and does not lead, also after a restart alone.
//! - The others take writes, and the member serves once its data agree.

use std::time::Duration;

use controllers::corruption::consistency_status;

use super::bad_disks::plan;
use super::checks::{Checked, ensure};
use super::plan::{Plan, SECOND};
use super::world::World;
use crate::Random;

pub(crate) fn run(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0x01d_d1ff);
    let members = [3, 3, 5][random.below(3) as usize];
    let lacks_majority = random.one_in(2);
    let mut plan = Plan { corrupt_check: Duration::ZERO, ..plan(seed, members) };
    if lacks_majority {
        // A member that returns decides the difference only if it catches up from the log: a leader in doubt
        // sends no snapshot.
        plan.log_kept = u64::MAX;
    }
    let mut world = World::with_plan(plan, seed);
    world.begin();
    world.expect_write_within(20 * SECOND, "the start")?;
    world.run_for(3 * SECOND)?;
    let any = random.below(members as u64) as usize;
    let wrong = world.leader().filter(|_| random.one_in(2)).unwrap_or(any);
    let others: Vec<usize> = (0..members).filter(|machine| *machine != wrong).collect();
    let restart = |world: &mut World, machine| {
        world.power_off(machine, false);
        world.start(machine)
    };

    // Just a quorum is left, so no majority can agree.
    let (down, up) = others.split_at(members / 2);
    if lacks_majority {
        down.iter().for_each(|machine| world.power_off(*machine, false));
    }
    world.env.wrong_hashes = Some(wrong as u64 + 1);
    let restarted = if random.one_in(2) { wrong } else { up[0] };
    restart(&mut world, restarted)?;
    if lacks_majority {
        // With just a quorum, the comparison after a start can take over 20 seconds.
        world.run_for(40 * SECOND)?;
        let is_known = world.up().into_iter().any(|machine| world.is_undecided(machine));
        ensure!(is_known, "no member knows of the difference{}", world.describe_members());
        down.iter().try_for_each(|machine| world.start(*machine))?;
    }
    world.env.outvoted = world.env.wrong_hashes;
    world.run_for(30 * SECOND)?;
    // A member stops comparing once a majority agrees with it, so it misses one that connects later. That
    // one's own start decides.
    let found = world.inspect(restarted, |thread| consistency_status(thread));
    let has_missed = found.is_some_and(|found| found.is_confirmed && found.differing.is_empty());
    if !lacks_majority && restarted != wrong && has_missed {
        restart(&mut world, wrong)?;
        world.run_for(30 * SECOND)?;
    }
    world.expect_outvoted(wrong)?;
    world.expect_write_within(10 * SECOND, "the verdict")?;

    // Alone it cannot compare anything.
    others.iter().for_each(|machine| world.power_off(*machine, false));
    world.power_off(wrong, random.one_in(2));
    world.start(wrong)?;
    world.run_for(SECOND)?;
    world.expect_outvoted(wrong)?;
    others.iter().try_for_each(|machine| world.start(*machine))?;
    world.run_for(15 * SECOND)?;
    world.expect_outvoted(wrong)?;

    world.env.wrong_hashes = None;
    restart(&mut world, wrong)?;
    world.run_for(15 * SECOND)?;
    world.env.outvoted = None;
    ensure!(world.serves_keys(wrong), "a member with the right data serves no keys");
    world.settle()
}

impl World {
    fn serves_keys(&self, machine: usize) -> bool {
        self.slots[machine]
            .member()
            .is_some_and(|member| member.service.gate.check(api::Method::Range).is_ok())
    }

    fn is_undecided(&mut self, machine: usize) -> bool {
        self.inspect(machine, |thread| consistency_status(thread).is_undecided()).unwrap_or(false)
    }

    pub(super) fn expect_outvoted(&self, machine: usize) -> Checked {
        ensure!(!self.serves_keys(machine), "machine {machine} serves keys, although its data differ");
        let writes =
            self.slots[machine].member().is_some_and(|one| !controllers::backups::is_diverged(&one.engine));
        ensure!(!writes, "machine {machine} writes backups, although its data differ");
        ensure!(self.leader() != Some(machine), "machine {machine} leads, although its data differ");
        Ok(())
    }
}
