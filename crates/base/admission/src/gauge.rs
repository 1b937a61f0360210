//! Tracks how much memory is free: the last measurement of the process, corrected by what was reserved since.

use std::cell::Cell;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicIsize};

use tokio::sync::Notify;

/// A thread requests a new measurement each time it has reserved this many bytes. So an idle member need not
/// poll.
const REMEASURE_BYTES: usize = 1 << 20;

thread_local! {
    /// The bytes that this thread has reserved since it last requested a measurement.
    static RESERVED_SINCE_REQUEST: Cell<usize> = const { Cell::new(0) };
}

/// The estimate of free memory that all pools of a budget share.
#[derive(Default)]
pub(crate) struct Gauge {
    /// The bytes by which the process may grow until it reaches the mark. Negative if the process is above
    /// the mark.
    pub(crate) free: AtomicIsize,
    /// The bytes that are reserved, and that a measurement may not show yet.
    pub(crate) promised: AtomicIsize,
    /// Whether the process is so close to its limit that connections have no allowance.
    pub(crate) is_critical: AtomicBool,
    /// Notified when the process should be measured again.
    pub(crate) stale: Notify,
}

impl Gauge {
    /// Whether `bytes` can be promised. Existing promises count twice, so that promises can take only about
    /// half of the free memory. The rest stays free for `Queue`, `Calls` and `Watchers`, which cannot wait
    /// and are refused if no memory is free.
    pub(crate) fn can_promise(&self, bytes: usize) -> bool {
        self.has(bytes.saturating_add(2 * self.promised.load(Relaxed).max(0) as usize))
    }

    /// Whether `bytes` are free, whatever was promised.
    pub(crate) fn has(&self, bytes: usize) -> bool {
        usize::try_from(self.free.load(Relaxed)).is_ok_and(|free| bytes <= free)
    }

    /// Counts a reservation, or a release if `bytes` is negative. A promise is memory that is not allocated
    /// yet.
    pub(crate) fn add(&self, bytes: isize, is_promise: bool) {
        match is_promise {
            true => self.promised.fetch_add(bytes, Relaxed),
            false => self.free.fetch_sub(bytes, Relaxed),
        };
        self.note_growth(bytes.max(0) as usize);
    }

    /// Counts newly reserved bytes, and requests a measurement after [`REMEASURE_BYTES`].
    pub(crate) fn note_growth(&self, bytes: usize) {
        match RESERVED_SINCE_REQUEST.take().saturating_add(bytes) {
            unreported @ ..REMEASURE_BYTES => RESERVED_SINCE_REQUEST.set(unreported),
            _ => self.stale.notify_one(),
        }
    }
}
