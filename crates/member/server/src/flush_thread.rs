//! The thread that flushes applied changes from the write buffer to redb. It also removes the files of stale
//! snapshots.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use engine::{FlushPolicy, Flusher};

use crate::jobs::Job;
use crate::member::Member;
use crate::snapshots::remove_incoming;

/// The age at which applied changes are flushed.
const MAX_AGE: Duration = Duration::from_secs(5);

/// The buffered bytes at which changes are flushed before [`MAX_AGE`]. A small write buffer lowers this
/// threshold.
pub(crate) const FLUSH_BYTES: usize = 8 << 20;

/// The interval at which the age of buffered changes is checked. A full buffer wakes the thread earlier.
const AGE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The buffered bytes that trigger a flush, for a write buffer of this size. Writers wait when the buffer is
/// half full, and two flushes fit below that mark. The threshold is randomized, so that the members of a
/// quorum do not flush at the same entry.
pub(crate) fn flush_bytes(write_buffer: usize, random: u64) -> usize {
    // The result is between three quarters of `most` and `most`.
    let most = FLUSH_BYTES.min(write_buffer / 5);
    most - random as usize % (most / 4).max(1)
}

/// Runs until the member stops; the last flush leaves the buffer empty.
pub(crate) fn run(member: &Member, stop: &AtomicBool) -> Result<(), backend::Error> {
    let policy = FlushPolicy {
        max_age: MAX_AGE,
        // The number of entries between two snapshot records in the WAL.
        entries_per_record: member.config().snapshot_count,
        catch_up_entries: member.config().duties.catchup_entries,
    };
    let _giving_way = member.backend().give_way();
    let mut flusher = Flusher::new(member.now());
    loop {
        if !stop.load(Ordering::Acquire) {
            let is_idle = member.backend().buffered_bytes() == 0;
            member.backend().wait_for_work(if is_idle { MAX_AGE } else { AGE_CHECK_INTERVAL });
        }
        // `stop` is read again, because it may have been set during the wait.
        let stopping = stop.load(Ordering::Acquire);
        // A received snapshot is stale once this member no longer needs to install it.
        for index in member.snapshots.remove_stale(member) {
            remove_incoming(member, index);
        }
        if let Some((flushed, took)) = flusher.flush_if_due(member, &policy, stopping)? {
            if flushed.bytes > 0 {
                member.metrics().committed(flushed.bytes, took);
                member.jobs().completed(Job::Flush);
            }
            if stopping && !flushed.more {
                return Ok(());
            }
        }
    }
}
