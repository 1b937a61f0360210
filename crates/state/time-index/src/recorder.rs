//! Makes the notes. Applying and Raft's ticks wait for this, so each of its operations needs constant time.

use crate::note::{Moment, Note};
use crate::revisions::Revisions;

/// A larger step between two readings of the clock means that the process was paused or the clock was set.
const JUMP: i64 = 5;

/// For how many seconds after a [`crate::Moments::confirm`] a member counts as up to date.
const CONFIRMED_FOR: i64 = 2;

/// How far the notes reach.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Present {
    /// The last applied entry and the revision after it.
    pub newest: (u64, i64),
    /// The last time at which the last note was known to be current.
    pub current_at: i64,
    /// Whether the cluster may have entries that this member has not applied.
    pub is_behind: bool,
    /// The last reading of the clock.
    pub clock: Option<i64>,
}

#[derive(Debug, Default)]
pub(crate) struct Recorder {
    pub present: Present,
    pub revisions: Revisions,
    /// The last note that the map has, which may have changed since, and the notes after it.
    pub recent: Vec<Note>,
    /// The notes that the file lacks.
    pub unsaved: Vec<Note>,
    /// How many notes of this process follow a time without data.
    pub gaps: u64,
    /// The last time at which the member was known to be up to date; none if it cannot lag.
    pub confirmed_at: Option<i64>,
}

impl Recorder {
    /// Checks a reading of the clock. Returns false if nothing may be noted with it.
    pub(crate) fn read_clock(&mut self, time: i64) -> bool {
        // Two threads read the clock, so readings may arrive out of order by a second.
        let step = self.present.clock.replace(time).map_or(0, |before| time - before);
        let (is_steady, went_back) = ((-1..=JUMP).contains(&step), time < self.present.current_at - 1);
        if let Some(confirmed) = self.confirmed_at.filter(|confirmed| time > confirmed + CONFIRMED_FOR) {
            // Entries may have been on their way since then.
            let noted = self.recent.last().map_or(0, |last| last.moment.time);
            self.present.current_at = self.present.current_at.min(confirmed.max(noted));
            self.present.is_behind = true;
            return false;
        }
        self.present.is_behind |= !is_steady || went_back;
        is_steady && (went_back || time >= self.present.current_at)
    }

    pub(crate) fn record(&mut self, time: i64, even_if_unchanged: bool) {
        let (index, revision) = self.present.newest;
        let moment = Moment { time, index, revision };
        match self.recent.last_mut() {
            // The entries of the last note are still being replayed.
            Some(last) if last.moment.index > index => return,
            // A note that ends a gap stays as it is, since later entries of its second have a known time.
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
            _ if index == 0 => {}
            _ => {
                let note = Note::new(moment, self.present.current_at);
                self.recent.push(note);
                self.unsaved.push(note);
                self.gaps += u64::from(note.ends_gap());
            }
        }
        self.present.current_at = time;
    }

    /// Hands the recent notes over to the map.
    pub(crate) fn take_recent(&mut self) -> (Vec<Note>, Present) {
        let last = Vec::from_iter(self.recent.last().copied());
        (std::mem::replace(&mut self.recent, last), self.present)
    }
}
