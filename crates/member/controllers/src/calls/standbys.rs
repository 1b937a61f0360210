//! A replica reports its peer URLs to the members. When the reports stop, the members query the replica to
//! learn whether it was promoted.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use go_compat::page::{error, reply};
use http::{Request, Response, StatusCode};
use peer::client;
use serde::{Deserialize, Serialize};

use super::members::PROBE_TIMEOUT;
use super::{JSON, Signing, TEXT, Transport};
use crate::identity::note_standby;
use crate::{IdentityHost, LocalMember};

const STANDBYS: &str = api::access::Route::Standbys.path();

/// The time between two reports of a replica.
pub(crate) const INTERVAL: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
struct Report {
    incarnation: u64,
    peer_urls: Vec<String>,
}

/// Runs on a member, and records a replica's report if the replica copies this incarnation of the cluster.
pub(super) async fn respond(host: &impl IdentityHost, request: &Request<Bytes>) -> Response<Bytes> {
    let Some(Report { incarnation, peer_urls }) = apply::from_json(request.body()) else {
        return error(StatusCode::BAD_REQUEST, "the request is malformed");
    };
    if incarnation == host.cluster().lineage.incarnation {
        note_standby(host, peer_urls).await;
        return reply(StatusCode::OK, TEXT, Bytes::new());
    }
    error(
        StatusCode::CONFLICT,
        "this member belongs to another incarnation: the cluster or the replica was restored, recreated or \
         promoted",
    )
}

/// Runs on a replica, and periodically sends its peer URLs to all members, not only to the one that it copies
/// from.
pub async fn report(replica: &(impl LocalMember + Transport)) -> Infallible {
    loop {
        let cluster = replica.cluster();
        let peer_urls = replica.settings().peer_urls.clone();
        let body = apply::to_json(&Report { incarnation: cluster.lineage.incarnation, peer_urls });
        let post = || client::post(STANDBYS, JSON, body.clone());
        let urls = cluster.members.values().flat_map(|member| &member.peer_urls);
        // Failures are ignored, since the report is sent again after the interval.
        join_all(urls.map(|url| replica.send(url, post(), Signing::Signed, PROBE_TIMEOUT))).await;
        crate::sleep_until_aligned_tick(replica, INTERVAL).await;
    }
}
