//! Simulates a tree of replicas: the crate `replica` as it ships, on a simulated clock and network.
//!
//! The cluster is a model: one committed log, which three members apply with delays. [`crate::cluster`]
//! simulates how that log comes about. Replicas list their parent first, and then any other process: members,
//! their own followers, and a member of another incarnation. They are killed, isolated, and lose their disks
//! for a while. Then all faults end.
//!
//! | invariant | planted bug that breaks it |
//! |---|---|
//! | a read sees all entries that were committed before it began | `replica-stale-read` |
//! | a replica has the cluster's entries, in order, and never goes back | `source-behind` |
//! | a replica that counts as current has all that was committed `--replica-max-lag` ago | |
//! | a write enters the log at most once, and not at all if it was reported as not sent | |
//! | a [`change_of_source`] without a fault loses no write | |
//! | a source keeps its log from before it takes a snapshot | |
//! | after the faults, all replicas are current and have the whole log | |
//! | a replica counts as abandoned once its members are [`restored`], and not for an outage | `abandoned-replica-serves` |
//! | over a [`slow_link`] that is faster than the writes, one snapshot is enough | `slow-source-left` |
//! | over a [`distance`], the link is kept full, a byte crosses it once, and writes keep their order | |

pub mod distance;
mod executor;
mod process;
pub mod promotion;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use clock::Clock as _;
use controllers::Latch;
use raft::{Entry, EntryKind, Index, Term};
use replica::wire::{Call, NextPiece, Position, Request, Response};
use replica::{Feed, Forwarded, LearnedPeers, Upstream};
use testkit::Random;
use tokio::sync::oneshot;

use self::distance::FarLink;
use self::executor::Executor;
use self::process::{Machine, Process};

/// The numbers of the machines: the members, a member of another incarnation, and then the replicas.
const MEMBERS: usize = 3;
const IMPOSTOR: usize = MEMBERS;
/// The followers of each replica in the tree.
const FAN_OUT: usize = 4;
const MAX_LAG: Duration = Duration::from_secs(5);
/// The time with faults, and the time in which all replicas must recover from them.
const FAULTS: Duration = Duration::from_secs(20);
const RECOVERY: Duration = Duration::from_secs(90);

/// What a run has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Linearizable reads at replicas that have succeeded.
    pub reads: u64,
    /// Writes through replicas that were committed.
    pub writes: u64,
    /// Snapshots that replicas have installed.
    pub snapshots: u64,
    /// Kills, isolations and stalled disks.
    pub faults: u64,
    /// The time from the end of the faults until all replicas were current.
    pub recovery: Duration,
}

struct World {
    executor: Executor,
    random: RefCell<Random>,
    machines: Vec<Machine>,
    processes: RefCell<Vec<Option<Rc<Process>>>>,
    /// The committed entries, each with the time of its commit.
    log: RefCell<Vec<(Duration, Entry)>>,
    /// The commands that are in the log, or were reported as not sent.
    settled: RefCell<BTreeSet<Bytes>>,
    report: RefCell<Report>,
    failure: RefCell<Option<String>>,
    /// The one link that all responses share, if it is slow. It is locked while it carries one.
    slow_link: Option<tokio::sync::Mutex<()>>,
    far_link: Option<Rc<FarLink>>,
    /// The incarnation of the members. That of the replicas is 1.
    incarnation: Cell<u64>,
}

/// Runs one seed with so many replicas.
///
/// # Errors
/// The first invariant that was broken.
pub fn run(seed: u64, replicas: usize) -> Result<Report, String> {
    let world = Rc::new(World::new(seed, replicas));
    world.commit(&Bytes::from_static(b"first"));
    (0..world.machines.len()).for_each(|number| world.start(number));
    world.executor.spawn(Rc::clone(&world).break_things());
    world.executor.spawn(Rc::clone(&world).serve_clients());
    world.executor.run_until(FAULTS);
    // The last faults last a while.
    let is_done = |process: &Option<Rc<Process>>| {
        let Some(process) = process else { return false };
        let is_current = |it: &Upstream| it.current_at() > Some(FAULTS) && it.abandonment().is_none();
        let is_current = process.upstream.as_ref().is_none_or(is_current);
        is_current && process.applied.get() == world.committed()
    };
    while !world.processes.borrow().iter().all(is_done) && world.failure.borrow().is_none() {
        world.executor.run_until(world.executor.now() + Duration::from_secs(1));
        world.require(world.executor.now() < FAULTS + RECOVERY, || {
            let late = world.processes.borrow().iter().position(|process| !is_done(process));
            format!("process {late:?} does not recover")
        });
    }
    world.executor.clear();
    world.processes.take();
    let report = Report { recovery: world.executor.now() - FAULTS, ..world.report.take() };
    world.failure.take().map_or(Ok(report), Err)
}

/// Runs a tree of replicas whose members are down for a while, and then return with another incarnation.
///
/// # Errors
/// The first invariant that was broken.
pub fn restored(seed: u64) -> Result<(), String> {
    let world = Rc::new(World::new(seed, 8));
    let replicas = IMPOSTOR + 1..world.machines.len();
    world.commit(&Bytes::from_static(b"first"));
    (0..MEMBERS).chain(replicas.clone()).for_each(|number| world.start(number));
    let abandoned_after = |seconds| {
        world.executor.run_until(world.executor.now() + Duration::from_secs(seconds));
        let processes = replicas.clone().filter_map(|number| world.process(number));
        processes.filter(|it| it.upstream.as_ref().and_then(Upstream::abandonment).is_some()).count()
    };
    let isolate = |is_cut| world.machines[..MEMBERS].iter().for_each(|it| it.is_isolated.set(is_cut));
    world.require(abandoned_after(5) == 0, || "a replica of a running cluster is abandoned".to_owned());
    isolate(true);
    world.require(abandoned_after(20) == 0, || "an outage abandons a replica".to_owned());
    world.incarnation.set(3);
    isolate(false);
    let becomes = |count| (0..RECOVERY.as_secs()).any(|_| abandoned_after(1) == count);
    world.require(becomes(replicas.len()), || "a replica serves the abandoned history".to_owned());
    world.incarnation.set(1);
    world.require(becomes(0), || "a replica stays abandoned".to_owned());
    world.executor.clear();
    world.processes.take();
    world.failure.take().map_or(Ok(()), Err)
}

/// Runs one replica under steady writes, which returns to its preferred source when that comes up. Nothing
/// fails, so each write must enter the log. Returns their number.
///
/// # Errors
/// The first invariant that was broken.
pub fn change_of_source(seed: u64) -> Result<u64, String> {
    let world = Rc::new(World::new(seed, 1));
    world.commit(&Bytes::from_static(b"first"));
    [1, 2, IMPOSTOR + 1].into_iter().for_each(|number| world.start(number));
    world.executor.run_until(Duration::from_secs(2));
    world.start(0);
    let process = world.process(IMPOSTOR + 1).ok_or("the replica does not run")?;
    let upstream = process.upstream.as_ref().ok_or("the replica has no source")?;
    let mut count = 0u64;
    while world.executor.now() < FAULTS {
        count += 1;
        process.spawn(async move |process| write(&process, Bytes::from(count.to_string())).await);
        world.executor.run_until(world.executor.now() + world.between(1_000, 20_000));
    }
    world.executor.run_until(FAULTS + MAX_LAG);
    world.require(upstream.source_url().as_deref() == Some("0"), || "it has not returned".to_owned());
    let writes = world.report.borrow().writes;
    world.require(writes == count, || format!("{writes} of {count} writes are confirmed and in the log"));
    world.executor.clear();
    world.processes.take();
    world.failure.take().map_or(Ok(writes), Err)
}

/// Runs one replica that needs a snapshot, behind a link that carries entries only a few times as fast as
/// clients write them. Its preferred source is down at first. Returns the time until it is current.
///
/// # Errors
/// The first invariant that was broken.
pub fn slow_link(seed: u64) -> Result<Duration, String> {
    let world = Rc::new(World { slow_link: Some(tokio::sync::Mutex::default()), ..World::new(seed, 1) });
    let replica = IMPOSTOR + 1;
    let mut written = 0;
    let mut write = || {
        written += 1;
        world.commit(&Bytes::from(format!("steady {written}")));
    };
    (0..100).for_each(|_| write());
    (1..MEMBERS).for_each(|number| world.start(number));
    world.executor.run_until(Duration::from_secs(1));
    // A new replica asks for a snapshot before it has a position.
    world.start(IMPOSTOR);
    let first = Request { call: Some(Call::Snapshot(NextPiece::default())), ..Request::default() };
    let source = world.process(IMPOSTOR).ok_or("the source does not run")?;
    source.spawn(async move |source| drop(replica::respond(&*source, first).await));
    world.start(replica);
    let process = world.process(replica).ok_or("the replica does not run")?;
    let upstream = process.upstream.as_ref().ok_or("the replica has no source")?;
    while !upstream.is_current(world.executor.now()) && world.failure.borrow().is_none() {
        write();
        world.executor.run_until(world.executor.now() + world.between(40_000, 120_000));
        if world.process(0).is_none() && upstream.source_url().is_some() {
            world.start(0);
        }
        world.require(world.report.borrow().snapshots <= 1, || "one snapshot is not enough".to_owned());
        world.require(world.executor.now() < RECOVERY, || "the replica does not catch up".to_owned());
    }
    world.require(world.report.borrow().snapshots == 1, || "no snapshot was needed".to_owned());
    world.executor.clear();
    world.processes.take();
    world.failure.take().map_or(Ok(world.executor.now()), Err)
}

impl World {
    fn new(seed: u64, replicas: usize) -> World {
        let mut random = Random::new(seed);
        let count = IMPOSTOR + 1 + replicas;
        let machine = |number: usize| {
            let sources = match number.checked_sub(IMPOSTOR + 1) {
                None => Vec::new(),
                Some(at) if at < MEMBERS => vec![at, random.below(count), (at + 1) % MEMBERS],
                Some(at) => {
                    vec![IMPOSTOR + 1 + (at - MEMBERS) / FAN_OUT, random.below(count), random.below(number)]
                }
            };
            Machine {
                sources,
                delay: Duration::from_millis([0, 0, 10, 40][random.below(4usize)]),
                last: Cell::new(1),
                begin: Cell::new(1),
                is_isolated: Cell::new(false),
                is_stalled: Cell::new(false),
            }
        };
        World {
            executor: Executor::default(),
            machines: (0..count).map(machine).collect(),
            random: RefCell::new(random),
            processes: RefCell::new(vec![None; count]),
            log: RefCell::default(),
            settled: RefCell::default(),
            report: RefCell::default(),
            failure: RefCell::default(),
            slow_link: None,
            far_link: None,
            incarnation: Cell::new(1),
        }
    }

    fn require(&self, holds: bool, what: impl FnOnce() -> String) {
        if !holds && self.failure.borrow().is_none() {
            self.failure.replace(Some(format!("at {:?}: {}", self.executor.now(), what())));
        }
    }

    fn below(&self, bound: usize) -> usize {
        self.random.borrow_mut().below(bound)
    }

    /// A random time between two numbers of microseconds.
    fn between(&self, least: u64, most: u64) -> Duration {
        Duration::from_micros(least + self.random.borrow_mut().below(most - least))
    }

    fn process(&self, number: usize) -> Option<Rc<Process>> {
        self.processes.borrow()[number].clone()
    }

    fn committed(&self) -> u64 {
        self.log.borrow().len() as u64
    }

    fn entry(&self, index: u64) -> Entry {
        self.log.borrow()[index as usize - 1].1.clone()
    }

    fn commit(&self, data: &Bytes) {
        let is_new = self.settled.borrow_mut().insert(data.clone());
        self.require(is_new, || {
            format!("{data:?} enters the log twice, or after it was reported as not sent")
        });
        let entry = Entry {
            term: Term(1),
            index: Index(self.committed() + 1),
            kind: EntryKind::Normal,
            data: data[..].into(),
        };
        self.log.borrow_mut().push((self.executor.now(), entry));
    }

    /// Waits while a message travels, and for ever if it is lost.
    async fn travel(&self, from: usize, to: usize) {
        let time = match &self.far_link {
            Some(link) => link.distance.round_trip * (500 + self.below(100) as u32) / 1_000,
            None => self.machines[from].delay.max(self.machines[to].delay) + self.between(100, 20_000),
        };
        self.executor.sleep(time).await;
        if self.machines[from].is_isolated.get() || self.machines[to].is_isolated.get() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits while a slow link carries a response.
    async fn carry(&self, response: &Response) {
        let Some(link) = &self.slow_link else { return };
        let _busy = link.lock().await;
        let entries = response.entries.len() as u32 + if response.piece.is_some() { 400 } else { 0 };
        self.executor.sleep(entries * Duration::from_millis(20)).await;
    }

    fn start(self: &Rc<Self>, number: usize) {
        let machine = &self.machines[number];
        let last = machine.last.get();
        let urls = machine.sources.iter().map(usize::to_string).collect();
        let process = Rc::new(Process {
            world: Rc::clone(self),
            number,
            feed: Feed::default(),
            upstream: (number > IMPOSTOR).then(|| {
                Upstream::new(urls, LearnedPeers::default(), MAX_LAG, Position::of(&self.entry(last)))
            }),
            applied: Cell::new(last),
            leader: Cell::new(0),
            killed: Latch::default(),
        });
        process.spawn(async |process| match &process.upstream {
            Some(upstream) => {
                process.feed.activate_at(process.applied.get());
                replica::run(&*process, upstream).await;
            }
            None => loop {
                process.sleep(process.world.between(1_000, 100_000)).await;
                if !process.machine().is_isolated.get() && !process.machine().is_stalled.get() {
                    process.store(process.world.committed());
                }
            },
        });
        self.processes.borrow_mut()[number] = Some(process);
    }

    /// Begins a fault about twice a second for every twenty machines. Half of them hit the top of the tree.
    async fn break_things(self: Rc<Self>) {
        let count = self.machines.len();
        while self.executor.now() < FAULTS {
            self.executor.sleep(self.between(0, 20_000_000 / count as u64)).await;
            let number = self.below(if self.below(2) == 0 { count } else { count.div_ceil(FAN_OUT) });
            let kind = self.below(3);
            let lasts = self.between(100_000, 8_000_000);
            let world = Rc::clone(&self);
            let lasts = lasts.min(FAULTS.saturating_sub(self.executor.now()));
            self.report.borrow_mut().faults += 1;
            self.executor.spawn(async move {
                let machine = &world.machines[number];
                if kind > 0 {
                    let fault = if kind == 1 { &machine.is_isolated } else { &machine.is_stalled };
                    fault.set(true);
                    world.executor.sleep(lasts).await;
                    return fault.set(false);
                }
                let Some(process) = world.processes.borrow_mut()[number].take() else { return };
                process.killed.set();
                world.executor.sleep(lasts).await;
                world.start(number);
            });
        }
    }

    /// Starts reads and writes at random replicas, and writes at the members. A large tree gets fewer
    /// entries.
    async fn serve_clients(self: Rc<Self>) {
        let replicas = self.machines.len() - IMPOSTOR - 1;
        let reads_per_write = 2 + replicas / 20;
        for count in 0u64.. {
            self.executor.sleep(self.between(0, 20_000)).await;
            if self.executor.now() >= FAULTS {
                return;
            }
            let Some(process) = self.process(IMPOSTOR + 1 + self.below(replicas)) else { continue };
            let data = Bytes::from(count.to_string());
            match self.below(2 * reads_per_write) {
                0 => self.commit(&data),
                1 => process.spawn(async move |process| write(&process, data).await),
                _ => process.spawn(async |process| read(&process).await),
            }
        }
    }
}

async fn read(process: &Process) {
    let (world, Some(upstream)) = (&process.world, &process.upstream) else { return };
    let number = process.number;
    let committed = world.committed();
    if upstream.is_current(process.now()) {
        let due = world.log.borrow().partition_point(|(time, _)| *time + MAX_LAG < process.now()) as u64;
        world.require(process.applied.get() >= due, || {
            format!("replica {number} counts as current without entry {due}")
        });
    }
    let Some(index) = upstream.read_index().await else { return };
    world.require(index >= committed, || {
        format!("a read at replica {number} gets index {index}, and {committed} was committed")
    });
    process.feed.wait_for(index).await;
    world.report.borrow_mut().reads += 1;
}

async fn write(process: &Process, data: Bytes) {
    let (world, Some(upstream)) = (&process.world, &process.upstream) else { return };
    let (sender, forwarded) = oneshot::channel();
    upstream.write(data.clone(), |result| _ = sender.send(result));
    match forwarded.await {
        Ok(Forwarded::NotSent | Forwarded::Busy) => {
            let is_new = world.settled.borrow_mut().insert(data.clone());
            world.require(is_new, || format!("{data:?} is in the log, and is reported as not sent"));
        }
        _ => world.report.borrow_mut().writes += u64::from(world.settled.borrow().contains(&data)),
    }
}
