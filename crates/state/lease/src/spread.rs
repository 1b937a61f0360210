//! Spreads the ends of leases over time: a new primary gives many of them the same time.

use std::collections::BTreeMap;
use std::time::Duration;

/// The seconds in which leases end, of which each takes a limited number. Leases with less time come first.
pub(crate) struct Spread {
    each_second: usize,
    /// The next free place for leases with so much time.
    places: BTreeMap<Duration, Place>,
}

/// A second, and the number of leases that end in it already.
#[derive(Clone, Copy, Default)]
struct Place {
    second: Duration,
    taken: usize,
}

impl Place {
    fn skip(&mut self, count: usize, each_second: usize) {
        let taken = self.taken.saturating_add(count);
        let seconds = u64::try_from(taken / each_second).unwrap_or(u64::MAX);
        self.second = self.second.saturating_add(Duration::from_secs(seconds));
        self.taken = taken % each_second;
    }
}

impl Spread {
    /// `times` are those of all leases that will get a place.
    pub(crate) fn new(times: impl Iterator<Item = Duration>, each_second: usize) -> Self {
        let mut counts = BTreeMap::<Duration, usize>::new();
        times.for_each(|time| *counts.entry(time).or_default() += 1);
        let mut next = Place::default();
        let places = counts.into_iter().map(|(time, count)| {
            if time > next.second {
                next = Place { second: time, taken: 0 };
            }
            let first = next;
            next.skip(count, each_second);
            (time, first)
        });
        let places = places.collect();
        Self { each_second, places }
    }

    /// When a lease with so much time ends: then, or later.
    pub(crate) fn place(&mut self, time: Duration) -> Duration {
        let Some(place) = self.places.get_mut(&time) else { return time };
        let second = place.second;
        place.skip(1, self.each_second);
        second
    }
}
