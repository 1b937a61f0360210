//! Stops a member that serves from an outdated member list, such as an image from the time when it was the only voter.
//!
//! Such a member elects itself, and Raft refuses the real leader as a stranger. But a member starts only after its addition is
//! committed. So if a peer has sent a request, and a later linearizable read shows that it was never added, there are two
//! clusters. That holds whatever their terms are, and also while the other one has no leader.
//!
//! The peer may itself be left from an earlier cluster with the same IDs, so [`duties::identity::decide`] judges its member list. An
//! outdated member never follows the others: it counts as damaged, and the file `member/outdated` keeps it from starting again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use apply::Cluster;
use datadir::StateFile;
use duties::calls::members::{MEMBERS, decode};
use duties::identity::{Evidence, RECENT, Verdict};
use futures_util::future::join_all;
use parking_lot::Mutex;
use peer::client;
use tokio::sync::Notify;

use super::identity;
use crate::bootstrap::StartError;
use crate::calls::members::Known;
use crate::config::Config;
use crate::member::Member;

/// The most unknown peers that are kept, and the most URLs of each: any request can add one.
const MAX_PEERS: usize = 16;
const MAX_URLS: usize = 4;

/// The time limit for the member list of an unknown peer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The pause between two checks.
const INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// The peers that have sent requests, and that this member did not know then.
#[derive(Default)]
pub(crate) struct UnknownPeers {
    peers: Mutex<BTreeMap<u64, Unknown>>,
    news: Notify,
}

#[derive(Clone)]
struct Unknown {
    urls: Vec<String>,
    /// It remembers this member's data directory.
    has_met: bool,
    at: Instant,
}

impl UnknownPeers {
    pub(super) fn note(&self, id: u64, mut urls: Vec<String>, has_met: bool) {
        let mut peers = self.peers.lock();
        peers.retain(|_, peer| peer.at.elapsed() < RECENT);
        if !urls.is_empty() && (peers.len() < MAX_PEERS || peers.contains_key(&id)) {
            urls.truncate(MAX_URLS);
            peers.insert(id, Unknown { urls, has_met, at: Instant::now() });
            self.news.notify_one();
        }
    }
}

fn reason(config: &Config) -> String {
    format!(
        "the cluster has members that this data directory does not know: it is an old image, or was emptied. Writes that this \
         member has accepted since are not in the cluster. Remove it with `etcdctl member remove` at another member, and add it \
         again with an empty data directory. To keep this data instead, stop the other members for good and delete {}",
        config.dir().path(StateFile::Outdated).display()
    )
}

/// Marks the directory as outdated for a reason that no repair can help. Returns that with the way to undo it.
pub(crate) fn refuse_starts(config: &Config, reason: &str) -> String {
    let path = config.dir().path(StateFile::Outdated);
    let reason = format!(
        "{reason}. To keep this data instead, stop that cluster for good and delete {}",
        path.display()
    );
    if let Err(error) = config.dir().write_bytes(StateFile::Outdated, reason.as_bytes()) {
        tracing::warn!(%error, "cannot create or remove the file");
    }
    reason
}

/// Refuses a directory that an earlier process has found outdated. `--force-new-cluster` accepts it.
pub(crate) fn check_start(config: &Config) -> Result<(), StartError> {
    let dir = config.data_dir.clone();
    match config.dir().read_bytes(StateFile::Outdated)? {
        None => Ok(()),
        Some(_) if config.force_new_cluster => Ok(config.dir().remove(StateFile::Outdated)?),
        Some(text) if text.is_empty() => Err(StartError::Damaged(dir, reason(config))),
        Some(text) => Err(StartError::NotOurs(dir, String::from_utf8_lossy(&text).into_owned())),
    }
}

/// Ends with the reason once this member is known to be outdated.
pub(crate) async fn monitor(member: &Arc<Member>) -> String {
    let mut pause = INTERVAL;
    let known = loop {
        member.unknown_peers.news.notified().await;
        if let Some(known) = find_newer_cluster(member).await {
            break known;
        }
        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(MAX_INTERVAL);
    };
    if let Err(error) = member.config().dir().mark(StateFile::Outdated) {
        tracing::warn!(%error, "cannot create or remove the file");
    }
    duties::repair::record_newer_members(&**member, &known);
    reason(member.config())
}

/// Waits before a restarted member serves. The only voter needs no peer to do so, and gives unknown ones the time to connect.
/// Never ends if the member is outdated.
pub(crate) async fn wait_for_unknown_peers(member: &Arc<Member>) {
    let has_served =
        member.cluster().members.get(&member.id()).is_some_and(|own| !own.client_urls.is_empty());
    if member.raft().is_alone() && has_served && !member.config().lone_start_delay.is_zero() {
        tokio::time::sleep(member.config().lone_start_delay).await;
    }
    while find_newer_cluster(member).await.is_some() {
        tokio::time::sleep(MAX_INTERVAL).await;
    }
}

/// The member list of the cluster that has gone on without this member, if there is one.
async fn find_newer_cluster(member: &Arc<Member>) -> Option<Known> {
    let mut peers = member.unknown_peers.peers.lock().clone();
    let is_unknown =
        |id: &u64, cluster: &Cluster| !cluster.members.contains_key(id) && !cluster.removed.contains(id);
    peers.retain(|id, peer| peer.at.elapsed() < RECENT && is_unknown(id, &member.cluster()));
    if peers.is_empty() || member.config().force_new_cluster || member.raft().leader() == 0 {
        return None;
    }
    member.linearize().await.ok()?;
    let cluster = member.cluster();
    peers.retain(|id, _| is_unknown(id, &cluster));
    let ask = async |id: u64, url: &String| {
        let response =
            client::send(&member.config().peer_tls, url, client::get(MEMBERS), TIMEOUT).await.ok()?;
        let known = decode(&response).ok()?;
        // A repair may have given this member's address to a successor.
        let is_here = |other: &apply::Member| {
            other.id == member.id()
                || other.peer_urls.iter().any(|url| member.config().peer_urls.contains(url))
        };
        let lists_both =
            known.members.iter().any(|other| other.id == id) && known.members.iter().any(is_here);
        (known.cluster_id == member.cluster_id() && lists_both).then_some((id, known))
    };
    let mut questions = Vec::new();
    for (id, peer) in &peers {
        for url in &peer.urls {
            questions.push(ask(*id, url));
        }
    }
    let answers: BTreeMap<u64, Known> = join_all(questions).await.into_iter().flatten().collect();
    let responding: Vec<u64> = answers.keys().copied().collect();
    let is_newer = |(id, theirs): &(u64, Known)| {
        let evidence = Evidence::Stranger { theirs, has_met: peers[id].has_met, responding: &responding };
        identity::judge(member, evidence) != Verdict::Admit
    };
    answers.into_iter().find(is_newer).map(|(_, known)| known)
}
