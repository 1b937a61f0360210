//! Takes over the state in etcd's own data directory.
//!
//! etcd's database holds keys, leases, users and alarms at its consistent index. It does not hold the members
//! reliably: up to 3.5, etcd keeps them in its v2 store, which is in memory, in the snapshots beside the
//! database, and in the log. So [`Membership`] begins with such a snapshot, or with the first entry of the
//! log, and applies the log up to the database's index.

use std::io::{Read, Seek};
use std::sync::Arc;

use api::raft_request;
use backend::{Backend, Table, TableOp, Target};
use bytes::Bytes;
use raft::{ConfState, Entry, EntryKind, Index, NodeId, Snapshot, SnapshotMeta, Term};

use crate::cluster::{self, CLUSTER_VERSION, Cluster, DOWNGRADE, Refused};
use crate::command::{self, Command};
use crate::machine::{not_understood, read_change};
use crate::member::{Downgrade, from_json};
use crate::rejection::Failure;
use crate::snapshot::position;
use crate::{v2, v2_store};

/// The members of a cluster, computed from the log entry by entry. The default is the cluster before its
/// first entry.
#[derive(Clone, Debug, Default)]
pub struct Membership(Cluster);

impl Membership {
    /// The members in one of etcd's own snapshots; `None` if it holds no v2 store.
    pub fn of_snapshot(snapshot: &Snapshot) -> Option<Membership> {
        let mut cluster = Cluster { conf_state: snapshot.meta.conf_state.clone(), ..Cluster::default() };
        v2_store::update(&mut cluster, &snapshot.data)?;
        cluster.match_conf_state().ok()?;
        Some(Membership(cluster))
    }

    /// The members in the buckets `members` and `members_removed` of the database, which etcd relies on since
    /// 3.7.
    ///
    /// # Errors
    /// A row that cannot be read.
    pub fn of_rows<'a>(
        members: impl Iterator<Item = (&'a [u8], &'a [u8])>,
        removed: impl Iterator<Item = &'a [u8]>,
    ) -> Result<Membership, Failure> {
        let mut cluster = Cluster::default();
        for (key, value) in members {
            cluster.load_member(key, value)?;
        }
        for key in removed {
            cluster.load_removed(key)?;
        }
        let ids = |learner| {
            let some = cluster.members.values().filter(move |member| member.is_learner == learner);
            some.map(|member| NodeId(member.id)).collect()
        };
        cluster.conf_state = ConfState { voters: ids(false), learners: ids(true), ..ConfState::default() };
        Ok(Membership(cluster))
    }

    /// Applies the next committed entry.
    ///
    /// # Errors
    /// A configuration change that this version cannot read.
    pub fn follow(&mut self, entry: &Entry) -> Result<(), Failure> {
        match entry.kind {
            EntryKind::ConfChange => {
                let change = read_change(&entry.data).map_err(|what| not_understood(entry, what))?;
                match self.0.change(&change) {
                    Ok(_) | Err(Refused::Rejected(_)) => {}
                    Err(Refused::NotUnderstood(what)) => return Err(not_understood(entry, what)),
                }
            }
            // The database already holds the effects of all other entries, also of those that this version
            // cannot read.
            EntryKind::Normal if !entry.data.is_empty() => match command::read(&entry.data) {
                Ok(command::Request { command: Command::ClusterMemberAttrSet(request), .. }) => {
                    let _ = self.0.set_attributes(&request);
                }
                Ok(command::Request { command: Command::ClusterVersionSet(request), .. }) => {
                    let _ = self.0.set_version(request.ver);
                }
                _ => {}
            },
            _ => {}
        }
        Ok(())
    }

    /// Checks that this version can apply the next entry.
    ///
    /// # Errors
    /// The reason why it cannot.
    pub fn admits(&self, entry: &Entry) -> Result<(), String> {
        crate::machine::admit(entry, &self.0)
    }

    /// The cluster version, if the log has set it.
    pub fn version(&self) -> Option<&str> {
        self.0.version.as_deref()
    }
}

/// Whether an entry is a request of the v2 API, which etcd writes up to 3.5. Versions since 3.7 stop at it.
pub fn is_v2(entry: &Entry) -> bool {
    let is_request = entry.kind == EntryKind::Normal && !entry.data.is_empty();
    is_request
        && match raft_request::decode(Bytes::from_owner(Arc::clone(&entry.data))) {
            Ok(request) => request.v2.is_some(),
            Err(_) => v2::bare(&entry.data).is_some(),
        }
}

/// Writes the state in `body`, etcd's database at this index and term, durably to `backend`, which must be
/// new, with these members.
///
/// # Errors
/// The body is damaged or of a cluster with a later version, or the disk failed.
pub fn take_over(
    backend: &Backend,
    body: impl Read + Seek,
    (index, term): (Index, Term),
    members: &Membership,
) -> Result<SnapshotMeta, Failure> {
    let Membership(cluster) = members;
    let meta = SnapshotMeta { conf_state: cluster.conf_state.clone(), index, term };
    let mut incoming = backend.receive(body, position(&meta), Target::Beside)?;
    let mut ops = Vec::new();
    for table in [Table::Members, Table::MembersRemoved] {
        incoming.scan_table(table, |key, _| ops.push(TableOp::delete(table, key.to_vec())))?;
    }
    ops.extend(cluster.members.values().map(cluster::member_row));
    ops.extend(cluster.removed.iter().map(|id| cluster::removed_row(*id)));
    match (incoming.table_get(Table::Cluster, CLUSTER_VERSION)?, &cluster.version) {
        (Some(version), _) => {
            cluster::check_version(&String::from_utf8_lossy(&version)).map_err(Failure::Version)?
        }
        // etcd 3.4 keeps it in the v2 store only.
        (None, Some(version)) => {
            ops.push(TableOp::put(Table::Cluster, CLUSTER_VERSION, version.clone()));
        }
        (None, None) => {}
    }
    // A cancelled downgrade does not mean that the cluster version may rise now.
    let downgrade = incoming.table_get(Table::Cluster, DOWNGRADE)?;
    if downgrade.and_then(|json| from_json::<Downgrade>(&json)).is_some_and(|downgrade| !downgrade.enabled) {
        ops.push(TableOp::delete(Table::Cluster, DOWNGRADE.to_vec()));
    }
    // etcd has carried the row along without maintaining it, perhaps through a restore.
    if incoming.table_get(Table::Cluster, crate::lineage::ROW)?.is_some() {
        ops.push(TableOp::delete(Table::Cluster, crate::lineage::ROW));
    }
    incoming.amend(&ops)?;
    Cluster::load(&incoming)?;
    backend.install(incoming)?.publish();
    Ok(meta)
}
