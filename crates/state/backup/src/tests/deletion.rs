//! Pruning and deletion keep what other moments need, whichever full backup is damaged and whatever the clock
//! shows.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use api::key_range::KeyRange;
use api::problems::Kind;

use super::cluster::{Cluster, Process, scratch};
use super::{Bucket, Damage, keys, plan, simulate};
use crate::{Archive, Catalog, Keys, Manifest, Plan, Schedule, Surplus, Until};

/// Writes for a while, and then a full backup.
async fn back_up(cluster: &Cluster, process: &Process) {
    cluster.write_for(30).await;
    cluster.write();
    process.control.back_up().await.unwrap();
}

/// Four full backups with increments between and after them.
async fn history(key: Option<u8>) -> (Bucket, Arc<Cluster>, Vec<Manifest>) {
    let bucket = Bucket::new();
    let archive = bucket.archive(keys(key));
    let cluster = Cluster::new(1, 0, bucket.began);
    let process = cluster.start(0, &archive, &Plan { schedule: Schedule::Every(86_400), ..plan() });
    for _ in 0..3 {
        back_up(&cluster, &process).await;
    }
    cluster.write_for(30).await;
    process.control.flush().await.unwrap();
    let manifests = Catalog::load(&archive).await.unwrap().timelines()[0].manifests().cloned().collect();
    (bucket, cluster, manifests)
}

/// The positions of the manifests for which the entry after the full backup can be restored.
async fn restorable(archive: &Archive, manifests: &[Manifest]) -> BTreeSet<usize> {
    let mut found = BTreeSet::new();
    for (at, manifest) in manifests.iter().enumerate() {
        let until = Until::Entry(manifest.full.index + 1);
        found.extend(crate::get(archive, until.into(), &KeyRange::all()).await.is_ok().then_some(at));
    }
    found
}

#[test]
fn a_retention_that_cannot_delete_is_a_problem_until_it_can() {
    simulate(async || {
        let bucket = Bucket::new();
        let archive = bucket.archive(keys(None));
        let cluster = Cluster::new(1, 0, bucket.began);
        let plan = Plan { schedule: Schedule::Every(86_400), retention: "1".parse().ok(), ..plan() };
        bucket.store.refuses_deletes.store(true, Ordering::Relaxed);
        let process = cluster.start(0, &archive, &plan);
        back_up(&cluster, &process).await;
        cluster.write_for(5).await;
        let status = process.control.status();
        assert!(status.problem().unwrap().contains("cannot delete old backups") && status.newest.is_some());
        assert!(status.problems().any(|(kind, _)| kind == Kind::BackupRetentionFails));
        assert_eq!(bucket.names("full").await.len(), 2);

        bucket.store.refuses_deletes.store(false, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(3_700)).await;
        assert_eq!((process.control.status().problem(), bucket.names("full").await.len()), (None, 1));
    });
}

#[test]
fn the_reported_range_begins_with_the_oldest_backup_that_is_kept() {
    simulate(async || {
        let bucket = Bucket::new();
        let archive = bucket.archive(keys(None));
        let cluster = Cluster::new(1, 0, bucket.began);
        let plan = Plan { schedule: Schedule::Every(86_400), retention: "2".parse().ok(), ..plan() };
        let process = cluster.start(0, &archive, &plan);
        let mut beginnings = BTreeSet::new();
        for _ in 0..4 {
            back_up(&cluster, &process).await;
            cluster.write_for(3).await;
            let ranges = Catalog::load(&archive).await.unwrap().timelines()[0].ranges(&Default::default());
            let [(from, _)] = ranges[..] else { panic!("no gap") };
            assert_eq!(process.control.status().oldest, Some(from));
            beginnings.insert(from.index);
        }
        assert_eq!(beginnings.len(), 4, "each backup after the second has replaced one");
    });
}

#[test]
fn pruning_keeps_the_backup_that_replaces_a_damaged_one() {
    // The retention, the damaged full backups, and the first backup whose moments stay.
    let cases = [
        ("1", &[][..], 3),
        ("1", &[3], 2),
        ("1", &[2, 3], 1),
        ("2", &[2], 1),
        ("all=45s", &[], 2),
        ("all=45s", &[2], 1),
    ];
    for ((retention, damaged, first), key) in
        cases.into_iter().flat_map(|case| [(case, None), (case, Some(1))])
    {
        simulate(async || {
            let (bucket, cluster, manifests) = history(key).await;
            for &at in damaged {
                bucket.damage(&manifests[at].full.name, Damage::Flip).await;
            }
            let pruner = bucket.archive(Keys::default());
            let reader = bucket.archive(keys(key));
            let retention = retention.parse().unwrap();
            let surplus = Surplus::of(&pruner, None, retention).await.unwrap();
            assert_eq!(surplus.damage.len(), damaged.len());
            surplus.delete(&pruner).await.unwrap();
            assert_eq!(
                restorable(&reader, &manifests).await,
                (first..4).collect(),
                "{retention} {damaged:?}"
            );
            let (_, pairs) = crate::get(&reader, Until::Newest.into(), &KeyRange::all()).await.unwrap();
            assert_eq!(pairs, cluster.last().keys);
        });
    }
}

#[test]
fn a_deletion_reports_the_ranges_that_it_loses() {
    let damages = [None, Some((2, Damage::Flip)), Some((3, Damage::Flip)), Some((3, Damage::Delete))];
    for (named, damage) in (1..4).flat_map(|named| damages.map(|damage| (named, damage))) {
        simulate(async || {
            let (bucket, _, manifests) = history(None).await;
            if let Some((at, damage)) = damage {
                bucket.damage(&manifests[at].full.name, damage).await;
            }
            let archive = bucket.archive(Keys::default());
            let surplus = Surplus::named(&archive, &manifests[named].full.name).await.unwrap();
            let is_near = damage.is_some_and(|(at, _)| at == named || at == named + 1);
            assert_eq!(!surplus.damage.is_empty(), is_near);
            let is_kept = |at: &usize| {
                let index = manifests[*at].full.index + 1;
                !surplus.lost.iter().any(|(end, begin)| {
                    end.is_none_or(|end| end.index < index) && begin.is_none_or(|begin| index < begin.index)
                })
            };
            let predicted: BTreeSet<usize> = (0..4).filter(is_kept).collect();
            surplus.delete(&archive).await.unwrap();
            assert_eq!(restorable(&archive, &manifests).await, predicted, "{named} {damage:?}");
        });
    }
}

#[test]
fn a_clock_that_jumps_expires_nothing() {
    for offset in [31_000_000, 200_000, -31_000_000] {
        simulate(async || {
            let bucket = Bucket::new();
            let archive = bucket.archive(Keys::default());
            let cluster = Cluster::new(1, 0, bucket.began);
            let plan =
                Plan { schedule: Schedule::Every(86_400), retention: "all=300s".parse().ok(), ..plan() };
            let process = cluster.start(0, &archive, &plan);
            back_up(&cluster, &process).await;
            let first = bucket.names("full").await.remove(0);
            for offset in [0, offset, offset, offset, 0] {
                cluster.set_clock(0, offset);
                back_up(&cluster, &process).await;
                assert!(bucket.names("full").await.contains(&first));
            }
            let of_wrong_clock = bucket.names("full").await;
            cluster.write_for(400).await;
            for _ in 0..2 {
                back_up(&cluster, &process).await;
            }
            let left = bucket.names("full").await;
            assert!(
                of_wrong_clock.iter().filter(|name| left.contains(name)).count() <= 1,
                "they expire in time"
            );
        });
    }
}

#[test]
fn damage_that_was_found_is_listed_until_the_object_is_repaired() {
    simulate(async || {
        let (bucket, _, manifests) = history(None).await;
        let archive = bucket.archive(Keys::default());
        let listed_after_verify = async || {
            crate::verify(&archive, (None, false), scratch().path(), &mut |_, _, _| {}).await.unwrap();
            let catalog = Catalog::load(&archive).await.unwrap();
            catalog.known_defects(&catalog.timelines()[0]).into_keys().collect::<Vec<_>>()
        };
        let name = &manifests[3].log.last().unwrap().name;
        let whole = bucket.damage(name, Damage::Flip).await;
        assert_eq!(listed_after_verify().await, [name.as_str()]);
        bucket.put(name, whole).await;
        assert_eq!(listed_after_verify().await, [""; 0]);
    });
}

#[test]
fn verify_names_each_missing_object_that_the_retention_keeps() {
    // The retention, and the first of five backups that it keeps. Deletions are refused, so all five stay.
    for (retention, first) in [("9", 0), ("4", 1), ("1", 4)] {
        simulate(async || {
            let bucket = Bucket::new();
            let archive = bucket.archive(keys(None));
            let cluster = Cluster::new(1, 0, bucket.began);
            let plan =
                Plan { schedule: Schedule::Every(86_400), retention: retention.parse().ok(), ..plan() };
            let process = cluster.start(0, &archive, &plan);
            bucket.store.refuses_deletes.store(true, Ordering::Relaxed);
            for _ in 0..4 {
                back_up(&cluster, &process).await;
            }
            process.stop().await;
            bucket.store.refuses_deletes.store(false, Ordering::Relaxed);
            let verify = async || {
                let scratch = super::cluster::scratch();
                crate::verify(&archive, (None, false), scratch.path(), &mut |_, _, _| {}).await.unwrap()
            };
            let intact = verify().await;
            assert!(intact.problems.is_empty(), "{intact:?}");
            assert_eq!(intact.lines[0].starts_with(&format!("restored 2 of {} ", 5 - first)), first < 3);

            let timeline = Catalog::load(&archive).await.unwrap().timelines().remove(0);
            let manifests = Vec::from_iter(timeline.manifests());
            for (name, _) in manifests[..3].iter().flat_map(|manifest| manifest.objects()) {
                let lists = |manifest: &&Manifest| manifest.objects().any(|(other, _)| other == name);
                let whole = bucket.damage(name, Damage::Delete).await;
                let problems = verify().await.problems.concat();
                assert_eq!(
                    problems.contains(name),
                    manifests[first.min(3)..].iter().any(lists),
                    "{problems}"
                );
                bucket.put(name, whole).await;
            }

            bucket.damage(&manifests[1].full.name, Damage::Delete).await;
            let surplus = Surplus::named(&archive, &manifests[1].full.name).await.unwrap();
            surplus.delete(&archive).await.unwrap();
            assert_eq!(verify().await.problems, [""; 0], "the advice ends the report");
        });
    }
}
