//! The interface between a member and its backup writer: the member reads the status, requests backups, and
//! stops the writer.

use std::sync::Arc;
use std::time::Duration;

use api::problems::Kind;
use parking_lot::Mutex;
use time_index::Moment;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;

use crate::gaps::Gap;
use crate::manifest::{Full, Id, Manifest};
use crate::source_cluster::SourceCluster;

/// A round that makes no progress for this long is reported. Calls to a file system have no timeout, so such
/// a round may never return an error. Rounds begin every 20 seconds, so a location that hangs is reported
/// within a minute.
const STALLED: Duration = Duration::from_secs(38);

/// The state of the backups, as far as this member has checked it. Empty unless it leads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The timeline that this member writes.
    pub timeline: Option<Id>,
    /// The newest state that can be restored with the member's keys.
    pub newest: Option<Moment>,
    /// The oldest state from which every state up to `newest` can be restored, as far as the last listing
    /// showed.
    pub oldest: Option<Moment>,
    /// The time of the last full backup in seconds since 1970, and its size in bytes. The time also advances
    /// when a scheduled backup is skipped because nothing has changed.
    pub full: Option<(i64, u64)>,
    /// The failed attempts since the last success.
    pub failures: u64,
    /// The cause of the last failure, or that the writer is stalled.
    pub error: Option<String>,
    /// The revisions that cannot be restored, although the retention would keep them.
    pub gaps: Vec<Gap>,
    /// How many gaps this process has reported since its start.
    pub gaps_found: u64,
    /// The timelines of other clusters that write to the same folder.
    pub conflicts: Vec<Id>,
    /// The connected members whose `--backup-url` may lead elsewhere: each member registers by keeping an
    /// empty object in its folder, and this folder lacks theirs.
    pub unregistered: Vec<u64>,
    /// When a restore drill last succeeded.
    pub drilled: Option<i64>,
    /// The number of failed drills since the last successful one.
    pub drill_failures: u64,
    /// The cause of the last failed drill.
    pub drill_error: Option<String>,
    /// Why expired backups could not be deleted.
    pub retention_error: Option<String>,
}

impl Status {
    /// The problems to report. Failed backups, competing timelines and failed drills endanger a restore with
    /// the default flags. Failed deletions let the bucket grow.
    pub fn problems(&self) -> impl Iterator<Item = (Kind, String)> {
        let error = self.error.iter().map(|error| (Kind::BackupFails, error.clone()));
        let conflicts = self.conflicts.iter().map(|other| (Kind::BackupConflict, conflict_text(*other)));
        let drill = self
            .drill_error
            .iter()
            .map(|error| (Kind::BackupDrillFails, format!("the restore drill failed: {error}")));
        let retention = self
            .retention_error
            .iter()
            .map(|error| (Kind::BackupRetentionFails, format!("cannot delete old backups: {error}")));
        error.chain(conflicts).chain(drill).chain(retention)
    }

    /// All of [`Status::problems`] as one text; none if there are no problems.
    pub fn problem(&self) -> Option<String> {
        let problems: Vec<String> = self.problems().map(|(_, text)| text).collect();
        (!problems.is_empty()).then(|| problems.join("; "))
    }
}

/// The message for the operator about the competing timeline `other`.
pub(crate) fn conflict_text(other: Id) -> String {
    format!(
        "another cluster with the same ID has written backups to this --backup-url as timeline {other}, so \
         a restore needs --timeline. One of the two clusters is a copy: stop the copy, or give it another \
         --backup-url. Then retire the copy's timeline. If the other cluster is the copy, run `cairn backup \
         retire {other}`. If this cluster is the copy, run the command that the original cluster reports \
         instead"
    )
}

/// Why a request to the backup writer has not produced a backup.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The writer has responded with this reason: the member does not lead, or the backup has failed.
    #[error("{0}")]
    NotWritten(String),
    /// The writer has exited, with the cause that was passed to [`Control::fail`].
    #[error("{0}")]
    WriterExited(String),
    /// The writer was told to cancel its work, by [`Control::wind_down`].
    #[error("the member is stopping")]
    Stopping,
}

/// The channel on which the writer responds to a request, with the result or the reason for a failure.
pub(crate) type Reply<T> = oneshot::Sender<Result<T, String>>;

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) status: Status,
    /// The published manifest that ends with `status.newest`.
    pub(crate) published: Option<Arc<Manifest>>,
    /// Set while a full backup is being written: a log index that is not later than that backup's state. The
    /// increments that follow the backup need the log after this index.
    pub(crate) full_after: Option<u64>,
    /// When the running round began, or last published a manifest.
    pub(crate) progressed_at: Option<Instant>,
    /// An object in which a drill has found damage.
    pub(crate) damaged: Option<String>,
    /// See [`Control::source_clusters`].
    pub(crate) source_clusters: Vec<SourceCluster>,
    /// The error with which the writer has exited, if it has.
    fault: Option<String>,
    /// Callers that wait for an increment.
    pub(crate) flushes: Vec<Reply<()>>,
    /// Callers that wait for a full backup.
    pub(crate) fulls: Vec<Reply<Full>>,
    /// Whether a caller in `fulls` has passed `--start-over`, which lets the backups begin again at a
    /// location that is away.
    pub(crate) may_start_over: bool,
}

/// The handle of a writer.
#[derive(Debug, Default)]
pub struct Control {
    pub(crate) state: Mutex<State>,
    /// Wakes the writer when a request has arrived, or a drill has failed.
    pub(crate) wake: Notify,
    /// Set once the writer must cancel its work, because the member is stopping.
    is_winding_down: watch::Sender<bool>,
    /// The time limit for saving the last writes. It is set once the member acknowledges no more writes.
    finish_within: watch::Sender<Option<Duration>>,
}

impl Control {
    /// The state of the backups.
    pub fn status(&self) -> Status {
        let state = self.state.lock();
        let mut status = state.status.clone();
        if let Some(waited) = state.progressed_at.map(|at| at.elapsed()).filter(|waited| *waited > STALLED) {
            status.error.get_or_insert(format!(
                "no write to --backup-url has completed for {} s. Check the leader's mount of the backup \
                 location, or its network connection to the bucket",
                waited.as_secs()
            ));
        }
        status
    }

    /// The source clusters of this restored cluster that are still running. Only a leader checks for them.
    pub fn source_clusters(&self) -> Vec<SourceCluster> {
        self.state.lock().source_clusters.clone()
    }

    /// The index after which the writer needs the log; none while increments are failing. For a failing
    /// writer, the WAL retains only a limited amount. Clients may write more than that amount during the
    /// upload of a large backup, so a healthy writer pins the log at this index.
    pub fn log_needed_after(&self) -> Option<u64> {
        let state = self.state.lock();
        let published = state.published.as_ref().filter(|_| state.status.failures == 0);
        published.map(|manifest| manifest.end().index).or(state.full_after)
    }

    /// Writes a full backup now.
    ///
    /// # Errors
    /// The member does not lead, or the backup failed.
    pub async fn back_up(&self) -> Result<Full, RequestError> {
        self.request(|state| &mut state.fulls).await
    }

    /// Writes a full backup now, even if the location is away, or belongs to the source cluster of this copy.
    ///
    /// # Errors
    /// The member does not lead, or the backup failed.
    pub async fn start_over(&self) -> Result<Full, RequestError> {
        self.request(|state| {
            state.may_start_over = true;
            &mut state.fulls
        })
        .await
    }

    /// Writes an increment with all that is applied now.
    ///
    /// # Errors
    /// The member does not lead, or the backup failed.
    pub async fn flush(&self) -> Result<(), RequestError> {
        self.request(|state| &mut state.flushes).await
    }

    /// Adds a reply channel to the list that `queue` selects, wakes the writer, and waits for its response.
    async fn request<T>(
        &self,
        queue: impl FnOnce(&mut State) -> &mut Vec<Reply<T>>,
    ) -> Result<T, RequestError> {
        let (reply, result) = oneshot::channel();
        match &mut *self.state.lock() {
            State { fault: Some(fault), .. } => return Err(RequestError::WriterExited(fault.clone())),
            state => queue(state).push(reply),
        }
        self.wake.notify_one();
        let stopped =
            || self.state.lock().fault.clone().map_or(RequestError::Stopping, RequestError::WriterExited);
        tokio::select! {
            biased;
            result = result => result.map_err(|_| stopped())?.map_err(RequestError::NotWritten),
            () = self.winding_down() => Err(stopped()),
        }
    }

    /// Makes [`crate::run`] cancel its work, so that it publishes nothing while the next leader does.
    pub fn wind_down(&self) {
        self.is_winding_down.send_replace(true);
    }

    /// Cancels the work of [`crate::run`], makes it save all that the member has applied, and makes it return
    /// after `limit` at the latest.
    pub fn finish(&self, limit: Duration) {
        self.wind_down();
        self.finish_within.send_replace(Some(limit));
    }

    /// Records that the writer has exited with an error, so that the status no longer shows its last success.
    pub fn fail(&self, why: &str) {
        let status = Status { failures: 1, error: Some(why.to_owned()), ..Status::default() };
        *self.state.lock() = State { status, fault: Some(why.to_owned()), ..State::default() };
    }

    /// Prepares for another writer, after [`Control::fail`].
    pub fn reset(&self) {
        *self.state.lock() = State::default();
    }

    /// Completes once [`Control::wind_down`] or [`Control::finish`] was called.
    pub async fn winding_down(&self) {
        // The sender lives as long as `self`.
        let _ = self.is_winding_down.subscribe().wait_for(|is_set| *is_set).await;
    }

    /// Returns the limit of [`Control::finish`], once that was called.
    pub(crate) async fn finishing(&self) -> Duration {
        let mut limit = self.finish_within.subscribe();
        limit.wait_for(Option::is_some).await.ok().and_then(|limit| *limit).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_writer_returns_its_error_to_every_caller() {
        let control = Control::default();
        control.fail("a panic");
        assert_eq!(control.back_up().await.map_err(|error| error.to_string()), Err("a panic".to_owned()));
        assert_eq!((control.status().problem().as_deref(), control.status().failures), (Some("a panic"), 1));
    }
}
