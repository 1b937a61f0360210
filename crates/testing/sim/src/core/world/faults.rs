//! Faults of links, members and the configuration.

use raft::{Change, ChangeKind, ConfChangeV2, NodeId, Raft, Transition};

use super::{Event, MILLISECOND, World};
use crate::core::fault_rates::{Fault, FaultRates};
use crate::core::member::Member;
use crate::core::{ELECTION, TICK};

/// Injects faults at their rates, and ends them.
pub(crate) struct FaultInjector<'a> {
    world: &'a mut World,
}

impl World {
    pub(crate) fn faults(&mut self) -> FaultInjector<'_> {
        FaultInjector { world: self }
    }
}

impl FaultInjector<'_> {
    pub(super) fn schedule_faults(&mut self) {
        for fault in Fault::ALL {
            self.world.schedule_next(self.world.rates.mean(*fault), Event::Fault(*fault));
        }
        self.world.schedule_next(self.world.rates.write, Event::Write);
        self.world.schedule_next(self.world.rates.read, Event::Read);
    }

    pub(super) fn inject_fault(&mut self, fault: Fault) {
        let mean = self.world.rates.mean(fault);
        if mean == 0 {
            // It was scheduled before faults ended.
            return;
        }
        self.world.note(6, fault as u64);
        let at = self.world.random_member();
        match fault {
            Fault::Partition => self.partition(),
            Fault::OneWay => self.cut_some_links(),
            Fault::Crash => self.crash(at),
            Fault::Pause => self.pause(at),
            Fault::SlowDisk => {
                self.world.members[at].slow_disk_until =
                    self.world.now + self.world.random.below(3 * ELECTION);
                self.world.fault_counts.count(fault);
            }
            Fault::SlowApply => {
                self.world.members[at].slow_apply_until =
                    self.world.now + self.world.random.below(3 * ELECTION);
                self.world.fault_counts.count(fault);
            }
            Fault::Transfer => {
                let to = NodeId(self.world.random_member() as u64 + 1);
                self.world.tell(at, |inbox| inbox.transfer(to));
                self.world.call(at, move |raft| raft.report_unreachable(to));
                self.world.fault_counts.count(fault);
            }
            Fault::Campaign => {
                self.world.call(at, Raft::campaign);
                self.world.fault_counts.count(fault);
            }
            Fault::Change => self.change(),
            Fault::Hint => {
                if let Some(leader) = self.world.members[at].raft().and_then(Raft::leader) {
                    self.world.call(at, move |raft| raft.leader_gone(leader));
                    self.world.fault_counts.count(fault);
                }
            }
            _ => unreachable!("{} have no event of their own", fault.name()),
        }
        self.world.schedule_next(mean, Event::Fault(fault));
    }

    /// Splits the members in two groups, or only ends the last partition.
    fn partition(&mut self) {
        self.world.heal_links();
        if self.world.random.one_in(3) {
            return;
        }
        let sides = self.world.random.next_u64();
        let count = self.world.members.len();
        let side = |at: usize| sides >> at & 1;
        for (from, to) in pairs(count) {
            self.world.link(from, to).cut = side(from) != side(to);
        }
        self.world.fault_counts.count(Fault::Partition);
    }

    fn cut_some_links(&mut self) {
        self.world.heal_links();
        if self.world.random.one_in(3) {
            return;
        }
        let harsh = 2 + self.world.random.below(4);
        for (from, to) in pairs(self.world.members.len()) {
            self.world.link(from, to).cut = self.world.random.one_in(harsh);
        }
        self.world.fault_counts.count(Fault::OneWay);
    }

    /// Ends a member for good.
    pub(crate) fn lose(&mut self, at: usize) {
        self.world.checker.crashed(self.world.members[at].id);
        self.world.members[at].crash(0);
    }

    /// Takes a member's power for a while. What its disk had not synced may be lost.
    pub(crate) fn crash(&mut self, at: usize) {
        let chance = self.world.random.next_u64();
        if self.world.members[at].node.is_none() {
            return;
        }
        self.world.fault_counts.count(Fault::Crash);
        let id = self.world.members[at].id;
        self.world.checker.crashed(id);
        let (torn, unsynced) = self.world.members[at].crash(chance);
        if torn {
            self.world.fault_counts.count(Fault::Torn);
        }
        if unsynced {
            self.world.fault_counts.count(Fault::Unsynced);
        }
        let down = self.world.random.below([MILLISECOND, 4 * ELECTION][chance as usize >> 1 & 1]);
        self.world.event_queue.at(self.world.now + down, Event::Start { at });
        // Its connections are closed, and some members notice.
        if self.world.random.one_in(2) {
            for other in 0..self.world.members.len() {
                let incarnation = self.world.members[other].incarnation;
                let when = self.world.now + self.world.random.below(MILLISECOND * 50);
                if other != at && !self.world.random.one_in(4) {
                    self.world.fault_counts.count(Fault::Hint);
                    self.world.event_queue.at(when, Event::LeaderGone { at: other, incarnation, leader: id });
                }
            }
        }
    }

    /// Cuts off or crashes a leader right after its election.
    pub(super) fn leader_loss(&mut self, at: usize) {
        self.world.fault_counts.count(Fault::LeaderLoss);
        if self.world.random.one_in(2) {
            return self.crash(at);
        }
        for other in (0..self.world.members.len()).filter(|other| *other != at) {
            self.world.link(at, other).cut = true;
            self.world.link(other, at).cut = true;
        }
        let until = self.world.now + self.world.random.below(4 * ELECTION);
        self.world.event_queue.at(until, Event::Heal);
    }

    fn pause(&mut self, at: usize) {
        let until = self.world.now + 1 + self.world.random.below(3 * ELECTION);
        let now = self.world.now;
        let member = &mut self.world.members[at];
        if member.node.is_some() && member.paused_until <= now {
            member.paused_until = until;
            self.world.fault_counts.count(Fault::Pause);
            let incarnation = member.incarnation;
            self.world.event_queue.at(until, Event::Resume { at, incarnation, since: now });
        }
    }

    fn change(&mut self) {
        let kinds = [ChangeKind::AddNode, ChangeKind::AddLearnerNode, ChangeKind::RemoveNode];
        let parts = 1 + self.world.random.below(3) / 2 * self.world.random.below(3);
        let changes = (0..parts).map(|_| Change {
            kind: kinds[self.world.random.below(3) as usize],
            node: NodeId(self.world.random.below(self.world.members.len() as u64) + 1),
        });
        let changes: Vec<_> = changes.collect();
        let ways = [Transition::Auto, Transition::Auto, Transition::JointImplicit, Transition::JointExplicit];
        let transition = ways[self.world.random.below(4) as usize];
        let leader = self.world.members.iter().position(Member::leads);
        let joint = |raft: &Raft| raft.conf_state().is_joint();
        let to = leader.unwrap_or(0);
        // A joint configuration that is not left automatically is left by the next change.
        let leave = self.world.members[to].raft().is_some_and(joint) && self.world.random.one_in(2);
        let change = match leave {
            true => ConfChangeV2::default(),
            false => ConfChangeV2 { transition, changes, ..ConfChangeV2::default() },
        };
        self.world.fault_counts.count(Fault::Change);
        self.world.propose_change(to, &change);
    }

    /// Ends all faults: every member runs, every link works, every clock is exact.
    pub(crate) fn end(&mut self) {
        self.world.rates = FaultRates { flush: 4 * ELECTION, ..FaultRates::default() };
        self.world.heal_links();
        for at in 0..self.world.members.len() {
            let member = &mut self.world.members[at];
            (member.slow_disk_until, member.slow_apply_until) = (0, 0);
            member.tick = TICK;
            if member.node.is_none() {
                self.world.start(at);
            }
        }
        // Paused members resume when their pause ends, and slow syncs are not shortened.
        let last = self.world.members.iter().map(|member| member.paused_until).max().unwrap_or(0);
        self.world.run(last.saturating_sub(self.world.now) + 2 * ELECTION);
        // A joint configuration that is not left automatically is left now.
        if let Some(at) = self.world.members.iter().position(Member::leads)
            && let Some(conf_state) = self.world.members[at].raft().map(|raft| raft.conf_state().clone())
            && conf_state.is_joint()
            && !conf_state.auto_leave
        {
            self.world.propose_change(at, &ConfChangeV2::default());
        }
    }
}

/// All links among so many members.
fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..count * count).map(move |n| (n / count, n % count)).filter(|(from, to)| from != to)
}
