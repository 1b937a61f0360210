//! The member list of a stopped member, including the configuration changes in its WAL that it has not
//! applied.

use std::collections::{BTreeMap, BTreeSet};

use api::raftpb::{ConfChange, ConfChangeType};
use apply::ChangeContext;
use prost::Message as _;
use raft::EntryKind;

use crate::startup::StoredMember;

/// The cluster after the last entry of the WAL.
pub struct Members {
    /// The peer URLs of this member.
    pub own: Vec<String>,
    /// The peer URLs of the other members, by ID. A sole other member that has never started is left out.
    pub others: BTreeMap<u64, Vec<String>>,
    /// True if this member is one of at most two voters, no matter which uncommitted entries take effect.
    /// Every quorum then includes this member, so it has every acknowledged write.
    pub is_in_every_quorum: bool,
}

impl Members {
    /// Computes the member list without applying the entries, since a leader may still replace them.
    pub fn of(stored: &StoredMember) -> Members {
        let cluster = stored.shared.cluster.get();
        let mut urls =
            BTreeMap::from_iter(cluster.members.values().map(|one| (one.id, one.peer_urls.clone())));
        let mut voters =
            BTreeSet::from_iter(cluster.members.values().filter(|one| !one.is_learner).map(|one| one.id));
        let mut is_voter = voters.contains(&stored.id);
        let unapplied = || stored.log.entries.iter().filter(|entry| entry.index > stored.machine.applied().0);
        for entry in unapplied().filter(|entry| entry.kind == EntryKind::ConfChange) {
            let Ok(change) = ConfChange::decode(&*entry.data) else { continue };
            let is_committed = entry.index <= stored.log.hard_state.commit;
            match change.r#type() {
                // An uncommitted change may or may not take effect, so the worse case counts: more voters,
                // and this member not among them.
                ConfChangeType::ConfChangeAddNode => {
                    voters.insert(change.node_id());
                    is_voter |= is_committed && change.node_id() == stored.id;
                }
                ConfChangeType::ConfChangeRemoveNode if change.node_id() == stored.id => is_voter = false,
                ConfChangeType::ConfChangeRemoveNode if is_committed => _ = voters.remove(&change.node_id()),
                _ => {}
            }
            if change.r#type() == ConfChangeType::ConfChangeRemoveNode {
                urls.remove(&change.node_id());
            } else if let Some(ChangeContext { member, .. }) = apply::from_json(change.context()) {
                urls.entry(change.node_id()).or_default().extend(member.peer_urls);
            }
        }
        let own = urls.remove(&stored.id).unwrap_or_default();
        // If the only peer has never started, it has no writes, and is left out. Adding such a peer leaves a
        // cluster of one member without a quorum, and the forced start that repairs this must not depend on
        // the peer.
        let publishes =
            |entry: &raft::Entry| api::raft_request::decode(&*entry.data).ok()?.cluster_member_attr_set;
        if let [&id] = Vec::from_iter(urls.keys())[..]
            && !cluster.members.get(&id).is_some_and(apply::Member::has_started)
            && !unapplied().filter_map(publishes).any(|set| set.member_id == id)
        {
            urls.clear();
        }
        Members { own, others: urls, is_in_every_quorum: is_voter && voters.len() <= 2 }
    }
}
