//! Routes the calls that `grpc-proxy` receives.
//!
//! Most messages are forwarded without being decoded, with their metadata, so that fields of later versions
//! work. The methods whose messages the proxy has to change are listed in [`Services::serve_unary`] and
//! [`Services::stream`].

use std::net::SocketAddr;
use std::sync::Arc;

use api::etcdserverpb::{
    DeleteRangeRequest, LeaseTimeToLiveResponse, PutRequest, RangeRequest, RangeStreamResponse, TxnRequest,
};
use api::v3electionpb::{CampaignRequest, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest};
use api::v3lockpb::{LockRequest, UnlockRequest};
use api::{Method, MethodKind};
use bytes::Bytes;
use client::Raw;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http_body_util::Full;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::metadata::MetadataMap;
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tower::service_fn;
use transport::calls::{Messages, RpcMetrics, deadline, refused, unknown};
use transport::{Client, GrpcRequest, Reply, RequestBody, RequestHandler};

use crate::cluster::Members;
use crate::inflate::inflate_messages;
use crate::kv::Ranges;
use crate::pages::Pages;
use crate::payloads::{CallLog, Payloads};
use crate::upstream::{MessageStream, Upstream};
use crate::watch::{self, Feeds};

/// The only accepted compression. A compressed request gets a compressed response.
const GZIP: CompressionEncoding = CompressionEncoding::Gzip;

/// The lower bound of the size limit for received messages, which is gRPC's default in Go. A message above
/// `--max-send-bytes` but within this size is read, and rejected only when it is forwarded, so that the error
/// has etcd's text.
const MIN_RECEIVE_LIMIT: usize = 4 << 20;

/// The headers that concern only the hop from the client to the proxy. They are not forwarded to the cluster.
const CONNECTION_METADATA: [&str; 6] =
    ["grpc-timeout", "grpc-encoding", "grpc-accept-encoding", "user-agent", "host", "content-length"];

fn forwardable(mut metadata: MetadataMap) -> MetadataMap {
    for name in CONNECTION_METADATA {
        metadata.remove(name);
    }
    metadata
}

/// All services of the proxy. Cloning is cheap; every connection has a clone.
#[derive(Clone)]
pub(crate) struct Services(pub(crate) Arc<Inner>);

pub(crate) struct Inner {
    pub(crate) upstream: Upstream,
    pub(crate) ranges: Ranges,
    pub(crate) feeds: Arc<Feeds>,
    pub(crate) members: Members,
    pub(crate) calls: RpcMetrics,
    pub(crate) pages: Pages,
    /// With `--experimental-enable-grpc-logging`.
    pub(crate) payloads: Option<Arc<Payloads>>,
    /// Becomes true when the proxy stops.
    pub(crate) stopped: tokio::sync::watch::Receiver<bool>,
}

impl RequestHandler for Services {
    fn call(
        &self,
        client: &Client,
        request: GrpcRequest,
    ) -> impl Future<Output = Reply> + Send + 'static + use<> {
        let services = self.clone();
        let remote = client.remote;
        async move { services.serve(remote, request).await.into() }
    }

    async fn page(
        &self,
        _: &Client,
        request: &mut http::Request<()>,
        _: &mut Option<RequestBody>,
    ) -> http::Response<Body> {
        self.0.pages.serve(request, true).await.map(|text| Body::new(Full::new(text)))
    }
}

impl Services {
    async fn serve(
        &self,
        remote: Option<SocketAddr>,
        GrpcRequest { head, body, began, deadline, .. }: GrpcRequest,
    ) -> http::Response<Body> {
        // `head` is the request's path and headers, and requests with the same ones share it. `derived`
        // caches the method's counters in it, so that they are looked up only once.
        let counters = head.derived(|| self.0.calls.of(head.parts.uri.path(), &head.parts.headers));
        let call = counters.start(began, deadline);
        let response = match call.is_expired() {
            true => deadline::exceeded().into_http(),
            false => self.dispatch(remote, http::Request::from_parts(head.parts.clone(), body)).await,
        };
        // `refused` rewrites tonic's error for an oversized message in the words of Go's gRPC server, and
        // `finish` counts the call in the metrics.
        call.finish(refused(response))
    }

    async fn dispatch(
        &self,
        remote: Option<SocketAddr>,
        request: http::Request<RequestBody>,
    ) -> http::Response<Body> {
        let Some(path) = request.uri().path_and_query() else {
            return Status::unimplemented("malformed method name: \"\"").into_http();
        };
        let Some(method) = Method::from_path(path.path()) else {
            let (service, method) = path.path().trim_start_matches('/').rsplit_once('/').unwrap_or_default();
            return unknown(service, method).into_http();
        };
        // The services in `cairnpb` are Cairn's extensions of the API, whose keys the proxy does not
        // translate.
        if method.service().starts_with("cairnpb.") && !self.0.upstream.namespace.is_none() {
            let why = "a proxy with --namespace does not forward this request, which covers keys outside the \
                 namespace; connect directly to a member";
            return Status::unimplemented(why).into_http();
        }
        let log = self.0.payloads.clone().map(|payloads| payloads.of_call(method, remote));
        // As in etcd, 512 KiB are allowed for gRPC's overhead.
        let limit = self.0.upstream.max_send.saturating_add(512 << 10).max(MIN_RECEIVE_LIMIT);
        let mut grpc = Grpc::new(Raw).max_decoding_message_size(limit).accept_compressed(GZIP);
        let request = if request.headers().get("grpc-encoding").is_some_and(|name| name == "gzip") {
            grpc = grpc.send_compressed(GZIP);
            request.map(|body| inflate_messages(body, limit))
        } else {
            request.map(Body::new)
        };
        let services = self.clone();
        if method.kind() == MethodKind::Unary {
            let service = service_fn(move |request: Request<Bytes>| {
                let services = services.clone();
                let log = log.clone();
                async move {
                    let (metadata, _, request) = request.into_parts();
                    if let Some(log) = &log {
                        log.request(&request);
                    }
                    let response = services.serve_unary(method, &forwardable(metadata), request).await;
                    if let Some(log) = &log {
                        log.response(&response);
                    }
                    response.map(Response::new)
                }
            });
            return grpc.unary(service, request).await;
        }
        let service = service_fn(move |request: Request<Streaming<Bytes>>| {
            let services = services.clone();
            let log = log.clone();
            async move {
                let (metadata, _, requests) = request.into_parts();
                let responses = services.stream(method, forwardable(metadata), requests, log.clone()).await?;
                let responses = match log {
                    Some(log) => responses.inspect(move |response| log.response(response)).boxed(),
                    None => responses,
                };
                Ok(Response::new(responses))
            }
        });
        grpc.streaming(service, request).await
    }

    /// Serves a unary call.
    async fn serve_unary(
        &self,
        method: Method,
        metadata: &MetadataMap,
        request: Bytes,
    ) -> Result<Bytes, Status> {
        let Inner { upstream, ranges, members, .. } = &*self.0;
        match method {
            Method::Range => ranges.range(metadata, request).await,
            Method::Put => upstream.forward_with_keys::<PutRequest>(metadata, request).await,
            Method::DeleteRange => upstream.forward_with_keys::<DeleteRangeRequest>(metadata, request).await,
            Method::Txn => upstream.forward_with_keys::<TxnRequest>(metadata, request).await,
            Method::LeaseTimeToLive => {
                let response = upstream.pass(method, metadata, request).await?;
                upstream.namespace.response::<LeaseTimeToLiveResponse>(response)
            }
            Method::MemberList => members.list(metadata, request).await,
            Method::Lock => {
                self.until_stop(upstream.forward_with_keys::<LockRequest>(metadata, request)).await
            }
            Method::Unlock => upstream.forward_with_keys::<UnlockRequest>(metadata, request).await,
            Method::Campaign => {
                self.until_stop(upstream.forward_with_keys::<CampaignRequest>(metadata, request)).await
            }
            Method::Proclaim => upstream.forward_with_keys::<ProclaimRequest>(metadata, request).await,
            Method::Leader => upstream.forward_with_keys::<LeaderRequest>(metadata, request).await,
            Method::Resign => upstream.forward_with_keys::<ResignRequest>(metadata, request).await,
            Method::Compact
            | Method::AuthEnable
            | Method::AuthDisable
            | Method::AuthStatus
            | Method::Authenticate => {
                let response = upstream.pass(method, metadata, request).await;
                // After `Compact`, cached responses may be of compacted revisions. A call of one of the four
                // authentication methods suggests that authentication has been enabled, and clients without
                // credentials must then get no cached response.
                ranges.clear_cache();
                response
            }
            _ => upstream.pass(method, metadata, request).await,
        }
    }

    /// Serves a call with a stream of requests or responses.
    async fn stream(
        &self,
        method: Method,
        metadata: MetadataMap,
        mut requests: Streaming<Bytes>,
        log: Option<CallLog>,
    ) -> Result<MessageStream, Status> {
        let Inner { upstream, feeds, calls, .. } = &*self.0;
        if method.kind() == MethodKind::BidiStream {
            let Messages { received, sent, .. } = calls.messages(method);
            let requests = requests.inspect_ok(move |request| {
                received.inc();
                if let Some(log) = &log {
                    log.request(request);
                }
            });
            let responses = if method == Method::Watch {
                watch::responses(Arc::clone(feeds), &metadata, requests.boxed())
            } else {
                upstream.forward_bidirectional(method, metadata, requests.boxed())
            };
            return Ok(self.stream_until_stop(responses).inspect_ok(move |_| sent.inc()).boxed());
        }
        let request = requests.message().await?;
        let request = request.ok_or_else(|| Status::internal("Missing request message."))?;
        if let Some(log) = &log {
            log.request(&request);
        }
        match method {
            Method::RangeStream => {
                upstream.stream_keys::<RangeRequest, RangeStreamResponse>(method, metadata, request)
            }
            Method::Observe => {
                let responses =
                    upstream.stream_keys::<LeaderRequest, LeaderResponse>(method, metadata, request)?;
                Ok(self.stream_until_stop(responses))
            }
            _ => Ok(upstream.stream(method, metadata, request)),
        }
    }

    /// Waits until the proxy stops. Returns the error that ends the calls which could otherwise wait forever,
    /// such as watches and locks. Clients treat that error like a lost connection.
    fn stopped(&self) -> impl Future<Output = Status> + use<> {
        let mut stopped = self.0.stopped.clone();
        async move {
            // An error means that the sender was dropped, which is a stop too.
            let _ = stopped.wait_for(|stopped| *stopped).await;
            Status::unavailable("the proxy is stopping")
        }
    }

    async fn until_stop(
        &self,
        response: impl Future<Output = Result<Bytes, Status>>,
    ) -> Result<Bytes, Status> {
        tokio::select! {
            biased;
            response = response => response,
            error = self.stopped() => Err(error),
        }
    }

    fn stream_until_stop(&self, responses: MessageStream) -> MessageStream {
        let mut responses = responses.take_until(Box::pin(self.stopped()));
        stream::poll_fn(move |context| {
            responses.poll_next_unpin(context).map(|next| next.or_else(|| responses.take_result().map(Err)))
        })
        .boxed()
    }
}
