//! Logs slow reads. `server` logs slow writes.

use std::time::{Duration, Instant};

use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{RangeRequest, TxnRequest};
use api::loggable;
use apply::Body;
use server::Member;
use tonic::Status;

use crate::range::Found;

/// The steps of a read. The first two have etcd's names; etcd splits the third.
pub(crate) const AGREED: &str = "agreement among raft nodes before linearized reading";
pub(crate) const PERMITTED: &str = "get authentication metadata";
pub(crate) const READ: &str = "range keys from the index and the backend";

/// When each step of a read ended. A step that was not reached has the time of the one before it.
pub(crate) struct Clock {
    pub(crate) began: Instant,
    pub(crate) agreed: Instant,
    pub(crate) permitted: Instant,
    pub(crate) read: Instant,
}

impl Clock {
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        Self { began: now, agreed: now, permitted: now, read: now }
    }
}

/// Logs a range that took longer than `--warning-apply-duration`. `extent` is the number of its records and their bytes.
pub(crate) fn range(
    member: &Member,
    request: &RangeRequest,
    extent: Result<(usize, usize), &Status>,
    took: Duration,
) {
    let response = extent
        .map_or_else(|_| String::new(), |(count, size)| format!("range_response_count:{count} size:{size}"));
    let error = extent.err().map(|status| status.message().to_owned());
    server::took_too_long(member, "read-only range ", loggable::range(request), response, error, took);
}

/// Logs how long each step of a range took.
pub(crate) fn trace_range(request: &RangeRequest, outcome: &Result<Found, Status>, clock: &Clock) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut detail = vec![("range_begin", text(&request.key)), ("range_end", text(&request.range_end))];
    if let Ok(found) = outcome {
        detail.push(("response_count", found.selected.records.len().to_string()));
        detail.push(("response_revision", found.selected.revision.to_string()));
    }
    let steps = [
        (AGREED, clock.agreed - clock.began),
        (PERMITTED, clock.permitted - clock.agreed),
        (READ, clock.read - clock.permitted),
    ];
    server::trace("range", &detail, clock.read - clock.began, &steps);
}

/// Logs a read-only transaction that took longer than `--warning-apply-duration`.
pub(crate) fn read_txn(
    member: &Member,
    request: &TxnRequest,
    outcome: Result<&Body, &Status>,
    took: Duration,
) {
    let response = outcome.map_or_else(
        |_| String::new(),
        |body| {
            let counts = record_counts(body).into_iter().map(|count| format!("range_response_count:{count}"));
            format!("responses:<{}> size:{}", counts.collect::<Vec<_>>().join(" "), body.size())
        },
    );
    let error = outcome.err().map(|status| status.message().to_owned());
    server::took_too_long(member, "read-only txn ", loggable::txn(request), response, error, took);
}

/// The number of records of each range in a read-only transaction.
fn record_counts(body: &Body) -> Vec<usize> {
    let Body::Txn(txn) = body.outline() else { return Vec::new() };
    let ranges = txn.responses.iter().filter_map(|op| match &op.response {
        Some(Response::ResponseRange(range)) => Some(range.kvs.len()),
        _ => None,
    });
    let mut counts: Vec<usize> = ranges.collect();
    if let Body::Long(long) = body {
        long.lists.iter().for_each(|(slot, list)| counts[*slot] = list.len());
    }
    counts
}

/// Logs how long each step of a read-only transaction took. The moments are its beginning and the ends of the read round
/// and of the permission check.
pub(crate) fn trace_txn([began, agreed, permitted]: [Instant; 3]) {
    let now = Instant::now();
    let steps = [(AGREED, agreed - began), (PERMITTED, permitted - agreed), (READ, now - permitted)];
    server::trace("transaction", &[("read_only", "true".to_owned())], now - began, &steps);
}
