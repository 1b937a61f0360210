//! Lists of events that are too large to be encoded at once, such as the events of a deleted prefix. Their
//! size includes the previous pairs, if a watcher has requested those.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use mvcc::{Event, Events};

use crate::delivery::Encoded;
use crate::frame::{Body, element_len_of};
use crate::history::{History, HistoryError, Previous};
use crate::hub::{Hub, StreamId};

/// The size of a piece: how many bytes are read and encoded at a time, unless one event has more.
const PIECE: usize = 32 << 10;

/// If a delivery has more events than this, its encoded size is computed on another thread ([`Measurement`]).
const MANY_EVENTS: usize = 8_192;

/// The number of events between two entries of [`Sums`].
const STRIDE: usize = 256;

/// Prefix sums of the encoded sizes of a delivery's events, one entry per [`STRIDE`] events. Empty until a
/// [`Measurement`] has run.
pub(crate) type Sums = Arc<OnceLock<Vec<usize>>>;

/// A job that computes the prefix sums of the encoded sizes in a long delivery, so that the size of its
/// responses is known. The caller runs it on another thread. Without the prefix sums, the hub visits all
/// events itself, once for each watcher.
#[derive(Debug)]
pub struct Measurement(LongEvents);

impl Measurement {
    /// Returns the measurement that should run before the stream's next response is built, if one is needed.
    pub fn due(hub: &Hub, stream: StreamId, history: &dyn History) -> Option<Measurement> {
        let open = hub.subs.streams.get(stream.0)?;
        let watcher = hub.subs.watchers.get(open.next_watcher()?)?;
        let queued = watcher.queue.front()?;
        let prev_kv = watcher.request.prev_kv;
        if queued.delivery.events.len() <= MANY_EVENTS {
            return None;
        }
        // The first of the `parts` has the events of the next response: the whole delivery, or only its next
        // revision if the stream keeps up.
        let delivery = queued.parts(open.is_behind).first()?;
        if delivery.events.len() <= MANY_EVENTS {
            return None;
        }
        // An error is ignored here. It recurs and is reported when the response is built.
        match delivery.encoded(prev_kv, hub.subs.options.response_bytes, history).ok()? {
            Encoded::Long(long) if long.sums.get().is_none() => Some(Measurement(long)),
            _ => None,
        }
    }

    /// The number of events that the measurement visits.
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
    /// The previous pairs; `None` if the watcher has not requested them.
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
        let (tombstone, record) = self.events.kind_and_length(at);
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

    /// The encoded size of all events of the delivery before position `at`.
    fn size_before(&self, sums: &[usize], at: usize) -> usize {
        sums[at / STRIDE] + self.sum(at - at % STRIDE..at)
    }

    /// The length of the next piece; 0 at the end.
    pub(crate) fn next_len(&self) -> usize {
        if self.left.is_empty() { 0 } else { self.clone().take_events(PIECE).encoded_len() }
    }

    /// Splits off the first events: as many as fit into `bytes` bytes, but at least one.
    pub(crate) fn take_events(&mut self, bytes: usize) -> LongEvents {
        let end = self.end_within(bytes).max(self.left.start + 1);
        self.take_until(end)
    }

    /// Splits off the first whole revisions: as many as fit into `bytes` bytes, but at least one.
    pub(crate) fn take_revisions(&mut self, bytes: usize) -> LongEvents {
        let events = &self.events;
        let fits = self.end_within(bytes);
        if fits == self.left.end {
            return self.take_until(fits);
        }
        let first = events.revision(self.left.start).main;
        // `fits` is the position of the first event that does not fit. The split is at the start of that
        // event's revision, but not before the end of the first revision. `before` returns the position at
        // which a revision starts.
        let end = events.before(events.revision(fits).main.max(first + 1));
        self.take_until(end.min(self.left.end))
    }

    /// The position of the first event that no longer fits into `bytes`, or the end if all fit.
    fn end_within(&self, bytes: usize) -> usize {
        let mut from = self.left.start;
        let mut sum = 0;
        if let Some(sums) = self.sums.get().filter(|_| bytes > PIECE) {
            // The prefix sums skip all whole strides that fit, so only the rest is visited event by event.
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
            // After a failed read the position is reset, so that the piece can be read again.
            self.left.start = events.start;
        }
        let events: Vec<Event> = events.map(|at| self.events.get(at).into_owned()).collect();
        Some(pairs.map(|pairs| Body::of_events(&events, pairs.as_deref()).pieces().concat().into()))
    }
}
