//! What a cluster remembers about its backups: where they are, and how they are protected.
//!
//! In this module, *the record* is a [`Record`], not an encoded `KeyValue`. It is replicated state, so new
//! leaders, replicas, snapshots and restored clusters have it too. Each member records its own flags when it
//! starts. A consistency check that finds a diverged member records that. The leader records the location and
//! the policy. The crate `backup` has the rules that use the record.
//!
//! Members that run etcd or Cairn 0.8.0 skip the log entries that change the record. So the record is not
//! compared between members, and the leader proposes the location and the policy again before each full
//! backup.

use std::collections::{BTreeMap, BTreeSet};

use api::cairnpb::StateChange;
use backend::{Table, TableOp};
use serde::{Deserialize, Serialize};

use crate::member::{from_json, to_json};
use crate::rejection::Failure;
use crate::tables::{Tables, damage};

/// The key of the record's row in the table `cluster`.
const ROW: &[u8] = b"cairnBackups";

/// The replicated state about the backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// Where the last leader has written backups.
    pub location: Option<Location>,
    /// True if the leader that recorded `location` belonged to the cluster from which this one was restored
    /// or promoted. That leader may have run on other machines than this cluster.
    pub is_location_inherited: bool,
    /// How the last leader has protected the backups.
    pub policy: Policy,
    /// The flags of each member at its last start with `--backup-url`, by its ID.
    pub members: BTreeMap<u64, Flags>,
    /// Set if this cluster began as a copy of another one, by `replica promote --copy`. It is the location of
    /// that cluster, or the default value if that cluster had recorded none.
    pub copied_from: Option<Location>,
    /// The IDs of the members whose data has ever been found to differ from the majority's.
    pub differing: BTreeSet<u64>,
    /// The Raft index from which full backups are trusted. An earlier one may have been written by a member
    /// in `differing`.
    pub trusted_from: u64,
}

/// A directory or a bucket to which the cluster writes backups. The cluster recognizes it by a marker that it
/// has created there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Location {
    /// A hash of `--backup-url`, without its credentials and options.
    pub url: String,
    /// The name of the marker, an empty object below that URL.
    pub marker: String,
    /// For a directory, the file system that it is on.
    pub volume: Option<Volume>,
    /// True if the marker replaces an earlier marker that was lost together with the backups.
    pub follows_loss: bool,
}

/// The file system of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Volume {
    /// Where the file system is mounted.
    pub mount_point: String,
    /// A hash of the file system's type, its device or server, and the directory's path within it.
    pub id: String,
}

/// How backups are protected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    /// Whether backups must be encrypted.
    pub is_encrypted: bool,
    /// Which backups are kept, in the syntax of `--backup-retention`.
    pub retention: Option<String>,
}

/// The flags of one member that affect the [`Policy`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Flags {
    /// `--backup-key-file`.
    pub key: KeyFlag,
    /// `--backup-retention`, if it is given.
    pub retention: Option<String>,
}

/// The value of `--backup-key-file`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyFlag {
    /// The flag is not given.
    #[default]
    Unset,
    /// The flag names a key.
    Key,
    /// The flag is not given, but an unknown setting has a similar name, which is probably a typo.
    Misspelled,
    /// The flag is `none`.
    Off,
}

impl KeyFlag {
    /// Whether the operator wants encrypted backups.
    pub fn wants_encryption(self) -> bool {
        matches!(self, KeyFlag::Key | KeyFlag::Misspelled)
    }
}

/// A log entry that changes the record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// The member with this ID has started with these flags.
    Flags(u64, Flags),
    /// The leader writes backups to this location, with this policy.
    Writes(Location, Policy),
    /// The data of a member differs from the majority's.
    Differs {
        /// The member's ID.
        member: u64,
        /// See [`Record::trusted_from`].
        trusted_from: u64,
    },
}

impl From<&Change> for StateChange {
    fn from(change: &Change) -> StateChange {
        StateChange { backups: to_json(change), ..StateChange::default() }
    }
}

impl Record {
    pub(crate) fn load(tables: &impl Tables) -> Result<Record, Failure> {
        match tables.get(Table::Cluster, ROW)? {
            Some(row) => from_json(&row).ok_or_else(|| damage(Table::Cluster, ROW)),
            None => Ok(Record::default()),
        }
    }

    /// Applies a change, and forgets the flags of the `removed` members.
    pub(crate) fn apply(&mut self, change: Change, removed: &BTreeSet<u64>) {
        match change {
            Change::Flags(member, flags) => {
                // One member with a key suffices to require encryption.
                self.policy.is_encrypted |= flags.key == KeyFlag::Key;
                self.members.insert(member, flags);
            }
            Change::Writes(location, policy) => {
                self.location = Some(location);
                self.is_location_inherited = false;
                self.policy = policy;
            }
            Change::Differs { member, trusted_from } => {
                self.differing.insert(member);
                self.trusted_from = self.trusted_from.max(trusted_from);
            }
        }
        self.members.retain(|member, _| !removed.contains(member));
        self.differing.retain(|member| !removed.contains(member));
    }

    /// The record that a new cluster inherits from this one. Member IDs and log indexes are dropped, since
    /// they mean nothing in the new cluster.
    fn inherited(self) -> Record {
        let Record { location, policy, copied_from, .. } = self;
        Record {
            is_location_inherited: location.is_some(),
            location,
            policy,
            copied_from,
            ..Record::default()
        }
    }

    /// The record of a cluster that is restored from this state. `newest` is the policy of the newest
    /// backups, which may be stricter than that of an earlier state.
    pub(crate) fn restored(self, newest: &Policy) -> Record {
        let policy = Policy {
            is_encrypted: self.policy.is_encrypted || newest.is_encrypted,
            retention: newest.retention.clone().or(self.policy.retention.clone()),
        };
        Record { policy, ..self.inherited() }
    }

    /// The record of a promoted replica. With `is_copy`, the source cluster keeps running, so the new cluster
    /// inherits the policy but not the location.
    #[must_use]
    pub fn promoted(self, is_copy: bool) -> Record {
        if !is_copy {
            return self.inherited();
        }
        let source = self.location.or(self.copied_from).unwrap_or_default();
        Record { policy: self.policy, copied_from: Some(source), ..Record::default() }
    }

    /// The change of the table that stores this record. A cluster that has never had backups stores none.
    pub fn row(&self) -> TableOp {
        match *self == Record::default() {
            true => TableOp::delete(Table::Cluster, ROW),
            false => TableOp::put(Table::Cluster, ROW, to_json(self)),
        }
    }
}

/// Whether `op` writes the record.
pub(crate) fn is_row(op: &TableOp) -> bool {
    op.table == Table::Cluster && op.key == ROW
}
