//! The map between wall-clock times and revisions. Log entries have no timestamps, so every member samples
//! its state while it applies them.
//!
//! A [`Moment`] is a point in time: a state (Raft index and revision) with its timestamp. A *sample* has the
//! last state that the member saw during one second. A queried time means the instant at which that second
//! begins, so its state never includes a later write.
//!
//! Samples are in the order of the log. The map also records its *gaps*, for which it has no data: the member
//! was down, paused, without a leader or lagging. Times in a gap are refused until another member supplies
//! them (module `sharing`). Times that the module `clock` finds unreliable are refused too. A time is
//! *observed* if a member was running and up to date then. It is *inferred* if it lies in a gap with the same
//! revision at both ends.
//!
//! A *span* is the seconds in which one state was current, and a *period* joins consecutive spans. A sample
//! is *continuous* if no gap precedes it, and its `since` is the earliest time at which its entries can have
//! been written. `current_at` is the last time at which the newest sample was known to be current. Times are
//! uncertain by up to [`RESOLUTION`] seconds.
//!
//! Old samples are *thinned*: the module `map` merges them, and a queried time among them is then rounded
//! down. Retention periods never compare a sample with the clock: they count *uptime*, the seconds that were
//! observed. Downtime and jumps of the clock are gaps, so they age nothing.
//!
//! ```text
//!   apply, ticks ──▶ recorder ──▶ map ──▶ log, undo, compaction, backups
//!                        └──▶ file     ◀──▶ other members
//! ```
//!
//! `planted::is` enables a deliberate bug, in test builds only, to prove that the tests detect it.

mod clock;
mod file;
mod map;
mod recorder;
mod revisions;
mod sample;
mod sharing;
#[cfg(test)]
mod tests;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use clock::{ClockHistory, Period, periods};
pub use file::{Journal, Write};
use map::Map;
pub use map::{Found, KEPT};
use parking_lot::{Mutex, MutexGuard};
use recorder::Recorder;
pub use sample::{Moment, RESOLUTION, Span};

/// Seconds since 1970.
pub fn unix_time() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64)
}

/// Formats a time as in RFC 3339, in UTC.
pub fn time_text(time: i64) -> String {
    let time = chrono::DateTime::from_timestamp(time, 0).unwrap_or_default();
    time.to_rfc3339_opts(chrono::SecondsFormat::Secs, true)
}

/// One member's map between times and revisions. Recording locks only the recorder, so it never waits for a
/// search.
#[derive(Debug, Default)]
pub struct TimeIndex {
    /// If both locks are needed, `map` is locked before `recorder`.
    map: Mutex<Map>,
    recorder: Mutex<Recorder>,
}

/// Recording.
impl TimeIndex {
    /// Records the state after an applied entry. It is called for every entry, so it does as little as
    /// possible.
    pub fn applied(&self, index: u64, revision: i64) {
        let mut recorder = self.recorder.lock();
        recorder.present.newest = (index, revision);
        recorder.revisions.record(index, revision);
    }

    /// Suspends sampling, because this member may now apply entries that were written long before. Call it
    /// when the member starts or has no leader.
    pub fn fall_behind(&self) {
        self.recorder.lock().present.is_behind = true;
    }

    /// Records that this member has applied all that was committed before `time`. Sampling stops unless this
    /// is called every second. A member that is alone cannot lag, and passes `None`, which lifts that
    /// requirement.
    pub fn confirm(&self, time: Option<i64>) {
        self.recorder.lock().confirmed_at = time;
    }

    /// Whether sampling is suspended until [`TimeIndex::catch_up`].
    pub fn is_behind(&self) -> bool {
        self.recorder.lock().present.is_behind
    }

    /// Resumes sampling: at `time`, this member has applied everything that was written before.
    pub fn catch_up(&self, time: i64) {
        let mut recorder = self.recorder.lock();
        // Here and below, `read_clock` is false if the clock has jumped or the member may lag. The second
        // argument of `record` forces a sample even of an unchanged state. After a suspension, that sample
        // ends the gap.
        if recorder.read_clock(time) {
            let was_behind = std::mem::take(&mut recorder.present.is_behind);
            recorder.record(time, was_behind);
        }
    }

    /// Samples the state at `time`. Call it at least once a second.
    pub fn sample(&self, time: i64) {
        let mut recorder = self.recorder.lock();
        if recorder.read_clock(time) && !recorder.present.is_behind {
            recorder.record(time, false);
        }
    }

    /// Records a last sample at shutdown, even if nothing has changed, so that the next process knows how
    /// long the state was current.
    pub fn close(&self, time: i64) {
        let mut recorder = self.recorder.lock();
        if recorder.read_clock(time) && !recorder.present.is_behind {
            recorder.record(time, true);
        }
    }

    /// The state after the last applied entry, with `time` as its timestamp.
    pub fn newest(&self, time: i64) -> Moment {
        let (index, revision) = self.recorder.lock().present.newest;
        Moment { time, index, revision }
    }

    /// The number of gaps that this process has recorded.
    pub fn gaps(&self) -> u64 {
        self.recorder.lock().gaps
    }
}

/// Searching.
impl TimeIndex {
    /// The state at the beginning of the second `time`, or an earlier state if the samples of that time were
    /// thinned.
    ///
    /// # Errors
    /// The state at that time is not known. The error has the nearest known times before and after it.
    pub fn at(&self, time: i64) -> Result<Found, (Option<i64>, Option<i64>)> {
        self.map().at(time)
    }

    /// The time at which a revision was written; `None` if that time is not known to within about a minute.
    pub fn written(&self, revision: i64) -> Option<i64> {
        self.map().written(revision)
    }

    /// The newest sampled revision since which the cluster has run for at least `uptime`.
    pub fn revision_ago(&self, uptime: Duration) -> Option<i64> {
        // Samples have whole seconds, so two seconds are added to err towards keeping more history.
        self.map().revision_ago(i64::try_from(uptime.as_secs()).ok()?.checked_add(2)?)
    }

    /// The oldest sampled state.
    pub fn first(&self) -> Option<Moment> {
        self.map().samples().first().map(|first| first.moment)
    }

    /// The first state at or after entry `index` whose revision is known, but no later than `upto`. It gets
    /// the time of the first sample that includes it.
    pub fn first_known(&self, index: u64, upto: Moment) -> Moment {
        let map = self.map();
        let next = map.samples().get(map.samples().partition_point(|sample| sample.moment.index < index));
        let next = next.map(|sample| sample.moment).filter(|next| next.index < upto.index).unwrap_or(upto);
        // The recorder knows the revision after each recent entry, which may be nearer than the next sample.
        match self.recorder.lock().revisions.first_from(index) {
            Some((index, revision)) if index < next.index => Moment { index, revision, ..next },
            _ => next,
        }
    }

    /// The sampled states whose index is above `after` and at most `upto`.
    pub fn between(&self, after: u64, upto: u64) -> Vec<Moment> {
        let map = self.map();
        let later = &map.samples()[map.samples().partition_point(|sample| sample.moment.index <= after)..];
        later.iter().map(|sample| sample.moment).take_while(|moment| moment.index <= upto).collect()
    }

    /// The spans in which the states from entry `first` to entry `last` were current.
    pub fn spans(&self, first: u64, last: u64) -> Vec<Span> {
        let map = self.map();
        let from = map.samples().partition_point(|sample| sample.moment.index < first);
        let end = map.samples().partition_point(|sample| sample.moment.index <= last);
        (from..end).flat_map(|at| map.spans_of(at)).collect()
    }

    /// Locks the map, after moving the recorder's recent samples into it.
    fn map(&self) -> MutexGuard<'_, Map> {
        let mut map = self.map.lock();
        let recent = self.recorder.lock().take_recent();
        map.update(recent);
        map
    }
}
