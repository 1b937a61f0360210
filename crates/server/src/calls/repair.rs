//! Requests between members about damaged data ([`crate::repair`]). Only Cairn's members know them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use go::page::{error, reply};
use http::{Request, Response, StatusCode};
use joining::{
    AdmissionError, Condition, Grant, JoinRequest, Network as _, Probe, RepairError, RepairRequest,
};
use peer::client::{self, Credentials};

use super::{JSON, addressed, join, members};
use crate::joining::Sockets;
use crate::member::Member;
use crate::repair::leader;

/// Where the leader reports to a member that its data differ.
pub(super) const SUSPECTED: &str = "/members/suspected";

/// Where a damaged member asks the leader for its repair.
pub(super) const REPAIR: &str = "/members/repair";

/// Where a process reports its random number, and whether it is damaged.
pub(super) const CONDITION: &str = "/members/condition";

/// Where a repaired member asks the leader for its vote.
pub(super) const REPAIRED: &str = "/members/repaired";

const TEXT: &str = "text/plain";

/// How long a process may need to report its condition.
const CONDITION_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn answer_condition(member: &Member) -> Response<Bytes> {
    reply(StatusCode::OK, JSON, apply::to_json(&member.condition()))
}

/// The condition of the process at `url`. A process whose member does not run sends it with the status 503, and cannot sign.
pub(crate) async fn ask_condition(tls: &tls::Client, url: &str) -> Option<Condition> {
    let response = client::send(tls, url, client::get(CONDITION), CONDITION_TIMEOUT).await.ok()?;
    apply::from_json(response.body())
}

pub(super) async fn answer_repair(member: &Arc<Member>, request: &Request<Bytes>) -> Response<Bytes> {
    let Some(asked) = apply::from_json(request.body()) else {
        return error(StatusCode::BAD_REQUEST, "unreadable request");
    };
    match leader::grant(member, asked, peer::is_signed(request)).await {
        Ok(grant) => reply(StatusCode::OK, JSON, apply::to_json(&grant)),
        Err(RepairError::NotLeader) => error(StatusCode::MISDIRECTED_REQUEST, "this member does not lead"),
        Err(RepairError::Blocked(reason)) => error(StatusCode::CONFLICT, &reason),
        Err(RepairError::Removed(reason)) => error(StatusCode::GONE, &reason),
    }
}

/// Asks the member at `url` for a repair. None if it does not respond, or does not know the request.
pub(crate) async fn ask(
    credentials: Credentials<'_>,
    url: &str,
    request: &RepairRequest,
) -> Option<Result<Grant, RepairError>> {
    let request = client::post(REPAIR, JSON, apply::to_json(request));
    let response = client::send(credentials, url, request, join::LIMIT).await.ok()?;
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
pub(crate) async fn ask_earlier_release(
    network: &Sockets<'_>,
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
        let condition = client::send(network.0, url, client::get(CONDITION), CONDITION_TIMEOUT).await;
        if !condition.is_ok_and(|response| response.status() == StatusCode::NOT_FOUND) {
            continue;
        }
        // These releases would let a removed member in, so that is checked here.
        let has_place = |known: &joining::Known| {
            let is_own = |member: &apply::Member| {
                member.id == request.member || member.peer_urls == request.peer_urls && !member.has_started()
            };
            known.members.iter().any(is_own)
        };
        match network.probe(url).await {
            Probe::Member(known) if known.cluster_id == cluster_id && has_place(&known) => {}
            Probe::Member(known) if known.cluster_id == cluster_id => {
                let reason =
                    format!("{url} does not list member {:x}, which may have been removed", request.member);
                return Some(Err(RepairError::Blocked(reason)));
            }
            _ => continue,
        }
        match join::ask(network.0, url, &asked).await {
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
pub(super) fn answer_suspicion(member: &Member) -> Response<Bytes> {
    reply(StatusCode::OK, TEXT, member.suspect().to_string())
}

/// Reports a suspicion to the member `id` at `url`. None if it does not run there.
pub(crate) async fn tell_suspicion(
    credentials: Credentials<'_>,
    url: &str,
    id: u64,
    limit: Duration,
) -> Option<bool> {
    let request = addressed(id, client::post(SUSPECTED, TEXT, ""));
    let response = client::send(credentials, url, request, limit).await.ok()?;
    (response.status() != StatusCode::SERVICE_UNAVAILABLE).then(|| &response.body()[..] == b"true")
}

/// Promotes a repaired member, unless the log says that it was a learner. No user requests that, so where users log in, the
/// request must be signed.
pub(super) async fn answer_repaired(member: &Arc<Member>, request: &Request<Bytes>) -> Response<Bytes> {
    if !member.config().auto_repair || member.lacks_secret(peer::is_signed(request)).is_some() {
        return error(StatusCode::FORBIDDEN, "this member gives no votes to repaired ones");
    }
    let Some(id) = std::str::from_utf8(request.body()).ok().and_then(|id| id.parse().ok()) else {
        return error(StatusCode::BAD_REQUEST, "no id");
    };
    if member.cluster().repair_that_added(id).is_some_and(|repair| repair.is_learner) {
        return error(StatusCode::PRECONDITION_FAILED, "the member was a learner before its repair");
    }
    match member.promote_here(id).await {
        Ok(changed) => members::answer(&changed),
        Err(refusal) => error(StatusCode::PRECONDITION_FAILED, &refusal.to_string()),
    }
}

/// Asks the leader at `url` for a promotion.
///
/// # Errors
/// The reason why there is no vote yet.
pub(crate) async fn ask_for_vote(
    credentials: Credentials<'_>,
    (leader, url): (u64, &str),
    id: u64,
    limit: Duration,
) -> Result<(), String> {
    let request = addressed(leader, client::post(REPAIRED, TEXT, id.to_string()));
    let response = client::send(credentials, url, request, limit).await.map_err(|error| error.to_string())?;
    match response.status() {
        StatusCode::OK => Ok(()),
        _ => Err(String::from_utf8_lossy(response.body()).trim().to_owned()),
    }
}
