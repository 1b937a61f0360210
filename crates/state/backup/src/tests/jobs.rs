//! When the jobs of a leader run: after a death, a stop, a failure, and with a backlog.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use api::etcdserverpb::{CompactionRequest, InternalRaftRequest, PutRequest};
use api::key_range::KeyRange;
use apply::backups::Change;
use futures_util::FutureExt as _;
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, Process};
use super::{Bucket, CLUSTER, Damage, plan, simulate};
use crate::{Archive, Catalog, FailingStore, Job, Keys, Manifest, Objects, Plan, Schedule, Until};

const JOBS: [(Job, &str); 3] = [(Job::Full, "full"), (Job::Drill, "drill"), (Job::Pruning, "pruning")];

/// A cluster with a bucket whose requests take some time.
struct Scene {
    bucket: Bucket,
    client: Arc<FailingStore>,
    archive: Archive,
    cluster: Arc<Cluster>,
    plan: Plan,
}

impl Scene {
    fn new() -> Scene {
        let bucket = Bucket::new();
        let client = Arc::new(bucket.store.client(|| async {
            sleep(Duration::from_millis(100)).await;
            false
        }));
        let archive = Archive::of(&Objects::of(client.clone()), CLUSTER, Keys::default());
        let cluster = Cluster::new(1, 0, bucket.began);
        let plan = Plan { drills: Some(Schedule::Every(120)), ..plan() };
        Scene { bucket, client, archive, cluster, plan }
    }

    /// Starts a member as the leader.
    fn lead(&self, member: usize) -> Process {
        self.cluster.elect(member);
        self.cluster.start(member, &self.archive, &self.plan)
    }

    /// Returns the jobs that are completed in so many seconds, with a write every ten.
    async fn run_for(&self, seconds: u64) -> Vec<Job> {
        self.cluster.completed.lock().clear();
        for _ in 0..seconds / 10 {
            self.cluster.write();
            sleep(Duration::from_secs(10)).await;
        }
        self.cluster.completed.lock().clone()
    }

    /// Writes about 100 kB per minute to a database that stays smaller.
    async fn overwrite_for(&self, seconds: u64) {
        for _ in 0..seconds / 3 {
            let put = PutRequest { key: "hot".into(), value: vec![1; 5_000].into(), ..Default::default() };
            self.cluster.commit(InternalRaftRequest { put: Some(put), ..Default::default() });
            let compaction = CompactionRequest { revision: self.cluster.last().revision, physical: false };
            self.cluster.commit(InternalRaftRequest { compaction: Some(compaction), ..Default::default() });
            self.cluster.finish_compaction();
            sleep(Duration::from_secs(3)).await;
        }
    }

    /// Waits until the next attempt at a job has been recorded.
    async fn until_started(&self, job: &str) {
        let before = self.bucket.names("job").await;
        let is_new = |name: &String| name.contains(job) && !name.contains('.') && !before.contains(name);
        let started = async {
            while !self.bucket.names("job").await.iter().any(is_new) {
                sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            biased;
            () = started => {}
            _ = self.run_for(400) => panic!("no attempt at {job}"),
        }
    }
}

#[test]
fn a_job_that_crashes_leaders_backs_off_without_delaying_others() {
    for (job, name) in JOBS {
        simulate(async || {
            let mut scene = Scene::new();
            scene.plan.retention = "2".parse().ok();
            let mut process = scene.lead(0);
            scene.run_for(150).await;
            let deaths = if job == Job::Drill { 2 } else { 1 };
            for (next, delay) in [(1, 600), (2, 2_400)].into_iter().take(deaths) {
                scene.until_started(name).await;
                process = scene.lead(next);
                let completed = scene.run_for(delay).await;
                assert!(!completed.contains(&job) && !completed.is_empty(), "{job:?}: {completed:?}");
                assert!(scene.cluster.postponed.lock()[&job].starts_with("member 0 "));
                assert!(process.control.status().newest.unwrap().index + 4 >= scene.cluster.index());
            }
            assert!(scene.run_for(150).await.contains(&job));
            process.finish();
            scene.run_for(10).await;
            assert_eq!(scene.bucket.names("job").await, [""; 0], "a success removes all records");
        });
    }
}

#[test]
fn a_stop_or_a_leader_change_delays_no_job_even_if_nothing_may_be_deleted() {
    for (job, name) in JOBS {
        for (stops, is_locked) in [(true, false), (false, false), (true, true)] {
            simulate(async || {
                let scene = Scene::new();
                scene.client.refuses_deletes.store(is_locked, Relaxed);
                let process = scene.lead(0);
                scene.run_for(150).await;
                scene.until_started(name).await;
                if stops {
                    process.finish();
                }
                let _next = scene.lead(1);
                scene.until_started(name).await;
                assert!(scene.cluster.postponed.lock().is_empty(), "{job:?}");
            });
        }
    }
}

#[test]
fn a_leader_crash_barely_delays_first_and_requested_backups() {
    simulate(async || {
        let scene = Scene::new();
        let mut process = scene.lead(0);
        scene.until_started("full").await;
        drop(process);
        process = scene.lead(1);
        assert!(scene.run_for(20).await.contains(&Job::Full));
        scene.until_started("full").await;
        drop(process);
        process = scene.lead(2);
        assert!(!scene.run_for(60).await.contains(&Job::Full));
        timeout(Duration::from_secs(10), process.control.back_up()).await.unwrap().unwrap();
    });
}

#[test]
fn a_skipped_drill_is_no_failure_and_waits_for_its_next_turn() {
    simulate(async || {
        let scene = Scene::new();
        let process = scene.lead(0);
        scene.run_for(150).await;
        scene.cluster.skips_drills.store(true, Relaxed);
        scene.run_for(300).await;
        assert_eq!((scene.cluster.drills.load(Relaxed), process.control.status().problem()), (3, None));
        scene.cluster.skips_drills.store(false, Relaxed);
        assert!(scene.run_for(130).await.contains(&Job::Drill));
    });
}

#[test]
fn a_burst_becomes_small_increments_that_are_published_while_the_rest_is_written() {
    simulate(async || {
        let mut scene = Scene::new();
        scene.plan.increment_bytes = 300;
        let process = scene.lead(0);
        scene.run_for(30).await;
        let before = scene.cluster.index();
        (0..400).for_each(|_| scene.cluster.write());
        let mut reported = BTreeSet::new();
        for _ in 0..40 {
            sleep(Duration::from_secs(1)).await;
            let index = process.control.status().newest.unwrap().index;
            if index > before && reported.insert(index) {
                let reader = scene.bucket.archive(Keys::default());
                let found = crate::get(&reader, Until::Entry(index).into(), &KeyRange::all()).await;
                assert_eq!(found.unwrap().1, scene.cluster.state(index).unwrap().keys);
            }
        }
        assert!(reported.len() > 3 && reported.contains(&scene.cluster.index()), "{reported:?}");
        for part in crate::find(&scene.archive, Until::Newest.into()).await.unwrap().route.log {
            assert!(part.last - part.first < 20, "{part:?}");
            assert_eq!(part.revision, scene.cluster.state(part.last).unwrap().revision);
        }
    });
}

#[test]
fn a_full_folder_is_pruned_to_the_retention_and_no_further() {
    // With some room only full backups fail. Without the log, the leader begins a new timeline.
    for (room, drops_log, keeps_all) in
        [(0, false, false), (12_000, false, false), (0, true, false), (0, false, true)]
    {
        simulate(async || {
            let mut scene = Scene::new();
            scene.plan.drills = None;
            let process = scene.lead(0);
            scene.run_for(600).await;
            process.finish();
            scene.run_for(120).await;
            let before = scene.bucket.names("full").await;
            scene.client.capacity.store(scene.client.used().await + room, Relaxed);
            if drops_log {
                scene.cluster.drop_log();
            }
            if !keeps_all {
                scene.plan.retention = "2".parse().ok();
            }
            let process = scene.lead(0);
            assert_eq!(scene.run_for(60).await.contains(&Job::Full), !keeps_all, "{room} {drops_log}");
            let after = scene.bucket.names("full").await;
            assert!(after.contains(before.last().unwrap()));
            assert_eq!(after.contains(&before[0]), keeps_all);
            assert_eq!(process.control.status().problem().is_some(), keeps_all);
        });
    }
}

#[test]
fn extra_full_backups_bound_the_replay_and_move_neither_schedule_nor_retention() {
    const INTERVAL: u64 = 900;
    simulate(async || {
        let mut scene = Scene::new();
        scene.plan =
            Plan { schedule: Schedule::Every(INTERVAL as i64), retention: "2".parse().ok(), ..plan() };
        (0..3).for_each(|member| scene.cluster.record_flags(member, &scene.archive, &scene.plan));
        // The leader changes three times in each interval of the schedule.
        for turn in 0..11 {
            let _process = scene.lead(turn % 3);
            scene.overwrite_for(INTERVAL / 3).await;
        }
        let catalog = Catalog::load(&scene.archive).await.unwrap();
        let [timeline] = &catalog.timelines()[..] else { panic!("one timeline") };
        let manifests: Vec<&Manifest> = timeline.manifests().collect();
        let regular: Vec<i64> =
            manifests.iter().filter(|one| !one.full.is_extra).map(|one| one.full.time).collect();
        assert_eq!(regular.len(), 2);
        assert!((INTERVAL..INTERVAL + 60).contains(&((regular[1] - regular[0]) as u64)), "{regular:?}");
        let [(from, to)] = timeline.ranges(&BTreeMap::new())[..] else { panic!("one range without gaps") };
        assert_eq!(from.time, regular[0]);
        assert!(to.time > regular[1] + 300);

        let replayed = |one: &&Manifest| one.log.iter().map(|part| part.size).sum::<u64>();
        let extras = || manifests.iter().filter(|one| one.full.is_extra);
        assert!(extras().count() >= 5);
        for one in &manifests {
            assert!(
                replayed(one) < one.full.size + 100_000,
                "{} bytes after {}",
                replayed(one),
                one.full.size
            );
        }
        let with_extras: u64 = manifests.iter().map(|one| one.full.size + replayed(one)).sum();
        let of_extras: u64 = extras().map(|one| one.full.size).sum();
        assert!(2 * of_extras <= with_extras, "{of_extras} of {with_extras} bytes");
    });
}

#[test]
fn extra_full_backups_wait_for_an_upgrade_and_are_not_retried() {
    simulate(async || {
        let mut scene = Scene::new();
        scene.plan = Plan { schedule: Schedule::Every(86_400), ..plan() };
        (0..2).for_each(|member| scene.cluster.record_flags(member, &scene.archive, &scene.plan));
        let process = scene.lead(0);
        let fulls = async || scene.bucket.names("full").await.len();
        scene.overwrite_for(300).await;
        assert_eq!(fulls().await, 1, "the third member may run 0.8.0");

        scene.cluster.fail_full_backups();
        scene.cluster.record_flags(2, &scene.archive, &scene.plan);
        scene.overwrite_for(60).await;
        assert_eq!(process.control.status().problem(), None);
        scene.cluster.fails_fulls.store(false, Relaxed);
        scene.overwrite_for(300).await;
        assert_eq!(fulls().await, 1, "an extra backup has failed");

        process.control.back_up().await.unwrap();
        scene.overwrite_for(300).await;
        assert!(fulls().await > 2);
    });
}

#[test]
fn the_replacement_of_a_lost_extra_backup_displaces_no_regular_one() {
    simulate(async || {
        let mut scene = Scene::new();
        scene.plan = Plan { schedule: Schedule::Every(86_400), retention: "1".parse().ok(), ..plan() };
        (0..3).for_each(|member| scene.cluster.record_flags(member, &scene.archive, &scene.plan));
        let _process = scene.lead(0);
        scene.overwrite_for(300).await;
        scene.run_for(120).await;
        let before = scene.bucket.names("full").await;
        let [regular, .., extra] = &before[..] else { panic!("no extra backup: {before:?}") };
        scene.bucket.damage(extra, Damage::Delete).await;
        scene.run_for(1_200).await;
        let after = scene.bucket.names("full").await;
        assert!(after.contains(regular) && after.last() > Some(extra), "{before:?} {after:?}");
    });
}

#[test]
fn a_diverged_member_causes_exactly_one_extra_full_backup() {
    for changes_leader in [false, true] {
        simulate(async || {
            let mut scene = Scene::new();
            scene.plan = Plan { schedule: Schedule::Every(86_400), retention: "1".parse().ok(), ..plan() };
            let mut process = scene.lead(0);
            scene.run_for(60).await;
            let before = scene.bucket.names("full").await;
            let trusted_from = process.control.back_up().await.unwrap().index + 1;
            scene.run_for(600).await;
            let suspect = scene.bucket.names("full").await;
            assert!(suspect.len() == 1 && suspect != before, "an ordinary backup replaces the one before");
            if changes_leader {
                drop(process);
                scene.cluster.record(&Change::Differs { member: 0, trusted_from });
                process = scene.lead(1);
            } else {
                scene.cluster.record(&Change::Differs { member: 2, trusted_from });
            }
            scene.run_for(1_200).await;
            let after = scene.bucket.names("full").await;
            assert!(after.len() == 2 && after.contains(&suspect[0]), "{suspect:?} {after:?}");
            process.control.back_up().await.unwrap();
            scene.run_for(600).await;
            assert_eq!(scene.bucket.names("full").await.len(), 1);
        });
    }
}

#[test]
fn a_requested_backup_that_fails_is_reported_only_while_the_cause_lasts() {
    simulate(async || {
        let mut scene = Scene::new();
        scene.plan.schedule = Schedule::Every(3_600);
        let process = scene.lead(0);
        scene.run_for(20).await;
        scene.cluster.fail_full_backups();
        process.control.back_up().await.unwrap_err();
        scene.run_for(20).await;
        assert!(process.control.status().failures > 0);
        scene.cluster.fails_fulls.store(false, Relaxed);
        scene.run_for(40).await;
        assert_eq!(process.control.status().problem(), None);
    });
}

#[test]
fn a_folder_that_hangs_is_reported_and_a_long_interval_is_not() {
    simulate(async || {
        let mut scene = Scene::new();
        scene.plan.increments = Duration::from_secs(100);
        let mount = Arc::new(tokio::sync::Mutex::new(()));
        let shared = Arc::clone(&mount);
        let client = scene.bucket.store.client(move || Arc::clone(&shared).lock_owned().map(|_| false));
        scene.archive = Archive::of(&Objects::of(Arc::new(client)), CLUSTER, Keys::default());
        let process = scene.lead(0);
        for _ in 0..20 {
            scene.run_for(10).await;
            assert_eq!(process.control.status().problem(), None);
        }
        let frozen = mount.lock().await;
        // The next increment may be a whole interval away.
        scene.run_for(100 + 70).await;
        assert!(process.control.status().problem().unwrap().contains("Check the leader's mount"));
        drop(frozen);
        scene.run_for(10).await;
        assert_eq!(process.control.status().problem(), None);
    });
}

#[test]
fn a_manifest_whose_upload_is_slow_is_not_lost() {
    simulate(async || {
        let scene = Scene::new();
        let process = scene.lead(0);
        scene.run_for(30).await;
        scene.cluster.write();
        process.control.flush().await.unwrap();
        drop(process);
        let name = scene.bucket.names("manifest").await.pop().unwrap();
        let bytes = scene.bucket.damage(&name, Damage::Delete).await;
        scene.bucket.damage(&name.replace("manifest", "published"), Damage::Delete).await;
        let upload = async {
            sleep(Duration::from_secs(10)).await;
            scene.bucket.put(&name, bytes).await;
        };
        let reader = scene.bucket.archive(Keys::default());
        let (found, ()) = tokio::join!(crate::find(&reader, Until::Newest.into()), upload);
        assert_eq!(found.unwrap().moment.index, scene.cluster.index());
    });
}

#[test]
fn the_log_is_needed_from_the_first_full_backup_on_unless_writes_fail() {
    simulate(async || {
        let scene = Scene::new();
        let process = scene.lead(0);
        scene.until_started("full").await;
        assert_eq!(process.control.status().newest, None);
        assert!(process.control.log_needed_after().is_some_and(|index| index < scene.cluster.index()));
        scene.run_for(50).await;
        assert_eq!(process.control.log_needed_after(), Some(process.control.status().newest.unwrap().index));
        scene.client.capacity.store(1, Relaxed);
        scene.run_for(40).await;
        assert_eq!(process.control.log_needed_after(), None);
    });
}
