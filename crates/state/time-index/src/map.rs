//! The samples in memory, their thinning, and the searches in them.

use crate::clock::{ClockHistory, Period, add_span};
use crate::recorder::Present;
use crate::sample::{Moment, Sample, Span};

/// The number of samples above which the map is thinned.
pub const KEPT: usize = 100_000;

/// The tiers of thinning, as `(count, seconds)`: samples that are older than the newest `count` are merged
/// into one per `seconds`. With a write in each second, 13 hours are known to the second, 20 days to the
/// minute, a year to the hour, and ten years to the day.
const TIERS: [(usize, i64); 3] = [(UNMERGED_SAMPLES, 60), (80_000, 3_600), (90_000, 86_400)];
/// The number of newest samples that are never merged.
pub(crate) const UNMERGED_SAMPLES: usize = KEPT / 2;

/// The most samples that are left after thinning.
const THINNED: usize = 95_000;

/// The largest uncertainty, in seconds, with which a time still counts as known to about a minute. It is an
/// upper bound of [`Sample::uncertainty`] for a merged sample of the first tier.
pub(crate) const ABOUT_A_MINUTE: i64 = 120;

/// The state that was current at a queried time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    /// The state, and when it was written.
    pub moment: Moment,
    /// The earlier time that was used instead, if the samples of the queried time were thinned.
    pub rounded_to: Option<i64>,
}

#[derive(Debug, Default)]
pub(crate) struct Map {
    /// The member's newest state, and until when it is known to be current.
    pub present: Present,
    /// The samples, in log order. Their indexes never decrease, but their times can.
    samples: Vec<Sample>,
    /// For each sample, the seconds that were observed between the first sample and it.
    uptimes: Vec<i64>,
    /// The observed periods up to the last sample.
    periods: Vec<Period>,
    /// The cached result of `clock_history`, which shows when the clock was unreliable, with the
    /// [`Present::current_at`] at which it was computed.
    history: Option<(i64, ClockHistory)>,
}

impl Map {
    pub(crate) fn samples(&self) -> &[Sample] {
        &self.samples
    }

    /// Adds the recorder's recent samples. The first of them is the map's own last sample, possibly updated.
    pub(crate) fn update(&mut self, (recent, present): (Vec<Sample>, Present)) {
        self.present = present;
        let mut recent = recent.into_iter();
        if let Some(last) = self.samples.last_mut() {
            // The "last note" in the panic message is that first sample, which the recorder has kept.
            last.moment = recent.next().expect("the recorder keeps the last note").moment;
        }
        for sample in recent {
            self.samples.push(sample);
            self.summarize(self.samples.len() - 1);
        }
        if self.samples.len() > KEPT {
            let samples = std::mem::take(&mut self.samples);
            self.replace(samples);
        }
    }

    /// Replaces all samples.
    pub(crate) fn replace(&mut self, mut samples: Vec<Sample>) {
        if samples.len() > KEPT {
            thin(&mut samples);
        }
        *self = Map { samples, present: self.present, ..Map::default() };
        (0..self.samples.len()).for_each(|at| self.summarize(at));
    }

    /// Extends `uptimes` and `periods` to include the sample at position `at`.
    fn summarize(&mut self, at: usize) {
        self.history = None;
        let Some(before) = at.checked_sub(1) else { return self.uptimes.push(0) };
        let last = self.samples[before];
        let next = self.samples[at];
        let until = next.observed_until();
        let counted = if planted::is("wall-clock-ages-history") { next.moment.time } else { until };
        self.uptimes.push(self.uptimes[before].saturating_add((counted - last.moment.time).max(0)));
        if last.moment.time < until.max(next.moment.time) {
            add_span(&mut self.periods, last.span(until));
        }
    }

    /// The newest sampled revision since which at least `seconds` of uptime have passed.
    pub(crate) fn revision_ago(&self, seconds: i64) -> Option<i64> {
        let idle = self.present.current_at - self.samples.last()?.moment.time;
        let then = self.uptimes.last()?.saturating_add(idle).saturating_sub(seconds);
        let at = self.uptimes.partition_point(|uptime| *uptime <= then).checked_sub(1)?;
        if planted::is("thinned-history-never-expires") && self.samples[at].is_merged {
            return None;
        }
        Some(self.samples[at].moment.revision)
    }

    /// The state at the beginning of the second `time`. The error has the nearest known times before and
    /// after it.
    pub(crate) fn at(&self, time: i64) -> Result<Found, (Option<i64>, Option<i64>)> {
        let history = self.clock_history();
        // A sample's state is current from the second after its timestamp.
        let starts = || self.samples.iter().map(|sample| sample.moment.time + 1);
        if let Some((from, until)) = history.unreliable(time) {
            return Err((starts().any(|start| start < from).then_some(from - 1), Some(until + 1)));
        }
        // Find the samples that precede `time` and whose next sample does not. A wrong clock leaves the times
        // unsorted, so a binary search is not possible.
        let around = (0..self.samples.len()).filter(|at| {
            self.samples[*at].moment.time < time
                && self.samples.get(at + 1).is_none_or(|next| time <= next.moment.time.max(next.since))
        });
        // If an observed span contains `time`, its state is returned at once. Otherwise the result is
        // `inferred`: the state during a gap without writes that contains `time`. `known_until` is the last
        // observed second before `time`, which the error reports.
        let mut inferred = None;
        let mut known_until = None;
        for at in around {
            let found = Found { moment: self.samples[at].moment, rounded_to: None };
            let is_thinned = self.samples.get(at + 1).is_some_and(|next| next.is_merged);
            for span in self.spans_of(at) {
                if span.is_inferred {
                    // `admits` checks that the span is in the past, and fits between the observed states
                    // before and after it. A span that only results from a jump of the clock does not fit.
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
        let is_present = time > current_at && !is_behind && !self.samples.is_empty();
        let present =
            is_present.then_some(Found { moment: Moment { time, index, revision }, rounded_to: None });
        inferred.or(present).ok_or_else(|| {
            let earlier = || starts().filter(|start| *start < time).max();
            (known_until.or_else(earlier), starts().filter(|start| *start > time).min())
        })
    }

    /// When a revision was written; none if that is not known to about a minute.
    pub(crate) fn written(&mut self, revision: i64) -> Option<i64> {
        let Present { current_at: now, is_behind, .. } = self.present;
        let at = self.samples.partition_point(|sample| sample.moment.revision < revision);
        let Some(sample) = self.samples.get(at).copied() else {
            // The revision is newer than all samples, so it was written in the current second, unless this
            // member lags.
            return (!is_behind && now > 0).then_some(now);
        };
        // The analysis of the clock is cached, because a caller queries many revisions in a row.
        let cached = self.history.take().filter(|(at, _)| *at == now);
        let history = cached.map_or_else(|| self.clock_history(), |(_, known)| known);
        // The sample's entries were written between its `since` and its timestamp. The timestamp is accurate
        // enough if that interval is short, or if `revision` is the sample's own, the last one written in it.
        let is_near = sample.uncertainty() <= ABOUT_A_MINUTE || sample.moment.revision == revision;
        let is_known = sample.is_continuous() && is_near && history.unreliable(sample.moment.time).is_none();
        self.history = Some((now, history));
        is_known.then_some(sample.moment.time)
    }

    /// The spans in which the state of the sample at a position was current.
    pub(crate) fn spans_of(&self, at: usize) -> impl Iterator<Item = Span> {
        let sample = self.samples[at];
        let next = self.samples.get(at + 1);
        let now = self.present.current_at;
        let open = (next.is_none() && now > sample.moment.time).then(|| sample.span(now));
        let closed = next.map(|next| sample.spans(next)).into_iter().flatten();
        closed.filter(|span| !span.is_inferred || !self.has_observed(span.from, span.until)).chain(open)
    }

    /// Whether any second from `from` to `until` was observed. A gap that contains an observed second is not
    /// a real outage, but results from a jump of the clock.
    pub(crate) fn has_observed(&self, from: i64, until: i64) -> bool {
        let open = self.samples.last().map(|last| last.span(self.present.current_at).into());
        let mut observed = self.periods.iter().copied().chain(open).filter_map(Period::observed);
        observed.any(|(_, begin, end)| begin <= until && from < end)
    }

    fn clock_history(&self) -> ClockHistory {
        // `clock` is the last reading of the wall clock, if there has been one.
        let Present { current_at, clock, .. } = self.present;
        let mut periods = self.periods.clone();
        // The last sample is included even if it is of the current second, since it may show that the clock
        // went back.
        if let Some(last) = self.samples.last() {
            add_span(&mut periods, last.span(current_at));
        }
        ClockHistory::new(periods, clock.unwrap_or(current_at))
    }
}

/// Merges old samples by [`TIERS`], which changes no gap and no uptime. Then drops the oldest samples, if
/// more than [`THINNED`] are left.
fn thin(samples: &mut Vec<Sample>) {
    let tiers = if planted::is("old-times-are-dropped") { &TIERS[..1] } else { &TIERS };
    for &(newest, seconds) in tiers {
        // Counts down the samples that are old enough for this tier.
        let mut older = samples.len().saturating_sub(newest);
        samples.dedup_by(|sample, last| {
            older = older.saturating_sub(1);
            if older == 0 || !sample.is_continuous() || sample.moment.time < last.moment.time {
                return false;
            }
            // The entries of this sample have changed no key, so dropping it loses no revision.
            if sample.moment.revision == last.moment.revision {
                return true;
            }
            let merges = last.is_continuous() && last.moment.time / seconds == sample.moment.time / seconds;
            if merges {
                *last = Sample { moment: sample.moment, since: last.since, is_merged: true };
            }
            merges
        });
    }
    samples.drain(..samples.len().saturating_sub(THINNED));
    // The oldest remaining sample follows a gap, since the times of all earlier entries are now unknown.
    samples[0] = Sample::new(samples[0].moment, 0);
}
