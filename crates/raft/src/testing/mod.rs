//! A simulator for your own program: for its disk, its state machine and the loop that carries out what
//! [`Raft::ready`] returns.
//!
//! It runs four members of your program in one thread, with a network that loses and delays messages, cuts
//! links, and isolates leaders that have entries which no other member has. Members crash and restart, and
//! one joins later. A run is determined by its seed.
//!
//! | what is checked | when |
//! |---|---|
//! | what a member has promised survives a crash: term, vote and log | after each write: the simulator starts your program a second time with a copy of its files |
//! | the state machine depends on the log alone | whenever two members, or two processes of one member, have applied the same entries |
//! | members go on working | at the end, when all run and all links work |
//!
//! A failure reports what was promised and what a restart finds. A missing sync is not found, since a crash
//! of your program does not lose what the operating system has accepted.
//!
//! ```
//! # use raft::{ConfChangeV2, Message, NodeId, Raft, Stored};
//! # use std::{error::Error, fs, io::Write as _, path::Path};
//! struct Counter {
//!     raft: Raft,
//!     log: fs::File,
//!     count: u64,
//! }
//!
//! impl raft::testing::Member for Counter {
//!     fn start(id: NodeId, founders: &[NodeId], directory: &Path) -> Result<Counter, Box<dyn Error>> {
//!         let path = directory.join("log");
//!         let (stored, _) = Stored::decode(&fs::read(&path).unwrap_or_default())?;
//!         let log = fs::File::options().create(true).append(true).open(path)?;
//!         Ok(Counter { raft: Raft::start(raft::Config::member(id), founders, stored)?, log, count: 0 })
//!     }
//!
//!     fn raft(&mut self) -> &mut Raft {
//!         &mut self.raft
//!     }
//!
//!     fn work(&mut self) -> Result<Vec<Message>, Box<dyn Error>> {
//!         let mut messages = Vec::new();
//!         while let Some(ready) = self.raft.ready() {
//!             messages.extend(ready.messages);
//!             if let Some(persist) = ready.persist {
//!                 self.log.write_all(&persist.encode())?;
//!                 self.log.sync_data()?;
//!                 self.raft.persisted(persist.id);
//!             }
//!             if let Some(snapshot) = ready.install {
//!                 self.count = String::from_utf8(snapshot.data.to_vec())?.parse()?;
//!                 self.raft.applied(snapshot.meta.index);
//!             }
//!             self.raft.apply(ready.committed, |_| self.count += 1);
//!             for to in ready.snapshots_wanted {
//!                 self.raft.provide_snapshot(to, self.raft.snapshot(self.count.to_string()));
//!             }
//!         }
//!         Ok(messages)
//!     }
//!
//!     fn state(&self) -> String {
//!         self.count.to_string()
//!     }
//! }
//!
//! raft::testing::check::<Counter>(0..1);
//! ```

mod witness;

use crate::membership::{Change, ConfChangeV2};
use crate::message::{Body, Message};
use crate::raft::Raft;
use crate::ready::Proposal;
use crate::rng::Rng;
use crate::types::{Index, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, fs, io};
use witness::CrashImage;
pub(crate) use witness::Witness;

/// The initial members. One more joins.
const INITIAL_MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const JOINER: NodeId = NodeId(4);

/// The ticks with faults, and then the ticks without faults in which all members must reach the same state.
const TICKS: u64 = 300;
const CALM_TICKS: u64 = 120;

/// One member of the program that is tested.
pub trait Member: Sized {
    /// Starts member `id`, for the first time or again, with what is in `directory`, which exists.
    /// `initial_members` are for [`Raft::start`].
    ///
    /// # Errors
    /// If the member does not start. That fails the test, since only the program itself has written to the
    /// directory.
    fn start(id: NodeId, initial_members: &[NodeId], directory: &Path) -> Result<Self, Box<dyn Error>>;

    /// The member's Raft. The simulator calls `tick`, `step` and `propose`.
    fn raft(&mut self) -> &mut Raft;

    /// Carries out all that [`Raft::ready`] returns, until it returns nothing, and returns the messages for
    /// other members in the order in which they came.
    ///
    /// # Errors
    /// As [`Member::start`].
    fn work(&mut self) -> Result<Vec<Message>, Box<dyn Error>>;

    /// The state of the state machine. Members that have applied the same entries must return the same text.
    fn state(&self) -> String;

    /// A command for the state machine. `number` is different in each call.
    fn command(number: u64) -> Vec<u8> {
        number.to_string().into_bytes()
    }
}

/// Runs the program with each of these seeds.
///
/// # Panics
/// At the first check that fails.
pub fn check<M: Member>(seeds: Range<u64>) {
    for seed in seeds {
        if let Err(broken) = run::<M>(seed) {
            panic!("{broken}");
        }
    }
}

/// Runs the program once.
///
/// # Errors
/// One of the checks in the module's table has failed.
pub fn run<M: Member>(seed: u64) -> Result<(), Broken> {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let name = format!("raft-testing-{}-{}", std::process::id(), RUNS.fetch_add(1, Ordering::Relaxed));
    let directory = std::env::temp_dir().join(name);
    let mut world = World::<M>::new(seed, directory);
    let result = world.run();
    // A leftover temporary directory is harmless.
    let _ = fs::remove_dir_all(&world.directory);
    result.map_err(|what| Broken { seed, tick: world.now, what })
}

/// A check that the program has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken {
    /// The seed that reproduces the failure.
    pub seed: u64,
    /// The time at which the failure was found, in ticks.
    pub tick: u64,
    /// What was expected, and what was found instead.
    pub what: String,
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}, tick {}: {}", self.seed, self.tick, self.what)
    }
}

impl Error for Broken {}

struct Node<M> {
    /// `None` while the member is down.
    member: Option<M>,
    restart_at: u64,
}

struct World<M> {
    rng: Rng,
    directory: PathBuf,
    nodes: BTreeMap<NodeId, Node<M>>,
    /// Messages, each with the tick at which it arrives.
    network: Vec<(u64, Message)>,
    /// Links that lose everything, until a tick.
    cut: BTreeMap<(NodeId, NodeId), u64>,
    /// The first state seen at each index, and who had it.
    states: BTreeMap<Index, (NodeId, String)>,
    now: u64,
    commands: u64,
}

impl<M: Member> World<M> {
    fn new(seed: u64, directory: PathBuf) -> World<M> {
        World {
            rng: Rng::new(seed),
            directory,
            nodes: BTreeMap::new(),
            network: Vec::new(),
            cut: BTreeMap::new(),
            states: BTreeMap::new(),
            now: 0,
            commands: 0,
        }
    }

    fn run(&mut self) -> Result<(), String> {
        for id in INITIAL_MEMBERS {
            self.start(id)?;
        }
        while self.now < TICKS {
            self.now += 1;
            self.inject_faults()?;
            self.tick()?;
        }
        self.cut.clear();
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            if self.nodes[&id].member.is_none() {
                self.start(id)?;
            }
        }
        let end = self.now + CALM_TICKS;
        while self.now < end {
            self.now += 1;
            // The last quarter has no proposals, so that all members can catch up.
            if self.now + CALM_TICKS / 4 < end && self.one_in(4) {
                self.propose();
            }
            self.tick()?;
        }
        self.check_the_end()
    }

    fn one_in(&mut self, chances: u64) -> bool {
        self.rng.below(chances) == 0
    }

    fn home(&self, id: NodeId) -> PathBuf {
        self.directory.join(id.to_string())
    }

    /// Starts a member with its files.
    fn start(&mut self, id: NodeId) -> Result<(), String> {
        let home = self.home(id);
        fs::create_dir_all(&home).map_err(|error| format!("{}: {error}", home.display()))?;
        let mut member = M::start(id, &INITIAL_MEMBERS, &home)
            .map_err(|error| format!("member {id} does not start: {error}"))?;
        let seed = self.rng.next();
        let catch_up = 1 + self.rng.below(20);
        member.raft().simulate(seed, catch_up, Witness::new(home));
        self.nodes.insert(id, Node { member: Some(member), restart_at: 0 });
        self.work(id, false)
    }

    fn leader(&mut self) -> Option<NodeId> {
        let mut running = self.nodes.iter_mut().filter_map(|(id, node)| Some((*id, node.member.as_mut()?)));
        running.find_map(|(id, member)| (member.raft().leader() == Some(id)).then_some(id))
    }

    fn any_member(&mut self) -> NodeId {
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        ids[self.rng.below(ids.len() as u64) as usize]
    }

    fn inject_faults(&mut self) -> Result<(), String> {
        if self.one_in(3) {
            self.propose();
        }
        if self.one_in(25) {
            // Isolates one member, preferably the leader, and sends it proposals. An isolated leader appends
            // entries that the next leader must replace.
            let alone = if self.one_in(3) { None } else { self.leader() };
            let alone = alone.unwrap_or_else(|| self.any_member());
            let until = self.now + 5 + self.rng.below(80);
            for other in INITIAL_MEMBERS.into_iter().chain([JOINER]).filter(|other| *other != alone) {
                self.cut.insert((alone, other), until);
                self.cut.insert((other, alone), until);
            }
            let late = self.rng.below(6);
            for _ in 0..late {
                self.propose_to(alone);
            }
        }
        if self.one_in(30) {
            let id = self.any_member();
            self.work(id, true)?;
        }
        if self.now == TICKS / 4 {
            self.start(JOINER)?;
        }
        if self.now > TICKS / 4 && self.one_in(20) {
            self.add_joiner();
        }
        Ok(())
    }

    /// Proposes the next step of the member that joins: it becomes a learner, and then a voter.
    fn add_joiner(&mut self) {
        let Some(leader) = self.leader() else { return };
        let Some(member) = self.nodes.get_mut(&leader).and_then(|node| node.member.as_mut()) else { return };
        let members = member.raft().conf_state();
        if !members.is_voter(JOINER) {
            let learns = members.is_learner(JOINER);
            let change = if learns { Change::add_voter(JOINER) } else { Change::add_learner(JOINER) };
            member.raft().propose(vec![Proposal::change(0, ConfChangeV2::from(change))]);
        }
    }

    fn propose(&mut self) {
        let to = self.any_member();
        self.propose_to(to);
    }

    fn propose_to(&mut self, id: NodeId) {
        self.commands += 1;
        if let Some(member) = self.nodes.get_mut(&id).and_then(|node| node.member.as_mut()) {
            member.raft().propose(vec![Proposal::command(self.commands, M::command(self.commands))]);
        }
    }

    /// Time passes for all members, and messages arrive.
    fn tick(&mut self) -> Result<(), String> {
        let now = self.now;
        self.cut.retain(|_, until| *until > now);
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            match self.nodes.get_mut(&id).map(|node| (node.restart_at, &mut node.member)) {
                Some((_, Some(member))) => {
                    member.raft().tick();
                    self.work(id, false)?;
                }
                Some((restart_at, None)) if restart_at <= now => self.start(id)?,
                _ => {}
            }
        }
        // Responses may arrive in the same tick, for a limited number of exchanges.
        for _ in 0..10 {
            let (arriving, later): (Vec<_>, Vec<_>) =
                std::mem::take(&mut self.network).into_iter().partition(|(at, _)| *at <= now);
            self.network = later;
            let mut receivers = BTreeSet::new();
            for (_, message) in arriving {
                let to = message.to;
                if self.cut.contains_key(&(message.from, to)) {
                    continue;
                }
                if let Some(member) = self.nodes.get_mut(&to).and_then(|node| node.member.as_mut()) {
                    member.raft().step(message);
                    receivers.insert(to);
                }
            }
            if receivers.is_empty() {
                break;
            }
            for id in receivers {
                self.work(id, false)?;
            }
        }
        Ok(())
    }

    /// Lets a member do its work, and checks it. With `crash`, the member stops midway, after one of its
    /// writes.
    fn work(&mut self, id: NodeId, crash: bool) -> Result<(), String> {
        let Some(mut member) = self.nodes.get_mut(&id).and_then(|node| node.member.take()) else {
            return Ok(());
        };
        let mut messages = member.work().map_err(|error| format!("member {id} stops: {error}"))?;
        // One copy of the member's files for each write that it has reported as durable.
        let mut images = member.raft().images();
        for image in &images {
            self.check_restart(id, image)?;
        }
        self.check_state(id, &mut member)?;
        if crash {
            drop(member);
            // The crash happens right after a random one of these writes: later messages and file changes are
            // undone.
            if !images.is_empty() {
                let last = images.swap_remove(self.rng.below(images.len() as u64) as usize);
                // `sent` is the number of messages that the member had produced by that write.
                messages.truncate(last.sent);
                last.files.write(&self.home(id)).map_err(|error| error.to_string())?;
            }
            let restart_at = self.now + self.rng.below(60);
            self.nodes.insert(id, Node { member: None, restart_at });
        } else {
            self.nodes.insert(id, Node { member: Some(member), restart_at: 0 });
        }
        for message in messages {
            self.send(message);
        }
        Ok(())
    }

    fn send(&mut self, message: Message) {
        let calm = self.now >= TICKS;
        if !calm && self.one_in(30) {
            return;
        }
        let delay = if !calm && self.one_in(10) { self.rng.below(15) } else { 0 };
        // A real host reports whether a snapshot has arrived. Here it is always reported as arrived, and may
        // then be lost like any message.
        if let Body::Snapshot(_) = message.body {
            let to = message.to;
            if let Some(sender) = self.nodes.get_mut(&message.from).and_then(|node| node.member.as_mut()) {
                sender.raft().report_snapshot(to, true);
            }
        }
        self.network.push((self.now + delay, message));
    }

    /// Starts the program a second time, with the files that it had when it reported a write as durable.
    fn check_restart(&self, id: NodeId, image: &CrashImage) -> Result<(), String> {
        let home = self.directory.join("restart");
        image.files.write(&home).map_err(|error: io::Error| error.to_string())?;
        let broken = match M::start(id, &INITIAL_MEMBERS, &home) {
            Ok(mut restarted) => image.promise.broken(restarted.raft()),
            Err(error) => Some(format!("a restart fails: {error}")),
        };
        let write = image.promise.write();
        broken.map_or(Ok(()), |what| {
            Err(format!("member {id} said that write {write} was durable, but {what}"))
        })
    }

    /// Compares the state with that of other members, and of earlier processes of this one, at the same
    /// index.
    fn check_state(&mut self, id: NodeId, member: &mut M) -> Result<(), String> {
        let applied = member.raft().status().applied;
        let state = member.state();
        let (first, expected) = self.states.entry(applied).or_insert_with(|| (id, state.clone()));
        if *expected == state {
            return Ok(());
        }
        let whose = if *first == id { "it had before".to_owned() } else { format!("member {first} had") };
        Err(format!(
            "members that apply the same entries must come to the same state, but after entry {applied} member {id} has \
             {state:?} where {whose} {expected:?}"
        ))
    }

    fn check_the_end(&mut self) -> Result<(), String> {
        let Some(leader) = self.leader() else {
            return Err(format!(
                "all members run and all links work, but nobody leads after {CALM_TICKS} ticks: are `persisted` and \
                 `applied` called, and does `work` return all messages?"
            ));
        };
        let mut applied = BTreeMap::new();
        for (id, node) in &mut self.nodes {
            let Some(member) = &mut node.member else { continue };
            if member.raft().conf_state().contains(*id) {
                applied.insert(*id, member.raft().status().applied);
            }
        }
        let behind = applied.iter().find(|(_, index)| **index != applied[&leader]);
        behind.map_or(Ok(()), |(id, index)| {
            let expected = applied[&leader];
            Err(format!(
                "all members run and all links work, but member {id} has applied entry {index}, and the leader {expected}"
            ))
        })
    }
}

impl Raft {
    /// Prepares this member for the simulator. Its random numbers derive from `seed`. It keeps only
    /// `catch_up_entries` applied entries in memory, so that lagging members need snapshots. `witness` copies
    /// its files whenever it reports a write as durable.
    fn simulate(&mut self, seed: u64, catch_up_entries: u64, witness: Witness) {
        self.state.rng = Rng::new(seed);
        self.state.incarnation = self.state.rng.next();
        self.state.draw_election_timeout();
        self.state.log.keep_entries(catch_up_entries);
        self.state.witness = Some(Box::new(witness));
    }

    fn images(&mut self) -> Vec<CrashImage> {
        self.state.witness.as_mut().map(|witness| witness.take()).unwrap_or_default()
    }
}
