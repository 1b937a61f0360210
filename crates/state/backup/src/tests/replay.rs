//! The results, the memory and the disk space of restores and drills.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, InternalRaftRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RequestHeader, RequestOp, TxnRequest,
};
use api::key_range::KeyRange;
use backend::{Backend, Storage};
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _};
use prost::Message as _;
use testkit::Random;

use super::cluster::{Cluster, State, open_snapshot, scratch};
use super::{Bucket, CLUSTER, keys, plan, simulate};
use crate::{Archive, Budget, Error, Objects, Plan, Route, Schedule, Until};

const VALUE: usize = 300_000;

fn commit(cluster: &Cluster, request: InternalRaftRequest) {
    let header = Some(RequestHeader { id: 1, ..RequestHeader::default() });
    cluster.propose(InternalRaftRequest { header, ..request }.encode_to_vec());
}

fn put(cluster: &Cluster, key: Vec<u8>, bytes: usize) {
    let put = PutRequest { key: key.into(), value: vec![7; bytes].into(), ..PutRequest::default() };
    commit(cluster, InternalRaftRequest { put: Some(put), ..InternalRaftRequest::default() });
}

/// Writes a full backup of four long keys, and increments in which a value is overwritten and compacted so
/// many times.
async fn backed_up(overwrites: usize) -> (Archive, Route, State) {
    backed_up_to(&Bucket::new(), overwrites).await
}

async fn backed_up_to(bucket: &Bucket, overwrites: usize) -> (Archive, Route, State) {
    let archive = bucket.archive(keys(None));
    let cluster = Cluster::new(1, 0, bucket.began);
    (0..4).for_each(|key| put(&cluster, vec![key; VALUE], 0));
    let process = cluster.start(0, &archive, &Plan { schedule: Schedule::Every(86_400), ..plan() });
    let full = process.control.back_up().await.unwrap();
    for _ in 0..overwrites {
        put(&cluster, b"pod".to_vec(), VALUE);
        let compaction = Some(CompactionRequest { revision: cluster.last().revision, physical: false });
        commit(&cluster, InternalRaftRequest { compaction, ..InternalRaftRequest::default() });
    }
    tokio::time::sleep(3 * plan().increments).await;
    let route = crate::find(&archive, Until::Newest.into()).await.unwrap().route;
    assert_eq!(route.full.index, full.index);
    (archive, route, cluster.last())
}

#[test]
fn a_restore_has_no_compacted_versions() {
    simulate(async || {
        let (archive, _, expected) = backed_up(3).await;
        let dir = scratch();
        let file = dir.path().join("snapshot");
        crate::save(&archive, Until::Newest.into(), dir.path(), &file, &mut |_, _, _| {}).await.unwrap();
        let restored = open_snapshot(&file);
        assert!(State::of(&restored) == expected);
        assert_eq!(restored.store.sizes(&KeyRange::all()).old_versions(), 0);
    });
}

#[test]
fn a_replay_removes_compacted_versions_as_it_goes() {
    simulate(async || {
        // Without a limit, the buffer is larger, and another thread removes the versions.
        for (room, overwrites, most) in
            [(Budget::Shared(&|_| Ok(())), 12, 2 << 20), (Budget::Unlimited, 90, 18 << 20)]
        {
            let (archive, route, expected) = backed_up(overwrites).await;
            let dir = scratch();
            let progress = &mut |_: &str, _, _| {};
            let replay = crate::replay::Replay::download(&archive, &route.full, dir.path(), room, progress);
            let mut replay = replay.await.unwrap();
            let store = replay.shared.store.clone();
            let check = |entry| {
                assert!(store.sizes(&KeyRange::all()).old_bytes() < most);
                entry
            };
            replay.follow(&archive, &route.log, route.target, check, progress).await.unwrap();
            assert!(State::of(&replay.shared) == expected);
        }
    });
}

#[test]
fn a_drill_is_skipped_at_whichever_check_room_is_refused() {
    simulate(async || {
        let (archive, route, expected) = backed_up(4).await;
        let requests = RefCell::new(Vec::new());
        let grant = |bytes| {
            requests.borrow_mut().push(bytes);
            Ok(())
        };
        let hash = crate::replay_for_drill(&archive, &route, scratch().path(), Budget::Shared(&grant)).await;
        assert_eq!(hash.unwrap().revision, expected.revision);
        let requests = requests.take();
        // The full backup, the index, the increments and their entries.
        assert!(requests.len() >= 4, "{requests:?}");
        let step = requests[0];
        assert!(requests.iter().any(|bytes| *bytes > step + 4 * VALUE), "the keys count: {requests:?}");
        for refused in 0..requests.len() {
            let count = Cell::new(0);
            let check =
                |_| if count.replace(count.get() + 1) == refused { Err("full".to_owned()) } else { Ok(()) };
            let result =
                crate::replay_for_drill(&archive, &route, scratch().path(), Budget::Shared(&check)).await;
            assert!(matches!(&result, Err(Error::Skipped(why)) if why == "full"), "{refused}: {result:?}");
            assert_eq!(count.get(), refused + 1);
        }
    });
}

#[test]
fn increments_share_a_round_trip_as_far_as_they_fit() {
    const ROUND_TRIP: Duration = Duration::from_millis(80);
    simulate(async || {
        let bucket = Bucket::new();
        let (_, route, _) = backed_up_to(&bucket, 1).await;
        let far = bucket.store.client(|| tokio::time::sleep(ROUND_TRIP).map(|()| false));
        let archive = Archive::of(&Objects::of(Arc::new(far)), CLUSTER, keys(None));
        let parts = vec![route.log[0].clone(); 12];
        for (fitting, round_trips) in [(0, 12), (3, 4), (100, 2)] {
            let began = tokio::time::Instant::now();
            let read = archive.read_increments(&parts, fitting * parts[0].size).map(Result::unwrap);
            assert_eq!((read.count().await, began.elapsed()), (12, round_trips * ROUND_TRIP));
        }
    });
}

/// A write whose effect depends on other keys in one of the possible ways.
fn any_write(random: &mut Random, depth: usize) -> Request {
    let (number, name) = (random.below(60), |number| Bytes::from(format!("{number:02}")));
    let key = name(number);
    let range_end = if random.below(3) == 0 { name(number + 2) } else { Bytes::new() };
    let put = PutRequest { key: key.clone(), ..PutRequest::default() };
    let value = Bytes::from(vec![1; 1 + 600 * random.below(2)]);
    match random.below(5 + 2 * depth) {
        0 => Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false }),
        1 => Request::RequestPut(PutRequest { ignore_value: true, ..put }),
        2 => Request::RequestPut(PutRequest { ignore_lease: true, value, ..put }),
        3 | 4 => Request::RequestPut(PutRequest { lease: random.below(2) as i64, value, ..put }),
        kind => {
            let (target, union) = match kind % 2 {
                0 => (CompareTarget::Value, TargetUnion::Value(value)),
                _ => (CompareTarget::Version, TargetUnion::Version(1)),
            };
            let compare =
                Compare { key, range_end, target: target.into(), target_union: Some(union), result: 0 };
            let mut branches = [vec![RequestOp { request: Some(any_write(random, depth - 1)) }], Vec::new()];
            branches.rotate_left(random.below(2));
            let [success, failure] = branches;
            Request::RequestTxn(TxnRequest { compare: vec![compare], success, failure })
        }
    }
}

/// Backs up random writes, of which so many follow the full backup.
async fn backed_up_at_random(seed: u64, later: usize) -> (Archive, State) {
    let bucket = Bucket::new();
    let mut random = Random::new(seed);
    let archive = bucket.archive(keys(None));
    let cluster = Cluster::new(seed, 0, bucket.began);
    let mut write = |_| {
        let mut request = InternalRaftRequest::default();
        match any_write(&mut random, 2) {
            Request::RequestPut(put) => request.put = Some(put),
            Request::RequestDeleteRange(delete) => request.delete_range = Some(delete),
            Request::RequestTxn(txn) => request.txn = Some(txn),
            Request::RequestRange(range) => request.range = Some(range),
        }
        commit(&cluster, request);
    };
    let lease_grant = Some(LeaseGrantRequest { ttl: 9, id: 1 });
    commit(&cluster, InternalRaftRequest { lease_grant, ..InternalRaftRequest::default() });
    (0..50).for_each(|key| put(&cluster, format!("{key:02}").into(), 1));
    (0..15).for_each(&mut write);
    let process = cluster.start(0, &archive, &Plan { schedule: Schedule::Every(86_400), ..plan() });
    process.control.back_up().await.unwrap();
    if later > 0 {
        let lease_revoke = Some(LeaseRevokeRequest { id: 1 });
        commit(&cluster, InternalRaftRequest { lease_revoke, ..InternalRaftRequest::default() });
    }
    (0..later).for_each(write);
    tokio::time::sleep(3 * plan().increments).await;
    (archive, cluster.last())
}

#[test]
fn get_keeps_every_key_on_which_an_entry_depends() {
    for seed in 0..8 {
        simulate(async || {
            let (archive, mut expected) = backed_up_at_random(seed, 20).await;
            let range = KeyRange::prefix(&Bytes::from("1"));
            let (found, pairs) = crate::get(&archive, Until::Newest.into(), &range).await.unwrap();
            expected.keys.retain(|pair| range.contains(&pair.key));
            assert_eq!((found.moment.revision, pairs), (expected.revision, expected.keys), "seed {seed}");
        });
    }
}

#[test]
fn a_rebuilt_store_gives_the_same_member_as_a_saved_snapshot() {
    for (later, compresses, bump) in [(0, false, Some(9)), (20, true, Some(9)), (30, false, None)] {
        simulate(async || {
            let (archive, _) = backed_up_at_random(later as u64, later).await;
            let dir = scratch();
            let wanted = Until::Newest.into();
            let path = |name| dir.path().join(name);
            let options = backend::Options { compresses, ..backend::Options::sequential() };
            let [one, other] =
                ["one", "other"].map(|name| Backend::open(Storage::File(path(name)), options).unwrap());
            let (members, progress) =
                ([apply::Member { id: 7, ..apply::Member::default() }], &mut |_: &str, _, _| {});
            crate::save(&archive, wanted, dir.path(), &path("saved"), progress).await.unwrap();
            apply::restore(&one, std::fs::File::open(path("saved")).unwrap(), &members, bump).unwrap();
            let (found, rebuilt) =
                crate::rebuild(&archive, wanted, dir.path(), (&path("rebuilt"), options), progress)
                    .await
                    .unwrap();
            assert_eq!(found.route.log.is_empty(), later == 0);
            assert!(other.adopt(&path("missing"), found.moment.index).is_err());
            let state = other.adopt(&path("rebuilt"), found.moment.index).unwrap();
            let restored =
                apply::restore_received(&other, state, &members, bump, &Default::default()).unwrap();
            let digest = |store: &Backend, rows| {
                crate::state_digest(&restored.open(store.clone(), rows).unwrap()).unwrap()
            };
            assert_eq!(digest(&one, None), digest(&other, rebuilt.rows));
            let [one, other] = [one, other].map(|store| (store.hash_tables().unwrap(), store.consistent()));
            assert_eq!(one, other);
        });
    }
}
