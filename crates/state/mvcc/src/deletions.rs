//! Long deletions, packed.
//!
//! One short entry can delete a million keys. An [`Event`] and a buffered row for each would occupy several times as much
//! as the index. [`Deletions`] keeps only the keys, once, for the transaction, the write buffer and all watchers.

use std::ops::{Bound, Range};
use std::sync::Arc;

use api::key_range::KeyRange;
use backend::Tombstones;

use crate::event::Event;
use crate::events::Events;
use crate::history::Version;
use crate::record::{self, Header};
use crate::revision::Revision;

/// Fewer deletions in a row are listed as single events.
pub(crate) const MIN_PACKED: usize = 1_024;

/// The most bytes of keys in one allocation, whose offsets have 32 bits.
const MAX_BYTES: usize = 1 << 30;

/// Deletions of ascending keys at consecutive sub revisions of one transaction. Clones and slices share the keys.
#[derive(Clone, Debug)]
pub struct Deletions {
    pub(crate) rows: Arc<Tombstones>,
    /// The positions in `rows` that belong to this slice.
    within: Range<usize>,
}

impl Deletions {
    /// The number of deletions.
    pub fn count(&self) -> usize {
        self.within.len()
    }

    /// The length of their stored records, in bytes.
    pub fn bytes(&self) -> usize {
        self.rows.bytes_before(self.within.end) - self.rows.bytes_before(self.within.start)
    }

    /// The revision of the deletion at a position.
    pub fn revision(&self, at: usize) -> Revision {
        let (main, sub) = self.rows.revision(self.within.start + at);
        Revision::new(main, sub)
    }

    /// The key at a position.
    pub fn key(&self, at: usize) -> &[u8] {
        key_of(self.row(at))
    }

    /// The positions of the keys in a range.
    pub fn positions(&self, range: &KeyRange) -> Range<usize> {
        let start = self.partition_point(|key| key < range.start());
        let end = match range.end() {
            _ if range.is_empty() => start,
            Bound::Included(end) => self.partition_point(|key| key <= end),
            Bound::Excluded(end) => self.partition_point(|key| key < end),
            Bound::Unbounded => self.count(),
        };
        start..end.max(start)
    }

    /// The position of a key.
    pub(crate) fn find(&self, key: &[u8]) -> Option<usize> {
        let at = self.partition_point(|other| other < key);
        (at < self.count() && self.key(at) == key).then_some(at)
    }

    pub(crate) fn event(&self, at: usize) -> Event {
        Event::tombstone(self.key(at), self.revision(at))
    }

    pub(crate) fn version(&self, at: usize) -> Version {
        Version::tombstone(self.revision(at), self.row(at).len())
    }

    /// The length of [`Event::record`] at a position.
    pub(crate) fn record_len(&self, at: usize) -> usize {
        let revision = Header { mod_revision: self.revision(at).main, ..Header::default() };
        self.row(at).len() + record::encoded_len(&revision, &[])
    }

    pub(crate) fn slice(&self, part: Range<usize>) -> Deletions {
        assert!(part.end <= self.count(), "{part:?} of {} deletions", self.count());
        let start = self.within.start;
        Deletions { rows: Arc::clone(&self.rows), within: start + part.start..start + part.end }
    }

    fn row(&self, at: usize) -> &[u8] {
        self.rows.record(self.within.start + at)
    }

    fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> usize {
        let (mut low, mut high) = (0, self.count());
        while low < high {
            let middle = low.midpoint(high);
            (low, high) = if is_before(self.key(middle)) { (middle + 1, high) } else { (low, middle) };
        }
        low
    }
}

fn key_of(row: &[u8]) -> &[u8] {
    Header::parse(row).expect("the packer has encoded it").key
}

/// Collects deletions, and appends them to [`Events`]: packed if many follow each other, else one by one.
#[derive(Default)]
pub(crate) struct Packer {
    first: Revision,
    records: Vec<u8>,
    ends: Vec<u32>,
    /// Where the last record begins.
    last: usize,
}

impl Packer {
    /// Adds a deletion. The earlier ones go to `events` if it does not continue them.
    pub(crate) fn push(&mut self, key: &[u8], at: Revision, events: &mut Events) {
        let continues = at == self.revision(self.ends.len())
            && self.records.len() < MAX_BYTES
            && key_of(&self.records[self.last..]) < key;
        if !continues {
            self.finish(events);
            self.first = at;
        }
        self.last = self.records.len();
        record::encode_into(&mut self.records, &Header { key, ..Header::default() });
        self.ends.push(u32::try_from(self.records.len()).expect("a key is shorter than 3 GiB"));
    }

    /// Appends the collected deletions to `events`.
    pub(crate) fn finish(&mut self, events: &mut Events) {
        if self.ends.len() >= MIN_PACKED {
            let Packer { first, records, ends, .. } = std::mem::take(self);
            let within = 0..ends.len();
            let rows = Arc::new(Tombstones::new(first.main, first.sub, records.into(), ends));
            return events.push_deletions(Deletions { rows, within });
        }
        let mut start = 0;
        for (at, &end) in self.ends.iter().enumerate() {
            events.push(Event::tombstone(key_of(&self.records[start..end as usize]), self.revision(at)));
            start = end as usize;
        }
        self.records.clear();
        self.ends.clear();
        self.last = 0;
    }

    fn revision(&self, at: usize) -> Revision {
        Revision::new(self.first.main, self.first.sub + at as i64)
    }
}
