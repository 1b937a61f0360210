//! Which cluster's state comes back, by hand and unattended, and what its leader foresees.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::sleep;

use super::cluster::{Cluster, Process};
use super::losses::{Machine, store};
use super::{Bucket, CLUSTER, Damage, plan, simulate};
use crate::{Archive, Choice, Error, Keys, Objects, Parent, Until};

/// Runs a cluster for each word, with the ID of its digit. It is restored from the one before (`r`), which
/// still runs (`b`); it finishes no full backup (`f`); its newest manifests are damaged (`d`), or all are
/// lost (`l`).
async fn outcomes(history: &str) -> [String; 3] {
    let bucket = Bucket::new();
    let store = store(Objects::of(bucket.store.clone()));
    let mut running = Vec::<Process>::new();
    let mut timelines = Vec::new();
    let mut id = 0;
    for (number, word) in history.split(' ').enumerate() {
        running.retain(|_| word.contains('b'));
        let cluster = Cluster::new(1, number as u8, bucket.began);
        let mut member = cluster.member(0);
        let parent = timelines.last().filter(|_| word.contains('r'));
        member.beginning.parent = parent.map(|&timeline| Parent { timeline, index: 1, revision: 1 });
        word.contains('f').then(|| cluster.fail_full_backups());
        id = CLUSTER + word[..1].parse::<u64>().unwrap();
        let process = cluster.start_as(member, &Archive::of(&store.root, id, Keys::default()), &plan());
        cluster.write_for(45).await;
        for original in &running {
            original.control.flush().await.unwrap();
        }
        timelines.extend(process.control.status().timeline);
        running.push(process);
    }
    running.clear();
    sleep(Duration::from_secs(1)).await;
    if history.contains('d') {
        bucket.damage(bucket.names("manifest").await.last().unwrap(), Damage::Flip).await;
    }
    if history.contains('l') {
        let lost = [bucket.names("manifest").await, bucket.names("published").await].concat();
        bucket.archive(Keys::default()).objects.delete_all(&lost).await;
    }
    let outcome = async |choice: Result<Option<Choice>, Error>| {
        let Some(Choice { archive, wanted, .. }) = choice? else { return Ok("empty".to_owned()) };
        let found = crate::find(&archive, wanted).await?.timeline;
        Ok(format!("#{}", timelines.iter().position(|one| *one == found).unwrap()))
    };
    [
        outcome(store.choose(Until::Newest.into()).await.map(Some)).await,
        outcome(store.unattended(&Machine::default()).await.map(|chosen| chosen.map(|one| one.choice))).await,
        store.forecast(id, *timelines.last().unwrap()).await.map(|why| why.unwrap_or("none".to_owned())),
    ]
    .map(|outcome| outcome.unwrap_or_else(|error| error.to_string()))
}

#[test]
fn a_restore_selects_the_cluster_by_the_backups_contents() {
    // By hand, unattended, and the warning of the last cluster.
    for (history, expected) in [
        ("0", ["#0", "#0", "none"]),
        ("0 0", ["#1", "#1", "none"]),
        ("1 0r 2r", ["#2", "#2", "none"]),
        ("0 1r 0r", ["#2", "#2", "none"]),
        ("0 1", ["several clusters", "several clusters", "backup location: 0000000000000007"]),
        ("0 1rb", ["several clusters", "several clusters", "would wait for an operator"]),
        ("0 0rb", ["at the same time", "at the same time", "retire it"]),
        ("0 1r 0", ["several clusters", "several clusters", "would wait for an operator"]),
        ("0f", ["no backups yet", "empty", "none"]),
        ("0 0rf", ["has not finished its first", "#0", "instead of this cluster's own"]),
        ("0 1rf", ["has not finished its first", "#0", "instead of this cluster's own"]),
        ("0d", ["is damaged", "(revisions ", "is damaged"]),
        ("0l", ["no backups yet", "no manifest", "no manifest"]),
    ] {
        let found = simulate(async || outcomes(history).await);
        assert!(
            found.iter().zip(expected).all(|(found, words)| found.contains(words)),
            "{history}: {found:#?}"
        );
    }
}

#[test]
fn a_machine_that_cannot_write_waits_for_the_next_manifest_of_an_idle_leader() {
    simulate(async || {
        let bucket = Bucket::new();
        let cluster = Cluster::new(1, 0, bucket.began);
        cluster.set_clock(0, crate::unix_time() - cluster.time());
        let process = cluster.start(0, &bucket.archive(Keys::default()), &plan());
        sleep(Duration::from_secs(150)).await;
        let read_only = Arc::new(bucket.store.client(|| std::future::ready(false)));
        read_only.capacity.store(1, Relaxed);
        let store = store(Objects::of(read_only.clone()));
        let machine = Machine::default();
        assert!(store.unattended(&machine).await.is_err_and(|why| why.to_string().contains("is running")));
        drop(process);
        assert!(store.unattended(&machine).await.unwrap().is_some());
        let recovers = async {
            sleep(Duration::from_secs(3)).await;
            read_only.capacity.store(0, Relaxed);
        };
        let attempt = tokio::time::timeout(Duration::from_secs(55), store.unattended(&machine));
        assert!(tokio::join!(attempt, recovers).0.unwrap().unwrap().is_some());
    });
}
