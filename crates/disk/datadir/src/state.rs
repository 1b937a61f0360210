//! The role, identity and history of a member, as one value that is stored in the state files of its data
//! directory.
//!
//! [`DataDir::state`](crate::DataDir::state) reads the value, and [`DataDir::update`](crate::DataDir::update)
//! changes it. [`MemberState::permits`] decides what a member in that state may do.
//!
//! A change of role constructs a new value from the old one. Each constructor here lists every part of the
//! state. So after a field is added, the code does not compile until each constructor keeps or resets that
//! field.

pub(crate) mod files;
mod hints;
pub(crate) mod origin;
pub(crate) mod permissions;
pub(crate) mod repair;
pub(crate) mod replica;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use self::files::Unreadable;
use self::origin::{Origin, Parent};
use self::repair::RepairRecord;
use self::replica::{CompetingReplica, ReplicaRecord, ReplicaStage};

/// Everything that a data directory records besides its database and its WAL. The default is that of an empty
/// directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberState {
    /// Whether the directory belongs to a member or a replica.
    pub role: Role,
    /// What distinguishes this directory's data from other data with the same member ID.
    pub identity: Identity,
    /// The reasons not to trust this member's data.
    pub distrust: Distrust,
    /// The operations that are unfinished, or that a later start must know of.
    pub operations: Operations,
    /// What this process has learned about other members and replicas.
    pub peers: Peers,
    /// What belongs to the machine, and not to the data.
    pub deployment: Deployment,
    /// The files that could not be read. Each of their facts has its most cautious value.
    pub unreadable: Vec<Unreadable>,
}

/// The facts that decide the [`RoleKind`], and how it may change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Role {
    /// Set for a replica, and for a member that was promoted from one.
    pub replica: Option<ReplicaRecord>,
    /// Set after a handover: the incarnation of the promoted cluster, which has all data of this member's
    /// cluster.
    pub handed_over: Option<u64>,
    /// The value of `--replica-of` when this replica became a member of its source cluster. Later starts
    /// ignore the flag while it has this value.
    pub former_sources: Vec<String>,
}

/// What a directory was last used as.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RoleKind {
    /// A member, or nothing yet.
    #[default]
    Member,
    /// A replica that has its database, and needs a new WAL.
    Fetched,
    /// A replica.
    Following,
    /// A replica whose data differ from the cluster's.
    Diverged,
    /// A replica whose promotion is decided.
    Promoting,
    /// A member that was promoted.
    Promoted,
}

impl Role {
    /// The kind of this role.
    pub fn kind(&self) -> RoleKind {
        let Some(record) = &self.replica else { return RoleKind::Member };
        match record.stage {
            ReplicaStage::Promoting { .. } => RoleKind::Promoting,
            ReplicaStage::Promoted { .. } => RoleKind::Promoted,
            _ if record.differs_from.is_some() => RoleKind::Diverged,
            ReplicaStage::Fetched => RoleKind::Fetched,
            ReplicaStage::Following { .. } => RoleKind::Following,
        }
    }
}

/// The facts that distinguish two directories with the same member and cluster IDs. Those IDs are not enough,
/// since they are computed from flags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The state from which a restored or promoted cluster began.
    pub origin: Origin,
    /// This member was one of several initial members of a cluster that began without data.
    pub began_empty: bool,
    /// The random number that a restore has also written into the metadata of the WAL.
    pub log_id: Option<u64>,
    /// The IDs of this directory and of its peers' directories. Set from the first start on.
    pub directory_ids: Option<DirectoryIds>,
}

/// The random IDs of a member's data directory and of those of its peers.
///
/// The lowest bit of an ID shows how far it can be trusted. An ID that a directory has had since its creation
/// is odd. A directory of etcd or of an earlier release gets its ID later, so an older image of the same
/// directory would get a different one. Such IDs are even, and a peer is never refused for them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryIds {
    /// This directory's ID; zero if it has none.
    pub own: u64,
    /// The directory IDs by member ID. Removed members stay listed, so that a member of an earlier cluster is
    /// refused even before it learns of a removal.
    pub peers: BTreeMap<u64, u64>,
}

/// The reasons not to trust the data of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Distrust {
    /// The member lacks log entries that it has acknowledged.
    pub has_lost_entries: bool,
    /// Set if the running cluster does not use this directory's data, with the reason.
    pub outdated: Option<Outdated>,
    /// The member's data differ from those of a majority.
    pub differs_from_majority: bool,
    /// With `--rejoin-token`, the ID of this member once it has learned of its removal.
    pub removed: Option<u64>,
}

/// Why a directory's data do not belong to the running cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outdated {
    /// The directory is an old copy, such as a disk image, of the directory of one of that cluster's members.
    OldImage,
    /// The directory belongs to a second cluster on the same machines. The text explains that to the
    /// operator.
    OtherCluster(String),
}

/// The operations that are unfinished, or that a later start must know of.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Operations {
    /// The record of a repair in progress. It is stored beside `member`, which the repair replaces.
    running_repair: Option<RepairRecord>,
    /// The repair record while no repair is under way.
    idle_repair: Option<RepairRecord>,
    /// Set while a forced start has yet to raise the revision above the revisions of the old cluster.
    pub raise: Option<Raise>,
    /// The last start had `--force-new-cluster`, at these addresses.
    pub forced_at: Option<Addresses>,
    /// `--restore-if-empty` waits for an operator. This is stored beside `member`, which does not exist yet.
    pub held_restore: Option<HeldRestore>,
}

impl Operations {
    /// The repair record, which lets a damaged member find its cluster, and describes its last repair.
    pub fn repair(&self) -> RepairRecord {
        self.running_repair.clone().or_else(|| self.idle_repair.clone()).unwrap_or_default()
    }

    /// Replaces the repair record.
    pub fn set_repair(&mut self, record: RepairRecord) {
        if record.is_in_progress() {
            self.running_repair = Some(record);
        } else {
            self.idle_repair = Some(record);
            self.running_repair = None;
        }
    }

    /// Forgets the repair in progress.
    pub fn abandon_repair(&mut self) {
        self.running_repair = None;
    }
}

/// What a forced start needs in order to raise the revision above all that clients may have seen in the old
/// cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Raise {
    /// The highest revision that any surviving member or replica has reported, even one whose log differs
    /// from this member's.
    pub highest: i64,
    /// The backup timeline (branch of the backup history) that the forced start ends, and the point at which
    /// it does.
    pub parent: Option<Parent>,
}

/// The peer addresses of a start. Both lists are empty if the addresses are unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    /// The advertised peer URLs.
    pub urls: Vec<String>,
    /// The ports of `--listen-peer-urls`.
    pub ports: Vec<u16>,
}

/// Why `--restore-if-empty` waits for an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldRestore {
    /// The backup location that must not be restored. If this is `None`, no location may be restored.
    pub store: Option<String>,
    /// The explanation for the operator.
    pub reason: String,
}

/// What a member or a replica has learned about other processes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peers {
    /// A peer has run etcd.
    pub has_met_etcd: bool,
    /// The replicas that follow this cluster.
    pub standbys: Option<Standbys>,
    /// Another replica that has announced its promotion.
    pub competing_replica: Option<CompetingReplica>,
}

/// The replicas that follow a cluster, any of which may be promoted in its place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standbys {
    /// By peer URL: when the replica last reported, in milliseconds since 1970.
    pub reported: BTreeMap<String, u64>,
}

/// What belongs to the machine, and not to the data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deployment {
    /// Requests on the peer port must be signed with the cluster secret.
    pub requires_signatures: bool,
    /// `member/snap/db` is a hard link to the database, or becomes one once a repair has created the
    /// database.
    pub has_db_hard_link: bool,
    /// At the member's first start, its settings named this directory. So the directory is not one that an
    /// earlier release chose by misreading the settings.
    pub is_named_by_settings: bool,
    /// A restore has created this member, so the directory is not one that an earlier release chose by
    /// misreading the settings. Unlike a directory with [`Self::is_named_by_settings`], this one is still
    /// used if other settings name it under etcd's rules for deriving the path.
    pub is_named_by_restore: bool,
    /// The value of `--rejoin-token` when this member last belonged to the cluster. After a removal, only a
    /// start with another value joins again.
    pub rejoin_token: Option<String>,
    /// This member of etcd may be converted, whichever program supervises it. The operator or an export has
    /// allowed that.
    pub allows_conversion: bool,
}

impl MemberState {
    /// Releases before 0.7.0 store the repair record beside `member`, even after the repair has finished.
    /// This moves such a finished record into `member`. It also drops a damaged record beside `member`.
    pub fn tidy_repair_record(&mut self) {
        if let Some(record) = self.operations.running_repair.clone() {
            self.operations.set_repair(record);
        }
        self.unreadable.retain(|file| !(file.file == files::StateFile::RepairInProgress && file.is_damaged));
    }

    /// The state of a replica with this record. Nothing remains that binds the directory to one member of one
    /// cluster.
    #[must_use]
    pub fn into_replica(self, record: ReplicaRecord) -> MemberState {
        MemberState {
            role: Role { replica: Some(record), handed_over: None, former_sources: Vec::new() },
            identity: Identity::default(),
            distrust: if planted::is("distrust-outlives-its-role") {
                self.distrust
            } else {
                Distrust::default()
            },
            operations: Operations::default(),
            peers: Peers {
                has_met_etcd: self.peers.has_met_etcd,
                standbys: None,
                competing_replica: self.peers.competing_replica,
            },
            deployment: self.deployment,
            unreadable: Vec::new(),
        }
    }

    /// The state of a replica that has become the only member of a new cluster. `record` has the stage
    /// `Promoted`.
    #[must_use]
    pub fn into_promoted(self, record: ReplicaRecord, origin: Origin) -> MemberState {
        let directory_ids = self.identity.directory_ids;
        MemberState {
            role: Role { replica: Some(record), handed_over: None, former_sources: Vec::new() },
            identity: Identity { origin, began_empty: false, log_id: None, directory_ids },
            distrust: Distrust::default(),
            operations: Operations::default(),
            peers: Peers {
                has_met_etcd: self.peers.has_met_etcd,
                standbys: self.peers.standbys,
                competing_replica: None,
            },
            deployment: self.deployment,
            unreadable: Vec::new(),
        }
    }

    /// The state of a replica that has become a member of its source cluster, and keeps its data.
    /// `self.identity` is already that of the new member.
    #[must_use]
    pub fn into_joined(self, former_sources: Vec<String>) -> MemberState {
        MemberState {
            role: Role { replica: None, handed_over: None, former_sources },
            identity: self.identity,
            distrust: Distrust::default(),
            operations: Operations::default(),
            peers: Peers { has_met_etcd: self.peers.has_met_etcd, standbys: None, competing_replica: None },
            deployment: self.deployment,
            unreadable: Vec::new(),
        }
    }

    /// The state of a member that `--force-new-cluster` has made a cluster of its own. The member's log now
    /// defines that cluster, so the member no longer counts as outdated or as having lost entries.
    #[must_use]
    pub fn into_forced(self) -> MemberState {
        let Distrust { has_lost_entries: _, outdated: _, differs_from_majority, removed } = self.distrust;
        MemberState {
            role: self.role,
            identity: self.identity,
            distrust: Distrust { has_lost_entries: false, outdated: None, differs_from_majority, removed },
            operations: self.operations,
            peers: self.peers,
            deployment: self.deployment,
            unreadable: self.unreadable,
        }
    }

    /// The state of this machine once its data are set aside, and it begins again without any.
    #[must_use]
    pub fn into_empty(self) -> MemberState {
        let Deployment { requires_signatures, has_db_hard_link, is_named_by_settings, .. } = self.deployment;
        MemberState {
            role: Role::default(),
            identity: Identity::default(),
            distrust: Distrust::default(),
            operations: Operations::default(),
            peers: Peers::default(),
            deployment: Deployment {
                requires_signatures: requires_signatures && !planted::is("replacement-forgets-the-secret"),
                has_db_hard_link,
                is_named_by_settings,
                is_named_by_restore: false,
                rejoin_token: None,
                allows_conversion: false,
            },
            unreadable: Vec::new(),
        }
    }

    /// The state once a copy of a database and its WAL has replaced the member's own. The copy may be an
    /// older state of this member, so the marks for lost entries and an outdated directory stay. The
    /// directory IDs are dropped, so that peers do not recognize the directory by its old ID.
    #[must_use]
    pub fn into_copy(self) -> MemberState {
        let Identity { origin, log_id, began_empty: _, directory_ids: _ } = self.identity;
        let Distrust { has_lost_entries, outdated, differs_from_majority: _, removed: _ } = self.distrust;
        MemberState {
            role: self.role,
            identity: Identity { origin, log_id, began_empty: false, directory_ids: None },
            distrust: Distrust { has_lost_entries, outdated, differs_from_majority: false, removed: None },
            operations: Operations { raise: self.operations.raise, ..Operations::default() },
            peers: self.peers,
            deployment: self.deployment,
            unreadable: Vec::new(),
        }
    }
}
