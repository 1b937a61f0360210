//! Machines that find their cluster by themselves: the messages between them, the faults that hit them, and
//! what must hold meanwhile.
//!
//! Nobody is a member at first. Each machine runs the code of `controllers::joining` over the simulated
//! network until it has bootstrapped the cluster or joined it ([`super::applicants`]), and each member runs
//! the leader's part of that code. Disks are lost, damaged, or come back with old data, DNS resolves only
//! some of the names, and one machine has the name of another.
//!
//! Checked beside the invariants of [`super::checks`]:
//!
//! - No member starts twice without data. So there is one cluster, and no vote is forgotten.
//! - After each change of the configuration a quorum of the voters has its data.
//! - No machine is admitted beside a learner, or as the last change before a repair adds its own. A repair
//!   may begin beside a learner.
//!
//! In runs of every kind a learner has most of the log before it is promoted.

use std::collections::BTreeSet;
use std::time::Duration;

use apply::Member;
use bytes::Bytes;
use clock::Clock as _;
use controllers::joining::{Applicant, ClusterToJoin, removed};
use controllers::start::{Step, StepResult};
use http::Request;
use raft::NodeId;

use super::applicants::{CLUSTER, Joining, Outcome, RemovedDisk, Search, SearchHost, Wait};
use super::checks::{Checked, LogMirror, ensure};
use super::controller_host;
use super::env::Env;
use super::event::{Event, JoinEvent, MemberEvent, PendingResponse, ProcessId};
use super::executor::Task;
use super::member::{Identity, data_dir};
use super::network::peer_url;
use super::plan::SECOND;
use super::world::World;
use crate::disk::Disk;

/// Runs machines without data until they are members, and takes disks away.
pub(crate) struct JoinDriver<'a> {
    world: &'a mut World,
}

impl World {
    pub(crate) fn joins(&mut self) -> JoinDriver<'_> {
        JoinDriver { world: self }
    }

    pub(crate) fn joining(&mut self) -> &mut Joining {
        self.joining.as_mut().expect("only such runs have these events")
    }
}

impl JoinDriver<'_> {
    pub(crate) fn handle_join_event(&mut self, event: JoinEvent) -> Checked {
        match event {
            JoinEvent::Resume(process_id, reply) => {
                reply.set(());
                self.run_search(process_id)
            }
            JoinEvent::Request(machine, request, from, reply) => {
                self.deliver_request(machine, *request, from, reply);
                Ok(())
            }
            JoinEvent::Response(process_id, reply, response) => {
                reply.set(response);
                self.run_search(process_id)
            }
            JoinEvent::Wipe((machine, start)) => {
                let is_due = self.world.env.starts[machine] == start;
                if is_due && self.world.slots[machine].removed && !self.world.env.plan.auto_promote {
                    self.world.repairs().return_after_removal(machine);
                } else if is_due && self.world.slots[machine].removed {
                    self.remove_disk(machine);
                    self.world.env.queue.after(SECOND, Event::Start(machine));
                }
                Ok(())
            }
            JoinEvent::Fault => {
                if !self.world.healed {
                    let next = 2 * SECOND + self.world.env.random.below(12 * SECOND);
                    self.world.env.queue.after(next, Event::Join(JoinEvent::Fault));
                    self.inject_machine_fault();
                }
                Ok(())
            }
        }
    }

    // ---- machines without data --------------------------------------------------------------

    /// Starts a machine that has no data.
    pub(crate) fn start_search(&mut self, machine: usize) -> Checked {
        let process = self.world.env.random.next_u64();
        let Some(joining) = &mut self.world.joining else { return Ok(()) };
        if machine > joining.founders || joining.searches.contains_key(&machine) {
            return Ok(());
        }
        let applicant = Applicant {
            guessed: Vec::new(),
            process,
            name: joining.name(machine),
            addresses: (0..joining.founders).map(peer_url).collect(),
            founders: joining.founders,
            token: String::new(),
            restore_if_empty: joining.has_backups.is_some(),
            objection: None,
        };
        if let Some(site) = joining.site.clone() {
            let placeholder = Some(apply::to_json(&applicant));
            return self.begin_search(machine, placeholder, async move |host| {
                Outcome::Cluster(site.start(machine, &applicant, host).await)
            });
        }
        let restores = self.world.next_step(machine, Some(&StepResult::NoCluster)) == Step::Restore;
        self.begin_search(machine, Some(apply::to_json(&applicant)), async move |host| {
            match controllers::joining::find_cluster(&applicant, CLUSTER, &[peer_url(machine)], host).await {
                ClusterToJoin::Bootstrap(names) if restores => {
                    host.sleep(Duration::from_micros(process % (8 * SECOND))).await;
                    Outcome::ReadBackups(names)
                }
                found => Outcome::Cluster(found),
            }
        })
    }

    /// Starts a process without a member, which responds with `placeholder` on its peer port.
    pub(crate) fn begin_search(
        &mut self,
        machine: usize,
        placeholder: Option<Bytes>,
        work: impl AsyncFnOnce(&SearchHost) -> Outcome + 'static,
    ) -> Checked {
        self.world.env.starts[machine] += 1;
        let process_id = self.world.env.process_on(machine);
        self.world.env.placeholders.extend(placeholder.map(|body| (machine, body)));
        self.world.joining().searches.insert(machine, Search::new(process_id, work));
        self.run_search(process_id)
    }

    fn end_search(&mut self, machine: usize) {
        self.world.joining().searches.remove(&machine);
        self.world.env.placeholders.remove(&machine);
    }

    /// Runs the search of a machine until it waits, and schedules what it waits for.
    fn run_search(&mut self, process_id: ProcessId) -> Checked {
        let machine = process_id.0;
        let now = self.world.env.now();
        let search = self.world.joining().searches.get_mut(&machine);
        let Some(search) = search.filter(|search| search.process_id == process_id) else { return Ok(()) };
        let (outcome, waits) = search.run(now);
        if let Some(outcome) = outcome {
            self.end_search(machine);
            return match outcome {
                Outcome::Cluster(found) => self.start_member(machine, found),
                Outcome::ReadBackups(names) => self.world.end_restore(machine, names),
                Outcome::Removal(true) => self.start_search(machine),
                Outcome::Removal(false) => self.world.start(machine),
                Outcome::Rejoined(decision) => self.world.repairs().repair_decided(machine, decision),
                Outcome::NotRepaired => {
                    self.world.repairs().exit_unrepaired(machine);
                    Ok(())
                }
            };
        }
        for wait in waits {
            match wait {
                Wait::Sleep(time, reply) => {
                    self.world.env.queue.after(time, Event::Join(JoinEvent::Resume(process_id, reply)))
                }
                Wait::Response(to, request, limit, reply) => {
                    self.world
                        .env
                        .queue
                        .after(limit, Event::Join(JoinEvent::Response(process_id, reply.clone(), None)));
                    if !self.world.joining().unresolved.contains(&(machine, to)) {
                        send(
                            &mut self.world.env,
                            machine,
                            to,
                            JoinEvent::Request(to, request, process_id, reply),
                        );
                    }
                }
            }
        }
        Ok(())
    }

    fn deliver_request(
        &mut self,
        machine: usize,
        request: Request<Bytes>,
        from: ProcessId,
        reply: PendingResponse,
    ) {
        if self.world.slots[machine].process.is_none() {
            let response = self
                .world
                .env
                .placeholders
                .get(&machine)
                .map(|body| controller_host::unavailable(body.clone()).into());
            return send(&mut self.world.env, machine, from.0, JoinEvent::Response(from, reply, response));
        }
        let task = Task::new(move |thread| {
            Box::pin(async move {
                let response = Some(controller_host::respond(thread, request).await.into());
                thread.env(|env| send(env, machine, from.0, JoinEvent::Response(from, reply, response)));
                Ok(())
            })
        });
        self.world
            .env
            .queue
            .after(1, Event::Member(self.world.env.process_on(machine), MemberEvent::Spawn(0, task)));
    }

    /// Starts a machine that has found its cluster as a member of it.
    pub(crate) fn start_member(&mut self, machine: usize, found: ClusterToJoin) -> Checked {
        let founder = |(at, name): (usize, String)| Member {
            id: at as u64 + 1,
            name,
            peer_urls: vec![peer_url(at)],
            ..Member::default()
        };
        let (answer, expected) = match found {
            ClusterToJoin::Bootstrap(_) if self.world.joining().has_backups == Some(false) => {
                (StepResult::NoBackups, Step::Bootstrap)
            }
            ClusterToJoin::Bootstrap(_) => (StepResult::NoCluster, Step::Bootstrap),
            _ => (StepResult::Admitted, Step::Join),
        };
        if self.world.next_step(machine, Some(&answer)) == Step::SetAside {
            self.remove_disk(machine);
        }
        let step = self.world.next_step(machine, Some(&answer));
        ensure!(step == expected, "machine {machine} takes the step {step:?} after {answer:?}");
        let (id, founders) = match found {
            ClusterToJoin::Moved(_) => unreachable!("no simulated member becomes a replica"),
            ClusterToJoin::Bootstrap(names) => {
                (machine as u64 + 1, names.into_iter().enumerate().map(founder).collect())
            }
            ClusterToJoin::Joined { peer_urls, members } => {
                let own = members.iter().find(|member| member.peer_urls == peer_urls);
                (own.map_or(0, |own| own.id), Vec::new())
            }
        };
        if id == 0 {
            // It was removed meanwhile.
            self.world.env.queue.after(SECOND, Event::Start(machine));
            return Ok(());
        }
        ensure!(
            self.world.joining().started_empty.insert(id) || self.world.has_histories(),
            "member {id:x} starts without data for the second time{}",
            self.world.describe_members()
        );
        let name = self.world.joining().name(machine);
        let Some(cluster_id) = self.adopt_history(machine, id) else {
            // Its cluster has stopped meanwhile.
            self.world.env.queue.after(SECOND, Event::Start(machine));
            return Ok(());
        };
        self.world.slots[machine].identity = Some(Identity { id, cluster_id, founders, name: Some(name) });
        self.world.env.machines.insert(id, machine);
        self.world.with_token(machine, removed::record_membership);
        self.world.start(machine)
    }

    /// Gives a new member the log and the origin of the cluster that lists it. Returns the cluster ID.
    fn adopt_history(&mut self, machine: usize, id: u64) -> Option<u64> {
        if !self.world.has_histories() {
            return Some(CLUSTER);
        }
        self.world.slots[machine].disk = self.world.slots[machine].disk.restart();
        let mut members = self.world.slots.iter().filter_map(|slot| Some((slot.history, slot.member()?)));
        let (history, peer) =
            members.find(|(_, peer)| peer.shared().cluster.get().members.contains_key(&id))?;
        let cluster_id = peer.engine.cluster_id();
        let origin = peer.controllers.identity.lock().origin().clone();
        data_dir(&self.world.slots[machine].disk)
            .update(|state| state.identity.origin = origin)
            .expect("a new disk works");
        self.world.slots[machine].history = history;
        self.world.enter_history(machine);
        Some(cluster_id)
    }

    // ---- faults -----------------------------------------------------------------------------

    fn inject_machine_fault(&mut self) {
        let founders = self.world.joining().founders;
        let machine = self.world.env.random.below(founders as u64) as usize;
        let away = SECOND + self.world.env.random.below(8 * SECOND);
        match self.world.env.random.below(6) {
            // DNS resolves half of the addresses, or all.
            0 => {
                let half = self.world.env.random.one_in(2);
                let mut unresolved = BTreeSet::new();
                for pair in (0..=founders).flat_map(|from| (0..founders).map(move |to| (from, to))) {
                    if half && self.world.env.random.one_in(2) {
                        unresolved.insert(pair);
                    }
                }
                self.world.joining().unresolved = unresolved;
            }
            // A disk turns bytes over.
            1 if self.world.env.random.one_in(2) && self.may_lose_disk(machine) => {
                self.stop_machine(machine);
                self.world.slots[machine].disk.damage(&mut self.world.env.random);
                self.world.env.queue.after(away, Event::Start(machine));
            }
            // It is lost for good, or for a while.
            1 | 2 if self.may_lose_disk(machine) => {
                self.stop_machine(machine);
                let removed = self.remove_disk(machine);
                if let Some(disk) = removed.filter(|_| self.world.env.random.one_in(2)) {
                    self.world.joining().removed_disks.insert(machine, disk);
                }
                self.world.env.queue.after(away, Event::Start(machine));
            }
            // A machine starts with an old disk.
            3 if self.world.joining().removed_disks.contains_key(&machine) && self.may_lose_disk(machine) => {
                self.stop_machine(machine);
                self.remove_disk(machine);
                if let Some(RemovedDisk { disk, identity, record, durable, first_unsynced }) =
                    self.world.joining().removed_disks.remove(&machine)
                {
                    self.world.slots[machine].first_unsynced = first_unsynced;
                    self.world.env.checks.removed_disks.remove(&identity.id);
                    self.world.env.checks.durable[machine] = durable;
                    self.world.env.records[machine] = record;
                    (self.world.slots[machine].disk, self.world.slots[machine].identity) =
                        (disk, Some(identity));
                }
                self.world.env.queue.after(away, Event::Start(machine));
            }
            // The machine with the name of the first one starts, or stops.
            4 => {
                self.stop_machine(founders);
                if self.world.env.random.one_in(2) {
                    self.world.env.queue.after(away, Event::Start(founders));
                }
            }
            _ => {
                self.stop_machine(machine);
                self.world.env.queue.after(away, Event::Start(machine));
            }
        }
    }

    pub(crate) fn stop_machine(&mut self, machine: usize) {
        self.end_search(machine);
        let power = self.world.env.random.one_in(2);
        self.world.power_off(machine, power);
    }

    /// Gives a machine an empty disk. Returns the old one if it had a member's data, and these are not known
    /// to be damaged.
    pub(crate) fn remove_disk(&mut self, machine: usize) -> Option<RemovedDisk> {
        self.world.enter_history(machine);
        let is_damaged = self.world.env.damaged.remove(&machine).is_some();
        let record = std::mem::take(&mut self.world.env.records[machine]);
        let slot = &mut self.world.slots[machine];
        slot.removed = false;
        let first_unsynced = slot.first_unsynced.take();
        let disk = std::mem::replace(&mut slot.disk, Disk::without_record());
        let identity = slot.identity.take()?;
        let durable = std::mem::take(&mut self.world.env.checks.durable[machine]);
        self.world.env.checks.removed_disks.insert(identity.id, durable.clone());
        (!is_damaged).then_some(RemovedDisk { disk, identity, record, durable, first_unsynced })
    }

    /// True if a quorum would still have its data. Without one no cluster can heal.
    pub(crate) fn may_lose_disk(&mut self, machine: usize) -> bool {
        let founders = self.world.joining().founders;
        if !self.world.joining().serves {
            let serves = (0..founders).all(|machine| {
                self.world.slots[machine].member().is_some_and(|member| {
                    member.shared().cluster.get().members.values().any(|one| !one.client_urls.is_empty())
                })
            });
            self.world.joining().serves = serves;
            if !serves {
                return false;
            }
        }
        // The machine with the name of the first one may be about to replace a member that has its data.
        if self.world.env.plan.auto_promote && self.world.joining().searches.contains_key(&founders) {
            return false;
        }
        let dismissed = self.world.joining().dismissed;
        let conf = self.world.env.checks.conf_at(self.world.env.checks.last());
        // Those who start without the last change need a quorum of the configuration before it.
        let mut running = (0..self.world.slots.len()).filter(|at| self.world.slots[*at].member().is_some());
        if !running.all(|at| self.world.env.checks.knows_last_conf(at)) {
            return false;
        }
        let runs = |id: &&NodeId| {
            self.has_data(**id) && {
                let at = self.world.env.machines[&id.0];
                // A damaged member, or one that the operator removes, may be gone at any moment.
                let stays = !self.world.env.damaged.contains_key(&at) && dismissed != Some(at);
                at != machine && self.world.slots[at].process.is_some() && stays
            }
        };
        // A learner may be promoted at this moment.
        let all = conf.voters.len() + conf.learners.len();
        let running = conf.voters.iter().filter(runs).count();
        running > conf.voters.len() / 2 && running + conf.learners.iter().filter(runs).count() > all / 2
    }

    /// True if a member's disk is in its machine, and the member can run with it.
    fn has_data(&self, id: NodeId) -> bool {
        let at = self.world.env.machines.get(&id.0);
        let at = at.filter(|at| self.world.env.damaged.get(*at).is_none_or(|damage| !damage.is_fatal));
        at.is_some_and(|at| {
            self.world.slots[*at].identity.as_ref().is_some_and(|identity| identity.id == id.0)
        })
    }

    /// True if a repair has added this member.
    fn is_repaired(&self, id: NodeId) -> bool {
        let mut members = self.world.slots.iter().filter_map(|slot| slot.member());
        members.any(|member| member.shared().cluster.get().repair_that_added(id.0).is_some())
    }

    // ---- checks -----------------------------------------------------------------------------

    /// Checks the configurations that a member has just applied first.
    pub(crate) fn check_conf_changes(&mut self) -> Checked {
        if self.world.env.added.is_empty() && self.world.env.checks.changed_confs.is_empty() {
            return Ok(());
        }
        for (id, machine) in std::mem::take(&mut self.world.env.added) {
            if self.world.joining.is_none() {
                self.world.faults().start_added_member(id, machine);
            }
        }
        for (index, conf) in std::mem::take(&mut self.world.env.checks.changed_confs) {
            let before = self.world.env.checks.conf_at(index - 1);
            for promoted in conf.voters.iter().filter(|id| before.learners.contains(id)) {
                let has = self.world.env.checks.log(*promoted, &self.world.env.machines).map(LogMirror::last);
                ensure!(
                    has.is_some_and(|has| 2 * has >= index),
                    "member {:x} votes since entry {index}, and has the log up to {has:?}",
                    promoted.0
                );
            }
            // An operator may empty a majority.
            if self.world.joining.is_none() || self.world.has_histories() {
                continue;
            }
            let with_data = conf.voters.iter().filter(|id| self.has_data(**id)).count();
            ensure!(
                with_data > conf.voters.len() / 2 || index <= self.world.env.plan.members as u64,
                "since entry {index} the voters are {:?}, and only {with_data} of them have their data",
                conf.voters
            );
            if !self.world.env.plan.auto_promote {
                self.world.repairs().check_roles(index, &conf)?;
                continue;
            }
            // A repair begins one change before it adds its learner, so that change may not have been an
            // admission.
            let earlier = self.world.env.checks.conf_before_last_change(index - 1);
            let may_be_added = |id: &NodeId| {
                self.is_repaired(*id) && before.learners.iter().all(|id| earlier.learners.contains(id))
            };
            ensure!(
                conf.learners.len() < 2
                    || conf.learners.iter().all(|id| before.learners.contains(id) || may_be_added(id)),
                "since entry {index} two join at once: {:?}",
                conf.learners
            );
        }
        Ok(())
    }

    /// True if every name is that of one voter that runs, and there are no other members.
    pub(crate) fn all_names_vote(&mut self) -> bool {
        let founders = self.world.joining().founders;
        if let Some(leader) = self.world.leader() {
            self.world.enter_history(leader);
        }
        let Some(leader) = self.world.leader().and_then(|leader| self.world.slots[leader].member()) else {
            return false;
        };
        let cluster = leader.shared().cluster.get();
        let names: BTreeSet<&str> = cluster.members.values().map(|member| member.name.as_str()).collect();
        let runs = |id: &u64| {
            let at = self.world.env.machines.get(id);
            at.is_some_and(|at| self.world.slots[*at].member().is_some_and(|member| member.id == *id))
        };
        cluster.members.len() == founders
            && names.len() == founders
            && !names.contains("")
            && cluster.members.values().all(|member| !member.is_learner)
            && cluster.members.keys().all(runs)
    }
}

/// Schedules an event after the network's delay, unless the network loses it.
fn send(env: &mut Env, from: usize, to: usize, event: JoinEvent) {
    if let Some(time) = env.network.send(from, to, env.queue.now, &mut env.random)[0] {
        env.queue.at(time, Event::Join(event));
    }
}
