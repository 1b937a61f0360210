//! Traces of a member, sent to a collector.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use crate::common::with_config;
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::{PutRequest, RangeRequest};
use bytes::Bytes;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use server::{Config, Traces};
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tonic::Request;
use tonic::transport::{Channel, Endpoint};
use web::Access;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const SPAN: &str = "00f067aa0ba902b7";

/// The messages that the collector received. It refuses those with the word `too-large`, as it does with what
/// is above its limit, and resets the stream of those with the word `reset-it`.
async fn collect(listener: TcpListener, taken: UnboundedSender<(String, Bytes)>) {
    while let Ok((stream, _)) = listener.accept().await {
        let taken = taken.clone();
        let service = hyper::service::service_fn(move |request: http::Request<Incoming>| {
            let taken = taken.clone();
            async move {
                let path = request.uri().path().to_owned();
                let body = request.into_body().collect().await.unwrap().to_bytes();
                let status = if holds(&body, b"too-large") { "8" } else { "0" };
                let is_reset = holds(&body, b"reset-it");
                taken.send((path, body)).unwrap();
                if is_reset {
                    return Err("reset");
                }
                let mut trailers = http::HeaderMap::new();
                trailers.insert("grpc-status", status.parse().unwrap());
                let empty = Frame::data(Bytes::from_static(&[0; 5]));
                let frames = tokio_stream::iter([empty, Frame::trailers(trailers)].map(Ok::<_, Infallible>));
                let answer = http::Response::builder().header("content-type", "application/grpc");
                Ok(answer.body(StreamBody::new(frames)).unwrap())
            }
        });
        let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
    }
}

fn holds(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

fn hex(digits: &str) -> Vec<u8> {
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

fn exported((path, body): (String, Bytes)) -> Bytes {
    assert_eq!(path, "/opentelemetry.proto.collector.trace.v1.TraceService/Export");
    body
}

/// A request that its client traces.
fn traced<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("traceparent", format!("00-{TRACE}-{SPAN}-01").parse().unwrap());
    request
}

fn range(key: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), ..RangeRequest::default() }
}

/// Reads a key with traces until the collector has one of them: a full batch is sent at once. Returns all
/// that the collector has received meanwhile.
async fn read_until_sent(
    kv: &mut KvClient<Channel>,
    spans: &mut UnboundedReceiver<(String, Bytes)>,
    key: &'static str,
) -> Vec<u8> {
    let mut received = Vec::new();
    loop {
        kv.range(traced(range(key))).await.unwrap();
        while let Ok(batch) = spans.try_recv().map(exported) {
            received.extend_from_slice(&batch);
            if holds(&batch, key.as_bytes()) {
                return received;
            }
        }
    }
}

/// Runs `work` with a client of a member that sends so many of a million calls to a collector, and with what
/// that gets.
fn with_collector(
    per_million: u32,
    work: impl AsyncFnOnce(KvClient<Channel>, UnboundedReceiver<(String, Bytes)>, Box<dyn FnOnce() + Send>),
) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let traces = Traces {
        address: listener.local_addr().unwrap().to_string(),
        service_name: "the-service".to_owned(),
        instance_id: "the-instance".to_owned(),
        per_million,
    };
    let change = |config: &mut Config, _: SocketAddr| config.traces = Some(traces);
    with_config(Access::default(), true, change, async |client, _peer, stop| {
        let (taken, spans) = unbounded_channel();
        tokio::spawn(collect(TcpListener::from_std(listener).unwrap(), taken));
        let channel = Endpoint::from_shared(format!("http://{client}")).unwrap().connect().await.unwrap();
        work(KvClient::new(channel), spans, stop).await;
    });
}

/// Only the calls that their client traces are sent, with the client's span as their parent, since the
/// sampling rate is zero.
#[test]
fn calls_that_clients_trace_are_sent_to_the_collector() {
    with_collector(0, async |mut kv, mut spans, _stop| {
        let put = PutRequest { key: "the-key".into(), value: "the-secret".into(), ..Default::default() };
        kv.put(traced(put)).await.unwrap();
        let mut unsampled = Request::new(range("not-traced"));
        unsampled.metadata_mut().insert("traceparent", format!("00-{TRACE}-{SPAN}-00").parse().unwrap());
        kv.range(unsampled).await.unwrap();
        kv.range(range("not-traced")).await.unwrap();
        let told = read_until_sent(&mut kv, &mut spans, "later").await;
        let holds = |part: &[u8]| holds(&told, part);
        for text in [
            "service.name",
            "the-service",
            "service.instance.id",
            "the-instance",
            "etcdserverpb.KV/Put",
            "rpc.grpc.status_code",
            "put",
            "the-key",
            "Send raft proposal",
            "Receive raft result",
        ] {
            assert!(holds(text.as_bytes()), "{text} in {:?}", String::from_utf8_lossy(&told));
        }
        assert!(holds(&hex(TRACE)) && holds(&hex(SPAN)));
        assert!(!holds(b"the-secret") && !holds(b"not-traced"));
    });
}

/// The member waits only briefly for the collector, and a stall of the machine can use up that time. So one
/// of several members must succeed.
#[test]
fn waiting_spans_are_sent_when_the_member_stops() {
    let is_sent = |_| {
        let mut is_sent = false;
        with_collector(1_000_000, async |mut kv, mut spans, stop| {
            kv.range(range("the-last")).await.unwrap();
            stop();
            let last = async { while !holds(&exported(spans.recv().await.unwrap()), b"the-last") {} };
            is_sent = tokio::time::timeout(Duration::from_secs(3), last).await.is_ok();
        });
        is_sent
    };
    assert!((0..20).any(is_sent));
}

/// A batch that the collector never takes would keep all later ones back.
#[test]
fn spans_that_the_collector_refuses_are_not_resent() {
    is_not_sent_again("too-large");
}

#[test]
fn spans_whose_stream_is_reset_are_not_resent() {
    is_not_sent_again("reset-it");
}

fn is_not_sent_again(word: &'static str) {
    with_collector(0, async |mut kv, mut spans, _stop| {
        kv.range(traced(range(word))).await.unwrap();
        assert!(holds(&read_until_sent(&mut kv, &mut spans, "the-same-batch").await, word.as_bytes()));
        assert!(!holds(&read_until_sent(&mut kv, &mut spans, "later").await, word.as_bytes()));
    });
}
