//! Sends spans to an OpenTelemetry collector: OTLP over gRPC.
//!
//! The OTLP messages below declare only the fields that Cairn sends. Spans leave in batches, as often as with
//! Go's exporter. While the collector cannot be reached, one batch and the queue are kept, and later spans
//! are lost. A batch that the collector does not accept is dropped, so that later ones are not blocked.

use std::error::Error as _;
use std::time::Duration;

use tokio::sync::mpsc::Receiver;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

const PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// The most spans in a batch. `BATCH_INTERVAL` is the time between two batches, and `RESPONSE_TIMEOUT` the
/// timeout of the collector's response. All three are the numbers of Go's exporter.
const BATCH: usize = 512;
const BATCH_INTERVAL: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of attempts to send a batch to a collector that is reachable but does not accept it. At
/// one attempt per [`BATCH_INTERVAL`] they last a minute, as with Go's exporter.
const MAX_ATTEMPTS: u32 = 12;

/// How long a member that stops waits for the last batch.
const FINAL_TIMEOUT: Duration = Duration::from_millis(500);

/// Starts a thread that sends spans until the future `stopping` completes, and then sends the remaining
/// spans.
pub(crate) fn start(
    address: &str,
    resource: Vec<KeyValue>,
    spans: Receiver<Span>,
    stopping: impl Future<Output = ()> + Send + 'static,
) {
    let address = format!("http://{address}");
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        match (runtime, Endpoint::from_shared(address.clone())) {
            (Ok(runtime), Ok(endpoint)) => {
                runtime.block_on(async {
                    // Connects with the first batch, and again after the connection was lost.
                    let collector = Grpc::new(endpoint.connect_timeout(RESPONSE_TIMEOUT).connect_lazy());
                    Exporter { collector, resource, batch: Vec::new(), is_retrying: false, refusals: 0 }
                        .run(spans, stopping)
                        .await;
                });
            }
            (Err(error), _) => tracing::warn!(%error, "cannot send traces"),
            (_, Err(error)) => tracing::warn!(address, %error, "cannot send traces"),
        }
    };
    if let Err(error) = std::thread::Builder::new().name("traces".to_owned()).spawn(run) {
        tracing::warn!(%error, "cannot send traces");
    }
}

struct Exporter {
    collector: Grpc<Channel>,
    resource: Vec<KeyValue>,
    /// The next batch.
    batch: Vec<Span>,
    /// Whether the last attempt has failed in a way that may be temporary, so that `batch` is sent again.
    is_retrying: bool,
    /// The number of attempts in which `batch` reached the collector and was not accepted.
    refusals: u32,
}

impl Exporter {
    async fn run(mut self, mut spans: Receiver<Span>, stopping: impl Future<Output = ()>) {
        let mut stopping = std::pin::pin!(stopping);
        let mut tick = interval(BATCH_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let room = BATCH - self.batch.len();
            tokio::select! {
                taken = spans.recv_many(&mut self.batch, room), if room > 0 => {
                    if taken == 0 {
                        // All senders are gone.
                        break;
                    }
                    if self.batch.len() == BATCH && !self.is_retrying {
                        self.send().await;
                    }
                }
                _ = tick.tick() => self.send().await,
                () = &mut stopping => break,
            }
        }
        while let Ok(span) = spans.try_recv() {
            self.batch.push(span);
        }
        let _ = timeout(FINAL_TIMEOUT, self.send()).await;
    }

    async fn send(&mut self) {
        if self.batch.is_empty() {
            return;
        }
        let scope = Scope { name: "cairn".to_owned(), version: env!("CARGO_PKG_VERSION").to_owned() };
        let spans = ScopeSpans { scope: Some(scope), spans: self.batch.clone() };
        let resource = Some(Resource { attributes: self.resource.clone() });
        let message = Export { resource_spans: vec![ResourceSpans { resource, scope_spans: vec![spans] }] };
        let sent = timeout(RESPONSE_TIMEOUT, self.export(message)).await;
        let failure = sent
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("the collector did not respond in time")))
            .err();
        // Any failure after connecting may be caused by this batch, so it counts toward the limit of
        // [`MAX_ATTEMPTS`].
        self.refusals += u32::from(failure.as_ref().is_some_and(|status| !is_unreachable(status)));
        let again = failure.as_ref().is_some_and(may_succeed_later) && self.refusals < MAX_ATTEMPTS;
        let was_retrying = std::mem::replace(&mut self.is_retrying, again);
        if !self.is_retrying {
            self.batch.clear();
            self.refusals = 0;
        }
        match failure {
            Some(status) if self.is_retrying && !was_retrying => {
                tracing::warn!(
                    error = status.message(),
                    "failed to send traces; keeping them until the collector is reachable"
                );
            }
            Some(status) if !self.is_retrying => {
                tracing::warn!(error = status.message(), "the collector refuses traces; they are lost");
            }
            _ => {}
        }
    }

    async fn export(&mut self, message: Export) -> Result<(), Status> {
        self.collector.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let codec = ProstCodec::<Export, Exported>::default();
        let path = http::uri::PathAndQuery::from_static(PATH);
        self.collector.unary(Request::new(message), path, codec).await.map(drop)
    }
}

/// Whether a batch should be sent again: OTLP defines the code as retryable, or the connection was lost.
fn may_succeed_later(failure: &Status) -> bool {
    match failure.code() {
        Code::Cancelled
        | Code::DeadlineExceeded
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unavailable
        | Code::DataLoss => true,
        // This code is retryable only if the response has a retry delay. Without one, the code means that the
        // batch is too large, which no retry changes.
        Code::ResourceExhausted => has(failure.details(), b"google.rpc.RetryInfo"),
        // An underlying transport error means that the connection was lost. If the collector only resets the
        // stream, the status has another code than `Unknown`.
        Code::Unknown => failure.source().is_some(),
        _ => is_unreachable(failure),
    }
}

/// True if no connection could be made.
fn is_unreachable(failure: &Status) -> bool {
    std::iter::successors(failure.source(), |&error| error.source())
        .any(|error| error.is::<tonic::ConnectError>())
}

fn has(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Export {
    #[prost(message, repeated, tag = "1")]
    pub(crate) resource_spans: Vec<ResourceSpans>,
}

/// The collector's response, whose fields are ignored.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Exported {}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ResourceSpans {
    #[prost(message, optional, tag = "1")]
    pub(crate) resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) scope_spans: Vec<ScopeSpans>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Resource {
    #[prost(message, repeated, tag = "1")]
    pub(crate) attributes: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ScopeSpans {
    #[prost(message, optional, tag = "1")]
    pub(crate) scope: Option<Scope>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) spans: Vec<Span>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Scope {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, tag = "2")]
    pub(crate) version: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Span {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) span_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    pub(crate) name: String,
    #[prost(int32, tag = "6")]
    pub(crate) kind: i32,
    /// Nanoseconds since 1970, like the end.
    #[prost(fixed64, tag = "7")]
    pub(crate) start_time_unix_nano: u64,
    #[prost(fixed64, tag = "8")]
    pub(crate) end_time_unix_nano: u64,
    #[prost(message, repeated, tag = "9")]
    pub(crate) attributes: Vec<KeyValue>,
    #[prost(message, repeated, tag = "11")]
    pub(crate) events: Vec<Event>,
    #[prost(message, optional, tag = "15")]
    pub(crate) status: Option<SpanStatus>,
}

impl Span {
    pub(crate) const INTERNAL: i32 = 1;
    pub(crate) const SERVER: i32 = 2;
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Event {
    #[prost(fixed64, tag = "1")]
    pub(crate) time_unix_nano: u64,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SpanStatus {
    #[prost(string, tag = "2")]
    pub(crate) message: String,
    #[prost(int32, tag = "3")]
    pub(crate) code: i32,
}

impl SpanStatus {
    pub(crate) const ERROR: i32 = 2;
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct KeyValue {
    #[prost(string, tag = "1")]
    pub(crate) key: String,
    #[prost(message, optional, tag = "2")]
    pub(crate) value: Option<AnyValue>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AnyValue {
    #[prost(oneof = "Value", tags = "1, 2, 3")]
    pub(crate) value: Option<Value>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Value {
    #[prost(string, tag = "1")]
    Text(String),
    #[prost(bool, tag = "2")]
    Flag(bool),
    #[prost(int64, tag = "3")]
    Number(i64),
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<bool> for Value {
    fn from(flag: bool) -> Self {
        Self::Flag(flag)
    }
}

impl From<i64> for Value {
    fn from(number: i64) -> Self {
        Self::Number(number)
    }
}

/// A key and a value, as an attribute of a span or of the resource.
pub(crate) fn attribute(key: &str, value: impl Into<Value>) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(AnyValue { value: Some(value.into()) }) }
}
