//! The map from time to revision. Log entries have no times, so every member notes them while it applies.
//!
//! A note has the last state that the member saw during one second. A time means the instant at which that second begins, so its
//! state never includes a later write.
//!
//! Notes are in the order of the log. The map records where it has no data: while the member was down, paused, without a leader
//! or lagging. Those times are refused until another member supplies them (`sharing`). So are the times that `clock` finds
//! unreliable.

mod sharing;

use std::collections::VecDeque;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::clock::{ClockHistory, periods};
use crate::revisions::Revisions;

/// The state of a cluster at a second.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Moment {
    /// Seconds since 1970.
    #[prost(int64, tag = "1")]
    pub time: i64,
    /// The last entry that was applied.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// The revision after it.
    #[prost(int64, tag = "3")]
    pub revision: i64,
}

/// The seconds in which a state was current.
#[derive(Clone, Copy, PartialEq, Eq, Message, Serialize, Deserialize)]
pub(crate) struct Span {
    /// The first second.
    #[prost(int64, tag = "1")]
    pub from: i64,
    /// The last second.
    #[prost(int64, tag = "2")]
    pub until: i64,
    /// The last entry that was applied.
    #[prost(uint64, tag = "3")]
    pub index: u64,
    /// The revision after it.
    #[prost(int64, tag = "4")]
    pub revision: i64,
    /// True if the member did not observe these seconds, but had the same revision before and after them.
    #[prost(bool, tag = "5")]
    pub is_inferred: bool,
}

impl Span {
    /// The span in which a member has observed the state of `moment`.
    pub(crate) fn observed(moment: Moment, until: i64) -> Span {
        Span { from: moment.time, until, index: moment.index, revision: moment.revision, is_inferred: false }
    }

    pub(crate) fn contains(&self, time: i64) -> bool {
        (self.from..=self.until).contains(&time)
    }

    pub(crate) fn moment(&self) -> Moment {
        Moment { time: self.from, index: self.index, revision: self.revision }
    }
}

/// Seconds since 1970.
pub fn unix_time() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64)
}

/// Formats a time as in RFC 3339, in UTC.
pub fn time_text(time: i64) -> String {
    let time = chrono::DateTime::from_timestamp(time, 0).unwrap_or_default();
    time.to_rfc3339_opts(chrono::SecondsFormat::Secs, true)
}

/// A moment as one member has noted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Note {
    /// What was current when.
    pub moment: Moment,
    /// The earliest time at which the entries since the previous note can have been written. It is after the note's own time
    /// if the clock went back.
    pub since: i64,
}

impl Note {
    /// The length of the period in which its entries were written.
    fn uncertainty(&self) -> i64 {
        if self.since > self.moment.time { i64::MAX } else { self.moment.time - self.since }
    }

    /// Whether the member has no data for the time before it.
    fn ends_gap(&self) -> bool {
        self.uncertainty() > RESOLUTION && self.since < self.moment.time
    }

    /// The span of its state from the next second on.
    fn span(&self, until: i64) -> Span {
        let time = self.moment.time + 1;
        Span::observed(Moment { time, ..self.moment }, until.max(time))
    }

    /// The spans in which the state of this note was current, given the next note.
    fn spans(&self, next: &Note) -> impl Iterator<Item = Span> + use<> {
        let end = next.moment.time;
        let observed = self.span(if next.uncertainty() <= RESOLUTION { end } else { next.since });
        let inferred = Span { from: observed.until + 1, until: end, is_inferred: true, ..observed };
        let is_unchanged = next.moment.revision == self.moment.revision;
        let observed = (observed.from <= end.max(next.since)).then_some(observed);
        observed.into_iter().chain((is_unchanged && inferred.from <= end).then_some(inferred))
    }
}

/// The most notes that are kept. With a write in each second, the last ten hours are known to the second, and the month before
/// them to the minute.
pub const KEPT: usize = 100_000;

/// Notes are made about once a second, so times are uncertain by up to so many seconds.
pub(crate) const RESOLUTION: i64 = 3;

/// A larger step between two readings of the clock means that the process was paused or the clock was set.
const JUMP: i64 = 5;

/// For how many seconds after a [`Moments::confirm`] a member counts as up to date.
const CONFIRMED_FOR: i64 = 2;

const MINUTE: i64 = 60;

/// The moments that one member knows.
#[derive(Debug, Default)]
pub struct Moments(Mutex<Noted>);

#[derive(Debug, Default)]
struct Noted {
    /// The last applied entry and the revision after it.
    newest: (u64, i64),
    revisions: Revisions,
    /// Indexes do not decrease.
    kept: VecDeque<Note>,
    /// How many notes this process has made.
    made: u64,
    /// How many of them follow a time without data.
    gaps: u64,
    /// The last time at which the last note was known to be current.
    current_at: i64,
    /// Whether the cluster may have entries that this member has not applied.
    is_behind: bool,
    /// The last reading of the clock.
    clock: Option<i64>,
    /// The last time at which the member was known to be up to date; none if it cannot lag.
    confirmed_at: Option<i64>,
    /// Derived from the notes, as of this `current_at`.
    history: Option<(i64, ClockHistory)>,
}

impl Moments {
    /// Sets the notes from before a restart.
    pub fn restore(&self, notes: impl IntoIterator<Item = Note>) {
        let mut noted = self.0.lock();
        noted.kept = notes.into_iter().collect();
        noted.current_at = noted.kept.back().map_or(0, |last| last.moment.time);
    }

    /// Records the state after an applied entry. Called for each, so it does as little as possible.
    pub fn applied(&self, index: u64, revision: i64) {
        let mut noted = self.0.lock();
        noted.newest = (index, revision);
        noted.revisions.record(index, revision);
    }

    /// From now on this member may apply entries that were written long before: it starts, or has no leader.
    pub fn fall_behind(&self) {
        self.0.lock().is_behind = true;
    }

    /// Records that this member has applied all that was committed before `time`. Notes stop unless that is repeated every
    /// second. `None` is for a member that is alone, and so cannot lag.
    pub fn confirm(&self, time: Option<i64>) {
        self.0.lock().confirmed_at = time;
    }

    /// Whether notes are suspended until [`Moments::catch_up`].
    pub fn is_behind(&self) -> bool {
        self.0.lock().is_behind
    }

    /// Resumes notes: at `time` this member has applied everything that was written before.
    pub fn catch_up(&self, time: i64) {
        let mut noted = self.0.lock();
        if noted.read_clock(time) {
            let was_behind = std::mem::take(&mut noted.is_behind);
            noted.record(time, was_behind);
        }
    }

    /// Notes what is current at `time`. Called at least once a second.
    pub fn note(&self, time: i64) {
        let mut noted = self.0.lock();
        if noted.read_clock(time) && !noted.is_behind {
            noted.record(time, false);
        }
    }

    /// Makes a last note even if nothing has changed, so that the next process knows how long the state was current.
    pub fn close(&self, time: i64) {
        let mut noted = self.0.lock();
        if noted.read_clock(time) && !noted.is_behind {
            noted.record(time, true);
        }
    }

    /// The last applied entry, at `time`.
    pub fn newest(&self, time: i64) -> Moment {
        let (index, revision) = self.0.lock().newest;
        Moment { time, index, revision }
    }

    /// The first state from entry `index` on whose revision is known, at the latest `upto`. It has the
    /// time of the first note that includes it.
    pub(crate) fn first_known(&self, index: u64, upto: Moment) -> Moment {
        let noted = self.0.lock();
        let next = noted.kept.get(noted.kept.partition_point(|note| note.moment.index < index));
        let next = next.map(|note| note.moment).filter(|next| next.index < upto.index).unwrap_or(upto);
        match noted.revisions.first_from(index) {
            Some((index, revision)) if index < next.index => Moment { index, revision, ..next },
            _ => next,
        }
    }

    /// The moments whose entries are after `after` and not after `upto`.
    pub(crate) fn between(&self, after: u64, upto: u64) -> Vec<Moment> {
        let noted = self.0.lock();
        let from = noted.kept.partition_point(|note| note.moment.index <= after);
        noted.kept.range(from..).map(|note| note.moment).take_while(|moment| moment.index <= upto).collect()
    }

    /// When the states from entry `first` to entry `last` were current.
    pub(crate) fn spans(&self, first: u64, last: u64) -> Vec<Span> {
        let noted = self.0.lock();
        let from = noted.kept.partition_point(|note| note.moment.index < first);
        let spans = noted.spans(from).take_while(|(note, _)| note.moment.index <= last);
        spans.map(|(_, span)| span).collect()
    }

    /// How many notes this process has made, and those after the first `known` of them; all notes if that is none. The note of
    /// the second `running` may still change, and is left out.
    pub fn complete(&self, known: Option<u64>, running: i64) -> (u64, Vec<Note>) {
        let noted = self.0.lock();
        let new = known.map_or(usize::MAX, |known| noted.made.saturating_sub(known) as usize);
        let mut notes: Vec<Note> =
            noted.kept.range(noted.kept.len().saturating_sub(new)..).copied().collect();
        let open = notes.pop_if(|last| noted.made > 0 && last.moment.time == running);
        (noted.made - u64::from(open.is_some()), notes)
    }

    /// How many notes this process has made.
    pub fn made(&self) -> u64 {
        self.0.lock().made
    }

    /// The first state that is noted.
    pub fn first(&self) -> Option<Moment> {
        self.0.lock().kept.front().map(|first| first.moment)
    }

    /// The state at the beginning of the second `time`, and when it was written.
    ///
    /// # Errors
    /// It is not known. The error has the nearest known times before and after it.
    pub fn at(&self, time: i64) -> Result<Moment, (Option<i64>, Option<i64>)> {
        let noted = self.0.lock();
        let history = noted.history();
        if let Some((from, until)) = history.unreliable(time) {
            return Err((
                noted.spans(0).any(|(_, span)| span.from < from).then_some(from - 1),
                Some(until + 1),
            ));
        }
        let matching = noted.spans(0).filter(|(_, span)| span.contains(time));
        let usable = matching.filter(|(_, span)| !span.is_inferred || history.admits(*span));
        if let Some((note, _)) = usable.min_by_key(|(_, span)| span.is_inferred) {
            return Ok(note.moment);
        }
        if time > noted.current_at && !noted.is_behind && !noted.kept.is_empty() {
            return Ok(Moment { time, index: noted.newest.0, revision: noted.newest.1 });
        }
        let before = noted.spans(0).map(|(_, span)| span.until).filter(|until| *until < time).max();
        let after = noted.kept.iter().map(|note| note.moment.time + 1).filter(|from| *from > time).min();
        Err((before, after))
    }

    /// When a revision was written; none if that is not known.
    pub fn written(&self, revision: i64) -> Option<i64> {
        let mut noted = self.0.lock();
        let at = noted.kept.partition_point(|note| note.moment.revision < revision);
        let Some(note) = noted.kept.get(at).copied() else {
            // In the running second.
            return (!noted.is_behind && noted.current_at > 0).then_some(noted.current_at);
        };
        // Only notes this old can have been merged to one per minute.
        let may_be_merged = noted.kept.len() - at > KEPT / 2;
        let limit = if may_be_merged { 2 * MINUTE } else { RESOLUTION };
        // A caller asks for many revisions at once.
        let (now, cached) = (noted.current_at, noted.history.take());
        let history = cached.filter(|(at, _)| *at == now).map_or_else(|| noted.history(), |(_, known)| known);
        let is_known = note.uncertainty() <= limit && history.unreliable(note.moment.time).is_none();
        noted.history = Some((now, history));
        is_known.then_some(note.moment.time)
    }
}

impl Noted {
    /// The spans of the notes from position `from` on.
    fn spans(&self, from: usize) -> impl Iterator<Item = (&Note, Span)> {
        (from..).zip(self.kept.range(from..)).flat_map(move |(at, note)| {
            let next = self.kept.get(at + 1);
            let open =
                (next.is_none() && self.current_at > note.moment.time).then(|| note.span(self.current_at));
            // A clock that returns from the past jumps over the times of earlier states, which a backup may no longer have.
            let is_possible = move |span: &Span| {
                !span.is_inferred || !self.kept.range(..at).any(|earlier| span.contains(earlier.moment.time))
            };
            let closed = next.map(|next| note.spans(next)).into_iter().flatten().filter(is_possible);
            closed.chain(open).map(move |span| (note, span))
        })
    }

    fn history(&self) -> ClockHistory {
        // A note of the running second has no span yet, but may show that the clock went back.
        let open = self.kept.back().filter(|last| last.moment.time >= self.current_at);
        let spans = self.spans(0).map(|(_, span)| span).chain(open.map(|last| last.span(self.current_at)));
        ClockHistory::new(periods(spans), self.clock.unwrap_or(self.current_at))
    }

    /// Checks a reading of the clock. Returns false if nothing may be noted with it.
    fn read_clock(&mut self, time: i64) -> bool {
        // Two threads read the clock, so readings may arrive out of order by a second.
        let step = self.clock.replace(time).map_or(0, |before| time - before);
        let (is_steady, went_back) = ((-1..=JUMP).contains(&step), time < self.current_at - 1);
        if let Some(confirmed) = self.confirmed_at.filter(|confirmed| time > confirmed + CONFIRMED_FOR) {
            // Entries may have been on their way since then.
            let noted = self.kept.back().map_or(0, |last| last.moment.time);
            self.current_at = self.current_at.min(confirmed.max(noted));
            self.is_behind = true;
            return false;
        }
        self.is_behind |= !is_steady || went_back;
        is_steady && (went_back || time >= self.current_at)
    }

    fn record(&mut self, time: i64, even_if_unchanged: bool) {
        let (index, revision) = self.newest;
        let moment = Moment { time, index, revision };
        match self.kept.back_mut() {
            // The entries of the last note are still being replayed.
            Some(last) if last.moment.index > index => return,
            // A note that ends a gap stays as it is, since later entries of its second have a known time.
            Some(last)
                if last.moment.time == time
                    && self.current_at == time
                    && (last.uncertainty() <= RESOLUTION || last.moment.index == index) =>
            {
                last.moment = moment;
            }
            Some(last) if last.moment.index == index && !even_if_unchanged => {}
            _ if index == 0 => {}
            _ => {
                let note = Note { moment, since: self.current_at };
                self.kept.push_back(note);
                self.gaps += u64::from(note.ends_gap());
                self.made += 1;
                if self.kept.len() > KEPT {
                    self.thin();
                }
            }
        }
        self.current_at = time;
    }

    /// Leaves one note for each minute of the older half, and drops the oldest if that is not enough.
    fn thin(&mut self) {
        let newer = self.kept.split_off(self.kept.len() / 2);
        for note in std::mem::take(&mut self.kept) {
            match self.kept.back_mut() {
                Some(last)
                    if last.moment.time / MINUTE == note.moment.time / MINUTE
                        && last.uncertainty().max(note.uncertainty()) <= MINUTE =>
                {
                    *last = Note { since: last.since, ..note };
                }
                _ => self.kept.push_back(note),
            }
        }
        self.kept.extend(newer);
        self.kept.drain(..self.kept.len().saturating_sub(KEPT / 4 * 3));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// A member that writes revision `time / 10` every ten seconds, with a clock that is wrong by `offset`.
    fn run_with(moments: &Moments, seconds: std::ops::Range<i64>, offset: i64) {
        for time in seconds {
            moments.applied(time as u64 / 10, time / 10);
            moments.note(time + offset);
            moments.catch_up(time + offset);
        }
    }

    fn run(moments: &Moments, seconds: std::ops::Range<i64>) {
        run_with(moments, seconds, 0);
    }

    fn revision_at(moments: &Moments, time: i64) -> Option<i64> {
        moments.at(time).ok().map(|moment| moment.revision)
    }

    #[test]
    fn a_revision_is_found_by_its_time_and_its_time_by_it() {
        let moments = Moments::default();
        run(&moments, 1_000..2_000);
        assert_eq!(moments.at(1_000), Err((None, Some(1_001))));
        for (time, revision) in [(1_001, 100), (1_010, 100), (1_011, 101), (1_999, 199), (9_999, 199)] {
            assert_eq!(revision_at(&moments, time), Some(revision), "at {time}");
        }
        assert_eq!(moments.written(99), None, "it was there before the first note");
        assert_eq!((moments.written(101), moments.written(199)), (Some(1_010), Some(1_990)));
        let spans: Vec<_> = moments.spans(198, 199).iter().map(|span| (span.from, span.until)).collect();
        assert_eq!(spans, [(1_981, 1_990), (1_991, 1_999)]);
    }

    #[test]
    fn what_a_member_has_missed_has_no_time() {
        let moments = Moments::default();
        run(&moments, 1_000..2_000);
        moments.close(1_999);
        // It is down for twenty seconds, in which the others write.
        let again = Moments::default();
        again.restore(moments.complete(None, 0).1);
        again.fall_behind();
        run(&again, 2_020..2_100);
        assert_eq!([199, 200, 202, 203].map(|at| again.written(at)), [Some(1_990), None, None, Some(2_030)]);
        assert_eq!(revision_at(&again, 1_999), Some(199));
        assert_eq!(again.at(2_010), Err((Some(2_000), Some(2_021))));
        assert_eq!(revision_at(&again, 2_025), Some(202));
    }

    #[test]
    fn a_write_in_the_second_of_the_start_has_a_time() {
        let moments = Moments::default();
        for revision in [1, 2, 3] {
            moments.applied(revision as u64, revision);
            moments.catch_up(1_000);
        }
        moments.note(1_001);
        assert_eq!([1, 2, 3].map(|revision| moments.written(revision)), [None, Some(1_000), Some(1_000)]);
        assert_eq!((revision_at(&moments, 1_001), moments.spans(0, 3).len()), (Some(3), 1));
    }

    #[test]
    fn a_pause_is_unknown_unless_the_revision_is_the_same_after_it() {
        let moments = Moments::default();
        run(&moments, 1_000..1_001);
        run(&moments, 1_008..1_100);
        assert_eq!(revision_at(&moments, 1_005), Some(100));
        // The clock thread wakes up before the missed entries arrive.
        moments.note(1_150);
        assert_eq!(revision_at(&moments, 1_140), None);
        run(&moments, 1_150..1_200);
        assert_eq!((revision_at(&moments, 1_140), revision_at(&moments, 1_155)), (None, Some(115)));
    }

    #[test]
    fn a_clock_that_is_behind_for_a_while_drops_no_note() {
        let moments = Moments::default();
        run(&moments, 100_000..101_000);
        run_with(&moments, 101_000..101_300, -100_900);
        run(&moments, 101_300..101_400);
        for (time, revision) in
            [(150, None), (100_505, Some(10_050)), (101_100, None), (101_355, Some(10_135))]
        {
            assert_eq!(revision_at(&moments, time), revision, "at {time}");
        }
    }

    #[test]
    fn a_clock_that_was_far_ahead_for_a_while_leaves_nothing() {
        let moments = Moments::default();
        run(&moments, 1_000..1_100);
        run_with(&moments, 1_100..1_130, 900_000);
        run(&moments, 1_130..1_300);
        for (time, revision) in [(1_055, Some(105)), (1_120, None), (1_135, Some(113)), (901_115, None)] {
            assert_eq!(revision_at(&moments, time), revision, "at {time}");
        }
    }

    /// One start with a wrong clock between two with a right one, for all combinations of error, length and downtime.
    #[test]
    fn a_start_with_a_wrong_clock_gives_no_wrong_revision() {
        const BEGIN: i64 = 100_000_000;
        for offset in [10, 15, 100, 5_000, 31_000_000].into_iter().flat_map(|offset| [offset, -offset]) {
            for (first, length, down) in [0, 20].into_iter().flat_map(|first| {
                [4, 40].into_iter().flat_map(move |length| [0, 3].map(|down| (first, length, down)))
            }) {
                // Nothing contradicts a first start that is behind.
                if first == 0 && offset < 0 {
                    continue;
                }
                let (mut notes, mut truth, mut time) = (Vec::new(), Vec::new(), BEGIN);
                let mut moments = Moments::default();
                for (seconds, offset) in [(first, 0), (length, offset), (150, 0)] {
                    moments = Moments::default();
                    moments.restore(notes);
                    moments.fall_behind();
                    for _ in 0..seconds {
                        time += 1;
                        truth.push(time);
                        moments.applied(truth.len() as u64, truth.len() as i64);
                        moments.catch_up(time + offset);
                    }
                    notes = moments.complete(None, 0).1;
                    time += down;
                }
                let case = format!("{first} s right, {length} s wrong by {offset}, down for {down}");
                let end = time - down;
                for time in (BEGIN - 20..=end).step_by(3) {
                    let expected = truth.partition_point(|written| *written < time) as i64;
                    let found = revision_at(&moments, time);
                    assert!(found.is_none_or(|found| found == expected), "{case}: {found:?} at {time}");
                }
                for (revision, time) in (1..).zip(&truth) {
                    let found = moments.written(revision);
                    assert!(found.is_none_or(|found| found == *time), "{case}: {revision} at {found:?}");
                }
                assert!(offset == 5_000 || revision_at(&moments, end).is_some(), "{case}: it never recovers");
            }
        }
    }

    #[test]
    fn a_member_that_lags_dates_nothing() {
        let moments = Moments::default();
        run(&moments, 1_000..1_010);
        moments.confirm(Some(1_009));
        // Its clock runs, but revision 101 of second 1,010 arrives four seconds late.
        (1_010..=1_014).for_each(|time| moments.note(time));
        assert_eq!(revision_at(&moments, 1_011), None);
        moments.confirm(Some(1_014));
        run(&moments, 1_014..1_016);
        assert_eq!((revision_at(&moments, 1_012), moments.written(101)), (None, None));
        assert_eq!((revision_at(&moments, 1_009), revision_at(&moments, 1_015)), (Some(100), Some(101)));
    }

    /// A member that runs in these periods.
    fn present_in(periods: &[(i64, i64)]) -> Moments {
        let moments = Moments::default();
        for &(from, until) in periods {
            moments.fall_behind();
            run(&moments, from..until);
        }
        moments
    }

    #[test]
    fn a_member_inherits_the_times_that_any_other_has_observed_and_invents_none() {
        let others =
            [present_in(&[(1_000, 1_205), (1_400, 1_705)]), present_in(&[(1_103, 1_305), (1_600, 2_000)])];
        for order in [[0, 1], [1, 0]] {
            let new = present_in(&[(1_655, 1_755), (1_855, 2_000)]);
            for other in order {
                assert!(new.inherit(others[other].share(0)));
                assert!(!new.inherit(others[other].share(0)), "nothing is new the second time");
            }
            for time in 990..2_000 {
                // The first one takes any time after its last for the present.
                let known = others.iter().rev().find_map(|other| revision_at(other, time));
                assert_eq!(revision_at(&new, time), known, "at {time} after {order:?}");
            }
            for revision in 90..200 {
                let known = others.iter().rev().find_map(|other| other.written(revision));
                assert_eq!(new.written(revision), known, "revision {revision} after {order:?}");
            }
        }
    }

    #[test]
    fn times_that_contradict_a_members_own_are_not_inherited() {
        for offset in [-500, 500] {
            let other = Moments::default();
            run_with(&other, 1_000..1_300, offset);
            let own = present_in(&[(1_000, 1_100), (1_200, 1_300)]);
            own.inherit(other.share(100));
            assert_eq!([1_055, 1_155].map(|time| revision_at(&own, time)), [Some(105), None]);
            assert_eq!(own.written(115), None);
        }
    }

    #[test]
    fn old_moments_are_known_to_the_minute() {
        let moments = Moments::default();
        let end = 3 * KEPT as i64;
        for time in 1..=end {
            moments.applied(time as u64, time);
            moments.note(time);
        }
        let kept = moments.complete(None, 0).1;
        assert!(kept.len() <= KEPT && kept[0].moment.time <= MINUTE, "{}", kept.len());
        for revision in (2..end).step_by(997) {
            let after = moments.written(revision).unwrap() - revision;
            assert!((0..MINUTE).contains(&after), "{revision} is {after} s late");
        }
        assert_eq!(moments.written(end - 10_000), Some(end - 10_000));
        assert_eq!((revision_at(&moments, 6_000), revision_at(&moments, 6_030)), (Some(5_999), None));
    }
}
