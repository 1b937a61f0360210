//! Events and the network.

mod faults;

use std::time::Duration;

use engine::Inbox;
use raft::{
    Body, ConfChangeV2, EntryKind, Message, NodeId, Proposal, Raft, ReadId, ReadOutcome, Ready, Refusal,
    RoleKind, SoftState,
};

use super::checker::Checker;
use super::fault_rates::{Fault, FaultCounts, FaultRates};
use super::member::{Member, Work};
use super::{ELECTION, TICK};
use crate::Random;
use crate::queue::Queue;

const MILLISECOND: u64 = 1_000;

/// A scheduled event. `at` is the index of a member.
enum Event {
    Tick { at: usize, incarnation: u64 },
    Arrive(Message),
    Synced { at: usize, incarnation: u64 },
    WorkDone { at: usize, incarnation: u64 },
    SnapshotSent { at: usize, incarnation: u64, to: NodeId, arrived: bool },
    LeaderGone { at: usize, incarnation: u64, leader: NodeId },
    Resume { at: usize, incarnation: u64, since: u64 },
    Start { at: usize },
    Flush { at: usize },
    Fault(Fault),
    LeaderLoss { at: usize, incarnation: u64 },
    Heal,
    Write,
    Read,
}

/// One link, in one direction.
#[derive(Clone, Copy, Default)]
struct Link {
    cut: bool,
    /// When the last message in order arrives.
    last: u64,
}

/// A cluster, its network and its clients.
pub struct World {
    /// Microseconds since the beginning.
    pub now: u64,
    random: Random,
    rates: FaultRates,
    members: Vec<Member>,
    event_queue: Queue<Event>,
    links: Vec<Link>,
    checker: Checker,
    fault_counts: FaultCounts,
    writes: u64,
    reads: u64,
    events: u64,
    trace: u64,
}

impl World {
    /// `voters` members that have bootstrapped a cluster, and `outsiders` that may join it.
    pub fn new(seed: u64, voters: usize, outsiders: usize, rates: FaultRates) -> World {
        let mut random = Random::new(seed);
        let limits_seed = random.next_u64();
        let count = voters + outsiders;
        let mut fault_counts = FaultCounts::default();
        let members = (0..count).map(|at| {
            let founders = if at < voters { voters as u64 } else { 0 };
            let mut tick = TICK;
            if rates.drift > 0 {
                tick = TICK - TICK * rates.drift / 1000 + random.below(2 * TICK * rates.drift / 1000 + 1);
                fault_counts.count(Fault::Drift);
            }
            Member::new(NodeId(at as u64 + 1), founders, limits_seed, tick)
        });
        let members: Vec<_> = members.collect();
        let mut world = World {
            now: 0,
            random,
            rates,
            members,
            event_queue: Queue::new(),
            links: vec![Link::default(); count * count],
            checker: Checker::new(voters as u64, outsiders == 0),
            fault_counts,
            writes: 0,
            reads: 0,
            events: 0,
            trace: seed,
        };
        for at in 0..count {
            world.start(at);
            let first = world.random.below(2 * world.rates.flush + 1);
            world.event_queue.at(first, Event::Flush { at });
        }
        world.faults().schedule_faults();
        world
    }

    /// Schedules the next event of a kind, unless its rate is zero.
    fn schedule_next(&mut self, mean: u64, event: Event) {
        if mean > 0 {
            let at = self.now + 1 + self.random.below(2 * mean);
            self.event_queue.at(at, event);
        }
    }

    /// Handles all events of the next `micros` microseconds.
    pub fn run(&mut self, micros: u64) {
        let end = self.now + micros;
        while let Some(event) = self.event_queue.next(end) {
            self.now = self.event_queue.now;
            self.handle(event);
        }
        self.now = end;
    }

    fn handle(&mut self, event: Event) {
        self.events += 1;
        match event {
            Event::Tick { at, incarnation } if self.is_current(at, incarnation) => {
                let member = &self.members[at];
                if member.paused_until > self.now {
                    // Missed ticks count as one, after the messages that wait.
                    return self.event_queue.at(member.paused_until + 1, Event::Tick { at, incarnation });
                }
                self.event_queue.at(self.now + member.tick, Event::Tick { at, incarnation });
                self.note(1, at as u64);
                self.tell(at, |inbox| inbox.tick(1, false));
            }
            Event::Arrive(message) => self.arrive(message),
            Event::Synced { at, incarnation } if self.is_current(at, incarnation) => {
                if self.waits_for_resume(at, || Event::Synced { at, incarnation }) {
                    return;
                }
                self.members[at].synced();
                self.note(2, at as u64);
                self.tell(at, |_| {});
                if self.members[at].begin_sync() {
                    self.sync(at);
                }
            }
            Event::WorkDone { at, incarnation } if self.is_current(at, incarnation) => {
                if self.waits_for_resume(at, || Event::WorkDone { at, incarnation }) {
                    return;
                }
                self.members[at].do_work();
                self.tell(at, |_| {});
                self.checker.check_machine(&mut self.members[at]);
                self.note(3, self.members[at].machine.digest);
                if !self.members[at].work.is_empty() {
                    self.work(at);
                }
            }
            Event::SnapshotSent { at, incarnation, to, arrived } if self.is_current(at, incarnation) => {
                self.call(at, move |raft| raft.report_snapshot(to, arrived));
            }
            Event::LeaderGone { at, incarnation, leader } if self.is_current(at, incarnation) => {
                self.call(at, move |raft| raft.leader_gone(leader));
            }
            Event::Resume { at, incarnation, since } if self.is_current(at, incarnation) => {
                self.members[at].resumed_at = self.now;
                // A member may notice the pause by its clock. Safety must not depend on that.
                if self.now - since >= ELECTION && self.random.one_in(2) {
                    self.tell(at, |inbox| inbox.tick(1, true));
                }
            }
            Event::Start { at } if self.members[at].node.is_none() => self.start(at),
            Event::Flush { at } => self.flush(at),
            Event::Fault(fault) => self.faults().inject_fault(fault),
            Event::LeaderLoss { at, incarnation } if self.is_current(at, incarnation) => {
                self.faults().leader_loss(at)
            }
            Event::Heal => self.heal_links(),
            Event::Write => {
                let at = self.random_member();
                let count = 1 + self.random.below(4);
                self.write(at, count);
                self.schedule_next(self.rates.write, Event::Write);
            }
            Event::Read => {
                let at = self.random_member();
                self.read(at);
                self.schedule_next(self.rates.read, Event::Read);
            }
            // The process has ended.
            _ => {}
        }
    }

    /// True if that process of the member still runs.
    fn is_current(&self, at: usize, incarnation: u64) -> bool {
        self.members[at].incarnation == incarnation && self.members[at].node.is_some()
    }

    /// Delays an event until the member resumes, if it is paused.
    fn waits_for_resume(&mut self, at: usize, event: impl FnOnce() -> Event) -> bool {
        let until = self.members[at].paused_until;
        let waits = until > self.now;
        if waits {
            self.event_queue.at(until, event());
        }
        waits
    }

    fn note(&mut self, what: u64, detail: u64) {
        let mixed = self.trace ^ self.now.rotate_left(32) ^ what.rotate_left(56) ^ detail;
        self.trace = mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    }

    fn random_member(&mut self) -> usize {
        self.random.below(self.members.len() as u64) as usize
    }

    fn chance(&mut self, one_in: u64) -> bool {
        one_in > 0 && self.random.one_in(one_in)
    }

    /// Calls a member's raft.
    pub fn call(&mut self, at: usize, call: impl FnOnce(&mut Raft) + Send + 'static) {
        self.tell(at, |inbox| inbox.call(call));
    }

    /// Adds to what a member's raft is told, and does what it wants then.
    pub fn tell(&mut self, at: usize, add: impl FnOnce(&Inbox)) {
        let now = Duration::from_micros(self.now);
        let member = &mut self.members[at];
        let Some(node) = &mut member.node else { return };
        add(&member.inbox);
        node.feed(member.inbox.take(), now);
        while let Some(ready) = self.members[at].node.as_mut().and_then(engine::Node::ready) {
            self.handle_ready(at, ready);
        }
    }

    fn handle_ready(&mut self, at: usize, ready: Ready) {
        let commit = self.members[at].raft().map(|raft| raft.hard_state().commit);
        self.checker.highest_commit = self.checker.highest_commit.max(commit.unwrap_or_default());
        if let Some(persist) = ready.persist
            && self.members[at].write(persist)
        {
            self.sync(at);
        }
        ready.messages.into_iter().for_each(|message| self.send(at, message));
        if let Some(snapshot) = ready.install {
            self.queue(at, Work::Install(snapshot));
        }
        if !ready.committed.is_empty() {
            self.checker.check_committed(&self.members, at, &ready.committed);
            self.queue(at, Work::Apply(ready.committed));
        }
        for read in ready.reads {
            match read {
                ReadOutcome::Ready { id, index } => self.checker.read_ready(self.members[at].id, id, index),
                ReadOutcome::Dropped { id } => self.checker.read_dropped(self.members[at].id, id),
            }
        }
        for read in ready.log_reads {
            self.fault_counts.count(Fault::LogRead);
            // The entries are read now or after queued tasks. The answer comes after them in either case.
            let work = match self.random.one_in(2) {
                true => {
                    let (after_term, entries) = self.members[at].disk.read(read);
                    Work::ProvideLog(read, after_term, entries)
                }
                false => Work::ReadLog(read),
            };
            self.queue(at, work);
        }
        for to in ready.snapshots_wanted {
            if self.chance(self.rates.no_snapshot) {
                self.report_snapshot(at, to, false);
            } else {
                self.queue(at, Work::Snapshot(to));
            }
        }
        // No simulated member breaks the protocol. A removed one may go on sending for a while.
        for (from, why) in ready.refused {
            let id = self.members[at].id;
            assert_eq!(why, Refusal::UnknownSender, "member {id} refused member {from}: {why}");
        }
        if let Some(soft_state) = ready.soft_state {
            self.follow(at, soft_state);
        }
    }

    fn follow(&mut self, at: usize, SoftState { leader, role, term }: SoftState) {
        self.note(4, term.0 ^ leader.map_or(0, |id| id.0).rotate_left(48));
        self.checker.check_role(&self.members[at], self.now, leader, role, term);
        if role == RoleKind::Leader && self.chance(self.rates.leader_loss) {
            let incarnation = self.members[at].incarnation;
            let when = self.now + self.random.below(10 * MILLISECOND);
            self.event_queue.at(when, Event::LeaderLoss { at, incarnation });
        }
    }

    /// Schedules the end of the sync that a disk has begun.
    fn sync(&mut self, at: usize) {
        let member = &self.members[at];
        let incarnation = member.incarnation;
        let slow = member.slow_disk_until > self.now;
        let most = if slow { 2000 * MILLISECOND } else { 3 * MILLISECOND };
        let took = 200 + self.random.below(most);
        self.event_queue.at(self.now + took, Event::Synced { at, incarnation });
    }

    fn queue(&mut self, at: usize, work: Work) {
        self.members[at].work.push_back(work);
        if self.members[at].work.len() == 1 {
            self.work(at);
        }
    }

    /// Schedules the end of the next task of the machine.
    fn work(&mut self, at: usize) {
        let member = &self.members[at];
        let incarnation = member.incarnation;
        let slow = member.slow_apply_until > self.now;
        let most = if slow { 2000 * MILLISECOND } else { MILLISECOND };
        let took = 20 + self.random.below(most);
        self.event_queue.at(self.now + took, Event::WorkDone { at, incarnation });
    }

    fn link(&mut self, from: usize, to: usize) -> &mut Link {
        let count = self.members.len();
        &mut self.links[from * count + to]
    }

    fn index_of(&self, id: NodeId) -> usize {
        id.0 as usize - 1
    }

    fn send(&mut self, at: usize, message: Message) {
        self.checker.check_message(&self.members[at], &message);
        let to = self.index_of(message.to);
        let is_snapshot = matches!(message.body, Body::Snapshot(_));
        let lost = self.chance(self.rates.lose);
        if lost {
            self.fault_counts.count(Fault::Loss);
        }
        let lost = lost || self.link(at, to).cut;
        if is_snapshot {
            self.fault_counts.count(Fault::Snapshot);
            self.report_snapshot(at, message.to, !lost);
        }
        if lost {
            return;
        }
        if self.chance(self.rates.double) {
            self.fault_counts.count(Fault::Duplicate);
            self.deliver(at, to, message.clone(), is_snapshot);
        }
        self.deliver(at, to, message, is_snapshot);
    }

    fn deliver(&mut self, from: usize, to: usize, message: Message, is_snapshot: bool) {
        let mut arrives = self.now + 100 + self.random.below(2 * MILLISECOND);
        if is_snapshot {
            // Snapshots have a connection of their own.
            arrives += self.random.below(1000 * MILLISECOND);
            return self.event_queue.at(arrives, Event::Arrive(message));
        }
        if self.chance(self.rates.delay) {
            self.fault_counts.count(Fault::Delay);
            arrives += self.random.below(1000 * MILLISECOND);
        }
        if self.chance(self.rates.reorder) {
            self.fault_counts.count(Fault::Reorder);
            arrives += self.random.below(100 * MILLISECOND);
        } else {
            let link = self.link(from, to);
            arrives = arrives.max(link.last);
            link.last = arrives;
        }
        self.event_queue.at(arrives, Event::Arrive(message));
    }

    /// Reports late, or never, whether a snapshot has arrived.
    fn report_snapshot(&mut self, at: usize, to: NodeId, arrived: bool) {
        if !arrived {
            self.fault_counts.count(Fault::SnapshotLost);
        }
        if !self.random.one_in(3) {
            let incarnation = self.members[at].incarnation;
            let when = self.now + self.random.below(1500 * MILLISECOND);
            self.event_queue.at(when, Event::SnapshotSent { at, incarnation, to, arrived });
        }
    }

    fn arrive(&mut self, message: Message) {
        let to = self.index_of(message.to);
        // The `from` of a transfer request is not its sender.
        let from = self.index_of(message.from);
        if self.link(from, to).cut && message.body != Body::TransferLeader {
            return;
        }
        let member = &self.members[to];
        if member.node.is_none() {
            return;
        }
        if member.paused_until > self.now {
            // The message waits in a socket's buffer until the member resumes.
            return self.event_queue.at(member.paused_until, Event::Arrive(message));
        }
        self.note(5, message.term.0 ^ (message.from.0 << 40) ^ (message.to.0 << 48));
        self.tell(to, |inbox| _ = inbox.receive(&mut vec![message]));
    }

    fn flush(&mut self, at: usize) {
        let release = self.random.one_in(3);
        if self.members[at].node.is_some() && self.members[at].flush(release) {
            self.fault_counts.count(Fault::Release);
        }
        self.schedule_next(self.rates.flush, Event::Flush { at });
    }

    /// Cuts just these links, each in one direction.
    pub fn cut(&mut self, links: &[(usize, usize)]) {
        self.heal_links();
        for (from, to) in links {
            self.link(*from, *to).cut = true;
        }
    }

    /// Heals all links.
    pub fn heal_links(&mut self) {
        self.links.iter_mut().for_each(|link| link.cut = false);
    }

    fn start(&mut self, at: usize) {
        let seed = self.random.next_u64();
        self.members[at].start(seed);
        let incarnation = self.members[at].incarnation;
        let tick = self.members[at].tick;
        self.members[at].resumed_at = self.now;
        let first = self.now + self.random.below(tick);
        self.event_queue.at(first, Event::Tick { at, incarnation });
        self.tell(at, |_| {});
    }

    /// Proposes a change of the members at one of them.
    pub(crate) fn propose_change(&mut self, at: usize, change: &ConfChangeV2) {
        let data = change.encode().into();
        let proposal = Proposal { id: 0, kind: EntryKind::ConfChangeV2, data, only_in: None };
        self.propose(at, vec![proposal]);
    }

    /// Proposes entries at a member. A quarter of the batches may enter the log in the current term only.
    pub fn write(&mut self, at: usize, count: u64) {
        let term = self.members[at].term();
        let bound = self.random.one_in(4);
        let proposals = (0..count).map(|_| {
            self.writes += 1;
            let data = self.writes.to_be_bytes().as_slice().into();
            if bound {
                self.checker.bind_to_term(self.writes, term);
            }
            Proposal { id: self.writes, kind: EntryKind::Normal, data, only_in: bound.then_some(term) }
        });
        let proposals = proposals.collect();
        self.propose(at, proposals);
    }

    fn propose(&mut self, at: usize, mut proposals: Vec<Proposal>) {
        self.tell(at, |inbox| assert_eq!(inbox.submit(&mut proposals, None), Ok(())));
    }

    /// Asks a member for a read index.
    pub fn read(&mut self, at: usize) {
        if self.members[at].node.is_some() {
            self.reads += 1;
            self.checker.read_begun(self.members[at].id, ReadId(self.reads));
            let id = ReadId(self.reads);
            self.tell(at, |inbox| assert_eq!(inbox.submit(&mut Vec::new(), Some(id)), Ok(())));
        }
    }

    /// The leader of the newest term, if all members of its configuration follow it.
    pub fn agreed_leader(&self) -> Option<usize> {
        let leads = self.members.iter().enumerate().filter(|(_, member)| member.leads());
        let (at, leader) = leads.max_by_key(|(_, member)| member.term())?;
        let conf_state = leader.raft()?.conf_state();
        let follows = |id: NodeId| {
            let other = &self.members[self.index_of(id)];
            other.raft().and_then(Raft::leader) == Some(leader.id)
        };
        conf_state.members().into_iter().all(follows).then_some(at)
    }

    /// The number of committed entries.
    pub fn committed(&self) -> u64 {
        self.checker.committed()
    }

    /// A member's term.
    pub fn term(&self, at: usize) -> u64 {
        self.members[at].term().0
    }

    /// The largest part of the log, in bytes, that any member has in memory.
    pub fn log_bytes(&self) -> usize {
        let rafts = self.members.iter().filter_map(Member::raft);
        rafts.map(|raft| raft.status().log_bytes).max().unwrap_or(0)
    }

    /// Every member's status, for the message of a failure.
    pub fn describe_members(&self) -> String {
        let rafts = self.members.iter().filter_map(Member::raft);
        rafts.map(|raft| format!("{:?}\n", raft.status())).collect()
    }

    /// Compares all logs, and looks for leaders of old terms.
    pub(crate) fn compare(&mut self) {
        self.checker.check_logs(&self.members);
        self.checker.check_stale_leaders(&self.members, self.now);
    }

    pub(crate) fn members(&self) -> &[Member] {
        &self.members
    }

    pub(crate) fn checker(&self) -> &Checker {
        &self.checker
    }

    pub(crate) fn fault_counts(&self) -> &FaultCounts {
        &self.fault_counts
    }

    pub(crate) fn events(&self) -> u64 {
        self.events
    }

    pub(crate) fn trace(&self) -> u64 {
        self.trace
    }
}
