//! A discovery service for tests, with the part of etcd's API that members call.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    ResponseHeader, WatchRequest, WatchResponse,
};
use api::mvccpb::{Event, KeyValue};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tls::Server;
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

/// A key, the revision that made it, and its value.
type Made = (i64, String);

/// The keys of the service, its settings, and recorded requests.
#[derive(Default)]
pub(crate) struct State {
    revision: i64,
    keys: BTreeMap<String, Made>,
    watches: Vec<UnboundedSender<WatchResponse>>,
    /// The token of each request.
    pub(crate) tokens: Vec<Option<String>>,
    /// The only user, and its password.
    pub(crate) user: Option<(&'static str, &'static str)>,
    /// Written just before the next key.
    pub(crate) ahead: Vec<(&'static str, &'static str)>,
    /// Written as soon as a watch was canceled.
    pub(crate) meanwhile: Vec<(&'static str, &'static str)>,
    /// How many watches are canceled at their start.
    pub(crate) ended: usize,
}

impl State {
    fn write(&mut self, key: &str, value: &str) {
        self.revision += 1;
        let revision = self.revision;
        let (made, kept) = self.keys.entry(key.to_owned()).or_insert((revision, String::new()));
        *kept = value.to_owned();
        let pair = KeyValue {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            create_revision: *made,
            mod_revision: revision,
            ..KeyValue::default()
        };
        let events = vec![Event { kv: Some(pair), ..Event::default() }];
        let response = WatchResponse { events, header: self.header(), ..WatchResponse::default() };
        self.watches.retain(|watch| watch.send(response.clone()).is_ok());
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: self.revision, ..ResponseHeader::default() })
    }

    fn range(&self, request: &RangeRequest) -> RangeResponse {
        let is_in = |key: &str| match request.range_end.is_empty() {
            true => key.as_bytes() == &request.key[..],
            false => key.as_bytes() >= &request.key[..] && key.as_bytes() < &request.range_end[..],
        };
        let pairs = self.keys.iter().filter(|(key, _)| is_in(key)).map(|(key, (made, value))| KeyValue {
            key: key.clone().into(),
            value: value.clone().into(),
            create_revision: *made,
            ..KeyValue::default()
        });
        RangeResponse { kvs: pairs.collect(), header: self.header(), ..RangeResponse::default() }
    }
}

/// The service.
#[derive(Clone, Default)]
pub(crate) struct Service(pub(crate) Arc<Mutex<State>>);

impl Service {
    /// A service with these keys.
    pub(crate) fn with(keys: &[(&str, &str)]) -> Service {
        let service = Service::default();
        keys.iter().for_each(|(key, value)| service.0.lock().unwrap().write(key, value));
        service
    }

    /// Serves on a free port. Returns the port.
    pub(crate) async fn serve(&self, tls: Option<Server>) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let service = self.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let service = service.clone();
                let tls = tls.clone();
                tokio::spawn(async move {
                    let stream = match tls {
                        Some(tls) => match tls.accept(stream.into()).await {
                            Ok(stream) => stream,
                            // The client is refused.
                            Err(_) => return,
                        },
                        None => tls::Stream::Plain(stream.into()),
                    };
                    let answer = service_fn(move |request| answer(service.clone(), request));
                    let serving = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                    let _ = serving.serve_connection(TokioIo::new(stream), answer).await;
                });
            }
        });
        port
    }

    /// The value of a key.
    pub(crate) fn value(&self, key: &str) -> Option<String> {
        self.0.lock().unwrap().keys.get(key).map(|(_, value)| value.clone())
    }
}

type Body = UnsyncBoxBody<Bytes, Infallible>;

async fn answer(service: Service, request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
    let path = request.uri().path().to_owned();
    let token = request.headers().get("token").map(|token| token.to_str().unwrap().to_owned());
    let mut body = request.into_body();
    let mut bytes = Vec::new();
    while let Some(Ok(frame)) = body.frame().await {
        bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        // The requests of a watch do not end.
        if path.ends_with("/Watch") && bytes.len() > 5 {
            break;
        }
    }
    let message = Bytes::from(bytes.split_off(5));
    let mut state = service.0.lock().unwrap();
    if !path.ends_with("/Authenticate") {
        state.tokens.push(token);
    }
    Ok(match path.as_str() {
        "/etcdserverpb.KV/Range" => once(&state.range(&RangeRequest::decode(message).unwrap())),
        "/etcdserverpb.KV/Put" => {
            let put = PutRequest::decode(message).unwrap();
            for (key, value) in std::mem::take(&mut state.ahead) {
                state.write(key, value);
            }
            state.write(str::from_utf8(&put.key).unwrap(), str::from_utf8(&put.value).unwrap());
            once(&PutResponse::default())
        }
        "/etcdserverpb.Auth/Authenticate" => {
            let who = AuthenticateRequest::decode(message).unwrap();
            match state.user {
                None => failed("9", "etcdserver: authentication is not enabled"),
                Some(user) if user == (who.name.as_str(), who.password.as_str()) => {
                    let token = format!("token of {}", who.name);
                    once(&AuthenticateResponse { token, ..AuthenticateResponse::default() })
                }
                Some(_) => failed("3", "etcdserver: authentication failed, invalid user ID or password"),
            }
        }
        "/etcdserverpb.Watch/Watch" => {
            let asked = WatchRequest::decode(message).unwrap().request_union;
            let Some(RequestUnion::CreateRequest(create)) = asked else { panic!("{asked:?}") };
            assert!(create.start_revision > 0);
            let (sender, mut receiver) = unbounded_channel();
            let created = WatchResponse { created: true, ..WatchResponse::default() };
            sender.send(created).unwrap();
            if state.ended > 0 {
                state.ended -= 1;
                let reason = "etcdserver: mvcc: required revision has been compacted".to_owned();
                let response = WatchResponse {
                    canceled: true,
                    compact_revision: 9,
                    cancel_reason: reason,
                    ..WatchResponse::default()
                };
                sender.send(response).unwrap();
                for (key, value) in std::mem::take(&mut state.meanwhile) {
                    state.write(key, value);
                }
            } else {
                state.watches.push(sender);
            }
            drop(state);
            streamed(stream::poll_fn(move |context| receiver.poll_recv(context)).map(move |response| {
                // The request stays open as long as the answer.
                let _ = &body;
                frame(&response)
            }))
        }
        other => panic!("{other}"),
    })
}

fn frame(message: &impl Message) -> Bytes {
    let message = message.encode_to_vec();
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    [&[0], &length[..], &message].concat().into()
}

fn once(message: &impl Message) -> Response<Body> {
    streamed(stream::iter([frame(message)]))
}

fn streamed(messages: impl Stream<Item = Bytes> + Send + 'static) -> Response<Body> {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let frames = messages.map(Frame::data).chain(stream::iter([Frame::trailers(trailers)])).map(Ok);
    let mut response = Response::new(StreamBody::new(frames).boxed_unsync());
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
    response
}

fn failed(code: &'static str, words: &'static str) -> Response<Body> {
    let mut response = Response::new(StreamBody::new(stream::iter([])).boxed_unsync());
    for (name, value) in
        [("content-type", "application/grpc"), ("grpc-status", code), ("grpc-message", words)]
    {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
