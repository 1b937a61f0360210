//! The streams of watchers to both systems, with the received and the expected responses.
//!
//! Each system decides when it sends events, and how it combines them to messages. So messages cannot be
//! compared directly. A watcher of all keys from the first revision on knows all events, from which follows
//! how many each other watcher must get. Once both systems have sent these, the events of each watcher are
//! compared one by one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_create_request::FilterType;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::*;
use api::mvccpb::Event;
use api::mvccpb::event::EventType;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;

use crate::fields::{self, Fields};

/// The longest time for events. etcd handles lagging watchers ten times a second.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The stream of the watcher of all events. Sequences use the streams after it.
pub(crate) const ALL_EVENTS: usize = 0;

/// One stream to one system.
pub(crate) struct Stream {
    requests: Option<mpsc::UnboundedSender<WatchRequest>>,
    seen: Arc<Seen>,
    /// The number of compared responses of each watcher.
    compared: BTreeMap<i64, usize>,
}

#[derive(Default)]
struct Seen {
    answers: Mutex<Vec<WatchResponse>>,
    end: Mutex<Option<Fields>>,
    news: Notify,
}

/// A watcher that both systems have created.
#[derive(Clone, Debug)]
pub(crate) struct Watcher {
    pub(crate) stream: usize,
    pub(crate) id: i64,
    pub(crate) request: WatchCreateRequest,
    /// Its start revision.
    pub(crate) start: i64,
    /// It starts below the compacted revision, so it will be canceled.
    pub(crate) doomed: bool,
    /// It started with history, and no response shows yet that it has read all of it.
    pub(crate) behind: bool,
    /// The number of responses on its stream from each system when it was created.
    pub(crate) begin: [usize; 2],
}

impl Stream {
    pub(crate) fn open(channel: Channel) -> Self {
        let (requests, queue) = mpsc::unbounded_channel();
        let seen = Arc::new(Seen::default());
        let reader = seen.clone();
        tokio::spawn(async move {
            let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
            let end = match client.watch(UnboundedReceiverStream::new(queue)).await {
                Ok(answers) => {
                    let mut answers = answers.into_inner();
                    loop {
                        match answers.message().await {
                            Ok(Some(answer)) if is_unrequested_progress(&answer) => {}
                            Ok(Some(answer)) => reader.push(answer),
                            Ok(None) => break vec![("end".to_owned(), "ok".to_owned())],
                            Err(status) => break fields::of_error(&status),
                        }
                    }
                }
                Err(status) => fields::of_error(&status),
            };
            *reader.end.lock().expect("nobody panics holding it") = Some(end);
            reader.news.notify_one();
        });
        Self { requests: Some(requests), seen, compared: BTreeMap::new() }
    }

    pub(crate) fn send(&self, request: RequestUnion) {
        if let Some(requests) = &self.requests {
            // If the stream has ended, the wait for the answer fails.
            let _ = requests.send(WatchRequest { request_union: Some(request) });
        }
    }

    pub(crate) fn close(&mut self) {
        self.requests = None;
    }

    /// The number of responses without events: created, canceled and progress.
    pub(crate) fn notices(&self) -> usize {
        self.seen.answers().iter().filter(|answer| is_notice(answer)).count()
    }

    /// Waits for so many responses without events. Returns the last one.
    pub(crate) async fn await_notices(&self, count: usize) -> Option<WatchResponse> {
        self.seen.wait(|answers| answers.iter().filter(|answer| is_notice(answer)).count() >= count).await;
        self.seen.answers().iter().filter(|answer| is_notice(answer)).nth(count - 1).cloned()
    }

    /// Waits for the end of the stream.
    pub(crate) async fn await_end(&self) {
        self.seen.wait(|_| false).await;
    }

    /// How the stream has ended, if it has.
    pub(crate) fn end(&self) -> Fields {
        let end = self.seen.end.lock().expect("nobody panics holding it").clone();
        end.unwrap_or_else(|| vec![("end".to_owned(), "the stream goes on".to_owned())])
    }

    /// Waits until the watcher of all events has reached a revision.
    pub(crate) async fn await_revision(&self, revision: i64) {
        let reached = |answers: &[WatchResponse]| {
            events(answers, 0).last().is_some_and(|(_, event)| modified(event) >= revision)
        };
        if revision > 1 {
            self.seen.wait(reached).await;
        }
    }

    /// Waits until a watcher has all its events, or was canceled by a compaction.
    pub(crate) async fn await_events(&self, watcher: &Watcher, side: usize, count: usize) -> bool {
        let told = |answers: &[WatchResponse]| {
            let answers = &answers[watcher.begin[side]..];
            let mut own = answers.iter().filter(|answer| answer.watch_id == watcher.id);
            if watcher.doomed {
                own.any(|answer| answer.canceled)
            } else {
                events(answers, watcher.id).count() >= count
            }
        };
        self.seen.wait(told).await
    }

    /// The number of responses.
    pub(crate) fn len(&self) -> usize {
        self.seen.answers().len()
    }

    /// True if a key was deleted at this revision.
    pub(crate) fn deletes_at(&self, revision: i64) -> bool {
        let history = self.history();
        history.iter().any(|event| modified(event) == revision && event.r#type() == EventType::Delete)
    }

    /// All events so far.
    pub(crate) fn history(&self) -> Vec<Event> {
        events(&self.seen.answers(), 0).map(|(_, event)| event.clone()).collect()
    }

    /// The responses that were not compared yet, by watcher, split into single events.
    pub(crate) fn uncompared(&mut self) -> BTreeMap<i64, Vec<Fields>> {
        let mut by_watcher: BTreeMap<i64, Vec<Fields>> = BTreeMap::new();
        for answer in self.seen.answers().iter() {
            let list = by_watcher.entry(answer.watch_id).or_default();
            if is_notice(answer) {
                list.push(fields::of(answer));
            }
            for event in &answer.events {
                let mut fields = fields::of(event);
                // The revision of a header depends on how events were combined. `disorder` checks it.
                let header = answer.header.map(|header| ResponseHeader { revision: 0, ..header });
                fields.extend(fields::of(&WatchResponse { header, ..Default::default() }));
                list.push(fields);
            }
        }
        for (id, list) in &mut by_watcher {
            let compared = self.compared.entry(*id).or_default();
            let all = list.len();
            list.drain(..*compared);
            *compared = all;
        }
        by_watcher
    }

    /// The first violation of rules that hold for any combination of events: revisions only grow, no header
    /// is older than its events, and none is newer than a later event, which a client that resumes from the
    /// header would miss.
    pub(crate) fn disorder(&self) -> Option<String> {
        let mut told: BTreeMap<i64, i64> = BTreeMap::new();
        for answer in self.seen.answers().iter() {
            let told = told.entry(answer.watch_id).or_default();
            if answer.created {
                *told = 0;
            }
            let header = answer.header.map_or(0, |header| header.revision);
            let revisions = answer.events.iter().map(modified);
            if !revisions.clone().is_sorted() || revisions.clone().any(|at| at <= *told || at > header) {
                return Some(format!("after a header with revision {told}: {answer:?}"));
            }
            if !answer.events.is_empty() && !answer.fragment {
                *told = header;
            }
        }
        None
    }
}

impl Seen {
    fn answers(&self) -> std::sync::MutexGuard<'_, Vec<WatchResponse>> {
        self.answers.lock().expect("nobody panics holding it")
    }

    fn push(&self, answer: WatchResponse) {
        self.answers().push(answer);
        self.news.notify_one();
    }

    /// Waits for a condition. False if the stream ends, or after a timeout.
    async fn wait(&self, done: impl Fn(&[WatchResponse]) -> bool) -> bool {
        let waiting = async {
            loop {
                if done(&self.answers()) {
                    return true;
                }
                if self.end.lock().expect("nobody panics holding it").is_some() {
                    return false;
                }
                self.news.notified().await;
            }
        };
        tokio::time::timeout(TIMEOUT, waiting).await.unwrap_or(false)
    }
}

impl Watcher {
    /// The number of events that this watcher must get.
    pub(crate) fn expects(&self, history: &[Event]) -> usize {
        history.iter().filter(|event| self.wants(event)).count()
    }

    fn wants(&self, event: &Event) -> bool {
        let refused = |filter: FilterType| self.request.filters.contains(&filter.into());
        let filtered = match event.r#type() {
            EventType::Put => refused(FilterType::Noput),
            EventType::Delete => refused(FilterType::Nodelete),
        };
        let key = event.kv.as_ref().map(|kv| kv.key.as_ref()).unwrap_or_default();
        let from = if self.request.key.is_empty() { b"\0".as_ref() } else { &self.request.key };
        let inside = match self.request.range_end.as_ref() {
            b"" => key == from,
            b"\0" => key >= from,
            end => key >= from && key < end,
        };
        !self.doomed && !filtered && inside && modified(event) >= self.start
    }

    /// etcd may read history for a new watcher before it has recorded that `prev_kv` was requested. Events
    /// without it are then not compared.
    pub(crate) fn ignore_racy_prev_kv(&self, both: &mut [BTreeMap<i64, Vec<Fields>>; 2]) {
        const BEFORE: &str = "Event.prev_kv";
        if !self.request.prev_kv || self.request.start_revision == 0 {
            return;
        }
        let [etcd, cairn] = both.each_mut().map(|answers| answers.get_mut(&self.id).into_iter().flatten());
        for (etcd, cairn) in etcd.zip(cairn) {
            if etcd.iter().any(|(place, value)| place == BEFORE && value == "None") {
                etcd.retain(|(place, _)| !place.starts_with(BEFORE));
                cairn.retain(|(place, _)| !place.starts_with(BEFORE));
            }
        }
    }
}

/// A progress notification for one watcher. Their number depends on timing, and Cairn sends more after a
/// progress request. Clients may choose negative IDs, and only -1 stands for the stream.
fn is_unrequested_progress(answer: &WatchResponse) -> bool {
    answer.watch_id != -1 && answer.events.is_empty() && !answer.created && !answer.canceled
}

/// True if a response has no events, but concerns a watcher or the stream.
fn is_notice(answer: &WatchResponse) -> bool {
    answer.created || answer.canceled || answer.events.is_empty()
}

fn events(answers: &[WatchResponse], id: i64) -> impl Iterator<Item = (&WatchResponse, &Event)> {
    let own = answers.iter().filter(move |answer| answer.watch_id == id);
    own.flat_map(|answer| answer.events.iter().map(move |event| (answer, event)))
}

fn modified(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
