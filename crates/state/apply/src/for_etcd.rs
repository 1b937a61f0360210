//! Translates a member's state and the rest of its log for an export to etcd, which knows neither floors nor
//! fences.
//!
//! | in Cairn | for etcd |
//! |---|---|
//! | the highest floor of the state | its compacted revision |
//! | an entry that raises a floor | a compaction |
//! | an entry that changes the fence, or that a fence refuses | an empty entry |
//!
//! The result of the whole log does not depend on how much of it the state has applied. So members that are
//! translated at different positions reach the same compacted revision and the same hashes.

use api::etcdserverpb::CompactionRequest;
use api::raft_request;
use backend::Table;
use raft::{Entry, EntryKind};

use crate::cluster::{ChangeError, Cluster};
use crate::command::{self, Command, Request};
use crate::extensions::lineage::Fence;
use crate::extensions::tenancy::TenancyChange;
use crate::machine::read_change;
use crate::rejection::{Failure, Rejection};
use crate::snapshot::StateSnapshot;

/// What the operator should know about a translated state.
#[derive(Debug)]
pub struct Translated {
    /// The fence at the end of the log. The exported state accepts writes nevertheless, since etcd has no
    /// fences.
    pub fence: Option<Fence>,
    /// Whether floors became compactions, so that the export lacks history that the cluster still keeps.
    pub compacts: bool,
    /// Whether the cluster has only one member.
    pub is_alone: bool,
}

/// Translates, in place, the snapshot `state` and the log `entries` that follow the snapshot. Only the
/// snapshot's output changes, and not the member's store.
///
/// # Errors
/// The store failed.
pub fn translate(state: &mut StateSnapshot, entries: &mut [Entry]) -> Result<Translated, Failure> {
    let mut cluster = Cluster::load(&state.export)?;
    let compacted =
        mvcc::compact_revision(|name| state.export.table_get(Table::Meta, name)).map_err(Failure::Store)?;
    let mut compacts = cluster.tenancy.highest_floor() > compacted;
    if compacts {
        // Adds a compaction marker to what the snapshot writes out.
        state.export.amend(mvcc::compacted_to(cluster.tenancy.highest_floor()));
    }
    for entry in entries {
        let empty = Entry { kind: EntryKind::Normal, data: [].into(), ..*entry };
        if entry.kind == EntryKind::ConfChange {
            let changed = read_change(&entry.data).map(|change| cluster.change(&change));
            if matches!(changed, Ok(Err(ChangeError::Rejected(Rejection::Fenced)))) {
                *entry = empty;
            }
            continue;
        }
        let Ok(Request { id, command, .. }) = command::read(&entry.data) else { continue };
        match command {
            Command::ChangeFence(change) => {
                cluster.lineage.change_fence(&change, &Vec::from_iter(cluster.members.keys().copied()));
                *entry = empty;
            }
            _ if cluster.lineage.fence.is_some() && command.is_stopped_by_fence() => *entry = empty,
            Command::Tenancy(TenancyChange::RaiseFloor(floor)) => {
                let compaction = CompactionRequest { revision: floor.revision, physical: false };
                (entry.data, compacts) = (raft_request::encode(id, &compaction).into(), true);
            }
            _ => {}
        }
    }
    Ok(Translated { fence: cluster.lineage.fence, compacts, is_alone: cluster.members.len() <= 1 })
}
