//! Requests of clients, and their responses.

use api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    TxnRequest,
};
use api::mvccpb::KeyValue;
use apply::Reply;

/// The administrator's number as a client.
pub(crate) const ADMIN: usize = usize::MAX;

/// Names a request: a client sends one at a time, each at a step of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Token {
    pub(crate) client: usize,
    pub(crate) step: u64,
}

/// A request to a member.
#[derive(Clone, Debug)]
pub(crate) enum ClientRequest {
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    Grant(LeaseGrantRequest),
    Revoke(LeaseRevokeRequest),
    Range(RangeRequest),
    Renew(i64),
}

/// An answer to a client.
#[derive(Clone, Debug)]
pub(crate) enum ClientAnswer {
    Done(Reply),
    /// Rejected where it was applied.
    Rejected,
    Read {
        revision: i64,
        found: Vec<KeyValue>,
    },
    Renewed(i64),
    LeaseNotFound,
    /// The request had no effect and never will.
    Refused,
}
