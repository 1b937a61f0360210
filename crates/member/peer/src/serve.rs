//! The HTTP server of the peer port. Raft's paths are served here, and all other requests are forwarded to
//! the member.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use api::access::{Caller, Certificate, Port, Route};
use bytes::Bytes;
use go_compat::page;
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use raft::{Body, Message};
use tls::{Listener, Stream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::budget::{Budget, OVER_BUDGET};
use crate::connect::PeerStream;
use crate::events::SuspectMessage;
use crate::framing::Kind;
use crate::hub::Hub;
use crate::identity::{
    self, CLUSTER_ID, FROM, Greeting, MIN_VERSION, OTHER_CLUSTER, RAFT_TO, Refusal, VERSION, hex_value,
};
use crate::link::count;
use crate::signature::{Forged, ServerSession, Signed};
use crate::writer::StreamBody;
use crate::{Other, Remote, paths, probe, snapshot};

/// How long the request line and the headers of a request may take to arrive.
pub(crate) const HEAD: Duration = Duration::from_secs(10);

/// How long a write of a response may block, unless the response is a stream. The limit only frees the memory
/// of an abandoned response: on a slow link a write blocks for many seconds while bytes arrive, so only the
/// receiver can detect a silent link.
const ABANDONED_AFTER: Duration = Duration::from_secs(300);

/// The longest posted message, in bytes. A longer message can arrive only on a stream that this member has
/// dialled.
pub(crate) const LONGEST_MESSAGE: usize = 64 << 20;

/// The longest body of a request that is not Raft's, in bytes.
const LONGEST_OTHER: usize = 16 << 20;

/// The error texts for a missing and for an invalid signature.
const UNSIGNED: &str = "this cluster requires peer requests to be signed with its cluster secret, which the \
    sending machine lacks; give it the same ETCD_CLUSTER_SECRET as the members";
const FORGED: &str = "the request's signature is invalid";

/// The body of a response.
pub(crate) enum Reply {
    Stream(Box<StreamBody>),
    Full(Full<Bytes>),
}

impl HttpBody for Reply {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match self.get_mut() {
            Reply::Stream(stream) => Pin::new(stream.as_mut()).poll_frame(context),
            Reply::Full(full) => Pin::new(full).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Reply::Full(full) if full.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Reply::Stream(_) => SizeHint::default(),
            Reply::Full(full) => full.size_hint(),
        }
    }
}

type PeerResponse = Response<Reply>;

/// Accepts connections for as long as the thread runs.
pub(crate) async fn accept(hub: Arc<Hub>, listener: Listener, other: mpsc::Sender<Other>) {
    let listener = match listener.listen() {
        Ok(listener) => listener,
        Err(error) => return hub.events.failed(&format!("cannot accept peer connections: {error}")),
    };
    let serve = |incoming| accept_connection(&hub, incoming, &other);
    listener.accept_each(std::future::pending(), serve).await;
}

/// Serves a connection, after its TLS handshake if there is one.
fn accept_connection(hub: &Arc<Hub>, incoming: tls::Incoming, other: &mpsc::Sender<Other>) {
    let (socket, acceptor) = match incoming.into_tokio() {
        Ok(converted) => converted,
        Err(error) => return tracing::warn!(%error, "failed to accept a peer connection"),
    };
    let hub = Arc::clone(hub);
    let other = other.clone();
    // A Unix socket has no remote address, and is shown as "@".
    let from = socket.remote().map_or_else(|| "@".to_owned(), |remote| remote.to_string());
    if acceptor.is_plain_only() {
        let spawner = Arc::clone(&hub);
        spawner.spawn(connection(hub, Stream::Plain(socket), Certificate::None, from, other));
        return;
    }
    let tls = acceptor.tls.clone();
    // The TLS handshake runs separately, so that it delays no other connection.
    acceptor.accept_apart(socket, "rejected connection on peer endpoint", move |stream| {
        // A certificate that the client port accepts too may be a client's, and so does not prove a peer.
        let certificate = match tls.and_then(|tls| tls.proves_peer(&stream, hub.settings.client_tls.as_ref()))
        {
            None => Certificate::None,
            Some(false) => Certificate::Client,
            Some(true) => Certificate::Peer,
        };
        let spawner = Arc::clone(&hub);
        spawner.spawn(connection(hub, stream, certificate, from, other));
    });
}

/// Serves the requests on one connection. `from` is the remote address.
async fn connection(
    hub: Arc<Hub>,
    stream: Stream,
    certificate: Certificate,
    from: String,
    other: mpsc::Sender<Other>,
) {
    let remote = Remote(from.as_str().into());
    let is_stream = Arc::new(AtomicBool::new(false));
    let write_timeout = hub.settings.write_timeout;
    let limit = {
        let is_stream = Arc::clone(&is_stream);
        move || if is_stream.load(Ordering::Relaxed) { write_timeout } else { ABANDONED_AFTER }
    };
    let stream = TokioIo::new(PeerStream::new(stream, limit));
    let server_session = Arc::new(ServerSession::default());
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(remote.clone());
        is_stream.store(request.uri().path().starts_with(paths::STREAM), Ordering::Relaxed);
        let hub = Arc::clone(&hub);
        let server_session = Arc::clone(&server_session);
        let other = other.clone();
        async move {
            Ok::<PeerResponse, Infallible>(match admit(&hub, &server_session, certificate, request) {
                Ok(request) => {
                    let signed = request.extensions().get::<Signed>().cloned();
                    let mut response = respond(&hub, &server_session, request, other).await;
                    if let Some(signed) = signed {
                        sign(&signed, &mut response).await;
                    }
                    response
                }
                Err(why) => refuse(StatusCode::UNAUTHORIZED, why),
            })
        }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD)
        .serve_connection(stream, service);
    if let Err(error) = served.await {
        tracing::debug!(from, %error, "peer connection ended");
    }
}

/// Signs the response to a signed request.
async fn sign(request: &Signed, response: &mut PeerResponse) {
    let body = match response.body() {
        Reply::Stream(_) => None,
        Reply::Full(full) => Some(full.clone()),
    };
    let body = match body {
        Some(full) => full.collect().await.ok().map(|body| body.to_bytes()),
        None => None,
    };
    request.sign_response(response.status(), response.headers_mut(), body.as_deref());
}

/// Checks the signature of a request, and adds its [`Caller`] and any [`Signed`] to its extensions. Once
/// signatures are required, only the public routes are served without one.
///
/// # Errors
/// The request is refused. The error is the text to send back.
fn admit(
    hub: &Hub,
    server_session: &ServerSession,
    certificate: Certificate,
    mut request: Request<Incoming>,
) -> Result<Request<Incoming>, &'static str> {
    let signed = server_session.check(&request);
    let route = Route::find(Port::Peer, request.uri().path());
    let is_demanded = hub.settings.secret.is_demanded() && route.is_none_or(Route::needs_signature);
    let caller = |is_signed| Caller { is_signed, certificate, is_root: false };
    let why = match signed {
        Ok(Some(signed)) => {
            request.extensions_mut().insert(caller(true));
            request.extensions_mut().insert(signed);
            return Ok(request);
        }
        Ok(None) if !is_demanded => {
            request.extensions_mut().insert(caller(false));
            return Ok(request);
        }
        Ok(None) => UNSIGNED,
        Err(Forged) => FORGED,
    };
    hub.refused_unsigned(identity::text(request.headers(), &FROM), request.uri().path(), why);
    Err(why)
}

async fn respond(
    hub: &Arc<Hub>,
    server_session: &ServerSession,
    request: Request<Incoming>,
    other: mpsc::Sender<Other>,
) -> PeerResponse {
    let path = request.uri().path();
    // Requests from browsers are refused, and are recognized by the header `Origin`. A browser's GET may lack
    // that header. Streams are the only responses with keys, so a request for a stream is also refused if it
    // has `Accept-Language`.
    let has = |name| request.headers().contains_key(name);
    if has(http::header::ORIGIN) || path.starts_with(paths::STREAM) && has(http::header::ACCEPT_LANGUAGE) {
        return refuse(StatusCode::FORBIDDEN, "requests from web pages are not accepted");
    }
    match Route::find(Port::Peer, path) {
        Some(Route::Stream) => stream(hub, &request, &path[paths::STREAM.len()..]),
        // The receiver of a snapshot asks whether this member is really sending it.
        Some(Route::Sending) => {
            let mut response = status(hub.sending.respond(&path[paths::SENDING.len()..]));
            response.headers_mut().insert(FROM, hex_value(hub.settings.id));
            response
        }
        Some(Route::Message) => pipeline(hub, request).await,
        Some(Route::Snapshot | Route::SnapshotPairs) => snapshot(hub, request).await,
        Some(Route::Probing) => probing(hub, server_session, request.headers()),
        None if path.starts_with("/raft/") => page::not_found().map(whole),
        _ => forward_request(hub, request, other).await,
    }
}

// ---------------------------------------------------------------- raft's paths

/// Responds to a peer that dials a stream, on which this member then sends its messages to that peer.
fn stream(hub: &Arc<Hub>, request: &Request<Incoming>, path: &str) -> PeerResponse {
    if request.method() != Method::GET {
        return not_allowed(&Method::GET);
    }
    let mut response = attach(hub, request.headers(), path);
    response.headers_mut().insert(CLUSTER_ID, hex_value(hub.settings.cluster_id));
    response.headers_mut().insert(VERSION, HeaderValue::from_static(hub.settings.version));
    response.headers_mut().insert(identity::PROCESS, hex_value(hub.settings.process));
    if let Some(Ok(state)) = hub.settings.restored_state.as_deref().map(HeaderValue::from_str) {
        response.headers_mut().insert(identity::RESTORED_STATE, state);
    }
    response
}

/// Lets the member admit or refuse a request of the peer `from` that is addressed to the member `to`.
fn check_identity(hub: &Hub, headers: &HeaderMap, from: u64, to: Option<u64>) -> Result<(), Refusal> {
    let greeting = Greeting {
        from,
        to,
        origin: identity::restored_state(headers),
        directories: identity::Directories::read(headers),
        is_clone: hub.member(from).is_some_and(|link| link.is_copy(identity::process(headers))),
    };
    let admission = hub.events.admit(greeting, identity::peer_urls(headers));
    if let Some(link) = hub.link(from).filter(|_| admission.is_ok()) {
        link.accepts_pairs.store(headers.contains_key(&identity::ACCEPTS_PAIRS), Ordering::Relaxed);
    }
    if admission == Err(Refusal::Clone) {
        hub.refused(
            from,
            &"two processes use this member ID; only the process at the member's peer URL is accepted. Stop \
                the other one, which probably runs on a copy of the data directory",
        );
    }
    admission
}

/// Checks a request for a stream, and attaches the response body to the queue of that peer. `path` is
/// `KIND/SENDER_ID`.
fn attach(hub: &Arc<Hub>, headers: &HeaderMap, path: &str) -> PeerResponse {
    let sender_id = identity::text(headers, &FROM);
    if let Err(why) = identity::check(&hub.settings, headers) {
        log_rejection(headers, why);
        return refuse(StatusCode::PRECONDITION_FAILED, why);
    }
    let Some((kind, from)) = path.split_once('/') else {
        return refuse(StatusCode::NOT_FOUND, "invalid path");
    };
    let Some(kind) = Kind::ALL.into_iter().find(|known| known.path() == kind) else {
        return refuse(StatusCode::NOT_FOUND, "invalid path");
    };
    let Some(from) = identity::parse_id(from) else {
        return refuse(StatusCode::NOT_FOUND, "invalid from");
    };
    let to = identity::text(headers, &RAFT_TO);
    if let Err(refusal) = check_identity(hub, headers, from, Some(identity::parse_id(to).unwrap_or(0))) {
        let (code, why) = refusal.response();
        match refusal {
            Refusal::OtherOrigin | Refusal::OtherDirectory => log_rejection(headers, why),
            Refusal::Removed => {
                let text = "rejected stream from remote peer because it was removed";
                tracing::warn!("remote-peer-id-from" = sender_id, "{text}");
            }
            Refusal::Misaddressed => {
                let text = "ignored streaming request; ID mismatch";
                tracing::warn!("remote-peer-id-from" = sender_id, "remote-peer-id-header" = to, "{text}");
            }
            Refusal::Clone => {}
        }
        return refuse(code, why);
    }
    let Some(link) = hub.member(from) else {
        // The peer may have joined the cluster while this member was behind. It gets a link, as a non-member
        // (`false`), so that messages can be sent to it from now on.
        hub.add(from, &identity::peer_urls(headers), false);
        tracing::warn!("remote-peer-id-from" = sender_id, "failed to find remote peer in cluster");
        return refuse(StatusCode::NOT_FOUND, "error sender not found");
    };
    // A connection from a peer proves that this process has the member's peer URL. The call returns true if
    // the process counted as a copy until now.
    if hub.clone_detection.reached() {
        tracing::info!(
            "a peer has connected to this process at the member's peer URL, so it is no longer treated as a \
             duplicate, and takes part in the cluster again"
        );
    }
    *link.program.lock() = identity::Program::of(headers);
    match StreamBody::attach(Arc::clone(hub), link, kind) {
        Some(body) => {
            let mut response = Response::new(Reply::Stream(Box::new(body)));
            // The connection ends with the stream.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            response
        }
        None => refuse(StatusCode::NOT_FOUND, "error sender not found"),
    }
}

/// Logs why a request was refused.
fn log_rejection(headers: &HeaderMap, why: &str) {
    let header = |name| identity::text(headers, &name);
    tracing::warn!(
        "remote-peer-server-name" = header(FROM),
        "remote-peer-server-version" = header(VERSION),
        "remote-peer-server-minimum-cluster-version" = header(MIN_VERSION),
        "remote-peer-cluster-id" = header(CLUSTER_ID),
        error = why,
        "{}",
        if why == OTHER_CLUSTER {
            "request cluster ID mismatch"
        } else if why == identity::OTHER_STATE {
            "refused a member that was restored from another state than this member"
        } else if why == identity::OTHER_DIRECTORY {
            "refused a member because a data directory has changed: either that member's or this member's \
             was emptied or replaced"
        } else {
            "failed version compatibility check"
        }
    );
}

/// Receives a single posted message.
async fn pipeline(hub: &Arc<Hub>, request: Request<Incoming>) -> PeerResponse {
    if request.method() != Method::POST {
        return not_allowed(&Method::POST);
    }
    let mut response = match take_message(hub, request).await {
        Ok(()) => status(StatusCode::NO_CONTENT),
        Err((code, why)) => {
            tracing::warn!(error = why, "failed to process Raft message");
            refuse(code, &why)
        }
    };
    response.headers_mut().insert(CLUSTER_ID, hex_value(hub.settings.cluster_id));
    response
}

async fn take_message(hub: &Arc<Hub>, request: Request<Incoming>) -> Result<(), (StatusCode, String)> {
    let bad = |why: String| (StatusCode::BAD_REQUEST, why);
    check_sender(hub, request.headers())?;
    let from = identity::parse_id(identity::text(request.headers(), &FROM));
    let request = read(hub, request, LONGEST_MESSAGE).await;
    let bytes = request.map_err(|error| bad(format!("error reading raft message: {error}")))?.into_body();
    let link = from.and_then(|from| hub.link(from));
    if let Some(link) = &link {
        count(&link.counters.received_bytes, bytes.len());
    }
    let message = Message::decode(&bytes).map_err(|refused| {
        if let Some(link) = &link {
            count(&link.counters.received_failures, 1);
        }
        bad(format!("error unmarshalling raft message: {refused}"))
    })?;
    // The message must be for this member, and its sender must not be removed.
    snapshot::check_parties(hub, &message)?;
    if matches!(message.body, Body::Snapshot(_)) {
        return Err(bad("a snapshot message must be sent together with its database".to_owned()));
    }
    if let Err(why) = check_posted(hub, &message) {
        hub.refused(message.from.0, &why);
        return Err(bad(why.to_string()));
    }
    hub.events.receive(&mut vec![message]);
    Ok(())
}

/// Refuses a posted message that can only be a forgery. For example, a peer that has both streams to this
/// member open sends its proposals, appends, heartbeats and `TimeoutNow` only on those streams.
fn check_posted(hub: &Hub, message: &Message) -> Result<(), SuspectMessage> {
    // In a request for a leadership transfer, `from` is the member that is to lead, which may be this one.
    if message.from.0 == hub.settings.id && message.body != Body::TransferLeader {
        return Err(SuspectMessage::FromReceiver);
    }
    let belongs_on_stream = matches!(
        message.body,
        Body::Append { .. } | Body::Heartbeat { .. } | Body::TimeoutNow | Body::Propose { .. }
    );
    if belongs_on_stream && hub.member(message.from.0).is_some_and(|link| link.has_both_streams()) {
        return Err(SuspectMessage::SenderHasStreams);
    }
    hub.events.check_posted(message)
}

/// Receives a posted snapshot.
async fn snapshot(hub: &Arc<Hub>, request: Request<Incoming>) -> PeerResponse {
    if request.method() != Method::POST {
        return not_allowed(&Method::POST);
    }
    let taken = match check_sender(hub, request.headers()) {
        Ok(()) => snapshot::receive(hub, request).await,
        Err(refusal) => Err(refusal),
    };
    let mut response = match taken {
        Ok(()) => status(StatusCode::NO_CONTENT),
        Err((code, why)) => refuse(code, &why),
    };
    response.headers_mut().insert(CLUSTER_ID, hex_value(hub.settings.cluster_id));
    response
}

/// Responds to a probe, and to the handshake of the cluster secret if the probe has one.
fn probing(hub: &Hub, server_session: &ServerSession, headers: &HeaderMap) -> PeerResponse {
    let mut response = Response::new(Reply::Full(probe::response_body().into()));
    if let Some(link) = identity::parse_id(identity::text(headers, &FROM)).and_then(|from| hub.link(from)) {
        response
            .headers_mut()
            .insert(probe::RECEIVED, link.counters.received_bytes.load(Ordering::Relaxed).into());
    }
    response.headers_mut().extend(server_session.greet(&hub.settings.secret, hub.settings.id, headers));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Checks the headers of a POST. An unknown sender gets a link, so that messages can be sent to it from now
/// on.
fn check_sender(hub: &Arc<Hub>, headers: &HeaderMap) -> Result<(), (StatusCode, String)> {
    let sender_id = identity::text(headers, &FROM);
    let rejected = |(code, why): (StatusCode, &str)| {
        tracing::warn!("remote-peer-id" = sender_id, error = why, "rejected raft message");
        (code, why.to_owned())
    };
    identity::check(&hub.settings, headers)
        .map_err(|why| rejected((StatusCode::PRECONDITION_FAILED, why)))?;
    let from = identity::parse_id(sender_id);
    match (check_identity(hub, headers, from.unwrap_or(0), None), from) {
        (Ok(()), Some(from)) => hub.add(from, &identity::peer_urls(headers), false),
        // As in etcd, a removed member is refused later, by the sender ID in its message.
        (Ok(()) | Err(Refusal::Removed), _) => {}
        (Err(Refusal::Clone), _) => return Err((StatusCode::CONFLICT, identity::COPY.to_owned())),
        (Err(refusal), _) => return Err(rejected(refusal.response())),
    }
    Ok(())
}

// ---------------------------------------------------------------- other paths

/// Passes a request that is not Raft's to the member, and waits for its response.
async fn forward_request(hub: &Hub, request: Request<Incoming>, other: mpsc::Sender<Other>) -> PeerResponse {
    let request = match read(hub, request, LONGEST_OTHER).await {
        Ok(request) => request,
        Err(error) => return refuse(StatusCode::BAD_REQUEST, &error),
    };
    let (to, response) = oneshot::channel();
    if other.send((request, to)).await.is_err() {
        return refuse(StatusCode::SERVICE_UNAVAILABLE, crate::STOPPING);
    }
    match response.await {
        Ok(response) => response.map(whole),
        Err(_) => refuse(StatusCode::SERVICE_UNAVAILABLE, "server stopped"),
    }
}

/// Reads the body of a request. Fails if the body is too long, pauses for too long, or differs from the one
/// that was signed.
async fn read(hub: &Hub, request: Request<Incoming>, longest: usize) -> Result<Request<Bytes>, String> {
    let (head, body) = request.into_parts();
    let body = collect(body, longest, &hub.bodies, hub.settings.read_timeout).await?;
    match head.extensions.get::<Signed>() {
        Some(signed) if !signed.covers(&body) => Err(FORGED.to_owned()),
        _ => Ok(Request::from_parts(head, body)),
    }
}

/// Reads a body of at most `longest` bytes within the memory `budget`. Fails if no data arrives for the time
/// `limit`.
async fn collect(body: Incoming, longest: usize, budget: &Budget, limit: Duration) -> Result<Bytes, String> {
    let mut share = budget.share();
    let mut body = Limited::new(body, longest);
    let mut first = Bytes::new();
    let mut all = Vec::new();
    loop {
        let frame = timeout(limit, body.frame()).await.map_err(|_| "timed out".to_owned())?;
        let Some(frame) = frame else { break };
        let Ok(data) = frame.map_err(|error| error.to_string())?.into_data() else { continue };
        if !share.take(data.len()) {
            return Err(OVER_BUDGET.to_owned());
        }
        // A body that arrives in one piece is not copied.
        if first.is_empty() && all.is_empty() {
            first = data;
        } else {
            all.extend_from_slice(&std::mem::take(&mut first));
            all.extend_from_slice(&data);
        }
    }
    Ok(if all.is_empty() { first } else { all.into() })
}

// ---------------------------------------------------------------- responses

fn status(code: StatusCode) -> PeerResponse {
    let mut response = Response::new(Reply::Full(Full::default()));
    *response.status_mut() = code;
    response
}

/// An error as Go's servers send it.
fn refuse(code: StatusCode, why: &str) -> PeerResponse {
    page::error(code, why).map(whole)
}

fn not_allowed(allowed: &Method) -> PeerResponse {
    page::not_allowed(allowed).map(whole)
}

fn whole(body: Bytes) -> Reply {
    Reply::Full(Full::new(body))
}
