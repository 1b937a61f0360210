//! The keys of a leaf, with their common prefix stored once.
//!
//! Neighbouring keys often share a long prefix such as `/registry/pods/default/`. Stored once per leaf it
//! needs little memory, and a search compares it once.

use super::keys::{Keys, Sorted, common_length};
use super::node::MAX_NODE_BYTES;

#[derive(Clone, Debug)]
pub(super) struct LeafKeys {
    prefix: Box<[u8]>,
    /// Each key without the prefix.
    suffixes: Keys,
}

/// A common prefix is extracted only if a leaf has at least this many keys, or if its keys are long. The
/// common prefix of fewer keys would probably not be shared by the next key that is inserted.
const MIN_KEYS_FOR_PREFIX: usize = 8;

/// The size that counts towards the split limit [`MAX_NODE_BYTES`], for a leaf of `keys` keys that have
/// `total` bytes in all and a common prefix of `shared` bytes. The prefix counts once, plus 1/32 of it per
/// key. If a new key lacks the prefix, the prefix is copied back into every key, and the leaf stays that
/// large until it splits. The surcharge per key bounds this growth.
pub(super) fn weight(keys: usize, shared: usize, total: usize) -> usize {
    total - keys * shared + shared + keys * shared / 32
}

impl LeafKeys {
    pub(super) fn new(keys: Keys) -> LeafKeys {
        let mut keys = LeafKeys { prefix: Box::default(), suffixes: keys };
        keys.pack();
        keys.suffixes.shrink();
        keys
    }

    /// The total length of all keys, prefixes included.
    pub(super) fn byte_len(&self) -> usize {
        self.len() * self.prefix.len() + self.suffixes.byte_len()
    }

    pub(super) fn weight(&self) -> usize {
        weight(self.len(), self.prefix.len(), self.byte_len())
    }

    /// The key at a position, assembled in `buffer` if there is a prefix.
    pub(super) fn get<'a>(&'a self, at: usize, buffer: &'a mut Vec<u8>) -> &'a [u8] {
        if self.prefix.is_empty() {
            return self.suffixes.get(at);
        }
        buffer.clear();
        buffer.extend_from_slice(&self.prefix);
        buffer.extend_from_slice(self.suffixes.get(at));
        buffer
    }

    #[cfg(test)]
    pub(super) fn iter(&self) -> impl Iterator<Item = Vec<u8>> {
        (0..self.len()).map(|at| self.get(at, &mut Vec::new()).to_vec())
    }

    pub(super) fn insert(&mut self, at: usize, key: &[u8]) {
        // If the new key lacks the prefix, the prefix shrinks to the part that this key shares. The rest of
        // the old prefix moves to the front of every suffix.
        if !key.starts_with(&self.prefix) {
            let shared = common_length(&self.prefix, key);
            let mut suffixes = Keys::new();
            (0..self.len())
                .for_each(|at| suffixes.push_joined(&self.prefix[shared..], self.suffixes.get(at)));
            (self.prefix, self.suffixes) = (self.prefix[..shared].into(), suffixes);
        }
        self.suffixes.insert(at, &key[self.prefix.len()..]);
    }

    /// The position that splits the keys into two halves of similar length in bytes, with at least one key
    /// each.
    pub(super) fn middle(&self) -> usize {
        self.suffixes.middle()
    }

    /// Keeps the first `at` keys and returns the others.
    pub(super) fn split_off(&mut self, at: usize) -> LeafKeys {
        let mut right = LeafKeys { prefix: self.prefix.clone(), suffixes: self.suffixes.split_off(at) };
        self.pack();
        right.pack();
        right
    }

    /// Appends the complete keys at these positions to `keys`.
    pub(super) fn copy_to(&self, keys: &mut Keys, which: impl Iterator<Item = usize>) {
        which.for_each(|at| keys.push_joined(&self.prefix, self.suffixes.get(at)));
    }

    /// Extends the prefix as far as all keys share it.
    fn pack(&mut self) {
        if self.len() < MIN_KEYS_FOR_PREFIX && self.suffixes.byte_len() < MAX_NODE_BYTES / 8 {
            return;
        }
        // The keys are sorted, so all of them share what the first and the last share.
        let first = self.suffixes.get(0);
        let last = self.suffixes.get(self.len() - 1);
        let more = common_length(first, last);
        if more == 0 {
            return;
        }
        let prefix = [&self.prefix[..], &first[..more]].concat();
        let mut suffixes = Keys::with_capacity(self.len(), self.suffixes.byte_len() - more * self.len());
        (0..self.len()).for_each(|at| suffixes.push(&self.suffixes.get(at)[more..]));
        (self.prefix, self.suffixes) = (prefix.into(), suffixes);
    }
}

impl Sorted for LeafKeys {
    fn len(&self) -> usize {
        self.suffixes.len()
    }

    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        match key.strip_prefix(&*self.prefix) {
            Some(rest) => self.suffixes.search(rest),
            // A key without the prefix is less or greater than all of them.
            None => Err(if key < &*self.prefix { 0 } else { self.len() }),
        }
    }
}
