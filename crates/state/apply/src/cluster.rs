//! The members of the cluster and its version.
//!
//! Both are in one value in memory, [`Cluster`], which only the applying thread changes. Each change returns
//! the table ops that make it durable, in the same batch as its entry. The raft configuration is part of
//! [`Cluster`] too, so that it can be checked against the member list.

use std::collections::{BTreeMap, BTreeSet};

use api::membershippb::{ClusterMemberAttrSetRequest, DowngradeInfoSetRequest};
use backend::{Table, TableOp};
use raft::{ChangeKind, ConfChange, ConfState, MembershipError, NodeId};
use serde::{Deserialize, Serialize};

use crate::extensions::backups;
use crate::extensions::lineage::{self, Lineage};
use crate::extensions::repair::Repair;
use crate::extensions::tenancy::Tenancy;
use crate::member::{ChangeContext, Downgrade, Member, from_json, to_json};
use crate::rejection::{Failure, Rejection};
use crate::tables::{Tables, damage};

pub(crate) const CLUSTER_VERSION: &[u8] = b"clusterVersion";
pub(crate) const DOWNGRADE: &[u8] = b"downgrade";
const REMOVED: &[u8] = b"removed";

/// The cluster as of the last applied entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// The members by id.
    pub members: BTreeMap<u64, Member>,
    /// The ids of removed members, which must not be used again.
    pub removed: BTreeSet<u64>,
    /// The repairs, by the ID of the member that each has removed. Such a member returns under a new ID. Any
    /// member that ran etcd or an earlier release at the time of a removal lacks this record, so consistency
    /// checks between members must ignore it.
    pub repairs: BTreeMap<u64, Repair>,
    /// The cluster version, as `major.minor.patch`; `None` until the first leader has set it.
    pub version: Option<String>,
    /// The last requested downgrade, if there was one.
    pub downgrade: Option<Downgrade>,
    /// The raft configuration.
    pub conf_state: ConfState,
    /// The incarnation and the fence. Members that ran etcd may lack them, so consistency checks between
    /// members must ignore them.
    pub lineage: Lineage,
    /// Tenants and compaction floors. Consistency checks between members must ignore them too.
    pub tenancy: Tenancy,
    /// Where the backups are, and how they are protected. Consistency checks between members must ignore this
    /// record too.
    pub backups: backups::Record,
}

impl Cluster {
    /// The version of the storage layout, which follows the cluster version. It is 3.5.0 for cluster versions
    /// before 3.6, which do not store a storage version.
    pub fn storage_version(&self) -> &str {
        self.version.as_deref().filter(|version| stores_storage_version(version)).unwrap_or("3.5.0")
    }

    /// The voting members' ids.
    pub fn voters(&self) -> Vec<u64> {
        self.members.values().filter(|member| !member.is_learner).map(|member| member.id).collect()
    }

    pub(crate) fn count_learners(&self) -> usize {
        self.members.values().filter(|member| member.is_learner).count()
    }

    /// Reads the cluster from its tables and checks it against the raft configuration.
    ///
    /// # Errors
    /// A row that cannot be read, or members that differ from the raft configuration.
    pub(crate) fn load(tables: &impl Tables) -> Result<Self, Failure> {
        let cluster = Self::load_unchecked(tables)?;
        cluster.check_conf_state().map_err(Failure::Membership)?;
        Ok(cluster)
    }

    /// Reads the cluster from its tables without comparing it with the raft configuration.
    ///
    /// # Errors
    /// A row that cannot be read.
    pub(crate) fn load_unchecked(tables: &impl Tables) -> Result<Self, Failure> {
        let mut cluster = Cluster {
            tenancy: Tenancy::load(tables)?,
            backups: backups::Record::load(tables)?,
            ..Cluster::default()
        };
        let mut damaged = None;
        tables.scan(Table::Members, &mut |key, value| {
            if let Err(failure) = cluster.load_member(key, value) {
                damaged = Some(failure);
            }
        })?;
        tables.scan(Table::MembersRemoved, &mut |key, value| {
            if let Err(failure) = cluster.load_removed(key) {
                damaged = Some(failure);
            }
            // If a repair has removed the member, the row's value is that repair as JSON. Other values do not
            // parse.
            cluster.repairs.extend(Member::parse_row_key(key).zip(from_json(value)));
        })?;
        if let Some(version) = tables.get(Table::Cluster, CLUSTER_VERSION)? {
            match std::str::from_utf8(&version).ok().filter(|text| is_version(text)) {
                Some(text) => cluster.version = Some(text.to_owned()),
                None => damaged = Some(damage(Table::Cluster, CLUSTER_VERSION)),
            }
        }
        if let Some(downgrade) = tables.get(Table::Cluster, DOWNGRADE)? {
            match from_json(&downgrade) {
                Some(value) => cluster.downgrade = Some(value),
                None => damaged = Some(damage(Table::Cluster, DOWNGRADE)),
            }
        }
        if let Some(row) = tables.get(Table::Cluster, lineage::ROW)? {
            match from_json(&row) {
                Some(value) => cluster.lineage = value,
                None => damaged = Some(damage(Table::Cluster, lineage::ROW)),
            }
        }
        // The raft configuration is stored together with the applied index.
        if let Some(json) = tables.position().conf_state {
            match read_conf_state(&json) {
                Some(conf_state) => cluster.conf_state = conf_state,
                None => damaged = Some(damage(Table::Meta, b"confState")),
            }
        }
        damaged.map_or(Ok(cluster), Err)
    }

    pub(crate) fn load_member(&mut self, key: &[u8], value: &[u8]) -> Result<(), Failure> {
        let read = Member::parse_row_key(key).zip(from_json::<Member>(value));
        let (id, member) = read.ok_or_else(|| damage(Table::Members, key))?;
        self.members.insert(id, Member { id, ..member });
        Ok(())
    }

    pub(crate) fn load_removed(&mut self, key: &[u8]) -> Result<(), Failure> {
        let id = Member::parse_row_key(key).ok_or_else(|| damage(Table::MembersRemoved, key))?;
        self.removed.insert(id);
        Ok(())
    }

    /// Checks that the member list and the raft configuration have the same voters and learners. The
    /// error describes the difference.
    fn check_conf_state(&self) -> Result<(), String> {
        let ids = |learner| self.members.values().filter(move |m| m.is_learner == learner).map(|m| m.id);
        let conf = &self.conf_state;
        let same = |nodes: &[NodeId], learner| {
            let named: BTreeSet<u64> = nodes.iter().map(|node| node.0).collect();
            named == ids(learner).collect()
        };
        let joint = !conf.voters_outgoing.is_empty() || !conf.learners_next.is_empty();
        if !joint && same(&conf.voters, false) && same(&conf.learners, true) {
            return Ok(());
        }
        let list = |learner| ids(learner).map(|id| format!("{id:x}")).collect::<Vec<_>>().join(" ");
        Err(format!(
            "the member list has voters [{}] and learners [{}], but Raft has {conf:x?}",
            list(false),
            list(true)
        ))
    }

    /// Changes the members of a received snapshot to match the raft configuration that came with that
    /// snapshot: some versions of etcd store a promoted member as a learner, or keep the row of a removed
    /// member. Returns the changes of the tables.
    ///
    /// # Errors
    /// A member of the configuration is missing from the member list.
    pub(crate) fn match_conf_state(&mut self) -> Result<Vec<TableOp>, Failure> {
        let conf = self.conf_state.clone();
        let mut ops = Vec::new();
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            let is_learner = conf.learners.contains(&NodeId(id));
            if !is_learner && !conf.voters.contains(&NodeId(id)) {
                ops.extend(self.remove(id));
            } else if let Some(member) = self.members.get_mut(&id)
                && member.is_learner != is_learner
            {
                member.is_learner = is_learner;
                ops.push(member_row(member));
            }
        }
        self.check_conf_state().map_err(Failure::Membership)?;
        Ok(ops)
    }

    /// Applies a configuration change.
    ///
    /// # Errors
    /// The first check that fails, in etcd's order, with raft's own checks last. The cluster is unchanged
    /// then.
    pub(crate) fn change(&mut self, change: &ConfChange) -> Result<Vec<TableOp>, ChangeError> {
        let id = change.change.node.0;
        if self.removed.contains(&id) {
            return Err(Rejection::MemberRemoved.into());
        }
        let member = match change.change.kind {
            kind @ (ChangeKind::AddNode | ChangeKind::AddLearnerNode) => {
                let context: ChangeContext = from_json(&change.context).ok_or(ChangeError::UNREADABLE)?;
                let new = context.member;
                Some(if context.is_promote { self.promoted(id, kind)? } else { self.added(id, kind, new)? })
            }
            ChangeKind::UpdateNode => {
                let old = self.members.get(&id).ok_or(Rejection::MemberNotFound)?;
                let new: Member = from_json(&change.context).ok_or(ChangeError::UNREADABLE)?;
                self.check_urls(id, &new.peer_urls)?;
                if new.id != id {
                    return Err(ChangeError::CONTRADICTION);
                }
                Some(Member { peer_urls: new.peer_urls, ..old.clone() })
            }
            ChangeKind::RemoveNode => {
                self.members.get(&id).ok_or(Rejection::MemberNotFound)?;
                None
            }
        };
        self.conf_state = self.conf_state.changed(&change.clone().into()).map_err(|error| match error {
            MembershipError::NoVoters => ChangeError::Rejected(Rejection::NoVoters),
            _ => ChangeError::CONTRADICTION,
        })?;
        let Some(member) = member else {
            let [deleted, mut removed] = self.remove(id);
            // A removal for a repair carries the repair as its context, which becomes the value of the row.
            if let Some(repair) = from_json::<Repair>(&change.context) {
                removed.value = Some(to_json(&repair));
                self.repairs.insert(id, repair);
            }
            self.assert_agreement();
            return Ok(vec![deleted, removed]);
        };
        let row = member_row(&member);
        self.members.insert(id, member);
        self.assert_agreement();
        Ok(vec![row])
    }

    fn assert_agreement(&self) {
        if let Err(difference) = self.check_conf_state() {
            panic!("the member list and the Raft configuration differ: {difference}");
        }
    }

    pub(crate) fn remove(&mut self, id: u64) -> [TableOp; 2] {
        self.members.remove(&id);
        self.removed.insert(id);
        [TableOp::delete(Table::Members, Member::row_key(id)), removed_row(id)]
    }

    /// Checks a change before it is proposed: by the rules that hold when it is applied, and by the limit on
    /// learners.
    ///
    /// The limit is a flag of each member. It is not checked when entries are applied, because members with
    /// different flags would get different configurations. etcd does check the limit when it applies an
    /// entry: see [`crate::UndecidedConfChanges`].
    ///
    /// # Errors
    /// The rejection that applying the change would return, or [`Rejection::TooManyLearners`].
    pub fn check(&self, change: &ConfChange, max_learners: usize) -> Result<(), Rejection> {
        let mut after = self.clone();
        after.change(change).map_err(|refused| match refused {
            ChangeError::Rejected(rejection) => rejection,
            ChangeError::NotUnderstood(what) => Rejection::Unsupported(what),
        })?;
        let before = self.count_learners();
        let after = after.count_learners();
        if after > before && after > max_learners { Err(Rejection::TooManyLearners) } else { Ok(()) }
    }

    /// Validates the promotion of the learner `id`, and returns the member as a voter.
    fn promoted(&self, id: u64, kind: ChangeKind) -> Result<Member, ChangeError> {
        let member = self.members.get(&id).ok_or(Rejection::MemberNotFound)?;
        if !member.is_learner {
            return Err(Rejection::MemberNotLearner.into());
        }
        if kind != ChangeKind::AddNode {
            return Err(ChangeError::CONTRADICTION);
        }
        Ok(Member { is_learner: false, ..member.clone() })
    }

    /// Validates the addition of the member `new`, and returns it.
    fn added(&self, id: u64, kind: ChangeKind, new: Member) -> Result<Member, ChangeError> {
        // A fenced cluster accepts no new member, which might run a version that ignores the fence.
        if self.lineage.fence.is_some() {
            return Err(Rejection::Fenced.into());
        }
        if self.members.contains_key(&id) {
            return Err(Rejection::MemberExists.into());
        }
        self.check_urls(id, &new.peer_urls)?;
        // The context must describe the member of the change, with the same role (voter or learner). Raft
        // uses id 0 for "no node".
        if id == 0 || new.id != id || new.is_learner != (kind == ChangeKind::AddLearnerNode) {
            return Err(ChangeError::CONTRADICTION);
        }
        Ok(new)
    }

    fn check_urls(&self, id: u64, urls: &[String]) -> Result<(), Rejection> {
        let others = self.members.values().filter(|member| member.id != id);
        if others.flat_map(|member| &member.peer_urls).any(|url| urls.contains(url)) {
            return Err(Rejection::PeerUrlExists);
        }
        Ok(())
    }

    /// Sets a member's name and client URLs. It is no error if the member was removed meanwhile.
    pub(crate) fn set_attributes(
        &mut self,
        request: &ClusterMemberAttrSetRequest,
    ) -> Result<Option<TableOp>, Rejection> {
        let id = request.member_id;
        let Some(member) = self.members.get_mut(&id) else {
            return if self.removed.contains(&id) { Ok(None) } else { Err(Rejection::MemberNotFound) };
        };
        let attributes = request.member_attributes.clone().unwrap_or_default();
        member.name = attributes.name;
        member.client_urls = attributes.client_urls;
        Ok(Some(member_row(member)))
    }

    /// Sets the cluster version, which [`check_version`] has accepted.
    pub(crate) fn set_version(&mut self, version: String) -> TableOp {
        self.version = Some(version.clone());
        TableOp::put(Table::Cluster, CLUSTER_VERSION, version)
    }

    pub(crate) fn set_downgrade(&mut self, request: &DowngradeInfoSetRequest) -> TableOp {
        let target_version = if request.enabled { request.ver.clone() } else { String::new() };
        let downgrade = Downgrade { target_version, enabled: request.enabled };
        let row = TableOp::put(Table::Cluster, DOWNGRADE, to_json(&downgrade));
        self.downgrade = Some(downgrade);
        row
    }

    /// The raft configuration in etcd's JSON, which is stored with a sealed batch.
    pub(crate) fn conf_state_json(&self) -> bytes::Bytes {
        write_conf_state(&self.conf_state)
    }
}

/// Decodes a raft configuration from etcd's JSON.
pub(crate) fn read_conf_state(json: &[u8]) -> Option<ConfState> {
    from_json::<StoredConfState>(json).map(ConfState::from)
}

/// Encodes a raft configuration as etcd's JSON.
pub(crate) fn write_conf_state(conf_state: &ConfState) -> bytes::Bytes {
    to_json(&StoredConfState::from(conf_state))
}

pub(crate) fn member_row(member: &Member) -> TableOp {
    TableOp::put(Table::Members, Member::row_key(member.id), to_json(member))
}

pub(crate) fn removed_row(id: u64) -> TableOp {
    TableOp::put(Table::MembersRemoved, Member::row_key(id), REMOVED)
}

/// Why a configuration change was not made.
pub(crate) enum ChangeError {
    /// All members reject it.
    Rejected(Rejection),
    /// This version of Cairn cannot interpret the change, so the member must stop. The text describes the
    /// change.
    NotUnderstood(&'static str),
}

impl ChangeError {
    const UNREADABLE: ChangeError =
        ChangeError::NotUnderstood("a membership change whose member data cannot be decoded");
    const CONTRADICTION: ChangeError =
        ChangeError::NotUnderstood("a membership change with inconsistent member data");
}

impl From<Rejection> for ChangeError {
    fn from(rejection: Rejection) -> Self {
        ChangeError::Rejected(rejection)
    }
}

/// Checks that this build of Cairn supports the cluster version `version`. It cannot interpret the entries
/// and rows of a later cluster version.
///
/// # Errors
/// The version is malformed, or later than the supported one.
pub(crate) fn check_version(version: &str) -> Result<(), String> {
    match number(version).filter(|_| is_version(version)) {
        None => Err(format!("an invalid cluster version ({version:?})")),
        cluster if cluster > number(api::ETCD_VERSION) => Err(format!(
            "invalid downgrade; server version is lower than determined cluster version (current-server-version: \
             {}, determined-cluster-version: {version})",
            api::ETCD_VERSION
        )),
        Some(_) => Ok(()),
    }
}

/// Major and minor of a version.
fn number(version: &str) -> Option<(u64, u64)> {
    let mut parts = version.split('.').map_while(|part| part.parse::<u64>().ok());
    parts.next().zip(parts.next())
}

/// Whether a cluster with this version stores a storage version, as etcd does since 3.6. The storage version
/// then equals the cluster version.
pub(crate) fn stores_storage_version(version: &str) -> bool {
    is_version(version) && number(version) >= Some((3, 6))
}

/// Whether the text is a cluster version: `major.minor.patch`, numbers only.
pub(crate) fn is_version(text: &str) -> bool {
    let mut parts = 0;
    text.split('.').all(|part| {
        parts += 1;
        !part.is_empty() && part.len() <= 9 && part.bytes().all(|byte| byte.is_ascii_digit())
    }) && parts == 3
}

/// `raftpb.ConfState` as the JSON in etcd's meta bucket. Empty lists are left out.
#[derive(Serialize, Deserialize)]
struct StoredConfState {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    voters: Vec<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    learners: Vec<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    voters_outgoing: Vec<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    learners_next: Vec<u64>,
    #[serde(default)]
    auto_leave: bool,
}

impl From<&ConfState> for StoredConfState {
    fn from(conf: &ConfState) -> Self {
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
        StoredConfState {
            voters: ids(&conf.voters),
            learners: ids(&conf.learners),
            voters_outgoing: ids(&conf.voters_outgoing),
            learners_next: ids(&conf.learners_next),
            auto_leave: conf.auto_leave,
        }
    }
}

impl From<StoredConfState> for ConfState {
    fn from(stored: StoredConfState) -> Self {
        let nodes = |ids: Vec<u64>| ids.into_iter().map(NodeId).collect();
        ConfState {
            voters: nodes(stored.voters),
            learners: nodes(stored.learners),
            voters_outgoing: nodes(stored.voters_outgoing),
            learners_next: nodes(stored.learners_next),
            auto_leave: stored.auto_leave,
        }
    }
}
