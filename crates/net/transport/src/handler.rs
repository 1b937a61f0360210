//! What a port needs from the server that responds to its requests.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use admission::Budget;
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use tonic::body::Body;

use crate::drain_body;
use crate::http2::{RequestBody, RequestHead};

/// Responds to the requests of a port.
pub trait RequestHandler: Clone + Send + Sync + 'static {
    /// Serves a gRPC call. The future is dropped when the client cancels the call, and at its deadline.
    fn call(
        &self,
        client: &Client,
        request: GrpcRequest,
    ) -> impl Future<Output = Reply> + Send + 'static + use<Self>;

    /// Serves an HTTP request that is not a gRPC call. The handler takes `body` out of its `Option` if it
    /// needs it.
    fn page(
        &self,
        client: &Client,
        request: &mut Request<()>,
        body: &mut Option<RequestBody>,
    ) -> impl Future<Output = Response<Body>> + Send;

    /// Is called after the handshake of a connection. The result becomes [`Client::context`].
    /// `certificate_expiry` is the last second of the validity of the client's certificate, since 1970.
    fn connected(
        &self,
        _client: &Client,
        _certificate_expiry: Option<i64>,
    ) -> Option<Arc<dyn Any + Send + Sync>> {
        None
    }

    /// The memory budget, if the server has one. A response that has not reserved its memory in advance
    /// counts against the budget while its client does not read it. The budget also decides when such a
    /// client has stalled for too long.
    fn budget(&self) -> Option<Budget> {
        None
    }

    /// Completes when gRPC clients may complete their handshakes.
    fn takes_clients(&self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Completes when gRPC clients must disconnect, as if the server had stopped. New gRPC clients then wait
    /// until [`RequestHandler::takes_clients`] completes again.
    fn dismisses_clients(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// The request of a gRPC call.
pub struct GrpcRequest {
    /// The path and the metadata. Calls of one connection that have equal heads share one `Arc`.
    pub head: Arc<RequestHead>,
    /// The request's messages, with gRPC's framing.
    pub body: RequestBody,
    /// When the request arrived.
    pub began: Instant,
    /// When the client stops waiting for the response.
    pub deadline: Option<Instant>,
    /// Whether the budget has no room for the responses that this client has not read. A unary call must be
    /// refused then.
    pub is_backlogged: bool,
}

/// The response to a gRPC call.
pub enum Reply {
    /// The only message of a successful call without metadata, with gRPC's framing.
    Message(Bytes),
    /// Any other response.
    Response(Box<Response<Body>>),
}

impl From<Response<Body>> for Reply {
    fn from(response: Response<Body>) -> Reply {
        Reply::Response(Box::new(response))
    }
}

/// The client of a connection.
#[derive(Clone, Debug)]
pub struct Client {
    /// The client's address; `None` on a Unix socket.
    pub remote: Option<SocketAddr>,
    /// Whether the connection has TLS.
    pub is_secure: bool,
    /// Whether the client has offered HTTP/2, but got HTTP/1.1 because the server was not ready for gRPC.
    pub is_downgraded: bool,
    /// The common name in the client's certificate, which may be empty. `None` without a certificate.
    pub common_name: Option<String>,
    /// The connection's account in the memory budget.
    pub connection: admission::Connection,
    /// What the handler keeps for as long as the connection is open.
    pub context: Option<Arc<dyn Any + Send + Sync>>,
}

/// The requests that a port serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocols {
    /// All, over HTTP/1.1 and HTTP/2.
    All,
    /// gRPC alone.
    Grpc,
    /// HTTP without gRPC. As in etcd, such a port serves HTTP/2 only over TLS.
    Http,
}

/// Serves a request that is not a gRPC call.
pub(crate) async fn page(
    handler: impl RequestHandler,
    client: Arc<Client>,
    protocols: Protocols,
    request: Request<RequestBody>,
) -> Response<Body> {
    // If the handler leaves the body unread, it is drained below. Closing a connection with unread bytes
    // would reset it.
    let (mut request, mut body) = drain_body::split(request);
    let response = match protocols {
        Protocols::Grpc => not_grpc(&request),
        Protocols::All | Protocols::Http => handler.page(&client, &mut request, &mut body).await,
    };
    drain_body::drain(&request, body).await;
    response
}

/// The response of a gRPC-only port to a request that is not a gRPC call.
fn not_grpc<B>(request: &Request<B>) -> Response<Body> {
    let kind = request.headers().get(http::header::CONTENT_TYPE).map(http::HeaderValue::as_bytes);
    let kind = String::from_utf8_lossy(kind.unwrap_or_default());
    let status = tonic::Status::invalid_argument(format!("invalid gRPC request content-type {kind:?}"));
    let mut response = status.into_http();
    *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
    response
}
