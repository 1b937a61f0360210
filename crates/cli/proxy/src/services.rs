//! Routes calls.
//!
//! Messages are not decoded, and metadata are passed on, so that calls of later versions work. The methods whose messages the
//! proxy has to change are listed in [`Services::answer`] and [`Services::stream`].

use std::net::SocketAddr;
use std::sync::Arc;

use api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseTimeToLiveResponse, PutRequest, PutResponse, RangeRequest,
    RangeStreamResponse, TxnRequest, TxnResponse,
};
use api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use bytes::Bytes;
use client::Raw;
use futures_util::{StreamExt as _, TryStreamExt as _};
use http::uri::PathAndQuery;
use http_body_util::Full;
use ports::calls::{Call, Messages, RpcMetrics, deadline, refused, unknown};
use ports::{Client, GrpcRequest, Reply, RequestBody, RequestHandler};
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::metadata::MetadataMap;
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tower::service_fn;

use crate::cluster::Members;
use crate::kv::Ranges;
use crate::pages::Pages;
use crate::payloads::{CallLog, Payloads};
use crate::upstream::{Answers, Upstream};
use crate::watch::{self, Feeds};

/// The compression of requests, as for members.
const GZIP: CompressionEncoding = CompressionEncoding::Gzip;

/// Messages up to this size are read even if `--max-send-bytes` is less, so that the error has etcd's text (Go's figure).
const LEAST_LIMIT: usize = 4 << 20;

/// Metadata of the connection, which are not passed on.
const OF_THE_CONNECTION: [&str; 6] =
    ["grpc-timeout", "grpc-encoding", "grpc-accept-encoding", "user-agent", "host", "content-length"];

fn passed_on(mut metadata: MetadataMap) -> MetadataMap {
    for name in OF_THE_CONNECTION {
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
}

impl RequestHandler for Services {
    fn call(
        &self,
        client: &Client,
        request: GrpcRequest,
    ) -> impl Future<Output = Reply> + Send + 'static + use<> {
        let (services, remote) = (self.clone(), client.remote);
        async move { services.serve(remote, request).await.into() }
    }

    async fn page(
        &self,
        _: &Client,
        request: &mut http::Request<()>,
        _: &mut Option<RequestBody>,
    ) -> http::Response<Body> {
        self.0.pages.answer(request, true).await.map(|text| Body::new(Full::new(text)))
    }
}

impl Services {
    async fn serve(
        &self,
        remote: Option<SocketAddr>,
        GrpcRequest { head, body, began, deadline, .. }: GrpcRequest,
    ) -> http::Response<Body> {
        let counters = head.derived(|| self.0.calls.of(head.parts.uri.path(), &head.parts.headers));
        let call = counters.start(began, deadline);
        let response = match call.is_expired() {
            true => deadline::exceeded().into_http(),
            false => self.dispatch(remote, http::Request::from_parts(head.parts.clone(), body), &call).await,
        };
        call.finish(refused(response))
    }

    async fn dispatch(
        &self,
        remote: Option<SocketAddr>,
        request: http::Request<RequestBody>,
        call: &Call<'_>,
    ) -> http::Response<Body> {
        let Some(path) = request.uri().path_and_query().cloned() else {
            return Status::unimplemented("malformed method name: \"\"").into_http();
        };
        if !call.is_known() {
            let (service, method) = path.path().trim_start_matches('/').rsplit_once('/').unwrap_or_default();
            return unknown(service, method).into_http();
        }
        if path.path().starts_with("/cairnpb.") && !self.0.upstream.namespace.is_none() {
            let why =
                "a proxy with a namespace does not forward requests that cover all keys; connect to a member";
            return Status::unimplemented(why).into_http();
        }
        let log = self.0.payloads.clone().map(|payloads| payloads.of_call(path.path(), remote));
        let limit = self.0.upstream.max_send.saturating_add(512 << 10).max(LEAST_LIMIT);
        let mut grpc = Grpc::new(Raw).max_decoding_message_size(limit).accept_compressed(GZIP);
        let services = self.clone();
        if call.is_unary() {
            let answer = service_fn(move |request: Request<Bytes>| {
                let (services, path, log) = (services.clone(), path.clone(), log.clone());
                async move {
                    let (metadata, _, question) = request.into_parts();
                    if let Some(log) = &log {
                        log.request(&question);
                    }
                    let answer = services.answer(&path, &passed_on(metadata), question).await;
                    if let Some(log) = &log {
                        log.response(&answer);
                    }
                    answer.map(Response::new)
                }
            });
            return grpc.unary(answer, request).await;
        }
        let answer = service_fn(move |request: Request<Streaming<Bytes>>| {
            let (services, path, log) = (services.clone(), path.clone(), log.clone());
            async move {
                let (metadata, _, questions) = request.into_parts();
                let answers = services.stream(path, passed_on(metadata), questions, log.clone()).await?;
                let answers = match log {
                    Some(log) => answers.inspect(move |answer| log.response(answer)).boxed(),
                    None => answers,
                };
                Ok(Response::new(answers))
            }
        });
        grpc.streaming(answer, request).await
    }

    /// Answers a unary call.
    async fn answer(
        &self,
        path: &PathAndQuery,
        metadata: &MetadataMap,
        question: Bytes,
    ) -> Result<Bytes, Status> {
        let Inner { upstream, ranges, members, .. } = &*self.0;
        macro_rules! ask {
            ($question:ty => $answer:ty) => {
                upstream.ask::<$question, $answer>(path, metadata, question).await
            };
        }
        match path.path() {
            "/etcdserverpb.KV/Range" => ranges.range(path, metadata, question).await,
            "/etcdserverpb.KV/Put" => ask!(PutRequest => PutResponse),
            "/etcdserverpb.KV/DeleteRange" => ask!(DeleteRangeRequest => DeleteRangeResponse),
            "/etcdserverpb.KV/Txn" => ask!(TxnRequest => TxnResponse),
            "/etcdserverpb.Lease/LeaseTimeToLive" => {
                let answer = upstream.pass(path, metadata, question).await?;
                upstream.namespace.answer::<LeaseTimeToLiveResponse>(answer)
            }
            "/etcdserverpb.Cluster/MemberList" => members.list(path, metadata, question).await,
            "/v3lockpb.Lock/Lock" => ask!(LockRequest => LockResponse),
            "/v3lockpb.Lock/Unlock" => ask!(UnlockRequest => UnlockResponse),
            "/v3electionpb.Election/Campaign" => ask!(CampaignRequest => CampaignResponse),
            "/v3electionpb.Election/Proclaim" => ask!(ProclaimRequest => ProclaimResponse),
            "/v3electionpb.Election/Leader" => ask!(LeaderRequest => LeaderResponse),
            "/v3electionpb.Election/Resign" => ask!(ResignRequest => ResignResponse),
            other => {
                let answer = upstream.pass(path, metadata, question).await;
                // Cached answers may be compacted, or no longer permitted.
                if other == "/etcdserverpb.KV/Compact" || other.starts_with("/etcdserverpb.Auth/Auth") {
                    ranges.clear_cache();
                }
                answer
            }
        }
    }

    /// Answers a call with a stream of requests or answers.
    async fn stream(
        &self,
        path: PathAndQuery,
        metadata: MetadataMap,
        mut questions: Streaming<Bytes>,
        log: Option<CallLog>,
    ) -> Result<Answers, Status> {
        let Inner { upstream, feeds, calls, .. } = &*self.0;
        if let method @ ("/etcdserverpb.Watch/Watch" | "/etcdserverpb.Lease/LeaseKeepAlive") = path.path() {
            let Messages { received, sent, .. } = calls.messages(method);
            let questions = questions.inspect_ok(move |question| {
                received.inc();
                if let Some(log) = &log {
                    log.request(question);
                }
            });
            let answers = if method == "/etcdserverpb.Watch/Watch" {
                watch::answers(Arc::clone(feeds), &metadata, questions.boxed())
            } else {
                upstream.converse(path, metadata, questions.boxed())
            };
            return Ok(answers.inspect_ok(move |_| sent.inc()).boxed());
        }
        let question = questions.message().await?;
        let question = question.ok_or_else(|| Status::internal("Missing request message."))?;
        if let Some(log) = &log {
            log.request(&question);
        }
        match path.path() {
            "/etcdserverpb.KV/RangeStream" => {
                upstream.stream_keys::<RangeRequest, RangeStreamResponse>(path, metadata, question)
            }
            "/v3electionpb.Election/Observe" => {
                upstream.stream_keys::<LeaderRequest, LeaderResponse>(path, metadata, question)
            }
            _ => Ok(upstream.stream(path, metadata, question)),
        }
    }
}
