//! The registry of all feeds, which assigns each watcher to one.
//!
//! A *feed* is one watch on the cluster with a buffer of its latest events. Watchers of the same [`Kind`]
//! (keys, filters and credentials) share a feed if it has their next revision. A feed's *floor* is the
//! revision after which it has all events.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use api::Method;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use prost::Message as _;
use tonic::Status;

use super::feed::Feed;
use super::kind::Kind;
use super::mailbox::Mailbox;
use crate::metrics::Metrics;
use crate::seen::header_of;
use crate::upstream::Upstream;

/// A permission check that several watchers wait for.
pub(super) type Check = Shared<BoxFuture<'static, Result<(), Status>>>;

/// All feeds by their kind. Locks are taken in this order: `groups`, a feed's, a mailbox's.
pub(crate) struct Feeds {
    pub(super) upstream: Upstream,
    metrics: Metrics,
    groups: Mutex<HashMap<Arc<Kind>, Vec<Arc<Feed>>>>,
    /// The permission checks that are in progress.
    checks: Mutex<HashMap<Arc<Kind>, Check>>,
    /// The bytes in all feeds.
    total_bytes: Arc<AtomicUsize>,
}

/// A watcher's subscription to a feed, which ends when this is dropped.
pub(super) struct Subscription {
    feeds: Arc<Feeds>,
    pub(super) feed: Arc<Feed>,
    /// The watcher's number among the readers of the feed.
    pub(super) reader: u64,
}

impl Feeds {
    pub(crate) fn new(upstream: Upstream, metrics: Metrics) -> Feeds {
        Feeds {
            upstream,
            metrics,
            groups: Mutex::default(),
            checks: Mutex::default(),
            total_bytes: Arc::default(),
        }
    }

    /// Subscribes a watcher to a feed that has all events from `next` on. Opens such a feed if there is none.
    pub(super) fn subscribe(
        self: &Arc<Feeds>,
        kind: &Arc<Kind>,
        next: i64,
        mailbox: &Arc<Mailbox>,
        watch_id: i64,
    ) -> Subscription {
        let mut groups = self.groups.lock();
        let group = groups.entry(Arc::clone(kind)).or_default();
        let feed = best(group, next).unwrap_or_else(|| {
            let newest = self.upstream.seen.revision();
            let feed = Arc::new(Feed::new(Arc::clone(kind), next - 1, newest, Arc::clone(&self.total_bytes)));
            feed.start(self.upstream.clone(), self.metrics.clone());
            group.push(Arc::clone(&feed));
            mark_other_feeds(group);
            feed
        });
        // The feed notifies the watcher of new events by putting `watch_id` into the `mailbox` of its stream.
        let (reader, readers) = feed.join(mailbox, watch_id);
        if readers > 1 {
            self.metrics.watchers_coalesced.inc();
        }
        Subscription { feeds: Arc::clone(self), feed, reader }
    }

    /// Whether a watcher that reads `feed`, and needs the revision `next`, should move to another feed.
    /// Watchers gather on the feed with the highest floor, so that the other feeds can be closed.
    pub(super) fn has_better(&self, feed: &Arc<Feed>, next: i64) -> bool {
        let groups = self.groups.lock();
        let best = groups.get(&feed.kind).and_then(|group| best(group, next));
        best.is_some_and(|best| !Arc::ptr_eq(&best, feed))
    }

    fn leave(&self, feed: &Arc<Feed>, reader: u64) {
        let mut groups = self.groups.lock();
        let remaining_readers = feed.leave(reader);
        if remaining_readers > 0 {
            self.metrics.watchers_coalesced.dec();
            return;
        }
        feed.stop();
        if let Some(group) = groups.get_mut(&feed.kind) {
            group.retain(|other| !Arc::ptr_eq(other, feed));
            mark_other_feeds(group);
            if group.is_empty() {
                groups.remove(&feed.kind);
            }
        }
    }

    /// Begins to check with the cluster that watchers of a kind may read their keys, which also updates the
    /// newest known revision. Concurrent checks of a kind share one request. The check fails if the
    /// permission is missing or the cluster does not respond.
    pub(super) fn check(self: &Arc<Feeds>, kind: &Arc<Kind>) -> Check {
        let begin = || {
            let feeds = Arc::clone(self);
            let kind = Arc::clone(kind);
            let checking = async move {
                let result = feeds.check_now(&kind).await;
                feeds.checks.lock().remove(&kind);
                result
            };
            // The check runs as a task, so that it removes its entry even if no watcher waits for it any
            // more.
            let checking = tokio::spawn(checking);
            let given_up = |_| Err(Status::unavailable("the proxy is stopping"));
            checking.map(move |result| result.unwrap_or_else(given_up)).boxed().shared()
        };
        self.checks.lock().entry(Arc::clone(kind)).or_insert_with(begin).clone()
    }
}

impl Feeds {
    async fn check_now(&self, kind: &Kind) -> Result<(), Status> {
        let metadata = kind.watch_metadata.metadata();
        let read = |serializable| {
            let request = kind.permission_check(serializable).encode_to_vec().into();
            self.upstream.pass(Method::Range, &metadata, request)
        };
        let before = self.upstream.seen.revision();
        if header_of(&read(true).await?).revision < before {
            // Either the responding member is behind, or the cluster was restored from a backup. A
            // linearizable read distinguishes the two.
            if let Ok(response) = read(false).await {
                // If even the linearizable response has a revision below `before`, the proxy's newest known
                // revision is lowered to that revision.
                self.upstream.seen.correct(&header_of(&response), before);
            }
        }
        Ok(())
    }
}

/// The feed with the highest floor, among those that have all events from `next` on.
fn best(group: &[Arc<Feed>], next: i64) -> Option<Arc<Feed>> {
    // `serves` returns the feed's floor if a reader can start there at `next`.
    let able = group.iter().filter_map(|feed| Some((feed.serves(next)?, feed)));
    able.max_by_key(|(floor, _)| *floor).map(|(_, feed)| Arc::clone(feed))
}

/// Records in each feed of one kind whether that kind has other feeds.
fn mark_other_feeds(group: &[Arc<Feed>]) {
    group.iter().for_each(|feed| feed.has_other_feeds.store(group.len() > 1, Ordering::Relaxed));
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.feeds.leave(&self.feed, self.reader);
    }
}
