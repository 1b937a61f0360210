//! When the jobs of a leader run: after a death, a stop, a failure, and with a backlog.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, Process};
use super::{Bucket, CLUSTER, plan, simulate};
use crate::{Archive, FailingStore, Job, Keys, Objects, Plan, Schedule};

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
fn a_job_during_which_leaders_die_waits_longer_each_time_and_the_others_go_on() {
    for (job, name) in JOBS {
        simulate(async || {
            let scene = Scene::new();
            let mut process = scene.lead(0);
            scene.run_for(150).await;
            for (next, delay) in [(1, 600), (2, 2_400)] {
                scene.until_started(name).await;
                process = scene.lead(next);
                let completed = scene.run_for(delay).await;
                assert!(!completed.contains(&job) && !completed.is_empty(), "{job:?}: {completed:?}");
                assert!(scene.cluster.postponed.lock()[&job].starts_with("member 0 "));
                assert!(process.control.status().newest.unwrap().index + 4 >= scene.cluster.index());
            }
            assert!(scene.run_for(150).await.contains(&job));
            process.control.finish();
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
                    process.control.finish();
                }
                let _next = scene.lead(1);
                scene.until_started(name).await;
                assert!(scene.cluster.postponed.lock().is_empty(), "{job:?}");
            });
        }
    }
}

#[test]
fn a_death_delays_neither_the_first_backup_nor_a_requested_one_for_long() {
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
