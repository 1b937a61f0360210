//! The first entries of a new cluster, and those that make a single member a cluster of its own.
//!
//! Both are configuration changes that are committed without a vote. All initial members of a new cluster
//! write the same entries, so their logs agree.

use std::sync::Arc;

use crate::membership::{Change, ChangeKind, ConfChange, ConfChangeV2};
use crate::types::{ConfState, Entry, EntryKind, HardState, Index, NodeId, Restored, Term};

/// The first entries of a new cluster: one for each initial member, committed in term 1 before any election.
/// `members` are their IDs, each with a context for the state machine. Every initial member must pass the
/// same list in the same order; etcd orders it by ID.
///
/// The entries must be on the disk before [`crate::Raft::new`] gets them: no [`crate::Persist`] will contain
/// them, so otherwise the member could not restart. A caller of [`crate::Raft::start`] need not write them
/// itself.
pub fn bootstrap(members: &[(NodeId, Arc<[u8]>)]) -> (HardState, Vec<Entry>) {
    let entries = (1..).zip(members).map(|(index, (node, context))| {
        let change = Change { kind: ChangeKind::AddNode, node: *node };
        change_entry(Term(1), Index(index), &ConfChange { id: 0, change, context: Arc::clone(context) })
    });
    let commit = Index(members.len() as u64);
    (HardState { term: Term(1), vote: None, commit }, entries.collect())
}

/// An ID for the cluster with these initial members, computed from the entries that [`bootstrap`] returns for
/// them.
///
/// A member that was started with another list has created a cluster of its own, and must not be added to
/// this one: both would continue, with different data. So let all members compute this ID from the same list,
/// also those that join later. Send it with each message or at the beginning of each connection, and refuse
/// members with another ID.
pub fn cluster_id(initial_members: &[(NodeId, Arc<[u8]>)]) -> u64 {
    let (_, entries) = bootstrap(initial_members);
    let bytes = entries.iter().flat_map(|entry| entry.encode());
    // FNV-1a
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

/// Makes `me` the only member of its cluster, as etcd's `--force-new-cluster` does. Drops all entries that
/// are not committed. Then appends committed changes: one that makes `me` a voter if it is not one, and one
/// that removes each other member. `context` is for the state machine, and is used only if `me` has to be
/// added.
///
/// Returns the new entries. They must be durable, together with the new hard state in `restored`, before the
/// member starts. `restored.snapshot.conf_state` is the configuration at `restored.applied`, as always.
///
/// Entries that only other members have are lost. Use it only when those members are lost themselves.
pub fn force_new_cluster(me: NodeId, context: &Arc<[u8]>, restored: &mut Restored) -> Vec<Entry> {
    let Restored { hard_state, snapshot, entries, applied } = restored;
    let commit = hard_state.commit.max(*applied);
    entries.retain(|entry| entry.index <= commit);
    let mut conf_state = snapshot.conf_state.clone();
    // Members named in a change are removed even if the state machine refused that change.
    let mut others = conf_state.members();
    for entry in entries.iter().filter(|entry| entry.is_conf_change() && entry.index > *applied) {
        let Ok(change) = ConfChangeV2::decode(entry.kind, &entry.data) else { continue };
        others.extend(change.changes.iter().map(|change| change.node));
        conf_state = conf_state.changed(&change).unwrap_or(conf_state);
    }
    others.sort_unstable();
    others.dedup();
    others.retain(|id| *id != me && *id != NodeId(0));

    let term = hard_state.term.max(entries.last().map_or(snapshot.term, |entry| entry.term));
    let mut index = commit;
    let mut appended = Vec::new();
    // A joint configuration must end before any other change is made. An empty change ends it.
    if conf_state.is_joint() {
        index = index.next();
        let kind = EntryKind::ConfChangeV2;
        let data = ConfChangeV2::default().encode().into();
        appended.push(Entry { term, index, kind, data });
    }
    let add = (!conf_state.voters.contains(&me)).then_some((ChangeKind::AddNode, me));
    let removals = others.into_iter().map(|id| (ChangeKind::RemoveNode, id));
    for (kind, node) in add.into_iter().chain(removals) {
        index = index.next();
        let context = if node == me { Arc::clone(context) } else { Arc::default() };
        let change = ConfChange { id: 0, change: Change { kind, node }, context };
        appended.push(change_entry(term, index, &change));
    }
    entries.extend(appended.iter().cloned());
    *hard_state =
        HardState { term, vote: hard_state.vote.filter(|_| term == hard_state.term), commit: index };
    appended
}

fn change_entry(term: Term, index: Index, change: &ConfChange) -> Entry {
    Entry { term, index, kind: EntryKind::ConfChange, data: change.encode().into() }
}

/// The configuration after these entries, if `conf_state` is the one before them.
pub fn conf_state_after(conf_state: &ConfState, entries: &[Entry]) -> ConfState {
    let changes = entries.iter().filter(|entry| entry.is_conf_change());
    changes.fold(conf_state.clone(), |before, entry| {
        let change = ConfChangeV2::decode(entry.kind, &entry.data);
        change.ok().and_then(|change| before.changed(&change).ok()).unwrap_or(before)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::{Config, Raft, SnapshotMeta};

    fn ids(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    fn alone(me: u64, restored: &mut Restored) -> (Vec<Entry>, ConfState) {
        let before = restored.snapshot.conf_state.clone();
        let appended = force_new_cluster(NodeId(me), &Arc::from(*b"me"), restored);
        let unapplied: Vec<_> =
            restored.entries.iter().filter(|e| e.index > restored.applied).cloned().collect();
        Raft::new(Config::new(NodeId(me), 1), restored.clone()).unwrap();
        (appended, conf_state_after(&before, &unapplied))
    }

    #[test]
    fn initial_members_write_the_same_entries_and_configuration() {
        let initial_members: Vec<_> = ids(&[3, 5, 9]).into_iter().map(|id| (id, Arc::from(*b"{}"))).collect();
        let (hard_state, entries) = bootstrap(&initial_members);
        assert_eq!(hard_state, HardState { term: Term(1), vote: None, commit: Index(3) });
        assert_eq!(entries.iter().map(|e| e.index.0).collect::<Vec<_>>(), [1, 2, 3]);
        assert_eq!(conf_state_after(&ConfState::default(), &entries), ConfState::of(ids(&[3, 5, 9])));
        let first = ConfChange::decode(&entries[0].data).unwrap();
        assert_eq!((first.change.node, &first.context[..]), (NodeId(3), &b"{}"[..]));
    }

    /// Learners are removed too, even one whose addition was committed but not yet applied.
    #[test]
    fn a_forced_new_cluster_removes_all_others_and_drops_uncommitted_entries() {
        let (_, mut entries) = bootstrap(&[1, 2, 3].map(|id| (NodeId(id), Arc::default())));
        let learner = Change { kind: ChangeKind::AddLearnerNode, node: NodeId(7) };
        let change = ConfChange { id: 0, change: learner, context: Arc::default() };
        entries.push(change_entry(Term(4), Index(4), &change));
        let lost = Change { kind: ChangeKind::AddNode, node: NodeId(8) };
        let change = ConfChange { id: 0, change: lost, context: Arc::default() };
        entries.push(change_entry(Term(4), Index(5), &change));
        let hard_state = HardState { term: Term(4), vote: Some(NodeId(2)), commit: Index(4) };
        let mut restored = Restored { hard_state, entries, ..Restored::default() };
        let (appended, conf_state) = alone(2, &mut restored);
        assert_eq!(conf_state, ConfState::of(ids(&[2])));
        assert_eq!(
            appended.iter().map(|e| (e.index.0, e.term.0)).collect::<Vec<_>>(),
            [(5, 4), (6, 4), (7, 4)]
        );
        assert_eq!(restored.hard_state.commit, Index(7));
        assert_eq!(restored.entries.len(), 7);
    }

    #[test]
    fn a_forced_new_cluster_first_promotes_a_learner() {
        let conf_state = ConfState { voters: ids(&[1, 2]), learners: ids(&[4]), ..ConfState::default() };
        let snapshot = SnapshotMeta { conf_state, index: Index(9), term: Term(3) };
        let hard_state = HardState { term: Term(3), vote: None, commit: Index(9) };
        let mut restored = Restored { hard_state, snapshot, entries: Vec::new(), applied: Index(9) };
        let (appended, conf_state) = alone(4, &mut restored);
        assert_eq!(conf_state, ConfState::of(ids(&[4])));
        let first = ConfChange::decode(&appended[0].data).unwrap();
        assert_eq!((first.change.node, &first.context[..]), (NodeId(4), &b"me"[..]));
    }

    #[test]
    fn a_forced_new_cluster_first_leaves_a_joint_configuration() {
        let joint = ConfState {
            voters: ids(&[1, 2, 3]),
            voters_outgoing: ids(&[1, 4]),
            learners_next: ids(&[4]),
            auto_leave: true,
            ..ConfState::default()
        };
        let snapshot = SnapshotMeta { conf_state: joint, index: Index(9), term: Term(3) };
        let hard_state = HardState { term: Term(5), vote: None, commit: Index(9) };
        let mut restored = Restored { hard_state, snapshot, entries: Vec::new(), applied: Index(9) };
        let (_, conf_state) = alone(4, &mut restored);
        assert_eq!(conf_state, ConfState::of(ids(&[4])));
    }

    #[test]
    fn a_forced_new_cluster_of_a_lone_member_only_drops_uncommitted_entries() {
        let (hard_state, mut entries) = bootstrap(&[(NodeId(1), Arc::default())]);
        entries.push(Entry { term: Term(1), index: Index(2), kind: EntryKind::Normal, data: Arc::default() });
        let mut restored = Restored { hard_state, entries, ..Restored::default() };
        let (appended, conf_state) = alone(1, &mut restored);
        assert_eq!((appended, conf_state), (vec![], ConfState::of(ids(&[1]))));
        assert_eq!(restored.entries.len(), 1);
    }
}
