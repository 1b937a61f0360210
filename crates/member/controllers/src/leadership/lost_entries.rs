//! The record that this member has lost entries, which keeps it from voting across restarts.
//!
//! Raft notices the loss and gets the entries again from the leader, which this file calls *recovery*
//! ([`raft::Raft::recovery`]; unrelated to this crate's module `recovery`). The file `member/lost-entries`
//! exists until then. If the leader cannot resend them, or the leader's log conflicts with this member's
//! committed entries, the member's data count as damaged: the member is replaced under `--auto-repair`, and
//! otherwise exits with the reason.

use std::sync::Arc;

use datadir::{Action, DataDir, MemberState};
use engine::Node;
use raft::Recovery;

use super::LeaderState;

const LOST: &str = "this member lacks log entries that it has acknowledged to the leader: its disk was \
                    rolled back, or a copy of this member has run";

const ADVICE: &str = "this member catches up by itself once the other members have a quorum without it, or \
                      all members run; if the others are lost for good, start one member with \
                      --force-new-cluster";

const DIVERGED: &str = "this member has committed log entries that conflict with the Raft log of the \
                        leader and its quorum: this disk is from another cluster with the same IDs, or the \
                        other members have lost these entries. This data directory may have the only copy \
                        of acknowledged writes. Keep a copy of the directory, then remove the member and \
                        add it with an empty data directory";

/// The reason why a member cannot recover its lost entries.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RecoveryFailure {
    /// The member's committed entries conflict with the leader's log.
    #[error("{DIVERGED}")]
    Diverged,
    /// The leader does not resend the lost entries.
    #[error(
        "{LOST}. The leader is an etcd member, and does not resend them. Move the leadership to another \
         member and start this one again, or remove it and add it with an empty data directory"
    )]
    NotResent,
    /// The file `lost-entries` cannot be written.
    #[error(
        "{LOST}. The member cannot record this loss on its disk: {0}. Remove the member and add it with an \
         empty data directory"
    )]
    NotRecorded(Arc<datadir::Error>),
}

/// Continues the recovery of an earlier process, if the member's state does not let it vote.
pub(crate) fn resume(state: &MemberState, node: &mut Node) {
    // Planted: loss-forgotten-at-restart.
    if state.permits(Action::Vote).is_err() && !planted::is("loss-forgotten-at-restart") {
        tracing::warn!(reason = LOST, advice = ADVICE, "the member does not vote until it has caught up");
        node.begin_recovery();
    }
}

/// Stores a change of Raft's recovery state. The call blocks Raft for one disk sync. That is acceptable: when
/// a recovery starts, the sync delays nothing, and when it ends, there is only one such sync.
pub fn record(dir: &DataDir, leader_state: &LeaderState, recovery: Option<Recovery>) {
    // `recovery` is None once the member has all its entries again. `distrust` holds the stored reasons not
    // to rely on this member's data.
    let recorded = dir.update(|state| state.distrust.has_lost_entries = recovery.is_some());
    let failure = match (recovery, recorded) {
        (None, Ok(())) => {
            return tracing::info!("the member has recovered its lost entries, and votes again");
        }
        (None, Err(error)) => {
            return tracing::warn!(%error, "cannot record that the member has caught up; check the disk");
        }
        (Some(Recovery::Diverged), _) => RecoveryFailure::Diverged,
        (Some(Recovery::InProgress), Ok(())) => {
            return tracing::warn!(
                reason = LOST,
                advice = ADVICE,
                "the member does not vote until it has caught up"
            );
        }
        (Some(_), Ok(())) => RecoveryFailure::NotResent,
        (Some(_), Err(error)) => RecoveryFailure::NotRecorded(Arc::new(error)),
    };
    leader_state.recovery_failure.send_replace(Some(failure));
}
