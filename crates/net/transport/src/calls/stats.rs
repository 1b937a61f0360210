//! What the log says about a slow call besides its time: the request, and the sizes of request and answer.
//!
//! A call's service knows these, but [`Call::finish`](super::Call::finish) alone knows the whole duration. So it asks
//! the call's [`Observer`](super::Observer).

/// Counts and bytes; -1 if unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stats {
    /// Operations of the request.
    pub request_count: i64,
    /// Bytes of the request.
    pub request_size: i64,
    /// Records of the answer.
    pub response_count: i64,
    /// Bytes of the answer.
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

/// A length as these statistics have it.
pub fn length(length: usize) -> i64 {
    i64::try_from(length).unwrap_or(i64::MAX)
}
