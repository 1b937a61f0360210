//! The request for a member's `--keep-history`. A response also shows that the member supports tenants and
//! compaction floors.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use go_compat::page::reply;
use http::{Response, StatusCode};
use peer::client;
use serde::{Deserialize, Serialize};

use super::JSON;
use crate::capabilities::{self, CapabilityError};
use crate::{LocalMember, MembershipHost};

const KEEP_HISTORY: &str = api::access::Route::KeepHistory.path();

/// How long a member may take to respond.
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
pub(crate) struct KeepHistoryResponse {
    member: u64,
    seconds: u64,
}

/// The member's `--keep-history` in whole seconds.
pub(crate) fn own(member: &impl LocalMember) -> u64 {
    member.settings().keep_history.as_millis().div_ceil(1_000) as u64
}

pub(super) fn respond(member: &impl LocalMember) -> Response<Bytes> {
    let response = KeepHistoryResponse { member: member.id(), seconds: own(member) };
    reply(StatusCode::OK, JSON, serde_json::to_vec(&response).expect("numbers make JSON"))
}

/// Asks all other members for their `--keep-history`, in seconds.
pub(crate) async fn request_all(host: &impl MembershipHost) -> Vec<Result<u64, CapabilityError>> {
    let cluster = host.cluster();
    let others: Vec<&apply::Member> =
        cluster.members.values().filter(|other| other.id != host.id()).collect();
    let mut requests = Vec::new();
    for other in others {
        requests.push(request(host, other));
    }
    join_all(requests).await.into_iter().map(|response| response.map(|response| response.seconds)).collect()
}

/// Asks the member `other` for its `--keep-history`. The error shows whether it runs etcd or does not
/// respond.
pub(crate) async fn request(
    host: &impl MembershipHost,
    other: &apply::Member,
) -> Result<KeepHistoryResponse, CapabilityError> {
    let body = capabilities::probe(host, other, client::get(KEEP_HISTORY), TIMEOUT).await?;
    let response = serde_json::from_slice::<KeepHistoryResponse>(&body)
        .ok()
        .filter(|response| response.member == other.id);
    // An invalid response, or one from another member at this address, counts as no response.
    response.ok_or_else(|| CapabilityError::Silent(capabilities::name(other)))
}
