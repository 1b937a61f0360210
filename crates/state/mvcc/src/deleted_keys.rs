//! The keys of a long deletion, in blocks that need not stay in memory.
//!
//! After a deletion, the index still has every deleted key. So a transaction keeps only its first blocks of
//! keys in memory. Of each later block it keeps the first key, and reads the block again from a snapshot of
//! the index on demand. A block is dropped only after a trial read has returned the same bytes. A dropped
//! block still costs four bytes per key, whatever the length of the keys.

use std::collections::VecDeque;
use std::fmt;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use api::key_range::KeyRange;
use backend::Tombstones;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::history::KeyHistory;
use crate::index::{Direction, Index};
use crate::record::{self, Header};
use crate::revision::Revision;

/// A block is closed as soon as its records reach this many bytes.
const BLOCK_BYTES: usize = 4 << 10;

/// How many blocks are cached after they were read from the index. So up to this many readers can be at
/// different blocks without evicting each other's block.
const CACHED_BLOCKS: usize = 32;

/// The source from which dropped blocks are read again: a snapshot of the index from before, during or after
/// the commit of the deleting transaction. Any of these snapshots shows the same keys at the revision before
/// the transaction.
pub(crate) struct IndexSource {
    revision: i64,
    /// The snapshot, and whether it has all changes of the transaction.
    index: Mutex<(Index, bool)>,
}

impl IndexSource {
    /// Creates the source for the transaction that will commit as `revision`.
    pub(crate) fn new(revision: i64, index: Index) -> IndexSource {
        IndexSource { revision, index: Mutex::new((index, false)) }
    }

    /// Replaces the snapshot with a newer one, which frees the nodes that only the old snapshot kept alive.
    pub(crate) fn advance(&self, index: &Index, is_committed: bool) {
        *self.index.lock() = (index.clone(), is_committed);
    }

    /// Encodes tombstone records for the keys from `first` on that existed before the transaction, until
    /// `length` bytes are reached. With a `lease`, only the keys of that lease are included.
    fn read(&self, first: &Bytes, lease: Option<i64>, length: usize) -> Vec<u8> {
        let mut records = Vec::with_capacity(length);
        let before = self.revision - 1;
        let visit = |key: &[u8], history: &KeyHistory| {
            if history.visible(before).is_some_and(|version| lease.is_none_or(|id| id == version.lease)) {
                record::encode_into(&mut records, &Header { key, ..Header::default() });
            }
            if records.len() < length { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let ((index, is_committed), range) = (self.index.lock().clone(), KeyRange::From(first.clone()));
        // After the commit every deleted key has changed since `before`, so the walk can skip unchanged
        // nodes.
        match is_committed {
            true => index.walk_changed(&range, before, visit),
            false => index.walk_existing(&range, before, Direction::Ascending, visit),
        }
        records
    }
}

/// The records of consecutive keys.
struct Block {
    /// The positions of the block's keys among all deleted keys.
    positions: Range<usize>,
    first_key: Bytes,
    records: Records,
}

/// Where a block's records are: in memory, or dropped and to be read again from the index.
enum Records {
    Kept(Bytes),
    InIndex { index_source: Arc<IndexSource>, lease: Option<i64> },
}

/// Ascending keys that were deleted at consecutive sub revisions, as the records of their tombstones.
#[derive(Default)]
pub(crate) struct DeletedKeys {
    /// The revision of the first deletion.
    pub(crate) first: Revision,
    /// The end offset of each record, as if all records were in one buffer.
    ends: Vec<u32>,
    blocks: Vec<Block>,
    /// The records that are not in a block yet.
    open: Vec<u8>,
    /// The key that was pushed last.
    last_key: Vec<u8>,
    /// The total length of the blocks that are in memory.
    kept: usize,
    /// Blocks that were read from the index, each with its position in `blocks`, the most recent first.
    cache: Mutex<VecDeque<(usize, Bytes)>>,
}

impl fmt::Debug for DeletedKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} deletions from {}", self.count(), self.first)
    }
}

impl DeletedKeys {
    /// Whether the deletion of `key` at revision `at` can be appended: it must have the next sub revision and
    /// a greater key.
    pub(crate) fn is_continued_by(&self, key: &[u8], at: Revision) -> bool {
        let (main, sub) = self.revision(self.count());
        // The size is capped because the offsets in `ends` have 32 bits.
        at == Revision::new(main, sub) && *self.last_key < *key && self.bytes_before(self.count()) < 1 << 30
    }

    /// Adds a key. True if it completes a block.
    pub(crate) fn push(&mut self, key: &[u8]) -> bool {
        let end = self.bytes_before(self.count()) + record::key_field_len(key.len());
        self.ends.push(u32::try_from(end).expect("a key is shorter than 3 GiB"));
        record::encode_into(&mut self.open, &Header { key, ..Header::default() });
        key.clone_into(&mut self.last_key);
        let is_complete = self.open.len() >= BLOCK_BYTES;
        if is_complete {
            self.close_block();
        }
        is_complete
    }

    /// Moves the records in `open` into a new block, which makes them readable.
    pub(crate) fn close_block(&mut self) {
        let positions = self.blocks.last().map_or(0, |last| last.positions.end)..self.count();
        if positions.is_empty() {
            return;
        }
        let records = Bytes::copy_from_slice(&self.open);
        let first_key = records.slice_ref(key_of(&records[..self.record_len(positions.start)]));
        self.kept += records.len();
        self.blocks.push(Block { positions, first_key, records: Records::Kept(records) });
        self.open.clear();
    }

    /// The bytes of the records that are in memory.
    pub(crate) fn kept(&self) -> usize {
        self.kept
    }

    /// Frees the records of the last block, if reading them from `index_source` yields the same bytes. With a
    /// `lease`, that read includes only the keys of the lease.
    pub(crate) fn drop_last_block(&mut self, index_source: &Arc<IndexSource>, lease: Option<i64>) {
        let Some(Block { first_key, records, .. }) = self.blocks.last_mut() else { return };
        if let Records::Kept(kept) = records
            && index_source.read(first_key, lease, kept.len()) == **kept
        {
            self.kept -= kept.len();
            // The key was a slice of the records, and would keep them in memory.
            *first_key = Bytes::copy_from_slice(first_key);
            *records = Records::InIndex { index_source: Arc::clone(index_source), lease };
        }
    }

    /// The total length in bytes of the records before the position `at`.
    pub(crate) fn bytes_before(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(0, |last| self.ends[last] as usize)
    }

    pub(crate) fn key(&self, at: usize) -> Bytes {
        let (block, record) = self.locate(at);
        block.slice_ref(key_of(&block[record]))
    }

    /// The position of the first key for which `is_before` is false. This reads one block at most.
    pub(crate) fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> usize {
        let next = self.blocks.partition_point(|block| is_before(&block.first_key));
        let Some(number) = next.checked_sub(1) else { return 0 };
        let records = self.block(number);
        let Range { start: mut low, end: mut high } = self.blocks[number].positions.clone();
        while low < high {
            let middle = low.midpoint(high);
            let key = key_of(&records[self.place_in(number, middle)]);
            (low, high) = if is_before(key) { (middle + 1, high) } else { (low, middle) };
        }
        low
    }

    /// Returns the records of the block that contains position `at`, and the byte range of that position's
    /// record in them.
    fn locate(&self, at: usize) -> (Bytes, Range<usize>) {
        let number = self.blocks.partition_point(|block| block.positions.end <= at);
        (self.block(number), self.place_in(number, at))
    }

    /// The byte range of the record at position `at` within the block `number`.
    fn place_in(&self, number: usize, at: usize) -> Range<usize> {
        let start = self.bytes_before(self.blocks[number].positions.start);
        self.bytes_before(at) - start..self.bytes_before(at + 1) - start
    }

    fn block(&self, number: usize) -> Bytes {
        let Block { positions, first_key, records } = &self.blocks[number];
        let (index_source, lease) = match records {
            Records::Kept(records) => return records.clone(),
            Records::InIndex { index_source, lease } => (index_source, *lease),
        };
        if let Some((_, records)) = self.cache.lock().iter().find(|(cached, _)| *cached == number) {
            return records.clone();
        }
        let length = self.bytes_before(positions.end) - self.bytes_before(positions.start);
        let records = Bytes::from(index_source.read(first_key, lease, length));
        assert_eq!(records.len(), length, "the index has the deleted keys at {positions:?} of {self:?}");
        let mut cache = self.cache.lock();
        cache.truncate(CACHED_BLOCKS - 1);
        cache.push_front((number, records.clone()));
        records
    }
}

impl Tombstones for DeletedKeys {
    fn count(&self) -> usize {
        self.ends.len()
    }

    fn revision(&self, at: usize) -> (i64, i64) {
        (self.first.main, self.first.sub + at as i64)
    }

    fn record(&self, at: usize) -> Bytes {
        let (block, record) = self.locate(at);
        block.slice(record)
    }

    fn record_len(&self, at: usize) -> usize {
        self.bytes_before(at + 1) - self.bytes_before(at)
    }

    fn memory(&self) -> usize {
        self.kept + size_of_val(&self.ends[..]) + size_of_val(&self.blocks[..])
    }
}

fn key_of(record: &[u8]) -> &[u8] {
    Header::parse(record).expect("it was encoded here").key
}
