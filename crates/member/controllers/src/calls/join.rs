//! The admission of a machine without data, which the leader decides.

use std::time::Duration;

use apply::Member;
use bytes::Bytes;
use go_compat::page::error;
use http::{Request, Response, StatusCode};
use peer::client;

use super::{JSON, Signing, Transport, members};
use crate::RepairHost;
use crate::joining::{JoinRequest, JoinRequestError};
use crate::membership::joiners;

const JOIN: &str = api::access::Route::Join.path();

/// The time limit of an admission, which may need two configuration changes: the removal of the member that
/// the machine was before, and the addition of the new member.
pub(super) const ADMISSION_TIMEOUT: Duration = Duration::from_secs(15);

/// Responds to a machine's request to join, with the member list if the machine is admitted.
pub(super) async fn respond(host: &impl RepairHost, request: &Request<Bytes>) -> Response<Bytes> {
    match joiners::admit(host, request).await {
        Ok(changed) => members::encode(&changed),
        Err(JoinRequestError::NotLeader) => {
            error(StatusCode::MISDIRECTED_REQUEST, "the cluster has no leader now")
        }
        Err(JoinRequestError::Refused(reason)) => error(StatusCode::CONFLICT, &reason),
    }
}

/// Asks the member at `url` for admission. None if it does not respond.
pub(crate) async fn request(
    transport: &impl Transport,
    url: &str,
    request: &JoinRequest,
) -> Option<Result<Vec<Member>, JoinRequestError>> {
    let request = client::post(JOIN, JSON, apply::to_json(request));
    let response = transport.send(url, request, Signing::Signed, ADMISSION_TIMEOUT).await.ok()?;
    let refused = |reason: String| Err(JoinRequestError::Refused(reason));
    Some(match response.status() {
        StatusCode::OK => match apply::from_json(response.body()) {
            Some(members) => Ok(members),
            None => refused("the member list in the leader's response cannot be parsed".to_owned()),
        },
        StatusCode::MISDIRECTED_REQUEST => Err(JoinRequestError::NotLeader),
        StatusCode::NOT_FOUND => refused(format!(
            "{url} runs etcd or a release of Cairn that does not support --join; add this machine with \
             `etcdctl member add`"
        )),
        _ => refused(String::from_utf8_lossy(response.body()).trim().to_owned()),
    })
}
