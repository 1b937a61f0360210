//! Damaged members that ask for their repair, and a run in which two faults come at once.
//!
//! Damaged machines and their leaders run [`controllers::repair`] over the simulated network. Damage either
//! stops a member or lets it run on. Beside that the operator removes a member whose machine then asks to
//! return, a copy of a member's directory asks in its name, and a learner is meant to remain one.
//!
//! Checked beside the invariants of [`super::checks`] and [`super::joining`]:
//!
//! - At most one voter is missing for a repair, and the learner never votes.
//! - A removed member and a copy are never granted a repair, and no other member is locked out.
//! - Once faults have ended every member is repaired, unless the undamaged voters are no quorum. Then the
//!   alarm names exactly the damaged members, and clients are served all the same.

use std::collections::BTreeSet;

use api::etcdserverpb::PutRequest;
use apply::REPAIR_BLOCKED;
use controllers::joining::{ClusterToJoin, Condition, Grant};
use controllers::repair::RepairFiles as _;
use controllers::repair::rejoin::{self, RejoinError};
use controllers::{ControllerSettings, membership};
use raft::ConfState;

use super::applicants::{Joining, Outcome, RepairCounts};
use super::checks::{Checked, Violation, ensure};
use super::env::Damage;
use super::event::Event;
use super::plan::{Plan, SECOND, Time};
use super::requests::ClientRequest;
use super::world::World;
use super::{controller_host, healing};
use crate::Random;

/// The damage that a member is given.
pub(crate) const DAMAGE: &str = "simulated damage";

/// How long repairs may take once faults have ended.
const SETTLES_WITHIN: Time = 180 * SECOND;

/// Runs a cluster with `--auto-repair` and without `--auto-promote`.
///
/// # Errors
/// An invariant is broken.
pub(crate) fn run(seed: u64) -> Result<RepairCounts, Violation> {
    let mut random = Random::new(seed ^ 0x00da_3a6e);
    let founders = [3, 3, 4, 5, 5][random.below(5) as usize];
    let plan = Plan { auto_promote: false, tenants: seed.is_multiple_of(8), ..healing::plan(seed, founders) };
    let mut world = healing::world(plan, seed, Joining { founders, has_learner: true, ..Joining::default() });
    world.begin();
    if random.one_in(2) {
        world.env.queue.at(3 * SECOND, Event::Start(founders));
    }
    world.until(15 * SECOND)?;
    world.env.queue.after(SECOND, Event::Fault);
    for _ in 0..3 + random.below(3) {
        for _ in 0..2 {
            world.repairs().inject_damage();
            world.run_for(random.below(SECOND))?;
        }
        world.run_for(random.below(25 * SECOND))?;
    }

    world.faults().end();
    let healed = world.env.queue.now;
    while !world.repairs().repairs_have_settled() {
        ensure!(
            world.env.queue.now < healed + SETTLES_WITHIN,
            "repairs have not settled; damaged are {:?}{}",
            world.env.damaged,
            world.describe_members()
        );
        world.run_for(SECOND)?;
    }
    world.run_for(10 * SECOND)?;
    world.verifier().check_progress()?;
    world.clients_stopped = true;
    world.run_for(10 * SECOND)?;
    world.verifier().check_final_state()?;
    world.verifier().check_linearizability()?;
    let blocked = world.repairs().damaged_members().len() as u64;
    Ok(RepairCounts { blocked, ..world.joining().repairs })
}

/// A bit flips in the store or the WAL of a running member, in data that no request reads. The scrub must
/// find it, and the member must be repaired.
pub(crate) fn cold_damage(seed: u64) -> Checked {
    const VALUE: &[u8] = b"a value that is never read";
    let mut random = Random::new(seed ^ 0xc01d);
    let plan = Plan {
        auto_promote: false,
        scrub_interval: 2 * SECOND,
        flush_age: SECOND,
        log_kept: u64::MAX,
        ..Plan::quiet(seed, 3)
    };
    let mut world =
        healing::world(plan, seed, Joining { founders: 3, has_learner: true, ..Joining::default() });
    world.begin();
    world.until(10 * SECOND)?;
    let request = PutRequest { key: "cold".into(), value: VALUE.into(), ..PutRequest::default() };
    world.send_as_admin(0, ClientRequest::Put(request));
    world.clients_stopped = true;
    world.run_for(5 * SECOND)?;

    let machine = random.below(3) as usize;
    let in_wal = random.one_in(2);
    ensure!(world.slots[machine].disk.corrupt(VALUE, in_wal), "the value is not on the disk");
    world.env.damaged.insert(machine, Damage { member: machine as u64 + 1, is_fatal: false });
    let deadline = world.env.now() + SETTLES_WITHIN;
    while !world.repairs().repairs_have_settled() {
        ensure!(world.env.now() < deadline, "cold damage is not repaired{}", world.describe_members());
        world.run_for(SECOND)?;
    }
    world.verifier().check_final_state()
}

/// Damages machines, and runs their processes until they are members again.
pub(crate) struct RepairDriver<'a> {
    world: &'a mut World,
}

impl World {
    pub(crate) fn repairs(&mut self) -> RepairDriver<'_> {
        RepairDriver { world: self }
    }
}

impl RepairDriver<'_> {
    // ---- the damaged machine ----------------------------------------------------------------

    /// Damages the data of a machine. A member that runs notices it.
    pub(crate) fn note_damage(&mut self, machine: usize, member: u64, is_fatal: bool) {
        self.world.env.damaged.insert(machine, Damage { member, is_fatal });
        match self.world.slots[machine].member() {
            Some(running) => running.controllers.repairs.note_damage(DAMAGE.to_owned()),
            None => self.world.env.queue.after(SECOND / 2, Event::Start(machine)),
        }
    }

    fn repair_settings(&self, machine: usize) -> Option<ControllerSettings> {
        Some(controller_host::settings(
            &self.world.env.plan,
            machine,
            Some(&self.world.joining.as_ref()?.name(machine)),
        ))
    }

    /// True if the next process on a machine begins with the request for its repair.
    pub(crate) fn is_repairing(&self, machine: usize) -> bool {
        self.repair_settings(machine)
            .is_some_and(|settings| rejoin::is_repairing(&self.world.env.records[machine], &settings))
    }

    /// Starts a process that requests its repair.
    pub(crate) fn start_rejoin(&mut self, machine: usize) -> Checked {
        let record = self.world.env.records[machine].clone();
        let process = self.world.env.random.next_u64();
        self.world.joins().begin_search(
            machine,
            Some(apply::to_json(&Condition { process, is_damaged: true })),
            async move |host| Outcome::Rejoined(rejoin::rejoin(&record, host, process).await),
        )
    }

    /// A process has failed to start with its damaged data. It restarts for its repair, or reports why not.
    pub(crate) fn fail_to_start(&mut self, machine: usize) -> Checked {
        let settings = self.repair_settings(machine).expect("only such runs have damage");
        let record = self.world.env.records[machine].clone();
        self.world.env.starts[machine] += 1;
        let Err(refusal) = rejoin::begin(&record, &settings, self.world.env.unix_time(machine), DAMAGE)
        else {
            self.world.env.queue.after(SECOND / 10, Event::Start(machine));
            return Ok(());
        };
        self.world.joins().begin_search(machine, None, async move |host| {
            rejoin::report_refusal(&record, host, refusal).await;
            Outcome::NotRepaired
        })
    }

    /// A damaged process exits, and is started again. With `--auto-promote` the operator deletes its data
    /// before.
    pub(crate) fn exit_unrepaired(&mut self, machine: usize) {
        if self.world.env.plan.auto_promote {
            self.world.joins().remove_disk(machine);
        }
        self.world.env.queue.after(SECOND, Event::Start(machine));
    }

    /// Handles the end of the requests of a process.
    pub(crate) fn repair_decided(
        &mut self,
        machine: usize,
        decision: Result<Option<Grant>, RejoinError>,
    ) -> Checked {
        let is_copy = machine > self.world.joining().founders;
        let is_removed = self.world.joining().locked_out.contains(&machine);
        match decision {
            Ok(Some(Grant { successor, members, .. })) => {
                ensure!(!is_copy, "a copy gets the place of member {:x}", successor.id);
                ensure!(!is_removed, "the removed machine {machine} returns as {:x}", successor.id);
                let beside_another = u64::from(self.damaged_members().len() > 1);
                let counts = &mut self.world.joining().repairs;
                (counts.granted, counts.beside_another) =
                    (counts.granted + 1, counts.beside_another + beside_another);
                let record = self.world.env.records[machine].clone();
                self.world.joins().remove_disk(machine);
                self.world.env.records[machine] = record;
                self.world
                    .joins()
                    .start_member(machine, ClusterToJoin::Joined { peer_urls: successor.peer_urls, members })
            }
            // With `--join` another machine may have replaced it. The operator then deletes its data.
            Err(RejoinError::Removed(_)) if self.world.env.plan.auto_promote => {
                self.world.joins().stop_machine(machine);
                self.world.joins().remove_disk(machine);
                self.world.env.queue.after(SECOND, Event::Start(machine));
                Ok(())
            }
            Err(RejoinError::Removed(reason)) => {
                let is_expected = is_copy || self.world.joining().dismissed == Some(machine);
                ensure!(is_expected, "machine {machine} is locked out: {reason}");
                self.world.joining().repairs.refused += 1;
                self.world.env.damaged.remove(&machine);
                self.world.joins().stop_machine(machine);
                self.world.slots[machine].removed = true;
                self.world.joining().locked_out.insert(machine);
                Ok(())
            }
            Err(error) => Err(Violation(format!("machine {machine} cannot rejoin: {error}"))),
            Ok(None) => {
                self.world.joining().repairs.refused += u64::from(is_copy);
                self.world.start(machine)
            }
        }
    }

    /// The machine of a member that the operator has removed is started once more, and finds its data
    /// damaged.
    pub(crate) fn return_after_removal(&mut self, machine: usize) {
        let id = self.world.slots[machine].identity.as_ref().map(|identity| identity.id);
        if let Some(id) = id.filter(|_| self.world.joining().locked_out.insert(machine)) {
            self.world.slots[machine].removed = false;
            self.note_damage(machine, id, true);
        }
    }

    // ---- faults -----------------------------------------------------------------------------

    fn inject_damage(&mut self) {
        let founders = self.world.joining().founders;
        let machine = match self.world.env.random.below(4) {
            0 => self.world.leader().unwrap_or(0),
            _ => self.world.env.random.below(founders as u64 + 1) as usize,
        };
        let id = self.world.slots[machine].identity.as_ref().map(|identity| identity.id);
        let Some(id) = id
            .filter(|_| !self.world.env.damaged.contains_key(&machine) && !self.world.slots[machine].removed)
        else {
            return;
        };
        // A member that has never known its cluster cannot request a repair.
        if self.world.env.records[machine].read_record().member != id {
            return;
        }
        match self.world.env.random.below(8) {
            // A copy of its directory is started, and the original is restarted.
            0 => {
                self.world.joins().stop_machine(founders + 1);
                self.world.slots[founders + 1].removed = false;
                self.world.env.records[founders + 1] = self.world.env.records[machine].copy();
                self.note_damage(founders + 1, id, true);
                self.world.joins().stop_machine(machine);
                self.world.env.queue.after(8 * SECOND, Event::Start(machine));
            }
            1 | 2
                if founders == 5
                    && self.world.joining().dismissed.is_none()
                    && self.damaged_members().is_empty() =>
            {
                if let Some(leader) =
                    self.world.leader().filter(|_| self.world.joins().may_lose_disk(machine))
                {
                    self.world.joining().dismissed = Some(machine);
                    self.world
                        .run_as_admin(leader, async move |thread| drop(membership::remove(thread, id).await));
                }
            }
            1..=5 if self.world.joins().may_lose_disk(machine) => {
                self.world.joins().stop_machine(machine);
                self.note_damage(machine, id, true);
            }
            _ => self.note_damage(machine, id, false),
        }
    }

    // ---- checks -----------------------------------------------------------------------------

    /// The ids of damaged members, without the copy and the machine that was removed.
    fn damaged_members(&mut self) -> BTreeSet<u64> {
        let founders = self.world.joining().founders;
        let locked_out = self.world.joining().locked_out.clone();
        let members =
            self.world.env.damaged.iter().filter(|(at, _)| **at <= founders && !locked_out.contains(*at));
        members.map(|(_, damage)| damage.member).collect()
    }

    /// Checks a configuration of a run without `--auto-promote`.
    pub(crate) fn check_roles(&mut self, index: u64, conf: &ConfState) -> Checked {
        let Joining { founders, dismissed, .. } = *self.world.joining();
        let expected = founders - usize::from(dismissed.is_some());
        ensure!(
            conf.voters.len() + 1 >= expected || index <= founders as u64,
            "since entry {index} more than one voter is missing: {conf:?}"
        );
        let is_learner = |id: &raft::NodeId| self.world.env.machines.get(&id.0) == Some(&founders);
        ensure!(!conf.voters.iter().any(is_learner), "since entry {index} the learner votes: {conf:?}");
        Ok(())
    }

    /// True if no repair is in progress or can begin, and the alarm names exactly the members that are still
    /// damaged.
    fn repairs_have_settled(&mut self) -> bool {
        let damaged = self.damaged_members();
        let Joining { founders, dismissed, .. } = *self.world.joining();
        let Some(leader) = self.world.leader().and_then(|leader| self.world.slots[leader].member()) else {
            return false;
        };
        let cluster = leader.shared().cluster.get();
        let alarms = leader.shared().alarms.get();
        let named: BTreeSet<u64> = alarms.get(REPAIR_BLOCKED).map(|alarm| alarm.member_id).collect();
        let voters = cluster.voters();
        let votes =
            |machine: usize| voters.iter().any(|id| self.world.env.machines.get(id) == Some(&machine));
        let undamaged = voters.iter().filter(|id| !damaged.contains(*id)).count();
        cluster.unfinished_repair().is_none()
            && (0..founders).all(|machine| votes(machine) || dismissed == Some(machine))
            && (damaged.is_empty() || 2 * undamaged <= voters.len())
            && named == damaged
    }
}
