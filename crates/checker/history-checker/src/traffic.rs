//! Statistics for the report: latency, throughput and availability over time, and latency by member.

use std::collections::{BTreeMap, BTreeSet};

use crate::SECOND;
use crate::history::Operation;

/// The resolution, 10 ms, at which the completion times of writes are kept.
const TICK: u64 = SECOND / 100;

/// The operations of a run, by the time of their completion.
#[derive(Debug, Default)]
pub struct Traffic {
    /// The intervals that have operations, by their index since the start of the run.
    pub intervals: BTreeMap<u64, Interval>,
    /// The statistics of each server, by its name.
    pub nodes: BTreeMap<String, NodeTraffic>,
    /// The ticks in which a write was acknowledged.
    writes: BTreeSet<u64>,
}

/// The operations that completed during one interval of the run. Operations that wait for other clients, such
/// as watches and lock acquisitions, are left out.
#[derive(Debug, Default)]
pub struct Interval {
    /// The latency of each operation that got a response, in seconds.
    pub latencies: Vec<f32>,
    /// The number of errors and timeouts.
    pub errors: u64,
}

impl Interval {
    /// The length of an interval, in nanoseconds.
    pub const LENGTH: u64 = SECOND / 2;
}

/// The operations at one server, except those that wait for other clients.
#[derive(Debug, Default)]
pub struct NodeTraffic {
    /// The reads that got a response. Lease renewals are neither reads nor writes.
    pub reads: Latencies,
    /// The writes that got a response.
    pub writes: Latencies,
    /// The number of errors and timeouts.
    pub errors: u64,
    operations: u64,
}

impl NodeTraffic {
    /// The fraction of the operations that ended in an error or a timeout, or `None` if there were no
    /// operations.
    pub fn error_share(&self) -> Option<f64> {
        (self.operations > 0).then(|| self.errors as f64 / self.operations as f64)
    }
}

/// A histogram of latencies, which are rounded up to multiples of 0.1 ms.
#[derive(Debug, Default)]
pub struct Latencies(BTreeMap<u64, u64>);

impl Latencies {
    const STEP: u64 = SECOND / 10_000;

    fn add(&mut self, latency: u64) {
        *self.0.entry(latency.div_ceil(Self::STEP)).or_default() += 1;
    }

    /// The number of operations.
    pub fn count(&self) -> u64 {
        self.0.values().sum()
    }

    /// The latency in nanoseconds that `percent` percent of the operations do not exceed, or `None` if there
    /// are none.
    pub fn percentile(&self, percent: u64) -> Option<u64> {
        let rank = (self.count() * percent).div_ceil(100);
        let mut seen = 0;
        self.0.iter().find_map(|(steps, count)| {
            seen += count;
            (seen >= rank).then_some(steps.saturating_mul(Self::STEP))
        })
    }
}

impl Traffic {
    pub(crate) fn add(&mut self, operation: &Operation<'_>) {
        if operation.is_ok() && operation.is_write() {
            self.writes.insert(operation.ended / TICK);
        }
        // No latency is recorded for an operation that waits for other clients, or for one that never
        // completed, whose `ended` equals its `begun`.
        if operation.waits() || operation.ended == operation.begun {
            return;
        }
        let interval = self.intervals.entry(operation.ended / Interval::LENGTH).or_default();
        let node = self.nodes.entry(operation.node.clone()).or_default();
        node.operations += 1;
        if operation.error.is_some() {
            interval.errors += 1;
            node.errors += 1;
            return;
        }
        let latency = operation.ended - operation.begun;
        interval.latencies.push(crate::seconds(latency) as f32);
        if operation.is_write() {
            node.writes.add(latency);
        } else if operation.function != "renew" {
            node.reads.add(latency);
        }
    }

    /// The servers that completed no reads.
    pub fn without_reads(&self) -> Vec<&str> {
        self.nodes.iter().filter(|(_, node)| node.reads.count() == 0).map(|(name, _)| name.as_str()).collect()
    }

    /// The length of the longest outage that begins between `from` and `to`. An outage is a period without an
    /// acknowledged write. No outage counts beyond the time `stopped`. All times are in nanoseconds.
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
