//! Helpers that build etcd's key-value requests and extract fields from the responses.

use api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
};
use api::mvccpb::KeyValue;
use bytes::Bytes;

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// The `range_end` that selects all keys with this prefix, which must end with a slash. `0` is the byte after
/// `/`.
pub(crate) fn prefix_end(prefix: &str) -> Bytes {
    format!("{}0", prefix.strip_suffix('/').expect("a folder ends with a slash")).into()
}

pub(crate) fn get(key: &str) -> RangeRequest {
    RangeRequest { key: bytes(key), ..RangeRequest::default() }
}

pub(crate) fn list(prefix: &str) -> RangeRequest {
    RangeRequest { range_end: prefix_end(prefix), ..get(prefix) }
}

pub(crate) fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: bytes(key), value: bytes(value), ..PutRequest::default() }
}

pub(crate) fn delete(key: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: bytes(key), ..DeleteRangeRequest::default() }
}

/// A transaction's condition that a property of `key` equals `value`.
pub(crate) fn equals(key: &[u8], value: TargetUnion) -> Compare {
    let target = match value {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    Compare {
        key: Bytes::copy_from_slice(key),
        target: target.into(),
        target_union: Some(value),
        ..Compare::default()
    }
}

pub(crate) fn txn(compare: Vec<Compare>, success: Vec<Request>, failure: Vec<Request>) -> TxnRequest {
    let wrap =
        |all: Vec<Request>| all.into_iter().map(|operation| RequestOp { request: Some(operation) }).collect();
    TxnRequest { compare, success: wrap(success), failure: wrap(failure) }
}

/// The key-value pairs that the range requests of a transaction have returned.
pub(crate) fn found(response: TxnResponse) -> Vec<KeyValue> {
    let ranges = response.responses.into_iter().map(|operation| match operation.response {
        Some(Response::ResponseRange(range)) => range.kvs,
        _ => Vec::new(),
    });
    ranges.flatten().collect()
}

pub(crate) fn revision(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Parses the number at the start of a value, up to the first space. Returns -1 if the value does not begin
/// with a number. No client writes -1, so the checker reports that value.
pub(crate) fn number(text: &[u8]) -> i64 {
    let digits = text.split(|byte| *byte == b' ').next().unwrap_or_default();
    str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok()).unwrap_or(-1)
}
