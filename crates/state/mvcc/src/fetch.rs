//! Reads selected records from the backend, without an allocation for each.

use backend::{FoundRecord, View};
use bytes::Bytes;

use crate::chunks::Chunks;
use crate::error::{ReadError, missing_row};
use crate::overlay::Overlay;
use crate::query::Records;
use crate::record::Record;
use crate::record_cache::RecordCache;
use crate::revision::Revision;
use crate::select::Stored;

/// Fetches the records of a selection. A [`Stored`] is the revision and the length of one selected record.
pub(crate) struct Fetch<'a> {
    view: View,
    /// The uncommitted changes of the transaction that reads, if any.
    overlay: Option<&'a Overlay>,
    record_cache: &'a RecordCache,
}

impl<'a> Fetch<'a> {
    pub(crate) fn new(view: View, overlay: Option<&'a Overlay>, record_cache: &'a RecordCache) -> Fetch<'a> {
        Fetch { view, overlay, record_cache }
    }

    /// Calls `take` with each record and its position in `stored`, in any order.
    pub(crate) fn visit_stored(
        &self,
        stored: &[Stored],
        mut take: impl FnMut(usize, &[u8]),
    ) -> Result<(), ReadError> {
        let mut committed = Vec::with_capacity(stored.len());
        for (place, revision) in stored.iter().map(Stored::revision).enumerate() {
            match self.uncommitted_record(revision) {
                Some(bytes) => take(place, &bytes),
                None => committed.push((revision, place)),
            }
        }
        self.visit(committed, |place, found| found.read().map(|bytes| take(place, bytes)))
    }

    /// Reads the records of the selected versions, in their order.
    pub(crate) fn fetch(&self, picked: &[Stored]) -> Result<Records, ReadError> {
        if let [one] = picked {
            let one = one.revision();
            let read = || self.view.get(&one.to_row_key())?.ok_or_else(|| missing_row(one));
            // A transaction's own record is not cached: the transaction may be dropped, and its revision used
            // again.
            let record =
                self.uncommitted_record(one).map_or_else(|| self.record_cache.get_or_read(one, read), Ok)?;
            return Ok(vec![Record(record)]);
        }
        let mut records = vec![Record(Bytes::new()); picked.len()];
        let mut stored = Vec::with_capacity(picked.len());
        for (place, revision) in picked.iter().map(Stored::revision).enumerate() {
            match self.uncommitted_record(revision) {
                Some(bytes) => records[place].0 = bytes,
                None => stored.push((revision, place)),
            }
        }
        // All records are copied into a few large buffers. That includes the records that are still in the
        // backend's write buffer: if they were shared instead, a client that reads slowly would keep the
        // allocation of each one alive.
        let mut chunks = Chunks::default();
        self.visit(stored, |place, found| found.read().map(|bytes| records[place].0 = chunks.copy(bytes)))?;
        Ok(records)
    }

    /// Calls `take` with the record at each revision and the position that is paired with that revision, in
    /// any order.
    pub(crate) fn visit(
        &self,
        mut stored: Vec<(Revision, usize)>,
        mut take: impl FnMut(usize, FoundRecord<'_, '_>) -> Result<(), backend::Error>,
    ) -> Result<(), ReadError> {
        // The number of unwanted rows that the backend may scan past. With 0, it looks each row up.
        let mut max_other_rows = 0;
        if is_dense(stored.iter().map(|(revision, _)| revision.main)) {
            stored.sort_unstable();
            max_other_rows = stored.len() * ROWS_PER_LOOKUP;
        }
        let keys: Vec<_> = stored.iter().map(|(revision, _)| revision.to_row_key()).collect();
        // `read_each` returns how many keys it found before the first missing one. So if `found` is less than
        // the number of keys, the row of `stored[found]` is missing.
        let found = self.view.read_each(&keys, max_other_rows, |at, found| take(stored[at].1, found))?;
        stored.get(found).map_or(Ok(()), |(revision, _)| Err(missing_row(*revision)))
    }

    /// Returns the record at `revision` if the reading transaction itself wrote it and has not committed it
    /// yet.
    fn uncommitted_record(&self, revision: Revision) -> Option<Bytes> {
        let changes = self.overlay.filter(|overlay| !overlay.is_empty())?.changes();
        (revision.main == changes.revision(0).main).then(|| changes.get(revision.sub as usize).record.clone())
    }
}

/// The number of rows that a scan reads in the time of one lookup.
const ROWS_PER_LOOKUP: usize = 4;

/// Up to this number of rows, lookups are always at least as fast as a scan.
const MAX_ROWS_WITHOUT_SCAN: usize = 8;

/// Whether one scan over these main revisions is faster than a lookup for each. This is common for keys that
/// were written one after the other.
pub(crate) fn is_dense(mains: impl ExactSizeIterator<Item = i64> + Clone) -> bool {
    let (Some(first), Some(last)) = (mains.clone().min(), mains.clone().max()) else { return false };
    mains.len() > MAX_ROWS_WITHOUT_SCAN && (last - first) as u64 <= (mains.len() * ROWS_PER_LOOKUP) as u64
}
