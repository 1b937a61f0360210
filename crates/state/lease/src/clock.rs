//! The clock of a primary, which counts only the time in which its process runs.

use std::time::Duration;

/// A clock that stands still while the process does.
///
/// A process can be stopped, its machine suspended or moved, and a clock can jump. No client can renew a lease
/// meanwhile, so that time must not end one. The process proves that it runs by regular ticks: of the time between
/// two ticks, at most `longest_gap` counts. Nobody sees the rest, not even before the tick that follows it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    longest_gap: Duration,
    /// The time of the last tick, by the caller's clock.
    ticked: Duration,
    /// All time that was left out.
    missed: Duration,
    /// All time that was added by [`Clock::advance`].
    added: Duration,
}

impl Clock {
    pub(crate) fn new(longest_gap: Duration, now: Duration) -> Self {
        Clock { longest_gap, ticked: now, missed: Duration::ZERO, added: Duration::ZERO }
    }

    /// The time by this clock when the caller's says `now`. A caller may have read its own before it slept, and ask
    /// after the tick that follows: then it is the time of that tick.
    pub(crate) fn read(&self, now: Duration) -> Duration {
        now.clamp(self.ticked, self.latest()).saturating_sub(self.missed).saturating_add(self.added)
    }

    /// Adds time that has not passed.
    pub(crate) fn advance(&mut self, by: Duration) {
        self.added = self.added.saturating_add(by);
    }

    /// Notes that the process runs, and returns the time.
    pub(crate) fn tick(&mut self, now: Duration) -> Duration {
        let before = self.read(self.ticked);
        // Planted: leases lose the time in which their leader slept.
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
