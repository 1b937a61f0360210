//! Finds the times that a wrong clock has made unreliable.
//!
//! The log gives the true order of states. If a later state has an earlier time, the clock went back, which
//! this module calls a *step*. The clock was then wrong either before or after the step. The times on both
//! sides are refused, unless one side is the only possible explanation. A wrong clock that never goes back
//! cannot be detected.

use serde::{Deserialize, Serialize};

use crate::sample::{RESOLUTION, Span};

/// A step of the clock makes times unreliable up to this many seconds away from it.
const MAX_UNRELIABLE_SECONDS: i64 = 3_600;

/// Consecutive seconds whose states are known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "Encoded", into = "Encoded")]
pub struct Period {
    /// The Raft index of the last applied entry in the period's first second.
    first: u64,
    /// The Raft index of the last applied entry in the period's last second.
    last: u64,
    /// The first second. `until` is the last one.
    from: i64,
    until: i64,
    /// Whether the period was inferred and not observed: see [`Span::is_inferred`].
    is_inferred: bool,
}

/// The serialized form of a [`Period`]. A backup's manifest has hundreds of them, so they are stored without
/// field names.
type Encoded = (u64, u64, i64, i64, bool);

impl From<Encoded> for Period {
    fn from((first, last, from, until, is_inferred): Encoded) -> Period {
        Period { first, last, from, until, is_inferred }
    }
}

impl From<Period> for Encoded {
    fn from(period: Period) -> Encoded {
        (period.first, period.last, period.from, period.until, period.is_inferred)
    }
}

impl From<Span> for Period {
    fn from(Span { from, until, index, is_inferred, .. }: Span) -> Period {
        Period { first: index, last: index, from, until, is_inferred }
    }
}

impl Period {
    /// If the period was observed, returns its first Raft index, its first second, and the second after its
    /// end.
    pub fn observed(self) -> Option<(u64, i64, i64)> {
        (!self.is_inferred).then_some((self.first, self.from, self.until + 1))
    }
}

/// Joins consecutive spans into periods. A *break* is a place where an observed span does not directly
/// continue the previous one. The first span after a break stays a period of its own, since its state may be
/// much older than the break.
pub fn periods(spans: impl IntoIterator<Item = Span>) -> Vec<Period> {
    let mut periods = Vec::new();
    spans.into_iter().for_each(|span| add_span(&mut periods, span));
    periods
}

/// Appends a span to `periods`, joining it with the last period where [`periods`] would.
pub(crate) fn add_span(periods: &mut Vec<Period>, span: Span) {
    let next = Period::from(span);
    let continues = |last: &Period, next: &Period| {
        !last.is_inferred && !next.is_inferred && next.from == last.until + 1 && next.first >= last.last
    };
    match &mut periods[..] {
        [.., before, last] if continues(before, last) && continues(last, &next) => {
            (last.last, last.until) = (next.last, next.until);
        }
        _ => periods.push(next),
    }
}

/// A sequence of periods, in log order, during which the clock neither went back nor jumped far ahead. `from`
/// and `until` are its first and last second, and `last` is its last Raft index.
#[derive(Debug)]
struct Run {
    periods: Vec<Period>,
    from: i64,
    until: i64,
    last: u64,
    /// For each break between the periods, the last second before it and the first second after it.
    breaks: Vec<(i64, i64)>,
}

impl Run {
    /// Divides periods, which are in log order, into runs.
    fn split(observed: &[Period]) -> Vec<Run> {
        let mut runs: Vec<Run> = Vec::new();
        for &period in observed {
            let Period { first, last, from, until, .. } = period;
            let is_continued = |run: &&mut Run| {
                let goes_back = first > run.last && from < run.until - RESOLUTION || until < run.from;
                !goes_back && from <= run.until + MAX_UNRELIABLE_SECONDS
            };
            match runs.last_mut().filter(is_continued) {
                Some(run) => {
                    if from > run.until + 1 {
                        run.breaks.push((run.until, from));
                    }
                    run.periods.push(period);
                    (run.until, run.last) = (until.max(run.until), last.max(run.last));
                }
                None => runs.push(Run { periods: vec![period], from, until, last, breaks: Vec::new() }),
            }
        }
        runs
    }
}

/// The run at position `later` begins at a time before the end of the run at `earlier`, so the clock went
/// back between them. Returns the range of times that this makes unreliable, if the step is larger than
/// [`RESOLUTION`].
fn contradiction(runs: &[Run], earlier: usize, later: usize, now: i64) -> Option<(i64, i64)> {
    let before = &runs[earlier];
    let after = &runs[later];
    if before.from - after.until > MAX_UNRELIABLE_SECONDS {
        // The runs are far apart, so one of them is wrong as a whole. That is the earlier run if its times
        // are still in the future, and otherwise the later run.
        return Some(if before.until > now {
            (before.from, before.until)
        } else {
            (after.from, after.until)
        });
    }
    // The time that the clock showed for the first new state after the step.
    let back_to = after.periods.iter().find(|period| period.first > before.last)?.from;
    let step = before.until - back_to;
    if step <= RESOLUTION {
        return None;
    }
    // A clock that was ahead has jumped forward before the step back, and a clock that was behind jumps
    // forward after it. If there is such a jump, the unreliable range extends to it, since the seconds that
    // it skipped did have writes.
    let is_jump = |(from, to): &(i64, i64)| to - from >= step - RESOLUTION;
    // The break that precedes the earlier run, and the break that follows the later run.
    let into_before = earlier.checked_sub(1).map(|at| (runs[at].until, before.from));
    let out_of_after = runs.get(later + 1).map(|next| (after.until, next.from));
    let ahead_since = into_before.into_iter().chain(before.breaks.iter().copied()).rfind(is_jump);
    let behind_until = after.breaks.iter().copied().chain(out_of_after).find(is_jump);
    // The second just before a forward jump of a clock that was ahead, and the second just after the jump of
    // a clock that was behind, are reliable. The range stays two seconds away from them here, since the
    // return value widens it by one second on each side.
    let from = match (ahead_since, behind_until) {
        (Some((since, _)), _) => since + 2,
        (None, Some(_)) => back_to,
        (None, None) => before.from,
    };
    let until = behind_until.map_or(before.until, |(_, until)| until - 2);
    // The range covers at least the seconds that the clock has repeated, and reaches only a limited time
    // beyond them.
    let earliest = back_to.max(before.from) - MAX_UNRELIABLE_SECONDS;
    let latest = before.until.min(after.until) + MAX_UNRELIABLE_SECONDS;
    let first = from.min(back_to).max(earliest);
    let last = until.max(before.until).min(latest);
    Some((first - 1, last + 1))
}

/// The periods that the members' clocks have recorded for one log, and the times that are unreliable because
/// these periods contradict each other.
#[derive(Debug)]
pub struct ClockHistory {
    observed: Vec<Period>,
    inferred: Vec<Period>,
    /// The first and the last second of each unreliable range.
    unreliable: Vec<(i64, i64)>,
    now: i64,
}

impl ClockHistory {
    /// Analyzes the periods, which may be in any order. `now` is the time by the caller's clock.
    pub fn new(mut periods: Vec<Period>, now: i64) -> ClockHistory {
        periods.sort_unstable();
        periods.dedup();
        let (inferred, observed): (Vec<_>, Vec<_>) = periods.into_iter().partition(|one| one.is_inferred);
        let runs = Run::split(&observed);
        let pairs = (0..runs.len()).flat_map(|later| (0..later).map(move |earlier| (earlier, later)));
        let unreliable = pairs
            .filter(|(earlier, later)| runs[*later].from < runs[*earlier].until)
            .filter_map(|(earlier, later)| contradiction(&runs, earlier, later, now))
            .collect();
        ClockHistory { observed, inferred, unreliable, now }
    }

    /// The unreliable range that contains `time`.
    pub fn unreliable(&self, time: i64) -> Option<(i64, i64)> {
        self.unreliable.iter().copied().find(|(from, until)| (*from..=*until).contains(&time))
    }

    /// Whether an inferred span is in the past, and fits between the states before and after it. A span that
    /// only results from a jump of the clock does not fit.
    pub fn admits(&self, span: impl Into<Period>) -> bool {
        let span: Period = span.into();
        let contradicts = |other: &Period| {
            other.last < span.first && other.until > span.from + RESOLUTION
                || other.first > span.last && other.from < span.until - RESOLUTION
        };
        span.until <= self.now + RESOLUTION && !self.observed.iter().any(contradicts)
    }

    /// The ranges of times between `from` and `until` whose states are unknown or unreliable, in order.
    pub fn unknown(&self, from: i64, until: i64) -> Vec<(i64, i64)> {
        let inferred = self.inferred.iter().filter(|period| self.admits(**period));
        let mut known: Vec<(i64, i64)> =
            self.observed.iter().chain(inferred).map(|period| (period.from, period.until)).collect();
        known.sort_unstable();
        let mut ranges = self.unreliable.clone();
        let mut reached = from;
        for (begin, end) in known.into_iter().chain([(until, until)]) {
            if begin - reached > RESOLUTION {
                ranges.push((reached + 1, begin - 1));
            }
            reached = reached.max(end);
        }
        ranges.sort_unstable();
        let mut joined: Vec<(i64, i64)> = Vec::new();
        let within = ranges.into_iter().map(|(begin, end)| (begin.max(from), end.min(until)));
        for (begin, end) in within.filter(|(begin, end)| begin <= end) {
            match joined.last_mut() {
                Some((_, last)) if begin <= *last + 1 => *last = end.max(*last),
                _ => joined.push((begin, end)),
            }
        }
        joined
    }
}
