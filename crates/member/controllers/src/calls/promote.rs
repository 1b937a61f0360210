//! The promotion of a learner, which the leader decides: it alone knows how much of the log a learner has.

use std::time::Duration;

use apply::Rejection;
use bytes::Bytes;
use engine::Error;
use go_compat::page::{error, reply};
use http::header::AUTHORIZATION;
use http::{HeaderValue, Request, Response, StatusCode};
use peer::client;

use super::{JSON, Signing, TEXT, addressed, members};
use crate::membership::{self, ChangeError, Changed, MembershipHost};

/// The path of a promotion. The learner's ID follows, as a decimal number.
pub(super) const PROMOTE: &str = api::access::Route::Promote.path();

/// The texts of two refusals that have the same HTTP status.
const NOT_LEARNER: &str = "membership: can only promote a learner member";
const NOT_READY: &str = "etcdserver: can only promote a learner member which is in sync with leader";

/// Promotes a learner for a client of another member. The request has the client's token, so that the leader
/// can check the user. A client's certificate cannot be forwarded. So a request without a token is allowed if
/// its sender proves to be a member, since that member has already checked the user.
pub(super) async fn respond(
    host: &impl MembershipHost,
    id: &str,
    request: &Request<Bytes>,
) -> Response<Bytes> {
    let Ok(number) = id.parse::<u64>() else {
        return error(StatusCode::NOT_FOUND, &format!("member {id} not found in cluster"));
    };
    let token = request.headers().get(AUTHORIZATION).and_then(|token| token.to_str().ok());
    let allowed = match token {
        None if peer::caller(request).is_peer() => Ok(()),
        _ => host.require_root(token.map(|token| token.strip_prefix("Bearer ").unwrap_or(token))).await,
    };
    let refusal = match allowed {
        // If the leader has changed, this forwards the request.
        Ok(()) => match membership::promote(host, number, token).await {
            Ok(changed) => return members::encode(&changed),
            Err(refusal) => refusal,
        },
        Err(rejection) => ChangeError::Rejected(rejection),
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
pub(crate) async fn request(
    host: &impl MembershipHost,
    (leader, url): (u64, &str),
    id: u64,
    token: Option<&str>,
    limit: Duration,
) -> Changed {
    let mut request = addressed(leader, client::post(&format!("{PROMOTE}{id}"), TEXT, ""));
    // The client's token is forwarded, because the leader checks the permission itself.
    if let Some(token) = token.and_then(|token| HeaderValue::from_str(token).ok()) {
        request.headers_mut().insert(AUTHORIZATION, token);
    }
    // With authentication enabled, a client without a token was identified by its certificate.
    let has_only_certificate = token.is_none() && host.engine().shared().auth.is_enabled();
    match host.send(url, request, Signing::Signed, limit).await {
        // This status means either that the leader demands a token, or that it has failed for a reason that
        // it does not return. A certificate cannot be forwarded, so the client must send the request to the
        // leader directly.
        Ok(response) if has_only_certificate && response.status() == StatusCode::INTERNAL_SERVER_ERROR => {
            Err(Error::NotLeader.into())
        }
        Ok(response) => decode(response.status(), response.body()),
        Err(error) => Err(ChangeError::Unforeseen(format!("{error:?}"))),
    }
}

/// Decodes the leader's response.
fn decode(status: StatusCode, body: &[u8]) -> Changed {
    let text = String::from_utf8_lossy(body);
    match status {
        StatusCode::OK => serde_json::from_slice(body).map_err(|error| {
            ChangeError::Unforeseen(format!("cannot parse the member list in the response: {error}"))
        }),
        StatusCode::NOT_FOUND => Err(ChangeError::Rejected(Rejection::MemberNotFound)),
        StatusCode::REQUEST_TIMEOUT => Err(ChangeError::Failed(Error::Timeout)),
        StatusCode::PRECONDITION_FAILED if text.contains(NOT_READY) => Err(ChangeError::LearnerNotReady),
        StatusCode::PRECONDITION_FAILED if text.contains(NOT_LEARNER) => {
            Err(ChangeError::Rejected(Rejection::MemberNotLearner))
        }
        _ => Err(ChangeError::Unforeseen(format!("member promote: unknown error({})", text.trim_end()))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// What etcd 3.5.1 and 3.7 respond.
    #[test]
    fn promotion_responses_are_decoded() {
        let decode = |status: u16, text: &str| decode(StatusCode::from_u16(status).unwrap(), text.as_bytes());
        let members = r#"[{"id":7,"peerURLs":["http://a:1"],"name":"x","clientURLs":["http://a:2"]}]"#;
        let members = decode(200, members).unwrap();
        assert_eq!((members[0].id, members[0].is_learner, members[0].name.as_str()), (7, false, "x"));
        let refused = |rejection| Err(ChangeError::Rejected(rejection));
        assert_eq!(decode(404, "membership: ID not found\n"), refused(Rejection::MemberNotFound));
        let text = "membership: can only promote a learner member\n";
        assert_eq!(decode(412, text), refused(Rejection::MemberNotLearner));
        let text = "etcdserver: can only promote a learner member which is in sync with leader\n";
        assert_eq!(decode(412, text), Err(ChangeError::LearnerNotReady));
        for (status, text) in [(412, "other"), (500, r#"{"message":"Internal Server Error"}"#), (200, "?")] {
            assert!(matches!(decode(status, text), Err(ChangeError::Unforeseen(_))), "{status} {text}");
        }
    }
}
