//! The promotion of a learner, which the leader decides: it alone knows how much of the log a learner has.

use std::sync::Arc;
use std::time::Duration;

use apply::Rejection;
use bytes::Bytes;
use engine::Error;
use go::page::{error, reply};
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use peer::client;

use super::{JSON, addressed, members};
use crate::member::Member;
use crate::membership::{ChangeError, Changed};

/// The id follows, as a decimal number.
pub(super) const PROMOTE: &str = "/members/promote/";

/// Two refusals have the same status and differ in their texts.
const NOT_LEARNER: &str = "membership: can only promote a learner member";
const NOT_READY: &str = "etcdserver: can only promote a learner member which is in sync with leader";

/// Promotes a learner for a client of another member. The request has the client's token, so that the leader can check the user.
pub(super) async fn answer(member: &Arc<Member>, id: &str, headers: &HeaderMap) -> Response<Bytes> {
    let Ok(number) = id.parse::<u64>() else {
        return error(StatusCode::NOT_FOUND, &format!("member {id} not found in cluster"));
    };
    let token = headers.get(AUTHORIZATION).and_then(|token| token.to_str().ok());
    let bare_token = token.map(|token| token.strip_prefix("Bearer ").unwrap_or(token));
    let refusal = match service::access::require_root(&**member, bare_token).await {
        // If the leader has changed, this passes the request on.
        Ok(()) => match member.promote_member(number, token).await {
            Ok(changed) => return members::answer(&changed),
            Err(refusal) => refusal,
        },
        Err(refusal) => ChangeError::Rejected(refusal.into()),
    };
    tracing::warn!("member-id" = format!("{number:x}"), error = %refusal, "failed to promote a member");
    match refusal {
        ChangeError::Rejected(Rejection::MemberNotFound) => {
            error(StatusCode::NOT_FOUND, "membership: ID not found")
        }
        ChangeError::Rejected(Rejection::MemberNotLearner) => {
            error(StatusCode::PRECONDITION_FAILED, NOT_LEARNER)
        }
        ChangeError::LearnerNotReady => error(StatusCode::PRECONDITION_FAILED, NOT_READY),
        _ => reply(StatusCode::INTERNAL_SERVER_ERROR, JSON, r#"{"message":"Internal Server Error"}"#),
    }
}

/// Asks the leader at `url` to promote a learner.
pub(crate) async fn ask(
    credentials: client::Credentials<'_>,
    (leader, url): (u64, &str),
    id: u64,
    token: Option<&str>,
    limit: Duration,
) -> Changed {
    let mut request = addressed(leader, client::post(&format!("{PROMOTE}{id}"), "text/plain", ""));
    // The leader checks the caller itself.
    if let Some(token) = token.and_then(|token| HeaderValue::from_str(token).ok()) {
        request.headers_mut().insert(AUTHORIZATION, token);
    }
    match client::send(credentials, url, request, limit).await {
        Ok(answer) => read(answer.status(), answer.body()),
        Err(error) => Err(ChangeError::Unforeseen(format!("{error:?}"))),
    }
}

/// Reads a leader's answer.
fn read(status: StatusCode, body: &[u8]) -> Changed {
    let words = String::from_utf8_lossy(body);
    match status {
        StatusCode::OK => serde_json::from_slice(body)
            .map_err(|error| ChangeError::Unforeseen(format!("unreadable members: {error}"))),
        StatusCode::NOT_FOUND => Err(ChangeError::Rejected(Rejection::MemberNotFound)),
        StatusCode::REQUEST_TIMEOUT => Err(ChangeError::Failed(Error::Timeout)),
        StatusCode::PRECONDITION_FAILED if words.contains(NOT_READY) => Err(ChangeError::LearnerNotReady),
        StatusCode::PRECONDITION_FAILED if words.contains(NOT_LEARNER) => {
            Err(ChangeError::Rejected(Rejection::MemberNotLearner))
        }
        _ => Err(ChangeError::Unforeseen(format!("member promote: unknown error({})", words.trim_end()))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// What etcd 3.5.1 and 3.7 answer.
    #[test]
    fn answers_of_a_leader_to_a_promotion_are_decoded() {
        let read = |status: u16, words: &str| read(StatusCode::from_u16(status).unwrap(), words.as_bytes());
        let members = r#"[{"id":7,"peerURLs":["http://a:1"],"name":"x","clientURLs":["http://a:2"]}]"#;
        let members = read(200, members).unwrap();
        assert_eq!((members[0].id, members[0].is_learner, members[0].name.as_str()), (7, false, "x"));
        let refused = |rejection| Err(ChangeError::Rejected(rejection));
        assert_eq!(read(404, "membership: ID not found\n"), refused(Rejection::MemberNotFound));
        let words = "membership: can only promote a learner member\n";
        assert_eq!(read(412, words), refused(Rejection::MemberNotLearner));
        let words = "etcdserver: can only promote a learner member which is in sync with leader\n";
        assert_eq!(read(412, words), Err(ChangeError::LearnerNotReady));
        for (status, words) in [(412, "other"), (500, r#"{"message":"Internal Server Error"}"#), (200, "?")] {
            assert!(matches!(read(status, words), Err(ChangeError::Unforeseen(_))), "{status} {words}");
        }
    }
}
