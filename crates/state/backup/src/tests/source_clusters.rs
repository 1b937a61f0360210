//! The old machines return beside a restored cluster with another ID.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::cluster::{Cluster, Process};
use super::losses::{Machine, store};
use super::{Bucket, CLUSTER, plan, simulate};
use crate::{Archive, Id, Keys, Objects, Parent, Until};

/// A cluster with the ID `CLUSTER + number`.
struct Site {
    cluster: Arc<Cluster>,
    archive: Archive,
    parent: Option<Parent>,
    process: Option<Process>,
    timeline: Id,
}

impl Site {
    async fn new(bucket: &Bucket, number: u8, source: Option<&Site>) -> Site {
        let archive =
            Archive::of(&Objects::of(bucket.store.clone()), CLUSTER + u64::from(number), Keys::default());
        let parent = source.map(|source| Parent { timeline: source.timeline, index: 1, revision: 1 });
        let cluster = Cluster::new(1, number, bucket.began);
        let mut site = Site { cluster, archive, parent, process: None, timeline: Id::of(0) };
        site.boot(0);
        site.cluster.write_for(45).await;
        site.timeline = site.process.as_ref().unwrap().control.status().timeline.unwrap();
        site
    }

    fn boot(&mut self, leader: usize) {
        let mut member = self.cluster.member(leader);
        member.beginning.parent = self.parent;
        self.cluster.elect(leader);
        self.process = Some(self.cluster.start_as(member, &self.archive, &plan()));
    }

    /// The numbers of the clusters that it reports.
    fn reports(&self) -> Vec<u64> {
        let control = &self.process.as_ref().unwrap().control;
        assert_eq!(control.status().problem(), None);
        control.source_clusters().iter().map(|original| original.cluster - CLUSTER).collect()
    }
}

async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

#[test]
fn the_old_cluster_is_reported_from_its_return_until_it_stops_or_is_retired() {
    for end in ["stop", "crash", "retire"] {
        simulate(async || {
            let bucket = Bucket::new();
            let mut old = Site::new(&bucket, 0, None).await;
            old.process = None;
            let mut new = Site::new(&bucket, 1, Some(&old)).await;
            for _ in 0..20 {
                assert!(new.reports().is_empty());
                wait(20).await;
            }
            old.boot(0);
            wait(35).await;
            // It stays idle, and the restored cluster gets another leader.
            for _ in 0..40 {
                assert_eq!((new.reports(), old.reports()), (vec![0], vec![]));
                wait(20).await;
            }
            new.boot(1);
            wait(35).await;
            assert_eq!(new.reports(), [0]);

            let process = old.process.take().unwrap();
            if end == "stop" {
                assert_eq!(process.stop().await, None);
            } else {
                drop(process);
            }
            if end == "retire" {
                crate::retire(&old.archive, old.timeline, drop).await.unwrap();
            }
            wait(if end == "crash" { 400 } else { 35 }).await;
            assert!(new.reports().is_empty(), "{end}");

            // Both have written at the same time, so only the operator can say which one counts.
            new.process.take().unwrap().stop().await;
            let store = store(Objects::of(bucket.store.clone()));
            let by_hand = store.choose(Until::Newest.into()).await.ok().map(|choice| choice.archive.cluster);
            let unattended = store
                .unattended(&Machine::default())
                .await
                .ok()
                .flatten()
                .map(|one| one.choice.archive.cluster);
            assert_eq!([by_hand, unattended], [(end == "retire").then_some(new.archive.cluster); 2], "{end}");
            crate::retire(&new.archive, new.timeline, drop).await.unwrap();
            let begins_empty = matches!(store.unattended(&Machine::default()).await, Ok(None));
            assert_eq!([begins_empty, !store.has_backups().await.unwrap()], [end == "retire"; 2], "{end}");
        });
    }
}

#[test]
fn a_source_cluster_from_before_two_restores_is_reported() {
    simulate(async || {
        let bucket = Bucket::new();
        let mut first = Site::new(&bucket, 0, None).await;
        first.process = None;
        let mut second = Site::new(&bucket, 1, Some(&first)).await;
        second.process = None;
        let third = Site::new(&bucket, 2, Some(&second)).await;
        first.boot(0);
        wait(35).await;
        assert_eq!(third.reports(), [0]);
    });
}

#[test]
fn a_source_cluster_does_not_report_copies_or_unrelated_clusters() {
    simulate(async || {
        let bucket = Bucket::new();
        let elsewhere = Bucket::new();
        let mut lost = Site::new(&bucket, 0, None).await;
        lost.process = None;
        let production = Site::new(&bucket, 1, Some(&lost)).await;
        let _neighbour = Site::new(&bucket, 2, None).await;
        let _of_the_same_backup = Site::new(&bucket, 3, Some(&lost)).await;
        let with_its_url = Site::new(&bucket, 4, Some(&production)).await;
        let with_another_url = Site::new(&elsewhere, 5, Some(&production)).await;
        for _ in 0..20 {
            production.cluster.write_for(20).await;
            assert_eq!(
                [production.reports(), with_its_url.reports(), with_another_url.reports()],
                [vec![], vec![1], vec![]]
            );
        }
    });
}
