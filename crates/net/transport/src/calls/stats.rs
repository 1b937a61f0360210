//! The details that the server log has for a slow call: the request, and the sizes of request and response.
//!
//! The service that handles a call knows these details, but only [`Call::finish`](super::Call::finish) knows
//! the call's whole duration, and thus whether it was slow. So `finish` gets the details from the call's
//! [`Observer`](super::Observer).

/// The counts and sizes of a call. Each is -1 if it is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stats {
    /// Operations of the request.
    pub request_count: i64,
    /// Bytes of the request.
    pub request_size: i64,
    /// Records in the response.
    pub response_count: i64,
    /// Bytes of the response.
    pub response_size: i64,
    /// The request, without values.
    pub content: String,
}

impl Stats {
    /// The statistics of a call whose service attached none.
    pub const UNKNOWN: Stats = Stats {
        request_count: -1,
        request_size: -1,
        response_count: -1,
        response_size: -1,
        content: String::new(),
    };
}

/// Converts a length to the type of the fields of [`Stats`].
pub fn length(length: usize) -> i64 {
    i64::try_from(length).unwrap_or(i64::MAX)
}
