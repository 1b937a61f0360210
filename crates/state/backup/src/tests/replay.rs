//! The memory and the disk space of restores and drills.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::{CompactionRequest, InternalRaftRequest, PutRequest, RequestHeader};
use api::key_range::KeyRange;
use futures_util::{FutureExt as _, StreamExt as _};
use prost::Message as _;

use super::cluster::{Cluster, State, open_snapshot, scratch};
use super::{Bucket, CLUSTER, keys, plan, simulate};
use crate::{Archive, Error, Objects, Plan, Room, Route, Schedule, Until};

const VALUE: usize = 300_000;

fn commit(cluster: &Cluster, request: InternalRaftRequest) {
    let header = Some(RequestHeader { id: 1, ..RequestHeader::default() });
    cluster.propose(InternalRaftRequest { header, ..request }.encode_to_vec());
}

fn put(cluster: &Cluster, key: Vec<u8>, bytes: usize) {
    let put = PutRequest { key: key.into(), value: vec![7; bytes].into(), ..PutRequest::default() };
    commit(cluster, InternalRaftRequest { put: Some(put), ..InternalRaftRequest::default() });
}

/// Writes a full backup of four long keys, and increments in which a value is overwritten and compacted so many times.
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
        let (archive, route, _) = backed_up(12).await;
        let dir = scratch();
        let room = Room::Shared(&|_| Ok(()));
        let progress = &mut |_: &str, _, _| {};
        let replay = crate::replay::Replay::download(&archive, &route.full, dir.path(), room, progress);
        let mut replay = replay.await.unwrap();
        let store = replay.shared.store.clone();
        let check = |entry| {
            assert!(store.sizes(&KeyRange::all()).old_bytes() < 2 << 20);
            entry
        };
        replay.follow(&archive, &route.log, route.target, check, progress).await.unwrap();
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
        let hash = crate::rehearse(&archive, &route, scratch().path(), Room::Shared(&grant)).await;
        assert_eq!(hash.unwrap().revision, expected.revision);
        let requests = requests.take();
        // The download, the store, the index, the increments and their entries.
        assert!(requests.len() >= 5, "{requests:?}");
        let step = requests[0];
        assert!(requests.iter().any(|bytes| *bytes > step + 4 * VALUE), "the keys count: {requests:?}");
        for refused in 0..requests.len() {
            let count = Cell::new(0);
            let check =
                |_| if count.replace(count.get() + 1) == refused { Err("full".to_owned()) } else { Ok(()) };
            let result = crate::rehearse(&archive, &route, scratch().path(), Room::Shared(&check)).await;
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
