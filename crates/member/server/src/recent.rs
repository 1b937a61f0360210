//! Detects a slow disk and repeated elections from recent events. Statistics over the whole uptime would let
//! a good month hide a bad hour.

use std::collections::VecDeque;
use std::time::Duration;

use api::cairnpb::Problem;
use api::problems::Kind;
use parking_lot::Mutex;

/// Only this many of the newest events of each kind are kept. Otherwise, a long series of fast syncs would
/// outweigh the slow ones that follow.
const MAX_EVENTS: usize = 500;
const SYNC_WINDOW: Duration = Duration::from_secs(300);
const ELECTION_WINDOW: Duration = Duration::from_secs(3_600);

/// The last events of a kind, with their times on the member's clock.
#[derive(Default)]
pub(crate) struct Events<T>(Mutex<VecDeque<(Duration, T)>>);

impl<T: Copy> Events<T> {
    pub(crate) fn record(&self, now: Duration, event: T) {
        let mut events = self.0.lock();
        if events.len() == MAX_EVENTS {
            events.pop_front();
        }
        events.push_back((now, event));
    }

    fn within(&self, window: Duration, now: Duration) -> Vec<T> {
        self.0.lock().iter().filter(|(at, _)| *at + window > now).map(|(_, event)| *event).collect()
    }
}

/// A member's last WAL syncs and leader changes.
#[derive(Default)]
pub struct Recent {
    pub(crate) syncs: Events<Duration>,
    pub(crate) elections: Events<()>,
}

impl Recent {
    /// The 99th percentile of the recent sync durations, or zero if there was no sync.
    pub fn sync_p99(&self, now: Duration) -> Duration {
        let mut syncs = self.syncs.within(SYNC_WINDOW, now);
        syncs.sort_unstable();
        // Skips the slowest hundredth.
        syncs.iter().rev().nth(syncs.len() / 100).copied().unwrap_or_default()
    }

    /// Estimates how long a write that lasted from `began` to `ended` has waited for this member's WAL. A
    /// write waits for at most two syncs: the one that was running, and its own. So the estimate is the sum
    /// of the two longest syncs that ended during the write.
    pub fn wal_wait(&self, began: Duration, ended: Duration) -> Duration {
        let syncs = self.syncs.0.lock();
        let since = syncs.iter().rev().take_while(|(at, _)| *at > began);
        let mut longest = [Duration::ZERO; 2];
        for &(at, took) in since.filter(|(at, _)| *at <= ended) {
            // `at` is the end of a sync. Only the part of the sync after `began` counts. `longest` is sorted,
            // so that part replaces its shorter entry if it is longer.
            longest[0] = longest[0].max(took.min(at - began));
            longest.sort_unstable();
        }
        longest.into_iter().sum()
    }

    /// Reports a slow disk if too many recent syncs were slow. A few slow syncs are tolerated, even if an
    /// idle member has made no others.
    pub fn slow_disk(&self, now: Duration) -> Option<Problem> {
        let syncs = self.syncs.within(SYNC_WINDOW, now);
        let all = syncs.len();
        // Each limit is a duration in milliseconds, and the number of syncs that may exceed it.
        let limits = [(100, 5), (16, 10.max(all / 10))];
        limits.into_iter().find_map(|(millis, tolerated)| {
            let slow = syncs.iter().filter(|took| **took > Duration::from_millis(millis)).count();
            let fact = format!(
                "The disk delays writes: {slow} of the last {all} WAL syncs lasted over {millis} ms."
            );
            (slow > tolerated).then(|| Kind::DiskSlow.advise(fact))
        })
    }

    /// Reports a problem if the leader has changed too often within an hour. Two changes per member are
    /// tolerated, because in a rolling restart the leadership can leave each member and return to it.
    pub fn repeated_elections(&self, members: usize, now: Duration) -> Option<Problem> {
        let changes = self.elections.within(ELECTION_WINDOW, now).len();
        (changes > 2 * members.max(1)).then(|| {
            Kind::ElectionsRepeat.advise(format!("The leader has changed {changes} times within an hour."))
        })
    }

    /// The time since the last leader change.
    pub(crate) fn tenure(&self, now: Duration) -> Duration {
        now.saturating_sub(self.elections.0.lock().back().map_or(Duration::ZERO, |(at, ())| *at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_syncs_make_a_disk_slow() {
        // Each pair is a number of consecutive syncs, and their duration in milliseconds.
        for (runs, is_slow, p99) in [
            ([(6_000, 1), (6, 300)], true, 300),
            ([(6_000, 1), (5, 300)], false, 1),
            ([(0, 0), (5, 2_000)], false, 2_000),
            ([(0, 0), (11, 30)], true, 30),
            ([(450, 10), (50, 30)], false, 30),
            ([(100, 300), (500, 1)], false, 1),
        ] {
            let recent = Recent::default();
            let now = Duration::ZERO;
            for (count, millis) in runs {
                (0..count).for_each(|_| recent.syncs.record(now, Duration::from_millis(millis)));
            }
            assert_eq!(
                (
                    recent.slow_disk(now).is_some_and(|one| one.is(Kind::DiskSlow)),
                    recent.sync_p99(now).as_millis()
                ),
                (is_slow, p99),
                "{runs:?}"
            );
            assert_eq!(recent.slow_disk(SYNC_WINDOW), None);
        }
    }

    #[test]
    fn more_elections_than_in_a_rolling_restart_are_a_problem_for_an_hour() {
        let recent = Recent::default();
        let now = Duration::ZERO;
        for changes in 1..=7 {
            recent.elections.record(now, ());
            let found = recent.repeated_elections(3, now);
            assert_eq!(found.is_some_and(|one| one.is(Kind::ElectionsRepeat)), changes == 7);
        }
        assert_eq!(recent.repeated_elections(3, ELECTION_WINDOW), None);
    }
}
