//! The notes that are kept, and the searches in them.

use crate::clock::{ClockHistory, Period, add_span};
use crate::note::{Moment, Note, Span};
use crate::recorder::Present;

/// The most notes that are kept.
pub const KEPT: usize = 100_000;

/// Before so many of the newest notes, thinning leaves one for so many seconds. With a write in each second, 13 hours are known to
/// the second, 20 days to the minute, a year to the hour, and ten years to the day.
const TIERS: [(usize, i64); 3] = [(EXACT, 60), (80_000, 3_600), (90_000, 86_400)];
pub(crate) const EXACT: usize = KEPT / 2;

/// The most notes that are left after thinning.
const THINNED: usize = 95_000;

/// The most seconds that a note of the first tier covers.
pub(crate) const ABOUT_A_MINUTE: i64 = 120;

/// The state that a time selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    /// The state, and when it was written.
    pub moment: Moment,
    /// The earlier time that was used, if the notes of the wanted one are thinned.
    pub rounded_to: Option<i64>,
}

#[derive(Debug, Default)]
pub(crate) struct Map {
    pub present: Present,
    /// Indexes do not decrease.
    notes: Vec<Note>,
    /// For each note, the seconds that were observed from the first note to it.
    uptimes: Vec<i64>,
    /// The observed times up to the last note.
    periods: Vec<Period>,
    /// Derived from `periods`, as of this [`Present::current_at`].
    history: Option<(i64, ClockHistory)>,
}

impl Map {
    pub(crate) fn notes(&self) -> &[Note] {
        &self.notes
    }

    /// Adds what [`crate::recorder::Recorder::take_recent`] has returned.
    pub(crate) fn update(&mut self, (recent, present): (Vec<Note>, Present)) {
        self.present = present;
        let mut recent = recent.into_iter();
        if let Some(last) = self.notes.last_mut() {
            last.moment = recent.next().expect("the recorder keeps the last note").moment;
        }
        for note in recent {
            self.notes.push(note);
            self.summarize(self.notes.len() - 1);
        }
        if self.notes.len() > KEPT {
            let notes = std::mem::take(&mut self.notes);
            self.replace(notes);
        }
    }

    /// Replaces all notes.
    pub(crate) fn replace(&mut self, mut notes: Vec<Note>) {
        if notes.len() > KEPT {
            thin(&mut notes);
        }
        *self = Map { notes, present: self.present, ..Map::default() };
        (0..self.notes.len()).for_each(|at| self.summarize(at));
    }

    /// Extends the uptimes and the periods to the note at a position.
    fn summarize(&mut self, at: usize) {
        self.history = None;
        let Some(before) = at.checked_sub(1) else { return self.uptimes.push(0) };
        let (last, next) = (self.notes[before], self.notes[at]);
        let until = next.observed_until();
        let counted = if planted::is("wall-clock-ages-history") { next.moment.time } else { until };
        self.uptimes.push(self.uptimes[before].saturating_add((counted - last.moment.time).max(0)));
        if last.moment.time < until.max(next.moment.time) {
            add_span(&mut self.periods, last.span(until));
        }
    }

    /// See [`crate::Moments::revision_ago`].
    pub(crate) fn revision_ago(&self, seconds: i64) -> Option<i64> {
        let idle = self.present.current_at - self.notes.last()?.moment.time;
        let then = self.uptimes.last()?.saturating_add(idle).saturating_sub(seconds);
        let at = self.uptimes.partition_point(|uptime| *uptime <= then).checked_sub(1)?;
        if planted::is("thinned-history-never-expires") && self.notes[at].is_merged {
            return None;
        }
        Some(self.notes[at].moment.revision)
    }

    /// See [`crate::Moments::at`].
    pub(crate) fn at(&self, time: i64) -> Result<Found, (Option<i64>, Option<i64>)> {
        let history = self.clock_history();
        let starts = || self.notes.iter().map(|note| note.moment.time + 1);
        if let Some((from, until)) = history.unreliable(time) {
            return Err((starts().any(|start| start < from).then_some(from - 1), Some(until + 1)));
        }
        // A wrong clock leaves the times unsorted, so all notes are compared.
        let around = (0..self.notes.len()).filter(|at| {
            self.notes[*at].moment.time < time
                && self.notes.get(at + 1).is_none_or(|next| time <= next.moment.time.max(next.since))
        });
        let (mut inferred, mut known_until) = (None, None);
        for at in around {
            let found = Found { moment: self.notes[at].moment, rounded_to: None };
            let is_thinned = self.notes.get(at + 1).is_some_and(|next| next.is_merged);
            for span in self.spans_of(at) {
                if span.is_inferred {
                    inferred = inferred.or((span.contains(time) && history.admits(span)).then_some(found));
                } else if span.contains(time) {
                    return Ok(found);
                } else if is_thinned && !planted::is("thinned-times-are-refused") {
                    return Ok(Found { rounded_to: Some(span.until), ..found });
                } else {
                    known_until = known_until.max(Some(span.until));
                }
            }
        }
        let Present { newest: (index, revision), current_at, is_behind, .. } = self.present;
        let is_present = time > current_at && !is_behind && !self.notes.is_empty();
        let present =
            is_present.then_some(Found { moment: Moment { time, index, revision }, rounded_to: None });
        inferred.or(present).ok_or_else(|| {
            let earlier = || starts().filter(|start| *start < time).max();
            (known_until.or_else(earlier), starts().filter(|start| *start > time).min())
        })
    }

    /// See [`crate::Moments::written`].
    pub(crate) fn written(&mut self, revision: i64) -> Option<i64> {
        let Present { current_at: now, is_behind, .. } = self.present;
        let at = self.notes.partition_point(|note| note.moment.revision < revision);
        let Some(note) = self.notes.get(at).copied() else {
            // In the running second.
            return (!is_behind && now > 0).then_some(now);
        };
        // A caller asks for many revisions at once.
        let cached = self.history.take().filter(|(at, _)| *at == now);
        let history = cached.map_or_else(|| self.clock_history(), |(_, known)| known);
        let is_near = note.uncertainty() <= ABOUT_A_MINUTE || note.moment.revision == revision;
        let is_known = note.is_continuous() && is_near && history.unreliable(note.moment.time).is_none();
        self.history = Some((now, history));
        is_known.then_some(note.moment.time)
    }

    /// The spans in which the state of the note at a position was current.
    pub(crate) fn spans_of(&self, at: usize) -> impl Iterator<Item = Span> {
        let (note, next, now) = (self.notes[at], self.notes.get(at + 1), self.present.current_at);
        let open = (next.is_none() && now > note.moment.time).then(|| note.span(now));
        let closed = next.map(|next| note.spans(next)).into_iter().flatten();
        closed.filter(|span| !span.is_inferred || !self.has_observed(span.from, span.until)).chain(open)
    }

    /// Whether one of these seconds was observed. If they are those of a gap, a jump of the clock has caused it.
    pub(crate) fn has_observed(&self, from: i64, until: i64) -> bool {
        let open = self.notes.last().map(|last| last.span(self.present.current_at).into());
        let mut observed = self.periods.iter().copied().chain(open).filter_map(Period::observed);
        observed.any(|(_, begin, end)| begin <= until && from < end)
    }

    fn clock_history(&self) -> ClockHistory {
        let Present { current_at, clock, .. } = self.present;
        let mut periods = self.periods.clone();
        // Also for a note of the running second, which may show that the clock went back.
        if let Some(last) = self.notes.last() {
            add_span(&mut periods, last.span(current_at));
        }
        ClockHistory::new(periods, clock.unwrap_or(current_at))
    }
}

/// Merges old notes by [`TIERS`]. Gaps and uptimes stay as they are.
fn thin(notes: &mut Vec<Note>) {
    let tiers = if planted::is("old-times-are-dropped") { &TIERS[..1] } else { &TIERS };
    for &(newest, seconds) in tiers {
        let mut older = notes.len().saturating_sub(newest);
        notes.dedup_by(|note, last| {
            older = older.saturating_sub(1);
            if older == 0 || !note.is_continuous() || note.moment.time < last.moment.time {
                return false;
            }
            // Its entries have changed no key.
            if note.moment.revision == last.moment.revision {
                return true;
            }
            let merges = last.is_continuous() && last.moment.time / seconds == note.moment.time / seconds;
            if merges {
                *last = Note { moment: note.moment, since: last.since, is_merged: true };
            }
            merges
        });
    }
    notes.drain(..notes.len().saturating_sub(THINNED));
    // The entries before the first note have no times.
    notes[0] = Note::new(notes[0].moment, 0);
}
