//! The clock of a primary, which counts only the time in which its process runs.

use std::time::Duration;

/// A clock that stops while the process is paused.
///
/// A process can be stopped, its machine can be suspended or migrated, and the system's clock can jump. No
/// client can renew a lease meanwhile, so that time must not expire a lease. The process proves that it runs
/// by regular ticks: of the time between two ticks, at most `longest_gap` counts. [`Clock::read`] applies the
/// same limit, so a read after a pause leaves out the excess even before the next tick.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    longest_gap: Duration,
    /// The time of the last tick, by the caller's clock.
    ticked: Duration,
    /// The total time that did not count.
    missed: Duration,
    /// The total time that was added by [`Clock::advance`].
    added: Duration,
}

impl Clock {
    pub(crate) fn new(longest_gap: Duration, now: Duration) -> Self {
        Clock { longest_gap, ticked: now, missed: Duration::ZERO, added: Duration::ZERO }
    }

    /// Converts the caller's time `now` to this clock. If `now` was read before the last tick, as by a thread
    /// that was delayed in between, the result is the time of that tick.
    pub(crate) fn read(&self, now: Duration) -> Duration {
        now.clamp(self.ticked, self.latest()).saturating_sub(self.missed).saturating_add(self.added)
    }

    /// Moves the clock forward without real time passing, for `cairn dev`.
    pub(crate) fn advance(&mut self, by: Duration) {
        self.added = self.added.saturating_add(by);
    }

    /// Records that the process runs, and returns this clock's time.
    pub(crate) fn tick(&mut self, now: Duration) -> Duration {
        let before = self.read(self.ticked);
        // Planted: the time for which the primary was paused counts against the leases.
        if !planted::is("sleep-counts") {
            self.missed += now.saturating_sub(self.latest());
        }
        self.ticked = self.ticked.max(now);
        let time = self.read(now);
        assert!(time >= before, "the lease clock went backwards from {before:?} to {time:?}");
        time
    }

    /// The latest time that counts before the next tick.
    fn latest(&self) -> Duration {
        self.ticked.saturating_add(self.longest_gap)
    }
}
