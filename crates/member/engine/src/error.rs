//! The errors of a member's requests.

/// Why a request has failed at this member. A command that the state machine rejects is not reported here,
/// since that outcome is the same on every member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Error {
    /// No member leads at the moment; nothing entered the log.
    NoLeader,
    /// The leader changed during the request, which had no result within the time allowed.
    LeaderChanged,
    /// The request was not applied within the time allowed. Its outcome is unknown.
    Timeout,
    /// A timeout, during which a leader has failed. The outcome is unknown.
    TimeoutLeaderFail,
    /// A timeout, during which the connection to the leader or to a quorum was lost. The outcome is unknown.
    TimeoutConnectionLost,
    /// No leader accepted the request within the time allowed. It is in no log, so the client can safely
    /// retry at another member.
    NotProposed,
    /// The transfer of leadership took longer than allowed.
    TimeoutLeaderTransfer,
    /// This member does not lead.
    NotLeader,
    /// The target of a leadership transfer is a learner, or is not in the cluster.
    BadTransferee,
    /// Too many committed entries are not applied, or too many proposals wait.
    TooManyRequests,
    /// The encoded request is larger than `--max-request-bytes`.
    RequestTooLarge,
    /// The member is shutting down.
    Stopped,
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::NoLeader => "no leader",
            Self::LeaderChanged => "leader changed",
            Self::Timeout => "request timed out",
            Self::TimeoutLeaderFail => "request timed out, possibly due to previous leader failure",
            Self::TimeoutConnectionLost => "request timed out, possibly due to connection lost",
            Self::NotProposed => "request timed out before a leader accepted it, and had no effect",
            Self::TimeoutLeaderTransfer => "request timed out, leader transfer took too long",
            Self::NotLeader => "not leader",
            Self::BadTransferee => "bad leader transferee",
            Self::TooManyRequests => "too many requests",
            Self::RequestTooLarge => "request is too large",
            Self::Stopped => "server stopped",
        })
    }
}

impl std::error::Error for Error {}
