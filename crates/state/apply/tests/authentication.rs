//! Permissions of applied entries.

use std::sync::mpsc;
use std::time::Duration;

use crate::support::{TestMember, encode, show, snapshot};
use api::authpb::Permission;
use api::authpb::permission::Type;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
    AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthRoleRevokePermissionRequest, AuthStatusRequest,
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest, CompactionRequest, Compare,
    DeleteRangeRequest, InternalAuthenticateRequest, InternalRaftRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest, RequestHeader, RequestOp, TxnRequest,
};
use apply::{AuthReply, Body, Failure, Options, permission};
use auth::Caller;
use backend::{Table, TableOp};
use mvcc::{KeyRange, RangeQuery};
use prost::Message;
use raft::EntryKind;

type Entry = InternalRaftRequest;

/// Applies an entry of a user, identified at the current auth revision, and returns its outcome.
fn of(test_member: &mut TestMember, user: &str, request: Entry) -> String {
    let revision = test_member.shared.auth.revision();
    at(test_member, user, revision, request)
}

fn at(test_member: &mut TestMember, user: &str, auth_revision: u64, request: Entry) -> String {
    let header = RequestHeader { id: 7, username: user.into(), auth_revision };
    let entry = Entry { header: Some(header), ..request }.encode_to_vec();
    let checked = permission::check_entry(&test_member.shared, &entry[..].into());
    let said = show::applied(&test_member.apply(EntryKind::Normal, &entry)).trim_end().to_owned();
    assert!(checked.is_err() || !said.contains("permission denied"), "the check before the log agrees");
    said
}

fn add_user(name: &str) -> Entry {
    let hashed_password = "c2VjcmV0".to_owned();
    let add = AuthUserAddRequest { name: name.into(), hashed_password, ..Default::default() };
    Entry { auth_user_add: Some(add), ..Default::default() }
}

fn add_role(name: &str) -> Entry {
    Entry { auth_role_add: Some(AuthRoleAddRequest { name: name.into() }), ..Default::default() }
}

fn give(user: &str, role: &str) -> Entry {
    let give = AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
    Entry { auth_user_grant_role: Some(give), ..Default::default() }
}

fn permit(role: &str, kind: Type, key: &'static str, end: &'static str) -> Entry {
    let perm = Permission { perm_type: kind.into(), key: key.into(), range_end: end.into() };
    let permit = AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) };
    Entry { auth_role_grant_permission: Some(permit), ..Default::default() }
}

fn enable() -> Entry {
    Entry { auth_enable: Some(AuthEnableRequest {}), ..Default::default() }
}

/// `ann` may read [b, d), write [c, e), and do both with `rw`; `eve` has no permissions; `root` has the role
/// `root`.
fn test_member() -> TestMember {
    let mut test_member = TestMember::new(Options::default());
    for request in [
        add_user("root"),
        give("root", "root"),
        add_user("ann"),
        add_user("eve"),
        add_role("r"),
        permit("r", Type::Read, "b", "d"),
        permit("r", Type::Write, "c", "e"),
        permit("r", Type::Readwrite, "rw", ""),
        give("ann", "r"),
        enable(),
    ] {
        assert!(test_member.request(request.clone()).outcome.is_ok(), "{request:?}");
    }
    test_member
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn range(key: &'static str, end: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() }
}

fn put(key: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: "v".into(), ..Default::default() }
}

fn delete(key: &'static str, end: &'static str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false }
}

fn exists(key: &'static str, end: &'static str) -> Compare {
    Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Create.into(),
        key: key.into(),
        range_end: end.into(),
        target_union: Some(TargetUnion::CreateRevision(0)),
    }
}

fn txn(compare: Vec<Compare>, success: Vec<Request>, failure: Vec<Request>) -> TxnRequest {
    let ops = |requests: Vec<Request>| requests.into_iter().map(op).collect();
    TxnRequest { compare, success: ops(success), failure: ops(failure) }
}

/// Every kind of operation, alone and in a transaction: once with all permissions, and once with one missing.
#[test]
fn each_operation_needs_permissions_for_its_keys() {
    let entries: Vec<(bool, Entry)> = {
        let put = |put| Entry { put: Some(put), ..Default::default() };
        let delete = |delete| Entry { delete_range: Some(delete), ..Default::default() };
        let range = |range| Entry { range: Some(range), ..Default::default() };
        vec![
            (true, range(self::range("b", "d"))),
            (true, range(self::range("c", ""))),
            (false, range(self::range("b", "d\0"))),
            (false, range(self::range("b", "\0"))),
            (false, range(self::range("d", ""))),
            (false, range(RangeRequest { count_only: true, ..self::range("a", "c") })),
            (true, put(self::put("d"))),
            (false, put(self::put("b"))),
            (true, put(PutRequest { prev_kv: true, ..self::put("c") })),
            (false, put(PutRequest { prev_kv: true, ..self::put("d") })),
            (true, delete(self::delete("c", "e"))),
            (false, delete(self::delete("c", "f"))),
            (true, delete(DeleteRangeRequest { prev_kv: true, ..self::delete("c", "d") })),
            (false, delete(DeleteRangeRequest { prev_kv: true, ..self::delete("c", "e") })),
        ]
    };
    let mut test_member = test_member();
    for (permitted, entry) in entries {
        let case = format!("{entry:?}");
        let nested = match (&entry.range, &entry.put, &entry.delete_range) {
            (Some(range), ..) => Request::RequestRange(range.clone()),
            (_, Some(put), _) => Request::RequestPut(put.clone()),
            (.., Some(delete)) => Request::RequestDeleteRange(delete.clone()),
            _ => unreachable!(),
        };
        let verdict = |said: String| {
            assert_eq!(!said.starts_with("error: "), permitted, "{said}: {case}");
            assert!(permitted || said == "error: etcdserver: permission denied", "{said}: {case}");
        };
        verdict(of(&mut test_member, "ann", entry));
        // In either branch, whichever is taken, and at any depth.
        let inner = txn(vec![exists("c", "")], vec![], vec![nested.clone()]);
        let deep = txn(vec![], vec![], vec![Request::RequestTxn(inner)]);
        for request in [
            txn(vec![], vec![nested.clone()], vec![]),
            txn(vec![], vec![], vec![nested]),
            txn(vec![], vec![Request::RequestTxn(deep)], vec![]),
        ] {
            verdict(of(&mut test_member, "ann", Entry { txn: Some(request), ..Default::default() }));
        }
    }
    for (key, end, permitted) in [("c", "", true), ("b", "d", true), ("b", "e", false), ("b", "\0", false)] {
        let inner = txn(vec![exists(key, end)], vec![], vec![]);
        for request in [inner.clone(), txn(vec![], vec![Request::RequestTxn(inner)], vec![])] {
            let said = of(&mut test_member, "ann", Entry { txn: Some(request), ..Default::default() });
            assert_eq!(!said.starts_with("error: "), permitted, "compare [{key}, {end}): {said}");
        }
    }
}

#[test]
fn a_lease_needs_permissions_for_its_keys() {
    let mut test_member = test_member();
    let grant = |id| Entry { lease_grant: Some(LeaseGrantRequest { id, ttl: 60 }), ..Default::default() };
    let leased = |key, lease| Entry { put: Some(PutRequest { lease, ..put(key) }), ..Default::default() };
    let revoke = |id| Entry { lease_revoke: Some(LeaseRevokeRequest { id }), ..Default::default() };
    let denied = "error: etcdserver: permission denied";
    for id in [1, 2] {
        of(&mut test_member, "ann", grant(id));
    }
    assert!(!of(&mut test_member, "ann", leased("c", 1)).starts_with("error"));
    assert!(!of(&mut test_member, "root", leased("z", 2)).starts_with("error"));
    assert_eq!(of(&mut test_member, "ann", leased("d", 2)), denied, "whose end would delete z");
    let within = txn(vec![], vec![], vec![Request::RequestPut(PutRequest { lease: 2, ..put("d") })]);
    assert_eq!(of(&mut test_member, "ann", Entry { txn: Some(within), ..Default::default() }), denied);
    assert_eq!(of(&mut test_member, "ann", revoke(2)), denied);
    assert_eq!(of(&mut test_member, "eve", revoke(1)), denied);
    assert_eq!(of(&mut test_member, "", revoke(1)), denied, "an entry that says a revision but no name");
    assert_eq!(at(&mut test_member, "", 0, revoke(1)), "error: etcdserver: user name is empty");
    assert!(of(&mut test_member, "ann", revoke(1)).contains("revoked"));
    // As a leader revokes leases: root needs no current revision.
    assert!(at(&mut test_member, "root", 1, revoke(2)).contains("revoked"));
    assert_eq!(of(&mut test_member, "eve", revoke(3)), "error: etcdserver: requested lease not found");
}

#[test]
fn a_lease_is_permitted_exactly_if_each_of_its_keys_is() {
    let keys = [("b", false), ("c", true), ("dz", true), ("e", false), ("rw", true), ("rw\0", false)];
    let mut test_member = test_member();
    for id in 1..1 << keys.len() {
        let grant = Entry { lease_grant: Some(LeaseGrantRequest { id, ttl: 60 }), ..Default::default() };
        of(&mut test_member, "root", grant);
        let leased = |key| Entry { put: Some(PutRequest { lease: id, ..put(key) }), ..Default::default() };
        let mut is_permitted = true;
        for (_, (key, may_write)) in keys.into_iter().enumerate().filter(|(bit, _)| id >> bit & 1 == 1) {
            of(&mut test_member, "root", leased(key));
            is_permitted &= may_write;
        }
        assert_eq!(
            !of(&mut test_member, "ann", leased("d")).starts_with("error"),
            is_permitted,
            "keys {id:b}"
        );
    }
}

/// Every command, without a user, by a user without permissions, and by root.
#[test]
fn every_command_checks_permissions() {
    let none = Entry::default;
    let name = || "ann".to_owned();
    let everyone = "ok ok ok";
    let looked_at = "etcdserver: user name is empty | etcdserver: permission denied | ok";
    let cases: Vec<(&str, Entry)> = vec![
        (looked_at, Entry { range: Some(range("a", "")), ..none() }),
        (looked_at, Entry { put: Some(put("a")), ..none() }),
        (looked_at, Entry { delete_range: Some(delete("a", "")), ..none() }),
        (looked_at, Entry { txn: Some(txn(vec![exists("a", "")], vec![], vec![])), ..none() }),
        // Checked before they are proposed.
        (everyone, Entry { compaction: Some(CompactionRequest { revision: -1, physical: false }), ..none() }),
        (everyone, Entry { lease_grant: Some(LeaseGrantRequest { id: 9, ttl: 9 }), ..none() }),
        (everyone, Entry { alarm: Some(Default::default()), ..none() }),
        (everyone, Entry { lease_checkpoint: Some(Default::default()), ..none() }),
        (everyone, Entry { auth_status: Some(AuthStatusRequest {}), ..none() }),
        (
            everyone,
            Entry {
                authenticate: Some(InternalAuthenticateRequest { name: name(), ..Default::default() }),
                ..none()
            },
        ),
        // Users may read their own roles.
        (
            "etcdserver: user name is empty | ok | ok",
            Entry { auth_user_get: Some(AuthUserGetRequest { name: "eve".into() }), ..none() },
        ),
        (looked_at, Entry { auth_user_get: Some(AuthUserGetRequest { name: name() }), ..none() }),
        (looked_at, Entry { auth_role_get: Some(AuthRoleGetRequest { role: "r".into() }), ..none() }),
        (looked_at, enable()),
        (looked_at, Entry { auth_user_list: Some(AuthUserListRequest {}), ..none() }),
        (looked_at, Entry { auth_role_list: Some(AuthRoleListRequest {}), ..none() }),
        (looked_at, add_role("q")),
        (looked_at, permit("q", Type::Read, "q", "")),
        (
            looked_at,
            Entry {
                auth_role_revoke_permission: Some(AuthRoleRevokePermissionRequest {
                    role: "q".into(),
                    key: "q".into(),
                    range_end: "".into(),
                }),
                ..none()
            },
        ),
        (looked_at, Entry { auth_role_delete: Some(AuthRoleDeleteRequest { role: "q".into() }), ..none() }),
        (looked_at, add_user("bob")),
        (looked_at, give("bob", "r")),
        (
            looked_at,
            Entry {
                auth_user_revoke_role: Some(AuthUserRevokeRoleRequest {
                    name: "bob".into(),
                    role: "r".into(),
                }),
                ..none()
            },
        ),
        (
            looked_at,
            Entry {
                auth_user_change_password: Some(AuthUserChangePasswordRequest {
                    name: "bob".into(),
                    ..Default::default()
                }),
                ..none()
            },
        ),
        (looked_at, Entry { auth_user_delete: Some(AuthUserDeleteRequest { name: "bob".into() }), ..none() }),
        (looked_at, Entry { auth_disable: Some(AuthDisableRequest {}), ..none() }),
    ];
    let mut test_member = test_member();
    for (expected, entry) in cases {
        let mut said = Vec::new();
        for user in ["", "eve", "root"] {
            let revision = if user.is_empty() { 0 } else { test_member.shared.auth.revision() };
            let word = at(&mut test_member, user, revision, entry.clone());
            said.push(match word.strip_prefix("error: ") {
                // The command is permitted and rejected for another reason.
                Some(error) if error.contains("mvcc") || error.contains("already") => "ok".to_owned(),
                Some(error) => error.to_owned(),
                None => "ok".to_owned(),
            });
        }
        let said = if said.iter().all(|word| word == "ok") { said.join(" ") } else { said.join(" | ") };
        assert_eq!(said, expected, "{entry:?}");
    }
    assert!(!test_member.shared.auth.is_enabled(), "root has switched it off");
}

/// All members refuse a request whose user was identified before a change of users or roles.
#[test]
fn a_request_with_an_old_auth_revision_is_refused() {
    let mut test_member = test_member();
    let before = test_member.shared.auth.revision();
    let write = || Entry { put: Some(put("c")), ..Default::default() };
    assert!(!at(&mut test_member, "ann", before, write()).starts_with("error"));
    assert!(!of(&mut test_member, "root", add_user("bob")).starts_with("error"));
    for user in ["ann", "root"] {
        assert_eq!(
            at(&mut test_member, user, before, write()),
            "error: etcdserver: revision of auth store is old"
        );
    }
    assert!(!of(&mut test_member, "ann", write()).starts_with("error"));
    let index = test_member.machine.applied().0;
    of(&mut test_member, "", write());
    assert_eq!(test_member.machine.applied().0, index.next(), "a refusal moves the index like anything else");
}

/// Users and permissions are complete after a restart and after a snapshot.
#[test]
fn users_survive_a_restart_and_come_with_a_snapshot() {
    let write = |key| Entry { put: Some(put(key)), ..Default::default() };
    let check = |test_member: &mut TestMember, revision| {
        assert_eq!(
            (test_member.shared.auth.is_enabled(), test_member.shared.auth.revision()),
            (true, revision)
        );
        assert!(!of(test_member, "ann", write("c")).starts_with("error"));
        assert_eq!(of(test_member, "ann", write("b")), "error: etcdserver: permission denied");
        assert_eq!(at(test_member, "", 0, write("c")), "error: etcdserver: user name is empty");
    };
    let mut test_member = test_member();
    let revision = test_member.shared.auth.revision();
    check(&mut test_member, revision);
    let mut test_member = test_member.restart();
    check(&mut test_member, revision);
    let mut other = TestMember::new(Options::default());
    let _ = other.request(add_user("forgotten"));
    let mut other = test_member.install_on(other);
    check(&mut other, revision);
    let said =
        of(&mut other, "root", Entry { auth_user_list: Some(AuthUserListRequest {}), ..Default::default() });
    assert!(said.contains(r#"Users(["ann", "eve", "root"])"#), "{said}");
    assert_eq!(other.restart().tables(), test_member.restart().tables());
}

/// The users of a member are served while it takes in the state of another one.
#[test]
fn users_read_while_a_snapshot_is_installed() {
    let write = || Entry { put: Some(put("c")), ..Default::default() };
    let mut source = test_member();
    let mut other = test_member();
    assert!(!of(&mut other, "ann", write()).starts_with("error"));
    let shared = other.shared.clone();
    std::thread::scope(|scope| {
        let (running, stopped) = mpsc::channel::<()>();
        scope.spawn(move || {
            while stopped.try_recv() == Err(mpsc::TryRecvError::Empty) {
                let caller = Caller { user: "ann".into(), revision: shared.auth.revision() };
                let request = range("c", "");
                let query = RangeQuery::new(KeyRange::Key("c".into()));
                let needs = [permission::range(&request)];
                assert_eq!(permission::check(&shared.auth, &shared.lessor, &caller, &needs), Ok(()));
                assert_eq!(shared.store.range(&query).unwrap().count, 1);
            }
        });
        for _ in 0..10 {
            for _ in 0..2 {
                assert!(!of(&mut source, "ann", write()).starts_with("error"));
            }
            source.machine.seal();
            let (body, meta) = snapshot(&source.backend);
            let body = std::io::Cursor::new(body);
            let prepared = apply::snapshot::prepare(&other.backend, body, &meta, backend::Target::Beside);
            other.machine.install(prepared.unwrap()).unwrap();
        }
        drop(running);
    });
}

/// A new store has auth revision 1, also in a snapshot.
#[test]
fn the_first_revision_is_stored() {
    let mut test_member = TestMember::new(Options::default());
    assert_eq!(test_member.shared.auth.revision(), 1);
    let _ = test_member.apply(EntryKind::Normal, b"");
    test_member.machine.seal();
    let row = (Table::Auth, b"authRevision".to_vec(), 1u64.to_be_bytes().to_vec());
    assert!(test_member.tables().contains(&row));
}

#[test]
fn a_token_is_revoked_with_its_user() {
    let mut test_member = test_member();
    let login = |test_member: &mut TestMember, letters: &str| {
        let authenticate = InternalAuthenticateRequest {
            name: "ann".into(),
            simple_token: letters.into(),
            ..Default::default()
        };
        let applied = test_member.request(Entry { authenticate: Some(authenticate), ..Default::default() });
        match applied.outcome.unwrap().body {
            Body::Auth(AuthReply::Authenticated { token, .. }) => token,
            other => panic!("{other:?}"),
        }
    };
    let whose = |test_member: &TestMember, token: &str, seconds| {
        let caller = test_member.shared.auth.caller_of_token(token, Duration::from_secs(seconds));
        caller.map(|caller| caller.user)
    };
    let token = login(&mut test_member, "first");
    assert_eq!(token, format!("first.{}", test_member.machine.applied().0.0 - 1));
    assert_eq!(whose(&test_member, &token, 0).as_deref(), Some("ann"));
    assert_eq!(whose(&test_member, &token, 301), None);
    let change = AuthUserChangePasswordRequest { name: "ann".into(), ..Default::default() };
    let token = login(&mut test_member, "second");
    of(&mut test_member, "root", Entry { auth_user_change_password: Some(change), ..Default::default() });
    assert_eq!(whose(&test_member, &token, 0), None, "a new password");
    let token = login(&mut test_member, "third");
    of(&mut test_member, "root", Entry { auth_disable: Some(AuthDisableRequest {}), ..Default::default() });
    assert_eq!(whose(&test_member, &token, 0), None, "authentication is off");
}

/// etcd 3.4 logs passwords, and hashes them when it applies the entry.
#[test]
fn a_plain_password_gets_the_same_hash_on_all_members() {
    let rows = [(); 2].map(|()| {
        let mut test_member = TestMember::new(Options::default());
        let _ = test_member.request(add_user("ann"));
        let password = || "secret".to_owned();
        let add = AuthUserAddRequest { name: "bob".into(), password: password(), ..Default::default() };
        let change =
            AuthUserChangePasswordRequest { name: "ann".into(), password: password(), ..Default::default() };
        let add = Entry { auth_user_add: Some(add), ..Default::default() };
        assert!(test_member.request(add.clone()).outcome.is_ok());
        assert!(test_member.request(add).outcome.is_err());
        let change = Entry { auth_user_change_password: Some(change), ..Default::default() };
        assert!(test_member.request(change).outcome.is_ok());
        let users = test_member.restart().tables().into_iter().filter(|row| row.0 == Table::AuthUsers);
        Vec::from_iter(users.map(|row| api::authpb::User::decode(&row.2[..]).unwrap().password))
    });
    assert_eq!(rows[0], rows[1]);
    assert_ne!(rows[0][0], rows[0][1], "each has its own salt");
    assert!(rows[0].iter().all(|hash| hash.starts_with(b"$2a$10$")), "{rows:?}");
}

#[test]
fn names_in_latin_1_keep_their_bytes_through_restarts_and_snapshots() {
    let mut test_member = TestMember::new(Options::default());
    for request in
        [add_user("ren?"), add_role("ren?"), add_role("rené"), give("ren?", "ren?"), give("ren?", "rené")]
    {
        let entry =
            Vec::from_iter(encode(request).iter().map(|byte| if *byte == b'?' { 0xe9 } else { *byte }));
        assert!(test_member.apply(EntryKind::Normal, &entry).outcome.is_ok());
    }
    let installed = test_member.restart().install_on(TestMember::new(Options::default()));
    let (_, name, row) = installed.tables().into_iter().find(|row| row.0 == Table::AuthUsers).unwrap();
    assert_eq!(name, b"ren\xe9");
    assert!(row.ends_with(b"\x1a\x05ren\xc3\xa9\x1a\x04ren\xe9\x22\x00"), "{}", row.escape_ascii());
}

#[test]
fn damaged_rows_are_refused_in_snapshots_and_at_the_start() {
    let mut test_member = TestMember::new(Options::default());
    let _ = test_member.request(add_user("ann"));
    test_member.machine.seal();
    test_member.backend.write_ops(vec![TableOp::put(Table::AuthUsers, b"bob".to_vec(), b"\xff".to_vec())]);
    let (body, meta) = snapshot(&test_member.backend);
    let body = std::io::Cursor::new(&body);
    let refused = apply::snapshot::prepare(
        &TestMember::new(Options::default()).backend,
        body,
        &meta,
        backend::Target::Beside,
    );
    assert!(matches!(refused.err(), Some(Failure::Damaged { table: "authUsers", .. })));
    assert!(matches!(
        apply::Machine::open(test_member.backend.clone(), test_member.options),
        Err(Failure::Damaged { table: "authUsers", .. })
    ));
}

#[test]
fn a_user_may_read_a_role_that_it_has() {
    let get = Entry { auth_role_get: Some(AuthRoleGetRequest { role: "r".into() }), ..Default::default() };
    let said = of(&mut test_member(), "ann", get);
    assert!(said.starts_with("@1 Permissions("), "{said}");
}

#[test]
fn a_fence_stops_changes_of_users_and_not_reads() {
    let mut test_member = TestMember::new(Options::default());
    let raise = api::raft_request::encode(1, &apply::ChangeFence { replica: 9, ..Default::default() });
    assert!(test_member.apply(EntryKind::Normal, &raise).outcome.is_ok());
    assert_eq!(test_member.request(add_user("ann")).outcome, Err(apply::Rejection::Fenced));
    let list = Entry { auth_user_list: Some(AuthUserListRequest {}), ..Default::default() };
    assert_eq!(of(&mut test_member, "", list), "@1 Users([])");
}
