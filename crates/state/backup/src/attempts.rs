//! Keeps a job that crashes its process from crashing one leader after another.
//!
//! Before a leader starts a job, it writes a *record* of the attempt: the empty object
//! `job/JOB-MEMBER-UNIQUE`. It deletes that record when the job ends in any way that the process survives,
//! including a leader change and an orderly stop. If the bucket refuses the deletion, an object with the
//! suffix `.ended` cancels the record.
//!
//! So a record of another process means that the job is still running there, or that the process has died.
//! The job then waits, and each further record makes the wait four times as long. The wait counts from when
//! this process first saw the record, so it needs no correct clock. A success removes all records of the job.
//! These records are unrelated to the cluster's replicated record of its backups.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;

use crate::archive::Archive;
use crate::error::Error;
use crate::source::Source;
use crate::writer::LONGEST_BACKOFF;

/// The folder of the records.
const JOBS: &str = "job";

/// The suffix of the object that cancels a record.
const ENDED: &str = ".ended";

/// How long a former leader gets to remove its record before the new leader reports that the job is waiting.
const HANDOVER: Duration = Duration::from_secs(4);

/// The longest interval at which a waiting job lists the records, and the delay before a failed removal is
/// retried.
const POLL: Duration = Duration::from_secs(30);

/// The long-running work of a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Job {
    /// A full backup.
    Full,
    /// A restore drill.
    Drill,
    /// The deletion of backups that the retention does not keep.
    Pruning,
}

impl Job {
    /// The prefix of the names of this job's records.
    fn prefix(self) -> String {
        let name = match self {
            Job::Full => "full",
            Job::Drill => "drill",
            Job::Pruning => "pruning",
        };
        format!("{JOBS}/{name}-")
    }
}

/// Why a job is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// An operator has requested the job.
    Requested,
    /// New writes cannot be restored until the job has run.
    Needed,
    /// The job's schedule makes it due.
    Scheduled,
    /// The job only makes restores faster.
    Optional,
}

impl Urgency {
    /// How long the job waits if `attempts` earlier attempts have left their records.
    fn delay(self, attempts: usize) -> Duration {
        // The first and the longest wait, in seconds.
        let (first, longest) = match self {
            Urgency::Requested => (0, 0),
            Urgency::Needed => (5, 300),
            Urgency::Scheduled | Urgency::Optional => (600, 86_400),
        };
        // 0 without an earlier attempt, and then 1, 4, 16 and so on.
        let factor = attempts.checked_sub(1).map_or(0, |further| 1 << (2 * further.min(8)));
        Duration::from_secs((first * factor).min(longest))
    }
}

/// The records of one job at the last listing.
#[derive(Clone, Default)]
struct Records {
    /// The records of other processes' attempts, which are still running or have crashed.
    open: BTreeSet<String>,
    /// The records that an object with the suffix [`ENDED`] cancels.
    cancelled: Vec<String>,
    /// When this process first saw the newest record in `open`.
    since: Duration,
    /// When a waiting job lists the folder again.
    expires: Duration,
}

impl Records {
    fn time_left(&self, urgency: Urgency, now: Duration) -> Duration {
        (self.since + urgency.delay(self.open.len())).saturating_sub(now)
    }
}

/// The attempts at jobs, as one process sees them.
pub(crate) struct Attempts<'a, S> {
    source: &'a S,
    archive: &'a Archive,
    /// The records of each job at its last listing.
    listed: Mutex<BTreeMap<Job, Records>>,
    /// The records that are still to be removed from the folder.
    ended: Mutex<BTreeSet<String>>,
}

/// A guard that marks an attempt as ended when it is dropped, which includes the cancellation of its job.
struct Running<'a> {
    record: String,
    ended: &'a Mutex<BTreeSet<String>>,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.ended.lock().insert(std::mem::take(&mut self.record));
    }
}

impl<'a, S: Source> Attempts<'a, S> {
    pub(crate) fn new(source: &'a S, archive: &'a Archive) -> Self {
        Attempts { source, archive, listed: Mutex::default(), ended: Mutex::default() }
    }

    /// Runs `work` as an attempt at `job`. Returns `None` if the job has to wait, and the caller then retries
    /// later.
    pub(crate) async fn run<T>(
        &self,
        job: Job,
        urgency: Urgency,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<Option<T>, Error> {
        let Some(earlier) = self.admit(job, urgency).await? else { return Ok(None) };
        let record = format!("{}{:x}-{:016x}", job.prefix(), self.source.id(), self.source.random());
        let running = Running { record, ended: &self.ended };
        // A failure to write the record is ignored, because pruning must work in a bucket that is too full
        // for the record.
        let _ = self.archive.objects.put(&running.record, Vec::new()).await;
        let result = work.await;
        drop(running);
        if result.is_ok() {
            self.ended.lock().extend(earlier.open);
            self.remove_cancelled(&earlier.cancelled).await;
        }
        self.remove_ended().await;
        result.map(Some)
    }

    /// If the job may start, returns the records of its earlier attempts. Otherwise returns `None` and, once
    /// [`HANDOVER`] has passed, reports to the member why the job waits.
    async fn admit(&self, job: Job, urgency: Urgency) -> Result<Option<Records>, Error> {
        let known = self.listed.lock().get(&job).cloned().unwrap_or_default();
        let now = self.source.elapsed();
        if now < known.expires && !known.time_left(urgency, now).is_zero() {
            return Ok(None);
        }
        let (open, cancelled) = self.list(job).await?;
        let since = if open.is_subset(&known.open) { known.since } else { now };
        // The longer the job has waited, the less often the records are listed, but at least once per `POLL`.
        let expires = now + (now - since).min(POLL);
        let records = Records { open, cancelled, since, expires };
        self.listed.lock().insert(job, records.clone());
        let left = records.time_left(urgency, now);
        if left.is_zero() {
            return Ok(Some(records));
        }
        if now >= since + HANDOVER {
            let members = records.open.iter().filter_map(|record| record.split('-').nth(1));
            let mut members: Vec<&str> = members.collect();
            members.dedup();
            let why = format!(
                "member {} crashed during an earlier attempt, or is still running that attempt; the next \
                 attempt waits up to {} min",
                members.join(" and member "),
                urgency.delay(records.open.len()).as_secs().div_ceil(60)
            );
            self.source.postponed(job, &why);
        }
        Ok(None)
    }

    /// The open and the cancelled records of a job.
    async fn list(&self, job: Job) -> Result<(BTreeSet<String>, Vec<String>), Error> {
        let ended = self.ended.lock().clone();
        let prefix = job.prefix();
        let mut open = BTreeSet::new();
        let mut cancelled = Vec::new();
        let names = self.archive.objects.list(JOBS).await?.into_iter().map(|object| object.name);
        for name in names.filter(|name| name.starts_with(&prefix) && !ended.contains(name)) {
            // The listing is sorted, so a record precedes the object that cancels it.
            if let Some(record) = name.strip_suffix(ENDED) {
                open.remove(record);
                cancelled.push(record.to_owned());
            } else {
                open.insert(name);
            }
        }
        Ok((open, cancelled))
    }

    /// Keeps removing the records of ended attempts that remain because the job was cancelled or the bucket
    /// failed. Never returns.
    pub(crate) async fn tidy(&self) {
        loop {
            if self.remove_ended().await {
                // Nothing is left to remove. `watch` returns early at a change of leadership, which cancels
                // jobs.
                self.source.watch(LONGEST_BACKOFF).await;
            } else {
                self.source.sleep(POLL).await;
            }
        }
    }

    /// Removes the records of the attempts that have ended. Returns false if the bucket has failed.
    pub(crate) async fn remove_ended(&self) -> bool {
        let objects = &self.archive.objects;
        let ended = self.ended.lock().clone();
        for record in ended {
            if objects.delete(&record).await.is_err()
                && objects.put(&format!("{record}{ENDED}"), Vec::new()).await.is_err()
            {
                return false;
            }
            self.ended.lock().remove(&record);
        }
        true
    }

    /// Deletes cancelled records, if the bucket allows that by now.
    async fn remove_cancelled(&self, records: &[String]) {
        let objects = &self.archive.objects;
        // The objects that cancel the records are deleted only if the deletion of the records has returned no
        // error.
        if !records.is_empty() && objects.delete_all(records).await.1.is_none() {
            let notes: Vec<String> = records.iter().map(|record| format!("{record}{ENDED}")).collect();
            let _ = objects.delete_all(&notes).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_waits_for_a_day_at_most() {
        let delays = [0, 1, 4, 5, 400].map(|attempts| Urgency::Scheduled.delay(attempts).as_secs());
        assert_eq!(delays, [0, 600, 38_400, 86_400, 86_400]);
    }
}
