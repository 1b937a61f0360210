//! Long lists are read on other threads, and long responses are sent in steps, between which the other tasks
//! of their runtime thread run.
//!
//! The tests count the work of each turn of the thread. They also print the CPU time of the longest turn,
//! which depends on the build and the machine.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::common::{ask, with_running};
use admission::{Class, Client, Connection, Resource};
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use rustix::time::{ClockId, clock_gettime};
use server::Member;
use tokio::sync::mpsc::unbounded_channel;
use tokio::sync::{Mutex, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};
use web::Access;

/// The work of a runtime thread.
#[derive(Clone, Copy, Debug, Default)]
struct Work {
    /// The bytes of responses.
    bytes: u64,
    /// The events for watchers.
    events: u64,
    cpu: Duration,
}

impl Work {
    /// The work so far of the calling thread, which is the member's only one.
    fn of(member: &Member) -> Work {
        let metrics = member.metrics();
        let time = clock_gettime(ClockId::ThreadCPUTime);
        let cpu = Duration::new(time.tv_sec as u64, time.tv_nsec as u32);
        Work { bytes: metrics.client_sent.get(), events: metrics.events.get(), cpu }
    }
}

/// Observes the turns of a member's thread: the work that a ready task has to wait for.
#[derive(Clone, Default)]
struct Turns {
    /// The member, while it is observed.
    observed: watch::Sender<Option<Arc<Member>>>,
    most: Arc<parking_lot::Mutex<Work>>,
}

impl Turns {
    /// A task that is always ready, and counts the work of the others between two of its polls.
    async fn observe(self) {
        let mut observed = self.observed.subscribe();
        while let Ok(Some(member)) = observed.wait_for(Option::is_some).await.map(|member| member.clone()) {
            let before = Work::of(&member);
            tokio::task::yield_now().await;
            let after = Work::of(&member);
            let mut most = self.most.lock();
            most.bytes = most.bytes.max(after.bytes - before.bytes);
            most.events = most.events.max(after.events - before.events);
            most.cpu = most.cpu.max(after.cpu - before.cpu);
        }
    }
}

struct Observer(Turns, Arc<Member>);

impl Observer {
    /// Returns the most that one turn did during `work`. Fails if it sent more than [`MOST_EVENTS`].
    async fn during(&self, what: &str, work: impl Future<Output = ()>) -> Work {
        let Observer(turns, member) = self;
        *turns.most.lock() = Work::default();
        turns.observed.send_replace(Some(Arc::clone(member)));
        work.await;
        turns.observed.send_replace(None);
        let most = *turns.most.lock();
        println!("{what}: the most of one turn is {most:?}");
        assert!(most.events <= MOST_EVENTS, "{what}: {most:?}");
        most
    }

    /// As [`Observer::during`]. Also fails unless the list waits while all threads for long reads are taken,
    /// and a put succeeds meanwhile.
    async fn during_list(&self, what: &str, other: &Channel, list: impl Future<Output = ()>) -> Work {
        let budget = self.1.memory().budget();
        let mut threads = Vec::new();
        for resource in
            [Resource::Reads, Resource::PartReads].repeat(budget.usage(Resource::Reads).capacity / 2)
        {
            let connection = Connection::new(String::new());
            let client = Client { connection, user: String::new(), class: Class::Normal };
            threads.push(budget.reserve(resource, &client, 1, 0).await.unwrap());
        }
        let meanwhile = async {
            while budget.usage(Resource::Reads).waiting == 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            put(other, "other".to_owned(), 1).await;
        };
        let mut list = std::pin::pin!(list);
        tokio::select! {
            () = &mut list => panic!("{what} was read on the thread of its connection"),
            () = meanwhile => drop(threads),
        }
        self.during(what, list).await
    }
}

/// A step has about 8 events, and 100,000 wait for the watchers.
const MOST_EVENTS: u64 = 500;

/// A member with one thread for all connections.
fn with_one_thread(work: impl AsyncFnOnce(SocketAddr, &Observer)) {
    let turns = Turns::default();
    let observing = turns.clone();
    let begin = move || drop(tokio::spawn(observing.clone().observe()));
    let change = |config: &mut server::Config, _| (config.shards, config.max_request_bytes) = (1, 2 << 20);
    with_running(Access::default(), true, change, begin, async |running| {
        work(running.client, &Observer(turns, running.member)).await;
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
    with_one_thread(async |address, observer| {
        let channel = connect(address).await;
        for number in 0..16 {
            put(&channel, format!("large{number:02}"), 1_000_000).await;
        }
        let range = RangeRequest { key: "l".into(), range_end: "m".into(), ..RangeRequest::default() };
        let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let list = async {
            assert_eq!(kv.range(range.clone()).await.unwrap().into_inner().kvs.len(), 16);
        };
        observer.during_list("a list", &channel, list).await;
        let stream = async {
            let mut chunks = kv.range_stream(range.clone()).await.unwrap().into_inner();
            while chunks.message().await.unwrap().is_some() {}
        };
        observer.during_list("a list in chunks", &channel, stream).await;
        let read = RequestOp { request: Some(Request::RequestRange(range.clone())) };
        let txn = TxnRequest { success: vec![read], ..TxnRequest::default() };
        let txn = async {
            assert!(kv.txn(txn).await.unwrap().into_inner().succeeded);
        };
        observer.during_list("a transaction", &channel, txn).await;
        let json = async {
            let (status, text) =
                ask(address, "POST /v3/kv/range", r#"{"key":"bA==","range_end":"bQ=="}"#).await;
            assert!(status == 200 && text.len() > 16_000_000);
        };
        // The conversion runs on the thread of the connection, in steps.
        let most = observer.during_list("a list as JSON", &channel, json).await;
        assert!(most.bytes < 1 << 20, "{most:?}");
    });
}

type Answers = Streaming<WatchResponse>;

fn create(key: &str, range_end: &str) -> WatchRequest {
    let key = key.to_owned().into();
    let range_end = range_end.to_owned().into();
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
#[ignore = "needs time"]
fn a_thousand_watchers_far_behind_do_not_block_their_thread() {
    with_one_thread(async |address, observer| {
        let channel = connect(address).await;
        for number in 0..100 {
            put(&channel, format!("large{number:02}"), 100_000).await;
        }
        let mut channels = Vec::new();
        for _ in 0..10 {
            channels.push(connect(address).await);
        }
        // The streams are opened before, and the watchers are created one after the other, so that a thousand
        // requests at once are not measured.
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
        observer.during("1,000 watchers on streams of their own", catching_up).await;
        let stream = async {
            let requests = vec![create("l", "m"); 1_000];
            events(&mut open(&channel, all(requests)).await, 1_000).await;
        };
        observer.during("1,000 watchers on one stream", stream).await;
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
        observer.during("100 watchers of other keys", others).await;
    });
}
