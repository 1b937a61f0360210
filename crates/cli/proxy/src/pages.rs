//! The proxy's HTTP paths: its own metrics and health, and those of the cluster.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
use bytes::Bytes;
use client::{Settings, web};
use futures_util::{StreamExt as _, stream};
use go_compat::page::{TEXT, error, not_allowed, not_found, reply, to_clean_path};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use prost::Message as _;
use tokio::time::timeout;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status, body::Body};
use transport::{GrpcRequest, Http2, Reply, RequestBody, RequestHandler, profile};

use crate::kv::Ranges;
use crate::metrics::Metrics;
use crate::watch::{self, Feeds};

/// The timeout of a health check's read (etcd's figure).
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for creating a health check's watch (etcd's figure).
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for reading a member's metrics.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);

/// The key for health checks (etcd's).
const KEY: Bytes = Bytes::from_static(b"a");

/// The state that the proxy's HTTP paths need.
#[derive(Clone)]
pub(crate) struct Pages {
    /// Serves the reads of the health checks.
    pub(crate) ranges: Ranges,
    /// The shared watches on the cluster, for the health check that creates a watch.
    pub(crate) feeds: Arc<Feeds>,
    pub(crate) metrics: Metrics,
    /// The client settings and the TLS client with which members' metrics are read over HTTP/1.
    pub(crate) web: Arc<(Settings, tls::Client)>,
    /// `--enable-pprof`.
    pub(crate) has_profiles: bool,
}

impl Pages {
    /// Serves a request by its path. Profiles are served only on the client port.
    pub(crate) async fn serve(&self, request: &Request<()>, is_client_port: bool) -> Response<Bytes> {
        // As Go's HTTP server does, a path with `..` or double slashes is redirected to its normal form.
        if let Some(elsewhere) = to_clean_path(request) {
            return elsewhere;
        }
        let path = request.uri().path();
        let profile_path =
            path.strip_prefix(profile::PREFIX).filter(|rest| rest.is_empty() || rest.starts_with('/'));
        match path {
            "/metrics" => self.cluster_metrics().await,
            "/proxy/metrics" => reply(StatusCode::OK, METRICS_CONTENT_TYPE, self.metrics.text()),
            "/health" | "/proxy/health" if request.method() != Method::GET => not_allowed(&Method::GET),
            "/health" => health(path, self.read().await),
            "/proxy/health" => health(path, self.read_and_watch().await),
            _ => match profile_path.filter(|_| is_client_port && self.has_profiles) {
                Some(_) if request.method() != Method::GET => not_allowed(&Method::GET),
                Some(rest) => {
                    let query = request.uri().query().unwrap_or_default();
                    let seconds = query.split('&').find_map(|pair| pair.strip_prefix("seconds="));
                    profile::serve(rest, seconds, None).await
                }
                None => not_found(),
            },
        }
    }

    /// The metrics of the first member that responds.
    async fn cluster_metrics(&self) -> Response<Bytes> {
        let (settings, tls) = &*self.web;
        for endpoint in self.ranges.upstream.client.endpoints() {
            match web::get(settings, tls, &endpoint, "/metrics", SCRAPE_TIMEOUT).await {
                Ok(text) => return reply(StatusCode::OK, METRICS_CONTENT_TYPE, text),
                Err(error) => tracing::warn!(endpoint, %error, "cannot read a member's metrics"),
            }
        }
        error(StatusCode::INTERNAL_SERVER_ERROR, "Internal server error")
    }

    /// Checks that the cluster serves a read.
    ///
    /// # Errors
    /// The read fails or times out.
    pub(crate) async fn read(&self) -> Result<(), String> {
        let request = RangeRequest { key: KEY, keys_only: true, ..RangeRequest::default() };
        let metadata = MetadataMap::new();
        let reading = self.ranges.range(&metadata, request.encode_to_vec().into());
        match timeout(READ_TIMEOUT, reading).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(status)) if is_refusal(&status) => Ok(()),
            Ok(Err(status)) => Err(format!("GET ERROR:{}", status.message())),
            Err(_) => Err("GET ERROR:context deadline exceeded".to_owned()),
        }
    }

    /// Checks that this proxy serves reads and watches.
    async fn read_and_watch(&self) -> Result<(), String> {
        self.read().await?;
        let create = WatchCreateRequest { key: KEY, ..WatchCreateRequest::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = stream::iter([Ok(Bytes::from(request.encode_to_vec()))]).boxed();
        let mut responses = watch::responses(Arc::clone(&self.feeds), &MetadataMap::new(), requests);
        match timeout(WATCH_TIMEOUT, responses.next()).await {
            Ok(Some(Ok(_))) => Ok(()),
            Ok(Some(Err(status))) => Err(format!("WATCH ERROR:{}", status.message())),
            Ok(None) | Err(_) => Err("WATCH TIMEOUT".to_owned()),
        }
    }
}

const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4";

/// Whether an error only means that the request lacks a user or a permission. Such a refusal shows that the
/// cluster works.
fn is_refusal(status: &Status) -> bool {
    status.code() == Code::PermissionDenied || status.message() == api::Error::UserEmpty.message()
}

/// The result of a health check, in etcd's form.
fn health(path: &str, result: Result<(), String>) -> Response<Bytes> {
    let (health, reason) = match &result {
        Ok(()) => ("true", ""),
        Err(reason) => ("false", reason.as_str()),
    };
    let text = serde_json::json!({ "health": health, "reason": reason }).to_string();
    if result.is_ok() {
        return reply(StatusCode::OK, TEXT, text);
    }
    tracing::warn!(output = text, "{path} error");
    error(StatusCode::SERVICE_UNAVAILABLE, &text)
}

/// The port of `--metrics-addr`, which has no gRPC.
#[derive(Clone)]
pub(crate) struct MetricsPort(pub(crate) Pages);

impl MetricsPort {
    /// Fixed HTTP/2 settings. The gRPC flags do not apply, since this port serves no calls.
    pub(crate) const HTTP2: Http2 = Http2 {
        max_concurrent_streams: 100,
        keepalive_min_time: Duration::ZERO,
        keepalive_interval: Duration::ZERO,
        keepalive_timeout: Duration::from_secs(20),
    };
}

impl RequestHandler for MetricsPort {
    fn call(
        &self,
        _: &transport::Client,
        _: GrpcRequest,
    ) -> impl Future<Output = Reply> + Send + 'static + use<> {
        std::future::ready(
            Status::unimplemented(
                "this is the proxy's --metrics-addr, which does not serve gRPC; connect to its --listen-addr",
            )
            .into_http()
            .into(),
        )
    }

    async fn page(
        &self,
        _: &transport::Client,
        request: &mut http::Request<()>,
        _: &mut Option<RequestBody>,
    ) -> http::Response<Body> {
        self.0.serve(request, false).await.map(|text| Body::new(Full::new(text)))
    }
}
