//! Requests between members about damaged data ([`crate::repair`]). Only Cairn's members know them.

use std::time::Duration;

use bytes::Bytes;
use clock::Clock;
use go::page::{error, reply};
use http::{Request, Response, StatusCode};
use peer::client;

use super::{JSON, Signing, TEXT, Transport, addressed, join, members};
use crate::joining::{AdmissionError, Condition, Grant, JoinRequest, Probe, RepairError, RepairRequest};
use crate::membership::admission::missing_signature;
use crate::repair::{self, RepairHost, leader};

/// Where the leader reports to a member that its data differ.
pub(super) const SUSPECTED: &str = "/members/suspected";

/// Where a damaged member asks the leader for its repair.
pub(super) const REPAIR: &str = "/members/repair";

/// Where a process reports its random number, and whether it is damaged.
pub(super) const CONDITION: &str = "/members/condition";

/// Where a repaired member asks the leader for its vote.
pub(super) const REPAIRED: &str = "/members/repaired";

/// How long a process may need to report its condition.
const CONDITION_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn respond_condition(host: &impl RepairHost) -> Response<Bytes> {
    reply(StatusCode::OK, JSON, apply::to_json(&repair::condition(host)))
}

/// The condition of the process at `url`. A process whose member does not run sends it with the status 503, and cannot sign.
pub(crate) async fn request_condition(transport: &impl Transport, url: &str) -> Option<Condition> {
    let response =
        transport.send(url, client::get(CONDITION), Signing::Unsigned, CONDITION_TIMEOUT).await.ok()?;
    apply::from_json(response.body())
}

pub(super) async fn respond_repair(host: &impl RepairHost, request: &Request<Bytes>) -> Response<Bytes> {
    let Some(asked) = apply::from_json(request.body()) else {
        return error(StatusCode::BAD_REQUEST, "the request is malformed");
    };
    match leader::grant(host, asked, peer::is_signed(request)).await {
        Ok(grant) => reply(StatusCode::OK, JSON, apply::to_json(&grant)),
        Err(RepairError::NotLeader) => {
            error(StatusCode::MISDIRECTED_REQUEST, "this member is not the leader")
        }
        Err(RepairError::Blocked(reason)) => error(StatusCode::CONFLICT, &reason),
        Err(RepairError::Removed(reason)) => error(StatusCode::GONE, &reason),
    }
}

/// Asks the member at `url` for a repair. None if it does not respond, or does not know the request.
pub(crate) async fn request(
    transport: &impl Transport,
    url: &str,
    request: &RepairRequest,
) -> Option<Result<Grant, RepairError>> {
    let request = client::post(REPAIR, JSON, apply::to_json(request));
    let response = transport.send(url, request, Signing::Signed, join::ADMISSION_TIMEOUT).await.ok()?;
    let text = || String::from_utf8_lossy(response.body()).trim().to_owned();
    Some(match response.status() {
        StatusCode::OK => Ok(apply::from_json(response.body())?),
        StatusCode::NOT_FOUND => return None,
        StatusCode::MISDIRECTED_REQUEST => Err(RepairError::NotLeader),
        StatusCode::GONE => Err(RepairError::Removed(text())),
        _ => Err(RepairError::Blocked(text())),
    })
}

/// Asks for a repair in the way of earlier releases, which replace a member that is down. None if none of them leads.
pub(crate) async fn request_of_earlier_release(
    transport: &(impl Transport + Clock),
    (cluster_id, urls): (u64, &[String]),
    request: &RepairRequest,
    name: &str,
) -> Option<Result<Grant, RepairError>> {
    let asked = JoinRequest {
        name: name.to_owned(),
        peer_urls: request.peer_urls.clone(),
        process: request.process.unwrap_or(0),
        repairs: request.member,
    };
    for url in urls {
        let condition = transport.send(url, client::get(CONDITION), Signing::Signed, CONDITION_TIMEOUT).await;
        if !condition.is_ok_and(|response| response.status() == StatusCode::NOT_FOUND) {
            continue;
        }
        // These releases would let a removed member in, so that is checked here.
        let has_place = |known: &crate::joining::Known| {
            let is_own = |member: &apply::Member| {
                member.id == request.member || member.peer_urls == request.peer_urls && !member.has_started()
            };
            known.members.iter().any(is_own)
        };
        match crate::joining::probe(transport, url).await {
            Probe::Member(known) if known.cluster_id == cluster_id && has_place(&known) => {}
            Probe::Member(known) if known.cluster_id == cluster_id => {
                let reason =
                    format!("{url} does not list member {:x}, which may have been removed", request.member);
                return Some(Err(RepairError::Blocked(reason)));
            }
            _ => continue,
        }
        match join::request(transport, url, &asked).await {
            Some(Ok(members)) => {
                let successor = members.iter().find(|member| member.peer_urls == request.peer_urls)?.clone();
                return Some(Ok(Grant { successor, members, gets_vote: None }));
            }
            Some(Err(AdmissionError::Refused(reason))) => return Some(Err(RepairError::Blocked(reason))),
            Some(Err(AdmissionError::NotLeader)) | None => {}
        }
    }
    None
}

/// Has this member compare its data with the others'. The response says whether it can be repaired.
pub(super) fn respond_suspicion(host: &impl RepairHost) -> Response<Bytes> {
    reply(StatusCode::OK, TEXT, repair::suspect(host).to_string())
}

/// Reports a suspicion to the member `id` at `url`. None if it does not run there.
pub(crate) async fn report_suspicion(
    transport: &impl Transport,
    url: &str,
    id: u64,
    limit: Duration,
) -> Option<bool> {
    let request = addressed(id, client::post(SUSPECTED, TEXT, ""));
    let response = transport.send(url, request, Signing::Signed, limit).await.ok()?;
    (response.status() != StatusCode::SERVICE_UNAVAILABLE).then(|| &response.body()[..] == b"true")
}

/// Promotes a repaired member, unless the log says that it was a learner. No user requests that, so where users log in, the
/// request must be signed.
pub(super) async fn respond_repaired(host: &impl RepairHost, request: &Request<Bytes>) -> Response<Bytes> {
    if !host.settings().auto_repair || missing_signature(host, peer::is_signed(request)).is_some() {
        return error(
            StatusCode::FORBIDDEN,
            "cannot promote the repaired member: the leader runs without --auto-repair, or the request is \
             not signed with the cluster secret",
        );
    }
    let Some(id) = std::str::from_utf8(request.body()).ok().and_then(|id| id.parse().ok()) else {
        return error(StatusCode::BAD_REQUEST, "the request has no member ID");
    };
    if host.cluster().repair_that_added(id).is_some_and(|repair| repair.is_learner) {
        return error(
            StatusCode::PRECONDITION_FAILED,
            "the member was a learner before its repair, so it is not promoted",
        );
    }
    match crate::membership::promote_as_leader(host, id).await {
        Ok(changed) => members::encode(&changed),
        Err(refusal) => error(StatusCode::PRECONDITION_FAILED, &refusal.to_string()),
    }
}

/// The reason why a repaired member has no vote yet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VoteRequestError {
    #[error("{0}")]
    NoResponse(#[from] client::ClientError),
    #[error("{0}")]
    Refused(String),
}

/// Asks the leader at `url` for a promotion.
pub(crate) async fn request_vote(
    transport: &impl Transport,
    (leader, url): (u64, &str),
    id: u64,
    limit: Duration,
) -> Result<(), VoteRequestError> {
    let request = addressed(leader, client::post(REPAIRED, TEXT, id.to_string()));
    let response = transport.send(url, request, Signing::Signed, limit).await?;
    match response.status() {
        StatusCode::OK => Ok(()),
        _ => Err(VoteRequestError::Refused(String::from_utf8_lossy(response.body()).trim().to_owned())),
    }
}
