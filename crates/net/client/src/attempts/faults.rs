//! A seeded test in which one member fails while a client renews a lease, watches, reads and writes. The
//! members are mocks, so that time can be simulated.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use api::Method;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    LeaseKeepAliveResponse, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use api::mvccpb::{Event, KeyValue};
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use prost::Message;
use testkit::Random;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::metadata::MetadataMap;

use crate::lease::KeepAlive;
use crate::pool::Pool;
use crate::watch::Watch;
use crate::{Client, Inner, Settings};

/// Paused time jumps to the next timer even while a socket is readable, so the test keeps a timer of this
/// length running, which limits each jump.
const TICK: Duration = Duration::from_millis(20);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    /// The member sends GOAWAY, and exits a second later.
    Stopped,
    Killed,
    /// The member is killed behind a load balancer, which accepts connections and closes them.
    Balanced,
    /// The member's connections stay open, but it reads and sends nothing.
    Frozen,
    /// The member responds to everything but renewals, as if it could not reach the leader.
    Isolated,
}

/// One run. The member `victim` has the `fault` from `begin` to `end`. `zero` is the start of the run.
#[derive(Debug)]
struct Case {
    members: usize,
    victim: usize,
    fault: Fault,
    zero: Instant,
    begin: Instant,
    end: Instant,
    ttl: u32,
    /// Whether the writes are sent as a proxy forwards them.
    is_forwarded: bool,
    /// The puts that the members have executed.
    writes: Mutex<BTreeSet<Bytes>>,
    /// The puts that were executed a second time.
    repeated: Mutex<Vec<Bytes>>,
}

impl Case {
    fn new(random: &mut Random) -> Case {
        use Fault::{Balanced, Frozen, Isolated, Killed, Stopped};
        let members = random.pick(&[1, 2, 3, 3, 5]);
        let ttl = random.pick(&[5, 10, 30]);
        let zero = Instant::now();
        let begin = zero + TICK * random.below(600_u32);
        // With a single member, the lease survives only a failure that is shorter than its TTL.
        let length = if members == 1 { SECOND * ttl / 3 } else { SECOND * random.pick(&[2, 8, 40]) };
        Case {
            members,
            victim: random.below(members),
            fault: random.pick(&[Stopped, Killed, Balanced, Frozen, Isolated]),
            zero,
            begin,
            end: begin + length,
            ttl,
            is_forwarded: random.one_in(2),
            writes: Mutex::default(),
            repeated: Mutex::default(),
        }
    }

    fn has(&self, member: usize, fault: Fault) -> bool {
        member == self.victim && fault == self.fault && (self.begin..self.end).contains(&Instant::now())
    }

    /// Whether a write that was sent at this time can have reached the victim without getting a response.
    fn may_lose(&self, sent: Instant) -> bool {
        let last = if self.fault == Fault::Frozen { self.end } else { self.begin + 2 * TICK };
        self.fault != Fault::Isolated && (self.begin - 10 * TICK..=last).contains(&sent)
    }
}

/// Runs the mock member with the index `at` on a Unix socket.
async fn member(case: Arc<Case>, at: usize, path: PathBuf) {
    let listen = async |accepts: bool| {
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path).unwrap();
        let mut connections = JoinSet::new();
        loop {
            let socket = listener.accept().await.unwrap().0;
            if accepts && !case.has(at, Fault::Stopped) {
                connections.spawn(serve(Arc::clone(&case), at, socket));
            }
        }
    };
    if at == case.victim && !matches!(case.fault, Fault::Frozen | Fault::Isolated) {
        let exit = if case.fault == Fault::Stopped { case.begin + SECOND } else { case.begin };
        let _ = timeout_at(exit, listen(true)).await;
        if case.fault == Fault::Balanced {
            let _ = timeout_at(case.end, listen(false)).await;
        }
        sleep_until(case.end).await;
    }
    listen(true).await
}

async fn serve(case: Arc<Case>, at: usize, socket: UnixStream) {
    let mut serving = pin!(async {
        let mut connection = h2::server::handshake(socket).await.ok()?;
        let mut will_stop = at == case.victim && case.fault == Fault::Stopped && Instant::now() < case.end;
        let mut calls = JoinSet::new();
        loop {
            tokio::select! {
                biased;
                () = sleep_until(case.begin), if will_stop => {
                    will_stop = false;
                    connection.graceful_shutdown();
                }
                call = connection.accept() => {
                    let (request, response) = call?.ok()?;
                    calls.spawn(respond(Arc::clone(&case), at, request, response));
                }
            }
        }
    });
    let mut thaw = pin!(sleep_until(case.end));
    let _: Option<()> =
        poll_fn(|context| match case.has(at, Fault::Frozen) && thaw.as_mut().poll(context).is_pending() {
            true => Poll::Pending,
            false => serving.as_mut().poll(context),
        })
        .await;
}

/// Encodes a message with gRPC's prefix of five bytes: the compression flag and the length.
fn framed(message: &impl Message) -> Bytes {
    [&[0][..], &(message.encoded_len() as u32).to_be_bytes(), &message.encode_to_vec()].concat().into()
}

/// Serves one call of a mock member. A watch receives revision `n` after `n` seconds.
async fn respond(
    case: Arc<Case>,
    at: usize,
    mut request: http::Request<RecvStream>,
    mut response: SendResponse<Bytes>,
) -> Option<()> {
    let method = Method::from_path(request.uri().path())?;
    let mut body = response.send_response(http::Response::new(()), false).ok()?;
    loop {
        let data = request.body_mut().data().await?.ok()?;
        request.body_mut().flow_control().release_capacity(data.len()).ok()?;
        match method {
            Method::LeaseKeepAlive if case.has(at, Fault::Isolated) => {}
            Method::LeaseKeepAlive => {
                let renewed = LeaseKeepAliveResponse { ttl: case.ttl.into(), ..Default::default() };
                body.send_data(framed(&renewed), false).ok()?;
            }
            Method::Watch => {
                let union = WatchRequest::decode(&data[5..]).ok()?.request_union;
                let Some(RequestUnion::CreateRequest(create)) = union else { return None };
                for mod_revision in create.start_revision..i64::MAX {
                    sleep_until(case.zero + SECOND * mod_revision as u32).await;
                    let event = Event {
                        kv: Some(KeyValue { mod_revision, ..Default::default() }),
                        ..Default::default()
                    };
                    body.send_data(
                        framed(&WatchResponse { events: vec![event], ..Default::default() }),
                        false,
                    )
                    .ok()?;
                }
            }
            _ => {
                if method == Method::Put && !case.writes.lock().unwrap().insert(data.clone()) {
                    case.repeated.lock().unwrap().push(data);
                }
                sleep(3 * TICK).await;
                body.send_data(framed(&()), false).ok()?;
                let status = (http::HeaderName::from_static("grpc-status"), http::HeaderValue::from(0));
                return body.send_trailers(http::HeaderMap::from_iter([status])).ok();
            }
        }
    }
}

/// Returns the number of writes with an unknown outcome.
async fn run(seed: u64) -> u64 {
    let mut random = Random::new(seed);
    let case = Arc::new(Case::new(&mut random));
    let folder = tempfile::tempdir().unwrap();
    let paths = Vec::from_iter((0..case.members).map(|at| folder.path().join(at.to_string())));
    let mut tasks =
        JoinSet::from_iter((0..).zip(&paths).map(|(at, path)| member(Arc::clone(&case), at, path.clone())));
    tasks.spawn(async {
        loop {
            sleep(TICK).await;
        }
    });
    let settings = Settings {
        endpoints: paths.iter().map(|path| format!("unix:{}", path.display())).collect(),
        user: "ann".to_owned(),
        password: random.pick(&["", "secret"]).to_owned(),
        dial_timeout: 60 * SECOND,
        keepalive_time: 2 * SECOND,
        keepalive_timeout: 6 * SECOND,
        ..Settings::default()
    };
    // Each workload has its own client, so that none learns of the failure from another.
    let connect = || {
        let pool = Arc::new(Pool::start_with(&settings, 0).unwrap()).into();
        Client { inner: Arc::new(Inner { settings: settings.clone(), pool, token: Mutex::default() }) }
    };
    let finish = case.end + 5 * SECOND;
    let is_running = || Instant::now() < finish;
    let pause = TICK * random.pick(&[1_u32, 15, 150]);
    let lease = async {
        let mut renewing = KeepAlive::new(&connect(), 1);
        while is_running() {
            assert!(renewing.next().await.is_some(), "the lease has expired: {case:?}");
        }
    };
    let watch = async {
        let create = WatchCreateRequest { start_revision: 1, ..Default::default() };
        let mut watch = Watch::new(&connect(), create, true);
        for revision in 1..(finish - case.zero).as_secs() as u32 {
            // Pings detect a frozen member within 16 seconds. With two seconds to spare, an event may be 18
            // seconds late.
            let notice = timeout_at(case.zero + SECOND * (revision + 18), watch.next()).await;
            let notice = notice.unwrap_or_else(|_| panic!("revision {revision} is late: {case:?}")).unwrap();
            let found =
                Vec::from_iter(notice.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision));
            assert_eq!(found, [i64::from(revision)], "{notice:?}: {case:?}");
        }
    };
    let repeatable = async {
        let client = connect();
        while is_running() {
            let read = client.call(RangeRequest::default(), Some(Instant::now() + 18 * SECOND)).await;
            let written = client.call_idempotent(TxnRequest::default()).await;
            assert!(read.is_ok() && written.is_ok(), "{read:?}, {written:?}: {case:?}");
            sleep(pause).await;
        }
    };
    let writes = async {
        let client = connect();
        let mut unknown = 0;
        while is_running() {
            let sent = Instant::now();
            let put = PutRequest { key: format!("{:?}", sent - case.zero).into(), ..Default::default() };
            let error = match case.is_forwarded {
                true => client
                    .forward(Method::Put, &MetadataMap::new(), put.encode_to_vec().into())
                    .await
                    .err()
                    .map(crate::Error::Refused),
                false => client.call(put, None).await.err(),
            };
            unknown += u64::from(error.is_some());
            assert!(
                error.is_none() || unknown == 1 && case.may_lose(sent),
                "{error:?} at {sent:?}: {case:?}"
            );
            sleep(pause).await;
        }
        unknown
    };
    let ((), (), (), unknown) = tokio::join!(lease, watch, repeatable, writes);
    assert!(case.repeated.lock().unwrap().is_empty(), "a write was executed twice: {case:?}");
    unknown
}

#[test]
fn clients_survive_the_failure_of_a_member() {
    let run = |seed| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        runtime.unwrap().block_on(run(seed))
    };
    let mut unknown = 0;
    let sample = testkit::seeds::each(0..200, |seed| unknown += run(seed));
    // The test is meaningful only if some writes had an unknown outcome. `pursue` checks that count, and runs
    // further seeds while it is zero.
    sample.pursue("writes with an unknown outcome", unknown, 10, run);
}
