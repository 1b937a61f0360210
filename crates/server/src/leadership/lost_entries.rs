//! The record that this member has lost entries, which keeps it from voting across restarts.
//!
//! Raft notices the loss and gets the entries again from the leader ([`raft::Raft::recovery`]). The file
//! `member/lost-entries` exists until then. If the leader cannot resend them, or its log conflicts with committed
//! entries, the member's data count as damaged: it is replaced under `--auto-repair`, and otherwise exits with the reason.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use engine::Node;
use raft::Recovery;

use crate::bootstrap::StartError;
use crate::config::Config;
use crate::member::Member;

const LOST: &str = "this member lacks log entries that the leader believes it has: its disk was rolled back, or a copy of it \
                    has run";

const ADVICE: &str = "it catches up by itself once a quorum of the other members runs; if those are lost for good, start the \
                      member with the newest data with --force-new-cluster";

const DIVERGED: &str = "this member has committed log entries that conflict with the leader's log, which a quorum shares: \
                        this disk is from another cluster with the same IDs, or the others have lost these entries. This data \
                        directory may have the only copy of acknowledged writes. Keep a copy of it, then remove the member \
                        and add it with an empty data directory";

fn path(config: &Config) -> PathBuf {
    config.data_dir.join("member").join("lost-entries")
}

/// Continues the recovery of an earlier process. `--force-new-cluster` accepts the loss instead.
pub(crate) fn resume(config: &Config, node: &mut Node) -> Result<(), StartError> {
    let path = path(config);
    let failed = |error| StartError::Io(path.clone(), error);
    if !path.try_exists().map_err(failed)? {
        return Ok(());
    }
    if config.force_new_cluster {
        tracing::warn!(
            path = %path.display(),
            advice = "acknowledged writes may be missing; if another member has newer data, force the new cluster there instead",
            "forcing a new cluster from a member that has lost log entries"
        );
        return set_record(&path, false).map_err(failed);
    }
    tracing::warn!(reason = LOST, advice = ADVICE, "the member does not vote until it has caught up");
    node.begin_recovery();
    Ok(())
}

/// Records a change of raft's recovery. This blocks raft for a sync, which delays nothing at the start of a recovery, and
/// happens once at its end.
pub(crate) fn record(member: &Member, recovery: Option<Recovery>) {
    let path = path(member.config());
    let recorded = set_record(&path, recovery.is_some());
    let failure = match (recovery, recorded) {
        (None, Ok(())) => {
            return tracing::info!("the member has recovered its lost entries, and votes again");
        }
        (None, Err(error)) => return tracing::warn!(path = %path.display(), %error, "cannot remove the file"),
        (Some(Recovery::Diverged), _) => DIVERGED.to_owned(),
        (Some(Recovery::InProgress), Ok(())) => {
            return tracing::warn!(
                reason = LOST,
                advice = ADVICE,
                "the member does not vote until it has caught up"
            );
        }
        (Some(_), Ok(())) => format!(
            "{LOST}. The leader is an etcd member or an earlier release, and does not resend them. Move the leadership \
             to another member and start this one again, or remove it and add it with an empty data directory"
        ),
        (Some(_), Err(error)) => format!(
            "{LOST}. That cannot be recorded in {}: {error}. Remove the member and add it with an empty data directory",
            path.display()
        ),
    };
    member.leadership().recovery_failure.send_replace(Some(failure));
}

/// Creates or removes an empty file durably.
pub(crate) fn set_record(path: &Path, exists: bool) -> io::Result<()> {
    if exists {
        File::create(path)?.sync_all()?;
    } else {
        fs::remove_file(path)?;
    }
    path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

/// Ends with the reason once a recovery has failed.
pub(crate) async fn monitor(member: &Member) -> String {
    let mut failure = member.leadership().recovery_failure.subscribe();
    // The sender lives as long as the member.
    failure.wait_for(Option::is_some).await.ok().and_then(|cause| cause.clone()).unwrap_or_default()
}
