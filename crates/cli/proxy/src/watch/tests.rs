//! A client's stream in front of a member that refuses watches.

#![allow(clippy::unwrap_used)]

use std::convert::Infallible;
use std::sync::Arc;

use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use prost::Message as _;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::{Feeds, responses};
use crate::metrics::Metrics;
use crate::namespace::Namespace;
use crate::upstream::{MessageStream, Upstream};

const REFUSAL: &str = "etcdserver: too many requests";

/// How the member responds to a watch stream.
#[derive(Clone, Copy)]
enum Reaction {
    Creates,
    /// The stream then ends, as at a restart.
    CreatesAndStops,
    RefusesWatcher,
    RefusesStream,
}

/// A response with one message.
fn respond(message: &WatchResponse, stays_open: bool) -> http::Response<Body> {
    let framed = [&[0][..], &(message.encoded_len() as u32).to_be_bytes(), &message.encode_to_vec()].concat();
    let trailers = http::HeaderMap::from_iter([(Status::GRPC_STATUS, 0.into())]);
    let frames = stream::iter([Frame::data(Bytes::from(framed))])
        .chain(stream::pending().take(usize::from(stays_open)))
        .chain(stream::iter([Frame::trailers(trailers)]));
    http::Response::new(Body::new(StreamBody::new(frames.map(Ok::<_, Status>))))
}

/// The responses of a proxy to the creation of a watcher for each key, if its member reacts to watches in
/// this order.
async fn watch(keys: &[&'static str], reactions: Vec<Reaction>) -> MessageStream {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoints = vec![listener.local_addr().unwrap().to_string()];
    let reactions = Mutex::new(reactions.into_iter());
    let member = hyper::service::service_fn(move |request: http::Request<_>| {
        let created = WatchResponse { created: true, ..WatchResponse::default() };
        let reaction = request.uri().path().ends_with("/Watch").then(|| reactions.lock().next().unwrap());
        std::future::ready(Ok::<_, Infallible>(match reaction {
            // The permission check gets an empty message.
            None => respond(&WatchResponse::default(), false),
            Some(Reaction::Creates) => respond(&created, true),
            Some(Reaction::CreatesAndStops) => respond(&created, false),
            Some(Reaction::RefusesWatcher) => {
                respond(&WatchResponse { canceled: true, cancel_reason: REFUSAL.to_owned(), ..created }, true)
            }
            Some(Reaction::RefusesStream) => Status::resource_exhausted(REFUSAL).into_http(),
        }))
    });
    tokio::spawn(async move {
        let socket = TokioIo::new(listener.accept().await.unwrap().0);
        hyper::server::conn::http2::Builder::new(TokioExecutor::new()).serve_connection(socket, member).await
    });
    let dial_timeout = std::time::Duration::from_secs(300);
    let settings = client::Settings { endpoints, dial_timeout, ..client::Settings::default() };
    let client = client::Client::connect(&settings).await.unwrap();
    let upstream =
        Upstream { client, namespace: Namespace::default(), seen: Arc::default(), max_send: 1_000 };
    let create = |key: &&'static str| {
        let create = WatchCreateRequest { key: (*key).into(), ..WatchCreateRequest::default() };
        Ok(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }.encode_to_vec().into())
    };
    let requests = stream::iter(keys.iter().map(create).collect::<Vec<_>>());
    responses(Arc::new(Feeds::new(upstream, Metrics::new())), &MetadataMap::new(), requests.boxed())
}

/// The reason in the response to a creation. It is empty if the watcher exists.
async fn refusal(responses: &mut MessageStream) -> String {
    let response = WatchResponse::decode(responses.next().await.unwrap().unwrap()).unwrap();
    assert!(response.created && response.canceled != response.cancel_reason.is_empty(), "{response:?}");
    response.cancel_reason
}

#[tokio::test]
async fn only_watches_that_the_cluster_has_created_are_confirmed() {
    use Reaction::{Creates, RefusesStream, RefusesWatcher};
    let mut responses =
        watch(&["a", "b", "c", "a", "b"], vec![Creates, RefusesWatcher, RefusesStream, Creates]).await;
    for expected in ["", REFUSAL, REFUSAL, "", ""] {
        assert_eq!(refusal(&mut responses).await, expected);
    }
}

#[tokio::test]
async fn a_stream_ends_if_the_cluster_refuses_to_resume_its_watch() {
    for refuses in [Reaction::RefusesWatcher, Reaction::RefusesStream] {
        let mut responses = watch(&["a"], vec![Reaction::CreatesAndStops, refuses]).await;
        // After a stall, the refusal may arrive before the watcher is confirmed.
        if refusal(&mut responses).await != REFUSAL {
            let end = responses.next().await.unwrap().unwrap_err();
            assert_eq!((end.code(), end.message()), (Code::Unavailable, REFUSAL));
        }
    }
}
