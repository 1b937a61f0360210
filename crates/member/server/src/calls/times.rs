//! The peer request for samples of the time index ([`crate::revision_times`]). A process that was down or
//! behind does not know when the revisions of that period were written. It fills such a *gap* from the other
//! members, or from its sources. etcd does not have this request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use backup::unix_time;
use bytes::Bytes;
use go_compat::page::{error, reply};
use http::{Response, StatusCode};
use peer::client;
use serde::{Deserialize, Serialize};

use super::JSON;
use crate::member::Member;
use crate::{revision_times, spawn};

const TIMES: &str = api::access::Route::Times.path();

/// The time between two checks of the time index for new gaps.
const INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a failed request.
const RETRY: Duration = Duration::from_secs(15);

/// The timeout of a request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit of a response, in bytes. It leaves room above the largest real response, which has 5.4 MB.
const LONGEST_RESPONSE: usize = 8 << 20;

/// The most seconds by which the clocks of both sides may differ.
const MAX_SKEW: u64 = 3;

#[derive(Serialize, Deserialize)]
struct Query {
    cluster: u64,
    incarnation: u64,
    /// The sender's current Unix time, by which the receiver detects clock skew.
    time: i64,
    /// The sender needs the times of the entries after this index.
    after: u64,
}

pub(super) async fn respond(member: &Arc<Member>, body: &[u8]) -> Response<Bytes> {
    let Ok(query) = serde_json::from_slice::<Query>(body) else {
        return error(StatusCode::BAD_REQUEST, "the request is malformed");
    };
    if query.cluster != member.cluster_id() || query.incarnation != member.cluster().lineage.incarnation {
        return error(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch");
    }
    if query.time.abs_diff(unix_time()) > MAX_SKEW {
        return error(StatusCode::PRECONDITION_FAILED, "the clocks of the two members differ too much");
    }
    let member = Arc::clone(member);
    match spawn::blocking(move || member.time_index().share(query.after)).await {
        Ok(samples) => reply(StatusCode::OK, "application/octet-stream", samples),
        Err(_) => error(StatusCode::SERVICE_UNAVAILABLE, "server stopped"),
    }
}

/// The progress of the requests to one peer.
#[derive(Default)]
struct PeerProgress {
    /// The number of gaps in this process's time index when the peer last responded, or None before that.
    gaps: Option<u64>,
    /// The Raft index up to which this process's time index reached when the peer last responded. The next
    /// request asks for the samples after it.
    index: u64,
    /// The earliest time of the next request after a failure, on the member's clock.
    retry_at: Duration,
}

/// Requests samples from each peer once after the start, and again after each new gap. Never returns.
pub(crate) async fn collect(member: &Arc<Member>) {
    let mut peers: BTreeMap<String, PeerProgress> = BTreeMap::new();
    loop {
        for url in urls(member) {
            // `newest` returns the last applied state. Its argument is only copied into the result's time,
            // which is not needed here.
            let index = member.time_index().newest(0).index;
            let gaps = Some(member.time_index().gaps());
            let progress = peers.entry(url.clone()).or_default();
            // A request is sent only for a new gap, and only once this process has caught up, so that the gap
            // has an end.
            if progress.gaps == gaps || member.now() < progress.retry_at || member.time_index().is_behind() {
                continue;
            }
            match fetch_from(member, &url, progress.index).await {
                Some(()) => *progress = PeerProgress { gaps, index, retry_at: Duration::ZERO },
                None => progress.retry_at = member.now() + RETRY,
            }
        }
        controllers::sleep_until_aligned_tick(&**member, INTERVAL).await;
    }
}

/// The peer URLs of a replica's sources, or of the connected members.
fn urls(member: &Member) -> Vec<String> {
    match member.replication.upstream() {
        Some(upstream) => upstream.urls().iter().map(ToString::to_string).collect(),
        None => member.cluster().members.keys().filter_map(|id| member.peers().connected_url(*id)).collect(),
    }
}

async fn fetch_from(member: &Arc<Member>, url: &str, after: u64) -> Option<()> {
    let incarnation = member.cluster().lineage.incarnation;
    let query = Query { cluster: member.cluster_id(), incarnation, time: unix_time(), after };
    let body = Bytes::from(serde_json::to_vec(&query).expect("numbers make JSON"));
    let mut request = client::post(TIMES, JSON, body);
    request.extensions_mut().insert(client::LongestResponse(LONGEST_RESPONSE));
    let response = client::send(member.credentials(), url, request, TIMEOUT).await.ok()?;
    let samples = (response.status() == StatusCode::OK).then(|| response.into_body())?;
    let member = Arc::clone(member);
    // Merges the peer's samples into the time index, and saves it.
    spawn::blocking(move || revision_times::inherit(&member, &samples)).await.ok()
}
