//! Requests, lists, leases and watches ask for permission in different ways, which must agree.

use api::authpb::Permission;
use api::authpb::permission::Type;
use api::etcdserverpb::AuthRoleGrantPermissionRequest;
use api::key_range::KeyRange;
use auth::{Access, Auth, Caller, Error, Readable, Store};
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
    let (caller, keys) = (Caller { user: user.into(), revision: store.revision() }, keys());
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
        let (mut random, auth) = (Random::new(seed), crate::tokens::users());
        auth.change(|store| store.add_role("r").and_then(|()| store.grant_role("ann", "r"))).unwrap();
        for _ in 0..4 {
            let key = Bytes::from(random.pick(&["a", "b", "c", "d", "e"]));
            let range_end = Bytes::from(random.pick(&["", "", "\0", "c", "d", "f"]));
            let perm = Some(Permission { perm_type: random.below(3), key, range_end });
            let request = AuthRoleGrantPermissionRequest { name: "r".into(), perm };
            let (before, changes) = (readable(&auth, "ann"), auth.changes());
            let is_granted = auth.change(|store| store.grant_permission(&request)).is_ok();
            assert_eq!(auth.changes(), changes + u64::from(is_granted));
            let after = readable(&auth, "ann");
            let is_same = keys().iter().all(|key| before.covers(key, b"") == after.covers(key, b""));
            assert_eq!(after.is_same(&before), is_same);
        }
        for user in ["ann", "root", "unknown"] {
            let readable = readable(&auth, user);
            for access in [Access::Read, Access::Write] {
                auth.read(|store| compare(store, user, access, &readable));
            }
        }
    });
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
        let new = Permission { perm_type: kind.into(), key: "a".into(), range_end: range_end.into() };
        let request = AuthRoleGrantPermissionRequest { name: "r".into(), perm: Some(new.clone()) };
        store.grant_permission(&request).unwrap();
        assert_eq!(store.permission_kept_beside("r", &new), kept.map(i32::from), "{new:?}");
    }
}
