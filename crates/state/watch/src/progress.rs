//! Progress notifications.
//!
//! A response without events and with revision `r` guarantees that all events up to `r` were sent. So it is
//! queued when all watchers that it covers are synced, and is sent after their events. A request that cannot
//! get its response at once waits until the last watcher of the stream is synced; etcd drops such a request.

use std::time::Duration;

use crate::arena::Key;
use crate::hub::{Hub, StreamId};
use crate::stream::Item;

impl Hub {
    /// Requests one response with id -1 for all watchers of the stream, sent once all are synced. A stream
    /// without watchers gets no response.
    ///
    /// `current_revision` is the store's revision. The response waits until the hub has reached it.
    pub fn request_progress(&mut self, stream: StreamId, current_revision: i64) {
        let Some(open) = self.subs.streams.get_mut(stream.0) else { return };
        let revision = current_revision.max(self.revision);
        open.progress_requests.add(revision);
        // The request also begins a *burst*: for a short time, the stream's watchers with `progress_notify`
        // are notified of every new revision.
        self.begin_burst(stream.0, revision);
        self.respond_to_progress(stream.0);
    }

    /// Advances the clock. At the end of each interval of a stream, its synced watchers with
    /// `progress_notify` that were sent nothing during that interval get a notification.
    ///
    /// `now` is the time since a fixed origin.
    pub fn tick(&mut self, now: Duration) {
        self.now = self.now.max(now);
        while let Some(&(deadline, stream)) = self.subs.deadlines.first()
            && deadline <= self.now
        {
            self.subs.deadlines.remove(&(deadline, stream));
            self.notify(stream);
            self.schedule_notification(stream);
        }
    }

    /// Schedules the next progress notification of a stream.
    pub(crate) fn schedule_notification(&mut self, key: Key) {
        let interval = self.interval(key).max(Duration::from_nanos(1));
        let stream = &mut self.subs.streams[key];
        if stream.deadline <= self.now {
            let missed = (self.now - stream.deadline).as_nanos() / interval.as_nanos() + 1;
            stream.deadline += interval * u32::try_from(missed).unwrap_or(u32::MAX);
        }
        self.subs.deadlines.insert((stream.deadline, key));
    }

    fn notify(&mut self, key: Key) {
        let stream = &mut self.subs.streams[key];
        // A stream accepts no notifications while it has a backlog, or if another response has reported a
        // higher revision than the hub's.
        let accepts_notifications = stream.accepts_notifications(self.revision);
        let mut idle = Vec::new();
        for &watcher in stream.watchers.values().flatten() {
            let state = &mut self.subs.watchers[watcher];
            if !state.request.progress_notify {
                continue;
            }
            if accepts_notifications
                && state.idle
                && state.has_reached(self.revision)
                && state.queue.is_empty()
            {
                idle.push(watcher);
            }
            // The watcher starts the next interval as idle, until it is sent something.
            state.idle = true;
        }
        for watcher in idle {
            self.subs.push(key, Item::Notify { watcher, revision: self.revision });
        }
    }

    /// Queues the response to those progress requests of a stream that can be satisfied now.
    pub(crate) fn respond_to_progress(&mut self, key: Key) {
        let Some(stream) = self.subs.streams.get_mut(key) else { return };
        // A stream without watchers gets no progress response.
        if stream.active == 0 {
            stream.progress_requests.clear();
        }
        // Planted: a progress response covers unsynced watchers.
        let in_sync = stream.unsynced.is_empty() || planted::is("progress-overtakes");
        // `control_revision` is the highest revision that a `created` or `canceled` response has reported,
        // and progress must not report less. `times` is the number of requests that get their response now.
        let times = if in_sync && stream.control_revision <= self.revision {
            stream.progress_requests.take(self.revision)
        } else {
            0
        };
        if stream.progress_requests.is_empty() {
            self.awaiting_progress.remove(&key);
        } else {
            self.awaiting_progress.insert(key);
        }
        // While a request waits, the hub's thread must be woken for every revision.
        self.update_interest();
        if times > 0 {
            self.subs.push(key, Item::Progress { revision: self.revision, times });
        }
    }

    /// Calls [`Hub::respond_to_progress`] for every stream with waiting requests.
    pub(crate) fn respond_to_all_progress(&mut self) {
        let awaiting_progress: Vec<Key> = self.awaiting_progress.iter().copied().collect();
        awaiting_progress.into_iter().for_each(|stream| self.respond_to_progress(stream));
    }
}
