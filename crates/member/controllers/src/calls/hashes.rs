//! The request for the hash of a member's data, in etcd's JSON.
//!
//! A hash is *ambiguous* if the store was compacted and has no keys. Such a hash depends on which old rows
//! are still on the disk, so two members with equal histories can have different ones.

use std::time::Duration;

use bytes::Bytes;
use go_compat::page::{error, reply};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use mvcc::{HashKv, ReadError};
use peer::client;
use serde::{Deserialize, Serialize};

use super::{CLUSTER_ID, FIRST_STATE, JSON, Signing, Transport, hex, with_cluster_id};
use crate::corruption::{CorruptionHost, hash_at};

const HASH_KV: &str = api::access::Route::HashKv.path();

/// The header with [`HashKv::is_ambiguous`] in a response. In a request, it shows that the sender understands
/// ambiguous hashes. etcd neither sends nor reads the header.
const AMBIGUOUS: HeaderName = HeaderName::from_static("x-cairn-ambiguous-hash");

/// The error texts that etcd returns in place of a hash.
const COMPACTED: &str = "mvcc: required revision has been compacted";
const FUTURE: &str = "mvcc: required revision is a future revision";
const OTHER_CLUSTER: &str = "cluster ID mismatch";

/// Another member's hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteHash {
    /// The hash of its keys.
    pub hash: u32,
    /// The compacted revision at the time of hashing.
    pub compact_revision: i64,
    /// The revision that the member was at when it responded.
    pub current_revision: i64,
    /// Whether the hash may be ambiguous. It is false if the member's store was never compacted, or if its
    /// response declares the hash unambiguous. See [`HashKv::is_ambiguous`].
    pub is_ambiguous: bool,
}

impl RemoteHash {
    /// Converts this hash to a [`HashKv`]. `revision` is the revision for which it was requested.
    pub fn at(&self, revision: i64) -> HashKv {
        let RemoteHash { hash, compact_revision, is_ambiguous, .. } = *self;
        HashKv { hash, compact_revision, revision, is_ambiguous }
    }
}

/// The reason why there is no hash.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HashError {
    /// The member has compacted this revision.
    #[error("{COMPACTED}")]
    Compacted,
    /// The member has not reached this revision.
    #[error("{FUTURE}")]
    Future,
    /// The member is of another cluster.
    #[error("{OTHER_CLUSTER}")]
    OtherCluster,
    /// Any other error.
    #[error("{0}")]
    Failed(String),
}

/// `etcdserverpb.HashKVRequest` as Go writes it in JSON.
#[derive(Serialize, Deserialize)]
struct HashRequestJson {
    #[serde(default)]
    revision: i64,
}

/// `etcdserverpb.HashKVResponse`, of which Go leaves out what is zero.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct HashResponseJson {
    header: HeaderJson,
    #[serde(skip_serializing_if = "is_zero")]
    hash: i64,
    #[serde(skip_serializing_if = "is_zero")]
    compact_revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    hash_revision: i64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct HeaderJson {
    #[serde(skip_serializing_if = "is_zero")]
    revision: i64,
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}

/// Responds with the hash of this member's data at a revision.
pub(super) async fn respond(host: &impl CorruptionHost, request: &Request<Bytes>) -> Response<Bytes> {
    // The ID of the cluster that the request is meant for.
    let expected_cluster = request.headers().get(CLUSTER_ID).filter(|id| !id.is_empty());
    if expected_cluster.is_some_and(|id| *id != hex(host.engine().cluster_id())) {
        return error(StatusCode::PRECONDITION_FAILED, OTHER_CLUSTER);
    }
    let Ok(HashRequestJson { revision }) = serde_json::from_slice(request.body()) else {
        return error(StatusCode::BAD_REQUEST, "error unmarshalling request");
    };
    // The hash, and this member's current revision.
    let mut found = hash_at(host, revision).await;
    // A request without the header comes from etcd, or from an early release.
    if !request.headers().contains_key(AMBIGUOUS)
        && let Ok((hash, _)) = &found
        && let Some(compact_revision) = misleading_compaction(host, revision, hash).await
    {
        found = Err(ReadError::Compacted { compact_revision });
    }
    match found {
        Ok((hash, current)) => {
            let response = HashResponseJson {
                header: HeaderJson { revision: current },
                hash: hash.hash.into(),
                compact_revision: hash.compact_revision,
                hash_revision: hash.revision,
            };
            let response = serde_json::to_vec(&response).expect("numbers make JSON");
            let mut response = reply(StatusCode::OK, JSON, response);
            let is_ambiguous = HeaderValue::from_static(if hash.is_ambiguous { "true" } else { "false" });
            response.headers_mut().insert(AMBIGUOUS, is_ambiguous);
            with_cluster_id(host, response)
        }
        Err(failure) => {
            let text = match failure {
                ReadError::Compacted { .. } => COMPACTED.to_owned(),
                ReadError::Future { .. } => FUTURE.to_owned(),
                ReadError::Storage(error) => error.to_string(),
            };
            tracing::warn!("requested-revision" = revision, error = text, "failed to get hashKV");
            error(StatusCode::BAD_REQUEST, &text)
        }
    }
}

/// Returns the store's compacted revision if `hash` is ambiguous, and a compaction has reached the requested
/// `revision` in the meantime. Such a hash may differ from the requester's although the histories are equal.
/// An etcd member would treat that as proof of corruption, so the caller responds with the error "compacted"
/// instead.
async fn misleading_compaction(host: &impl CorruptionHost, revision: i64, hash: &HashKv) -> Option<i64> {
    if !hash.is_ambiguous || revision <= hash.compact_revision {
        return None;
    }
    if host.raft().leader() != 0 {
        // The requester may have applied a compaction that this member has not applied yet, so a read round
        // catches up first. If the round fails, only the compactions that are already applied here are
        // considered.
        let _ = host.linearize().await;
    }
    Some(host.store().compact_revision()).filter(|compacted| *compacted >= revision)
}

/// Asks the member `id` at `url` for its hash at a revision. `first_state` is the origin of this member's
/// log, which is sent as a header.
pub async fn request(
    host: &impl CorruptionHost,
    url: &str,
    id: u64,
    first_state: Option<HeaderValue>,
    revision: i64,
) -> Result<RemoteHash, HashError> {
    request_within(host, (url, id), first_state, revision, time_limit(host)).await
}

/// The time limit for another member's hash. It grows with the database, because etcd reads all values for a
/// hash. A starting member uses only the request timeout, since a frozen peer would otherwise keep it from
/// serving.
pub fn time_limit(host: &impl CorruptionHost) -> Duration {
    const BYTES_PER_SECOND: u64 = 50_000_000;
    // `checked` is set once the start no longer waits for the initial corruption check.
    let is_serving = host.phases().checked.is_set();
    let bytes = if is_serving { host.engine().backend().size_in_use() } else { 0 };
    host.settings().request_timeout() + Duration::from_secs(bytes / BYTES_PER_SECOND)
}

/// As [`request`], with another time limit.
pub async fn request_within(
    host: &impl CorruptionHost,
    (url, id): (&str, u64),
    first_state: Option<HeaderValue>,
    revision: i64,
    limit: Duration,
) -> Result<RemoteHash, HashError> {
    let mut request = hash_request(host.engine().cluster_id(), revision);
    request.headers_mut().extend(first_state.map(|state| (FIRST_STATE, state)));
    request.headers_mut().insert(AMBIGUOUS, HeaderValue::from_static("true"));
    request.extensions_mut().insert(client::To(id));
    let response = host.send(url, request, Signing::Signed, limit).await;
    let response = response.map_err(|error| HashError::Failed(error.to_string()))?;
    let hash = decode(response.status(), response.body())?;
    let is_unambiguous = response.headers().get(AMBIGUOUS).is_some_and(|value| value == "false");
    Ok(RemoteHash { is_ambiguous: hash.is_ambiguous && !is_unambiguous, ..hash })
}

/// The revision of the etcd member at `url`. The hash response is the only place where etcd's peer port shows
/// it.
pub async fn revision_of_etcd(
    network: &impl Transport,
    url: &str,
    cluster_id: u64,
    limit: Duration,
) -> Option<i64> {
    let response = network.send(url, hash_request(cluster_id, 0), Signing::Unsigned, limit).await.ok()?;
    Some(decode(response.status(), response.body()).ok()?.current_revision)
}

fn hash_request(cluster_id: u64, revision: i64) -> Request<Bytes> {
    let body = serde_json::to_vec(&HashRequestJson { revision }).expect("numbers make JSON");
    let mut request = client::post(HASH_KV, JSON, body);
    *request.method_mut() = Method::GET;
    request.headers_mut().insert(CLUSTER_ID, hex(cluster_id));
    request
}

fn decode(status: StatusCode, body: &[u8]) -> Result<RemoteHash, HashError> {
    let text = String::from_utf8_lossy(body);
    match status {
        StatusCode::OK => {
            let unreadable = || HashError::Failed(format!("cannot parse the hash response: {text}"));
            let reply: HashResponseJson = serde_json::from_slice(body).map_err(|_| unreadable())?;
            Ok(RemoteHash {
                hash: u32::try_from(reply.hash).map_err(|_| unreadable())?,
                compact_revision: reply.compact_revision,
                current_revision: reply.header.revision,
                // etcd does not report ambiguity, so any hash of a compacted store may be ambiguous.
                is_ambiguous: reply.compact_revision > 0,
            })
        }
        StatusCode::BAD_REQUEST if text.contains(COMPACTED) => Err(HashError::Compacted),
        StatusCode::BAD_REQUEST if text.contains(FUTURE) => Err(HashError::Future),
        StatusCode::PRECONDITION_FAILED if text.contains(OTHER_CLUSTER) => Err(HashError::OtherCluster),
        _ => Err(HashError::Failed(format!("unknown error: {}", text.trim_end()))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// What etcd 3.5.1 and 3.7.1 respond.
    #[test]
    fn etcd_hash_responses_are_decoded() {
        let decode = |status: u16, text: &str| decode(StatusCode::from_u16(status).unwrap(), text.as_bytes());
        let response = |hash, compact_revision, current_revision| {
            Ok(RemoteHash { hash, compact_revision, current_revision, is_ambiguous: compact_revision > 0 })
        };
        let older = r#"{"header":{"revision":7},"hash":4063574387,"compact_revision":-1}"#;
        assert_eq!(decode(200, older), response(4_063_574_387, -1, 7));
        let newer = r#"{"header":{"revision":9},"hash":1,"compact_revision":3,"hash_revision":8}"#;
        assert_eq!(decode(200, newer), response(1, 3, 9));
        assert_eq!(decode(200, r#"{"header":{}}"#), response(0, 0, 0), "Go leaves out what is zero");
        assert_eq!(decode(400, "mvcc: required revision has been compacted\n"), Err(HashError::Compacted));
        assert_eq!(decode(400, "mvcc: required revision is a future revision\n"), Err(HashError::Future));
        assert_eq!(decode(412, "cluster ID mismatch\n"), Err(HashError::OtherCluster));
        for (status, text) in [(400, "else"), (500, ""), (200, "{"), (200, r#"{"hash":-1}"#), (404, "?")] {
            assert!(matches!(decode(status, text), Err(HashError::Failed(_))), "{status} {text}");
        }
    }

    #[test]
    fn hash_requests_and_responses_match_etcds_json() {
        assert_eq!(serde_json::to_string(&HashRequestJson { revision: 7 }).unwrap(), r#"{"revision":7}"#);
        let reply = HashResponseJson {
            header: HeaderJson { revision: 2 },
            hash: 5,
            compact_revision: -1,
            hash_revision: 0,
        };
        let text = r#"{"header":{"revision":2},"hash":5,"compact_revision":-1}"#;
        assert_eq!(serde_json::to_string(&reply).unwrap(), text);
    }
}
