//! The file `repair.json`: how a damaged member finds its cluster, and what has become of its last repair.
//!
//! It is a file of its own, because it must be readable when the database is not. It is in `member`, except while a repair
//! replaces that directory.

use std::io;

use serde::{Deserialize, Serialize};

use crate::joining::{MIN_VOTERS, RepairRequest};

/// The seconds in which a member repairs itself once at most.
const DAY: i64 = 24 * 60 * 60;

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
    /// Whether the member is a learner. Earlier releases do not write it.
    pub is_learner: bool,
    /// True if a repair needs a peer's credential, and the member has none.
    pub closed: bool,
    /// The last repair.
    pub last: Option<LastRepair>,
}

/// The last repair of this machine's member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastRepair {
    /// When it began, in seconds since 1970.
    pub since: i64,
    /// What was damaged.
    pub damage: String,
    /// The id that the member had.
    pub former: u64,
    /// How far it has come.
    pub stage: Stage,
    /// Whether the cluster has promised it a vote. None if an earlier release began or granted the repair.
    #[serde(default)]
    pub gets_vote: Option<bool>,
}

impl LastRepair {
    /// When it began, as the names of files have it.
    pub fn file_time(&self) -> String {
        backup::time_text(self.since).replace(':', "")
    }
}

/// The stages of a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// The damaged data are in their place, or some of them are.
    Leaving,
    /// They are set aside, and the member is a learner without them.
    Joining,
    /// The member has its former role.
    Done,
}

/// The reason why a damaged member does not ask to be repaired now. These checks can only prevent a repair: the leader decides.
#[derive(Debug, thiserror::Error)]
pub enum Obstacle {
    /// There is no record.
    #[error(
        "the member does not know its cluster, and no other member in --join or --initial-cluster responds \
         and lists it; start it again when the other members run"
    )]
    UnknownCluster,
    /// The cluster has this number of voters.
    #[error("{}", crate::joining::too_few_voters(*.0))]
    TooFewVoters(usize),
    /// The leader would refuse the request.
    #[error(
        "a repair in this cluster needs a peer's credential: give all members the same random ETCD_CLUSTER_SECRET"
    )]
    NoSecret,
    /// The last repair, which began at this time for this damage, is too recent.
    #[error(
        "the member was already repaired at {}, and only one repair a day is allowed: the disk may be \
         failing, or the majority may have the wrong data (previous damage: {})",
        backup::time_text(*.0),
        .1
    )]
    RepairedToday(i64, String),
    /// The disk has the first number of free bytes, and needs the second.
    #[error(
        "the member's disk has {0} free bytes, but a repair may need {1}, because it keeps the damaged \
         files; free some disk space"
    )]
    NoRoom(u64, u64),
    /// The operator wants this member's data.
    #[error("the member runs with --force-new-cluster")]
    ForcedNewCluster,
    /// The record cannot be written, or the data cannot be set aside.
    #[error("{0}")]
    Unwritable(#[from] io::Error),
}

impl RepairRecord {
    /// The record of the member `own` among `members`, without a repair.
    pub(crate) fn of<'a>(
        cluster: u64,
        own: &apply::Member,
        members: impl IntoIterator<Item = &'a apply::Member> + Clone,
    ) -> RepairRecord {
        let others = members.clone().into_iter().filter(|other| other.id != own.id);
        RepairRecord {
            cluster,
            member: own.id,
            peer_urls: own.peer_urls.clone(),
            others: others.flat_map(|other| other.peer_urls.iter().cloned()).collect(),
            voters: members.into_iter().filter(|member| !member.is_learner).count(),
            is_learner: own.is_learner,
            ..RepairRecord::default()
        }
    }

    /// True from the request of a repair until the member has its former role.
    pub fn is_in_progress(&self) -> bool {
        self.last.as_ref().is_some_and(|last| last.stage != Stage::Done)
    }

    /// The last repair, if it is in this stage.
    pub fn in_stage(&self, stage: Stage) -> Option<&LastRepair> {
        self.last.as_ref().filter(|last| last.stage == stage)
    }

    /// The request for a repair, from the process with this random number.
    pub fn request(&self, process: u64, obstacle: Option<&Obstacle>) -> RepairRequest {
        RepairRequest {
            member: self.member,
            peer_urls: self.peer_urls.clone(),
            process,
            obstacle: obstacle.map(Obstacle::to_string),
        }
    }

    /// True if the member, which has returned as a learner to a cluster with so many voters, was a voter.
    pub fn is_owed_vote(&self, voters: usize) -> bool {
        let promised = self.last.as_ref().and_then(|last| last.gets_vote);
        // Earlier releases keep no role, but a voter is missing if it was one.
        promised.unwrap_or(!self.is_learner && voters < self.voters)
    }

    /// Checks whether a repair may begin at `now`.
    pub(super) fn check(&self, now: i64, has_secret: bool) -> Result<(), Obstacle> {
        // A clock that was put back makes a repair later, never earlier.
        let recent = self.last.as_ref().filter(|last| now.saturating_sub(last.since) < DAY);
        if self.member == 0 {
            Err(Obstacle::UnknownCluster)
        } else if self.voters < MIN_VOTERS && !self.is_learner {
            Err(Obstacle::TooFewVoters(self.voters))
        } else if self.closed && !has_secret {
            Err(Obstacle::NoSecret)
        } else {
            recent.map_or(Ok(()), |last| Err(Obstacle::RepairedToday(last.since, last.damage.clone())))
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn record(voters: usize) -> RepairRecord {
        RepairRecord { cluster: 1, member: 2, voters, ..RepairRecord::default() }
    }

    #[test]
    fn a_member_repairs_itself_once_a_day_and_never_beside_a_single_other_one() {
        let refused = |record: &RepairRecord, now| record.check(now, false).unwrap_err().to_string();
        assert!(record(3).check(0, false).is_ok());
        assert!(refused(&RepairRecord::default(), 0).contains("does not know its cluster"));
        for voters in [1, 2] {
            assert!(refused(&record(voters), 0).contains("too few"));
        }
        assert!(refused(&RepairRecord { closed: true, ..record(3) }, 0).contains("ETCD_CLUSTER_SECRET"));
        assert!(
            RepairRecord { closed: true, ..record(3) }.check(0, true).is_ok(),
            "it has the secret by now"
        );
        let last = LastRepair {
            since: 1_000_000,
            damage: "x".to_owned(),
            former: 9,
            stage: Stage::Done,
            gets_vote: None,
        };
        let again = RepairRecord { last: Some(last), ..record(3) };
        for now in [0, 1_000_000, 1_000_000 + DAY - 1] {
            assert!(refused(&again, now).contains("one repair a day"), "{now}");
        }
        assert!(again.check(1_000_000 + DAY, false).is_ok());
    }
}
