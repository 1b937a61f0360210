//! Estimates writes and transactions before they run. A request that names only single keys costs nothing to estimate.

use api::etcdserverpb::compare::CompareTarget;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use mvcc::{Cost, KeyRange, RangeQuery, Store};

use crate::EncodedTxn;

/// Deleting a key or reading its value takes about as long as visiting so many in the index.
const STORED_KEY: usize = 10;

/// The most operations that a transaction without nesting has by default.
const FEW_OPERATIONS: usize = 3 * 128;

/// The memory of an operation beside its encoding: decoded here and again where it is applied, recorded, and in the response.
pub(crate) const OPERATION_BYTES: usize = 1 << 10;

/// Executing an operation takes about as long as visiting so many keys.
const OPERATION_KEYS: usize = 30;

/// [`Store::cost`], or [`Store::counted_cost`].
type Price = fn(&Store, &RangeQuery) -> Cost;

fn all_of(store: &Store, price: Price, key: &bytes::Bytes, range_end: &bytes::Bytes) -> Cost {
    match range_end.is_empty() {
        true => Cost::default(),
        false => price(store, &RangeQuery::new(KeyRange::from_request(key, range_end))),
    }
}

pub(crate) fn delete(store: &Store, request: &DeleteRangeRequest) -> Cost {
    priced_delete(store, Store::cost, request)
}

fn priced_delete(store: &Store, price: Price, request: &DeleteRangeRequest) -> Cost {
    let all = all_of(store, price, &request.key, &request.range_end);
    Cost { keys: all.keys * STORED_KEY, ..if request.prev_kv { all } else { Cost::default() } }
}

/// The bytes of the stored value that a put keeps, and so copies.
pub(crate) fn kept_by_put(store: &Store, put: &PutRequest) -> usize {
    let stored =
        put.ignore_value.then(|| store.select(&RangeQuery::new(KeyRange::Key(put.key.clone()))).ok());
    stored.flatten().map_or(0, |stored| stored.records.bytes())
}

/// The same for the larger branch of a transaction. All of them are in memory while it is applied.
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

/// The cost of copying so many bytes of values, which must also be flushed.
pub(crate) fn copy(bytes: usize) -> Cost {
    Cost { keys: bytes / 20, ..Cost::default() }
}

fn compare(store: &Store, compare: &Compare) -> Cost {
    let all = all_of(store, Store::cost, &compare.key, &compare.range_end);
    let reads_values = compare.target() == CompareTarget::Value;
    Cost {
        keys: if reads_values { all.keys * STORED_KEY + all.bytes / 100 } else { all.keys },
        ..Cost::default()
    }
}

/// The cost of the comparisons and of the larger branch.
pub(crate) fn txn(store: &Store, request: &TxnRequest) -> Cost {
    priced_txn(store, Store::cost, request)
}

/// The memory of a transaction's operations and lists, whose keys are counted. That may take as long as the transaction.
pub(crate) fn counted_memory(store: &Store, request: &TxnRequest) -> usize {
    priced_txn(store, Store::counted_cost, request)
        .memory
        .saturating_add(operations(count_operations(request)).memory)
}

fn priced_txn(store: &Store, price: Price, request: &TxnRequest) -> Cost {
    let operation = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(range)) if !range.range_end.is_empty() => {
            price(store, &apply::read::query(range))
        }
        Some(Request::RequestDeleteRange(request)) => priced_delete(store, price, request),
        Some(Request::RequestTxn(nested)) => priced_txn(store, price, nested),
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

/// The number of comparisons and operations of a transaction, which nesting allows by the hundred thousand.
pub(crate) fn count_operations(request: &TxnRequest) -> usize {
    let nested = |op: &RequestOp| match &op.request {
        Some(Request::RequestTxn(nested)) => 1 + count_operations(nested),
        _ => 1,
    };
    request.compare.len() + request.success.iter().chain(&request.failure).map(nested).sum::<usize>()
}

/// The cost of so many operations themselves. The response to few needs no reservation.
pub(crate) fn operations(count: usize) -> Cost {
    let memory = if count > FEW_OPERATIONS { count * OPERATION_BYTES } else { 0 };
    Cost { keys: count * OPERATION_KEYS, memory, ..Cost::default() }
}

/// Whether a deletion costs nothing, whatever the store holds. It then needs no reservation.
pub fn is_free_delete(request: &DeleteRangeRequest) -> bool {
    request.range_end.is_empty()
}

/// The most comparisons and operations of a transaction that takes turns only as a put does.
const FREE_TXN_OPERATIONS: usize = 5;
const _: () = assert!(FREE_TXN_OPERATIONS * OPERATION_KEYS <= crate::flow::CROWDED_WRITE_KEYS);

/// Decodes a transaction if the same is true of it: it has few operations on single keys, and copies no stored value.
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

/// The first key that a transaction names, which decides its class.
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
