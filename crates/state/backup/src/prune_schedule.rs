//! Decides when a leader deletes expired backups. The writer reports events to a [`PruneSchedule`], and
//! queries it for the next step. A *run* is one attempt to delete the expired backups, and the module `prune`
//! decides what it deletes.

use std::time::Duration;

use crate::prune::Removed;
use crate::writer::LONGEST_BACKOFF;

/// After this many consecutive failed writes the folder may be full, so pruning becomes due.
const MAY_BE_FULL: u64 = 3;

/// The delay after the bucket has refused a deletion. It is long, because pruning reads a full backup, and a
/// bucket may lock its objects for weeks.
const RETRY: Duration = Duration::from_secs(3_600);

/// The interval of pruning without a new full backup. Backups also expire while nothing is written.
const IDLE: Duration = Duration::from_secs(6 * 3_600);

/// What the writer does next about pruning.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next<'a> {
    Wait,
    /// Retry the deletion of this one object. While the bucket refuses that deletion, a whole run would be
    /// useless.
    Probe(&'a str),
    /// Apply the retention.
    Prune,
    /// Apply the retention, and also list all increments to find those without a manifest.
    Sweep,
}

/// When one leader prunes next, and how.
#[derive(Default)]
pub(crate) struct PruneSchedule {
    /// The earliest time for any deletion. If another cluster writes to the same folder, it will have been
    /// noticed by then.
    not_before: Duration,
    /// When pruning is due next. Like all times here, it counts from the start of the process.
    due: Duration,
    /// See [`PruneSchedule::set_folder_checked`].
    is_folder_checked: bool,
    /// Whether the next run is a [`Next::Sweep`].
    is_sweep_due: bool,
    /// Whether the last run has failed, wholly or in part.
    has_failed: bool,
    /// Whether the bucket has refused to delete a replaced manifest since the last run.
    keeps_manifests: bool,
    /// An object that the last run could not delete.
    undeleted: Option<String>,
}

impl PruneSchedule {
    pub(crate) fn new(now: Duration, not_before: Duration) -> PruneSchedule {
        PruneSchedule { not_before, due: now + IDLE, ..PruneSchedule::default() }
    }

    pub(crate) fn next(&self, now: Duration) -> Next<'_> {
        match &self.undeleted {
            _ if !self.is_folder_checked || now < self.due.max(self.not_before) => Next::Wait,
            // One locked object must not block all other deletions for ever, so a due sweep runs even while
            // that object is undeleted.
            _ if self.is_sweep_due => Next::Sweep,
            Some(name) => Next::Probe(name),
            None => Next::Prune,
        }
    }

    /// Whether a round should delete the manifests that it has replaced.
    pub(crate) fn can_delete(&self) -> bool {
        !self.has_failed && !self.keeps_manifests
    }

    /// Records whether the last round has read the folder, confirmed the leadership and checked for other
    /// writers. Pruning waits until it has.
    pub(crate) fn set_folder_checked(&mut self, is_checked: bool) {
        self.is_folder_checked = is_checked;
    }

    /// Records a new full backup, which may make older ones expire. Pruning is due at once.
    pub(crate) fn full_published(&mut self) {
        self.due = Duration::ZERO;
    }

    /// Makes pruning due if so many writes have failed that the folder may be full, unless pruning has failed
    /// too.
    pub(crate) fn writes_failed(&mut self, in_a_row: u64) {
        if in_a_row >= MAY_BE_FULL && self.is_folder_checked && !self.has_failed {
            self.due = Duration::ZERO;
        }
    }

    /// Records that the leader's check of the folder has listed all increments (an *inventory*). Each
    /// inventory makes the next run a sweep.
    pub(crate) fn inventory_taken(&mut self) {
        self.is_sweep_due = true;
    }

    /// Records the result of a round's deletion of the manifests that it has replaced.
    pub(crate) fn manifests_deleted(&mut self, removed: &Removed) {
        self.keeps_manifests = removed.refused.is_some();
    }

    /// Records the result of a [`Next::Probe`]. After a success, a sweep deletes all that earlier runs had to
    /// leave.
    pub(crate) fn probed(&mut self, is_deleted: bool, now: Duration) {
        match is_deleted {
            true => self.is_sweep_due = true,
            false => self.due = now + RETRY,
        }
    }

    /// Records the result of a run. `removed` is `None` if the folder could not be read.
    pub(crate) fn ended(&mut self, removed: Option<&Removed>, now: Duration) {
        self.has_failed = removed.is_none_or(|removed| removed.refused.is_some());
        self.keeps_manifests = false;
        // `kept` is one of the objects whose deletion the bucket has refused.
        self.undeleted = removed.and_then(|removed| removed.kept.clone());
        // A sweep stays due if the folder could not be read. Such a run is retried after `LONGEST_BACKOFF`.
        self.is_sweep_due &= removed.is_none();
        let pause = if self.has_failed { RETRY } else { IDLE };
        self.due = now + removed.map_or(LONGEST_BACKOFF, |_| pause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;

    #[test]
    fn events_decide_when_and_how_a_leader_deletes() {
        let at = Duration::from_secs;
        // The events, all at second 0; the second of the next step; that step; whether rounds delete
        // manifests.
        for (events, second, next, can_delete) in [
            ("", 21_600, Next::Prune, true),
            ("full", 25, Next::Prune, true),
            ("full blind", 99_999, Next::Wait, true),
            ("full done", 21_600, Next::Prune, true),
            ("2-failures", 21_600, Next::Prune, true),
            ("3-failures", 25, Next::Prune, true),
            ("blind 3-failures sees", 21_600, Next::Prune, true),
            ("inventory", 21_600, Next::Sweep, true),
            ("inventory done full", 25, Next::Prune, true),
            ("inventory unreadable", 300, Next::Sweep, false),
            ("refused", 3_600, Next::Probe("x"), false),
            ("refused 3-failures", 3_600, Next::Probe("x"), false),
            ("refused full", 25, Next::Probe("x"), false),
            ("refused full still-kept", 3_600, Next::Probe("x"), false),
            ("refused full deleted", 25, Next::Sweep, false),
            ("refused inventory", 3_600, Next::Sweep, false),
            ("refused done", 21_600, Next::Prune, true),
            ("manifest-kept 3-failures", 25, Next::Prune, false),
            ("manifest-kept done", 21_600, Next::Prune, true),
        ] {
            let refused = Removed {
                refused: Some(Error::local("locked")),
                kept: Some("x".to_owned()),
                names: Vec::new(),
            };
            let mut pruning = PruneSchedule::new(at(0), at(25));
            for event in ["sees"].into_iter().chain(events.split_whitespace()) {
                match event {
                    "sees" | "blind" => pruning.set_folder_checked(event == "sees"),
                    "full" => pruning.full_published(),
                    "2-failures" => pruning.writes_failed(2),
                    "3-failures" => pruning.writes_failed(3),
                    "inventory" => pruning.inventory_taken(),
                    "manifest-kept" => pruning.manifests_deleted(&refused),
                    "deleted" | "still-kept" => pruning.probed(event == "deleted", at(0)),
                    "done" => pruning.ended(Some(&Removed::default()), at(0)),
                    "refused" => pruning.ended(Some(&refused), at(0)),
                    "unreadable" => pruning.ended(None, at(0)),
                    _ => unreachable!("{event}"),
                }
            }
            let found = (pruning.next(at(second - 1)), pruning.next(at(second)), pruning.can_delete());
            assert_eq!(found, (Next::Wait, next, can_delete), "{events}");
        }
    }
}
