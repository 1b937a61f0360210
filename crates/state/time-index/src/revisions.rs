//! The revision after each of the recently applied entries. An incremental backup can end only at an entry
//! whose revision is known. The samples alone are too coarse for that, since one second may have hundreds of
//! megabytes of entries.

use std::collections::VecDeque;

/// The most runs that are kept: up to two million entries in 768 KiB.
const RUNS: usize = 1 << 14;

/// A *run*: up to 128 consecutive entries. Each entry after the first raises the revision by at most one.
#[derive(Debug)]
struct Run {
    /// The Raft index of the first entry.
    first: u64,
    /// The revision after the entry `first`.
    revision: i64,
    /// The Raft index of the last entry.
    last: u64,
    /// Bit `n` is set if the entry `first + n` has raised the revision. Bit 0 is never set.
    raised: u128,
}

impl Run {
    fn revision_after(&self, index: u64) -> i64 {
        // The shift drops the bits of the entries after `index`.
        let upto_index = self.raised << (u64::from(u128::BITS) - 1 - (index - self.first));
        self.revision + i64::from(upto_index.count_ones())
    }
}

/// Runs in the order of the log.
#[derive(Debug, Default)]
pub(crate) struct Revisions(VecDeque<Run>);

impl Revisions {
    /// Records the revision after an entry.
    pub(crate) fn record(&mut self, index: u64, revision: i64) {
        if let Some(run) = self.0.back_mut() {
            // Matches on how far the index and the revision have advanced since the last recorded entry.
            match (index.checked_sub(run.last), revision - run.revision_after(run.last)) {
                (Some(0), 0) => return,
                (Some(1), step @ (0 | 1)) if index - run.first < u128::BITS.into() => {
                    run.raised |= u128::from(step == 1) << (index - run.first);
                    run.last = index;
                    return;
                }
                // The index has gone back, or the same index now has another revision. Either means that the
                // member's state was replaced, so the recorded runs are invalid.
                (None | Some(0), _) => self.0.clear(),
                _ => {}
            }
        }
        if self.0.len() == RUNS {
            self.0.pop_front();
        }
        self.0.push_back(Run { first: index, revision, last: index, raised: 0 });
    }

    /// The first recorded entry from `index` on, and the revision after it.
    pub(crate) fn first_from(&self, index: u64) -> Option<(u64, i64)> {
        let run = self.0.get(self.0.partition_point(|run| run.last < index))?;
        let index = index.max(run.first);
        Some((index, run.revision_after(index)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn revisions_agree_with_a_map_and_drop_the_oldest_runs() {
        let mut revisions = Revisions::default();
        let mut model = BTreeMap::new();
        let mut revision = 1;
        for index in (5..2_000).filter(|index| index % 700 > 3) {
            revision += if index % 450 == 0 { 1_000 } else { i64::from(index % 7 < 5) };
            revisions.record(index, revision);
            revisions.record(index, revision);
            model.insert(index, revision);
        }
        for index in 0..2_010 {
            let expected = model.range(index..).next().map(|(index, revision)| (*index, *revision));
            assert_eq!(revisions.first_from(index), expected);
        }
        (0..=RUNS as u64).for_each(|run| revisions.record(2 * run, 1));
        assert_eq!(revisions.first_from(0), Some((2, 1)));
    }
}
