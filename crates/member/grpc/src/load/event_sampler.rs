//! Samples watch events, so that `cairn top` can estimate the number of events for each key.
//!
//! One write can become an event for each of many thousand watchers, and finding an event's key costs a tenth
//! as much as sending the event. So in each *slice* (the five seconds for which the load is counted), a
//! thread counts its first events exactly, and then an ever thinner random sample.

use std::cell::Cell;

/// How many events at the beginning of a slice are all counted.
const EXACT_EVENTS: u32 = 64;

/// The number of samples after which the mean gap between two samples grows by one event.
const SAMPLES_PER_STEP: u32 = 4;

#[derive(Clone, Copy)]
struct Sampler {
    /// The number of the slice that the other fields belong to.
    slice: usize,
    /// The number of events to skip before the next sample.
    gap: usize,
    /// The events that the next sample stands for: itself, and those since the last sample.
    weight: u64,
    /// The number of samples in this slice so far.
    samples: u32,
}

thread_local! {
    static SAMPLER: Cell<Sampler> = const { Cell::new(Sampler { slice: 0, gap: 0, weight: 1, samples: 0 }) };
}

/// Calls `count` for each sample among the next `events` events of this thread. `count` gets the number of
/// events that are skipped before the sample, and the number that the sample stands for.
#[inline]
pub(super) fn sample(slice: usize, mut events: usize, mut count: impl FnMut(usize, u64)) {
    let mut sampler = SAMPLER.get();
    if sampler.slice != slice {
        sampler = Sampler { slice, gap: 0, weight: 1, samples: 0 };
    }
    while sampler.gap < events {
        count(sampler.gap, sampler.weight);
        events -= sampler.gap + 1;
        sampler.samples += 1;
        // The gaps are pseudo-random. If the keys repeat in a cycle, a fixed gap could sample the same key
        // every time.
        let random =
            u64::from(sampler.samples.wrapping_mul(0x9e37_79b9).rotate_left(13).wrapping_mul(0x85eb_ca6b));
        let mean_gap = u64::from(sampler.samples.saturating_sub(EXACT_EVENTS) / SAMPLES_PER_STEP);
        // Scales the 32 random bits to a gap between 0 and twice the mean.
        sampler.weight = 1 + ((random * (2 * mean_gap + 1)) >> 32);
        sampler.gap = sampler.weight as usize - 1;
    }
    sampler.gap -= events;
    SAMPLER.set(sampler);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The estimated events of each key, if `keys` keys take turns in responses of `batch` events. Also the
    /// number of samples.
    fn estimates(slice: usize, events: usize, keys: usize, batch: usize) -> (Vec<u64>, usize) {
        let mut counts = vec![0; keys];
        let mut samples = 0;
        for first in (0..events).step_by(batch) {
            let mut next = first;
            sample(slice, batch, |skipped, weight| {
                counts[(next + skipped) % keys] += weight;
                next += skipped + 1;
                samples += 1;
            });
        }
        (counts, samples)
    }

    #[test]
    fn few_events_are_counted_exactly_and_many_within_a_quarter() {
        for (slice, (keys, batch)) in (1..).zip([(1, 1), (2, 1), (4, 1), (2, 10), (5, 20)]) {
            let (counts, samples) = estimates(2 * slice, 1_000_000, keys, batch);
            let exact = 1_000_000 / keys as u64;
            assert!(counts.iter().all(|count| count.abs_diff(exact) < exact / 4), "{counts:?}");
            assert!(counts.iter().sum::<u64>() > 998_000, "{counts:?}");
            assert!(samples < 6_000, "{samples} samples");
            assert_eq!(estimates(2 * slice + 1, 60, keys, batch).0, vec![60 / keys as u64; keys]);
        }
    }
}
