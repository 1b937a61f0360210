use api::cairnpb::ChangeTenantRequest;
use api::etcdserverpb::LeaseCheckpointRequest;
use bytes::Bytes;
use testkit::Random;

use super::*;

fn tenant(name: &str, prefix: &[u8], user: &str) -> Tenant {
    let name = name.to_owned();
    let prefix = Bytes::copy_from_slice(prefix);
    let user = user.to_owned();
    Tenant { name, prefix, quota: 1 << 20, user, ..Tenant::default() }
}

#[test]
fn a_key_belongs_to_every_tenant_whose_prefix_it_has() {
    let mut random = Random::new(1);
    let word = |random: &mut Random| -> Vec<u8> {
        (0..=random.below(4)).map(|_| [0, b'a', 0xff][random.below(3) as usize]).collect()
    };
    let mut nested = 0;
    for _ in 0..300 {
        let prefixes: std::collections::BTreeSet<Vec<u8>> = (0..12).map(|_| word(&mut random)).collect();
        let tenants = Tenants::new(prefixes.iter().rev().map(|prefix| tenant("t", prefix, "")).collect());
        for _ in 0..20 {
            let key = word(&mut random);
            let expected: Vec<usize> =
                (0..tenants.len()).rev().filter(|&at| key.starts_with(&tenants[at].prefix)).collect();
            assert_eq!(tenants.containing(&key).collect::<Vec<_>>(), expected, "{key:?} in {prefixes:?}");
            nested += usize::from(expected.len() > 1);
        }
    }
    assert!(nested > 300, "{nested} keys had several tenants");
}

#[test]
fn history_expires_when_neither_the_flag_nor_a_floor_holds_it() {
    // One revision a minute, and 1,000 is the current one.
    let known = |ago: Duration| Some(1_000 - ago.as_secs() as i64 / 60);
    let expired = |minutes: u64, floors: &[(&str, i64)], revision_ago: &dyn Fn(Duration) -> Option<i64>| {
        let users = floors.iter().filter(|(user, _)| !user.is_empty());
        let tenancy = Tenancy {
            history: KeptHistory { seconds: 60 * minutes, ..KeptHistory::default() },
            tenants: Arc::new(Tenants::new(
                users.map(|(user, _)| tenant(user, user.as_bytes(), user)).collect(),
            )),
            floors: floors.iter().map(|&(user, floor)| (user.to_owned(), floor)).collect(),
        };
        tenancy.expired(false, revision_ago)
    };
    assert_eq!(expired(360, &[], &known), -1, "no client has compacted");
    assert_eq!(expired(360, &[("", 995)], &known), 640);
    assert_eq!(expired(360, &[("", 500)], &known), 500);
    assert_eq!(expired(360, &[("", 995)], &|_| None), -1, "an unknown time removes nothing");
    assert_eq!(expired(0, &[("", 995)], &|_| None), 995, "switched off");
    assert_eq!(expired(0, &[("", 995), ("a", 990), ("b", 993)], &known), 990);
    assert_eq!(expired(0, &[("a", 990), ("b", 993)], &known), 940, "the shared floor holds for an hour");
    assert_eq!(expired(0, &[("", 900), ("a", 3)], &known), 900);
    assert_eq!(expired(360, &[("", 995), ("a", 3)], &known), 640);
}

#[test]
fn no_tenant_shortens_the_retention_of_automatic_compaction() {
    let known = |ago: Duration| Some(1_000 - ago.as_secs() as i64 / 60);
    let users = ["a", "b"];
    let mut random = Random::new(1);
    let mut held = 0;
    for _ in 0..1_000 {
        let tenancy = Tenancy {
            history: KeptHistory { seconds: 3_600 * random.below(3), ..KeptHistory::default() },
            tenants: Arc::new(Tenants::new(users.map(|user| tenant(user, user.as_bytes(), user)).into())),
            floors: users
                .into_iter()
                .chain([SHARED])
                .map(|user| (user.to_owned(), 1_000 - random.below(400) as i64))
                .filter(|(_, floor)| *floor > 700)
                .collect(),
        };
        let shared = tenancy.stored_floor(SHARED);
        let with = tenancy.expired(true, known);
        let without = tenancy.expired(false, known);
        assert!(with <= shared, "{tenancy:?} expires up to {with}");
        assert!(with == without || with == shared, "{tenancy:?} keeps more than the retention");
        held += usize::from(with < without);
    }
    assert!(held > 100, "the retention held history in {held} cases");
}

#[test]
fn tenant_requests_are_validated_at_their_boundaries() {
    let tenants = Tenants::new(vec![tenant("shop", b"/shop/", "ann")]);
    let check = |name: &str, prefix: Option<&'static str>, quota: Option<i64>, user: Option<&str>| {
        let name = name.to_owned();
        let prefix = prefix.map(Bytes::from);
        let user = user.map(str::to_owned);
        tenants
            .check(&ChangeTenantRequest { name, prefix, quota, user, ..ChangeTenantRequest::default() })
            .map_err(|error| error.to_string())
    };
    let prefix = Some("/b/");
    let quota = Some(10_000);
    let refused = [
        (check("", prefix, quota, None), "the name of a tenant"),
        (check("-b", prefix, quota, None), "the name of a tenant"),
        (check("a/b", prefix, quota, None), "the name of a tenant"),
        (check(&"b".repeat(49), prefix, quota, None), "1 to 48"),
        (check("b", None, quota, None), "give both a prefix and a quota"),
        (check("b", prefix, None, None), "give both a prefix and a quota"),
        (check("b", Some(""), quota, None), "prefix must not be empty"),
        (check("b", prefix, Some(500), None), "with a unit"),
        (check("b", prefix, Some(-1), None), "with a unit"),
        (check("b", Some("/shop/"), quota, None), "tenant shop already has this prefix"),
        (check("b", prefix, quota, Some("ann")), "user ann already belongs to tenant shop"),
        (check("b", prefix, quota, Some("root")), "the user root"),
        (check("b", prefix, quota, Some(&"u".repeat(1_025))), "at most 1024 bytes"),
    ];
    for (result, reason) in refused {
        assert!(result.as_ref().is_err_and(|error| error.contains(reason)), "{result:?} lacks {reason:?}");
    }
    assert!(check(&"b".repeat(48), Some("/shop/pods/"), quota, Some("bob")).is_ok());
    let raised = Tenant { quota: 1 << 30, ..tenant("shop", b"/shop/", "ann") };
    assert_eq!(check("shop", None, Some(1 << 30), None), Ok(Some(raised)), "the rest is kept");
    assert_eq!(check("shop", Some("/shop/"), None, Some("")), Ok(Some(tenant("shop", b"/shop/", ""))));
}

#[test]
fn a_change_is_an_empty_checkpoint_to_etcd() {
    let change = StateChange::from(TenancyChange::RaiseFloor(RaiseFloor { user: "ann".into(), revision: 7 }));
    let entry = api::raft_request::encode(1, &change);
    let request = api::raft_request::decode(&entry[..]).expect("a valid request");
    assert_eq!(
        (request.lease_checkpoint, request.compaction),
        (Some(LeaseCheckpointRequest::default()), None)
    );
    let read = crate::command::read(&entry.into()).expect("a known command").command;
    assert!(
        matches!(read, crate::command::Command::Tenancy(read) if Some(&read) == change.tenancy_change.as_ref())
    );
}
