//! A hook for code that needs the result of a gRPC call, such as the access log.

use std::time::Duration;

use http::HeaderMap;
use tonic::Code;

use super::Stats;

/// Is notified once when a call completes.
pub trait Observer: Send + Sync {
    /// Is called when the call has its response or, for a stream, when its last response has been sent. The
    /// text of an error is in `headers`, which are `None` if the client has canceled the call.
    fn ended(&self, code: Code, headers: Option<&HeaderMap>, took: Duration);

    /// The details that are logged if the call is slow.
    fn stats(&self) -> Option<&Stats>;
}
