//! What is counted of each RPC.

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
    pub(super) labels: [&'static str; 3],
    pub(super) started: IntCounter,
    /// By code, in the order of their numbers.
    pub(super) handled: [IntCounter; CODES.len()],
    pub(super) messages: Messages,
    /// With `--metrics extensive` only.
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

    /// Whether it takes one request and returns a stream.
    pub(super) fn streams_answers_only(&self) -> bool {
        self.labels[2] == "server_stream"
    }
}

/// The code in headers or trailers; a missing one means success.
pub fn code_in(headers: &HeaderMap) -> Code {
    headers.get(Status::GRPC_STATUS).map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes()))
}

/// The counters of a method's messages, which streams count themselves.
#[derive(Clone)]
pub struct Messages {
    /// From clients.
    pub received: IntCounter,
    /// To clients.
    pub sent: IntCounter,
    /// By direction and kind of stream. A failure to send always means that the client has gone, which etcd does not
    /// count either.
    pub(super) failures: IntCounterVec,
}

impl Messages {
    /// Counts a message that could not be received on a stream of this kind (etcd's name), and warns of it; but not if the
    /// client has canceled the call or has gone.
    pub fn failed_to_receive(&self, stream: &'static str, error: &Status) {
        let is_over = matches!(error.code(), Code::Cancelled | Code::DeadlineExceeded);
        // An error of the connection has a source.
        if is_over || error.source().is_some() {
            return;
        }
        tracing::warn!(%error, "failed to receive {stream} request from gRPC stream");
        self.failures.with_label_values(&["receive", stream]).inc();
    }
}
