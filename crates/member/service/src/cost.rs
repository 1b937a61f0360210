//! Estimates the time and memory of writes and transactions before they run. Time is counted in keys visited
//! in the index. A request that names only single keys is estimated without reading the index.

use api::etcdserverpb::compare::CompareTarget;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use mvcc::{Cost, KeyRange, RangeQuery, Store};

use crate::EncodedTxn;

/// The cost of deleting a key or reading its value, in visited keys.
const STORED_KEY_COST: usize = 10;

/// The most operations of a transaction without nesting, at the default `--max-txn-ops`: 128 comparisons, and
/// 128 operations in each of the two branches.
const FEW_OPERATIONS: usize = 3 * 128;

/// The memory of one operation in addition to its encoding. It covers the operation as the serving member
/// decodes it and as it is decoded again when applied, the record for the access log, and the response.
pub(crate) const OPERATION_BYTES: usize = 1 << 10;

/// The cost of executing one operation, in visited keys.
const OPERATION_COST: usize = 30;

/// The function that estimates a query: [`Store::cost`], or the exact but slower [`Store::counted_cost`].
type Estimator = fn(&Store, &RangeQuery) -> Cost;

/// The cost of reading all keys of a range; nothing for a single key.
fn all_of(store: &Store, estimator: Estimator, key: &bytes::Bytes, range_end: &bytes::Bytes) -> Cost {
    match range_end.is_empty() {
        true => Cost::default(),
        false => estimator(store, &RangeQuery::new(KeyRange::from_request(key, range_end))),
    }
}

pub(crate) fn delete(store: &Store, request: &DeleteRangeRequest) -> Cost {
    estimate_delete(store, Store::cost, request)
}

fn estimate_delete(store: &Store, estimator: Estimator, request: &DeleteRangeRequest) -> Cost {
    let all = all_of(store, estimator, &request.key, &request.range_end);
    Cost { keys: all.keys * STORED_KEY_COST, ..if request.prev_kv { all } else { Cost::default() } }
}

/// The size of the stored record that a put with `ignore_value` copies; 0 for other puts.
pub(crate) fn kept_by_put(store: &Store, put: &PutRequest) -> usize {
    let stored =
        put.ignore_value.then(|| store.select(&RangeQuery::new(KeyRange::Key(put.key.clone()))).ok());
    stored.flatten().map_or(0, |stored| stored.records.bytes())
}

/// The bytes that the puts with `ignore_value` copy, in the larger branch of a transaction. Such a put keeps
/// the key's value by copying it into the new record. All copies are in memory while it is applied.
pub(crate) fn kept_values(store: &Store, request: &TxnRequest) -> usize {
    let kept = |op: &RequestOp| match &op.request {
        Some(Request::RequestPut(put)) => kept_by_put(store, put),
        Some(Request::RequestTxn(nested)) => kept_values(store, nested),
        _ => 0,
    };
    [&request.success, &request.failure]
        .map(|ops| ops.iter().map(kept).sum::<usize>())
        .into_iter()
        .max()
        .unwrap_or(0)
}

/// The cost of copying `bytes` bytes of values, which must also be flushed.
pub(crate) fn copy(bytes: usize) -> Cost {
    // Copying and flushing 20 bytes counts as visiting one key.
    Cost { keys: bytes / 20, ..Cost::default() }
}

fn compare(store: &Store, compare: &Compare) -> Cost {
    let all = all_of(store, Store::cost, &compare.key, &compare.range_end);
    let reads_values = compare.target() == CompareTarget::Value;
    // Reading 100 bytes of values counts as visiting one key.
    Cost {
        keys: if reads_values { all.keys * STORED_KEY_COST + all.bytes / 100 } else { all.keys },
        ..Cost::default()
    }
}

/// The cost of the comparisons and of the larger branch.
pub(crate) fn txn(store: &Store, request: &TxnRequest) -> Cost {
    estimate_txn(store, Store::cost, request)
}

/// The memory of a transaction's operations and results, with the matching keys counted exactly. Counting may
/// take as long as the transaction itself.
pub(crate) fn counted_memory(store: &Store, request: &TxnRequest) -> usize {
    estimate_txn(store, Store::counted_cost, request)
        .memory
        .saturating_add(operations(count_operations(request)).memory)
}

fn estimate_txn(store: &Store, estimator: Estimator, request: &TxnRequest) -> Cost {
    let operation = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(range)) if !range.range_end.is_empty() => {
            estimator(store, &apply::read::query(range))
        }
        Some(Request::RequestDeleteRange(request)) => estimate_delete(store, estimator, request),
        Some(Request::RequestTxn(nested)) => estimate_txn(store, estimator, nested),
        Some(Request::RequestRange(_) | Request::RequestPut(_)) | None => Cost::default(),
    };
    let [a, b] =
        [&request.success, &request.failure].map(|branch| branch.iter().map(operation).sum::<Cost>());
    let larger = Cost {
        keys: a.keys.max(b.keys),
        memory: a.memory.max(b.memory),
        bytes: a.bytes.max(b.bytes),
        record: a.record.max(b.record),
    };
    request.compare.iter().map(|one| compare(store, one)).chain([larger]).sum()
}

/// The number of comparisons and operations of a transaction, including nested ones. Nesting allows hundreds
/// of thousands.
pub(crate) fn count_operations(request: &TxnRequest) -> usize {
    let nested = |op: &RequestOp| match &op.request {
        Some(Request::RequestTxn(nested)) => 1 + count_operations(nested),
        _ => 1,
    };
    request.compare.len() + request.success.iter().chain(&request.failure).map(nested).sum::<usize>()
}

/// The overhead of `count` operations, whatever keys they touch. Up to [`FEW_OPERATIONS`] need no memory
/// reservation.
pub(crate) fn operations(count: usize) -> Cost {
    let memory = if count > FEW_OPERATIONS { count * OPERATION_BYTES } else { 0 };
    Cost { keys: count * OPERATION_COST, memory, ..Cost::default() }
}

/// Whether a deletion is *free*: its estimated cost is zero whatever the store holds, because it names a
/// single key. A free request needs no reservation in the budget.
pub fn is_free_delete(request: &DeleteRangeRequest) -> bool {
    request.range_end.is_empty()
}

/// The most comparisons and operations of a transaction that is admitted like a single put.
const FREE_TXN_OPERATIONS: usize = 5;
// Such a transaction must stay below the cost at which a write on a busy member waits for a turn.
const _: () = assert!(FREE_TXN_OPERATIONS * OPERATION_COST <= crate::flow::CROWDED_WRITE_KEYS);

/// Decodes a transaction if it needs no reservation, whatever the store holds: it has few operations, all on
/// single keys, and copies no stored value. Otherwise returns `None`.
pub fn free_txn(encoded: &EncodedTxn) -> Option<TxnRequest> {
    if encoded.operations(FREE_TXN_OPERATIONS) > FREE_TXN_OPERATIONS {
        return None;
    }
    let request = encoded.clone().decode().ok()?;
    let is_free = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(range)) => range.range_end.is_empty(),
        Some(Request::RequestPut(put)) => !put.ignore_value,
        Some(Request::RequestDeleteRange(delete)) => is_free_delete(delete),
        Some(Request::RequestTxn(_)) | None => false,
    };
    let has_single_keys = request.compare.iter().all(|compare| compare.range_end.is_empty());
    (has_single_keys && request.success.iter().chain(&request.failure).all(is_free)).then_some(request)
}

/// The first key that a transaction names, which decides whether it has priority (`--priority-prefix`).
pub(crate) fn first_key(request: &TxnRequest) -> &[u8] {
    let operation = request.success.first().or(request.failure.first()).and_then(|op| op.request.as_ref());
    match (request.compare.first(), operation) {
        (Some(compare), _) => &compare.key,
        (None, Some(Request::RequestRange(range))) => &range.key,
        (None, Some(Request::RequestPut(put))) => &put.key,
        (None, Some(Request::RequestDeleteRange(delete))) => &delete.key,
        (None, Some(Request::RequestTxn(nested))) => first_key(nested),
        (None, None) => b"",
    }
}
