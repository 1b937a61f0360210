//! Counts what the store writes to the disk, by cause.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Why bytes are written.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Cause {
    /// New rows and table changes.
    Flush,
    /// The removal of compacted rows, and what was flushed together with it.
    Compaction,
    /// The copy of the live data that a defragmentation writes.
    Defragment,
    /// A snapshot that is received from another member.
    Snapshot,
}

/// Every cause, in the order of its counter, with its name.
const CAUSES: [(Cause, &str); 4] = [
    (Cause::Flush, "flush"),
    (Cause::Compaction, "compaction"),
    (Cause::Defragment, "defragment"),
    (Cause::Snapshot, "snapshot"),
];

/// The bytes that were written, with one counter for each [`Cause`].
#[derive(Debug, Default)]
pub(crate) struct Written([AtomicU64; CAUSES.len()]);

impl Written {
    pub(crate) fn add(&self, cause: Cause, bytes: u64) {
        self.0[cause as usize].fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts the writes to a file other than the store's own, such as a defragmentation's copy. `file` is
    /// that file's counter of written bytes. Its value is added to `cause` when the returned guard is
    /// dropped.
    pub(crate) fn count(&self, cause: Cause, file: Arc<AtomicU64>) -> impl Sized + use<'_> {
        CountOnDrop { of: self, cause, file }
    }

    pub(crate) fn by_cause(&self) -> impl Iterator<Item = (&'static str, u64)> {
        CAUSES.iter().map(|(cause, name)| (*name, self.0[*cause as usize].load(Ordering::Relaxed)))
    }
}

struct CountOnDrop<'a> {
    of: &'a Written,
    cause: Cause,
    file: Arc<AtomicU64>,
}

impl Drop for CountOnDrop<'_> {
    fn drop(&mut self) {
        self.of.add(self.cause, self.file.load(Ordering::Relaxed));
    }
}
