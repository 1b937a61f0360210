//! Events that are too long to be encoded at once, alone or with their previous pairs, such as those of a deleted prefix.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use mvcc::{Event, Events};

use crate::delivery::Encoded;
use crate::frame::{Body, element_len_of};
use crate::history::{History, HistoryError, Previous};
use crate::hub::{Hub, StreamId};

/// The bytes that are read and encoded at a time, unless one event has more.
const PIECE: usize = 32 << 10;

/// A delivery with more events is measured on another thread.
const MANY_EVENTS: usize = 8_192;

/// The distance between the events that have a sum.
const STRIDE: usize = 256;

/// For every [`STRIDE`] events of a delivery, the encoded size of all before them. Empty until a [`Measurement`] has run.
pub(crate) type Sums = Arc<OnceLock<Vec<usize>>>;

/// The pass over all events of a long delivery that finds the size of its response. Without it the hub makes that pass itself,
/// for each watcher.
#[derive(Debug)]
pub struct Measurement(LongEvents);

impl Measurement {
    /// The measurement that the next response of a stream should wait for.
    pub fn due(hub: &Hub, stream: StreamId, history: &dyn History) -> Option<Measurement> {
        let open = hub.subs.streams.get(stream.0)?;
        let watcher = hub.subs.watchers.get(open.next_watcher()?)?;
        let (queued, prev_kv) = (watcher.queue.front()?, watcher.request.prev_kv);
        if queued.delivery.events.len() <= MANY_EVENTS {
            return None;
        }
        let delivery = queued.parts(open.is_behind).first()?;
        if delivery.events.len() <= MANY_EVENTS {
            return None;
        }
        // An error is reported when the response is made.
        match delivery.encoded(prev_kv, hub.subs.options.response_bytes, history).ok()? {
            Encoded::Long(long) if long.sums.get().is_none() => Some(Measurement(long)),
            _ => None,
        }
    }

    /// The number of events that it visits.
    pub fn events(&self) -> usize {
        self.0.events()
    }

    /// Measures the events, unless that was done meanwhile. Any thread may call it.
    pub fn run(self) {
        let long = &self.0;
        long.sums.get_or_init(|| {
            let mut sum = 0;
            let strides = (0..long.events.len() / STRIDE).map(|number| {
                sum += long.sum(number * STRIDE..(number + 1) * STRIDE);
                sum
            });
            std::iter::once(0).chain(strides).collect()
        });
    }
}

/// Consecutive events of a delivery with their previous pairs. It yields their encoding piece by piece.
#[derive(Clone, Debug)]
pub(crate) struct LongEvents {
    /// All events of the delivery.
    pub(crate) events: Arc<Events>,
    /// None if the watcher does not want them.
    pub(crate) previous: Option<Arc<dyn Previous>>,
    pub(crate) sums: Sums,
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
        match self.sums.get().filter(|_| self.left.len() > 2 * STRIDE) {
            Some(sums) => self.size_before(sums, self.left.end) - self.size_before(sums, self.left.start),
            None => self.sum(self.left.clone()),
        }
    }

    fn sum(&self, positions: Range<usize>) -> usize {
        positions.map(|at| self.element_len(at)).sum()
    }

    fn size_before(&self, sums: &[usize], at: usize) -> usize {
        sums[at / STRIDE] + self.sum(at - at % STRIDE..at)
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
        let (mut from, mut sum) = (self.left.start, 0);
        if let Some(sums) = self.sums.get().filter(|_| bytes > PIECE) {
            // Skips the strides that fit.
            let before = self.size_before(sums, from);
            let last = sums.partition_point(|&size| size <= before.saturating_add(bytes)) - 1;
            if last * STRIDE > from {
                (from, sum) = (last * STRIDE, sums[last] - before);
            }
        }
        let exceeds = |&at: &usize| {
            sum += self.element_len(at);
            sum > bytes
        };
        (from..self.left.end).find(exceeds).unwrap_or(self.left.end)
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
        if pairs.is_err() {
            // The piece can be read again.
            self.left.start = events.start;
        }
        let events: Vec<Event> = events.map(|at| self.events.get(at).into_owned()).collect();
        Some(pairs.map(|pairs| Body::of_events(&events, pairs.as_deref()).pieces().concat().into()))
    }
}
