//! In a restored cluster, finds out which peers were restored from the same state, and stores the result.
//! Until then such a peer is *unconfirmed*, and is refused if it presents no origin. A peer that runs etcd
//! never presents one.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;

use super::controller::{evaluate, origin, update, with};
use super::{Evidence, IdentityDecision, IdentityHost, Probed};
use crate::Signing;
use crate::calls::hashes::{self, HashError};
use crate::calls::members::{PROBE_TIMEOUT, query};
use crate::corruption::hash_at;

/// How often a restored member probes its peers while it may be refusing one of them by mistake.
const INTERVAL: Duration = Duration::from_millis(500);

/// How often the member otherwise checks whether probes have become necessary.
const IDLE: Duration = Duration::from_secs(1);

pub(super) async fn monitor(host: &impl IdentityHost) -> Infallible {
    // `stored` is the origin as it is on disk, so it begins as the value that the start has read. The origin
    // in memory may already differ, if the thread that serves peers has confirmed members since then.
    let mut stored = host.shared_identity().at_start.identity.origin.clone();
    // A member that was not restored has nothing to confirm.
    if stored.state.is_none() {
        return std::future::pending().await;
    }
    loop {
        let cluster = host.cluster();
        let others = cluster.members.values().filter(|other| other.id != host.id());
        let unconfirmed = origin(host).unconfirmed;
        let needs_probes =
            host.raft().leader() == 0 || others.clone().any(|other| unconfirmed.contains(&other.id));
        if needs_probes {
            let urls = others.flat_map(|other| other.peer_urls.iter().map(|url| (other.id, url)));
            join_all(urls.map(|(id, url)| examine(host, id, url))).await;
        }
        let origin = origin(host);
        let new = origin.clone();
        // `update` writes the changed origin to disk. If that fails, the next iteration tries again.
        if origin != stored && update(host, |state| state.identity.origin = new).await.is_ok() {
            stored = origin;
        }
        crate::sleep_until_aligned_tick(host, if needs_probes { INTERVAL } else { IDLE }).await;
    }
}

/// Probes one peer, and records what its response proves.
async fn examine(host: &impl IdentityHost, id: u64, url: &str) {
    let Some(response) = query(host, url, Signing::Unsigned, PROBE_TIMEOUT).await else { return };
    let theirs = Probed { cluster_info: &response.cluster_info, origin: &response.origin };
    // `learn` returns true if the response confirms the peer.
    let learn = |has_same_hash| with(host, |own, view| own.learn(view, id, theirs, has_same_hash));
    // Computing a hash reads all data. So `learn` is first tried as if the hashes differed, and the hash is
    // requested only if an equal one would confirm the peer.
    if !learn(false)
        && evaluate(host, Evidence::Probe { from: id, theirs, has_same_hash: true })
            == IdentityDecision::Admit
        && has_restored_data(host, id, url).await
    {
        learn(true);
    }
}

/// Whether a peer has this member's data at the restored revision. If either has compacted that revision, the
/// data cannot be compared, and counts as equal.
async fn has_restored_data(host: &impl IdentityHost, id: u64, url: &str) -> bool {
    let revision = origin(host).revision;
    match hashes::request(host, url, id, None, revision).await {
        Ok(theirs) => {
            !hash_at(host, revision).await.is_ok_and(|(ours, _)| ours.contradicts(&theirs.at(ours.revision)))
        }
        Err(error) => matches!(error, HashError::Compacted),
    }
}
