//! The API as JSON over HTTP, below `/v3/`.
//!
//! Each path stands for a method. The JSON value of the request becomes the method's message, by reflection
//! over the descriptors of `proto/`. The message goes to `grpc` without a socket, and the response becomes
//! JSON: one value, or for a stream one line `{"result": …}` for each response.
//!
//! ```text
//! POST /v3/kv/range {"key": "Zm9v"}
//!   -> routes: /etcdserverpb.KV/Range, RangeRequest -> RangeResponse
//!   -> split, translate: the message, bytes from base64
//!   -> call: `grpc::Services` admits and records the call, and calls `service::range::range`
//!   -> translate: {"header": {"cluster_id": "…", …}, "kvs": [{"key": "Zm9v", …}], "count": "1"}
//! ```
//!
//! `prost-reflect` reads requests, and `protojson` writes responses. The modules `split` and `lenient` exist
//! because `prost-reflect` parses only one complete value at a time, and is stricter than etcd.
//!
//! Errors have the form `{"error", "code", "message"}`, with the HTTP status of the gRPC code. That is the
//! form of etcd 3.5. Versions 3.6 and 3.7 leave `error` out, and their clients ignore it.

mod admitted;
mod call;
mod duplex;
mod lenient;
mod long;
mod metered;
mod refusal;
mod requests;
mod results;
mod routes;
pub(crate) mod socket;
mod split;
mod translate;

use std::sync::Arc;

use api::MethodKind;
use grpc::{RequestMessages, Services};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Bytes;
use tonic::Status;
use tonic::body::Body;
use transport::OpenRequest;

use crate::json::admitted::Admitted;
use crate::json::call::{JsonResponses, Piece};
use crate::json::requests::Requests;
use crate::json::results::Results;
use crate::json::routes::ROUTES;
#[cfg(any(test, feature = "fuzzing"))]
use crate::json::routes::Route;

/// The prefix of the methods' paths.
pub(crate) const PREFIX: &str = api::access::Route::Gateway.path();

/// The path where a user gets a token.
pub(crate) const AUTHENTICATE: &str = "/v3/auth/authenticate";

/// A header that etcd's gateway adds to successful responses.
const GRPC_CONTENT_TYPE: (http::HeaderName, HeaderValue) = (
    http::HeaderName::from_static("grpc-metadata-content-type"),
    HeaderValue::from_static("application/grpc"),
);

/// The memory that is reserved for an open stream. It includes the memory of the connection, since a JSON
/// stream usually has a connection to itself, and the JSON text that the client has not read yet.
const STREAM_BYTES: usize = 48 << 10;

/// The prefix of the paths in etcd's beta versions, which is still accepted.
const BETA_PREFIX: &str = "/v3beta/";

/// Replaces the prefix [`BETA_PREFIX`] in the path of a request by [`PREFIX`].
pub(crate) fn rename<B>(request: &mut Request<B>) {
    let Some(rest) =
        request.uri().path_and_query().and_then(|target| target.as_str().strip_prefix(BETA_PREFIX))
    else {
        return;
    };
    if let Ok(target) = format!("{PREFIX}{rest}").parse() {
        *request.uri_mut() = target;
    }
}

/// The header that becomes the metadata `token` of a call.
const METADATA_TOKEN: &str = "grpc-metadata-token";

/// Whether a request has a token.
pub(crate) fn has_token(headers: &HeaderMap) -> bool {
    headers.contains_key(AUTHORIZATION)
        || headers.contains_key(METADATA_TOKEN)
        || socket::is_requested(headers) && socket::token(headers).is_some()
}

/// Marks a request whose client certificate identifies the user. Without this marker, the gateway ignores
/// certificates.
#[derive(Clone, Copy)]
pub(crate) struct CertificateIsUser;

/// The JSON gateway of a member.
pub(crate) struct Json {
    /// The longest JSON value that is read, in bytes.
    limit: usize,
    budget: admission::Budget,
}

impl Json {
    /// A gateway to services that accept messages of up to `limit` bytes.
    pub(crate) fn new(limit: usize, budget: admission::Budget) -> Self {
        // The limit is doubled, because base64 makes a message a third longer, and names and numbers are
        // longer as text. Clients that add much white space may still exceed it.
        Self { limit: limit.saturating_mul(2), budget }
    }

    /// Serves one request to a path below [`PREFIX`]. Moves the body out of `body` if there is a method at
    /// that path.
    pub(crate) async fn respond<B>(
        &self,
        services: &Services,
        request: &Request<()>,
        body: &mut Option<B>,
    ) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: std::error::Error + Send + Sync + 'static,
    {
        let path = request.uri().path();
        // `refusal::whole` builds an error response with a complete body. `refusal::of_stream` builds the
        // chunked form that etcd uses for streams.
        let Some(route) = path.strip_prefix(PREFIX).and_then(|path| ROUTES.find(path)) else {
            return refusal::whole(&Status::not_found("Not Found"));
        };
        if request.method() != Method::POST {
            return refusal::whole(&Status::unimplemented("Method Not Allowed"));
        }
        let Some(body) = body.take() else {
            return refusal::whole(&Status::internal("the request body was already consumed"));
        };
        // A call that waits for other clients, such as `Lock`, is canceled as soon as its connection closes,
        // because a client that has disconnected must not get a lock.
        if let Some(open) = request.extensions().get::<Arc<OpenRequest>>().filter(|_| route.method.blocks()) {
            open.cancel_on_close();
        }
        let responses = if route.method.kind() == MethodKind::BidiStream {
            let buffer = admission::StreamBuffer::new(&self.budget, request.extensions().get());
            // A bidirectional stream that is not a watch renews leases. Renewals get priority in the budget,
            // so that the watchers of the same connection cannot crowd them out.
            let buffer = if route.method == api::Method::Watch { buffer } else { buffer.with_priority() };
            let buffer = match buffer.with_overhead(STREAM_BYTES) {
                Ok(buffer) => buffer,
                Err(error) => return refusal::of_stream(&admitted::refusal(error)),
            };
            let requests = Requests::new(body, route.input.clone(), self.limit).within(buffer);
            call::begin(
                (services, &self.budget),
                route,
                request,
                RequestMessages::Stream(Box::pin(requests)),
                None,
            )
            .await
        } else {
            let client = admitted::client(request);
            // `Admitted` reads a long body only once the budget has reserved memory for it.
            let (body, reservation) = Admitted::new(body, client.clone(), &self.budget, self.limit);
            let message = async {
                // The method takes one request, so any JSON values after the first are ignored.
                let value = Requests::new(body, route.input.clone(), self.limit).first().await?;
                admitted::parse((&self.budget, &client), &reservation, &route.input, value).await
            };
            match message.await {
                Ok(message) => {
                    // Only a long request reserves memory in the budget's pool for requests, which all
                    // connections share. `is_shared` is true for such a reservation. That reservation is
                    // passed on with the call, so that it lasts until the request is executed.
                    let has_pool_reservation = reservation.lock().is_shared();
                    let memory = has_pool_reservation
                        .then(|| grpc::RequestMemory(std::sync::Arc::clone(&reservation)));
                    call::begin(
                        (services, &self.budget),
                        route,
                        request,
                        RequestMessages::One(message),
                        memory,
                    )
                    .await
                }
                Err(status) => return refusal::whole(&status),
            }
        };
        if route.method.kind() == MethodKind::Unary { one(responses).await } else { stream(responses).await }
    }
}

/// Parses a JSON response of the gateway to `method` back into its message.
pub(crate) fn parse_response<M: prost::Message + Default>(method: api::Method, text: &[u8]) -> Option<M> {
    let route = ROUTES.find(method.json_paths().first()?)?;
    // `kind` is first the descriptor of the service, and then that of the method's response message.
    let kind = route.input.parent_pool().get_service_by_name(method.service())?;
    let kind = kind.methods().find(|one| one.name() == method.name())?.output();
    M::decode(translate::to_protobuf(&kind, text).ok()?).ok()
}

/// The HTTP response of a unary method.
async fn one(mut responses: JsonResponses) -> Response<Body> {
    // A response of one piece is sent as it is, and a longer one as a streaming body. The last argument of
    // `Results::new` is `is_stream`.
    match responses.next().await {
        Some(Ok(Piece { text, is_last: true, .. })) => success(Body::new(Full::new(Bytes::from(text)))),
        Some(Ok(first)) => success(Body::new(Results::new(Some(first), responses, false))),
        Some(Err(status)) => refusal::whole(&status),
        None => refusal::whole(&Status::internal("the RPC finished without a response")),
    }
}

/// The HTTP response of a method that returns a stream. The headers wait for the first message, because an
/// error in its place decides the HTTP status.
async fn stream(mut responses: JsonResponses) -> Response<Body> {
    match responses.next().await {
        Some(Err(status)) => refusal::of_stream(&status),
        Some(Ok(first)) => success(Body::new(Results::new(Some(first), responses, true))),
        // As in etcd, the response to an empty stream is chunked and has no content type.
        None => Response::new(Body::new(Results::new(None, responses, true))),
    }
}

fn success(body: Body) -> Response<Body> {
    let mut response = json(StatusCode::OK, body);
    response.headers_mut().extend([GRPC_CONTENT_TYPE]);
    response
}

fn json(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Parses the requests of a method, without calling it.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) struct Reading<'a> {
    route: &'a Route,
    limit: usize,
}

#[cfg(any(test, feature = "fuzzing"))]
impl<'a> Reading<'a> {
    /// A parser for the method with this number, modulo the number of methods, and for values of up to
    /// `limit` bytes.
    pub(crate) fn nth(number: usize, limit: usize) -> Self {
        Self { route: ROUTES.nth(number), limit }
    }

    /// The messages of a body.
    pub(crate) fn requests<B>(&self, body: B) -> Requests<B>
    where
        B: http_body::Body<Data = Bytes> + Unpin,
        B::Error: std::error::Error + Send + Sync + 'static,
    {
        Requests::new(body, self.route.input.clone(), self.limit)
    }

    /// Returns the JSON text that the gateway's writer produces for `message`, a request of this method in
    /// protobuf encoding.
    pub(crate) fn written(&self, message: &Bytes) -> Result<Vec<u8>, Status> {
        translate::to_json(protojson::Kind::named(self.route.input.full_name()), message)
    }
}
