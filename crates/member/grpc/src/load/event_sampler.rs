//! Chooses the watch events that are counted under their own keys.
//!
//! One write can become an event for each of many thousand watchers, and finding a key costs as much as a tenth of sending its event.
//! So a thread counts its first events of each slice exactly, and then a thinner and thinner random sample.

use std::cell::Cell;

/// After so many samples, each further one stands for twice as many events.
const SAMPLES_PER_WEIGHT: u32 = 512;

#[derive(Clone, Copy)]
struct Sampler {
    /// The number of the slice that the other fields belong to.
    slice: usize,
    /// The events before the next sample.
    gap: usize,
    samples: u32,
}

thread_local! {
    static SAMPLER: Cell<Sampler> = const { Cell::new(Sampler { slice: 0, gap: 0, samples: 0 }) };
}

/// Calls `count` for each sample among the next `events` events of this thread. It gets the number of events that are skipped before
/// the sample, and the number that the sample stands for.
#[inline]
pub(super) fn sample(slice: usize, mut events: usize, mut count: impl FnMut(usize, u64)) {
    let mut sampler = SAMPLER.get();
    if sampler.slice != slice {
        sampler = Sampler { slice, gap: 0, samples: 0 };
    }
    while sampler.gap < events {
        count(sampler.gap, weight(sampler.samples));
        events -= sampler.gap + 1;
        sampler.samples += 1;
        // The gaps vary, so that they do not fall in step with a cycle of keys.
        let random =
            u64::from(sampler.samples.wrapping_mul(0x9e37_79b9).rotate_left(13).wrapping_mul(0x85eb_ca6b));
        sampler.gap = ((random * (2 * weight(sampler.samples) - 1)) >> 32) as usize;
    }
    sampler.gap -= events;
    SAMPLER.set(sampler);
}

fn weight(samples: u32) -> u64 {
    1 << (samples / SAMPLES_PER_WEIGHT).min(20)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The estimated events of each key, if `keys` keys take turns in responses of `batch` events. Also the number of samples.
    fn estimates(slice: usize, events: usize, keys: usize, batch: usize) -> (Vec<u64>, usize) {
        let (mut counts, mut samples) = (vec![0; keys], 0);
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
        for (slice, (keys, batch)) in (1..).zip([(1, 1), (2, 1), (4, 1), (2, 100), (5, 20)]) {
            let (counts, samples) = estimates(2 * slice, 1_000_000, keys, batch);
            let exact = 1_000_000 / keys as u64;
            assert!(counts.iter().all(|count| count.abs_diff(exact) < exact / 4), "{counts:?}");
            assert!(samples < 6_000, "{samples} samples");
            assert_eq!(estimates(2 * slice + 1, 500, keys, batch).0, vec![500 / keys as u64; keys]);
        }
    }
}
