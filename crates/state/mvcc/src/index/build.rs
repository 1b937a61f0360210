//! Builds a tree bottom up from sorted keys.

use super::Index;
use super::keys::{Keys, Sorted as _, common_length, separator};
use super::leaf_keys::{LeafKeys, weight};
use super::node::{BYTES, Child, FAN_OUT, Inner, LEAF, Leaf};
use crate::history::KeyHistory;

/// Initial size of the nodes. They are not full, so that the first writes do not split every leaf.
const FULL_LEAF: usize = LEAF * 7 / 8;
const FULL_INNER: usize = FAN_OUT * 7 / 8;

/// Builds an index from keys in ascending order.
pub(crate) struct Builder {
    /// The leaf that is being filled.
    keys: Keys,
    histories: Vec<KeyHistory>,
    /// Finished leaves, each with the separator to its left, which is empty for the first.
    leaves: Vec<(Vec<u8>, Child)>,
    border: Vec<u8>,
}

impl Builder {
    pub(crate) fn new() -> Builder {
        Builder {
            keys: Keys::new(),
            histories: Vec::with_capacity(FULL_LEAF),
            leaves: Vec::new(),
            border: Vec::new(),
        }
    }

    /// Adds a key, which must be greater than all before it.
    pub(crate) fn push(&mut self, key: &[u8], history: KeyHistory) {
        if let Some(last) = self.keys.len().checked_sub(1) {
            let last = self.keys.get(last);
            assert!(last < key, "keys come in order");
            let bytes = self.keys.byte_len() + key.len();
            let packed = || weight(self.keys.len() + 1, common_length(self.keys.get(0), key), bytes);
            if self.keys.len() == FULL_LEAF || bytes > BYTES / 2 && packed() > BYTES / 2 {
                let border = separator(last, key).to_vec();
                self.close();
                self.border = border;
            }
        }
        self.keys.push(key);
        self.histories.push(history);
    }

    pub(crate) fn finish(mut self) -> Index {
        if self.leaves.is_empty() || self.keys.len() > 0 {
            self.close();
        }
        let mut level = self.leaves;
        while level.len() > 1 {
            let mut above = Vec::with_capacity(level.len() / FULL_INNER + 1);
            let mut nodes = level.into_iter().peekable();
            while let Some((border, first)) = nodes.next() {
                let mut separators = Keys::new();
                let mut children = Vec::with_capacity(FULL_INNER);
                children.push(first);
                while children.len() < FULL_INNER && (separators.byte_len() < BYTES / 2 || children.len() < 2)
                {
                    let Some((border, child)) = nodes.next() else { break };
                    separators.push(&border);
                    children.push(child);
                }
                separators.shrink();
                children.shrink_to_fit();
                above.push((border, Child::inner(Inner { separators, children })));
            }
            level = above;
        }
        let (_, root) = level.pop().expect("a level has at least one node");
        Index { root }
    }

    fn close(&mut self) {
        let keys = LeafKeys::new(std::mem::replace(&mut self.keys, Keys::new()));
        let room = Vec::with_capacity(FULL_LEAF);
        let mut histories = std::mem::replace(&mut self.histories, room);
        histories.shrink_to_fit();
        self.leaves.push((std::mem::take(&mut self.border), Child::leaf(Leaf { keys, histories })));
    }
}
