//! Measures how long requests block their runtime thread for other clients.
//!
//! The bounds are generous for this build; an optimised one takes about a third of the time. They detect work without
//! a limit, which takes at least ten times as long.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::common::{ask, with_threads};
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::mpsc::unbounded_channel;
use tokio::sync::{Mutex, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};
use web::Access;

/// The longest that a ready task waited for others of its thread, in CPU time: on a busy machine the wall clock measures
/// other processes.
#[derive(Clone)]
struct Longest {
    is_on: watch::Sender<bool>,
    nanos: Arc<AtomicU64>,
}

impl Longest {
    fn new() -> Self {
        Self { is_on: watch::Sender::new(false), nanos: Arc::default() }
    }

    /// A task that is always ready, and measures how long it waits.
    async fn measure(self) {
        let mut is_on = self.is_on.subscribe();
        while is_on.wait_for(|is_on| *is_on).await.is_ok() {
            let began = thread_time();
            tokio::task::yield_now().await;
            let waited = (thread_time() - began).as_nanos();
            self.nanos.fetch_max(waited.try_into().unwrap(), Ordering::Relaxed);
        }
    }

    /// Fails if `work` makes others wait longer than `bound`, in milliseconds.
    async fn during(&self, what: &str, bound: u64, work: impl Future<Output = ()>) {
        self.nanos.store(0, Ordering::Relaxed);
        self.is_on.send_replace(true);
        work.await;
        self.is_on.send_replace(false);
        let longest = Duration::from_nanos(self.nanos.load(Ordering::Relaxed));
        println!("{what}: others wait for {longest:.1?} at most");
        assert!(longest < Duration::from_millis(bound), "{what}: others waited for {longest:?}");
    }
}

fn thread_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// A member with one thread for all connections.
fn with_one_thread(work: impl AsyncFnOnce(SocketAddr, &Longest)) {
    let longest = Longest::new();
    let measuring = longest.clone();
    let begin = move || drop(tokio::spawn(measuring.clone().measure()));
    let change = |config: &mut server::Config, _| (config.shards, config.max_request_bytes) = (1, 2 << 20);
    with_threads(Access::default(), true, change, begin, async |client, _, _stop| {
        work(client, &longest).await;
    });
}

async fn connect(address: SocketAddr) -> Channel {
    Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap()
}

async fn put(channel: &Channel, key: String, length: usize) {
    let put = PutRequest { key: key.into(), value: vec![b'v'; length].into(), ..PutRequest::default() };
    KvClient::new(channel.clone()).put(put).await.unwrap();
}

#[test]
fn lists_of_few_large_values_do_not_block_their_thread() {
    with_one_thread(async |address, longest| {
        let channel = connect(address).await;
        for number in 0..40 {
            put(&channel, format!("large{number:02}"), 1_000_000).await;
        }
        let range = RangeRequest { key: "l".into(), range_end: "m".into(), ..RangeRequest::default() };
        let mut kv = KvClient::new(channel).max_decoding_message_size(usize::MAX);
        let list = async {
            assert_eq!(kv.range(range.clone()).await.unwrap().into_inner().kvs.len(), 40);
        };
        longest.during("a list", 15, list).await;
        let stream = async {
            let mut chunks = kv.range_stream(range.clone()).await.unwrap().into_inner();
            while chunks.message().await.unwrap().is_some() {}
        };
        longest.during("a list in chunks", 15, stream).await;
        let read = RequestOp { request: Some(Request::RequestRange(range.clone())) };
        let txn = TxnRequest { success: vec![read], ..TxnRequest::default() };
        let txn = async {
            assert!(kv.txn(txn).await.unwrap().into_inner().succeeded);
        };
        longest.during("a transaction", 15, txn).await;
        let json = async {
            let (status, text) =
                ask(address, "POST /v3/kv/range", r#"{"key":"bA==","range_end":"bQ=="}"#).await;
            assert!(status == 200 && text.len() > 40_000_000);
        };
        longest.during("a list as JSON", 30, json).await;
    });
}

type Answers = Streaming<WatchResponse>;

fn create(key: &str, range_end: &str) -> WatchRequest {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    let create = WatchCreateRequest { key, range_end, start_revision: 2, ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// A stream of these requests that stays open.
fn all(requests: Vec<WatchRequest>) -> impl Stream<Item = WatchRequest> + Send {
    tokio_stream::iter(requests).chain(tokio_stream::pending())
}

async fn open(channel: &Channel, requests: impl Stream<Item = WatchRequest> + Send + 'static) -> Answers {
    WatchClient::new(channel.clone())
        .max_decoding_message_size(usize::MAX)
        .watch(requests)
        .await
        .unwrap()
        .into_inner()
}

/// Waits for so many responses with events.
async fn events(answers: &mut Answers, mut count: usize) {
    while count > 0 {
        count -= usize::from(!answers.message().await.unwrap().unwrap().events.is_empty());
    }
}

#[test]
fn a_thousand_watchers_far_behind_do_not_block_their_thread() {
    with_one_thread(async |address, longest| {
        let channel = connect(address).await;
        for number in 0..100 {
            put(&channel, format!("large{number:02}"), 100_000).await;
        }
        let mut channels = Vec::new();
        for _ in 0..10 {
            channels.push(connect(address).await);
        }
        // The streams are opened before, and the watchers are created one after the other, so that the time of a thousand
        // requests at once is not measured.
        let mut streams = Vec::new();
        for number in 0..1_000 {
            let (sender, requests) = unbounded_channel();
            let requests = UnboundedReceiverStream::new(requests);
            streams.push((sender, open(&channels[number % channels.len()], requests).await));
        }
        let catching_up = async {
            let mut watching = tokio::task::JoinSet::new();
            let creating = Arc::new(Mutex::new(()));
            for (sender, mut answers) in streams {
                let creating = Arc::clone(&creating);
                watching.spawn(async move {
                    {
                        let _alone = creating.lock().await;
                        sender.send(create("l", "m")).unwrap();
                        assert!(answers.message().await.unwrap().unwrap().created);
                    }
                    events(&mut answers, 1).await;
                });
            }
            watching.join_all().await;
        };
        longest.during("1,000 watchers on streams of their own", 50, catching_up).await;
        let stream = async {
            let requests = vec![create("l", "m"); 1_000];
            events(&mut open(&channel, all(requests)).await, 1_000).await;
        };
        longest.during("1,000 watchers on one stream", 50, stream).await;
        let others = async {
            let watching = (0..100).map(|number| {
                let channel = channels[number % channels.len()].clone();
                tokio::spawn(async move {
                    let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
                    let requests = vec![create("x", ""), WatchRequest { request_union: Some(progress) }];
                    let mut answers = open(&channel, all(requests)).await;
                    while answers.message().await.unwrap().unwrap().created {}
                })
            });
            for watching in watching.collect::<Vec<_>>() {
                watching.await.unwrap();
            }
        };
        longest.during("100 watchers of other keys", 50, others).await;
    });
}
