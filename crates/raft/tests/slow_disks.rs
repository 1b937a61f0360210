//! Elections and transfers when a sync lasts longer than an election timeout.

use crate::support::Cluster;
use raft::{ConfState, NodeId, RoleKind, Term};

/// A cluster whose disks commit in groups: a sync covers the writes that were queued when it began.
struct Timed {
    cluster: Cluster,
    /// Ticks per sync, by member.
    delays: Vec<u64>,
    /// The sync in progress, by member: ticks left and number of writes.
    syncs: Vec<(u64, usize)>,
    running: Vec<u64>,
}

impl Timed {
    fn new(delays: &[u64], pre_vote: bool, seed: u64) -> Timed {
        let running: Vec<u64> = (1..=delays.len() as u64).collect();
        let conf_state = ConfState::of(running.iter().copied().map(NodeId));
        let mut cluster = Cluster::new(&conf_state, &[], |config| {
            config.pre_vote = pre_vote;
            config.seed += seed;
        });
        cluster.members.values_mut().for_each(|member| member.hold_disk = true);
        Timed { cluster, delays: delays.to_vec(), syncs: vec![(0, 0); delays.len()], running }
    }

    /// Member 1 leads, and the disks become slow only afterwards.
    fn led(delays: &[u64]) -> Timed {
        let mut timed = Timed::new(&vec![0; delays.len()], true, 0);
        timed.cluster.campaign(1);
        timed.run(8);
        assert_eq!(timed.leader(), Some(1));
        timed.delays = delays.to_vec();
        timed
    }

    fn tick(&mut self) {
        for id in self.running.clone() {
            self.cluster.tick(id, 1);
            self.cluster.deliver();
            let (left, writes) = &mut self.syncs[id as usize - 1];
            if *writes == 0 {
                *writes = self.cluster.members[&NodeId(id)].pending_writes();
                *left = self.delays[id as usize - 1];
            }
            *left = left.saturating_sub(1);
            if *left == 0 {
                (0..std::mem::take(writes)).for_each(|_| self.cluster.sync(id));
            }
            self.cluster.deliver();
        }
        self.cluster.trace.clear();
    }

    fn run(&mut self, ticks: u64) {
        (0..ticks).for_each(|_| self.tick());
    }

    /// Runs with a proposal at each tick.
    fn run_busy(&mut self, ticks: u64) {
        for _ in 0..ticks {
            if let Some(leader) = self.leader() {
                self.cluster.propose(leader, "x");
            }
            self.tick();
        }
    }

    fn stop(&mut self, id: u64) {
        self.cluster.crash(id);
        self.running.retain(|other| *other != id);
    }

    fn leader(&self) -> Option<u64> {
        self.running.iter().copied().find(|id| self.cluster.raft(*id).status().role == RoleKind::Leader)
    }

    fn term(&self) -> Term {
        self.running.iter().map(|id| self.cluster.raft(*id).hard_state().term).max().unwrap()
    }

    fn commits_within(&mut self, ticks: u64) -> bool {
        (0..ticks).any(|_| {
            self.tick();
            self.leader().is_some_and(|id| self.cluster.raft(id).hard_state().commit.0 > 0)
        })
    }
}

/// Zero stands for a member that is down.
const DISKS: [&[u64]; 9] = [
    &[25],
    &[11, 11],
    &[11, 11, 11],
    &[11, 11, 0],
    &[16, 11, 11],
    &[40, 40, 0],
    &[1, 40, 0],
    &[1, 1, 40, 0, 0],
    &[11, 16, 25, 40, 0],
];

#[test]
fn a_leader_is_elected_however_slow_the_disks_are() {
    for (delays, pre_vote) in DISKS.into_iter().flat_map(|delays| [(delays, true), (delays, false)]) {
        let slowest = delays.iter().copied().max().unwrap();
        // Without pre-votes, split votes and the backoff cost several rounds.
        let limit = if pre_vote { 60 + 10 * slowest } else { 60 * slowest };
        for seed in 0..10 {
            let mut timed = Timed::new(delays, pre_vote, seed);
            (1..).zip(delays).filter(|(_, delay)| **delay == 0).for_each(|(id, _)| timed.stop(id));
            assert!(timed.commits_within(limit), "{delays:?}, pre-vote {pre_vote}, seed {seed}");
            let elected = (timed.leader(), timed.term());
            timed.run(100);
            assert_eq!(
                (timed.leader(), timed.term()),
                elected,
                "{delays:?}, pre-vote {pre_vote}, seed {seed}"
            );
        }
    }
}

#[test]
fn a_partition_causes_no_backoff() {
    let mut timed = Timed::new(&[0, 0, 0], false, 0);
    (1..=3).for_each(|id| timed.cluster.isolate(id));
    timed.run(1000);
    timed.cluster.heal();
    assert!(timed.commits_within(60));
}

#[test]
fn a_leader_hands_over_only_to_a_faster_disk() {
    for (delays, stays) in
        [([16, 11, 11], true), ([11, 11, 11], true), ([16, 1, 1], false), ([999, 11, 11], false)]
    {
        let mut timed = Timed::led(&delays);
        timed.run_busy(10);
        for _ in 0..200 {
            timed.run_busy(1);
            timed.cluster.with(1, raft::Raft::hand_over);
        }
        assert_eq!(timed.leader().map(|leader| leader == 1), Some(stays), "{delays:?}");
        assert_eq!(timed.term(), Term(if stays { 1 } else { 2 }), "{delays:?}");
    }
}

#[test]
fn a_transfer_under_load_waits_for_slow_disks() {
    let mut timed = Timed::led(&[15, 15, 15]);
    timed.run_busy(100);
    timed.cluster.with(1, |raft| raft.transfer_leader(NodeId(3)));
    timed.run_busy(150);
    assert_eq!((timed.leader(), timed.term()), (Some(3), Term(2)));
}

#[test]
fn a_preferred_member_leads_only_while_its_disk_is_responsive() {
    let mut timed = Timed::led(&[0, 0, 15]);
    timed.run_busy(30);
    (1..=3).for_each(|id| timed.cluster.with(id, |raft| raft.prefer_leaders(&[NodeId(3)])));
    timed.run_busy(200);
    assert_eq!((timed.leader(), timed.term()), (Some(1), Term(1)));
    timed.delays[2] = 0;
    timed.run(80);
    assert_eq!((timed.leader(), timed.term()), (Some(3), Term(2)));
}

#[test]
fn a_preferred_member_leads_soon_after_a_long_absence() {
    let mut timed = Timed::led(&[0, 0, 0]);
    timed.cluster.isolate(3);
    (1..=3).for_each(|id| timed.cluster.with(id, |raft| raft.prefer_leaders(&[NodeId(3)])));
    timed.run_busy(500);
    timed.cluster.heal();
    timed.run(25);
    assert_eq!(timed.leader(), Some(3));
}

#[test]
fn members_that_prefer_each_other_back_off() {
    let mut timed = Timed::led(&[0, 0, 0]);
    timed.cluster.with(1, |raft| raft.prefer_leaders(&[NodeId(2)]));
    timed.cluster.with(2, |raft| raft.prefer_leaders(&[NodeId(1)]));
    timed.run(1500);
    let before = timed.term();
    timed.run(640);
    assert_eq!(timed.term().0 - before.0, 2, "one transfer each in 64 election timeouts");
}

#[test]
fn a_leader_that_declines_is_replaced_by_a_member_that_does_not() {
    let mut timed = Timed::led(&[0, 0, 0]);
    (1..=3).for_each(|id| timed.cluster.with(id, |raft| raft.decline_leadership(true)));
    timed.run(25);
    assert_eq!((timed.leader(), timed.term()), (Some(1), Term(1)), "no member is better");
    timed.cluster.with(3, |raft| raft.decline_leadership(false));
    timed.run(50);
    assert_eq!((timed.leader(), timed.term()), (Some(3), Term(2)));
    timed.stop(3);
    timed.run(100);
    assert!(timed.leader().is_some(), "a member that declines leads if no other one does");
}
