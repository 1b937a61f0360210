//! Delays the expiry of a lease by the longest wait of its primary since its last renewal.
//!
//! While a thread of the primary is blocked, its clients cannot renew. A lease gets that time back, so that its client can also repeat
//! a renewal that has timed out. Waits do not add up: those of several threads can overlap for ever, while each thread serves
//! renewals between two of its own.

use std::time::Duration;

use crate::lease::Lease;

/// The waits of a primary.
#[derive(Debug)]
pub(crate) struct Delays {
    /// The time of the last tick.
    ticked: Duration,
    /// The wait at that tick, in ticks and as a time.
    current: (u32, Duration),
    /// The end and the length of each wait that is longer than all later ones.
    longest: Vec<(Duration, Duration)>,
}

impl Delays {
    pub(crate) fn new(now: Duration) -> Delays {
        Delays { ticked: now, current: (0, Duration::ZERO), longest: Vec::new() }
    }

    /// Records that the oldest wait has lasted for `ticks`. Its length grows by the time since the last tick at most, so a lease
    /// that has expired at one tick stays expired.
    pub(crate) fn tick(&mut self, now: Duration, ticks: u64) {
        let most = self.current.0.saturating_add(1);
        let ticks = u32::try_from(ticks).map_or(most, |ticks| ticks.min(most));
        // Planted: waits-add-up.
        let ticks = if ticks > 0 && planted::is("waits-add-up") { most } else { ticks };
        let whole = self.current.1 + now.saturating_sub(self.ticked);
        let length = whole.saturating_mul(ticks) / most;
        (self.ticked, self.current) = (now, (ticks, length));
        self.longest.truncate(self.longest.partition_point(|&(_, earlier)| earlier > length));
        self.longest.push((now, length));
    }

    /// The time at which a lease expires, unless a longer wait follows.
    pub(crate) fn expiry(&self, lease: &Lease) -> Duration {
        let renewed = lease.deadline.saturating_sub(lease.full_span());
        let since = self.longest.iter().rev().take_while(|&&(end, _)| end > renewed);
        let delay = since.map(|&(end, length)| length.min(end - renewed)).max();
        lease.deadline.saturating_add(delay.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::{Config, Error, LeaseId, Lessor};

    const TICK: Duration = Duration::from_millis(100);

    /// The tick at which a lease of 50 ticks expires that is granted at tick 100.
    fn expiry(wait_at: impl Fn(u32) -> u32) -> Option<u32> {
        let (mut lessor, id, mut expired) = (Lessor::new(Config::default()), LeaseId(1), None);
        let term = lessor.promote(Duration::ZERO);
        for tick in 1..1000 {
            let now = TICK * tick;
            lessor.note_wait(now, wait_at(tick).into());
            expired = expired.or(lessor.expired(now, 1).first().map(|_| tick));
            if tick == 100 {
                lessor.grant(id, 5, now).unwrap();
            }
            for (_, seconds) in lessor.checkpoints_due(now, 1) {
                assert!(seconds >= lessor.time_to_live(id, now).unwrap().remaining, "tick {tick}");
            }
            if expired.is_some() {
                lessor.defer_expiry(id, now);
                assert_eq!(lessor.renew(term, id, now), Err(Error::Expired), "tick {tick}");
            }
        }
        expired
    }

    #[test]
    fn a_lease_is_late_by_the_longest_wait_since_its_renewal() {
        let wait = |from, to| move |tick| if (from..=to).contains(&tick) { tick - from } else { 0 };
        assert_eq!(expiry(wait(10, 100)), Some(150), "before the renewal");
        assert_eq!(expiry(wait(10, 110)), Some(160), "around it");
        assert_eq!(expiry(wait(110, 310)), Some(350), "longer than the lease");
        assert_eq!(expiry(wait(149, 1000)), None, "without an end");
        assert_eq!(expiry(wait(150, 1000)), Some(150), "after the expiry");
        assert_eq!(expiry(|tick| tick % 10), Some(159), "one after the other");
        assert_eq!(expiry(|tick| 6 + tick % 3), Some(158), "overlapping");
    }
}
