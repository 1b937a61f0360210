//! What members add to the backups when they stop. The simulator's `planned-stop` has real elections, and
//! stops members in any order.

use std::sync::Arc;
use std::time::Duration;

use api::key_range::KeyRange;
use futures_util::future::join_all;
use testkit::seeds;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, Dice, Process, scratch};
use super::losses::{Machine, store};
use super::{Bucket, CLUSTER, Damage, KEEPS_ALL, keys, plan, simulate};
use crate::planted::{Fault, PLANTED};
use crate::{Archive, Catalog, Error, Objects, SILENCE, Surplus, Until, Wanted};

/// Three members, of which the leader has backed up all but the last writes.
async fn running(bucket: &Bucket, archive: &Archive) -> (Arc<Cluster>, [Process; 3]) {
    let cluster = Cluster::new(1, 0, bucket.began);
    let processes = [0, 1, 2].map(|id| cluster.start(id, archive, &plan()));
    cluster.write_for(30).await;
    processes[0].control.flush().await.unwrap();
    (0..5).for_each(|_| cluster.write());
    (cluster, processes)
}

/// The last entry of the wanted state, whose keys are compared with the cluster's.
async fn restored(archive: &Archive, wanted: Wanted, cluster: &Cluster) -> Result<u64, Error> {
    let (found, pairs) = crate::get(archive, wanted, &KeyRange::all()).await?;
    assert_eq!(pairs, cluster.state(found.moment.index).unwrap().keys);
    Ok(found.moment.index)
}

async fn tails(bucket: &Bucket) -> Vec<String> {
    bucket.names("").await.into_iter().filter(|name| name.contains("tail")).collect()
}

#[test]
fn a_successor_that_has_no_manifest_saves_the_last_writes() {
    for fault in [None, Some(Fault::OnlyLeaderSaves)] {
        PLANTED.set(fault);
        simulate(async || {
            let bucket = Bucket::new();
            let archive = bucket.archive(keys(None));
            let (cluster, processes) = running(&bucket, &archive).await;
            processes.iter().for_each(|process| process.control.wind_down());
            cluster.elect(1);
            cluster.write();
            sleep(Duration::from_secs(1)).await;
            assert_eq!(join_all(processes.map(Process::stop)).await, [None, None, None]);
            let newest = restored(&archive, Until::Newest.into(), &cluster).await.unwrap();
            assert_eq!(newest == cluster.index(), fault.is_none());

            let store = store(Objects::of(bucket.store.clone()));
            let choice = store.unattended(&Machine::default()).await.unwrap().unwrap().choice;
            assert_eq!(restored(&choice.archive, choice.wanted, &cluster).await.unwrap(), newest);
            let verified =
                crate::verify(&archive, (None, true), scratch().path(), &mut |_, _, _| {}).await.unwrap();
            let end = format!("revision {}:", cluster.state(newest).unwrap().revision);
            assert!(verified.problems.is_empty() && verified.lines.concat().contains(&end), "{verified:?}");
        });
    }
}

#[test]
fn a_tail_causes_no_conflict_and_is_pruned_once_superseded() {
    simulate(async || {
        let bucket = Bucket::new();
        let archive = bucket.archive(keys(None));
        let (cluster, [leader, second, third]) = running(&bucket, &archive).await;
        let prune =
            async || Surplus::of(&archive, None, KEEPS_ALL).await.unwrap().delete(&archive).await.unwrap();
        assert_eq!(second.stop().await, None);
        prune().await;
        assert_eq!(restored(&archive, Until::Newest.into(), &cluster).await.unwrap(), cluster.index());
        sleep(Duration::from_secs(90)).await;
        assert_eq!(leader.control.status().problem(), None);
        prune().await;
        assert_eq!(third.stop().await, None);
        assert_eq!(tails(&bucket).await, [""; 0]);
    });
}

#[test]
fn a_tail_continues_a_later_manifest_of_its_own_log_and_never_that_of_a_copy() {
    for is_copy in [false, true] {
        simulate(async || {
            let bucket = Bucket::new();
            let archive = bucket.archive(keys(None));
            let (cluster, [leader, second, _]) = running(&bucket, &archive).await;
            drop(leader);
            // The other leader's manifest is published after the tail was begun, and has fewer entries.
            let other = cluster.cloned(5, 1);
            if is_copy {
                cluster.write();
            } else {
                cluster.elect(0);
            }
            (0..9).for_each(|_| cluster.write());
            assert_eq!(second.stop().await, None);
            other.start(0, &archive, &plan()).control.flush().await.unwrap();
            let had_it = if is_copy { &other } else { &cluster };
            assert_eq!(restored(&archive, Until::Newest.into(), had_it).await.unwrap(), had_it.index());
        });
    }
}

#[test]
fn a_damaged_tail_is_reported_and_never_silently_skipped() {
    simulate(async || {
        let bucket = Bucket::new();
        let archive = bucket.archive(keys(None));
        let (cluster, [leader, second, _]) = running(&bucket, &archive).await;
        drop(leader);
        assert_eq!(second.stop().await, None);
        let names = tails(&bucket).await;
        let end = Catalog::load(&archive).await.unwrap().timelines()[0].newest().end().index;
        for (name, damage) in names.iter().flat_map(|name| Damage::ALL.map(|damage| (name, damage))) {
            let whole = bucket.damage(name, damage).await;
            let why = restored(&archive, Until::Newest.into(), &cluster).await.unwrap_err().to_string();
            assert!(why.contains(&names[0]), "{name} {damage:?}: {why}");
            restored(&archive, Until::Entry(end).into(), &cluster).await.unwrap();
            bucket.put(name, whole).await;
        }
    });
}

#[test]
fn a_stop_waits_for_slow_stores_but_not_unresponsive_ones() {
    // The seconds of a listing and of any other request, and how many of a leader and a follower save their
    // writes.
    for (listing, other, saved) in
        [(0, 0, 2), (4, 2, 2), (6, 1, 2), (17, 1, 2), (60, 1, 1), (3_600, 3_600, 0)]
    {
        simulate(async || {
            let bucket = Bucket::new();
            let delay = Arc::new(parking_lot::Mutex::new(Duration::ZERO));
            let shared = Arc::clone(&delay);
            let client = Arc::new(bucket.store.client(move || {
                let delay = *shared.lock();
                async move {
                    sleep(delay).await;
                    false
                }
            }));
            let archive = Archive::of(&Objects::of(client.clone()), CLUSTER, keys(None));
            let (cluster, [leader, second, _]) = running(&bucket, &archive).await;
            let first = leader.control.status().newest.unwrap().revision + 1;
            let last = cluster.last().revision;
            // Requests and responses are delayed.
            *delay.lock() = Duration::from_secs(other) / 2;
            *client.listing_delay.lock() = Duration::from_secs(listing - other);
            let began = Instant::now();
            let unsaved = join_all([leader.stop(), second.stop()]).await;
            let unsaved = Vec::from_iter(unsaved.iter().flatten().map(ToString::to_string));
            assert_eq!(
                unsaved,
                [format!("{first} to {last}"), format!("up to {last}")][saved..],
                "{listing}"
            );
            assert!(began.elapsed() <= if saved == 0 { SILENCE } else { Duration::from_secs(23) });
            if saved > 0 {
                let reader = bucket.archive(keys(None));
                assert_eq!(restored(&reader, Until::Newest.into(), &cluster).await.unwrap(), cluster.index());
            }
        });
    }
}

/// A copy with the same ID and URL gets further than production, whose follower then stops. Returns whether
/// its writes are saved.
async fn stop_beside_a_copy(seed: u64) -> bool {
    let bucket = Bucket::new();
    let dice = Dice::new(seed);
    let archive = bucket.archive(keys(None));
    let (cluster, [leader, follower, _]) = running(&bucket, &archive).await;
    let copy = if dice.below(2) == 0 { cluster.cloned(seed, 1) } else { Cluster::new(seed, 1, bucket.began) };
    let process = copy.start(0, &archive, &plan());
    for _ in 0..1 + dice.below(12) {
        (0..=dice.below(20)).for_each(|_| copy.write());
        copy.elect(0);
        sleep(Duration::from_secs(5)).await;
    }
    (0..100).for_each(|_| copy.write());
    process.stop().await;
    // Production learns of the copy, and writes its own manifest again.
    cluster.write_for(90).await;
    leader.control.flush().await.unwrap();
    drop(leader);
    (0..=dice.below(5)).for_each(|_| cluster.write());
    (0..dice.below(3)).for_each(|_| cluster.elect(2));
    assert_eq!(follower.stop().await, None);
    let timelines = Catalog::load(&archive).await.unwrap().timelines();
    let own = timelines.iter().rfind(|one| one.end.name.writer.to_string().ends_with("00")).unwrap();
    let wanted = Wanted { timeline: Some(own.id), until: Until::Newest };
    restored(&archive, wanted, &cluster).await.is_ok_and(|index| index == cluster.index())
}

#[test]
fn a_stop_trusts_only_backups_with_its_own_entries() {
    seeds::each(0..40, |seed| assert!(simulate(async || stop_beside_a_copy(seed).await)));
    PLANTED.set(Some(Fault::TrustsAnyLaterManifest));
    assert!((0..5).any(|seed| !simulate(async || stop_beside_a_copy(seed).await)));
}

#[test]
fn a_follower_that_is_behind_the_backups_adds_nothing_and_reports_nothing() {
    seeds::each(0..60, |seed| {
        crate::segments::TEST_LENGTH.set([2, 3, 24][(seed % 3) as usize]);
        simulate(async || {
            let bucket = Bucket::new();
            let dice = Dice::new(seed);
            let archive = bucket.archive(keys([1]));
            let (cluster, [leader, _, _]) = running(&bucket, &archive).await;
            cluster.write_for(dice.below(150)).await;
            (0..dice.below(3)).for_each(|_| cluster.propose(Vec::new()));
            let lagging = cluster.without_leader(seed, 0);
            cluster.write_for(dice.below(200)).await;
            leader.control.flush().await.unwrap();
            assert_eq!(lagging.start(1, &archive, &plan()).stop().await, None);
            assert_eq!(tails(&bucket).await, [""; 0]);
        });
    });
}

#[test]
fn a_member_adds_no_clear_text_to_encrypted_backups() {
    simulate(async || {
        let bucket = Bucket::new();
        let (cluster, [_leader, second, _]) = running(&bucket, &bucket.archive(keys([1]))).await;
        let unsaved = cluster.start(2, &bucket.archive(keys(None)), &plan()).stop().await;
        assert!(unsaved.is_some_and(|unsaved| unsaved.error.contains("--backup-key-file")));
        assert_eq!(tails(&bucket).await, [""; 0]);
        assert_eq!(second.stop().await, None);
        assert_eq!(
            restored(&bucket.archive(keys([1])), Until::Newest.into(), &cluster).await.unwrap(),
            cluster.index()
        );
    });
}

#[test]
fn a_stop_names_a_folder_that_has_lost_its_backups() {
    simulate(async || {
        let bucket = Bucket::new();
        let unmounted = Bucket::new();
        let (cluster, _running) = running(&bucket, &bucket.archive(keys(None))).await;
        let unsaved = cluster.start(2, &unmounted.archive(keys(None)), &plan()).stop().await.unwrap();
        assert!(unsaved.error.contains("check that it is mounted"), "{unsaved:?}");
    });
}

/// A lone member of that release added the user `ann`, put `greeting` (revision 2), deleted the user, put it
/// again, and stopped.
#[tokio::test]
async fn backups_from_before_there_were_tails_are_restored() {
    let url = format!("file://{}/tests/data/6775bb25", env!("CARGO_MANIFEST_DIR"));
    let root = Objects::open(&url, &tls::Client::default()).unwrap();
    let archive = Archive::all(&root, &keys(None)).await.unwrap().remove(0);
    let (_, pairs) = crate::get(&archive, Until::Newest.into(), &KeyRange::all()).await.unwrap();
    assert_eq!(pairs[0].value, "bad");
    let changes = crate::preview(&archive, Until::Revision(2).into()).await.unwrap().changes.to_string();
    assert!(changes.ends_with("before user \"ann\" was deleted"), "{changes}");
    let verified = crate::verify(&archive, (None, true), scratch().path(), &mut |_, _, _| {}).await.unwrap();
    assert!(verified.problems.is_empty(), "{verified:?}");
}
