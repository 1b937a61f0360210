//! The state that all tasks of the thread "peers" share, and the methods that other threads call.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use raft::{Body, Message, NodeId};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep_until};

use crate::append_batcher::MAX_DELAY;
use crate::budget::Budget;
use crate::clone_detection::CloneDetector;
use crate::connect::Address;
use crate::events::Events;
use crate::framing::Kind;
use crate::health::Health;
use crate::identity::EtcdVersion;
use crate::link::{Link, is_append};
use crate::settings::Settings;
use crate::snapshot::Sending;
use crate::{pipeline, probe, reader};

/// Once the hub has this many links, it adds no further peer that is not a member. Any request can add such a
/// peer, so their number needs a bound.
const MAX_LINKS: usize = 128;

pub(crate) struct Hub {
    pub(crate) settings: Settings,
    pub(crate) events: Arc<dyn Events>,
    pub(crate) runtime: Handle,
    /// The memory budget for the request bodies that are being received.
    pub(crate) bodies: Budget,
    /// The databases that this member is sending.
    pub(crate) sending: Sending,
    pub(crate) clone_detection: CloneDetector,
    links: RwLock<BTreeMap<u64, Arc<Link>>>,
    /// Wakes the task that reports lost messages.
    losses: Notify,
    /// True if the task that reports losses was woken, and has not run since.
    is_notified: AtomicBool,
    /// Wakes the task that sends delayed appends.
    deferred: Notify,
    /// True while the task that sends delayed appends is active.
    is_releasing: AtomicBool,
    /// True if an append was delayed since the task that sends delayed appends last checked.
    has_deferred: AtomicBool,
    /// The number of refused messages from unknown senders.
    refused_of_unknown: AtomicU64,
    /// The number of requests that were refused for a missing or invalid signature.
    refused_unsigned: AtomicU64,
    stopping: AtomicBool,
    /// Ends the thread.
    stopped: Notify,
    /// When the hub was created.
    began: Instant,
}

impl Hub {
    pub(crate) fn new(settings: Settings, events: Arc<dyn Events>, runtime: Handle) -> Hub {
        Hub {
            clone_detection: CloneDetector::new(),
            bodies: Budget::new(settings.queue_bytes),
            settings,
            events,
            runtime,
            sending: Sending::default(),
            links: RwLock::default(),
            losses: Notify::new(),
            is_notified: AtomicBool::new(false),
            deferred: Notify::new(),
            is_releasing: AtomicBool::new(false),
            has_deferred: AtomicBool::new(false),
            refused_of_unknown: AtomicU64::new(0),
            refused_unsigned: AtomicU64::new(0),
            stopping: AtomicBool::new(false),
            stopped: Notify::new(),
            began: Instant::now(),
        }
    }

    /// Runs the thread.
    pub(crate) async fn run(self: Arc<Self>) {
        // The work runs in spawned tasks, because the runtime polls its main future only after all sockets.
        self.spawn(Arc::clone(&self).report_losses());
        self.spawn(Arc::clone(&self).release_deferred());
        self.stopped.notified().await;
    }

    // ------------------------------------------------------------ peers

    pub(crate) fn link(&self, id: u64) -> Option<Arc<Link>> {
        self.links.read().get(&id).cloned()
    }

    /// The link to the peer `id`, if that peer is a member of the cluster.
    pub(crate) fn member(&self, id: u64) -> Option<Arc<Link>> {
        self.link(id).filter(|link| link.is_member)
    }

    pub(crate) fn links(&self) -> Vec<Arc<Link>> {
        self.links.read().values().cloned().collect()
    }

    pub(crate) fn oldest_etcd(&self) -> Option<EtcdVersion> {
        self.links.read().values().filter_map(|link| link.program.lock().etcd_version()).min()
    }

    /// The headers by which a request to the peer `to` introduces this member.
    pub(crate) fn introduction(&self, to: u64) -> http::HeaderMap {
        let mut headers = crate::identity::introduction(&self.settings);
        // Adds the random IDs of this member's and the peer's data directories, by which an emptied directory
        // is noticed.
        self.events.directories(to).write(&mut headers);
        headers
    }

    /// Counts a refused message, and logs some of them.
    pub(crate) fn refused(&self, from: u64, why: &dyn fmt::Display) {
        let link = self.link(from);
        let counter = link.as_ref().map_or(&self.refused_of_unknown, |link| &link.counters.received_failures);
        // Logs the first, second, fourth and so on, so that a peer cannot fill the log.
        let dropped = counter.fetch_add(1, Ordering::Relaxed) + 1;
        if dropped.is_power_of_two() {
            let from = format!("{from:x}");
            tracing::warn!("remote-peer-id" = from, error = %why, dropped, "dropped raft message");
        }
    }

    /// Logs some of the requests that are refused for their signatures.
    pub(crate) fn refused_unsigned(&self, from: &str, path: &str, error: &str) {
        let refused = self.refused_unsigned.fetch_add(1, Ordering::Relaxed) + 1;
        if refused.is_power_of_two() {
            tracing::warn!(
                "remote-peer-id" = from,
                path,
                error,
                refused,
                "refused a request on the peer port"
            );
        }
    }

    /// Adds a member, or a peer that may become one.
    pub(crate) fn add(self: &Arc<Self>, id: u64, urls: &[String], is_member: bool) {
        let addresses = addresses(id, urls);
        if id == self.settings.id || addresses.is_empty() || self.stopping.load(Ordering::Acquire) {
            return;
        }
        let mut links = self.links.write();
        let known = links.get(&id).map(|link| link.is_member);
        // A member is never added twice. A peer outside the cluster is added only if it is new, and there is
        // room.
        if known == Some(true) || (!is_member && (known.is_some() || links.len() >= MAX_LINKS)) {
            return;
        }
        let health = Health::new(self.settings.election_timeout, self.now());
        let link = Arc::new(Link::new(id, is_member, addresses, self.settings.queue_bytes, health));
        if let Some(replaced) = links.insert(id, Arc::clone(&link)) {
            replaced.close();
        }
        drop(links);
        let id_text = format!("{id:x}");
        let urls = format!("{urls:?}");
        if is_member {
            tracing::info!("remote-peer-id" = id_text, "remote-peer-urls" = urls, "added remote peer");
        } else {
            tracing::info!("remote-peer-id" = id_text, "remote-peer-urls" = urls, "added new remote peer");
        }
        if let Some(generation) = link.pipeline.attach() {
            // `own` makes the link abort the task when it is closed.
            link.own(self.spawn(pipeline::run(Arc::clone(self), Arc::clone(&link), generation)));
        }
        if is_member {
            for kind in Kind::ALL {
                link.own(self.spawn(reader::run(Arc::clone(self), Arc::clone(&link), kind)));
            }
            link.own(self.spawn(probe::run(Arc::clone(self), Arc::clone(&link))));
        }
    }

    pub(crate) fn update(&self, id: u64, urls: &[String]) {
        let addresses = addresses(id, urls);
        if let Some(link) = self.member(id).filter(|_| !addresses.is_empty()) {
            link.move_to(addresses);
            tracing::info!(
                "remote-peer-id" = format!("{id:x}"),
                "remote-peer-urls" = ?urls,
                "updated remote peer"
            );
        }
    }

    pub(crate) fn remove(&self, id: u64) {
        let removed = self.links.write().remove(&id);
        if let Some(link) = removed {
            link.close();
            tracing::info!("removed-remote-peer-id" = format!("{id:x}"), "removed remote peer");
        }
    }

    pub(crate) fn remove_all(&self) {
        let removed = std::mem::take(&mut *self.links.write());
        for link in removed.into_values() {
            link.close();
        }
    }

    // ------------------------------------------------------------ time

    /// The time since the start.
    pub(crate) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// The timer at which idle streams send heartbeats. The timers of all streams tick at the same instants,
    /// so that the heartbeats wake an idle member and its peers only once in each period.
    pub(crate) fn beats(&self) -> Interval {
        let period = self.period();
        let mut beats = interval_at(self.last_beat(Instant::now() + period), period);
        beats.set_missed_tick_behavior(MissedTickBehavior::Skip);
        beats
    }

    /// The last tick of the heartbeat timer at or before `due`.
    pub(crate) fn last_beat(&self, due: Instant) -> Instant {
        let beats = due.duration_since(self.began).div_duration_f64(self.period());
        self.began + self.period() * beats as u32
    }

    /// The interval of the heartbeats on idle streams.
    fn period(&self) -> Duration {
        self.settings.read_timeout / 3
    }

    // ------------------------------------------------------------ sending

    /// Queues messages; the caller must call [`Hub::flush`] afterwards. If `can_defer_append` returns true
    /// for a member, an append to that member may be delayed, so that it can be joined with the next appends.
    pub(crate) fn queue(&self, messages: Vec<Message>, can_defer_append: impl Fn(NodeId) -> bool) {
        let mut lost = false;
        let mut waits = false;
        let is_copy = self.clone_detection.is_copy();
        let links = self.links.read();
        for message in messages {
            let Some(link) = links.get(&message.to.0) else { continue };
            // A process that runs on a copy of a member's data sends nothing. `lose` records the message as
            // lost.
            if is_copy {
                link.lose();
                lost = true;
                continue;
            }
            if matches!(message.body, Body::Snapshot(_)) {
                tracing::error!(
                    "internal error: dropped a Raft snapshot message that has no database attached"
                );
                link.lose();
                lost = true;
                continue;
            }
            let can_defer = is_append(&message) && can_defer_append(message.to);
            // `post` queues the message, and reports whether one was lost, and whether an append is delayed.
            let posted = link.post(message, can_defer);
            lost |= posted.lost;
            waits |= posted.waits;
        }
        drop(links);
        if lost {
            self.notify_losses();
        }
        if waits {
            self.has_deferred.store(true, Ordering::SeqCst);
            if !self.is_releasing.swap(true, Ordering::SeqCst) {
                self.deferred.notify_one();
            }
        }
    }

    /// Makes the thread "peers" send all queued messages.
    pub(crate) fn flush(&self) {
        let links = self.links.read();
        let dirty: Vec<_> = links.values().filter(|link| link.is_dirty()).cloned().collect();
        // The lock is released first, since a connection that closes during the flush may need it.
        drop(links);
        dirty.iter().for_each(|link| link.flush());
    }

    /// Sends the appends whose delay has passed. While appends keep being delayed, this task polls on a
    /// timer, since waking it for each message would cost more than the message.
    async fn release_deferred(self: Arc<Self>) {
        loop {
            self.deferred.notified().await;
            let mut due = Instant::now() + MAX_DELAY;
            loop {
                sleep_until(due).await;
                let now = Instant::now();
                let next = self.links.read().values().filter_map(|link| link.release(now.into())).min();
                self.flush();
                due = next.map_or(now + MAX_DELAY, Instant::from);
                if self.has_deferred.swap(false, Ordering::SeqCst) || next.is_some() {
                    continue;
                }
                self.is_releasing.store(false, Ordering::SeqCst);
                // Another thread may have delayed an append after `has_deferred` was read, and before
                // `is_releasing` was cleared.
                if !self.has_deferred.load(Ordering::SeqCst) || self.is_releasing.swap(true, Ordering::SeqCst)
                {
                    break;
                }
            }
        }
    }

    /// Records that messages to this peer were lost, and wakes the task that reports it.
    pub(crate) fn lost(&self, link: &Link) {
        link.lose();
        self.notify_losses();
    }

    fn notify_losses(&self) {
        if !self.is_notified.swap(true, Ordering::AcqRel) {
            self.losses.notify_one();
        }
    }

    /// Reports losses to the member, until the thread ends.
    pub(crate) async fn report_losses(self: Arc<Self>) {
        let mut unreachable = Vec::new();
        while !self.stopping.load(Ordering::Acquire) {
            self.losses.notified().await;
            self.is_notified.store(false, Ordering::Release);
            for link in self.links.read().values() {
                if link.has_lost() {
                    unreachable.push(link.id);
                }
            }
            // The callback runs without the lock, since it may add or remove peers.
            for id in unreachable.drain(..) {
                self.events.unreachable(id);
            }
        }
    }

    // ------------------------------------------------------------ tasks

    /// Runs a task on the thread. A panic is reported to the member: otherwise a peer whose task has ended
    /// would seem silent.
    pub(crate) fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        self.spawn_boxed(task.boxed())
    }

    fn spawn_boxed(self: &Arc<Self>, task: BoxFuture<'static, ()>) -> AbortHandle {
        let hub = Arc::clone(self);
        let guarded = async move {
            if let Err(panic) = AssertUnwindSafe(task).catch_unwind().await {
                hub.failed(panic.as_ref());
            }
        };
        self.runtime.spawn(guarded).abort_handle()
    }

    /// Reports a panic.
    pub(crate) fn failed(&self, panic: &(dyn Any + Send)) {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        self.events.failed(text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("panic"));
    }

    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        self.remove_all();
        self.losses.notify_one();
        self.stopped.notify_one();
    }
}

/// Parses the URLs of the peer `id`, and logs those that are invalid.
fn addresses(id: u64, urls: &[String]) -> Vec<Address> {
    let usable = |url: &String| {
        Address::of(url)
            .inspect_err(|error| {
                tracing::warn!("remote-peer-id" = format!("{id:x}"), error, "ignoring an invalid peer URL")
            })
            .ok()
    };
    urls.iter().filter_map(usable).collect()
}
