//! Implements [`History`], through which unsynced watchers read past events, for `mvcc`'s [`Store`].
//! `short_events` is `events` with a strict memory limit. `rare_events` finds the events of seldom-changed
//! keys by the index, and returns `None` if that would be slower, or if more than about `budget` keys have
//! changed.

use std::ops::{Range, RangeInclusive};

use api::key_range::KeyRange;
use bytes::Bytes;
use mvcc::{Events, PreviousRecords, ReadError, Store};

use crate::history::{Chunk, History, HistoryError, Previous};

impl History for Store {
    fn events(
        &self,
        from: i64,
        to: i64,
        max_bytes: usize,
        filter: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<Chunk, HistoryError> {
        let piece = self.history(from, to, max_bytes, filter).map_err(HistoryError::from)?;
        Ok(Chunk { events: piece.events, next: piece.next })
    }

    fn short_events(
        &self,
        from: i64,
        to: i64,
        max_memory: usize,
        filter: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<Chunk, HistoryError> {
        let piece = self.short_history(from, to, max_memory, filter).map_err(HistoryError::from)?;
        Ok(Chunk { events: piece.events, next: piece.next })
    }

    fn rare_events(
        &self,
        ranges: &[&KeyRange],
        revisions: RangeInclusive<i64>,
        max_memory: usize,
        budget: usize,
    ) -> Result<Option<Chunk>, HistoryError> {
        let piece = self.rare_history(ranges, *revisions.start(), *revisions.end(), max_memory, budget)?;
        Ok(piece.map(|piece| Chunk { events: piece.events, next: piece.next }))
    }

    fn previous(&self, events: &Events) -> Result<Box<dyn Previous>, HistoryError> {
        Ok(Box::new(Store::previous(self, events)))
    }

    fn compact_revision(&self) -> i64 {
        Store::compact_revision(self)
    }
}

impl Previous for PreviousRecords {
    fn length(&self, event: usize) -> Option<usize> {
        PreviousRecords::length(self, event)
    }

    fn read(&self, events: Range<usize>) -> Result<Vec<Option<Bytes>>, HistoryError> {
        let records = PreviousRecords::read(self, events)?;
        Ok(records.into_iter().map(|record| record.map(|record| record.0)).collect())
    }
}

impl From<ReadError> for HistoryError {
    fn from(error: ReadError) -> HistoryError {
        match error {
            ReadError::Compacted { compact_revision } => HistoryError::Compacted(compact_revision),
            error if error.is_uncached() => HistoryError::Uncached,
            failure @ (ReadError::Future { .. } | ReadError::Storage(_)) => {
                HistoryError::Failed(failure.to_string())
            }
        }
    }
}
