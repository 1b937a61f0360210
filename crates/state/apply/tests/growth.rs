//! No request costs more than its answer and the depth of a tree. Each runs against a state and one of ten
//! times its size, and its work is counted (`planted::work`).

use std::collections::BTreeSet;

use api::Method;
use api::authpb::{Permission, UserAddOptions};
use api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::*;
use api::key_range::KeyRange;
use api::raft_request::{Command, encode_as};
use apply::Options;
use auth::{Access, Caller};
use bytes::Bytes;
use lease::LeaseId;
use mvcc::{RangeQuery, SortOrder, SortTarget};
use raft::EntryKind;
use watch::{Hub, WatchRequest};

use crate::support::TestMember;

/// The work that grows with more than its answer, and with what.
const EXCEPTIONS: &[(&[Method], &str)] = &[
    (
        &[Method::Range, Method::RangeStream, Method::Txn],
        "with filters, a sort order or a comparison: the keys of the range",
    ),
    (
        &[Method::Range],
        "at an earlier revision, unless it continues a list: the nodes that have changed since",
    ),
    (&[Method::Watch], "from history, with hundreds of changed keys: the rows since, without values"),
    (&[Method::Lock, Method::Campaign, Method::Leader, Method::Observe], "the waiters of that name"),
    (&[Method::RoleGrantPermission, Method::RoleRevokePermission], "the permissions of the role"),
    (&[Method::RoleDelete], "the users of the role"),
    (
        &[
            Method::Compact,
            Method::Defragment,
            Method::Hash,
            Method::HashKV,
            Method::Snapshot,
            Method::BackUp,
        ],
        "the database",
    ),
    (
        &[
            Method::Usage,
            Method::Largest,
            Method::Search,
            Method::Browse,
            Method::Diff,
            Method::Log,
            Method::Locks,
        ],
        "a step of bounded size",
    ),
    (&[Method::ChangeTenant], "the tenants"),
    (&[Method::AuthDisable, Method::UserChangePassword, Method::UserDelete], "the simple tokens"),
];

/// These read no keys, leases, users or roles, or just return what they find by a name or list.
const PLAIN: &str = "MemberAdd MemberRemove MemberUpdate MemberList MemberPromote Alarm Status MoveLeader Downgrade AuthEnable AuthStatus \
    Authenticate UserGet UserList RoleGet RoleList LeaseLeases Overview Permissions Members Moment Top Curves PromoteReplica HealthCheck \
    HealthList HealthWatch Settings Slow Clients";

/// Has `keys` keys, of which some were updated after `listed`, and leases and users in proportion.
struct State {
    member: TestMember,
    keys: usize,
    listed: i64,
}

fn key(number: usize) -> Bytes {
    format!("/k/{number:06}").into()
}

fn put(key: Bytes, length: usize, lease: i64) -> PutRequest {
    PutRequest { key, value: vec![b'v'; length].into(), lease, prev_kv: true, ..PutRequest::default() }
}

fn txn(requests: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

fn permit(number: usize) -> AuthRoleGrantPermissionRequest {
    let perm = Some(Permission { perm_type: 2, key: key(2 * number), range_end: Bytes::new() });
    AuthRoleGrantPermissionRequest { name: "shared".into(), perm }
}

impl State {
    /// The values of other keys than those below `/quiet/` and `/k/` have `length` bytes.
    fn new(keys: usize, length: usize) -> State {
        let mut state = State { member: TestMember::new(Options::default()), keys, listed: 0 };
        state.fill((0..keys).map(key), 10);
        state.fill((0..400).map(|number| format!("/quiet/{number:03}").into()), 10);
        state.listed = state.member.shared.store.current_revision();
        state.fill((0..keys).step_by(50).map(key), 10);
        state.fill((0..keys / 20).map(|number| format!("/other/{number}").into()), length);
        state.fill((0..400).step_by(40).map(|number| format!("/quiet/{number:03}").into()), 10);
        state.apply(AuthRoleAddRequest { name: "shared".into() });
        (0..50).for_each(|number| state.apply(permit(number)));
        for number in 1..=keys as i64 / 20 {
            state.apply(LeaseGrantRequest { id: number, ttl: 3_600 });
            state.apply(put(format!("/leased/{number}").into(), 10, number));
            state.add_user(&format!("user{number}"), "shared");
        }
        state.add_user("root", "root");
        State { member: state.member.restart(), ..state }
    }

    fn fill(&mut self, keys: impl Iterator<Item = Bytes>, length: usize) {
        for keys in Vec::from_iter(keys).chunks(100) {
            let put = |key: &Bytes| {
                Request::RequestPut(PutRequest { prev_kv: false, ..put(key.clone(), length, 0) })
            };
            self.apply(txn(keys.iter().map(put)));
        }
    }

    fn add_user(&mut self, name: &str, role: &str) {
        let options = Some(UserAddOptions { no_password: true });
        self.apply(AuthUserAddRequest { name: name.into(), options, ..AuthUserAddRequest::default() });
        self.apply(AuthUserGrantRoleRequest { user: name.into(), role: role.into() });
    }

    fn apply(&mut self, command: impl Command) {
        let entry = encode_as(&RequestHeader { id: 7, ..RequestHeader::default() }, &command);
        self.member.apply(EntryKind::Normal, &entry).outcome.unwrap();
    }

    /// Reads a page of `/k/` at `listed`.
    fn page(&self, from: usize) {
        let range = KeyRange::range(key(from), "/k0".into());
        let query = RangeQuery { revision: self.listed, limit: 100, ..RangeQuery::new(range) };
        let found = self.member.shared.store.range(&query).unwrap();
        assert_eq!((found.records.len(), found.count as usize), (100, self.keys - from));
    }

    fn range(&self, change: impl FnOnce(&mut RangeQuery)) {
        let mut query = RangeQuery::new(KeyRange::prefix(&"/k/".into()));
        change(&mut query);
        assert!(self.member.shared.store.range(&query).unwrap().count > 0);
    }

    /// Returns the number of events since `listed`.
    fn resume(&self, prefix: &'static str) -> usize {
        let store = &self.member.shared.store;
        let mut hub = Hub::new(store.current_revision());
        let stream = hub.open_stream();
        let request = WatchRequest::new(KeyRange::prefix(&prefix.into()));
        hub.create(stream, WatchRequest { start_revision: self.listed + 1, prev_kv: true, ..request }, 0);
        let mut events = 0;
        while hub.has_more(stream) {
            events += hub.next(stream, store).unwrap().map_or(0, |frame| frame.to_message().events.len());
        }
        events
    }
}

type Case = (&'static [Method], &'static str, fn(&mut State));

const CASES: &[Case] = &[
    (&[Method::Range], "one key", |state| state.range(|query| query.range = KeyRange::Key(key(7)))),
    (&[Method::Range], "an old version", |state| {
        state.range(|query| (query.range, query.revision) = (KeyRange::Key(key(50)), state.listed));
    }),
    (&[Method::Range], "a count", |state| state.range(|query| query.count_only = true)),
    (&[Method::Range], "the first page", |state| state.range(|query| query.limit = 100)),
    (&[Method::Range], "the last key", |state| {
        state.range(|query| (query.limit, query.sort) = (1, Some((SortTarget::Key, SortOrder::Descend))));
    }),
    (&[Method::Range, Method::RangeStream], "further pages of two lists", |state| {
        (1..5)
            .flat_map(|page| [0, state.keys / 2].map(|from| from + 100 * page))
            .for_each(|from| state.page(from));
    }),
    (&[Method::History, Method::Render], "the versions of a key", |state| {
        let query = mvcc::VersionsQuery { key: &key(50), before: 0, limit: 10, records: Some(1 << 20) };
        assert_eq!(state.member.shared.store.versions(&query).unwrap().versions.len(), 2);
    }),
    (&[Method::Watch], "from history", |state| assert_eq!(state.resume("/quiet/"), 10)),
    (&[Method::Put], "with a lease", |state| state.apply(put(key(9), 10, 1))),
    (&[Method::DeleteRange, Method::Unlock], "ten keys", |state| {
        state.apply(DeleteRangeRequest { key: key(10), range_end: key(20), prev_kv: true });
    }),
    (&[Method::Txn, Method::Proclaim, Method::Resign], "an update", |state| {
        let target = CompareTarget::Mod.into();
        let target_union = Some(TargetUnion::ModRevision(2));
        let compare = vec![Compare { key: key(21), target, target_union, ..Compare::default() }];
        state.apply(TxnRequest { compare, ..txn([Request::RequestPut(put(key(21), 10, 0))]) });
    }),
    (&[Method::LeaseGrant], "", |state| state.apply(LeaseGrantRequest { id: -1, ttl: 60 })),
    (&[Method::LeaseRevoke], "", |state| state.apply(LeaseRevokeRequest { id: 2 })),
    (&[Method::LeaseKeepAlive, Method::LeaseTimeToLive], "", |state| {
        let mut lessor = state.member.shared.lessor.lock();
        let now = state.member.now;
        let term = lessor.primary_term().unwrap();
        lessor.renew(term, LeaseId(3), now).unwrap();
        assert_eq!(lessor.time_to_live(LeaseId(3), now).unwrap().granted, 3_600);
    }),
    (&[Method::UserAdd, Method::UserGrantRole], "", |state| state.add_user("new", "shared")),
    (&[Method::UserRevokeRole], "", |state| {
        state.apply(AuthUserRevokeRoleRequest { name: "user1".into(), role: "shared".into() });
    }),
    (&[Method::UserDelete], "", |state| state.apply(AuthUserDeleteRequest { name: "user2".into() })),
    (&[Method::RoleAdd], "", |state| state.apply(AuthRoleAddRequest { name: "new".into() })),
    (&[Method::RoleGrantPermission], "to a role with many users", |state| state.apply(permit(51))),
    (&[Method::RoleRevokePermission], "of such a role", |state| {
        state.apply(AuthRoleRevokePermissionRequest {
            role: "shared".into(),
            key: key(2),
            range_end: Bytes::new(),
        });
    }),
    (&[Method::Range], "its permission", |state| {
        state.apply(AuthEnableRequest {});
        let auth = &state.member.shared.auth;
        let caller = Caller { user: "user3".into(), revision: auth.revision() };
        auth.read(|store| store.check(&caller, Access::Read, &key(4), b"")).unwrap();
    }),
];

#[test]
fn request_cost_is_bounded_by_response_size_and_tree_depth() {
    let mut states = [2_000, 20_000].map(|keys| State::new(keys, 600));
    for state in &states {
        state.member.shared.lessor.lock().promote(state.member.now);
        [0, state.keys / 2].into_iter().for_each(|from| state.page(from));
    }
    let mut total = 0;
    for (methods, what, run) in CASES {
        let [small, large] = states.each_mut().map(|state| planted::work::of(|| run(state)));
        // The larger index has three levels instead of two, and a range may end in one more leaf.
        assert!(
            large <= small * 3 / 2 + 64,
            "{methods:?}, {what}: {small} units of work, and {large} at ten times the size"
        );
        total += small;
    }
    assert!(total > 1_000, "work is counted");
}

#[test]
fn a_put_searches_the_index_once() {
    let mut state = State::new(20_000, 10);
    let store = state.member.shared.store.clone();
    let search = planted::work::of(|| assert!(store.latest(&key(1)).is_some()));
    let put = |key| PutRequest { key, ..PutRequest::default() };
    assert_eq!(planted::work::of(|| state.apply(put(key(7)))), search, "an existing key");
    assert_eq!(planted::work::of(|| state.apply(put("/k/new".into()))), search, "a new key");
    let update = TxnRequest {
        compare: vec![Compare {
            key: key(9),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(store.latest(&key(9)).unwrap().0.mod_revision.main)),
            ..Compare::default()
        }],
        success: vec![RequestOp { request: Some(Request::RequestPut(put(key(9)))) }],
        failure: Vec::new(),
    };
    let revision = store.current_revision();
    assert_eq!(planted::work::of(|| state.apply(update)), search, "a comparison and a put");
    assert_eq!(store.current_revision(), revision + 1);
}

#[test]
fn a_watch_that_scans_history_reads_no_values_of_other_keys() {
    let [short, long] = [600, 20_000].map(|length| {
        let mut state = State::new(2_000, length);
        state.fill((0..2_000).map(key), 10);
        planted::work::of(|| assert_eq!(state.resume("/k/"), 2_040))
    });
    assert_eq!(short, long);
}

#[test]
fn a_watch_of_most_keys_finds_its_few_changes_without_a_scan() {
    let mut state = State::new(2_000, 600);
    state.listed = state.member.shared.store.current_revision();
    let [few, many] = [200, 2_000].map(|others| {
        state.fill((0..others).map(|at| format!("/busy/{at}").into()), 10);
        state.fill([key(0), key(1_000)].into_iter(), 10);
        planted::work::of(|| assert!(state.resume("/k/") > 0))
    });
    assert!(many < few + 100, "{few} and {many} units of work");
}

#[test]
fn each_request_is_counted_or_an_exception() {
    let listed =
        CASES.iter().flat_map(|case| case.0).chain(EXCEPTIONS.iter().flat_map(|exception| exception.0));
    let known = BTreeSet::from_iter(
        listed.map(|method| format!("{method:?}")).chain(PLAIN.split_whitespace().map(Into::into)),
    );
    assert_eq!(known, Method::ALL.iter().map(|method| format!("{method:?}")).collect());
}

#[test]
fn the_counts_of_pages_are_exact_in_any_order() {
    let mut state = State::new(2_000, 600);
    let mut random = testkit::Random::new(1);
    let mut revisions = Vec::new();
    for _ in 0..600 {
        let start = random.below(2_000_usize);
        let store = state.member.shared.store.clone();
        match random.below(8) {
            0 => state.apply(DeleteRangeRequest {
                key: key(start),
                range_end: key(start + 30),
                prev_kv: false,
            }),
            1 => state.fill((start..start + 30).map(key), 10),
            2 => revisions.push(store.current_revision()),
            _ if revisions.is_empty() => {}
            _ => {
                let range =
                    random.pick(&[KeyRange::From(key(start)), KeyRange::range(key(start), key(1_900))]);
                let all = RangeQuery {
                    revision: random.pick(&revisions[..revisions.len().min(5)]),
                    ..RangeQuery::new(range)
                };
                let page = RangeQuery { limit: random.pick(&[1, 100, 500]), ..all.clone() };
                assert_eq!(
                    store.range(&page).unwrap().count as usize,
                    store.range(&all).unwrap().records.len()
                );
            }
        }
    }
}
