//! The ordered map from keys to their histories: a counted, copy-on-write B-tree.
//!
//! The tree has four properties that no map of the standard library combines:
//!
//! - *Snapshots are free.* [`Index`] is a pointer to the root, and a clone shares all nodes. A write copies
//!   the nodes on its path that a snapshot still shares, and changes the others in place.
//! - *Counting a range takes one descent.* Every child pointer carries the number of live keys below it, the
//!   sizes of all versions, and the revision of their last change. So a count at the present visits the nodes
//!   at both ends of the range, and one in the past those that changed since.
//! - *Keys are compact.* The keys of a leaf are in one buffer without their common prefix, and a history of
//!   one version is stored in place.
//! - *Compaction works leaf by leaf.* [`Index::visit_leaf`] and [`Index::sweep_leaf`] visit one leaf, and a
//!   key marks where to continue.
//!
//! ```text
//!                      [ g | p ]                    separators: the shortest string between two children
//!                     /    |    \
//!         12 live   /      | 9    \ 14              counts beside the pointers
//!      [ a ... f ]   [ g ... o ]   [ pa ... z ]     leaves: keys, histories
//! ```

mod build;
mod keys;
mod leaf_keys;
mod node;
#[cfg(test)]
mod tests;

use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;

use api::key_range::KeyRange;
use planted::work;
use smallvec::SmallVec;

pub(crate) use self::build::Builder;
pub(crate) use self::keys::common_length;
use self::keys::{Keys, Sorted};
use self::node::{Child, Inner, Node};
use crate::history::{KeyHistory, Version, VersionsLeft};
use crate::sizes::Sizes;

/// Every key with at least one version that was not compacted.
#[derive(Clone)]
pub(crate) struct Index {
    root: Child,
    /// Increases whenever a key may have moved within the tree, which makes each earlier [`Position`]
    /// outdated.
    shape: u64,
}

/// Where a key is in the index, or where it would be inserted. A write that has looked its key up needs no
/// second search.
#[derive(Clone)]
pub(crate) struct Position {
    /// The [`Index::shape`] at the time of the search.
    shape: u64,
    /// The child that leads to the key in each inner node, from the root down.
    children: SmallVec<[u8; 16]>,
    /// The result of the search in the leaf: `Ok` if the key is there.
    in_leaf: Result<usize, usize>,
}

/// The order in which keys are visited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Ascending,
    Descending,
}

impl Direction {
    /// Returns `items`, which must ascend, in this direction.
    pub(crate) fn order<T>(self, mut items: impl DoubleEndedIterator<Item = T>) -> impl Iterator<Item = T> {
        std::iter::from_fn(
            move || if self == Direction::Ascending { items.next() } else { items.next_back() },
        )
    }

    /// Whether `one` is visited after `other`.
    pub(crate) fn is_after(self, one: &[u8], other: &[u8]) -> bool {
        if self == Direction::Ascending { one > other } else { one < other }
    }
}

impl Index {
    #[cfg(test)]
    pub(crate) fn new() -> Index {
        Index { root: Child::empty(), shape: 0 }
    }

    /// Searches for a key.
    pub(crate) fn locate(&self, key: &[u8]) -> Position {
        let mut node = &*self.root.node;
        let mut children = SmallVec::new();
        loop {
            work::count(1);
            match node {
                Node::Leaf(leaf) => {
                    return Position { shape: self.shape, children, in_leaf: leaf.keys.search(key) };
                }
                Node::Inner(inner) => {
                    let at = inner.separators.upper_bound(key);
                    const { assert!(node::FAN_OUT <= u8::MAX as usize) };
                    children.push(at as u8);
                    node = &inner.children[at].node;
                }
            }
        }
    }

    /// Whether no key has moved since this index returned `position`.
    pub(crate) fn is_current(&self, position: &Position) -> bool {
        position.shape == self.shape
    }

    /// The history of the key at a position, which must be [current](Index::is_current). `None` if the key is
    /// not in the index.
    pub(crate) fn history_at(&self, position: &Position) -> Option<&KeyHistory> {
        let mut node = &*self.root.node;
        let mut children = position.children.iter();
        loop {
            match node {
                Node::Leaf(leaf) => return Some(&leaf.histories[position.in_leaf.ok()?]),
                Node::Inner(inner) => node = &inner.children[usize::from(*children.next()?)].node,
            }
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&KeyHistory> {
        let mut node = &*self.root.node;
        loop {
            work::count(1);
            match node {
                Node::Leaf(leaf) => return leaf.keys.search(key).ok().map(|at| &leaf.histories[at]),
                Node::Inner(inner) => node = &inner.children[inner.separators.upper_bound(key)].node,
            }
        }
    }

    /// The number of keys that exist now.
    pub(crate) fn live(&self) -> u64 {
        self.root.sizes.keys
    }

    /// The number of versions of all keys.
    pub(crate) fn versions(&self) -> u64 {
        self.root.sizes.versions
    }

    /// The counts and sizes of the keys and versions in a range. This visits only the nodes at both ends of
    /// the range.
    pub(crate) fn sizes(&self, range: &KeyRange) -> Sizes {
        match range {
            KeyRange::Empty => Sizes::default(),
            KeyRange::Key(key) => self.get(key).map(KeyHistory::sizes).unwrap_or_default(),
            _ => sizes(&self.root, Some(range.start()), range.end()),
        }
    }

    /// The number of keys in a range that existed at revision `at`. The count visits the nodes at both ends
    /// of the range, and the nodes inside it that changed after `at`. Returns `None` if these are more than
    /// `budget`.
    pub(crate) fn count(&self, range: &KeyRange, at: i64, mut budget: usize) -> Option<u64> {
        match range {
            KeyRange::Empty => Some(0),
            KeyRange::Key(key) => Some(u64::from(self.get(key).is_some_and(|h| h.visible(at).is_some()))),
            _ => count(&self.root, Some(range.start()), range.end(), at, &mut budget),
        }
    }

    /// Adds a version to a key, which may be new.
    pub(crate) fn push(&mut self, key: &[u8], version: Version) {
        self.push_at(&self.locate(key), key, version);
    }

    /// Adds a version to the key for which [`Index::locate`] has returned `position`. The key is searched for
    /// again only if the position is outdated.
    pub(crate) fn push_at(&mut self, position: &Position, key: &[u8], version: Version) {
        if !self.is_current(position) {
            return self.push(key, version);
        }
        // Only a new key moves other keys.
        self.shape += u64::from(position.in_leaf.is_err());
        let pushed = self.root.push(&position.children, position.in_leaf, key, version);
        let Some(split) = pushed.split else { return };
        let mut separators = Keys::new();
        separators.push(&split.separator);
        let left = std::mem::replace(&mut self.root, Child::empty());
        self.root = Child::inner(Inner { separators, children: vec![left, split.right] });
    }

    /// Visits the keys of a range in order, deleted ones included.
    pub(crate) fn walk(&self, range: &KeyRange, visit: impl FnMut(&[u8], &KeyHistory) -> ControlFlow<()>) {
        self.walk_changed(range, i64::MIN, visit);
    }

    /// As [`walk`](Self::walk), but leaves out nodes in which nothing has changed after the revision `since`.
    pub(crate) fn walk_changed(
        &self,
        range: &KeyRange,
        since: i64,
        visit: impl FnMut(&[u8], &KeyHistory) -> ControlFlow<()>,
    ) {
        self.walk_unless(range, Direction::Ascending, &|child| child.newest <= since, visit);
    }

    /// As [`walk`](Self::walk), but skips nodes whose keys were all deleted by revision `at`. So if a client
    /// uses a prefix as a queue, its first live key is found at once, however many deleted keys precede it.
    pub(crate) fn walk_existing(
        &self,
        range: &KeyRange,
        at: i64,
        direction: Direction,
        visit: impl FnMut(&[u8], &KeyHistory) -> ControlFlow<()>,
    ) {
        self.walk_unless(range, direction, &|child| child.sizes.keys == 0 && child.newest <= at, visit);
    }

    /// Whether `holds` is true for every version in a range that is visible at revision `at`. This is several
    /// times faster than a walk, which must assemble each key from its leaf's common prefix and the rest.
    pub(crate) fn all_visible(
        &self,
        range: &KeyRange,
        at: i64,
        mut holds: impl FnMut(&Version) -> bool,
    ) -> bool {
        match range {
            KeyRange::Empty => true,
            KeyRange::Key(key) => self.get(key).and_then(|history| history.visible(at)).is_none_or(holds),
            _ => all_visible(&self.root, Some(range.start()), range.end(), at, &mut holds),
        }
    }

    fn walk_unless(
        &self,
        range: &KeyRange,
        direction: Direction,
        is_skipped: &impl Fn(&Child) -> bool,
        mut visit: impl FnMut(&[u8], &KeyHistory) -> ControlFlow<()>,
    ) {
        _ = match range {
            KeyRange::Empty => ControlFlow::Continue(()),
            KeyRange::Key(key) => match self.get(key) {
                Some(history) => visit(key, history),
                None => ControlFlow::Continue(()),
            },
            _ => walk(&self.root, Some(range.start()), range.end(), direction, is_skipped, &mut visit),
        };
    }

    /// Visits the histories in the leaf of key `from`, and returns the first key that may be in the next
    /// leaf, `None` after the last.
    pub(crate) fn visit_leaf(&self, from: &[u8], visit: impl FnMut(&KeyHistory)) -> Option<Vec<u8>> {
        let mut next = None;
        let mut node = &*self.root.node;
        loop {
            match node {
                Node::Leaf(leaf) => {
                    work::count(leaf.histories.len());
                    leaf.histories.iter().for_each(visit);
                    return next.map(<[u8]>::to_vec);
                }
                Node::Inner(inner) => {
                    let at = inner.separators.upper_bound(from);
                    if at < inner.separators.len() {
                        next = Some(inner.separators.get(at));
                    }
                    node = &inner.children[at].node;
                }
            }
        }
    }

    /// Visits the histories in the leaf of key `from`, and removes the keys for which `visit` returns
    /// [`VersionsLeft::Nothing`].
    pub(crate) fn sweep_leaf(&mut self, from: &[u8], mut visit: impl FnMut(&mut KeyHistory) -> VersionsLeft) {
        self.shape += 1;
        sweep(&mut self.root, from, &mut visit);
        self.drop_empty_levels();
    }

    /// Removes levels at the top that have a single node.
    fn drop_empty_levels(&mut self) {
        while let Node::Inner(inner) = &*self.root.node {
            match &inner.children[..] {
                [] => self.root = Child::empty(),
                [only] => self.root = only.clone(),
                _ => return,
            }
        }
    }
}

/// Visits the keys of a subtree between two bounds. Here and below, a `start` of `None` means no lower bound.
fn walk(
    child: &Child,
    start: Option<&[u8]>,
    end: Bound<&[u8]>,
    direction: Direction,
    is_skipped: &impl Fn(&Child) -> bool,
    visit: &mut impl FnMut(&[u8], &KeyHistory) -> ControlFlow<()>,
) -> ControlFlow<()> {
    if is_skipped(child) {
        return ControlFlow::Continue(());
    }
    match &*child.node {
        Node::Leaf(leaf) => {
            let mut buffer = Vec::new();
            for at in direction.order(span(&leaf.keys, start, end, Sorted::lower_bound)) {
                work::count(1);
                visit(leaf.keys.get(at, &mut buffer), &leaf.histories[at])?;
            }
        }
        Node::Inner(inner) => {
            for (child, start, end) in direction.order(covered(inner, start, end)) {
                walk(child, start, end, direction, is_skipped, visit)?;
            }
        }
    }
    ControlFlow::Continue(())
}

fn all_visible(
    child: &Child,
    start: Option<&[u8]>,
    end: Bound<&[u8]>,
    at: i64,
    holds: &mut impl FnMut(&Version) -> bool,
) -> bool {
    match &*child.node {
        // All keys of the subtree were deleted by revision `at`, so no version is visible.
        _ if child.sizes.keys == 0 && child.newest <= at => true,
        Node::Leaf(leaf) => {
            let histories = &leaf.histories[span(&leaf.keys, start, end, Sorted::lower_bound)];
            work::count(histories.len());
            histories.iter().filter_map(|history| history.visible(at)).all(holds)
        }
        Node::Inner(inner) => {
            covered(inner, start, end).all(|(child, start, end)| all_visible(child, start, end, at, holds))
        }
    }
}

fn count(child: &Child, start: Option<&[u8]>, end: Bound<&[u8]>, at: i64, budget: &mut usize) -> Option<u64> {
    // The subtree lies inside the range and has not changed since `at`, so its stored count is valid.
    if start.is_none() && end == Bound::Unbounded && child.newest <= at {
        return Some(child.sizes.keys);
    }
    *budget = budget.checked_sub(1)?;
    // A node counts as much work as eight keys.
    work::count(8);
    match &*child.node {
        Node::Leaf(leaf) => {
            let histories = &leaf.histories[span(&leaf.keys, start, end, Sorted::lower_bound)];
            Some(histories.iter().filter(|history| history.visible(at).is_some()).count() as u64)
        }
        Node::Inner(inner) => {
            covered(inner, start, end).map(|(child, start, end)| count(child, start, end, at, budget)).sum()
        }
    }
}

fn sizes(child: &Child, start: Option<&[u8]>, end: Bound<&[u8]>) -> Sizes {
    if start.is_none() && end == Bound::Unbounded {
        return child.sizes;
    }
    match &*child.node {
        Node::Leaf(leaf) => leaf.histories[span(&leaf.keys, start, end, Sorted::lower_bound)]
            .iter()
            .map(KeyHistory::sizes)
            .sum(),
        Node::Inner(inner) => {
            covered(inner, start, end).map(|(child, start, end)| sizes(child, start, end)).sum()
        }
    }
}

/// The children that a range overlaps. The first child comes with the range's start and the last with its
/// end. Everywhere else there is no bound.
fn covered<'a>(
    inner: &'a Inner,
    start: Option<&'a [u8]>,
    end: Bound<&'a [u8]>,
) -> impl DoubleEndedIterator<Item = (&'a Child, Option<&'a [u8]>, Bound<&'a [u8]>)> {
    let span = span(&inner.separators, start, end, Sorted::upper_bound);
    work::count(1);
    let covered = inner.children.iter().enumerate().take(span.end + 1).skip(span.start);
    covered.map(move |(at, child)| {
        let end = if at == span.end { end } else { Bound::Unbounded };
        (child, start.filter(|_| at == span.start), end)
    })
}

/// The positions in a node that a range covers. In a leaf these are the keys in the range, and `first` is
/// `lower_bound`. In an inner node they are the separators between the first and the last overlapped child,
/// and `first` is `upper_bound`, because a key that equals a separator belongs to the child on its right.
fn span<K: Sorted>(
    keys: &K,
    start: Option<&[u8]>,
    end: Bound<&[u8]>,
    first: impl Fn(&K, &[u8]) -> usize,
) -> Range<usize> {
    let from = start.map_or(0, |start| first(keys, start));
    let to = match end {
        Bound::Unbounded => keys.len(),
        Bound::Excluded(end) => keys.lower_bound(end),
        Bound::Included(end) => keys.upper_bound(end),
    };
    from..to.max(from)
}

/// Applies `visit` to the leaf of key `from`, and rebalances the nodes on the path to it.
fn sweep(child: &mut Child, from: &[u8], visit: &mut impl FnMut(&mut KeyHistory) -> VersionsLeft) {
    match Arc::make_mut(&mut child.node) {
        Node::Leaf(leaf) => leaf.retain(visit),
        Node::Inner(inner) => {
            let at = inner.separators.upper_bound(from);
            sweep(&mut inner.children[at], from, visit);
            inner.rebalance(at);
        }
    }
    child.sizes = child.node.sizes();
}
