//! The format of the file `repair.json`: how a damaged member finds its cluster, and what has become of its
//! last repair.
//!
//! The record is a separate file, because it must be readable when the database is not.

use serde::{Deserialize, Serialize};

/// The contents of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepairRecord {
    /// The cluster's id.
    pub cluster: u64,
    /// The member's id; 0 if the member is not known.
    pub member: u64,
    /// The peer URLs of the member.
    pub peer_urls: Vec<String>,
    /// The peer URLs of all other members.
    pub others: Vec<String>,
    /// The number of voting members, including one that is being repaired.
    pub voters: usize,
    /// Whether the member is a learner. Earlier releases do not write this field.
    pub is_learner: bool,
    /// True if the cluster accepts repair requests only with a peer's credential, and this member has none.
    pub closed: bool,
    /// The last repair.
    pub last: Option<LastRepair>,
}

/// The last repair of this machine's member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastRepair {
    /// When the repair began, in seconds since 1970.
    pub since: i64,
    /// What was damaged.
    pub damage: String,
    /// The id that the member had before the repair.
    pub former: u64,
    /// The stage that the repair has reached.
    pub stage: RepairStage,
    /// Whether the cluster has promised that the repaired member becomes a voter again. `None` if an earlier
    /// release began or granted the repair.
    #[serde(default)]
    pub gets_vote: Option<bool>,
}

/// The stages of a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RepairStage {
    /// Some or all of the damaged data are still in place.
    Leaving,
    /// The damaged data are set aside, and the member has rejoined as a learner.
    Joining,
    /// The member has its former role.
    Done,
}

impl RepairRecord {
    /// True from the request of a repair until the member has its former role.
    pub fn is_in_progress(&self) -> bool {
        self.last.as_ref().is_some_and(|last| last.stage != RepairStage::Done)
    }

    /// The last repair, if it is in this stage.
    pub fn in_stage(&self, stage: RepairStage) -> Option<&LastRepair> {
        self.last.as_ref().filter(|last| last.stage == stage)
    }

    /// True if the member, which has rejoined as a learner, is to become a voter again. `voters` is the
    /// present number of voters.
    pub fn is_owed_vote(&self, voters: usize) -> bool {
        let promised = self.last.as_ref().and_then(|last| last.gets_vote);
        // Earlier releases record no promise, and may not record the former role either. The role is then
        // inferred: if the member was a voter, the cluster now has fewer voters than this record counts.
        promised.unwrap_or(!self.is_learner && voters < self.voters)
    }
}
