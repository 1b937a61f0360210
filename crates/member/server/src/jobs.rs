//! The background jobs of a member: checks whether there is enough memory and disk space for a job, counts
//! its runs, and records why it is skipped.
//!
//! [`crate::background`] has the threads of the jobs, and `docs/reference/background.md` the bounds that
//! operators plan with.
//!
//! # Bounds
//!
//! The bounds are calculated from the sizes of the buffers. A *batch* is 1/80 of the memory limit, and at
//! most 8 MiB. A *cache* is 1/32 of the limit, and at most 32 MiB. While a job reads the database, the file
//! can grow by what clients write *meanwhile*, because the space that the job still reads cannot be reused.
//!
//! | job | memory | space in the data directory | data per sync at full speed |
//! |---|---|---|---|
//! | flush | one cache, at most 12 MiB | what it writes | 16 MiB |
//! | compaction | two batches, and 16 bytes per removed version up to 32 MiB | two batches | one batch, or the removal of 8 MiB |
//! | hash | 16 bytes per key, and the write buffer at its start | what is written meanwhile | |
//! | scrub | 1 MiB, the dictionaries and twice the largest value | none | |
//! | defragmentation | one cache, three batches, and 1/256 of the data | a copy | up to 20 MiB |
//! | sending a snapshot | 2 MiB | what is written meanwhile | |
//! | receiving a snapshot | one cache, four batches and a second index | the data, or twice that from etcd | up to 32 MiB |
//! | full backup | 2 MiB | what is written meanwhile | 8 MiB |
//! | incremental backup | 4 MiB, and three times the largest request | none | 8 MiB |
//! | restore drill | a second index | 1.5 times the data | 8 MiB |
//! | pruning | 1 MiB, and 1.5 KiB per kept increment | none | |
//!
//! An upload to a bucket sends two parts at a time. They need 10 MiB more memory, or 1/4500 of the backup's
//! size if the backup exceeds 44 GiB. Compressed backups add several MiB, and a compressed database 16 MiB
//! while it trains a dictionary.
//!
//! # After a crash
//!
//! A job may itself be the cause of a crash, so most jobs are not repeated at once after the restart. A full
//! backup, a drill, pruning and an automatic defragmentation wait for ten minutes, the hash of a compaction
//! for the next compaction, and a scrub for `--scrub-interval`. A flush, a compaction and a snapshot for a
//! member are repeated at once, since the cluster cannot do without them.

use std::time::Duration;

use api::binary_size;
use parking_lot::Mutex;

use crate::member::Member;

/// The disk space that a job must leave free for the WAL and the database, because a write to a full disk
/// stops the member.
pub(crate) const DISK_RESERVE: u64 = 128 << 20;

/// While the disk seems too small for a job, the least time between an attempt that did not complete and the
/// next attempt.
const SHORT_DISK_BACKOFF: Duration = Duration::from_secs(6 * 3_600);

/// A kind of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Job {
    /// Writes applied changes to the database.
    Flush,
    /// Removes compacted versions.
    Compaction,
    /// Hashes the history.
    Hash,
    /// Checks the files for damage.
    Scrub,
    /// Copies the database without its free space.
    Defragmentation,
    /// Sends the database to a client, a member or a replica.
    Snapshot,
    /// Writes a full backup.
    Backup,
    /// Restores the newest backup as a test.
    Drill,
    /// Deletes old backups.
    Pruning,
}

/// The name of each [`Job`], in the order of the variants.
const NAMES: [&str; Job::Pruning as usize + 1] =
    ["flush", "compaction", "hash", "scrub", "defragmentation", "snapshot", "backup", "drill", "pruning"];

/// What a member knows about one job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobStatus {
    /// The runs that were completed since the member started.
    pub runs: u64,
    /// Why the job is being skipped although it is due.
    pub skipped: Option<String>,
    /// When the job last began on a disk that seemed too small. A completed run clears it.
    last_attempt: Option<Duration>,
}

/// The status of all jobs.
#[derive(Default)]
pub struct Jobs(Mutex<[JobStatus; NAMES.len()]>);

impl Jobs {
    /// Counts a complete run.
    pub fn completed(&self, job: Job) {
        let status = &mut self.0.lock()[job as usize];
        *status = JobStatus { runs: status.runs + 1, ..JobStatus::default() };
    }

    /// Reports why a job does not run, until it is completed or [no longer due](Jobs::not_due).
    pub(crate) fn skip(&self, job: Job, reason: impl Into<String>) {
        let reason = reason.into();
        let before = self.0.lock()[job as usize].skipped.replace(reason.clone());
        if before.is_none() {
            tracing::warn!(job = NAMES[job as usize], reason, "skipped a background job");
        }
    }

    /// Clears the reason that [`Jobs::skip`] has recorded.
    pub(crate) fn not_due(&self, job: Job) {
        self.0.lock()[job as usize].skipped = None;
    }

    /// Whether a job may begin although the disk seems too small. If so, records `now` as the job's last
    /// attempt.
    fn may_try(&self, job: Job, now: Duration) -> bool {
        let last_attempt = &mut self.0.lock()[job as usize].last_attempt;
        let is_allowed = last_attempt.is_none_or(|last_attempt| now >= last_attempt + SHORT_DISK_BACKOFF);
        if is_allowed {
            *last_attempt = Some(now);
        }
        is_allowed
    }

    /// The name and the status of each job.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, JobStatus)> + use<> {
        NAMES.into_iter().zip(self.0.lock().clone())
    }
}

/// What a job occupies while it runs, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Needs {
    pub(crate) memory: usize,
    /// The space in the data directory, not counting [`DISK_RESERVE`].
    pub(crate) disk: u64,
}

/// Checks that a job fits beside the clients' work now. The error is the reason for [`Jobs::skip`].
pub(crate) fn check_room(member: &Member, needs: Needs) -> Result<(), String> {
    needs.check(member.memory().spare(), crate::disk_free(member))
}

/// Like [`check_room`], for a job that monitors the free space itself while it runs. On a file system that
/// compresses, the job may need less than its estimate, so it is attempted anyway, at most once per
/// [`SHORT_DISK_BACKOFF`]. On other file systems the estimate holds, and an attempt would only fill a disk
/// that other programs may share.
pub(crate) fn check_start(member: &Member, job: Job, needs: Needs) -> Result<(), String> {
    check_room(member, needs).or_else(|reason| {
        let may_fit = platform::may_compress(&member.config().data_dir)
            && check_room(member, Needs { disk: 0, ..needs }).is_ok();
        if may_fit && member.jobs().may_try(job, member.now()) { Ok(()) } else { Err(reason) }
    })
}

impl Needs {
    /// Compares the needs with the spare `memory` and the free `disk` space. An unknown amount counts as
    /// enough.
    fn check(self, memory: Option<usize>, disk: Option<u64>) -> Result<(), String> {
        if let Some(spare) = memory.filter(|spare| *spare < self.memory) {
            return Err(format!(
                "it needs {} of memory, but only {} is available within --memory-limit",
                binary_size(self.memory as u64),
                binary_size(spare as u64)
            ));
        }
        let needed = self.disk + DISK_RESERVE;
        match disk.filter(|free| *free < needed) {
            Some(free) => Err(format!(
                "it needs {} of disk space in the data directory, but only {} is free",
                binary_size(needed),
                binary_size(free)
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_refused_only_for_what_is_known_to_be_missing() {
        let needs = Needs { memory: 100, disk: 200 };
        let disk = 200 + DISK_RESERVE;
        assert_eq!(needs.check(None, None), Ok(()));
        assert_eq!(needs.check(Some(100), Some(disk)), Ok(()));
        assert!(needs.check(Some(99), Some(disk)).is_err_and(|why| why.contains("--memory-limit")));
        assert!(needs.check(Some(100), Some(disk - 1)).is_err_and(|why| why.contains("data directory")));
    }

    #[test]
    fn a_job_on_a_short_disk_backs_off_only_after_a_failure() {
        let jobs = Jobs::default();
        let may_try = |hour: u64| jobs.may_try(Job::Drill, Duration::from_secs(hour * 3_600));
        assert_eq!([0, 5, 6, 7].map(may_try), [true, false, true, false]);
        jobs.completed(Job::Drill);
        assert!(may_try(7));
    }

    #[test]
    fn a_skipped_job_is_reported_until_it_has_run() {
        let jobs = Jobs::default();
        let changed = || jobs.all().filter(|(_, one)| *one != JobStatus::default()).collect::<Vec<_>>();
        jobs.skip(Job::Drill, "no room");
        assert_eq!(
            changed(),
            [("drill", JobStatus { runs: 0, skipped: Some("no room".into()), last_attempt: None })]
        );
        jobs.completed(Job::Drill);
        assert_eq!(changed(), [("drill", JobStatus { runs: 1, skipped: None, last_attempt: None })]);
    }
}
