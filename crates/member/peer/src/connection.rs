//! An HTTP connection to a peer. Every request of this member to a peer goes through [`Requests::send`],
//! which signs it if the members share a secret. In a *handshake*, the peer first shows whether it knows that
//! secret.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use http::header::{HOST, TRAILER};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;

use crate::connect::{self, Address, PeerStream};
use crate::paths;
use crate::secret::Secret;
use crate::signature::{Handshake, Responder, SIGNATURE};
use crate::snapshot::Sent;

/// The longest response to the handshake that is read, in bytes.
const LONGEST_HANDSHAKE: usize = 4096;

/// The body of a request.
pub(crate) enum Content {
    /// A body that is complete in memory.
    Whole(Bytes),
    /// A snapshot, which is streamed.
    Database(Box<Sent>),
}

impl HttpBody for Content {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        match self.get_mut() {
            Content::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            Content::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Content::Database(sent) => Pin::new(sent.as_mut()).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Content::Whole(bytes) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Content::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Content::Database(_) => SizeHint::default(),
        }
    }
}

/// The credentials with which a member identifies itself to peers.
#[derive(Clone, Copy, Debug)]
pub struct Credentials<'a> {
    /// The member's certificates.
    pub tls: &'a tls::Client,
    /// The secret of the cluster's members, which signs requests.
    pub secret: Option<&'a Secret>,
    /// The member ID, if there is one. The proxies in fault tests use it to find the link that a request
    /// belongs to.
    pub id: Option<u64>,
}

/// Credentials without a secret, for routes that need no signature.
impl<'a> From<&'a tls::Client> for Credentials<'a> {
    fn from(tls: &'a tls::Client) -> Credentials<'a> {
        Credentials { tls, secret: None, id: None }
    }
}

/// The future that reads and writes the connection. It must be polled while requests are in flight.
pub(crate) type Driver = http1::Connection<connect::Connection, Content>;

/// The requests on a connection, one after the other.
pub(crate) struct Requests {
    sender: SendRequest<Content>,
    address: Address,
    secret: Secret,
    /// What the handshake has shown about the peer. `None` until the handshake, which precedes the first
    /// request that has to be signed.
    responder: Option<Responder>,
    /// The member that must be at the other end, if that is known.
    expected: Option<u64>,
}

impl Requests {
    /// Connects to a peer. `limits` has two time limits: the first for dialling, and the second for a write
    /// of which the peer reads nothing.
    pub(crate) async fn connect(
        address: &Address,
        Credentials { tls, secret, .. }: Credentials<'_>,
        limits: (Duration, Duration),
    ) -> io::Result<(Requests, Driver)> {
        let stream = connect::dial(address, tls, limits.0).await?;
        let stream = TokioIo::new(PeerStream::new(stream, move || limits.1));
        let (sender, driver) = http1::handshake(stream).await.map_err(io::Error::other)?;
        let secret = secret.cloned().unwrap_or_default();
        Ok((Requests { sender, address: address.clone(), secret, responder: None, expected: None }, driver))
    }

    /// Makes later signed requests fail unless the peer is the member `id`, because another member may have
    /// taken over that member's address.
    pub(crate) fn expect(&mut self, id: Option<u64>) {
        self.expected = id;
    }

    /// True if the next request can be sent: the connection is open, and the last response was read.
    pub(crate) fn is_ready(&self) -> bool {
        self.sender.is_ready()
    }

    /// Waits until [`Requests::is_ready`].
    pub(crate) async fn ready(&mut self) -> io::Result<()> {
        self.sender.ready().await.map_err(io::Error::other)
    }

    /// Sends a request, signed if the peer shares this member's secret.
    ///
    /// # Errors
    /// The connection broke, the peer must know the secret and does not, the peer is not the expected member,
    /// or its response is not validly signed.
    pub(crate) async fn send(
        &mut self,
        method: Method,
        path: &str,
        headers: HeaderMap,
        body: Content,
    ) -> io::Result<Response<Incoming>> {
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = path.parse().map_err(|_| invalid(path))?;
        *request.headers_mut() = headers;
        // Requests for a few paths (`is_open`), such as that of the probes, are never signed.
        if !self.secret.is_set() || paths::is_open(request.uri().path()) {
            return self.exchange(request).await;
        }
        self.sign(&mut request).await?;
        let mut response = self.exchange(request).await?;
        if let Some(Responder::Trusted { signer, .. }) = &self.responder {
            let status = response.status();
            signer.check(&mut response).map_err(|_| denied(format!("{UNSIGNED_RESPONSE} ({status})")))?;
        }
        Ok(response)
    }

    /// Signs a request. Fails if the peer must know the secret and does not, or is not the expected member.
    async fn sign(&mut self, request: &mut Request<Content>) -> io::Result<()> {
        self.greet().await?;
        let Some(Responder::Trusted { id, signer }) = &mut self.responder else {
            return match self.secret.is_demanded() {
                true => Err(denied(UNTRUSTED_PEER.to_owned())),
                // The secret is still being rolled out to the members, so the request is sent unsigned.
                false => Ok(()),
            };
        };
        if let Some(expected) = self.expected.filter(|expected| expected != id) {
            return Err(denied(format!(
                "this peer URL is served by member {id:x}, not by the expected member {expected:x}"
            )));
        }
        let whole = match request.body() {
            Content::Whole(bytes) => Some(bytes.clone()),
            Content::Database(_) => None,
        };
        // For a streamed body, `seal` computes the signature while the body is sent. That signature follows
        // the body in a trailer.
        let seal = signer.sign(request, whole.as_deref());
        if let Content::Database(sent) = request.body_mut() {
            sent.seal = seal;
            request.headers_mut().append(TRAILER, HeaderValue::from_name(SIGNATURE));
        }
        Ok(())
    }

    /// The id of the peer if it shares this member's secret, and whether it requires signatures.
    pub(crate) async fn trusted_peer(&mut self) -> io::Result<Option<(u64, bool)>> {
        self.greet().await?;
        Ok(match &self.responder {
            Some(Responder::Trusted { id, signer }) => Some((*id, signer.is_required())),
            _ => None,
        })
    }

    /// True if the peer shares this member's secret and requires signatures.
    pub(crate) async fn requires_signatures(&mut self) -> io::Result<bool> {
        Ok(self.trusted_peer().await?.is_some_and(|(_, is_required)| is_required))
    }

    /// Performs the handshake of the cluster secret, once for each connection. Does nothing without a secret.
    async fn greet(&mut self) -> io::Result<()> {
        if !self.secret.is_set() || self.responder.is_some() {
            return Ok(());
        }
        let handshake = Handshake::new();
        let mut request = Request::new(Content::Whole(Bytes::new()));
        *request.uri_mut() = paths::PROBING.parse().map_err(|_| invalid(paths::PROBING))?;
        request.headers_mut().extend(handshake.headers(&self.secret));
        let (head, body) = self.exchange(request).await?.into_parts();
        if head.status != StatusCode::OK {
            // The peer is most likely a machine that has not joined a cluster yet.
            return Err(denied(format!(
                "the peer returned {} to the cluster secret handshake; it may not have joined the cluster \
                 yet",
                head.status
            )));
        }
        // The connection is free once the body is read.
        Limited::new(body, LONGEST_HANDSHAKE).collect().await.map_err(io::Error::other)?;
        self.responder = Some(handshake.read(&self.secret, &head.headers));
        Ok(())
    }

    /// Sends a request as it is, and returns the head of the response.
    async fn exchange(&mut self, mut request: Request<Content>) -> io::Result<Response<Incoming>> {
        let host = self.address.authority();
        request.headers_mut().insert(HOST, HeaderValue::from_str(&host).map_err(|_| invalid(&host))?);
        self.ready().await?;
        self.sender.send_request(request).await.map_err(io::Error::other)
    }
}

/// The error for a peer that has not proved the cluster secret.
pub(crate) const UNTRUSTED_PEER: &str =
    "the peer has a different cluster secret, or none; give all members the same ETCD_CLUSTER_SECRET";

/// The error for a response without a valid signature.
pub(crate) const UNSIGNED_RESPONSE: &str = "the peer's response is not validly signed with the cluster \
    secret; if there is a proxy between the members, it must forward each connection unchanged, and must not \
    pool connections";

/// An error for a peer that responds, but that this member does not trust.
fn denied(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, what.to_owned())
}

/// Runs `main`, and meanwhile polls the `connection` that `main` uses.
pub(crate) async fn drive_with<C: Future, F: Future>(connection: C, main: F) -> F::Output {
    let mut connection = pin!(connection.fuse());
    let mut main = pin!(main);
    std::future::poll_fn(|context| {
        // The result is ignored, since `main` gets an error if the connection fails.
        let _: Poll<_> = connection.as_mut().poll(context);
        main.as_mut().poll(context)
    })
    .await
}
