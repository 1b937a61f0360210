//! What is wrong with the scheduled backups.

use std::time::Duration;

use api::cairnpb::Problem;
use api::problems::Kind;
use backup::{Schedule, Status, time_text};

use crate::member::Member;

/// How many seconds an increment and a drill may be overdue.
const BACKUP_LATE: i64 = 600;
const DRILL_LATE: i64 = 7_200;

/// Only the leader has any.
pub fn backup_problems(member: &Member) -> Vec<Problem> {
    let is_writer = member.raft().is_leader() && !crate::is_superseded(member);
    let Some(backups) = member.config().backup.as_ref().filter(|_| is_writer) else { return Vec::new() };
    let now = backup::unix_time();
    let elected = now.saturating_sub_unsigned(member.recent.tenure(member.now()).as_secs());
    let (status, plan) = (member.scheduled_backups.status(), &backups.plan);
    let originals = member.scheduled_backups.control.originals().into_iter().map(|original| {
        let fact = original.describe(member.cluster_id());
        let step = format!(
            "{} If this cluster is only a copy, give it another --backup-url instead.",
            Kind::OldClusterRuns.next_step()
        );
        Kind::OldClusterRuns.with(fact).instead(step).about(format!("{:x}", original.cluster))
    });
    originals.chain(judge(&status, plan.increments, plan.drills.as_ref(), elected, now)).collect()
}

/// Nothing is overdue before the leader has had time for it, as after a cluster was stopped for a day.
fn judge(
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
        kind.advise(format!("The backups have a problem: {}.{end}", why.trim_end_matches('.')))
    };
    let mut found: Vec<Problem> = status.problems().map(failure).collect();
    let newest = status.newest.map_or(elected, |newest| newest.time);
    if now - newest.max(elected) > BACKUP_LATE.saturating_add_unsigned(increments.as_secs()) {
        found
            .push(Kind::BackupOld.advise(format!("No backup has been written since {}.", time_text(newest))));
    }
    let then = now - DRILL_LATE;
    let was_due =
        |drills: &Schedule| status.drilled.is_none_or(|last| last < then && drills.is_due(last, then));
    if elected < then && drills.is_some_and(was_due) {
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
            let found = judge(status, Duration::from_secs(20), drills.as_ref(), elected, NOW);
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
