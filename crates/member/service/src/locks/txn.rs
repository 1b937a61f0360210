//! The comparisons and operations that locks and elections are made of.

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use api::etcdserverpb::request_op::Request as Operation;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnResponse,
};
use bytes::Bytes;

use crate::Error;

/// The condition that `key` was created at `revision`. With revision 0, it holds if the key does not exist.
pub(crate) fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

/// The condition that `key` was last changed at `revision`.
pub(crate) fn modified_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..created_at(key, 0)
    }
}

/// The condition that `key` has this `version`, which is the number of its writes since it was created.
pub(crate) fn has_version(key: &Bytes, version: i64) -> Compare {
    Compare {
        target: CompareTarget::Version.into(),
        target_union: Some(TargetUnion::Version(version)),
        ..created_at(key, 0)
    }
}

pub(crate) fn get(key: &Bytes) -> RequestOp {
    op_of(Operation::RequestRange(RangeRequest { key: key.clone(), ..RangeRequest::default() }))
}

pub(crate) fn put(key: &Bytes, value: &Bytes, lease: i64) -> RequestOp {
    let put = PutRequest { key: key.clone(), value: value.clone(), lease, ..PutRequest::default() };
    op_of(Operation::RequestPut(put))
}

/// Writes `key` without changing anything but its revision.
pub(crate) fn touch(key: &Bytes) -> RequestOp {
    let put =
        PutRequest { key: key.clone(), ignore_value: true, ignore_lease: true, ..PutRequest::default() };
    op_of(Operation::RequestPut(put))
}

pub(crate) fn delete(key: &Bytes) -> RequestOp {
    op_of(Operation::RequestDeleteRange(DeleteRangeRequest {
        key: key.clone(),
        ..DeleteRangeRequest::default()
    }))
}

pub(crate) fn op_of(request: Operation) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// The `key` and `range_end` that select the keys *below* the name of a lock or an election: those with the
/// prefix `name/`.
pub(crate) fn below(name: &Bytes) -> (Bytes, Bytes) {
    let with = |last: u8| [name.as_ref(), &[last]].concat().into();
    // The range ends at the byte that follows the slash in byte order.
    (with(b'/'), with(b'/' + 1))
}

/// Counts the keys below a name.
pub(crate) fn count(name: &Bytes) -> RequestOp {
    let (key, range_end) = below(name);
    op_of(Operation::RequestRange(RangeRequest {
        key,
        range_end,
        count_only: true,
        ..RangeRequest::default()
    }))
}

/// A request for the oldest key below `name`, by creation revision.
pub(crate) fn oldest(name: &Bytes) -> RangeRequest {
    let (key, range_end) = below(name);
    RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}

/// A request for the newest of the keys below `name` that were created before `revision`.
pub(crate) fn last_before(name: &Bytes, revision: i64) -> RangeRequest {
    RangeRequest {
        sort_order: SortOrder::Descend.into(),
        // The bound is at least 1, because 0 would mean no bound. No key is created at revision 1, so the
        // raised bound still matches nothing.
        max_create_revision: (revision - 1).max(1),
        ..oldest(name)
    }
}

/// The response to the range at `index` of a transaction's branch.
pub(crate) fn read_at(response: &mut TxnResponse, index: usize) -> Result<RangeResponse, Error> {
    match response.responses.get_mut(index).and_then(|operation| operation.response.take()) {
        Some(Response::ResponseRange(range)) => Ok(range),
        _ => Err(Error::UnexpectedReply),
    }
}

/// The revision of a response.
pub(crate) fn revision(header: Option<&api::etcdserverpb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}
