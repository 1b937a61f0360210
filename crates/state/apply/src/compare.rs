//! The comparisons of a transaction.

use std::cmp::Ordering;

use api::etcdserverpb::Compare;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use mvcc::{KeyRange, RangeQuery};

use crate::read::Reader;
use crate::rejection::ReadFailure;

/// How many keys a comparison of values reads at once. It reads in batches, because all values of a range may
/// not fit into memory.
const KEYS_PER_BATCH: i64 = 128;

/// Whether all comparisons hold, each for every key of its range.
pub(crate) fn all(reader: &impl Reader, compares: &[Compare]) -> Result<bool, ReadFailure> {
    for compare in compares {
        if !holds(reader, compare)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether one comparison holds for every key in its range. If the range has no keys, a comparison of values
/// is false, and any other comparison uses zero as the key's version, revision or lease.
fn holds(reader: &impl Reader, compare: &Compare) -> Result<bool, ReadFailure> {
    // The index holds everything but values.
    let needs_value = CompareTarget::try_from(compare.target) == Ok(CompareTarget::Value);
    let holds_without_keys = || !needs_value && holds_for_key(compare, &KeyValue::default());
    let mut remaining = match KeyRange::from_request(&compare.key, &compare.range_end) {
        KeyRange::Key(key) => {
            return Ok(reader
                .read_key(&key, needs_value)?
                .map_or_else(holds_without_keys, |kv| holds_for_key(compare, &kv)));
        }
        range => range,
    };
    // Stays true until a key is found, and so detects an empty range.
    let mut has_no_keys = true;
    if !needs_value {
        let number = number(compare);
        let accepted = accepted(compare);
        let all = reader.all_keys(&remaining, |info| {
            has_no_keys = false;
            let numbers = [info.version, info.create_revision, info.mod_revision.main, info.lease];
            accepted.contains(number.map_or(Ordering::Equal, |(field, other)| numbers[field].cmp(&other)))
        })?;
        return Ok(if has_no_keys { holds_without_keys() } else { all });
    }
    loop {
        let query = RangeQuery { limit: KEYS_PER_BATCH, ..RangeQuery::new(remaining.clone()) };
        let found = reader.range(&query)?;
        if !found.records.iter().all(|record| holds_for_key(compare, &record.decode())) {
            return Ok(false);
        }
        match found.records.last() {
            Some(last) if found.more => remaining = after(&remaining, &last.key()),
            None if has_no_keys => return Ok(holds_without_keys()),
            _ => return Ok(true),
        }
        has_no_keys = false;
    }
}

/// The part of a range after this key.
fn after(range: &KeyRange, key: &[u8]) -> KeyRange {
    let next = Bytes::from([key, &[0]].concat());
    match range {
        KeyRange::Range { end, .. } => KeyRange::range(next, end.clone()),
        KeyRange::From(_) => KeyRange::From(next),
        KeyRange::Key(_) | KeyRange::Empty => KeyRange::Empty,
    }
}

/// Whether the comparison holds for one key. If the request has no value to compare with, the empty value is
/// used. As in etcd, both sides count as equal if the target is unknown.
fn holds_for_key(compare: &Compare, kv: &KeyValue) -> bool {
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

/// For a comparison of numbers: the position of its target among version, create revision, mod revision and
/// lease, and the number to compare it with. If the request has no such number, zero is used.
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

/// The result of a comparison in three cases, in this order: the key's field is less than the operand, equal
/// to it, or greater than it.
struct Accepted([bool; 3]);

impl Accepted {
    fn contains(&self, order: Ordering) -> bool {
        self.0[(order as isize + 1) as usize]
    }
}

/// The orderings that satisfy the comparison's operator. As in etcd, an unknown operator is always satisfied.
fn accepted(compare: &Compare) -> Accepted {
    Accepted(match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => [false, true, false],
        Ok(CompareResult::NotEqual) => [true, false, true],
        Ok(CompareResult::Greater) => [false, false, true],
        Ok(CompareResult::Less) => [true, false, false],
        Err(_) => [true; 3],
    })
}
