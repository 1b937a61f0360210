//! The gate for Cairn's own log entries (`proto/cairnpb/log.proto`).
//!
//! The cluster version cannot tell Cairn from etcd, or one release from another. So the members are asked before a feature is
//! switched on. Entries that only continue a feature, such as a floor or the end of a fence, need no gate.

use std::io::ErrorKind;
use std::time::Duration;

use apply::{Cluster, Member};
use bytes::Bytes;
use futures_util::future::join_all;
use http::{Request, StatusCode};
use peer::client::{self, ClientError};
use replica::wire;

use crate::calls::{addressed, keep_history};
use crate::{MembershipHost, Signing, membership};

/// A group of entries that a member understands or does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    /// The identity by which replicas know the cluster.
    Incarnation,
    /// The steps of a planned promotion.
    Fence,
    /// Tenants, floors and kept history.
    Tenancy,
}

impl Capability {
    /// Whether its entries may be proposed while a member does not respond.
    fn tolerates_silence(self, cluster: &Cluster) -> bool {
        match self {
            // A member that skips it is found before a fence.
            Capability::Incarnation => true,
            Capability::Fence => false,
            // The member has shown before that it knows tenants. `cairn status` reports a rule that it lacks.
            Capability::Tenancy => cluster.tenancy.is_on(),
        }
    }
}

/// The member that keeps an entry from being proposed, by its name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// It would skip the entry, or stop at it.
    #[error("member {0} runs etcd; switch it to Cairn first")]
    TooOld(String),
    /// It might.
    #[error("member {0} does not respond; start it, or remove it from the cluster")]
    Silent(String),
    /// It or this member has skipped an incarnation.
    #[error(
        "member {0} has missed entries that the promotion of a replica needs, while it ran etcd; \
         replace it first"
    )]
    OtherIncarnation(String),
}

/// Checks that all members have a capability, and returns their IDs in order. Call it after a read round.
pub async fn require_all(host: &impl MembershipHost, capability: Capability) -> Result<Vec<u64>, Obstacle> {
    let cluster = host.cluster();
    let mut checks = Vec::new();
    for other in cluster.members.values() {
        if other.id != host.id() {
            checks.push(require(host, other, capability));
        }
    }
    for checked in join_all(checks).await {
        match checked {
            Err(Obstacle::Silent(_)) if capability.tolerates_silence(&cluster) => {}
            checked => checked?,
        }
    }
    Ok(cluster.members.keys().copied().collect())
}

async fn require(host: &impl MembershipHost, other: &Member, capability: Capability) -> Result<(), Obstacle> {
    match capability {
        Capability::Incarnation | Capability::Fence => greet(host, other).await,
        Capability::Tenancy => keep_history::request(host, other).await.map(drop),
    }
}

/// Greets a member as a replica does. Cairn responds with its incarnation.
async fn greet(host: &impl MembershipHost, other: &Member) -> Result<(), Obstacle> {
    let greeting = wire::encode(&wire::Request::default());
    let request = client::post(wire::PATH, "application/octet-stream", greeting);
    let body = probe(host, other, request, host.settings().peer_timeout()).await?;
    let source = wire::decode::<wire::Response>(&body).map(|response| response.source);
    match source.filter(|source| source.id == other.id) {
        Some(source) if source.incarnation == host.cluster().lineage.incarnation => Ok(()),
        Some(_) => Err(Obstacle::OtherIncarnation(name(other))),
        None => Err(Obstacle::Silent(name(other))),
    }
}

/// Sends a request that etcd does not know, and returns the body of the response.
pub(crate) async fn probe(
    host: &impl MembershipHost,
    other: &Member,
    request: Request<Bytes>,
    limit: Duration,
) -> Result<Bytes, Obstacle> {
    for url in membership::urls_of(host, other) {
        let signed = addressed(other.id, request.clone());
        let refusal = match host.send(&url, signed, Signing::Signed, limit).await {
            Ok(response) if response.status() == StatusCode::OK => return Ok(response.into_body()),
            // It has not proved the secret. Its response to an unsigned request shows why.
            Err(ClientError::Io(error)) if error.kind() == ErrorKind::PermissionDenied => {
                host.send(&url, request.clone(), Signing::Unsigned, limit).await
            }
            refusal => refusal,
        };
        if let Ok(StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) =
            refusal.map(|refusal| refusal.status())
        {
            return Err(Obstacle::TooOld(name(other)));
        }
    }
    Err(Obstacle::Silent(name(other)))
}

/// The name of a member, or its ID before its first start.
pub(crate) fn name(member: &Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() }
}
