//! The HTTP requests for the versions of a member and of its cluster, and for whether the cluster is being
//! downgraded.

use std::time::Duration;

use api::ETCD_VERSION;
use apply::Cluster;
use bytes::Bytes;
use go_compat::page::{error, reply};
use http::{Response, StatusCode};
use peer::client;
use serde::{Deserialize, Serialize};

use super::{JSON, Signing, TEXT, Transport};
use crate::LocalMember;
use crate::membership::downgrade;

/// The path of a member's versions.
const VERSION: &str = api::access::Route::Version.path();
/// The path that reports whether a downgrade is in progress.
pub(super) const DOWNGRADE_ENABLED: &str = api::access::Route::DowngradeEnabled.path();

/// A member's response at `/version`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Versions {
    pub(crate) etcdserver: String,
    #[serde(default)]
    pub(crate) etcdcluster: String,
    #[serde(default)]
    pub(crate) storage: String,
}

impl Versions {
    /// The versions of this member and its cluster.
    pub(crate) fn of(cluster: &Cluster) -> Versions {
        Versions {
            etcdserver: ETCD_VERSION.to_owned(),
            etcdcluster: cluster.version.clone().unwrap_or_else(|| "not_decided".to_owned()),
            storage: cluster.storage_version().to_owned(),
        }
    }
}

/// Responds to `/version`, which both other members and clients request.
pub fn respond(member: &impl LocalMember) -> Response<Bytes> {
    let versions = serde_json::to_vec(&Versions::of(&member.cluster()));
    reply(StatusCode::OK, JSON, versions.expect("strings can be serialized"))
}

/// The versions of the member at `urls`; none if it does not respond.
pub(crate) async fn request(
    transport: &impl Transport,
    urls: &[String],
    limit: Duration,
) -> Option<Versions> {
    for url in urls {
        let Ok(response) = transport.send(url, client::get(VERSION), Signing::Unsigned, limit).await else {
            continue;
        };
        match serde_json::from_slice(response.body()) {
            Ok(versions) => return Some(versions),
            Err(error) => tracing::warn!(address = url, %error, "failed to unmarshal response"),
        }
    }
    None
}

/// Responds with whether the cluster is being downgraded, after a read round.
pub(super) async fn respond_downgrade_enabled(member: &impl LocalMember) -> Response<Bytes> {
    if let Err(failure) = member.linearize().await {
        return error(StatusCode::INTERNAL_SERVER_ERROR, &format!("failed linearized read: {failure}"));
    }
    reply(StatusCode::OK, TEXT, downgrade::is_enabled(&member.cluster()).to_string())
}

/// Whether the cluster is being downgraded, according to the first of `urls` that gives a valid response.
/// False if none does.
pub(crate) async fn request_downgrade_enabled(
    transport: &impl Transport,
    urls: &[&str],
    limit: Duration,
) -> bool {
    for url in urls {
        let response = transport.send(url, client::get(DOWNGRADE_ENABLED), Signing::Unsigned, limit).await;
        match response.as_ref().map(|response| &response.body()[..]) {
            Ok(b"true") => return true,
            Ok(b"false") => return false,
            _ => {}
        }
    }
    false
}
