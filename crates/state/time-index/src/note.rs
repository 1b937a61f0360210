//! States with their times.

use prost::Message;
use serde::{Deserialize, Serialize};

/// Notes are made about once a second, so times are uncertain by up to so many seconds.
pub const RESOLUTION: i64 = 3;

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
pub struct Span {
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
    pub fn observed(moment: Moment, until: i64) -> Span {
        Span { from: moment.time, until, index: moment.index, revision: moment.revision, is_inferred: false }
    }

    /// Whether `time` is one of its seconds.
    pub fn contains(&self, time: i64) -> bool {
        (self.from..=self.until).contains(&time)
    }

    /// Its state in its first second.
    pub fn moment(&self) -> Moment {
        Moment { time: self.from, index: self.index, revision: self.revision }
    }
}

/// A moment as one member has noted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Note {
    /// What was current when.
    pub moment: Moment,
    /// The earliest time at which the entries since the previous note can have been written. It is after the note's own time
    /// if the clock went back.
    pub since: i64,
    /// Whether it replaces several notes, so that the time from `since` on was observed.
    pub is_merged: bool,
}

impl Note {
    pub(crate) fn new(moment: Moment, since: i64) -> Note {
        Note { moment, since, is_merged: false }
    }

    /// The length of the period in which its entries were written.
    pub(crate) fn uncertainty(&self) -> i64 {
        if self.since > self.moment.time { i64::MAX } else { self.moment.time - self.since }
    }

    /// Whether a member has observed all the time since the previous note, without a jump of its clock.
    pub(crate) fn is_continuous(&self) -> bool {
        self.is_merged || self.uncertainty() <= RESOLUTION
    }

    /// The second until which a member has observed the time after the previous note.
    pub(crate) fn observed_until(&self) -> i64 {
        if self.is_continuous() { self.moment.time } else { self.since }
    }

    /// Whether the member has no data for the time before it.
    pub(crate) fn ends_gap(&self) -> bool {
        !self.is_continuous() && self.since < self.moment.time
    }

    /// The span of its state from the next second on.
    pub(crate) fn span(&self, until: i64) -> Span {
        let time = self.moment.time + 1;
        Span::observed(Moment { time, ..self.moment }, until.max(time))
    }

    /// The spans in which the state of this note was current, given the next note.
    pub(crate) fn spans(&self, next: &Note) -> impl Iterator<Item = Span> + use<> {
        let end = next.moment.time;
        let observed = self.span(if next.is_merged { next.since } else { next.observed_until() });
        let inferred = Span { from: observed.until + 1, until: end, is_inferred: true, ..observed };
        let is_unchanged = next.moment.revision == self.moment.revision;
        let observed = (observed.from <= end.max(next.since)).then_some(observed);
        observed.into_iter().chain((is_unchanged && inferred.from <= end).then_some(inferred))
    }
}
