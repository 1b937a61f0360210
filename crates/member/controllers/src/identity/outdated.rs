//! Stops a member that serves from an outdated member list, such as a member that was started from a disk
//! image of the time when it was the only voter.
//!
//! Such a member elects itself, and Raft ignores the real leader as an unknown peer. But a peer starts only
//! after its own addition is committed. So if a peer has sent a request, and a later linearizable read at
//! this member shows that the peer was never added, there are two clusters. That holds whatever the Raft
//! terms of the two clusters are, and also while the other cluster has no leader.
//!
//! The outdated one may also be the peer, if it is left over from an earlier cluster with the same IDs. So
//! [`super::decide`] judges from the peer's member list whether this member is outdated. An outdated member
//! never becomes a follower in the other cluster: it counts as damaged, and the file `member/outdated` keeps
//! it from starting again.

use std::collections::BTreeMap;
use std::time::Duration;

use apply::Cluster;
use clock::Backoff;
use datadir::{Action, Fact, Outdated};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::controller::evaluate;
use super::{Evidence, IdentityDecision, IdentityHost, RECENT};
use crate::Signing;
use crate::calls::members::{self, PROBE_TIMEOUT};
use crate::joining::ClusterInfo;

/// The most unknown peers that are remembered, and the most URLs of each. Limits are needed because any
/// request can add a peer.
const MAX_PEERS: usize = 16;
const MAX_URLS: usize = 4;

/// The first and the longest pause between two checks.
const INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// The peers that have sent requests, and that this member did not know then.
#[derive(Default)]
pub(super) struct UnknownPeers {
    peers: Mutex<BTreeMap<u64, Unknown>>,
    /// Notified when a request of such a peer is recorded.
    news: Notify,
}

#[derive(Clone)]
struct Unknown {
    urls: Vec<String>,
    /// Whether the peer remembers the ID of this member's data directory.
    has_met: bool,
    /// The time of the peer's last request.
    at: Duration,
}

impl UnknownPeers {
    /// Records a request of the unknown peer `id`, and forgets the peers whose last request is older than
    /// [`RECENT`].
    pub(super) fn note(&self, id: u64, mut urls: Vec<String>, has_met: bool, now: Duration) {
        let mut peers = self.peers.lock();
        peers.retain(|_, peer| now.saturating_sub(peer.at) < RECENT);
        if !urls.is_empty() && (peers.len() < MAX_PEERS || peers.contains_key(&id)) {
            urls.truncate(MAX_URLS);
            peers.insert(id, Unknown { urls, has_met, at: now });
            self.news.notify_one();
        }
    }
}

/// Marks the directory as outdated for a reason that no repair can remove. Without the mark, a supervisor
/// could restart this member at a time when the competing cluster is down and so cannot be detected. Returns
/// the reason, with the instructions for removing the mark.
pub(super) fn refuse_starts(host: &impl IdentityHost, reason: &str) -> String {
    let reason = format!(
        "{reason}. To keep this machine's data instead, stop the other cluster for good and delete {}",
        host.shared_identity().dir.path_of(Fact::Outdated).display()
    );
    mark(host, Outdated::OtherCluster(reason))
}

/// Records that the directory is outdated. Returns the explanation with which its next start is refused.
fn mark(host: &impl IdentityHost, outdated: Outdated) -> String {
    let dir = &host.shared_identity().dir;
    if let Err(error) = dir.update(|state| state.distrust.outdated = Some(outdated.clone())) {
        tracing::warn!(%error, "cannot write the file that marks this data directory as outdated; check the disk");
    }
    // The explanation is the text with which a start would be refused. That text is produced from a new state
    // that has only this mark, so it is the same even if the write above has failed.
    let mut marked = datadir::MemberState::default();
    marked.distrust.outdated = Some(outdated);
    marked.permits(Action::Start).expect_err("an outdated member does not start").explain(dir).to_string()
}

/// Returns the reason to stop once this member is known to be outdated.
pub(super) async fn monitor(host: &impl IdentityHost) -> String {
    let mut backoff = Backoff::new(INTERVAL, MAX_INTERVAL);
    let cluster_info = loop {
        host.shared_identity().unknown_peers.news.notified().await;
        if let Some(cluster_info) = find_newer_cluster(host).await {
            break cluster_info;
        }
        host.sleep(backoff.next_delay()).await;
    };
    let reason = mark(host, Outdated::OldImage);
    // A repair needs the present members, which this member's own data lacks.
    crate::repair::record_newer_members(host, &cluster_info);
    reason
}

/// Delays a restarted member before it serves. A member that is the only voter could serve at once, so it
/// first waits for `lone_start_delay`, which gives unknown peers the time to connect. Never returns if the
/// member is outdated.
pub(super) async fn wait_for_unknown_peers(host: &impl IdentityHost) {
    let has_served = host.cluster().members.get(&host.id()).is_some_and(|own| !own.client_urls.is_empty());
    if host.raft().is_alone() && has_served && !host.settings().lone_start_delay.is_zero() {
        host.sleep(host.settings().lone_start_delay).await;
    }
    while find_newer_cluster(host).await.is_some() {
        host.sleep(MAX_INTERVAL).await;
    }
}

/// The member list of the cluster that has gone on without this member, if there is one.
async fn find_newer_cluster(host: &impl IdentityHost) -> Option<ClusterInfo> {
    let mut peers = host.shared_identity().unknown_peers.peers.lock().clone();
    let is_unknown =
        |id: &u64, cluster: &Cluster| !cluster.members.contains_key(id) && !cluster.removed.contains(id);
    peers.retain(|id, peer| host.now().saturating_sub(peer.at) < RECENT && is_unknown(id, &host.cluster()));
    // After a forced start, unknown peers are expected. Without a leader, no read round can show that they
    // were never added.
    if peers.is_empty() || host.settings().force_new_cluster || host.raft().leader() == 0 {
        return None;
    }
    host.linearize().await.ok()?;
    let cluster = host.cluster();
    peers.retain(|id, _| is_unknown(id, &cluster));
    let query = async |id: u64, url: &String| {
        let cluster_info = members::query(host, url, Signing::Unsigned, PROBE_TIMEOUT).await?.cluster_info;
        // A repair may have given this member's address to a successor.
        let is_here = |other: &apply::Member| {
            other.id == host.id() || other.peer_urls.iter().any(|url| host.settings().peer_urls.contains(url))
        };
        let lists_both = cluster_info.members.iter().any(|other| other.id == id)
            && cluster_info.members.iter().any(is_here);
        (cluster_info.cluster_id == host.engine().cluster_id() && lists_both).then_some((id, cluster_info))
    };
    let mut requests = Vec::new();
    for (id, peer) in &peers {
        for url in &peer.urls {
            requests.push(query(*id, url));
        }
    }
    let responses: BTreeMap<u64, ClusterInfo> = join_all(requests).await.into_iter().flatten().collect();
    let responding: Vec<u64> = responses.keys().copied().collect();
    let is_newer = |(id, theirs): &(u64, ClusterInfo)| {
        let evidence = Evidence::UnknownPeer { theirs, has_met: peers[id].has_met, responding: &responding };
        evaluate(host, evidence) != IdentityDecision::Admit
    };
    responses.into_iter().find(is_newer).map(|(_, cluster_info)| cluster_info)
}
