//! Finds the changes of rarely written keys through the index, so that a watcher of such keys catches up
//! without scanning the rows of all other keys.

use std::ops::ControlFlow;

use api::key_range::KeyRange;

use crate::history::Version;
use crate::index::Index;
use crate::revision::Revision;

/// The approximate number of rows that a scan reads in the time of one lookup.
const ROWS_PER_LOOKUP: u64 = 4;

/// The cost of visiting a changed key, where an unchanged key costs 1. The walk through the index skips
/// unchanged nodes, but still visits the unchanged keys that share a leaf with a changed key.
const CHANGED_KEY_COST: usize = 16;

/// The rows of some consecutive revisions that change certain keys.
pub(crate) struct RareChanges {
    /// The revisions of the rows, ascending. A main revision is included with all its matching rows or not at
    /// all.
    pub(crate) rows: Vec<Revision>,
    /// The first revision that `rows` does not cover.
    pub(crate) next: i64,
}

impl RareChanges {
    /// Finds the earliest changes of `ranges` in the revisions `from..=to`, at most `2 * budget` of them.
    /// Returns `None` if a scan of all rows is cheaper, or if the search costs more than visiting `budget`
    /// changed keys.
    pub(crate) fn find(
        index: &Index,
        ranges: &[&KeyRange],
        from: i64,
        to: i64,
        budget: usize,
    ) -> Option<RareChanges> {
        // The number of versions inside `ranges`.
        let versions_inside: u64 = ranges.iter().map(|range| index.sizes(range).versions).sum();
        // `others` is the number of versions outside `ranges`, which is the most rows that a scan reads
        // needlessly. If looking up all versions inside costs no more than scanning all rows, the search may
        // use the whole budget. Otherwise the index is faster only for few changes, so the limits are
        // tighter.
        let (max_changed_keys, max_rows) = match index.versions().saturating_sub(versions_inside) {
            others if versions_inside * ROWS_PER_LOOKUP <= versions_inside + others => (budget, usize::MAX),
            others => (budget.min(others as usize / 2), budget / ROWS_PER_LOOKUP as usize),
        };
        // The search gives up after `max_changed_keys` changed keys, or with more than `max_rows` rows.
        let mut changes = RareChanges { rows: Vec::new(), next: to + 1 };
        let mut cost = 0;
        let is_too_much = |cost, changes: &RareChanges| {
            cost > max_changed_keys.saturating_mul(CHANGED_KEY_COST) || changes.rows.len() > max_rows
        };
        for range in ranges {
            index.walk_changed(range, from - 1, |_, history| {
                if history.latest().main < from {
                    cost += 1;
                } else {
                    cost += CHANGED_KEY_COST;
                    changes.add(history.since(from), budget);
                }
                if is_too_much(cost, &changes) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            if is_too_much(cost, &changes) {
                return None;
            }
        }
        // Ranges may overlap.
        changes.rows.sort_unstable();
        changes.rows.dedup();
        Some(changes)
    }

    /// Adds the rows of ascending versions. Whenever there are more than twice `budget` rows, the later half
    /// is dropped and `next` is lowered, which leaves those rows to the next call of [`RareChanges::find`].
    fn add<'a>(&mut self, versions: impl Iterator<Item = &'a Version>, budget: usize) {
        for version in versions {
            if version.main >= self.next {
                return;
            }
            self.rows.push(version.revision());
            if self.rows.len() > 2 * budget {
                self.next = self.rows.select_nth_unstable(budget).1.main;
                self.rows.retain(|row| row.main < self.next);
            }
        }
    }
}
