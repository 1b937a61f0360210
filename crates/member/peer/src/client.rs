//! An HTTP client for small requests to a peer's URL, other than Raft's messages. A request runs on the tokio
//! runtime that awaits it. Each thread keeps its connections for later requests, because a follower forwards
//! the renewals of all its clients' leases every few seconds.
//!
//! A time limit applies to each step separately: connecting, the handshake of the cluster secret, the head of
//! the response, and each part of its body. So a distant peer or a slow link is not mistaken for a lost one.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, Response};
use http_body_util::{BodyExt as _, Limited};
use tokio::time::Instant;

use crate::connect::Address;
pub use crate::connection::Credentials;
use crate::connection::{Content, Requests, UNSIGNED_RESPONSE, drive_with};
use crate::identity::{FROM, hex_value};
use crate::paths;
use crate::serve::HEAD;
use crate::signature::SignedBody;

/// The longest response that is read by default, in bytes.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// How long a connection is kept after its last request began. It is less than the time after which a peer
/// closes an idle connection. The time is counted from the beginning of the request, because the peer's timer
/// starts once it has written the response, which on a slow link is long before the response arrives.
const IDLE: Duration = Duration::from_secs(8);
// `HEAD` is the time for which the peer port waits for the head of the next request.
const _: () = assert!(IDLE.as_secs() < HEAD.as_secs());

/// How long a peer may read nothing of a request.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

thread_local! {
    /// The pool of idle connections. Each thread has its own, because a task of the thread's runtime drives a
    /// connection.
    static UNUSED: RefCell<Unused> = RefCell::default();
}

/// The key of the pool: the number that identifies the [`tls::Client`], whether the connection has a secret,
/// and the address.
type Key = (u64, bool, Address);

/// Connections that no request uses.
#[derive(Default)]
struct Unused {
    /// Each connection, as its handle for sending requests, with the time at which its last request began.
    connections: HashMap<Key, Vec<(Instant, Requests)>>,
    /// True while a task runs that closes the connections that have been idle for too long.
    has_closer: bool,
}

impl Unused {
    fn take(key: &Key) -> Option<Requests> {
        UNUSED.with_borrow_mut(|unused| {
            let connections = unused.connections.get_mut(key)?;
            // The age is checked here too: `close_idle` can be a whole period late, and the peer may just be
            // closing an older connection.
            std::iter::from_fn(|| connections.pop())
                .find(|(since, requests)| since.elapsed() < IDLE && requests.is_ready())
                .map(|(_, requests)| requests)
        })
    }

    fn put(key: Key, since: Instant, requests: Requests) {
        let has_closer = UNUSED.with_borrow_mut(|unused| {
            unused.connections.entry(key).or_default().push((since, requests));
            std::mem::replace(&mut unused.has_closer, true)
        });
        if !has_closer {
            tokio::spawn(Unused::close_idle());
        }
    }

    async fn close_idle() {
        loop {
            tokio::time::sleep(IDLE).await;
            let has_closer = UNUSED.with_borrow_mut(|unused| {
                unused.connections.retain(|_, connections| {
                    connections.retain(|(since, _)| since.elapsed() < IDLE);
                    !connections.is_empty()
                });
                unused.has_closer = !unused.connections.is_empty();
                unused.has_closer
            });
            if !has_closer {
                return;
            }
        }
    }
}

/// The reason why a request got no response.
#[derive(Debug)]
pub enum ClientError {
    /// The URL has another form than `http://host:port` or the like.
    Url(String),
    /// Nothing has arrived within the time limit.
    TimedOut,
    /// The peer could not be reached, or the connection broke.
    Io(io::Error),
    /// The response was not HTTP, or too long.
    Malformed(String),
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClientError::Url(what) => write!(f, "invalid peer URL: {what}"),
            ClientError::TimedOut => write!(f, "timed out"),
            ClientError::Io(error) => write!(f, "{error}"),
            ClientError::Malformed(what) => write!(f, "{what}"),
        }
    }
}

impl std::error::Error for ClientError {}

impl From<io::Error> for ClientError {
    fn from(error: io::Error) -> ClientError {
        match error.get_ref().and_then(|cause| cause.downcast_ref::<hyper::Error>()) {
            Some(cause) if cause.is_parse() || cause.is_parse_too_large() => {
                ClientError::Malformed(cause.to_string())
            }
            _ => ClientError::Io(error),
        }
    }
}

/// A GET request for a path such as `/members`.
pub fn get(path: &str) -> Request<Bytes> {
    Request::get(path).body(Bytes::new()).expect("members ask for valid paths")
}

/// A POST request with a body of type `kind`.
pub fn post(path: &str, kind: &'static str, body: impl Into<Bytes>) -> Request<Bytes> {
    let mut request = get(path).map(|_| body.into());
    *request.method_mut() = Method::POST;
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    request
}

/// A request extension with the ID of the member for which the request is meant. If the members share a
/// secret, the request fails if another member has the address.
#[derive(Clone, Copy, Debug)]
pub struct To(pub u64);

/// A request extension with the longest response that is read, in place of the default.
#[derive(Clone, Copy, Debug)]
pub struct LongestResponse(pub usize);

/// True if the member at `url` shares the secret of `credentials`, and accepts only signed requests.
///
/// # Errors
/// The member does not respond.
pub async fn requires_signatures(
    credentials: Credentials<'_>,
    url: &str,
    limit: Duration,
) -> Result<bool, ClientError> {
    let address = Address::of(url).map_err(ClientError::Url)?;
    let connecting = Requests::connect(&address, credentials, (limit, WRITE_TIMEOUT));
    let (mut requests, driver) = step(limit, connecting).await??;
    Ok(step(limit, drive_with(driver, requests.requires_signatures())).await??)
}

/// Runs one step of a request within `limit`.
async fn step<T>(limit: Duration, step: impl Future<Output = T>) -> Result<T, ClientError> {
    tokio::time::timeout(limit, step).await.map_err(|_| ClientError::TimedOut)
}

/// Sends a request to a peer's URL, as in `http://10.0.0.1:2380`. It is signed if the credentials have a
/// secret and the peer knows it. The response may have any status.
pub async fn send(
    credentials: impl Into<Credentials<'_>>,
    url: &str,
    request: Request<Bytes>,
    limit: Duration,
) -> Result<Response<Bytes>, ClientError> {
    exchange(credentials.into(), Address::of(url).map_err(ClientError::Url)?, request, limit).await
}

/// Sends a request on a pooled or new connection. The future is boxed, so that the HTTP client is compiled
/// only here, and not in each crate that awaits it.
fn exchange(
    credentials: Credentials<'_>,
    address: Address,
    mut request: Request<Bytes>,
    limit: Duration,
) -> BoxFuture<'_, Result<Response<Bytes>, ClientError>> {
    request.headers_mut().extend(credentials.id.map(|id| (FROM, hex_value(id))));
    let key = (credentials.tls.number(), credentials.secret.is_some(), address);
    Box::pin(async move {
        let send = async |requests: &mut Requests| {
            let (head, body) = request.clone().into_parts();
            // If the request names its receiver, a signed request fails when another member has this address.
            requests.expect(head.extensions.get::<To>().map(|to| to.0));
            requests.send(head.method, &head.uri.to_string(), head.headers, Content::Whole(body)).await
        };
        let began = Instant::now();
        let mut kept = Unused::take(&key);
        let response = match &mut kept {
            // The peer may have closed the pooled connection, which only the next request shows.
            Some(requests) => {
                Some(step(limit, send(requests)).await?).filter(|response| !was_not_sent(response))
            }
            None => None,
        };
        let (mut requests, response) = match (kept, response) {
            (Some(requests), Some(response)) => (requests, response?),
            _ => {
                // Dialling needs no limit of its own, since `step` limits it.
                let limits = (Duration::MAX, WRITE_TIMEOUT);
                let (mut requests, driver) =
                    step(limit, Requests::connect(&key.2, credentials, limits)).await??;
                // The driver exits when `requests` is dropped.
                tokio::spawn(async move { drop(driver.await) });
                // The handshake of the cluster secret is a step of its own, with its own time limit.
                // `is_open` is true for the paths whose requests are never signed, and so need no handshake.
                if !paths::is_open(request.uri().path()) {
                    step(limit, requests.trusted_peer()).await??;
                }
                let response = step(limit, send(&mut requests)).await??;
                (requests, response)
            }
        };
        let (head, body) = response.into_parts();
        let longest =
            request.extensions().get::<LongestResponse>().map_or(MAX_RESPONSE_BYTES, |longest| longest.0);
        let body = collect(body, longest, limit).await?;
        if head.extensions.get::<SignedBody>().is_some_and(|signed| !signed.covers(&body)) {
            return Err(ClientError::Malformed(UNSIGNED_RESPONSE.to_owned()));
        }
        // The connection is reused only after a success, because a peer that refuses a request may not have
        // read all of it.
        if head.status.is_success() && matches!(step(limit, requests.ready()).await, Ok(Ok(()))) {
            Unused::put(key, began, requests);
        }
        Ok(Response::from_parts(head, body))
    })
}

/// Reads a body of at most `longest` bytes. Fails if no part of it arrives for the time `limit`.
async fn collect(
    body: impl http_body::Body<Data = Bytes, Error = hyper::Error>,
    longest: usize,
    limit: Duration,
) -> Result<Bytes, ClientError> {
    let mut body = std::pin::pin!(Limited::new(body, longest));
    let mut parts = Vec::new();
    while let Some(frame) = step(limit, body.frame()).await? {
        let frame = frame.map_err(|error| match error.downcast::<hyper::Error>() {
            Ok(error) => ClientError::from(io::Error::other(*error)),
            Err(other) => ClientError::Malformed(other.to_string()),
        })?;
        parts.extend(frame.into_data().ok());
    }
    Ok(parts.concat().into())
}

/// True if the connection was closed before the request went out, so that the peer has not seen it.
fn was_not_sent<T>(response: &io::Result<T>) -> bool {
    let cause = response.as_ref().err().and_then(io::Error::get_ref);
    cause
        .and_then(|cause| cause.downcast_ref::<hyper::Error>())
        .is_some_and(|error| error.is_canceled() || error.is_closed())
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt as _, stream};
    use http_body_util::StreamBody;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_connection_is_not_reused_when_the_peer_is_about_to_close_it()
    -> Result<(), Box<dyn std::error::Error>> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let tls = tls::Client::default();
        let key = (tls.number(), false, Address::of(&url)?);
        let pass = async |time| {
            tokio::time::pause();
            tokio::time::advance(time).await;
            tokio::time::resume();
        };
        // The time that the response is on its way, and the time after that.
        let none = Duration::ZERO;
        for (transit, rest, is_reused) in [(none, none, true), (none, IDLE, false), (IDLE, none, false)] {
            let respond = async {
                let mut stream = listener.accept().await?.0;
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await?);
                }
                pass(transit).await;
                stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await?;
                io::Result::Ok(stream)
            };
            let (response, stream) = tokio::join!(send(&tls, &url, get("/"), 10 * IDLE), respond);
            let _open = (response?, stream?);
            pass(rest).await;
            assert_eq!(Unused::take(&key).is_some(), is_reused, "after {transit:?} and {rest:?}");
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_times_out_only_while_nothing_arrives() {
        let read = |pauses: [u64; 3]| {
            let parts = stream::iter(pauses).then(async |seconds| {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                Ok(http_body::Frame::data(Bytes::from("x")))
            });
            collect(StreamBody::new(parts), MAX_RESPONSE_BYTES, Duration::from_secs(3))
        };
        assert_eq!(read([2, 2, 2]).await.ok(), Some(Bytes::from("xxx")));
        assert!(matches!(read([0, 4, 0]).await, Err(ClientError::TimedOut)));
    }
}
