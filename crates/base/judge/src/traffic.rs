//! Latency, throughput and availability over time.

use std::collections::{BTreeMap, BTreeSet};

use crate::SECOND;
use crate::history::Operation;

/// The precision of the times of writes.
const TICK: u64 = SECOND / 100;

/// The operations of a run, by the time of their completion.
#[derive(Debug, Default)]
pub struct Traffic {
    /// By their number. Those without operations are left out.
    pub intervals: BTreeMap<u64, Interval>,
    /// The ticks in which a write was acknowledged.
    writes: BTreeSet<u64>,
}

/// The operations that completed within [`Interval::LENGTH`], except those that wait for other clients.
#[derive(Debug, Default)]
pub struct Interval {
    /// The latency of each operation that got a response, in seconds.
    pub latencies: Vec<f32>,
    /// The number of errors and timeouts.
    pub errors: u64,
}

impl Interval {
    /// The length of each.
    pub const LENGTH: u64 = SECOND / 2;
}

impl Traffic {
    pub(crate) fn add(&mut self, operation: &Operation<'_>) {
        if operation.is_ok() && operation.is_write() {
            self.writes.insert(operation.ended / TICK);
        }
        if operation.waits() || operation.ended == operation.begun {
            return;
        }
        let interval = self.intervals.entry(operation.ended / Interval::LENGTH).or_default();
        match operation.error {
            Some(_) => interval.errors += 1,
            None => interval.latencies.push(crate::seconds(operation.ended - operation.begun) as f32),
        }
    }

    /// The longest time without an acknowledged write that begins between `from` and `to`. It ends by `stopped`.
    pub fn longest_outage(&self, from: u64, to: u64, stopped: u64) -> u64 {
        let mut longest = 0;
        let mut last = from;
        for next in self.writes.range(from / TICK + 1..).map(|tick| tick * TICK).chain([stopped]) {
            longest = longest.max(next.min(stopped).saturating_sub(last));
            if next > to {
                break;
            }
            last = next;
        }
        longest
    }

    pub(crate) fn last_write(&self) -> u64 {
        self.writes.last().map_or(0, |tick| tick * TICK)
    }

    /// The number of seconds in which a write was acknowledged.
    pub(crate) fn available_seconds(&self) -> u64 {
        self.writes.iter().map(|tick| tick * TICK / SECOND).collect::<BTreeSet<_>>().len() as u64
    }
}
