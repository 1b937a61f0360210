//! Traces of a member, sent to a collector.

use std::convert::Infallible;
use std::net::SocketAddr;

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

/// The messages that the collector received. It refuses those with the word `too-large`, as it does with what is above its limit,
/// and resets the stream of those with the word `reset-it`.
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

async fn sent(taken: &mut UnboundedReceiver<(String, Bytes)>) -> Vec<u8> {
    let (path, body) = taken.recv().await.unwrap();
    assert_eq!(path, "/opentelemetry.proto.collector.trace.v1.TraceService/Export");
    body.to_vec()
}

/// Runs `work` with a client of a member that sends so many of a million calls to a collector, and with what that gets.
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

/// Of three calls only the one that its client traces is sent, with the client's span as its parent, since the sampling rate
/// is zero.
#[test]
fn calls_that_clients_trace_are_sent_to_the_collector() {
    with_collector(0, async |mut kv, mut spans, stop| {
        let put = PutRequest { key: "the-key".into(), value: "the-secret".into(), ..Default::default() };
        let mut traced = Request::new(put.clone());
        traced.metadata_mut().insert("traceparent", format!("00-{TRACE}-{SPAN}-01").parse().unwrap());
        kv.put(traced).await.unwrap();
        let range = RangeRequest { key: "not-traced".into(), ..RangeRequest::default() };
        let mut unsampled = Request::new(range.clone());
        unsampled.metadata_mut().insert("traceparent", format!("00-{TRACE}-{SPAN}-00").parse().unwrap());
        kv.range(unsampled).await.unwrap();
        kv.range(range.clone()).await.unwrap();
        // Waiting spans are sent when the member stops.
        stop();
        let told = sent(&mut spans).await;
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

/// A batch that the collector never takes would keep all later ones back.
#[test]
fn what_the_collector_refuses_is_not_sent_again() {
    is_not_sent_again("too-large");
}

#[test]
fn what_a_gateway_resets_is_not_sent_again() {
    is_not_sent_again("reset-it");
}

fn is_not_sent_again(word: &'static str) {
    with_collector(1_000_000, async |mut kv, mut spans, stop| {
        let mut read = async |key: &'static str| {
            kv.range(RangeRequest { key: key.into(), ..RangeRequest::default() }).await.unwrap();
        };
        read(word).await;
        while !holds(&sent(&mut spans).await, word.as_bytes()) {}
        read("later").await;
        stop();
        let mut told = sent(&mut spans).await;
        while !holds(&told, b"later") {
            assert!(!holds(&told, word.as_bytes()));
            told = sent(&mut spans).await;
        }
        assert!(!holds(&told, word.as_bytes()));
    });
}
