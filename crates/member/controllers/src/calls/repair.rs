//! Requests between members about damaged data ([`crate::repair`]). Only Cairn's members know them.

use std::time::Duration;

use bytes::Bytes;
use go_compat::page::{error, reply};
use http::{Request, Response, StatusCode};
use peer::client;

use super::{JSON, Signing, TEXT, Transport, addressed, join};
use crate::joining::{Condition, Grant, RepairError, RepairRequest};
use crate::repair::{self, RepairHost, leader};

/// The path at which a member is notified that its data may differ from the others'.
const SUSPECTED: &str = api::access::Route::Suspected.path();

/// The path at which a damaged member requests its repair from the leader.
const REPAIR: &str = api::access::Route::Repair.path();

/// The path at which a process reports its *condition*: its process number, and whether its data is damaged.
const CONDITION: &str = api::access::Route::Condition.path();

/// How long a process may need to report its condition.
const CONDITION_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn respond_condition(host: &impl RepairHost) -> Response<Bytes> {
    reply(StatusCode::OK, JSON, apply::to_json(&repair::condition(host)))
}

/// Requests the condition of the process at `url`. A process whose member is not running sends its condition
/// with the status 503, and cannot sign. So the status is ignored, and no signature is used.
pub(crate) async fn request_condition(transport: &impl Transport, url: &str) -> Option<Condition> {
    let response =
        transport.send(url, client::get(CONDITION), Signing::Unsigned, CONDITION_TIMEOUT).await.ok()?;
    apply::from_json(response.body())
}

pub(super) async fn respond_repair(host: &impl RepairHost, request: &Request<Bytes>) -> Response<Bytes> {
    let Some(repair_request) = apply::from_json(request.body()) else {
        return error(StatusCode::BAD_REQUEST, "the request is malformed");
    };
    match leader::grant(host, repair_request).await {
        // The grant names the successor: the new member that the damaged machine becomes.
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

/// Makes this member compare its data with the others'. The response body is "true" if the member can be
/// repaired automatically.
pub(super) fn respond_suspicion(host: &impl RepairHost) -> Response<Bytes> {
    reply(StatusCode::OK, TEXT, repair::suspect(host).to_string())
}

/// Notifies the member `id` at `url` that its data may differ. Returns whether that member can be repaired
/// automatically. Returns `None` if there is no response, or if that member does not run at `url`.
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
