//! Reads beside writes, compactions and a slow or failed disk, and what the server learns about an entry.

use std::sync::Barrier;
use std::time::Duration;

use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{AlarmType, CompactionRequest, RangeResponse};
use api::raft_request::{self, Op};
use apply::{Alarms, Body, Machine, Options, Shared, txn};
use backend::{Backend, Caches, Storage};
use raft::{Entry, EntryKind, Term};

use crate::support::TestMember;
use crate::support::dsl::tokens;

/// Repeats `read` while another thread sets `a` to the parity of each new revision, and compacts at it.
fn beside_compactions(read: impl Fn(&Shared)) {
    let mut member = TestMember::new(Options::default());
    let shared = member.shared.clone();
    let start = Barrier::new(2);
    let mut write = |revision: i64| {
        let put = tokens(&format!("a {}", revision % 2)).put();
        let compaction = CompactionRequest { revision, physical: false };
        for entry in [raft_request::encode(1, &put), raft_request::encode(1, &compaction)] {
            member.apply(EntryKind::Normal, &entry).outcome.unwrap();
        }
    };
    write(2);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            start.wait();
            for revision in 3..500 {
                write(revision);
                if revision % 25 == 0 {
                    std::thread::yield_now();
                }
            }
        });
        start.wait();
        while !writer.is_finished() {
            read(&shared);
        }
        read(&shared);
    });
}

#[test]
fn all_comparisons_of_a_transaction_see_one_revision() {
    let request = tokens(&format!("if {} {{ }}", ["value a = 0"; 50].join(", "))).txn();
    beside_compactions(|shared| {
        let reply = txn::read_only(&shared.store, &request).unwrap();
        let Body::Txn(response) = reply.body else { panic!("no transaction") };
        assert_eq!(response.succeeded, reply.revision % 2 == 0);
    });
}

#[test]
fn all_ranges_of_a_transaction_see_one_revision() {
    let request = tokens(&format!("{{ {} }}", "get a;".repeat(50))).txn();
    beside_compactions(|shared| {
        let reply = txn::read_only(&shared.store, &request).unwrap();
        let Body::Txn(response) = reply.body else { panic!("no transaction") };
        for op in response.responses {
            let Some(Response::ResponseRange(range)) = op.response else { panic!("no range") };
            assert_eq!(range.kvs[0].mod_revision, reply.revision);
        }
    });
}

#[test]
fn a_compaction_does_not_fail_the_check_of_a_transaction() {
    let request = tokens(&format!("if {} {{ put a 1 }}", ["mod a > 0"; 50].join(", "))).txn();
    beside_compactions(|shared| txn::check_against(&shared.store, &shared.lessor, &request).unwrap());
}

#[test]
fn a_short_response_is_postponed_by_a_cache_miss_and_fails_with_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let uncached = backend::Options { cache_bytes: 0, ..backend::Options::default() };
    let backend = Backend::open(Storage::File(path.clone()), uncached).unwrap();
    let (mut machine, _) = Machine::open(backend.clone(), Options::default()).unwrap();
    let mut apply = |line: &str| {
        let index = machine.applied().0.next();
        let data = raft_request::encode(1, &tokens(line).txn());
        let entry = Entry { term: Term(1), index, kind: EntryKind::Normal, data: data[..].into() };
        let reply = machine.apply(&entry, Duration::ZERO).unwrap().outcome.unwrap();
        machine.seal();
        backend.flush_all().unwrap();
        reply
    };
    // The root page is always in memory, so the rows must fill several pages.
    apply(&format!("{{ {} }}", String::from_iter((0..500).map(|number| format!("put k{number:03} v;")))));
    let reply = apply("{ get k100..k102 }");
    let postponed = mvcc::without_waiting(Caches::Own, || reply.clone().read_short());
    assert!(matches!(postponed.unwrap().body, Body::Long(_)));
    std::fs::write(path, b"").unwrap();
    assert!(reply.read_short().is_err());
}

#[test]
fn a_range_in_the_log_is_reported_by_its_kind_and_has_no_header() {
    let range =
        api::etcdserverpb::InternalRaftRequest { range: Some(tokens("a").get()), ..Default::default() };
    let applied = TestMember::new(Options::default()).request(range);
    assert_eq!(applied.op, Op::Range);
    assert_eq!(applied.outcome.unwrap().body, Body::Range(RangeResponse::default()));
}

#[test]
fn alarms_are_named_for_logs_and_metrics() {
    let kinds = [AlarmType::Nospace as i32, apply::REPAIR_BLOCKED, -1];
    assert_eq!(kinds.map(Alarms::name), ["NOSPACE", "REPAIR_BLOCKED", "NONE"]);
}
