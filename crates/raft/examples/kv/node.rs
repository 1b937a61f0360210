//! Drives raft: one thread takes all inputs, and carries out what raft returns, in the order that `Ready`
//! documents.

use super::Options;
use super::disk::{Contents, Disk};
use super::machine::{Command, Machine};
use super::peers::Peers;
use raft::{
    Change, ChangeKind, ConfChange, ConfState, Config, Entry, EntryKind, HardState, Index, Message, NodeId,
    Proposal, Raft, ReadId, ReadOutcome, Restored, Snapshot, SnapshotMeta, Term, bootstrap,
};
use std::collections::BTreeMap;
use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher as _, Hasher as _};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// An election begins after ten to twenty ticks without a leader.
const TICK: Duration = Duration::from_millis(50);

/// Entries between two snapshots. A real store needs far more, since a snapshot costs as much as the state is
/// large.
const SNAPSHOT_EVERY: u64 = 100;

/// Inputs taken at once before raft runs.
const INPUTS: usize = 1000;

/// The inputs of a member.
pub enum Input {
    /// A message of another member, and that member's address.
    Receive(Message, Option<String>),
    /// A message was lost.
    Unreachable(NodeId),
    /// A snapshot was delivered, or lost.
    SnapshotSent(NodeId, bool),
    /// A client's request.
    Ask(Request, OutcomeSender),
}

pub enum Request {
    /// A key gets a value, or is deleted.
    Write {
        key: String,
        value: Option<String>,
    },
    Read {
        key: String,
    },
    Members,
    AddMember {
        id: u64,
        address: String,
    },
    RemoveMember {
        id: u64,
    },
    /// This member's own state, without a question to others.
    Status,
}

pub type OutcomeSender = oneshot::Sender<Outcome>;

pub enum Outcome {
    Done,
    Value(Option<String>),
    /// It certainly had no effect.
    NotDone(String),
}

pub struct Node {
    raft: Raft,
    disk: Disk,
    peers: Peers,
    machine: Machine,
    /// The last applied entry, and the configuration there.
    applied: (Index, Term),
    conf_state: ConfState,
    /// Clients that wait for a proposal to be applied.
    proposed: BTreeMap<u64, OutcomeSender>,
    /// Clients that wait for a read index, and then, in `readable`, until it is applied.
    asked: BTreeMap<u64, (Request, OutcomeSender)>,
    readable: Vec<(Index, Request, OutcomeSender)>,
    /// The last id of a proposal or a read. Ids begin at random, since those of an earlier process may still
    /// be under way.
    names: u64,
}

impl Node {
    /// A member with its state on disk. If it has none, it is one of the first members of a cluster, or joins
    /// one.
    pub fn start(options: &Options, peers: Peers) -> Result<Node, Box<dyn std::error::Error + Send + Sync>> {
        let disk = match Disk::open(&options.directory)? {
            Some(disk) => disk,
            None => Disk::create(&options.directory, first_contents(&options.founders))?,
        };
        let Contents { snapshot, hard_state, entries } = disk.contents.clone();
        let (meta, machine) = match snapshot {
            Some(Snapshot { meta, data }) => (meta, serde_json::from_slice(&data)?),
            None => (SnapshotMeta::default(), Machine::default()),
        };
        let random = RandomState::new().build_hasher().finish();
        let applied = (meta.index, meta.term);
        let conf_state = meta.conf_state.clone();
        let restored = Restored { hard_state, snapshot: meta, entries, applied: applied.0 };
        let mut config = Config::new(NodeId(options.id), random);
        // Memory has the same entries as the disk. Followers that need older ones get a snapshot.
        config.limits.catch_up_entries = SNAPSHOT_EVERY;
        let raft = Raft::new(config, restored)?;
        let (proposed, asked, readable) = Default::default();
        let mut node = Node {
            raft,
            disk,
            peers,
            machine,
            applied,
            conf_state,
            proposed,
            asked,
            readable,
            names: random,
        };
        node.meet_members();
        Ok(node)
    }

    /// Runs until the disk fails: a write that failed must not be acknowledged.
    pub fn run(mut self, inputs: &Receiver<Input>) -> io::Result<()> {
        let mut next_tick = Instant::now();
        loop {
            self.work()?;
            match inputs.recv_timeout(next_tick.saturating_duration_since(Instant::now())) {
                Ok(input) => {
                    self.take(input);
                    inputs.try_iter().take(INPUTS).for_each(|input| self.take(input));
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
            let late = Instant::now().saturating_duration_since(next_tick);
            if late > TICK * 10 {
                // The machine slept. Others may have elected a leader meanwhile.
                self.raft.stalled();
            }
            if late > Duration::ZERO {
                self.raft.tick();
                next_tick = Instant::now() + TICK;
                // Clients that no longer wait.
                self.proposed.retain(|_, answer| !answer.is_closed());
            }
        }
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Receive(message, sender) => {
                if let Some(address) = sender.filter(|_| !self.machine.members.contains_key(&message.from.0))
                {
                    self.peers.add(message.from, &address);
                }
                self.raft.step(message);
            }
            Input::Unreachable(id) => self.raft.report_unreachable(id),
            Input::SnapshotSent(id, arrived) => self.raft.report_snapshot(id, arrived),
            Input::Ask(request, answer) => self.ask(request, answer),
        }
    }

    fn ask(&mut self, request: Request, answer: OutcomeSender) {
        self.names = self.names.wrapping_add(1);
        let id = self.names;
        let change = |kind, node, address: &str| {
            let change = Change { kind, node: NodeId(node) };
            (EntryKind::ConfChange, ConfChange { id, change, context: address.as_bytes().into() }.encode())
        };
        let (kind, data) = match request {
            Request::Write { key, value } => match serde_json::to_vec(&Command { id, key, value }) {
                Ok(data) => (EntryKind::Normal, data),
                Err(error) => return tell(answer, Outcome::NotDone(error.to_string())),
            },
            Request::AddMember { id, address } => change(ChangeKind::AddNode, id, &address),
            Request::RemoveMember { id } => change(ChangeKind::RemoveNode, id, ""),
            Request::Status => return tell(answer, Outcome::Value(Some(self.status()))),
            Request::Read { .. } | Request::Members => {
                self.asked.insert(id, (request, answer));
                return self.raft.read_index(ReadId(id));
            }
        };
        self.proposed.insert(id, answer);
        self.raft.propose(vec![Proposal { id, kind, data: data.into(), only_in: None }]);
    }

    /// Carries out all that raft returns.
    fn work(&mut self) -> io::Result<()> {
        while let Some(ready) = self.raft.ready() {
            self.peers.send(ready.messages);
            if let Some(persist) = ready.persist {
                self.disk.write(&persist)?;
                self.raft.persisted(persist.id);
            }
            if let Some(snapshot) = ready.install {
                self.install(&snapshot)?;
            }
            for entry in ready.committed {
                self.apply(&entry);
            }
            for (id, reason) in ready.dropped {
                if let Some(answer) = self.proposed.remove(&id) {
                    tell(answer, Outcome::NotDone(format!("{reason:?}")));
                }
            }
            for read in ready.reads {
                match read {
                    ReadOutcome::Ready { id, index } => {
                        let asked = self.asked.remove(&id.0);
                        self.readable.extend(asked.map(|(request, answer)| (index, request, answer)));
                    }
                    ReadOutcome::Dropped { id } => {
                        if let Some((_, answer)) = self.asked.remove(&id.0) {
                            tell(answer, Outcome::NotDone("no leader answered".to_owned()));
                        }
                    }
                }
            }
            // The disk has no more entries than memory, so these followers get a snapshot.
            for read in ready.log_reads {
                self.raft.provide_log(read.to, read.after, Term(0), Vec::new());
            }
            for to in ready.snapshots_wanted {
                let snapshot = self.snapshot()?;
                self.raft.provide_snapshot(to, snapshot);
            }
        }
        self.answer_reads();
        let kept = self.disk.contents.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.meta.index);
        if self.applied.0.0 - kept.0 >= SNAPSHOT_EVERY {
            let snapshot = self.snapshot()?;
            self.disk.compact(snapshot)?;
        }
        Ok(())
    }

    /// Every member applies the same entries in the same order, and so comes to the same state.
    fn apply(&mut self, entry: &Entry) {
        let (id, outcome) = match entry.kind {
            EntryKind::Normal => match serde_json::from_slice::<Command>(&entry.data) {
                Ok(command) => {
                    let id = command.id;
                    self.machine.apply(command);
                    (id, Outcome::Done)
                }
                // The empty entry with which a leader begins.
                Err(_) => (0, Outcome::Done),
            },
            _ => match ConfChange::decode(&entry.data) {
                Ok(change) => (change.id, self.change_members(change)),
                Err(_) => (0, Outcome::Done),
            },
        };
        self.applied = (entry.index, entry.term);
        self.raft.applied(entry.index);
        if let Some(answer) = self.proposed.remove(&id) {
            tell(answer, outcome);
        }
    }

    fn change_members(&mut self, change: ConfChange) -> Outcome {
        let Change { kind, node } = change.change;
        let address = String::from_utf8_lossy(&change.context).into_owned();
        match self.raft.apply_conf_change(&change.into()) {
            Ok(conf_state) => self.conf_state = conf_state,
            Err(error) => return Outcome::NotDone(error.to_string()),
        }
        if kind == ChangeKind::RemoveNode {
            self.machine.members.remove(&node.0);
            self.peers.remove(node);
        } else {
            self.machine.members.insert(node.0, address);
            self.meet_members();
        }
        Outcome::Done
    }

    fn meet_members(&mut self) {
        for (id, address) in &self.machine.members {
            self.peers.add(NodeId(*id), address);
        }
    }

    /// A snapshot of the present state, for the disk or for a member that is far behind.
    fn snapshot(&self) -> io::Result<Snapshot> {
        let (index, term) = self.applied;
        let meta = SnapshotMeta { conf_state: self.conf_state.clone(), index, term };
        Ok(Snapshot { meta, data: serde_json::to_vec(&self.machine)?.into() })
    }

    /// Replaces the state by that of a snapshot, which is on this member's disk already.
    fn install(&mut self, snapshot: &Snapshot) -> io::Result<()> {
        self.machine = serde_json::from_slice(&snapshot.data)?;
        self.conf_state = snapshot.meta.conf_state.clone();
        self.applied = (snapshot.meta.index, snapshot.meta.term);
        self.raft.applied(snapshot.meta.index);
        self.meet_members();
        Ok(())
    }

    fn answer_reads(&mut self) {
        let (now, later) =
            std::mem::take(&mut self.readable).into_iter().partition(|read| read.0 <= self.applied.0);
        self.readable = later;
        let now: Vec<(Index, Request, OutcomeSender)> = now;
        for (_, request, answer) in now {
            let value = match request {
                Request::Read { key } => self.machine.keys.get(&key).cloned(),
                _ => serde_json::to_string(&self.machine.members).ok(),
            };
            tell(answer, Outcome::Value(value));
        }
    }

    fn status(&self) -> String {
        let status = self.raft.status();
        let kept = self.disk.contents.snapshot.as_ref().map_or(0, |snapshot| snapshot.meta.index.0);
        serde_json::json!({
            "id": status.id.0,
            "leader": status.leader.map(|leader| leader.0),
            "term": status.hard_state.term.0,
            "applied": status.applied.0,
            "snapshot": kept,
        })
        .to_string()
    }
}

/// The first log of a new cluster, or the empty one of a member that joins.
fn first_contents(founders: &BTreeMap<u64, String>) -> Contents {
    if founders.is_empty() {
        return Contents::default();
    }
    let founders: Vec<(NodeId, Arc<[u8]>)> =
        founders.iter().map(|(id, address)| (NodeId(*id), address.as_bytes().into())).collect();
    let (hard_state, entries): (HardState, Vec<Entry>) = bootstrap(&founders);
    Contents { snapshot: None, hard_state, entries }
}

/// Answers a client, which may have gone.
fn tell(answer: OutcomeSender, outcome: Outcome) {
    let _ = answer.send(outcome);
}
