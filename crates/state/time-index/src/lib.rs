//! The map from time to revision. Log entries have no times, so every member notes them while it applies.
//!
//! A note has the last state that the member saw during one second. A time means the instant at which that second begins, so its
//! state never includes a later write.
//!
//! Notes are in the order of the log. The map records where it has no data: while the member was down, paused, without a leader
//! or lagging. Those times are refused until another member supplies them (`sharing`). So are the times that `clock` finds
//! unreliable.
//!
//! Old notes are merged (`map`), and their times are then rounded down. Retentions never compare a note with the clock: they count
//! *uptime*, the seconds that were observed. Downtime and jumps of the clock are gaps, so they age nothing.
//!
//! ```text
//!   apply, ticks ──▶ recorder ──▶ map ──▶ log, undo, compaction, backups
//!                        └──▶ file     ◀──▶ other members
//! ```

mod clock;
mod file;
mod map;
mod note;
mod recorder;
mod revisions;
mod sharing;
#[cfg(test)]
mod tests;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use clock::{ClockHistory, Period, periods};
pub use file::{Journal, Write};
use map::Map;
pub use map::{Found, KEPT};
pub use note::{Moment, RESOLUTION, Span};
use parking_lot::{Mutex, MutexGuard};
use recorder::Recorder;

/// Seconds since 1970.
pub fn unix_time() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64)
}

/// Formats a time as in RFC 3339, in UTC.
pub fn time_text(time: i64) -> String {
    let time = chrono::DateTime::from_timestamp(time, 0).unwrap_or_default();
    time.to_rfc3339_opts(chrono::SecondsFormat::Secs, true)
}

/// The moments that one member knows. Recording locks only the recorder, so it never waits for a search.
#[derive(Debug, Default)]
pub struct Moments {
    /// Locked first.
    map: Mutex<Map>,
    recorder: Mutex<Recorder>,
}

/// Recording.
impl Moments {
    /// Records the state after an applied entry. Called for each, so it does as little as possible.
    pub fn applied(&self, index: u64, revision: i64) {
        let mut recorder = self.recorder.lock();
        recorder.present.newest = (index, revision);
        recorder.revisions.record(index, revision);
    }

    /// From now on this member may apply entries that were written long before: it starts, or has no leader.
    pub fn fall_behind(&self) {
        self.recorder.lock().present.is_behind = true;
    }

    /// Records that this member has applied all that was committed before `time`. Notes stop unless that is repeated every
    /// second. `None` is for a member that is alone, and so cannot lag.
    pub fn confirm(&self, time: Option<i64>) {
        self.recorder.lock().confirmed_at = time;
    }

    /// Whether notes are suspended until [`Moments::catch_up`].
    pub fn is_behind(&self) -> bool {
        self.recorder.lock().present.is_behind
    }

    /// Resumes notes: at `time` this member has applied everything that was written before.
    pub fn catch_up(&self, time: i64) {
        let mut recorder = self.recorder.lock();
        if recorder.read_clock(time) {
            let was_behind = std::mem::take(&mut recorder.present.is_behind);
            recorder.record(time, was_behind);
        }
    }

    /// Notes what is current at `time`. Called at least once a second.
    pub fn note(&self, time: i64) {
        let mut recorder = self.recorder.lock();
        if recorder.read_clock(time) && !recorder.present.is_behind {
            recorder.record(time, false);
        }
    }

    /// Makes a last note even if nothing has changed, so that the next process knows how long the state was current.
    pub fn close(&self, time: i64) {
        let mut recorder = self.recorder.lock();
        if recorder.read_clock(time) && !recorder.present.is_behind {
            recorder.record(time, true);
        }
    }

    /// The last applied entry, at `time`.
    pub fn newest(&self, time: i64) -> Moment {
        let (index, revision) = self.recorder.lock().present.newest;
        Moment { time, index, revision }
    }

    /// How many gaps this process has noted.
    pub fn gaps(&self) -> u64 {
        self.recorder.lock().gaps
    }
}

/// Searching.
impl Moments {
    /// The state at the beginning of the second `time`, or an earlier one if that time is thinned.
    ///
    /// # Errors
    /// It is not known. The error has the nearest known times before and after it.
    pub fn at(&self, time: i64) -> Result<Found, (Option<i64>, Option<i64>)> {
        self.map().at(time)
    }

    /// When a revision was written; none if that is not known to about a minute.
    pub fn written(&self, revision: i64) -> Option<i64> {
        self.map().written(revision)
    }

    /// The newest noted revision since which the cluster has run for at least `uptime`.
    pub fn revision_ago(&self, uptime: Duration) -> Option<i64> {
        // Notes count whole seconds, so round towards more history.
        self.map().revision_ago(i64::try_from(uptime.as_secs()).ok()?.checked_add(2)?)
    }

    /// The first state that is noted.
    pub fn first(&self) -> Option<Moment> {
        self.map().notes().first().map(|first| first.moment)
    }

    /// The first state from entry `index` on whose revision is known, at the latest `upto`. It has the
    /// time of the first note that includes it.
    pub fn first_known(&self, index: u64, upto: Moment) -> Moment {
        let map = self.map();
        let next = map.notes().get(map.notes().partition_point(|note| note.moment.index < index));
        let next = next.map(|note| note.moment).filter(|next| next.index < upto.index).unwrap_or(upto);
        match self.recorder.lock().revisions.first_from(index) {
            Some((index, revision)) if index < next.index => Moment { index, revision, ..next },
            _ => next,
        }
    }

    /// The moments whose entries are after `after` and not after `upto`.
    pub fn between(&self, after: u64, upto: u64) -> Vec<Moment> {
        let map = self.map();
        let later = &map.notes()[map.notes().partition_point(|note| note.moment.index <= after)..];
        later.iter().map(|note| note.moment).take_while(|moment| moment.index <= upto).collect()
    }

    /// When the states from entry `first` to entry `last` were current.
    pub fn spans(&self, first: u64, last: u64) -> Vec<Span> {
        let map = self.map();
        let from = map.notes().partition_point(|note| note.moment.index < first);
        let end = map.notes().partition_point(|note| note.moment.index <= last);
        (from..end).flat_map(|at| map.spans_of(at)).collect()
    }

    /// The map, with all that was recorded.
    fn map(&self) -> MutexGuard<'_, Map> {
        let mut map = self.map.lock();
        let recent = self.recorder.lock().take_recent();
        map.update(recent);
        map
    }
}
