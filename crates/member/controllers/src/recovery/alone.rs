//! Makes a member the only member of its cluster, with all entries of its log.
//!
//! All entries of the log count as committed: the WAL records the commit index late, and no other member is
//! left that knows whether a write was acknowledged. As in etcd, entries that remove all other members are
//! appended as committed too.
//!
//! An alarm `CORRUPT` reports a difference between members. It is cleared when the other members are removed,
//! unless it names this member.
//!
//! An unfinished repair is cancelled: if this member was removed for a repair, it becomes a member again, and
//! if the ID of a successor is reserved for another member's repair, that reservation is dropped.

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use api::raftpb::{ConfChange, ConfChangeType};
use apply::{ChangeContext, Cluster, Member, StateChange};
use backend::Backend;
use bytes::Bytes;
use prost::Message as _;
use raft::{Entry, EntryKind, HardState, Index};

use super::{apply_all, flush};
use crate::ControllerSettings;
use crate::startup::{StartupError, StoredMember};

/// Applies all entries of a member, and appends the entries that make it the only member. If its cluster has
/// an incarnation, `incarnation` replaces it.
pub(super) fn alone(
    settings: &ControllerSettings,
    backend: &Backend,
    stored: &mut StoredMember,
    incarnation: u64,
) -> Result<(), StartupError> {
    let StoredMember { id, machine, shared, wal, log: recovered, .. } = stored;
    let id = *id;
    // The commit index in the WAL. The applied index can be higher, and is committed too.
    let wal_commit = recovered.hard_state.commit;
    let known_commit = wal_commit.max(machine.applied().0);
    // An uncommitted removal of this member is discarded, together with all later entries.
    let removal = recovered.entries.iter().position(|entry| entry.index > known_commit && removes(entry, id));
    let dropped = removal.map_or(0, |at| recovered.entries.drain(at..).len());
    let committed = recovered.entries.last().map_or(known_commit, |last| last.index.max(known_commit));
    // The present members depend on the whole log, not only on the store.
    apply_all(backend, machine, &recovered.entries)?;
    // True if a repair has removed this member, whose ID may now be added again.
    let was_removed = machine.cancel_repair(id);
    let cluster = shared.cluster.get();
    let members: Vec<Member> = cluster.members.values().cloned().collect();
    if cluster.removed.contains(&id) {
        return Err(StartupError::Removed(id));
    }
    let term = recovered
        .entries
        .last()
        .map_or(recovered.hard_state.term, |last| last.term.max(recovered.hard_state.term));
    let changes = changes(settings, id, &cluster);
    let changes = changes.iter().map(|change| (EntryKind::ConfChange, change.encode_to_vec()));
    let alarms = shared.alarms.get();
    let has_others = members.iter().any(|other| other.id != id);
    let obsolete_alarms =
        alarms.get(AlarmType::Corrupt.into()).filter(|alarm| has_others && alarm.member_id != id);
    let disarms = obsolete_alarms.map(|AlarmMember { member_id, alarm }| {
        let request = AlarmRequest { member_id, alarm, action: AlarmAction::Deactivate.into() };
        (EntryKind::Normal, api::raft_request::encode(0, &request))
    });
    // The incarnation changes, because replicas may have entries that this log lacks.
    let replaced = Some(cluster.lineage.incarnation).filter(|replaced| *replaced != 0);
    let incarnation = replaced.map(|replaced| {
        (
            EntryKind::Normal,
            api::raft_request::encode(0, &StateChange::new_incarnation(incarnation, replaced)),
        )
    });
    let entries: Vec<Entry> = (committed.0 + 1..)
        .zip(changes.chain(disarms).chain(incarnation))
        .map(|(index, (kind, data))| Entry { term, index: Index(index), kind, data: data.into() })
        .collect();
    let last = entries.last().map_or(committed, |entry| entry.index);
    let hard_state = HardState { term, commit: last, ..recovered.hard_state };
    wal.append(Some(&hard_state), &entries).and_then(|()| wal.sync())?;
    if was_removed {
        // A replay of the log would not undo the removal, so the store must be durable before any client is
        // served.
        apply_all(backend, machine, &entries)?;
        flush(backend)?;
    }
    recovered.entries.extend(entries);
    recovered.hard_state = hard_state;
    tracing::info!(
        "local-member-id" = format!("{id:x}"),
        "wal-commit-index" = wal_commit.0,
        "commit-index" = last.0,
        "uncommitted-entries" = committed.0 - known_commit.0,
        "discarded-uncommitted-entries" = dropped,
        "removed-members" = members.iter().filter(|other| other.id != id).count(),
        "forcing restart member"
    );
    Ok(())
}

/// True if an entry removes the member `id`.
pub(super) fn removes(entry: &Entry, id: u64) -> bool {
    let change = (entry.kind == EntryKind::ConfChange).then(|| ConfChange::decode(&*entry.data));
    matches!(change, Some(Ok(change))
        if change.r#type == Some(ConfChangeType::ConfChangeRemoveNode.into()) && change.node_id == Some(id))
}

/// The configuration changes that leave `id` as the only member. If that member is not a voter, it first
/// becomes one, because the last voter cannot be removed. Then all other members are removed.
fn changes(settings: &ControllerSettings, id: u64, cluster: &Cluster) -> Vec<ConfChange> {
    let change = |kind: ConfChangeType, node_id, context: Option<Bytes>| ConfChange {
        id: None,
        r#type: Some(kind.into()),
        node_id: Some(node_id),
        context,
    };
    let own = cluster.members.get(&id);
    // If a repair has removed this member, its successor may have the same peer URL. Such a successor has to
    // be removed before this member is added again.
    let has_own_address = |other: &&Member| {
        own.is_none()
            && other.is_learner
            && other.peer_urls.iter().any(|url| settings.peer_urls.contains(url))
    };
    let (removed_first, removed_last): (Vec<&Member>, Vec<&Member>) =
        cluster.members.values().filter(|member| member.id != id).partition(has_own_address);
    // The context of the change that makes this member a voter, if it is not one.
    let voter_context = match own {
        None => {
            let name = settings.name.clone();
            let peer_urls = settings.peer_urls.clone();
            Some(apply::to_json(&Member { id, name, peer_urls, ..Member::default() }))
        }
        Some(own) if own.is_learner => {
            let member = Member { id, ..Member::default() };
            Some(apply::to_json(&ChangeContext { member, is_promote: true }))
        }
        Some(_) => None,
    };
    let added = voter_context.map(|context| change(ConfChangeType::ConfChangeAddNode, id, Some(context)));
    let remove = |other: u64| change(ConfChangeType::ConfChangeRemoveNode, other, None);
    let mut changes: Vec<ConfChange> =
        removed_first.iter().map(|other| remove(other.id)).chain(added).collect();
    // An unfinished repair may have reserved an ID for a successor that is not a member yet. Adding that
    // successor and removing it again ends the repair.
    if let Some((_, repair)) = cluster.unfinished_repair()
        && !cluster.members.contains_key(&repair.successor)
    {
        let learner = Some(apply::to_json(&repair.learner()));
        changes.push(change(ConfChangeType::ConfChangeAddLearnerNode, repair.successor, learner));
        changes.push(remove(repair.successor));
    }
    changes.extend(removed_last.iter().map(|other| remove(other.id)));
    changes
}
