//! Measurements and backoffs that adapt the timers to slow disks. All times are in ticks.

use crate::types::{Index, NodeId, Term};
use std::collections::BTreeMap;

/// The upper limit, in election timeouts, of the delay that a timer allows for a slow disk.
pub(crate) const MAX_DISK_DELAY: u64 = 8;

/// The estimated time that a vote needs to become durable. It is zero while there is a leader.
#[derive(Debug, Default)]
pub(crate) struct VoteDelay {
    estimate: u64,
    /// The ticks for which this member's pending write of term and vote has lasted; 0 without such a write.
    writing: u64,
    /// The last term for which a vote arrived too late.
    late_in: Term,
}

impl VoteDelay {
    /// Counts a tick. The disks of the other voters are assumed to be as slow as this member's.
    pub(crate) fn tick(&mut self, is_writing: bool) {
        self.writing = if is_writing { self.writing + 1 } else { 0 };
        self.estimate = self.estimate.max(self.writing);
    }

    /// Doubles the estimate, once per term, because a vote arrived after its election was abandoned. An
    /// election that gets no response at all causes no backoff, so a cluster recovers quickly from a long
    /// partition.
    pub(crate) fn back_off(&mut self, term: Term, election_ticks: u64) {
        if term > self.late_in {
            self.late_in = term;
            self.estimate = self.estimate.saturating_mul(2).max(election_ticks);
        }
    }

    /// Extends a randomized election timeout by one to three times the estimate. The random range grows too:
    /// two candidates split the vote if one starts while the other is still writing.
    pub(crate) fn extend(&self, timeout: u64, election_ticks: u64) -> u64 {
        let estimate = self.estimate.min(MAX_DISK_DELAY.saturating_mul(election_ticks));
        // The random part of `timeout`, from 0 to `election_ticks`.
        let random = timeout.saturating_sub(election_ticks).min(election_ticks);
        timeout + estimate + 2 * estimate * random / election_ticks
    }
}

/// The time that the leader's entries need to become durable on one member. One entry is timed at a time.
#[derive(Debug, Default)]
pub(crate) struct Latency {
    /// The entry that is being timed, and its age.
    timed: Option<(Index, u64)>,
    measured: u64,
}

impl Latency {
    /// Counts a tick at which the member has the log up to `durable`, and the leader's log ends at `last`.
    /// `is_idle`: the leader's whole log is committed and on its own disk.
    ///
    /// The estimate (`measured`) rises to a higher sample at once, but falls by at most one for each tick
    /// that has passed. It falls slowly since a single sample may be far too low, because timing can begin
    /// when the entry is almost durable.
    pub(crate) fn tick(&mut self, durable: Index, last: Index, is_idle: bool, election_ticks: u64) {
        match self.timed.take() {
            Some((index, age)) if durable < index => self.timed = Some((index, age + 1)),
            Some((_, age)) => {
                let sample = age + 1;
                self.measured =
                    sample.max(self.measured.saturating_sub(sample)).min(MAX_DISK_DELAY * election_ticks);
            }
            None => self.measured = self.measured.saturating_sub(u64::from(is_idle)),
        }
        if self.timed.is_none() && durable < last {
            self.timed = Some((last, 0));
        }
    }

    /// The estimate, or the age of the timed entry if that is greater.
    pub(crate) fn ticks(&self) -> u64 {
        self.measured.max(self.timed.map_or(0, |(_, age)| age))
    }
}

/// The first and the longest pause between two offers of the leadership to one member, in election timeouts.
const OFFER_PAUSES: (u64, u64) = (4, 64);

/// The last offer to each member. An *offer* is a transfer of leadership that this member has started on its
/// own initiative. Repeated offers to one member back off, also across terms, so that a member that declines
/// or returns the leadership rarely interrupts writes.
#[derive(Debug, Default)]
pub(crate) struct Offers(BTreeMap<NodeId, Offer>);

#[derive(Debug)]
struct Offer {
    age: u64,
    pause: u64,
}

impl Offers {
    /// Ages the offers, and forgets those that are twice as old as the longest pause.
    pub(crate) fn tick(&mut self, election_ticks: u64) {
        self.0.retain(|_, offer| {
            offer.age += 1;
            offer.age / election_ticks < 2 * OFFER_PAUSES.1
        });
    }

    /// True if the pause after the last offer to this member is over.
    pub(crate) fn allows(&self, to: NodeId) -> bool {
        self.0.get(&to).is_none_or(|offer| offer.age >= offer.pause)
    }

    pub(crate) fn record(&mut self, to: NodeId, election_ticks: u64) {
        let (first, longest) = OFFER_PAUSES;
        let pause = self.0.get(&to).map_or(first * election_ticks, |offer| 2 * offer.pause);
        self.0.insert(to, Offer { age: 0, pause: pause.min(longest * election_ticks) });
    }
}
