//! Spreads the deadlines of leases over time. A new primary restarts all leases at once, so those with the
//! same time to live would otherwise expire in the same second.

use std::collections::BTreeMap;
use std::time::Duration;

/// Assigns each lease the second in which it expires, with at most `max_per_second` leases per second. Leases
/// with less time to live get the earlier seconds.
pub(crate) struct DeadlineSpread {
    max_per_second: usize,
    /// For each time to live, the second in which the next lease with that time to live will expire.
    places: BTreeMap<Duration, Place>,
}

/// A second, counted from now, and the number of leases that already expire in it.
#[derive(Clone, Copy, Default)]
struct Place {
    second: Duration,
    taken: usize,
}

impl Place {
    /// Advances past `count` leases, into later seconds as these fill up.
    fn skip(&mut self, count: usize, max_per_second: usize) {
        let taken = self.taken.saturating_add(count);
        let seconds = u64::try_from(taken / max_per_second).unwrap_or(u64::MAX);
        self.second = self.second.saturating_add(Duration::from_secs(seconds));
        self.taken = taken % max_per_second;
    }
}

impl DeadlineSpread {
    /// Plans the seconds. `times` must have the time to live of every lease that will be passed to
    /// [`DeadlineSpread::place`].
    pub(crate) fn new(times: impl Iterator<Item = Duration>, max_per_second: usize) -> Self {
        let mut counts = BTreeMap::<Duration, usize>::new();
        times.for_each(|time| *counts.entry(time).or_default() += 1);
        let mut next = Place::default();
        let places = counts.into_iter().map(|(time, count)| {
            if time > next.second {
                next = Place { second: time, taken: 0 };
            }
            let first = next;
            next.skip(count, max_per_second);
            (time, first)
        });
        let places = places.collect();
        Self { max_per_second, places }
    }

    /// Assigns a second to one lease whose time to live is `time`, and returns the delay from now until the
    /// lease expires. The delay is `time`, or longer if `max_per_second` leases already take that second.
    pub(crate) fn place(&mut self, time: Duration) -> Duration {
        let Some(place) = self.places.get_mut(&time) else { return time };
        let second = place.second;
        place.skip(1, self.max_per_second);
        second
    }
}
