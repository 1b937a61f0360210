//! The tombstones of a deletion of many keys, which together occupy one entry of the write buffer.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use crate::tables::{Row, RowKey, row_key};

/// Tombstones (rows that record a deletion) at consecutive sub revisions of one main revision. An
/// implementation may produce the records on demand, but must not take a lock for that which a caller of the
/// backend may hold.
pub trait Tombstones: Send + Sync {
    /// The number of rows, which is never 0.
    fn count(&self) -> usize;

    /// The main and the sub revision of the row at a position.
    fn revision(&self, at: usize) -> (i64, i64);

    /// The record of the row at a position.
    fn record(&self, at: usize) -> Bytes;

    /// The length in bytes of the record at a position.
    fn record_len(&self, at: usize) -> usize;

    /// The memory of all rows, in bytes.
    fn memory(&self) -> usize;
}

impl dyn Tombstones {
    pub(crate) fn row(&self, at: usize) -> (RowKey, Row) {
        (self.key(at), Row { tombstone: true, record: self.record(at) })
    }

    /// The rows from `start` on, in order.
    pub(crate) fn rows_from(self: Arc<Self>, start: Bound<RowKey>) -> impl Iterator<Item = (RowKey, Row)> {
        let is_before = |key: RowKey| match start {
            Bound::Included(start) => key < start,
            Bound::Excluded(start) => key <= start,
            Bound::Unbounded => false,
        };
        let mut low = 0;
        let mut high = self.count();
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
