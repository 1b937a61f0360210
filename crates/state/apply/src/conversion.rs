//! Converts the state in etcd's own data directory into Cairn's.
//!
//! etcd's database holds keys, leases, users and alarms at its consistent index. It does not hold the members
//! reliably: up to 3.5, etcd keeps them in its v2 store, which is in memory, in the snapshots beside the
//! database, and in the log. So [`Membership`] begins with such a snapshot, or with the first entry of the
//! log, and applies the log up to the database's index. The log also has changes that etcd refused. What the
//! database does record about the members ([`StoredMembers`]) shows which changes these were, and must agree
//! with the result.

use std::collections::BTreeMap;
use std::io::{Read, Seek};
use std::sync::Arc;

use api::raft_request;
use backend::{Backend, Table, TableOp, Target};
use bytes::Bytes;
use raft::{ConfState, Entry, EntryKind, Index, NodeId, Snapshot, SnapshotMeta, Term};

use crate::cluster::{self, CLUSTER_VERSION, ChangeError, Cluster, DOWNGRADE};
use crate::command::{self, Command};
use crate::machine::{not_understood, read_change};
use crate::member::{Downgrade, from_json};
use crate::rejection::Failure;
use crate::snapshot::position;
use crate::undecided_conf_changes::{Correction, Evidence, UndecidedConfChanges, is_promotion};
use crate::{v2, v2_store};

/// What etcd's database records about the members.
#[derive(Clone, Debug, Default)]
pub struct StoredMembers {
    /// The buckets `members` and `members_removed`. Up to 3.5 they can have former members, and the wrong
    /// role of a current member.
    rows: Cluster,
    /// Raft's configuration, which etcd stores since 3.5. After a restore it remains the old cluster's
    /// configuration, until the members change.
    conf_state: Option<ConfState>,
    /// The member runs with `--max-learners=0`.
    forbids_learners: bool,
}

impl StoredMembers {
    /// Reads the two buckets, and the row `confState`.
    ///
    /// # Errors
    /// A row that cannot be read.
    pub fn read(
        members: &BTreeMap<Vec<u8>, Vec<u8>>,
        removed: &BTreeMap<Vec<u8>, Vec<u8>>,
        conf_state: Option<&[u8]>,
    ) -> Result<StoredMembers, Failure> {
        let mut rows = Cluster::default();
        members.iter().try_for_each(|(key, value)| rows.load_member(key, value))?;
        removed.keys().try_for_each(|key| rows.load_removed(key))?;
        let ids = |learner| {
            let some = rows.members.values().filter(move |member| member.is_learner == learner);
            some.map(|member| NodeId(member.id)).collect()
        };
        rows.conf_state = ConfState { voters: ids(false), learners: ids(true), ..ConfState::default() };
        Ok(StoredMembers {
            rows,
            conf_state: conf_state.and_then(cluster::read_conf_state),
            forbids_learners: false,
        })
    }

    /// Records the member's `--max-learners`. Only whether it is 0 matters.
    #[must_use]
    pub fn with_limit(self, max_learners: usize) -> StoredMembers {
        StoredMembers { forbids_learners: max_learners == 0, ..self }
    }

    /// The members in the buckets, which etcd relies on since 3.6.
    pub fn membership(&self) -> Membership {
        Membership { cluster: self.rows.clone(), ..Membership::default() }
    }

    /// What the database shows about a member ID: by raft's configuration if it is stored, else by the
    /// buckets.
    fn evidence(&self, id: u64) -> Evidence {
        let role = |conf: &ConfState| match conf.contains(NodeId(id)) {
            true if conf.learners.contains(&NodeId(id)) => Some(Evidence::Learner),
            is_member => is_member.then_some(Evidence::Voter),
        };
        let other = if self.rows.removed.contains(&id) { Evidence::Removed } else { Evidence::Absent };
        role(self.conf_state.as_ref().unwrap_or(&self.rows.conf_state)).unwrap_or(other)
    }

    /// Whether the database proves that etcd never added this member: it has raft's configuration, and
    /// neither that nor the buckets mention the ID.
    fn never_had(&self, id: u64) -> bool {
        self.conf_state.is_some()
            && self.evidence(id) == Evidence::Absent
            && !self.rows.members.contains_key(&id)
    }

    /// Whether raft's stored configuration has this ID as a learner. A voter never becomes a learner again,
    /// so etcd must have refused every promotion of it in the log so far. Before 3.5.31 and 3.6.12, etcd
    /// refuses a promotion if the learner's peer URL was updated.
    fn has_learner(&self, id: u64) -> bool {
        self.conf_state.as_ref().is_some_and(|conf| conf.learners.contains(&NodeId(id)))
    }

    /// Whether raft has this ID as a learner while its row lists it as a voter. An update of a learner's peer
    /// URL leaves this mismatch, and etcd then refuses to promote the learner: see [`Self::has_learner`].
    fn lists_learner_as_voter(&self, id: u64) -> bool {
        self.has_learner(id) && self.rows.members.get(&id).is_some_and(|row| !row.is_learner)
    }
}

/// The members of a cluster, computed from the log entry by entry. The default is the cluster before its
/// first entry.
#[derive(Clone, Debug, Default)]
pub struct Membership {
    cluster: Cluster,
    undecided_conf_changes: UndecidedConfChanges,
    /// The term of the last entry that has changed the members. The entries that add the initial members have
    /// term 1, and every leader has a higher term.
    changed_in: Option<Term>,
}

impl Membership {
    /// The members in one of etcd's own snapshots; `None` if it holds no v2 store.
    pub fn of_snapshot(snapshot: &Snapshot) -> Option<Membership> {
        let mut cluster = Cluster { conf_state: snapshot.meta.conf_state.clone(), ..Cluster::default() };
        v2_store::update(&mut cluster, &snapshot.data)?;
        cluster.match_conf_state().ok()?;
        Some(Membership { cluster, ..Membership::default() })
    }

    /// Applies the next entry, which is at or below the database's index. Returns true in two cases: the log
    /// alone does not show whether etcd applied the entry (it is [undecided](UndecidedConfChanges)), or etcd
    /// has refused an entry that Cairn would apply.
    ///
    /// # Errors
    /// A configuration change that this version cannot read.
    pub fn follow(&mut self, entry: &Entry, stored: &StoredMembers) -> Result<bool, Failure> {
        let mut is_undecided = false;
        let query_evidence = |id| {
            is_undecided = true;
            stored.evidence(id)
        };
        let correction = self.follow_with(
            entry,
            |id| !stored.forbids_learners && !stored.never_had(id),
            query_evidence,
            |id| stored.has_learner(id),
        )?;
        Ok(is_undecided || correction.is_some())
    }

    /// Applies the next entry, which is above the database's index, as etcd would with this limit on
    /// learners. Returns the entry that must replace it in Cairn's log, if any.
    ///
    /// # Errors
    /// As [`Membership::follow`].
    pub fn predict(
        &mut self,
        entry: &Entry,
        stored: &StoredMembers,
        max_learners: usize,
    ) -> Result<Option<Entry>, Failure> {
        let query_evidence = |id| match stored.evidence(id) {
            Evidence::Absent => Evidence::Limit(max_learners),
            // The database may already show the outcome, since etcd 3.4 changes its members without advancing
            // the database's index.
            evidence => evidence,
        };
        self.follow_with(entry, |_| max_learners > 0, query_evidence, |id| stored.lists_learner_as_voter(id))
    }

    /// Applies an entry with the outcome that it has in etcd. If Cairn's outcome would differ, a replacement
    /// entry (the *correction*) is applied instead, and is returned. The three callbacks take the member ID
    /// in the entry. `allows_one` is false if etcd's limit on learners may be 0, `query_evidence` returns
    /// what etcd's data shows about the ID, and `refuses_promotion` is true if etcd refuses to promote that
    /// member.
    fn follow_with(
        &mut self,
        entry: &Entry,
        allows_one: impl FnOnce(u64) -> bool,
        query_evidence: impl FnOnce(u64) -> Evidence,
        refuses_promotion: impl FnOnce(u64) -> bool,
    ) -> Result<Option<Entry>, Failure> {
        match entry.kind {
            EntryKind::ConfChange => {
                let read =
                    |entry: &Entry| read_change(&entry.data).map_err(|what| not_understood(entry, what));
                let change = read(entry)?;
                let correction = match is_promotion(&change) && refuses_promotion(change.change.node.0) {
                    true => Some(Correction::refusal(entry, change.id)),
                    false => self.undecided_conf_changes.correct(
                        &self.cluster,
                        entry,
                        allows_one(change.change.node.0),
                        query_evidence,
                    ),
                };
                let corrected = correction.map(Correction::into_entry);
                match self.cluster.change(&corrected.as_ref().map_or(Ok(change), read)?) {
                    Ok(_) => self.changed_in = Some(entry.term),
                    Err(ChangeError::Rejected(_)) => {}
                    Err(ChangeError::NotUnderstood(what)) => return Err(not_understood(entry, what)),
                }
                return Ok(corrected);
            }
            // The database already holds the effects of all other entries, also of those that this version
            // cannot read.
            EntryKind::Normal if !entry.data.is_empty() => match command::read(&entry.data) {
                Ok(command::Request { command: Command::ClusterMemberAttrSet(request), .. }) => {
                    let _ = self.cluster.set_attributes(&request);
                }
                Ok(command::Request { command: Command::ClusterVersionSet(request), .. }) => {
                    let _ = self.cluster.set_version(request.ver);
                }
                _ => {}
            },
            _ => {}
        }
        Ok(None)
    }

    /// Checks the members at the index of the database against its configuration.
    ///
    /// # Errors
    /// The replayed and the stored configuration differ, and it is not known which one etcd uses. The message
    /// lists both.
    pub fn confirmed(self, stored: &StoredMembers) -> Result<Membership, ConfigurationMismatch> {
        let Some(conf_state) = stored.conf_state.as_ref().filter(|_| self.changed_in.is_some()) else {
            return Ok(self);
        };
        let replayed = describe(&self.cluster.conf_state);
        let recorded = describe(conf_state);
        // etcd's restore writes the new cluster's initial members to the log and to the buckets, but leaves
        // the old cluster's Raft configuration in the database.
        let is_restored = self.changed_in == Some(Term(1)) && replayed == describe(&stored.rows.conf_state);
        if replayed == recorded || is_restored {
            return Ok(self);
        }
        // Clusters of 3.6 and later are those that store a storage version. There etcd relies on the buckets,
        // so they win over the replay if they agree with the stored configuration.
        if self.version().is_some_and(cluster::stores_storage_version)
            && describe(&stored.rows.conf_state) == recorded
        {
            return Ok(stored.membership());
        }
        Err(ConfigurationMismatch { replayed, recorded })
    }

    /// Checks that this version can apply the next entry.
    ///
    /// # Errors
    /// The reason why it cannot.
    pub fn admits(&self, entry: &Entry) -> Result<(), crate::UnsupportedEntry> {
        crate::machine::admit(entry, &self.cluster)
    }

    /// The cluster version, if the log has set it.
    pub fn version(&self) -> Option<&str> {
        self.cluster.version.as_deref()
    }
}

/// The Raft configuration that etcd's WAL gives differs from the one in its database.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("replaying its WAL gives {replayed}, but its database has {recorded}")]
pub struct ConfigurationMismatch {
    replayed: String,
    recorded: String,
}

fn describe(conf_state: &ConfState) -> String {
    let list = |nodes: &[NodeId]| {
        let mut ids = Vec::from_iter(nodes.iter().map(|node| format!("{:x}", node.0)));
        ids.sort();
        ids.join(", ")
    };
    format!("the voters [{}] and the learners [{}]", list(&conf_state.voters), list(&conf_state.learners))
}

/// Whether an entry is a request of the v2 API, which etcd writes up to 3.5. etcd 3.7 and later stop when
/// they encounter such an entry.
pub fn is_v2(entry: &Entry) -> bool {
    let is_request = entry.kind == EntryKind::Normal && !entry.data.is_empty();
    is_request
        && match raft_request::decode(Bytes::from_owner(Arc::clone(&entry.data))) {
            Ok(request) => request.v2.is_some(),
            Err(_) => v2::decode_plain(&entry.data).is_some(),
        }
}

/// Converts `body`, which is etcd's database at `index` and `term`, and writes the result durably to
/// `backend`, which must be new. `members` replaces the members that the database records.
///
/// # Errors
/// The body is damaged or of a cluster with a later version, or the disk failed.
pub fn convert_from_etcd(
    backend: &Backend,
    body: impl Read + Seek,
    (index, term): (Index, Term),
    members: &Membership,
) -> Result<SnapshotMeta, Failure> {
    let cluster = &members.cluster;
    let meta = SnapshotMeta { conf_state: cluster.conf_state.clone(), index, term };
    // The new state is built in a file beside the backend's, and replaces that file when it is installed.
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
        // etcd 3.4 keeps the cluster version only in the v2 store.
        (None, Some(version)) => {
            ops.push(TableOp::put(Table::Cluster, CLUSTER_VERSION, version.clone()));
        }
        (None, None) => {}
    }
    // The row of a canceled downgrade is deleted. Cairn would read it as the operator's consent to raise the
    // cluster version.
    let downgrade = incoming.table_get(Table::Cluster, DOWNGRADE)?;
    if downgrade.and_then(|json| from_json::<Downgrade>(&json)).is_some_and(|downgrade| !downgrade.enabled) {
        ops.push(TableOp::delete(Table::Cluster, DOWNGRADE.to_vec()));
    }
    // A lineage row from an earlier period under Cairn is stale: etcd has kept it without updating it,
    // perhaps across a restore.
    if incoming.table_get(Table::Cluster, crate::extensions::lineage::ROW)?.is_some() {
        ops.push(TableOp::delete(Table::Cluster, crate::extensions::lineage::ROW));
    }
    incoming.amend(&ops)?;
    Cluster::load(&incoming)?;
    backend.install(incoming)?.publish();
    Ok(meta)
}
