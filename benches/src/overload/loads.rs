//! The loads, and the data that they need.

use std::net::SocketAddr;

use anyhow::Result;
use api::cairnpb::DiffRequest;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest, WatchCancelRequest, WatchCreateRequest, WatchRequest,
};
use bytes::Bytes;

use super::clients::{Act, Crowd, Target, WATCH, framed};
use crate::client::{Connection, run_calls};
use crate::keys::{self, key, prefix_end};

/// The name of all loads at once.
pub(super) const MIX: &str = "mix";

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";
const TXN: &str = "/etcdserverpb.KV/Txn";
const DELETE: &str = "/etcdserverpb.KV/DeleteRange";

/// The prefixes of 200 MB in large values, and of many small keys.
const PODS: &str = "/pods/";
const SMALL: &str = "/small/";
const MILLION: u64 = 1_000_000;

/// The data is compacted to this revision.
const OLDEST: i64 = 3;

/// A revision at which some of the small keys existed.
const EARLIER: i64 = 1_000;

/// The lease with a million keys.
const LARGE_LEASE: i64 = 1 << 40;

/// The data of a server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Data {
    /// 20,000 values of 10 kB.
    Pods,
    /// The same, and a million small keys.
    Keys,
    /// The same with 200,000 small keys.
    Mix,
}

impl Data {
    pub(super) fn fill(self, address: SocketAddr) -> Result<()> {
        keys::fill(address, PODS, 0..20_000, 10_000)?;
        let count = match self {
            Data::Pods => 0,
            Data::Keys => MILLION,
            Data::Mix => MILLION / 5,
        };
        // Scattered, so that all of the index has changed since an earlier revision.
        keys::put_all(address, (0..count).map(|number| (key(SMALL, number * 7_919 % count), Bytes::new())))?;
        let compaction = CompactionRequest { revision: OLDEST, physical: true };
        run_calls(async { Ok(Connection::open(address).await?.kv().compact(compaction).await.map(drop)?) })
    }
}

/// One kind of careless client.
pub(crate) struct Load {
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    pub(super) crowd: fn() -> Crowd,
    pub(super) data: Data,
    /// Runs before anything is measured.
    pub(super) prepare: fn(&mut Target) -> Result<()>,
    pub(super) needs_cairn: bool,
    /// False if it deletes the data of other loads, or is a variant of another one.
    pub(super) is_in_mix: bool,
    /// True if it runs only when it is named.
    pub(super) is_optional: bool,
}

const fn load(name: &'static str, title: &'static str, crowd: fn() -> Crowd) -> Load {
    let data = Data::Pods;
    let needs_cairn = false;
    let is_in_mix = true;
    let is_optional = false;
    Load { name, title, crowd, data, prepare: |_| Ok(()), needs_cairn, is_in_mix, is_optional }
}

/// All loads.
pub(crate) static LOADS: &[Load] = &[
    load("txn-lists", "20 transactions that each list 200 MB and put", || {
        let operations = [Request::RequestRange(all(PODS)), Request::RequestPut(put("/seen", 0))];
        crowd(20, 20, Act::List(TXN, framed(&txn(Vec::new(), operations))))
    }),
    load("lists", "10 lists of 200 MB", || crowd(10, 10, Act::List(RANGE, framed(&all(PODS))))),
    load("unread-lists", "10 lists of 200 MB that are not read", || {
        crowd(10, 10, Act::Unread(RANGE, framed(&all(PODS))))
    }),
    load("json-lists", "3 lists of 200 MB by JSON", || {
        crowd(3, 1, Act::Json(r#"{"key": "L3BvZHMv", "range_end": "L3BvZHMw"}"#))
    }),
    load("range-streams", "500 streamed lists of 200 MB", || {
        crowd(500, 20, Act::List("/etcdserverpb.KV/RangeStream", framed(&all(PODS))))
    }),
    Load {
        needs_cairn: true,
        ..load("diffs", "200 diffs of 200 MB", || {
            let RangeRequest { key, range_end, .. } = all(PODS);
            let diff = DiffRequest { key, range_end, from_revision: OLDEST, ..Default::default() };
            crowd(200, 20, Act::List("/cairnpb.Inspect/Diff", framed(&diff)))
        })
    },
    Load {
        is_in_mix: false,
        ..load("deletion", "200 MB deleted under 10 watchers with prev_kv", || {
            crowd(10, 10, Act::Once(|_| watch_all(PODS, 0), DELETE, framed(&delete(PODS))))
        })
    },
    load("replays", "2,000 watches of all history that are not read", || {
        crowd(2_000, 200, Act::Unread(WATCH, watch_all(PODS, OLDEST)))
    }),
    Load {
        is_in_mix: false,
        ..load("json-replays", "300 watches of all history by JSON that are not read", || {
            let create =
                r#"{"create_request": {"key": "L3BvZHMv", "range_end": "L3BvZHMw", "start_revision": 3}}"#;
            crowd(300, 1, Act::UnreadJson(create))
        })
    },
    Load {
        is_in_mix: false,
        ..load("tiny-operations", "200 transactions of 8,000 nested gets", || {
            let level = |inner| txn(Vec::new(), vec![inner; 20]);
            let get = Request::RequestRange(RangeRequest { key: "a".into(), ..Default::default() });
            let nested = level(Request::RequestTxn(level(Request::RequestTxn(level(get)))));
            crowd(200, 20, Act::Call(TXN, framed(&nested)))
        })
    },
    load("large-puts", "1,000 puts of 1 MB", || {
        crowd(1_000, 100, Act::Call(PUT, framed(&put("/large", 1_000_000))))
    }),
    load("cancels", "50,000 compacted watches that are canceled", || {
        let requests = |number| {
            let ids = 1..=if number == 0 { 50_000 } else { 0 };
            let compacted =
                |id| create(WatchCreateRequest { start_revision: OLDEST - 1, ..watch_one(number, id) });
            let cancel = |watch_id| watch(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
            ids.clone().map(compacted).chain(ids.map(cancel)).flatten().collect()
        };
        crowd(1, 1, Act::Watch(requests))
    }),
    load("new-watches", "1,000,000 new watches", || {
        crowd(
            20,
            20,
            Act::Watch(|number| (1..=50_000).flat_map(|id| create(watch_one(number, id))).collect()),
        )
    }),
    Load {
        prepare: enable_users,
        ..load("logins", "200 logins with a deadline of one second", || {
            crowd(200, 10, Act::Hurried("/etcdserverpb.Auth/Authenticate", framed(&login())))
        })
    },
    Load {
        data: Data::Keys,
        ..load("old-counts", "1,000 counts of a million keys at an earlier revision", || {
            let count = RangeRequest { revision: EARLIER, count_only: true, ..all(SMALL) };
            crowd(1_000, 20, Act::Call(RANGE, framed(&count)))
        })
    },
    Load {
        data: Data::Keys,
        is_in_mix: false,
        prepare: empty_the_queue,
        ..load("queue-head", "1,000 gets of the first key after a million tombstones", || {
            crowd(1_000, 20, Act::Call(RANGE, framed(&RangeRequest { limit: 1, ..all(SMALL) })))
        })
    },
    Load {
        data: Data::Keys,
        ..load("comparisons", "200 puts that compare a million keys", || {
            let unchanged = Compare {
                result: CompareResult::Less.into(),
                target: CompareTarget::Mod.into(),
                key: SMALL.into(),
                range_end: prefix_end(SMALL),
                target_union: Some(TargetUnion::ModRevision(i64::MAX)),
            };
            let guarded = txn(vec![unchanged], [Request::RequestPut(put("/guarded", 0))]);
            crowd(200, 20, Act::Call(TXN, framed(&guarded)))
        })
    },
    Load {
        data: Data::Keys,
        is_in_mix: false,
        ..load("long-deletion", "a million keys deleted under a watcher with prev_kv", || {
            crowd(1, 1, Act::Once(|_| watch_all(SMALL, 0), DELETE, framed(&delete(SMALL))))
        })
    },
    Load {
        is_in_mix: false,
        is_optional: true,
        prepare: attach_a_million,
        ..load(
            "long-revocation",
            "a lease with a million keys is revoked under a watcher (only if named)",
            || {
                let revoke = framed(&LeaseRevokeRequest { id: LARGE_LEASE });
                crowd(1, 1, Act::Once(|_| watch_all(SMALL, 0), "/etcdserverpb.Lease/LeaseRevoke", revoke))
            },
        )
    },
];

/// Writes the data for [`modest`].
pub(super) fn fill_for_cost(address: SocketAddr) -> Result<()> {
    keys::fill(address, PODS, 0..1_000, 10_000).map(drop)
}

/// Loads that do not exceed the budget.
pub(super) fn modest() -> [(&'static str, Crowd); 3] {
    let get = RangeRequest { key: key(PODS, 7), ..Default::default() };
    [
        ("gets of 10 kB", crowd(64, 16, Act::Call(RANGE, framed(&get)))),
        (
            "lists of 100 keys",
            crowd(4, 4, Act::Call(RANGE, framed(&RangeRequest { limit: 100, ..all(PODS) }))),
        ),
        ("puts of 5 kB", crowd(64, 16, Act::Call(PUT, framed(&put("/modest", 5_000))))),
    ]
}

fn crowd(callers: usize, connections: usize, act: Act) -> Crowd {
    Crowd { callers, connections, act }
}

fn all(prefix: &'static str) -> RangeRequest {
    RangeRequest { key: prefix.into(), range_end: prefix_end(prefix), ..Default::default() }
}

fn delete(prefix: &'static str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: prefix.into(), range_end: prefix_end(prefix), prev_kv: false }
}

fn put(key: &'static str, length: usize) -> PutRequest {
    PutRequest { key: key.into(), value: keys::value(length), ..Default::default() }
}

fn txn(compare: Vec<Compare>, operations: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = operations.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
    TxnRequest { compare, success, failure: Vec::new() }
}

fn watch(request: RequestUnion) -> Bytes {
    framed(&WatchRequest { request_union: Some(request) })
}

fn create(request: WatchCreateRequest) -> Bytes {
    watch(RequestUnion::CreateRequest(request))
}

fn watch_all(prefix: &'static str, start_revision: i64) -> Bytes {
    let RangeRequest { key, range_end, .. } = all(prefix);
    create(WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() })
}

fn watch_one(caller: usize, watch_id: i64) -> WatchCreateRequest {
    WatchCreateRequest { key: format!("/w/{caller}/{watch_id}").into(), watch_id, ..Default::default() }
}

fn login() -> AuthenticateRequest {
    AuthenticateRequest { name: "root".into(), password: "benchmark".into() }
}

fn enable_users(target: &mut Target) -> Result<()> {
    let AuthenticateRequest { name, password } = login();
    let token = run_calls(async {
        let mut auth = target.connect().await?.auth();
        auth.user_add(AuthUserAddRequest { name: name.clone(), password, ..Default::default() }).await?;
        auth.role_add(AuthRoleAddRequest { name: name.clone() }).await?;
        auth.user_grant_role(AuthUserGrantRoleRequest { user: name.clone(), role: name }).await?;
        auth.auth_enable(AuthEnableRequest {}).await?;
        Ok(auth.authenticate(login()).await?.into_inner().token)
    })?;
    target.token = Some(token.parse()?);
    Ok(())
}

/// Deletes all small keys but the last, in parts.
fn empty_the_queue(target: &mut Target) -> Result<()> {
    const PART: u64 = 50_000;
    run_calls(async {
        let mut kv = target.connect().await?.kv();
        for first in (0..MILLION).step_by(PART as usize) {
            let (key, range_end) = (key(SMALL, first), key(SMALL, (first + PART).min(MILLION - 1)));
            kv.delete_range(DeleteRangeRequest { key, range_end, prev_kv: false }).await?;
        }
        Ok(())
    })
}

fn attach_a_million(target: &mut Target) -> Result<()> {
    run_calls(async {
        let connection = target.connect().await?;
        connection.lease().lease_grant(LeaseGrantRequest { id: LARGE_LEASE, ttl: 3_600 }).await?;
        let mut writers = tokio::task::JoinSet::new();
        for writer in 0..8 {
            let mut kv = connection.kv();
            writers.spawn_local(async move {
                for first in (writer * 125..MILLION).step_by(1_000) {
                    let put = |number| PutRequest {
                        key: key(SMALL, number),
                        lease: LARGE_LEASE,
                        ..Default::default()
                    };
                    kv.txn(txn(Vec::new(), (first..first + 125).map(put).map(Request::RequestPut))).await?;
                }
                Ok(())
            });
        }
        writers.join_all().await.into_iter().collect()
    })
}
