//! The limit of the memory that all bodies of requests take while they arrive.
//!
//! Anybody who reaches the port can announce a message and never end it, on any number of connections. Messages that
//! are refused because of this are lost, which raft allows; without the limit the whole member could run out of memory.

use std::sync::atomic::{AtomicUsize, Ordering};

/// The answer to a refused request.
pub(crate) const TOO_MUCH: &str =
    "the receiving member has reached its memory limit for incoming peer requests";

/// The bytes that all bodies may take. A body that is alone may be longer, or it could never be received.
pub(crate) struct Budget {
    most: usize,
    taken: AtomicUsize,
}

/// The part of one body, which is returned when this is dropped.
pub(crate) struct Share<'a> {
    budget: &'a Budget,
    bytes: usize,
}

impl Budget {
    pub(crate) fn new(most: usize) -> Budget {
        Budget { most, taken: AtomicUsize::new(0) }
    }

    /// An empty share.
    pub(crate) fn share(&self) -> Share<'_> {
        Share { budget: self, bytes: 0 }
    }
}

impl Share<'_> {
    /// Takes more bytes. False if there are not so many left; then nothing changes.
    #[must_use]
    pub(crate) fn take(&mut self, bytes: usize) -> bool {
        let more = |taken: usize| {
            taken.checked_add(bytes).filter(|&sum| sum <= self.budget.most || taken == self.bytes)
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
        let (mut one, mut other) = (budget.share(), budget.share());
        assert!(one.take(MOST - 10) && other.take(10));
        assert!(!other.take(1) && !one.take(usize::MAX));
        drop(one);
        assert!(other.take(MOST - 10) && !budget.share().take(1));
        drop(other);
        assert!(budget.share().take(2 * MOST));
    }
}
