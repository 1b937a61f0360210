//! Requests, lists, leases and watches ask for permission in different ways, which must agree.

use api::authpb::Permission;
use api::authpb::permission::Type;
use api::etcdserverpb::AuthRoleGrantPermissionRequest;
use api::key_range::KeyRange;
use auth::{Access, Auth, Caller, Damaged, Error, Loader, Ranges, Readable, Store};
use backend::Table;
use bytes::Bytes;
use testkit::Random;

/// The borders of permissions, each with the key right after it.
fn keys() -> Vec<Bytes> {
    (b'a'..=b'f').flat_map(|letter| [vec![letter], vec![letter, 0]]).map(Bytes::from).collect()
}

fn readable(auth: &Auth, user: &str) -> Readable {
    let identity = auth.identify(false, || Ok(Caller { user: user.into(), revision: 1 })).unwrap();
    auth.read(|store| store.readable(&identity))
}

fn compare(store: &Store, user: &str, access: Access, readable: &Readable) {
    let caller = Caller { user: user.into(), revision: store.revision() };
    let keys = keys();
    let may = |key: &Bytes| store.check(&caller, access, key, b"").is_ok();
    for (at, key) in keys.iter().enumerate() {
        let next = may(key).then(|| keys[at..].iter().find(|key| !may(key)).cloned());
        assert_eq!(store.next_denied(&caller, access, key), next.ok_or(Error::PermissionDenied));
        let rest = KeyRange::From(key.clone());
        let parts = store.permitted(&caller, access, &rest);
        for one in &keys {
            assert_eq!(parts.iter().any(|part| part.contains(one)), one >= key && may(one));
        }
        if access == Access::Read {
            assert_eq!(readable.covers(key, b""), may(key));
            assert_eq!(readable.covers_range(&rest), keys[at..].iter().all(may));
        }
    }
}

#[test]
fn all_checks_agree_with_that_of_a_single_key() {
    testkit::seeds::each(0..200, |seed| {
        let mut random = Random::new(seed);
        let auth = crate::tokens::users();
        auth.change(|store| store.add_role("r").and_then(|()| store.grant_role("ann", "r"))).unwrap();
        for _ in 0..4 {
            let key = Bytes::from(random.pick(&["a", "b", "c", "d", "e"]));
            let range_end = Bytes::from(random.pick(&["", "", "\0", "c", "d", "f"]));
            let perm = Some(Permission { perm_type: random.below(3), key, range_end });
            let request = AuthRoleGrantPermissionRequest { name: "r".into(), perm };
            let before = readable(&auth, "ann");
            let changes = auth.changes();
            let is_granted = auth.change(|store| store.grant_permission(&request)).is_ok();
            assert_eq!(auth.changes(), changes + u64::from(is_granted));
            let after = readable(&auth, "ann");
            let is_same = keys().iter().all(|key| before.covers(key, b"") == after.covers(key, b""));
            assert_eq!(after.is_same(&before), is_same);
        }
        for user in ["ann", "root", "unknown"] {
            assert!(readable(&auth, user).is_same(&readable(&auth, user)), "{user}");
            let readable = readable(&auth, user);
            for access in [Access::Read, Access::Write] {
                auth.read(|store| compare(store, user, access, &readable));
            }
        }
    });
}

fn grant(store: &mut Store, role: &str, kind: Type, key: &str, range_end: &str) -> Permission {
    let [key, range_end] = [key, range_end].map(|text| Bytes::from(text.to_owned()));
    let new = Permission { perm_type: kind.into(), key, range_end };
    let request = AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(new.clone()) };
    store.grant_permission(&request).unwrap();
    new
}

/// As in etcd, a grant replaces only the first permission with its key.
#[test]
fn permissions_that_a_grant_would_not_replace_add_up() {
    let mut store = Store::default();
    store.add_role("r").unwrap();
    for (range_end, kind, kept) in [
        ("b", Type::Write, None),
        ("c", Type::Read, Some(Type::Read)),
        ("c", Type::Read, Some(Type::Read)),
        ("c", Type::Write, Some(Type::Readwrite)),
        ("b", Type::Read, None),
    ] {
        let new = grant(&mut store, "r", kind, "a", range_end);
        assert_eq!(store.permission_kept_by_grant("r", &new), kept.map(i32::from), "{new:?}");
    }
}

#[test]
fn permission_order_is_unknown_with_etcd_or_in_large_roles() {
    let mut store = Store::default();
    store.add_role("r").unwrap();
    grant(&mut store, "r", Type::Write, "a", "b");
    let second = grant(&mut store, "r", Type::Read, "a", "c");
    for count in 3..=14 {
        let alone = grant(&mut store, "r", Type::Write, &format!("k{count}"), "");
        let kinds = Vec::from_iter((count > 12).then_some(second.perm_type));
        assert_eq!(store.permissions_in_unknown_order("r", &second, false), kinds, "{count}");
        assert_eq!(store.permissions_in_unknown_order("r", &second, true), [second.perm_type], "{count}");
        assert!(store.permissions_in_unknown_order("r", &alone, true).is_empty(), "{count}");
    }
}

/// `ann` has the roles `one` and `two`, and lacks `other`. Each role has two permissions.
fn three_roles() -> Store {
    let mut store = crate::tokens::users().read(Store::clone);
    for role in ["one", "two", "other"] {
        store.add_role(role).unwrap();
        grant(&mut store, role, Type::Read, "abc", "defgh");
        grant(&mut store, role, Type::Write, "xy", "");
    }
    store.grant_role("ann", "one").and_then(|()| store.grant_role("ann", "two")).unwrap();
    store
}

#[test]
fn a_user_has_only_the_granted_roles_and_their_permissions() {
    let store = three_roles();
    assert_eq!(["one", "two", "other"].map(|role| store.has_role("ann", role)), [true, true, false]);
    assert_eq!(["ann", "unknown"].map(|user| store.count_permissions(user)), [4, 0]);
}

/// The server reserves this much memory before it builds a list.
#[test]
fn the_size_of_a_list_includes_its_elements_and_their_bytes() {
    let store = three_roles();
    let names = ["ann", "root", "one", "two", "other"];
    assert_eq!(store.list_bytes(None), names.len() * size_of::<String>() + names.concat().len());
    assert_eq!(store.list_bytes(Some("one")), 2 * size_of::<Permission>() + "abcdefghxy".len());
}

#[test]
fn a_permission_for_one_key_is_not_empty() {
    assert!(!Ranges::union([(&Bytes::from("a"), &Bytes::new())]).is_empty());
}

#[test]
fn an_unknown_row_is_ignored_and_a_short_revision_is_refused() {
    let mut loader = Loader::default();
    assert_eq!(loader.row(Table::Auth, b"authRevision", &[7]), Err(Damaged));
    loader.row(Table::Auth, b"authRevision", &7u64.to_be_bytes()).unwrap();
    loader.row(Table::Auth, b"unknown", &9u64.to_be_bytes()).unwrap();
    assert_eq!(loader.finish().revision(), 7);
}
