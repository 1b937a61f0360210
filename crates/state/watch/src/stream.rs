//! One stream: its watchers by id, and the queue of its responses.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::arena::Key;
use crate::deferred::Reason;
use crate::frame::Frame;
use crate::queue_memory::QueueMemory;
use crate::turns::Turns;
use crate::unsynced::Unsynced;

/// The state of one stream. Invariants:
/// * A progress item in `queue` reports on watchers that were all synced at the item's revision. The item is
///   sent after all their events up to that revision.
/// * A response without events is sent before all events that were queued after it. Otherwise its revision
///   would go backwards.
/// * A response without events is sent after all events that were queued before it, unless the stream is
///   behind and the response does not [cover](Item::covers_events) events.
/// * While the stream keeps up, published events are sent in the order of their revisions.
#[derive(Debug, Default)]
pub(crate) struct Stream {
    /// The watchers by id. `None` for one that was canceled by a compaction: its id stays in use until the
    /// client cancels it.
    pub(crate) watchers: BTreeMap<i64, Option<Key>>,
    /// The number of `watchers` that are not `None`.
    pub(crate) active: usize,
    /// The total [memory](crate::WatchRequest::memory) of the watchers.
    pub(crate) watcher_bytes: usize,
    /// The first candidate for the next id that the hub chooses.
    pub(crate) next_id: i64,
    /// The queued responses without events, each with the value of `barriers` when it was queued.
    pub(crate) queue: VecDeque<(u64, Item)>,
    /// The order in which the watchers with queued events send.
    pub(crate) turns: Turns,
    /// Whether the client reads too slowly, and so gets several revisions per response.
    pub(crate) is_behind: bool,
    /// The number of responses that the queued events need while the stream keeps up, with one response per
    /// revision and watcher.
    pub(crate) waiting: usize,
    /// The highest revision of the published events that were ever queued.
    pub(crate) last_published: i64,
    /// The number of responses without events that were ever queued. Each acts as a barrier: events that were
    /// queued before and after it are sent in separate responses.
    pub(crate) barriers: u64,
    /// The highest revision in a response that has created, refused or canceled a watcher. That revision may
    /// be ahead of the hub's. No progress below that revision is reported.
    pub(crate) control_revision: i64,
    /// Whether the queue may contain an [`Item::Progress`].
    pub(crate) may_have_progress: bool,
    /// The remaining frames of a delivery that was split, all for one watcher. They are sent before anything
    /// else.
    pub(crate) fragments: VecDeque<Frame>,
    /// Whether the last frame was a fragment, whose response has to be completed.
    pub(crate) is_within_response: bool,
    /// The memory of the events in the watchers' queues.
    pub(crate) memory: QueueMemory,
    pub(crate) unsynced: Unsynced,
    /// The most memory for the events of one step through history, if there is a limit.
    pub(crate) step_limit: Option<usize>,
    /// The group whose next step through history the caller must read, and the reason why the hub does not
    /// read that step itself.
    pub(crate) deferred: Option<(Key, Reason)>,
    pub(crate) progress_requests: ProgressRequests,
    /// The number of control responses in `queue`.
    pub(crate) controls: usize,
    /// Whether the stream was marked as having something to send since it was last empty.
    /// [`Hub::take_woken`](crate::Hub::take_woken) returns a marked stream once.
    pub(crate) is_woken: bool,
    /// Frames sent since the last step through history.
    pub(crate) since_step: usize,
    /// When the current progress interval ends.
    pub(crate) deadline: Duration,
    /// The number of watchers with `progress_notify`.
    pub(crate) notify_watchers: usize,
}

/// A response without events.
#[derive(Debug)]
pub(crate) enum Item {
    Created {
        id: i64,
        revision: i64,
    },
    Refused {
        revision: i64,
        reason: Box<str>,
    },
    Canceled {
        id: i64,
        revision: i64,
        /// The reason; `None` if the client requested the cancellation.
        reason: Option<Arc<str>>,
    },
    /// The cancellation of a watcher whose next revision was compacted.
    Compacted {
        watcher: Key,
        compact_revision: i64,
    },
    /// Progress of the whole stream, in response to `times` requests.
    Progress {
        revision: i64,
        times: u64,
    },
    /// Progress of one watcher.
    Notify {
        watcher: Key,
        revision: i64,
    },
}

impl Item {
    /// Whether a client concludes from this response that it has received all earlier events.
    fn covers_events(&self) -> bool {
        matches!(self, Item::Compacted { .. } | Item::Progress { .. } | Item::Notify { .. })
    }

    /// Whether the item is a control response, which responds to a request of the client.
    pub(crate) fn is_control(&self) -> bool {
        use Item::{Canceled, Created, Progress, Refused};
        matches!(self, Created { .. } | Refused { .. } | Canceled { .. } | Progress { .. })
    }
}

/// Progress requests that wait until all watchers are synced and the hub has reached their revisions.
#[derive(Debug, Default)]
pub(crate) struct ProgressRequests {
    /// The minimum revision of each response, and the number of requests that it serves.
    requests: VecDeque<(i64, u64)>,
    /// A watcher's *floor* is the lowest revision that progress may report to it. This map has the floors
    /// that were above the hub's revision when their watchers were created, each with the number of those
    /// watchers. No request gets its response until the hub has reached all these floors.
    floors: BTreeMap<i64, usize>,
}

impl ProgressRequests {
    /// The most entries in `requests`. Further requests are merged into the last entry.
    const DISTINCT: usize = 64;

    /// Adds a request whose response must report at least the revision `floor`.
    pub(crate) fn add(&mut self, floor: i64) {
        let is_queue_full = self.requests.len() >= Self::DISTINCT;
        match self.requests.back_mut() {
            Some((last, times)) if is_queue_full || *last >= floor => {
                *last = floor.max(*last);
                *times += 1;
            }
            _ => self.requests.push_back((floor, 1)),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.requests.clear();
    }

    /// Removes the requests that can get their response at `revision` and returns their number.
    pub(crate) fn take(&mut self, revision: i64) -> u64 {
        while self.floors.first_key_value().is_some_and(|(&floor, _)| floor <= revision) {
            self.floors.pop_first();
        }
        let mut ready = 0;
        while self.floors.is_empty() && self.requests.front().is_some_and(|&(floor, _)| floor <= revision) {
            ready += self.requests.pop_front().map_or(0, |(_, times)| times);
        }
        ready
    }

    /// Holds back all responses until the hub has reached the revision `floor`, for a new watcher.
    pub(crate) fn add_floor(&mut self, floor: i64) {
        *self.floors.entry(floor).or_default() += 1;
    }

    /// Reverts [`ProgressRequests::add_floor`], if the hub has not reached that revision meanwhile.
    pub(crate) fn remove_floor(&mut self, floor: i64) {
        if let Some(count) = self.floors.get_mut(&floor) {
            *count -= 1;
            if *count == 0 {
                self.floors.remove(&floor);
            }
        }
    }
}

impl Stream {
    /// Queues a response without events.
    pub(crate) fn push_response(&mut self, item: Item) {
        self.controls += usize::from(item.is_control());
        self.may_have_progress |= matches!(item, Item::Progress { .. });
        if let Item::Created { revision, .. }
        | Item::Refused { revision, .. }
        | Item::Canceled { revision, .. } = item
        {
            self.control_revision = self.control_revision.max(revision);
        }
        self.queue.push_back((self.barriers, item));
        self.barriers += 1;
    }

    /// Turns the queued progress responses back into requests, because events that they cover were dropped.
    pub(crate) fn withdraw_progress(&mut self) {
        if !std::mem::take(&mut self.may_have_progress) {
            return;
        }
        self.queue.retain(|(_, item)| {
            let &Item::Progress { revision, times } = item else { return true };
            self.controls -= 1;
            (0..times).for_each(|_| self.progress_requests.add(revision));
            false
        });
    }

    /// Whether progress notifications at `revision` may be queued: the stream has no large backlog, and no
    /// control response has reported a higher revision.
    pub(crate) fn accepts_notifications(&self, revision: i64) -> bool {
        self.queued() <= 2 * self.watchers.len() && self.control_revision <= revision
    }

    /// Drops the frames of a canceled watcher, except those that complete a response that has begun.
    pub(crate) fn drop_fragments(&mut self, watch_id: i64) {
        if self.fragments.front().is_some_and(|frame| frame.watch_id() == watch_id) {
            let last = self.fragments.iter().position(|frame| !frame.is_fragment());
            self.fragments.truncate(last.filter(|_| self.is_within_response).map_or(0, |last| last + 1));
        }
    }

    /// The watcher whose turn it is; none if a response without events comes first.
    pub(crate) fn next_watcher(&self) -> Option<Key> {
        let (position, watcher) = self.turns.first()?;
        let comes_later = |(barriers, item): &(u64, Item)| {
            position.barriers <= *barriers && (!self.is_behind || item.covers_events())
        };
        self.queue.front().is_none_or(comes_later).then_some(watcher)
    }

    /// The number of queued responses without events, plus the number of watchers with queued events.
    pub(crate) fn queued(&self) -> usize {
        self.queue.len() + self.turns.len()
    }

    /// Whether [`Hub::next`](crate::Hub::next) has more to do.
    pub(crate) fn has_more(&self) -> bool {
        self.queued() > 0 || !self.fragments.is_empty() || !self.unsynced.is_empty()
    }
}
