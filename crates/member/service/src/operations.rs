//! The operations of a call on keys, without values: what the access log and `cairn top` record.

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse};
use apply::Body;
use bytes::Bytes;

/// An operation on a key or a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyOperation {
    /// The kind of the operation.
    pub kind: OperationKind,
    /// The key, or the first of the range.
    pub key: Bytes,
    /// The end of the range, as in a request; empty for a single key.
    pub range_end: Bytes,
    /// How many keys a deletion has removed.
    pub deleted: i64,
    /// The revision at which the operation took effect, or 0 if that is the revision of the call's response.
    /// It is set for locks, whose calls write several times.
    pub revision: i64,
    /// In a transaction: the bytes of the keys and values that it sent and returned.
    pub bytes: usize,
}

/// The kinds of operations on keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum OperationKind {
    Range,
    Put,
    Delete,
    Watch,
    /// The request only names the keys, as a comparison or a permission does.
    Named,
}

impl KeyOperation {
    /// An operation on one key.
    pub fn on(kind: OperationKind, key: Bytes) -> Self {
        Self { kind, key, range_end: Bytes::new(), deleted: 0, revision: 0, bytes: 0 }
    }

    /// An operation on a key and a range end, as in a request.
    pub fn on_range(kind: OperationKind, key: Bytes, range_end: Bytes) -> Self {
        Self { range_end, ..Self::on(kind, key) }
    }

    /// Whether the operation, if it was executed, has changed keys and so created a revision.
    pub fn has_changed_keys(&self) -> bool {
        self.kind == OperationKind::Put || self.deleted > 0
    }

    /// Whether the operation is a put or a deletion.
    pub fn is_write(&self) -> bool {
        matches!(self.kind, OperationKind::Put | OperationKind::Delete)
    }
}

/// A range as an operation.
pub(crate) fn range(request: &RangeRequest) -> KeyOperation {
    KeyOperation::on_range(OperationKind::Range, request.key.clone(), request.range_end.clone())
}

/// A deletion as an operation.
pub(crate) fn delete(request: &DeleteRangeRequest) -> KeyOperation {
    KeyOperation::on_range(OperationKind::Delete, request.key.clone(), request.range_end.clone())
}

/// The keys of a transaction's comparisons and of both branches.
pub(crate) fn named_by(txn: &TxnRequest) -> Vec<KeyOperation> {
    let named =
        |key: &Bytes, end: &Bytes| KeyOperation::on_range(OperationKind::Named, key.clone(), end.clone());
    let mut all = Vec::from_iter(txn.compare.iter().map(|compare| named(&compare.key, &compare.range_end)));
    for request in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
        match request {
            Request::RequestRange(range) => all.push(named(&range.key, &range.range_end)),
            Request::RequestPut(put) => all.push(named(&put.key, &Bytes::new())),
            Request::RequestDeleteRange(delete) => all.push(named(&delete.key, &delete.range_end)),
            Request::RequestTxn(nested) => all.extend(named_by(nested)),
        }
    }
    all.dedup();
    all
}

/// The operations of both branches of a transaction, without values, copied before it is proposed. The
/// response later shows which were executed.
pub(crate) struct TxnOperations {
    success: Vec<TxnOperation>,
    failure: Vec<TxnOperation>,
}

/// An operation on keys, or a nested transaction.
enum TxnOperation {
    One(KeyOperation),
    Txn(TxnOperations),
}

impl TxnOperations {
    pub(crate) fn of(txn: &TxnRequest) -> Self {
        let branch = |operations: &[RequestOp]| operations.iter().filter_map(TxnOperation::of).collect();
        Self { success: branch(&txn.success), failure: branch(&txn.failure) }
    }

    /// The operations that were executed, each with its bytes. `body` is the result of applying the
    /// transaction. Without it, the operations of both branches are returned.
    pub(crate) fn of_body(self, body: Option<&Body>) -> Vec<KeyOperation> {
        let response = body.and_then(|body| match body.outline() {
            Body::Txn(response) => Some(response),
            _ => None,
        });
        let mut operations = Vec::new();
        self.executed(response, &mut operations);
        if let Some(Body::Long(long)) = body {
            // A long response has one slot of records per operation, in the order of execution, so a slot
            // number is a position in `operations`.
            for (slot, records) in &long.lists {
                operations.get_mut(*slot).into_iter().for_each(|one| one.bytes += records.bytes());
            }
        }
        operations
    }

    /// Appends to `into` the operations that `txn_response` shows as executed, or those of both branches if
    /// there is no response. The returned bytes of an operation are those of the records in `txn_response`.
    pub(crate) fn executed(self, txn_response: Option<&TxnResponse>, into: &mut Vec<KeyOperation>) {
        let Some(txn_response) = txn_response else {
            for operation in self.success.into_iter().chain(self.failure) {
                match operation {
                    TxnOperation::One(one) => into.push(one),
                    TxnOperation::Txn(txn) => txn.executed(None, into),
                }
            }
            return;
        };
        let branch = if txn_response.succeeded { self.success } else { self.failure };
        for (operation, response) in branch.into_iter().zip(&txn_response.responses) {
            match (operation, &response.response) {
                (TxnOperation::One(one), response) => {
                    let (deleted, records) = match response {
                        Some(Response::ResponseRange(range)) => (0, &range.kvs[..]),
                        Some(Response::ResponsePut(put)) => (0, put.prev_kv.as_slice()),
                        Some(Response::ResponseDeleteRange(delete)) => (delete.deleted, &delete.prev_kvs[..]),
                        Some(Response::ResponseTxn(_)) | None => (0, &[][..]),
                    };
                    let returned: usize = records.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
                    into.push(KeyOperation { deleted, bytes: one.bytes + returned, ..one });
                }
                (TxnOperation::Txn(txn), Some(Response::ResponseTxn(txn_response))) => {
                    txn.executed(Some(txn_response), into)
                }
                (TxnOperation::Txn(txn), _) => txn.executed(None, into),
            }
        }
    }
}

impl TxnOperation {
    fn of(operation: &RequestOp) -> Option<Self> {
        let (one, value) = match operation.request.as_ref()? {
            Request::RequestRange(request) => (range(request), 0),
            Request::RequestPut(request) => (put(&request.key), request.value.len()),
            Request::RequestDeleteRange(request) => (delete(request), 0),
            Request::RequestTxn(request) => return Some(Self::Txn(TxnOperations::of(request))),
        };
        Some(Self::One(KeyOperation { bytes: one.key.len() + value, ..one }))
    }
}

/// An operation that puts a key.
pub(crate) fn put(key: &Bytes) -> KeyOperation {
    KeyOperation::on(OperationKind::Put, key.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_executed_branch_is_recorded() {
        use api::etcdserverpb::{DeleteRangeResponse, PutRequest, ResponseOp};
        let op = |request| RequestOp { request: Some(request) };
        let put = |key: &'static str| {
            op(Request::RequestPut(PutRequest { key: key.into(), ..PutRequest::default() }))
        };
        let delete = DeleteRangeRequest { key: "d".into(), ..DeleteRangeRequest::default() };
        let inner = TxnRequest {
            success: vec![put("a")],
            failure: vec![op(Request::RequestDeleteRange(delete))],
            ..TxnRequest::default()
        };
        let outer = TxnRequest {
            success: vec![put("b"), op(Request::RequestTxn(inner))],
            failure: vec![put("c")],
            ..TxnRequest::default()
        };
        let txn_response = |succeeded, responses: Vec<Response>| TxnResponse {
            succeeded,
            responses: responses.into_iter().map(|one| ResponseOp { response: Some(one) }).collect(),
            ..TxnResponse::default()
        };
        let deleted = DeleteRangeResponse { deleted: 3, ..DeleteRangeResponse::default() };
        let ran = txn_response(
            true,
            vec![
                Response::ResponsePut(Default::default()),
                Response::ResponseTxn(txn_response(false, vec![Response::ResponseDeleteRange(deleted)])),
            ],
        );
        let keys = |txn_response: Option<&TxnResponse>| {
            let mut operations = Vec::new();
            TxnOperations::of(&outer).executed(txn_response, &mut operations);
            let shown = operations.iter().map(|one| (one.key.clone(), one.deleted));
            shown
                .map(|(key, deleted)| format!("{}{deleted}", String::from_utf8_lossy(&key)))
                .collect::<Vec<_>>()
        };
        assert_eq!(keys(Some(&ran)), ["b0", "d3"]);
        assert_eq!(keys(None), ["b0", "a0", "d0", "c0"], "a refused one has tried all");
    }
}
