//! Machines that find their cluster by themselves: the messages between them, the faults that hit them, and what must
//! hold meanwhile.
//!
//! Nobody is a member at first. Each machine runs the code of `joining` over the simulated network until it has
//! bootstrapped the cluster or joined it ([`super::applicants`]), and each member runs the leader's part of that code
//! ([`super::admissions`]). Disks are lost, damaged, or come back with old data, DNS resolves only some of the names, and
//! one machine has the name of another.
//!
//! Checked beside the invariants of [`super::checks`]:
//!
//! - No member starts twice without data. So there is one cluster, and no vote is forgotten.
//! - After each change of the configuration a quorum of the voters has its data.
//! - One learner joins at a time.
//!
//! In runs of every kind a learner has most of the log before it is promoted.

use std::collections::BTreeSet;

use apply::Member;
use joining::{Applicant, Found, Known, Probe};
use raft::NodeId;

use super::applicants::{CLUSTER, Joining, Outcome, Question, RemovedDisk, Search};
use super::checks::{Checked, LogMirror, ensure};
use super::disk::Disk;
use super::env::Env;
use super::event::{Event, JoinEvent, MemberEvent, PendingAdmission, ProcessId, RepairEvent};
use super::member::Identity;
use super::network::peer_url;
use super::pending::Pending;
use super::plan::{MILLISECOND, SECOND, Time};
use super::world::World;

// The server's, in `server/joining.rs`.
const PROBE_INTERVAL: Time = 200 * MILLISECOND;
const PROBE_TIMEOUT: Time = 2 * SECOND;
const ADMISSION_TIMEOUT: Time = 15 * SECOND;

impl World {
    pub(crate) fn joining(&mut self) -> &mut Joining {
        self.joining.as_mut().expect("only such runs have these events")
    }

    pub(crate) fn handle_join_event(&mut self, event: JoinEvent) -> Checked {
        match event {
            JoinEvent::Resume(process_id, reply) => {
                reply.set(());
                self.run_search(process_id)
            }
            JoinEvent::ProbeArrives(machine, from, reply) => {
                self.answer_probe(machine, from, reply);
                Ok(())
            }
            JoinEvent::ProbeAnswered(process_id, reply, probe) => {
                reply.set(probe);
                self.run_search(process_id)
            }
            JoinEvent::RequestArrives(machine, request, pending, deadline) => {
                match self.slots[machine].process {
                    Some(_) => {
                        let admit = MemberEvent::Admit(Box::new(request), pending, deadline);
                        self.env.queue.after(1, Event::Member(self.env.process_on(machine), admit));
                    }
                    None => self.env.answer_admission(machine, pending, None),
                }
                Ok(())
            }
            JoinEvent::RequestAnswered(pending, answer) => {
                pending.reply.set(answer);
                self.run_search(pending.applicant)
            }
            JoinEvent::Repair(event) => self.handle_repair_event(event),
            JoinEvent::Dial(process_id) => self.dial(process_id),
            JoinEvent::Wipe((machine, start)) => {
                // A damaged machine learns from the leader whether it may return.
                let is_due = self.env.starts[machine] == start && !self.env.damaged.contains_key(&machine);
                if is_due && self.slots[machine].removed && !self.env.plan.auto_promote {
                    self.return_after_removal(machine);
                } else if is_due && self.slots[machine].removed {
                    self.remove_disk(machine);
                    self.env.queue.after(SECOND, Event::Start(machine));
                }
                Ok(())
            }
            JoinEvent::Fault => {
                if !self.healed {
                    let next = 2 * SECOND + self.env.random.below(12 * SECOND);
                    self.env.queue.after(next, Event::Join(JoinEvent::Fault));
                    self.inject_machine_fault();
                }
                Ok(())
            }
        }
    }

    fn dial(&mut self, process_id: ProcessId) -> Checked {
        let machine = process_id.0;
        let member = self.slots[machine].member().filter(|member| member.process_id == process_id);
        let Some(id) = member.map(|member| member.id) else { return Ok(()) };
        let others = (0..=self.joining().founders).filter(|other| *other != machine);
        let is_removed = others.into_iter().any(|other| {
            let network = &mut self.env.network;
            let is_cut = network.link(machine, other).cut || network.link(other, machine).cut;
            let answers = self.slots[other].member().filter(|_| !is_cut);
            answers.is_some_and(|member| member.shared().cluster.get().removed.contains(&id))
        });
        if is_removed {
            return self.deliver(machine, MemberEvent::Removed(id));
        }
        self.env.queue.after(5 * SECOND, Event::Join(JoinEvent::Dial(process_id)));
        Ok(())
    }

    // ---- machines without data --------------------------------------------------------------

    /// Starts a machine that has no data.
    pub(crate) fn start_search(&mut self, machine: usize) -> Checked {
        let process = self.env.random.next_u64();
        let Some(joining) = &mut self.joining else { return Ok(()) };
        if machine > joining.founders || joining.searches.contains_key(&machine) {
            return Ok(());
        }
        self.env.starts[machine] += 1;
        let process_id = self.env.process_on(machine);
        let applicant = Applicant {
            process,
            name: joining.name(machine),
            addresses: (0..joining.founders).map(peer_url).collect(),
            founders: joining.founders,
            token: String::new(),
        };
        joining.searches.insert(machine, Search::new(process_id, applicant));
        self.run_search(process_id)
    }

    /// Runs the search of a machine until it waits, and sends its questions.
    pub(crate) fn run_search(&mut self, process_id: ProcessId) -> Checked {
        let machine = process_id.0;
        let search = self.joining().searches.get_mut(&machine);
        let Some(search) = search.filter(|search| search.process_id == process_id) else { return Ok(()) };
        let (found, questions) = search.run();
        if let Some(found) = found {
            self.joining().searches.remove(&machine);
            return match found {
                Outcome::Cluster(found) => self.start_member(machine, found),
                Outcome::Repair(decision) => self.repair_decided(machine, decision),
            };
        }
        for question in questions {
            self.send_question(process_id, question);
        }
        Ok(())
    }

    fn send_question(&mut self, process_id: ProcessId, question: Question) {
        match question {
            Question::Pause(reply) => {
                self.env.queue.after(PROBE_INTERVAL, Event::Join(JoinEvent::Resume(process_id, reply)));
            }
            Question::Probe(address, reply) => {
                let timeout = JoinEvent::ProbeAnswered(process_id, reply.clone(), Probe::Unreachable);
                self.env.queue.after(PROBE_TIMEOUT, Event::Join(timeout));
                if let Some((machine, time)) = self.send_to_address(process_id.0, &address) {
                    let probe = JoinEvent::ProbeArrives(machine, process_id, reply);
                    self.env.queue.at(time, Event::Join(probe));
                }
            }
            Question::Repair(address, request, reply) => {
                let timeout = RepairEvent::RequestAnswered(process_id, reply.clone(), None);
                self.env.queue.after(ADMISSION_TIMEOUT, Event::Join(JoinEvent::Repair(timeout)));
                let deadline = self.env.queue.now + ADMISSION_TIMEOUT;
                if let Some((machine, time)) = self.send_to_address(process_id.0, &address) {
                    let request = RepairEvent::RequestArrives(machine, request, process_id, reply, deadline);
                    self.env.queue.at(time, Event::Join(JoinEvent::Repair(request)));
                }
            }
            Question::Admission(address, request, reply) => {
                let pending = PendingAdmission { applicant: process_id, reply };
                let timeout = JoinEvent::RequestAnswered(pending.clone(), None);
                self.env.queue.after(ADMISSION_TIMEOUT, Event::Join(timeout));
                let deadline = self.env.queue.now + ADMISSION_TIMEOUT;
                if let Some((machine, time)) = self.send_to_address(process_id.0, &address) {
                    let request = JoinEvent::RequestArrives(machine, request, pending, deadline);
                    self.env.queue.at(time, Event::Join(request));
                }
            }
        }
    }

    /// Sends something to an address. Returns the machine there and the time of arrival, unless it is lost or the sender
    /// cannot resolve the address.
    pub(crate) fn send_to_address(&mut self, from: usize, address: &str) -> Option<(usize, Time)> {
        let machine = (0..self.slots.len()).find(|machine| peer_url(*machine) == address)?;
        let resolved = !self.joining().unresolved.contains(&(from, machine));
        let Env { network, queue, random, .. } = &mut *self.env;
        let time = network.send(from, machine, queue.now, random)[0];
        time.filter(|_| resolved).map(|time| (machine, time))
    }

    fn answer_probe(&mut self, machine: usize, from: ProcessId, reply: Pending<Probe>) {
        let slot = &self.slots[machine];
        let probe = match slot.member() {
            // A paused process answers later, perhaps after the timeout.
            Some(_) if slot.paused_until > self.env.queue.now => {
                let again = JoinEvent::ProbeArrives(machine, from, reply);
                return self.env.queue.at(slot.paused_until, Event::Join(again));
            }
            Some(member) => {
                let members = member.shared().cluster.get().members.values().cloned().collect();
                Probe::Member(Known { cluster_id: CLUSTER, members })
            }
            None => match self.joining().searches.get(&machine) {
                Some(search) => search.applicant.clone().map_or(Probe::Unreachable, Probe::Applicant),
                None => Probe::Unreachable,
            },
        };
        let Env { network, queue, random, .. } = &mut *self.env;
        if let Some(time) = network.send(machine, from.0, queue.now, random)[0] {
            queue.at(time, Event::Join(JoinEvent::ProbeAnswered(from, reply, probe)));
        }
    }

    /// Starts a machine that has found its cluster as a member of it.
    pub(crate) fn start_member(&mut self, machine: usize, found: Found) -> Checked {
        let founder = |(at, name): (usize, String)| Member {
            id: at as u64 + 1,
            name,
            peer_urls: vec![peer_url(at)],
            ..Member::default()
        };
        let (id, founders) = match found {
            Found::Bootstrap(names) => {
                (machine as u64 + 1, names.into_iter().enumerate().map(founder).collect())
            }
            Found::Joined { peer_urls, members } => {
                let own = members.iter().find(|member| member.peer_urls == peer_urls);
                (own.map_or(0, |own| own.id), Vec::new())
            }
        };
        if id == 0 {
            // It was removed meanwhile.
            self.env.queue.after(SECOND, Event::Start(machine));
            return Ok(());
        }
        ensure!(
            self.joining().started_empty.insert(id),
            "member {id:x} starts without data for the second time{}",
            self.describe_members()
        );
        let name = self.joining().name(machine);
        self.slots[machine].identity = Some(Identity { id, founders, name: Some(name) });
        self.env.machines.insert(id, machine);
        self.start(machine)
    }

    // ---- faults -----------------------------------------------------------------------------

    fn inject_machine_fault(&mut self) {
        let founders = self.joining().founders;
        let machine = self.env.random.below(founders as u64) as usize;
        let away = SECOND + self.env.random.below(8 * SECOND);
        match self.env.random.below(6) {
            // DNS resolves half of the addresses, or all.
            0 => {
                let half = self.env.random.one_in(2);
                let mut unresolved = BTreeSet::new();
                for pair in (0..=founders).flat_map(|from| (0..founders).map(move |to| (from, to))) {
                    if half && self.env.random.one_in(2) {
                        unresolved.insert(pair);
                    }
                }
                self.joining().unresolved = unresolved;
            }
            // A disk turns bytes over.
            1 if self.env.random.one_in(2) && self.may_lose_disk(machine) => {
                self.stop_machine(machine);
                self.slots[machine].disk.damage(&mut self.env.random);
                self.env.queue.after(away, Event::Start(machine));
            }
            // It is lost for good, or for a while.
            1 | 2 if self.may_lose_disk(machine) => {
                self.stop_machine(machine);
                let removed = self.remove_disk(machine);
                if let Some(disk) = removed.filter(|_| self.env.random.one_in(2)) {
                    self.joining().removed_disks.insert(machine, disk);
                }
                self.env.queue.after(away, Event::Start(machine));
            }
            // A machine starts with an old disk.
            3 if self.joining().removed_disks.contains_key(&machine) && self.may_lose_disk(machine) => {
                self.stop_machine(machine);
                self.remove_disk(machine);
                if let Some(RemovedDisk { disk, identity, durable, first_unsynced }) =
                    self.joining().removed_disks.remove(&machine)
                {
                    self.slots[machine].first_unsynced = first_unsynced;
                    self.env.checks.removed_disks.remove(&identity.id);
                    self.env.checks.durable[machine] = durable;
                    (self.slots[machine].disk, self.slots[machine].identity) = (disk, Some(identity));
                }
                self.env.queue.after(away, Event::Start(machine));
            }
            // The machine with the name of the first one starts, or stops.
            4 => {
                self.stop_machine(founders);
                if self.env.random.one_in(2) {
                    self.env.queue.after(away, Event::Start(founders));
                }
            }
            _ => {
                self.stop_machine(machine);
                self.env.queue.after(away, Event::Start(machine));
            }
        }
    }

    pub(crate) fn stop_machine(&mut self, machine: usize) {
        self.joining().searches.remove(&machine);
        if self.env.damaged.contains_key(&machine) {
            self.ask_later(machine);
        }
        let power = self.env.random.one_in(2);
        self.power_off(machine, power);
    }

    /// Gives a machine an empty disk. Returns the old one if it had a member's data, and these are not known to be damaged.
    pub(crate) fn remove_disk(&mut self, machine: usize) -> Option<RemovedDisk> {
        let is_damaged = self.env.damaged.remove(&machine).is_some();
        let slot = &mut self.slots[machine];
        slot.removed = false;
        let first_unsynced = slot.first_unsynced.take();
        let disk = std::mem::replace(&mut slot.disk, Disk::new());
        let identity = slot.identity.take()?;
        let durable = std::mem::take(&mut self.env.checks.durable[machine]);
        self.env.checks.removed_disks.insert(identity.id, durable.clone());
        (!is_damaged).then_some(RemovedDisk { disk, identity, durable, first_unsynced })
    }

    /// True if a quorum would still have its data. Without one no cluster can heal.
    pub(crate) fn may_lose_disk(&mut self, machine: usize) -> bool {
        let founders = self.joining().founders;
        if !self.joining().serves {
            let serves = (0..founders).all(|machine| {
                self.slots[machine].member().is_some_and(|member| {
                    member.shared().cluster.get().members.values().any(|one| !one.client_urls.is_empty())
                })
            });
            self.joining().serves = serves;
            if !serves {
                return false;
            }
        }
        // The machine with the name of the first one may be about to replace a member that has its data.
        if self.env.plan.auto_promote && self.joining().searches.contains_key(&founders) {
            return false;
        }
        let dismissed = self.joining().dismissed;
        let conf = self.env.checks.conf_at(self.env.checks.last());
        // Those who start without the last change need a quorum of the configuration before it.
        let mut running = (0..self.slots.len()).filter(|at| self.slots[*at].member().is_some());
        if !running.all(|at| self.env.checks.knows_last_conf(at)) {
            return false;
        }
        let runs = |id: &&NodeId| {
            self.has_data(**id) && {
                let at = self.env.machines[&id.0];
                // A damaged member, or one that the operator removes, may be gone at any moment.
                let stays = !self.env.damaged.contains_key(&at) && dismissed != Some(at);
                at != machine && self.slots[at].process.is_some() && stays
            }
        };
        // A learner may be promoted at this moment.
        let all = conf.voters.len() + conf.learners.len();
        let running = conf.voters.iter().filter(runs).count();
        running > conf.voters.len() / 2 && running + conf.learners.iter().filter(runs).count() > all / 2
    }

    /// True if a member's disk is in its machine, and the member can run with it.
    fn has_data(&self, id: NodeId) -> bool {
        let at = self.env.machines.get(&id.0);
        let at = at.filter(|at| self.env.damaged.get(*at).is_none_or(|damage| !damage.is_fatal));
        at.is_some_and(|at| self.slots[*at].identity.as_ref().is_some_and(|identity| identity.id == id.0))
    }

    // ---- checks -----------------------------------------------------------------------------

    /// Checks the configurations that a member has just applied first.
    pub(crate) fn check_conf_changes(&mut self) -> Checked {
        for (index, conf) in std::mem::take(&mut self.env.checks.changed_confs) {
            let before = self.env.checks.conf_at(index - 1);
            for promoted in conf.voters.iter().filter(|id| before.learners.contains(id)) {
                let has = self.env.checks.log(*promoted, &self.env.machines).map(LogMirror::last);
                ensure!(
                    has.is_some_and(|has| 2 * has >= index),
                    "member {:x} votes since entry {index}, and has the log up to {has:?}",
                    promoted.0
                );
            }
            if self.joining.is_none() {
                continue;
            }
            let with_data = conf.voters.iter().filter(|id| self.has_data(**id)).count();
            ensure!(
                with_data > conf.voters.len() / 2 || index <= self.env.plan.members as u64,
                "since entry {index} the voters are {:?}, and only {with_data} of them have their data",
                conf.voters
            );
            if !self.env.plan.auto_promote {
                self.check_roles(index, &conf)?;
                continue;
            }
            ensure!(conf.learners.len() < 2, "since entry {index} two join at once: {:?}", conf.learners);
        }
        Ok(())
    }

    /// True if every name is that of one voter that runs, and there are no other members.
    pub(crate) fn all_names_vote(&mut self) -> bool {
        let founders = self.joining().founders;
        let Some(leader) = self.leader().and_then(|leader| self.slots[leader].member()) else { return false };
        let cluster = leader.shared().cluster.get();
        let names: BTreeSet<&str> = cluster.members.values().map(|member| member.name.as_str()).collect();
        let runs = |id: &u64| {
            let at = self.env.machines.get(id);
            at.is_some_and(|at| self.slots[*at].member().is_some_and(|member| member.id == *id))
        };
        cluster.members.len() == founders
            && names.len() == founders
            && !names.contains("")
            && cluster.members.values().all(|member| !member.is_learner)
            && cluster.members.keys().all(runs)
    }
}
