//! A compact representation of long runs of deletions, which are called *packed* deletions.
//!
//! One short Raft entry can delete a million keys. An [`Event`] and a buffered row for each key would occupy
//! several times as much memory as the index. Instead, the keys are stored once ([`DeletedKeys`]), and the
//! transaction, the backend's write buffer and all watchers share them through [`Deletions`].

use std::ops::{Bound, Range};
use std::sync::Arc;

use api::key_range::KeyRange;
use backend::Tombstones as _;
use bytes::Bytes;

use crate::deleted_keys::DeletedKeys;
use crate::event::Event;
use crate::events::{Events, Span};
use crate::history::Version;
use crate::record::{self, Header};
use crate::revision::Revision;

/// The fewest consecutive deletions that are packed. A shorter run becomes single events.
pub(crate) const MIN_PACKED: usize = 1_024;

/// Deletions of ascending keys at consecutive sub revisions of one transaction. Clones and slices share the
/// keys.
#[derive(Clone, Debug)]
pub struct Deletions {
    /// The keys of the whole run, as the rows of their tombstones.
    pub(crate) rows: Arc<DeletedKeys>,
    /// The positions in `rows` that belong to this slice.
    within: Range<usize>,
}

impl Deletions {
    /// The number of deletions.
    pub fn count(&self) -> usize {
        self.within.len()
    }

    /// The total length of the stored records of these deletions, in bytes.
    pub fn bytes(&self) -> usize {
        self.rows.bytes_before(self.within.end) - self.rows.bytes_before(self.within.start)
    }

    /// The revision of the deletion at a position.
    pub fn revision(&self, at: usize) -> Revision {
        let (main, sub) = self.rows.revision(self.within.start + at);
        Revision::new(main, sub)
    }

    /// The key at a position.
    pub fn key(&self, at: usize) -> Bytes {
        self.rows.key(self.within.start + at)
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
        Event::tombstone(&self.key(at), self.revision(at))
    }

    /// The index's entry for the deletion at a position.
    pub(crate) fn version(&self, at: usize) -> Version {
        Version::tombstone(self.revision(at), self.row_len(at))
    }

    /// The length of [`Event::record`] at a position.
    pub(crate) fn record_len(&self, at: usize) -> usize {
        // The event's record has the `mod_revision` in addition to the key.
        let header = Header { mod_revision: self.revision(at).main, ..Header::default() };
        self.row_len(at) + record::encoded_len(&header, &[])
    }

    pub(crate) fn slice(&self, part: Range<usize>) -> Deletions {
        assert!(part.end <= self.count(), "{part:?} of {} deletions", self.count());
        let start = self.within.start;
        Deletions { rows: Arc::clone(&self.rows), within: start + part.start..start + part.end }
    }

    /// The length of the stored row at a position. Unlike the event's record, the row holds only the key.
    fn row_len(&self, at: usize) -> usize {
        self.rows.record_len(self.within.start + at)
    }

    fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> usize {
        self.rows.partition_point(is_before).clamp(self.within.start, self.within.end) - self.within.start
    }
}

/// Collects deletions, and appends them to [`Events`]: packed if many follow each other, else one by one.
#[derive(Default)]
pub(crate) struct Packer(DeletedKeys);

impl Packer {
    /// Adds a deletion. If it does not continue the collected run, that run is first appended to `events`.
    /// [`DeletedKeys`] stores keys in blocks, and can read a dropped block again from the index. If this key
    /// completes a block, the collected keys are returned, so that the caller can drop that block from
    /// memory.
    pub(crate) fn push(&mut self, key: &[u8], at: Revision, events: &mut Events) -> Option<&mut DeletedKeys> {
        if !self.0.is_continued_by(key, at) {
            self.finish(events);
            self.0.first = at;
        }
        self.0.push(key).then_some(&mut self.0)
    }

    /// Appends the collected deletions to `events`. `push_span` turns fewer than [`MIN_PACKED`] into single
    /// events.
    pub(crate) fn finish(&mut self, events: &mut Events) {
        if self.0.count() == 0 {
            return;
        }
        let mut keys = std::mem::take(&mut self.0);
        keys.close_block();
        events.push_span(Span::Packed(Deletions { within: 0..keys.count(), rows: Arc::new(keys) }));
    }
}
