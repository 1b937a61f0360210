//! Keeps the [`DirectoryIds`] of a member in its data directory, and stops a member that a majority refuses.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use datadir::{DataDir, MemberState};

use super::duty::{judge, origin, update, with};
use super::{DirectoryIds, Evidence, IdentityHost, Stop, Verdict};

/// How often a member checks whether a peer that it has met has begun to take part.
const INTERVAL: Duration = Duration::from_millis(50);

/// The IDs in `state`. If it has none, stores new ones, with an ID from `number`. `is_new` is true if no leader has written
/// to the member's log, or if the directory has had that number since its creation.
///
/// `--force-new-cluster` gives the directory another ID. Members that it has left behind, known or not, then have not met this
/// directory, and cannot show it to be outdated.
pub fn open_directory_ids(
    dir: &DataDir,
    state: &MemberState,
    number: u64,
    is_new: bool,
    is_forced: bool,
) -> DirectoryIds {
    let peers = match state.identity.directory_ids.clone() {
        Some(ids) if !is_forced => return ids,
        stored => stored.unwrap_or_default().peers,
    };
    let own = if is_new { number | 1 } else { (number | 2) & !1 };
    let ids = DirectoryIds { own, peers };
    // A member must start on a full disk. It presents no ID then.
    dir.update(|state| state.identity.directory_ids = Some(ids.clone())).map(|()| ids).unwrap_or_default()
}

/// Remembers the directories of the peers. Ends with the reason once a majority of the voters refuses this member.
pub(super) async fn monitor(host: &impl IdentityHost) -> String {
    loop {
        match judge(host, Evidence::Refusals) {
            Verdict::Stop(Stop::OtherDirectory) => {
                return format!(
                    "a majority of the voting members has a different cluster history from this data \
                     directory: member {:x} was started with an emptied directory, or this disk is from an \
                     earlier cluster with the same IDs. If this is the right disk and the other members \
                     were emptied, start this member with --force-new-cluster. Otherwise remove this member \
                     with `cairn member remove`, and add it again with an empty data directory",
                    host.id()
                );
            }
            // Unless it is repaired it waits for the operator's restore, refused by all.
            Verdict::Stop(Stop::OtherOrigin) if host.settings().auto_repair => {
                // The backup has the data of a member that was restored and has not written since.
                let origin = origin(host);
                if origin.state.is_none() || host.store().current_revision() > origin.revision {
                    crate::repair::keep_only_copy(host);
                }
                if !host.repairs().may_be_only_copy() {
                    let damage = "a majority of the members was restored from another state";
                    host.repairs().note_damage(damage.to_owned());
                }
            }
            _ => {}
        }
        let has_waiting = remember(host).await;
        host.sleep(INTERVAL).await;
        remember_etcd(host).await;
        if !has_waiting {
            host.shared_identity().news.notified().await;
        }
    }
}

/// Stores that a peer runs etcd. After a restart, that peer may be silent when a doubtful learner is applied.
async fn remember_etcd(host: &impl IdentityHost) {
    let shared = host.shared_identity();
    if shared.met_etcd.load(Ordering::Relaxed) || host.oldest_etcd().is_none() {
        return;
    }
    match update(host, |state| state.peers.has_met_etcd = true).await {
        Ok(()) => shared.met_etcd.store(true, Ordering::Relaxed),
        Err(error) => tracing::warn!(%error, "cannot record that a peer runs etcd"),
    }
}

/// Stores the IDs of the peers that take part in the cluster. Returns true if others may do so later.
async fn remember(host: &impl IdentityHost) -> bool {
    // The peers' thread takes the lock of the identity, so it is asked before.
    let presented: Vec<u64> = host.shared_identity().lock().presented.keys().copied().collect();
    let connection = |id| (id, host.dials(id).then(|| host.connected_for(id).is_some()));
    let connections: BTreeMap<u64, Option<bool>> = presented.into_iter().map(connection).collect();
    let (changed, has_waiting) = with(host, |identity, view| {
        let has_changed = identity.remember(view, |id| connections.get(&id).copied().unwrap_or(Some(false)));
        (has_changed.then(|| identity.directories().clone()), identity.has_new_peers())
    });
    // Without an ID of its own the file would keep the next start from making one.
    if let Some(ids) = changed.filter(|ids| ids.own != 0)
        && let Err(error) = update(host, |state| state.identity.directory_ids = Some(ids)).await
    {
        tracing::warn!(%error, "cannot record the directory IDs of the peers");
    }
    has_waiting
}
