//! Writes Raft's entries and hard state to the WAL.
//!
//! The writer takes all waiting writes, appends them, and syncs once: group commit. There is no deliberate
//! delay, since the next batch gathers while a sync runs. A write or sync that fails stops the member, so
//! nothing is acknowledged after it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raft::{Index, Persist, PersistId, SnapshotMeta};
use wal::{Wal, WalError};

use crate::drive::drive;
use crate::host::{Host, Pause, Synced};

/// A job for [`LogWriter`].
#[derive(Debug)]
pub enum LogJob {
    /// Write this part of the log, sync it, and report that to Raft.
    Persist(Persist),
    /// The store has everything up to `meta.index` on disk: write a snapshot record, and drop the segments
    /// that have only entries up to `release_to`.
    Flushed {
        /// The flushed index, and the configuration there.
        meta: SnapshotMeta,
        /// Followers may still need the entries after this one.
        release_to: Index,
        /// An active follower is known to need the entries after this index, which may lie before
        /// `release_to`. These entries are kept too, unless they are larger than the database, in which case
        /// sending a snapshot costs less.
        needed_after: Option<Index>,
    },
}

/// The combined effects of a batch of jobs.
#[derive(Default)]
struct Batch {
    /// The last of Raft's writes in the batch.
    last: Option<PersistId>,
    /// The index up to which the WAL may drop entries afterwards.
    release_to: Option<Index>,
    /// The time spent encoding snapshot records; `None` if the batch has no such record.
    encoding_record: Option<Duration>,
    must_sync: bool,
    /// Whether the batch records a snapshot that was received from the leader.
    has_received_snapshot: bool,
}

/// The writer of the WAL, owned by one thread.
pub struct LogWriter {
    wal: Wal,
    /// The index of the last snapshot of another member that has replaced the log.
    installed: Index,
}

impl LogWriter {
    /// Writes to `wal` from now on.
    pub fn new(wal: Wal) -> LogWriter {
        LogWriter { wal, installed: Index(0) }
    }

    /// Runs the thread until the queue is closed.
    ///
    /// # Errors
    /// A write or sync has failed. The member must stop without acknowledging anything more.
    pub fn run<H: Host>(mut self, host: &H) -> Result<(), WalError> {
        let mut jobs = Vec::new();
        while host.engine().log_queue.take(&mut jobs) {
            self.write(host, &mut jobs)?;
        }
        // Writes that needed no sync of their own (a commit index) are on disk before a clean stop ends.
        self.sync()
    }

    /// Syncs the log.
    ///
    /// # Errors
    /// As [`LogWriter::run`].
    pub fn sync(&mut self) -> Result<(), WalError> {
        self.wal.sync()
    }

    /// Performs the jobs, empties `jobs`, and reports to Raft what is durable.
    ///
    /// # Errors
    /// As [`LogWriter::run`].
    pub fn write<H: Host>(&mut self, host: &H, jobs: &mut Vec<LogJob>) -> Result<(), WalError> {
        let mut batch = Batch::default();
        let started = host.now();
        host.log_is_busy(true);
        for job in jobs.drain(..) {
            self.append(host, job, &mut batch)?;
        }
        let Batch { last, release_to, encoding_record, must_sync, has_received_snapshot } = batch;
        if must_sync {
            let written = host.now();
            let bytes = self.wal.buffered_bytes();
            host.pause(Pause::Sync);
            self.wal.sync()?;
            let writing = written - started;
            let syncing = host.now() - written;
            host.log_synced(&Synced { last, bytes, writing, syncing, encoding_record });
        }
        if has_received_snapshot {
            failpoints::hit("raftAfterSaveSnap");
            failpoints::hit("raftBeforeApplySnap");
        }
        if let Some(id) = last {
            let unsynced = self.wal.buffered_bytes();
            assert!(
                !must_sync || unsynced == 0,
                "write {id:?} is reported while {unsynced} bytes are not synced"
            );
            failpoints::hit("raftAfterSave");
            host.engine().inbox.persisted(id);
            drive(host);
        }
        if has_received_snapshot {
            failpoints::hit("raftAfterApplySnap");
            failpoints::hit("raftAfterWALRelease");
        }
        if let Some(index) = release_to {
            host.discard(self.wal.release_to(index)?);
        }
        // The requests of this batch no longer wait for this thread, so create the next segment now.
        // Otherwise a later batch would have to wait for its creation.
        self.wal.prepare()?;
        host.engine().is_log_too_large.store(self.excess(host).is_some(), Ordering::Relaxed);
        host.log_is_busy(false);
        Ok(())
    }

    /// If the WAL exceeds its size limit, the index up to which entries must be dropped, even if followers
    /// need them. The limit is a quarter of the quota, or the size of the stored data if that is more. A
    /// follower that needs the dropped entries gets a snapshot, which is smaller than the WAL.
    fn excess<H: Host>(&self, host: &H) -> Option<Index> {
        let engine = host.engine();
        let quota = engine.shared.quota.limit().unwrap_or(apply::quota::DEFAULT_BYTES);
        self.wal.excess(engine.backend.file().stored_bytes().max(quota / 4))
    }

    fn append<H: Host>(&mut self, host: &H, job: LogJob, batch: &mut Batch) -> Result<(), WalError> {
        let wal = &mut self.wal;
        match job {
            LogJob::Persist(persist) => {
                // A write of the hard state alone may go without a sync: a commit index is only a hint.
                let is_hint = persist.entries.is_empty() && persist.snapshot.is_none();
                assert!(
                    persist.must_sync || is_hint,
                    "write {:?} has entries or a snapshot, and no sync",
                    persist.id
                );
                batch.must_sync |= persist.must_sync;
                failpoints::hit("raftBeforeSave");
                if let Some(snapshot) = &persist.snapshot {
                    failpoints::hit("raftBeforeSaveSnap");
                    self.installed = self.installed.max(snapshot.meta.index);
                    batch.has_received_snapshot = true;
                }
                wal.append_persist(&persist)?;
                assert!(batch.last < Some(persist.id), "write {:?} follows {:?}", persist.id, batch.last);
                batch.last = Some(persist.id);
            }
            // The state that was flushed is about to be replaced by a snapshot.
            LogJob::Flushed { meta, .. } if meta.index < self.installed => {}
            LogJob::Flushed { meta, release_to, needed_after } => {
                assert!(
                    release_to <= meta.index,
                    "the WAL drops entry {release_to}, and the database has {}",
                    meta.index
                );
                let began = host.now();
                wal.append_snapshot(&meta)?;
                *batch.encoding_record.get_or_insert(Duration::ZERO) += host.now() - began;
                batch.must_sync = true;
                // Keep the entries that a follower needs, unless a snapshot would be smaller, or the WAL is
                // over its size limit.
                let needed =
                    needed_after.filter(|index| wal.size_after(*index) <= host.engine().backend.size());
                let unneeded_up_to = needed.map_or(release_to, |needed| needed.min(release_to));
                let excess = self.excess(host).map(|excess| excess.min(meta.index));
                batch.release_to = Some(unneeded_up_to).max(excess);
            }
        }
        Ok(())
    }
}
