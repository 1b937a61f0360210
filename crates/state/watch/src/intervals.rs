//! An interval tree: finds the ranges that contain a key.
//!
//! It is a treap ordered by the ranges' starts, and each node stores the greatest end in its subtree. A
//! search skips a subtree whose greatest end is not above the key, and the right subtree of a node whose
//! start is above the key. So a search takes O(log n + hits) unless ranges are nested very deeply. The tree
//! changes in place, since thousands of ranges may be added and removed per second. Priorities are hashes of
//! a counter, so the same calls always build the same tree.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::mix::mix;

/// The position that stands for no node.
const NIL: u32 = u32::MAX;

/// A map from ranges `[start, end)` to `V`. An end of `None` is above all keys.
#[derive(Debug)]
pub(crate) struct Intervals<V> {
    nodes: Vec<Node<V>>,
    /// The positions in `nodes` of removed nodes, which new nodes reuse.
    free: Vec<u32>,
    root: u32,
    /// The number of nodes ever created. The hash of this number is the newest node's priority.
    inserted: u64,
}

#[derive(Debug)]
struct Node<V> {
    start: Bytes,
    end: Option<Bytes>,
    /// The greatest end in the subtree of this node.
    max_end: Option<Bytes>,
    value: V,
    priority: u64,
    left: u32,
    right: u32,
}

impl<V> Default for Intervals<V> {
    fn default() -> Self {
        Intervals { nodes: Vec::new(), free: Vec::new(), root: NIL, inserted: 0 }
    }
}

/// Compares ends; `None` is above all others.
fn compare_ends(a: Option<&Bytes>, b: Option<&Bytes>) -> Ordering {
    match (a, b) {
        (None, None) => Ordering::Equal,
        (None, Some(_)) => Ordering::Greater,
        (Some(_), None) => Ordering::Less,
        (Some(a), Some(b)) => a.cmp(b),
    }
}

fn is_above(end: Option<&Bytes>, key: &[u8]) -> bool {
    end.is_none_or(|end| end.as_ref() > key)
}

impl<V: Default> Intervals<V> {
    /// The value of exactly this range.
    pub(crate) fn get_mut(&mut self, start: &Bytes, end: Option<&Bytes>) -> Option<&mut V> {
        let found = self.find(start, end)?;
        Some(&mut self.nodes[found as usize].value)
    }

    /// The value of exactly this range, created if necessary.
    pub(crate) fn entry(&mut self, start: &Bytes, end: Option<&Bytes>) -> &mut V {
        let found = match self.find(start, end) {
            Some(found) => found,
            None => {
                let node = self.allocate(start.clone(), end.cloned());
                self.root = self.insert(self.root, node);
                node
            }
        };
        &mut self.nodes[found as usize].value
    }

    /// Removes exactly this range.
    pub(crate) fn remove(&mut self, start: &Bytes, end: Option<&Bytes>) {
        self.root = self.remove_from(self.root, start, end);
    }

    /// Calls `hit` with the value of every range that contains `key`, in order, until it returns false.
    /// Returns true if `hit` never returned false.
    pub(crate) fn stab(&self, key: &[u8], mut hit: impl FnMut(&V) -> bool) -> bool {
        self.walk(self.root, key, &mut hit)
    }

    fn walk(&self, at: u32, key: &[u8], hit: &mut impl FnMut(&V) -> bool) -> bool {
        let Some(node) = self.nodes.get(at as usize) else { return true };
        if !is_above(node.max_end.as_ref(), key) {
            return true;
        }
        if !self.walk(node.left, key, hit) {
            return false;
        }
        if node.start.as_ref() > key {
            return true;
        }
        if is_above(node.end.as_ref(), key) && !hit(&node.value) {
            return false;
        }
        self.walk(node.right, key, hit)
    }

    fn find(&self, start: &Bytes, end: Option<&Bytes>) -> Option<u32> {
        let mut at = self.root;
        while let Some(node) = self.nodes.get(at as usize) {
            match node.order(start, end) {
                Ordering::Equal => return Some(at),
                Ordering::Less => at = node.right,
                Ordering::Greater => at = node.left,
            }
        }
        None
    }

    /// Allocates a node that is not linked into the tree yet, and returns its position.
    fn allocate(&mut self, start: Bytes, end: Option<Bytes>) -> u32 {
        self.inserted += 1;
        let priority = mix(self.inserted);
        let max_end = end.clone();
        let node = Node { start, end, max_end, value: V::default(), priority, left: NIL, right: NIL };
        match self.free.pop() {
            Some(slot) => {
                self.nodes[slot as usize] = node;
                slot
            }
            None => {
                self.nodes.push(node);
                u32::try_from(self.nodes.len() - 1).expect("fewer than 2^32 ranges")
            }
        }
    }

    /// Inserts the node `new` into the subtree `at`, and returns the subtree's new root.
    fn insert(&mut self, at: u32, new: u32) -> u32 {
        if at == NIL {
            return new;
        }
        if self.nodes[new as usize].priority > self.nodes[at as usize].priority {
            let start = self.nodes[new as usize].start.clone();
            let end = self.nodes[new as usize].end.clone();
            let (left, right) = self.split(at, &start, end.as_ref());
            self.nodes[new as usize].left = left;
            self.nodes[new as usize].right = right;
            self.update_max_end(new);
            return new;
        }
        let node = &self.nodes[new as usize];
        // Whether the node `at` sorts before the new one, which then belongs to its right.
        let below = self.nodes[at as usize].order(&node.start, node.end.as_ref()) == Ordering::Less;
        let side = if below { self.nodes[at as usize].right } else { self.nodes[at as usize].left };
        let side = self.insert(side, new);
        let parent = &mut self.nodes[at as usize];
        *(if below { &mut parent.right } else { &mut parent.left }) = side;
        self.update_max_end(at);
        at
    }

    /// Splits the subtree `at` into the nodes that sort before the range from `start` to `end`, and those
    /// that sort after it. Returns the roots of both parts.
    fn split(&mut self, at: u32, start: &Bytes, end: Option<&Bytes>) -> (u32, u32) {
        if at == NIL {
            return (NIL, NIL);
        }
        if self.nodes[at as usize].order(start, end) == Ordering::Less {
            let (left, right) = self.split(self.nodes[at as usize].right, start, end);
            self.nodes[at as usize].right = left;
            self.update_max_end(at);
            (at, right)
        } else {
            let (left, right) = self.split(self.nodes[at as usize].left, start, end);
            self.nodes[at as usize].left = right;
            self.update_max_end(at);
            (left, at)
        }
    }

    /// Removes a range from the subtree `at`, and returns the subtree's new root.
    fn remove_from(&mut self, at: u32, start: &Bytes, end: Option<&Bytes>) -> u32 {
        let Some(node) = self.nodes.get(at as usize) else { return NIL };
        match node.order(start, end) {
            Ordering::Equal => {
                let left = node.left;
                let right = node.right;
                self.free.push(at);
                return self.join(left, right);
            }
            Ordering::Less => {
                let right = self.remove_from(node.right, start, end);
                self.nodes[at as usize].right = right;
            }
            Ordering::Greater => {
                let left = self.remove_from(node.left, start, end);
                self.nodes[at as usize].left = left;
            }
        }
        self.update_max_end(at);
        at
    }

    /// Joins two subtrees, of which `left` has the lower ranges, and returns the new root.
    fn join(&mut self, left: u32, right: u32) -> u32 {
        if left == NIL || right == NIL {
            return if left == NIL { right } else { left };
        }
        if self.nodes[left as usize].priority > self.nodes[right as usize].priority {
            let joined = self.join(self.nodes[left as usize].right, right);
            self.nodes[left as usize].right = joined;
            self.update_max_end(left);
            left
        } else {
            let joined = self.join(left, self.nodes[right as usize].left);
            self.nodes[right as usize].left = joined;
            self.update_max_end(right);
            right
        }
    }

    /// Recomputes the greatest end of a subtree after its children changed.
    fn update_max_end(&mut self, at: u32) {
        let node = &self.nodes[at as usize];
        let mut max_end = node.end.as_ref();
        for child in [node.left, node.right] {
            if let Some(child) = self.nodes.get(child as usize)
                && compare_ends(child.max_end.as_ref(), max_end) == Ordering::Greater
            {
                max_end = child.max_end.as_ref();
            }
        }
        let max_end = max_end.cloned();
        self.nodes[at as usize].max_end = max_end;
    }
}

impl<V> Node<V> {
    fn order(&self, start: &Bytes, end: Option<&Bytes>) -> Ordering {
        self.start.cmp(start).then_with(|| compare_ends(self.end.as_ref(), end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares the tree with a list of random ranges over one-letter keys.
    #[test]
    fn a_query_finds_the_same_intervals_as_a_list() {
        let mut tree: Intervals<u64> = Intervals::default();
        let mut list: Vec<(Bytes, Option<Bytes>, u64)> = Vec::new();
        for round in 0..20_000u64 {
            let dice = mix(round);
            let letter = |n: u64| Bytes::from(vec![b'a' + (n % 16) as u8]);
            let start = letter(dice >> 8);
            let end = (!(dice >> 40).is_multiple_of(8)).then(|| letter(dice >> 16));
            if end.as_ref().is_some_and(|end| *end <= start) {
                continue;
            }
            let known = list.iter().position(|(s, e, _)| (s, e) == (&start, &end));
            if dice.is_multiple_of(2) {
                *tree.entry(&start, end.as_ref()) = round;
                match known {
                    Some(at) => list[at].2 = round,
                    None => list.push((start, end, round)),
                }
            } else {
                tree.remove(&start, end.as_ref());
                if let Some(at) = known {
                    list.swap_remove(at);
                }
            }
            let key = letter(dice >> 24);
            let mut found = Vec::new();
            assert!(tree.stab(&key, |value| {
                found.push(*value);
                true
            }));
            let mut wanted: Vec<_> = list
                .iter()
                .filter(|(s, e, _)| *s <= key && is_above(e.as_ref(), &key))
                .map(|(_, _, value)| *value)
                .collect();
            found.sort_unstable();
            wanted.sort_unstable();
            assert_eq!(found, wanted, "round {round}");
        }
        assert!(list.len() > 20, "the test must hold ranges to mean anything: {}", list.len());
    }
}
