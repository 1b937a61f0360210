//! After a handover, turns a member of the old cluster into a replica of the *successor*, which is the
//! promoted replica. The member keeps its data.
//!
//! Until the successor serves, the member stays in its fenced cluster with its client ports closed. So the
//! successor can always learn from the old cluster that the handover has happened, even after a crash. A
//! member that has missed the handover finds no leader any more, and learns of the handover from its former
//! peers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clock::Backoff;
use controllers::waits::{self, Work};

use crate::member::Member;
use crate::spawn;

/// The interval at which a member checks whether it has a leader.
const INTERVAL: Duration = Duration::from_secs(1);

/// Searches for a successor while the cluster has handed over or has no leader. Once a successor serves,
/// requests a restart as its replica. Never returns.
pub(crate) async fn follow_successor(member: &Member) {
    let source = loop {
        let lineage = member.cluster().lineage.clone();
        let has_handed_over = lineage.successor().is_some();
        // A cluster with incarnation 0 has never had a replica, and so cannot have a successor.
        let is_leaderless = || member.cluster().lineage.incarnation != 0 && member.raft().leader() == 0;
        let was_leaderless = is_leaderless();
        // Completes when the search must restart with other URLs: at a handover, which closes the client
        // ports by setting the flag `closing`, or when a leader is lost or found.
        let changed = async {
            if has_handed_over {
                return std::future::pending().await;
            }
            let leadership_changed = async {
                while is_leaderless() == was_leaderless {
                    controllers::sleep_until_aligned_tick(member, INTERVAL).await;
                }
            };
            clock::race(member.replication.closing.wait(), leadership_changed).await;
        };
        // The search covers the URLs that the fence names, and those of the members. While the cluster has a
        // leader and has not handed over, the list is left empty, so that the search only waits.
        let mut urls = lineage.fence.map(|fence| fence.peer_urls).unwrap_or_default();
        urls.extend(replica::ReplicaHost::member_urls(member));
        let urls: Vec<Arc<str>> =
            urls.into_iter().filter(|_| has_handed_over || was_leaderless).map(Arc::from).collect();
        tokio::select! {
            source = replica::find_successor(member, &urls, |_, _| {}) => break source,
            () = changed => {}
        }
    };
    tracing::warn!(
        source = &*source,
        "the promoted replica is now serving the cluster; this member restarts as a replica of it"
    );
    member.replication.closing.set();
    // Waits briefly until this member's replicas have fetched all entries, which spares them a snapshot.
    member.replication.feed.drain(member, member.raft().applied()).await;
    let backoff = Backoff::new(INTERVAL, 10 * INTERVAL);
    waits::retry(member, Work::ChangeOfRole, backoff, || retire(member, &source)).await;
    member.replication.restart.set();
    std::future::pending().await
}

/// Flushes the database, and records that the next start runs as a replica of `source`.
async fn retire(member: &Member, source: &str) -> io::Result<()> {
    super::flush(member).await?;
    let record = datadir::ReplicaRecord::of_former_member(
        super::random_id(),
        member.cluster_id(),
        vec![source.to_owned()],
    );
    let dir = member.config().dir();
    Ok(spawn::blocking(move || dir.update(|state| state.role.replica = Some(record))).await??)
}
