//! The queue from the member's other threads to a shard: results of proposals, confirmed reads and watch
//! events.
//!
//! Whole batches are posted, and only the first post after the shard has emptied the mailbox wakes it: under
//! load one wake-up delivers hundreds of results. Events that match none of the shard's watchers wait for the
//! next wake-up. The shard passes events to its *hub*, which has its watchers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use watch::{Batch, Hub, Interest};

use crate::error::Error;
use crate::proposal::{ProposalResult, RequestId};

/// The size of an event without its record.
const EVENT_OVERHEAD: usize = 128;

/// The most bytes that one deletion of many keys counts toward the limit of a mailbox (see [`weight`]). The
/// write buffer holds those keys anyway, and if the mailbox dropped the deletion, each stream would have to
/// read them from history.
const DELETIONS_WEIGHT: usize = 1 << 20;

/// The bytes that these events count toward the limit of a mailbox.
pub(crate) fn weight(events: &mvcc::Events) -> usize {
    // Most events are listed one by one. The events of a deletion of many keys are packed into one item.
    let listed = events.listed().iter().map(|event| event.record.len() + EVENT_OVERHEAD);
    listed.chain(events.packed().map(|deletions| deletions.bytes().min(DELETIONS_WEIGHT))).sum()
}

/// This many waiting batches wake a shard even if its watchers match none of them.
const MAX_UNWANTED_BATCHES: usize = 256;

/// The queue between the member's threads and one shard.
pub struct Mailbox {
    inner: Mutex<Inner>,
    /// The bytes of events that may wait. If more arrive, the waiting events are dropped and the shard reads
    /// them from history, so no event is lost.
    max_bytes: usize,
    /// The ids of the shard's first and last request in this process; 0 before the first.
    first_request: AtomicU64,
    last_request: AtomicU64,
}

#[derive(Default)]
struct Inner {
    mail: Mail,
    waker: Option<Waker>,
    /// What the shard's watch streams wait for. Without streams it gets no events.
    watched: Option<Arc<Interest>>,
    /// The revision of the last events that were not posted because the shard had no streams.
    unposted_revision: Option<i64>,
}

/// The contents of a mailbox.
#[derive(Default)]
pub struct Mail {
    /// Outcomes of proposals.
    pub results: Vec<(RequestId, ProposalResult)>,
    /// Results of read rounds.
    pub reads: Vec<(u64, Result<(), Error>)>,
    /// Batches of events in revision order.
    pub(crate) events: Vec<Arc<Batch>>,
    /// The size of these batches.
    pub(crate) waiting_bytes: usize,
    /// Set if batches were dropped: the shard has to read all events up to this revision from history.
    pub(crate) skipped_to: Option<i64>,
    /// The leader has changed: requests that waited for a leader are proposed, and read rounds that went to
    /// the previous leader are repeated.
    pub(crate) leader: bool,
    /// If a request was sent to a leader before this time and has no result yet, it is lost.
    pub(crate) lost_before: Option<Duration>,
    /// The member is stopping: streams end.
    pub(crate) stopping: bool,
}

impl Mail {
    /// Moves the events to the hub.
    pub(crate) fn publish_to(&mut self, hub: &mut Hub) {
        self.events.drain(..).for_each(|batch| hub.publish(&batch));
        if let Some(revision) = self.skipped_to.take() {
            hub.skip_to(revision);
        }
        self.waiting_bytes = 0;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.results.is_empty()
            && self.reads.is_empty()
            && self.events.is_empty()
            && self.skipped_to.is_none()
            && !self.leader
            && self.lost_before.is_none()
            && !self.stopping
    }
}

impl Mailbox {
    pub(crate) fn new(max_bytes: usize) -> Mailbox {
        Mailbox {
            inner: Mutex::default(),
            max_bytes,
            first_request: AtomicU64::new(0),
            last_request: AtomicU64::new(0),
        }
    }

    /// Records a request of the shard, before it is proposed.
    pub(crate) fn expect(&self, id: RequestId) {
        if self.first_request.load(Ordering::Relaxed) == 0 {
            self.first_request.store(id.0, Ordering::Release);
        }
        self.last_request.store(id.0, Ordering::Release);
    }

    /// Whether the shard made this request in this process. False for a request of an earlier process, whose
    /// entries are replayed after a restart.
    pub(crate) fn expects(&self, id: RequestId) -> bool {
        let [first, last] =
            [&self.first_request, &self.last_request].map(|id| RequestId(id.load(Ordering::Acquire)));
        // IDs wrap around, so `id` is tested for lying between the two by its distance from the first.
        first.0 != 0 && id.since(first) <= last.since(first)
    }

    fn post(&self, put: impl FnOnce(&mut Mail)) {
        let waker = {
            let mut inner = self.inner.lock();
            put(&mut inner.mail);
            inner.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Calls `put`, which posts either the events up to `revision` or a notice to read them from history. If
    /// the shard has no watch streams, only the revision is recorded. `put` returns whether to wake the
    /// shard.
    fn post_watched(&self, revision: i64, put: impl FnOnce(&mut Mail, &Interest) -> bool) {
        let waker = {
            let inner = &mut *self.inner.lock();
            let Some(interest) = &inner.watched else {
                inner.unposted_revision = Some(revision);
                return;
            };
            let is_wanted = put(&mut inner.mail, interest);
            inner.waker.take_if(|_| is_wanted)
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Records whether the hub has streams. When the first stream opens, the hub skips the revisions that
    /// were not posted, so that the first watcher gets its events as they are published, and not in batches
    /// from history.
    pub(crate) fn set_watched(&self, hub: &mut Hub, has_streams: bool) {
        let inner = &mut *self.inner.lock();
        if let Some(revision) = inner.unposted_revision.take_if(|_| has_streams) {
            inner.mail.events.clear();
            (inner.mail.skipped_to, inner.mail.waiting_bytes) = (None, 0);
            hub.skip_to(revision);
        }
        inner.watched = has_streams.then(|| Arc::clone(hub.interest()));
    }

    /// Moves all waiting events to the hub, including those that match no watcher and so have not woken the
    /// shard.
    pub(crate) fn publish_to(&self, hub: &mut Hub) {
        let mut events = Mail::default();
        {
            let mail = &mut self.inner.lock().mail;
            std::mem::swap(&mut events.events, &mut mail.events);
            (events.skipped_to, mail.waiting_bytes) = (mail.skipped_to.take(), 0);
        }
        events.publish_to(hub);
    }

    /// Posts the outcomes of a run of entries.
    pub(crate) fn post_results(&self, results: &mut Vec<(RequestId, ProposalResult)>) {
        if !results.is_empty() {
            self.post(|mail| mail.results.append(results));
        }
    }

    /// Posts the end of a read round.
    pub(crate) fn post_read(&self, id: u64, result: Result<(), Error>) {
        self.post(|mail| mail.reads.push((id, result)));
    }

    /// Posts a batch of events whose weight is `bytes`. If the mailbox is full, the shard gets only their
    /// revision.
    pub(crate) fn post_events(&self, batch: &Arc<Batch>, bytes: usize) {
        self.post_watched(batch.last, |mail, interest| {
            mail.waiting_bytes += bytes;
            if mail.skipped_to.is_some() || mail.waiting_bytes > self.max_bytes {
                mail.events.clear();
                // Planted: full-mailbox-forgets.
                if !planted::is("full-mailbox-forgets") {
                    mail.skipped_to = Some(batch.last);
                }
            } else {
                let before = mail.events.last().map_or(0, |before| before.last);
                let first = batch.first;
                assert!(before < first, "events of revision {first} follow those of {before}");
                mail.events.push(Arc::clone(batch));
            }
            // Wake the shard long before the mailbox is full, even if no watcher matches these events.
            let is_filling =
                mail.events.len() >= MAX_UNWANTED_BATCHES || mail.waiting_bytes > self.max_bytes / 16;
            is_filling || mail.skipped_to.is_some() || interest.wants(batch)
        });
    }

    /// Makes the shard read all events up to `revision` from history: a snapshot has replaced their entries.
    pub(crate) fn post_skip(&self, revision: i64) {
        self.post_watched(revision, |mail, _| {
            mail.events.clear();
            mail.skipped_to = Some(revision);
            true
        });
    }

    /// Notifies the shard that the leader has changed.
    pub(crate) fn post_leader(&self) {
        self.post(|mail| mail.leader = true);
    }

    /// Notifies the shard that requests which went to a leader before this time will get no result beyond
    /// those already posted.
    pub(crate) fn post_lost(&self, before: Duration) {
        self.post(|mail| mail.lost_before = Some(before));
    }

    /// Notifies the shard that the member is stopping.
    pub fn post_stop(&self) {
        self.post(|mail| mail.stopping = true);
    }

    /// Moves all mail into `mail`, which must be empty, and returns true. If there is none, returns false,
    /// and the next post wakes `waker`.
    pub fn take(&self, mail: &mut Mail, waker: &Waker) -> bool {
        let mut inner = self.inner.lock();
        if inner.mail.is_empty() {
            match &mut inner.waker {
                Some(known) => known.clone_from(waker),
                none => *none = Some(waker.clone()),
            }
            return false;
        }
        std::mem::swap(&mut inner.mail, mail);
        true
    }
}

#[cfg(test)]
mod tests {
    // Only the timeout of a test needs the clock.
    #![allow(clippy::unwrap_used, clippy::disallowed_methods)]

    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;
    use std::thread::{self, Thread};
    use std::time::Instant;

    use super::*;

    const MAX_BYTES: usize = 1_000;

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn batch(revision: i64) -> Arc<Batch> {
        let event = mvcc::Event {
            tombstone: false,
            revision: mvcc::Revision { main: revision, sub: 0 },
            key: "k".into(),
            version: 1,
            create_revision: revision,
            lease: 0,
            record: "r".into(),
        };
        Arc::new(Batch::new(vec![event]).unwrap())
    }

    #[test]
    fn only_the_first_mail_wakes_the_shard() {
        let mailbox = Mailbox::new(MAX_BYTES);
        let woken = Arc::new(Count::default());
        let mut mail = Mail::default();
        let waker = Waker::from(Arc::clone(&woken));
        assert!(!mailbox.take(&mut mail, &waker));
        mailbox.post_read(1, Ok(()));
        mailbox.post_read(2, Ok(()));
        assert_eq!(woken.0.load(Ordering::SeqCst), 1);
        assert!(mailbox.take(&mut mail, &waker));
        assert_eq!(mail.reads, [(1, Ok(())), (2, Ok(()))]);
        mail.reads.clear();
        // A reader that has taken mail looks once more before it sleeps, so it need not be woken.
        mailbox.post_read(3, Ok(()));
        assert_eq!(woken.0.load(Ordering::SeqCst), 1);
        assert!(mailbox.take(&mut mail, &waker));
        mail.reads.clear();
        assert!(!mailbox.take(&mut mail, &waker));
        mailbox.post_results(&mut Vec::new());
        assert_eq!(woken.0.load(Ordering::SeqCst), 1, "no answers are no mail");
        mailbox.post_stop();
        assert_eq!(woken.0.load(Ordering::SeqCst), 2);
    }

    #[test]
    fn too_many_events_are_replaced_by_their_last_revision() {
        let mailbox = Mailbox::new(MAX_BYTES);
        let mut mail = Mail::default();
        mailbox.set_watched(&mut Hub::new(1), true);
        let waker = Waker::noop();
        mailbox.post_events(&batch(2), MAX_BYTES);
        mailbox.post_events(&batch(3), 1);
        mailbox.post_events(&batch(4), 1);
        assert!(mailbox.take(&mut mail, waker));
        assert_eq!((mail.events.len(), mail.skipped_to), (0, Some(4)), "a gap must not be handed over");
        mail = Mail::default();
        mailbox.post_events(&batch(5), 1);
        assert!(mailbox.take(&mut mail, waker));
        assert_eq!((mail.events.len(), mail.skipped_to), (1, None), "there is room again");
    }

    #[test]
    fn a_shard_without_streams_is_not_woken_for_events() {
        let mailbox = Mailbox::new(MAX_BYTES);
        let woken = Arc::new(Count::default());
        let mut mail = Mail::default();
        let waker = Waker::from(Arc::clone(&woken));
        assert!(!mailbox.take(&mut mail, &waker));
        mailbox.post_events(&batch(2), 1);
        mailbox.post_events(&batch(3), 1);
        assert_eq!(woken.0.load(Ordering::SeqCst), 0);
        mailbox.post_read(1, Ok(()));
        assert_eq!(woken.0.load(Ordering::SeqCst), 1, "what it is not told of does not hide what it is");
        assert!(mailbox.take(&mut mail, &waker));
        assert_eq!((mail.events.len(), mail.skipped_to), (0, None));
        mail = Mail::default();
        let mut hub = Hub::new(1);
        mailbox.set_watched(&mut hub, true);
        mailbox.post_events(&batch(4), 1);
        assert!(mailbox.take(&mut mail, &waker));
        assert_eq!(
            (hub.revision(), mail.events.len(), mail.skipped_to),
            (3, 1, None),
            "only the past is skipped"
        );
        mail = Mail::default();
        mailbox.post_events(&batch(5), 1);
        mailbox.set_watched(&mut hub, false);
        mailbox.post_events(&batch(6), 1);
        mailbox.set_watched(&mut hub, true);
        assert_eq!(hub.revision(), 6);
        mailbox.post_events(&batch(7), 1);
        assert!(mailbox.take(&mut mail, &waker));
        assert_eq!((mail.events.len(), mail.skipped_to), (1, None));
    }

    #[test]
    fn a_shard_is_woken_only_for_events_that_it_wants() {
        let mailbox = Mailbox::new(MAX_BYTES);
        let woken = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&woken));
        let mut hub = Hub::new(1);
        let stream = hub.open_stream();
        let watch = |hub: &mut Hub, key: &'static str| {
            hub.create(stream, watch::WatchRequest::new(mvcc::KeyRange::Key(key.into())), 1);
        };
        watch(&mut hub, "other");
        mailbox.set_watched(&mut hub, true);
        let wakes = |hub: &mut Hub| {
            assert!(!mailbox.take(&mut Mail::default(), &waker));
            let revision = hub.revision() + 1;
            mailbox.post_events(&batch(revision), 1);
            mailbox.publish_to(hub);
            assert_eq!(hub.revision(), revision, "unwanted events are delivered too");
            woken.0.swap(0, Ordering::SeqCst)
        };
        assert_eq!(wakes(&mut hub), 0);
        hub.request_progress(stream, 3);
        assert_eq!(wakes(&mut hub), 1, "the request waits for revision 3");
        assert_eq!(wakes(&mut hub), 0);
        watch(&mut hub, "k");
        assert_eq!(wakes(&mut hub), 1);
    }

    struct Unpark(Thread);

    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    /// A reader that found the mailbox empty is woken by the next post, whatever the timing.
    #[test]
    fn no_mail_is_lost_between_a_poll_and_sleep() {
        const POSTERS: u64 = 4;
        const POSTS: u64 = 20_000;
        const TIMEOUT: Duration = Duration::from_secs(20);
        let mailbox = Mailbox::new(MAX_BYTES);
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        let mut last = [0; POSTERS as usize];
        thread::scope(|scope| {
            for poster in 0..POSTERS {
                let mailbox = &mailbox;
                scope.spawn(move || {
                    for number in 1..=POSTS {
                        mailbox.post_read(number << 8 | poster, Ok(()));
                    }
                });
            }
            let mut mail = Mail::default();
            while last.iter().sum::<u64>() < POSTERS * POSTS {
                if !mailbox.take(&mut mail, &waker) {
                    let slept = Instant::now();
                    thread::park_timeout(TIMEOUT);
                    assert!(slept.elapsed() < TIMEOUT, "nobody woke the reader after {last:?}");
                    continue;
                }
                for (id, _) in mail.reads.drain(..) {
                    let last = &mut last[(id & 0xff) as usize];
                    assert_eq!(*last + 1, id >> 8, "posts of one thread stay in order");
                    *last = id >> 8;
                }
            }
        });
    }
}
