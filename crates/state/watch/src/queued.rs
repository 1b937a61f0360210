//! A delivery in the queue of one watcher, which sends it whole or revision by revision.

use std::sync::Arc;

use crate::delivery::Delivery;
use crate::turns::Position;

/// An element of a watcher's queue.
#[derive(Debug)]
pub(crate) struct QueuedDelivery {
    pub(crate) delivery: Arc<Delivery>,
    /// That of the first event that is not sent.
    pub(crate) position: Position,
    /// Its entry in the stream's [`QueueMemory`](crate::queue_memory::QueueMemory).
    pub(crate) entry: u64,
    /// The number of its [revisions](Delivery::revisions) that are sent.
    sent: u32,
    /// Whether it was published. One from history has the same position for all its events.
    is_published: bool,
}

impl QueuedDelivery {
    pub(crate) fn new(delivery: &Arc<Delivery>, position: Position, entry: u64, is_published: bool) -> Self {
        QueuedDelivery { delivery: Arc::clone(delivery), position, entry, sent: 0, is_published }
    }

    /// Whether all its events may be sent together.
    fn is_whole(&self, limit: Position) -> bool {
        self.sent == 0 && (!self.is_published || self.delivery.last <= limit.revision)
    }

    /// The parts that may be sent now. Its own position is not behind `limit`.
    pub(crate) fn parts(&self, limit: Position) -> impl Iterator<Item = &Arc<Delivery>> + Clone {
        let (parts, last) = match self.is_whole(limit) {
            true => (std::slice::from_ref(&self.delivery), i64::MAX),
            false => (&self.delivery.revisions()[self.sent as usize..], limit.revision),
        };
        parts.iter().take_while(move |part| part.last <= last)
    }

    /// Records that the first of these parts is sent. Returns its number of events, and whether it was the last.
    pub(crate) fn advance(&mut self, limit: Position) -> (usize, bool) {
        if self.is_whole(limit) {
            return (self.delivery.events.len(), true);
        }
        let rest = &self.delivery.revisions()[self.sent as usize..];
        self.sent += 1;
        if let Some(next) = rest.get(1) {
            self.position.revision = next.first;
        }
        (rest[0].events.len(), rest.len() == 1)
    }

    /// The number of its events that are not sent.
    pub(crate) fn unsent_events(&self) -> usize {
        let events = &self.delivery.events;
        events.len() - if self.sent == 0 { 0 } else { events.before(self.position.revision) }
    }
}
