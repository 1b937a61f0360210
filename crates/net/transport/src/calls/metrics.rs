//! Counts gRPC calls in Prometheus metrics, and logs slow calls. The metrics have the names of the Go gRPC
//! middleware that etcd uses.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use api::{Method, MethodKind};
use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::RwLock;
use prometheus::{HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts, Registry};
use tonic::body::Body;
use tonic::{Code, Status};

use super::message::write_plain;
use super::method::{CODES, Messages, MethodCounters, code_in};
use super::observer::Observer;
use super::open_call::OpenCall;
use super::{Stats, deadline};

/// The buckets of the Go middleware's histogram of handling times, in seconds.
const BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Calls by method, and by method and code.
///
/// All counters exist from the start, those of failures too. If a counter were created only at its first
/// failure, Prometheus' `increase()` would miss that failure.
pub struct RpcMetrics {
    methods: HashMap<&'static str, Arc<MethodCounters>>,
    requests: VersionCounters,
}

/// The header with the client's version of the API.
const CLIENT_VERSION: HeaderName = HeaderName::from_static("client-api-version");

/// Calls by the client's version of the API.
struct VersionCounters {
    all: IntCounterVec,
    /// The counters for clients without a valid version: one for unary calls, and one for streams.
    unknown: [IntCounter; 2],
    /// The counters of each known version. Their number is bounded, since each version is a time series and
    /// clients may send any.
    versions: RwLock<BTreeMap<String, [IntCounter; 2]>>,
}

impl VersionCounters {
    /// The most versions that get counters of their own. Further versions count as unknown.
    const MAX_VERSIONS: usize = 64;

    fn new(all: IntCounterVec) -> Self {
        let unknown = Self::of(&all, "unknown");
        Self { all, unknown, versions: RwLock::default() }
    }

    /// The counters of one version: for unary calls, and for streams.
    fn of(all: &IntCounterVec, version: &str) -> [IntCounter; 2] {
        ["unary", "stream"].map(|kind| all.with_label_values(&[kind, version]))
    }

    fn counter(&self, is_unary: bool, headers: &HeaderMap) -> IntCounter {
        let kind = usize::from(!is_unary);
        let Some(version) = headers.get(CLIENT_VERSION).and_then(version_text) else {
            return self.unknown[kind].clone();
        };
        if let Some(counters) = self.versions.read().get(version) {
            return counters[kind].clone();
        }
        let mut versions = self.versions.write();
        if versions.len() >= Self::MAX_VERSIONS && !versions.contains_key(version) {
            return self.unknown[kind].clone();
        }
        versions.entry(version.to_owned()).or_insert_with(|| Self::of(&self.all, version))[kind].clone()
    }
}

/// Whether the client's version, if there is one, is text. etcd checks no more than that.
pub fn version_is_text(headers: &HeaderMap) -> bool {
    headers.get(CLIENT_VERSION).is_none_or(|version| std::str::from_utf8(version.as_bytes()).is_ok())
}

/// The text of a header that consists of digits and dots.
fn version_text(value: &HeaderValue) -> Option<&str> {
    let text = value.to_str().ok().filter(|text| (1..=16).contains(&text.len()))?;
    text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.').then_some(text)
}

/// The counters that a call increments. They depend only on its path and headers, so calls with equal heads
/// share them.
pub struct CallCounters {
    /// The method's counters, and the counter of the client's API version. `None` for an unknown method.
    method: Option<(Arc<MethodCounters>, IntCounter)>,
    /// The client's address, if it has one.
    pub remote: Option<SocketAddr>,
    /// A unary call that lasts longer than this is logged, in etcd's format.
    pub slow: Duration,
}

/// A call under way.
pub struct Call<'a> {
    counters: &'a CallCounters,
    /// None once the call is counted as handled, and for an unknown method.
    method: Option<&'a Arc<MethodCounters>>,
    began: Instant,
    deadline: Option<Instant>,
    /// Is notified when the call completes.
    pub observer: Option<Arc<dyn Observer>>,
}

impl RpcMetrics {
    /// Registers the counters in `registry`, and with `extensive` also the histogram of handling times.
    ///
    /// Panics if the registry already has them: each member has a registry and one set of services.
    pub fn new(registry: &Registry, extensive: bool) -> Self {
        let vector = |name: &str, help: &str, labels: &[&str]| {
            let vector = IntCounterVec::new(Opts::new(name, help), labels).expect("a valid metric name");
            registry.register(Box::new(vector.clone())).expect("a metric name used once");
            vector
        };
        const LABEL_NAMES: [&str; 3] = ["grpc_method", "grpc_service", "grpc_type"];
        let started = vector("grpc_server_started_total", "RPCs started.", &LABEL_NAMES);
        let received = vector("grpc_server_msg_received_total", "gRPC messages received.", &LABEL_NAMES);
        let sent = vector("grpc_server_msg_sent_total", "gRPC messages sent.", &LABEL_NAMES);
        let failures = vector(
            "etcd_network_server_stream_failures_total",
            "Client streams that failed.",
            &["Type", "API"],
        );
        let handled = vector(
            "grpc_server_handled_total",
            "RPCs completed.",
            &["grpc_code", "grpc_method", "grpc_service", "grpc_type"],
        );
        let handling = extensive.then(|| {
            let options = HistogramOpts::new("grpc_server_handling_seconds", "RPC latency.");
            let vector = HistogramVec::new(options.buckets(BUCKETS.to_vec()), &LABEL_NAMES)
                .expect("a valid metric name");
            registry.register(Box::new(vector.clone())).expect("a metric name used once");
            vector
        });
        let methods = Method::ALL
            .iter()
            .map(|rpc| {
                let service = rpc.service();
                let method = rpc.name();
                let kind = match rpc.kind() {
                    MethodKind::Unary => "unary",
                    MethodKind::ServerStream => "server_stream",
                    MethodKind::BidiStream => "bidi_stream",
                };
                let labels = [method, service, kind];
                let counters = MethodCounters {
                    labels,
                    started: started.with_label_values(&labels),
                    handled: CODES.map(|code| handled.with_label_values(&[code, method, service, kind])),
                    messages: Messages {
                        received: received.with_label_values(&labels),
                        sent: sent.with_label_values(&labels),
                        failures: failures.clone(),
                    },
                    handling: handling.as_ref().map(|vector| vector.with_label_values(&labels)),
                };
                (rpc.path(), Arc::new(counters))
            })
            .collect();
        let requests = VersionCounters::new(vector(
            "etcd_server_client_requests_total",
            "Client requests, by the API version that the client reports.",
            &["type", "client_api_version"],
        ));
        Self { methods, requests }
    }

    /// The counters for calls to the method at a path.
    pub fn of(&self, path: &str, headers: &HeaderMap) -> CallCounters {
        let method = self.methods.get(path);
        let method =
            method.map(|method| (Arc::clone(method), self.requests.counter(method.is_unary(), headers)));
        CallCounters { method, remote: None, slow: Duration::MAX }
    }

    /// The message counters of a method.
    pub fn messages(&self, method: Method) -> Messages {
        self.methods[method.path()].messages.clone()
    }
}

impl CallCounters {
    /// Counts a call that has arrived at `began`.
    pub fn start(&self, began: Instant, deadline: Option<Instant>) -> Call<'_> {
        let method = self.method.as_ref().map(|(method, requests)| {
            method.started.inc();
            requests.inc();
            method
        });
        Call { counters: self, method, began, deadline, observer: None }
    }
}

impl Call<'_> {
    /// Whether the call's deadline had already passed when it arrived. Such a call must not be started.
    pub fn is_expired(&self) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= self.began)
    }

    /// Counts a successful call with one response.
    pub fn succeed(mut self) {
        self.end(Code::Ok, None);
    }

    /// Counts a call with its response. A unary call, or a stream that has failed before it opened, is
    /// counted now, with the code in its headers. An open stream is counted when its body ends.
    pub fn finish(mut self, mut response: http::Response<Body>) -> http::Response<Body> {
        // Removes the needless percent-encoding that tonic applies to the status message.
        write_plain(response.headers_mut());
        // A status in the headers means that the call has failed, and that no body follows.
        let is_open = !response.headers().contains_key(Status::GRPC_STATUS);
        let Some(method) = self.method.take_if(|method| is_open && !method.is_unary()) else {
            self.end(code_in(response.headers()), Some(response.headers()));
            return response;
        };
        // A server stream has exactly one request, which is counted here. A bidirectional stream counts each
        // of its requests as it arrives.
        method.messages.received.inc_by(method.is_server_stream().into());
        let method = Arc::clone(method);
        let began = self.began;
        let observer = self.observer.take();
        // `OpenCall` counts the call as handled when the body ends, and `deadline::bind` interrupts the body
        // at the deadline.
        let response = response.map(|body| Body::new(OpenCall::new(body, method, began, observer)));
        match self.deadline {
            Some(deadline) => deadline::bind(response, deadline),
            None => response,
        }
    }

    /// Counts the call as handled with `code`, notifies the observer, and logs a slow unary call. Does
    /// nothing if the call was counted already.
    fn end(&mut self, code: Code, headers: Option<&HeaderMap>) {
        let Some(method) = self.method.take() else { return };
        let took = self.began.elapsed();
        let is_unary = method.is_unary();
        if is_unary || method.is_server_stream() {
            method.messages.received.inc();
        }
        if is_unary {
            // The Go middleware counts one sent message even if the call has failed.
            method.messages.sent.inc();
        }
        method.handled(code, took);
        self.observer.iter().for_each(|observer| observer.ended(code, headers, took));
        let CallCounters { slow, remote, .. } = *self.counters;
        if is_unary && (took > slow || tracing::enabled!(tracing::Level::DEBUG)) {
            let [name, service, _] = method.labels;
            // `Stats` has the sizes of the request and the response, for the log line.
            let unknown = Stats::UNKNOWN;
            let stats = self.observer.as_ref().and_then(|observer| observer.stats()).unwrap_or(&unknown);
            log_call(&format!("/{service}/{name}"), took, slow, remote, stats);
        }
    }
}

/// Logs a call. If debug logging is on, every call is logged at that level. Otherwise only a slow call is
/// logged, as a warning.
fn log_call(name: &str, took: Duration, slow: Duration, remote: Option<SocketAddr>, stats: &Stats) {
    let start = SystemTime::now() - took;
    let remote = remote.map_or_else(|| "No remote client info.".to_owned(), |remote| remote.to_string());
    let Stats { request_count, request_size, response_count, response_size, content } = stats;
    macro_rules! line {
        ($level:ident) => {
            tracing::$level!(
                "start time" = ?start,
                "time spent" = ?took,
                remote,
                "response type" = name,
                "request count" = request_count,
                "request size" = request_size,
                "response count" = response_count,
                "response size" = response_size,
                "request content" = content,
                "request stats"
            )
        };
    }
    if tracing::enabled!(tracing::Level::DEBUG) {
        line!(debug)
    } else if took > slow {
        line!(warn)
    }
}

impl Drop for Call<'_> {
    /// An unfinished call has missed its deadline, or was canceled by its client.
    fn drop(&mut self) {
        if self.method.is_some() && self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            self.end(Code::DeadlineExceeded, Some(deadline::exceeded_response().headers()));
        }
        // `end` clears `method`, so this is a call that was dropped before any deadline.
        if let Some(method) = self.method {
            let took = self.began.elapsed();
            method.handled(Code::Cancelled, took);
            if let Some(observer) = self.observer.take() {
                observer.ended(Code::Cancelled, None, took);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::{FutureExt as _, StreamExt as _};
    use http_body::Frame;
    use http_body_util::{BodyExt as _, StreamBody};
    use prometheus::Histogram;

    use super::*;

    #[test]
    fn a_disconnected_client_is_no_failure_of_its_stream() {
        let metrics = RpcMetrics::new(&Registry::new(), false);
        let messages = metrics.messages(Method::Watch);
        let gone = std::io::Error::from(std::io::ErrorKind::BrokenPipe);
        let mut lost = Status::unknown("");
        lost.set_source(std::sync::Arc::new(gone));
        for error in [Status::cancelled(""), Status::deadline_exceeded(""), lost] {
            messages.failed_to_receive("watch", &error);
        }
        let failures = || messages.failures.with_label_values(&["receive", "watch"]).get();
        assert_eq!(failures(), 0);
        messages.failed_to_receive("watch", &Status::internal("failed to decode Protobuf message"));
        assert_eq!(failures(), 1);
    }

    #[test]
    fn every_call_that_starts_is_handled_once() {
        let metrics = RpcMetrics::new(&Registry::new(), false);
        let handled = |code: Code| metrics.methods["/etcdserverpb.KV/Put"].handled[code as usize].get();
        let headers = HeaderMap::new();
        let counters = metrics.of("/etcdserverpb.KV/Put", &headers);
        let now = Instant::now();
        let put = || counters.start(now, None);
        drop(counters.start(now, Some(now)));
        assert_eq!((handled(Code::DeadlineExceeded), handled(Code::Cancelled)), (1, 0));
        drop(put());
        put().finish(http::Response::new(Body::empty()));
        put().finish(tonic::Status::out_of_range("").into_http());
        drop(metrics.of("/etcdserverpb.KV/Guess", &headers).start(now, None));
        assert_eq!((handled(Code::Cancelled), handled(Code::Ok), handled(Code::OutOfRange)), (1, 1, 1));
        assert_eq!(metrics.methods["/etcdserverpb.KV/Put"].started.get(), 4);
    }

    #[test]
    fn a_stream_is_counted_at_its_end_with_its_final_code() {
        let metrics = RpcMetrics::new(&Registry::new(), true);
        let headers = HeaderMap::new();
        let method = &metrics.methods["/etcdserverpb.Watch/Watch"];
        let handled = |code: Code| method.handled[code as usize].get();
        let open = |frames: Vec<Result<Frame<Bytes>, Status>>, then_wait: bool| {
            let wait = futures_util::stream::pending().take(usize::from(then_wait));
            let body = Body::new(StreamBody::new(futures_util::stream::iter(frames).chain(wait)));
            let counters = metrics.of("/etcdserverpb.Watch/Watch", &headers);
            counters.start(Instant::now(), None).finish(http::Response::new(body)).into_body()
        };
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", "14".parse().expect("a header"));
        let last = Frame::trailers(trailers);

        let mut waiting = open(vec![Ok(Frame::data(Bytes::from_static(b"event")))], true);
        assert!(waiting.frame().now_or_never().is_some());
        assert!(waiting.frame().now_or_never().is_none(), "the stream stays open");
        assert!(method.handled.iter().all(|counter| counter.get() == 0));
        drop(waiting);
        assert_eq!(handled(Code::Cancelled), 1);

        let mut ending = open(vec![Ok(last)], false);
        while ending.frame().now_or_never().expect("all is there").is_some() {}
        drop(ending);
        assert_eq!((handled(Code::Unavailable), handled(Code::Cancelled), handled(Code::Ok)), (1, 1, 0));
        assert_eq!(method.started.get(), method.handled.iter().map(IntCounter::get).sum::<u64>());
        assert_eq!(method.handling.as_ref().map(Histogram::get_sample_count), Some(2));
    }

    #[test]
    fn counters_of_failures_exist_at_zero() {
        let registry = Registry::new();
        let _metrics = RpcMetrics::new(&registry, false);
        let families = registry.gather();
        let handled = families.iter().find(|family| family.name() == "grpc_server_handled_total");
        let series = handled.map_or(0, |family| family.get_metric().len());
        assert_eq!(series, Method::ALL.len() * CODES.len());
    }

    #[test]
    fn calls_are_counted_by_client_api_version() {
        let metrics = RpcMetrics::new(&Registry::new(), false);
        let start = |path: &str, version: Option<&str>| {
            let mut headers = HeaderMap::new();
            if let Some(version) = version {
                headers.insert("client-api-version", version.parse().expect("a header"));
            }
            metrics.of(path, &headers).start(Instant::now(), None).succeed();
        };
        let put = "/etcdserverpb.KV/Put";
        let watch = "/etcdserverpb.Watch/Watch";
        start(put, Some("3.7"));
        start(put, Some("3.7"));
        start(watch, Some("3.7"));
        start(put, None);
        for odd in ["", "latest", "3.7.5.2.3.4.5.6.7.8"] {
            start(put, Some(odd));
        }
        let count =
            |kind: &str, version: &str| metrics.requests.all.with_label_values(&[kind, version]).get();
        assert_eq!((count("unary", "3.7"), count("stream", "3.7"), count("unary", "unknown")), (2, 1, 4));
        for minor in 0..2 * VersionCounters::MAX_VERSIONS {
            start(put, Some(&format!("9.{minor}")));
        }
        assert_eq!(metrics.requests.versions.read().len(), VersionCounters::MAX_VERSIONS);
    }
}
