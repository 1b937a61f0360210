//! Sorts with a limit, in memory that depends on the limit and not on the number of items.

use std::cmp::Ordering;

/// Items beyond twice the limit that are collected before a sort, so that a small limit does not sort all the time.
const SLACK: usize = 32;

/// The first `limit` items in an order. Items that compare equal keep the order in which they were pushed.
pub(crate) struct Best<T, F> {
    items: Vec<T>,
    limit: usize,
    order: F,
    is_cut: bool,
}

impl<T, F: Fn(&T, &T) -> Ordering> Best<T, F> {
    pub(crate) fn new(limit: usize, order: F) -> Self {
        Best { items: Vec::new(), limit, order, is_cut: false }
    }

    pub(crate) fn push(&mut self, item: T) {
        // After a cut, the item at the limit is the worst one that can still be among the first.
        if self.is_cut && (self.order)(&item, &self.items[self.limit - 1]).is_ge() {
            return;
        }
        self.items.push(item);
        if self.items.len() > self.limit.saturating_mul(2).saturating_add(SLACK) {
            self.cut();
        }
    }

    /// The first items in order, and whether the limit left any out.
    pub(crate) fn finish(mut self) -> (Vec<T>, bool) {
        self.cut();
        (self.items, self.is_cut)
    }

    fn cut(&mut self) {
        self.items.sort_by(&self.order);
        self.is_cut |= self.items.len() > self.limit;
        self.items.truncate(self.limit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_equals_a_stable_sort_and_never_holds_much_more_than_the_limit() {
        for (limit, count) in [(1, 0), (1, 1), (1, 500), (7, 7), (7, 8), (40, 5_000), (usize::MAX, 300)] {
            let items: Vec<(usize, usize)> = (0..count).map(|at| ((count - at) * 7_919 % 61, at)).collect();
            let mut best = Best::new(limit, |a: &(usize, usize), b: &(usize, usize)| a.0.cmp(&b.0));
            for &item in &items {
                best.push(item);
                assert!(best.items.len() <= limit.saturating_mul(2).saturating_add(SLACK));
            }
            let mut expected = items;
            expected.sort_by_key(|item| item.0);
            expected.truncate(limit);
            assert_eq!(best.finish(), (expected, count > limit), "the first {limit} of {count}");
        }
    }
}
