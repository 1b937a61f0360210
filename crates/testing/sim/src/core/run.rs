//! The run of one seed.

use super::fault_rates::{FaultCounts, FaultRates};
use super::world::World;
use super::{ELECTION, TICK};
use crate::Random;

/// A run: its seed and sizes.
#[derive(Clone, Debug)]
pub struct Run {
    /// Decides everything.
    pub seed: u64,
    /// The number of members that bootstrap the cluster; the seed decides if there is none.
    pub members: Option<usize>,
    /// Seconds of faults; the seed decides if there is none.
    pub seconds: Option<u64>,
}

/// The result of a run, or the sums of several.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Simulated microseconds.
    pub micros: u64,
    /// Events.
    pub events: u64,
    /// Entries that were committed.
    pub committed: u64,
    /// Reads that were answered.
    pub reads: u64,
    /// Leaders that were elected.
    pub elections: u64,
    /// Faults.
    pub fault_counts: FaultCounts,
    /// A hash of everything that happened.
    pub trace: u64,
}

impl Report {
    /// Adds another report. The order of additions does not change the sum.
    pub fn add(&mut self, other: &Report) {
        self.micros += other.micros;
        self.events += other.events;
        self.committed += other.committed;
        self.reads += other.reads;
        self.elections += other.elections;
        self.fault_counts.add(&other.fault_counts);
        self.trace = self.trace.wrapping_add(other.trace);
    }
}

impl Run {
    /// The run of this seed.
    pub fn new(seed: u64) -> Run {
        Run { seed, members: None, seconds: None }
    }

    /// Runs the seed.
    ///
    /// # Panics
    /// If an invariant is broken.
    pub fn execute(&self) -> Report {
        let mut random = Random::new(self.seed ^ 0x005e_ed0f_11fe);
        let voters = self.members.unwrap_or([3, 3, 5, 5, 3, 1, 2, 4, 7][random.below(9) as usize]);
        // A lone member has no links that could be cut, so others join it.
        let outsiders = if voters == 1 || random.one_in(3) { 1 + random.below(3) as usize } else { 0 };
        let rates = FaultRates::random(&mut random, outsiders > 0);
        let seconds = self.seconds.unwrap_or(60 + random.below(200));
        let mut world = World::new(self.seed, voters, outsiders, rates);
        for _ in 0..seconds / 10 {
            world.run(10_000_000);
            world.compare();
        }
        world.faults().end();
        check_progress(&mut world);
        check_failed_transfer(&mut world);
        check_new_vote(self.seed);
        Report {
            micros: world.now,
            events: world.events(),
            committed: world.committed(),
            reads: world.checker().reads_answered,
            elections: world.checker().elections,
            fault_counts: world.fault_counts().clone(),
            trace: world.trace(),
        }
    }
}

/// Without faults, every member answers reads and applies new entries.
fn check_progress(world: &mut World) {
    let healed = world.now;
    while world.agreed_leader().is_none() {
        assert!(
            world.now < healed + 20 * ELECTION,
            "nobody leads, long after faults have ended:\n{}",
            world.describe_members()
        );
        world.run(TICK);
    }
    // Three of six writes are enough, since a transfer may still be under way.
    (0..world.members().len()).for_each(|at| world.read(at));
    let leaves = |conf_state: &raft::ConfState| !conf_state.is_joint() || !conf_state.auto_leave;
    let before = world.committed();
    for _ in 0..6 {
        if let Some(leader) = world.agreed_leader() {
            world.write(leader, 1);
        }
        world.run(ELECTION);
    }
    assert!(world.committed() >= before + 3, "nothing is committed any more:\n{}", world.describe_members());
    assert_eq!(world.checker().open_reads(), 0, "a read has no answer");
    // With the smallest window a follower gets one entry per round trip and read of the log.
    let deadline = world.now + 10 * ELECTION + world.committed() * TICK / 2;
    while let Some(lagging) = lagging(world) {
        assert!(world.now < deadline, "member {lagging} lags:\n{}", world.describe_members());
        world.run(TICK);
    }
    let left = world.members().iter().all(|member| !member.leads() || leaves(&member.machine.conf_state));
    assert!(left, "a joint configuration was not left:\n{}", world.describe_members());
    world.compare();
}

/// A learner gets its vote. As soon as the leader has applied that, and so its caller may know it, the leader
/// is lost for good and the others lose their power. Two voters of three are left, and must go on.
fn check_new_vote(seed: u64) {
    let mut world = World::new(seed, 2, 1, FaultRates::default());
    world.run(10 * ELECTION);
    let leader = world.agreed_leader().expect("two members and no faults");
    let change = |kind| raft::Change { kind, node: raft::NodeId(3) }.into();
    world.propose_change(leader, &change(raft::ChangeKind::AddLearnerNode));
    world.run(3 * ELECTION);
    world.propose_change(leader, &change(raft::ChangeKind::AddNode));
    while world.members()[leader].machine.conf_state.voters.len() < 3 {
        assert!(world.now < 20 * ELECTION, "the learner gets no vote:\n{}", world.describe_members());
        world.run(20);
    }
    world.faults().lose(leader);
    let others = [1 - leader, 2];
    others.iter().for_each(|at| world.faults().crash(*at));
    let before = world.committed();
    let deadline = world.now + 20 * ELECTION;
    while world.committed() < before + 3 {
        assert!(world.now < deadline, "the vote is forgotten:\n{}", world.describe_members());
        others.iter().for_each(|at| world.write(*at, 1));
        world.run(TICK);
    }
}

/// A leader gives up the transfer to an unreachable member, and accepts proposals again.
fn check_failed_transfer(world: &mut World) {
    let Some(leader) = world.agreed_leader() else { return };
    let voters = world.members()[leader].machine.conf_state.voters.clone();
    let others = voters.iter().map(|id| id.0 as usize - 1).find(|at| *at != leader);
    let Some(absent) = others.filter(|_| voters.len() >= 3) else { return };
    let all = 0..world.members().len();
    let cut: Vec<_> = all.filter(|at| *at != absent).flat_map(|at| [(at, absent), (absent, at)]).collect();
    world.cut(&cut);
    world.tell(leader, |inbox| inbox.transfer(raft::NodeId(absent as u64 + 1)));
    world.run(2 * ELECTION);
    let before = world.committed();
    for _ in 0..3 {
        world.write(leader, 1);
        world.run(ELECTION / 2);
    }
    assert!(
        world.committed() > before,
        "the transfer to an unreachable member is not given up:\n{}",
        world.describe_members()
    );
}

/// A member of the leader's configuration that has not applied what the leader has.
fn lagging(world: &World) -> Option<u64> {
    let leader = &world.members()[world.agreed_leader()?];
    let members = leader.machine.conf_state.members();
    let lags = |id: &raft::NodeId| {
        let other = &world.members()[id.0 as usize - 1].machine;
        (other.applied, other.digest) != (leader.machine.applied, leader.machine.digest)
    };
    members.into_iter().find(lags).map(|id| id.0)
}
