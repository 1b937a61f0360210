//! Events whose previous pairs are too long to be read at once, such as those of a deleted prefix.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::Event;
use crate::frame::{Body, element_len};
use crate::history::{HistoryError, Previous};

/// The bytes that are read and encoded at a time, unless one event has more.
const PIECE: usize = 64 << 10;

/// Consecutive events of a delivery with their previous pairs. It yields their encoding piece by piece.
#[derive(Clone, Debug)]
pub(crate) struct LongEvents {
    /// All events of the delivery.
    pub(crate) events: Arc<[Event]>,
    pub(crate) previous: Arc<dyn Previous>,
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
        element_len(&self.events[at], self.previous.length(at))
    }

    /// The encoded size of the events that are left.
    pub(crate) fn encoded_len(&self) -> usize {
        self.left.clone().map(|at| self.element_len(at)).sum()
    }

    /// Takes the first events: as many as have at most `bytes` bytes, but at least one.
    pub(crate) fn take_events(&mut self, bytes: usize) -> LongEvents {
        let end = self.end_within(bytes).max(self.left.start + 1);
        self.take_until(end)
    }

    /// Takes the first whole revisions: as many as have at most `bytes` bytes, but at least one.
    pub(crate) fn take_revisions(&mut self, bytes: usize) -> LongEvents {
        let (events, fits) = (&self.events, self.end_within(bytes));
        let is_border =
            |&at: &usize| at == self.left.end || events[at].revision.main != events[at - 1].revision.main;
        let end = (self.left.start + 1..=fits).rev().find(is_border);
        let end = end.or_else(|| (self.left.start + 1..=self.left.end).find(is_border));
        self.take_until(end.unwrap_or(self.left.end))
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
        let pairs = self.previous.read(events.clone());
        Some(pairs.map(|pairs| Body::of_events(&self.events[events], Some(&pairs)).pieces().concat().into()))
    }
}
