//! The basic values of the time index: a state with its time, the span in which a state was current, and a
//! sample.

use prost::Message;
use serde::{Deserialize, Serialize};

/// The most seconds by which a time is uncertain. Samples are recorded about once a second, and a pause of up
/// to this length does not count as a gap.
pub const RESOLUTION: i64 = 3;

/// A point in time: the state of a cluster at one second.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Moment {
    /// Seconds since 1970.
    #[prost(int64, tag = "1")]
    pub time: i64,
    /// The last entry that was applied.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// The revision after that entry.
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
    /// The revision after that entry.
    #[prost(int64, tag = "4")]
    pub revision: i64,
    /// True if the member did not observe these seconds, but had the same revision before and after them.
    #[prost(bool, tag = "5")]
    pub is_inferred: bool,
}

impl Span {
    /// The observed span of the state of `moment`, from that moment's time to the second `until`.
    pub fn observed(moment: Moment, until: i64) -> Span {
        Span { from: moment.time, until, index: moment.index, revision: moment.revision, is_inferred: false }
    }

    /// Whether `time` lies within the span.
    pub fn contains(&self, time: i64) -> bool {
        (self.from..=self.until).contains(&time)
    }

    /// The span's state, with the time of its first second.
    pub fn moment(&self) -> Moment {
        Moment { time: self.from, index: self.index, revision: self.revision }
    }
}

/// A state as one member has recorded it, with what that member knows about the time since its previous
/// sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sample {
    /// The state, and the second in which it was current.
    pub moment: Moment,
    /// The earliest time at which the entries since the previous sample can have been written. It is later
    /// than the sample's own time if the clock went back.
    pub since: i64,
    /// Whether this sample replaces several thinned ones. The time from `since` on was then observed, however
    /// long it is.
    pub is_merged: bool,
}

impl Sample {
    pub(crate) fn new(moment: Moment, since: i64) -> Sample {
        Sample { moment, since, is_merged: false }
    }

    /// The seconds from `since` to the sample's time, within which the sample's entries were written;
    /// `i64::MAX` if the clock went back.
    pub(crate) fn uncertainty(&self) -> i64 {
        if self.since > self.moment.time { i64::MAX } else { self.moment.time - self.since }
    }

    /// Whether a member has observed all the time since the previous sample, without a jump of its clock.
    pub(crate) fn is_continuous(&self) -> bool {
        self.is_merged || self.uncertainty() <= RESOLUTION
    }

    /// The second until which a member has observed the time after the previous sample.
    pub(crate) fn observed_until(&self) -> i64 {
        if self.is_continuous() { self.moment.time } else { self.since }
    }

    /// Whether a gap precedes this sample.
    pub(crate) fn ends_gap(&self) -> bool {
        !self.is_continuous() && self.since < self.moment.time
    }

    /// The span in which the sample's state was current, from the second after the sample until `until`.
    pub(crate) fn span(&self, until: i64) -> Span {
        let time = self.moment.time + 1;
        Span::observed(Moment { time, ..self.moment }, until.max(time))
    }

    /// The spans in which this sample's state was current, given the next sample: the observed span, and an
    /// inferred span across a gap if the revision is the same after it.
    pub(crate) fn spans(&self, next: &Sample) -> impl Iterator<Item = Span> + use<> {
        let end = next.moment.time;
        let observed = self.span(if next.is_merged { next.since } else { next.observed_until() });
        let inferred = Span { from: observed.until + 1, until: end, is_inferred: true, ..observed };
        let is_unchanged = next.moment.revision == self.moment.revision;
        // There is no observed span if the next sample lies in the same second.
        let observed = (observed.from <= end.max(next.since)).then_some(observed);
        observed.into_iter().chain((is_unchanged && inferred.from <= end).then_some(inferred))
    }
}
