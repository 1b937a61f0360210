//! What members and proxies do alike for each gRPC call: deadlines, metrics, and the log of slow calls.
//!
//! [`CallCounters::start`] begins a call. [`Call::finish`] records the result and the duration of a unary
//! call. For a stream, `open_call` records them once its last response has been sent. An [`Observer`] is
//! notified in both cases.

mod cut_short;
pub mod deadline;
pub mod gzip;
mod message;
mod method;
mod metrics;
mod observer;
mod open_call;
mod refusal;
mod stats;

pub use cut_short::cut_short;
pub use method::{Messages, code_in, code_name};
pub use metrics::{Call, CallCounters, RpcMetrics, version_is_text};
pub use observer::Observer;
pub use refusal::{received, refused, unknown};
pub use stats::{Stats, length};

/// The prefix of the content type of every gRPC call.
pub const CONTENT_TYPE: &str = "application/grpc";

/// Whether a request with these headers is a call.
pub(crate) fn is_grpc(headers: &http::HeaderMap) -> bool {
    headers
        .get(http::header::CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(CONTENT_TYPE.as_bytes()))
}
