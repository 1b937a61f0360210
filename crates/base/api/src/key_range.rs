//! The range of keys for the fields `key` and `range_end` of a request.
//!
//! In messages a range consists of two byte strings, and the second has special values:
//!
//! | `range_end`            | meaning                      | here                  |
//! | ---------------------- | ---------------------------- | --------------------- |
//! | empty                  | the one key `key`            | [`KeyRange::Key`]     |
//! | the single byte 0      | every key from `key` onwards | [`KeyRange::From`]    |
//! | greater than `key`     | `key` up to, not including   | [`KeyRange::Range`]   |
//! | anything else          | nothing at all               | [`KeyRange::Empty`]   |
//!
//! The third and fourth rows are different variants, so that no code can walk an inverted range. The empty
//! key does not exist, so the smallest key is the single byte 0, and the range of all keys is `From` that
//! key. The caller must handle a request whose `key` is empty: reads and writes fail, and a watch uses the
//! smallest key instead.

use std::ops::{Bound, RangeBounds};

use bytes::Bytes;

/// The smallest key, and the `range_end` of a range without end.
const ZERO: &[u8] = &[0];

/// The keys that a request selects: a single key, an interval, all keys from a start key onwards, or none.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KeyRange {
    /// Exactly this key.
    Key(Bytes),
    /// The keys from `start` up to but not including `end`; `start < end` always.
    Range {
        /// The first key that may be in the range.
        start: Bytes,
        /// The first key after the range.
        end: Bytes,
    },
    /// Every key that is this one or greater.
    From(Bytes),
    /// No key.
    Empty,
}

impl KeyRange {
    /// The range for the two fields of a request.
    pub fn from_request(key: &Bytes, range_end: &Bytes) -> KeyRange {
        match range_end.as_ref() {
            [] => KeyRange::Key(key.clone()),
            ZERO => KeyRange::From(key.clone()),
            _ => KeyRange::range(key.clone(), range_end.clone()),
        }
    }

    /// The keys from `start` up to but not including `end`. Unlike `range_end`, `end` has no special values.
    pub fn range(start: Bytes, end: Bytes) -> KeyRange {
        if start < end { KeyRange::Range { start, end } } else { KeyRange::Empty }
    }

    /// All keys.
    pub fn all() -> KeyRange {
        KeyRange::From(Bytes::from_static(ZERO))
    }

    /// Every key that begins with `prefix`; all keys when it is empty.
    pub fn prefix(prefix: &Bytes) -> KeyRange {
        if prefix.is_empty() {
            return KeyRange::all();
        }
        KeyRange::from_request(prefix, &prefix_end(prefix))
    }

    /// Whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            KeyRange::Key(only) => only == key,
            KeyRange::Range { start, end } => start.as_ref() <= key && key < end.as_ref(),
            KeyRange::From(start) => start.as_ref() <= key,
            KeyRange::Empty => false,
        }
    }

    /// The keys that are in both ranges.
    pub fn intersection(&self, other: &KeyRange) -> KeyRange {
        use KeyRange::{Empty, From, Key, Range};
        match (self, other) {
            (Key(key), range) | (range, Key(key)) if range.contains(key) => Key(key.clone()),
            (Key(_) | Empty, _) | (_, Key(_) | Empty) => Empty,
            (From(start), From(from)) => From(start.max(from).clone()),
            (Range { start, end }, From(from)) | (From(from), Range { start, end }) => {
                KeyRange::range(start.max(from).clone(), end.clone())
            }
            (Range { start, end }, Range { start: from, end: to }) => {
                KeyRange::range(start.max(from).clone(), end.min(to).clone())
            }
        }
    }

    /// Whether no key can be in the range.
    pub fn is_empty(&self) -> bool {
        matches!(self, KeyRange::Empty)
    }

    /// Whether the two ranges have at least one key in common.
    pub fn overlaps(&self, other: &KeyRange) -> bool {
        let first = self.start().max(other.start());
        self.contains(first) && other.contains(first)
    }

    /// The smallest key that may be in the range. For [`KeyRange::Empty`], this is the empty string.
    pub fn start(&self) -> &[u8] {
        match self {
            KeyRange::Key(start) | KeyRange::Range { start, .. } | KeyRange::From(start) => start,
            KeyRange::Empty => &[],
        }
    }

    /// The end of the range, for ordered maps of the standard library.
    pub fn end(&self) -> Bound<&[u8]> {
        match self {
            KeyRange::Key(only) => Bound::Included(only),
            KeyRange::Range { end, .. } => Bound::Excluded(end),
            KeyRange::From(_) => Bound::Unbounded,
            KeyRange::Empty => Bound::Excluded(&[]),
        }
    }
}

/// `map.range::<[u8], _>(&range)` walks exactly the keys of the range, and never panics: an empty range is
/// the half-open interval from the empty key to itself.
impl RangeBounds<[u8]> for KeyRange {
    fn start_bound(&self) -> Bound<&[u8]> {
        Bound::Included(self.start())
    }

    fn end_bound(&self) -> Bound<&[u8]> {
        self.end()
    }
}

/// The `range_end` for all keys with a prefix, with the prefix as `key`.
///
/// It is the prefix up to its last byte that is not 255, with that byte raised by one. If there is no such
/// byte, no key sorts after those with the prefix, and the result is the single byte 0, which means no upper
/// bound.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    match prefix.iter().rposition(|&byte| byte != 0xff) {
        Some(last) => {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            Bytes::from(end)
        }
        None => Bytes::from_static(ZERO),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeMap;

    use super::*;

    fn range(key: &'static [u8], end: &'static [u8]) -> KeyRange {
        KeyRange::from_request(&Bytes::from_static(key), &Bytes::from_static(end))
    }

    /// What etcd's index does with the two fields, written as plainly as it can be: one key without an end,
    /// else everything not below `key` and, unless the end is the single byte 0, below the end.
    fn model(key: &[u8], end: &[u8], probe: &[u8]) -> bool {
        if end.is_empty() {
            return probe == key;
        }
        probe >= key && (end == ZERO || probe < end)
    }

    /// Every string of up to two letters over an alphabet that holds both extremes of a byte.
    fn strings() -> Vec<Vec<u8>> {
        let letters = [0u8, 1, b'a', b'b', 0xfe, 0xff];
        let mut all = vec![vec![]];
        all.extend(letters.map(|x| vec![x]));
        all.extend(letters.iter().flat_map(|&x| letters.map(|y| vec![x, y])));
        all
    }

    #[test]
    fn every_small_range_has_the_same_keys_as_in_etcd() {
        let strings = strings();
        let map: BTreeMap<Vec<u8>, ()> = strings.iter().skip(1).map(|key| (key.clone(), ())).collect();
        for key in &strings {
            for end in &strings {
                let range =
                    KeyRange::from_request(&Bytes::copy_from_slice(key), &Bytes::copy_from_slice(end));
                let mut expected = Vec::new();
                for probe in strings.iter().filter(|probe| !probe.is_empty()) {
                    let inside = model(key, end, probe);
                    assert_eq!(range.contains(probe), inside, "{range:?} and {probe:?}");
                    if inside {
                        expected.push(probe.clone());
                    }
                }
                expected.sort();
                let bounds = (range.start_bound(), range.end_bound());
                let walked: Vec<_> = map.range::<[u8], _>(bounds).map(|(key, ())| key.clone()).collect();
                assert_eq!(walked, expected, "{range:?}");
                if range.is_empty() {
                    assert!(expected.is_empty(), "{range:?} holds {expected:?}");
                }
            }
        }
    }

    #[test]
    fn all_four_kinds_of_ranges_are_recognised() {
        assert_eq!(range(b"a", b""), KeyRange::Key(Bytes::from_static(b"a")));
        assert_eq!(range(b"a", b"\0"), KeyRange::From(Bytes::from_static(b"a")));
        assert_eq!(
            range(b"a", b"c"),
            KeyRange::Range { start: Bytes::from_static(b"a"), end: Bytes::from_static(b"c") }
        );
        assert_eq!(range(b"a", b"a"), KeyRange::Empty);
        assert_eq!(range(b"b", b"a"), KeyRange::Empty);
        assert_eq!(range(b"\0", b"\0"), KeyRange::all());
    }

    #[test]
    fn a_prefix_range_holds_exactly_the_keys_with_the_prefix() {
        for prefix in strings() {
            let range = KeyRange::prefix(&Bytes::copy_from_slice(&prefix));
            for key in strings().iter().filter(|key| !key.is_empty()) {
                assert_eq!(range.contains(key), key.starts_with(&prefix), "{prefix:?} {key:?} {range:?}");
            }
        }
        assert_eq!(prefix_end(b"ab\xff\xff").as_ref(), b"ac");
        assert_eq!(prefix_end(b"\xff\xff").as_ref(), b"\0");
        assert_eq!(prefix_end(b"").as_ref(), b"\0");
    }
}
