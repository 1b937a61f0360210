//! Damaged members that ask for their repair, and a run in which two faults come at once.
//!
//! A damaged machine runs [`joining::request_repair`] over the simulated network, and each member runs the leader's part
//! ([`super::admissions`]). Damage either stops a member or lets it run on. Beside that the operator removes a member whose
//! machine then asks to return, a copy of a member's directory asks in its name, and a learner is meant to remain one.
//!
//! Checked beside the invariants of [`super::checks`] and [`super::joining`]:
//!
//! - At most one voter is missing for a repair, and the learner never votes.
//! - A removed member and a copy are never granted a repair, and no other member is locked out.
//! - Once faults have ended every member is repaired, unless the undamaged voters are no quorum. Then the alarm names exactly
//!   the damaged members, and clients are served all the same.

use std::collections::BTreeSet;

use api::raftpb::{ConfChange, ConfChangeType};
use apply::REPAIR_BLOCKED;
use joining::{Condition, Found, Grant, RepairError, RepairRequest};
use raft::ConfState;

use super::applicants::{Joining, RepairCounts, Search};
use super::checks::{Checked, Violation, ensure};
use super::env::Damage;
use super::event::{Event, JoinEvent, MemberEvent, RepairEvent};
use super::healing;
use super::network::peer_url;
use super::plan::{Plan, SECOND, Time};
use super::requests::ClientRequest;
use super::world::World;
use crate::Random;

/// The server's, in `server/repair.rs` and `server/calls/repair.rs`.
const RETRY: Time = SECOND / 2;
const CONDITION_TIMEOUT: Time = 2 * SECOND;

/// How long repairs may take once faults have ended.
const SETTLES_WITHIN: Time = 180 * SECOND;

/// Runs a cluster with `--auto-repair` and without `--auto-promote`.
///
/// # Errors
/// An invariant is broken.
pub(crate) fn run(seed: u64) -> Result<RepairCounts, Violation> {
    let mut random = Random::new(seed ^ 0x00da_3a6e);
    let founders = [3, 3, 4, 5, 5][random.below(5) as usize];
    let plan = Plan { auto_promote: false, ..healing::plan(seed, founders) };
    let mut world = healing::world(plan, seed, Joining { founders, has_learner: true, ..Joining::default() });
    world.begin();
    if random.one_in(2) {
        world.env.queue.at(3 * SECOND, Event::Start(founders));
    }
    world.until(15 * SECOND)?;
    world.env.queue.after(SECOND, Event::Fault);
    for _ in 0..3 + random.below(3) {
        for _ in 0..2 {
            world.inject_damage();
            world.until(world.env.queue.now + random.below(SECOND))?;
        }
        world.until(world.env.queue.now + random.below(25 * SECOND))?;
    }

    world.end_faults();
    let healed = world.env.queue.now;
    while !world.repairs_have_settled() {
        ensure!(
            world.env.queue.now < healed + SETTLES_WITHIN,
            "repairs have not settled; damaged are {:?}{}",
            world.env.damaged,
            world.describe_members()
        );
        world.until(world.env.queue.now + SECOND)?;
    }
    world.until(world.env.queue.now + 10 * SECOND)?;
    world.check_progress()?;
    world.clients_stopped = true;
    world.until(world.env.queue.now + 10 * SECOND)?;
    world.check_final_state()?;
    world.check_linearizability()?;
    let blocked = world.damaged_members().len() as u64;
    Ok(RepairCounts { blocked, ..world.joining().repairs })
}

impl World {
    // ---- the damaged machine ----------------------------------------------------------------

    /// Notes that the data of a machine are damaged, and has it ask for its repair.
    pub(crate) fn note_damage(&mut self, machine: usize, member: u64, is_fatal: bool) {
        let process = self.env.random.next_u64();
        self.env.damaged.insert(machine, Damage { member, process, is_fatal });
        self.ask_later(machine);
    }

    pub(crate) fn ask_later(&mut self, machine: usize) {
        self.env.queue.after(RETRY, Event::Join(JoinEvent::Repair(RepairEvent::Ask(machine))));
    }

    pub(crate) fn handle_repair_event(&mut self, event: RepairEvent) -> Checked {
        match event {
            RepairEvent::Ask(machine) => return self.ask_for_repair(machine),
            RepairEvent::RequestArrives(machine, request, from, reply, deadline) => {
                if self.slots[machine].process.is_some() {
                    let event = MemberEvent::GrantRepair(Box::new(request), from, reply, deadline);
                    self.env.queue.after(1, Event::Member(self.env.process_on(machine), event));
                } else {
                    self.env.answer_repair(machine, from, reply, None);
                }
            }
            RepairEvent::RequestAnswered(process_id, reply, answer) => {
                reply.set(answer);
                return self.run_search(process_id);
            }
            RepairEvent::AskCondition(from, url, reply) => {
                let timeout = RepairEvent::ConditionAnswered(from, reply.clone(), None);
                self.env.queue.after(CONDITION_TIMEOUT, Event::Join(JoinEvent::Repair(timeout)));
                if let Some((machine, time)) = self.send_to_address(from.0, &url) {
                    let arrives = RepairEvent::ConditionArrives(machine, from, reply);
                    self.env.queue.at(time, Event::Join(JoinEvent::Repair(arrives)));
                }
            }
            RepairEvent::ConditionArrives(machine, from, reply) => {
                let condition = match self.env.damaged.get(&machine) {
                    Some(damage) => Some(Condition { process: damage.process, is_damaged: true }),
                    None => self.slots[machine].member().map(|_| Condition { process: 0, is_damaged: false }),
                };
                if let Some((_, time)) = self.send_to_address(machine, &peer_url(from.0)) {
                    let answered = RepairEvent::ConditionAnswered(from, reply, condition);
                    self.env.queue.at(time, Event::Join(JoinEvent::Repair(answered)));
                }
            }
            RepairEvent::ConditionAnswered(process_id, reply, condition) => {
                reply.set(condition);
                self.env.queue.after(1, Event::Member(process_id, MemberEvent::RunTasks));
            }
        }
        Ok(())
    }

    fn ask_for_repair(&mut self, machine: usize) -> Checked {
        let Some(&Damage { member, process, .. }) = self.env.damaged.get(&machine) else { return Ok(()) };
        if self.joining().searches.contains_key(&machine) {
            return Ok(());
        }
        // A copy has the address of the original in its `repair.json`.
        let peer_urls = vec![peer_url(self.env.machines[&member])];
        let request = RepairRequest { member, peer_urls, process: Some(process), obstacle: None };
        let addresses = (0..self.joining().founders).map(peer_url).collect();
        let process_id = self.env.process_on(machine);
        self.joining().searches.insert(machine, Search::for_repair(process_id, addresses, request));
        self.run_search(process_id)
    }

    /// Handles the end of one round of requests.
    pub(crate) fn repair_decided(&mut self, machine: usize, decision: Result<Grant, RepairError>) -> Checked {
        let is_copy = machine > self.joining().founders;
        let is_removed = self.joining().locked_out.contains(&machine);
        match decision {
            Ok(Grant { successor, members, .. }) => {
                ensure!(!is_copy, "a copy gets the place of member {:x}", successor.id);
                ensure!(!is_removed, "the removed machine {machine} returns as {:x}", successor.id);
                let beside_another = u64::from(self.damaged_members().len() > 1);
                let counts = &mut self.joining().repairs;
                (counts.granted, counts.beside_another) =
                    (counts.granted + 1, counts.beside_another + beside_another);
                self.stop_machine(machine);
                self.remove_disk(machine);
                self.start_member(machine, Found::Joined { peer_urls: successor.peer_urls, members })
            }
            // With `--join` another machine may have replaced it. The operator then deletes its data.
            Err(RepairError::Removed(_)) if self.env.plan.auto_promote => {
                self.stop_machine(machine);
                self.remove_disk(machine);
                self.env.queue.after(SECOND, Event::Start(machine));
                Ok(())
            }
            Err(RepairError::Removed(reason)) => {
                let is_expected = is_copy || self.joining().dismissed == Some(machine);
                ensure!(is_expected, "machine {machine} is locked out: {reason}");
                self.joining().repairs.refused += 1;
                self.env.damaged.remove(&machine);
                self.stop_machine(machine);
                self.slots[machine].removed = true;
                self.joining().locked_out.insert(machine);
                Ok(())
            }
            Err(_) => {
                self.joining().repairs.refused += u64::from(is_copy);
                self.ask_later(machine);
                Ok(())
            }
        }
    }

    /// The machine of a member that the operator has removed is started once more, and finds its data damaged.
    pub(crate) fn return_after_removal(&mut self, machine: usize) {
        let id = self.slots[machine].identity.as_ref().map(|identity| identity.id);
        if let Some(id) = id.filter(|_| self.joining().locked_out.insert(machine)) {
            self.note_damage(machine, id, true);
        }
    }

    // ---- faults -----------------------------------------------------------------------------

    fn inject_damage(&mut self) {
        let founders = self.joining().founders;
        let machine = match self.env.random.below(4) {
            0 => self.leader().unwrap_or(0),
            _ => self.env.random.below(founders as u64 + 1) as usize,
        };
        let id = self.slots[machine].identity.as_ref().map(|identity| identity.id);
        let Some(id) =
            id.filter(|_| !self.env.damaged.contains_key(&machine) && !self.slots[machine].removed)
        else {
            return;
        };
        match self.env.random.below(8) {
            // A copy of its directory is started, and the original is restarted.
            0 => {
                self.joining().searches.remove(&(founders + 1));
                self.note_damage(founders + 1, id, true);
                self.stop_machine(machine);
                self.env.queue.after(8 * SECOND, Event::Start(machine));
            }
            1 | 2
                if founders == 5
                    && self.joining().dismissed.is_none()
                    && self.damaged_members().is_empty() =>
            {
                if let Some(leader) = self.leader().filter(|_| self.may_lose_disk(machine)) {
                    self.joining().dismissed = Some(machine);
                    let kind = ConfChangeType::ConfChangeRemoveNode;
                    let change =
                        ConfChange { id: None, r#type: Some(kind.into()), node_id: Some(id), context: None };
                    self.send_as_admin(leader, ClientRequest::Change(change));
                }
            }
            1..=5 if self.may_lose_disk(machine) => {
                self.stop_machine(machine);
                self.note_damage(machine, id, true);
            }
            _ => self.note_damage(machine, id, false),
        }
    }

    // ---- checks -----------------------------------------------------------------------------

    /// The ids of damaged members, without the copy and the machine that was removed.
    fn damaged_members(&mut self) -> BTreeSet<u64> {
        let (founders, locked_out) = (self.joining().founders, self.joining().locked_out.clone());
        let members = self.env.damaged.iter().filter(|(at, _)| **at <= founders && !locked_out.contains(*at));
        members.map(|(_, damage)| damage.member).collect()
    }

    /// Checks a configuration of a run without `--auto-promote`.
    pub(crate) fn check_roles(&mut self, index: u64, conf: &ConfState) -> Checked {
        let Joining { founders, dismissed, .. } = *self.joining();
        let expected = founders - usize::from(dismissed.is_some());
        ensure!(
            conf.voters.len() + 1 >= expected || index <= founders as u64,
            "since entry {index} more than one voter is missing: {conf:?}"
        );
        let is_learner = |id: &raft::NodeId| self.env.machines.get(&id.0) == Some(&founders);
        ensure!(!conf.voters.iter().any(is_learner), "since entry {index} the learner votes: {conf:?}");
        Ok(())
    }

    /// True if no repair is in progress or can begin, and the alarm names exactly the members that are still damaged.
    fn repairs_have_settled(&mut self) -> bool {
        let damaged = self.damaged_members();
        let Joining { founders, dismissed, .. } = *self.joining();
        let Some(leader) = self.leader().and_then(|leader| self.slots[leader].member()) else { return false };
        let (cluster, alarms) = (leader.shared().cluster.get(), leader.shared().alarms.get());
        let named: BTreeSet<u64> = alarms.get(REPAIR_BLOCKED).map(|alarm| alarm.member_id).collect();
        let voters = cluster.voters();
        let votes = |machine: usize| voters.iter().any(|id| self.env.machines.get(id) == Some(&machine));
        let undamaged = voters.iter().filter(|id| !damaged.contains(*id)).count();
        cluster.unfinished_repair().is_none()
            && (0..founders).all(|machine| votes(machine) || dismissed == Some(machine))
            && (damaged.is_empty() || 2 * undamaged <= voters.len())
            && named == damaged
    }
}
