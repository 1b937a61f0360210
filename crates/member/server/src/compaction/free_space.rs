//! Defragments the database automatically when its file stays *sparse*, which means that much of it is free
//! space. So the operator need not call Defragment.
//!
//! Space that one burst of writes has needed, such as a rollout in Kubernetes, will be needed by the next
//! burst. So the file must stay sparse for hours, unless the disk is short of space, or data that filled the
//! quota have been deleted. Requests continue during a rewrite. If the process exits meanwhile, the next
//! start uses the old file.

use std::sync::Arc;
use std::time::{Duration, Instant};

use backend::Error;
use backend::footprint::{self, Footprint};
use controllers::compaction::quota::{ROOM, percent};

use crate::background;
use crate::config::{Compression, Config};
use crate::jobs::{DISK_RESERVE, Job, Needs, check_start};
use crate::member::Member;

/// How many consecutive checks must find the file sparse. At the default interval of ten seconds they span
/// three hours, which covers three automatic compactions, or 36 compactions by Kubernetes.
const SPARSE_CHECKS: u32 = 1_080;

/// How many checks are skipped after a rewrite has failed or the process has exited during one. At the
/// default interval they span ten minutes.
const RETRY_CHECKS: u32 = 60;

/// The percentage of the quota from which etcd's alert `etcdDatabaseQuotaLowSpace` fires. The alert uses the
/// file's size, including its free space.
const ALERT_PERCENT: u64 = 95;

/// Checks the database periodically until the member stops, and rewrites it if it has the format of an
/// earlier release or too much free space.
pub(crate) async fn monitor(member: &Arc<Member>) {
    let interval = member.config().space_interval;
    let mut schedule = Schedule::default();
    if member.backend().file().was_defragmenting() {
        schedule.fail("the process exited during the last defragmentation");
    }
    loop {
        let owned = Arc::clone(member);
        let work = move || {
            if owned.panics.catch_now("defragmentation", || check(&owned, &mut schedule)).is_err() {
                schedule.fail("the last defragmentation panicked");
            }
            schedule
        };
        schedule = background::run("free-space", member.backend().pace(), work).await.unwrap_or_default();
        tokio::time::sleep(interval).await;
    }
}

/// What a check finds.
#[derive(Clone, Copy, Default)]
struct Space {
    /// Whether an earlier release has written the file, so that a rewrite must convert it.
    is_of_earlier_format: bool,
    is_sparse: bool,
    /// Whether the disk has less than twice the room that a copy needs. The rewrite is then urgent, since the
    /// room may soon be gone.
    is_disk_short: bool,
    /// Whether the file is near the quota only because of its free space.
    is_full_of_free_space: bool,
    /// Whether the data themselves are near the quota, or the NOSPACE alarm is raised.
    is_full: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    NotDue,
    Skip(String),
    Rewrite,
}

#[derive(Default)]
struct Schedule {
    /// The number of consecutive checks that have found the file sparse.
    sparse_checks: u32,
    /// Whether a rewrite has been done while `Space::is_full_of_free_space` was true. No further rewrite is
    /// started for that reason, because steady updates make the file grow to the quota again and again. The
    /// flag is reset when a check finds `Space::is_full`.
    has_shrunk: bool,
    /// The number of checks until the next attempt. `failure` is the reason why the last attempt failed.
    retry_in: u32,
    failure: String,
}

impl Schedule {
    fn decide(&mut self, space: Space) -> Decision {
        self.sparse_checks = if space.is_sparse { self.sparse_checks.saturating_add(1) } else { 0 };
        self.retry_in = self.retry_in.saturating_sub(1);
        let required_checks = if space.is_disk_short { 1 } else { SPARSE_CHECKS };
        self.has_shrunk &= !space.is_full;
        // The data that filled the quota were deleted, and the file has not been rewritten since.
        let was_emptied = space.is_full_of_free_space && !self.has_shrunk;
        if !space.is_of_earlier_format && !was_emptied && self.sparse_checks <= required_checks {
            Decision::NotDue
        } else if self.retry_in > 0 {
            Decision::Skip(format!("{}; the next attempt is delayed", self.failure))
        } else {
            Decision::Rewrite
        }
    }

    fn succeed(&mut self, space: Space) {
        self.has_shrunk |= space.is_full_of_free_space;
    }

    fn fail(&mut self, failure: &str) {
        self.retry_in = RETRY_CHECKS;
        self.failure = failure.to_owned();
    }
}

fn check(member: &Member, schedule: &mut Schedule) {
    let file = member.backend().file();
    let needs = Needs { memory: file.defragment_memory(), disk: copy_bytes(member) };
    let in_use = member.backend().size_in_use();
    let quota = member.quota();
    let space = Space {
        // The error can be ignored here, because an unreadable database stops the member anyway.
        is_of_earlier_format: file.is_of_earlier_format().unwrap_or(false),
        is_sparse: file.is_sparse(),
        is_disk_short: disk_free(member).is_some_and(|free| free < 2 * (needs.disk + DISK_RESERVE)),
        is_full_of_free_space: file.has_free_space()
            && only_looks_full(member.backend().size(), in_use, quota),
        is_full: quota > 0 && percent(in_use, quota) >= ALERT_PERCENT
            || member.shared().alarms.get().no_space(),
    };
    match schedule.decide(space) {
        Decision::NotDue => return member.jobs().not_due(Job::Defragmentation),
        Decision::Skip(reason) => return member.jobs().skip(Job::Defragmentation, reason),
        Decision::Rewrite => {}
    }
    // `is_due` is true while a compaction still has rows to remove. The rewrite waits for a later check,
    // since a copy that is made now would keep the space of those rows.
    if !space.is_of_earlier_format && member.compaction.progress.is_due(member.store().compact_revision()) {
        return;
    }
    if let Err(reason) = check_start(member, Job::Defragmentation, needs) {
        return member.jobs().skip(Job::Defragmentation, reason);
    }
    warn_of_decompression(member.config(), file.footprint());
    match if space.is_of_earlier_format { migrate(member) } else { shrink_file(member) } {
        Ok(()) => {
            schedule.succeed(space);
            member.jobs().completed(Job::Defragmentation);
        }
        // A defragmentation that a client has requested is already running.
        Err(Error::Busy) => {}
        Err(error) => {
            tracing::warn!(%error, "failed to defragment the database; keeping the old file");
            schedule.fail(&error.to_string());
        }
    }
}

/// Whether a file of this size fires etcd's alert, although its data leave room for writes. A `quota` of 0
/// means that there is no quota.
fn only_looks_full(size: u64, in_use: u64, quota: u64) -> bool {
    // `ROOM` is the percentage of the quota below which the data leave room for writes.
    quota > 0 && percent(size, quota) >= ALERT_PERCENT && percent(in_use, quota) < ROOM
}

/// Rewrites a database of an earlier release in the current format.
fn migrate(member: &Member) -> Result<(), Error> {
    let backend = member.backend();
    let began = Instant::now();
    let before = backend.size();
    tracing::info!(
        size = before,
        "the database is in the format of an earlier release; converting it to the current format"
    );
    let mut last_logged = began;
    backend.file().defragment_with_progress(Some(DISK_RESERVE), |rows, of| {
        if last_logged.elapsed() >= Duration::from_secs(5) {
            last_logged = Instant::now();
            tracing::info!(rows, of, "converting the database");
        }
    })?;
    let after = backend.size();
    tracing::info!(
        before, after, took = ?began.elapsed(),
        "converted the database to the current format; its hash is unchanged"
    );
    Ok(())
}

fn shrink_file(member: &Member) -> Result<(), Error> {
    let backend = member.backend();
    let before = backend.size();
    backend.flush_all()?;
    backend.file().defragment_with_progress(Some(DISK_RESERVE), |_, _| ())?;
    tracing::info!(before, after = backend.size(), "defragmented the database automatically");
    Ok(())
}

/// The free bytes on the disks of the database and the WAL, which may be one disk.
pub fn disks_free(member: &Member) -> impl Iterator<Item = (&'static str, u64)> {
    let disks = [("data", disk_free(member)), ("wal", platform::free_bytes(&member.config().wal_dir()))];
    disks.into_iter().filter_map(|(directory, free)| Some((directory, free?)))
}

/// The disk space that a copy of the store may need.
pub(super) fn copy_bytes(member: &Member) -> u64 {
    footprint::with_slack(member.backend().file().copy_bytes())
}

/// The free bytes on the database's disk, or None if the file system does not report them.
pub fn disk_free(member: &Member) -> Option<u64> {
    platform::free_bytes(member.config().dir().member())
}

pub(crate) fn compresses(config: &Config) -> bool {
    config.compression == Compression::Zstd
}

/// Logs a warning if the member is about to rewrite compressed values without compression, so that the
/// database will grow. `data` describes the size of the stored data.
pub(crate) fn warn_of_decompression(config: &Config, data: Footprint) {
    if let Some(reason) = data.warning(compresses(config)) {
        tracing::warn!(reason, "the database will grow");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPARSE: Space = Space {
        is_of_earlier_format: false,
        is_sparse: true,
        is_disk_short: false,
        is_full_of_free_space: false,
        is_full: false,
    };

    /// The number of checks before the one that rewrites, if one of `most` does.
    fn checks_until_rewrite(schedule: &mut Schedule, space: Space, most: u32) -> Option<u32> {
        (0..most).find(|_| schedule.decide(space) == Decision::Rewrite)
    }

    #[test]
    fn space_that_rollouts_need_again_is_kept_unless_the_disk_is_short() {
        let mut schedule = Schedule::default();
        for _ in 0..10 {
            assert_eq!(checks_until_rewrite(&mut schedule, SPARSE, 360), None, "a calm of an hour");
            assert_eq!(schedule.decide(Space::default()), Decision::NotDue);
        }
        assert_eq!(checks_until_rewrite(&mut schedule, SPARSE, 10_000), Some(SPARSE_CHECKS));
        let short = Space { is_disk_short: true, ..SPARSE };
        assert_eq!(checks_until_rewrite(&mut Schedule::default(), short, 10), Some(1));
    }

    #[test]
    fn a_file_below_the_alert_or_with_data_near_the_quota_keeps_its_space() {
        assert!(only_looks_full(100, 89, 100) && only_looks_full(95, 1, 100));
        assert!(
            !only_looks_full(94, 1, 100) && !only_looks_full(100, 90, 100) && !only_looks_full(100, 1, 0)
        );
    }

    #[test]
    fn a_second_rewrite_at_the_quota_needs_full_data_first() {
        let grown = Space { is_full_of_free_space: true, ..Space::default() };
        let mut schedule = Schedule::default();
        schedule.succeed(SPARSE);
        assert_eq!(
            checks_until_rewrite(&mut schedule, grown, 1),
            Some(0),
            "after a rewrite far from the quota"
        );
        schedule.succeed(grown);
        assert_eq!(checks_until_rewrite(&mut schedule, grown, 2 * SPARSE_CHECKS), None);
        assert_eq!(schedule.decide(Space { is_full: true, ..Space::default() }), Decision::NotDue);
        assert_eq!(checks_until_rewrite(&mut schedule, grown, 1), Some(0));
    }

    #[test]
    fn a_rewrite_that_did_not_end_is_not_repeated_at_once() {
        let old = Space { is_of_earlier_format: true, ..Space::default() };
        let mut schedule = Schedule::default();
        assert_eq!(schedule.decide(old), Decision::Rewrite);
        schedule.fail("it died");
        assert!(matches!(schedule.decide(old), Decision::Skip(reason) if reason.starts_with("it died")));
        assert_eq!(schedule.decide(Space::default()), Decision::NotDue, "nothing waits");
        assert_eq!(checks_until_rewrite(&mut schedule, old, 100), Some(RETRY_CHECKS - 3));
    }
}
