//! Records the work that keeps failing and why, for `cairn status` and a metric.
//!
//! [`retry`] repeats work until it succeeds. A loop that goes on after a success passes the result of each
//! attempt to [`report`] itself. Work that has failed repeatedly for some seconds is logged, and is
//! [`current`] until it succeeds, its member is removed, or the term changes. So a single failure raises no
//! alarm, and a former leader has nothing to clean up.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use clock::Backoff;
use parking_lot::Mutex;

use crate::LocalMember;

/// For how long attempts have to fail before they are reported.
const GRACE: Duration = Duration::from_secs(5);

/// The delays between attempts that need a quorum. They stay short, since a start waits for such attempts.
pub(crate) const QUORUM_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(10), Duration::from_millis(100));

/// Work that is retried until it succeeds. Numbers are member IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Work {
    /// Writing and applying entries.
    Apply,
    /// The reads and proposals with which a starting member becomes ready.
    Start,
    /// Recording in the data directory that this process follows a promoted cluster.
    ChangeOfRole,
    /// The request for this member's repair.
    Repair,
    /// The proposal that asks for a full backup, after a member was found to have different data.
    FullBackupRequest,
    /// Sending a snapshot to the member with this ID. With the local member's ID, receiving a snapshot.
    Snapshot(u64),
    /// The promotion of a learner that has caught up.
    Promotion(u64),
    /// Enabling authentication with the root password of the settings.
    Authentication,
    /// The automatic compaction.
    Compaction,
    /// A pass of the scrub.
    Scrub,
}

/// The work whose last attempt has failed.
#[derive(Default)]
pub struct Waits(Mutex<BTreeMap<Work, Wait>>);

struct Wait {
    term: u64,
    since: Duration,
    /// The last error, once the grace period is over.
    reason: Option<String>,
}

impl Waits {
    /// Records the result of an attempt. Returns the error only for the first failure after the work has been
    /// failing for [`GRACE`], so that the caller logs it once.
    fn note(&self, work: Work, error: Option<String>, term: u64, now: Duration) -> Option<String> {
        let mut waits = self.0.lock();
        // Forgets the failures of earlier terms, and those of this work if it has just succeeded.
        waits.retain(|known, wait| wait.term == term && (*known != work || error.is_some()));
        let error = error?;
        let wait = waits.entry(work).or_insert(Wait { term, since: now, reason: None });
        (now >= wait.since + GRACE && wait.reason.replace(error.clone()).is_none()).then_some(error)
    }

    fn reasons(&self, term: u64) -> Vec<(Work, String)> {
        let waits = self.0.lock();
        let waits = waits.iter().filter(|(_, wait)| wait.term == term);
        waits.filter_map(|(work, wait)| Some((*work, wait.reason.clone()?))).collect()
    }
}

/// Repeats `attempt` until it succeeds, and reports each result.
pub async fn retry<T, E: Display, Attempt: Future<Output = Result<T, E>>>(
    member: &impl LocalMember,
    work: Work,
    backoff: Backoff,
    attempt: impl FnMut() -> Attempt,
) -> T {
    let report = |error: Option<E>| report(member, work, error.as_ref().map(|error| error as _));
    clock::retry(member, backoff, attempt, report).await
}

/// Records the result of an attempt: its error, or None after a success.
pub fn report(member: &impl LocalMember, work: Work, error: Option<&dyn Display>) {
    let error = error.map(ToString::to_string);
    let error_to_log = member.phases().waits.note(work, error, member.raft().term(), member.now());
    if let Some(reason) =
        error_to_log.and_then(|error| describe(&member.cluster(), member.id(), work, &error))
    {
        tracing::warn!(reason, "waiting to retry");
    }
}

/// A message for each kind of work that keeps failing: what it is, why it fails, and what the operator should
/// do.
pub fn current(member: &impl LocalMember) -> Vec<String> {
    let reasons = member.phases().waits.reasons(member.raft().term());
    reasons
        .iter()
        .filter_map(|(work, reason)| describe(&member.cluster(), member.id(), *work, reason))
        .collect()
}

/// The operator's message for failing work, or None if the work is no longer needed.
fn describe(cluster: &apply::Cluster, own: u64, work: Work, reason: &str) -> Option<String> {
    const SNAPSHOT: &str = "Check that the member has free disk space, and read its server log and the \
                            leader's. The leader retries with backoff.";
    let name =
        |one: &apply::Member| if one.name.is_empty() { format!("{:x}", one.id) } else { one.name.clone() };
    let (what, next_step) = match work {
        Work::Apply => (
            "This member is stalled".to_owned(),
            "Check its disk. If the disk is healthy, restart the member.",
        ),
        Work::Start => (
            "This member cannot complete its start".to_owned(),
            "Check that a quorum runs, and that this member can reach it.",
        ),
        Work::ChangeOfRole => (
            "This machine cannot become a replica of the promoted cluster".to_owned(),
            "Check the disk of its data directory.",
        ),
        Work::Repair => {
            ("This member's repair is blocked".to_owned(), "Remove that cause, or replace the member.")
        }
        Work::FullBackupRequest => (
            "The full backup that a member with different data makes necessary cannot be requested"
                .to_owned(),
            "Check that a quorum runs, and run `cairn backup now`.",
        ),
        Work::Snapshot(id) if id == own => ("This member cannot receive a snapshot".to_owned(), SNAPSHOT),
        Work::Snapshot(id) => {
            (format!("Member {} cannot be sent a snapshot", name(cluster.members.get(&id)?)), SNAPSHOT)
        }
        Work::Promotion(id) => (
            format!(
                "Learner {} cannot be promoted",
                name(cluster.members.get(&id).filter(|one| one.is_learner)?)
            ),
            "Start the members that are down, or remove them.",
        ),
        Work::Authentication => (
            "Authentication cannot be enabled, so no client is accepted".to_owned(),
            "Check that a quorum runs, and that no alarm is raised.",
        ),
        Work::Compaction => (
            "The automatic compaction fails, so the database grows".to_owned(),
            "Check that a quorum runs, and that no alarm is raised.",
        ),
        Work::Scrub => (
            "The scrub (a background check for damage) cannot read the files".to_owned(),
            "Check the disk, and the limit of open files.",
        ),
    };
    Some(format!("{what}: {}. {next_step}", reason.trim_end_matches('.')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_reported_while_it_keeps_failing_in_one_term() {
        let waits = Waits::default();
        for (seconds, term, error, reported, begins) in [
            (0, 1, Some("a"), None, false),
            (4, 1, Some("a"), None, false),
            (5, 1, Some("b"), Some("b"), true),
            (6, 1, Some("c"), Some("c"), false),
            (7, 1, None, None, false),
            (60, 1, Some("a"), None, false),
            (70, 2, Some("a"), None, false),
            (80, 2, Some("a"), Some("a"), true),
        ] {
            let now = Duration::from_secs(seconds);
            assert_eq!(waits.note(Work::Scrub, error.map(str::to_owned), term, now).is_some(), begins);
            waits.note(Work::Apply, None, term, now);
            assert_eq!(
                waits.reasons(term).first().map(|(_, reason)| reason.as_str()),
                reported,
                "at {seconds}"
            );
            assert_eq!(waits.reasons(term + 1), []);
        }
    }

    #[test]
    fn work_is_described_with_its_cause_while_it_is_needed() {
        let mut cluster = apply::Cluster::default();
        for (id, is_learner) in [(2, false), (10, true)] {
            cluster.members.insert(id, apply::Member { id, is_learner, ..apply::Member::default() });
        }
        for (work, part) in [
            (Work::Apply, "stalled: why. Check its disk"),
            (Work::Start, "its start: why. Check that a quorum"),
            (Work::ChangeOfRole, "promoted cluster: why. Check the disk"),
            (Work::Repair, "blocked: why. Remove"),
            (Work::FullBackupRequest, "requested: why. Check"),
            (Work::Snapshot(1), "cannot receive a snapshot: why. Check"),
            (Work::Snapshot(2), "2 cannot be sent a snapshot: why. Check"),
            (Work::Promotion(10), "a cannot be promoted: why. Start"),
            (Work::Authentication, "no client is accepted: why. Check"),
            (Work::Compaction, "grows: why. Check"),
            (Work::Scrub, "files: why. Check"),
        ] {
            assert!(describe(&cluster, 1, work, "why.").is_some_and(|text| text.contains(part)), "{work:?}");
        }
        for work in [Work::Snapshot(3), Work::Promotion(2), Work::Promotion(3)] {
            assert_eq!(describe(&cluster, 1, work, "why"), None);
        }
    }
}
