//! Rates the quality of a link by its probes. Time is passed as an argument, and all limits scale with the
//! election timeout.
//!
//! TCP turns a lost packet into a delay. So a probe is a *miss* if it is much slower than those before it,
//! and further misses are recorded for as long as it stays without a response. A *sample* is one recorded
//! outcome: a miss, or a response in time. Distance and a lasting queue delay all probes alike, and cause no
//! miss. A link that carries much data counts as working, whatever happens to its probes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A link is bad with this many misses among its last 16 samples. A packet loss of 20% gives about six
/// misses, and a loss of 1% hardly ever two.
const MISSES: u32 = 5;

/// The number of election timeouts after a miss during which a link is not rated `Good`. Peers notice at
/// different times that a member has failed or returned. This period is much longer than a working link stays
/// `Bad`, so one peer never rates that member `Good` while another rates it `Bad`.
const MEMORY: u32 = 5;

/// The bytes per second from which a link counts as busy.
const BUSY_RATE: f64 = 100e3;

/// How well a link works, worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Quality {
    /// The link is down, or loses many packets.
    Bad,
    /// The link was bad some seconds ago.
    Unsteady,
    /// The link is new, or has had a recent miss.
    #[serde(rename = "Doubtful")]
    Uncertain,
    /// The link has had no recent miss.
    Good,
}

/// The recent probes of one link.
#[derive(Debug)]
pub struct Health {
    /// The election timeout.
    timeout: Duration,
    /// A bit for each sample, newest last, which is set for a miss.
    samples: u16,
    uncertain_until: Duration,
    unsteady_until: Duration,
    /// True until the first response, and after a failure to connect.
    is_down: bool,
    /// The last two round-trip times, newest first.
    round_trips: [Duration; 2],
    /// The start of the period over which the traffic is measured, and the total bytes that the link had
    /// carried by then. The bytes are `u64::MAX` before the first measurement.
    traffic: (Duration, u64),
}

impl Health {
    /// A new link.
    pub fn new(election_timeout: Duration, now: Duration) -> Health {
        Health {
            timeout: election_timeout,
            samples: 0,
            uncertain_until: now + MEMORY * election_timeout,
            unsteady_until: now,
            is_down: true,
            round_trips: [Duration::ZERO; 2],
            traffic: (now, u64::MAX),
        }
    }

    /// The present quality of the link.
    pub fn quality(&self, now: Duration) -> Quality {
        if self.samples.count_ones() >= MISSES {
            Quality::Bad
        } else if now < self.unsteady_until {
            Quality::Unsteady
        } else if now < self.uncertain_until {
            Quality::Uncertain
        } else {
            Quality::Good
        }
    }

    /// Whether one of the last samples is a miss.
    pub(crate) fn is_suspect(&self) -> bool {
        self.samples != 0
    }

    /// The time between two probes. It is shorter after a miss, so that a bad link is recognized soon.
    pub fn interval(&self) -> Duration {
        self.timeout / if self.is_suspect() && !self.is_down { 10 } else { 3 }
    }

    /// The time after which a probe is a miss. With the default election timeout, this time is shorter than
    /// TCP's retransmission timeout, so a lost packet causes a miss.
    pub(crate) fn limit(&self) -> Duration {
        2 * self.round_trips[0].min(self.round_trips[1]) + self.timeout * 3 / 20
    }

    /// Records a miss.
    pub fn missed(&mut self, now: Duration) {
        self.samples = self.samples << 1 | 1;
        self.uncertain_until = now + MEMORY * self.timeout;
        if self.quality(now) == Quality::Bad {
            self.unsteady_until = self.uncertain_until;
        }
    }

    /// Records that no connection can be made.
    pub fn failed(&mut self, now: Duration) {
        self.missed(now);
        self.is_down = true;
    }

    /// Records a response. If the peer was down, its earlier samples are forgotten.
    pub fn responded(&mut self, now: Duration, round_trip: Duration, was_missed: bool) {
        if self.is_down {
            *self = Health { is_down: false, round_trips: [round_trip; 2], ..Health::new(self.timeout, now) };
        }
        // A probe that was late has already added its sample, as a miss.
        self.samples <<= u8::from(!was_missed);
        self.round_trips = [round_trip, self.round_trips[0]];
    }

    /// Records the link's traffic, after a response to a probe. `bytes` is the total that the link has
    /// delivered in both directions, and `has_snapshot` is true while a snapshot is being sent or received. A
    /// busy link's misses are forgotten.
    pub(crate) fn carried(&mut self, now: Duration, bytes: u64, has_snapshot: bool) {
        let seconds = now.saturating_sub(self.traffic.0).as_secs_f64();
        let is_busy =
            has_snapshot || bytes.saturating_sub(self.traffic.1) as f64 >= BUSY_RATE * seconds.max(1.0);
        if seconds >= 1.0 || bytes < self.traffic.1 {
            self.traffic = (now, bytes);
        }
        if is_busy {
            // A link that was bad stays unsteady, because a flapping link is busy whenever it returns.
            (self.samples, self.uncertain_until) = (0, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use testkit::Random;

    use super::*;

    /// The second at which a link is first bad, within ten minutes. `probe` returns the milliseconds of each
    /// round trip.
    fn bad_after(bytes_per_second: f64, mut probe: impl FnMut(Duration) -> u64) -> Option<u64> {
        let mut health = Health::new(Duration::from_secs(1), Duration::ZERO);
        let mut now = Duration::ZERO;
        while health.quality(now) != Quality::Bad && now.as_secs() < 600 {
            let took = Duration::from_millis(probe(now));
            let is_missed = took > health.limit();
            now += health.interval() + took;
            if is_missed {
                health.missed(now);
            }
            health.responded(now, took, is_missed);
            health.carried(now, (bytes_per_second * now.as_secs_f64()) as u64, false);
        }
        Some(now.as_secs()).filter(|second| *second < 600)
    }

    #[test]
    fn heavy_loss_makes_a_link_bad_but_distance_queues_and_load_do_not() {
        let lossy = |seed, percent| {
            let mut random = Random::new(seed);
            move |_| if random.percent(percent) || random.percent(percent) { 210 } else { 2 }
        };
        let early =
            (0..100).filter(|seed| bad_after(20e3, lossy(*seed, 20)).is_some_and(|second| second < 6));
        assert!(early.count() >= 85);
        assert!((0..100).filter_map(|seed| bad_after(0.0, lossy(seed, 1))).count() <= 3);
        assert_eq!(bad_after(150e3, lossy(1, 20)), None);
        assert_eq!(bad_after(0.0, |_| 400), None);
        assert_eq!(bad_after(0.0, |now| now.as_secs() / 5 % 2 * 350), None);
    }
}
