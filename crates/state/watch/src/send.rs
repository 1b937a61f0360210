//! Returns the next response of a stream.

use std::collections::VecDeque;

use crate::arena::Key;
use crate::frame::{Body, Frame, Prefix};
use crate::history::{History, HistoryError};
use crate::hub::{Hub, NO_WATCHER, StreamId};
use crate::respond::Responder;
use crate::stream::Item;
use crate::subscriptions::Subscriptions;
use crate::turns::Position;

/// When a watcher's queue becomes empty, it is freed if its capacity exceeds this.
const MAX_IDLE_CAPACITY: usize = 16;

impl Hub {
    /// The next response to send on the stream, if there is one.
    ///
    /// A call performs at most one bounded step through history for unsynced watchers. The step may find no
    /// events, so the result can be `None` while [`Hub::has_more`] is true: yield the thread and call again.
    ///
    /// # Errors
    /// When history cannot be read. No event is lost then, but the member should stop.
    pub fn next(&mut self, stream: StreamId, history: &dyn History) -> Result<Option<Frame>, HistoryError> {
        if self.is_catch_up_due(stream) {
            self.subs.streams[stream.0].since_step = 0;
            self.catch_up(stream.0, history)?;
        }
        self.next_without_catch_up(stream, history)
    }

    /// Whether [`Hub::next`] would begin with a step of reading history.
    pub fn is_catch_up_due(&self, stream: StreamId) -> bool {
        let Some(open) = self.subs.streams.get(stream.0) else { return false };
        if open.unsynced.is_empty() || !open.fragments.is_empty() {
            return false;
        }
        // An idle stream reads history at once. A busy one does so after a number of frames, if its queues
        // have room.
        let has_waited = open.since_step >= self.subs.options.frames_per_step;
        open.queued() == 0 || has_waited && open.memory.bytes < self.subs.options.stream_bytes
    }

    /// Like [`Hub::next`], but does not perform a step through history, even if one is due.
    ///
    /// # Errors
    /// As [`Hub::next`]. History is read here only for the previous pairs of events.
    pub fn next_without_catch_up(
        &mut self,
        stream: StreamId,
        history: &dyn History,
    ) -> Result<Option<Frame>, HistoryError> {
        let key = stream.0;
        let Some(open) = self.subs.streams.get_mut(key) else { return Ok(None) };
        let frame = match open.fragments.pop_front() {
            Some(fragment) => Some(fragment),
            None => self.subs.pop(key, history)?,
        };
        let open = &mut self.subs.streams[key];
        open.is_within_response = frame.as_ref().is_some_and(Frame::is_fragment);
        open.since_step += usize::from(frame.is_some());
        // Once the stream has nothing left to send, the flag is cleared, so that the next queued response
        // makes `Hub::take_woken` return the stream again.
        open.is_woken = open.has_more();
        Ok(frame)
    }

    /// The number of responses with events that the stream has yet to send, assuming that it keeps up.
    pub fn waiting(&self, stream: StreamId) -> usize {
        self.subs.streams.get(stream.0).map_or(0, |open| open.waiting)
    }

    /// The number of the stream's watchers.
    pub fn watchers(&self, stream: StreamId) -> usize {
        self.subs.streams.get(stream.0).map_or(0, |open| open.active)
    }

    /// Sets whether the client reads its responses too slowly, and so gets batches. Only the connection can
    /// detect that.
    pub fn set_behind(&mut self, stream: StreamId, is_behind: bool) {
        if let Some(open) = self.subs.streams.get_mut(stream.0) {
            open.is_behind = is_behind;
        }
    }

    /// Whether [`Hub::next`] has more to do for the stream.
    pub fn has_more(&self, stream: StreamId) -> bool {
        self.subs.streams.get(stream.0).is_some_and(|open| open.has_more())
    }
}

impl Subscriptions {
    /// Returns the stream's next frame: the events of the watcher whose turn it is, or a response without
    /// events if that comes first. Entries of removed watchers are skipped.
    fn pop(&mut self, stream: Key, history: &dyn History) -> Result<Option<Frame>, HistoryError> {
        loop {
            let open = &mut self.streams[stream];
            if let Some(watcher) = open.next_watcher() {
                open.turns.take();
                match self.send_events(stream, watcher, history)? {
                    None => continue,
                    frame => return Ok(frame),
                }
            }
            let Some((barrier, item)) = open.queue.pop_front() else { return Ok(None) };
            open.controls -= usize::from(item.is_control());
            let frame = match item {
                Item::Created { id, revision } => Some(self.control(id, revision, Prefix::created)),
                Item::Canceled { id, revision, reason } => {
                    let reason = reason.map_or(Body::Empty, |reason| Body::cancel_reason(&reason));
                    Some(Frame::new(Prefix::new(self.identity, revision, id).canceled(), id, 0, reason))
                }
                Item::Refused { revision, reason } => {
                    let prefix = Prefix::new(self.identity, revision, NO_WATCHER).created().canceled();
                    Some(Frame::new(prefix, NO_WATCHER, 0, Body::cancel_reason(&reason)))
                }
                Item::Compacted { watcher, compact_revision } => {
                    self.compaction_response(watcher, compact_revision)
                }
                Item::Progress { revision, times } => {
                    if times > 1 {
                        open.controls += 1;
                        open.queue.push_front((barrier, Item::Progress { revision, times: times - 1 }));
                    }
                    Some(self.control(NO_WATCHER, revision, |prefix| prefix))
                }
                Item::Notify { watcher, revision } => {
                    let id = self.watchers.get(watcher).map(|watcher| watcher.id);
                    id.map(|id| self.control(id, revision, |prefix| prefix))
                }
            };
            if frame.is_some() {
                return Ok(frame);
            }
        }
    }

    /// A frame without events. `flags` sets its flags, such as `created`.
    fn control(&self, id: i64, revision: i64, flags: impl FnOnce(Prefix) -> Prefix) -> Frame {
        Frame::new(flags(Prefix::new(self.identity, revision, id)), id, 0, Body::Empty)
    }

    /// The last response of a watcher whose next revision was compacted. As in etcd, its header has no
    /// revision.
    fn compaction_response(&mut self, watcher: Key, compact_revision: i64) -> Option<Frame> {
        let state = self.watchers.get(watcher)?;
        let stream = state.stream;
        let id = state.id;
        self.remove_watcher(watcher);
        // The ID stays in use until the client cancels it.
        self.streams[stream].watchers.insert(id, None);
        Some(self.control(id, 0, |prefix| prefix.canceled().compacted(compact_revision)))
    }

    /// One response from a watcher's queue: its next revision, or as many as fit if the stream is behind.
    fn send_events(
        &mut self,
        stream: Key,
        key: Key,
        history: &dyn History,
    ) -> Result<Option<Frame>, HistoryError> {
        let Some(watcher) = self.watchers.get_mut(key) else { return Ok(None) };
        let open = &mut self.streams[stream];
        let is_behind = open.is_behind;
        // Only events that were queued before the stream's next barrier (a response without events) may be
        // sent now. `barriers` counts the barriers that were queued before an item.
        let barrier = open.queue.front().map_or(open.barriers, |(barriers, _)| *barriers);
        let due = watcher.queue.iter().take_while(|queued| queued.position.barriers <= barrier);
        let parts =
            due.flat_map(|queued| queued.parts(is_behind)).take(if is_behind { usize::MAX } else { 1 });
        let request = &watcher.request;
        let responder =
            Responder { identity: self.identity, watch_id: watcher.id, request, options: &self.options };
        let response = responder.respond(parts, history, &mut open.fragments);
        for _ in 0..response.as_ref().map_or(0, |(_, taken)| *taken) {
            let (events, responses) = watcher.queue[0].advance(is_behind);
            open.waiting -= responses as usize;
            if watcher.queue[0].responses == 0
                && let Some(queued) = watcher.queue.pop_front()
            {
                self.counts.pending_bytes -= open.memory.release(queued);
            }
            watcher.idle = false;
            self.counts.pending_events -= events;
            self.counts.sent_events += events as u64;
        }
        match watcher.queue.front() {
            // On a stream that is behind, the watcher's next turn follows those of all other watchers.
            Some(next) if is_behind => {
                let back = Position { barriers: barrier, revision: open.last_published + 1 };
                open.turns.add(next.position.max(back), key);
            }
            Some(next) => open.turns.add(next.position, key),
            None if watcher.queue.capacity() > MAX_IDLE_CAPACITY => watcher.queue = VecDeque::new(),
            None => {}
        }
        response.map(|(frame, _)| Some(frame))
    }
}
