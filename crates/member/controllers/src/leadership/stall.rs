//! Detects a write to the WAL that hangs because the disk does not respond.
//!
//! A blocked write cannot be cancelled, only observed: the WAL thread records when it begins to write and
//! when it is done. A leader whose disk does not respond transfers its leadership (see `engine::Node`). This
//! file measures the wait, and logs it for the operator.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The time since which the WAL thread has waited for the disk. Times count from the start of the member.
#[derive(Default)]
pub struct WalWait {
    /// The start of the wait in nanoseconds. One is added to it, because 0 means that the thread is not
    /// waiting.
    since: AtomicU64,
    /// Whether the current wait has been logged.
    is_reported: AtomicBool,
}

impl WalWait {
    /// Records that the WAL thread begins a write.
    pub fn begin(&self, now: Duration) {
        let now = u64::try_from(now.as_nanos()).unwrap_or(u64::MAX - 1);
        self.since.store(now + 1, Ordering::Relaxed);
    }

    /// Records that the write has returned.
    pub fn end(&self, now: Duration) {
        let waited = self.waits(now);
        self.since.store(0, Ordering::Relaxed);
        if self.is_reported.swap(false, Ordering::Relaxed) {
            tracing::warn!(took = ?waited, "the disk of the write-ahead log responds again");
        }
    }

    /// For how long the current write has lasted, or zero if there is none.
    pub fn waits(&self, now: Duration) -> Duration {
        match self.since.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since => now.saturating_sub(Duration::from_nanos(since - 1)),
        }
    }

    /// Logs that the disk does not respond, at most once for each write. Does nothing unless `hangs` is true,
    /// which is the caller's verdict that the write has lasted too long.
    pub(super) fn report(&self, now: Duration, hangs: bool) {
        let waited = self.waits(now);
        if hangs && !self.is_reported.swap(true, Ordering::Relaxed) {
            tracing::error!(waited = ?waited, "the disk of the write-ahead log does not respond");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_lasts_until_the_call_returns() {
        let stall = WalWait::default();
        let second = Duration::from_secs(1);
        assert_eq!(stall.waits(5 * second), Duration::ZERO);
        stall.begin(Duration::ZERO);
        assert_eq!(stall.waits(5 * second), 5 * second, "also at the very start");
        stall.end(6 * second);
        assert_eq!(stall.waits(7 * second), Duration::ZERO);
        stall.begin(7 * second);
        assert_eq!(stall.waits(7 * second), Duration::ZERO);
        stall.report(8 * second, false);
        assert!(!stall.is_reported.load(Ordering::Relaxed));
        stall.report(10 * second, true);
        assert!(stall.is_reported.load(Ordering::Relaxed));
    }
}
