//! What hours of backups cost, and that the economies lose nothing.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use api::key_range::KeyRange;
use tokio::time::sleep;

use super::cluster::{Cluster, Process, scratch};
use super::{Bucket, CLUSTER, Damage, plan, simulate};
use crate::manifest::ManifestName;
use crate::{Archive, Catalog, Keys, Objects, Parent, Plan, Until, Usage};

struct Scene {
    bucket: Bucket,
    archive: Archive,
    cluster: Arc<Cluster>,
    plan: Plan,
    processes: Vec<Process>,
}

impl Scene {
    fn new(schedule: &str, retention: &str) -> Scene {
        let bucket = Bucket::new();
        let archive = bucket.archive(Keys::default());
        let cluster = Cluster::new(1, 0, bucket.began);
        let schedule = schedule.parse().unwrap();
        let retention = Some(retention.parse().unwrap());
        let plan = Plan { schedule, retention, increment_bytes: 10 << 20, ..plan() };
        let start = |id| {
            let mut member = cluster.member(id);
            member.tick = plan.increments;
            cluster.start_as(member, &archive, &plan)
        };
        let processes = (0..3).map(start).collect();
        Scene { bucket, archive, cluster, plan, processes }
    }

    /// The cost of so many rounds with an increment.
    async fn busy(&self, rounds: usize) -> Usage {
        *self.bucket.store.usage.lock() = Usage::default();
        for _ in 0..rounds {
            self.cluster.write();
            sleep(self.plan.increments).await;
        }
        *self.bucket.store.usage.lock()
    }

    async fn idle(&self, seconds: u64) -> Usage {
        *self.bucket.store.usage.lock() = Usage::default();
        sleep(Duration::from_secs(seconds)).await;
        *self.bucket.store.usage.lock()
    }

    async fn restores_newest(&self) -> bool {
        let found = crate::get(&self.archive, Until::Newest.into(), &KeyRange::all()).await;
        found.map(|(_, pairs)| assert_eq!(pairs, self.cluster.last().keys)).is_ok()
    }

    async fn problems(&self) -> Vec<String> {
        crate::verify(&self.archive, (None, true), scratch().path(), &mut |_, _, _| {})
            .await
            .unwrap()
            .problems
    }

    /// Deletes the manifests of which the name has this distance to the first full backup, and their markers.
    async fn delete_group(&self, distance: u64) {
        let catalog = Catalog::load(&self.archive).await.unwrap();
        let base = catalog.entries[0].manifest.full.index + distance;
        for ManifestName { file, .. } in catalog.names.iter().filter(|name| name.full == base) {
            for folder in ["published", "manifest"] {
                self.bucket.damage(&format!("{folder}/{file}"), Damage::Delete).await;
            }
        }
    }
}

fn assert_cheap(schedule: &str, retention: &str, refuses_deletes: bool) {
    simulate(async || {
        let scene = Scene::new(schedule, retention);
        scene.bucket.store.refuses_deletes.store(refuses_deletes, Relaxed);
        scene.busy(200).await;
        let usage = scene.busy(360).await;
        println!("{schedule} {retention} {refuses_deletes}: {usage:?}");
        // Each increment needs three uploads. Every second one is followed by a poll and by the four reads of
        // a spot check.
        assert!(
            usage.requests <= 12 * 360 / 2 && usage.bytes < 12_000 * 360 && usage.names < 110 * 360,
            "{usage:?}"
        );
        assert!(scene.restores_newest().await);
    });
}

#[test]
fn an_increment_is_cheap_with_pruning() {
    assert_cheap("1h", "2", false);
}

#[test]
fn an_increment_is_cheap_with_daily_backups() {
    assert_cheap("1d", "all=30d", false);
}

#[test]
fn an_increment_is_cheap_if_nothing_may_be_deleted() {
    assert_cheap("1h", "1", true);
}

#[test]
fn an_idle_cluster_writes_only_at_heartbeats_and_audits_and_its_backups_expire() {
    simulate(async || {
        let scene = Scene::new("10m", "all=3h");
        scene.busy(5).await;
        scene.idle(3_600).await;
        let usage = scene.idle(7_200).await;
        println!("idle: {usage:?}");
        // Each of the 360 rounds polls, and every second one makes the three reads of a spot check.
        assert!(usage.writes <= 2 * (24 + 8) && usage.requests < 5 * 360 / 2 + 120, "{usage:?}");
        assert_eq!(scene.bucket.names("full").await.len(), 2);
        scene.idle(12_000).await;
        assert_eq!(scene.bucket.names("full").await.len(), 1);
    });
}

#[test]
fn backups_expire_although_the_leader_dies_every_minute() {
    simulate(async || {
        let mut scene = Scene::new("130s", "all=5m");
        for member in (0..3).cycle().take(30) {
            scene.processes[member] = scene.cluster.start(member, &scene.archive, &scene.plan);
            scene.cluster.elect((member + 1) % 3);
            scene.busy(3).await;
        }
        let kept = scene.bucket.names("full").await.len();
        assert!((3..=6).contains(&kept), "{kept}");
    });
}

#[test]
fn a_refused_pruning_run_is_retried_with_one_object() {
    simulate(async || {
        let scene = Scene::new("1d", "1");
        scene.bucket.store.refuses_deletes.store(true, Relaxed);
        for _ in 0..4 {
            scene.busy(2).await;
            scene.processes[0].control.back_up().await.unwrap();
        }
        let records = scene.bucket.names("job").await;
        let runs = records.iter().filter(|name| name.contains("pruning") && name.ends_with(".ended"));
        assert_eq!(runs.count(), 2, "after the first backup, and after the second");
    });
}

#[test]
fn a_paused_leader_ages_its_backups_by_at_most_ten_minutes() {
    simulate(async || {
        let scene = Scene::new("1d", "5");
        scene.busy(2).await;
        for (is_paused, seconds) in [(true, 2_000), (false, 20)] {
            scene.cluster.pause(0, is_paused);
            scene.idle(seconds).await;
        }
        let uptime = Catalog::load(&scene.archive).await.unwrap().timelines()[0].newest().uptime.unwrap();
        assert!((600..700).contains(&uptime), "{uptime}");
    });
}

#[test]
fn backups_resume_within_five_minutes_after_a_long_outage() {
    simulate(async || {
        let scene = Scene::new("1d", "5");
        scene.busy(2).await;
        scene.bucket.store.capacity.store(1, Relaxed);
        scene.busy(110).await;
        assert!(scene.processes[0].control.status().failures > 11);
        scene.bucket.store.capacity.store(0, Relaxed);
        scene.idle(301).await;
        assert!(scene.restores_newest().await);
    });
}

#[test]
fn a_log_with_more_empty_entries_than_a_fingerprint_reads_begins_a_new_timeline() {
    simulate(async || {
        let scene = Scene::new("1d", "5");
        scene.busy(2).await;
        for (next, timelines) in [(1, 1), (2, 2)] {
            (0..200).for_each(|_| scene.cluster.propose(Vec::new()));
            scene.idle(40).await;
            scene.cluster.elect(next);
            scene.idle(60).await;
            assert_eq!(Catalog::load(&scene.archive).await.unwrap().timelines().len(), timelines);
            assert!(scene.restores_newest().await);
        }
    });
}

#[test]
fn segments_survive_leader_changes_and_pruning_by_release_0_4() {
    simulate(async || {
        let scene = Scene::new("1d", "5");
        for next in [1, 2] {
            scene.busy(40).await;
            scene.delete_group(0).await;
            assert!(scene.restores_newest().await && scene.problems().await.is_empty());
            scene.cluster.elect(next);
        }
        scene.busy(9).await;
        scene.processes[2].control.back_up().await.unwrap();
        scene.idle(1_000).await;
        let entries = Catalog::load(&scene.archive).await.unwrap().entries;
        assert_eq!(entries.len(), 2, "a finished backup has one manifest");
        assert!(scene.archive.read_manifest(&entries[0].name.path()).await.unwrap().is_whole());
    });
}

#[test]
fn a_lost_segment_is_named_and_each_leader_recovers() {
    for is_succeeded in [false, true] {
        simulate(async || {
            let scene = Scene::new("1d", "5");
            scene.busy(40).await;
            scene.delete_group(0).await;
            scene.delete_group(1).await;
            assert!(!scene.restores_newest().await);
            assert!(scene.problems().await.concat().contains("is lost"));
            if is_succeeded {
                scene.cluster.elect(1);
            }
            scene.idle(if is_succeeded { 40 } else { 900 }).await;
            assert!(scene.restores_newest().await);
        });
    }
}

#[test]
fn a_leader_finds_lost_increments_of_the_newest_and_of_older_backups() {
    simulate(async || {
        let scene = Scene::new("1d", "5");
        let control = &scene.processes[0].control;
        scene.busy(5).await;
        let second = control.back_up().await.unwrap();
        scene.busy(5).await;
        let names = scene.bucket.names("log").await;
        scene.bucket.damage(&names[1], Damage::Delete).await;
        scene.idle(900).await;
        assert_eq!(control.status().oldest, Some(second.moment()));
        scene.bucket.damage(names.last().unwrap(), Damage::Delete).await;
        scene.idle(920).await;
        assert!(scene.restores_newest().await);
    });
}

#[test]
fn a_leader_keeps_the_backup_before_one_whose_cached_manifest_is_damaged() {
    simulate(async || {
        let scene = Scene::new("1d", "3");
        for round in 0..3 {
            scene.busy(2).await;
            scene.idle(1_000).await;
            if round == 2 {
                let second = Catalog::load(&scene.archive).await.unwrap().entries.remove(1);
                scene.bucket.damage(&second.name.path(), Damage::Flip).await;
            }
            scene.processes[0].control.back_up().await.unwrap();
        }
        scene.idle(60).await;
        assert_eq!(scene.bucket.names("full").await.len(), 4);
    });
}

#[test]
fn an_idle_source_cluster_responds_to_a_copy_within_one_round() {
    for (is_clone, id) in [(true, CLUSTER), (false, CLUSTER), (false, CLUSTER + 1)] {
        simulate(async || {
            let scene = Scene::new("1d", "5");
            scene.busy(30).await;
            scene.idle(100).await;
            let status = || scene.processes[0].control.status();
            let copy =
                if is_clone { scene.cluster.cloned(5, 1) } else { Cluster::new(5, 1, scene.bucket.began) };
            let mut member = copy.member(0);
            member.beginning.parent =
                status().timeline.map(|timeline| Parent { timeline, index: 1, revision: 1 });
            let archive = Archive::of(&Objects::of(scene.bucket.store.clone()), id, Keys::default());
            let began = copy.time();
            let _process = copy.start_as(member, &archive, &scene.plan);
            scene.idle(25).await;
            assert!(status().newest.unwrap().time > began, "{is_clone} {id}");
            assert_eq!(status().conflicts.len(), usize::from(id == CLUSTER));
        });
    }
}

#[test]
fn an_idle_cluster_is_distinguished_from_a_dead_one() {
    simulate(async || {
        let mut scene = Scene::new("1h", "5");
        let responds = async |archive: &Archive| {
            crate::liveness::await_sign(archive, &Catalog::load(archive).await.unwrap(), drop)
                .await
                .unwrap()
                .is_some()
        };
        scene.busy(5).await;
        for _ in 0..3 {
            scene.idle(130).await;
            assert!(responds(&scene.archive).await);
        }
        scene.processes.clear();
        assert!(!responds(&scene.archive).await);
    });
}

#[test]
fn a_predecessor_with_another_id_needs_the_first_backup_as_evidence() {
    simulate(async || {
        let mut scene = Scene::new("2m", "1");
        (0..100).for_each(|_| scene.cluster.write());
        scene.busy(2).await;
        scene.processes.clear();
        let root = Objects::of(scene.bucket.store.clone());
        let new = Cluster::new(5, 1, scene.bucket.began);
        scene.idle(5).await;
        let process = new.start(0, &Archive::of(&root, CLUSTER + 1, Keys::default()), &scene.plan);
        for (seconds, warns) in [(30, true), (300, false)] {
            new.write();
            scene.idle(seconds).await;
            let warning =
                crate::unrestored(&root, CLUSTER + 1, process.control.status().timeline.unwrap(), true).await;
            assert_eq!(warning.unwrap().is_some(), warns, "after {seconds} s");
        }
    });
}

#[test]
fn the_uptimes_of_short_timelines_add_up() {
    simulate(async || {
        let mut scene = Scene::new("1h", "1");
        for number in 1..=3 {
            scene.busy(10).await;
            scene.cluster = Cluster::new(5, number, scene.bucket.began);
            scene.processes = vec![scene.cluster.start(0, &scene.archive, &scene.plan)];
        }
        scene.busy(10).await;
        let all = Catalog::load(&scene.archive).await.unwrap().timelines();
        let uptime = crate::prune::uptime_after(&all[0], &all, &all[3]);
        assert!((480..=600).contains(&uptime), "{uptime}");
    });
}
