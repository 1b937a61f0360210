//! Bursts of progress notifications after a progress request.
//!
//! Kubernetes serves a GET from its watch cache once the watch has reached the current revision, and requests
//! progress at most every 100 ms. So for a short time after a request, the stream's watchers with
//! `progress_notify` get a notification whenever the revision has moved. That period is a *burst*, and one
//! notification to each such watcher is a *round*. The guarantees of the module `progress` apply to these
//! notifications too.

use std::time::Duration;

use crate::arena::Key;
use crate::hub::Hub;
use crate::stream::Item;

/// How long a burst lasts after the last request.
const LENGTH: Duration = Duration::from_millis(150);
/// The shortest time between two rounds of notifications of a stream.
const PAUSE: Duration = Duration::from_millis(2);
/// The pause between rounds is at least this long per watcher, so that a stream with very many watchers
/// cannot keep its thread busy.
const PAUSE_PER_WATCHER: Duration = Duration::from_micros(10);

/// The burst of one stream.
#[derive(Debug)]
pub(crate) struct Burst {
    /// When the burst ends. `None` until the first [`Hub::send_bursts`] after a request, because
    /// [`Hub::begin_burst`] does not know the current time.
    ends: Option<Duration>,
    /// No round begins before this time.
    pause_ends: Duration,
    /// The revision of the last round, or of the response to the last request.
    revision: i64,
}

impl Hub {
    /// Begins or extends a stream's burst after a progress request. The response to that request will report
    /// at least `revision`.
    pub(crate) fn begin_burst(&mut self, stream: Key, revision: i64) {
        // `notify_watchers` is the number of the stream's watchers with `progress_notify`.
        if self.subs.options.progress_bursts && self.subs.streams[stream].notify_watchers > 0 {
            let pause_ends = self.bursts.get(&stream).map_or(Duration::ZERO, |burst| burst.pause_ends);
            self.bursts.insert(stream, Burst { ends: None, pause_ends, revision });
        }
    }

    /// Whether [`Hub::send_bursts`] has anything to do.
    pub fn has_bursts(&self) -> bool {
        !self.bursts.is_empty()
    }

    /// Queues the notifications that are due, and returns the time at which the next round is due, if one is
    /// pending. Call it after requests and batches, and again at the returned time.
    pub fn send_bursts(&mut self, now: Duration) -> Option<Duration> {
        let mut bursts = std::mem::take(&mut self.bursts);
        bursts.retain(|_, burst| now < *burst.ends.get_or_insert(now + LENGTH));
        for (&stream, burst) in &mut bursts {
            if burst.revision < self.revision && burst.pause_ends <= now {
                let watchers = u32::try_from(self.subs.streams[stream].watchers.len()).unwrap_or(u32::MAX);
                burst.pause_ends = now + PAUSE.max(PAUSE_PER_WATCHER * watchers);
                if self.send_round(stream) {
                    burst.revision = self.revision;
                }
            }
        }
        let next = bursts.values().filter(|burst| burst.revision < self.revision);
        let next = next.map(|burst| burst.pause_ends).min();
        self.bursts = bursts;
        // While a burst lasts, the hub's thread must be woken for every revision, even one without matching
        // keys. `update_interest` updates which revisions wake the thread.
        self.update_interest();
        next
    }

    /// Notifies the watchers of a stream. Returns false if the round must be repeated, because a watcher has
    /// not reached the hub's revision or the stream cannot accept notifications now.
    fn send_round(&mut self, stream: Key) -> bool {
        let open = &self.subs.streams[stream];
        // A stream accepts no notifications while it has a backlog, or if it has already reported a higher
        // revision in another response.
        if !open.accepts_notifications(self.revision) {
            return false;
        }
        // A watcher that a compaction has canceled keeps its ID in the map, with the value `None`, which
        // `flatten` skips.
        let watchers = open.watchers.values().flatten().copied();
        let (ready, behind): (Vec<Key>, Vec<Key>) = watchers
            .filter(|&watcher| self.subs.watchers[watcher].request.progress_notify)
            .partition(|&watcher| self.subs.watchers[watcher].has_reached(self.revision));
        for watcher in ready {
            self.subs.push(stream, Item::Notify { watcher, revision: self.revision });
        }
        behind.is_empty()
    }
}
