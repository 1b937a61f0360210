//! What members add to the backups when they stop. The simulator's `planned-stop` has real elections, and stops members in any order.

use std::sync::Arc;
use std::time::Duration;

use api::key_range::KeyRange;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, Process, scratch};
use super::losses::{Machine, store};
use super::{Bucket, CLUSTER, Damage, keys, plan, simulate};
use crate::planted::{Fault, PLANTED};
use crate::{Archive, Catalog, Error, Objects, Surplus, UNREACHABLE, Until, Wanted};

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
fn a_tail_is_no_second_cluster_and_is_pruned_only_once_the_leader_has_overtaken_it() {
    simulate(async || {
        let bucket = Bucket::new();
        let archive = bucket.archive(keys(None));
        let (cluster, [leader, second, third]) = running(&bucket, &archive).await;
        let prune = async || {
            Surplus::of(&archive, None, plan().retention).await.unwrap().delete(&archive).await.unwrap()
        };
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
fn a_damaged_tail_is_named_and_never_left_out_in_silence() {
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
fn a_stop_gives_up_an_unreachable_store_but_not_a_slow_one() {
    for seconds in [2, 3_600] {
        simulate(async || {
            let (bucket, delay) = (Bucket::new(), Arc::new(parking_lot::Mutex::new(Duration::ZERO)));
            let shared = Arc::clone(&delay);
            let client = bucket.store.client(move || {
                let delay = *shared.lock();
                async move {
                    sleep(delay).await;
                    false
                }
            });
            let archive = Archive::of(&Objects::of(Arc::new(client)), CLUSTER, keys(None));
            let (cluster, [leader, second, _]) = running(&bucket, &archive).await;
            let (saved, last) = (leader.control.status().newest.unwrap().revision, cluster.last().revision);
            // Requests and responses are delayed.
            *delay.lock() = Duration::from_secs(seconds) / 2;
            let began = Instant::now();
            let unsaved = join_all([leader.stop(), second.stop()]).await;
            let unsaved = Vec::from_iter(unsaved.iter().flatten().map(ToString::to_string));
            if seconds == 2 {
                assert!(unsaved.is_empty() && began.elapsed() > UNREACHABLE, "{unsaved:?}");
            } else {
                assert_eq!(unsaved, [format!("{} to {last}", saved + 1), format!("up to {last}")]);
                assert_eq!(began.elapsed(), UNREACHABLE);
            }
        });
    }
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
        let (bucket, unmounted) = (Bucket::new(), Bucket::new());
        let (cluster, _running) = running(&bucket, &bucket.archive(keys(None))).await;
        let unsaved = cluster.start(2, &unmounted.archive(keys(None)), &plan()).stop().await.unwrap();
        assert!(unsaved.error.contains("check that it is mounted"), "{unsaved:?}");
    });
}

/// A lone member of that release added the user `ann`, put `greeting` (revision 2), deleted the user, put it again, and stopped.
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
