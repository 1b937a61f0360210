//! Reads past events, for watchers that are behind.

use std::cell::RefCell;
use std::ops::ControlFlow;

use api::key_range::KeyRange;
use parking_lot::RwLockReadGuard;

use crate::chunks::Chunks;
use crate::cost::Cost;
use crate::deletions::{MIN_PACKED, Packer};
use crate::error::{ReadError, malformed_row, missing_row};
use crate::event::Event;
use crate::events::Events;
use crate::history::Version;
use crate::rare_changes::RareChanges;
use crate::record::{Header, Malformed, encoded_len, is_bump};
use crate::revision::Revision;
use crate::store::{State, Store};

/// The events of some consecutive revisions.
#[derive(Clone, Debug)]
pub struct PastEvents {
    /// The events that passed the filter, in order; whole revisions only.
    pub events: Events,
    /// The first revision that was not read.
    pub next: i64,
}

/// Maximum number of rows that one call reads, rounded up to a whole revision, however few of them pass the
/// filter.
const ROWS_PER_CALL: usize = 4_096;

/// Maximum number of bytes that one call reads, rounded up to a whole revision. Rows that the filter rejects
/// count too, except for their long values, which are not read.
const BYTES_PER_CALL: usize = 4 << 20;

/// The memory that a listed event needs in addition to its record: the event, its copy in a watcher's queue,
/// and its encoding.
const EVENT_BYTES: usize = 2 * size_of::<Event>() + 32;

/// The memory that a packed deletion needs in addition to its record: its offset, and its share of a block's
/// header.
const PACKED_BYTES: usize = 8;

impl Store {
    /// Returns the events whose keys pass `filter`, from revision `from` up to and including `to` or the
    /// current revision, whichever is lower. It reads no more than `max_bytes` of records, rounded up to a
    /// whole revision. The rest begins at [`PastEvents::next`].
    ///
    /// # Errors
    /// [`ReadError::Compacted`] when `from` is below the compacted revision;
    /// [`ReadError::Storage`] when the backend fails.
    pub fn history(
        &self,
        from: i64,
        to: i64,
        max_bytes: usize,
        filter: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<PastEvents, ReadError> {
        self.read_piece(from, to, Piece { max_bytes, max_memory: None, ..Piece::default() }, filter)
    }

    /// As [`Store::history`], but never rounds up: the events occupy at most `max_memory` bytes, and few rows
    /// are visited. If the first revision exceeds that, [`PastEvents::next`] is `from`.
    ///
    /// # Errors
    /// As for [`Store::history`].
    pub fn short_history(
        &self,
        from: i64,
        to: i64,
        max_memory: usize,
        filter: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<PastEvents, ReadError> {
        self.read_piece(from, to, Piece::short(max_memory), filter)
    }

    /// As [`Store::short_history`] for the keys of `ranges`, but finds their changes by the index and reads
    /// no other row. This suits keys that change rarely. Returns `None` if it would be slower than reading
    /// all rows, or if more than about `budget` keys have changed.
    ///
    /// # Errors
    /// As for [`Store::history`].
    pub fn rare_history(
        &self,
        ranges: &[&KeyRange],
        from: i64,
        to: i64,
        max_memory: usize,
        budget: usize,
    ) -> Result<Option<PastEvents>, ReadError> {
        let (current, index, view) = {
            let state = self.state_from(from)?;
            (state.current, state.index.clone(), self.shared.backend.view()?)
        };
        let to = to.min(current).max(from - 1);
        let Some(changes) = RareChanges::find(&index, ranges, from, to, budget) else { return Ok(None) };
        drop(index);
        let mut piece = Piece { next: changes.next, ..Piece::short(max_memory) };
        for at in changes.rows {
            let read = |tombstone, record: &[u8]| piece.row(at, tombstone, Some(record), &mut |_| true);
            if view.read(&at.to_row_key(), read)?.ok_or_else(|| missing_row(at))?.is_break() {
                break;
            }
        }
        piece.finish().map(Some)
    }

    /// Returns the number of rows in a revision ([`Cost::keys`]), and the memory that its events need if they
    /// pass the filter ([`Cost::memory`]). Reads no long value.
    ///
    /// # Errors
    /// As for [`Store::history`].
    pub fn revision_cost(
        &self,
        revision: i64,
        filter: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<Cost, ReadError> {
        let (_, view) = self.view_from(revision)?;
        let mut cost = Cost::default();
        // The length of the current run of deletions. A run is packed from `MIN_PACKED` deletions on.
        let mut deletions = 0;
        let bounds = (Revision::new(revision, 0).to_row_key(), Revision::new(revision + 1, 0).to_row_key());
        view.for_each_head(bounds.0, bounds.1, |_, tombstone, head, length| {
            cost.keys += 1;
            // A malformed row is reported when it is read.
            if Header::parse(head).is_ok_and(|header| filter(header.key)) {
                deletions = if tombstone { deletions + 1 } else { 0 };
                // A record below 4 KiB is copied when its event is encoded, so it counts twice. A packed
                // deletion is not copied.
                let copies = if deletions <= MIN_PACKED && length < 4 << 10 { 2 } else { 1 };
                cost.memory +=
                    copies * length + if deletions > MIN_PACKED { PACKED_BYTES } else { EVENT_BYTES };
            }
            ControlFlow::Continue(())
        })?;
        Ok(cost)
    }

    /// The current revision, and a view that has all revisions from `from` on.
    fn view_from(&self, from: i64) -> Result<(i64, backend::View), ReadError> {
        let state = self.state_from(from)?;
        Ok((state.current, self.shared.backend.view()?))
    }

    /// Locks the state for reading, or fails if revision `from` is compacted. A later compaction removes
    /// nothing from a view that is opened under this lock.
    fn state_from(&self, from: i64) -> Result<RwLockReadGuard<'_, State>, ReadError> {
        let state = self.shared.state.read();
        if from < state.compact {
            return Err(ReadError::Compacted { compact_revision: state.compact });
        }
        Ok(state)
    }

    fn read_piece(
        &self,
        from: i64,
        to: i64,
        mut piece: Piece,
        filter: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<PastEvents, ReadError> {
        let (current, view) = self.view_from(from)?;
        let from = from.max(0);
        let to = to.min(current);
        if from > to {
            return Ok(PastEvents { events: Events::default(), next: from });
        }
        piece.next = to + 1;
        let bounds = (Revision::new(from, 0).to_row_key(), Revision::new(to + 1, 0).to_row_key());
        let filter = RefCell::new(filter);
        // A malformed row is reported when it is added.
        let is_wanted =
            |head: &[u8]| Header::parse(head).map_or(true, |header| filter.borrow_mut()(header.key));
        view.for_each_wanted_row(bounds.0, bounds.1, is_wanted, |key, tombstone, record| {
            piece.row(Revision::from_row_key(key), tombstone, record, *filter.borrow_mut())
        })?;
        piece.finish()
    }
}

/// Collects the events of one call, row by row, and ends at a revision boundary once a limit is reached.
#[derive(Default)]
struct Piece {
    /// The events of complete revisions.
    complete_events: Events,
    /// The events of the revision that is being read.
    events: Events,
    /// The run of deletions that follows `events` and is still being collected.
    deletions: Packer,
    /// The shared buffers into which the records are copied.
    chunks: Chunks,
    /// The bytes of the records of the collected events.
    bytes: usize,
    /// The number of rows that were visited.
    rows: usize,
    /// The bytes of all records that were read, whether or not they passed the filter.
    read: usize,
    /// No new revision is begun once `bytes` has reached this limit.
    max_bytes: usize,
    /// The memory that the events need so far. If it exceeds `max_memory`, the revision that is being read is
    /// dropped.
    memory: usize,
    max_memory: Option<usize>,
    /// The revision of the last row that was read.
    last: Revision,
    /// The first revision that the piece does not cover.
    next: i64,
    /// Whether the row at `last` could not be decoded.
    malformed: bool,
}

impl Piece {
    /// A piece whose events need at most `max_memory`. It begins no new revision beyond half of that, so that
    /// a partly read revision seldom has to be dropped.
    fn short(max_memory: usize) -> Piece {
        Piece { max_bytes: max_memory / 2, max_memory: Some(max_memory), ..Piece::default() }
    }

    fn finish(mut self) -> Result<PastEvents, ReadError> {
        if self.malformed {
            return Err(malformed_row(self.last));
        }
        self.close_revision();
        Ok(PastEvents { events: self.complete_events, next: self.next })
    }

    /// Adds one row, and breaks when the piece is complete. `record` is `None` if the filter has already
    /// rejected the row.
    fn row(
        &mut self,
        at: Revision,
        tombstone: bool,
        record: Option<&[u8]>,
        filter: &mut dyn FnMut(&[u8]) -> bool,
    ) -> ControlFlow<()> {
        if at.main != self.last.main && self.rows > 0 {
            self.close_revision();
            if self.bytes >= self.max_bytes || self.rows >= ROWS_PER_CALL || self.read >= BYTES_PER_CALL {
                self.next = at.main;
                return ControlFlow::Break(());
            }
        }
        self.rows += 1;
        self.read += record.map_or(0, <[u8]>::len);
        self.last = at;
        self.malformed = record.is_some_and(|record| self.add(at, tombstone, record, filter).is_err());
        if self.is_exceeded() {
            (self.events, self.deletions, self.next) = (Events::default(), Packer::default(), at.main);
            return ControlFlow::Break(());
        }
        if self.malformed { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Whether a piece with a memory limit has passed a hard limit, so that its last revision must be
    /// dropped.
    fn is_exceeded(&self) -> bool {
        let is_long = self.rows > 2 * ROWS_PER_CALL || self.read > 2 * BYTES_PER_CALL;
        self.max_memory.is_some_and(|max_memory| self.memory > max_memory || is_long)
    }

    fn close_revision(&mut self) {
        self.deletions.finish(&mut self.events);
        self.complete_events.append(&mut self.events);
    }

    fn add(
        &mut self,
        at: Revision,
        tombstone: bool,
        record: &[u8],
        filter: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<(), Malformed> {
        if is_bump(tombstone, record) {
            return Ok(());
        }
        let header = Header::parse(record)?;
        if !filter(header.key) {
            return Ok(());
        }
        self.memory += record.len() + EVENT_BYTES;
        if self.is_exceeded() {
            return Ok(());
        }
        if tombstone {
            self.bytes +=
                encoded_len(&Header { key: header.key, mod_revision: at.main, ..Header::default() }, &[]);
            self.deletions.push(header.key, at, &mut self.events);
        } else {
            let version = Version::from_row(at, &header, record.len())?;
            self.bytes += record.len();
            self.deletions.finish(&mut self.events);
            self.events.push(Event::of(&version, header.key.len(), self.chunks.copy(record)));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use backend::{Backend, Options, Storage};
    use bytes::Bytes;

    use super::*;

    #[test]
    fn the_index_finds_the_same_events_as_a_scan() {
        let mut found = 0;
        let mut cut = 0;
        for seed in 0..20 {
            let random = &mut testkit::Random::new(seed);
            let backend = Backend::open(Storage::memory(), Options::default()).expect("a store in memory");
            let (store, mut writer, _) = Store::open(backend).expect("an empty store");
            let key = |number: u64| Bytes::from(format!("{number:03}"));
            let range = |random: &mut testkit::Random| {
                // One key has enough versions for several chunks.
                let first = if random.one_in(6) { 7 } else { random.below(200) };
                match random.one_in(2) {
                    true => KeyRange::Key(key(first)),
                    false => KeyRange::range(key(first), key(first + 1 + random.below(12))),
                }
            };
            for _ in 0..600 {
                let mut txn = writer.begin();
                for _ in 0..=random.below(4) {
                    let range = range(random);
                    if random.one_in(20) {
                        txn.delete_range(&range, |_, _| ());
                    } else {
                        txn.put(
                            Bytes::copy_from_slice(range.start()),
                            vec![0; random.below(99) as usize].into(),
                            0,
                        );
                    }
                }
                txn.commit();
            }
            let compacted = random.below(300) as i64;
            _ = writer.schedule_compaction(compacted);
            for _ in 0..30 {
                store.compact_step(20).expect("a step");
                let ranges: Vec<KeyRange> = (0..=random.below(3)).map(|_| range(random)).collect();
                let from = compacted + random.below(300) as i64;
                let to = random.below(700) as i64;
                let memory = 500 << random.below(10);
                let budget = 1 << random.below(8);
                let rare = store.rare_history(&ranges.iter().collect::<Vec<_>>(), from, to, memory, budget);
                let Some(rare) = rare.expect("it can be read") else { continue };
                let mut filter = |key: &[u8]| ranges.iter().any(|range| range.contains(key));
                let scan =
                    store.history(from, rare.next - 1, usize::MAX, &mut filter).expect("it can be read");
                let listed = |history: &PastEvents| -> Vec<_> {
                    history.events.iter().map(|event| (event.revision, event.record.clone())).collect()
                };
                assert_eq!((listed(&rare), rare.next), (listed(&scan), scan.next), "seed {seed}");
                assert!(rare.next <= from.max(to + 1));
                found += rare.events.len();
                cut += usize::from(rare.next <= to.min(store.current_revision()));
            }
            let compacted = store.rare_history(&[&range(random)], compacted - 1, 700, 1 << 20, 100);
            assert!(matches!(compacted, Err(ReadError::Compacted { .. })), "seed {seed}");
        }
        assert!(found > 1_000 && cut > 20, "{found} events, {cut} incomplete reads");
    }

    #[test]
    fn rows_that_the_filter_refuses_count_as_read() {
        let backend = Backend::open(Storage::memory(), Options::default()).expect("a store in memory");
        let (store, mut writer, _) = Store::open(backend).expect("an empty store");
        for _ in 0..100 {
            let mut txn = writer.begin();
            txn.put(Bytes::from_static(b"large"), vec![0; 100_000].into(), 0);
            txn.commit();
        }
        let mut next = 2;
        let mut calls = 0;
        while next <= 101 {
            let piece = store.history(next, 101, 1 << 20, &mut |_| false).expect("it can be read");
            assert!(piece.events.is_empty() && piece.next > next);
            next = piece.next;
            calls += 1;
        }
        assert_eq!(calls, 3, "4 MiB each");
    }
}
