//! What every server does for a gRPC call, whoever answers it: deadlines, counts, and the log.
//!
//! [`CallCounters::start`] begins a call and [`Call::finish`] ends it. There its method, client, result and time are known at
//! once; those of a stream are in `open_call`, when its last answer has left. An [`Observer`] hears of both.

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

/// The content type of a call, or its beginning.
pub const CONTENT_TYPE: &str = "application/grpc";

/// Whether a request with these headers is a call.
pub(crate) fn is_grpc(headers: &http::HeaderMap) -> bool {
    headers
        .get(http::header::CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(CONTENT_TYPE.as_bytes()))
}
