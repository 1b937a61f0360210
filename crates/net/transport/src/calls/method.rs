//! The Prometheus counters of one gRPC method, and the names of status codes.

use std::error::Error as _;
use std::time::Duration;

use http::HeaderMap;
use prometheus::{Histogram, IntCounter, IntCounterVec};
use tonic::{Code, Status};

/// The names of the gRPC codes, by number.
pub(super) const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The name of a code in metrics and logs.
pub fn code_name(code: Code) -> &'static str {
    CODES[code as usize]
}

/// The counters of a method.
pub(super) struct MethodCounters {
    /// The method, the service, and the kind of RPC, such as `unary`.
    pub(super) labels: [&'static str; 3],
    /// The calls that have started.
    pub(super) started: IntCounter,
    /// The completed calls, indexed by status code.
    pub(super) handled: [IntCounter; CODES.len()],
    pub(super) messages: Messages,
    /// The durations of calls. Present only with `--metrics extensive`.
    pub(super) handling: Option<Histogram>,
}

impl MethodCounters {
    /// Counts a finished call and its duration.
    pub(super) fn handled(&self, code: Code, took: Duration) {
        self.handled[code as usize].inc();
        if let Some(handling) = &self.handling {
            handling.observe(took.as_secs_f64());
        }
    }

    pub(super) fn is_unary(&self) -> bool {
        self.labels[2] == "unary"
    }

    /// Whether the method has one request and a stream of responses.
    pub(super) fn is_server_stream(&self) -> bool {
        self.labels[2] == "server_stream"
    }
}

/// The code in headers or trailers; a missing one means success.
pub fn code_in(headers: &HeaderMap) -> Code {
    headers.get(Status::GRPC_STATUS).map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes()))
}

/// The counters of a method's messages. For a streaming RPC, the code that serves the stream increments them.
#[derive(Clone)]
pub struct Messages {
    /// The messages received from clients.
    pub received: IntCounter,
    /// The messages sent to clients.
    pub sent: IntCounter,
    /// Failures, by direction and kind of stream. Only failures to receive are counted, as in etcd: a failure
    /// to send always means that the client has disconnected.
    pub(super) failures: IntCounterVec,
}

impl Messages {
    /// Counts and logs a message that could not be received. `stream` is etcd's name for the kind of stream,
    /// such as `watch`. Does nothing if the client has canceled the call or disconnected.
    pub fn failed_to_receive(&self, stream: &'static str, error: &Status) {
        let is_over = matches!(error.code(), Code::Cancelled | Code::DeadlineExceeded);
        // A status with a source wraps an error of the connection, so the client has disconnected.
        if is_over || error.source().is_some() {
            return;
        }
        tracing::warn!(%error, "failed to receive {stream} request from gRPC stream");
        self.failures.with_label_values(&["receive", stream]).inc();
    }
}
