//! Logs slow requests, with etcd's lines and fields, and their slow steps.
//!
//! Fast requests cost nothing here: they are timed for the metrics anyway, and text is made only for slow
//! ones.

use std::fmt::Write as _;
use std::time::{Duration, SystemTime};

use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{InternalRaftRequest, RangeRequest, TxnRequest};
use api::loggable;
use apply::{Body, Rejection, Reply};
use engine::Applying;
use prost::Message as _;
use service::range::Selection;
use service::{Error, ReadSteps};

use crate::member::Member;

/// A request that lasts longer than this is *traced*: it is logged with its slow steps. etcd has the same
/// threshold.
pub(crate) const TRACED: Duration = Duration::from_millis(100);

/// A step of a request, and its time.
type Step = (&'static str, Duration);

/// Logs a request that took `took`, with its slow steps.
fn trace(operation: &str, detail: &[(&str, String)], took: Duration, steps: &[Step]) {
    let steps = describe(steps);
    let mut fields = String::new();
    for (name, value) in detail {
        let _ = write!(fields, "{name}:{value}; ");
    }
    let end = SystemTime::now();
    tracing::info!(
        // A random number of 31 bits, as in etcd.
        trace_id = crate::run::random() >> 33,
        operation,
        detail = format!("{{{fields}}}"),
        duration = ?took,
        start = ?end - took,
        ?end,
        ?steps,
        step_count = steps.len(),
        "trace"
    );
}

/// Describes the slow steps: those that lasted longer than [`TRACED`] divided by one more than the number of
/// steps.
fn describe(steps: &[Step]) -> Vec<String> {
    let share = TRACED / u32::try_from(steps.len() + 1).unwrap_or(u32::MAX);
    let long = steps.iter().filter(|(_, took)| *took > share);
    long.map(|(what, took)| format!("'{what}'  (duration: {took:?})")).collect()
}

/// Logs an entry that took long to apply.
pub(crate) fn applied(member: &Member, data: &[u8], outcome: &Result<Reply, Rejection>, took: Duration) {
    let request =
        InternalRaftRequest::decode(data).map(|request| loggable::raft(&request)).unwrap_or_default();
    let response = outcome.as_ref().map(|reply| format!("size:{}", reply.body.size())).unwrap_or_default();
    let error = outcome.as_ref().err().map(ToString::to_string);
    took_too_long(member, "", request, response, error, took);
}

/// Logs a request that took longer than `--warning-apply-duration`.
fn took_too_long(
    member: &Member,
    prefix: &str,
    request: String,
    response: String,
    error: Option<String>,
    took: Duration,
) {
    member.metrics().slow_apply.inc();
    tracing::warn!(
        ?took,
        "expected-duration" = ?member.config().warning_apply,
        prefix,
        request,
        response,
        error,
        "apply request took too long"
    );
}

/// Logs a slow proposal that began at `began`, with the time that it waited and the time to apply it. `reply`
/// is None if the proposal was not applied.
pub(crate) fn proposed(
    data: &[u8],
    began: Duration,
    took: Duration,
    applying: Option<Applying>,
    reply: Option<&Reply>,
) {
    let Ok(request) = InternalRaftRequest::decode(data) else { return };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (operation, mut detail) = if let Some(put) = &request.put {
        ("put", vec![("key", text(&put.key)), ("req_size", put.encoded_len().to_string())])
    } else if let Some(delete) = &request.delete_range {
        ("delete_range", vec![("key", text(&delete.key)), ("range_end", text(&delete.range_end))])
    } else if let Some(txn) = &request.txn {
        ("transaction", vec![("read_only", "false".to_owned()), ("req_size", txn.encoded_len().to_string())])
    } else if let Some(compaction) = &request.compaction {
        ("compact", vec![("revision", compaction.revision.to_string())])
    } else {
        return;
    };
    if let Some(reply) = reply {
        detail.push(("response_revision", reply.revision.to_string()));
    }
    let steps = match applying {
        Some(Applying { began: applied, took: applying }) => {
            let agreed = applied.saturating_sub(began);
            let returning = took.saturating_sub(agreed + applying);
            vec![
                ("process raft request", agreed),
                ("apply the request", applying),
                ("return the result", returning),
            ]
        }
        None => vec![("process raft request", took)],
    };
    trace(operation, &detail, took, &steps);
}

/// The names of the steps of a read. The first two are etcd's names, and the third covers several of etcd's
/// steps.
pub const READ_STEPS: [&str; 3] = [
    "agreement among raft nodes before linearized reading",
    "get authentication metadata",
    "range keys from the index and the backend",
];

fn trace_read(operation: &str, detail: &[(&str, String)], steps: ReadSteps) {
    // These three variables are the names of the steps. The fields of `steps` with the same names are the
    // times at which the steps ended.
    let [agreed, permitted, read] = READ_STEPS;
    let times = [
        (agreed, steps.agreed - steps.began),
        (permitted, steps.permitted - steps.agreed),
        (read, steps.read - steps.permitted),
    ];
    trace(operation, detail, steps.read - steps.began, &times);
}

/// Logs a range that took longer than `--warning-apply-duration`. `extent` is the number of its records and
/// their bytes.
pub fn slow_range(
    member: &Member,
    request: &RangeRequest,
    extent: Result<(usize, usize), &Error>,
    took: Duration,
) {
    let response =
        extent.map(|(count, size)| format!("range_response_count:{count} size:{size}")).unwrap_or_default();
    let error = extent.err().map(Error::to_string);
    took_too_long(member, "read-only range ", loggable::range(request), response, error, took);
}

/// Logs a range and its steps, if it was slow.
pub(crate) fn range(
    member: &Member,
    request: &RangeRequest,
    steps: ReadSteps,
    outcome: Result<&Selection, &Error>,
) {
    let took = steps.read - steps.began;
    if took > member.config().warning_apply {
        slow_range(member, request, outcome.map(Selection::extent), took);
    }
    if took > TRACED {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let mut detail = vec![("range_begin", text(&request.key)), ("range_end", text(&request.range_end))];
        if let Ok(Selection { selected, .. }) = outcome {
            detail.push(("response_count", selected.records.len().to_string()));
            detail.push(("response_revision", selected.revision.to_string()));
        }
        trace_read("range", &detail, steps);
    }
}

/// Logs a read-only transaction and its steps, if it was slow. As in etcd, the warning leaves out the read
/// round.
pub(crate) fn read_txn(
    member: &Member,
    request: &TxnRequest,
    steps: ReadSteps,
    outcome: Result<&Body, &Error>,
) {
    let took = steps.read - steps.agreed;
    if took > member.config().warning_apply {
        let response = outcome.map(|body| {
            let counts = record_counts(body).into_iter().map(|count| format!("range_response_count:{count}"));
            format!("responses:<{}> size:{}", counts.collect::<Vec<_>>().join(" "), body.size())
        });
        let error = outcome.err().map(Error::to_string);
        took_too_long(
            member,
            "read-only txn ",
            loggable::txn(request),
            response.unwrap_or_default(),
            error,
            took,
        );
    }
    if steps.read - steps.began > TRACED {
        trace_read("transaction", &[("read_only", "true".to_owned())], steps);
    }
}

/// The number of records of each range in a read-only transaction.
fn record_counts(body: &Body) -> Vec<usize> {
    // In a `Body::Long`, the *outline* is the response without its key-value records, so each count is 0 at
    // first. The records are in `long.lists`, where each list has the position of its operation. Any other
    // body is its own outline.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_steps_are_not_logged() {
        let millis = Duration::from_millis;
        let steps = [("agree", millis(120)), ("permit", millis(25)), ("read", millis(26))];
        assert_eq!(describe(&steps), ["'agree'  (duration: 120ms)", "'read'  (duration: 26ms)"]);
        assert_eq!(describe(&[]), [""; 0]);
    }
}
