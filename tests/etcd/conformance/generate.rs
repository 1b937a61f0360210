//! Generates random requests on few keys, at revisions around the current and the compacted one. Some of them
//! are invalid.

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::watch_create_request::FilterType;
use api::etcdserverpb::*;
use bytes::Bytes;
use testkit::Random;

use crate::call::{Call, SERVER_CHOSEN, Watch};
use crate::edges;
use crate::pair;
use crate::sequence::Known;

/// Few keys, including the smallest and the largest one. There are six at most, since etcd 3.5 sorts longer
/// lists without keeping the order of equal items.
const KEYS: [&[u8]; 6] = [b"a", b"aa", b"b", b"c", b"\0", b"\xff"];

/// Range ends that give prefixes, open ranges, empty ranges and inverted ones.
const ENDS: [&[u8]; 8] = [b"\0", b"b", b"c", b"d", b"aa", b"a\0", b"e", b"\xff\xff"];

/// Lease ids that clients choose. The last one is never granted.
const LEASES: [i64; 5] = [1, 2, 77, i64::MAX, 4242];

/// About the value of `--max-request-bytes` in these runs.
const LARGE: usize = 4096;

/// The greatest depth of nested transactions.
const DEPTH: usize = 3;

/// The requests of one seed. Those of seed 0 begin with [`edges`].
pub(crate) struct Generator {
    rng: Random,
    /// Fixed requests that come before the random ones.
    script: std::vec::IntoIter<Call>,
    /// Ids that the systems choose differ, and so do the hashes of keys with such leases. So a sequence has
    /// either such ids or hashes.
    attach_server_chosen: bool,
    /// The remaining number of watchers.
    watches: usize,
    /// The current alarm, and the number of requests until it is disarmed.
    alarm: Option<(i32, usize)>,
    /// True if transactions may delete keys. Otherwise they may put with `ignore_value`.
    deletes: bool,
}

impl Generator {
    pub(crate) fn new(seed: u64) -> Self {
        // Neighbouring seeds would give the same sequence with an offset.
        let mut rng = Random::new(seed).fork();
        let watches = rng.pick(&[0, 10, 40]);
        let script = if seed == 0 { edges::calls() } else { Vec::new() }.into_iter();
        Self { script, rng, attach_server_chosen: seed % 4 == 3, watches, alarm: None, deletes: false }
    }

    pub(crate) fn next(&mut self, known: &Known) -> Call {
        if let Some(call) = self.script.next() {
            return call;
        }
        if let Some((alarm, left)) = &mut self.alarm {
            if *left == 0 {
                let alarm = *alarm;
                self.alarm = None;
                return self.alarm(alarm, alarm_request::AlarmAction::Deactivate, known);
            }
            *left -= 1;
        }
        let watches = self.watches;
        match self.rng.weighted(&[
            (120, "range"),
            (160, "put"),
            (40, "delete"),
            (130, "txn"),
            (8, "compact"),
            (16, "grant"),
            (8, "revoke"),
            (10, "time to live"),
            (5, "leases"),
            (8, "keep alive"),
            (10, "hash kv"),
            (1, "hash"),
            (2, "alarm"),
            (2, "alarm on"),
            (2, "members"),
            (3, "status"),
            (1, "defragment"),
            (watches, "watch"),
        ]) {
            "range" => {
                let mut request = self.range(known);
                if self.rng.percent(2) {
                    // An unknown sort order. An unknown sort target would crash etcd 3.5.1, and in a
                    // transaction the two versions would diverge.
                    request.sort_order = self.rng.pick(&[3, -1]);
                    request.revision = 0;
                }
                Call::Range(request)
            }
            "put" => Call::Put(self.put(known, 5)),
            "delete" => Call::DeleteRange(self.delete()),
            "txn" => {
                self.deletes = self.rng.percent(50);
                // During the alarm NOSPACE, etcd 3.5 allows puts in nested transactions.
                let depth = if self.alarm.is_some() { 1 } else { DEPTH };
                Call::Txn(self.txn(known, depth))
            }
            "compact" => {
                let revision = match self.rng.percent(70) {
                    true => {
                        known.compacted
                            + self.rng.below((known.revision - known.compacted).max(1) as usize) as i64
                    }
                    false => self.revision(known),
                };
                Call::Compact(CompactionRequest { revision, physical: self.rng.percent(50) })
            }
            "grant" => self.grant(),
            "revoke" => Call::LeaseRevoke(LeaseRevokeRequest { id: self.lease(known, true) }),
            "time to live" => {
                let request =
                    LeaseTimeToLiveRequest { id: self.lease(known, true), keys: self.rng.percent(60) };
                Call::LeaseTimeToLive(request)
            }
            "leases" => Call::LeaseLeases,
            "keep alive" => {
                let count = 1 + self.rng.below(3);
                Call::LeaseKeepAlive((0..count).map(|_| self.lease(known, true)).collect())
            }
            "hash kv" if !self.attach_server_chosen => {
                Call::HashKv(HashKvRequest { revision: self.revision(known) })
            }
            "hash" => Call::Hash,
            "alarm" => Call::Alarm(AlarmRequest {
                action: self.rng.pick(&[0, 0, 2]),
                member_id: self.rng.pick(&[0, known.member]),
                alarm: self.rng.pick(&[0, 1, 2]),
            }),
            "alarm on" if self.alarm.is_none() => {
                let alarm = self.rng.pick(&[1, 1, 2]);
                self.alarm = Some((alarm, 3 + self.rng.below(12)));
                self.alarm(alarm, alarm_request::AlarmAction::Activate, known)
            }
            "members" => Call::MemberList(MemberListRequest { linearizable: self.rng.percent(50) }),
            "defragment" => Call::Defragment,
            "watch" => Call::Watch(self.watch(known)),
            _ => Call::Status,
        }
    }

    fn alarm(&mut self, alarm: i32, action: alarm_request::AlarmAction, known: &Known) -> Call {
        Call::Alarm(AlarmRequest { action: action.into(), member_id: known.member, alarm })
    }

    fn key(&mut self) -> Bytes {
        Bytes::from_static(if self.rng.percent(1) { b"" } else { self.rng.pick(&KEYS) })
    }

    /// A single key or a range.
    fn keys(&mut self) -> (Bytes, Bytes) {
        match self.rng.below(4) {
            0 | 1 => (self.key(), Bytes::new()),
            2 => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
            _ => (self.key(), Bytes::from_static(self.rng.pick(&ENDS))),
        }
    }

    /// Mostly the current revision, otherwise one from below the compacted one to above the current one.
    fn revision(&mut self, known: &Known) -> i64 {
        let first = known.compacted;
        let last = known.revision;
        match self.rng.below(8) {
            0 => first + self.rng.pick(&[-1, 0, 1]),
            1 => last + self.rng.pick(&[-1, 0, 1, 2]),
            2 | 3 => first + self.rng.below((last - first + 1) as usize) as i64,
            4 => self.rng.pick(&[0, -1, 1, i64::MIN, i64::MAX, 0, 0]),
            _ => 0,
        }
    }

    /// Mostly no bound, otherwise a revision that some key may have.
    fn bound(&mut self, known: &Known) -> i64 {
        if self.rng.percent(85) { 0 } else { self.rng.below(known.revision as usize + 2) as i64 - 1 }
    }

    fn range(&mut self, known: &Known) -> RangeRequest {
        let (key, range_end) = self.keys();
        let plain = self.rng.percent(40);
        let mut request =
            RangeRequest { key, range_end, revision: self.revision(known), ..Default::default() };
        request.serializable = self.rng.percent(30);
        request.limit = self.rng.pick(&[0, 0, 0, 1, 2, 3, 100, -1]);
        if plain {
            return request;
        }
        request.sort_order = self.rng.below(3);
        request.sort_target = self.rng.below(5);
        if request.sort_order == 0 && request.sort_target != 0 && request.limit > 0 {
            // Without an order etcd sorts only what the limit has left.
            request.sort_order = 1;
        }
        request.keys_only = self.rng.percent(20);
        request.count_only = self.rng.percent(15);
        request.min_mod_revision = self.bound(known);
        request.max_mod_revision = self.bound(known);
        request.min_create_revision = self.bound(known);
        request.max_create_revision = self.bound(known);
        request
    }

    fn value(&mut self) -> Bytes {
        let size = match self.rng.below(60) {
            // Sizes around the limit. The limit applies to the logged request with its id, whose length
            // depends on the member's id, and these differ between two clusters.
            0 if pair::members() > 1 => LARGE - 256 - self.rng.below(64),
            0 => LARGE - self.rng.below(64),
            1 => LARGE + self.rng.below(1000),
            2 => 1 + self.rng.below(600),
            _ => return Bytes::from_static(self.rng.pick(&[b"", b"x", b"y", b"z", b"\0\xff{", b"10"])),
        };
        Bytes::from(vec![b'v'; size])
    }

    fn lease(&mut self, known: &Known, server_chosen: bool) -> i64 {
        let granted: Vec<i64> = known
            .leases
            .iter()
            .copied()
            .filter(|id| server_chosen || *id < SERVER_CHOSEN || *id == i64::MAX)
            .collect();
        match self.rng.percent(80) && !granted.is_empty() {
            true => self.rng.pick(&granted),
            false => self.rng.pick(&LEASES),
        }
    }

    /// A put, which is invalid with this probability in percent.
    fn put(&mut self, known: &Known, wrong: u64) -> PutRequest {
        let mut request = PutRequest { key: self.key(), prev_kv: self.rng.percent(30), ..Default::default() };
        request.ignore_value = self.rng.percent(10);
        request.ignore_lease = self.rng.percent(10);
        if !request.ignore_value || self.rng.percent(wrong) {
            request.value = self.value();
        }
        if self.rng.percent(25) && (!request.ignore_lease || self.rng.percent(wrong)) {
            request.lease = self.lease(known, self.attach_server_chosen);
        }
        request
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        let (key, range_end) = match self.rng.percent(60) {
            true => (self.key(), Bytes::new()),
            false => self.keys(),
        };
        DeleteRangeRequest { key, range_end, prev_kv: self.rng.percent(40) }
    }

    fn grant(&mut self) -> Call {
        let id = self.rng.pick(&[0, 0, 1, 2, 77, i64::MAX]);
        // TTLs that differ much, so that the order of expiry does not depend on timing.
        let ttl = self.rng.pick(&[600, 6_000, 60_000, 9_000_000_000, 9_000_000_001, 0, -1]);
        let ttl = if ttl <= 0 && self.rng.percent(90) { 600 } else { ttl };
        // Leases with a short TTL are revoked at once, which needs a known id.
        let id = if ttl <= 0 { i64::MAX } else { id };
        Call::LeaseGrant(LeaseGrantRequest { ttl, id })
    }

    fn txn(&mut self, known: &Known, depth: usize) -> TxnRequest {
        let compares = self.rng.pick(&[0, 1, 1, 2, 3]);
        let compare = (0..compares).map(|_| self.compare(known)).collect();
        let success = self.ops(known, depth);
        let failure = self.ops(known, depth);
        TxnRequest { compare, success, failure }
    }

    fn ops(&mut self, known: &Known, depth: usize) -> Vec<RequestOp> {
        let count = match self.rng.below(50) {
            0 => 8,
            1 => 9,
            _ => self.rng.pick(&[0, 1, 1, 2, 2, 3]),
        };
        let mut ops: Vec<RequestOp> = Vec::new();
        let mut put = Vec::new();
        for _ in 0..count {
            let request = match self.rng.below(if depth > 1 { 10 } else { 8 }) {
                0..3 => Request::RequestRange(self.range(known)),
                3..6 => {
                    let mut put = self.put(known, 1);
                    put.ignore_value &= !self.deletes;
                    put.ignore_lease &= !self.deletes;
                    Request::RequestPut(put)
                }
                6 | 7 if !self.deletes => continue,
                6 | 7 => {
                    let mut deletion = self.delete();
                    if deletion.range_end == b"\0"[..] {
                        deletion.range_end = Bytes::from_static(b"\xff\xff");
                    }
                    Request::RequestDeleteRange(deletion)
                }
                _ => Request::RequestTxn(self.txn(known, depth - 1)),
            };
            if let Request::RequestPut(request) = &request {
                // Two puts of one key are refused. Only some transactions should test that.
                if put.contains(&request.key) && self.rng.percent(90) {
                    continue;
                }
                put.push(request.key.clone());
            }
            ops.push(RequestOp { request: Some(request) });
        }
        if self.rng.below(200) == 0 {
            ops.push(RequestOp { request: None });
        }
        ops
    }

    fn compare(&mut self, known: &Known) -> Compare {
        let mut compare = Compare { key: self.key(), ..Default::default() };
        if self.rng.percent(25) {
            compare.range_end = Bytes::from_static(self.rng.pick(&ENDS));
        }
        let target = self.rng.below(5);
        compare.target = target;
        let number = self.rng.pick(&[0, 0, 1, 1, 2, 3, -1]);
        let revision = self.rng.pick(&[0, known.revision, known.revision - 1, known.revision / 2]);
        let lease = self.lease(known, self.attach_server_chosen);
        // A value for another target, or no value, is allowed.
        let of = if self.rng.percent(2) { self.rng.below(6) } else { target };
        compare.target_union = match of {
            0 => Some(TargetUnion::Version(number)),
            1 => Some(TargetUnion::CreateRevision(revision)),
            2 => Some(TargetUnion::ModRevision(revision)),
            3 => Some(TargetUnion::Value(Bytes::from_static(self.rng.pick(&[b"", b"x", b"y", b"z"])))),
            4 => Some(TargetUnion::Lease(self.rng.pick(&[0, 1, lease]))),
            _ => None,
        };
        let results =
            [CompareResult::Equal, CompareResult::Greater, CompareResult::Less, CompareResult::NotEqual];
        compare.result = self.rng.pick(&results).into();
        if self.rng.percent(1) {
            compare.result = 9;
        }
        if self.rng.percent(1) {
            compare.target = CompareTarget::Lease as i32 + 3;
        }
        compare
    }

    fn watch(&mut self, known: &Known) -> Watch {
        let stream = 1 + self.rng.below(3);
        let open: Vec<i64> = known
            .watchers
            .iter()
            .filter(|watcher| watcher.stream == stream)
            .map(|watcher| watcher.id)
            .collect();
        match self.rng.below(16) {
            0..9 => Watch::Create(stream, self.watch_request(known)),
            9..11 if !open.is_empty() => Watch::Cancel(stream, self.rng.pick(&open)),
            11 => Watch::Cancel(stream, self.rng.pick(&[0, 1, 5, 99, -1])),
            12 if known.tells_progress(stream) => Watch::Progress(stream),
            13 => Watch::Close(stream),
            _ => Watch::Settle,
        }
    }

    fn watch_request(&mut self, known: &Known) -> WatchCreateRequest {
        let (key, range_end) = self.keys();
        let first = known.compacted;
        let last = known.revision;
        let start_revision = match self.rng.below(8) {
            0 => first + self.rng.pick(&[-1, 0, 1]),
            1 => last + self.rng.pick(&[-1, 0, 1, 2, 10]),
            2..5 => first + self.rng.below((last - first + 1) as usize) as i64,
            _ => 0,
        };
        let forgotten = known.tombstones_at_compacted && start_revision == first;
        let start_revision = if forgotten { first + 1 } else { start_revision };
        WatchCreateRequest {
            key,
            range_end,
            start_revision: start_revision.max(0),
            progress_notify: self.rng.percent(10),
            filters: self.rng.weighted(&[
                (8, vec![]),
                (1, vec![FilterType::Noput.into()]),
                (1, vec![FilterType::Nodelete.into()]),
                (1, vec![FilterType::Noput.into(), FilterType::Nodelete.into()]),
            ]),
            prev_kv: self.rng.percent(40),
            watch_id: self.rng.pick(&[0, 0, 0, 0, 1, 5, 6, -2]),
            fragment: self.rng.percent(30),
        }
    }
}
