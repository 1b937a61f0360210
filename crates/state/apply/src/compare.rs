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
        let all = reader.all_keys(&left, |kv| {
            is_first = false;
            one(compare, kv)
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

/// Compares one key. A missing number counts as zero and a missing value as empty. As in etcd, both sides are
/// equal for an unknown target, and an unknown result holds.
fn one(compare: &Compare, kv: &KeyValue) -> bool {
    let union = compare.target_union.as_ref();
    let order = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => kv.version.cmp(&match union {
            Some(&TargetUnion::Version(version)) => version,
            _ => 0,
        }),
        Ok(CompareTarget::Create) => kv.create_revision.cmp(&match union {
            Some(&TargetUnion::CreateRevision(revision)) => revision,
            _ => 0,
        }),
        Ok(CompareTarget::Mod) => kv.mod_revision.cmp(&match union {
            Some(&TargetUnion::ModRevision(revision)) => revision,
            _ => 0,
        }),
        Ok(CompareTarget::Lease) => kv.lease.cmp(&match union {
            Some(&TargetUnion::Lease(lease)) => lease,
            _ => 0,
        }),
        Ok(CompareTarget::Value) => kv.value.as_ref().cmp(match union {
            Some(TargetUnion::Value(value)) => value.as_ref(),
            _ => &[],
        }),
        Err(_) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
