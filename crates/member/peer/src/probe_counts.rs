//! Counts the results of a link's probes, which help to explain slow requests.

use std::time::Duration;

/// The round-trip time from which a probe counts as slow. Within a data center, a probe lasts about a
/// millisecond.
const SLOW: Duration = Duration::from_millis(20);

/// The results of one link's probes over some seconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProbeCounts {
    /// The probes with a response.
    pub answered: u32,
    /// The number of slow probes among those with a response.
    pub slow: u32,
    /// The sum of the slow probes' times.
    pub slow_time: Duration,
    /// The answered probes that were a [miss](crate::Health), that is, much slower than the probes before
    /// them.
    pub late: u32,
    /// The probes without a response.
    pub failed: u32,
}

impl ProbeCounts {
    /// Counts a probe. `round_trip` is None if it has failed.
    pub(crate) fn add(&mut self, round_trip: Option<Duration>, was_missed: bool) {
        let Some(round_trip) = round_trip else {
            self.failed += 1;
            return;
        };
        self.answered += 1;
        self.late += u32::from(was_missed);
        if round_trip >= SLOW {
            self.slow += 1;
            self.slow_time += round_trip;
        }
    }
}
