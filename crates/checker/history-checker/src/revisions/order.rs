//! Checks that the writes and the reads of the current revision are linearizable. They are translated for the
//! `linearizability` crate, whose model of etcd's keys also covers comparisons and versions.
//!
//! An `Access` is a write, a conditional update or a read of all keys. A `Change` is the put or deletion of
//! one key at one revision. The `changes` of an access are those that it read at the revision `read_at`, or
//! those that it wrote if `read_at` is `None`. An update writes only if its key has the mod revision
//! `expected`, and otherwise reads the key. The `Sequence` has all changes that any client has seen.

use linearizability::{Body, Compare, History, KeyValue, Order, Request, Response, Target};

use super::{Access, Change, Sequence};
use crate::findings::{Findings, MAX_STEPS};
use crate::history::Outcome;

/// Searches for a linearizable order of `accesses`. `sequence` supplies the revisions at which values were
/// seen.
pub(super) fn check(accesses: &[Access<'_>], sequence: &Sequence<'_>, findings: &mut Findings) {
    let mut history = History::default();
    let mut operations = Vec::new();
    for access in accesses {
        let operation = access.operation;
        let is_historical = access.read_at.is_some() && access.read_at != operation.revision;
        if operation.outcome == Outcome::Failed || is_historical {
            continue;
        }
        let id = history.begin(operation.begun, request(access));
        operations.push(operation);
        // An access with an unknown outcome has neither a read revision nor changes, and stays unfinished.
        if let Some(revision) = access.read_at.or(access.changes.first().map(|change| change.revision)) {
            history.finish(id, operation.ended, Response { revision, body: body(access) });
        }
    }
    for (&(key, value), report) in &sequence.puts {
        history.record_seen(&bytes(key), &bytes(value), report.change.revision);
    }
    if let Err(error) = history.find_order(MAX_STEPS) {
        findings.add_search(error, &operations);
    }
}

/// Encodes a key or a value. Big-endian bytes keep non-negative numbers in order.
fn bytes(number: i64) -> Vec<u8> {
    number.to_be_bytes().into()
}

fn request(access: &Access<'_>) -> Request {
    // An access without writes lists all keys.
    let Some(&(key, _)) = access.writes.first() else {
        return Request::Range { key: bytes(0), end: Some(bytes(i64::MAX)) };
    };
    let compare =
        |revision| Compare { key: bytes(key), target: Target::ModRevision(revision), order: Order::Equal };
    let writes = access.writes.iter().map(|&(key, value)| match value {
        Some(value) => Request::Put { key: bytes(key), value: bytes(value), lease: 0 },
        None => Request::Delete { key: bytes(key), end: None },
    });
    Request::Txn {
        compare: access.expected.map(compare).into_iter().collect(),
        success: writes.collect(),
        failure: vec![Request::Range { key: bytes(key), end: None }],
    }
}

/// The response of a successful operation, in the model's form.
fn body(access: &Access<'_>) -> Body {
    if access.has_written() {
        let bodies = access.writes.iter().map(|(_, value)| match value {
            Some(_) => Body::Put { previous: None },
            None => Body::Delete { deleted: 1, previous: None },
        });
        return Body::Txn { succeeded: true, bodies: bodies.collect() };
    }
    let found = Body::Range(access.changes.iter().map(key_value).collect());
    if access.writes.is_empty() { found } else { Body::Txn { succeeded: false, bodies: vec![found] } }
}

fn key_value(change: &Change) -> KeyValue {
    // `lineage` is the create revision and the version. A change that was read always has both.
    let (create_revision, version) = change.lineage.unwrap_or_default();
    let value = change.value.map(bytes).unwrap_or_default();
    KeyValue {
        key: bytes(change.key),
        value,
        create_revision,
        mod_revision: change.revision,
        version,
        lease: 0,
    }
}
