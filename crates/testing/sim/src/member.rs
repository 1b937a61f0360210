//! A lone member on a simulated disk. One thread calls the steps of the shipping pipeline; where threads
//! would compete, chance decides.
//!
//! It is recovered by the same code as a member of a cluster. It has no shards, duties or simulated threads:
//! tests choose each step, also after an error at which a server would exit, and start tens of thousands of
//! members.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use apply::snapshot::Installed;
use apply::{Failure, Machine, Shared};
use controllers::startup::{self, StoredMember};
use engine::{
    AppliedEntry, Engine, Error, FlushPolicy, Flusher, Host, Leadership, LogWriter, Parts, Pause, Settings,
    Synced,
};
use raft::{EntryKind, Message, NodeId, Proposal, Raft, Ready, Refusal, Snapshot};
use wal::DiskFile;

use crate::Random;
use crate::cluster::member::{CACHE_BYTES, Halt, Identity, MemberFiles, lone_settings};
use crate::disk::Disk;

const ID: u64 = 0x8e9e_05c5_2164_694d;

/// Sizes, which are small, so that short runs have many segments, flushes and so on.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Bytes of a segment of the log.
    pub segment_bytes: u64,
    /// Rows and changes in one flush.
    pub flush_rows: usize,
    /// Applied entries that a flush leaves in the log.
    pub catch_up: u64,
}

impl Default for Plan {
    fn default() -> Plan {
        Plan { segment_bytes: 4096, flush_rows: 16, catch_up: 2 }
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
    /// Entries are being applied, and background threads have not run meanwhile. They do not interrupt each
    /// other.
    is_applying: Cell<bool>,
    /// The first error of a background thread.
    background: RefCell<Result<(), Stopped>>,
    /// Entries that were written to the log since the start, by index.
    written: RefCell<Vec<(u64, Arc<[u8]>)>>,
}

impl From<Halt> for Stopped {
    fn from(halt: Halt) -> Stopped {
        match halt {
            Halt::Stopped(why) => Stopped(why),
            Halt::Removed | Halt::Violation(_) => panic!("no fault of a disk may cause {halt:?}"),
        }
    }
}

impl Member {
    /// Starts on a disk, empty or not, and applies what is in the log.
    ///
    /// # Errors
    /// The disk failed, or what it holds was refused.
    pub fn start(disk: &Disk, plan: &Plan, seed: u64) -> Result<Member, Stopped> {
        let peer_urls = vec!["http://localhost:2380".into()];
        let founders = vec![apply::Member { id: ID, peer_urls, ..apply::Member::default() }];
        let identity = &Identity { id: ID, cluster_id: 1, founders, name: None };
        let files = MemberFiles {
            disk,
            identity,
            segment_bytes: plan.segment_bytes,
            flush_rows: plan.flush_rows,
            compresses: false,
            cache_bytes: CACHE_BYTES,
        };
        let flags = lone_settings();
        let (backend, stored) = files.recover(&flags, apply::Options::default())?;
        let StoredMember { cluster_id, machine, shared, wal, log, log_start, .. } = stored;
        let recovered = log.begins_after.0 + log.entries.len() as u64;
        let config = raft::Config::new(NodeId(ID), seed);
        let node = startup::restore_node(config, &machine, (log_start, log), &Default::default(), &flags)?;
        let mut random = Random::new(seed);
        let settings = Settings { run: 1 + random.below(4) as usize, ..Settings::default() };
        let member = Member {
            disk: disk.clone(),
            engine: Engine::new(Parts {
                id: ID,
                cluster_id,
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

    /// Runs the log's thread once: it writes all queued entries with one sync, and applies those that need no
    /// other thread.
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
        engine::apply_waiting(self).map_err(|error| Stopped(error.to_string()))?;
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

    /// Runs the flusher and the log's thread once: applied changes are flushed to the store, the log records
    /// that, and releases those entries.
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
