//! The admission of a machine without data, which the leader decides.

use std::sync::Arc;
use std::time::Duration;

use apply::Member as Other;
use bytes::Bytes;
use go::page::error;
use http::{Request, Response, StatusCode};
use joining::{AdmissionError, JoinRequest};
use peer::client::{self, Credentials};

use super::{JSON, members};
use crate::member::Member;

pub(super) const JOIN: &str = "/members/join";

/// How long an admission may take: a member is removed, and one is added.
pub(super) const LIMIT: Duration = Duration::from_secs(15);

/// Admits a machine.
pub(super) async fn answer(member: &Arc<Member>, request: &Request<Bytes>) -> Response<Bytes> {
    match member.admit(request).await {
        Ok(changed) => members::answer(&changed),
        Err(AdmissionError::NotLeader) => {
            error(StatusCode::MISDIRECTED_REQUEST, "the cluster has no leader now")
        }
        Err(AdmissionError::Refused(words)) => error(StatusCode::CONFLICT, &words),
    }
}

/// Asks the member at `url` for admission. None if it does not answer.
pub(crate) async fn ask(
    credentials: Credentials<'_>,
    url: &str,
    request: &JoinRequest,
) -> Option<Result<Vec<Other>, AdmissionError>> {
    let request = client::post(JOIN, JSON, apply::to_json(request));
    let response = client::send(credentials, url, request, LIMIT).await.ok()?;
    let refused = |words: String| Err(AdmissionError::Refused(words));
    Some(match response.status() {
        StatusCode::OK => match apply::from_json(response.body()) {
            Some(members) => Ok(members),
            None => refused("the members are unreadable".to_owned()),
        },
        StatusCode::MISDIRECTED_REQUEST => Err(AdmissionError::NotLeader),
        StatusCode::NOT_FOUND => refused(format!(
            "{url} runs a version that takes no members by itself; add this one with `etcdctl`"
        )),
        _ => refused(String::from_utf8_lossy(response.body()).trim().to_owned()),
    })
}
