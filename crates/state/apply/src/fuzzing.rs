//! Applies commands and installs states made of arbitrary bytes, for fuzz targets and for the tests that
//! replay their corpus.
//!
//! Every member applies each command in the log, and again after a restart, so a command that causes a panic
//! would stop a cluster permanently. Every entry must have an outcome or a documented failure.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::time::Duration;

use api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use api::mvccpb::KeyValue;
use backend::{Backend, Storage, Table, Target};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use raft::{ConfState, Entry, EntryKind, Index, NodeId, SnapshotMeta, Term};

use crate::rejection::Failure;
use crate::{Machine, Options, Shared, check, permission, quota, read, snapshot, txn};

/// The commands in `InternalRaftRequest`, by field number. Reads and writes of keys are listed several times,
/// so that they are more frequent.
const FIELDS: [u32; 39] = [
    3, 3, 4, 4, 4, 4, 5, 5, 6, 6, 6, 6, 7, 7, 8, 9, 10, 11, 1000, 1011, 1012, 1013, 1100, 1101, 1102, 1103,
    1104, 1105, 1106, 1107, 1200, 1201, 1202, 1203, 1204, 1300, 1301, 1302, 9900,
];

/// The field numbers of the requests that are validated before they are proposed: range, put, deletion and
/// transaction.
const VALIDATED: std::ops::RangeInclusive<u32> = 3..=6;

/// Maximum number of operations in a transaction: `--max-txn-ops`.
const MAX_TXN_OPS: usize = 128;

/// Applies the entries in `script`. Each entry is a byte for its kind, a byte for its length, and its data.
/// Installing the resulting state on another machine is slow, so it is done only if the script's length is a
/// multiple of eight.
///
/// # Panics
/// If an entry violates an invariant.
pub fn commands(mut script: &[u8]) {
    let is_transferred = script.len().is_multiple_of(8);
    let (mut machine, shared) = empty();
    let mut index = 0;
    while let Some((&kind, rest)) = script.split_first() {
        let (&length, rest) = rest.split_first().unwrap_or((&0, &[]));
        let (bytes, rest) = rest.split_at(usize::from(length).min(rest.len()));
        script = rest;
        // The byte selects a wrapped request, a raw normal entry, a raw configuration change, a seal, a step
        // of the compaction, or a joint configuration change.
        let (kind, data) = match usize::from(kind) {
            at if at < 4 * FIELDS.len() => match request(FIELDS[at % FIELDS.len()], bytes) {
                Some(data) => (EntryKind::Normal, data),
                None => continue,
            },
            at if at < 200 => (EntryKind::Normal, bytes.to_vec()),
            at if at < 230 => (EntryKind::ConfChange, bytes.to_vec()),
            at if at < 240 => {
                machine.seal();
                continue;
            }
            at if at < 250 => {
                machine.seal();
                let _ = shared.store.compact_step(usize::from(length)).expect("memory does not fail");
                continue;
            }
            _ => (EntryKind::ConfChangeV2, bytes.to_vec()),
        };
        index += 1;
        let entry = Entry { term: Term(1), index: Index(index), kind, data: data.into() };
        match machine.apply(&entry, Duration::from_secs(index)) {
            Ok(_) => {}
            Err(Failure::NotUnderstood { .. }) => break,
            Err(failure) => panic!("an entry has broken the state: {failure}"),
        }
    }
    machine.seal();
    if is_transferred {
        transfer(&machine);
    }
}

/// Wraps `bytes` as field `field` of an `InternalRaftRequest`. `None` if a member would refuse to propose the
/// request.
fn request(field: u32, bytes: &[u8]) -> Option<Vec<u8>> {
    if VALIDATED.contains(&field) && !is_valid(field, bytes) {
        return None;
    }
    let mut data = Vec::new();
    encode_key(field, WireType::LengthDelimited, &mut data);
    encode_varint(bytes.len() as u64, &mut data);
    data.extend_from_slice(bytes);
    Some(data)
}

/// Whether a request passes validation. The other functions that inspect requests are called too, only to
/// show that they do not panic.
fn is_valid(field: u32, bytes: &[u8]) -> bool {
    match field {
        3 => RangeRequest::decode(bytes).is_ok_and(|request| {
            let _ = (check::range_stream(&request), permission::range(&request), read::query(&request));
            check::range(&request).is_ok()
        }),
        4 => PutRequest::decode(bytes).is_ok_and(|request| {
            let _ = (permission::put(&request), quota::put_cost(&request));
            check::put(&request).is_ok()
        }),
        5 => DeleteRangeRequest::decode(bytes).is_ok_and(|request| {
            let _ = permission::delete_range(&request);
            check::delete_range(&request).is_ok()
        }),
        _ => TxnRequest::decode(bytes).is_ok_and(|request| {
            let _ = (permission::txn(&request), quota::txn_cost(&request), txn::is_serializable(&request));
            check::txn(&request, MAX_TXN_OPS).is_ok()
        }),
    }
}

/// Installs a database whose rows are in `script`, as a snapshot of another member, and applies an entry to
/// it. For each row: a byte for its bucket, and the lengths and bytes of key and value.
///
/// # Panics
/// If the database is neither refused nor usable.
pub fn state(mut script: &[u8]) {
    let is_transferred = script.len().is_multiple_of(8);
    let mut buckets: BTreeMap<&str, BTreeMap<Vec<u8>, Vec<u8>>> = BTreeMap::new();
    for table in Table::ALL {
        buckets.insert(table.name(), BTreeMap::new());
    }
    buckets.insert("key", BTreeMap::new());
    let names: Vec<&str> = buckets.keys().copied().collect();
    while let Some((&bucket, rest)) = script.split_first() {
        let (key, rest) = piece(rest);
        let (value, rest) = piece(rest);
        script = rest;
        let name = if bucket >= 128 { "key" } else { names[usize::from(bucket) % names.len()] };
        let (key, value) = match name {
            "key" => row(key, value),
            _ => (key.to_vec(), value.to_vec()),
        };
        if !key.is_empty() {
            buckets.get_mut(name).expect("one of them").insert(key, value);
        }
    }
    let meta = SnapshotMeta { index: Index(9), term: Term(3), conf_state: voters(&[1]) };
    let position = buckets.get_mut("meta").expect("one of them");
    position.insert(b"consistent_index".to_vec(), 9_u64.to_be_bytes().to_vec());
    position.insert(b"term".to_vec(), 3_u64.to_be_bytes().to_vec());
    let body = write(&buckets);

    let (mut machine, _) = empty();
    let prepared = snapshot::prepare(&machine.backend, Cursor::new(&body), &meta, Target::memory());
    let Ok(prepared) = prepared else { return };
    if machine.install(prepared).is_err() {
        return;
    }
    // The installed state must be able to apply an ordinary put.
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    let data = request(4, &put.encode_to_vec()).expect("a good one");
    let next = Entry { term: Term(3), index: Index(10), kind: EntryKind::Normal, data: data.into() };
    if let Err(failure) = machine.apply(&next, Duration::ZERO) {
        assert!(!matches!(failure, Failure::NotUnderstood { .. }), "{failure}");
        return;
    }
    machine.seal();
    if is_transferred {
        transfer(&machine);
    }
}

/// Makes a row of the bucket `key`. If `key` has three bytes, they give the main revision, the sub revision
/// and the tombstone flag of a well-formed row, so that the fuzzer finds valid rows easily. Any other input
/// is used unchanged.
fn row(key: &[u8], value: &[u8]) -> (Vec<u8>, Vec<u8>) {
    match key {
        [main, sub, mark] => {
            let revision = backend::row_key(i64::from(*main), i64::from(*sub));
            let tombstone: &[u8] = if mark % 2 == 1 { b"t" } else { b"" };
            let pair = KeyValue {
                key: value.iter().take(1).copied().collect::<Vec<u8>>().into(),
                create_revision: i64::from(*main),
                mod_revision: i64::from(*main),
                version: 1,
                ..KeyValue::default()
            };
            ([&revision[..], tombstone].concat(), pair.encode_to_vec())
        }
        key => (key.to_vec(), value.to_vec()),
    }
}

/// Splits off a byte string that is preceded by its length in one byte. Returns it and the rest.
fn piece(bytes: &[u8]) -> (&[u8], &[u8]) {
    let (&length, rest) = bytes.split_first().unwrap_or((&0, &[]));
    rest.split_at(usize::from(length).min(rest.len()))
}

/// Encodes the buckets as a bolt file.
fn write(buckets: &BTreeMap<&str, BTreeMap<Vec<u8>, Vec<u8>>>) -> Vec<u8> {
    let mut file = bolt::Writer::create(Cursor::new(Vec::new())).expect("memory can be written");
    for (name, pairs) in buckets {
        file.bucket(name.as_bytes()).expect("in order");
        for (key, value) in pairs {
            file.put(name.as_bytes(), key, value).expect("in order, and short");
        }
    }
    file.finish().expect("memory can be written").into_inner()
}

fn voters(ids: &[u64]) -> ConfState {
    ConfState { voters: ids.iter().copied().map(NodeId).collect(), ..ConfState::default() }
}

fn empty() -> (Machine, Shared) {
    let backend =
        Backend::open(Storage::memory(), backend::Options::default()).expect("memory does not fail");
    Machine::open(backend, Options::default()).expect("an empty state can be opened")
}

/// Checks that another machine can install the state of this one and ends at the same revision.
fn transfer(machine: &Machine) {
    if machine.applied().0.0 == 0 {
        return;
    }
    let taken = snapshot::take(&machine.backend).expect("memory does not fail");
    let members = taken.members().expect("memory does not fail");
    let body = taken.write_to(Cursor::new(Vec::new())).expect("memory does not fail").into_inner();
    let received = snapshot::Received { meta: taken.meta(), members: &members };
    let (mut other, _) = empty();
    let prepared = snapshot::prepare(&other.backend, Cursor::new(&body), received, Target::memory());
    let installed = prepared.and_then(|prepared| other.install(prepared));
    let installed = installed.expect("a state that members have come to can be taken in");
    assert_eq!(installed.revision, machine.writer.current_revision());
}

#[cfg(test)]
mod tests {
    /// Replays the fuzzer's corpus, see tests/simulation/fuzz.
    #[test]
    fn commands_and_states_of_the_corpus_have_an_outcome() {
        testkit::corpus("commands", super::commands);
        testkit::corpus("state", super::state);
    }
}
