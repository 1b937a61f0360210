//! Tests of the server over a pipe in memory, on a paused clock.

#![allow(clippy::unwrap_used)]

mod uploads;

use std::time::Duration;

use admission::{Budget, Connection, Mode, Resource};
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use http::{Request, Response};
use prometheus::{IntCounter, IntGauge};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tonic::Status;
use tonic::body::Body;

use super::*;
use crate::traffic::Counted;
use crate::{GrpcRequest, Reply, TrafficCounters};

const SECOND: Duration = Duration::from_secs(1);

const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
const WINDOW_UPDATE: [u8; 13] = [0, 0, 4, 8, 0, 0, 0, 0, 0, 0, 0, 0, 1];

/// The bytes for short calls in the budget, which is short of memory.
const CALL_BYTES: usize = 2 << 20;

/// Serves calls by their path: `/stream` returns the request piece by piece, `/4k` returns 4,000 bytes,
/// `/upload` reads a long request once there is memory for it, and others never end.
#[derive(Clone)]
struct Handler(Budget);

impl RequestHandler for Handler {
    fn call(
        &self,
        client: &Client,
        request: GrpcRequest,
    ) -> impl Future<Output = Reply> + Send + 'static + use<> {
        let is_backlogged = request.is_backlogged;
        let budget = self.0.clone();
        let connection = client.connection.clone();
        let client = admission::Client { connection, user: String::new(), class: admission::Class::Normal };
        async move {
            match request.head.parts.uri.path() {
                "/stream" => Response::new(Body::new(request.body)).into(),
                _ if is_backlogged => Status::resource_exhausted("").into_http().into(),
                "/4k" => Reply::Message(vec![7; 4_000].into()),
                "/upload" => uploads::receive(budget, client, request.body).await.into_http().into(),
                _ => std::future::pending().await,
            }
        }
    }

    async fn page(&self, _: &Client, _: &mut Request<()>, _: &mut Option<RequestBody>) -> Response<Body> {
        Response::default()
    }

    fn budget(&self) -> Option<Budget> {
        Some(self.0.clone())
    }
}

fn budget() -> Budget {
    let budget = Budget::new(Mode::Enforce, Some(64 * CALL_BYTES), 1);
    budget.measured(Some(64 * CALL_BYTES), Some(50 * CALL_BYTES));
    budget
}

/// Serves the far end of a pipe.
fn start(far: DuplexStream, budget: &Budget, settings: Http2) -> JoinHandle<io::Result<()>> {
    start_until(far, budget, settings, std::future::pending())
}

fn start_until(
    far: DuplexStream,
    budget: &Budget,
    settings: Http2,
    closing: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<io::Result<()>> {
    let connection = Connection::new(String::new());
    let bytes = IntCounter::new("bytes", "bytes").unwrap();
    let open = IntGauge::new("open", "connections").unwrap();
    let counters = TrafficCounters { received: bytes.clone(), sent: bytes, open };
    let socket = Counted::new(far, counters, connection.clone(), Some(budget.clone()));
    let client = Arc::new(Client {
        remote: None,
        is_secure: false,
        is_downgraded: false,
        common_name: None,
        connection,
        context: None,
    });
    tokio::spawn(serve(socket, settings, Handler(budget.clone()), client, Protocols::All, closing))
}

/// A client whose streams have this window, and its connection, which reads the socket only while it is
/// polled.
async fn connect(budget: &Budget, window: u32) -> (SendRequest<Bytes>, impl Future<Output = ()> + use<>) {
    let (near, far) = tokio::io::duplex(64 << 10);
    start(far, budget, Http2::default());
    let mut builder = h2::client::Builder::new();
    builder.max_send_buffer_size(1 << 30).initial_window_size(window).initial_connection_window_size(1 << 30);
    let (client, connection) = builder.handshake(near).await.unwrap();
    (client, connection.map(drop))
}

fn request(path: &str) -> http::request::Builder {
    Request::post(format!("http://host{path}")).header("content-type", "application/grpc")
}

fn call(client: &mut SendRequest<Bytes>, request: http::request::Builder) -> ResponseFuture {
    client.send_request(request.body(()).unwrap(), true).unwrap().0
}

#[tokio::test(start_paused = true)]
async fn each_call_ends_at_its_own_deadline() {
    let (mut client, connection) = connect(&budget(), 65_535).await;
    let began = Instant::now();
    tokio::spawn(connection);
    let [late, early, malformed, _never] = ["7S", "2000m", "1x", "99999999H"]
        .map(|timeout| call(&mut client, request("/").header("grpc-timeout", timeout)));
    for (call, code, seconds) in [(malformed, "13", 0), (early, "4", 2), (late, "4", 7)] {
        assert_eq!(call.await.unwrap().headers()["grpc-status"], code);
        assert_eq!(began.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn unread_responses_are_counted_bounded_and_dropped_while_streams_continue() {
    let budget = budget();
    let used = || budget.usage(Resource::Calls).used;
    let mut clients = Vec::new();
    for _ in 0..10 {
        let (mut client, connection) = connect(&budget, 100).await;
        tokio::spawn(connection);
        let calls: Vec<_> = (0..600).map(|_| call(&mut client, request("/4k"))).collect();
        let mut responses = futures_util::future::try_join_all(calls).await.unwrap();
        responses.retain(|response| !response.headers().contains_key("grpc-status"));
        assert!((20..500).contains(&responses.len()), "{} calls were not refused", responses.len());
        clients.push((client, responses));
    }
    assert!((CALL_BYTES / 2..CALL_BYTES + 10 * (134 << 10)).contains(&used()), "{} bytes", used());

    let (client, responses) = &mut clients[0];
    let (renewed, mut renew) = client.send_request(request("/stream").body(()).unwrap(), false).unwrap();
    let mut renewed = renewed.await.unwrap().into_body();
    for second in 0..14 {
        assert!(second > 9 || used() > CALL_BYTES / 2, "they are kept for ten seconds");
        renew.send_data("renew".into(), false).unwrap();
        assert_eq!(renewed.data().await.unwrap().unwrap(), "renew");
        sleep(SECOND).await;
    }
    assert_eq!(used(), 0);
    let dropped = responses.last_mut().unwrap().body_mut();
    while dropped.data().await.is_some() {}
    assert_eq!(dropped.trailers().await.unwrap().unwrap()["grpc-status"], "14");
}

#[tokio::test(start_paused = true)]
async fn a_blocked_connection_is_closed_only_once_memory_is_short() {
    let budget = Budget::new(Mode::Enforce, Some(64 * CALL_BYTES), 1);
    let (mut client, connection) = connect(&budget, 1 << 20).await;
    let _calls: Vec<_> = (0..100).map(|_| call(&mut client, request("/4k"))).collect();
    let mut connection = Box::pin(connection);
    assert!(tokio::task::unconstrained(connection.as_mut()).now_or_never().is_none());
    sleep(1_000 * SECOND).await;
    assert!(budget.usage(Resource::Calls).used > 100_000);
    budget.measured(Some(64 * CALL_BYTES), Some(50 * CALL_BYTES));
    sleep(2 * SECOND).await;
    assert_eq!((budget.usage(Resource::Calls).used, budget.stalled_readers()), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn responses_count_while_the_socket_is_not_read() {
    let budget = budget();
    let (mut client, connection) = connect(&budget, 1 << 20).await;
    let calls: Vec<_> = (0..100).map(|_| call(&mut client, request("/4k"))).collect();
    let mut connection = Box::pin(connection);
    assert!(tokio::task::unconstrained(connection.as_mut()).now_or_never().is_none());
    sleep(5 * SECOND).await;
    assert!(budget.usage(Resource::Calls).used > 100_000);
    tokio::spawn(connection);
    for call in calls {
        let mut body = call.await.unwrap().into_body();
        assert_eq!(body.data().await.unwrap().unwrap().len(), 4_000);
        assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "0");
    }
    assert_eq!(budget.usage(Resource::Calls).used, 0);
}

#[tokio::test(start_paused = true)]
async fn any_frame_counts_as_a_response_to_the_keep_alive() {
    let (mut near, far) = tokio::io::duplex(64 << 10);
    let settings =
        Http2 { keepalive_interval: 3 * SECOND, keepalive_timeout: 10 * SECOND, ..Http2::default() };
    let server = start(far, &budget(), settings);
    near.write_all(&[crate::frames::PREFACE, &SETTINGS[..]].concat()).await.unwrap();
    // The client never reads a ping. The longer pauses end after one was due.
    for pause in [1, 1, 2, 2, 12, 1, 12, 12, 4] {
        sleep(pause * SECOND).await;
        assert!(!server.is_finished());
        near.write_all(&WINDOW_UPDATE).await.unwrap();
    }
    let silent_since = Instant::now();
    assert_eq!(server.await.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert_eq!(silent_since.elapsed().as_secs(), 3 + 10);
}

/// If a frame arrives at a closed socket, the system resets the connection, and drops what it has not yet
/// delivered.
#[tokio::test(start_paused = true)]
async fn a_stopping_server_lets_a_client_that_reads_close_first() {
    // Whether the client reads, whether it closes, and how long the server stays after its last byte.
    for (reads, closes, stays) in [
        (true, true, SECOND / 4),
        (true, true, 3 * SECOND),
        (true, false, SECOND),
        (false, false, Duration::ZERO),
    ] {
        let (mut near, far) = tokio::io::duplex(64 << 10);
        let server = start_until(far, &budget(), Http2::default(), sleep(SECOND));
        near.write_all(&[crate::frames::PREFACE, &SETTINGS[..]].concat()).await.unwrap();
        sleep(SECOND + GOAWAY_TIMEOUT / 2).await;
        if reads {
            near.write_all(&WINDOW_UPDATE).await.unwrap();
        }
        near.read_to_end(&mut Vec::new()).await.unwrap();
        let last_byte = Instant::now();
        if closes {
            for _ in 0..5 {
                sleep(stays / 5).await;
                near.write_all(&WINDOW_UPDATE).await.unwrap();
            }
            near.shutdown().await.unwrap();
        }
        server.await.unwrap().unwrap();
        assert_eq!(last_byte.elapsed(), stays, "{reads} {closes}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_latest_reset_streams_are_remembered() {
    const RESET: u8 = 3;
    let (mut near, far) = tokio::io::duplex(64 << 10);
    start(far, &budget(), Http2::default());
    near.write_all(&[crate::frames::PREFACE, &SETTINGS[..]].concat()).await.unwrap();
    let mut stream_reset_after = async |frame: &[u8]| {
        near.write_all(frame).await.unwrap();
        let mut head = [0; 9];
        while head[3] != RESET {
            near.read_exact(&mut head).await.unwrap();
            near.read_exact(&mut vec![0; head[2].into()]).await.unwrap();
        }
        head[8]
    };
    // Each POST gets its response before its body has ended.
    for stream in (1..).step_by(2).take(crate::http_limits::REMEMBERED_RESETS + 1) {
        assert_eq!(stream_reset_after(&[0, 0, 3, 1, 4, 0, 0, 0, stream, 0x83, 0x86, 0x84]).await, stream);
    }
    // Data of a remembered stream would be ignored.
    assert_eq!(stream_reset_after(&[0, 0, 1, 0, 1, 0, 0, 0, 1, 7]).await, 1);
}

#[tokio::test(start_paused = true)]
async fn the_highest_stream_id_is_served() {
    const HEADERS: u8 = 1;
    let (mut near, far) = tokio::io::duplex(64 << 10);
    start(far, &budget(), Http2::default());
    near.write_all(&[crate::frames::PREFACE, &SETTINGS[..]].concat()).await.unwrap();
    for stream in [1, i32::MAX - 2, i32::MAX].map(i32::to_be_bytes) {
        near.write_all(&[&[0, 0, 3, HEADERS, 5][..], &stream, &[0x82, 0x86, 0x84]].concat()).await.unwrap();
        let mut head = [0; 9];
        while head[3] != HEADERS {
            near.read_exact(&mut head).await.unwrap();
            near.read_exact(&mut vec![0; head[2].into()]).await.unwrap();
        }
        assert_eq!(head[5..], stream);
    }
}
