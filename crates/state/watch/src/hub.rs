//! The hub: opens and closes streams, creates and cancels watchers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use api::key_range::KeyRange;

use crate::arena::Key;
use crate::burst::Burst;
use crate::frame::Identity;
use crate::interest::Interest;
use crate::mix::mix;
use crate::options::Options;
use crate::request::WatchRequest;
use crate::stream::{Item, Stream};
use crate::subscriptions::Subscriptions;
use crate::watcher::{SyncState, Watcher};

/// The id in responses that are not for a single watcher.
pub(crate) const NO_WATCHER: i64 = -1;

/// The id of an open stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub(crate) Key);

/// Numbers for metrics. [`Counts::sent_events`] counts since the hub was created, the others are current.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Open streams.
    pub streams: usize,
    /// Watchers that have not been canceled.
    pub watchers: usize,
    /// Unsynced watchers, which read history.
    pub slow_watchers: usize,
    /// Queued events, counted once per watcher.
    pub pending_events: usize,
    /// Memory of queued events in bytes, each counted once, and of their places in the queues.
    pub pending_bytes: usize,
    /// Events sent, counted once per watcher.
    pub sent_events: u64,
}

/// All watchers of one runtime thread; see the crate's documentation.
///
/// Invariant: a synced watcher has all its events up to and including `revision` in its queue or has sent
/// them.
#[derive(Debug)]
pub struct Hub {
    pub(crate) subs: Subscriptions,
    /// The last revision that was published here.
    pub(crate) revision: i64,
    /// The time of the last [`Hub::tick`].
    pub(crate) now: Duration,
    /// The number of revisions that the next step through history reads.
    pub(crate) span: i64,
    /// The streams whose progress requests still wait for a response.
    pub(crate) awaiting_progress: BTreeSet<Key>,
    /// The streams that get extra progress notifications for a short time after a progress request.
    pub(crate) bursts: BTreeMap<Key, Burst>,
}

impl Hub {
    /// A hub at `revision` with the default options.
    pub fn new(revision: i64) -> Hub {
        Hub::with_options(revision, Options::default())
    }

    /// A hub at `revision`.
    pub fn with_options(revision: i64, options: Options) -> Hub {
        Hub {
            span: i64::try_from(options.step_rows).unwrap_or(i64::MAX).max(1),
            subs: Subscriptions { options, ..Subscriptions::default() },
            revision,
            now: Duration::ZERO,
            awaiting_progress: BTreeSet::new(),
            bursts: BTreeMap::new(),
        }
    }

    /// Sets the values for the headers of all responses from now on.
    pub fn set_identity(&mut self, identity: Identity) {
        self.subs.identity = identity;
    }

    /// The last revision that was published here.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The summary of the keys that this hub watches, for the thread that makes the batches.
    pub fn interest(&self) -> &Arc<Interest> {
        &self.subs.interest
    }

    /// Updates whether the hub must be woken for every revision ([`Interest`]). Call it whenever a stream
    /// begins or ceases to wait for progress.
    pub(crate) fn update_interest(&self) {
        self.subs.interest.set_wants_every_revision(self.has_bursts() || !self.awaiting_progress.is_empty());
    }

    /// Numbers for metrics.
    pub fn counts(&self) -> Counts {
        let streams = self.subs.streams.len();
        let watchers = self.subs.watchers.len();
        let synced = self.subs.synced.len();
        assert!(synced <= watchers, "{synced} synced watchers of {watchers}");
        let slow_watchers = watchers - synced;
        Counts { streams, watchers, slow_watchers, ..self.subs.counts }
    }

    /// Opens a stream without watchers.
    pub fn open_stream(&mut self) -> StreamId {
        let key = self.subs.streams.insert(Stream::default());
        self.subs.streams[key].deadline = self.now + self.interval(key);
        StreamId(key)
    }

    /// Closes a stream with all its watchers. Closing it again does nothing.
    ///
    /// The server also calls this when the member has no leader, if the stream's client requires one.
    pub fn close_stream(&mut self, stream: StreamId) {
        let Some(open) = self.subs.streams.get(stream.0) else { return };
        let watchers: Vec<Key> = open.watchers.values().copied().flatten().collect();
        watchers.into_iter().for_each(|watcher| self.subs.remove_watcher(watcher));
        self.awaiting_progress.remove(&stream.0);
        self.bursts.remove(&stream.0);
        self.update_interest();
        self.subs.streams.remove(stream.0);
    }

    /// Removes up to `most` watchers of a stream that is about to be closed, and queues no responses for
    /// them. Returns true if more may be left.
    pub fn remove_watchers(&mut self, stream: StreamId, most: usize) -> bool {
        for _ in 0..most {
            match self.subs.streams.get_mut(stream.0).and_then(|open| open.watchers.pop_last()) {
                Some((_, Some(watcher))) => self.subs.remove_watcher(watcher),
                // The ID of a watcher that a compaction has already removed.
                Some((_, None)) => {}
                None => return false,
            }
        }
        true
    }

    /// Creates a watcher or refuses to. In both cases one response with `created` is queued.
    ///
    /// `current_revision` is the store's revision, which may be ahead of the hub's. A watcher without a start
    /// revision starts after it.
    pub fn create(&mut self, stream: StreamId, request: WatchRequest, current_revision: i64) {
        self.create_compacted_to(stream, request, current_revision, -1);
    }

    /// As [`Hub::create`], for a client that sees history compacted to `compact_revision` even if the store
    /// has more. A watcher that starts below it is canceled at once.
    pub fn create_compacted_to(
        &mut self,
        stream: StreamId,
        request: WatchRequest,
        current_revision: i64,
        compact_revision: i64,
    ) {
        let Some(open) = self.subs.streams.get_mut(stream.0) else { return };
        let current = current_revision.max(self.revision);
        let id = match choose_id(open, &request) {
            Ok(id) => id,
            Err(reason) => return self.refuse(stream, reason, current),
        };
        let start = if request.start_revision == 0 { current + 1 } else { request.start_revision };
        // The lowest revision that a progress response may report to this watcher. Until the hub has reached
        // it, the stream's progress requests wait.
        let floor = if request.start_revision == 0 { current } else { start.max(current) };
        if floor > self.revision {
            open.progress_requests.add_floor(floor);
        }
        open.watcher_bytes += request.memory();
        if request.progress_notify {
            open.notify_watchers += 1;
            if open.notify_watchers == 1 {
                self.schedule_notification(stream.0);
            }
        }
        self.subs.interest.add(&request.range);
        let watcher = self.subs.watchers.insert(Watcher {
            stream: stream.0,
            id,
            request,
            min_revision: start,
            floor,
            sync: SyncState::Unregistered,
            queue: VecDeque::new(),
            idle: true,
        });
        self.subs.streams[stream.0].watchers.insert(id, Some(watcher));
        self.subs.streams[stream.0].active += 1;
        self.subs.push(stream.0, Item::Created { id, revision: current });
        if start < compact_revision {
            self.subs.push(stream.0, Item::Compacted { watcher, compact_revision });
        } else if start > self.revision {
            self.subs.add_synced(watcher);
        } else {
            self.subs.add_unsynced(watcher, start);
        }
    }

    /// Refuses a request to create a watcher for a reason outside the hub, such as a missing permission.
    pub fn refuse(&mut self, stream: StreamId, reason: &str, current_revision: i64) {
        let revision = current_revision.max(self.revision);
        self.subs.push(stream.0, Item::Refused { revision, reason: reason.into() });
    }

    /// Cancels a watcher, drops its queued events, and queues a response with `canceled`. As in etcd, there
    /// is no response for an unknown id.
    pub fn cancel(&mut self, stream: StreamId, watch_id: i64, current_revision: i64) {
        let Some(open) = self.subs.streams.get_mut(stream.0) else { return };
        let Some(watcher) = open.watchers.remove(&watch_id) else { return };
        // Frames that are built but not sent are dropped too, except those that complete a begun response.
        open.drop_fragments(watch_id);
        if let Some(watcher) = watcher {
            self.subs.remove_watcher(watcher);
        }
        let revision = current_revision.max(self.revision);
        self.subs.push(stream.0, Item::Canceled { id: watch_id, revision, reason: None });
        self.respond_to_progress(stream.0);
    }

    /// Cancels the watchers of a stream whose keys are no longer `readable`, and drops their unsent events.
    ///
    /// Checks at most `budget` watchers with IDs from `from` on, and subtracts their number from `budget`.
    /// Returns the next ID to check, if there is one.
    pub fn revoke(
        &mut self,
        stream: StreamId,
        from: i64,
        budget: &mut usize,
        readable: impl Fn(&KeyRange) -> bool,
        reason: &Arc<str>,
        current_revision: i64,
    ) -> Option<i64> {
        let mut watchers = self.subs.streams.get(stream.0)?.watchers.range(from..);
        let part: Vec<(i64, Option<Key>)> =
            watchers.by_ref().take(*budget).map(|(&id, &key)| (id, key)).collect();
        let next = watchers.next().map(|(&id, _)| id);
        *budget -= part.len();
        let revision = current_revision.max(self.revision);
        for (id, watcher) in part.into_iter().filter_map(|(id, watcher)| Some((id, watcher?))) {
            if readable(&self.subs.watchers[watcher].request.range) {
                continue;
            }
            self.subs.remove_watcher(watcher);
            let open = &mut self.subs.streams[stream.0];
            open.watchers.remove(&id);
            open.fragments.retain(|fragment| fragment.watch_id() != id);
            // A queued progress response would make the client resume this watcher after the events that were
            // just dropped.
            open.withdraw_progress();
            self.subs.push(stream.0, Item::Canceled { id, revision, reason: Some(Arc::clone(reason)) });
        }
        if next.is_none() {
            self.respond_to_progress(stream.0);
        }
        next
    }

    /// The [memory](WatchRequest::memory) of a stream's watchers.
    pub fn watcher_bytes(&self, stream: StreamId) -> usize {
        self.subs.streams.get(stream.0).map_or(0, |open| open.watcher_bytes)
    }

    /// Whether so many control responses (those without events, such as `created`) are queued that the caller
    /// should read no more requests from the client until some are sent. This limits a client that sends
    /// requests and reads no responses.
    pub fn is_backed_up(&self, stream: StreamId) -> bool {
        self.subs.streams.get(stream.0).is_some_and(|open| open.controls >= self.subs.options.control_backlog)
    }

    /// Moves the streams that have new responses to send into `out`.
    ///
    /// Call it after every call that can queue responses. A stream is returned once, and again only after
    /// [`Hub::next`] has emptied it.
    pub fn take_woken(&mut self, out: &mut Vec<StreamId>) {
        out.append(&mut self.subs.woken);
    }

    /// The progress interval of a stream: the configured one plus up to a tenth, which differs between
    /// streams.
    pub(crate) fn interval(&self, stream: Key) -> Duration {
        let interval = self.subs.options.progress_interval;
        let tenth = u64::try_from(interval.as_nanos() / 10).unwrap_or(u64::MAX).max(1);
        // `mix` is a hash function, so the jitter is repeatable.
        interval + Duration::from_nanos(mix(self.subs.options.seed ^ mix(stream.number())) % tenth)
    }
}

/// Chooses the id of a new watcher, or refuses it. The order of the checks is etcd's.
fn choose_id(stream: &mut Stream, request: &WatchRequest) -> Result<i64, &'static str> {
    if request.start_revision < 0 {
        return Err("etcdserver: mvcc: required revision has been compacted");
    }
    if request.range.is_empty() {
        return Err("mvcc: watcher range is empty");
    }
    if request.watch_id != 0 {
        let taken = stream.watchers.contains_key(&request.watch_id);
        let duplicate = "mvcc: duplicate watch ID provided on the WatchStream";
        return if taken { Err(duplicate) } else { Ok(request.watch_id) };
    }
    while stream.watchers.contains_key(&stream.next_id) {
        stream.next_id += 1;
    }
    stream.next_id += 1;
    Ok(stream.next_id - 1)
}
