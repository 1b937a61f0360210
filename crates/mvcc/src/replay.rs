//! Reads past events, for watchers that are behind.

use std::ops::ControlFlow;

use crate::chunks::Chunks;
use crate::deletions::Packer;
use crate::error::{ReadError, malformed_row};
use crate::event::Event;
use crate::events::Events;
use crate::history::Version;
use crate::record::{Header, Malformed, encoded_len, is_bump};
use crate::revision::Revision;
use crate::store::Store;

/// The events of some consecutive revisions.
#[derive(Clone, Debug)]
pub struct History {
    /// The events that passed the filter, in order; whole revisions only.
    pub events: Events,
    /// The first revision that was not read.
    pub next: i64,
}

/// Maximum number of rows that one call reads, rounded up to a whole revision, however few of them pass the
/// filter.
const ROWS_PER_CALL: usize = 4_096;

/// The same in bytes: rows that the filter refuses are read, too.
const BYTES_PER_CALL: usize = 4 << 20;

impl Store {
    /// Returns the events from revision `from` up to and including `to` or the current one, but not more than
    /// `max_bytes` of records, rounded up to a whole revision. The rest begins at [`History::next`].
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
    ) -> Result<History, ReadError> {
        // The view is taken under the same lock as the compacted revision, so a later compaction removes
        // nothing from it.
        let (current, compact_revision, view) = {
            let state = self.shared.state.read();
            (state.current, state.compact, self.shared.backend.view()?)
        };
        if from < compact_revision {
            return Err(ReadError::Compacted { compact_revision });
        }
        let from = from.max(0);
        let to = to.min(current);
        if from > to {
            return Ok(History { events: Events::default(), next: from });
        }
        let mut piece = Piece { next: to + 1, max_bytes, ..Piece::default() };
        let bounds = (Revision::new(from, 0).to_row_key(), Revision::new(to + 1, 0).to_row_key());
        view.for_each_row(bounds.0, bounds.1, |key, tombstone, record| {
            piece.row(Revision::from_row_key(key), tombstone, record, filter)
        })?;
        if piece.malformed {
            return Err(malformed_row(piece.last));
        }
        piece.deletions.finish(&mut piece.events);
        Ok(History { events: piece.events, next: piece.next })
    }
}

#[derive(Default)]
struct Piece {
    events: Events,
    /// The deletions after `events`.
    deletions: Packer,
    chunks: Chunks,
    bytes: usize,
    rows: usize,
    /// The bytes of all these rows.
    read: usize,
    max_bytes: usize,
    /// The last row.
    last: Revision,
    next: i64,
    malformed: bool,
}

impl Piece {
    fn row(
        &mut self,
        at: Revision,
        tombstone: bool,
        record: &[u8],
        filter: &mut dyn FnMut(&[u8]) -> bool,
    ) -> ControlFlow<()> {
        let full = self.bytes >= self.max_bytes || self.rows >= ROWS_PER_CALL || self.read >= BYTES_PER_CALL;
        if full && at.main != self.last.main && self.rows > 0 {
            self.next = at.main;
            return ControlFlow::Break(());
        }
        self.rows += 1;
        self.read += record.len();
        self.last = at;
        self.malformed = self.add(at, tombstone, record, filter).is_err();
        if self.malformed { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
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
    fn rows_that_the_filter_refuses_count_as_read() {
        let backend = Backend::open(Storage::memory(), Options::default()).expect("a store in memory");
        let (store, mut writer, _) = Store::open(backend).expect("an empty store");
        for _ in 0..100 {
            let mut txn = writer.begin();
            txn.put(Bytes::from_static(b"large"), vec![0; 100_000].into(), 0);
            txn.commit();
        }
        let (mut next, mut calls) = (2, 0);
        while next <= 101 {
            let piece = store.history(next, 101, 1 << 20, &mut |_| false).expect("it can be read");
            assert!(piece.events.is_empty() && piece.next > next);
            next = piece.next;
            calls += 1;
        }
        assert_eq!(calls, 3, "4 MiB each");
    }
}
