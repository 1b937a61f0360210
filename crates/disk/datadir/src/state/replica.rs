//! The formats of the files `replica`, with a replica's identity and progress, and `replica-rival`, which
//! names a competing replica.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::origin::{Failover, Parent};

/// The identity of a replica, and the stage that it has reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRecord {
    /// The replica's random ID, which it keeps after a promotion.
    pub id: u64,
    /// The ID of its cluster.
    pub cluster_id: u64,
    /// The stage that the replica has reached.
    pub stage: ReplicaStage,
    /// What the replica knows about members and other replicas.
    #[serde(flatten)]
    pub learned: LearnedPeers,
    /// The replica was a member until its cluster handed over, so it needs no `--replica-of`.
    #[serde(default)]
    pub was_member: bool,
    /// Set if the replica's data differ from its cluster's, and must be fetched again. The value is the
    /// incarnation from whose data they differ.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub differs_from: Option<u64>,
    /// The incarnation that the replica followed when it was first started with `--join`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_incarnation: Option<u64>,
}

impl ReplicaRecord {
    /// The record of a new replica, whose database is complete.
    pub fn new(id: u64, cluster_id: u64) -> ReplicaRecord {
        ReplicaRecord {
            id,
            cluster_id,
            stage: ReplicaStage::Fetched,
            learned: LearnedPeers::default(),
            was_member: false,
            differs_from: None,
            first_incarnation: None,
        }
    }

    /// The record of a former member that becomes a replica with the ID `id`. `members` has the peer URLs of
    /// the members that it will follow.
    pub fn of_former_member(id: u64, cluster_id: u64, members: Vec<String>) -> ReplicaRecord {
        let learned = LearnedPeers { members, ..LearnedPeers::default() };
        ReplicaRecord { learned, was_member: true, ..ReplicaRecord::new(id, cluster_id) }
    }
}

/// The stages of a replica, in their order. `Fetched` and `Promoting` are unfinished: a start that finds one
/// of them advances to the next stage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaStage {
    /// The database has the state that was fetched from a source. The WAL does not belong to that state yet,
    /// and must be replaced.
    Fetched,
    /// The replica follows its sources.
    Following {
        /// Set during a promotion with a handover: the number that identifies the old cluster's fence, and
        /// the new incarnation to which the fenced cluster is to hand over.
        claim: Option<(u64, u64)>,
    },
    /// The replica becomes the only member of a new cluster.
    Promoting {
        /// The incarnation of the new cluster.
        #[serde(rename = "life")]
        incarnation: u64,
        /// For how many seconds the replica had been out of date when the promotion began.
        age: i64,
        /// Set if the replica replaces its source without a handover.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        failover: Option<Failover>,
        /// Set if the replica has searched other processes and the backups for log entries that are newer
        /// than its own.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        catch_up: Option<CatchUp>,
    },
    /// The replica is a member.
    Promoted {
        /// The replica's `--replica-of` at the promotion.
        sources: Vec<String>,
        /// True if the source has handed over to this replica.
        is_planned: bool,
        /// The revision before the promotion.
        last_revision: i64,
        /// The revision after the promotion.
        first_revision: i64,
        /// For how many seconds the replica had been out of date at the promotion.
        age: i64,
    },
}

/// Where a replica has found newer log entries before its promotion.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatchUp {
    /// The peer URLs of the processes that have newer entries.
    pub urls: BTreeSet<String>,
    /// Whether the backups have newer entries.
    pub reads_backups: bool,
    /// Whether the operator has allowed the promotion to continue without the entries in the backups.
    #[serde(default)]
    pub may_skip_backups: bool,
    /// The timeline that this replica's data belong to. A timeline is one branch of a cluster's backups.
    pub parent: Option<Parent>,
}

/// What a replica has learned about members and other replicas. It is stored for the next start, when the
/// sources may be gone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LearnedPeers {
    /// The peer URLs of the members, if this replica follows members.
    #[serde(rename = "learned", skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<String>,
    /// The roles of the sources in `--replica-of`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub roles: BTreeMap<String, SourceRole>,
    /// The peer URLs of the other replicas, by the source that has listed them. A source's list is kept while
    /// that source is down.
    #[serde(rename = "siblings", skip_serializing_if = "BTreeMap::is_empty")]
    pub other_replicas: BTreeMap<String, Vec<String>>,
    /// Set once the replica knows that its sources no longer continue the history that it has copied. The
    /// text gives the reason to the operator.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub abandoned: Option<String>,
}

/// What a source in `--replica-of` is to this replica. The role cannot be found by comparing the source's URL
/// with the members' URLs, since a machine can have several names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SourceRole {
    /// The source is a member.
    Member,
    /// The source was a member, and is a replica now.
    FormerMember,
    /// The source was a replica when it was first seen, whatever it is now.
    Replica,
}

impl LearnedPeers {
    /// Whether the source `url` was a member, and is a replica now.
    pub fn is_former_member(&self, url: &str) -> bool {
        self.roles.get(url) == Some(&SourceRole::FormerMember)
    }

    /// Ranks all sources, best first: those in `named` (`--replica-of`) except former members, then the
    /// learned members, then former members.
    pub fn rank<'a>(&'a self, named: &'a [String]) -> impl Iterator<Item = &'a String> {
        let mut seen = BTreeSet::new();
        let preferred = named.iter().filter(|url| !self.is_former_member(url));
        preferred.chain(&self.members).chain(named).filter(move |url| seen.insert(*url))
    }

    /// Whether the replica should switch from the source `used` to `url`, which ranks higher. It does not
    /// switch between members that `--replica-of` does not name.
    pub fn is_worth_a_change(&self, named: &[String], used: &str, url: &str) -> bool {
        !self.is_former_member(url) && (self.is_former_member(used) || named.iter().any(|one| one == url))
    }

    /// Records whether the source `url` is a member now. Roles are kept only for the sources in `named`,
    /// which is `--replica-of`.
    pub fn record_role(&mut self, named: &[String], url: &str, is_member: bool) {
        self.roles.retain(|url, _| named.contains(url));
        let role = match (self.roles.get(url), is_member) {
            (None, false) | (Some(SourceRole::Replica), _) => SourceRole::Replica,
            (_, true) => SourceRole::Member,
            (_, false) => SourceRole::FormerMember,
        };
        if named.iter().any(|one| one == url) && self.roles.get(url) != Some(&role) {
            self.roles.insert(url.to_owned(), role);
        }
    }
}

/// A competing replica: another one that has announced its promotion without fencing the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompetingReplica {
    /// The incarnation that the competing replica followed.
    #[serde(rename = "life")]
    pub incarnation: u64,
    /// The ID of the competing replica.
    pub id: u64,
    /// The name of the competing replica.
    pub name: String,
}

impl CompetingReplica {
    /// The value that is used if the file `replica-rival` cannot be read. The competing replica may then have
    /// followed any incarnation.
    pub const UNKNOWN: CompetingReplica = CompetingReplica { incarnation: 0, id: 0, name: String::new() };
}
