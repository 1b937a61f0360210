//! Top-k selection: a stable sort with a limit, whose memory depends on the limit and not on the number of
//! items.

use std::cmp::Ordering;

/// The buffer is sorted and truncated when it exceeds twice the limit by this many items. The slack keeps a
/// small limit from causing a sort after every few pushes.
const SLACK: usize = 32;

/// Collects the first `limit` items according to the comparison `order`. Items that compare equal keep the
/// order in which they were pushed.
pub(crate) struct TopK<T, F> {
    items: Vec<T>,
    limit: usize,
    order: F,
    is_truncated: bool,
}

impl<T, F: Fn(&T, &T) -> Ordering> TopK<T, F> {
    pub(crate) fn new(limit: usize, order: F) -> Self {
        TopK { items: Vec::new(), limit, order, is_truncated: false }
    }

    pub(crate) fn push(&mut self, item: T) {
        // After a truncation, an item that does not sort before the last kept item cannot be in the result.
        if self.is_truncated && (self.order)(&item, &self.items[self.limit - 1]).is_ge() {
            return;
        }
        self.items.push(item);
        if self.items.len() > self.limit.saturating_mul(2).saturating_add(SLACK) {
            self.sort_and_truncate();
        }
    }

    /// Returns the first `limit` items in order, and whether any item was dropped.
    pub(crate) fn finish(mut self) -> (Vec<T>, bool) {
        self.sort_and_truncate();
        (self.items, self.is_truncated)
    }

    fn sort_and_truncate(&mut self) {
        self.items.sort_by(&self.order);
        self.is_truncated |= self.items.len() > self.limit;
        self.items.truncate(self.limit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_k_equals_a_stable_sort_in_bounded_memory() {
        for (limit, count) in [(1, 0), (1, 1), (1, 500), (7, 7), (7, 8), (40, 5_000), (usize::MAX, 300)] {
            let items: Vec<(usize, usize)> = (0..count).map(|at| ((count - at) * 7_919 % 61, at)).collect();
            let mut top_k = TopK::new(limit, |a: &(usize, usize), b: &(usize, usize)| a.0.cmp(&b.0));
            for &item in &items {
                top_k.push(item);
                assert!(top_k.items.len() <= limit.saturating_mul(2).saturating_add(SLACK));
            }
            let mut expected = items;
            expected.sort_by_key(|item| item.0);
            expected.truncate(limit);
            assert_eq!(top_k.finish(), (expected, count > limit), "the first {limit} of {count}");
        }
    }
}
