//! The *step* of a background job: how many bytes it writes per sync. A sync of the WAL may have to wait for
//! the job's sync, so the step is limited.
//!
//! A sync costs a fixed latency and the time to transfer its bytes. The step is sized so that these two times
//! are equal: a smaller step would hardly shorten the WAL's wait, and a larger step could at most double the
//! job's rate. An occasional tiny step, a *probe*, measures the latency. A sync without data cannot measure
//! it, since such a sync skips the file system's journal and often the device.

use crate::pace::STEP;
use std::time::Duration;

/// The most bytes between two syncs. The least is [`STEP`].
pub(crate) const MAX_STEP: usize = 4 << 20;
/// The bytes of a probe.
const PROBE: usize = 32 << 10;
const STEPS_PER_PROBE: usize = 16;

/// Below this latency, measured times depend on the scheduler as much as on the disk, and the smallest step
/// is fast enough.
const MIN_LATENCY: Duration = Duration::from_millis(2);

/// The adaptive number of bytes between two syncs of one file.
#[derive(Debug)]
pub(crate) struct SyncStep {
    bytes: usize,
    /// The times of the last probes, oldest first. Their median is the latency.
    probes: [Duration; 3],
    /// The number of steps until the next probe; 0 if the next sync is a probe. Only steps whose sync lasts
    /// at least [`MIN_LATENCY`] count.
    until_probe: usize,
}

impl Default for SyncStep {
    fn default() -> Self {
        // The median of these placeholders is zero. The first real probe pushes out the first zero, and so
        // becomes the median of `[MAX, ZERO, probe]`.
        SyncStep { bytes: STEP, probes: [Duration::ZERO, Duration::MAX, Duration::ZERO], until_probe: 1 }
    }
}

impl SyncStep {
    /// The bytes after which the next sync is due.
    pub(crate) fn bytes(&self) -> usize {
        if self.until_probe == 0 { PROBE } else { self.bytes }
    }

    /// Adapts the step to a sync of `bytes` that lasted for `took`. A sync of much less than a step, as at
    /// the end of a commit, is ignored.
    pub(crate) fn record(&mut self, bytes: usize, took: Duration) {
        if self.until_probe == 0 && bytes >= PROBE / 2 {
            self.probes = [self.probes[1], self.probes[2], took];
            self.until_probe = STEPS_PER_PROBE;
        } else if bytes >= STEP / 2 {
            // A fast disk needs no probes.
            self.until_probe -= usize::from(took >= MIN_LATENCY);
            // A probe that was slower than this full step was delayed by other I/O, so its time is capped.
            self.probes = self.probes.map(|probe| probe.min(took));
            let mut sorted = self.probes;
            sorted.sort_unstable();
            // The ideal step lasts twice the latency, so `factor` scales the last step to that time.
            let factor = if sorted[1] < MIN_LATENCY { 0.0 } else { 2.0 * sorted[1].div_duration_f64(took) };
            let fitting = (bytes.min(self.bytes) as f64 * factor) as usize;
            // The step shrinks by at most half at a time. With a `factor` of 1 or more, the sync was no
            // slower than the ideal, and the step does not shrink.
            let least = if factor < 1.0 { self.bytes / 2 } else { self.bytes };
            self.bytes = fitting.max(least).clamp(STEP, MAX_STEP);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The steps in which 60 MB are written to a disk with this rate. `latency` returns the milliseconds of
    /// each sync.
    fn write(step: &mut SyncStep, rate: f64, latency: impl Fn(usize) -> f64) -> Vec<usize> {
        let mut steps = Vec::new();
        while steps.iter().sum::<usize>() < 60_000_000 {
            let bytes = step.bytes();
            step.record(bytes, Duration::from_secs_f64(latency(steps.len()) / 1e3 + bytes as f64 / rate));
            steps.push(bytes);
        }
        steps
    }

    #[test]
    fn the_step_adapts_until_transfer_time_equals_sync_latency() {
        let mut step = SyncStep::default();
        assert!(write(&mut step, 125e6, |_| 20.0).len() < 35);
        for (rate, latency, expected) in [
            (125e6, 20.0, 2_500_000),
            (30e6, 20.0, 600_000),
            (125e6, 700.0, MAX_STEP),
            (2e9, 0.3, STEP),
            (125e6, 8.0, 1_000_000),
            (10e6, 3.0, STEP),
        ] {
            (0..3).for_each(|_| drop(write(&mut step, rate, |_| latency)));
            assert!(step.bytes.abs_diff(expected) < expected / 8, "{rate} B/s, {latency} ms: {step:?}");
        }
    }

    #[test]
    fn stalls_do_not_enlarge_the_steps_of_a_fast_disk() {
        for period in 3..40 {
            let latency = |sync| if sync % period < 2 { 100.0 } else { 0.3 };
            let steps = write(&mut SyncStep::default(), 1e9, latency);
            assert_eq!(steps.into_iter().max(), Some(STEP), "every {period} syncs");
        }
    }
}
