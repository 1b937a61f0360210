//! A cache of the records that reads of single keys have returned.
//!
//! The record of a revision never changes, and the index decides which revision a read sees. So no write or
//! compaction has to invalidate anything. Only a snapshot of another member replaces the cache, together with
//! the index.
//!
//! The cache is direct-mapped: each revision has one fixed slot in one shard. When a shard exceeds its share
//! of the capacity, the CLOCK algorithm evicts the records that were not read since its hand last passed
//! them.

use bytes::Bytes;
use parking_lot::Mutex;

use crate::revision::Revision;

/// The number of shards. Each shard has its own lock.
const SHARDS: usize = 64;

/// The cache has one slot per this many bytes of capacity.
const BYTES_PER_SLOT: usize = 256;

/// The longest record that is cached. For a longer record, the copy costs more than the backend lookup that
/// the cache would save.
pub(crate) const MAX_RECORD: usize = 4 << 10;

#[derive(Default)]
pub(crate) struct RecordCache {
    /// The capacity in bytes, including the slots.
    capacity: usize,
    /// Empty if the cache is disabled.
    shards: Box<[Mutex<Shard>]>,
}

#[derive(Default)]
struct Shard {
    /// Empty until the first record is cached.
    slots: Vec<Slot>,
    /// The bytes of the slots and their records.
    bytes: usize,
    /// The slot that the CLOCK algorithm examined last.
    hand: usize,
}

/// A cached record with its revision. `was_read` is the reference bit of the CLOCK algorithm.
#[derive(Clone, Default)]
struct Slot {
    main: i64,
    sub: u32,
    was_read: bool,
    /// Empty if the slot is free.
    record: Box<[u8]>,
}

impl RecordCache {
    pub(crate) fn new(capacity: usize) -> RecordCache {
        // The cache is disabled if a shard could not hold two of the longest records.
        let shards = if capacity / SHARDS < 2 * MAX_RECORD { 0 } else { SHARDS };
        RecordCache { capacity, shards: (0..shards).map(|_| Mutex::default()).collect() }
    }

    pub(crate) fn capacity(&self) -> usize {
        self.capacity
    }

    /// The record at a revision: a copy from the cache, or else the result of `read`, which is then cached.
    pub(crate) fn get_or_read<E>(
        &self,
        at: Revision,
        read: impl FnOnce() -> Result<Bytes, E>,
    ) -> Result<Bytes, E> {
        if let Some(record) = self.visit(at, Bytes::copy_from_slice) {
            return Ok(record);
        }
        let record = read()?;
        if let Some((shard, position)) = self.place(at).filter(|_| record.len() <= MAX_RECORD) {
            let slot = Slot { main: at.main, sub: at.sub as u32, was_read: false, record: record[..].into() };
            shard.lock().insert(position, slot, self.capacity / SHARDS);
        }
        Ok(record)
    }

    /// Calls `take` with the cached record of revision `at`, while the shard is locked. Returns `None` if the
    /// record is not cached.
    pub(crate) fn visit<T>(&self, at: Revision, take: impl FnOnce(&[u8]) -> T) -> Option<T> {
        let (shard, position) = self.place(at)?;
        let mut shard = shard.lock();
        let slot = shard.slots.get_mut(position)?;
        ((slot.main, slot.sub) == (at.main, at.sub as u32) && !slot.record.is_empty()).then(|| {
            slot.was_read = true;
            take(&slot.record)
        })
    }

    /// The shard of a revision, and its slot there. None if the cache is disabled.
    fn place(&self, at: Revision) -> Option<(&Mutex<Shard>, usize)> {
        // The factor spreads the changes of one transaction over the table.
        let number = (at.main as usize).wrapping_add((at.sub as usize).wrapping_mul(0x9e37_79b1));
        let shard = self.shards.get(number % SHARDS)?;
        Some((shard, number / SHARDS % (self.capacity / SHARDS / BYTES_PER_SLOT)))
    }
}

impl Shard {
    fn insert(&mut self, position: usize, slot: Slot, budget: usize) {
        if self.slots.is_empty() {
            self.slots = vec![Slot::default(); budget / BYTES_PER_SLOT];
            self.bytes = size_of_val(&self.slots[..]);
        }
        self.bytes -= std::mem::take(&mut self.slots[position]).record.len();
        self.bytes += slot.record.len();
        while self.bytes > budget {
            self.hand = (self.hand + 1) % self.slots.len();
            let other = &mut self.slots[self.hand];
            if !std::mem::take(&mut other.was_read) {
                self.bytes -= std::mem::take(other).record.len();
            }
        }
        self.slots[position] = slot;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPACITY: usize = 1 << 20;

    /// Reads a record whose bytes depend on its revision. Returns whether it was cached.
    fn is_hit(cache: &RecordCache, main: i64, sub: i64, length: usize) -> bool {
        let record: Bytes = format!("{main}.{sub}.").bytes().cycle().take(length).collect();
        let mut is_hit = true;
        let found = cache.get_or_read(Revision::new(main, sub), || {
            is_hit = false;
            Ok::<_, ()>(record.clone())
        });
        assert_eq!(found, Ok(record));
        is_hit
    }

    #[test]
    fn every_revision_gets_its_own_record_within_the_capacity() {
        let cache = RecordCache::new(CAPACITY);
        let mut random = testkit::Random::new(1);
        let hits = (0..20_000).filter(|_| {
            let main = random.below(6_000);
            let sub = random.below(3);
            is_hit(&cache, main, sub, [20, 20, 300, MAX_RECORD, MAX_RECORD + 1][main as usize % 5])
        });
        assert!(hits.count() > 100);
        let bytes = |shard: &Shard| {
            shard.slots.iter().map(|slot| size_of::<Slot>() + slot.record.len()).sum::<usize>()
        };
        assert!(cache.shards.iter().map(|shard| bytes(&shard.lock())).sum::<usize>() <= CAPACITY);
    }

    #[test]
    fn frequently_read_records_are_evicted_last() {
        let cache = RecordCache::new(CAPACITY);
        assert!(!is_hit(&cache, 0, 0, 2_000));
        for other in 1..60 {
            assert!(is_hit(&cache, 0, 0, 2_000));
            is_hit(&cache, other * SHARDS as i64, 0, 2_000);
        }
        assert!(!is_hit(&cache, SHARDS as i64, 0, 2_000));
        let disabled = RecordCache::default();
        assert!(!is_hit(&disabled, 1, 0, 10) && !is_hit(&disabled, 1, 0, 10));
    }
}
