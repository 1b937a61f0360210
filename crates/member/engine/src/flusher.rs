//! The flush: moves applied changes from the write buffer to the store's file, and then lets the log drop old
//! segments.

use std::sync::atomic::Ordering;
use std::time::Duration;

use backend::Flushed;
use raft::{Index, Raft, SnapshotMeta, Term};

use crate::drive::query_raft;
use crate::host::{Host, Pause};
use crate::log_writer::LogJob;

/// When to flush, and how much of the log to keep.
#[derive(Clone, Copy, Debug)]
pub struct FlushPolicy {
    /// The age at which applied changes are flushed even if they are few. It limits what a restart has to
    /// replay. The log has all of these changes, so no data is lost with any age.
    pub max_age: Duration,
    /// The number of applied entries between two snapshot records. A snapshot record marks in the WAL the
    /// index up to which the store is durable.
    pub entries_per_record: u64,
    /// Entries that the log keeps for followers that are behind.
    pub catch_up_entries: u64,
}

/// The state of the thread that flushes.
pub struct Flusher {
    flushed_at: Duration,
    /// The index of the last snapshot record.
    last_record: u64,
}

impl Flusher {
    /// Creates a flusher that treats `now` as the time of the last flush.
    pub fn new(now: Duration) -> Flusher {
        Flusher { flushed_at: now, last_record: 0 }
    }

    /// Flushes if a flush is due, or if `at_once` is set. Returns what was flushed, and how long it took.
    ///
    /// # Errors
    /// The flush has failed. The member must then stop.
    pub fn flush_if_due<H: Host>(
        &mut self,
        host: &H,
        policy: &FlushPolicy,
        at_once: bool,
    ) -> Result<Option<(Flushed, Duration)>, backend::Error> {
        let backend = &host.engine().backend;
        let is_old = host.now().saturating_sub(self.flushed_at) >= policy.max_age;
        if !(at_once || is_old || backend.is_flush_due()) {
            return Ok(None);
        }
        host.pause(Pause::Flush);
        let began = host.now();
        let flushed = backend.flush()?;
        self.flushed_at = host.now();
        let index = flushed.index;
        let last = self.last_record;
        assert!(
            index >= last,
            "the database was flushed at entry {index}, before the WAL's last snapshot record at entry {last}"
        );
        let is_log_too_large = host.engine().is_log_too_large.load(Ordering::Relaxed);
        // Only a snapshot record lets the WAL drop segments, so an oversized WAL gets one after every flush
        // that advances the index.
        let entries_per_record = if is_log_too_large { 1 } else { policy.entries_per_record };
        if index - last >= entries_per_record {
            self.last_record = flushed.index;
            write_snapshot_record(host, policy, &flushed);
        }
        Ok(Some((flushed, self.flushed_at - began)))
    }
}

/// Writes a snapshot record, since everything up to the flushed index is durable in the store, and lets the
/// log drop older segments, except for the entries kept for followers. The record has the configuration at
/// exactly the flushed index, although Raft's present configuration may be newer.
fn write_snapshot_record<H: Host>(host: &H, policy: &FlushPolicy, flushed: &Flushed) {
    let engine = host.engine();
    let conf_state = flushed.conf_state.as_deref().and_then(apply::snapshot::conf_state_of);
    let index = Index(flushed.index);
    let term = Term(flushed.term);
    let meta = SnapshotMeta { conf_state: conf_state.unwrap_or_default(), index, term };
    // The WAL may drop the entries up to `release_to`, but keeps those after `needed_after`, which a
    // follower, a replica or a backup has yet to read.
    let mut release_to = Index(flushed.index.saturating_sub(policy.catch_up_entries));
    let mut needed_after =
        query_raft(host, Raft::needed_after).flatten().into_iter().chain(host.log_needed_after()).min();
    // Planted: release-unflushed.
    if planted::is("release-unflushed") {
        (release_to, needed_after) = (Index(engine.status.applied()), None);
    }
    engine.log_queue.push(LogJob::Flushed { meta, release_to, needed_after });
}
