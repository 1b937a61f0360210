//! The rows of a long deletion, packed into one allocation.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use crate::tables::{Row, RowKey, row_key};

/// Tombstones at consecutive sub revisions of one main revision. Each occupies four bytes beside its record.
#[derive(Debug)]
pub struct Tombstones {
    main: i64,
    first_sub: i64,
    records: Bytes,
    /// Where each record ends in `records`.
    ends: Vec<u32>,
}

impl Tombstones {
    /// The rows from the revision `main.first_sub` on. `ends` has the end of each row's record in `records`.
    ///
    /// # Panics
    /// If there are no rows, or the last one does not end with `records`.
    pub fn new(main: i64, first_sub: i64, records: Bytes, ends: Vec<u32>) -> Tombstones {
        assert_eq!(ends.last().map(|&end| end as usize), Some(records.len()), "the end of the last record");
        Tombstones { main, first_sub, records, ends }
    }

    /// The number of rows, which is never 0.
    pub fn count(&self) -> usize {
        self.ends.len()
    }

    /// The main and the sub revision of the row at a position.
    pub fn revision(&self, at: usize) -> (i64, i64) {
        (self.main, self.first_sub + at as i64)
    }

    /// The record of the row at a position.
    pub fn record(&self, at: usize) -> &[u8] {
        &self.records[self.bytes_before(at)..self.ends[at] as usize]
    }

    /// The length of the records before a position.
    pub fn bytes_before(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(0, |last| self.ends[last] as usize)
    }

    /// The memory of all rows, in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.records.len() + size_of_val(&self.ends[..])
    }

    pub(crate) fn row(&self, at: usize) -> (RowKey, Row) {
        (self.key(at), Row { tombstone: true, record: self.records.slice_ref(self.record(at)) })
    }

    /// The rows from `start` on, in order.
    pub(crate) fn rows_from(self: Arc<Self>, start: Bound<RowKey>) -> impl Iterator<Item = (RowKey, Row)> {
        let is_before = |key: RowKey| match start {
            Bound::Included(start) => key < start,
            Bound::Excluded(start) => key <= start,
            Bound::Unbounded => false,
        };
        let (mut low, mut high) = (0, self.count());
        while low < high {
            let middle = low.midpoint(high);
            (low, high) = if is_before(self.key(middle)) { (middle + 1, high) } else { (low, middle) };
        }
        (low..self.count()).map(move |at| self.row(at))
    }

    fn key(&self, at: usize) -> RowKey {
        let (main, sub) = self.revision(at);
        row_key(main, sub)
    }
}
