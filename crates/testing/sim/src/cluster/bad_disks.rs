//! Runs in which the disks of all members are slow, or the disk of one member is rolled back or cloned.

use std::time::Duration;

use api::etcdserverpb::AlarmType;

use super::Plan;
use super::checks::{Checked, Violation, ensure};
use super::event::Event;
use super::member::data_dir;
use super::plan::{MILLISECOND, SECOND, Time};
use super::world::{MACHINES, World};
use crate::Random;

/// The machine that gets the copy of a disk.
const SPARE: usize = MACHINES - 1;

const STEP: Time = 10 * MILLISECOND;

pub(super) fn plan(seed: u64, members: usize) -> Plan {
    Plan { clients: 3, readers: 1, watchers: 1, think_time: SECOND / 4, ..Plan::quiet(seed, members) }
}

/// Every sync on every member lasts longer than an election timeout. The cluster must commit writes within a
/// bound after a cold start and after each loss of its leader, and must keep a leader that works.
pub(crate) fn slow(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0x510_d15c);
    let members = [1, 2, 3, 3, 3, 5][random.below(6) as usize];
    let mut world = World::with_plan(plan(seed, members), seed);
    let fastest = SECOND + random.below(3 * SECOND / 2);
    for machine in 0..members {
        world.env.sync_delay[machine] = fastest + random.below(fastest / 3);
    }
    // An election and a write are four syncs in a row, each of which may wait for another. Split votes repeat
    // some.
    let bound = 10 * SECOND + 24 * fastest;
    world.begin();
    world.expect_write_within(bound, "a cold start")?;
    for _ in 0..2 {
        let elected = world.leadership();
        world.run_for(10 * SECOND)?;
        world.expect_write_within(bound, "the last write")?;
        ensure!(world.leadership() == elected, "a working leader was replaced{}", world.describe_members());
        let Some((leader, _)) = elected else { continue };
        world.power_off(leader, random.one_in(2));
        if members < 3 {
            world.start(leader)?;
        }
        world.expect_write_within(bound, "the loss of the leader")?;
        world.start(leader)?;
    }
    world.settle()
}

/// A follower returns with an old image of its disk while another one lags. Once it knows of its loss, the
/// leader fails and the follower may restart. No committed entry may be lost, and all members must catch up.
pub(crate) fn rolled_back(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0x01d_d15c);
    let members = [3, 3, 5][random.below(3) as usize];
    let mut world = World::with_plan(plan(seed, members), seed);
    let (leader, followers) = world.start_and_copy_a_follower(&mut random)?;
    let original = followers[0];
    let lagging = &followers[1..=members / 2];
    if random.one_in(4) {
        world.run_for(20 * SECOND)?;
    }
    lagging.iter().for_each(|machine| world.power_off(*machine, false));
    world.expect_write_within(20 * SECOND, "the stop of a minority")?;
    world.run_for(SECOND / 2 + random.below(4 * SECOND))?;

    world.power_off(original, false);
    world.route_to(SPARE);
    world.start(SPARE)?;
    // The leader's heartbeats continue for at least an election timeout.
    world.run_for(SECOND / 2)?;
    world.power_off(leader, false);
    if random.one_in(2) {
        world.power_off(SPARE, true);
        world.start(SPARE)?;
    }
    lagging.iter().try_for_each(|machine| world.start(*machine))?;
    world.run_for(10 * SECOND)?;
    world.env.queue.after(1, Event::Start(leader));
    world.expect_write_within(20 * SECOND, "the return of the leader")?;
    world.settle()
}

/// A clone of a follower runs beside it, and messages reach now one and now the other. The original must
/// recover.
pub(crate) fn cloned(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0xc10_4ed);
    let members = [3, 3, 5][random.below(3) as usize];
    let mut world = World::with_plan(plan(seed, members), seed);
    let (_, followers) = world.start_and_copy_a_follower(&mut random)?;
    let original = followers[0];
    let elected = world.leadership();
    world.start(SPARE)?;
    for machine in [SPARE, original].repeat(1 + random.below(8) as usize) {
        world.run_for(random.below(2 * SECOND))?;
        world.route_to(machine);
    }
    world.power_off(SPARE, false);
    world.settle()?;
    ensure!(world.leadership() == elected, "a clone caused an election{}", world.describe_members());
    Ok(())
}

/// Links, disks and applying are all slow, and nothing fails. Writes must keep succeeding within a bound.
pub(crate) fn slow_everything(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0x0510_0a11);
    let members = [1, 3, 3, 5][random.below(4) as usize];
    let mut world = World::with_plan(plan(seed, members), seed);
    world.begin();
    for _ in 0..5 {
        for machine in 0..members {
            world.env.sync_delay[machine] = random.below(400 * MILLISECOND);
            world.env.apply_delay[machine] = random.below(300 * MILLISECOND);
            for other in 0..members {
                world.env.network.link(machine, other).delay = random.below(200 * MILLISECOND);
            }
        }
        world.run_for(3 * SECOND)?;
        world.expect_write_within(30 * SECOND, "a slowdown")?;
    }
    world.env.apply_delay.fill(0);
    world.env.network.heal();
    world.settle()
}

/// The hashes of one member, often the leader, differ from all others. The alarm must name that member and no
/// other, and must end when the hashes agree again.
pub(crate) fn wrong_hashes(seed: u64) -> Checked {
    let mut random = Random::new(seed ^ 0x0bad_4a54);
    let members = [3, 3, 5][random.below(3) as usize];
    let mut world =
        World::with_plan(Plan { corrupt_check: Duration::from_secs(3), ..plan(seed, members) }, seed);
    world.begin();
    world.expect_write_within(20 * SECOND, "the start")?;
    // The model does not know that the alarm rejects writes.
    world.clients_stopped = true;
    world.run_for(8 * SECOND)?;
    let any = random.below(members as u64) as usize;
    let id = world.leader().filter(|_| random.one_in(2)).unwrap_or(any) as u64 + 1;
    (world.env.corrupt, world.env.outvoted) = (Some(id), Some(id));
    for is_wrong in [true, false] {
        world.env.wrong_hashes = is_wrong.then_some(id);
        world.run_for(15 * SECOND)?;
        let alarms = world.slots[any].member().map(|member| member.shared().alarms.get());
        let is_raised = alarms.is_some_and(|alarms| alarms.get(AlarmType::Corrupt.into()).next().is_some());
        ensure!(is_raised == is_wrong, "member {id} differs: {is_wrong}; the alarm is raised: {is_raised}");
        if is_wrong {
            world.expect_outvoted(id as usize - 1)?;
        }
    }
    Ok(())
}

impl World {
    /// The machine and the term of the leader.
    pub(crate) fn leadership(&self) -> Option<(usize, u64)> {
        let leader = self.leader()?;
        Some((leader, self.slots[leader].member()?.engine.status().term()))
    }

    /// Runs until the current leader has applied a new write.
    pub(super) fn expect_write_within(&mut self, bound: Time, after: &str) -> Checked {
        let deadline = self.env.queue.now + bound;
        let before = self.env.checks.revision();
        let is_done = |world: &World| {
            let leader = world.leader().and_then(|leader| world.slots[leader].member());
            leader.is_some_and(|member| member.shared().store.current_revision() > before)
        };
        while !is_done(self) {
            ensure!(
                self.env.queue.now < deadline,
                "no write is committed within {} s after {after}{}",
                bound / SECOND,
                self.describe_members()
            );
            self.run_for(STEP)?;
        }
        Ok(())
    }

    /// Starts the cluster, and copies the disk of a follower to [`SPARE`]. Returns the leader and the
    /// followers, that one first.
    fn start_and_copy_a_follower(&mut self, random: &mut Random) -> Result<(usize, Vec<usize>), Violation> {
        self.begin();
        self.until(6 * SECOND + random.below(4 * SECOND))?;
        self.expect_write_within(20 * SECOND, "the start")?;
        let leader = self.leader().expect("a leader has just applied a write");
        let followers: Vec<usize> = self.up().into_iter().filter(|machine| *machine != leader).collect();
        let original = followers[0];
        self.power_off(original, random.one_in(2));
        self.slots[SPARE].disk = self.slots[original].disk.copy();
        self.slots[SPARE].identity = self.slots[original].identity.clone();
        self.slots[SPARE].first_unsynced = self.slots[original].first_unsynced;
        self.env.checks.durable[SPARE] = self.env.checks.durable[original].clone();
        self.env.checks.copied = Some((original as u64 + 1, [original, SPARE]));
        self.start(original)?;
        Ok((leader, followers))
    }

    /// Delivers the messages for the copied member to this machine.
    fn route_to(&mut self, machine: usize) {
        let (id, _) = self.env.checks.copied.expect("a disk was copied");
        self.env.machines.insert(id, machine);
    }

    /// Ends all faults. Every member must then vote and have the whole log, and the clients' history must be
    /// linearizable.
    pub(super) fn settle(&mut self) -> Checked {
        self.env.sync_delay.fill(0);
        self.run_for(10 * SECOND)?;
        self.clients_stopped = true;
        self.run_for(10 * SECOND)?;
        let recovering: Vec<usize> = self
            .up()
            .into_iter()
            .filter(|at| {
                data_dir(&self.slots[*at].disk).state().map_or(true, |state| state.distrust.has_lost_entries)
            })
            .collect();
        ensure!(recovering.is_empty(), "machines {recovering:?} do not vote{}", self.describe_members());
        self.verifier().check_final_state()?;
        self.verifier().check_linearizability().map(drop)
    }
}
