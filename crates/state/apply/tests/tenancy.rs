//! Tenants and floors are replicated state. They survive whatever keys survive, and no floor falls.

use api::cairnpb::{ChangeTenantRequest, Cut};
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest, InternalRaftRequest, PutRequest};
use api::raft_request::{self, Command};
use apply::tenancy::{RaiseFloor, Tenancy, TenancyChange};
use apply::{ChangeFence, FenceAction, Member, Options, Rejection, StateChange, Succession};
use raft::EntryKind;

use crate::support::TestMember;

fn run(member: &mut TestMember, command: impl Command) -> Result<(), Rejection> {
    member.apply(EntryKind::Normal, &raft_request::encode(7, &command)).outcome.map(drop)
}

fn put() -> PutRequest {
    PutRequest { key: "/shop/a".into(), ..PutRequest::default() }
}

fn compact(revision: i64) -> CompactionRequest {
    CompactionRequest { revision, physical: false }
}

fn keep(seconds: u64) -> StateChange {
    TenancyChange::KeepHistory(seconds).into()
}

fn raise(user: &str, revision: i64) -> StateChange {
    TenancyChange::RaiseFloor(RaiseFloor { user: user.into(), revision }).into()
}

fn set(name: &str, user: &str) -> StateChange {
    let prefix = Some(format!("/{name}/").into());
    let quota = Some(1 << 20);
    let user = Some(user.into());
    TenancyChange::Tenant(ChangeTenantRequest {
        name: name.into(),
        prefix,
        quota,
        user,
        ..Default::default()
    })
    .into()
}

fn remove(name: &str) -> StateChange {
    let request = ChangeTenantRequest { name: name.into(), remove: true, ..ChangeTenantRequest::default() };
    TenancyChange::Tenant(request).into()
}

/// A step of the promotion of a replica to the incarnation 9.
fn fence(action: FenceAction) -> ChangeFence {
    ChangeFence { action: action.into(), replica: 5, successor: 9, ..ChangeFence::default() }
}

fn founder() -> Member {
    Member { id: 5, ..Member::default() }
}

/// The floors of clients without a tenant, of ann and of bob.
fn floors(member: &TestMember) -> [i64; 3] {
    ["", "ann", "bob"].map(|user| tenancy(member).floor(&member.shared.store, user))
}

fn tenancy(member: &TestMember) -> Tenancy {
    member.shared.cluster.get().tenancy.clone()
}

fn rows(member: &TestMember) -> Vec<String> {
    let keys = member.tables().into_iter().filter_map(|(_, key, _)| String::from_utf8(key).ok());
    keys.filter(|key| key.starts_with("cairnTenancy/")).collect()
}

/// The floors of [`with_tenants`].
const FLOORS: [i64; 3] = [5, 8, 3];

/// A member at revision 10 that keeps history, with the tenants shop of ann and blog of bob.
fn with_tenants() -> TestMember {
    let mut member = TestMember::new(Options::default());
    (2..=10).for_each(|_| run(&mut member, put()).unwrap());
    let changes =
        [keep(60), set("shop", "ann"), set("blog", "bob"), raise("", 5), raise("ann", 8), raise("bob", 3)];
    changes.into_iter().for_each(|change| run(&mut member, change).unwrap());
    assert_eq!((floors(&member), member.shared.store.compact_revision()), (FLOORS, -1));
    member
}

fn handed_over() -> TestMember {
    let mut member = with_tenants();
    run(&mut member, fence(FenceAction::Raise)).unwrap();
    run(&mut member, fence(FenceAction::HandOver)).unwrap();
    member
}

#[test]
fn tenants_and_floors_survive_restarts_snapshots_restores_and_planned_promotions() {
    let mut outdated = TestMember::new(Options::default());
    run(&mut outdated, set("gone", "eve")).unwrap();
    let mut follower = handed_over();
    let succession =
        Succession { predecessor: 0, fence_number: 0, incarnation: 9, member: founder(), index: 99, term: 2 };
    follower.machine.succeed(&succession).unwrap();
    let survivors = [
        ("restart", with_tenants().restart()),
        ("snapshot", with_tenants().install_on(outdated)),
        ("restore", with_tenants().restore(founder(), None)),
        ("promotion", handed_over().promote(&founder(), 9, 1_000)),
        ("succession", follower),
    ];
    let expected = tenancy(&with_tenants());
    for (name, member) in survivors {
        assert_eq!((&tenancy(&member), floors(&member)), (&expected, FLOORS), "after the {name}");
        assert_eq!(tenancy(&member.restart()), expected, "on the disk after the {name}");
    }
}

#[test]
fn a_revision_bump_raises_all_floors_and_preserves_kept_history() {
    for (seconds, compacted) in [(60, -1), (0, 1_010)] {
        let source = || {
            let mut member = with_tenants();
            run(&mut member, keep(seconds)).unwrap();
            member
        };
        for member in [source().promote(&founder(), 9, 1_000), source().restore(founder(), Some(1_000))] {
            assert_eq!(tenancy(&member).tenants(), tenancy(&source()).tenants());
            assert_eq!((floors(&member), member.shared.store.compact_revision()), ([1_010; 3], compacted));
            let skipped = [10, 11, 1_009, 1_010].map(|revision| tenancy(&member).is_skipped(revision));
            assert_eq!(skipped, [false, seconds > 0, seconds > 0, false]);
        }
    }
}

#[test]
fn a_cut_does_not_count_skipped_revisions_as_history() {
    let mut member = with_tenants().restore(founder(), Some(1_000));
    run(&mut member, put()).unwrap();
    let mut member = member.restore(founder(), Some(1_000));
    let mut cuts = Vec::new();
    while let Some((_, compaction)) = tenancy(&member).next_cut(&member.shared.store, "") {
        cuts.push(compaction.revision);
        run(&mut member, compaction).unwrap();
    }
    assert_eq!(cuts, [1, 3, 5, 6, 7, 8, 9, 10, 1_011, 2_011]);
}

#[test]
fn skipped_revisions_are_forgotten_once_all_are_compacted() {
    for (compacted, is_skipped) in [(1_009, true), (1_010, false)] {
        let mut member = with_tenants().restore(founder(), Some(1_000));
        run(&mut member, compact(compacted)).unwrap();
        let member = member.restore(founder(), Some(1_000));
        assert_eq!(tenancy(&member).is_skipped(1_009), is_skipped, "compacted to {compacted}");
    }
}

#[test]
fn the_reason_of_a_cut_is_reported_while_it_applies() {
    let after_cut = || {
        let mut member = with_tenants();
        let cut = TenancyChange::Cut(Cut { revision: 2, reason: "full".into() });
        run(&mut member, StateChange::from(cut)).unwrap();
        run(&mut member, compact(2)).unwrap();
        member
    };
    let mut compacted = after_cut();
    let mut switched_off = after_cut();
    assert_eq!(tenancy(&compacted).reason_of_cut(&compacted.shared.store), Some("full"));
    run(&mut compacted, compact(3)).unwrap();
    run(&mut switched_off, keep(0)).unwrap();
    for member in [compacted, switched_off] {
        assert_eq!(tenancy(&member).reason_of_cut(&member.shared.store), None);
    }
}

#[test]
fn floors_are_enforced_while_compaction_is_deferred_and_until_it_has_caught_up() {
    let mut member = TestMember::new(Options::default());
    (2..=10).for_each(|_| run(&mut member, put()).unwrap());
    // Whether the tenancy is on, and whether there are floors.
    let steps = [
        (set("shop", ""), (true, false)),
        (set("shop", "ann"), (true, true)),
        (remove("shop"), (false, false)),
        (keep(60), (true, true)),
        (raise("", 5), (true, true)),
        (keep(0), (false, true)),
    ];
    for (change, expected) in steps {
        run(&mut member, change.clone()).unwrap();
        let tenancy = tenancy(&member);
        assert_eq!((tenancy.is_on(), tenancy.has_floors(&member.shared.store)), expected, "after {change:?}");
    }
    for (revision, expected) in [(4, true), (5, false), (6, false)] {
        run(&mut member, compact(revision)).unwrap();
        assert_eq!(tenancy(&member).has_floors(&member.shared.store), expected, "compacted to {revision}");
    }
}

#[test]
fn a_member_that_reads_changes_as_empty_checkpoints_has_the_same_sum() {
    let mut member = with_tenants();
    let mut earlier_release = with_tenants();
    for change in [keep(90), raise("ann", 9), set("new", "eve"), remove("shop")] {
        run(&mut member, change).unwrap();
        earlier_release.request(InternalRaftRequest {
            lease_checkpoint: Some(Default::default()),
            ..Default::default()
        });
    }
    assert_eq!(member.shared.sums.marks(), earlier_release.shared.sums.marks());
}

#[test]
fn a_user_name_may_have_1024_bytes() {
    let mut member = TestMember::new(Options::default());
    assert_eq!(run(&mut member, set("shop", &"u".repeat(1_024))), Ok(()));
}

#[test]
fn a_floor_rises_with_the_errors_of_a_compaction() {
    let mut member = with_tenants();
    assert_eq!(run(&mut member, raise("ann", 7)), Err(Rejection::Compacted));
    assert_eq!(run(&mut member, raise("ann", 8)), Err(Rejection::Compacted));
    assert_eq!(run(&mut member, raise("ann", 11)), Err(Rejection::FutureRevision));
    assert_eq!(run(&mut member, raise("bob", 4)), Ok(()), "the floors of others do not count");
    assert_eq!(floors(&member), [5, 8, 4]);
}

#[test]
fn a_floor_does_not_fall_when_its_user_loses_or_gets_a_tenant() {
    let mut member = with_tenants();
    let steps = [
        (remove("shop"), [5, 8, 3]),
        // bob joins the shared floor, and ann keeps her own.
        (set("blog", "ann"), [5, 8, 5]),
        (raise("", 6), [6, 8, 6]),
        (set("shop", "bob"), [6, 8, 6]),
        (raise("", 7), [7, 8, 6]),
        (set("blog", ""), [7, 8, 6]),
        (keep(0), [7, 8, 6]),
        (remove("shop"), [7, 8, 7]),
    ];
    for (change, expected) in steps {
        run(&mut member, change.clone()).unwrap();
        member = member.restart();
        assert_eq!(floors(&member), expected, "after {change:?}");
    }
}

#[test]
fn a_fence_refuses_every_change_until_it_is_lifted() {
    let mut member = with_tenants();
    let before = tenancy(&member);
    let changes = [keep(0), raise("ann", 9), set("new", ""), remove("shop")];
    run(&mut member, fence(FenceAction::Raise)).unwrap();
    for change in changes.clone() {
        assert_eq!(run(&mut member, change), Err(Rejection::Fenced));
    }
    assert_eq!(tenancy(&member), before);
    run(&mut member, fence(FenceAction::Lift)).unwrap();
    for change in changes {
        assert_eq!(run(&mut member, change), Ok(()));
    }
}

#[test]
fn a_full_database_accepts_every_change() {
    let mut member = with_tenants();
    let action = AlarmAction::Activate.into();
    let alarm = AlarmType::Nospace.into();
    run(&mut member, AlarmRequest { action, member_id: 1, alarm }).unwrap();
    assert_eq!(run(&mut member, put()), Err(Rejection::NoSpace));
    for change in [raise("ann", 9), raise("", 6), set("new", ""), remove("blog"), keep(0)] {
        assert_eq!(run(&mut member, change), Ok(()));
    }
    assert_eq!(floors(&member), [6, 9, 6]);
}

#[test]
fn no_row_is_left_when_all_is_switched_off_and_compacted() {
    let mut member = with_tenants().restart();
    assert_eq!(rows(&member).len(), 6, "the history, two tenants and three floors");
    run(&mut member, remove("shop")).unwrap();
    run(&mut member, remove("blog")).unwrap();
    run(&mut member, compact(8)).unwrap();
    run(&mut member, keep(0)).unwrap();
    let member = member.restart();
    assert_eq!((rows(&member), tenancy(&member), floors(&member)), (Vec::new(), Tenancy::default(), [8; 3]));
}
