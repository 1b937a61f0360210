//! Reads a stream from a peer. This member dials the stream, and dials again whenever it closes.

use std::error::Error;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use clock::Backoff;
use futures_util::FutureExt as _;
use futures_util::future::{Fuse, FusedFuture as _, maybe_done};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::{HeaderMap, Method, Response, StatusCode};
use http_body::Body as _;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use raft::{Body, Message};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::connect::Address;
use crate::connection::{self, Content, Driver, Requests, drive_with};
use crate::framing::{Broken, Decoder, Input, Kind, Received};
use crate::hub::Hub;
use crate::identity::{self, hex_value, major_minor};
use crate::link::{Link, count};
use crate::paths;

/// The delay before dialling again after the first failure. It doubles each time, up to the setting `retry`.
/// It is short, so that a peer's exit is detected quickly: the peer's port may begin to refuse connections
/// only slightly after its streams have closed, and the first dial can miss that.
const FIRST_DELAY: Duration = Duration::from_millis(4);

/// A stream that has lasted this long resets the backoff.
const STEADY_AFTER: Duration = Duration::from_secs(1);

/// The most messages that the member gets at once.
const MAX_BATCH_MESSAGES: usize = 4096;

/// The reason why there is no stream.
#[derive(Debug)]
enum Failure {
    /// The connection was refused: no process listens at the address.
    Refused,
    /// The connection was cut.
    Cut(String),
    /// The peer did not respond in time.
    Silent,
    /// This member has been removed from the cluster.
    RemovedHere,
    /// The peer responded, but not with a stream.
    Declined(String),
    /// The peer sent invalid frames.
    Broken(Broken),
    /// The peer ended the stream regularly.
    Ended,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Refused => write!(f, "connection refused"),
            Failure::Cut(why) | Failure::Declined(why) => write!(f, "{why}"),
            Failure::Silent => write!(f, "timed out"),
            Failure::RemovedHere => write!(f, "the member has been permanently removed from the cluster"),
            Failure::Broken(broken) => write!(f, "{broken}"),
            Failure::Ended => write!(f, "the peer closed the stream"),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Failure::Refused,
            io::ErrorKind::TimedOut => Failure::Silent,
            io::ErrorKind::PermissionDenied => Failure::Declined(error.to_string()),
            _ => Failure::Cut(with_causes(&error)),
        }
    }
}

impl From<hyper::Error> for Failure {
    fn from(error: hyper::Error) -> Failure {
        Failure::Cut(with_causes(&error))
    }
}

/// An error and its causes as text.
fn with_causes(error: &dyn Error) -> String {
    match error.source() {
        Some(source) => format!("{error}: {}", with_causes(source)),
        None => error.to_string(),
    }
}

/// Keeps the stream of one kind open.
pub(crate) async fn run(hub: Arc<Hub>, link: Arc<Link>, kind: Kind) {
    let id = format!("{:x}", link.id);
    let mut backoff = Backoff::new(FIRST_DELAY, hub.settings.retry);
    let mut last_error = String::new();
    loop {
        // A process that was refused as a copy of a member opens no stream.
        hub.clone_detection.wait_while_copy().await;
        let redialled = link.redial.notified();
        let Some(address) = link.address() else { return };
        let began = Instant::now();
        let failure = match dial(&hub, &link, kind, &address).await {
            Ok(stream) => {
                tracing::info!(
                    "stream-reader-type" = kind.name(),
                    "remote-peer-id" = id,
                    "established stream"
                );
                last_error.clear();
                link.dialed(&address, None);
                link.reached_at(&address, stream.process, began.elapsed());
                // `true` marks a stream from the peer to this member.
                link.opened(true);
                let since = Instant::now();
                let failure = read(&hub, &link, kind, &address, stream).await;
                link.closed(&failure.to_string());
                tracing::warn!(
                    "stream-reader-type" = kind.name(),
                    "remote-peer-id" = id,
                    error = %failure,
                    "lost TCP streaming connection with remote peer"
                );
                if since.elapsed() >= STEADY_AFTER {
                    backoff.reset();
                    continue;
                }
                failure
            }
            Err(failure) => {
                link.failed_at(&address);
                // Only a peer that has declined the stream stays marked as lacking the cluster secret.
                if !matches!(failure, Failure::Declined(_)) {
                    link.lacks_secret.store(false, Ordering::Relaxed);
                }
                let text = failure.to_string();
                link.dialed(&address, Some(&text));
                if last_error != text {
                    tracing::warn!(
                        "stream-reader-type" = kind.name(),
                        "remote-peer-id" = id,
                        address = %address,
                        error = text,
                        "failed to dial remote peer"
                    );
                    last_error = text;
                }
                failure
            }
        };
        match failure {
            // `refused_at` returns true once all addresses of the peer refuse connections, so that its
            // process has exited.
            Failure::Refused if link.refused_at(&address) => hub.events.gone(link.id),
            Failure::Refused | Failure::Cut(_) | Failure::Ended => {}
            Failure::RemovedHere => hub.events.removed_here(),
            // The peer's process may be running, so earlier refused connections no longer count.
            Failure::Silent | Failure::Declined(_) | Failure::Broken(_) => link.unanswered(),
        }
        tokio::select! {
            () = sleep(backoff.next_delay()) => {}
            // The delay ends early if the peer may be reachable now: it has dialled this member, or has new
            // addresses.
            () = redialled => {}
        }
    }
}

/// Reads a stream and those that replace it, until the last one ends. The prober requests a replacement when
/// it suspects that the connections to the peer are dead. A replaced stream is still read, since it may only
/// be slow.
async fn read(hub: &Hub, link: &Link, kind: Kind, address: &Address, stream: Stream) -> Failure {
    let process = stream.process;
    let start = |stream: Stream| Box::pin(maybe_done(stream.read(hub, link, kind)));
    let mut current = start(stream);
    let mut replaced = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            () = &mut current => return current.as_mut().take_output().expect("the stream has ended"),
            Some(()) = replaced.next() => {}
            () = link.replace.notified() => match drive_with(&mut current, dial(hub, link, kind, address)).await {
                Ok(next) if next.process == process => replaced.push(std::mem::replace(&mut current, start(next))),
                // The peer has restarted.
                Ok(_) => return Failure::Silent,
                Err(_) => {}
            },
        }
    }
}

/// An open stream: the endless body of a response, and its connection.
struct Stream {
    connection: Pin<Box<Fuse<Driver>>>,
    body: Incoming,
    /// The random number of the peer's process. None for etcd.
    process: Option<u64>,
}

async fn dial(hub: &Hub, link: &Link, kind: Kind, address: &Address) -> Result<Stream, Failure> {
    let settings = &hub.settings;
    let (mut requests, driver) =
        Requests::connect(address, settings.credentials(), settings.limits()).await?;
    let mut connection = Box::pin(driver.fuse());
    let mut headers = hub.introduction(link.id);
    headers.insert(identity::RAFT_TO, hex_value(link.id));
    let path = format!("{}{}/{}", paths::STREAM, kind.path(), identity::id_text(settings.id));
    let response = async {
        check_secret(hub, link, &mut requests).await?;
        let response = requests.send(Method::GET, &path, headers, Content::Whole(Bytes::new())).await?;
        match response.status() {
            // etcd also serves a stream to a member that was restored from another state, so this member
            // checks the origin itself.
            StatusCode::OK | StatusCode::GONE
                if !hub.events.accepts(link.id, identity::restored_state(response.headers())) =>
            {
                Err(Failure::Declined(identity::OTHER_STATE.to_owned()))
            }
            StatusCode::OK => Ok(response),
            StatusCode::GONE => Err(Failure::RemovedHere),
            status => {
                let failure = declined(response).await;
                let is_copy = matches!(&failure, Failure::Declined(why) if why.ends_with(identity::COPY));
                // `refused()` records the refusal, and returns true if this process counts as a copy only
                // from now on.
                if status == StatusCode::CONFLICT && is_copy && hub.clone_detection.refused() {
                    tracing::warn!(
                        reason = "another process with this member ID was running at the member's peer URL",
                        advice = "stop this process if its data directory is a copy; if you have moved the \
                            member to this machine, run `cairn member update` with its new peer URL",
                        "this process takes no part in the cluster until a peer connects to it, because a \
                         peer has refused it as a duplicate of a running member"
                    );
                }
                Err(failure)
            }
        }
    };
    let response = timeout(settings.read_timeout, drive_with(connection.as_mut(), response));
    let (head, body) = response.await.unwrap_or(Err(Failure::Silent))?.into_parts();
    check_version(settings.version, &head.headers)?;
    Ok(Stream { connection, body, process: identity::process(&head.headers) })
}

/// Records whether the peer knows the cluster secret. If the peer requires signatures, this member requires
/// them too from now on. A member that requires signatures accepts no stream from a peer without the secret.
async fn check_secret(hub: &Hub, link: &Link, requests: &mut Requests) -> Result<(), Failure> {
    let secret = &hub.settings.secret;
    // If the peer knows the secret: its ID, and whether it requires signatures.
    let trusted_peer = requests.trusted_peer().await;
    link.lacks_secret.store(secret.is_set() && matches!(trusted_peer, Ok(None)), Ordering::Relaxed);
    let is_required = trusted_peer?.filter(|(id, _)| *id == link.id).map(|(_, is_required)| is_required);
    let shares_secret = is_required.is_some();
    if is_required == Some(true) {
        secret.demand();
    }
    let knew = link.shares_secret.swap(shares_secret, Ordering::Relaxed);
    if secret.is_demanded() && !shares_secret {
        return Err(Failure::Declined(connection::UNTRUSTED_PEER.to_owned()));
    }
    if shares_secret && !knew {
        tracing::info!(
            "remote-peer-id" = identity::id_text(link.id),
            "the peer shares this cluster's secret"
        );
    }
    Ok(())
}

/// Checks that the peer's version supports these streams. etcd supports them from 2.1 on. A peer that sends
/// no version counts as etcd 2.0.
fn check_version(ours: &str, headers: &HeaderMap) -> Result<(), Failure> {
    let theirs = identity::text(headers, &identity::VERSION);
    let number = if theirs.is_empty() { Some((2, 0)) } else { major_minor(theirs) };
    match number {
        Some(number) if number >= (2, 1) || Some(number) >= major_minor(ours) => Ok(()),
        _ => Err(Failure::Declined(format!(
            "the peer runs version {theirs:?}, which does not support this stream type"
        ))),
    }
}

/// The reason in a response that refuses the stream.
async fn declined(response: Response<Incoming>) -> Failure {
    const MAX_REASON_BYTES: usize = 4096;
    let status = response.status();
    let cluster = identity::text(response.headers(), &identity::CLUSTER_ID).to_owned();
    let text = match Limited::new(response.into_body(), MAX_REASON_BYTES).collect().await {
        Ok(text) => String::from_utf8_lossy(&text.to_bytes()).trim_end().to_owned(),
        Err(_) => String::new(),
    };
    Failure::Declined(match text.as_str() {
        identity::OTHER_CLUSTER => format!("{text}: the peer's cluster ID is {cluster}"),
        _ => format!("the peer returned {status}: {text}"),
    })
}

impl Stream {
    /// Reads messages until the stream ends, and returns why.
    async fn read(mut self, hub: &Hub, link: &Link, kind: Kind) -> Failure {
        let limit = hub.settings.read_timeout;
        let mut input = Input::new(Decoder::new(kind, hub.settings.id, link.id));
        let mut batch = Batch { hub, link, messages: Vec::new() };
        let mut deadline = pin!(sleep_until(Instant::now() + limit));
        let mut last = Instant::now();
        let mut pieces = Vec::new();
        loop {
            let end = poll_fn(|context| {
                let end = self.poll(context, &mut pieces);
                if !pieces.is_empty() || end.is_ready() {
                    return Poll::Ready(end);
                }
                // The timer is reset only when it fires, which is cheaper than resetting it for every piece.
                while deadline.as_mut().poll(context).is_ready() {
                    if last.elapsed() >= limit {
                        return Poll::Ready(Poll::Ready(Failure::Silent));
                    }
                    // To save a wake-up, the timer is set to the last tick of this member's heartbeat timer
                    // before the read timeout expires. If that tick has passed, the timer is set to the
                    // expiry itself.
                    let beat = hub.last_beat(last + limit);
                    let end = last + limit;
                    deadline.as_mut().reset(if beat > Instant::now() { beat } else { end });
                }
                Poll::Pending
            })
            .await;
            last = Instant::now();
            for piece in pieces.drain(..) {
                count(&link.counters.received_bytes, piece.len());
                if let Err(broken) = input.feed(piece, |received| batch.take(received)) {
                    batch.deliver();
                    return Failure::Broken(broken);
                }
            }
            batch.deliver();
            if let Poll::Ready(failure) = end {
                return failure;
            }
        }
    }

    /// Collects all bytes that have arrived; ready when the stream has ended.
    fn poll(&mut self, context: &mut Context<'_>, pieces: &mut Vec<Bytes>) -> Poll<Failure> {
        loop {
            // The result is ignored, since the body returns an error if the connection fails.
            let _: Poll<_> = self.connection.as_mut().poll(context);
            let before = pieces.len();
            while let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
                match frame {
                    Some(Ok(frame)) => pieces.extend(frame.into_data()),
                    Some(Err(error)) => return Poll::Ready(error.into()),
                    None => return Poll::Ready(Failure::Ended),
                }
            }
            if self.connection.is_terminated() {
                return Poll::Ready(Failure::Ended);
            }
            if pieces.len() == before {
                return Poll::Pending;
            }
        }
    }
}

/// The messages for the member from one read.
struct Batch<'a> {
    hub: &'a Hub,
    link: &'a Link,
    messages: Vec<Message>,
}

impl Batch<'_> {
    fn take(&mut self, received: Received) {
        let why = match received {
            Received::Heartbeat => return,
            Received::Message(message) if message.to.0 != self.hub.settings.id => {
                "the message is addressed to another member".into()
            }
            // A forwarded message has the ID of its original sender, which may differ from the stream's peer.
            Received::Message(message)
                if message.from.0 != self.link.id && self.hub.events.is_removed(message.from.0) =>
            {
                "the message is from a removed member".into()
            }
            Received::Message(Message { body: Body::Snapshot(_), .. }) => {
                "a snapshot message arrived without its database".into()
            }
            Received::Message(message) => {
                if matches!(message.body, Body::Propose { .. }) {
                    // The peer's client waits for this entry, so appends with it must not be delayed.
                    self.link.note_proposal();
                }
                self.messages.push(message);
                if self.messages.len() >= MAX_BATCH_MESSAGES {
                    self.deliver();
                }
                return;
            }
            Received::Refused(refused) => refused.to_string(),
        };
        self.hub.refused(self.link.id, &why);
    }

    fn deliver(&mut self) {
        if !self.messages.is_empty() {
            self.hub.events.receive(&mut self.messages);
            self.messages.clear();
        }
    }
}
