//! A model of clusters that begin empty, are restored, forced or retired in any order. It checks
//! `protected_timelines` and `ancestry`.

use std::collections::BTreeSet;
use std::sync::Arc;

use testkit::seeds;

use super::cluster::{Cluster, Dice};
use super::losses::{Machine, store};
use super::{Bucket, CLUSTER, plan, simulate};
use crate::planted::{Fault, PLANTED};
use crate::{
    Archive, Catalog, DataOrigin, Id, Keys, Member, Objects, Parent, Until, find, own_backups, retire,
};

/// Runs a cluster until it stops cleanly. Returns its timeline, and the disk of a member that has stopped
/// halfway.
async fn run_cluster(
    cluster: &Arc<Cluster>,
    beginning: DataOrigin,
    archive: &Archive,
    seed: u64,
) -> (Id, Arc<Cluster>) {
    let mut member = cluster.member(0);
    member.beginning = beginning;
    let process = cluster.start_as(member, archive, &plan());
    while cluster.last().revision <= 1 {
        cluster.write();
    }
    cluster.write_for(45).await;
    let lagging = cluster.without_leader(seed, cluster.number + 100);
    cluster.write();
    cluster.write_for(25).await;
    let timeline = process.control.status().timeline.unwrap();
    process.stop().await;
    (timeline, lagging)
}

fn run(seed: u64) {
    simulate(async || {
        let dice = Dice::new(seed);
        let bucket = Bucket::new();
        let archive = bucket.archive(Keys::default());
        let store = store(Objects::of(bucket.store.clone()));
        // The last timeline with its lagging disk, and the timelines that no operator has given up.
        let mut last = None::<(Id, Arc<Cluster>)>;
        let mut protected_timelines = BTreeSet::new();
        for number in 0..5 {
            let mut cluster = Cluster::new(seed, number, bucket.began);
            let mut beginning = DataOrigin::default();
            let act = *dice.pick(&["empty", "empty", "allowed", "restore", "force"]).unwrap();
            let mut parent = None;
            match (act, last.take()) {
                ("restore", Some((timeline, _))) => {
                    beginning.parent = Some(Parent { timeline, index: 1, revision: 1 });
                    (beginning.is_restored, parent) = (true, Some(timeline));
                    protected_timelines.clear();
                }
                ("force", Some((timeline, lagging))) if protected_timelines == [timeline].into() => {
                    lagging.elect(0);
                    (cluster, beginning.is_forced, parent) =
                        (lagging.cloned(seed, number), true, Some(timeline));
                    protected_timelines.clear();
                }
                ("allowed", _) => protected_timelines.clear(),
                _ => {
                    beginning.is_unchosen = true;
                    // The bucket may return only after the new cluster has passed the old one's revision.
                    (0..dice.below(2) * 80).for_each(|_| cluster.write());
                }
            }
            let (timeline, lagging) = run_cluster(&cluster, beginning, &archive, seed).await;
            let listed = Catalog::load(&archive).await.unwrap().timelines().pop().unwrap();
            assert_eq!((listed.id, listed.newest().parent.map(|parent| parent.timeline)), (timeline, parent));
            if let Some(older) = protected_timelines.first().copied().filter(|_| dice.below(2) == 0) {
                retire(&archive, older, drop).await.unwrap();
                protected_timelines.remove(&older);
            }
            let by_hand = find(&archive, Until::Newest.into()).await.map(|found| found.timeline);
            let unattended =
                store.unattended(&Machine::default()).await.map(|found| found.unwrap().choice.wanted);
            let expected = protected_timelines.is_empty().then_some(timeline);
            let found = [by_hand.ok(), unattended.ok().and_then(|wanted| wanted.timeline)];
            assert_eq!(found, [expected; 2], "a restore drops data unasked, or asks without cause");
            let report =
                crate::unrestored(&store.root, CLUSTER, timeline, beginning.is_unchosen).await.unwrap();
            assert_eq!(report.is_some_and(|report| report.is_own), !protected_timelines.is_empty());

            protected_timelines.insert(timeline);
            if dice.below(4) == 0 {
                retire(&archive, timeline, drop).await.unwrap();
                protected_timelines.remove(&timeline);
            }
            let waits = own_backups(&store, CLUSTER, &[]).await.unwrap().unwrap_or_default();
            let named = waits.split("backup retire ").skip(1).map(|rest| rest[..16].parse().unwrap());
            assert_eq!(BTreeSet::<Id>::from_iter(named), protected_timelines);
            last = Some((timeline, lagging));
        }
    });
}

#[test]
fn only_an_operator_can_drop_a_protected_timeline() {
    seeds::each(0..24, run);
}

#[test]
fn the_model_of_empty_starts_finds_the_planted_fault() {
    PLANTED.set(Some(Fault::RestoresEmptyStart));
    let panic = (0..24).find_map(|seed| std::panic::catch_unwind(|| run(seed)).err()).unwrap();
    assert!(panic.downcast_ref::<String>().unwrap().contains("drops data unasked"));
}

#[test]
fn backups_with_another_id_are_a_clusters_own_only_if_they_name_one_of_its_machines() {
    let member =
        |name: &str, host| Member { name: name.to_owned(), peer_urls: vec![format!("http://{host}:2380")] };
    simulate(async || {
        let bucket = Bucket::new();
        let cluster = Cluster::new(1, 0, bucket.began);
        let archive = bucket.archive(Keys::default());
        let store =
            crate::Store { root: archive.root.clone(), keys: Keys::default(), cluster: None, report: |_| {} };
        let mut source = cluster.member(0);
        source.members = vec![member("a", "one"), member("default", "localhost")];
        let _process = cluster.start_as(source, &archive, &plan());
        cluster.write_for(45).await;
        for (name, host, is_own) in
            [("a", "one", true), ("a", "two", false), ("b", "one", false), ("default", "localhost", false)]
        {
            let found = own_backups(&store, CLUSTER + 1, &[member("c", "three"), member(name, host)]).await;
            assert_eq!(found.unwrap().is_some(), is_own, "{name} at {host}");
        }
    });
}
