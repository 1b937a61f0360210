//! Delays expiry while renewals wait for entries to be applied.
//!
//! A renewal is executed once all entries that were committed at its arrival are applied. While a long entry
//! is applied, a lease whose deadline passes may have such a renewal waiting. So deadlines are compared with
//! the *horizon* and not with the current time. The horizon is the time at which the oldest unapplied entry
//! was committed. Expiry is thus late by at most the delay of applying, even if the backlog never clears.

use std::collections::VecDeque;
use std::time::Duration;

/// The most ticks (periodic calls of [`Backlog::tick`]) that are remembered. Further ticks are merged into
/// the last, which delays expiry more.
const MAX_TICKS: usize = 1_024;

/// The committed entries that are not applied yet.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// The time and the commit index of each tick whose entries are not all applied.
    ticks: VecDeque<(Duration, u64)>,
    /// Each tick looks up the time of the oldest earlier tick whose entries are still unapplied. This has the
    /// results of the last two lookups, the newer one first.
    oldest: [Option<Duration>; 2],
}

impl Backlog {
    /// Records the commit index and the applied index at a tick.
    pub(crate) fn tick(&mut self, now: Duration, committed: u64, applied: u64) {
        while self.ticks.front().is_some_and(|&(_, index)| index <= applied) {
            self.ticks.pop_front();
        }
        self.oldest = [self.ticks.front().map(|&(time, _)| time), self.oldest[0]];
        let is_full = self.ticks.len() >= MAX_TICKS;
        // A tick is recorded only if it has new unapplied entries. If the list is full, the tick is merged
        // into the last recorded one.
        match self.ticks.back_mut() {
            Some((_, index)) if is_full || *index == committed => *index = committed,
            _ if committed > applied => self.ticks.push_back((now, committed)),
            _ => {}
        }
    }

    /// The time up to which deadlines count as passed. After entries are applied, the horizon stays for one
    /// more tick before it advances, so that the renewals that waited for those entries are executed first.
    pub(crate) fn horizon(&self, now: Duration) -> Duration {
        self.oldest.into_iter().flatten().fold(now, Duration::min)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::{Config, Error, LeaseId, Lessor, Renewal};

    const TICK: Duration = Duration::from_millis(100);
    const IDS: [LeaseId; 2] = [LeaseId(1), LeaseId(2)];

    fn primary() -> Lessor {
        let mut lessor = Lessor::new(Config::default());
        lessor.promote(Duration::ZERO);
        IDS.into_iter().for_each(|id| _ = lessor.grant(id, 5, Duration::ZERO).unwrap());
        lessor
    }

    fn tick(lessor: &mut Lessor, number: u32, committed: u64, applied: u64) -> Vec<LeaseId> {
        lessor.record_backlog(TICK * number, committed, applied);
        lessor.expired(TICK * number, 9)
    }

    #[test]
    fn a_renewal_that_waits_for_a_long_entry_keeps_its_lease() {
        let mut lessor = primary();
        // Entry 8 is committed after 3 seconds, and applied after 9.
        for number in 1..=90 {
            let committed = 7 + u64::from(number >= 30);
            let applied = 7 + u64::from(number == 90);
            assert_eq!(tick(&mut lessor, number, committed, applied), [], "tick {number}");
        }
        let term = lessor.primary_term().unwrap();
        assert_eq!(lessor.renew(term, IDS[0], TICK * 90), Ok(Renewal::Renewed(5)));
        assert_eq!(tick(&mut lessor, 91, 8, 8), [IDS[1]], "the lease without a renewal");
        assert_eq!(lessor.renew(term, IDS[1], TICK * 91), Err(Error::Expired));
    }

    #[test]
    fn an_arriving_renewal_defers_expiry_unless_already_expired() {
        let mut lessor = primary();
        for number in 1..=90 {
            let expected: &[LeaseId] = match number {
                50 | 80 => &IDS[1..],
                90 => &IDS[..1],
                _ => &[],
            };
            assert_eq!(tick(&mut lessor, number, 7, 7), expected, "tick {number}");
            match number {
                40 => lessor.defer_expiry(IDS[0], TICK * number),
                51 => lessor.defer_expiry(IDS[1], TICK * number),
                _ => {}
            }
        }
    }

    #[test]
    fn a_constant_backlog_delays_expiry_by_its_length_and_no_expired_lease_is_renewed() {
        for (lag, expected) in [(0, 50), (1, 50), (2, 52), (20, 70)] {
            let mut lessor = primary();
            let index = |number: u32| 100 + u64::from(number);
            let first = (1..200).find(|&at| !tick(&mut lessor, at, index(at), index(at) - lag).is_empty());
            assert_eq!(first, Some(expected), "a lag of {lag} ticks");
            for at in expected + 1..expected + 20 {
                tick(&mut lessor, at, index(at), index(expected) - lag);
                let renewed = lessor.renew(lessor.primary_term().unwrap(), IDS[0], TICK * at);
                assert_eq!(renewed, Err(Error::Expired));
            }
        }
    }
}
