//! The write buffer: rows in generations, and a queue of batches.
//!
//! New rows go into the *young* generation, the newest skip list, which readers search while it grows. The
//! young generation is *frozen*, and a new one begins, when it is large enough at a seal, or when a flush
//! starts between two batches. A flush writes complete batches from the oldest generations and drops a
//! generation as a whole once it is durable. Rows are never removed from a list, so a reader's snapshot (see
//! `view`) does not change.

use crate::tables::{Consistent, Row, RowKey, Seal, Table, TableOp};
use crate::tombstones::Tombstones;
use bytes::Bytes;
use crossbeam_skiplist::SkipMap;
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Memory of a buffered row beside its record, in bytes: list node, handle, allocator overhead.
const ROW_OVERHEAD: usize = 128;

/// Bytes of a large row that count as one row, so that large values do not make a large transaction.
const BYTES_PER_ROW: u64 = 1024;

/// The weight of `rows` rows with `disk` bytes in total, for limits that are given in rows.
fn weight(rows: usize, disk: u64) -> usize {
    rows.max((disk / BYTES_PER_ROW) as usize)
}

/// The number of a batch since the store was opened, from 1.
pub(crate) type Batch = u64;

/// A row with its batch. A flush ignores rows of the open batch.
struct BatchRow {
    batch: Batch,
    row: Row,
    /// For a deletion of many keys, all its tombstones. They share this one entry of the skip list, and `row`
    /// is the last of them.
    packed: Option<Arc<dyn Tombstones>>,
}

impl BatchRow {
    /// The rows of the entry at `key`, from `start` on. `start` must not be greater than `key`.
    fn rows(&self, key: RowKey, start: Bound<RowKey>) -> impl Iterator<Item = (RowKey, Row)> + use<> {
        let single = self.packed.is_none().then(|| (key, self.row.clone()));
        single
            .into_iter()
            .chain(self.packed.clone().into_iter().flat_map(move |packed| packed.rows_from(start)))
    }
}

/// One skip list of rows.
pub(crate) struct Generation {
    rows: SkipMap<RowKey, BatchRow>,
    // The range of main revisions, so that reads of other rows need no search. It is extended before
    // a row is inserted, so readers may see it wider than the rows.
    lowest: AtomicU64,
    highest: AtomicU64,
    // The last batch with rows here; 0 while it is still growing.
    frozen_at: AtomicU64,
}

/// The main revision in a row's key: the revision that clients see, without the sub revision.
pub(crate) fn main_of(key: &RowKey) -> u64 {
    let mut main = [0; 8];
    main.copy_from_slice(&key[..8]);
    u64::from_be_bytes(main)
}

impl Generation {
    pub(crate) fn new() -> Generation {
        Generation {
            rows: SkipMap::new(),
            lowest: AtomicU64::new(u64::MAX),
            highest: AtomicU64::new(0),
            frozen_at: AtomicU64::new(0),
        }
    }

    fn insert(&self, key: RowKey, batch_row: BatchRow) {
        let main = main_of(&key);
        self.lowest.fetch_min(main, Ordering::Release);
        self.highest.fetch_max(main, Ordering::Release);
        self.rows.insert(key, batch_row);
    }

    pub(crate) fn get(&self, key: &RowKey) -> Option<Row> {
        // Packed tombstones are stored under their last key, so the row may be in the next entry.
        let entry = self.may_hold(key).then(|| self.rows.lower_bound(Bound::Included(key)))??;
        if entry.key() == key {
            return Some(entry.value().row.clone());
        }
        let (found, row) = entry.value().packed.clone()?.rows_from(Bound::Included(*key)).next()?;
        (found == *key).then_some(row)
    }

    /// The rows of a range, in order.
    pub(crate) fn range(&self, range: (Bound<RowKey>, Bound<RowKey>)) -> impl Iterator<Item = (RowKey, Row)> {
        let entries = self.rows.range((range.0, Bound::Unbounded));
        let rows = entries.flat_map(move |entry| entry.value().rows(*entry.key(), range.0));
        rows.take_while(move |(key, _)| range.contains(key))
    }

    /// The rows that a flush writes, in order.
    pub(crate) fn rows_of(&self, work: &Work) -> impl Iterator<Item = (RowKey, Row)> {
        let batches = work.after + 1..=work.through;
        let entries = self.rows.iter().filter(move |entry| batches.contains(&entry.value().batch));
        entries.flat_map(|entry| entry.value().rows(*entry.key(), Bound::Unbounded))
    }

    /// The keys of the first and the last row, if there are any.
    pub(crate) fn ends(&self) -> impl Iterator<Item = RowKey> {
        let first = self.range((Bound::Unbounded, Bound::Unbounded)).next().map(|(key, _)| key);
        first.into_iter().chain(self.rows.back().map(|entry| *entry.key()))
    }

    /// The number of rows.
    pub(crate) fn count(&self) -> usize {
        self.rows.iter().map(|entry| entry.value().packed.as_ref().map_or(1, |packed| packed.count())).sum()
    }

    fn may_hold(&self, key: &RowKey) -> bool {
        let main = main_of(key);
        self.lowest.load(Ordering::Acquire) <= main && main <= self.highest.load(Ordering::Acquire)
    }

    pub(crate) fn overlaps(&self, range: &impl RangeBounds<RowKey>) -> bool {
        let lowest = self.lowest.load(Ordering::Acquire);
        let highest = self.highest.load(Ordering::Acquire);
        let starts = match range.start_bound() {
            Bound::Included(key) | Bound::Excluded(key) => main_of(key),
            Bound::Unbounded => 0,
        };
        let ends = match range.end_bound() {
            Bound::Included(key) | Bound::Excluded(key) => main_of(key),
            Bound::Unbounded => u64::MAX,
        };
        lowest <= ends && starts <= highest
    }

    /// Whether the generation is frozen and all its rows belong to batches up to `through`.
    pub(crate) fn is_covered(&self, through: Batch) -> bool {
        let frozen_at = self.frozen_at.load(Ordering::Acquire);
        frozen_at != 0 && frozen_at <= through
    }
}

/// An element of the flush queue.
pub(crate) enum Item {
    /// A sealed batch, whose rows are in the generations.
    Sealed { batch: Batch, rows: usize, memory: usize, disk: u64, seal: Seal },
    /// Table changes outside the log.
    Ops(Vec<TableOp>),
    /// Rows to remove.
    Removals(Vec<RowKey>),
}

/// The part of the queue that one flush writes.
#[derive(Default)]
pub(crate) struct Work {
    /// The rows of batches after `after` up to and including `through`.
    pub(crate) after: Batch,
    pub(crate) through: Batch,
    pub(crate) rows: usize,
    pub(crate) ops: Vec<TableOp>,
    pub(crate) removals: Vec<RowKey>,
    /// The position in the log, if there is a sealed batch.
    pub(crate) consistent: Option<Consistent>,
    /// [`Seal::last_request`] of the last sealed batch.
    pub(crate) last_request: Option<u64>,
    /// The sequence number, in the [`Overlay`], of the last table change that this flush writes.
    pub(crate) stamp: u64,
    /// Bytes of memory that the flush frees, and of disk space that it needs.
    pub(crate) memory: usize,
    pub(crate) disk: u64,
    /// Whether items are left in the queue for another flush.
    pub(crate) more: bool,
}

impl Work {
    pub(crate) fn is_empty(&self) -> bool {
        self.consistent.is_none() && self.ops.is_empty() && self.removals.is_empty()
    }
}

/// The writers' side of the buffer. It is under one lock, which is never held during disk I/O.
pub(crate) struct Queue {
    pub(crate) young: Arc<Generation>,
    /// The number of rows in the young generation, and their bytes on disk.
    young_rows: usize,
    young_disk: u64,
    // The open batch, and items that were added meanwhile. Removals may refer to rows of this batch,
    // so they are queued behind it.
    open: Batch,
    open_rows: usize,
    open_memory: usize,
    open_disk: u64,
    after_open_batch: Vec<Item>,
    items: VecDeque<Item>,
    // The last batch that a flush has taken, and the number of table changes that all flushes have taken.
    flushed: Batch,
    taken_ops: u64,
    /// Whether a flush has taken items and not yet finished.
    in_flight: bool,
    // The number of items ever added to the queue and taken from it.
    added: u64,
    taken: u64,
    /// The log index of the last seal.
    last_index: u64,
}

impl Queue {
    pub(crate) fn new(young: Arc<Generation>, durable_index: u64) -> Queue {
        Queue {
            young,
            young_rows: 0,
            young_disk: 0,
            open: 1,
            open_rows: 0,
            open_memory: 0,
            open_disk: 0,
            after_open_batch: Vec::new(),
            items: VecDeque::new(),
            flushed: 0,
            taken_ops: 0,
            in_flight: false,
            added: 0,
            taken: 0,
            last_index: durable_index,
        }
    }

    /// Adds a row to the open batch. Returns its bytes in memory and on disk.
    pub(crate) fn insert(&mut self, key: RowKey, row: Row) -> (usize, u64) {
        let memory = row.record.len() + ROW_OVERHEAD;
        let disk = crate::tables::row_bytes(row.record.len());
        self.young.insert(key, BatchRow { batch: self.open, row, packed: None });
        self.count(1, memory, disk)
    }

    /// Adds the tombstones of one deletion, which need `disk` bytes, to the open batch. Returns their bytes
    /// in memory and on disk.
    pub(crate) fn insert_packed(&mut self, packed: Arc<dyn Tombstones>, disk: u64) -> (usize, u64) {
        let rows = packed.count();
        let memory = packed.memory() + ROW_OVERHEAD;
        let (key, row) = packed.row(rows - 1);
        self.young.insert(key, BatchRow { batch: self.open, row, packed: Some(packed) });
        self.count(rows, memory, disk)
    }

    /// Adds new rows to the totals of the young generation and the open batch. Returns `memory` and `disk`.
    fn count(&mut self, rows: usize, memory: usize, disk: u64) -> (usize, u64) {
        self.young_rows += rows;
        self.young_disk += disk;
        self.open_rows += rows;
        self.open_memory += memory;
        self.open_disk += disk;
        (memory, disk)
    }

    /// Ends the open batch. Returns the memory of its table changes, in bytes.
    pub(crate) fn seal(&mut self, seal: Seal, overlay: &mut Overlay) -> usize {
        assert!(
            seal.index >= self.last_index,
            "batch sealed at index {} after one at {}: applied entries never go back",
            seal.index,
            self.last_index
        );
        self.last_index = seal.index;
        let ops = ops_memory(&seal.ops);
        overlay.add(&seal.ops);
        self.added += 1;
        self.items.push_back(Item::Sealed {
            batch: self.open,
            rows: std::mem::take(&mut self.open_rows),
            memory: std::mem::take(&mut self.open_memory) + ops,
            disk: std::mem::take(&mut self.open_disk),
            seal,
        });
        self.open += 1;
        for item in std::mem::take(&mut self.after_open_batch) {
            self.enqueue(item, overlay);
        }
        ops
    }

    /// Queues an item that is not a batch. Returns its bytes in memory.
    pub(crate) fn push(&mut self, item: Item, overlay: &mut Overlay) -> usize {
        let memory = match &item {
            Item::Ops(ops) => ops_memory(ops),
            Item::Removals(keys) => keys.len() * size_of::<RowKey>(),
            Item::Sealed { .. } => unreachable!("batches are sealed, not pushed"),
        };
        if self.open_rows > 0 {
            self.after_open_batch.push(item);
        } else {
            self.enqueue(item, overlay);
        }
        memory
    }

    fn enqueue(&mut self, item: Item, overlay: &mut Overlay) {
        if let Item::Ops(ops) = &item {
            overlay.add(ops);
        }
        self.added += 1;
        self.items.push_back(item);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// The last Raft configuration in the queue, if there is one.
    pub(crate) fn newest_conf_state(&self) -> Option<Bytes> {
        self.items.iter().rev().find_map(|item| match item {
            Item::Sealed { seal, .. } => seal.conf_state.clone(),
            Item::Ops(_) | Item::Removals(_) => None,
        })
    }

    /// Whether the queue is empty and no flush is running.
    pub(crate) fn is_drained(&self) -> bool {
        self.items.is_empty() && !self.in_flight
    }

    /// The number of items ever added to the queue, and of those taken from it.
    pub(crate) fn progress(&self) -> (u64, u64) {
        (self.added, self.taken)
    }

    /// Marks the running flush as finished.
    pub(crate) fn finished(&mut self) {
        self.in_flight = false;
    }

    /// Clears the buffer when the store is replaced by a state at `durable_index`. The counters are not
    /// reset, since callers may be waiting for them to reach a certain value.
    pub(crate) fn reset(&mut self, young: Arc<Generation>, durable_index: u64, overlay: &mut Overlay) {
        overlay.clear();
        *self = Queue {
            open: self.open + 1,
            flushed: self.open,
            taken_ops: overlay.stamp,
            added: self.added,
            taken: self.added,
            ..Queue::new(young, durable_index)
        };
    }

    /// The size of the young generation, in rows of ordinary size.
    pub(crate) fn young_weight(&self) -> usize {
        weight(self.young_rows, self.young_disk)
    }

    /// Freezes the young generation, unless it is empty or a batch is open.
    pub(crate) fn rotate(&mut self) -> Option<Arc<Generation>> {
        if self.open_rows > 0 || self.young_rows == 0 {
            return None;
        }
        (self.young_rows, self.young_disk) = (0, 0);
        let frozen = std::mem::replace(&mut self.young, Arc::new(Generation::new()));
        frozen.frozen_at.store(self.open - 1, Ordering::Release);
        Some(frozen)
    }

    /// Takes the oldest items, until their rows, table changes and removals add up to `limit`. The first item
    /// is taken even if it exceeds the limit, except that a long list of removals is split.
    pub(crate) fn take(&mut self, limit: usize) -> Work {
        let mut work = Work { after: self.flushed, through: self.flushed, ..Work::default() };
        let mut budget = limit.max(1);
        while let Some(item) = self.items.front_mut() {
            let cost = match item {
                Item::Sealed { rows, disk, seal, .. } => weight(*rows, *disk) + seal.ops.len(),
                Item::Ops(ops) => ops.len(),
                Item::Removals(_) => 0,
            };
            if !work.is_empty() && (budget == 0 || cost > budget) {
                break;
            }
            budget = budget.saturating_sub(cost);
            // Removals are charged to the budget here, because a list that exceeds it can be split.
            if let Item::Removals(keys) = item
                && keys.len() > budget
            {
                let rest = keys.split_off(budget.max(1));
                let part = std::mem::replace(keys, rest);
                work.memory += part.len() * size_of::<RowKey>();
                work.removals.extend(part);
                break;
            }
            let item = self.items.pop_front().expect("the front was just looked at");
            self.taken += 1;
            match item {
                Item::Sealed { batch, rows, memory, disk, seal } => {
                    work.through = batch;
                    work.rows += rows;
                    work.memory += memory;
                    work.disk += disk;
                    work.ops.extend(seal.ops);
                    work.last_request = seal.last_request;
                    let consistent = work.consistent.get_or_insert_default();
                    (consistent.index, consistent.term) = (seal.index, seal.term);
                    if seal.conf_state.is_some() {
                        consistent.conf_state = seal.conf_state;
                    }
                }
                Item::Ops(ops) => {
                    work.memory += ops_memory(&ops);
                    work.ops.extend(ops);
                }
                Item::Removals(keys) => {
                    budget -= keys.len();
                    work.memory += keys.len() * size_of::<RowKey>();
                    work.removals.extend(keys);
                }
            }
        }
        self.flushed = work.through;
        self.taken_ops += work.ops.len() as u64;
        work.stamp = self.taken_ops;
        self.in_flight = !work.is_empty();
        work.more = !self.items.is_empty();
        work
    }
}

fn ops_memory(ops: &[TableOp]) -> usize {
    ops.iter().map(|op| 2 * ROW_OVERHEAD + op.key.len() + op.value.as_ref().map_or(0, Bytes::len)).sum()
}

/// Changes of tables that are sealed and not flushed.
#[derive(Default)]
pub(crate) struct Overlay {
    tables: [BTreeMap<Bytes, (u64, Option<Bytes>)>; Table::ALL.len()],
    // The sequence number of the last change. Changes are numbered in the order of the queue, and `tables`
    // stores each change with its number.
    stamp: u64,
}

impl Overlay {
    fn add(&mut self, ops: &[TableOp]) {
        for op in ops {
            self.stamp += 1;
            self.tables[op.table as usize].insert(op.key.clone(), (self.stamp, op.value.clone()));
        }
    }

    fn clear(&mut self) {
        self.tables = Default::default();
    }

    /// The change of this key, if there is one: a value or `None` for a removal.
    pub(crate) fn get(&self, table: Table, key: &[u8]) -> Option<Option<Bytes>> {
        self.tables[table as usize].get(key).map(|(_, value)| value.clone())
    }

    /// All changes of this table, in key order.
    pub(crate) fn of(&self, table: Table) -> Vec<(Bytes, Option<Bytes>)> {
        let entries = self.tables[table as usize].iter();
        entries.map(|(key, (_, value))| (key.clone(), value.clone())).collect()
    }

    /// Removes the changes that a flush has written: `ops`, the last of which has number `through`.
    pub(crate) fn forget(&mut self, ops: &[TableOp], through: u64) {
        for op in ops {
            let entries = &mut self.tables[op.table as usize];
            if entries.get(&op.key).is_some_and(|(stamp, _)| *stamp <= through) {
                entries.remove(&op.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(queue: &mut Queue, index: u64, rows: i64, size: usize) {
        for sub in 0..rows {
            let row = Row { tombstone: false, record: Bytes::from(vec![0; size]) };
            queue.insert(crate::row_key(index as i64, sub), row);
        }
        queue.seal(Seal { index, ..Seal::default() }, &mut Overlay::default());
    }

    #[test]
    fn large_values_make_small_transactions() {
        let mut queue = Queue::new(Arc::new(Generation::new()), 0);
        for index in 1..=10 {
            batch(&mut queue, index, 1, 100 << 10);
        }
        assert!(queue.young_weight() >= 1000);
        let work = queue.take(250);
        assert_eq!((work.rows, work.through, work.more), (2, 2, true));
        // One batch goes through however large it is.
        batch(&mut queue, 11, 1, 10 << 20);
        assert_eq!(queue.take(700).rows, 7);
        assert_eq!(queue.take(700).rows, 1, "the next would exceed the limit");
        assert_eq!(queue.take(700).rows, 1);
        assert!(queue.take(800).is_empty());
    }

    #[test]
    fn a_generation_is_frozen_between_batches_only() {
        let mut queue = Queue::new(Arc::new(Generation::new()), 0);
        assert!(queue.rotate().is_none(), "it is empty");
        batch(&mut queue, 1, 2, 10);
        let row = Row { tombstone: false, record: Bytes::new() };
        queue.insert(crate::row_key(2, 0), row);
        assert!(queue.rotate().is_none(), "a batch is half written");
        queue.seal(Seal { index: 2, ..Seal::default() }, &mut Overlay::default());
        let frozen = queue.rotate().expect("there are rows and no open batch");
        assert!(!frozen.is_covered(1) && frozen.is_covered(2));
        assert!(!queue.young.is_covered(u64::MAX), "it is still growing");
    }

    #[test]
    #[should_panic(expected = "sealed at index 4 after one at 5")]
    fn a_decreasing_index_panics() {
        let mut queue = Queue::new(Arc::new(Generation::new()), 5);
        batch(&mut queue, 4, 0, 0);
    }
}
