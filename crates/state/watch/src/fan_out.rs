//! Adds the events of a batch to the queues of the watchers.
//!
//! A watcher is *evicted* if its stream has no room for further events: it becomes unsynced, and later reads
//! them from history.

use std::sync::Arc;

use mvcc::Events;

use crate::arena::Key;
use crate::batch::Batch;
use crate::delivery::Delivery;
use crate::hub::{Counts, Hub, StreamId};
use crate::options::Options;
use crate::queue_memory::PLACE_BYTES;
use crate::queued::QueuedDelivery;
use crate::registry::Registry;
use crate::stream::Stream;
use crate::subscriptions::Subscriptions;
use crate::turns::Position;
use crate::watcher::SyncState;

impl Hub {
    /// Adds a batch to the queues of all synced watchers that match it.
    ///
    /// Batches must be in order. Revisions that were published before are ignored, so a batch may be
    /// repeated; missing revisions are read from history, as after [`Hub::skip_to`].
    pub fn publish(&mut self, batch: &Arc<Batch>) {
        if batch.last <= self.revision {
            return;
        }
        self.skip_to(batch.first - 1);
        // The position of the first event that was not published before.
        let first_new = batch.events.before(self.revision + 1);
        let mut evicted = Vec::new();
        let mut synced = std::mem::take(&mut self.subs.synced);
        self.subs
            .deliver(&mut synced, &batch.events, first_new, None, &mut |key, at| evicted.push((key, at)));
        self.subs.synced = synced;
        // All evicted watchers are unregistered before any is registered as unsynced, so that an emptied
        // registry of synced watchers frees its memory first.
        evicted.iter().for_each(|(watcher, _)| self.subs.unregister(*watcher));
        for (watcher, position) in evicted {
            self.subs.watchers[watcher].min_revision = position;
            self.subs.add_unsynced(watcher, position);
        }
        self.revision = batch.last;
        self.respond_to_all_progress();
    }

    /// Advances to `revision` without its events, because batches were lost or a snapshot replaced the store.
    /// Synced watchers that may need one of these events read them from history. Does nothing when `revision`
    /// has been published already.
    pub fn skip_to(&mut self, revision: i64) {
        if revision <= self.revision {
            return;
        }
        let next = self.revision + 1;
        let missed = |key: &Key| self.subs.watchers[*key].min_revision <= revision;
        let unsynced: Vec<Key> = self.subs.synced.watchers().filter(missed).collect();
        self.revision = revision;
        unsynced.iter().for_each(|watcher| self.subs.unregister(*watcher));
        for watcher in unsynced {
            self.subs.add_unsynced(watcher, next);
        }
        self.respond_to_all_progress();
    }
}

impl Subscriptions {
    /// Adds `events` from position `from` on to the queues of the watchers in `registry` that match them.
    /// `read_to` is `None` for published events; for events from history, it is the revision up to which they
    /// were read. If a watcher's stream has no room for a delivery, the watcher gets neither that nor later
    /// ones, and `evicted` is called once with its first missing revision.
    pub(crate) fn deliver(
        &mut self,
        registry: &mut Registry,
        events: &Events,
        from: usize,
        read_to: Option<i64>,
        evicted: &mut dyn FnMut(Key, i64),
    ) {
        let matches = registry.match_events(events, from);
        // A group here is the watchers with the same range and filters. Groups that match the same events
        // share their deliveries, so an event is not copied for each range that has its key.
        for groups in matches.chunk_by(|(_, one), (_, other)| one == other) {
            let (_, hits) = &groups[0];
            let chosen = hits.iter().flat_map(|positions| events.spans(positions.clone()));
            let bytes = self.options.response_bytes;
            let count = self.options.response_events;
            for delivery in Delivery::cut(chosen, read_to, bytes, count) {
                for &key in groups.iter().flat_map(|(group, _)| registry.members(*group)) {
                    self.offer(key, &delivery, evicted);
                }
                // The delivery's memory counts as pending only if some queue now holds it.
                if Arc::strong_count(&delivery) > 1 {
                    self.counts.pending_bytes += delivery.weight;
                }
            }
        }
    }

    /// Queues the part of a delivery from the watcher's minimum revision on, or evicts the watcher if its
    /// stream has no room.
    fn offer(&mut self, key: Key, delivery: &Arc<Delivery>, evicted: &mut dyn FnMut(Key, i64)) {
        let watcher = &mut self.watchers[key];
        if watcher.min_revision > delivery.first {
            if watcher.min_revision <= delivery.last {
                let part = delivery.trimmed(watcher.min_revision);
                self.counts.pending_bytes += part.weight;
                if !self.enqueue(key, &part) {
                    self.counts.pending_bytes -= part.weight;
                    self.evict(key, part.first, evicted);
                }
            }
        } else if !self.enqueue(key, delivery) {
            self.evict(key, delivery.first, evicted);
        }
    }

    /// Passes a watcher whose stream has no room to `evicted`, with `position`, the first revision that the
    /// watcher misses. Raises the watcher's minimum revision, so that it gets no more events of this batch.
    fn evict(&mut self, key: Key, position: i64, evicted: &mut dyn FnMut(Key, i64)) {
        evicted(key, position);
        self.watchers[key].min_revision = i64::MAX;
    }

    /// Adds a delivery to a watcher's queue, if its stream has room.
    fn enqueue(&mut self, key: Key, delivery: &Arc<Delivery>) -> bool {
        let watcher = &mut self.watchers[key];
        let streams = self.streams.len();
        let stream = &mut self.streams[watcher.stream];
        let in_sync = matches!(watcher.sync, SyncState::Synced(_));
        if in_sync && !has_room(stream, delivery, streams, &self.counts, &self.options) {
            return false;
        }
        // The position orders these events among the stream's responses. Published events go by their
        // revision. Events from history follow all published ones that are queued, so that they delay none.
        let mut position = Position { barriers: stream.barriers, revision: stream.last_published + 1 };
        if in_sync {
            position.revision = delivery.first;
            stream.last_published = stream.last_published.max(delivery.last);
        }
        if let Some(queued) = watcher.queue.back() {
            let before = queued.delivery.last;
            let first = delivery.first;
            assert!(before < first, "a watcher gets revision {first} after revision {before}");
        }
        match watcher.queue.back() {
            // A watcher whose queue was empty has no turn yet.
            None => stream.turns.add(position, key),
            // Planted: new events are sent with events that were queued before a progress response.
            Some(last) if planted::is("events-join-ahead-of-progress") => {
                position.barriers = last.position.barriers
            }
            Some(_) => {}
        }
        let queued = QueuedDelivery::new(delivery, position, stream.memory.add(delivery), in_sync);
        stream.waiting += queued.responses as usize;
        // Most queues never hold more than one delivery, and a first push would allocate room for four.
        if watcher.queue.is_empty() {
            watcher.queue.reserve_exact(1);
        }
        watcher.queue.push_back(queued);
        // `PLACE_BYTES` is the memory of the queue entry itself, without the shared delivery.
        self.counts.pending_bytes += PLACE_BYTES;
        self.counts.pending_events += delivery.events.len();
        // Reports once to the hub's caller that the stream has something to send.
        if !stream.is_woken {
            stream.is_woken = true;
            self.woken.push(StreamId(watcher.stream));
        }
        true
    }
}

/// Whether `stream`, one of `streams` streams of the hub, has room for a delivery. A stream with empty queues
/// always has room, whatever the size. So does a stream that has just queued this same delivery for another
/// watcher, since sharing it needs no more memory.
fn has_room(
    stream: &Stream,
    delivery: &Arc<Delivery>,
    streams: usize,
    counts: &Counts,
    options: &Options,
) -> bool {
    let memory = &stream.memory;
    // Once the hub as a whole is over its limit, each stream may hold only a small share.
    let limit = match counts.pending_bytes < options.hub_bytes {
        true => options.stream_bytes,
        false => options.stream_bytes.min(options.min_stream_bytes).min(options.hub_bytes / streams),
    };
    memory.bytes == 0 || memory.bytes < limit || memory.is_last(delivery)
}
