//! Turns the queued deliveries of a watcher into responses.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use crate::Event;
use crate::delivery::{Delivery, Encoded};
use crate::frame::{Body, BodyWriter, Frame, Identity, Prefix, element_len};
use crate::history::{History, HistoryError};
use crate::long::LongEvents;
use crate::options::Options;
use crate::request::WatchRequest;

/// Builds the responses of one watcher.
pub(crate) struct Responder<'a> {
    pub(crate) identity: Identity,
    pub(crate) watch_id: i64,
    pub(crate) request: &'a WatchRequest,
    pub(crate) options: &'a Options,
}

impl Responder<'_> {
    /// Builds a response from as many of `deliveries` as fit, and returns it with the number of deliveries
    /// that it has used. If these need several frames, the later frames are stored in `rest`, which must be
    /// empty.
    ///
    /// # Errors
    /// When the previous pairs of the first delivery cannot be read.
    pub(crate) fn respond<'d>(
        &self,
        deliveries: impl Iterator<Item = &'d Arc<Delivery>> + Clone,
        history: &dyn History,
        rest: &mut VecDeque<Frame>,
    ) -> Result<(Frame, usize), HistoryError> {
        let encoded = |delivery: &'d Arc<Delivery>| {
            delivery.encoded(self.request.prev_kv, self.options.response_bytes, history)
        };
        let mut body = Body::Empty;
        let mut bytes = 0;
        let mut events = 0;
        // The revision for the response's header.
        let mut header_revision = 0;
        let mut taken = 0;
        for delivery in deliveries.clone() {
            let more = match encoded(delivery) {
                Ok(Encoded::Body(more, _)) => more,
                // A long or unreadable delivery is left to the next response, where it comes first.
                _ if taken > 0 => break,
                Ok(Encoded::Long(long)) => {
                    *rest = self.split_long(delivery, long);
                    return Ok((rest.pop_front().expect("a delivery has events"), 1));
                }
                Err(failure) => return Err(failure),
            };
            let exceeds_limits = bytes + more.len() > self.options.response_bytes
                || events + delivery.events.len() > self.options.response_events;
            if exceeds_limits && taken > 0 {
                break;
            }
            body.append(more);
            bytes += more.len();
            events += delivery.events.len();
            header_revision = delivery.header(delivery.events.len());
            taken += 1;
        }
        let prefix = Prefix::new(self.identity, header_revision, self.watch_id);
        let frame = Frame::new(prefix, self.watch_id, events, body);
        if !self.needs_fragments(&frame) {
            return Ok((frame, taken));
        }
        let mut split = Split::new(prefix, self.watch_id, self.options.fragment_bytes);
        for delivery in deliveries.take(taken) {
            let Encoded::Body(_, pairs) = encoded(delivery)? else { unreachable!("it was encoded above") };
            for (at, event) in delivery.events.listed().iter().enumerate() {
                split.add(event, pairs.and_then(|pairs| pairs[at].as_ref()));
            }
        }
        *rest = split.finish();
        Ok((rest.pop_front().unwrap_or(frame), taken))
    }

    fn needs_fragments(&self, frame: &Frame) -> bool {
        self.request.fragment && frame.events() > 1 && frame.encoded_len() >= self.options.fragment_bytes
    }

    /// Builds the frames of a long delivery. The delivery's size was limited without counting its previous
    /// pairs, so it may exceed one response, and is split here between revisions. A revision that is still
    /// too long is split into fragments, if the watcher accepts them.
    fn split_long(&self, delivery: &Delivery, mut long: LongEvents) -> VecDeque<Frame> {
        let mut frames = VecDeque::new();
        while long.events() > 0 {
            let mut part = long.take_revisions(self.options.response_bytes);
            // `part.left` is the range of the part's events in the delivery. `header` returns the header
            // revision for a response that ends with them.
            let prefix = Prefix::new(self.identity, delivery.header(part.left.end), self.watch_id);
            let whole = Frame::long(prefix, self.watch_id, part.clone());
            if !self.needs_fragments(&whole) {
                frames.push_back(whole);
                continue;
            }
            // The bytes that are left for the events of a fragment. The whole fragment, prefix included, must
            // stay strictly below `fragment_bytes`.
            let room = self.options.fragment_bytes.saturating_sub(prefix.fragment().as_ref().len() + 1);
            while part.events() > 0 {
                let fragment = part.take_events(room);
                let prefix = if part.events() > 0 { prefix.fragment() } else { prefix };
                frames.push_back(Frame::long(prefix, self.watch_id, fragment));
            }
        }
        frames
    }
}

/// Splits a response as etcd does: each part has as many events as fit below the limit, but at least one, and
/// all parts but the last are marked as fragments.
struct Split {
    prefix: Prefix,
    watch_id: i64,
    limit: usize,
    /// The encoded size of the part that is being built, in bytes. `events` counts its events.
    size: usize,
    events: usize,
    writer: BodyWriter,
    parts: VecDeque<Frame>,
}

impl Split {
    fn new(prefix: Prefix, watch_id: i64, limit: usize) -> Split {
        let size = prefix.fragment().as_ref().len();
        Split {
            prefix,
            watch_id,
            limit,
            size,
            events: 0,
            writer: BodyWriter::default(),
            parts: VecDeque::new(),
        }
    }

    fn add(&mut self, event: &Event, previous: Option<&Bytes>) {
        let len = element_len(event, previous.map(Bytes::len));
        if self.events > 0 && self.size + len >= self.limit {
            let prefix = self.prefix.fragment();
            self.close(prefix);
        }
        self.writer.event(event, previous);
        self.size += len;
        self.events += 1;
    }

    fn close(&mut self, prefix: Prefix) {
        let body = std::mem::take(&mut self.writer).finish();
        self.parts.push_back(Frame::new(prefix, self.watch_id, self.events, body));
        self.events = 0;
        self.size = self.prefix.fragment().as_ref().len();
    }

    fn finish(mut self) -> VecDeque<Frame> {
        let prefix = self.prefix;
        self.close(prefix);
        self.parts
    }
}
