//! Restores a backup as the first state of a new cluster.
//!
//! Keys, leases, alarms, users and versions stay. The old members are removed, and the new ones are in the
//! state from the start. Their logs begin with the entry after the state's index, as after a snapshot.
//!
//! The caller builds the store next to the data directory, opens it as a start would, and renames it into
//! place last. The state gets the same index and term as in etcd's restore, so that members restored by etcd
//! and by Cairn agree. Raising the revision (a *bump*) writes a row without a key, as etcd does; only
//! `HashKV` counts that row.

use std::collections::BTreeSet;
use std::io::{Read, Seek};

use backend::{Backend, Incoming, Row, Seal, Table, TableOp, row_key};
use bytes::Bytes;
use mvcc::{IndexedRows, Opened, Store};
use raft::{ConfState, Index, NodeId, SnapshotMeta, Term};

use crate::cluster::{self, CLUSTER_VERSION};
use crate::extensions::backups::{Policy, Record};
use crate::extensions::tenancy::Tenancy;
use crate::machine::{Machine, Options};
use crate::member::Member;
use crate::rejection::Failure;
use crate::shared::Shared;

/// The result of a restore.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The index and term after which the log begins, and the raft configuration.
    pub meta: SnapshotMeta,
    /// The revision after a bump, which is also the new compacted revision. None without a bump.
    pub bumped_to: Option<i64>,
}

impl Restored {
    /// Opens the restored state for reading. `rows` is the in-memory index of `mvcc`, if the caller has built
    /// it before the restore. That index is then reused, and the leases of the opened state do not list their
    /// keys.
    ///
    /// # Errors
    /// Those of [`Machine::open`].
    pub fn open(&self, backend: Backend, rows: Option<IndexedRows>) -> Result<Shared, Failure> {
        let Some(rows) = rows else { return Ok(Machine::open(backend, Options::default())?.1) };
        let store = Store::reopen(backend.clone(), rows, self.bumped_to)?;
        Ok(Machine::with_store(backend, store, Opened::default(), Options::default())?.1)
    }
}

/// Writes the state in `body`, an etcd backend file, durably to `backend`, which must be new, as the first
/// state of a cluster of `members`. All members must restore the same file.
///
/// `bump` raises the revision by this amount and compacts everything before. So clients that have seen later
/// revisions than the backup's do not see different data at the same revisions, and their watches are
/// canceled. With `--keep-history`, only the floors are raised, and the history stays.
///
/// # Errors
/// The body is damaged or of a cluster with a later version, the disk failed, or the revision would be too
/// high.
pub fn restore(
    backend: &Backend,
    body: impl Read + Seek,
    members: &[Member],
    bump: Option<u64>,
) -> Result<Restored, Failure> {
    restore_received(backend, backend.receive_anew(body)?, members, bump, &Policy::default())
}

/// As [`restore`], for a state that is on disk already and has no Raft index yet. `policy` is the backup
/// policy (encryption and retention) of the newest backups at the location from which the state was read.
///
/// # Errors
/// Those of [`restore`].
pub fn restore_received(
    backend: &Backend,
    incoming: Incoming<'_>,
    members: &[Member],
    bump: Option<u64>,
    policy: &Policy,
) -> Result<Restored, Failure> {
    if let Some(version) = incoming.table_get(Table::Cluster, CLUSTER_VERSION)? {
        cluster::check_version(&String::from_utf8_lossy(&version)).map_err(Failure::Version)?;
    }
    let mut ops = Vec::new();
    for table in [Table::Members, Table::MembersRemoved] {
        incoming.scan_table(table, |key, _| ops.push(TableOp::delete(table, key.to_vec())))?;
    }
    // A restored cluster is another incarnation, and is not fenced.
    if incoming.table_get(Table::Cluster, crate::extensions::lineage::ROW)?.is_some() {
        ops.push(TableOp::delete(Table::Cluster, crate::extensions::lineage::ROW));
    }
    // The stored record of the backups' location and policy is adapted to the new cluster.
    ops.push(Record::load(&incoming)?.restored(policy).row());
    let newest = incoming.newest_row().map_or(0, |key| mvcc::Revision::from_row_key(key).main);
    let compacted =
        mvcc::compact_revision(|name| incoming.table_get(Table::Meta, name)).map_err(Failure::Store)?;
    let bumped_to = bump.map(|bump| raised(newest, compacted, bump)).transpose()?;
    backend.install(incoming)?.publish();

    if let Some(revision) = bumped_to {
        // etcd's restore writes the same row, so members restored by either have equal hashes.
        backend.insert_row(row_key(revision, 0), Row { tombstone: false, record: Bytes::new() });
        let last = newest.max(compacted).max(1);
        // The revisions before the new one become compacted. With `--keep-history`, only the floors are
        // raised instead.
        ops.extend(Tenancy::load(backend)?.skip_revisions(compacted, last, revision));
    }
    ops.extend(members.iter().map(cluster::member_row));
    let voters: BTreeSet<NodeId> = members.iter().map(|member| NodeId(member.id)).collect();
    let conf_state = ConfState { voters: voters.into_iter().collect(), ..ConfState::default() };
    // etcd's restore writes one log entry for each member, in term 1.
    let index = Index(members.len() as u64);
    let term = Term(1);
    let stored = cluster::write_conf_state(&conf_state);
    backend.seal(Seal { index: index.0, term: term.0, conf_state: Some(stored), last_request: None, ops });
    backend.flush_all()?;
    Ok(Restored { meta: SnapshotMeta { conf_state, index, term }, bumped_to })
}

/// Computes the bumped revision. As in etcd it is `newest + bump`, unless that is not above the compacted
/// revision; then it is `compacted + bump`.
fn raised(newest: i64, compacted: i64, bump: u64) -> Result<i64, Failure> {
    let by = i64::try_from(bump).ok();
    let above = |revision: i64| by.and_then(|by| revision.checked_add(by));
    above(newest)
        .and_then(|revision| if revision > compacted { Some(revision) } else { above(compacted) })
        // The next write needs a revision above this one.
        .filter(|revision| *revision < i64::MAX)
        .ok_or(Failure::NoRevision)
}

#[cfg(test)]
mod tests {
    use super::raised;

    #[test]
    fn a_bump_exceeds_all_revisions_without_overflow() {
        let max = i64::MAX as u64;
        let cases = [
            (0, -1, 5, Some(5)),
            (7, -1, 1, Some(8)),
            (7, 7, 1, Some(8)),
            (7, 9, 1, Some(10)),
            (7, 9, 3, Some(10)),
            (7, -1, max - 8, Some(i64::MAX - 1)),
            (7, -1, max - 7, None),
            (7, -1, max, None),
            (0, -1, u64::MAX, None),
        ];
        for (newest, compacted, bump, expected) in cases {
            assert_eq!(raised(newest, compacted, bump).ok(), expected, "{newest} {compacted} {bump}");
        }
    }
}
