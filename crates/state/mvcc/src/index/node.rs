//! The nodes of the tree and the operations within one node.

use std::sync::Arc;

use super::keys::{Keys, Sorted as _, make_room, separator};
use super::leaf_keys::LeafKeys;
use crate::history::{KeyHistory, Version, VersionsLeft};
use crate::sizes::Sizes;

/// The most keys in a leaf. In an index of a million random keys, puts are a fifth slower with nodes of 32
/// entries than with 64, and hardly faster with 128. A larger node also costs more to copy when a snapshot
/// shares it.
pub(super) const MAX_LEAF_KEYS: usize = 64;
/// The most children of an inner node, chosen like [`MAX_LEAF_KEYS`].
pub(super) const FAN_OUT: usize = 64;

/// A node whose keys exceed this many bytes splits even if it has few keys, because an insertion moves half
/// of the bytes on average. A node stays larger only if single keys are that long.
pub(super) const MAX_NODE_BYTES: usize = 16 << 10;

#[derive(Clone)]
pub(super) enum Node {
    Leaf(Leaf),
    Inner(Inner),
}

/// Invariant: `keys` and `histories` have the same length, and only an empty tree has an empty leaf.
#[derive(Clone)]
pub(super) struct Leaf {
    pub(super) keys: LeafKeys,
    pub(super) histories: Vec<KeyHistory>,
}

/// Invariant: there is one separator between two children; all keys below a child are less than the separator
/// to its right and not less than the one to its left.
#[derive(Clone)]
pub(super) struct Inner {
    pub(super) separators: Keys,
    pub(super) children: Vec<Child>,
}

/// A subtree, with sums beside the pointer so that counting a range need not visit subtrees inside it.
#[derive(Clone)]
pub(super) struct Child {
    pub(super) node: Arc<Node>,
    /// The sums over all keys in the subtree.
    pub(super) sizes: Sizes,
    /// An upper bound for the last main revision at which a key in the subtree changed.
    pub(super) newest: i64,
}

/// The right half of a split node, and the separator between the halves.
pub(super) struct Split {
    pub(super) separator: Box<[u8]>,
    pub(super) right: Child,
}

impl Child {
    pub(super) fn empty() -> Child {
        Child::leaf(Leaf { keys: LeafKeys::new(Keys::new()), histories: Vec::new() })
    }

    pub(super) fn leaf(leaf: Leaf) -> Child {
        let newest = leaf.histories.iter().map(|history| history.latest().main).max().unwrap_or(0);
        Child::new(Node::Leaf(leaf), newest)
    }

    pub(super) fn inner(inner: Inner) -> Child {
        let newest = inner.children.iter().map(|child| child.newest).max().unwrap_or(0);
        Child::new(Node::Inner(inner), newest)
    }

    fn new(node: Node, newest: i64) -> Child {
        Child { sizes: node.sizes(), node: Arc::new(node), newest }
    }

    /// Adds a version to a key in this subtree. As in a [`Position`](super::Position), `children` has the
    /// index of the child to follow in each inner node, and `in_leaf` is the result of the binary search in
    /// the leaf. Nodes that a snapshot shares are copied, others changed in place.
    pub(super) fn push(
        &mut self,
        children: &[u8],
        in_leaf: Result<usize, usize>,
        key: &[u8],
        version: Version,
    ) -> Pushed {
        self.newest = self.newest.max(version.main);
        self.sizes += version.sizes();
        let pushed = match Arc::make_mut(&mut self.node) {
            Node::Leaf(leaf) => leaf.push(in_leaf, key, version),
            Node::Inner(inner) => inner.push(children, in_leaf, key, version),
        };
        self.sizes -= pushed.replaced;
        if let Some(split) = &pushed.split {
            self.sizes -= split.right.sizes;
        }
        pushed
    }
}

/// The effects of adding a version that the ancestors of the leaf must apply.
#[derive(Default)]
pub(super) struct Pushed {
    /// The sizes to subtract from the sums, because the key's previous version is no longer its latest.
    replaced: Sizes,
    /// The split that the insertion caused.
    pub(super) split: Option<Split>,
}

impl Leaf {
    fn push(&mut self, position: Result<usize, usize>, key: &[u8], version: Version) -> Pushed {
        let at = match position {
            Ok(at) => {
                let before = self.histories[at].latest().sizes();
                self.histories[at].push(version);
                let replaced = Sizes { versions: 0, version_bytes: 0, ..before };
                return Pushed { replaced, split: None };
            }
            Err(at) => at,
        };
        self.keys.insert(at, key);
        make_room(&mut self.histories, 1);
        self.histories.insert(at, KeyHistory::new(version));
        let len = self.keys.len();
        // The weight is about the bytes of the leaf's keys. Their common prefix counts once, plus 1/32 of its
        // length for each key.
        let is_heavy = self.keys.weight() > MAX_NODE_BYTES && len > 1;
        if len <= MAX_LEAF_KEYS && !is_heavy {
            return Pushed::default();
        }
        let middle = match at {
            // A new last key gets a leaf of its own, so that keys inserted in ascending order leave full
            // leaves behind instead of half empty ones.
            _ if at + 1 == len => at,
            // The new first key gets a leaf of its own, since the other keys may share a long prefix that it
            // lacks.
            0 if is_heavy => 1,
            _ => self.keys.middle(),
        };
        let keys = self.keys.split_off(middle);
        let histories = self.histories.split_off(middle);
        // `left` and `right` are buffers in which `get` assembles the keys on both sides of the split.
        let mut left = Vec::new();
        let mut right = Vec::new();
        let separator = separator(self.keys.get(middle - 1, &mut left), keys.get(0, &mut right)).into();
        let split = Split { separator, right: Child::leaf(Leaf { keys, histories }) };
        Pushed { split: Some(split), ..Pushed::default() }
    }

    /// Visits the histories, and removes the keys for which `visit` returns [`VersionsLeft::Nothing`].
    pub(super) fn retain(&mut self, visit: &mut impl FnMut(&mut KeyHistory) -> VersionsLeft) {
        let mut gone = Vec::new();
        for (at, history) in self.histories.iter_mut().enumerate() {
            if visit(history) == VersionsLeft::Nothing {
                gone.push(at);
            }
        }
        if gone.is_empty() {
            return;
        }
        let kept = (0..self.keys.len()).filter(|at| gone.binary_search(at).is_err());
        let mut keys = Keys::new();
        self.keys.copy_to(&mut keys, kept.clone());
        let histories = kept.map(|at| self.histories[at].clone()).collect();
        let keys = LeafKeys::new(keys);
        *self = Leaf { keys, histories };
    }
}

impl Inner {
    fn push(
        &mut self,
        children: &[u8],
        in_leaf: Result<usize, usize>,
        key: &[u8],
        version: Version,
    ) -> Pushed {
        let at = usize::from(children[0]);
        let Pushed { replaced, split } = self.children[at].push(&children[1..], in_leaf, key, version);
        let Some(split) = split else { return Pushed { replaced, split } };
        self.separators.insert(at, &split.separator);
        make_room(&mut self.children, 1);
        self.children.insert(at + 1, split.right);
        let len = self.children.len();
        // Long separators split a node only if each half gets at least two children.
        if len <= FAN_OUT && (self.separators.byte_len() <= MAX_NODE_BYTES || len < 4) {
            return Pushed { replaced, split: None };
        }
        // If the last child has split, keys probably arrive in ascending order, so the left node stays almost
        // full.
        let middle = if at + 2 == len { len - 2 } else { self.separators.middle().max(2) };
        Pushed { replaced, split: Some(self.split(middle)) }
    }

    /// Keeps the first `middle` children. The separator after them moves to the parent.
    fn split(&mut self, middle: usize) -> Split {
        let separators = self.separators.split_off(middle);
        let separator = self.separators.get(middle - 1).into();
        self.separators.remove(middle - 1);
        let children = self.children.split_off(middle);
        Split { separator, right: Child::inner(Inner { separators, children }) }
    }

    /// Rebalances after a removal below child `at`: removes the child if it is empty, and merges it with a
    /// neighbour if both fit into one node with room to spare. A small child between full ones stays.
    pub(super) fn rebalance(&mut self, at: usize) {
        if self.children[at].node.is_empty() {
            self.children.remove(at);
            if self.separators.len() > 0 {
                self.separators.remove(at.saturating_sub(1));
            }
            return;
        }
        let fits = |left: usize| {
            left + 1 < self.children.len()
                && self.children[left]
                    .node
                    .fits_with(&self.children[left + 1].node, self.separators.get(left))
        };
        let left = match at {
            _ if fits(at) => at,
            1.. if fits(at - 1) => at - 1,
            _ => return,
        };
        let right = self.children.remove(left + 1);
        let child = &mut self.children[left];
        child.sizes += right.sizes;
        child.newest = child.newest.max(right.newest);
        Arc::make_mut(&mut child.node).merge(&right.node, self.separators.get(left));
        self.separators.remove(left);
    }
}

impl Node {
    /// Computes the sums over all keys below this node.
    pub(super) fn sizes(&self) -> Sizes {
        match self {
            Node::Leaf(leaf) => leaf.histories.iter().map(KeyHistory::sizes).sum(),
            Node::Inner(inner) => inner.children.iter().map(|child| child.sizes).sum(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        match self {
            Node::Leaf(leaf) => leaf.histories.is_empty(),
            Node::Inner(inner) => inner.children.is_empty(),
        }
    }

    /// Whether this node and its right neighbour together fill at most three quarters of one node.
    fn fits_with(&self, right: &Node, separator_key: &[u8]) -> bool {
        match (self, right) {
            (Node::Leaf(a), Node::Leaf(b)) => {
                a.histories.len() + b.histories.len() <= MAX_LEAF_KEYS * 3 / 4
                    && a.keys.byte_len() + b.keys.byte_len() <= MAX_NODE_BYTES * 3 / 4
            }
            (Node::Inner(a), Node::Inner(b)) => {
                a.children.len() + b.children.len() <= FAN_OUT * 3 / 4
                    && a.separators.byte_len() + separator_key.len() + b.separators.byte_len()
                        <= MAX_NODE_BYTES * 3 / 4
            }
            _ => unreachable!("all leaves are equally deep"),
        }
    }

    fn merge(&mut self, right: &Node, separator_key: &[u8]) {
        match (self, right) {
            (Node::Leaf(a), Node::Leaf(b)) => {
                let mut keys = Keys::new();
                a.keys.copy_to(&mut keys, 0..a.keys.len());
                b.keys.copy_to(&mut keys, 0..b.keys.len());
                a.keys = LeafKeys::new(keys);
                a.histories.extend_from_slice(&b.histories);
            }
            (Node::Inner(a), Node::Inner(b)) => {
                a.separators.push(separator_key);
                a.separators.append(&b.separators);
                a.children.extend_from_slice(&b.children);
            }
            _ => unreachable!("all leaves are equally deep"),
        }
    }
}
