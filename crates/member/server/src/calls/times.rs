//! The times of revisions ([`crate::moments`]). A process asks the other members, or its sources, for those that it has missed.
//! etcd does not have this call.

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
use crate::{moments, spawn};

const TIMES: &str = api::access::Route::Times.path();

/// How often a process checks whether it has missed times, and how long it waits after a failed request.
const INTERVAL: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_secs(15);

/// The limits of a response. It has at most 5.4 MB.
const LIMIT: Duration = Duration::from_secs(10);
const LONGEST_RESPONSE: usize = 8 << 20;

/// The most seconds by which the clocks of both sides may differ.
const MAX_SKEW: u64 = 3;

#[derive(Serialize, Deserialize)]
struct Query {
    cluster: u64,
    incarnation: u64,
    /// The sender's clock.
    time: i64,
    /// The sender needs the times of the entries after this one.
    after: u64,
}

pub(super) async fn answer(member: &Arc<Member>, body: &[u8]) -> Response<Bytes> {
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
    match spawn::blocking(move || member.moments().share(query.after)).await {
        Ok(notes) => reply(StatusCode::OK, "application/octet-stream", notes),
        Err(_) => error(StatusCode::SERVICE_UNAVAILABLE, "server stopped"),
    }
}

/// How far one peer has been asked.
#[derive(Default)]
struct Asked {
    /// The number of this process's gaps at the last response, and its applied index then.
    gaps: Option<u64>,
    index: u64,
    retry_at: Duration,
}

/// Asks each peer once after the start, and again after each time that this process has missed.
pub(crate) async fn collect(member: &Arc<Member>) {
    let mut peers: BTreeMap<String, Asked> = BTreeMap::new();
    loop {
        for url in urls(member) {
            let index = member.moments().newest(0).index;
            let gaps = Some(member.moments().gaps());
            let asked = peers.entry(url.clone()).or_default();
            if asked.gaps == gaps || member.now() < asked.retry_at || member.moments().is_behind() {
                continue;
            }
            match inherit_from(member, &url, asked.index).await {
                Some(()) => *asked = Asked { gaps, index, retry_at: Duration::ZERO },
                None => asked.retry_at = member.now() + RETRY,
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

async fn inherit_from(member: &Arc<Member>, url: &str, after: u64) -> Option<()> {
    let incarnation = member.cluster().lineage.incarnation;
    let query = Query { cluster: member.cluster_id(), incarnation, time: unix_time(), after };
    let body = Bytes::from(serde_json::to_vec(&query).expect("numbers make JSON"));
    let mut request = client::post(TIMES, JSON, body);
    request.extensions_mut().insert(client::LongestResponse(LONGEST_RESPONSE));
    let response = client::send(member.credentials(), url, request, LIMIT).await.ok()?;
    let notes = (response.status() == StatusCode::OK).then(|| response.into_body())?;
    let member = Arc::clone(member);
    spawn::blocking(move || moments::inherit(&member, &notes)).await.ok()
}
