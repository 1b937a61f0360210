//! The space quota of a member.
//!
//! The quota is checked twice. The member that receives a request refuses it if the quota is exceeded. The
//! quota is checked again when the command is applied, because concurrent requests may have used the space
//! meanwhile. A command that fails this second check still takes effect, since members with different quotas
//! would otherwise diverge. But its response is an error, and the member raises an alarm.
//!
//! Only bytes in use count, not free space in the file.

use api::etcdserverpb::compare::TargetUnion;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{PutRequest, RequestOp, TxnRequest};

/// The default quota: 2 GiB, as in etcd.
pub const DEFAULT_BYTES: u64 = 2 << 30;

/// The size of a lease for the quota, in bytes.
pub const LEASE_COST: u64 = 64;

/// What a put counts towards the quota in addition to its key and value, in bytes.
const PUT_COST: u64 = 256;

/// The maximum size in bytes of a record's numbers (revisions, version, lease, field tags and lengths), that
/// is, of all but its key and value.
pub const RECORD_NUMBERS: u64 = 56;

/// A limit on the bytes in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    limit: Option<u64>,
}

impl Quota {
    /// The quota for a value of etcd's flag: negative for none, zero for the default.
    pub fn from_flag(bytes: i64) -> Self {
        let limit = match u64::try_from(bytes) {
            Ok(0) => Some(DEFAULT_BYTES),
            Ok(bytes) => Some(bytes),
            Err(_) => None,
        };
        Quota { limit }
    }

    /// The limit in bytes, if there is one.
    pub fn limit(self) -> Option<u64> {
        self.limit
    }

    /// Whether `cost` more bytes fit in addition to those in use. A command without cost always fits.
    pub fn admits(self, cost: u64, in_use: u64) -> bool {
        cost == 0 || self.limit.is_none_or(|limit| in_use.saturating_add(cost) < limit)
    }
}

/// The maximum length of the key and of the value in a transaction that [`is_counter_update`] recognizes.
pub(crate) const MAX_COUNTER: usize = 64;

/// Whether a transaction only updates a counter: it puts a short number on condition of that key's version.
/// kube-apiserver sends such a transaction before each compaction. It is exempt from the quota, because a
/// full store would otherwise never be compacted.
pub fn is_counter_update(request: &TxnRequest) -> bool {
    let TxnRequest { compare, success, failure, .. } = request;
    let ([compare], [RequestOp { request: Some(Request::RequestPut(put)) }]) = (&compare[..], &success[..])
    else {
        return false;
    };
    let of_version = matches!(compare.target_union, Some(TargetUnion::Version(_)));
    let reads = |op: &RequestOp| matches!(op.request, Some(Request::RequestRange(_)));
    of_version
        && compare.key == put.key
        && compare.range_end.is_empty()
        && put.lease == 0
        && put.key.len().max(put.value.len()) <= MAX_COUNTER
        && put.value.iter().all(u8::is_ascii_digit)
        && failure.iter().all(reads)
}

/// The size of a put for the quota, in bytes.
pub fn put_cost(request: &PutRequest) -> u64 {
    PUT_COST + (request.key.len() + request.value.len()) as u64
}

/// The size of a transaction for the quota, in bytes: that of its larger branch.
pub fn txn_cost(request: &TxnRequest) -> u64 {
    let branch = |ops: &[RequestOp]| -> u64 {
        let cost = |op: &RequestOp| match &op.request {
            Some(Request::RequestPut(request)) => put_cost(request),
            Some(Request::RequestTxn(request)) => txn_cost(request),
            Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => 0,
        };
        ops.iter().map(cost).sum()
    };
    branch(&request.success).max(branch(&request.failure))
}
