//! The injection of faults, and their end.

use api::etcdserverpb::CompactionRequest;
use controllers::{leadership, membership};

use super::applicants::CLUSTER;
use super::event::{Event, MemberEvent, Repair};
use super::member::Identity;
use super::network::peer_url;
use super::plan::{Fault, MILLISECOND, SECOND, Time};
use super::requests::ClientRequest;
use super::world::{LATE_RETURN, MACHINES, World};
use crate::disk::DiskFailure;

/// How long a burst of requests lasts when links or members fail.
const BURST: Time = 3 * SECOND;

/// Injects the faults of the plan, and ends them.
pub(crate) struct FaultInjector<'a> {
    world: &'a mut World,
}

impl World {
    pub(crate) fn faults(&mut self) -> FaultInjector<'_> {
        FaultInjector { world: self }
    }
}

impl FaultInjector<'_> {
    /// Injects a fault, and schedules the next one.
    pub(crate) fn inject_fault(&mut self) {
        if self.world.healed {
            return;
        }
        // Some faults follow the last one soon: two at a time find bugs that neither finds alone.
        let fault_interval =
            if self.world.env.random.one_in(4) { SECOND } else { self.world.env.plan.fault_interval };
        let next = MILLISECOND + self.world.env.random.below(2 * fault_interval);
        self.world.env.queue.after(next, Event::Fault);
        let fault = self.world.env.plan.faults
            [self.world.env.random.below(self.world.env.plan.faults.len() as u64) as usize];
        let lasts = 100 * MILLISECOND + self.world.env.random.below(8 * SECOND);
        self.inject(fault, lasts);
    }

    fn inject(&mut self, fault: Fault, lasts: Time) {
        let up = self.world.up();
        let Some(&any) = up.get(self.world.env.random.below(up.len().max(1) as u64) as usize) else { return };
        // Leaders are hit more often than others, and so is the machine that was hit last.
        let machine = match self.world.env.random.below(3) {
            0 => self.world.leader().unwrap_or(any),
            1 if up.contains(&self.world.last_hit) => self.world.last_hit,
            _ => any,
        };
        self.world.last_hit = machine;
        let blocks = [Fault::Delay, Fault::Partition, Fault::OneWayPartition, Fault::Pause].contains(&fault);
        if blocks && self.world.env.random.one_in(2) {
            // Many requests are under way when members cannot answer.
            self.world.burst_until = self.world.env.queue.now + BURST;
        }
        match fault {
            Fault::Loss | Fault::Duplication | Fault::Delay | Fault::Reordering => {
                self.world.env.fault_counts.count(fault);
                self.degrade_links(fault, machine, lasts);
            }
            Fault::Partition | Fault::OneWayPartition => {
                self.world.env.fault_counts.count(fault);
                self.partition(fault == Fault::OneWayPartition, machine, lasts);
            }
            Fault::ProcessKill | Fault::PowerLoss => {
                self.world.env.fault_counts.count(fault);
                // Sometimes several at once, or all.
                let more = if self.world.env.random.one_in(4) {
                    self.world.env.random.below(up.len() as u64)
                } else {
                    0
                };
                for at in 0..=more as usize {
                    let machine = if at == 0 { machine } else { up[at - 1] };
                    self.world.power_off(machine, fault == Fault::PowerLoss);
                    let away = match self.world.env.random.below(3) {
                        0 => self.world.env.random.below(SECOND),
                        _ => self.world.env.random.below(2 * lasts),
                    };
                    self.world.env.queue.after(away, Event::Start(machine));
                }
            }
            Fault::TornFlush
            | Fault::Snapshot
            | Fault::WatchLoss
            | Fault::WatchLag
            | Fault::LeaseExpiry
            | Fault::LateReturn => {
                // Other code injects these, or they follow from other faults.
            }
            Fault::ClockDrift => {}
            Fault::FsyncError => {
                self.world.env.fault_counts.count(fault);
                let skip = self.world.env.random.below(3);
                self.world.slots[machine].disk.set_failure(DiskFailure::Sync(skip));
            }
            Fault::WriteError => {
                self.world.env.fault_counts.count(fault);
                let skip = self.world.env.random.below(3);
                self.world.slots[machine].disk.set_failure(DiskFailure::Write(skip));
            }
            Fault::FullDisk => {
                self.world.env.fault_counts.count(fault);
                self.world.slots[machine].disk.set_failure(DiskFailure::Full);
                self.repair_after(lasts, Repair::FullDisk(machine));
            }
            Fault::SlowDisk => {
                self.world.env.fault_counts.count(fault);
                let slow = 20 * MILLISECOND + self.world.env.random.below(2 * SECOND);
                let all = self.world.env.random.one_in(4);
                for one in if all { up.clone() } else { vec![machine] } {
                    self.world.env.sync_delay[one] = slow;
                    self.repair_after(2 * lasts, Repair::SlowDisk(one));
                }
            }
            Fault::SlowApply => {
                self.world.env.fault_counts.count(fault);
                if self.world.env.random.one_in(3) {
                    self.need_snapshot(machine);
                    return;
                }
                self.world.env.apply_delay[machine] =
                    5 * MILLISECOND + self.world.env.random.below(SECOND / 2);
                self.repair_after(2 * lasts, Repair::SlowApply(machine));
            }
            Fault::Pause => {
                self.world.env.fault_counts.count(fault);
                let until = self.world.env.queue.now + lasts;
                self.world.slots[machine].paused_until = until;
                // The process then reads all messages that have arrived at once.
                let process_id = self.world.env.process_on(machine);
                self.world.env.queue.at(until, Event::Member(process_id, MemberEvent::ProcessResumed));
            }
            Fault::ClockJump => {
                self.world.env.fault_counts.count(fault);
                let ahead = self.world.env.random.below(10 * SECOND);
                let now = self.world.env.queue.now;
                if let Some(member) = self.world.slots[machine].member() {
                    member.clock.set(member.clock.get().jump(ahead));
                    self.world.env.checks.jumps.push((now, ahead));
                }
            }
            Fault::FalseGone => {
                self.world.env.fault_counts.count(fault);
                let peer = up[self.world.env.random.below(up.len() as u64) as usize];
                if let Some(id) = self.world.slots[peer].identity.as_ref().map(|identity| identity.id) {
                    let event = MemberEvent::PeerClosed(raft::NodeId(id));
                    self.world.env.queue.after(1, Event::Member(self.world.env.process_on(machine), event));
                }
            }
            Fault::Transfer => {
                self.world.env.fault_counts.count(fault);
                let to = up[self.world.env.random.below(up.len() as u64) as usize];
                if let Some(id) = self.world.slots[to].identity.as_ref().map(|identity| identity.id) {
                    self.world
                        .run_as_admin(machine, async move |thread| leadership::start_transfer(thread, id));
                }
            }
            Fault::Compaction => {
                self.world.env.fault_counts.count(fault);
                let back =
                    if self.world.env.random.one_in(3) { 0 } else { self.world.env.random.below(40) as i64 };
                let mut revision = self.world.env.checks.revision() - back;
                // A watch may start at the compacted revision, also if a key was deleted there.
                if self.world.env.random.one_in(2) {
                    let before = self.world.env.checks.changes.range(..=revision).rev().take(20);
                    let mut deletions = before.filter(|(_, changes)| changes.iter().any(|one| one.tombstone));
                    revision = deletions.next().map_or(revision, |(at, _)| *at);
                }
                if self.world.env.random.one_in(3) {
                    // After a restart the key index shows which rows compaction has deleted.
                    let soon = SECOND + self.world.env.random.below(6 * SECOND);
                    self.repair_after(soon, Repair::Kill(machine));
                }
                let request = CompactionRequest { revision, ..CompactionRequest::default() };
                self.world.send_as_admin(machine, ClientRequest::Compact(request));
            }
            Fault::LostAnswer => {
                self.world.env.lost_answers = 100 + self.world.env.random.below(500);
                self.repair_after(lasts, Repair::LostAnswers);
            }
            Fault::AddMember => self.add_member(machine),
            Fault::RemoveMember => self.remove_member(machine),
            Fault::PromoteMember => self.promote_member(),
            Fault::ReplaceMember => {
                self.world.env.fault_counts.count(fault);
                self.remove_member(machine);
                self.add_member(machine);
            }
        }
    }

    fn repair_after(&mut self, lasts: Time, repair: Repair) {
        self.world.env.queue.after(lasts, Event::Repair(repair));
    }

    /// Ends a fault, or begins its next stage.
    pub(crate) fn repair(&mut self, repair: Repair) {
        if self.world.healed {
            return;
        }
        match repair {
            Repair::Links(links) => {
                for (from, to) in links {
                    self.world.env.network.link(from, to).repair();
                }
            }
            Repair::Cut(links, lasts) => {
                for (from, to) in &links {
                    self.world.env.network.link(*from, *to).cut = true;
                }
                self.world.burst_until = self.world.burst_until.max(self.world.env.queue.now + BURST);
                self.repair_after(lasts, Repair::Links(links));
            }
            Repair::SlowDisk(machine) => self.world.env.sync_delay[machine] = 0,
            Repair::SlowApply(machine) => self.world.env.apply_delay[machine] = 0,
            Repair::FullDisk(machine) => self.world.slots[machine].disk.set_failure(DiskFailure::None),
            Repair::LostAnswers => self.world.env.lost_answers = 0,
            Repair::Kill(machine) => {
                self.world.power_off(machine, false);
                self.world.env.queue.after(SECOND, Event::Start(machine));
            }
        }
    }

    /// Degrades links for a while: all, some, or those of one machine.
    fn degrade_links(&mut self, fault: Fault, machine: usize, lasts: Time) {
        let everywhere = self.world.env.random.one_in(3);
        let one_machine = !everywhere && self.world.env.random.one_in(2);
        // Outgoing links, incoming links, or both.
        let direction = self.world.env.random.below(3);
        let mut links = Vec::new();
        for from in 0..MACHINES {
            for to in 0..MACHINES {
                let of_machine = from == machine && direction != 0 || to == machine && direction != 1;
                let hit =
                    everywhere || if one_machine { of_machine } else { self.world.env.random.one_in(3) };
                if from == to || !hit {
                    continue;
                }
                let permille = 20 + self.world.env.random.below(400);
                let slow = self.world.env.random.below(SECOND);
                let link = self.world.env.network.link(from, to);
                match fault {
                    Fault::Loss => link.loss = permille,
                    Fault::Duplication => link.duplication = permille,
                    Fault::Delay => link.delay = if one_machine { 4 * slow } else { slow / 4 },
                    _ => link.jitter = 1 + if one_machine { 4 * slow } else { slow },
                }
                links.push((from, to));
            }
        }
        self.repair_after(lasts, Repair::Links(links));
    }

    /// Splits the machines in two, or cuts links in one direction; or cuts one machine's outgoing links, and
    /// delays what it receives.
    fn partition(&mut self, one_way: bool, machine: usize, lasts: Time) {
        let alone = self.world.env.random.one_in(3);
        if alone && !one_way && self.world.env.random.one_in(2) {
            return self.isolate_slowly(machine, lasts);
        }
        let sides: Vec<bool> = (0..MACHINES)
            .map(|at| if alone { at == machine } else { self.world.env.random.one_in(2) })
            .collect();
        let random_links = one_way && self.world.env.random.one_in(2);
        let delay = if self.world.env.random.one_in(2) { self.world.env.random.below(2 * SECOND) } else { 0 };
        let mut links = Vec::new();
        for from in 0..MACHINES {
            for to in 0..MACHINES {
                let cut = match (one_way, random_links) {
                    (false, _) => sides[from] != sides[to],
                    (true, true) => self.world.env.random.one_in(3),
                    (true, false) => from == machine,
                };
                if from != to && cut {
                    self.world.env.network.link(from, to).cut = true;
                    links.push((from, to));
                } else if from != to && one_way && !random_links && to == machine && delay > 0 {
                    self.world.env.network.link(from, to).delay = delay;
                    links.push((from, to));
                }
            }
        }
        self.repair_after(lasts, Repair::Links(links));
    }

    /// Delays the messages of a machine in both directions, then cuts its links. While delayed messages still
    /// arrive, the others elect a leader, and some clients read at this machine.
    fn isolate_slowly(&mut self, machine: usize, lasts: Time) {
        let outgoing = self.world.env.random.below(SECOND);
        let incoming = self.world.env.random.below(6 * SECOND);
        let mut links = Vec::new();
        for other in (0..MACHINES).filter(|other| *other != machine) {
            self.world.env.network.link(machine, other).jitter = 1 + outgoing;
            self.world.env.network.link(other, machine).jitter = 1 + incoming;
            links.extend([(machine, other), (other, machine)]);
        }
        let soon = SECOND / 2 + self.world.env.random.below(2 * SECOND);
        let elected = self.world.env.queue.now + soon + 2 * SECOND;
        self.world.readers_machine = Some((machine, elected..elected + 4 * SECOND));
        self.repair_after(soon, Repair::Cut(links, lasts));
    }

    /// A machine takes long to apply an entry, and is cut off meanwhile. The others write so much that they
    /// release the entries that it misses, so it gets a snapshot while older entries still wait to be
    /// applied.
    fn need_snapshot(&mut self, machine: usize) {
        self.world.env.apply_delay[machine] = 8 * SECOND + self.world.env.random.below(8 * SECOND);
        self.repair_after(3 * SECOND, Repair::SlowApply(machine));
        let others = (0..MACHINES).filter(|other| *other != machine);
        let links = others.flat_map(|other| [(machine, other), (other, machine)]).collect();
        let soon = SECOND / 2 + self.world.env.random.below(SECOND);
        let lasts = 3 * SECOND + self.world.env.random.below(3 * SECOND);
        self.world.burst_until = self.world.env.queue.now + soon + lasts;
        self.shorten_logs();
        self.repair_after(soon, Repair::Cut(links, lasts));
    }

    // ---- changes of the members -------------------------------------------------------------

    fn add_member(&mut self, at: usize) {
        let conf = self.world.env.checks.conf_at(self.world.env.checks.last());
        let size = conf.voters.len() + conf.learners.len();
        let learner = self.world.env.random.one_in(2);
        let machine = self.world.unused_machine;
        if machine == MACHINES || size >= 7 {
            return;
        }
        let runs = |id: &&raft::NodeId| {
            self.world.env.machines.get(&id.0).is_some_and(|at| self.world.slots[*at].process.is_some())
        };
        if !learner
            && conf.voters.len() > 1
            && conf.voters.iter().filter(runs).count() <= conf.voters.len().div_ceil(2)
        {
            return;
        }
        self.world.env.fault_counts.count(Fault::AddMember);
        self.world.unused_machine += 1;
        self.world.run_as_admin(at, async move |thread| {
            drop(membership::add(thread, &[peer_url(machine)], learner).await)
        });
    }

    /// Starts the machine of a member that the cluster has added. A hurried operator promotes it at once, if
    /// it is a learner.
    pub(crate) fn start_added_member(&mut self, id: u64, machine: usize) {
        if self.world.slots[machine].identity.is_none() {
            self.world.slots[machine].identity =
                Some(Identity { id, cluster_id: CLUSTER, founders: Vec::new(), name: None });
            self.world.env.machines.insert(id, machine);
            self.world.env.queue.after(self.world.env.plan.tick, Event::Start(machine));
            self.promote_member();
        }
    }

    fn remove_member(&mut self, at: usize) {
        let conf = self.world.env.checks.conf_at(self.world.env.checks.last());
        let all: Vec<u64> = conf.voters.iter().chain(&conf.learners).map(|id| id.0).collect();
        let id = all[self.world.env.random.below(all.len() as u64) as usize];
        // `--strict-reconfig-check` demands that a quorum of the remaining voters runs.
        let left: Vec<u64> = conf.voters.iter().map(|voter| voter.0).filter(|voter| *voter != id).collect();
        let runs = |id: &&u64| {
            self.world.env.machines.get(id).is_some_and(|at| self.world.slots[*at].process.is_some())
        };
        if left.is_empty() || left.iter().filter(runs).count() <= left.len() / 2 {
            return;
        }
        self.world.env.fault_counts.count(Fault::RemoveMember);
        self.world.run_as_admin(at, async move |thread| drop(membership::remove(thread, id).await));
    }

    pub(crate) fn promote_member(&mut self) {
        let conf = self.world.env.checks.conf_at(self.world.env.checks.last());
        let Some(learner) = conf.learners.first().map(|id| id.0) else { return };
        // Any member forwards the request to the leader.
        let up = self.world.up();
        if let Some(&machine) = up.get(self.world.env.random.below(up.len().max(1) as u64) as usize) {
            self.world.env.fault_counts.count(Fault::PromoteMember);
            self.world.run_as_admin(machine, async move |thread| {
                drop(membership::promote(thread, learner, None).await)
            });
        }
    }

    // ---- the end of faults ------------------------------------------------------------------

    /// Cuts off one member after all faults have ended, while the others write much. It returns when nobody
    /// writes any more. Returns false if the others would have no quorum.
    pub(crate) fn isolate_one_member(&mut self) -> bool {
        let conf = self.world.env.checks.conf_at(self.world.env.checks.last());
        let runs = |id: &&raft::NodeId| {
            self.world.env.machines.get(&id.0).is_some_and(|at| self.world.slots[*at].process.is_some())
        };
        let running: Vec<u64> = conf.voters.iter().filter(runs).map(|id| id.0).collect();
        if running.len() < 2 || (running.len() - 1) * 2 <= conf.voters.len() {
            return false;
        }
        self.world.env.fault_counts.count(Fault::LateReturn);
        let id = running[self.world.env.random.below(running.len() as u64) as usize];
        let machine = self.world.env.machines[&id];
        for other in (0..MACHINES).filter(|other| *other != machine) {
            self.world.env.network.link(machine, other).cut = true;
            self.world.env.network.link(other, machine).cut = true;
        }
        self.world.burst_until = self.world.env.queue.now + LATE_RETURN;
        self.shorten_logs();
        true
    }

    /// Logs keep few entries from now on, so that a member that misses some needs a snapshot.
    fn shorten_logs(&mut self) {
        self.world.env.plan.flush_age = SECOND;
        self.world.env.plan.snapshot_count = self.world.env.plan.snapshot_count.min(10);
    }

    /// Ends all faults. A minority of the machines may stay off.
    pub(crate) fn end(&mut self) {
        self.world.healed = true;
        self.world.env.network.heal();
        self.world.env.lost_answers = 0;
        let changes = [Fault::AddMember, Fault::RemoveMember, Fault::PromoteMember, Fault::ReplaceMember];
        let may_change =
            self.world.joining.is_some() || changes.iter().any(|fault| self.world.env.plan.allows(*fault));
        if !may_change && self.world.env.random.one_in(2) {
            let mut minority = (self.world.env.plan.members - 1) / 2;
            while minority > 0 {
                minority -= 1;
                let machine = self.world.env.random.below(self.world.env.plan.members as u64) as usize;
                self.world.kept_off.insert(machine);
            }
        }
        for machine in 0..MACHINES {
            let slot = &mut self.world.slots[machine];
            slot.paused_until = 0;
            (self.world.env.sync_delay[machine], self.world.env.apply_delay[machine]) = (0, 0);
            slot.disk.set_failure(DiskFailure::None);
            if self.world.kept_off.contains(&machine) {
                self.world.power_off(machine, true);
            } else if self.world.slots[machine].identity.is_some() {
                let soon = self.world.env.random.below(SECOND);
                self.world.env.queue.after(soon, Event::Start(machine));
            }
        }
    }
}
