//! The permitted keys, as a union of intervals.
//!
//! Like a request, a permission has a key and a range end. It covers only the key if the range end is empty,
//! the key and all later keys if the range end is the byte zero, and otherwise the keys from the key to just
//! before the range end. A permission with an empty key or an end that is not above its key covers nothing.
//! etcd no longer accepts such permissions, but older versions stored them.

use api::key_range::KeyRange;
use bytes::Bytes;

/// The end of an interval. The order of the variants makes an open one the greatest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    /// Excludes this key.
    Before(Bytes),
    /// The interval has no end.
    Open,
}

/// A set of keys: sorted intervals that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges(Vec<(Bytes, End)>);

/// The range end of a range without an upper bound.
const OPEN: &[u8] = b"\0";

/// The interval of a permission; `None` if it covers nothing.
fn interval(key: &Bytes, range_end: &Bytes) -> Option<(Bytes, End)> {
    if key.is_empty() {
        return None;
    }
    let end = match range_end.as_ref() {
        [] => End::Before([key.as_ref(), b"\0"].concat().into()),
        OPEN => End::Open,
        end if key.as_ref() < end => End::Before(range_end.clone()),
        _ => return None,
    };
    Some((key.clone(), end))
}

/// Whether a permission for this range may be granted: the key must not be empty, and the range must contain
/// at least one key.
pub fn is_grantable(key: &[u8], range_end: &[u8]) -> bool {
    !key.is_empty() && (range_end.is_empty() || range_end == OPEN || key < range_end)
}

impl Ranges {
    /// The union of permissions, each a key and a range end.
    pub fn union<'a>(permissions: impl IntoIterator<Item = (&'a Bytes, &'a Bytes)>) -> Ranges {
        Ranges::merged(permissions.into_iter().filter_map(|(key, end)| interval(key, end)).collect())
    }

    /// The union of several sets.
    pub(crate) fn of_all<'a>(sets: impl Iterator<Item = &'a Ranges>) -> Ranges {
        Ranges::merged(sets.flat_map(|set| set.0.iter().cloned()).collect())
    }

    fn merged(mut intervals: Vec<(Bytes, End)>) -> Ranges {
        // Counts steps, so that tests can bound the cost without a clock.
        planted::work::count(intervals.len());
        intervals.sort();
        let mut merged: Vec<(Bytes, End)> = Vec::with_capacity(intervals.len());
        for (start, end) in intervals {
            match merged.last_mut() {
                Some((_, last)) if reaches(last, &start) => *last = end.max(last.clone()),
                _ => merged.push((start, end)),
            }
        }
        Ranges(merged)
    }

    /// The end of the interval that contains `key`.
    fn end_from(&self, key: &[u8]) -> Option<&End> {
        let (_, end) = self.0[..self.0.partition_point(|(start, _)| start.as_ref() <= key)].last()?;
        (!matches!(end, End::Before(end) if end.as_ref() <= key)).then_some(end)
    }

    /// The parts of a range that are in the set, in order.
    pub(crate) fn within(&self, range: &KeyRange) -> Vec<KeyRange> {
        let first = self
            .0
            .partition_point(|(_, end)| matches!(end, End::Before(end) if end.as_ref() <= range.start()));
        let intervals = self.0[first..].iter().map(|(start, end)| match end {
            End::Before(end) => KeyRange::range(start.clone(), end.clone()),
            End::Open => KeyRange::From(start.clone()),
        });
        intervals.map(|one| one.intersection(range)).take_while(|part| !part.is_empty()).collect()
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Whether the sets together contain all keys of a request's range. As in etcd, if the range is empty because
/// its end is not above `key`, the sets must contain `key` itself.
pub(crate) fn cover<'a>(
    sets: impl Iterator<Item = &'a Ranges> + Clone,
    key: &[u8],
    range_end: &[u8],
) -> bool {
    let is_enough = |end: &End| match end {
        End::Before(end) => range_end != OPEN && range_end <= end.as_ref(),
        End::Open => true,
    };
    reach(sets, key, is_enough).is_some_and(is_enough)
}

/// The first key after `key` that none of the sets contains; `None` if they contain all later keys. One of
/// the sets must contain `key`.
pub(crate) fn next_gap<'a>(sets: impl Iterator<Item = &'a Ranges> + Clone, key: &[u8]) -> Option<&'a Bytes> {
    if let End::Before(end) = reach(sets, key, |_| false)? { Some(end) } else { None }
}

/// Follows adjacent and overlapping intervals of all sets from `key` on, and returns the end that it reaches.
/// It stops at a gap, or at the first end for which `is_enough` is true. `None` if no set contains `key`.
fn reach<'a>(
    sets: impl Iterator<Item = &'a Ranges> + Clone,
    key: &[u8],
    is_enough: impl Fn(&End) -> bool,
) -> Option<&'a End> {
    let mut from = key;
    let mut reached = None;
    loop {
        let mut has_advanced = false;
        for set in sets.clone() {
            let Some(end) = set.end_from(from) else { continue };
            match end {
                End::Before(next) if !is_enough(end) => {
                    (from, reached, has_advanced) = (next, Some(end), true)
                }
                _ => return Some(end),
            }
        }
        if !has_advanced {
            return reached;
        }
    }
}

/// Whether an interval with this end overlaps or touches one with this start.
fn reaches(end: &End, start: &[u8]) -> bool {
    match end {
        End::Before(end) => start <= end.as_ref(),
        End::Open => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Ranges {
        fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
            cover([self].into_iter(), key, range_end)
        }
    }

    /// Every string of at most three letters, of which one is the byte zero.
    fn strings() -> Vec<Bytes> {
        let mut strings = vec![Vec::new()];
        let mut from = 0;
        for _ in 0..3 {
            let to = strings.len();
            for at in from..to {
                for letter in [0, b'a', b'b', 0xff] {
                    let mut longer: Vec<u8> = strings[at].clone();
                    longer.push(letter);
                    strings.push(longer);
                }
            }
            from = to;
        }
        strings.into_iter().map(Bytes::from).collect()
    }

    /// Whether a range contains a key.
    fn holds(key: &[u8], range_end: &[u8], one: &[u8]) -> bool {
        match range_end {
            [] => one == key,
            [0] => one >= key,
            end => one >= key && one < end,
        }
    }

    /// A finite set of strings represents all keys: the borders of the ranges, which have at most three
    /// letters, and keys just after and far after each border.
    #[test]
    fn a_range_is_covered_exactly_if_each_of_its_keys_is_permitted() {
        let borders = strings();
        let mut world: Vec<Bytes> = borders.iter().filter(|key| !key.is_empty()).cloned().collect();
        world.extend(borders.iter().map(|border| Bytes::from([border.as_ref(), b"\0"].concat())));
        world.extend(borders.iter().map(|border| Bytes::from([border.as_ref(), b"zzzz"].concat())));
        let mut random = testkit::Random::new(7);
        let mut yes = 0;
        let mut no = 0;
        for case in 0..4_000 {
            let mut pick = || random.pick(&borders);
            let permissions: Vec<(Bytes, Bytes)> = (0..case % 5).map(|_| (pick(), pick())).collect();
            let roles = permissions.chunks(1 + case % 3);
            let ranges =
                Vec::from_iter(roles.map(|role| Ranges::union(role.iter().map(|(key, end)| (key, end)))));
            let permitted =
                |one: &Bytes| permissions.iter().any(|(key, end)| !key.is_empty() && holds(key, end, one));
            for _ in 0..20 {
                let mut key = pick();
                let mut end = pick();
                // Half of the ranges are related to a permission.
                if let Some((start, stop)) = permissions.first().filter(|_| end.len() < 3) {
                    (key, end) = (start.clone(), if key.len() < 3 { stop.clone() } else { end });
                }
                if key.is_empty() {
                    continue;
                }
                let is_of_none = !end.is_empty() && end.as_ref() != OPEN && end <= key;
                let expected = if is_of_none {
                    permitted(&key)
                } else {
                    world.iter().filter(|one| holds(&key, &end, one)).all(permitted)
                };
                assert_eq!(
                    cover(ranges.iter(), &key, &end),
                    expected,
                    "case {case}: [{key:?}, {end:?}) of {permissions:?}: {ranges:?}"
                );
                if expected { yes += 1 } else { no += 1 }
            }
        }
        assert!(yes > 2_000 && no > 2_000, "{yes} covered, {no} not");
    }

    fn of(permissions: &[(&'static str, &'static str)]) -> Ranges {
        let permissions: Vec<(Bytes, Bytes)> =
            permissions.iter().map(|(key, end)| (Bytes::from(*key), Bytes::from(*end))).collect();
        Ranges::union(permissions.iter().map(|(key, end)| (key, end)))
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let ranges = of(&[("c", "e"), ("a", "c")]);
        assert!(ranges.covers(b"b", b"d") && !ranges.covers(b"b", b"f") && !ranges.covers(b"e", b""));
        // The key `a`, and all keys after it up to `b`.
        assert!(of(&[("a", ""), ("a\0", "b")]).covers(b"a", b"b"));
        assert!(!of(&[("a", ""), ("a\0\0", "b")]).covers(b"a", b"b"));
    }

    /// From a security advisory of etcd: permission for one key must not permit watching all keys after it.
    #[test]
    fn permission_for_one_key_does_not_cover_the_keys_after_it() {
        assert!(of(&[("a", "")]).covers(b"a", b""));
        assert!(!of(&[("a", "")]).covers(b"a", b"\0"));
        assert!(!of(&[("a", "z")]).covers(b"a", b"\0"));
        assert!(of(&[("a", "\0")]).covers(b"b", b"\0") && of(&[("a", "\0")]).covers(b"b", b"c"));
    }

    #[test]
    fn a_permission_for_an_empty_range_permits_nothing() {
        for (key, end) in [("", ""), ("", "\0"), ("", "b"), ("b", "a"), ("b", "b")] {
            assert!(!is_grantable(key.as_bytes(), end.as_bytes()), "{key:?} {end:?}");
            assert!(of(&[(key, end)]).is_empty(), "{key:?} {end:?}");
        }
        assert!(is_grantable(b"a", b"") && is_grantable(b"a", b"\0") && is_grantable(b"a", b"b"));
        assert!(!of(&[("a", "\0")]).covers(b"", b"\0"), "no key is empty");
    }
}
