//! Events that are too long to be encoded at once, alone or with their previous pairs, such as those of a deleted prefix.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::{Event, Events};

use crate::frame::{Body, element_len_of};
use crate::history::{HistoryError, Previous};

/// The bytes that are read and encoded at a time, unless one event has more.
const PIECE: usize = 32 << 10;

/// Consecutive events of a delivery with their previous pairs. It yields their encoding piece by piece.
#[derive(Clone, Debug)]
pub(crate) struct LongEvents {
    /// All events of the delivery.
    pub(crate) events: Arc<Events>,
    /// None if the watcher does not want them.
    pub(crate) previous: Option<Arc<dyn Previous>>,
    /// The positions of the events that are left.
    pub(crate) left: Range<usize>,
}

impl LongEvents {
    /// The number of events that are left.
    pub(crate) fn events(&self) -> usize {
        self.left.len()
    }

    /// The encoded size of the event at a position of the delivery.
    pub(crate) fn element_len(&self, at: usize) -> usize {
        let (tombstone, record) = self.events.shape(at);
        element_len_of(tombstone, record, self.previous.as_ref().and_then(|previous| previous.length(at)))
    }

    /// The encoded size of the events that are left.
    pub(crate) fn encoded_len(&self) -> usize {
        self.left.clone().map(|at| self.element_len(at)).sum()
    }

    /// The length of the next piece; 0 at the end.
    pub(crate) fn next_len(&self) -> usize {
        if self.left.is_empty() { 0 } else { self.clone().take_events(PIECE).encoded_len() }
    }

    /// Takes the first events: as many as have at most `bytes` bytes, but at least one.
    pub(crate) fn take_events(&mut self, bytes: usize) -> LongEvents {
        let end = self.end_within(bytes).max(self.left.start + 1);
        self.take_until(end)
    }

    /// Takes the first whole revisions: as many as have at most `bytes` bytes, but at least one.
    pub(crate) fn take_revisions(&mut self, bytes: usize) -> LongEvents {
        let (events, fits) = (&self.events, self.end_within(bytes));
        if fits == self.left.end {
            return self.take_until(fits);
        }
        let first = events.revision(self.left.start).main;
        let end = events.before(events.revision(fits).main.max(first + 1));
        self.take_until(end.min(self.left.end))
    }

    fn end_within(&self, bytes: usize) -> usize {
        let mut sum = 0;
        let exceeds = |&at: &usize| {
            sum += self.element_len(at);
            sum > bytes
        };
        self.left.clone().find(exceeds).unwrap_or(self.left.end)
    }

    fn take_until(&mut self, end: usize) -> LongEvents {
        let left = std::mem::replace(&mut self.left.start, end)..end;
        LongEvents { left, ..self.clone() }
    }
}

impl Iterator for LongEvents {
    type Item = Result<Bytes, HistoryError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.left.is_empty() {
            return None;
        }
        let events = self.take_events(PIECE).left;
        let pairs = self.previous.as_ref().map(|previous| previous.read(events.clone())).transpose();
        let events: Vec<Event> = events.map(|at| self.events.get(at).into_owned()).collect();
        Some(pairs.map(|pairs| Body::of_events(&events, pairs.as_deref()).pieces().concat().into()))
    }
}
