//! A member on a simulated disk. One thread calls the steps of the shipping pipeline; where threads would compete, chance
//! decides.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use apply::snapshot::Installed;
use apply::{Failure, Machine, Shared};
use backend::{Backend, Storage};
use engine::{
    AppliedEntry, Engine, Error, FlushPolicy, Flusher, Host, Leadership, LogWriter, Node, Parts, Pause,
    Settings, Synced,
};
use prost::Message as _;
use raft::{
    Entry, EntryKind, HardState, Index, Message, NodeId, Proposal, Raft, Ready, Refusal, Snapshot,
    SnapshotMeta, Term,
};
use wal::{DiskFile, Wal};

use crate::Random;
use crate::disk::Disk;

const ID: u64 = 0x8e9e_05c5_2164_694d;

/// Sizes, which are small, so that short runs have many segments, flushes and so on.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Bytes of a segment of the log.
    pub segment_bytes: u64,
    /// Bytes that the backend caches.
    pub cache_bytes: usize,
    /// Rows and changes in one flush.
    pub flush_rows: usize,
    /// Applied entries that a flush leaves in the log.
    pub catch_up: u64,
}

impl Default for Plan {
    fn default() -> Plan {
        Plan { segment_bytes: 4096, cache_bytes: 1 << 20, flush_rows: 16, catch_up: 2 }
    }
}

/// Why a member stopped: its disk failed. A server exits then.
#[derive(Debug)]
pub struct Stopped(pub String);

impl<E: std::error::Error> From<E> for Stopped {
    fn from(error: E) -> Stopped {
        Stopped(error.to_string())
    }
}

/// A member that runs.
pub struct Member {
    disk: Disk,
    engine: Engine,
    log_writer: RefCell<LogWriter>,
    flusher: RefCell<Flusher>,
    plan: Plan,
    random: RefCell<Random>,
    recovered: u64,
    /// Entries are being applied, and background threads have not run meanwhile. They do not interrupt each other.
    is_applying: Cell<bool>,
    /// The first error of a background thread.
    background: RefCell<Result<(), Stopped>>,
    /// Entries that were written to the log since the start, by index.
    written: RefCell<Vec<(u64, Arc<[u8]>)>>,
}

fn wal_dir() -> PathBuf {
    PathBuf::from("/member/wal")
}

impl Member {
    /// Starts on a disk, empty or not, and applies what is in the log.
    ///
    /// # Errors
    /// The disk failed, or what it holds was refused.
    pub fn start(disk: &Disk, plan: &Plan, seed: u64) -> Result<Member, Stopped> {
        let storage = disk.storage(Path::new("/member/store"));
        let options = backend::Options {
            cache_bytes: plan.cache_bytes,
            flush_rows: plan.flush_rows,
            // The values of simulated clients are short, and some must be stored apart from their rows.
            apart_bytes: 12,
            ..backend::Options::default()
        };
        let backend = Backend::open(Storage::Custom(Box::new(storage)), options)?;
        let applied = Index(backend.consistent().index);

        let shared_disk: Arc<dyn wal::Disk> = Arc::new(disk.clone());
        let wal_options = wal::Options { segment_bytes: plan.segment_bytes };
        if !Wal::exists(disk, &wal_dir())? {
            if applied > Index(0) {
                return Err(Stopped(format!("entry {applied} was applied, and there is no log")));
            }
            let (hard_state, entry) = bootstrap_entry();
            let wal_options = wal_options.clone();
            let disk = shared_disk.clone();
            drop(Wal::bootstrap(disk, &wal_dir(), b"sim", wal_options, Some(&hard_state), &[entry])?);
        }
        let (wal, found) = Wal::open_with(shared_disk, &wal_dir(), applied, wal_options)?;
        let recovered = found.begins_after.0 + found.entries.len() as u64;
        let (machine, shared) = Machine::open(backend.clone(), apply::Options::default())?;
        let snapshot = match applied {
            Index(0) => SnapshotMeta::default(),
            index => SnapshotMeta {
                conf_state: machine.conf_state().clone(),
                index,
                term: Term(backend.consistent().term),
            },
        };
        let restored =
            raft::Restored { hard_state: found.hard_state, snapshot, entries: found.entries, applied };
        let node = Node::new(raft::Config::new(NodeId(ID), seed), restored)?;
        let mut random = Random::new(seed);
        let settings = Settings { run: 1 + random.below(4) as usize, ..Settings::default() };
        let member = Member {
            disk: disk.clone(),
            engine: Engine::new(Parts {
                id: ID,
                cluster_id: 1,
                backend,
                machine,
                shared,
                node,
                shards: 0,
                settings,
            }),
            log_writer: RefCell::new(LogWriter::new(wal)),
            flusher: RefCell::new(Flusher::new(Duration::ZERO)),
            plan: plan.clone(),
            random: RefCell::new(random),
            recovered,
            is_applying: Cell::new(false),
            background: RefCell::new(Ok(())),
            written: RefCell::default(),
        };
        member.engine.inbox().tick(1, false);
        engine::drive(&member);
        member.run_until_idle()?;
        Ok(member)
    }

    /// The last index that was in the log when it was opened.
    pub fn recovered(&self) -> u64 {
        self.recovered
    }

    /// The last index applied.
    pub fn applied(&self) -> u64 {
        self.engine.status().applied()
    }

    /// Entries that were written to the log since the start, in that order, acknowledged or not.
    pub fn written(&self) -> Vec<(u64, Arc<[u8]>)> {
        self.written.borrow().clone()
    }

    /// The state that readers share.
    pub fn shared(&self) -> &Shared {
        self.engine.shared()
    }

    /// Proposes commands in one batch.
    pub fn propose(&self, commands: &[Vec<u8>]) {
        let proposal = |data: &Vec<u8>| Proposal {
            id: 1,
            kind: EntryKind::Normal,
            data: data.as_slice().into(),
            only_in: None,
        };
        let submitted = self.engine.inbox().submit(&mut commands.iter().map(proposal).collect(), None);
        assert_eq!(submitted, Ok(()), "there is room for what a test proposes");
        engine::drive(self);
    }

    /// Runs the log's thread once: it writes all queued entries with one sync, and applies those that need no other thread.
    ///
    /// # Errors
    /// The member must stop.
    pub fn write(&self) -> Result<(), Stopped> {
        let mut jobs = self.engine.log_queue().take_now();
        if !jobs.is_empty() {
            self.log_writer.borrow_mut().write(self, &mut jobs)?;
        }
        self.background.replace(Ok(()))
    }

    /// Runs the thread "apply" once. An error of a background thread meanwhile is returned after that.
    ///
    /// # Errors
    /// The member must stop.
    pub fn apply(&self) -> Result<(), Stopped> {
        engine::apply_waiting(self).map_err(Stopped)?;
        self.background.replace(Ok(()))
    }

    /// Runs both threads until nothing is queued.
    ///
    /// # Errors
    /// The member must stop.
    pub fn run_until_idle(&self) -> Result<(), Stopped> {
        while !self.engine.log_queue().is_empty() || self.engine.apply_queue().take_call() {
            self.write()?;
            self.apply()?;
        }
        Ok(())
    }

    /// Runs the flusher and the log's thread once: applied changes are flushed to the store, the log records that, and
    /// releases those entries.
    ///
    /// # Errors
    /// The member must stop.
    pub fn flush(&self) -> Result<(), Stopped> {
        self.flush_store()?;
        self.write()?;
        Ok(self.log_writer.borrow_mut().sync()?)
    }

    fn flush_store(&self) -> Result<(), Stopped> {
        let policy = FlushPolicy {
            max_age: Duration::ZERO,
            bytes: 0,
            entries_per_record: 1,
            catch_up_entries: self.plan.catch_up,
        };
        self.flusher.borrow_mut().flush_if_due(self, &policy, true)?;
        Ok(())
    }

    /// One step of the compaction in the background.
    ///
    /// # Errors
    /// The member must stop.
    pub fn compact(&self) -> Result<(), Stopped> {
        self.shared().store.compact_step(4)?;
        Ok(())
    }
}

impl Host for Member {
    fn engine(&self) -> &Engine {
        &self.engine
    }

    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn queue_messages(&self, messages: Vec<Message>, _raft: &Raft) {
        panic!("a lone member sent {messages:?}");
    }

    fn send_queued(&self) {}

    fn refused(&self, from: NodeId, why: Refusal) {
        panic!("a lone member refused {from:?}: {why}");
    }

    fn recovery_changed(&self, _recovery: Option<raft::Recovery>) {}

    fn has_etcd_peer(&self) -> bool {
        false
    }

    fn is_connected(&self, _id: NodeId) -> bool {
        false
    }

    fn make_snapshot(&self, to: NodeId) {
        panic!("a lone member made a snapshot for {to:?}");
    }

    fn install(&self, _machine: &mut Machine, snapshot: &Snapshot) -> Result<Installed, Failure> {
        panic!("a lone member received the snapshot {:?}", snapshot.meta);
    }

    fn discard(&self, files: Vec<Box<dyn DiskFile>>) {
        drop(files);
    }

    fn leadership_changed(&self, _before: Leadership, _now: Leadership) {}

    fn applied(&self, applied: &AppliedEntry<'_>) {
        let index = applied.entry.index.0;
        self.is_applying.set(true);
        // Clients of an earlier process no longer wait.
        if index > self.recovered && applied.applied.id != 0 {
            self.disk.acknowledge(index);
        }
    }

    fn compaction_applied(&self) {}

    fn leases_expired(&self, _leases: usize) {}

    fn log_is_busy(&self, _busy: bool) {}

    fn log_synced(&self, _synced: &Synced) {}

    fn watchers_changed(&self, _before: watch::Counts, _now: watch::Counts) {}

    fn timeout(&self, _since: Duration) -> Error {
        Error::Timeout
    }

    /// Background threads may run between two entries of a batch that is being applied.
    fn pause(&self, _before: Pause) {
        if !self.is_applying.replace(false) {
            return;
        }
        let chance = self.random.borrow_mut().below(16);
        let done = match chance {
            0 => self.flush_store(),
            1 => self.compact(),
            _ => Ok(()),
        };
        let mut background = self.background.borrow_mut();
        if background.is_ok() {
            *background = done;
        }
    }

    fn observe_ready(&self, ready: &Ready) {
        assert_eq!(ready.dropped, [], "a lone leader dropped proposals");
        let entries = ready.persist.iter().flat_map(|persist| &persist.entries);
        self.written.borrow_mut().extend(entries.map(|entry| (entry.index.0, entry.data.clone())));
    }
}

/// The first entry of a new member's log, with its hard state.
fn bootstrap_entry() -> (HardState, Entry) {
    let founder =
        apply::Member { id: ID, peer_urls: vec!["http://localhost:2380".into()], ..apply::Member::default() };
    let change = api::raftpb::ConfChange {
        id: None,
        r#type: Some(api::raftpb::ConfChangeType::ConfChangeAddNode.into()),
        node_id: Some(ID),
        context: Some(apply::to_json(&founder)),
    };
    let data = change.encode_to_vec().into();
    let entry = Entry { term: Term(1), index: Index(1), kind: EntryKind::ConfChange, data };
    (HardState { term: Term(1), vote: None, commit: Index(1) }, entry)
}
