//! Events that all watchers with the same range share, encoded once.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use crate::Event;
use crate::frame::{Body, element_len};
use crate::history::{History, HistoryError, Previous};

/// The events of some complete revisions for one group of watchers.
#[derive(Debug)]
pub(crate) struct Delivery {
    /// The revision of the first event.
    pub(crate) first: i64,
    /// The revision of the last event.
    pub(crate) last: i64,
    /// The revision in the header of a response that ends with these events: that of the last event for new
    /// events, the hub's revision for events from history.
    pub(crate) header: i64,
    /// The events, in order. Long responses share them, and not the delivery: its references count its queues.
    pub(crate) events: Arc<[Event]>,
    /// Memory use, in bytes.
    pub(crate) weight: usize,
    plain: OnceLock<Body>,
    with_previous: OnceLock<WithPrevious>,
}

/// The variant for watchers with `prev_kv`.
#[derive(Debug)]
enum WithPrevious {
    Read {
        pairs: Vec<Option<Bytes>>,
        body: Body,
    },
    /// The pairs are too long for one response. Each watcher reads them while it sends them.
    Long(Arc<dyn Previous>),
}

/// The events of a delivery for one watcher.
pub(crate) enum Encoded<'a> {
    /// The encoded events, and their previous pairs if the watcher wants them.
    Body(&'a Body, Option<&'a [Option<Bytes>]>),
    /// The previous pairs are long, and were not read.
    Long(&'a Arc<dyn Previous>),
}

impl Delivery {
    fn new(events: Vec<Event>, header: Option<i64>) -> Arc<Delivery> {
        let (first, last) = match (events.first(), events.last()) {
            (Some(first), Some(last)) => (first.revision.main, last.revision.main),
            _ => unreachable!("a delivery has events"),
        };
        // Records count twice because the encoded body holds a copy. The rest is the event itself with
        // its allocations.
        let weight = events.iter().map(|event| 2 * event.record.len() + event.key.len() + 192).sum();
        Arc::new(Delivery {
            first,
            last,
            header: header.unwrap_or(last),
            events: events.into(),
            weight,
            plain: OnceLock::new(),
            with_previous: OnceLock::new(),
        })
    }

    /// Splits `events` into deliveries of complete revisions, each of at most `max_bytes` and `max_events`
    /// unless a single revision has more.
    pub(crate) fn cut<'a>(
        events: impl Iterator<Item = &'a Event>,
        header: Option<i64>,
        max_bytes: usize,
        max_events: usize,
    ) -> Vec<Arc<Delivery>> {
        let mut deliveries = Vec::new();
        let (mut whole, mut whole_bytes) = (Vec::new(), 0);
        let (mut revision, mut revision_bytes) = (Vec::<Event>::new(), 0);
        let mut close = |revision: &mut Vec<Event>, revision_bytes: &mut usize| {
            let full = whole_bytes + *revision_bytes > max_bytes || whole.len() + revision.len() > max_events;
            if full && !whole.is_empty() {
                deliveries.push(Delivery::new(std::mem::take(&mut whole), header));
                whole_bytes = 0;
            }
            whole.append(revision);
            whole_bytes += std::mem::take(revision_bytes);
        };
        for event in events {
            // Planted: one revision in several responses.
            let split = planted::is("events-split");
            if revision.last().is_some_and(|last| last.revision.main != event.revision.main || split) {
                close(&mut revision, &mut revision_bytes);
            }
            revision_bytes += element_len(event, None);
            revision.push(event.clone());
        }
        close(&mut revision, &mut revision_bytes);
        if !whole.is_empty() {
            deliveries.push(Delivery::new(whole, header));
        }
        deliveries
    }

    /// The events from `revision` on, for a watcher that starts there.
    pub(crate) fn trimmed(&self, revision: i64) -> Arc<Delivery> {
        let header = Some(self.header);
        let kept = self.events.iter().filter(|event| event.revision.main >= revision).cloned().collect();
        Delivery::new(kept, header)
    }

    /// Encodes the events, unless they have more than `max_bytes` with their previous pairs.
    ///
    /// # Errors
    /// When previous pairs are needed and cannot be read.
    pub(crate) fn encoded(
        &self,
        prev_kv: bool,
        max_bytes: usize,
        history: &dyn History,
    ) -> Result<Encoded<'_>, HistoryError> {
        if !prev_kv {
            return Ok(Encoded::Body(self.plain.get_or_init(|| Body::of_events(&self.events, None)), None));
        }
        Ok(match self.with_previous(max_bytes, history)? {
            WithPrevious::Read { pairs, body } => Encoded::Body(body, Some(pairs)),
            WithPrevious::Long(previous) => Encoded::Long(previous),
        })
    }

    fn with_previous(&self, max_bytes: usize, history: &dyn History) -> Result<&WithPrevious, HistoryError> {
        if let Some(known) = self.with_previous.get() {
            return Ok(known);
        }
        let previous = history.previous(&self.events)?;
        let lengths =
            self.events.iter().enumerate().map(|(at, event)| element_len(event, previous.length(at)));
        let found = if lengths.sum::<usize>() > max_bytes {
            WithPrevious::Long(previous.into())
        } else {
            let pairs = previous.read(0..self.events.len())?;
            WithPrevious::Read { body: Body::of_events(&self.events, Some(&pairs)), pairs }
        };
        Ok(self.with_previous.get_or_init(|| found))
    }
}
