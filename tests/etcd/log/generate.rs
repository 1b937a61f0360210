//! Draws requests of every kind that reaches the log. Names, keys and IDs come from small sets, so about half
//! are refused.

use std::fmt::Debug;

use api::UnaryRequest;
use api::authpb::{Permission, UserAddOptions};
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::compare::TargetUnion;
use api::etcdserverpb::downgrade_request::DowngradeAction;
use api::etcdserverpb::request_op::Request as Operation;
use api::etcdserverpb::*;
use bytes::Bytes;
use testkit::Random;

use crate::history::Version;
use crate::state::State;
use crate::wire::{LATIN_1, PASSWORD, encode};

pub(crate) const OTHER_PASSWORD: &str = "second";

/// The `--quota-backend-bytes` of all members, which one request can exceed.
pub(crate) const QUOTA: usize = 1_400_000;

/// The only role that gets more than twelve permissions, above which etcd's order of them is not known.
pub(crate) const LARGE_ROLE: &str = "large";

const NO_URL: &str = "no URL";
/// With their weights.
const USERS: [(usize, &str); 5] = [(3, "root"), (8, "ann"), (4, "bob"), (3, LATIN_1), (1, "")];
const ROLES: [(usize, &str); 5] = [(2, "root"), (8, "reader"), (4, "writer"), (3, LATIN_1), (1, "")];
const KEYS: [&str; 4] = ["a", "b", "c", "d"];
/// Leases are 1 to 3.
const LEASES: i64 = 4;

pub(crate) struct Request {
    pub(crate) path: &'static str,
    pub(crate) message: Vec<u8>,
    pub(crate) text: String,
    /// If etcd logs it, a bug in this release splits or stops etcd's own members
    /// (`docs/reference/clusters.md`). So it goes to Cairn, which must keep it out of the log.
    pub(crate) meets_bug: bool,
}

fn of<R: UnaryRequest + Debug>(request: R) -> Request {
    let text = format!("{request:x?}").chars().take(1_500).collect();
    Request { path: R::METHOD.path(), message: encode(&request), text, meets_bug: false }
}

impl Request {
    fn meets_bug_if(self, meets_bug: bool) -> Request {
        Request { meets_bug, ..self }
    }
}

/// What the next requests are drawn from.
pub(crate) struct Generator<'a> {
    pub(crate) random: &'a mut Random,
    pub(crate) state: &'a State,
    pub(crate) etcd: Version,
    /// Whether a release of 3.6 runs now or later.
    pub(crate) has_etcd_3_6: bool,
    pub(crate) has_downgrades: bool,
    /// Peer URLs at which no member ever starts.
    pub(crate) vacant_urls: &'a [String],
    /// Whether the cluster keeps its quorum with one more voter that never starts.
    pub(crate) has_room_for_voter: bool,
}

type Draw<'a> = fn(&mut Generator<'a>) -> Vec<Request>;

impl<'a> Generator<'a> {
    /// One request, or a few that a client sends together, and the client's user.
    pub(crate) fn next(&mut self) -> (Vec<Request>, Option<&'static str>) {
        let kinds: [(usize, Draw<'a>); 10] = [
            (20, Self::membership),
            (14, Self::user),
            (14, Self::role),
            (2, Self::large_role),
            (5, Self::authentication),
            (8, Self::lease),
            (if self.state.alarms.is_empty() { 3 } else { 20 }, Self::alarm),
            (14, Self::write),
            (16, Self::transaction),
            (if self.has_downgrades { 4 } else { 0 }, Self::downgrade),
        ];
        let mut requests = self.random.weighted(&kinds)(self);
        if self.random.one_in(20) {
            // Unknown fields, which etcd up to 3.6 copies into the log: a number, and a group with the end of
            // another.
            let unknown = self.random.pick(&[&[0x78, 1][..], &[0x7b, 0x74]]);
            requests[0].message.extend(unknown);
            requests[0].text += &format!(" and the bytes {unknown:x?}");
        }
        let users = [(16, Some("root")), (3, Some("ann")), (2, Some("bob")), (1, Some(LATIN_1)), (1, None)];
        let user = self.random.weighted(&users);
        let skips_permissions =
            self.state.has_auth && !self.state.alarms.is_empty() && self.etcd < (3, 5, 36);
        requests[0].meets_bug |= skips_permissions && user != Some("root");
        (requests, user)
    }

    /// Requests for root that can follow each other without a look at the state.
    pub(crate) fn burst(&mut self) -> Vec<Vec<Request>> {
        let kinds: [Draw<'a>; 5] = [Self::write, Self::membership, Self::user, Self::role, Self::lease];
        kinds.map(|kind| kind(self)).into()
    }

    fn is_before(&self, patches: &[Version]) -> bool {
        self.etcd < patches[0] || patches.iter().any(|fix| fix.1 == self.etcd.1 && self.etcd < *fix)
    }

    pub(crate) fn membership(&mut self) -> Vec<Request> {
        let (started, unstarted): (Vec<_>, Vec<_>) =
            self.state.members.iter().partition(|one| !one.name.is_empty());
        let running = self.random.pick(&started);
        let url = match self.random.below(10) {
            0 => running.peer_ur_ls[0].clone(),
            1 => NO_URL.to_owned(),
            _ => self.random.pick(self.vacant_urls),
        };
        let id = match self.random.below(5) {
            0 => 0,
            _ if unstarted.is_empty() => 7,
            _ => self.random.pick(&unstarted).id,
        };
        let add = |is_learner| of(MemberAddRequest { peer_ur_ls: vec![url.clone()], is_learner });
        let is_learner = unstarted.iter().any(|one| one.id == id && one.is_learner);
        match self.random.below(20) {
            0..=6 => vec![add(true)],
            // Within one second, both get the same ID.
            7..=9 => vec![add(true), add(!self.has_room_for_voter)],
            10 if self.has_room_for_voter => vec![add(false)],
            10..=14 => vec![of(MemberRemoveRequest { id })],
            // If the member is removed later, etcd 3.6 skips the update when it replays its log, and may then
            // decide later changes otherwise than before. 3.6.0 panics instead.
            15..=16 if !self.has_etcd_3_6 => {
                let makes_voter = is_learner && self.etcd < (3, 5, 31);
                let panics = url == NO_URL;
                vec![
                    of(MemberUpdateRequest { id, peer_ur_ls: vec![url] }).meets_bug_if(makes_voter || panics),
                ]
            }
            17 => vec![of(MemberPromoteRequest { id: self.random.pick(&[id, running.id]) })],
            _ => vec![of(MemberUpdateRequest { id: running.id, peer_ur_ls: running.peer_ur_ls.clone() })],
        }
    }

    fn user(&mut self) -> Vec<Request> {
        let name = self.name(&USERS);
        let role = self.name(&ROLES);
        let is_root = name == "root";
        let password = if is_root || self.random.percent(70) { PASSWORD } else { OTHER_PASSWORD }.to_owned();
        let options = self
            .random
            .percent(80)
            .then(|| UserAddOptions { no_password: !is_root && self.random.one_in(5) });
        vec![match self.random.below(14) {
            0..=4 => of(AuthUserAddRequest { name, password, options, ..Default::default() }),
            5..=8 => of(AuthUserGrantRoleRequest { user: name, role }),
            9 => of(AuthUserChangePasswordRequest { name, password, ..Default::default() }),
            10 => of(AuthUserRevokeRoleRequest { name, role }),
            11 => of(AuthUserDeleteRequest { name }),
            12 => of(AuthUserGetRequest { name }),
            _ => of(AuthUserListRequest {}),
        }]
    }

    /// A single key, an open range, or a range that may be empty or reversed.
    fn range(&mut self) -> (Bytes, Bytes) {
        let end = self.random.pick(&["", "", "\0", "b", "d", "e"]);
        (self.random.pick(&KEYS).into(), end.into())
    }

    /// A history with downgrades ends on etcd 3.7, which cannot start with a name that is not UTF-8.
    fn name(&mut self, names: &[(usize, &'static str)]) -> String {
        match self.random.weighted(names) {
            LATIN_1 if self.has_downgrades => "rene".to_owned(),
            name => name.to_owned(),
        }
    }

    fn role(&mut self) -> Vec<Request> {
        let role = self.name(&ROLES);
        let (key, range_end) = self.range();
        let is_empty = !matches!(&range_end[..], [] | [0]) && range_end <= key;
        vec![match self.random.below(14) {
            0..=3 => of(AuthRoleAddRequest { name: role }),
            4..=9 if self.state.most_permissions < 12 => {
                let perm = Some(Permission { perm_type: self.random.below(3), key, range_end });
                of(AuthRoleGrantPermissionRequest { name: role, perm })
                    .meets_bug_if(is_empty && self.etcd < (3, 5, 8))
            }
            10 => of(AuthRoleRevokePermissionRequest { role, key, range_end }),
            11 => of(AuthRoleDeleteRequest { role }),
            12 => of(AuthRoleGetRequest { role }),
            _ => of(AuthRoleListRequest {}),
        }]
    }

    fn large_role(&mut self) -> Vec<Request> {
        let name = || LARGE_ROLE.to_owned();
        let grants = (0..10).map(|_| {
            let key = self.random.pick(&KEYS);
            let range_end = self.random.pick(&["", "\0", "e", "f", "g"]);
            let perm =
                Permission { perm_type: self.random.below(3), key: key.into(), range_end: range_end.into() };
            of(AuthRoleGrantPermissionRequest { name: name(), perm: Some(perm) }).meets_bug_if(true)
        });
        [of(AuthRoleAddRequest { name: name() })].into_iter().chain(grants).collect()
    }

    fn authentication(&mut self) -> Vec<Request> {
        let root = || "root".to_owned();
        match self.random.below(8) {
            0..=3 => vec![
                of(AuthUserAddRequest { name: root(), password: PASSWORD.to_owned(), ..Default::default() }),
                of(AuthUserGrantRoleRequest { user: root(), role: root() }),
                of(AuthEnableRequest {}),
            ],
            4 => vec![of(AuthEnableRequest {})],
            5 => vec![of(AuthStatusRequest {})],
            _ => vec![of(AuthDisableRequest {})],
        }
    }

    fn lease(&mut self) -> Vec<Request> {
        let id = self.random.below(LEASES);
        vec![match self.random.below(6) {
            0..=3 => of(LeaseGrantRequest { id, ttl: self.random.pick(&[3_600, 7_200, 86_400, i64::MAX]) }),
            _ => of(LeaseRevokeRequest { id }),
        }]
    }

    fn alarm(&mut self) -> Vec<Request> {
        let alarms = &self.state.alarms;
        let request = |action: AlarmAction, member_id, alarm| {
            of(AlarmRequest { action: action.into(), member_id, alarm })
        };
        if !alarms.is_empty() && self.random.percent(80) {
            let raised = self.random.pick(alarms);
            return vec![request(AlarmAction::Deactivate, raised.member_id, raised.alarm)];
        }
        // Up to 3.5, etcd's members forget one kind of alarm when the other is raised or ends, until they
        // restart.
        let kind = match alarms.first() {
            Some(raised) if self.etcd < (3, 6, 0) => raised.alarm,
            _ => self.random.pick(&[0, 1, 1, 2, 7]),
        };
        let id = self.random.pick(&[0, 7, self.state.members[0].id]);
        // etcd 3.4 would store an alarm without a member and a type under the empty key.
        let stops_etcd = kind > 2 && self.etcd < (3, 6, 0) || (id, kind) == (0, 0) && self.etcd < (3, 5, 0);
        vec![match self.random.below(8) {
            0..=3 => request(AlarmAction::Activate, id, kind).meets_bug_if(stops_etcd),
            4..=5 if kind == 1 => {
                of(PutRequest { key: "a".into(), value: vec![0; QUOTA].into(), ..Default::default() })
            }
            4..=6 => request(AlarmAction::Deactivate, id, kind),
            _ => request(AlarmAction::Get, id, kind),
        }]
    }

    /// Mostly one in the recent past, which may have been compacted.
    fn revision(&mut self) -> i64 {
        self.state.revision + 2 - self.random.below(8_i64)
    }

    fn put(&mut self) -> PutRequest {
        let ignore_value = self.random.one_in(8);
        let ignore_lease = self.random.one_in(8);
        PutRequest {
            key: self.random.pick(&KEYS).into(),
            value: if ignore_value { Bytes::new() } else { self.random.bytes(2).into() },
            lease: if ignore_lease || self.random.percent(75) { 0 } else { self.random.below(LEASES) },
            prev_kv: self.random.one_in(4),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        let (key, range_end) = self.range();
        DeleteRangeRequest { key, range_end, prev_kv: self.random.one_in(4) }
    }

    fn write(&mut self) -> Vec<Request> {
        vec![match self.random.below(10) {
            0..=5 => of(self.put()),
            6..=7 => {
                let delete = self.delete();
                let is_reversed = is_reversed(&delete.key, &delete.range_end);
                of(delete).meets_bug_if(is_reversed && self.state.has_auth)
            }
            _ => of(CompactionRequest { revision: self.revision(), physical: self.random.one_in(2) }),
        }]
    }

    fn transaction(&mut self) -> Vec<Request> {
        let mut meets_bug = false;
        let request = self.nested(0, &mut meets_bug);
        vec![of(request).meets_bug_if(meets_bug)]
    }

    fn nested(&mut self, depth: usize, meets_bug: &mut bool) -> TxnRequest {
        let compare = Vec::from_iter((0..self.random.below(2)).map(|_| Compare {
            result: self.random.below(4),
            key: self.random.pick(&KEYS).into(),
            target_union: Some(TargetUnion::Version(self.random.below(3))),
            ..Default::default()
        }));
        let [success, failure] = [2, 1].map(|most| {
            let length = 1 + self.random.below::<usize>(most);
            (0..length).map(|_| RequestOp { request: Some(self.operation(depth, meets_bug)) }).collect()
        });
        TxnRequest { compare, success, failure }
    }

    fn operation(&mut self, depth: usize, meets_bug: &mut bool) -> Operation {
        let has_auth = self.state.has_auth;
        let has_alarm = !self.state.alarms.is_empty();
        let misses_permissions = has_auth && self.is_before(&[(3, 5, 30), (3, 6, 11)]);
        match self.random.below(10) {
            0..=3 => {
                let put = self.put();
                *meets_bug |= misses_permissions && (put.prev_kv || put.lease != 0);
                Operation::RequestPut(put)
            }
            4..=5 => {
                let delete = self.delete();
                // A put may follow that keeps the value of a deleted key.
                *meets_bug |=
                    delete.range_end == "\0" || has_auth && is_reversed(&delete.key, &delete.range_end);
                Operation::RequestDeleteRange(delete)
            }
            6 if depth < 2 => {
                *meets_bug |=
                    misses_permissions || has_alarm && self.is_before(&[(3, 5, 33), (3, 6, 14), (3, 7, 1)]);
                Operation::RequestTxn(self.nested(depth + 1, meets_bug))
            }
            _ => {
                let (key, range_end) = self.range();
                let revision = if self.random.one_in(4) { self.revision() } else { 0 };
                // Only the member that was asked checks the reads.
                *meets_bug |= self.etcd < (3, 7, 0) && (has_auth || revision != 0);
                *meets_bug |= has_auth && is_reversed(&key, &range_end);
                let sort_order = self.random.pick(&[0, 0, 0, 1, 2, 7]);
                Operation::RequestRange(RangeRequest {
                    key,
                    range_end,
                    revision,
                    sort_order,
                    ..Default::default()
                })
            }
        }
    }

    fn downgrade(&mut self) -> Vec<Request> {
        let request =
            |action: DowngradeAction, version| of(DowngradeRequest { action: action.into(), version });
        // Beside etcd 3.5, every target is refused, since Cairn shares no cluster with 3.4. Just after an
        // upgrade the cluster's version is still 3.4, and etcd would accept 3.3 and then exit.
        let lower = if self.etcd < (3, 6, 0) { 2 } else { self.etcd.1 - 1 };
        let version = format!("3.{}", self.random.pick(&[lower, lower, self.etcd.1, 9]));
        let action =
            self.random.pick(&[DowngradeAction::Validate, DowngradeAction::Enable, DowngradeAction::Enable]);
        vec![request(action, version), request(DowngradeAction::Cancel, String::new())]
    }
}

fn is_reversed(key: &[u8], end: &[u8]) -> bool {
    !matches!(end, [] | [0]) && end < key
}
