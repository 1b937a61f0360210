//! Simulates planned promotions: [`replica::fence`] and [`Lineage`] as they ship, over one committed log.
//!
//! Two replicas and a copy of the first one's disk are promoted again and again, while an operator reverts
//! and clients write. Proposals are delayed, reordered and lost. A process can crash wherever it waits, and
//! keeps only its log and its claim.
//!
//! | invariant | planted bug that breaks it |
//! |---|---|
//! | at most one replica is promoted, and the old cluster accepts no write after that | |
//! | the promoted replica has every write that the old cluster has accepted | |
//! | so has every process that the [`Succession`] fits, however far behind it is | |
//! | after a successful revert, no promotion that began before it succeeds | `revert-needs-a-fence` |
//! | a cluster that has handed over has a replica that finishes the promotion from its disk | `claim-stored-late` |

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use apply::{ChangeFence, Lineage, Succession};
use clock::Clock as _;
use replica::fence::{self, Claim, FenceError, FenceHost};
use testkit::Random;

use super::executor::Executor;

const MEMBERS: [u64; 3] = [101, 102, 103];
/// The IDs of the processes: two replicas, a copy, and the member at which the operator reverts.
const IDS: [u64; 4] = [1, 2, 1, MEMBERS[0]];
const OPERATOR: usize = 3;
/// The time with faults. All proposals have arrived a second later.
const FAULTS: Duration = Duration::from_secs(2);

/// What a run has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Whether a replica was promoted.
    pub is_promoted: bool,
    /// Whether it finished the promotion after an interruption.
    pub is_resumed: bool,
    /// Fences that were lifted.
    pub reverts: u64,
    /// Crashes during a promotion or a revert.
    pub crashes: u64,
}

/// The replicated state after an entry.
#[derive(Clone, Default)]
struct State {
    lineage: Lineage,
    writes: u64,
}

struct World {
    executor: Executor,
    random: RefCell<Random>,
    log: RefCell<Vec<State>>,
    /// The number of the fence that the last successful revert has voided, plus one.
    voided: Cell<u64>,
    promoted: Cell<Option<usize>>,
    report: RefCell<Report>,
    failure: RefCell<Option<String>>,
}

/// What outlives a crash.
struct Process {
    world: Rc<World>,
    number: usize,
    applied: Cell<usize>,
    claim: Cell<Claim>,
}

/// Runs one seed.
///
/// # Errors
/// The first invariant that was broken.
pub fn run(seed: u64) -> Result<Report, String> {
    let first = State { lineage: Lineage { incarnation: 1, ..Lineage::default() }, writes: 0 };
    let world = Rc::new(World {
        executor: Executor::default(),
        random: RefCell::new(Random::new(seed)),
        log: RefCell::new(vec![first]),
        voided: Cell::new(0),
        promoted: Cell::new(None),
        report: RefCell::default(),
        failure: RefCell::default(),
    });
    let process = |number| {
        Rc::new(Process { world: Rc::clone(&world), number, applied: Cell::new(0), claim: Cell::new(None) })
    };
    let processes: Vec<Rc<Process>> = (0..IDS.len()).map(process).collect();
    processes.iter().for_each(|process| world.executor.spawn(Rc::clone(process).operate()));
    world.executor.spawn(Rc::clone(&world).write());
    world.executor.run_until(FAULTS + Duration::from_secs(1));
    world.executor.clear();

    for process in &processes {
        process.applied.set(world.log.borrow().len() - 1);
        process.resume();
    }
    let has_handed_over = world.last().lineage.successor().is_some();
    world.require(
        has_handed_over == world.promoted.get().is_some(),
        "the cluster has handed over to no replica",
    );
    world.failure.take().map_or(Ok(world.report.take()), Err)
}

impl World {
    fn require(&self, holds: bool, failure: &str) {
        if !holds {
            self.failure
                .borrow_mut()
                .get_or_insert_with(|| format!("at {:?}: {failure}", self.executor.now()));
        }
    }

    fn below(&self, bound: u64) -> u64 {
        self.random.borrow_mut().below(bound)
    }

    /// Waits for a random time below so many milliseconds.
    async fn pause(&self, most: u64) {
        self.executor.sleep(Duration::from_micros(1 + self.below(1_000 * most))).await;
    }

    fn last(&self) -> State {
        self.log.borrow().last().expect("the log has a first state").clone()
    }

    /// Commits an entry, and returns its index.
    fn commit(&self, apply: impl FnOnce(&mut State)) -> usize {
        let mut state = self.last();
        apply(&mut state);
        self.log.borrow_mut().push(state);
        self.log.borrow().len() - 1
    }

    async fn write(self: Rc<Self>) {
        loop {
            self.pause(40).await;
            self.commit(|state| {
                if state.lineage.fence.is_none() {
                    self.require(self.promoted.get().is_none(), "two sides accept writes");
                    state.writes += 1;
                }
            });
        }
    }
}

impl Process {
    fn state(&self) -> State {
        self.world.log.borrow()[self.applied.get()].clone()
    }

    /// Runs the command again and again. Each run may end in a crash.
    async fn operate(self: Rc<Self>) {
        let world = &self.world;
        while world.executor.now() < FAULTS && world.promoted.get() != Some(self.number) {
            world.pause(300).await;
            let behind = world.log.borrow().len() - self.applied.get();
            self.applied.set(self.applied.get() + world.below(behind as u64) as usize);
            let command = async {
                // Any refusal is allowed.
                let _ = if self.number == OPERATOR { self.revert().await } else { self.promote().await };
            };
            let crash = async {
                world.pause(150).await;
                world.report.borrow_mut().crashes += 1;
            };
            clock::race(command, crash).await;
            self.resume();
        }
    }

    /// The order of the steps in `server`.
    async fn promote(&self) -> Result<(), FenceError> {
        let number = self.applied_lineage().fence_number;
        self.catch_up().await?;
        if fence::own_fence(self, self.claim.get())?.is_none() {
            // The checks.
            self.world.pause(40).await;
            let voided = self.world.voided.get();
            fence::raise(self, number, MEMBERS.to_vec()).await?;
            self.world.require(self.applied_lineage().fence_number >= voided, "a reverted fence is raised");
        }
        let incarnation = fence::hand_over(self, self.claim.get()).await?;
        // The record on disk.
        self.world.pause(20).await;
        self.become_member(incarnation);
        Ok(())
    }

    async fn revert(&self) -> Result<(), FenceError> {
        let number = self.world.last().lineage.fence_number;
        let was_fenced = fence::revert(self, async { Ok(true) }).await?;
        self.world.voided.set(number + 1);
        self.world.report.borrow_mut().reverts += u64::from(was_fenced);
        Ok(())
    }

    /// Finishes a promotion that the cluster has granted.
    fn resume(&self) {
        let granted = fence::granted(&self.applied_lineage(), self.claim.get());
        if let Some(incarnation) = granted.filter(|_| self.world.promoted.get() != Some(self.number)) {
            self.world.report.borrow_mut().is_resumed = true;
            self.become_member(incarnation);
        }
    }

    fn become_member(&self, incarnation: u64) {
        let world = &self.world;
        let State { lineage, writes } = self.state();
        world.require(world.promoted.replace(Some(self.number)).is_none(), "two replicas are promoted");
        world.require(writes == world.last().writes, "the promoted replica lacks writes");
        world.require(lineage.fence_number >= world.voided.get(), "a reverted promotion succeeds");
        let predecessor = lineage.incarnation;
        let fence_number = lineage.fence_number;
        let member = apply::Member::default();
        let succession = Succession { predecessor, fence_number, incarnation, member, index: 0, term: 0 };
        let is_right = |state: &State| !succession.fits(&state.lineage) || state.writes == writes;
        world.require(
            world.log.borrow().iter().all(is_right),
            "the succession fits a state that lacks writes",
        );
        world.require(succession.fits(&lineage), "the succession does not fit the last state");
        world.report.borrow_mut().is_promoted = true;
    }
}

impl FenceHost for Process {
    fn identity(&self) -> (u64, String, Vec<String>) {
        (IDS[self.number], self.number.to_string(), Vec::new())
    }

    fn applied_lineage(&self) -> Lineage {
        self.state().lineage
    }

    async fn catch_up(&self) -> Result<(), FenceError> {
        let committed = self.world.log.borrow().len() - 1;
        self.world.pause(20).await;
        self.applied.set(self.applied.get().max(committed));
        Ok(())
    }

    async fn change_fence(&self, change: ChangeFence) -> Result<(), FenceError> {
        let world = Rc::clone(&self.world);
        let (sender, index) = tokio::sync::oneshot::channel();
        // A proposal outlives its process.
        self.world.executor.spawn(async move {
            world.pause(if world.below(5) == 0 { 500 } else { 20 }).await;
            if world.below(10) != 0 {
                let _ = sender.send(world.commit(|state| _ = state.lineage.change_fence(&change, &MEMBERS)));
            }
        });
        let index = index.await.map_err(|_| FenceError::Unknown("the proposal was lost".to_owned()))?;
        self.world.pause(20).await;
        self.applied.set(self.applied.get().max(index));
        Ok(())
    }

    async fn store_claim(&self, claim: Claim) -> io::Result<()> {
        self.world.pause(10).await;
        self.claim.set(claim);
        self.world.pause(10).await;
        Ok(())
    }

    fn draw_incarnation(&self) -> u64 {
        2 + self.world.below(1 << 60)
    }
}
