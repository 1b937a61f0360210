//! Finds the names with the most calls among any number of names, in fixed memory (Misra and Gries, "Finding
//! repeated elements", 1982).
//!
//! Each name gets a row, and each call adds one to its row's *credit*. When there are too many rows, every
//! row loses as much credit as the 1,000th heaviest has, and rows without credit are dropped. That removes
//! the same credit from at least 1,000 rows, so of N calls no name can lose more than N / 1,000 in total.
//! Hence:
//!
//! - a name with more than N / 1,000 calls has a row;
//! - a row never counts too many calls, and misses at most N / 1,000; [`Row::error`] is the bound for that
//!   row.

use super::{Counts, HashMap};

/// The most rows that are kept after light rows are dropped.
const ROWS: usize = 1_000;

/// The counts of one name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) counts: Counts,
    /// The most calls that `counts` may lack.
    pub(crate) error: u64,
}

#[derive(Clone, Default)]
pub(super) struct Heaviest {
    /// The rows, each with its credit.
    rows: HashMap<Box<[u8]>, (Row, u64)>,
    /// The most calls that a name without a row can have had.
    missed: u64,
}

impl Heaviest {
    /// Adds `counts` to the row of `name`, and returns the row's new counts.
    pub(super) fn add(&mut self, name: &[u8], counts: Counts) -> Counts {
        if let Some((row, credit)) = self.rows.get_mut(name) {
            row.counts += counts;
            *credit += counts.calls();
            return row.counts;
        }
        self.rows.insert(name.into(), (Row { counts, error: self.missed }, counts.calls()));
        if self.rows.len() >= 2 * ROWS {
            self.drop_light_rows();
        }
        counts
    }

    /// The names that have a row, with their counts.
    pub(super) fn rows(&self) -> impl Iterator<Item = (&[u8], Counts)> {
        self.rows.iter().map(|(name, (row, _))| (&**name, row.counts))
    }

    fn drop_light_rows(&mut self) {
        let mut credits: Vec<u64> = self.rows.values().map(|(_, credit)| *credit).collect();
        let (_, &mut cut, _) = credits.select_nth_unstable_by(ROWS - 1, |a, b| b.cmp(a));
        self.rows.retain(|_, (_, credit)| {
            *credit = credit.saturating_sub(cut);
            *credit > 0
        });
        self.missed += cut;
    }
}

/// Merges several tables. Returns the rows, the heaviest first, and the calls that a name without a row may
/// have had.
pub(super) fn merged(all: &[&Heaviest]) -> (Vec<(Vec<u8>, Row)>, u64) {
    let missed = all.iter().map(|one| one.missed).sum();
    let mut rows: HashMap<&[u8], Row> = HashMap::default();
    for one in all {
        for (name, (row, _)) in &one.rows {
            // The merged error starts as the sum of all tables' `missed`, as if the name had no row in any
            // table. For each table that has a row for the name, that row's error replaces the table's
            // `missed` in the sum.
            let merged = rows.entry(name).or_insert(Row { error: missed, ..Row::default() });
            merged.counts += row.counts;
            merged.error -= one.missed - row.error;
        }
    }
    (sorted(rows.into_iter().map(|(name, row)| (name.to_vec(), row)).collect()), missed)
}

/// Puts the heaviest rows first.
pub(super) fn sorted(mut rows: Vec<(Vec<u8>, Row)>) -> Vec<(Vec<u8>, Row)> {
    rows.sort_by(|(one, a), (other, b)| b.counts.calls().cmp(&a.counts.calls()).then_with(|| one.cmp(other)));
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reads(reads: u64) -> Counts {
        Counts { reads, ..Counts::default() }
    }

    /// The reference is a plain map. Names come in waves, so that many lose their rows and come again.
    #[test]
    fn errors_are_as_small_as_promised() {
        let mut random = 7_u64;
        let mut next = |below: u64| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (random >> 33) % below
        };
        let mut all = [Heaviest::default(), Heaviest::default()];
        let mut total = [0; 2];
        let mut truth: HashMap<Vec<u8>, u64> = HashMap::default();
        for round in 0..400_000_u64 {
            // A tenth of the calls have one of 50 names, the others one of 100,000 that move on.
            let name = if next(10) == 0 { next(50) } else { 1_000 + round / 10 + next(100_000) };
            let name = name.to_be_bytes();
            let calls = 1 + next(3);
            let half = usize::from(round >= 200_000);
            all[half].add(&name, reads(calls));
            total[half] += calls;
            *truth.entry(name.to_vec()).or_default() += calls;
        }
        for (one, total) in all.iter().zip(total) {
            assert!(one.rows.len() < 2 * ROWS && one.missed > 0, "rows were dropped");
            assert!(one.missed <= total / ROWS as u64, "{} of {total} may be missing", one.missed);
        }
        let (rows, missed) = merged(&[&all[0], &all[1]]);
        for (name, row) in &rows {
            let truth = truth[name];
            assert!((row.counts.reads..=row.counts.reads + row.error).contains(&truth), "{truth}: {row:?}");
            assert!(row.error <= missed);
        }
        let shown = |name: &Vec<u8>| rows.iter().any(|(shown, _)| shown == name);
        let heavy: Vec<_> = truth.iter().filter(|(_, calls)| **calls > missed).collect();
        assert!(heavy.len() >= 50 && heavy.iter().all(|(name, _)| shown(name)));
        assert!(rows.is_sorted_by(|(_, a), (_, b)| a.counts.reads >= b.counts.reads));
    }

    #[test]
    fn few_names_are_counted_exactly() {
        let mut one = Heaviest::default();
        for name in 0..1_500_u64 {
            one.add(&name.to_be_bytes(), reads(1 + name));
        }
        let (rows, missed) = merged(&[&one, &Heaviest::default()]);
        assert_eq!((rows.len(), missed), (1_500, 0));
        assert!(rows.iter().all(|(_, row)| row.error == 0));
    }
}
