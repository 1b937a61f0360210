//! Lists of records that are read on demand.
//!
//! The index has the length of every record, so the size of a response is known before any of it is read. A
//! [`RecordList`] keeps 16 bytes for each record, and the caller reads the records in parts while it sends
//! them.

use std::fmt;
use std::ops::Range;

use bytes::BytesMut;

use crate::error::{ReadError, missing_row};
use crate::fetch::is_dense;
use crate::key_list::KeyList;
use crate::query::Records;
use crate::record_cache;
use crate::rows::Rows;
use crate::select::{Stored, StoredList};

/// The records of a response, in order. They stay readable whatever is compacted meanwhile.
pub struct RecordList(List);

enum List {
    InMemory(Records),
    /// The revision and length of each record, and the handle through which their rows are read.
    Stored(StoredList, Rows),
    /// Records without values, which are built from a snapshot of the index.
    Keys(Box<KeyList>),
}

impl From<Records> for RecordList {
    fn from(records: Records) -> Self {
        RecordList(List::InMemory(records))
    }
}

impl fmt::Debug for RecordList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} records of {} bytes", self.len(), self.bytes())
    }
}

impl RecordList {
    pub(crate) fn stored(stored: StoredList, rows: Rows) -> RecordList {
        RecordList(List::Stored(stored, rows))
    }

    pub(crate) fn keys(keys: Box<KeyList>) -> RecordList {
        RecordList(List::Keys(keys))
    }

    /// The number of records.
    pub fn len(&self) -> usize {
        match &self.0 {
            List::InMemory(records) => records.len(),
            List::Stored(stored, _) => stored.len(),
            List::Keys(keys) => keys.lengths.len(),
        }
    }

    /// Whether there are no records.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The length of the record at a position, in bytes.
    pub fn length(&self, at: usize) -> usize {
        match &self.0 {
            List::InMemory(records) => records[at].0.len(),
            List::Stored(stored, _) => stored[at].length as usize,
            List::Keys(keys) => keys.lengths[at] as usize,
        }
    }

    /// The length of each record, in bytes.
    pub fn lengths(&self) -> impl Iterator<Item = usize> {
        (0..self.len()).map(|at| self.length(at))
    }

    /// The length of all records, in bytes.
    pub fn bytes(&self) -> usize {
        self.lengths().sum()
    }

    /// The memory that the list itself occupies, in bytes.
    pub fn memory(&self) -> usize {
        match &self.0 {
            List::InMemory(records) => size_of_val(&records[..]) + self.bytes(),
            List::Stored(stored, _) => size_of_val(&stored[..]),
            List::Keys(keys) => keys.memory(),
        }
    }

    /// Keeps only the first `len` records.
    pub fn truncate(&mut self, len: usize) {
        match &mut self.0 {
            List::InMemory(records) => records.truncate(len),
            List::Stored(stored, _) => stored.truncate(len),
            List::Keys(keys) => keys.lengths.truncate(len),
        }
    }

    /// The positions from `from` on whose records have at most `bytes` bytes together, but at least one if
    /// any is left.
    pub fn part(&self, from: usize, bytes: usize) -> Range<usize> {
        let mut sum = 0;
        let fits = (from..self.len()).take_while(|&at| {
            sum += self.length(at);
            sum <= bytes
        });
        from..(from + fits.count().max(1)).min(self.len())
    }

    /// Whether reading all records at once is much faster than reading them in parts of `bytes` bytes. That
    /// is the case if the records are short, and the revisions of the whole list are dense enough to be read
    /// in one sequential scan, while the revisions of the first part alone are too scattered for a scan.
    pub fn is_faster_at_once(&self, bytes: usize) -> bool {
        let List::Stored(stored, _) = &self.0 else { return false };
        let is_near = |stored: &[Stored]| is_dense(stored.iter().map(|stored| stored.revision().main));
        let part = self.part(0, bytes);
        // The records count as short if, on average, they are small enough for the record cache.
        part.len() > bytes / record_cache::MAX_RECORD && is_near(stored) && !is_near(&stored[part])
    }

    /// Reads the records at these positions.
    ///
    /// # Errors
    /// When the backend fails.
    pub fn read(&self, part: Range<usize>) -> Result<Records, ReadError> {
        match &self.0 {
            List::InMemory(records) => Ok(records[part].to_vec()),
            // The first `fetch` prepares a reader, here without a transaction's uncommitted changes. The
            // second reads the records.
            List::Stored(stored, rows) => rows.fetch(None)?.fetch(&stored[part]),
            List::Keys(keys) => Ok(keys.read(part)),
        }
    }

    /// Appends the records at these positions to `out`. `prefix` writes what precedes a record of the given
    /// length.
    ///
    /// # Errors
    /// When the backend fails.
    pub fn write(
        &self,
        part: Range<usize>,
        out: &mut BytesMut,
        mut prefix: impl FnMut(usize, &mut BytesMut),
    ) -> Result<(), ReadError> {
        let mut append = |record: &[u8]| {
            prefix(record.len(), out);
            out.extend_from_slice(record);
        };
        let (stored, rows) = match &self.0 {
            List::Stored(stored, rows) => (&stored[part], rows),
            List::InMemory(_) | List::Keys(_) => {
                self.read(part)?.iter().for_each(|record| append(&record.0));
                return Ok(());
            }
        };
        // Only reads of a single key use the cache of records.
        if let ([one], 1) = (stored, self.len())
            && one.length as usize <= record_cache::MAX_RECORD
        {
            if !rows.visit_cached(one.revision(), &mut append)? {
                let record = rows.fetch(None)?.fetch(stored)?.remove(0).0;
                if record.len() != one.length as usize {
                    return Err(missing_row(one.revision()));
                }
                append(&record);
            }
            return Ok(());
        }
        // `begins` has the offset in `out` of each record for which space has been made so far. `changed` is
        // the revision of a row whose length differs from the index's, which is reported as a missing row.
        let mut begins: Vec<usize> = Vec::with_capacity(stored.len());
        let mut changed = None;
        let places = stored.iter().map(Stored::revision).zip(0..).collect();
        rows.fetch(None)?.visit(places, |place, found| {
            if found.length() != stored[place].length as usize {
                changed = Some(stored[place].revision());
                return Ok(());
            }
            // A short record that is next in the response is appended, which saves writing zeros first.
            if let Some(record) = found.if_whole().filter(|_| place == begins.len()) {
                prefix(record.len(), out);
                begins.push(out.len());
                out.extend_from_slice(record);
                return Ok(());
            }
            // Records arrive in any order. So space is made, as zeros, for all records up to this one.
            for next in stored.get(begins.len()..=place).unwrap_or_default() {
                prefix(next.length as usize, out);
                begins.push(out.len());
                out.resize(out.len() + next.length as usize, 0);
            }
            let space = &mut out[begins[place]..][..found.length()];
            found.read_into(space)
        })?;
        changed.map_or(Ok(()), |revision| Err(missing_row(revision)))
    }
}
