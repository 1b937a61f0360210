//! The rates, the latency and the database size of a member during the last hour, for the console's charts.
//! The load is counted in slices of five seconds, and two slices make one point.

use std::collections::VecDeque;
use std::time::Duration;

use super::Counts;

/// The number of points that are kept, which cover an hour.
const POINTS: usize = 360;

/// The figures of two consecutive slices.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Point {
    /// The end of the period, in seconds since 1970.
    pub(crate) time: i64,
    pub(crate) reads_per_second: f64,
    pub(crate) writes_per_second: f64,
    /// The 99th percentile of the durations of unary calls, in seconds.
    pub(crate) p99: f64,
    pub(crate) db_size: u64,
}

#[derive(Default)]
pub(super) struct Curves {
    points: VecDeque<Point>,
    /// The call durations that have been recorded for the next point.
    times: Times,
    /// The counts and the duration of the next point's first slice. `None` until that slice has ended.
    first: Option<(Counts, Duration)>,
}

impl Curves {
    /// Moves the durations that a thread has recorded into the next point.
    pub(super) fn add(&mut self, times: &mut Times) {
        for (all, one) in self.times.0.iter_mut().zip(&mut times.0) {
            *all += std::mem::take(one);
        }
    }

    /// Ends a slice, which had these `counts` and lasted for `took`. Every other slice completes a point.
    pub(super) fn end_step(&mut self, mut counts: Counts, mut took: Duration, time: i64, db_size: u64) {
        let Some((first_counts, first_duration)) = self.first.take() else {
            self.first = Some((counts, took));
            return;
        };
        counts += first_counts;
        took += first_duration;
        if self.points.len() == POINTS {
            self.points.pop_front();
        }
        let seconds = took.as_secs_f64().max(0.001);
        self.points.push_back(Point {
            time,
            reads_per_second: (counts.reads + counts.lists) as f64 / seconds,
            writes_per_second: counts.writes as f64 / seconds,
            p99: std::mem::take(&mut self.times).percentile(99),
            db_size,
        });
    }

    pub(super) fn points(&self) -> Vec<Point> {
        self.points.iter().copied().collect()
    }
}

/// A histogram of call durations in microseconds. It has eight buckets from each power of two to the next, so
/// a duration is known to within an eighth.
pub(super) struct Times([u32; Times::BUCKETS]);

impl Default for Times {
    fn default() -> Self {
        Self([0; Self::BUCKETS])
    }
}

impl Times {
    /// Enough buckets for durations of more than an hour.
    const BUCKETS: usize = 256;

    pub(super) fn add(&mut self, micros: u64) {
        let count = &mut self.0[Self::bucket(micros).min(Self::BUCKETS - 1)];
        *count = count.saturating_add(1);
    }

    fn bucket(micros: u64) -> usize {
        // The bucket is 2 to the `power` microseconds wide. Durations below 16 microseconds have buckets of
        // width 1.
        let power = (micros | 8).ilog2() - 3;
        power as usize * 8 + (micros >> power) as usize
    }

    /// The upper bound of a bucket, in seconds.
    fn end(bucket: usize) -> f64 {
        let power = (bucket / 8).saturating_sub(1);
        let first = ((bucket - power * 8) as u64) << power;
        let width = 1_u64 << power;
        (first + width) as f64 / 1e6
    }

    /// The duration in seconds that `percent` percent of the calls did not exceed, or 0 without calls.
    fn percentile(&self, percent: u64) -> f64 {
        let all: u64 = self.0.iter().map(|&count| u64::from(count)).sum();
        let mut left = (all * percent).div_ceil(100);
        for (bucket, &count) in self.0.iter().enumerate().filter(|(_, count)| **count > 0) {
            left = left.saturating_sub(count.into());
            if left == 0 {
                return Self::end(bucket);
            }
        }
        0.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_known_to_an_eighth() {
        let mut last = 0;
        for micros in (0..5_000).chain([1 << 20, 3_600_000_000]) {
            let bucket = Times::bucket(micros);
            assert!(bucket >= last && bucket < Times::BUCKETS, "{micros} µs");
            last = bucket;
            let end = Times::end(bucket) * 1e6;
            assert!(end > micros as f64 && end <= micros as f64 * 1.125 + 1.0, "{micros} µs end at {end}");
        }
        let mut times = Times::default();
        assert_eq!(times.percentile(99), 0.0);
        (1..=1_000).for_each(|millis| times.add(1_000 * millis));
        let p99 = times.percentile(99);
        assert!((0.99..1.12).contains(&p99), "{p99}");
    }

    #[test]
    fn an_hour_is_kept() {
        let mut curves = Curves::default();
        for slice in 1..=2_000 {
            let counts = Counts { reads: 10, lists: 5, writes: 20, ..Counts::default() };
            curves.end_step(counts, Duration::from_secs(5), slice * 5, 7);
        }
        let points = curves.points();
        assert_eq!((points.len(), points[0].time, points[359].time), (360, 6_410, 10_000));
        let expected =
            Point { time: 10_000, reads_per_second: 3.0, writes_per_second: 4.0, p99: 0.0, db_size: 7 };
        assert_eq!(points[359], expected);
    }
}
