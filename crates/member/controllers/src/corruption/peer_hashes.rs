//! Collects the hashes and checksums of this member and of all others, for the corruption checks.

use futures_util::future::join_all;
use mvcc::{HashKv, ReadError};

use super::CorruptionHost;
use crate::calls::hashes::{self, HashError, RemoteHash};
use crate::calls::sums::{self, SumsReport};

/// The response of another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerHash {
    /// The member ID.
    pub(crate) id: u64,
    /// Its hash, or why there is none.
    pub(crate) response: Result<RemoteHash, HashError>,
}

/// The hash at a revision (0 means the current one), and this member's current revision. The store remembers
/// the hashes that it took just before its latest compactions. If one of those compactions was to exactly
/// this revision, the remembered hash is returned.
pub async fn hash_at(host: &impl CorruptionHost, revision: i64) -> Result<(HashKv, i64), ReadError> {
    let current = host.store().current_revision();
    match host.store().compacted_hashes().into_iter().find(|hash| hash.revision == revision) {
        Some(hash) => Ok((hash, current)),
        None => Ok((host.hash_kv(revision).await?, current)),
    }
}

/// Requests the hashes of all other members at `revision`, concurrently. The URLs of each are tried in order.
pub(super) async fn request_hashes(host: &impl CorruptionHost, revision: i64) -> Vec<PeerHash> {
    request_hashes_of(host, revision, |_| true).await
}

/// As [`request_hashes`], for some of the members.
pub(super) async fn request_hashes_of(
    host: &impl CorruptionHost,
    revision: i64,
    is_asked: impl Fn(u64) -> bool,
) -> Vec<PeerHash> {
    let cluster = host.cluster();
    let others = cluster.members.values();
    let others =
        others.filter(|other| other.id != host.id() && !other.peer_urls.is_empty() && is_asked(other.id));
    join_all(others.map(|other| async {
        let mut response = Err(HashError::Failed("no URL".to_owned()));
        for url in &other.peer_urls {
            response = hashes::request(host, url, other.id, host.first_state(), revision).await;
            // An *unconfirmed* peer is one that may still have its data from before a restore, so its hash
            // proves nothing.
            if host.is_unconfirmed(other.id) {
                response = Err(HashError::Failed(
                    "the members may have been restored from different states".to_owned(),
                ));
            }
            let Err(error) = &response else { break };
            tracing::warn!(
                "local-member-id" = format!("{:x}", host.id()),
                "requested-revision" = revision,
                "remote-peer-endpoint" = url,
                %error,
                "failed hash kv request"
            );
        }
        PeerHash { id: other.id, response }
    }))
    .await
}

/// The checksum reports by member ID: first that of this member, then those of all members that respond.
pub(super) async fn request_sums(host: &impl CorruptionHost) -> Vec<(u64, SumsReport)> {
    let own = (host.id(), SumsReport::of(host));
    let cluster = host.cluster();
    // An unconfirmed peer may still have its data from before a restore, and is left out.
    let others =
        cluster.members.values().filter(|other| other.id != host.id() && !host.is_unconfirmed(other.id));
    let responses = join_all(others.map(|other| async {
        for url in &other.peer_urls {
            if let Some(report) = sums::request(host, url, other.id).await {
                return Some((other.id, report));
            }
        }
        None
    }));
    std::iter::once(own).chain(responses.await.into_iter().flatten()).collect()
}
