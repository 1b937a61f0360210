//! The comparisons of a transaction.

use std::cmp::Ordering;

use api::etcdserverpb::Compare;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use mvcc::{KeyRange, RangeQuery};

use crate::read::Reader;
use crate::rejection::ReadFailure;

/// The keys of a range that are read at once: together, the values of a store may not fit into memory.
const KEYS: i64 = 128;

/// Whether all comparisons hold, each for every key of its range.
pub(crate) fn all(reader: &impl Reader, compares: &[Compare]) -> Result<bool, ReadFailure> {
    for compare in compares {
        if !holds(reader, compare)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// A range without keys is compared as a key whose numbers are all zero, but a comparison of values fails.
fn holds(reader: &impl Reader, compare: &Compare) -> Result<bool, ReadFailure> {
    // The index holds everything but values.
    let stored = CompareTarget::try_from(compare.target) == Ok(CompareTarget::Value);
    let none = || !stored && one(compare, &KeyValue::default());
    let mut left = match KeyRange::from_request(&compare.key, &compare.range_end) {
        KeyRange::Key(key) => return Ok(reader.one(&key, stored)?.map_or_else(none, |kv| one(compare, &kv))),
        range => range,
    };
    let mut is_first = true;
    if !stored {
        let (number, accepted) = (number(compare), accepted(compare));
        let all = reader.all_keys(&left, |info| {
            is_first = false;
            let numbers = [info.version, info.create_revision, info.mod_revision.main, info.lease];
            accepted.contains(number.map_or(Ordering::Equal, |(field, other)| numbers[field].cmp(&other)))
        })?;
        return Ok(if is_first { none() } else { all });
    }
    loop {
        let query = RangeQuery { limit: KEYS, ..RangeQuery::new(left.clone()) };
        let found = reader.range(&query)?;
        if !found.records.iter().all(|record| one(compare, &record.decode())) {
            return Ok(false);
        }
        match found.records.last() {
            Some(last) if found.more => left = after(&left, &last.key()),
            None if is_first => return Ok(none()),
            _ => return Ok(true),
        }
        is_first = false;
    }
}

/// The part of a range behind this key.
fn after(range: &KeyRange, key: &[u8]) -> KeyRange {
    let next = Bytes::from([key, &[0]].concat());
    match range {
        KeyRange::Range { end, .. } => KeyRange::range(next, end.clone()),
        KeyRange::From(_) => KeyRange::From(next),
        KeyRange::Key(_) | KeyRange::Empty => KeyRange::Empty,
    }
}

/// Compares one key. A missing value counts as empty. As in etcd, both sides are equal for an unknown target.
fn one(compare: &Compare, kv: &KeyValue) -> bool {
    let order = match number(compare) {
        Some((field, other)) => {
            [kv.version, kv.create_revision, kv.mod_revision, kv.lease][field].cmp(&other)
        }
        None if CompareTarget::try_from(compare.target) == Ok(CompareTarget::Value) => {
            kv.value.as_ref().cmp(match &compare.target_union {
                Some(TargetUnion::Value(value)) => value.as_ref(),
                _ => &[],
            })
        }
        None => Ordering::Equal,
    };
    accepted(compare).contains(order)
}

/// For a comparison of numbers: the position of its target among version, create revision, mod revision and lease, and the
/// number to compare it with. A missing number counts as zero.
fn number(compare: &Compare) -> Option<(usize, i64)> {
    Some(match (CompareTarget::try_from(compare.target).ok()?, compare.target_union.as_ref()) {
        (CompareTarget::Version, Some(&TargetUnion::Version(version))) => (0, version),
        (CompareTarget::Version, _) => (0, 0),
        (CompareTarget::Create, Some(&TargetUnion::CreateRevision(revision))) => (1, revision),
        (CompareTarget::Create, _) => (1, 0),
        (CompareTarget::Mod, Some(&TargetUnion::ModRevision(revision))) => (2, revision),
        (CompareTarget::Mod, _) => (2, 0),
        (CompareTarget::Lease, Some(&TargetUnion::Lease(lease))) => (3, lease),
        (CompareTarget::Lease, _) => (3, 0),
        (CompareTarget::Value, _) => return None,
    })
}

/// Whether a comparison holds for a key that is less, equal and greater.
struct Accepted([bool; 3]);

impl Accepted {
    fn contains(&self, order: Ordering) -> bool {
        self.0[(order as isize + 1) as usize]
    }
}

/// As in etcd, an unknown result always holds.
fn accepted(compare: &Compare) -> Accepted {
    Accepted(match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => [false, true, false],
        Ok(CompareResult::NotEqual) => [true, false, true],
        Ok(CompareResult::Greater) => [false, false, true],
        Ok(CompareResult::Less) => [true, false, false],
        Err(_) => [true; 3],
    })
}
