//! Serves one client's watch stream: its requests, its watchers, and its responses.
//!
//! Each watcher reads from a *feed*, a shared watch on the cluster with a buffer of its latest events.
//!
//! The stream is polled only while the connection has room for a response. So no requests are read from a
//! client that does not read, and no events are kept for it here.
//!
//! Several watchers are created at once, so that their requests to the cluster share system calls and round
//! trips. They pass through two queues, `checking` and `opening`, so the responses keep the order of the
//! requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use transport::Lag;

use super::feed::{End, Taken};
use super::feeds::{Check, Feeds, Subscription};
use super::kind::{Kind, WatchMetadata};
use super::mailbox::Mailbox;
use super::piece::frame;
use crate::upstream::MessageStream;

/// The watch ID in responses that concern the whole stream.
const NO_WATCHER: i64 = -1;

/// The maximum number of watchers that one stream creates at the same time.
const MAX_CREATING: usize = 64;

/// Serves the watch stream of a client with these metadata.
pub(crate) fn responses(feeds: Arc<Feeds>, metadata: &MetadataMap, requests: MessageStream) -> MessageStream {
    let client = Client {
        watch_metadata: WatchMetadata::new(metadata),
        feeds,
        requests: Some(requests),
        checking: VecDeque::new(),
        opening: VecDeque::new(),
        postponed: None,
        watchers: BTreeMap::new(),
        next_id: 0,
        mailbox: Arc::default(),
        ready: VecDeque::new(),
        outgoing: VecDeque::new(),
        newest: 0,
        pending_progress: 0,
        round: None,
        lag: Lag::default(),
    };
    stream::unfold(Some(client), |client| async {
        let mut client = client?;
        // The time between a response and the next poll shows how long the client needed to read it.
        client.lag.polled();
        let response = client.next().await;
        client.lag.responded();
        match response {
            Ok(response) => Some((Ok(response), Some(client))),
            Err(end) => Some((Err(end), None)),
        }
    })
    .boxed()
}

/// The state of a stream.
struct Client {
    watch_metadata: WatchMetadata,
    feeds: Arc<Feeds>,
    /// The client's requests. `None` once it has sent the last one, after which its watchers continue.
    requests: Option<MessageStream>,
    /// The first queue of new watchers: those whose permission is being checked.
    checking: VecDeque<Checking>,
    /// The second queue: the watchers that have left `checking`, and wait for their feed. A refused watcher
    /// is represented by the reason.
    opening: VecDeque<Result<Opening, String>>,
    /// A request other than a creation, which waits until both queues are empty. Further requests wait behind
    /// it.
    postponed: Option<RequestUnion>,
    /// The watchers by ID. `None` marks a watcher that a compaction has canceled: its ID stays in use until
    /// the client cancels it.
    watchers: BTreeMap<i64, Option<Watcher>>,
    next_id: i64,
    /// The queue in which the feeds put the IDs of watchers that may have new events.
    mailbox: Arc<Mailbox>,
    /// The watchers to read events for next, including those taken from `mailbox`.
    ready: VecDeque<i64>,
    /// The encoded responses that wait to be sent.
    outgoing: VecDeque<Bytes>,
    /// The newest revision in any response on this stream.
    newest: i64,
    /// The number of progress requests that have no response yet.
    pending_progress: usize,
    /// The progress request that is being served, if any.
    round: Option<ProgressRound>,
    /// Detects that the client reads too slowly. While it is *behind*, events are batched into fewer
    /// responses.
    lag: Lag,
}

/// A watcher whose permission is being checked.
struct Checking {
    create: WatchCreateRequest,
    kind: Arc<Kind>,
    check: Check,
}

/// A watcher whose feed is being opened. It starts after the revision of `header`, unless it has a start
/// revision.
struct Opening {
    id: i64,
    header: ResponseHeader,
    watcher: Watcher,
}

struct Watcher {
    /// The keys, filters and credentials. Watchers of an equal kind can share a feed.
    kind: Arc<Kind>,
    subscription: Subscription,
    /// All events before this revision were sent.
    next: i64,
    /// The revision at which the watcher was created, or its start revision if that is later. No progress is
    /// reported below it.
    floor: i64,
    /// Whether the client has requested periodic progress notifications.
    wants_notices: bool,
    /// Whether the client accepts a long response in several fragments.
    may_split: bool,
    /// The feed's count of progress notifications when this watcher last read it; `None` before its first
    /// read of this feed.
    notices: Option<u64>,
}

/// The state while a response to a progress request is prepared. Until that is sent, no watcher gets events
/// after `revision`, because the client's revision would otherwise go back.
struct ProgressRound {
    revision: i64,
    /// Watchers that have not got all events up to the revision.
    behind: BTreeSet<i64>,
    /// Watchers that have reached the revision and may have later events, which are held back.
    held: Vec<i64>,
}

impl Watcher {
    /// Moves to a feed that has its next events.
    fn resubscribe(&mut self, feeds: &Arc<Feeds>, mailbox: &Arc<Mailbox>, id: i64) {
        self.subscription = feeds.subscribe(&self.kind, self.next, mailbox, id);
        self.notices = None;
    }
}

impl Client {
    /// Waits for the next response.
    ///
    /// # Errors
    /// Why the stream ends.
    async fn next(&mut self) -> Result<Bytes, Status> {
        // `lag` is moved out, so that the closure that counts the waiting responses can borrow `self`.
        let mut lag = std::mem::take(&mut self.lag);
        lag.falls_behind(|| self.waiting());
        self.lag = lag;
        loop {
            // A client that is behind always has responses waiting. Its requests are therefore polled here,
            // so that a new watcher need not wait until the backlog is sent.
            if self.lag.is_behind() && self.outgoing.is_empty() {
                self.wait().now_or_never().transpose()?;
            }
            if let Some(response) = self.pull()? {
                return Ok(response);
            }
            if self.lag.is_behind() {
                // A short pause lets events accumulate for the next batch. Their number then shows whether
                // the client has caught up.
                Lag::gather().await;
                let waiting = self.waiting();
                self.lag.gathered(waiting);
            } else {
                self.wait().await?;
            }
        }
    }

    /// Roughly how many responses wait, counted only as far as [`Lag`] needs.
    fn waiting(&mut self) -> usize {
        const MOST: usize = 256;
        self.ready.extend(self.mailbox.take_all());
        let watchers = self.ready.iter().take(MOST).filter_map(|id| self.watchers.get(id)?.as_ref());
        watchers.fold(0, |sum, watcher| sum + watcher.subscription.feed.waiting(watcher.next, MOST - sum))
    }

    /// Takes the next step in creating a watcher, handles a request, or returns when there may be new events.
    async fn wait(&mut self) -> Result<(), Status> {
        let creating = self.checking.len() + self.opening.len();
        if let Some(request) = self.postponed.take_if(|_| creating == 0) {
            self.handle(request);
            return Ok(());
        }
        let Client { mailbox, checking, opening, requests, postponed, .. } = self;
        let may_read_request = postponed.is_none() && creating < MAX_CREATING;
        // The next watcher waits while an earlier one with the same kind or ID is being opened. Whether the
        // earlier one succeeds decides whether its feed can be shared, and whether its ID is in use.
        let next = checking.front_mut().filter(|next| {
            let depends = |earlier: &Opening| {
                earlier.watcher.kind == next.kind
                    || next.create.watch_id != 0 && next.create.watch_id == earlier.id
            };
            !opening.iter().flatten().any(depends)
        });
        tokio::select! {
            () = mailbox.filled() => {}
            opened = opened(opening.front()) => match self.opening.pop_front() {
                Some(Ok(opening)) => self.confirm(opening, opened)?,
                Some(Err(reason)) => self.refuse(&reason),
                None => {}
            },
            checked = checked(next) => if let Some(Checking { create, kind, .. }) = self.checking.pop_front() {
                let opening = match checked {
                    Ok(()) => self.open(&create, kind).map_err(str::to_owned),
                    Err(status) => Err(refusal(status)?),
                };
                self.opening.push_back(opening);
            },
            request = next_request(requests), if may_read_request => match request {
                Some(request) => self.take(request?)?,
                None => self.requests = None,
            },
        }
        Ok(())
    }

    /// Decodes a client's request. Begins the creation of a watcher, or handles or postpones another request.
    fn take(&mut self, request: Bytes) -> Result<(), Status> {
        let request: WatchRequest = crate::namespace::decode(request)?;
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) if create.start_revision >= 0 => {
                let kind = Arc::new(Kind::new(&self.watch_metadata, &create, &self.feeds.upstream.namespace));
                self.checking.push_back(Checking { check: self.feeds.check(&kind), create, kind });
            }
            Some(request) if self.checking.is_empty() && self.opening.is_empty() => self.handle(request),
            // The request waits for the watchers that are being created. An unknown request is `None`, and so
            // is ignored, as in etcd.
            request => self.postponed = request,
        }
        Ok(())
    }

    /// Handles a request that creates no watcher. A creation arrives here only with a negative start
    /// revision, and is refused.
    fn handle(&mut self, request: RequestUnion) {
        match request {
            RequestUnion::CreateRequest(_) => self.refuse(api::Error::Compacted.message()),
            RequestUnion::CancelRequest(cancel) => self.cancel(cancel.watch_id, String::new()),
            // Without watchers there is no progress.
            RequestUnion::ProgressRequest(_) => {
                self.pending_progress += usize::from(self.watchers.values().flatten().next().is_some())
            }
        }
    }

    /// Subscribes a new watcher to a feed.
    ///
    /// # Errors
    /// The reason why the watcher is refused.
    fn open(&mut self, create: &WatchCreateRequest, kind: Arc<Kind>) -> Result<Opening, &'static str> {
        let id = self.choose_id(create, &kind)?;
        let header = self.header();
        let next = if create.start_revision == 0 { header.revision + 1 } else { create.start_revision };
        let subscription = self.feeds.subscribe(&kind, next, &self.mailbox, id);
        let watcher = Watcher {
            kind,
            subscription,
            next,
            floor: create.start_revision.max(header.revision),
            wants_notices: create.progress_notify,
            may_split: create.fragment,
            notices: None,
        };
        Ok(Opening { id, header, watcher })
    }

    /// Confirms a watcher if the cluster has created the watch of its feed, and otherwise passes the refusal
    /// on.
    fn confirm(
        &mut self,
        Opening { id, header, watcher }: Opening,
        opened: Result<(), Status>,
    ) -> Result<(), Status> {
        match opened {
            // As on a member, this ends the stream.
            Err(status) if status.message() == api::Error::NoLeader.message() => return Err(status),
            Err(status) => {
                self.refuse(status.message());
                return Ok(());
            }
            Ok(()) => {}
        }
        self.queue_response(WatchResponse {
            header: Some(header),
            watch_id: id,
            created: true,
            ..WatchResponse::default()
        });
        self.watchers.insert(id, Some(watcher));
        self.ready.push_back(id);
        // Restart any progress round, so that it includes this watcher.
        self.round = None;
        Ok(())
    }

    /// The id of a new watcher, or why there is to be none. The order of the checks is etcd's.
    fn choose_id(&mut self, create: &WatchCreateRequest, kind: &Kind) -> Result<i64, &'static str> {
        if kind.is_empty() {
            return Err("mvcc: watcher range is empty");
        }
        if create.watch_id != 0 {
            let is_taken = self.watchers.contains_key(&create.watch_id);
            let duplicate = "mvcc: duplicate watch ID provided on the WatchStream";
            return if is_taken { Err(duplicate) } else { Ok(create.watch_id) };
        }
        let is_opening = |id| self.opening.iter().flatten().any(|opening| opening.id == id);
        while self.watchers.contains_key(&self.next_id) || is_opening(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }

    fn refuse(&mut self, reason: &str) {
        let header = Some(self.header());
        self.queue_response(WatchResponse {
            header,
            watch_id: NO_WATCHER,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..WatchResponse::default()
        });
    }

    /// Cancels a watcher. As in etcd, an unknown ID gets no response.
    fn cancel(&mut self, watch_id: i64, cancel_reason: String) {
        if self.watchers.remove(&watch_id).is_none() {
            return;
        }
        let header = Some(self.header());
        self.queue_response(WatchResponse {
            header,
            watch_id,
            canceled: true,
            cancel_reason,
            ..WatchResponse::default()
        });
        if let Some(round) = &mut self.round {
            round.behind.remove(&watch_id);
        }
        if self.watchers.values().flatten().next().is_none() {
            (self.pending_progress, self.round) = (0, None);
        }
    }

    fn header(&self) -> ResponseHeader {
        self.feeds.upstream.seen.header()
    }

    /// Queues a response without events.
    fn queue_response(&mut self, response: WatchResponse) {
        self.newest = self.newest.max(response.header.map_or(0, |header| header.revision));
        self.outgoing.push_back(frame(&response, &[]));
    }

    /// The next response that is ready, if any.
    ///
    /// # Errors
    /// Why the stream ends.
    fn pull(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(response) = self.outgoing.pop_front() {
                return Ok(Some(response));
            }
            self.ready.extend(self.mailbox.take_all());
            if self.pending_progress > 0 && self.round.is_none() {
                self.begin_round();
            }
            match self.ready.pop_front() {
                Some(watch_id) => self.pull_from(watch_id)?,
                None if !self.end_round() => return Ok(None),
                None => {}
            }
        }
    }

    /// Queues the next events of a watcher.
    fn pull_from(&mut self, id: i64) -> Result<(), Status> {
        let Some(Some(watcher)) = self.watchers.get_mut(&id) else { return Ok(()) };
        let to = match &mut self.round {
            Some(round) if !round.behind.contains(&id) => {
                round.held.push(id);
                return Ok(());
            }
            Some(round) => round.revision,
            None => i64::MAX,
        };
        let feed = &watcher.subscription.feed;
        // If several feeds watch these keys, a watcher that has caught up moves to the feed on which the
        // watchers gather, so that the other feeds can be closed.
        if feed.has_other_feeds.load(Ordering::Relaxed) && self.feeds.has_better(feed, watcher.next) {
            watcher.resubscribe(&self.feeds, &self.mailbox, id);
        }
        // `batched` is the last revision that may share a response with others. As at a member, events are
        // batched only if they predate the watcher, or if the client is behind.
        let batched = if self.lag.is_behind() { i64::MAX } else { watcher.floor };
        match watcher.subscription.feed.take(watcher.subscription.reader, watcher.next, to, batched) {
            Taken::Events(part) => {
                watcher.next = part.last + 1;
                self.newest = self.newest.max(part.last);
                let header = self.feeds.upstream.seen.header();
                self.outgoing.extend(part.frames(header, id, watcher.may_split));
                self.ready.push_back(id);
            }
            // The feed has all events up to revision `position`, and has received `notices` progress
            // notifications.
            Taken::Nothing { position, notices } => {
                watcher.next = watcher.next.max(position.min(to).saturating_add(1));
                // Forward a new progress notification even if its revision is unchanged, since clients
                // mistake silence for a dead connection. Skip it if later events were sent, since the
                // client's revision would go back.
                let is_new_notice = watcher.notices.is_some_and(|known| notices > known)
                    && position >= watcher.floor.max(watcher.next - 1);
                watcher.notices = Some(notices);
                if let Some(round) = &mut self.round {
                    if watcher.next > round.revision {
                        round.behind.remove(&id);
                        round.held.push(id);
                    }
                } else if is_new_notice && watcher.wants_notices {
                    let header = ResponseHeader { revision: position, ..self.feeds.upstream.seen.header() };
                    let header = Some(header);
                    self.queue_response(WatchResponse { header, watch_id: id, ..WatchResponse::default() });
                }
            }
            // The feed has already dropped the watcher's next events.
            Taken::Gone => watcher.resubscribe(&self.feeds, &self.mailbox, id),
            // The compaction has ended the feed, but has not removed this watcher's next events.
            Taken::Ended(End::Compacted(revision)) if watcher.next >= revision => {
                watcher.resubscribe(&self.feeds, &self.mailbox, id);
            }
            Taken::Ended(End::Compacted(compact_revision)) => {
                self.watchers.insert(id, None);
                // The header has no revision, as in etcd.
                let header = Some(ResponseHeader { revision: 0, ..self.header() });
                self.queue_response(WatchResponse {
                    header,
                    watch_id: id,
                    canceled: true,
                    compact_revision,
                    ..WatchResponse::default()
                });
                self.round = None;
            }
            Taken::Ended(End::Revoked(reason)) => self.cancel(id, reason),
            Taken::Ended(End::Refused(status)) => return Err(status),
        }
        Ok(())
    }

    /// Begins a progress round, at a revision that is at least that of every response so far.
    fn begin_round(&mut self) {
        let watchers = || self.watchers.iter().filter_map(|(id, watcher)| Some((*id, watcher.as_ref()?)));
        let newest = self.newest.max(self.feeds.upstream.seen.revision());
        let revision = watchers().map(|(_, watcher)| watcher.floor).fold(newest, i64::max);
        let behind: BTreeSet<i64> = watchers().map(|(id, _)| id).collect();
        if behind.is_empty() {
            self.pending_progress = 0;
            return;
        }
        // Progress is requested even from feeds that have reached the revision. The cluster's response raises
        // the proxy's newest known revision, which the next progress round then reports.
        watchers().for_each(|(_, watcher)| watcher.subscription.feed.request_progress(revision));
        self.ready.extend(&behind);
        self.round = Some(ProgressRound { revision, behind, held: Vec::new() });
    }

    /// Responds to a progress request once every watcher has been sent all events up to the round's revision.
    /// Returns whether it has responded.
    fn end_round(&mut self) -> bool {
        let Some(round) = self.round.take_if(|round| round.behind.is_empty()) else { return false };
        self.pending_progress -= 1;
        self.ready.extend(round.held);
        let header = Some(ResponseHeader { revision: round.revision, ..self.header() });
        self.queue_response(WatchResponse { header, watch_id: NO_WATCHER, ..WatchResponse::default() });
        true
    }
}

/// Converts the error of a permission check into the reason for refusing the watcher.
///
/// # Errors
/// `status` itself, if it is not about credentials, permissions or arguments. It ends the whole stream, which
/// clients then open again.
fn refusal(status: Status) -> Result<String, Status> {
    match status.code() {
        // The reason has the format in which Go prints a status.
        code @ (Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument) => {
            Ok(format!("rpc error: code = {code:?} desc = {}", status.message()))
        }
        _ => Err(status),
    }
}

/// Waits for a watcher's permission check. Never completes without a watcher.
async fn checked(checking: Option<&mut Checking>) -> Result<(), Status> {
    match checking {
        Some(checking) => (&mut checking.check).await,
        None => std::future::pending().await,
    }
}

/// Waits until the cluster has confirmed a watcher's feed. Completes at once for a refused watcher, and never
/// without a watcher.
async fn opened(opening: Option<&Result<Opening, String>>) -> Result<(), Status> {
    match opening {
        Some(Ok(opening)) => opening.watcher.subscription.feed.confirmed().await,
        Some(Err(_)) => Ok(()),
        None => std::future::pending().await,
    }
}

async fn next_request(requests: &mut Option<MessageStream>) -> Option<Result<Bytes, Status>> {
    match requests {
        Some(requests) => requests.next().await,
        None => std::future::pending().await,
    }
}
