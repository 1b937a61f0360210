//! A client's stream: its requests, its watchers, and its answers.
//!
//! It runs only while the connection has room for an answer. So no requests are read from a client that does not read, and
//! no events are kept for it here.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use ports::Lag;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::feed::{End, Taken};
use super::feeds::{Feeds, Subscription};
use super::kind::{Asker, Kind};
use super::mailbox::Mailbox;
use super::piece::frame;
use crate::upstream::Answers;

/// The id in answers for the whole stream.
const NO_WATCHER: i64 = -1;

/// Serves the watch stream of a client with these metadata.
pub(crate) fn answers(feeds: Arc<Feeds>, metadata: &MetadataMap, questions: Answers) -> Answers {
    let client = Client {
        asker: Asker::new(metadata),
        feeds,
        questions: Some(questions),
        creating: None,
        watchers: BTreeMap::new(),
        next_id: 0,
        mailbox: Arc::default(),
        ready: VecDeque::new(),
        line: VecDeque::new(),
        newest: 0,
        owed: 0,
        round: None,
        lag: Lag::default(),
    };
    stream::unfold(Some(client), |client| async {
        let mut client = client?;
        client.lag.asked();
        let answer = client.next().await;
        client.lag.given();
        match answer {
            Ok(answer) => Some((Ok(answer), Some(client))),
            Err(end) => Some((Err(end), None)),
        }
    })
    .boxed()
}

/// The state of a stream.
struct Client {
    asker: Asker,
    feeds: Arc<Feeds>,
    /// None once the client has sent its last request. Its watchers go on.
    questions: Option<Answers>,
    /// The watcher that is being created. Further requests wait.
    creating: Option<Creating>,
    /// None for one that compaction ended: its id stays taken until the client cancels it.
    watchers: BTreeMap<i64, Option<Watcher>>,
    next_id: i64,
    mailbox: Arc<Mailbox>,
    /// Watchers that may have new events.
    ready: VecDeque<i64>,
    /// The next answers.
    line: VecDeque<Bytes>,
    /// The newest revision in an answer.
    newest: i64,
    /// Unanswered requests for progress.
    owed: usize,
    round: Option<ProgressRound>,
    lag: Lag,
}

/// A watcher that waits for the cluster.
enum Creating {
    /// Its permission is being checked.
    Checking { create: WatchCreateRequest, kind: Arc<Kind>, answer: BoxFuture<'static, Result<(), Status>> },
    /// Its feed is being opened. It starts after the revision of `header`, unless it has a start revision.
    Opening { id: i64, header: ResponseHeader, watcher: Watcher },
}

struct Watcher {
    kind: Arc<Kind>,
    subscription: Subscription,
    /// All events before this revision were sent.
    next: i64,
    /// No progress is reported before this revision.
    floor: i64,
    wants_notices: bool,
    may_split: bool,
    /// The notices of its feed that it knows of; None before it has read from that.
    notices: Option<u64>,
}

/// The preparation of an answer to a request for progress. Until it is sent, no watcher gets events after its revision:
/// otherwise the client's revision would go back.
struct ProgressRound {
    revision: i64,
    /// Watchers that have not got all events up to the revision.
    behind: BTreeSet<i64>,
    /// The others, if they may have new events.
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
    /// The next answer.
    ///
    /// # Errors
    /// Why the stream ends.
    async fn next(&mut self) -> Result<Bytes, Status> {
        let mut lag = std::mem::take(&mut self.lag);
        lag.falls_behind(|| self.waiting());
        self.lag = lag;
        loop {
            // A new watcher does not wait until a backlog is sent.
            if self.lag.is_behind() && self.line.is_empty() {
                self.wait().now_or_never().transpose()?;
            }
            if let Some(answer) = self.pull()? {
                return Ok(answer);
            }
            if self.lag.is_behind() {
                Lag::gather().await;
                let waiting = self.waiting();
                self.lag.gathered(waiting);
            } else {
                self.wait().await?;
            }
        }
    }

    /// About how many responses wait, up to a number that is enough for [`Lag`].
    fn waiting(&mut self) -> usize {
        const MOST: usize = 256;
        self.ready.extend(self.mailbox.empty());
        let watchers = self.ready.iter().take(MOST).filter_map(|id| self.watchers.get(id)?.as_ref());
        watchers.fold(0, |sum, watcher| sum + watcher.subscription.feed.waiting(watcher.next, MOST - sum))
    }

    /// Takes the next step in creating a watcher, handles a request, or returns when there may be new events.
    async fn wait(&mut self) -> Result<(), Status> {
        let Client { mailbox, creating, questions, .. } = self;
        let is_free = creating.is_none();
        tokio::select! {
            () = mailbox.filled() => {}
            answer = answered(creating) => match self.creating.take() {
                Some(Creating::Checking { create, kind, .. }) => self.open(&create, kind, answer)?,
                Some(Creating::Opening { id, header, watcher }) => self.confirm(id, header, watcher, answer)?,
                None => {}
            },
            question = asked(questions), if is_free => match question {
                Some(question) => self.take(question?)?,
                None => self.questions = None,
            },
        }
        Ok(())
    }

    fn take(&mut self, question: Bytes) -> Result<(), Status> {
        let request: WatchRequest = crate::namespace::decode(question)?;
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                if create.start_revision < 0 {
                    self.refuse(api::Error::Compacted.message());
                    return Ok(());
                }
                let kind = Arc::new(Kind::new(&self.asker, &create, &self.feeds.upstream.namespace));
                let (feeds, of) = (Arc::clone(&self.feeds), Arc::clone(&kind));
                let answer = async move { feeds.check(&of).await }.boxed();
                self.creating = Some(Creating::Checking { create, kind, answer });
            }
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id, String::new()),
            // Without watchers there is no progress.
            Some(RequestUnion::ProgressRequest(_)) if self.watchers.values().flatten().next().is_some() => {
                self.owed += 1;
            }
            // etcd ignores unknown requests.
            Some(RequestUnion::ProgressRequest(_)) | None => {}
        }
        Ok(())
    }

    /// Subscribes a new watcher to a feed if the permission check has succeeded.
    fn open(
        &mut self,
        create: &WatchCreateRequest,
        kind: Arc<Kind>,
        checked: Result<(), Status>,
    ) -> Result<(), Status> {
        if let Err(status) = checked {
            return match status.code() {
                Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument => {
                    // As Go prints a status.
                    self.refuse(&format!(
                        "rpc error: code = {:?} desc = {}",
                        status.code(),
                        status.message()
                    ));
                    Ok(())
                }
                // Clients open the stream again for these.
                _ => Err(status),
            };
        }
        let id = match self.choose_id(create, &kind) {
            Ok(id) => id,
            Err(reason) => {
                self.refuse(reason);
                return Ok(());
            }
        };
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
        self.creating = Some(Creating::Opening { id, header, watcher });
        Ok(())
    }

    /// Confirms a watcher if the cluster has created the watch of its feed, and otherwise passes the refusal on.
    fn confirm(
        &mut self,
        id: i64,
        header: ResponseHeader,
        watcher: Watcher,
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
        self.answer(WatchResponse {
            header: Some(header),
            watch_id: id,
            created: true,
            ..WatchResponse::default()
        });
        self.watchers.insert(id, Some(watcher));
        self.ready.push_back(id);
        // A new round includes this watcher.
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
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }

    fn refuse(&mut self, reason: &str) {
        let header = Some(self.header());
        self.answer(WatchResponse {
            header,
            watch_id: NO_WATCHER,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..WatchResponse::default()
        });
    }

    /// Ends a watcher. As in etcd there is no answer for an unknown id.
    fn cancel(&mut self, watch_id: i64, cancel_reason: String) {
        if self.watchers.remove(&watch_id).is_none() {
            return;
        }
        let header = Some(self.header());
        self.answer(WatchResponse {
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
            (self.owed, self.round) = (0, None);
        }
    }

    fn header(&self) -> ResponseHeader {
        self.feeds.upstream.seen.header()
    }

    /// Puts an answer about a watcher or the stream in line.
    fn answer(&mut self, response: WatchResponse) {
        self.newest = self.newest.max(response.header.map_or(0, |header| header.revision));
        self.line.push_back(frame(&response, &[]));
    }

    /// The next answer that is ready.
    ///
    /// # Errors
    /// Why the stream ends.
    fn pull(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(answer) = self.line.pop_front() {
                return Ok(Some(answer));
            }
            self.ready.extend(self.mailbox.empty());
            if self.owed > 0 && self.round.is_none() {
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
        if feed.is_crowded.load(Ordering::Relaxed) && self.feeds.has_better(feed, watcher.next) {
            watcher.resubscribe(&self.feeds, &self.mailbox, id);
        }
        // As at a member, only the past and a backlog come in batches.
        let batched = if self.lag.is_behind() { i64::MAX } else { watcher.floor };
        match watcher.subscription.feed.take(watcher.subscription.reader, watcher.next, to, batched) {
            Taken::Events(part) => {
                watcher.next = part.last + 1;
                self.newest = self.newest.max(part.last);
                let header = self.feeds.upstream.seen.header();
                self.line.extend(part.frames(header, id, watcher.may_split));
                self.ready.push_back(id);
            }
            Taken::Nothing { position, notices } => {
                watcher.next = watcher.next.max(position.min(to).saturating_add(1));
                // Also at the revision of the notice before: clients take silence for a dead connection. Not after later events:
                // the client's revision would go back.
                let is_news = watcher.notices.is_some_and(|known| notices > known)
                    && position >= watcher.floor.max(watcher.next - 1);
                watcher.notices = Some(notices);
                if let Some(round) = &mut self.round {
                    if watcher.next > round.revision {
                        round.behind.remove(&id);
                        round.held.push(id);
                    }
                } else if is_news && watcher.wants_notices {
                    let header = ResponseHeader { revision: position, ..self.feeds.upstream.seen.header() };
                    let header = Some(header);
                    self.answer(WatchResponse { header, watch_id: id, ..WatchResponse::default() });
                }
            }
            Taken::Gone => watcher.resubscribe(&self.feeds, &self.mailbox, id),
            Taken::Ended(End::Compacted(revision)) if watcher.next >= revision => {
                watcher.resubscribe(&self.feeds, &self.mailbox, id);
            }
            Taken::Ended(End::Compacted(compact_revision)) => {
                self.watchers.insert(id, None);
                // The header has no revision, as in etcd.
                let header = Some(ResponseHeader { revision: 0, ..self.header() });
                self.answer(WatchResponse {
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

    /// Chooses the revision for the next answer to a request for progress: at least that of every answer so far.
    fn begin_round(&mut self) {
        let watchers = || self.watchers.iter().filter_map(|(id, watcher)| Some((*id, watcher.as_ref()?)));
        let newest = self.newest.max(self.feeds.upstream.seen.revision());
        let revision = watchers().map(|(_, watcher)| watcher.floor).fold(newest, i64::max);
        let behind: BTreeSet<i64> = watchers().map(|(id, _)| id).collect();
        if behind.is_empty() {
            self.owed = 0;
            return;
        }
        // Also for feeds that have reached it: the cluster's answer is used for the next round.
        watchers().for_each(|(_, watcher)| watcher.subscription.feed.request_progress(revision));
        self.ready.extend(&behind);
        self.round = Some(ProgressRound { revision, behind, held: Vec::new() });
    }

    /// Answers a request for progress once every watcher has got all events up to the revision.
    fn end_round(&mut self) -> bool {
        let Some(round) = self.round.take_if(|round| round.behind.is_empty()) else { return false };
        self.owed -= 1;
        self.ready.extend(round.held);
        let header = Some(ResponseHeader { revision: round.revision, ..self.header() });
        self.answer(WatchResponse { header, watch_id: NO_WATCHER, ..WatchResponse::default() });
        true
    }
}

async fn answered(creating: &mut Option<Creating>) -> Result<(), Status> {
    match creating {
        Some(Creating::Checking { answer, .. }) => answer.await,
        Some(Creating::Opening { watcher, .. }) => watcher.subscription.feed.confirmed().await,
        None => std::future::pending().await,
    }
}

async fn asked(questions: &mut Option<Answers>) -> Option<Result<Bytes, Status>> {
    match questions {
        Some(questions) => questions.next().await,
        None => std::future::pending().await,
    }
}
