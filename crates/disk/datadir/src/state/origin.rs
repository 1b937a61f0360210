//! The format of the file `origin`: the state from which a restored or promoted cluster began.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Where a restored cluster comes from. Members that join the cluster copy its origin. A cluster that was
/// never restored or promoted has the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// If the state came from scheduled backups, the timeline (see [`BackupId`]) and the log entry that were
    /// restored.
    pub parent: Option<Parent>,
    /// The digest of the restored state. Members with different digests refuse each other.
    pub state: Option<String>,
    /// The revision after the restore.
    #[serde(default)]
    pub revision: i64,
    /// The members that were to be restored too, and have not yet confirmed their restore.
    #[serde(default)]
    pub unconfirmed: BTreeSet<u64>,
    /// Set if the state is that of a standby which has replaced its source without a handover. Not set if the
    /// replica was promoted as an independent copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Failover>,
}

/// The promotion of a standby that replaces its cluster without a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    /// The incarnation of the replaced cluster.
    pub predecessor: u64,
    /// When the promotion began, in milliseconds since 1970. Release 0.8.0 cannot read an origin without it.
    pub at: u64,
    /// The new incarnation. `None` after a promotion by release 0.7.0, which did not ask the operator whether
    /// the promotion was a real failover or only a test.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<u64>,
}

/// A random ID in backups. It identifies either a *timeline*, which is one branch of a cluster's backups, or
/// a process that writes backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct BackupId(pub u64);

impl BackupId {
    /// Makes an ID from a random number. A high bit is set to distinguish it from the IDs in the first backup
    /// format, which are small numbers.
    pub fn of(random: u64) -> BackupId {
        BackupId(random | 1 << 60)
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for BackupId {
    type Err = String;

    fn from_str(text: &str) -> Result<BackupId, String> {
        u64::from_str_radix(text, 16)
            .map(BackupId)
            .map_err(|_| format!("{text:?} is not a valid timeline ID; `cairn backup list` shows the IDs"))
    }
}

impl TryFrom<String> for BackupId {
    type Error = String;

    fn try_from(text: String) -> Result<BackupId, String> {
        text.parse()
    }
}

impl From<BackupId> for String {
    fn from(id: BackupId) -> String {
        id.to_string()
    }
}

/// The point at which a timeline has branched from another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    /// The timeline from which this one has branched.
    #[serde(rename = "life")]
    pub timeline: BackupId,
    /// The index of the last entry that both timelines have.
    pub index: u64,
    /// The revision after that entry.
    pub revision: i64,
}
