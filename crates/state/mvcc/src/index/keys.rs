//! The keys of one node, packed into one buffer.

use std::cmp::Ordering;

/// A sorted list of keys.
pub(super) trait Sorted {
    fn len(&self) -> usize;

    /// Returns `Ok` with the position of `key`, or `Err` with the position at which it would be inserted.
    fn search(&self, key: &[u8]) -> Result<usize, usize>;

    /// The number of keys less than this one.
    fn lower_bound(&self, key: &[u8]) -> usize {
        self.search(key).unwrap_or_else(|at| at)
    }

    /// The number of keys less than or equal to this one.
    fn upper_bound(&self, key: &[u8]) -> usize {
        self.search(key).map_or_else(|at| at, |at| at + 1)
    }
}

/// A sorted list of byte strings in one buffer.
///
/// Compared with separately allocated keys this saves a pointer, a length and the allocator's overhead per
/// key, keeps a binary search within few pages of memory, and makes copying a node a copy of bytes.
#[derive(Clone, Debug)]
pub(super) struct Keys {
    bytes: Vec<u8>,
    /// The offset of each key, and the end of the last one.
    offsets: Vec<u32>,
}

impl Keys {
    pub(super) fn new() -> Keys {
        Keys { bytes: Vec::new(), offsets: vec![0] }
    }

    /// With room for `keys` keys of `bytes` bytes in total.
    pub(super) fn with_capacity(keys: usize, bytes: usize) -> Keys {
        let mut offsets = Vec::with_capacity(keys + 1);
        offsets.push(0);
        Keys { bytes: Vec::with_capacity(bytes), offsets }
    }

    /// The total length of all keys.
    pub(super) fn byte_len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn get(&self, at: usize) -> &[u8] {
        &self.bytes[self.offsets[at] as usize..self.offsets[at + 1] as usize]
    }

    #[cfg(test)]
    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.len()).map(|at| self.get(at))
    }

    pub(super) fn insert(&mut self, at: usize, key: &[u8]) {
        let begin = self.offsets[at] as usize;
        let old_len = self.bytes.len();
        make_room(&mut self.bytes, key.len());
        make_room(&mut self.offsets, 1);
        self.bytes.resize(old_len + key.len(), 0);
        self.bytes.copy_within(begin..old_len, begin + key.len());
        self.bytes[begin..begin + key.len()].copy_from_slice(key);
        let len = to_u32(key.len());
        // Panics unless the largest offset fits in 32 bits, so the additions below cannot overflow.
        to_u32(self.bytes.len());
        self.offsets.insert(at, begin as u32);
        self.offsets[at + 1..].iter_mut().for_each(|offset| *offset += len);
    }

    pub(super) fn push(&mut self, key: &[u8]) {
        self.push_joined(key, &[]);
    }

    /// Appends the key that is the concatenation of `begin` and `end`.
    pub(super) fn push_joined(&mut self, begin: &[u8], end: &[u8]) {
        self.bytes.extend_from_slice(begin);
        self.bytes.extend_from_slice(end);
        self.offsets.push(to_u32(self.bytes.len()));
    }

    pub(super) fn remove(&mut self, at: usize) {
        let begin = self.offsets[at];
        let end = self.offsets[at + 1];
        self.bytes.drain(begin as usize..end as usize);
        self.offsets.remove(at);
        self.offsets[at..].iter_mut().for_each(|offset| *offset -= end - begin);
    }

    /// Keeps the first `at` keys and returns the others.
    pub(super) fn split_off(&mut self, at: usize) -> Keys {
        let begin = self.offsets[at];
        let bytes = self.bytes.split_off(begin as usize);
        let offsets = self.offsets[at..].iter().map(|offset| offset - begin).collect();
        self.offsets.truncate(at + 1);
        // If keys are inserted in ascending order, this left half never grows again. So its spare capacity is
        // freed.
        self.bytes.shrink_to_fit();
        Keys { bytes, offsets }
    }

    /// The position that splits the keys into two halves of similar length in bytes, with at least one key
    /// each.
    pub(super) fn middle(&self) -> usize {
        let half = to_u32(self.byte_len() / 2);
        self.offsets.partition_point(|&offset| offset < half).clamp(1, self.len() - 1)
    }

    /// Adds keys that are all greater than the present ones.
    pub(super) fn append(&mut self, other: &Keys) {
        let base = to_u32(self.bytes.len());
        // Panics unless the largest offset fits in 32 bits.
        to_u32(self.bytes.len() + other.bytes.len());
        self.bytes.extend_from_slice(&other.bytes);
        self.offsets.extend(other.offsets[1..].iter().map(|offset| base + offset));
    }

    pub(super) fn shrink(&mut self) {
        self.bytes.shrink_to_fit();
        self.offsets.shrink_to_fit();
    }
}

impl Sorted for Keys {
    fn len(&self) -> usize {
        self.offsets.len() - 1
    }

    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = (low + high) / 2;
            match compare(self.get(middle), key) {
                Ordering::Less => low = middle + 1,
                Ordering::Greater => high = middle,
                Ordering::Equal => return Ok(middle),
            }
        }
        Err(low)
    }
}

/// Compares two keys bytewise. Short keys of one node differ within a few bytes, so comparing them inline is
/// faster than calling `memcmp`.
#[inline]
fn compare(mut left: &[u8], mut right: &[u8]) -> Ordering {
    if left.len() > 128 {
        return left.cmp(right);
    }
    while let (Some((a, rest_a)), Some((b, rest_b))) = (left.split_first_chunk(), right.split_first_chunk()) {
        if a != b {
            return u64::from_be_bytes(*a).cmp(&u64::from_be_bytes(*b));
        }
        (left, right) = (rest_a, rest_b);
    }
    left.iter().zip(right).find(|(a, b)| a != b).map_or(left.len().cmp(&right.len()), |(a, b)| a.cmp(b))
}

/// Reserves space for `more` elements. The vector grows by a quarter and does not double: every node has
/// several vectors, and doubling would leave a third of their memory unused.
pub(super) fn make_room<T>(vec: &mut Vec<T>, more: usize) {
    if vec.capacity() - vec.len() < more {
        vec.reserve_exact(more.max(vec.len() / 4));
    }
}

/// Converts a length to an offset of 32 bits, and panics if it does not fit. A node splits long before its
/// keys reach 4 GiB.
fn to_u32(len: usize) -> u32 {
    u32::try_from(len).expect("the keys of a node are shorter than 4 GiB")
}

/// The shortest string that is greater than `left` and not greater than `right`: the separator between two
/// children.
pub(super) fn separator<'a>(left: &[u8], right: &'a [u8]) -> &'a [u8] {
    assert!(left < right, "keys to the left of a border are less than those to the right");
    &right[..common_length(left, right) + 1]
}

/// The length of the common prefix of two byte strings. It compares blocks of 16 bytes first, which is much
/// faster than comparing single bytes.
pub(crate) fn common_length(one: &[u8], other: &[u8]) -> usize {
    const BLOCK: usize = 16;
    let blocks = one.as_chunks::<BLOCK>().0.iter().zip(other.as_chunks::<BLOCK>().0);
    let whole = BLOCK * blocks.take_while(|(a, b)| a == b).count();
    whole + one[whole..].iter().zip(&other[whole..]).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_keys_behave_as_a_vector_of_strings() {
        let mut keys = Keys::new();
        let mut twin: Vec<Vec<u8>> = Vec::new();
        let mut random = testkit::Random::new(1);
        for step in 0..5_000 {
            let key = format!("{:x}", random.below(1 << 12)).into_bytes();
            assert_eq!(keys.search(&key), twin.binary_search(&key), "step {step}");
            match keys.search(&key) {
                Err(at) => {
                    keys.insert(at, &key);
                    twin.insert(at, key);
                }
                Ok(at) if step % 3 != 0 => {
                    keys.remove(at);
                    twin.remove(at);
                }
                Ok(at) => {
                    let right = keys.split_off(at);
                    assert!(keys.iter().eq(twin[..at].iter()) && right.iter().eq(twin[at..].iter()));
                    keys.append(&right);
                }
            }
            assert!(keys.iter().eq(twin.iter()), "step {step}");
            assert_eq!((keys.len(), keys.byte_len()), (twin.len(), twin.concat().len()));
        }
    }

    #[test]
    fn a_separator_is_short_and_separates() {
        for (left, right, expected) in [
            ("a", "b", "b"),
            ("abc", "abd", "abd"),
            ("ab", "abcd", "abc"),
            ("/registry/pods/x9", "/registry/services/y", "/registry/s"),
        ] {
            let found = separator(left.as_bytes(), right.as_bytes());
            assert_eq!(found, expected.as_bytes());
            assert!(left.as_bytes() < found && found <= right.as_bytes());
        }
    }
}
