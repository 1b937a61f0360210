//! The problems that `cairn status` reports about the scheduled backups: failures, overdue backups and
//! drills, and gaps.

use std::time::Duration;

use api::cairnpb::Problem;
use api::problems::Kind;
use backup::{Schedule, Status, time_text};

use crate::member::Member;

/// The seconds by which an increment may be late before that is a problem. The delay counts from the end of
/// the interval between increments.
const BACKUP_LATE: i64 = 600;
/// The seconds by which a drill may be late before that is a problem.
const DRILL_LATE: i64 = 7_200;

/// The current problems of the backups. Only the leader writes backups, so other members report none.
pub fn backup_problems(member: &Member) -> Vec<Problem> {
    let is_writer = member.raft().is_leader() && !crate::is_superseded(member);
    let Some(backups) = member.config().backup.as_ref().filter(|_| is_writer) else { return Vec::new() };
    let now = backup::unix_time();
    let elected = now.saturating_sub_unsigned(member.recent.tenure(member.now()).as_secs());
    let status = member.scheduled_backups.status();
    let plan = &backups.plan;
    // A source cluster is one from whose backups this cluster was restored. It is a problem if it still runs.
    let source_clusters = member.scheduled_backups.control.source_clusters().into_iter().map(|source| {
        let fact = source.describe(member.cluster_id());
        let step = format!(
            "{} If this cluster is only a copy, give it another --backup-url instead.",
            Kind::OldClusterRuns.next_step()
        );
        // `with` sets the problem's text, `instead` replaces its default next step, and `about` names its
        // subject.
        Kind::OldClusterRuns.with(fact).instead(step).about(format!("{:x}", source.cluster))
    });
    source_clusters
        .chain(status_problems(&status, plan.increments, plan.drills.as_ref(), elected, now))
        .collect()
}

/// The problems that follow from the status of the backups. `increments` is the interval between increments.
/// A backup or a drill is overdue only once the leader, elected at the Unix time `elected`, has had time to
/// perform it. So a cluster that was stopped for a day raises no warning.
fn status_problems(
    status: &Status,
    increments: Duration,
    drills: Option<&Schedule>,
    elected: i64,
    now: i64,
) -> Vec<Problem> {
    let failure = |(kind, why): (Kind, String)| {
        let end = match kind {
            Kind::BackupDrillFails => {
                " The leader repeats the drill, and this is reported until a drill passes."
            }
            _ => "",
        };
        // `advise` creates the problem from this text, followed by the default next step of its kind.
        kind.advise(format!("The backups have a problem: {}.{end}", why.trim_end_matches('.')))
    };
    let mut found: Vec<Problem> = status.problems().map(failure).collect();
    let newest = status.newest.map_or(elected, |newest| newest.time);
    if now - newest.max(elected) > BACKUP_LATE.saturating_add_unsigned(increments.as_secs()) {
        found
            .push(Kind::BackupOld.advise(format!("No backup has been written since {}.", time_text(newest))));
    }
    let drill_deadline = now - DRILL_LATE;
    let was_due = |drills: &Schedule| {
        status.drilled.is_none_or(|last| last < drill_deadline && drills.is_due(last, drill_deadline))
    };
    if elected < drill_deadline && drills.is_some_and(was_due) {
        found.push(Kind::BackupUnverified.advise(
            "A restore drill (a test restore of the newest backup) is overdue: none has succeeded on \
             schedule.",
        ));
    }
    if !status.gaps.is_empty() {
        let gaps = Vec::from_iter(status.gaps.iter().map(ToString::to_string)).join(" and ");
        let text = format!(
            "The backups have a gap: {gaps} cannot be restored. This is reported until the retention would \
             have deleted these revisions."
        );
        // `by_setting` adds a hint on where to change flags.
        found.push(Kind::BackupGap.advise(text).by_setting());
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_and_drills_are_overdue_by_their_own_schedules() {
        const DAY: i64 = 86_400;
        const NOW: i64 = 100 * DAY;
        let names = |status: &Status, days: Option<i64>, elected| {
            let drills = days.map(|days| Schedule::Every(days * DAY));
            let found = status_problems(status, Duration::from_secs(20), drills.as_ref(), elected, NOW);
            Vec::from_iter(found.into_iter().map(|one| one.name)).join(" ")
        };
        let mut status = Status::default();
        assert_eq!(names(&status, Some(1), NOW - 60), "");
        assert_eq!(names(&status, Some(1), 0), "BackupOld BackupUnverified");
        assert_eq!(names(&status, None, 0), "BackupOld");
        status.newest.get_or_insert_default().time = NOW - 60;
        assert_eq!(names(&status, None, 0), "");
        for (ago, days, expected) in
            [(0, 1, ""), (DAY + 60, 1, ""), (2 * DAY, 7, ""), (2 * DAY, 1, "BackupUnverified")]
        {
            status.drilled = Some(NOW - ago);
            assert_eq!(names(&status, Some(days), 0), expected);
        }
    }
}
