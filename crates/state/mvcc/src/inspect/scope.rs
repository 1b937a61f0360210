//! The keys that a listing may reveal.
//!
//! A user may have permission for only some keys. So listings and searches read the index only through their
//! [`Scope`], and return the same names, counts, folders and page boundaries as a store that has no other
//! keys.

use std::ops::{Bound, ControlFlow};

use api::key_range::KeyRange;

use crate::history::KeyHistory;
use crate::index::{Direction, Index};
use crate::sizes::Sizes;

/// The keys that a listing may reveal.
#[derive(Clone, Debug)]
pub enum Scope {
    /// All keys, including deleted ones that are not compacted.
    All,
    /// The existing keys in these ranges, which are in order and do not overlap.
    Existing(Vec<KeyRange>),
}

impl Scope {
    /// Visits the keys of a range that are in the scope, in order.
    pub(crate) fn walk(
        &self,
        index: &Index,
        range: &KeyRange,
        mut visit: impl FnMut(&[u8], &KeyHistory) -> ControlFlow<()>,
    ) {
        let Self::Existing(ranges) = self else { return index.walk(range, visit) };
        let mut flow = ControlFlow::Continue(());
        for part in overlaps(ranges, range) {
            index.walk_existing(&part, i64::MAX, Direction::Ascending, |key, history| {
                // `walk_existing` skips a node of the B-tree only if all its keys are deleted, so it may
                // still visit deleted keys. For those, `sizes().keys` is 0.
                if history.sizes().keys > 0 {
                    flow = visit(key, history);
                }
                flow
            });
            if flow.is_break() {
                break;
            }
        }
    }

    /// The sizes of the parts of a range that are in the scope's ranges.
    pub(crate) fn sizes(&self, index: &Index, range: &KeyRange) -> Sizes {
        match self {
            Self::All => index.sizes(range),
            Self::Existing(ranges) => overlaps(ranges, range).map(|part| index.sizes(&part)).sum(),
        }
    }
}

/// The parts of the sorted, disjoint `ranges` that lie within `range`.
fn overlaps(ranges: &[KeyRange], range: &KeyRange) -> impl Iterator<Item = KeyRange> {
    let first = ranges.partition_point(|one| match one.end() {
        Bound::Included(last) => last < range.start(),
        Bound::Excluded(end) => end <= range.start(),
        Bound::Unbounded => false,
    });
    ranges[first..].iter().map(move |one| one.intersection(range)).take_while(|part| !part.is_empty())
}
