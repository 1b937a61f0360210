//! Compaction: its schedule, the removal of compacted rows, and the monitoring of the storage quota.

pub mod auto_compaction;
pub mod compactor;
pub mod kept_history;
pub mod quota;

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::LocalMember;
use crate::capabilities::CapabilityError;

/// What the compaction controllers need from the member.
pub trait CompactionHost: LocalMember {
    /// The progress of the compactor.
    fn compaction(&self) -> &CompactionProgress;

    /// The newest revision that was current `ago` before now, according to the stored time index. Time in
    /// which the cluster was down does not count.
    fn revision_ago(&self, ago: Duration) -> Option<i64>;

    /// Notifies the time index that the member has applied all writes that it acknowledged before its
    /// restart.
    fn note_caught_up(&self) {}

    /// Whether the database counts as full whatever its size, so that the alarm `NOSPACE` is not cleared.
    /// `cairn dev` simulates a full database this way.
    fn counts_as_full(&self) -> bool {
        false
    }

    /// Describes the lack of memory or disk space, if any, that forces an early compaction of the history
    /// that `--keep-history` retains. The storage quota is not checked here. The text continues a sentence
    /// that begins with the member's name.
    fn shortage(&self) -> impl Future<Output = Option<&'static str>> {
        async { None }
    }

    /// Waits until the old versions of keys that a compaction to `revision` removes no longer count against
    /// the quota.
    fn removed(&self, revision: i64) -> impl Future<Output = ()> {
        self.compaction().finished(revision)
    }
}

/// The state that the compactor shares with requests and with the installation of snapshots.
pub struct CompactionProgress {
    /// The revision of the last compaction whose old versions of keys are all removed.
    finished: watch::Sender<i64>,
    /// Locked during a step of the compactor, and during the installation of a snapshot.
    step: Mutex<()>,
    /// Why this member's `--keep-history` cannot take effect: the error names another member that is not
    /// known to support it.
    obstacle: Mutex<Option<CapabilityError>>,
}

impl Default for CompactionProgress {
    fn default() -> Self {
        Self { finished: watch::Sender::new(-1), step: Mutex::new(()), obstacle: Mutex::new(None) }
    }
}

impl CompactionProgress {
    /// Excludes steps of the compactor until the guard is dropped.
    pub fn exclude(&self) -> MutexGuard<'_, ()> {
        self.step.lock()
    }

    /// Why this member's `--keep-history` is not in effect.
    pub fn obstacle(&self) -> Option<CapabilityError> {
        self.obstacle.lock().clone()
    }

    /// Records that all versions below `revision` are removed. Returns true if that was not recorded before.
    fn finish(&self, revision: i64) -> bool {
        self.finished.send_if_modified(|finished| {
            let is_new = *finished < revision;
            *finished = (*finished).max(revision);
            is_new
        })
    }

    /// True if versions below `revision` may still have to be removed.
    pub fn is_due(&self, revision: i64) -> bool {
        *self.finished.borrow() < revision
    }

    /// Waits until all versions below `revision` are removed.
    pub async fn finished(&self, revision: i64) {
        // The sender lives as long as `self`, so waiting can only end by the condition.
        let _ = self.finished.subscribe().wait_for(|finished| *finished >= revision).await;
    }
}
