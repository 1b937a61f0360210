//! Read access to past events.

use std::fmt;
use std::ops::{Range, RangeInclusive};

use api::key_range::KeyRange;
use bytes::Bytes;
use mvcc::Events;

/// A source of past events: [`mvcc::Store`], or a list in tests.
pub trait History {
    /// The events of the revisions `from..=to` whose key passes `filter`, oldest first.
    ///
    /// Returns complete revisions. It may stop early, after at least one revision, once the events exceed
    /// `max_bytes`; [`Chunk::next`] is the first revision that was not read.
    ///
    /// # Errors
    /// [`HistoryError::Compacted`] when `from` is below the compact revision (at it is fine), and
    /// [`HistoryError::Failed`] when the storage cannot be read.
    fn events(
        &self,
        from: i64,
        to: i64,
        max_bytes: usize,
        filter: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<Chunk, HistoryError>;

    /// Like [`History::events`], but the events never exceed `max_memory` bytes. Reading stops before a
    /// revision that would exceed that limit, even if it is the first revision. The default implementation
    /// only calls `events`, and so does not enforce the limit strictly.
    ///
    /// # Errors
    /// As for [`History::events`].
    fn short_events(
        &self,
        from: i64,
        to: i64,
        max_memory: usize,
        filter: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<Chunk, HistoryError> {
        self.events(from, to, max_memory, filter)
    }

    /// Like [`History::short_events`], for `ranges` whose keys change rarely: it finds their events by the
    /// index, without reading the events of other keys. Returns `None` if that would be slower than
    /// `short_events`, or if more than about `budget` keys have changed. The default implementation always
    /// returns `None`.
    ///
    /// # Errors
    /// As for [`History::events`].
    fn rare_events(
        &self,
        _ranges: &[&KeyRange],
        _revisions: RangeInclusive<i64>,
        _max_memory: usize,
        _budget: usize,
    ) -> Result<Option<Chunk>, HistoryError> {
        Ok(None)
    }

    /// Finds the pair that each of `events` has replaced.
    ///
    /// # Errors
    /// [`HistoryError::Failed`] when the storage cannot be read.
    fn previous(&self, events: &Events) -> Result<Box<dyn Previous>, HistoryError>;

    /// Events below this revision were compacted.
    fn compact_revision(&self) -> i64;
}

/// The previous pairs of some events, as encoded `mvccpb.KeyValue`s, by the position of the event. An event
/// has none if it created its key, or if the revision before the event was already compacted when
/// [`History::previous`] was called.
pub trait Previous: fmt::Debug + Send + Sync {
    /// The length of a pair, in bytes.
    fn length(&self, event: usize) -> Option<usize>;

    /// Reads the pairs of these events.
    ///
    /// # Errors
    /// [`HistoryError::Failed`] when the storage cannot be read.
    fn read(&self, events: Range<usize>) -> Result<Vec<Option<Bytes>>, HistoryError>;
}

impl Previous for Vec<Option<Bytes>> {
    fn length(&self, event: usize) -> Option<usize> {
        self[event].as_ref().map(Bytes::len)
    }

    fn read(&self, events: Range<usize>) -> Result<Vec<Option<Bytes>>, HistoryError> {
        Ok(self[events].to_vec())
    }
}

/// The events of some consecutive revisions.
#[derive(Clone, Debug)]
pub struct Chunk {
    /// The events, in order.
    pub events: Events,
    /// The first revision that was not read.
    pub next: i64,
}

/// Why history could not be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HistoryError {
    /// The first requested revision is below this compact revision.
    Compacted(i64),
    /// The rows are not cached, and the caller had [forbidden waiting for the disk](mvcc::without_waiting).
    Uncached,
    /// The storage failed, with this error.
    Failed(String),
}

impl fmt::Display for HistoryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HistoryError::Compacted(revision) => write!(f, "history below revision {revision} is compacted"),
            HistoryError::Uncached => write!(f, "history is not in memory"),
            HistoryError::Failed(cause) => write!(f, "history cannot be read: {cause}"),
        }
    }
}

impl std::error::Error for HistoryError {}
