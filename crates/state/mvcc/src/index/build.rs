//! Builds a tree bottom up from sorted keys.

use super::Index;
use super::keys::{Keys, Sorted as _, common_length, separator};
use super::leaf_keys::{LeafKeys, weight};
use super::node::{Child, FAN_OUT, Inner, Leaf, MAX_LEAF_KEYS, MAX_NODE_BYTES};
use crate::history::KeyHistory;

/// How many keys a new leaf gets, and how many children a new inner node gets. Nodes start less than full, so
/// that the first writes do not split every leaf.
const INITIAL_LEAF_KEYS: usize = MAX_LEAF_KEYS * 7 / 8;
const INITIAL_CHILDREN: usize = FAN_OUT * 7 / 8;

/// Builds an index from keys in ascending order.
pub(crate) struct Builder {
    /// The keys of the leaf that is being filled; `histories` has their versions.
    keys: Keys,
    histories: Vec<KeyHistory>,
    /// The finished leaves, each with the separator key to its left, which is empty for the first leaf.
    leaves: Vec<(Vec<u8>, Child)>,
    /// The separator key to the left of the leaf that is being filled.
    separator_key: Vec<u8>,
}

impl Builder {
    pub(crate) fn new() -> Builder {
        Builder {
            keys: Keys::new(),
            histories: Vec::with_capacity(INITIAL_LEAF_KEYS),
            leaves: Vec::new(),
            separator_key: Vec::new(),
        }
    }

    /// Adds a key, which must be greater than all before it.
    pub(crate) fn push(&mut self, key: &[u8], history: KeyHistory) {
        if let Some(last) = self.keys.len().checked_sub(1) {
            let last = self.keys.get(last);
            assert!(last < key, "keys come in order");
            let bytes = self.keys.byte_len() + key.len();
            // A leaf is closed at half of the size at which it would split. `weight` estimates that size
            // including this key, given that a leaf stores the common prefix of its keys only once.
            let stored_bytes = || weight(self.keys.len() + 1, common_length(self.keys.get(0), key), bytes);
            if self.keys.len() == INITIAL_LEAF_KEYS
                || bytes > MAX_NODE_BYTES / 2 && stored_bytes() > MAX_NODE_BYTES / 2
            {
                let separator_key = separator(last, key).to_vec();
                self.close();
                self.separator_key = separator_key;
            }
        }
        self.keys.push(key);
        self.histories.push(history);
    }

    pub(crate) fn finish(mut self) -> Index {
        if self.leaves.is_empty() || self.keys.len() > 0 {
            self.close();
        }
        // Each pass groups the nodes of one level under new parents, until only the root is left.
        let mut level = self.leaves;
        while level.len() > 1 {
            let mut above = Vec::with_capacity(level.len() / INITIAL_CHILDREN + 1);
            let mut nodes = level.into_iter().peekable();
            while let Some((separator_key, first)) = nodes.next() {
                let mut separators = Keys::new();
                let mut children = Vec::with_capacity(INITIAL_CHILDREN);
                children.push(first);
                while children.len() < INITIAL_CHILDREN
                    && (separators.byte_len() < MAX_NODE_BYTES / 2 || children.len() < 2)
                {
                    let Some((separator_key, child)) = nodes.next() else { break };
                    separators.push(&separator_key);
                    children.push(child);
                }
                separators.shrink();
                children.shrink_to_fit();
                above.push((separator_key, Child::inner(Inner { separators, children })));
            }
            level = above;
        }
        let (_, root) = level.pop().expect("a level has at least one node");
        // `shape` counts the changes that may have moved keys within the tree. A new tree has had none.
        Index { root, shape: 0 }
    }

    /// Finishes the leaf that is being filled.
    fn close(&mut self) {
        let keys = LeafKeys::new(std::mem::replace(&mut self.keys, Keys::new()));
        let buffer = Vec::with_capacity(INITIAL_LEAF_KEYS);
        let mut histories = std::mem::replace(&mut self.histories, buffer);
        histories.shrink_to_fit();
        self.leaves.push((std::mem::take(&mut self.separator_key), Child::leaf(Leaf { keys, histories })));
    }
}
