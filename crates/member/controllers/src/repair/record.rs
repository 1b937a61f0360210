//! What a damaged member concludes from its [`RepairRecord`]: whether it may ask for a repair, and how.

use std::io;

pub use datadir::{LastRepair, RepairRecord, RepairStage as Stage};

use crate::joining::{MIN_VOTERS, RepairRequest};

/// The shortest time between two repairs of a member, in seconds.
const DAY: i64 = 24 * 60 * 60;

/// The reason why a damaged member does not ask to be repaired now. These checks can only prevent a repair:
/// the leader decides.
#[derive(Debug, thiserror::Error)]
pub enum RepairBlocker {
    /// There is no record.
    #[error(
        "the member does not know its cluster, and no other member in --join or --initial-cluster responds \
         and lists it; start it again when the other members run"
    )]
    UnknownCluster,
    /// The cluster has too few voters for a repair. The value is their number.
    #[error("{}", crate::joining::too_few_voters(*.0))]
    TooFewVoters(usize),
    /// The member has no cluster secret, so the leader would refuse the request.
    #[error(
        "a repair in this cluster needs a peer's credential: give all members the same random ETCD_CLUSTER_SECRET"
    )]
    NoSecret,
    /// The last repair is too recent. The values are its Unix time and the damage that caused it.
    #[error(
        "the member was already repaired at {}, and only one repair a day is allowed: the disk may be \
         failing, or the majority may have the wrong data (previous damage: {})",
        backup::time_text(*.0),
        .1
    )]
    RepairedToday(i64, String),
    /// The disk is too full. The values are the free bytes and the needed bytes.
    #[error(
        "the member's disk has {0} free bytes, but a repair may need {1}, because it keeps the damaged \
         files; free some disk space"
    )]
    NoRoom(u64, u64),
    /// The member runs with `--force-new-cluster`, so the operator wants to keep its data.
    #[error("the member runs with --force-new-cluster")]
    ForcedNewCluster,
    /// The record cannot be written, or the data cannot be set aside.
    #[error("{0}")]
    Unwritable(#[from] io::Error),
}

/// Creates the record of the member `own`, whose cluster has `members`. The record has no last repair.
pub(crate) fn of_member<'a>(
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

/// Builds the request for a repair. `process` is this process's number, and `obstacle` is the reason, if any,
/// why the member cannot be repaired now.
pub fn request(record: &RepairRecord, process: u64, obstacle: Option<&RepairBlocker>) -> RepairRequest {
    RepairRequest {
        member: record.member,
        peer_urls: record.peer_urls.clone(),
        process,
        obstacle: obstacle.map(RepairBlocker::to_string),
    }
}

/// Checks whether a repair may begin at `now`.
pub(super) fn check(record: &RepairRecord, now: i64, has_secret: bool) -> Result<(), RepairBlocker> {
    // If the clock was set back, the last repair counts as recent for longer. So the next repair is only
    // delayed.
    let recent = record.last.as_ref().filter(|last| now.saturating_sub(last.since) < DAY);
    // Member ID 0 means that no record was ever written. `closed` means that the cluster requires a
    // credential for repairs, which the member lacked when it wrote the record.
    if record.member == 0 {
        Err(RepairBlocker::UnknownCluster)
    } else if record.voters < MIN_VOTERS && !record.is_learner {
        Err(RepairBlocker::TooFewVoters(record.voters))
    } else if record.closed && !has_secret {
        Err(RepairBlocker::NoSecret)
    } else {
        recent.map_or(Ok(()), |last| Err(RepairBlocker::RepairedToday(last.since, last.damage.clone())))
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
    fn a_repair_needs_three_voters_and_a_day_since_the_last() {
        let refused = |record: &RepairRecord, now| check(record, now, false).unwrap_err().to_string();
        assert!(check(&record(3), 0, false).is_ok());
        assert!(refused(&RepairRecord::default(), 0).contains("does not know its cluster"));
        for voters in [1, 2] {
            assert!(refused(&record(voters), 0).contains("too few"));
        }
        assert!(refused(&RepairRecord { closed: true, ..record(3) }, 0).contains("ETCD_CLUSTER_SECRET"));
        assert!(
            check(&RepairRecord { closed: true, ..record(3) }, 0, true).is_ok(),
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
        assert!(check(&again, 1_000_000 + DAY, false).is_ok());
    }
}
