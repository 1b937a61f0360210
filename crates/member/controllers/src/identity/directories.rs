//! Keeps the [`DirectoryIds`] of a member in its data directory, and stops a member that a majority refuses.
//!
//! A *directory ID* is a random number that identifies a data directory. Each member presents its own in
//! requests, and remembers those of its peers, so that an emptied or foreign disk is noticed.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use datadir::{DataDir, MemberState};

use super::controller::{evaluate, origin, update, with};
use super::{DirectoryIds, Evidence, IdentityDecision, IdentityHost, Stop};

/// A peer's directory ID is stored only once that peer has started. This is the interval at which a member
/// checks for that.
const INTERVAL: Duration = Duration::from_millis(50);

/// Returns the directory IDs in `state`. If there are none, stores an ID that is derived from the random
/// `number`. `is_new` is true if no leader has written to the member's log, or if `number` dates from the
/// creation of the directory. Such a directory gets an odd ID, and any other an even one. Peers take a
/// changed ID as proof of an emptied directory only if the new ID is odd.
///
/// `--force-new-cluster` (`is_forced`) gives the directory another ID. The members that it has left behind
/// then do not remember this directory, and so cannot prove it to be outdated.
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
    // Setting the second bit keeps an even ID from being 0, which means "no ID".
    let own = if is_new { number | 1 } else { (number | 2) & !1 };
    let ids = DirectoryIds { own, peers };
    // A member must be able to start on a full disk. If the write fails, it presents no ID.
    dir.update(|state| state.identity.directory_ids = Some(ids.clone())).map(|()| ids).unwrap_or_default()
}

/// Stores the directory IDs of the peers. Returns the reason to stop once a majority of the voters refuses
/// this member.
pub(super) async fn monitor(host: &impl IdentityHost) -> String {
    loop {
        match evaluate(host, Evidence::Refusals) {
            IdentityDecision::Stop(Stop::OtherDirectory) => {
                return format!(
                    "a majority of the voting members has a different cluster history from this data \
                     directory: member {:x} was started with an emptied directory, or this disk is from an \
                     earlier cluster with the same IDs. If this is the right disk and the other members \
                     were emptied, start this member with --force-new-cluster. Otherwise remove this member \
                     with `cairn member remove`, and add it again with an empty data directory",
                    host.id()
                );
            }
            // Without `--auto-repair`, the member keeps running, refused by all, until the operator restores
            // it.
            IdentityDecision::Stop(Stop::OtherOrigin) if host.settings().auto_repair => {
                // A member that was restored and has not written since has nothing to lose, since the backup
                // has its data. `origin.state` is `None` for a member whose log began empty.
                let origin = origin(host);
                if origin.state.is_none() || host.store().current_revision() > origin.revision {
                    // The member may have writes that no other member has, so no repair may discard its data.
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
            // Nothing changes until a peer sends a request.
            host.shared_identity().news.notified().await;
        }
    }
}

/// Stores that a peer runs etcd. etcd may reject an entry that adds a learner, and this member must apply
/// that entry in the same way. So it must know of the etcd peer after a restart too, when that peer may be
/// unreachable.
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

/// Stores the directory IDs of the peers that have started. Returns true if other peers have presented IDs
/// that cannot be stored yet.
async fn remember(host: &impl IdentityHost) -> bool {
    // The peer thread takes the identity lock, so the connections are queried before this task holds that
    // lock.
    let presented: Vec<u64> = host.shared_identity().lock().presented.keys().copied().collect();
    // None for a peer that this member does not dial, and otherwise whether the peer is connected.
    let connection = |id| (id, host.dials(id).then(|| host.connected_for(id).is_some()));
    let connections: BTreeMap<u64, Option<bool>> = presented.into_iter().map(connection).collect();
    let (changed, has_waiting) = with(host, |identity, view| {
        let has_changed = identity.remember(view, |id| connections.get(&id).copied().unwrap_or(Some(false)));
        (has_changed.then(|| identity.directories().clone()), identity.has_new_peers())
    });
    // If this member has no ID of its own, the file is not written, since it would keep the next start from
    // creating an ID.
    if let Some(ids) = changed.filter(|ids| ids.own != 0)
        && let Err(error) = update(host, |state| state.identity.directory_ids = Some(ids)).await
    {
        tracing::warn!(%error, "cannot record the directory IDs of the peers");
    }
    has_waiting
}
