//! The map from time to revision. Log entries have no times, so every member notes them while it applies.
//!
//! A note has the last state that the member saw during one second. A time means the instant at which that second begins, so its
//! state never includes a later write.
//!
//! The map never goes backwards, and it records where it has no data: while the member was down, paused or without a leader, and
//! while its clock was behind an earlier note. Times in those periods are refused.

use std::collections::VecDeque;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use prost::Message;
use serde::{Deserialize, Serialize};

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
    /// The earliest time at which the entries since the previous note can have been written.
    pub since: i64,
}

impl Note {
    /// The length of the period in which its entries were written.
    fn uncertainty(&self) -> i64 {
        self.moment.time - self.since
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
        let spans = [observed].into_iter().chain(is_unchanged.then_some(inferred));
        spans.filter(move |span| span.from <= end)
    }
}

/// The most notes that are kept. With a write in each second, the last ten hours are known to the second, and the month before
/// them to the minute.
pub const KEPT: usize = 100_000;

/// Notes are made about once a second, so times are uncertain by up to so many seconds.
pub(crate) const RESOLUTION: i64 = 3;

/// A larger step between two readings of the clock means that the process was paused or the clock was set.
const JUMP: i64 = 5;

const MINUTE: i64 = 60;

/// The moments that one member knows.
#[derive(Debug, Default)]
pub struct Moments(Mutex<Noted>);

#[derive(Debug, Default)]
struct Noted {
    /// The last applied entry and the revision after it.
    newest: (u64, i64),
    /// Neither times nor indexes decrease.
    kept: VecDeque<Note>,
    /// The last time at which the last note was known to be current.
    current_at: i64,
    /// Whether the cluster may have entries that this member has not applied.
    is_behind: bool,
    /// The last reading of the clock.
    clock: Option<i64>,
    /// For how many seconds the clock has been running behind `current_at`.
    contradicted_for: i64,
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
        self.0.lock().newest = (index, revision);
    }

    /// From now on this member may apply entries that were written long before: it starts, or has no leader.
    pub fn fall_behind(&self) {
        self.0.lock().is_behind = true;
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
        let mut spans = Vec::new();
        for (at, note) in
            (from..).zip(noted.kept.range(from..)).take_while(|(_, note)| note.moment.index <= last)
        {
            match noted.kept.get(at + 1) {
                Some(next) => spans.extend(note.spans(next)),
                None if noted.current_at > note.moment.time => spans.push(note.span(noted.current_at)),
                None => {}
            }
        }
        spans
    }

    /// The notes that were made after `time`. That of the running second may still change.
    pub fn after(&self, time: i64) -> Vec<Note> {
        let noted = self.0.lock();
        let from = noted.kept.partition_point(|note| note.moment.time <= time);
        noted.kept.range(from..).copied().collect()
    }

    /// The time of the first note.
    pub fn first(&self) -> Option<i64> {
        self.0.lock().kept.front().map(|first| first.moment.time)
    }

    /// The time of the last note.
    pub fn last(&self) -> Option<i64> {
        self.0.lock().kept.back().map(|last| last.moment.time)
    }

    /// The state at the beginning of the second `time`, and when it was written.
    ///
    /// # Errors
    /// It is not known. The error has the nearest known times before and after it.
    pub fn at(&self, time: i64) -> Result<Moment, (Option<i64>, Option<i64>)> {
        let noted = self.0.lock();
        let after = noted.kept.partition_point(|note| note.moment.time < time);
        let next = noted.kept.get(after);
        let Some(found) = after.checked_sub(1).map(|at| noted.kept[at]) else {
            return Err((None, next.map(|next| next.moment.time + 1)));
        };
        match next {
            Some(next) => {
                let known = found.spans(next).last().map_or(found.moment.time, |span| span.until);
                if time <= known { Ok(found.moment) } else { Err((Some(known), Some(next.moment.time + 1))) }
            }
            None if time <= noted.current_at => Ok(found.moment),
            None if noted.is_behind => Err((Some(noted.current_at), None)),
            None => Ok(Moment { time, index: noted.newest.0, revision: noted.newest.1 }),
        }
    }

    /// When a revision was written; none if that is not known.
    pub fn written(&self, revision: i64) -> Option<i64> {
        let noted = self.0.lock();
        let at = noted.kept.partition_point(|note| note.moment.revision < revision);
        let Some(note) = noted.kept.get(at) else {
            // In the running second.
            return (!noted.is_behind && noted.current_at > 0).then_some(noted.current_at);
        };
        // Only notes this old can have been merged to one per minute.
        let may_be_merged = noted.kept.len() - at > KEPT / 2;
        let limit = if may_be_merged { 2 * MINUTE } else { JUMP };
        (note.uncertainty() <= limit).then_some(note.moment.time)
    }
}

impl Noted {
    /// Checks a reading of the clock. Returns false if nothing may be noted with it.
    fn read_clock(&mut self, time: i64) -> bool {
        // Two threads read the clock, so readings may arrive out of order by a second.
        let step = self.clock.replace(time).map_or(0, |before| time - before);
        let is_steady = (-1..=JUMP).contains(&step);
        if time < self.current_at - 1 {
            self.contradicted_for = if is_steady { self.contradicted_for + step } else { 0 };
            self.is_behind = true;
            self.drop_future(time);
            return false;
        }
        self.contradicted_for = 0;
        self.is_behind |= !is_steady;
        is_steady && time >= self.current_at
    }

    /// The clock is behind the notes: either it is wrong now, or it was wrong when they were made. The clock that has run for
    /// longer counts, so a short start in 1970 drops nothing, and a short trip to the future does not block notes for years.
    fn drop_future(&mut self, time: i64) {
        let future = self.kept.partition_point(|note| note.moment.time < time);
        let began = self.kept.get(future).map_or(time, |first| first.moment.time);
        if self.contradicted_for >= MINUTE.max(self.current_at - began) {
            self.kept.truncate(future);
            self.current_at = self.kept.back().map_or(0, |last| last.moment.time);
        }
    }

    fn record(&mut self, time: i64, even_if_unchanged: bool) {
        let (index, revision) = self.newest;
        let moment = Moment { time, index, revision };
        match self.kept.back_mut() {
            // The entries of the last note are still being replayed.
            Some(last) if last.moment.index > index => return,
            // A note that ends a gap stays as it is, since later entries of its second have a known time.
            Some(last)
                if last.moment.time == time && (last.uncertainty() <= JUMP || last.moment.index == index) =>
            {
                last.moment = moment;
            }
            Some(last) if last.moment.index == index && !even_if_unchanged => {}
            _ if index == 0 => {}
            _ => {
                self.kept.push_back(Note { moment, since: self.current_at });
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
        again.restore(moments.after(0));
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
        assert_eq!(moments.last(), Some(1_290));
        for (time, revision) in [(1_055, Some(105)), (1_120, None), (1_255, Some(125))] {
            assert_eq!(revision_at(&moments, time), revision, "at {time}");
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
        let kept = moments.after(0);
        assert!(kept.len() <= KEPT && kept[0].moment.time <= MINUTE, "{}", kept.len());
        for revision in (2..end).step_by(997) {
            let after = moments.written(revision).unwrap() - revision;
            assert!((0..MINUTE).contains(&after), "{revision} is {after} s late");
        }
        assert_eq!(moments.written(end - 10_000), Some(end - 10_000));
        assert_eq!((revision_at(&moments, 6_000), revision_at(&moments, 6_030)), (Some(5_999), None));
    }
}
