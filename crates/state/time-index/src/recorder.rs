//! Records the samples. The apply thread and Raft's ticks wait for the recorder's lock, so each operation
//! must run in constant time.

use crate::revisions::Revisions;
use crate::sample::{Moment, Sample};

/// A step of more seconds than this between two readings of the clock means that the process was paused or
/// the clock was set.
const JUMP: i64 = 5;

/// For how many seconds after a *confirmation* a member counts as up to date. A confirmation
/// ([`crate::TimeIndex::confirm`]) records that the member has applied all that was committed before some
/// time.
const CONFIRMED_FOR: i64 = 2;

/// The member's current state, and how far the samples are known to be valid.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Present {
    /// The index of the last applied entry, and the revision after that entry.
    pub newest: (u64, i64),
    /// The last time at which the last sample was known to be current.
    pub current_at: i64,
    /// Whether the cluster may have entries that this member has not applied.
    pub is_behind: bool,
    /// The last reading of the clock.
    pub clock: Option<i64>,
}

#[derive(Debug, Default)]
pub(crate) struct Recorder {
    pub present: Present,
    /// The revision after each recently applied entry.
    pub revisions: Revisions,
    /// The samples that the map lacks, preceded by the last sample that the map has taken. That sample stays
    /// here because it can still be updated.
    pub recent: Vec<Sample>,
    /// The samples that are not written to the file yet.
    pub unsaved: Vec<Sample>,
    /// The number of gaps that this process has recorded.
    pub gaps: u64,
    /// The last time at which the member was known to be up to date; none if it cannot lag.
    pub confirmed_at: Option<i64>,
}

impl Recorder {
    /// Checks a reading of the clock. Returns false if no sample may be recorded with it, because the clock
    /// has jumped or the member may lag.
    pub(crate) fn read_clock(&mut self, time: i64) -> bool {
        // Two threads read the clock, so readings may arrive out of order by a second.
        let step = self.present.clock.replace(time).map_or(0, |before| time - before);
        let is_steady = (-1..=JUMP).contains(&step);
        let went_back = time < self.present.current_at - 1;
        if let Some(confirmed) = self.confirmed_at.filter(|confirmed| time > confirmed + CONFIRMED_FOR) {
            // The last confirmation is too old, so entries may have been in transit since then. So
            // `current_at` is moved back to the confirmation, but not to before the last sample.
            let sampled_at = self.recent.last().map_or(0, |last| last.moment.time);
            self.present.current_at = self.present.current_at.min(confirmed.max(sampled_at));
            self.present.is_behind = true;
            return false;
        }
        self.present.is_behind |= !is_steady || went_back;
        // A reading one second before `current_at` has only arrived out of order, and is skipped. An earlier
        // reading (`went_back`) shows that the clock was set back. Sampling then continues with the new time
        // once the clock is steady.
        is_steady && (went_back || time >= self.present.current_at)
    }

    /// Samples the newest state at `time`. An unchanged state gets a new sample only with
    /// `even_if_unchanged`.
    pub(crate) fn record(&mut self, time: i64, even_if_unchanged: bool) {
        let (index, revision) = self.present.newest;
        let moment = Moment { time, index, revision };
        match self.recent.last_mut() {
            // The member is still replaying the entries up to the last sample, which is from before the
            // restart.
            Some(last) if last.moment.index > index => return,
            // Within one second, the last sample is updated in place. The exception is a sample that ends a
            // gap: the later entries of its second have a known time, so they get a new sample.
            Some(last)
                if last.moment.time == time
                    && self.present.current_at == time
                    && (last.is_continuous() || last.moment.index == index) =>
            {
                last.moment = moment;
                if let Some(unsaved) = self.unsaved.last_mut() {
                    unsaved.moment = moment;
                }
            }
            Some(last) if last.moment.index == index && !even_if_unchanged => {}
            // No entry has been applied yet.
            _ if index == 0 => {}
            _ => {
                let sample = Sample::new(moment, self.present.current_at);
                self.recent.push(sample);
                self.unsaved.push(sample);
                self.gaps += u64::from(sample.ends_gap());
            }
        }
        self.present.current_at = time;
    }

    /// Returns the recent samples for the map, and keeps only the last one.
    pub(crate) fn take_recent(&mut self) -> (Vec<Sample>, Present) {
        let last = Vec::from_iter(self.recent.last().copied());
        (std::mem::replace(&mut self.recent, last), self.present)
    }
}
