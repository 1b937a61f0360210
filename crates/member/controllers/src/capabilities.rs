//! Checks that all members understand one of Cairn's own log entries (`proto/cairnpb/log.proto`) before it is
//! proposed.
//!
//! The cluster version does not distinguish Cairn from etcd, or one release from another. So the members are
//! queried before a feature is enabled. Entries that only continue a feature, such as a compaction floor or
//! the end of a fence, need no check.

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

/// A group of Cairn's own entries, which a member understands either all or not at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    /// The entry that sets the incarnation, the ID by which replicas recognize the cluster.
    Incarnation,
    /// The entries of a planned promotion of a replica, which fence the cluster against writes.
    Fence,
    /// The entries for tenants, compaction floors and kept history.
    Tenancy,
}

impl Capability {
    /// Whether the entries of this capability may be proposed while a member does not respond.
    fn tolerates_silence(self, cluster: &Cluster) -> bool {
        match self {
            // If the silent member runs etcd, it skips this entry. The later check for `Fence` detects the
            // skipped entry, and fails with `OtherIncarnation`.
            Capability::Incarnation => true,
            Capability::Fence => false,
            // If tenants or kept history are in use already, every member has passed this check before.
            // `cairn status` reports a member that has missed a tenant's settings.
            Capability::Tenancy => cluster.tenancy.is_on(),
        }
    }
}

/// The reason why one of Cairn's own entries cannot be proposed. Each variant has the name of the member
/// concerned.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CapabilityError {
    /// The member runs etcd, and would skip the entry or stop at it.
    #[error("member {0} runs etcd; switch it to Cairn first")]
    RunsEtcd(String),
    /// The member does not respond, so it may run etcd.
    #[error("member {0} does not respond; start it, or remove it from the cluster")]
    Silent(String),
    /// The member has another incarnation than this member, because one of the two skipped the entry that
    /// sets it while it ran etcd.
    #[error(
        "member {0} has missed entries that the promotion of a replica needs, while it ran etcd; \
         replace it first"
    )]
    OtherIncarnation(String),
}

/// Checks that all members have a capability, and returns their IDs in order. Call it after a read round.
pub async fn require_all(
    host: &impl MembershipHost,
    capability: Capability,
) -> Result<Vec<u64>, CapabilityError> {
    let cluster = host.cluster();
    let mut checks = Vec::new();
    for other in cluster.members.values() {
        if other.id != host.id() {
            checks.push(require(host, other, capability));
        }
    }
    for checked in join_all(checks).await {
        match checked {
            Err(CapabilityError::Silent(_)) if capability.tolerates_silence(&cluster) => {}
            checked => checked?,
        }
    }
    Ok(cluster.members.keys().copied().collect())
}

async fn require(
    host: &impl MembershipHost,
    other: &Member,
    capability: Capability,
) -> Result<(), CapabilityError> {
    match capability {
        Capability::Incarnation | Capability::Fence => greet(host, other).await,
        // Requests the member's `--keep-history`. Every release that knows this request also supports the
        // tenancy entries, so the returned value is not needed.
        Capability::Tenancy => keep_history::request(host, other).await.map(drop),
    }
}

/// Sends the first request of the replica protocol to a member, and checks the incarnation in the response.
/// etcd does not know the request.
async fn greet(host: &impl MembershipHost, other: &Member) -> Result<(), CapabilityError> {
    let greeting = wire::encode(&wire::Request::default());
    let request = client::post(wire::PATH, "application/octet-stream", greeting);
    let body = probe(host, other, request, host.settings().peer_timeout()).await?;
    // `source` is the responder's description of itself.
    let source = wire::decode::<wire::Response>(&body).map(|response| response.source);
    match source.filter(|source| source.id == other.id) {
        Some(source) if source.incarnation == host.cluster().lineage.incarnation => Ok(()),
        Some(_) => Err(CapabilityError::OtherIncarnation(name(other))),
        None => Err(CapabilityError::Silent(name(other))),
    }
}

/// Sends a request that etcd does not know, and returns the body of the response.
pub(crate) async fn probe(
    host: &impl MembershipHost,
    other: &Member,
    request: Request<Bytes>,
    limit: Duration,
) -> Result<Bytes, CapabilityError> {
    for url in membership::urls_of(host, other) {
        let signed = addressed(other.id, request.clone());
        let refusal = match host.send(&url, signed, Signing::Signed, limit).await {
            Ok(response) if response.status() == StatusCode::OK => return Ok(response.into_body()),
            // The member has not proved that it has the cluster secret. Its response to an unsigned request
            // shows whether it runs etcd.
            Err(ClientError::Io(error)) if error.kind() == ErrorKind::PermissionDenied => {
                host.send(&url, request.clone(), Signing::Unsigned, limit).await
            }
            refusal => refusal,
        };
        if let Ok(StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) =
            refusal.map(|refusal| refusal.status())
        {
            return Err(CapabilityError::RunsEtcd(name(other)));
        }
    }
    Err(CapabilityError::Silent(name(other)))
}

/// The name of a member, or its ID before its first start.
pub(crate) fn name(member: &Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() }
}
