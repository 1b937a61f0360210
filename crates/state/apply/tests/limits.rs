//! Limits of entries: everything that etcd members propose is applied, and entries that cannot be applied are
//! not admitted to the log.

use std::sync::Arc;

use crate::support::dsl::tokens;
use crate::support::{TestMember, encode};
use api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{
    AuthRoleAddRequest, AuthUserAddRequest, Compare, InternalRaftRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
};
use api::limits::{NAME_BYTES, TXN_DEPTH_IN_LOG, TXN_RESPONSE_BYTES, TXN_STACK_BYTES};
use api::membershippb::ClusterVersionSetRequest;
use api::mvccpb::KeyValue;
use api::raftpb::{ConfChange, ConfChangeType};
use apply::{ChangeContext, Member, Options, Quota, ReadFailure, Rejection, Reply, admit, to_json};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use raft::{Entry, EntryKind, Index, Term};

/// Encodes the field `number` with these bytes.
fn field(number: u32, bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len() + 12);
    encode_key(number, WireType::LengthDelimited, &mut out);
    encode_varint(bytes.len() as u64, &mut out);
    out.extend_from_slice(bytes);
    out
}

/// An entry with `depth` nested transactions and a put in the innermost.
fn nested(depth: usize) -> Vec<u8> {
    const TXN: u32 = 6;
    const SUCCESS: u32 = 2;
    const REQUEST_TXN: u32 = 4;
    let put = PutRequest { key: "deep".into(), value: format!("{depth}").into(), ..PutRequest::default() };
    let operation = RequestOp { request: Some(Request::RequestPut(put)) };
    let innermost = TxnRequest { success: vec![operation], ..TxnRequest::default() };
    let wrap = |txn: Vec<u8>, _| field(SUCCESS, &field(REQUEST_TXN, &txn));
    field(TXN, &(1..depth).fold(innermost.encode_to_vec(), wrap))
}

#[test]
fn the_deepest_transaction_of_etcd_is_applied() {
    let run = || {
        let mut test_member = TestMember::new(Options::default());
        for depth in [1, 49, 50, 99, 100, 129, 130, TXN_DEPTH_IN_LOG - 1, TXN_DEPTH_IN_LOG] {
            let entry = nested(depth);
            assert_eq!(
                admit(&test_member.entry(EntryKind::Normal, &entry), &test_member.shared.cluster.get()),
                Ok(())
            );
            let Ok(Reply { body: apply::Body::Txn(answer), .. }) =
                test_member.apply(EntryKind::Normal, &entry).outcome
            else {
                panic!("{depth} deep")
            };
            assert!(answer.succeeded);
            test_member = test_member.restart();
        }
        assert!(test_member.try_apply(EntryKind::Normal, &nested(TXN_DEPTH_IN_LOG + 1)).is_err());
    };
    std::thread::Builder::new().stack_size(TXN_STACK_BYTES).spawn(run).unwrap().join().unwrap();
}

#[test]
fn entries_that_members_cannot_apply_are_not_admitted() {
    let test_member = TestMember::new(Options::default());
    let cluster = test_member.shared.cluster.get();
    let admitted = |kind, data: Arc<[u8]>| {
        admit(&Entry { term: Term(0), index: Index(0), kind, data }, &cluster).map_err(|why| why.to_string())
    };
    let request = |request| admitted(EntryKind::Normal, encode(request));
    let none = InternalRaftRequest::default;
    let user = |length| AuthUserAddRequest {
        name: "u".repeat(length),
        options: Some(api::authpb::UserAddOptions { no_password: true }),
        ..AuthUserAddRequest::default()
    };
    let role = |length| AuthRoleAddRequest { name: "r".repeat(length) };
    for length in [1, NAME_BYTES - 1, NAME_BYTES] {
        assert_eq!(request(InternalRaftRequest { auth_user_add: Some(user(length)), ..none() }), Ok(()));
        assert_eq!(request(InternalRaftRequest { auth_role_add: Some(role(length)), ..none() }), Ok(()));
    }
    assert!(request(InternalRaftRequest { auth_user_add: Some(user(NAME_BYTES + 1)), ..none() }).is_err());
    assert!(request(InternalRaftRequest { auth_role_add: Some(role(NAME_BYTES + 1)), ..none() }).is_err());
    let version = |ver: &str| Some(ClusterVersionSetRequest { ver: ver.to_owned() });
    assert_eq!(request(InternalRaftRequest { cluster_version_set: version("3.5.0"), ..none() }), Ok(()));
    assert!(request(InternalRaftRequest { cluster_version_set: version("99.0.0"), ..none() }).is_err());
    assert!(request(none()).is_err(), "a request for nothing");
    assert_eq!(admitted(EntryKind::Normal, [].into()), Ok(()), "what a leader appends first");
    assert!(admitted(EntryKind::Normal, b"garbage"[..].into()).is_err());
    assert!(admitted(EntryKind::ConfChangeV2, [].into()).is_err());
    assert!(admitted(EntryKind::Unknown(9), [].into()).is_err());

    let change = |id, kind: ConfChangeType, context: &[u8]| {
        let change = ConfChange {
            id: None,
            r#type: Some(kind.into()),
            node_id: Some(id),
            context: Some(context.to_vec().into()),
        };
        admitted(EntryKind::ConfChange, change.encode_to_vec().into())
    };
    let member = |id, is_learner| {
        let member =
            Member { id, is_learner, peer_urls: vec![format!("http://m{id}:1")], ..Member::default() };
        to_json(&ChangeContext { member, is_promote: false })
    };
    assert_eq!(change(5, ConfChangeType::ConfChangeAddNode, &member(5, false)), Ok(()));
    assert_eq!(change(5, ConfChangeType::ConfChangeRemoveNode, b""), Ok(()), "members refuse it alike");
    assert!(change(5, ConfChangeType::ConfChangeAddNode, b"no json").is_err());
    assert!(change(5, ConfChangeType::ConfChangeAddNode, &member(6, false)).is_err());
    assert!(change(5, ConfChangeType::ConfChangeAddNode, &member(5, true)).is_err());
    assert!(change(0, ConfChangeType::ConfChangeAddNode, &member(0, false)).is_err(), "nobody");
}

fn put(key: impl Into<String>, length: usize) -> PutRequest {
    let value = vec![b'x'; length].into();
    PutRequest { key: key.into().into(), value, ..PutRequest::default() }
}

fn write(put: PutRequest) -> InternalRaftRequest {
    InternalRaftRequest { put: Some(put), ..InternalRaftRequest::default() }
}

/// A short transaction may read more than any member has memory for, and all of them execute it.
#[test]
fn an_oversized_response_is_not_built() {
    const VALUE: usize = 1 << 20;
    let mut test_member = TestMember::new(Options::default());
    // Once it is read and decoded, the record occupies exactly `VALUE` bytes.
    let PutRequest { key, value, .. } = put("a", VALUE);
    let record = KeyValue { key, value, create_revision: 2, mod_revision: 2, version: 1, lease: 0 };
    let beside_value = record.encoded_len() - VALUE + size_of::<KeyValue>();
    assert!(test_member.request(write(put("a", VALUE - beside_value))).outcome.is_ok());
    assert!(test_member.request(write(put("short", 1))).outcome.is_ok());
    let op = |request| RequestOp { request: Some(request) };
    let reads = |times| {
        vec![op(Request::RequestRange(RangeRequest { key: "a".into(), ..RangeRequest::default() })); times]
    };
    let txn = |success| TxnRequest { success, ..TxnRequest::default() };
    let entry = |txn| InternalRaftRequest { txn: Some(txn), ..InternalRaftRequest::default() };
    let most = TXN_RESPONSE_BYTES / VALUE;
    assert!(test_member.request(entry(txn(reads(most)))).outcome.is_ok());
    let mut too_much = reads(most);
    too_much.push(op(tokens("get short").op()));
    let refused = apply::txn::read_only(&test_member.shared.store, &txn(too_much.clone()));
    assert!(matches!(refused, Err(ReadFailure::Rejected(Rejection::ReadTooLarge))), "{refused:?}");
    too_much.push(op(Request::RequestPut(put("b", 1))));
    let applied = test_member.request(entry(txn(too_much)));
    assert_eq!(applied.outcome, Err(Rejection::ResponseTooLarge));
    assert_eq!(applied.events.unwrap().1.len(), 1, "what it writes has taken effect");
}

/// Every member applies a transaction, also when it replays its WAL, so applying must not read what the
/// transaction lists.
#[test]
fn a_long_response_is_read_on_demand_at_the_revision_of_its_operation() {
    const VALUE: usize = 100_000;
    let mut test_member = TestMember::new(Options::default());
    for key in ["a", "b"] {
        assert!(test_member.request(write(put(key, VALUE))).outcome.is_ok());
    }
    let op = |request| RequestOp { request: Some(request) };
    let all = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
    let success = vec![
        op(Request::RequestRange(all.clone())),
        op(Request::RequestPut(put("c", 1))),
        op(Request::RequestPut(api::etcdserverpb::PutRequest { prev_kv: true, ..put("a", 2) })),
        op(Request::RequestRange(all)),
    ];
    let txn = Some(TxnRequest { success, ..TxnRequest::default() });
    let reply = test_member.request(InternalRaftRequest { txn, ..Default::default() }).outcome.unwrap();
    let apply::Body::Long(long) = reply.body else { panic!("the records were read") };
    assert!(long.outline.size() + long.memory() < 1_000, "{long:?}");
    assert!(long.memory() >= 6 * 16, "each of the six records is listed in 16 bytes");
    let size = apply::Body::Long(long.clone()).size();

    // Long responses are equal if their outlines, slots and lengths are.
    assert_eq!(long, long.clone());
    let changes: [fn(&mut apply::LongBody); 3] = [
        |long| long.outline = apply::Body::Nothing,
        |long| long.lists[0].0 += 1,
        |long| long.lists[0].1 = Arc::clone(&long.lists[1].1),
    ];
    for change in changes {
        let mut other = long.clone();
        change(&mut other);
        assert_ne!(long, other);
    }

    // A compaction removes the rows before the response is read.
    assert!(test_member.request(write(put("b", 3))).outcome.is_ok());
    let revision = test_member.shared.store.current_revision();
    let compaction = Some(api::etcdserverpb::CompactionRequest { revision, physical: false });
    assert!(test_member.request(InternalRaftRequest { compaction, ..Default::default() }).outcome.is_ok());
    test_member.machine.seal();
    while test_member.shared.store.compact_step(100).unwrap().state != mvcc::ProgressState::Done {
        test_member.backend.flush().unwrap();
    }
    test_member.backend.flush().unwrap();

    let apply::Body::Txn(response) = long.read().unwrap() else { panic!("no transaction") };
    assert!(size.abs_diff(response.encoded_len()) < 100, "the size was estimated as {size}");
    use api::etcdserverpb::response_op::Response;
    let lengths = response.responses.into_iter().map(|op| match op.response.unwrap() {
        Response::ResponseRange(range) => range.kvs.iter().map(|kv| kv.value.len()).collect(),
        Response::ResponsePut(put) => put.prev_kv.iter().map(|kv| kv.value.len()).collect(),
        other => panic!("{other:?}"),
    });
    let expected = [vec![VALUE, VALUE], vec![], vec![VALUE], vec![2, VALUE, 1]];
    assert_eq!(lengths.collect::<Vec<Vec<usize>>>(), expected);
}

#[test]
fn a_comparison_reads_a_long_range_in_parts() {
    const KEYS: usize = 1_000;
    let mut test_member = TestMember::new(Options::default());
    let all_are_x = |test_member: &TestMember, end: &str| {
        let compare = Compare {
            target: CompareTarget::Value.into(),
            target_union: Some(TargetUnion::Value("x".into())),
            key: "k".into(),
            range_end: end.to_owned().into(),
            ..Compare::default()
        };
        let txn = TxnRequest { compare: vec![compare], ..TxnRequest::default() };
        let reply = apply::txn::read_only(&test_member.shared.store, &txn).unwrap();
        matches!(reply.body, apply::Body::Txn(response) if response.succeeded)
    };
    assert!(!all_are_x(&test_member, "l"), "no key has a value");
    for number in 0..KEYS {
        assert!(test_member.request(write(put(format!("k{number:04}"), 1))).outcome.is_ok());
    }
    let _ = test_member.request(write(put("l", 2)));
    assert!(all_are_x(&test_member, "l"));
    assert!(!all_are_x(&test_member, "\0"), "the last one has two");
    let whole = planted::work::of(|| assert!(all_are_x(&test_member, "l")));
    let _ = test_member.request(write(put("k0000", 2)));
    let first = planted::work::of(|| assert!(!all_are_x(&test_member, "l")));
    assert!(first < whole / 2, "the first part decides: {first} units of work, and {whole} for all parts");
}

/// A member that has reached its quota gets a smaller state, and has room again at once.
#[test]
fn the_quota_is_compared_with_the_state_that_a_snapshot_brought() {
    const VALUE: usize = 1 << 20;
    let options = Options { quota: Quota::from_flag(4 * VALUE as i64), ..Options::default() };
    let mut full = TestMember::new(options);
    let mut small = TestMember::new(options);
    for number in 0..8 {
        let _ = full.request(write(put(format!("{number}"), VALUE)));
        let _ = small.request(write(put("a", 1)));
    }
    assert_eq!(full.request(write(put("a", 1))).outcome, Err(Rejection::NoSpace));
    let _ = (small.request(write(put("a", 1))), small.request(write(put("a", 1))));
    let mut full = small.install_on(full);
    assert!(full.request(write(put("b", 1))).outcome.is_ok());
    assert!(full.shared.quota.admits(1, full.backend.size_in_use()), "and before a proposal");
}

/// The numbers are those of etcd.
#[test]
fn a_write_must_stay_below_the_quota() {
    assert_eq!(apply::quota::put_cost(&put("key", 10)), 256 + 3 + 10);
    assert_eq!(Quota::from_flag(0).limit(), Some(2_147_483_648));
    assert!(Quota::from_flag(100).admits(9, 90));
    assert!(!Quota::from_flag(100).admits(10, 90));
}

#[test]
fn a_full_store_accepts_only_the_compaction_counter_of_kubernetes() {
    let counts = |txn: &str| apply::quota::is_counter_update(&tokens(txn).txn());
    assert!(counts("if version k = 3 { put k 17 } else { get k }"));
    for other in [
        "if mod k = 3 { put k 17 }",
        "if version j = 3 { put k 17 }",
        "if version k..l = 3 { put k 17 }",
        "if version k = 3 { put k 17 lease=1 }",
        "if version k = 3 { put k 1x }",
        "if version k = 3 { put k 17 } else { put k 18 }",
        &format!("if version k = 3 {{ put k {} }}", "1".repeat(65)),
    ] {
        assert!(!counts(other), "{other}");
    }
}

/// An entry with the transaction of these operations.
fn txn_of(operations: &str) -> InternalRaftRequest {
    InternalRaftRequest { txn: Some(tokens(&format!("{{ {operations} }}")).txn()), ..Default::default() }
}

/// The quotas of tenants rely on this bound between two measurements.
#[test]
fn the_growth_covers_the_new_records_and_little_more() {
    let mut test_member = TestMember::new(Options::default());
    let entry = encode(txn_of(&String::from_iter((0..100).map(|number| format!("put k{number} v;")))));
    let (_, events) = test_member.apply(EntryKind::Normal, &entry).events.unwrap();
    let records: usize = events.iter().map(|event| event.record.len()).sum();
    let most = entry.len() as u64 + 100 * apply::quota::RECORD_NUMBERS;
    let growth = test_member.shared.growth.load(std::sync::atomic::Ordering::Acquire);
    assert!((records as u64..=most).contains(&growth), "{growth} for records of {records} bytes");
}

/// Only 4,096 moves between leases wait for the commit, and neighbours with the same lease count as one.
#[test]
fn a_deletion_of_many_keys_detaches_them_all_from_their_leases() {
    let mut test_member = TestMember::new(Options::default());
    for id in [1, 2] {
        let lease_grant = Some(api::etcdserverpb::LeaseGrantRequest { id, ttl: 60 });
        assert!(
            test_member.request(InternalRaftRequest { lease_grant, ..Default::default() }).outcome.is_ok()
        );
    }
    let puts = (0..4_200).map(|number| format!("put k{number:04} v lease={};", 1 + number % 2));
    assert!(test_member.request(txn_of("put a v lease=1; put b v")).outcome.is_ok());
    assert!(test_member.request(txn_of(&(String::from_iter(puts) + "delete a.."))).outcome.is_ok());
    for id in [1, 2] {
        assert_eq!(test_member.shared.lessor.lock().keys(lease::LeaseId(id)).unwrap().len(), 0);
    }
}
