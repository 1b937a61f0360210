//! Events that several watchers share, encoded once.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use mvcc::{Events, Span};

use crate::frame::{Body, element_len};
use crate::history::{History, HistoryError, Previous};
use crate::long::{LongEvents, Sums};

/// The most bytes that the encoded event of a deletion has in addition to its stored record.
const PACKED_OVERHEAD: usize = 24;

/// The memory of one of a delivery's [revisions](Delivery::revisions), in addition to its encoding.
const REVISION_BYTES: usize = size_of::<Delivery>() + size_of::<Events>() + size_of::<mvcc::Event>();

/// The most bytes of previous pairs that a delivery from history keeps in memory. The limit is low because no
/// other stream shares such a delivery.
const HISTORY_PREVIOUS: usize = 16 << 10;

/// The events of some complete revisions for the watchers that match the same events of a batch.
#[derive(Debug)]
pub(crate) struct Delivery {
    /// The revision of the first event.
    pub(crate) first: i64,
    /// The revision of the last event.
    pub(crate) last: i64,
    /// The number of revisions that have events.
    pub(crate) revision_count: u32,
    /// The delivery's watchers have no further events up to this revision, which is at least `last`.
    complete_to: i64,
    /// The events, in order. They have their own `Arc`, so that long responses can hold them without holding
    /// the delivery, whose reference count must equal the number of queues that have it.
    pub(crate) events: Arc<Events>,
    /// Memory use, in bytes.
    pub(crate) weight: usize,
    /// Whether the delivery was made for one stream only, such as one from history.
    is_private: bool,
    /// For watchers without `prev_kv`, if all events are listed: the cached encoding.
    plain: OnceLock<Body>,
    /// For watchers without `prev_kv`, if the delivery has packed events: the cached prefix sums of the
    /// events' encoded sizes.
    plain_sums: OnceLock<Sums>,
    with_previous: OnceLock<WithPrevious>,
    /// The cached result of [`Delivery::revisions`].
    revisions: OnceLock<Box<[Arc<Delivery>]>>,
}

/// The cached encoding of a delivery for watchers with `prev_kv`.
#[derive(Debug)]
enum WithPrevious {
    Read {
        pairs: Vec<Option<Bytes>>,
        body: Body,
    },
    /// The previous pairs are too long for one response, or reading them would have to wait for the disk.
    /// Each watcher reads them while it sends them.
    Long(Arc<dyn Previous>, Sums),
}

/// The events of a delivery for one watcher.
pub(crate) enum Encoded<'a> {
    /// The encoded events, and their previous pairs if the watcher wants them.
    Body(&'a Body, Option<&'a [Option<Bytes>]>),
    /// The events or their previous pairs are long, and are encoded while they are sent.
    Long(LongEvents),
}

impl Delivery {
    fn new(events: Events, complete_to: Option<i64>, is_private: bool) -> Arc<Delivery> {
        assert!(!events.is_empty(), "a delivery has events");
        let first = events.revision(0).main;
        let last = events.revision(events.len() - 1).main;
        // Records count twice because the encoded body holds a copy. The 192 bytes estimate the event itself
        // with its allocations.
        let listed = events.listed().iter().map(|event| 2 * event.record.len() + event.key.len() + 192);
        let mut weight = listed.chain(events.packed().map(mvcc::Deletions::bytes)).sum();
        let mut revision_count = 1;
        if first < last {
            // `starts` yields the position of the first event of each revision.
            let after = |at: &usize| Some(events.before(events.revision(*at).main + 1));
            let starts = std::iter::successors(Some(0), |at| after(at).filter(|next| *next < events.len()));
            revision_count = starts.count();
            weight += revision_count * REVISION_BYTES;
        }
        Arc::new(Delivery {
            first,
            last,
            revision_count: u32::try_from(revision_count).expect("a response has few revisions"),
            complete_to: complete_to.unwrap_or(last),
            is_private,
            events: events.into(),
            weight,
            plain: OnceLock::new(),
            plain_sums: OnceLock::new(),
            with_previous: OnceLock::new(),
            revisions: OnceLock::new(),
        })
    }

    /// Splits `events` into deliveries of complete revisions, each of at most `max_bytes` and `max_events`
    /// unless a single revision has more. For events from history, `read_to` is the revision up to which the
    /// history was read. It is `None` for published events.
    pub(crate) fn cut<'a>(
        events: impl Iterator<Item = Span<'a>>,
        read_to: Option<i64>,
        max_bytes: usize,
        max_events: usize,
    ) -> Vec<Arc<Delivery>> {
        let mut deliveries = Vec::new();
        // `whole` collects the complete revisions of the next delivery, and `revision` the events of the
        // current revision.
        let mut whole = Events::default();
        let mut whole_bytes = 0;
        let mut revision = Events::default();
        let mut revision_bytes = 0;
        let mut close = |revision: &mut Events, revision_bytes: &mut usize| {
            let full = whole_bytes + *revision_bytes > max_bytes || whole.len() + revision.len() > max_events;
            if full && !whole.is_empty() {
                deliveries.push(Delivery::new(std::mem::take(&mut whole), None, read_to.is_some()));
                whole_bytes = 0;
            }
            whole.append(revision);
            whole_bytes += std::mem::take(revision_bytes);
        };
        for span in events {
            let (main, bytes) = match &span {
                Span::One(event) => (event.revision.main, element_len(event, None)),
                Span::Packed(deletions) => {
                    (deletions.revision(0).main, deletions.bytes() + PACKED_OVERHEAD * deletions.count())
                }
            };
            // Planted: one revision in several responses.
            if !revision.is_empty() && (revision.revision(0).main != main || planted::is("events-split")) {
                close(&mut revision, &mut revision_bytes);
            }
            revision_bytes += bytes;
            revision.push_span(span);
        }
        close(&mut revision, &mut revision_bytes);
        if !whole.is_empty() {
            deliveries.push(Delivery::new(whole, read_to, read_to.is_some()));
        }
        deliveries
    }

    /// Splits a published delivery into one delivery per revision, for streams that keep up. The result is
    /// cached, so these streams share it too.
    pub(crate) fn revisions(&self) -> &[Arc<Delivery>] {
        self.revisions
            .get_or_init(|| Delivery::cut(self.events.spans(0..self.events.len()), None, 0, 0).into())
    }

    /// The events from `revision` on, for a watcher that starts there.
    pub(crate) fn trimmed(&self, revision: i64) -> Arc<Delivery> {
        let mut kept = Events::default();
        for span in self.events.spans(self.events.before(revision)..self.events.len()) {
            kept.push_span(span);
        }
        Delivery::new(kept, Some(self.complete_to), true)
    }

    /// The revision in the header of a response that ends before the event at position `end`. Clients resume
    /// after the header's revision, so it must be below the revision of every later event.
    pub(crate) fn header(&self, end: usize) -> i64 {
        if end == self.events.len() { self.complete_to } else { self.events.revision(end - 1).main }
    }

    /// The events for a watcher, already encoded if possible. The result is [`Encoded::Long`] instead if
    /// events are packed, or if the watcher wants previous pairs and these cannot be kept in memory, for
    /// example because events and pairs together exceed `max_bytes`.
    ///
    /// # Errors
    /// When previous pairs are needed and cannot be read.
    pub(crate) fn encoded(
        &self,
        prev_kv: bool,
        max_bytes: usize,
        history: &dyn History,
    ) -> Result<Encoded<'_>, HistoryError> {
        let long = |previous: Option<&Arc<dyn Previous>>, sums: &Sums| {
            let events = Arc::clone(&self.events);
            let previous = previous.cloned();
            let sums = Arc::clone(sums);
            Encoded::Long(LongEvents { events, previous, sums, left: 0..self.events.len() })
        };
        if !prev_kv && self.events.has_packed() {
            return Ok(long(None, self.plain_sums.get_or_init(Sums::default)));
        }
        if !prev_kv {
            return Ok(Encoded::Body(
                self.plain.get_or_init(|| Body::of_events(self.events.listed(), None)),
                None,
            ));
        }
        Ok(match self.with_previous(max_bytes, history)? {
            WithPrevious::Read { pairs, body } => Encoded::Body(body, Some(pairs)),
            WithPrevious::Long(previous, sums) => long(Some(previous), sums),
        })
    }

    fn with_previous(&self, max_bytes: usize, history: &dyn History) -> Result<&WithPrevious, HistoryError> {
        if let Some(known) = self.with_previous.get() {
            return Ok(known);
        }
        let previous = history.previous(&self.events)?;
        let lengths = self
            .events
            .listed()
            .iter()
            .enumerate()
            .map(|(at, event)| element_len(event, previous.length(at)));
        let pairs = (0..self.events.len()).filter_map(|at| previous.length(at));
        let is_long = self.events.has_packed()
            || lengths.sum::<usize>() > max_bytes
            || self.is_private && pairs.sum::<usize>() > HISTORY_PREVIOUS;
        let found = match (!is_long).then(|| previous.read(0..self.events.len())) {
            None | Some(Err(HistoryError::Uncached)) => WithPrevious::Long(previous.into(), Sums::default()),
            Some(Ok(pairs)) => {
                WithPrevious::Read { body: Body::of_events(self.events.listed(), Some(&pairs)), pairs }
            }
            Some(Err(failure)) => return Err(failure),
        };
        Ok(self.with_previous.get_or_init(|| found))
    }
}
