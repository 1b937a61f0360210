//! Limits the total memory of the request bodies that are being received on the peer port.
//!
//! Any client that reaches the port can begin a message and never finish it, on any number of connections.
//! Without the limit, the whole member could run out of memory. Messages that the limit refuses are lost,
//! which Raft allows.

use std::sync::atomic::{AtomicUsize, Ordering};

/// The error text for a request that the limit refuses.
pub(crate) const OVER_BUDGET: &str =
    "the receiving member has reached its memory limit for incoming peer requests";

/// The bytes that all bodies may occupy together. While only one body is being received, it may exceed
/// `max_bytes`, because such a long body could otherwise never be received.
pub(crate) struct Budget {
    max_bytes: usize,
    taken: AtomicUsize,
}

/// The bytes that one body occupies. They return to the budget when the share is dropped.
pub(crate) struct Share<'a> {
    budget: &'a Budget,
    bytes: usize,
}

impl Budget {
    pub(crate) fn new(max_bytes: usize) -> Budget {
        Budget { max_bytes, taken: AtomicUsize::new(0) }
    }

    /// An empty share.
    pub(crate) fn share(&self) -> Share<'_> {
        Share { budget: self, bytes: 0 }
    }
}

impl Share<'_> {
    /// Reserves more bytes. Returns false, and changes nothing, if the budget has too few left.
    #[must_use]
    pub(crate) fn take(&mut self, bytes: usize) -> bool {
        // `taken == self.bytes` means that no other body has reserved any bytes, so this one may exceed the
        // limit.
        let more = |taken: usize| {
            taken.checked_add(bytes).filter(|&sum| sum <= self.budget.max_bytes || taken == self.bytes)
        };
        let taken = self.budget.taken.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more).is_ok();
        if taken {
            self.bytes += bytes;
        }
        taken
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.budget.taken.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_is_bounded_and_returned() {
        const MOST: usize = 1_000;
        let budget = Budget::new(MOST);
        let mut one = budget.share();
        let mut other = budget.share();
        assert!(one.take(MOST - 10) && other.take(10));
        assert!(!other.take(1) && !one.take(usize::MAX));
        drop(one);
        assert!(other.take(MOST - 10) && !budget.share().take(1));
        drop(other);
        assert!(budget.share().take(2 * MOST));
    }
}
