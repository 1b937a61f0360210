//! A *feed* is one watch on the cluster, with a buffer of its latest events, which many clients' watchers
//! share.
//!
//! Each of those watchers is a *reader* of the feed. Events are buffered in *pieces*, one for each response
//! of the cluster. A reader has *drained* the feed once it has read all events. The feed notifies a reader
//! through the mailbox of the reader's stream.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::Method;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{WatchProgressRequest, WatchRequest, WatchResponse};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{Notify, mpsc};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, Streaming};

use super::kind::Kind;
use super::mailbox::Mailbox;
use super::piece::{Part, Piece, revision_of};
use crate::metrics::Metrics;
use crate::namespace::{ResponseWithKeys as _, decode};
use crate::upstream::Upstream;

/// The most bytes of events in one feed.
const MAX_BYTES: usize = 1 << 20;
/// The most bytes of events in all feeds. Above this, each feed keeps only its newest piece.
const MAX_TOTAL_BYTES: usize = 128 << 20;

/// The time between two attempts to open a watch (etcd's figure).
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long a feed with a full buffer waits for a reader to drain it. After that time the watch on the
/// cluster is closed, and it is reopened once a reader has drained the feed.
const READER_TIMEOUT: Duration = Duration::from_secs(1);

/// The time between two requests for progress. The request is repeated because etcd ignores it while the
/// watch is behind.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// One watch on the cluster. It is closed when its last reader leaves.
pub(super) struct Feed {
    /// The keys, filters and credentials of the watch.
    pub(super) kind: Arc<Kind>,
    state: Mutex<State>,
    /// Wakes the task to request progress.
    progress_wanted: Notify,
    /// Notifies that a reader has taken all events, or has left.
    drained: Notify,
    /// Notifies that the cluster has created the watch, or that the feed has ended.
    confirmed_or_ended: Notify,
    /// Whether other feeds watch the same keys, so that a reader may be able to move to a shared one.
    pub(super) has_other_feeds: AtomicBool,
    /// The bytes in all feeds.
    total_bytes: Arc<AtomicUsize>,
    task: OnceLock<AbortHandle>,
}

/// The buffered events and the readers of a feed. Invariants:
///
/// * `pieces` have all events of the revisions after `floor` up to `position`, in order.
/// * `drained` is the number of readers that have taken all events since the last piece was added.
struct State {
    pieces: VecDeque<Piece>,
    bytes: usize,
    /// The revision after which the buffer has all events. It rises when old events are removed.
    floor: i64,
    /// The revision up to which all events have arrived from the cluster.
    position: i64,
    /// Progress is requested until `position` reaches this revision.
    wanted: i64,
    /// The number of periodic progress notifications from the cluster, as opposed to responses to progress
    /// requests.
    notices: u64,
    /// Whether the cluster has ever created the watch.
    is_confirmed: bool,
    end: Option<End>,
    readers: HashMap<u64, Reader>,
    next_reader: u64,
    drained: usize,
    /// Whether the buffer is full, so that the cluster's watch is not read until a reader has drained the
    /// feed.
    is_paused: bool,
}

struct Reader {
    mailbox: Arc<Mailbox>,
    watch_id: i64,
    /// Whether its stream was notified since it last read.
    is_notified: bool,
    is_drained: bool,
    /// Its stream is notified when the feed reaches this revision, also without events; `i64::MAX` for never.
    awaits: i64,
}

/// Why a feed has ended.
#[derive(Clone, Debug)]
pub(super) enum End {
    /// The next events are compacted, up to this revision.
    Compacted(i64),
    /// The cluster refuses the watch. Clients have to open a new stream.
    Refused(Status),
    /// The feed's user has lost the permission. Only the feed's watchers are canceled, with this reason, and
    /// their streams stay open.
    Revoked(String),
}

impl End {
    /// The end of the feed, if this status is a refusal by the cluster.
    fn of(status: &Status) -> Option<End> {
        let has_no_leader = status.message() == api::Error::NoLeader.message();
        let is_final = match status.code() {
            Code::Unauthenticated
            | Code::PermissionDenied
            | Code::InvalidArgument
            | Code::Unimplemented
            | Code::ResourceExhausted => true,
            _ => has_no_leader,
        };
        is_final.then(|| End::refused(status.message()))
    }

    /// A refusal with the code `Unavailable`, after which clients open a new stream, with a new token and
    /// from their last revision.
    fn refused(message: &str) -> End {
        End::Refused(Status::unavailable(message))
    }
}

/// The result of reading a feed.
pub(super) enum Taken {
    Events(Part),
    /// There are no new events.
    Nothing {
        position: i64,
        notices: u64,
    },
    /// The next events are no longer in the feed.
    Gone,
    Ended(End),
}

impl Feed {
    /// A feed of all events after `position`. `newest` is the cluster's last known revision.
    pub(super) fn new(kind: Arc<Kind>, position: i64, newest: i64, total_bytes: Arc<AtomicUsize>) -> Feed {
        let state = State {
            pieces: VecDeque::new(),
            bytes: 0,
            floor: position,
            position,
            wanted: newest,
            notices: 0,
            is_confirmed: false,
            end: None,
            readers: HashMap::new(),
            next_reader: 0,
            drained: 0,
            is_paused: false,
        };
        Feed {
            kind,
            state: Mutex::new(state),
            progress_wanted: Notify::new(),
            drained: Notify::new(),
            confirmed_or_ended: Notify::new(),
            has_other_feeds: AtomicBool::new(false),
            total_bytes,
            task: OnceLock::new(),
        }
    }

    /// Starts the task that reads from the cluster.
    pub(super) fn start(self: &Arc<Feed>, upstream: Upstream, metrics: Metrics) {
        let following = Arc::clone(self).follow(upstream, metrics);
        let _ = self.task.set(tokio::spawn(following).abort_handle());
    }

    pub(super) fn stop(&self) {
        if let Some(task) = self.task.get() {
            task.abort();
        }
    }

    /// Waits until the cluster has created the watch.
    ///
    /// # Errors
    /// The cluster refuses it.
    pub(super) async fn confirmed(&self) -> Result<(), Status> {
        loop {
            let confirmed_or_ended = self.confirmed_or_ended.notified();
            match &*self.state.lock() {
                State { end: Some(End::Refused(status)), .. } => return Err(status.clone()),
                State { end: Some(End::Compacted(_) | End::Revoked(_)), .. }
                | State { is_confirmed: true, .. } => {
                    return Ok(());
                }
                _ => {}
            }
            confirmed_or_ended.await;
        }
    }

    /// If a reader can start at revision `next`, returns the feed's floor: the revision after which it has
    /// all events.
    pub(super) fn serves(&self, next: i64) -> Option<i64> {
        let state = self.state.lock();
        // A feed that is still catching up with the cluster accepts no reader that is ahead of it, since that
        // reader would have to wait.
        let is_near = next <= state.position + 1 || state.position >= state.wanted;
        (state.end.is_none() && state.floor < next && is_near).then_some(state.floor)
    }

    /// Adds a reader, and notifies its stream. Returns its number, and how many readers there are.
    pub(super) fn join(&self, mailbox: &Arc<Mailbox>, watch_id: i64) -> (u64, usize) {
        let mut state = self.state.lock();
        let number = state.next_reader;
        state.next_reader += 1;
        let mailbox = Arc::clone(mailbox);
        mailbox.put(watch_id);
        let reader = Reader { mailbox, watch_id, is_notified: true, is_drained: false, awaits: i64::MAX };
        state.readers.insert(number, reader);
        (number, state.readers.len())
    }

    /// Removes a reader. Returns how many are left.
    pub(super) fn leave(&self, reader: u64) -> usize {
        let mut state = self.state.lock();
        if let Some(reader) = state.readers.remove(&reader) {
            state.drained -= usize::from(reader.is_drained);
            // The task may have waited for this reader.
            self.drained.notify_one();
        }
        state.readers.len()
    }

    /// The number of buffered events from revision `next` on. The count stops at `most`.
    pub(super) fn waiting(&self, next: i64, most: usize) -> usize {
        let pieces = &self.state.lock().pieces;
        let later = pieces.range(pieces.partition_point(|piece| piece.last() < next)..);
        later.flat_map(|piece| piece.revisions(next)).take(most).count()
    }

    /// Reads, for the reader with the number `reader`, the events from revision `next` up to at most revision
    /// `to`. Revisions up to `batched` may be returned together, and later ones only one at a time.
    pub(super) fn take(&self, reader: u64, next: i64, to: i64, batched: i64) -> Taken {
        let mut state = self.state.lock();
        if next <= state.floor {
            return Taken::Gone;
        }
        let first = state.pieces.partition_point(|piece| piece.last() < next);
        let revision = state.pieces.get(first).and_then(|piece| piece.revisions(next).next());
        let last = revision.unwrap_or(next).max(batched).min(to);
        // The matching events of consecutive pieces are joined into one response, up to a size limit.
        if let Some(part) =
            Part::joined(state.pieces.range(first..).map_while(|piece| piece.part(next, last)))
        {
            return Taken::Events(part);
        }
        let has_more = state.pieces.get(first).is_some();
        if let Some(end) = state.end.clone().filter(|_| !has_more) {
            return Taken::Ended(end);
        }
        let State { readers, drained, position, notices, .. } = &mut *state;
        if let Some(reader) = readers.get_mut(&reader) {
            reader.is_notified = false;
            // If the reader has a limit `to` that the feed has not reached, it is notified when the feed gets
            // there.
            reader.awaits = if to == i64::MAX || *position >= to { i64::MAX } else { to };
            if !has_more && !reader.is_drained {
                reader.is_drained = true;
                *drained += 1;
                self.drained.notify_one();
            }
        }
        Taken::Nothing { position: *position, notices: *notices }
    }

    /// Requests progress until the feed has reached `wanted`.
    pub(super) fn request_progress(&self, wanted: i64) {
        let mut state = self.state.lock();
        state.wanted = state.wanted.max(wanted);
        self.progress_wanted.notify_one();
    }

    /// The feed's task: opens the watch on the cluster, and reopens it until the feed ends.
    async fn follow(self: Arc<Feed>, upstream: Upstream, metrics: Metrics) {
        let metadata = self.kind.watch_metadata.metadata();
        loop {
            self.make_room(true).await;
            let (request_sender, request_receiver) = mpsc::unbounded_channel();
            let position = self.state.lock().position;
            // The cluster sends no progress to a watch whose start revision is in the future. So a feed that
            // is up to date sends the start revision 0, which means "from now". If the cluster is further
            // ahead than this proxy knows, such a watch skips events. `read` detects that case.
            let from_now = position >= upstream.seen.revision();
            let start = if from_now { 0 } else { position + 1 };
            let _ = request_sender.send(RequestUnion::CreateRequest(self.kind.create(start)));
            let requests = stream::unfold(request_receiver, |mut request_receiver| async {
                let request = WatchRequest { request_union: Some(request_receiver.recv().await?) };
                Some((Bytes::from(request.encode_to_vec()), request_receiver))
            });
            let opened = upstream.nearest().forward_stream(Method::Watch, &metadata, requests.boxed()).await;
            let end = match opened {
                Ok(responses) => self.read(responses, from_now, &request_sender, &upstream, &metrics).await,
                Err(status) => End::of(&status),
            };
            if let Some(end) = end {
                return self.end(end);
            }
            // Reopen without a delay if the cluster was ahead of a watch from the current revision. The next
            // watch then starts right after `position`.
            if !(from_now && position < upstream.seen.revision()) {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Reads the cluster's responses until the stream ends. Returns `None` if the watch should be reopened.
    async fn read(
        &self,
        mut responses: Streaming<Bytes>,
        from_now: bool,
        request_sender: &mpsc::UnboundedSender<RequestUnion>,
        upstream: &Upstream,
        metrics: &Metrics,
    ) -> Option<End> {
        loop {
            let is_behind = {
                let state = self.state.lock();
                state.position < state.wanted
            };
            tokio::select! {
                response = responses.message() => match response {
                    Ok(Some(response)) => {
                        let mut response: WatchResponse = decode(response).ok()?;
                        response.strip_prefix(&upstream.namespace);
                        upstream.seen.note(&response.header.unwrap_or_default());
                        if response.canceled {
                            return Some(canceled(&response));
                        }
                        let revision = response.header.map_or(0, |header| header.revision);
                        // The watch began at a later revision than `position`, so events may be missing. It
                        // is reopened right after `position`.
                        if from_now && response.created && revision > self.state.lock().position {
                            return None;
                        }
                        self.add_response(&response, metrics);
                        if timeout(READER_TIMEOUT, self.make_room(false)).await.is_err() {
                            return None;
                        }
                    }
                    Ok(None) => return None,
                    Err(status) => return End::of(&status),
                },
                () = self.progress_wanted.notified() => progress(request_sender),
                () = sleep(PROGRESS_INTERVAL), if is_behind => progress(request_sender),
            }
        }
    }

    /// Adds the events or the progress of one response, and notifies the readers.
    fn add_response(&self, response: &WatchResponse, metrics: &Metrics) {
        let mut state = self.state.lock();
        let revision = response.header.map_or(0, |header| header.revision);
        if response.created {
            state.is_confirmed = true;
            self.confirmed_or_ended.notify_waiters();
        }
        // Skips events that arrived before the last connection broke, if they are sent again.
        let known = response.events.partition_point(|event| revision_of(event) <= state.position);
        if let Some(piece) = Piece::new(&response.events[known..]) {
            state.position = piece.last();
            // A piece's weight is its approximate memory in bytes.
            state.bytes += piece.weight();
            self.total_bytes.fetch_add(piece.weight(), Ordering::Relaxed);
            state.pieces.push_back(piece);
            state.drained = 0;
            metrics.events_coalesced.inc_by(state.readers.len().saturating_sub(1) as u64);
            state.notify(|reader| {
                reader.is_drained = false;
                true
            });
        } else if response.events.is_empty() && !response.created {
            state.position = state.position.max(revision);
            // The response to a progress request has no watch ID, unlike a periodic notification.
            let is_notice = response.watch_id >= 0;
            state.notices += u64::from(is_notice);
            let position = state.position;
            // If other feeds watch the same keys, any progress may allow a reader to move to one of them, so
            // all readers are notified.
            let is_for_all = is_notice || self.has_other_feeds.load(Ordering::Relaxed);
            state.notify(|reader| is_for_all || reader.awaits <= position);
        }
    }

    /// Removes the oldest events if the buffer is over its limit. Events are removed only after at least one
    /// reader has drained the feed. Until then this function waits, which stops the reading from the cluster.
    /// If all feeds together have too many bytes and `drop_unread` is set, events are removed although
    /// readers have not taken them.
    async fn make_room(&self, drop_unread: bool) {
        loop {
            {
                let mut state = self.state.lock();
                let is_over_total_limit = self.total_bytes.load(Ordering::Relaxed) > MAX_TOTAL_BYTES;
                if !state.is_paused && state.bytes <= if is_over_total_limit { 0 } else { MAX_BYTES } {
                    return;
                }
                state.is_paused = state.drained == 0 && !state.readers.is_empty();
                let bytes_to_keep = if state.is_paused && !(is_over_total_limit && drop_unread) {
                    usize::MAX
                } else if is_over_total_limit {
                    0
                } else {
                    // Trim to half of the limit, so that trimming happens less often.
                    MAX_BYTES / 2
                };
                // The newest piece stays for readers that are a little slower than the first.
                while state.bytes > bytes_to_keep
                    && (state.is_paused || state.pieces.len() > 1)
                    && let Some(piece) = state.pieces.pop_front()
                {
                    state.floor = piece.last();
                    state.bytes -= piece.weight();
                    self.total_bytes.fetch_sub(piece.weight(), Ordering::Relaxed);
                }
                if !state.is_paused {
                    return;
                }
            }
            self.drained.notified().await;
        }
    }

    fn end(&self, end: End) {
        let mut state = self.state.lock();
        state.end = Some(end);
        state.notify(|_| true);
        self.confirmed_or_ended.notify_waiters();
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.state.get_mut().bytes, Ordering::Relaxed);
    }
}

impl State {
    /// Notifies the streams of the readers for which `filter` is true.
    fn notify(&mut self, mut filter: impl FnMut(&mut Reader) -> bool) {
        for reader in self.readers.values_mut() {
            if filter(reader) && !reader.is_notified {
                reader.is_notified = true;
                reader.mailbox.put(reader.watch_id);
            }
        }
    }
}

fn progress(request_sender: &mpsc::UnboundedSender<RequestUnion>) {
    // An error means that the stream has ended.
    let _ = request_sender.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
}

/// The end of a feed whose watch the cluster has canceled.
fn canceled(response: &WatchResponse) -> End {
    // "Permission denied" means a revocation only after the watch was created. At its creation, older
    // versions of etcd give that reason for an expired token too. The watch then counts as refused, so that
    // the client opens a new stream with a new token.
    let is_revoked =
        !response.created && response.cancel_reason.ends_with(api::Error::PermissionDenied.message());
    match response.compact_revision {
        ..=0 if is_revoked => End::Revoked(response.cancel_reason.clone()),
        ..=0 => End::refused(&response.cancel_reason),
        revision => End::Compacted(revision),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use api::etcdserverpb::{ResponseHeader, WatchCreateRequest};
    use api::mvccpb::{Event, KeyValue};
    use futures_util::FutureExt as _;

    use super::*;
    use crate::namespace::Namespace;
    use crate::watch::kind::WatchMetadata;

    fn feed(position: i64, newest: i64) -> Feed {
        let create = WatchCreateRequest { key: Bytes::from_static(b"k"), ..WatchCreateRequest::default() };
        let kind = Kind::new(&WatchMetadata::default(), &create, &Namespace::default());
        Feed::new(Arc::new(kind), position, newest, Arc::default())
    }

    fn response(revisions: &[i64], size: usize) -> WatchResponse {
        let event = |revision: &i64| {
            let pair =
                KeyValue { value: vec![0; size].into(), mod_revision: *revision, ..KeyValue::default() };
            Event { kv: Some(pair), ..Event::default() }
        };
        WatchResponse { events: revisions.iter().map(event).collect(), ..WatchResponse::default() }
    }

    fn at(revision: i64) -> WatchResponse {
        let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        WatchResponse { header, watch_id: -1, ..WatchResponse::default() }
    }

    fn last(taken: Taken) -> Result<i64, &'static str> {
        match taken {
            Taken::Events(part) => Ok(part.last),
            Taken::Nothing { .. } => Err("nothing"),
            Taken::Gone => Err("gone"),
            Taken::Ended(_) => Err("ended"),
        }
    }

    #[test]
    fn readers_may_start_at_any_kept_revision() {
        let feed = feed(10, 10);
        let metrics = Metrics::new();
        let mailbox = Arc::new(Mailbox::default());
        let (first, _) = feed.join(&mailbox, 1);
        assert_eq!(last(feed.take(first, 11, i64::MAX, i64::MAX)), Err("nothing"));
        feed.add_response(&response(&[11, 12], 1), &metrics);
        feed.add_response(&response(&[12, 15], 1), &metrics);
        let (late, readers) = feed.join(&mailbox, 2);
        assert_eq!(readers, 2);
        assert_eq!(last(feed.take(late, 11, i64::MAX, 0)), Ok(11), "one that keeps up gets one revision");
        assert_eq!(last(feed.take(late, 12, i64::MAX, i64::MAX)), Ok(15));
        assert_eq!(last(feed.take(late, 13, i64::MAX, i64::MAX)), Ok(15));
        assert_eq!(last(feed.take(late, 13, 14, i64::MAX)), Err("nothing"), "it wants no more for now");
        assert_eq!(last(feed.take(late, 16, i64::MAX, i64::MAX)), Err("nothing"));
        assert_eq!(last(feed.take(first, 10, i64::MAX, i64::MAX)), Err("gone"));
        assert_eq!(feed.serves(10), None);
        assert_eq!(feed.serves(11), Some(10));
        assert_eq!(feed.serves(99), Some(10));
        feed.end(End::Compacted(3));
        assert_eq!(last(feed.take(first, 11, i64::MAX, 12)), Ok(12), "what has come is told before the end");
        assert_eq!(last(feed.take(first, 16, i64::MAX, i64::MAX)), Err("ended"));
        assert_eq!(feed.serves(11), None);
    }

    #[test]
    fn a_feed_that_lags_accepts_no_reader_of_newer_revisions() {
        let feed = feed(10, 100);
        let metrics = Metrics::new();
        assert_eq!((feed.serves(11), feed.serves(101)), (Some(10), None));
        feed.add_response(&response(&[11], 1), &metrics);
        assert_eq!((feed.serves(12), feed.serves(13)), (Some(10), None));
        feed.add_response(&at(100), &metrics);
        assert_eq!(feed.serves(101), Some(10));
    }

    #[test]
    fn slow_readers_are_dropped_and_others_go_on() {
        let feed = feed(0, 0);
        let metrics = Metrics::new();
        let mailbox = Arc::new(Mailbox::default());
        let (slow, _) = feed.join(&mailbox, 1);
        let (fast, _) = feed.join(&mailbox, 2);
        for revision in 1..=4 {
            feed.add_response(&response(&[revision], MAX_BYTES / 3), &metrics);
            let has_room = feed.make_room(false).now_or_never().is_some();
            assert_eq!(has_room, revision < 3, "nobody has read anything");
        }
        (1..=4).for_each(|next| assert_eq!(last(feed.take(fast, next, i64::MAX, i64::MAX)), Ok(next)));
        assert!(feed.make_room(false).now_or_never().is_none());
        assert_eq!(last(feed.take(fast, 5, i64::MAX, i64::MAX)), Err("nothing"));
        assert!(feed.make_room(false).now_or_never().is_some());
        assert_eq!(last(feed.take(slow, 1, i64::MAX, i64::MAX)), Err("gone"));
        assert!(feed.total_bytes.load(Ordering::Relaxed) <= MAX_BYTES);
        feed.add_response(&response(&[5], MAX_BYTES), &metrics);
        assert!(feed.make_room(false).now_or_never().is_none());
        assert_eq!(feed.leave(slow), 1);
        assert_eq!(feed.leave(fast), 0);
        assert!(feed.make_room(false).now_or_never().is_some());
        let total_bytes = Arc::clone(&feed.total_bytes);
        drop(feed);
        assert_eq!(total_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn over_the_limit_nothing_is_kept_for_slow_readers() {
        let feed = feed(0, 0);
        let metrics = Metrics::new();
        feed.total_bytes.fetch_add(MAX_TOTAL_BYTES, Ordering::Relaxed);
        let (reader, _) = feed.join(&Arc::new(Mailbox::default()), 1);
        feed.add_response(&response(&[1], 100), &metrics);
        let total_bytes = || feed.total_bytes.load(Ordering::Relaxed);
        assert!(feed.make_room(false).now_or_never().is_none(), "it goes on when somebody reads");
        assert!(total_bytes() > MAX_TOTAL_BYTES, "somebody may be about to");
        for _ in 0..2 {
            assert!(feed.make_room(true).now_or_never().is_none());
            assert_eq!(total_bytes(), MAX_TOTAL_BYTES);
        }
        assert_eq!(last(feed.take(reader, 1, i64::MAX, i64::MAX)), Err("gone"));
        feed.leave(reader);
        assert!(feed.make_room(true).now_or_never().is_some());
    }

    #[test]
    fn readers_that_wait_for_a_revision_are_woken_at_it() {
        let feed = feed(10, 10);
        let metrics = Metrics::new();
        let mailbox = Arc::new(Mailbox::default());
        let (reader, _) = feed.join(&mailbox, 1);
        assert_eq!(mailbox.take_all(), [1]);
        assert!(matches!(feed.take(reader, 11, 20, i64::MAX), Taken::Nothing { position: 10, .. }));
        feed.add_response(&at(19), &metrics);
        assert_eq!(mailbox.take_all(), [0; 0]);
        feed.add_response(&at(21), &metrics);
        assert_eq!(mailbox.take_all(), [1]);
        assert!(matches!(feed.take(reader, 11, 20, i64::MAX), Taken::Nothing { position: 21, .. }));
        feed.add_response(&at(5), &metrics);
        assert!(
            matches!(feed.take(reader, 11, 20, i64::MAX), Taken::Nothing { position: 21, .. }),
            "it never goes back"
        );
    }
}
