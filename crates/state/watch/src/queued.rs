//! A delivery in the queue of one watcher, which sends it whole or revision by revision.

use std::sync::Arc;

use crate::delivery::Delivery;
use crate::turns::Position;

/// An element of a watcher's queue.
#[derive(Debug)]
pub(crate) struct QueuedDelivery {
    pub(crate) delivery: Arc<Delivery>,
    /// Where the first unsent event belongs in the order of the stream's responses.
    pub(crate) position: Position,
    /// The number of the delivery's entry in the stream's [`QueueMemory`](crate::queue_memory::QueueMemory).
    pub(crate) entry: u64,
    /// How many of the delivery's [revisions](Delivery::revisions) have been sent.
    sent: u32,
    /// How many more responses this delivery needs if the stream keeps up. Published events need one response
    /// for each revision, and events from history need one response in total.
    pub(crate) responses: u32,
}

impl QueuedDelivery {
    pub(crate) fn new(delivery: &Arc<Delivery>, position: Position, entry: u64, is_published: bool) -> Self {
        let responses = if is_published { delivery.revision_count } else { 1 };
        QueuedDelivery { delivery: Arc::clone(delivery), position, entry, sent: 0, responses }
    }

    /// Whether all events of the delivery are sent together, and not revision by revision.
    fn is_whole(&self, is_behind: bool) -> bool {
        self.sent == 0 && (is_behind || self.responses == 1)
    }

    /// What is left to send: the whole delivery, or one delivery for each remaining revision. A stream that
    /// keeps up gets a response for each part.
    pub(crate) fn parts(&self, is_behind: bool) -> &[Arc<Delivery>] {
        match self.is_whole(is_behind) {
            true => std::slice::from_ref(&self.delivery),
            false => &self.delivery.revisions()[self.sent as usize..],
        }
    }

    /// Records that the first of the [parts](Self::parts) has been sent. Returns the number of events in that
    /// part, and by how much `responses` has decreased.
    pub(crate) fn advance(&mut self, is_behind: bool) -> (usize, u32) {
        let rest = self.parts(is_behind);
        let events = rest[0].events.len();
        let Some(next) = rest.get(1).map(|next| next.first) else {
            return (events, std::mem::take(&mut self.responses));
        };
        (self.sent, self.responses, self.position.revision) = (self.sent + 1, self.responses - 1, next);
        (events, 1)
    }

    /// The number of events that have not been sent.
    pub(crate) fn unsent_events(&self) -> usize {
        let events = &self.delivery.events;
        events.len() - if self.sent == 0 { 0 } else { events.before(self.position.revision) }
    }
}
