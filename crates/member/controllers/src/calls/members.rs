//! The request for the member list. Cairn adds headers that describe the responding process.

use std::time::Duration;

use backup::Origin;
use bytes::Bytes;
use go_compat::page::{error, reply};
use http::{HeaderName, HeaderValue, Response, StatusCode};
use peer::client;

use super::versions::DOWNGRADE_ENABLED;
use super::{CLUSTER_ID, JSON, Signing, Transport, hex};
use crate::identity::ProcessStatus;
use crate::joining::ClusterInfo;

/// The time limit of a *probe*: a request for the member list, which shows what runs at an address.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The headers with the fields of a [`Description`]. Lists are separated by commas, and structures are JSON.
const ORIGIN: HeaderName = HeaderName::from_static("x-cairn-origin");
const PROCESS: HeaderName = HeaderName::from_static("x-cairn-process");
const MACHINES: HeaderName = HeaderName::from_static("x-cairn-machines");
const PROCESS_STATUS: HeaderName = HeaderName::from_static("x-cairn-standing");

/// The header in which a former member, now a replica, returns the peer URLs of the present members.
const MOVED_TO: HeaderName = HeaderName::from_static("x-cairn-moved-to");

/// The path of the member list. A machine that is not a member yet responds there with its own state.
pub const MEMBERS: &str = api::access::Route::Members.path();

/// The reason why a response is not a member list.
#[derive(Debug, thiserror::Error)]
pub enum MemberListError {
    /// The status is not 200.
    #[error("unexpected status {0}")]
    Status(StatusCode),
    /// The body is invalid.
    #[error("the member list in the response cannot be parsed")]
    Body,
    /// The header with the cluster ID is missing or invalid.
    #[error("the response has no cluster ID")]
    ClusterId,
}

/// Encodes members as one line of JSON, with their IDs as numbers.
pub(super) fn encode<'a>(members: impl IntoIterator<Item = &'a apply::Member>) -> Response<Bytes> {
    let mut text = apply::to_json(&members.into_iter().collect::<Vec<_>>()).to_vec();
    text.push(b'\n');
    reply(StatusCode::OK, JSON, text)
}

/// Decodes a member's response.
pub fn decode(response: &Response<Bytes>) -> Result<ClusterInfo, MemberListError> {
    if response.status() != StatusCode::OK {
        return Err(MemberListError::Status(response.status()));
    }
    let members = apply::from_json(response.body()).ok_or(MemberListError::Body)?;
    let id = response.headers().get(CLUSTER_ID).and_then(|id| id.to_str().ok());
    let cluster_id = id.and_then(|id| u64::from_str_radix(id, 16).ok()).ok_or(MemberListError::ClusterId)?;
    Ok(ClusterInfo { cluster_id, members })
}

/// A member's description of itself. An etcd member reports none of the optional fields.
#[derive(Clone, Debug)]
pub struct Description {
    /// The member's cluster ID and member list.
    pub cluster_info: ClusterInfo,
    /// The state with which the member's log began. It has the default value unless Cairn knows that the
    /// member was restored.
    pub origin: Origin,
    /// The process number of the responding process. A process that receives its own number knows that it has
    /// queried its own address.
    pub process: Option<u64>,
    /// The peer URLs in the member's `--join` or `--initial-cluster`. The member checks that no second,
    /// competing cluster runs at these URLs.
    pub machines: Option<Vec<String>>,
    /// The member's ID, revision and time in service.
    pub status: Option<ProcessStatus>,
}

impl Description {
    pub(super) fn encode(&self) -> Response<Bytes> {
        let mut response = encode(&self.cluster_info.members);
        let headers = response.headers_mut();
        headers.insert(CLUSTER_ID, hex(self.cluster_info.cluster_id));
        headers.extend(self.process.map(|process| (PROCESS, hex(process))));
        for (name, bytes) in [
            (MACHINES, self.machines.as_ref().map(|urls| urls.join(",").into())),
            (ORIGIN, self.origin.state.is_some().then(|| apply::to_json(&self.origin))),
            (PROCESS_STATUS, self.status.as_ref().map(apply::to_json)),
        ] {
            headers.extend(bytes.and_then(|bytes| Some((name, HeaderValue::from_bytes(&bytes).ok()?))));
        }
        response
    }
}

/// Asks the process at `url` for its description. None if no member responds.
pub async fn query(
    network: &impl Transport,
    url: &str,
    signing: Signing,
    limit: Duration,
) -> Option<Description> {
    let response = network.send(url, client::get(MEMBERS), signing, limit).await.ok()?;
    let text = |name: HeaderName| response.headers().get(name)?.to_str().ok();
    Some(Description {
        cluster_info: decode(&response).ok()?,
        origin: text(ORIGIN).and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default(),
        process: text(PROCESS).and_then(|number| u64::from_str_radix(number, 16).ok()),
        machines: urls_in(&response, MACHINES),
        status: text(PROCESS_STATUS).and_then(|json| serde_json::from_str(json).ok()),
    })
}

/// True if the member at `url` completes a read round within `limit`. It then has a leader, and has applied
/// all that was committed before this call.
pub async fn has_quorum(network: &impl Transport, url: &str, limit: Duration) -> bool {
    // The request asks whether a downgrade is enabled, but the answer does not matter. It is used because no
    // other of etcd's requests between members runs a read round.
    let round = network.send(url, client::get(DOWNGRADE_ENABLED), Signing::Unsigned, limit).await;
    round.is_ok_and(|round| {
        round.status() == StatusCode::OK && matches!(&round.body()[..], b"true" | b"false")
    })
}

/// The member list at `url`, once that member has applied all that was committed before this call. None if it
/// has no quorum.
pub async fn request_current(network: &impl Transport, url: &str) -> Option<ClusterInfo> {
    if !has_quorum(network, url, PROBE_TIMEOUT).await {
        return None;
    }
    Some(query(network, url, Signing::Unsigned, PROBE_TIMEOUT).await?.cluster_info)
}

/// The response of a replica to a request that only members serve. A former member adds the peer URLs of the
/// cluster that has replaced its own.
pub fn of_replica(moved_to: Option<Vec<String>>) -> Response<Bytes> {
    let mut response = error(StatusCode::SERVICE_UNAVAILABLE, "this is a replica, and not a member");
    let urls = moved_to.and_then(|urls| HeaderValue::try_from(urls.join(",")).ok());
    response.headers_mut().extend(urls.map(|urls| (MOVED_TO, urls)));
    response
}

/// The peer URLs that a former member has added with [`of_replica`], if any.
pub(crate) fn moved_to(response: &Response<Bytes>) -> Option<Vec<String>> {
    urls_in(response, MOVED_TO)
}

fn urls_in(response: &Response<Bytes>, name: HeaderName) -> Option<Vec<String>> {
    Some(response.headers().get(name)?.to_str().ok()?.split(',').map(str::to_owned).collect())
}
