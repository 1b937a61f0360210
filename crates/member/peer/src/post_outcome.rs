//! Interprets a peer's response to a posted message or snapshot.

use http::StatusCode;

/// What a peer's response to a POST means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PostOutcome {
    /// The peer has accepted the message.
    Accepted,
    /// This member was removed from the cluster.
    RemovedHere,
    /// The peer has refused the message, for this reason.
    Declined(String),
}

/// Interprets a response. etcd returns 403 both to a removed member and for a message to another member, so
/// only the text distinguishes the two.
pub(crate) fn post_outcome(status: StatusCode, text: &[u8]) -> PostOutcome {
    let text = String::from_utf8_lossy(text);
    match status {
        StatusCode::NO_CONTENT => PostOutcome::Accepted,
        StatusCode::GONE => PostOutcome::RemovedHere,
        StatusCode::FORBIDDEN if !text.contains("mismatch") => PostOutcome::RemovedHere,
        _ => PostOutcome::Declined(format!("the peer returned {status}: {}", text.trim_end())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_removal_response_counts_as_removal() {
        assert_eq!(post_outcome(StatusCode::NO_CONTENT, b""), PostOutcome::Accepted);
        let removed = b"{\"message\":\"cannot process message from removed member\"}";
        assert_eq!(post_outcome(StatusCode::FORBIDDEN, removed), PostOutcome::RemovedHere);
        let other = b"{\"message\":\"cannot process message to mismatch member\"}";
        assert!(matches!(post_outcome(StatusCode::FORBIDDEN, other), PostOutcome::Declined(_)));
        assert!(matches!(post_outcome(StatusCode::PRECONDITION_FAILED, b"x"), PostOutcome::Declined(_)));
    }
}
