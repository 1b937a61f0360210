//! A queue of leases by time, whose entries may be stale.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use crate::lease::LeaseId;

/// A time at which a lease must be checked. Ordered by time; the other fields make the order deterministic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Slot {
    pub(crate) at: Duration,
    pub(crate) id: LeaseId,
    /// Distinguishes the lease from an earlier one with the same ID, whose slots are stale.
    pub(crate) generation: u64,
}

/// The number of stale slots that are always tolerated, so that a lessor with few leases does not sweep at
/// every revocation.
const SLACK: usize = 1024;

/// A min-heap of [`Slot`]s. The caller checks whether a slot is stale.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    heap: BinaryHeap<Reverse<Slot>>,
}

impl Schedule {
    pub(crate) fn from_slots(slots: Vec<Slot>) -> Self {
        Schedule { heap: slots.into_iter().map(Reverse).collect() }
    }

    pub(crate) fn push(&mut self, slot: Slot) {
        self.heap.push(Reverse(slot));
    }

    /// The earliest time in the queue.
    pub(crate) fn first(&self) -> Option<Duration> {
        self.heap.peek().map(|Reverse(slot)| slot.at)
    }

    /// Removes and returns the earliest slot, if it is due.
    pub(crate) fn pop_due(&mut self, now: Duration) -> Option<Slot> {
        if self.first()? > now {
            return None;
        }
        self.heap.pop().map(|Reverse(slot)| slot)
    }

    /// Removes stale slots, for which `alive` is false, once they outnumber the `live_count` valid slots by
    /// more than [`SLACK`].
    pub(crate) fn sweep(&mut self, live_count: usize, mut alive: impl FnMut(&Slot) -> bool) {
        if self.heap.len() > 2 * live_count + SLACK {
            self.heap.retain(|Reverse(slot)| alive(slot));
            self.heap.shrink_to(2 * live_count + SLACK);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.heap.len()
    }
}
