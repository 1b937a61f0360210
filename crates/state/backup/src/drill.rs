//! The restore drill: the leader restores its newest backup from time to time, to prove that this works.
//!
//! Listings show that objects exist; only reading them shows that they are intact. If a drill finds damage,
//! the writer stops reporting that backup and writes a new full one. The manifests have the time of the last
//! success and the cause of a later failure, so both survive leader changes.

use std::time::Duration;

use crate::archive::Archive;
use crate::attempts::{Attempts, Job, Urgency};
use crate::control::Control;
use crate::error::Error;
use crate::schedule::Schedule;
use crate::source::Source;
use crate::timeline::Route;

/// The longest wait for the first drill of a timeline, and for the next drill after a failed or skipped one.
const SOON: Duration = Duration::from_secs(600);

/// Runs drills by `schedule` while this member leads. Never returns.
pub(crate) async fn run(
    source: &impl Source,
    archive: &Archive,
    schedule: Option<&Schedule>,
    control: &Control,
    attempts: &Attempts<'_, impl Source>,
) {
    let Some(schedule) = schedule else { return std::future::pending().await };
    // The start of the wait for the next drill, as a pair of monotonic time and wall-clock time. The wait
    // starts when this leader first has a backup, and again after each drill.
    let mut waiting_since = None;
    let mut was_skipped = false;
    loop {
        // Wait for at most `SOON`, or until the member's log or leadership changes.
        source.watch(SOON).await;
        // `drilled` is the time of the last successful drill. There is no manifest unless this member leads.
        let (manifest, drilled, failures) = {
            let state = control.state.lock();
            (state.published.clone(), state.status.drilled, state.status.drill_failures)
        };
        let Some(manifest) = manifest else {
            waiting_since = None;
            was_skipped = false;
            continue;
        };
        let (since, since_time) = *waiting_since.get_or_insert((source.elapsed(), source.time()));
        // After a success, the schedule decides. Otherwise the drill runs after `SOON` at the latest.
        let is_due = match drilled.filter(|_| failures == 0 && !was_skipped) {
            Some(last) => schedule.is_due(last, source.time()),
            None => source.elapsed() >= since + SOON || schedule.is_due(since_time, source.time()),
        };
        if !is_due {
            continue;
        }
        let began = source.elapsed();
        let drill = async { source.drill(archive, Route::of(&manifest)).await };
        let attempt = attempts.run(Job::Drill, Urgency::Scheduled, drill).await;
        // There is no result if the drill was postponed, because an earlier attempt may have crashed its
        // process.
        let Some(result) = attempt.transpose() else { continue };
        was_skipped = matches!(result, Err(Error::Skipped(_) | Error::Away(_)));
        let mut state = control.state.lock();
        let Some(current) = state.published.clone() else { continue };
        match result {
            Ok(()) => {
                let revision = manifest.end().revision;
                let took = source.elapsed() - began;
                tracing::info!(name = manifest.full.name, revision, ?took, "the restore drill succeeded");
                let status = &mut state.status;
                (status.drilled, status.drill_failures, status.drill_error) = (Some(source.time()), 0, None);
            }
            // `Source::drill` has already reported why it skipped the drill.
            Err(Error::Skipped(_)) => {}
            // The backup location is away, such as an unmounted share. That is no evidence of damaged
            // backups, and the writer already reports it.
            Err(Error::Away(_)) => {}
            // The backup was pruned during the drill. The next drill starts at once, with the new full
            // backup.
            Err(error) if error.is_missing() && current.full.name != manifest.full.name => continue,
            Err(error) => {
                tracing::error!(%error, "the restore drill failed");
                state.status.drill_failures += 1;
                state.status.drill_error = Some(error.to_string());
                // Pass the damaged object to the writer, which then writes a new full backup.
                state.damaged = error.object().map(str::to_owned);
                control.wake.notify_one();
            }
        }
        waiting_since = None;
    }
}
