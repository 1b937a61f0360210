//! Whoever wants to know how a call ends.

use std::time::Duration;

use http::HeaderMap;
use tonic::Code;

use super::Stats;

/// Hears once how a call ends.
pub trait Observer: Send + Sync {
    /// The call was answered or, if it is a stream, its last answer has left. The text of an error is in `headers`; there are none
    /// if the client has canceled the call.
    fn ended(&self, code: Code, headers: Option<&HeaderMap>, took: Duration);

    /// What the log says about the call if it is slow.
    fn stats(&self) -> Option<&Stats>;
}
