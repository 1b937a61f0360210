//! Runs in which an operator empties, restores and reboots the machines of `--join`, runs them alone, and
//! promotes a standby.
//!
//! A restore or a promotion is a new log of one member here, with the origin that the real one writes.
//!
//! | invariant | planted bugs that break it |
//! |---|---|
//! | machines that reach each other serve as one cluster at most | `every-restore-serves`, `equal-restores-both-serve`, `lone-members-all-serve`, `checked-only-at-start` |
//! | a member stops only beside a majority of another cluster, which goes on | `one-machine-stops-a-member` |
//! | a restore that has served outlasts old members that boot with it | `judged-before-recovery` |
//! | once the others are emptied, all machines vote at their own addresses | `admitted-while-starting` |
//! | a lost or cut-off region accepts no writes once it reaches the standby of a failover | `lost-region-serves`, `cut-off-region-serves` |
//! | a drill stops nothing, and a revert lasts | `drill-stops-the-cluster`, `fenced-after-revert` |

use std::collections::BTreeSet;

use backup::{Failover, Origin};
use controllers::LocalMember as _;

use super::applicants::Joining;
use super::checks::{Checked, Violation, ensure};
use super::event::{Event, MemberEvent};
use super::executor::Task;
use super::healing;
use super::member::{Identity, data_dir};
use super::network::{DEFAULT_URL, peer_url};
use super::plan::{MILLISECOND, Plan, SECOND, Time};
use super::world::World;

/// The machines of `--join`. The next one is the standby's.
pub(crate) const SIZE: usize = 3;
const STANDBY: usize = SIZE;

/// The ID of a member with the default flags.
const DEFAULT_ID: u64 = 100;

/// The cluster IDs of such a member, and of a restore without flags.
const ALONE: u64 = 2;
const RESTORED: u64 = 3;

const INCARNATION: u64 = 7;

/// Longer than a start takes beside machines that do not respond.
const SETTLE: Time = 16 * SECOND;

/// A cluster whose machines all vote.
fn founded(seed: u64) -> Result<World, Violation> {
    let plan = Plan { clients: 0, ..Plan::quiet(seed, SIZE) };
    let mut world = healing::world(plan, seed, Joining { founders: SIZE, ..Joining::default() });
    world.env.queue.at(SECOND / 5, Event::KeepAlive);
    world.boot_all(0..SIZE);
    world.run_for(SETTLE)?;
    healing::wait_until_all_names_vote(&mut world).map(|()| world)
}

/// Random procedures and mistakes, and then the advice of the errors.
pub(crate) fn mistakes(seed: u64) -> Checked {
    let mut world = founded(seed)?;
    let mut acts = Vec::new();
    for _ in 0..8 {
        let machine: usize = world.env.random.below(SIZE);
        let act = world
            .env
            .random
            .pick(&["stop", "reboot", "cut", "empty", "restore", "restore", "alone", "alone"]);
        acts.push(format!("{act} {machine}"));
        world
            .operate(act, machine)
            .map_err(|Violation(what)| Violation(format!("{what}, after {acts:?}")))?;
    }
    world.boot_all(0..SIZE);
    world.settle_as_one()?;
    if world.writable_logs().is_empty() {
        world.stop_all();
        (1..SIZE).for_each(|machine| world.empty(machine));
        world.restore(0, "last");
        world.boot_all(0..1);
        world.settle_as_one()?;
    }
    world.empty_the_others()
}

/// A restored member serves and is killed, and then boots at about the same time as two that were not
/// emptied.
pub(crate) fn incomplete_restore(seed: u64) -> Checked {
    let mut world = founded(seed)?;
    world.stop_all();
    world.restore(0, "a");
    world.boot_all(0..1);
    let deadline = world.env.now() + SETTLE;
    while world.writable_logs().is_empty() && world.env.now() < deadline {
        world.run_for(10 * MILLISECOND)?;
    }
    world.stop_all();
    world.env.sync_delay[0] = 150 * MILLISECOND;
    world.env.apply_delay[0] = 150 * MILLISECOND;
    world.boot_all(1..SIZE);
    let lead = world.env.random.pick(&[0, 6 * SECOND]);
    world.run_for(lead)?;
    world.boot_all(0..1);
    world.settle_as_one()?;
    ensure!(world.up() == [0], "machines {:?} run in place of the restored one", world.up());
    world.empty_the_others()
}

/// One member that has run without settings gets `--join` and two empty machines.
pub(crate) fn growth(seed: u64) -> Checked {
    let mut world = founded(seed)?;
    (0..SIZE).for_each(|machine| world.empty(machine));
    world.run_alone(0)?;
    world.boot_all(0..SIZE);
    world.settle_as_one()?;
    world.empty_the_others()
}

/// A standby is cut off, and is promoted while any number of the members is down. The members return or keep
/// running, before or after the link returns. In the end the operator may prefer the old cluster.
pub(crate) fn failover(seed: u64) -> Checked {
    let mut world = founded(seed)?;
    for machine in 0..SIZE {
        let report = Task::new(|thread| {
            Box::pin(async move {
                let _ = thread.commit(apply::StateChange::new_incarnation(INCARNATION, 0), None).await;
                controllers::identity::note_standby(thread, vec![peer_url(STANDBY)]).await;
                Ok(())
            })
        });
        world.deliver(machine, MemberEvent::Spawn(0, report))?;
    }
    world.run_for(SECOND)?;
    world.isolate(STANDBY, true);
    let down = [0, 1, 2, SIZE][seed as usize % 4];
    (0..down).for_each(|machine| world.joins().stop_machine(machine));
    if down == 0 && world.env.random.one_in(2) {
        // The standby does not learn of this.
        world.lift_fence()?;
    }
    world.run_for(10 * SECOND)?;
    // A failover, a drill with release 0.7.0, or a copy.
    let successor = [Some(Some(INCARNATION + 1)), Some(None), None][[0, 1, 0, 2][seed as usize / 4 % 4]];
    let is_replaced = successor.flatten().is_some();
    let at = world.env.unix_millis(STANDBY);
    let failover = successor.map(|successor| Failover { predecessor: INCARNATION, at, successor });
    let origin = Origin { state: Some("promoted".to_owned()), failover, ..Origin::default() };
    world.begin_lone_log(STANDBY, super::applicants::CLUSTER, &origin, false);
    world.start(STANDBY)?;
    world.run_for(5 * SECOND)?;

    if world.env.random.one_in(2) {
        world.boot_all(0..down);
        world.run_for(SETTLE)?;
        ensure!(world.accepts_writes(), "a missing standby blocks the start");
    }
    world.isolate(STANDBY, false);
    if !world.up().iter().all(|machine| *machine == STANDBY) {
        // The members that have kept running reach the standby.
        world.run_for(5 * SECOND)?;
    }
    // One member may stay down.
    let first = usize::from(world.env.random.one_in(3));
    world.boot_all(first..SIZE);
    for _ in 0..SETTLE / (50 * MILLISECOND) {
        world.run_for(50 * MILLISECOND)?;
        ensure!(!is_replaced || !world.accepts_writes(), "two clusters accept writes beside each other");
    }
    ensure!(is_replaced || world.accepts_writes(), "a drill has stopped the cluster");

    if is_replaced {
        world.lift_fence()?;
    }
    world.stop_all();
    world.boot_all(0..SIZE);
    world.run_for(SETTLE)?;
    ensure!(world.accepts_writes(), "the cluster is fenced after a revert or a drill");
    ensure!(world.up().len() == SIZE + 1, "only {:?} run", world.up());
    Ok(())
}

impl World {
    /// Whether a client can write at any machine of `--join`.
    fn accepts_writes(&self) -> bool {
        let is_open = |it: &super::member::Member| {
            it.controllers.phases.published.is_set()
                && it.shared().cluster.get().lineage.fence.is_none()
                && it.controllers.identity.replaced_by().is_none()
        };
        !self.writable_logs().is_empty()
            && self.slots[..SIZE].iter().filter_map(|it| it.member()).any(is_open)
    }

    /// `cairn replica promote --revert`, at the last member.
    fn lift_fence(&mut self) -> Checked {
        let lift = Task::new(|thread| {
            Box::pin(async move {
                let action = apply::FenceAction::Lift.into();
                let number = thread.cluster().lineage.fence_number;
                let _ =
                    thread.commit(apply::ChangeFence { action, number, ..Default::default() }, None).await;
                Ok(())
            })
        });
        self.deliver(SIZE - 1, MemberEvent::Spawn(0, lift))?;
        self.run_for(SECOND)
    }

    fn operate(&mut self, act: &str, machine: usize) -> Checked {
        match act {
            "stop" => self.joins().stop_machine(machine),
            "reboot" => self.stop_all(),
            "alone" => self.run_alone(machine)?,
            "restore" => {
                let state = self.env.random.pick(&["a", "b"]);
                self.restore(machine, state);
            }
            // With all three empty, the machines would found the first log again.
            "empty" if (0..SIZE).any(|at| at != machine && self.slots[at].identity.is_some()) => {
                self.empty(machine)
            }
            "cut" => {
                self.run_alone(machine)?;
                self.isolate(machine, true);
                self.boot_all(machine..machine + 1);
                self.run_for(SETTLE)?;
                self.isolate(machine, false);
                // Two clusters serve until the next probe.
                self.run_for(5 * SECOND)?;
            }
            _ => {}
        }
        match self.env.random.one_in(2) {
            _ if act == "stop" => {}
            true => self.boot_all(0..SIZE),
            false => self.boot_all(machine..machine + 1),
        }
        self.settle_as_one()
    }

    /// Starts machines within a moment, as a supervisor does.
    pub(crate) fn boot_all(&mut self, machines: std::ops::Range<usize>) {
        for machine in machines {
            let delay = 1 + self.env.random.below(300 * MILLISECOND);
            self.env.queue.after(delay, Event::Start(machine));
        }
    }

    fn stop_all(&mut self) {
        (0..SIZE).for_each(|machine| self.joins().stop_machine(machine));
    }

    pub(crate) fn isolate(&mut self, machine: usize, is_cut: bool) {
        for other in (0..SIZE).filter(|other| *other != machine) {
            self.env.network.link(machine, other).cut = is_cut;
            self.env.network.link(other, machine).cut = is_cut;
        }
    }

    pub(crate) fn empty(&mut self, machine: usize) {
        self.joins().stop_machine(machine);
        self.joins().remove_disk(machine);
    }

    fn begin_lone_log(&mut self, machine: usize, cluster_id: u64, origin: &Origin, has_join: bool) {
        self.empty(machine);
        self.begin_history(machine);
        let founder =
            apply::Member { id: DEFAULT_ID, peer_urls: vec![DEFAULT_URL.to_owned()], ..Default::default() };
        let name = has_join.then(|| format!("m{machine}"));
        self.slots[machine].identity =
            Some(Identity { id: DEFAULT_ID, cluster_id, founders: vec![founder], name });
        self.env.machines.insert(DEFAULT_ID, machine);
        data_dir(&self.slots[machine].disk)
            .update(|state| state.identity.origin = origin.clone())
            .expect("a new disk works");
    }

    pub(crate) fn restore(&mut self, machine: usize, state: &str) {
        let origin = Origin { state: Some(state.to_owned()), ..Origin::default() };
        self.begin_lone_log(machine, RESTORED, &origin, true);
    }

    /// Runs an emptied machine without settings for a moment, and then gives it `--join`.
    fn run_alone(&mut self, machine: usize) -> Checked {
        self.begin_lone_log(machine, ALONE, &Origin::default(), false);
        // It listens only on the loopback address.
        self.isolate(machine, true);
        self.start(machine)?;
        self.run_for(2 * SECOND)?;
        self.joins().stop_machine(machine);
        self.isolate(machine, false);
        self.slots[machine].identity.as_mut().expect("it has data").name = Some(format!("m{machine}"));
        Ok(())
    }

    /// The logs to which clients can write at the machines of `--join`.
    pub(crate) fn writable_logs(&self) -> BTreeSet<usize> {
        let serves = |machine: &usize| {
            let member = self.slots[*machine].member();
            let is_open = member.is_some_and(|it| {
                it.controllers.phases.published.is_set() && it.engine.status().leader() != 0
            });
            is_open && self.has_majority(*machine)
        };
        (0..SIZE).filter(serves).map(|machine| self.slots[machine].history).collect()
    }

    /// Whether this machine runs, and so does a majority of its voters.
    fn has_majority(&self, machine: usize) -> bool {
        let slot = &self.slots[machine];
        let Some(voters) = slot.member().map(|member| member.shared().cluster.get().voters()) else {
            return false;
        };
        let running =
            self.slots.iter().filter(|other| other.history == slot.history).filter_map(|it| it.member());
        2 * running.filter(|member| voters.contains(&member.id)).count() > voters.len()
    }

    /// Checks a member that gives way to another cluster.
    pub(crate) fn check_stop(&self, machine: usize, reason: &str) -> Checked {
        let is_other = |other: &usize| self.slots[*other].history != self.slots[machine].history;
        let is_lasting =
            reason.contains("member/outdated") && !reason.contains("only one machine is restored");
        let has_rival = self.up().into_iter().filter(is_other).any(|other| self.has_majority(other));
        ensure!(
            has_rival || !is_lasting,
            "machine {machine} stops for good, and no other cluster runs: {reason}"
        );
        Ok(())
    }

    fn settle_as_one(&mut self) -> Checked {
        for _ in 0..SETTLE / (50 * MILLISECOND) {
            self.run_for(50 * MILLISECOND)?;
            ensure!(
                self.writable_logs().len() <= 1,
                "the logs {:?} serve{}",
                self.writable_logs(),
                self.describe_members()
            );
        }
        Ok(())
    }

    /// Empties all machines that do not run the cluster that serves.
    fn empty_the_others(&mut self) -> Checked {
        let serving = self.writable_logs();
        ensure!(!serving.is_empty(), "no cluster serves{}", self.describe_members());
        for machine in 0..SIZE {
            let slot = &self.slots[machine];
            if slot.identity.is_some() && (slot.process.is_none() || !serving.contains(&slot.history)) {
                self.empty(machine);
            }
        }
        self.boot_all(0..SIZE);
        self.settle_as_one()?;
        healing::wait_until_all_names_vote(self)?;
        let cluster = self.slots[0].member().expect("all machines vote").shared().cluster.get();
        let urls: BTreeSet<String> = cluster.members.values().flat_map(|it| it.peer_urls.clone()).collect();
        ensure!(urls == (0..SIZE).map(peer_url).collect(), "the members have the addresses {urls:?}");
        ensure!(self.writable_logs() == serving, "the log {serving:?} was replaced");
        Ok(())
    }
}
