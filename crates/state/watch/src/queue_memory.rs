//! The memory of a stream's queued events.
//!
//! A delivery may be in the queues of a thousand watchers of one stream. Its own memory counts once, and each
//! of its *places* in a queue adds [`PLACE_BYTES`]. The stream keeps one [`Entry`] per delivery, in the order
//! in which they were queued. Deliveries are sent in about the same order, so the list of entries stays
//! short.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::delivery::Delivery;
use crate::queued::QueuedDelivery;

/// The memory of one place in a watcher's queue, including an [`Entry`]. It is doubled because half of a
/// queue's capacity may be unused.
pub(crate) const PLACE_BYTES: usize = 2 * (size_of::<QueuedDelivery>() + size_of::<Entry>());

/// When the list of entries becomes empty, it is freed if its capacity exceeds this.
const MAX_IDLE_ENTRIES: usize = 64;

/// Counts the memory of one stream's queues. Each place of a delivery is one *reference* to its entry.
/// Invariant: `bytes` is the sum of `weight` over the entries that have references, plus [`PLACE_BYTES`] for
/// each reference.
#[derive(Debug, Default)]
pub(crate) struct QueueMemory {
    entries: VecDeque<Entry>,
    /// The number of entries that were removed from the front of `entries`.
    removed: u64,
    /// The memory of the queued deliveries and of their places.
    pub(crate) bytes: usize,
}

#[derive(Debug)]
struct Entry {
    /// The delivery's address, which identifies it while a queue holds it.
    address: usize,
    /// The delivery's own memory, in bytes.
    weight: usize,
    /// The number of references: the queues of this stream that hold the delivery.
    references: u32,
}

impl QueueMemory {
    /// Whether `delivery` was added last, so that another reference adds no weight.
    pub(crate) fn is_last(&self, delivery: &Arc<Delivery>) -> bool {
        let address = Arc::as_ptr(delivery) as usize;
        self.entries.back().is_some_and(|last| last.address == address && last.references > 0)
    }

    /// Adds a reference to `delivery` from one more watcher's queue. Returns the number of its entry.
    pub(crate) fn add(&mut self, delivery: &Arc<Delivery>) -> u64 {
        self.bytes += PLACE_BYTES;
        if !self.is_last(delivery) {
            let address = Arc::as_ptr(delivery) as usize;
            let weight = delivery.weight;
            self.bytes += weight;
            self.entries.push_back(Entry { address, weight, references: 0 });
        }
        if let Some(last) = self.entries.back_mut() {
            last.references += 1;
        }
        self.removed + self.entries.len() as u64 - 1
    }

    /// Removes one reference to a delivery. Returns the memory that the hub has freed: the place in the
    /// queue, plus the delivery if no queue of any stream holds it any more.
    pub(crate) fn release(&mut self, queued: QueuedDelivery) -> usize {
        self.bytes -= PLACE_BYTES;
        let entry = &mut self.entries[(queued.entry - self.removed) as usize];
        entry.references -= 1;
        if entry.references == 0 {
            assert!(self.bytes >= entry.weight, "{} bytes released of {}", entry.weight, self.bytes);
            self.bytes -= entry.weight;
        }
        while self.entries.front().is_some_and(|entry| entry.references == 0) {
            self.entries.pop_front();
            self.removed += 1;
        }
        if self.entries.is_empty() && self.entries.capacity() > MAX_IDLE_ENTRIES {
            self.entries = VecDeque::new();
        }
        PLACE_BYTES + if Arc::strong_count(&queued.delivery) == 1 { queued.delivery.weight } else { 0 }
    }
}
