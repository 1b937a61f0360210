//! The thread that flushes applied changes to redb. It also removes snapshots that were not sent.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use engine::{FlushPolicy, Flusher};

use crate::member::Member;
use crate::snapshots::remove_incoming;

/// The age at which applied changes are flushed. A flush competes with the log for the disk, and must delay less than
/// one put of a hundred.
const MAX_AGE: Duration = Duration::from_secs(5);

/// The size at which they are flushed earlier, unless the memory limit makes the write buffer small.
pub(crate) const FLUSH_BYTES: usize = 8 << 20;

/// The interval at which the age of what is buffered is checked. A full buffer wakes this thread.
const AGE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the member stops; the last flush leaves the buffer empty.
pub(crate) fn run(member: &Member, stop: &AtomicBool) -> Result<(), backend::Error> {
    let policy = FlushPolicy {
        max_age: MAX_AGE,
        entries_per_record: member.config().snapshot_count,
        catch_up_entries: member.config().catchup_entries,
    };
    let mut flusher = Flusher::new(member.now());
    loop {
        if !stop.load(Ordering::Acquire) {
            let is_idle = member.backend().buffered_bytes() == 0;
            member.backend().wait_for_work(if is_idle { MAX_AGE } else { AGE_CHECK_INTERVAL });
        }
        // It may have been set meanwhile.
        let stopping = stop.load(Ordering::Acquire);
        for index in member.snapshots.remove_stale(member) {
            remove_incoming(&member.config().snapshot_dir(), index);
        }
        if let Some((flushed, took)) = flusher.flush_if_due(member, &policy, stopping)? {
            if flushed.bytes > 0 {
                member.metrics().committed(flushed.bytes, took);
            }
            if stopping && !flushed.more {
                return Ok(());
            }
        }
    }
}
