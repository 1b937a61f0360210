//! Validates requests before they are proposed or served, independent of the state.
//!
//! The order of checks and the errors are etcd 3.7.1's. etcd 3.5.1 ignores unknown sort orders and targets,
//! and has no `RangeStream`.

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;

use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

use crate::rejection::Rejection;

/// Checks a range, alone or in a transaction.
///
/// # Errors
/// [`Rejection::EmptyKey`], [`Rejection::InvalidSortOption`].
pub fn range(request: &RangeRequest) -> Result<(), Rejection> {
    if request.key.is_empty() {
        return Err(Rejection::EmptyKey);
    }
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err()
    {
        return Err(Rejection::InvalidSortOption);
    }
    Ok(())
}

/// Checks a streamed range, which must have no revision filters, and no sort order other than ascending keys.
/// As in etcd, a sort target without an order is allowed.
///
/// # Errors
/// Those of [`range`], then [`Rejection::StreamOrder`], [`Rejection::StreamFilter`].
pub fn range_stream(request: &RangeRequest) -> Result<(), Rejection> {
    range(request)?;
    let order = request.sort_order();
    let target = request.sort_target();
    if order != SortOrder::None && (target, order) != (SortTarget::Key, SortOrder::Ascend) {
        return Err(Rejection::StreamOrder);
    }
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    if filters != [0; 4] {
        return Err(Rejection::StreamFilter);
    }
    Ok(())
}

/// Checks a put, alone or in a transaction.
///
/// # Errors
/// [`Rejection::EmptyKey`], [`Rejection::ValueProvided`], [`Rejection::LeaseProvided`].
pub fn put(request: &PutRequest) -> Result<(), Rejection> {
    if request.key.is_empty() {
        return Err(Rejection::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Rejection::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Rejection::LeaseProvided);
    }
    Ok(())
}

/// Checks a deletion, alone or in a transaction.
///
/// # Errors
/// [`Rejection::EmptyKey`].
pub fn delete_range(request: &DeleteRangeRequest) -> Result<(), Rejection> {
    if request.key.is_empty() { Err(Rejection::EmptyKey) } else { Ok(()) }
}

/// Checks a transaction: first the form of each part, then that no key is written twice.
///
/// # Errors
/// [`Rejection::TooManyOps`], the errors of the parts, [`Rejection::KeyNotFound`] for an empty operation, and
/// last [`Rejection::DuplicateKey`].
pub fn txn(request: &TxnRequest, max_ops: usize) -> Result<(), Rejection> {
    check_parts(request, max_ops)?;
    Writes::of(&request.success)?;
    Writes::of(&request.failure)?;
    Ok(())
}

/// Each of a transaction's three lists may have `max_ops` elements. For a nested transaction the limit is
/// reduced by the length of its parent's longest list.
fn check_parts(request: &TxnRequest, max_ops: usize) -> Result<(), Rejection> {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let Some(left) = max_ops.checked_sub(longest) else { return Err(Rejection::TooManyOps) };
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Rejection::EmptyKey);
    }
    request.success.iter().chain(&request.failure).try_for_each(|op| match &op.request {
        Some(Request::RequestRange(request)) => range(request),
        Some(Request::RequestPut(request)) => put(request),
        Some(Request::RequestDeleteRange(request)) => delete_range(request),
        Some(Request::RequestTxn(request)) => check_parts(request, left),
        None => Err(Rejection::KeyNotFound),
    })
}

/// The keys that a list of operations may write, with both branches of nested transactions.
#[derive(Default)]
struct Writes<'a> {
    puts: HashSet<&'a [u8]>,
    deletes: Intervals<'a>,
}

impl<'a> Writes<'a> {
    /// Two puts of one key conflict, and so do a put and a deletion of its key; two deletions do not. The
    /// branches of a nested transaction exclude each other, so they may write the same key.
    ///
    /// A deletion in a nested transaction conflicts with puts of later nested transactions and of its parent,
    /// but not with puts of earlier nested transactions, as in etcd.
    fn of(ops: &'a [RequestOp]) -> Result<Self, Rejection> {
        let mut writes = Writes::default();
        for op in ops {
            if let Some(Request::RequestDeleteRange(delete)) = &op.request {
                writes.deletes.insert(&delete.key, &delete.range_end);
            }
        }
        for op in ops {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                let success = Writes::of(&nested.success)?;
                let failure = Writes::of(&nested.failure)?;
                for key in success.puts.iter().chain(&failure.puts) {
                    if writes.puts.contains(key) || writes.deletes.contains(key) {
                        return Err(Rejection::DuplicateKey);
                    }
                }
                writes.absorb(success);
                writes.absorb(failure);
            }
        }
        for op in ops {
            if let Some(Request::RequestPut(put)) = &op.request
                && (writes.deletes.contains(&put.key) || !writes.puts.insert(&put.key))
            {
                return Err(Rejection::DuplicateKey);
            }
        }
        Ok(writes)
    }

    fn absorb(&mut self, mut other: Writes<'a>) {
        // The smaller set is merged into the larger one, so deep nesting takes at most n log n.
        if self.puts.len() < other.puts.len() {
            std::mem::swap(&mut self.puts, &mut other.puts);
        }
        self.puts.extend(other.puts);
        if self.deletes.0.len() < other.deletes.0.len() {
            std::mem::swap(&mut self.deletes, &mut other.deletes);
        }
        for (start, end) in other.deletes.0 {
            self.deletes.add(start, end);
        }
    }
}

/// The end of an interval of keys.
#[derive(Clone, Copy)]
enum End<'a> {
    /// Excludes this key.
    Excluded(&'a [u8]),
    /// Includes this key.
    Included(&'a [u8]),
    /// The interval has no end.
    Unbounded,
}

impl End<'_> {
    fn admits(&self, key: &[u8]) -> bool {
        match self {
            End::Excluded(end) => key < *end,
            End::Included(last) => key <= *last,
            End::Unbounded => true,
        }
    }
}

impl<'a> End<'a> {
    /// The upper bound for the starts of the intervals that overlap or touch an interval with this end.
    fn bound(self) -> Bound<&'a [u8]> {
        match self {
            End::Excluded(key) | End::Included(key) => Bound::Included(key),
            End::Unbounded => Bound::Unbounded,
        }
    }

    /// Returns whichever of the two ends reaches further.
    fn later(self, other: Self) -> Self {
        // The sort key of an end: `Unbounded` sorts last, and for the same key an included end follows an
        // excluded one.
        let place = |end| match end {
            End::Excluded(key) => (false, key, false),
            End::Included(key) => (false, key, true),
            End::Unbounded => (true, [].as_slice(), true),
        };
        if place(self) >= place(other) { self } else { other }
    }
}

/// A union of disjoint intervals of keys, by start.
#[derive(Default)]
struct Intervals<'a>(BTreeMap<&'a [u8], End<'a>>);

impl<'a> Intervals<'a> {
    /// Adds the range of a deletion.
    fn insert(&mut self, key: &'a [u8], range_end: &'a [u8]) {
        if range_end.is_empty() {
            self.add(key, End::Included(key));
        } else if range_end == [0] {
            self.add(key, End::Unbounded);
        } else if key < range_end {
            self.add(key, End::Excluded(range_end));
        }
    }

    fn add(&mut self, mut start: &'a [u8], mut end: End<'a>) {
        // Merge every interval that begins inside the new one, and the one before it if it overlaps.
        while let Some((&other, &other_end)) =
            self.0.range::<&[u8], _>((Bound::Unbounded, end.bound())).next_back()
        {
            if other < start && !other_end.admits(start) {
                break;
            }
            self.0.remove(other);
            start = start.min(other);
            end = end.later(other_end);
        }
        self.0.insert(start, end);
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.0.range(..=key).next_back().is_some_and(|(_, end)| end.admits(key))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use testkit::Random;

    use super::*;

    /// etcd's own algorithm, with lists and quadratic searches.
    #[derive(Default)]
    struct Naive {
        puts: Vec<Bytes>,
        deletes: Vec<(Bytes, Bytes)>,
    }

    impl Naive {
        fn of(ops: &[RequestOp]) -> Option<Naive> {
            let mut all = Naive::default();
            for op in ops {
                if let Some(Request::RequestDeleteRange(delete)) = &op.request {
                    all.deletes.push((delete.key.clone(), delete.range_end.clone()));
                }
            }
            for op in ops {
                let Some(Request::RequestTxn(nested)) = &op.request else { continue };
                let then = Naive::of(&nested.success)?;
                let other = Naive::of(&nested.failure)?;
                let before = all.puts.clone();
                for key in then.puts.iter().chain(&other.puts) {
                    if before.contains(key) || all.deletes(key) {
                        return None;
                    }
                    all.puts.push(key.clone());
                }
                all.deletes.extend(then.deletes.into_iter().chain(other.deletes));
            }
            for op in ops {
                let Some(Request::RequestPut(put)) = &op.request else { continue };
                if all.puts.contains(&put.key) || all.deletes(&put.key) {
                    return None;
                }
                all.puts.push(put.key.clone());
            }
            Some(all)
        }

        fn deletes(&self, key: &Bytes) -> bool {
            self.deletes.iter().any(|(start, end)| match &end[..] {
                [] => key == start,
                [0] => start <= key,
                _ => start <= key && key < end,
            })
        }
    }

    fn ops(random: &mut Random, depth: u64) -> Vec<RequestOp> {
        let key = |random: &mut Random| {
            let key = vec![b'a' + random.below(20) as u8; 1 + random.below(2) as usize];
            Bytes::from(key)
        };
        let mut list = Vec::new();
        for _ in 0..random.below(5) {
            let request = match random.below(if depth > 0 { 4 } else { 3 }) {
                0 => Request::RequestPut(PutRequest { key: key(random), ..PutRequest::default() }),
                1 => {
                    let range_end = match random.below(4) {
                        0 => Bytes::new(),
                        1 => Bytes::from_static(b"\0"),
                        _ => key(random),
                    };
                    let key = key(random);
                    Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
                }
                2 => continue,
                _ => Request::RequestTxn(TxnRequest {
                    compare: Vec::new(),
                    success: ops(random, depth - 1),
                    failure: ops(random, depth - 1),
                }),
            };
            list.push(RequestOp { request: Some(request) });
        }
        list
    }

    #[test]
    fn duplicate_keys_are_found_as_by_etcds_algorithm() {
        let mut random = Random::new(1);
        let mut clashes = 0;
        for case in 0..50_000 {
            let ops = ops(&mut random, 3);
            let expected = Naive::of(&ops).is_some();
            assert_eq!(Writes::of(&ops).is_ok(), expected, "case {case}: {ops:?}");
            clashes += u32::from(!expected);
        }
        assert!((5_000..45_000).contains(&clashes), "{clashes} of 50,000 clash");
    }

    #[test]
    fn a_put_after_an_open_ended_deletion_of_its_key_is_refused() {
        let put =
            |key: &'static str| Request::RequestPut(PutRequest { key: key.into(), ..PutRequest::default() });
        let delete = |key: &'static str, range_end: &'static str| {
            let key = key.into();
            let range_end = range_end.into();
            Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
        };
        let check = |requests: [Request; 2]| {
            let success = requests.map(|request| RequestOp { request: Some(request) }).into();
            txn(&TxnRequest { success, ..TxnRequest::default() }, 128)
        };
        assert_eq!(check([delete("b", "\0"), put("b")]), Err(Rejection::DuplicateKey));
        assert_eq!(check([delete("b", "\0"), put("c")]), Err(Rejection::DuplicateKey));
        assert_eq!(check([put("c"), delete("b", "\0")]), Err(Rejection::DuplicateKey));
        assert_eq!(check([delete("\0", "\0"), put("a")]), Err(Rejection::DuplicateKey));
        assert_eq!(check([delete("b", "\0"), put("a")]), Ok(()));
        assert_eq!(check([delete("b", "\0"), delete("a", "z")]), Ok(()));
    }

    #[test]
    fn many_nested_deletions_are_checked_quickly() {
        // 64 transactions with 63 operations each: a quadratic search per key would be measurably slow.
        let nested = |i: u32| {
            let key = |j: u32| Bytes::from(format!("{i:04}/{j:04}"));
            let delete = |j| DeleteRangeRequest { key: key(j), range_end: key(j + 1), prev_kv: false };
            let ops = (0..31).map(|j| Request::RequestDeleteRange(delete(2 * j)));
            let puts = (0..31).map(|j| PutRequest { key: key(2 * j + 1), ..PutRequest::default() });
            let ops = ops.chain(puts.map(Request::RequestPut));
            let success = ops.map(|request| RequestOp { request: Some(request) }).collect();
            RequestOp { request: Some(Request::RequestTxn(TxnRequest { success, ..TxnRequest::default() })) }
        };
        let request = TxnRequest { success: (0..64).map(nested).collect(), ..TxnRequest::default() };
        assert_eq!(txn(&request, 128), Ok(()));
        assert_eq!(txn(&request, 125), Err(Rejection::TooManyOps));
    }
}
