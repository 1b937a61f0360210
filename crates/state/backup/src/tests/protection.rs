//! Members that lack `--backup-key-file` or `--backup-retention`, beside backups that were written with them.

use std::sync::Arc;
use std::time::Duration;

use api::key_range::KeyRange;
use apply::backups::KeyFlag;
use testkit::seeds;
use tokio::time::sleep;

use super::cluster::{Cluster, Dice, Process};
use super::{Bucket, CLUSTER, keys, plan, simulate};
use crate::planted::{Fault, PLANTED};
use crate::{Archive, Catalog, Keys, Objects, Parent, Plan, Retention, Until};

fn keeping(retention: Option<&str>) -> Plan {
    Plan { retention: retention.map(|text| text.parse().unwrap()), ..plan() }
}

/// The full backups and increments that are not encrypted.
async fn clear_text(archive: &Archive) -> Vec<String> {
    let mut found = Vec::new();
    for folder in ["full", "log"] {
        for object in archive.objects.list(folder).await.unwrap() {
            let bytes = archive.objects.get(&object.name).await.unwrap();
            found.extend((!bytes.starts_with(b"CAIRNENC")).then_some(object.name));
        }
    }
    found
}

async fn recorded(archive: &Archive) -> Option<Retention> {
    Catalog::load(archive).await.unwrap().latest().last()?.newest().retention
}

async fn assert_restores(archive: &Archive, cluster: &Cluster) {
    let (_, pairs) = crate::get(archive, Until::Newest.into(), &KeyRange::all()).await.unwrap();
    assert_eq!(pairs, cluster.last().keys);
}

/// The first leader has both flags. Then members restart with and without them, leaders change, and timelines
/// begin.
async fn forget_flags(seed: u64) -> Result<(), String> {
    const RETENTION: &str = "newest=3,all=90d";
    let bucket = Bucket::new();
    let dice = Dice::new(seed);
    let reader = bucket.archive(keys([1]));
    let mut cluster = Cluster::new(seed, 0, bucket.began);
    let start = |cluster: &Arc<Cluster>, id, has_key: bool, has_retention: bool| {
        let mut member = cluster.member(id);
        member.beginning.is_forced = dice.below(8) == 0;
        let archive = bucket.archive(keys(has_key.then_some(1)));
        let plan = keeping(has_retention.then_some(RETENTION));
        cluster.record_flags(id, &archive, &plan);
        Some(cluster.start_as(member, &archive, &plan))
    };
    let mut processes = [0, 1, 2].map(|id| start(&cluster, id, true, true));
    processes[0].as_ref().unwrap().control.back_up().await.unwrap();
    for step in 1..25 {
        let id = dice.below(3) as usize;
        match dice.below(8) {
            0 => cluster.drop_log(),
            1 => {
                cluster = Cluster::new(seed, step, bucket.began);
                processes = [0, 1, 2].map(|id| start(&cluster, id, dice.below(2) == 0, dice.below(2) == 0));
            }
            2..5 => cluster.elect(id),
            is_killed => {
                if let Some(process) = processes[id].take().filter(|_| is_killed != 5) {
                    process.stop().await;
                }
                processes[id] = start(&cluster, id, dice.below(2) == 0, dice.below(2) == 0);
                cluster.elect(cluster.leader());
            }
        }
        cluster.write_for(dice.below(40)).await;
        if let [name, ..] = &clear_text(&reader).await[..] {
            return Err(format!("{name} is clear text"));
        }
        if recorded(&reader).await != RETENTION.parse().ok() {
            return Err(format!("the retention has become {:?}", recorded(&reader).await));
        }
    }
    Ok(())
}

#[test]
fn a_missing_flag_never_lowers_the_protection() {
    seeds::each(0..40, |seed| simulate(async || forget_flags(seed).await.unwrap()));
    for (fault, symptom) in [(Fault::ForgetsEncryption, "clear text"), (Fault::ForgetsRetention, "retention")]
    {
        PLANTED.set(Some(fault));
        let finds =
            |seed| simulate(async || forget_flags(seed).await).is_err_and(|why| why.contains(symptom));
        assert!((0..5).any(finds), "{fault:?}");
    }
}

#[test]
fn a_leader_without_the_key_names_the_flag_and_its_successor_leaves_no_gap() {
    simulate(async || {
        let bucket = Bucket::new();
        let archive = bucket.archive(keys([1]));
        let cluster = Cluster::new(1, 0, bucket.began);
        let holder = cluster.start(0, &archive, &plan());
        let bare = cluster.start(1, &bucket.archive(keys(None)), &plan());
        holder.control.back_up().await.unwrap();
        cluster.elect(1);
        cluster.write_for(60).await;
        let errors = [bare.control.back_up().await.err(), bare.control.flush().await.err()];
        let errors = errors.map(|error| error.map(|error| error.to_string()));
        for error in errors.into_iter().chain([bare.control.status().error]) {
            assert!(error.unwrap().contains("--backup-key-file=none"));
        }
        let signs = async || Catalog::load(&archive).await.unwrap().signs_of_life().len();
        let before = signs().await;
        archive.request_recheck("a reader").await;
        sleep(Duration::from_secs(25)).await;
        assert!(signs().await > before, "a reader would take the cluster for stopped");

        cluster.elect(0);
        sleep(Duration::from_secs(2)).await;
        holder.control.flush().await.unwrap();
        assert_restores(&archive, &cluster).await;
        let timelines = Catalog::load(&archive).await.unwrap().timelines();
        assert_eq!((timelines.len(), timelines[0].ranges(&Default::default()).len()), (1, 1));
    });
}

#[test]
fn key_file_none_ends_encryption_even_without_the_key() {
    simulate(async || {
        let bucket = Bucket::new();
        let plain = bucket.archive(keys(None));
        let cluster = Cluster::new(1, 0, bucket.began);
        for keys in [keys([1]), Keys::read("none").unwrap(), keys(None)] {
            let archive = bucket.archive(keys);
            let began = cluster.index();
            (0..3).for_each(|member| cluster.record_flags(member, &archive, &plan()));
            let process = cluster.start(0, &archive, &plan());
            cluster.elect(0);
            cluster.write_for(30).await;
            assert!(process.control.status().newest.unwrap().index > began);
            assert_eq!(process.stop().await, None);
            assert_restores(&archive, &cluster).await;
        }
        assert_restores(&plain, &cluster).await;
    });
}

#[test]
fn key_file_none_on_one_member_does_not_end_encryption() {
    simulate(async || {
        let bucket = Bucket::new();
        let archive = bucket.archive(keys([1]));
        let cluster = Cluster::new(1, 0, bucket.began);
        let holder = cluster.start(0, &archive, &plan());
        holder.control.back_up().await.unwrap();
        let stale = bucket.archive(Keys::read("none").unwrap());
        // The member with the key is down when these two lead or stop.
        (1..3).for_each(|member| cluster.record_flags(member, &stale, &plan()));
        let start_stale = || cluster.start(1, &stale, &plan());
        let follower = start_stale();
        holder.stop().await;
        cluster.write_for(5).await;
        assert!(follower.stop().await.is_some());

        let leader = start_stale();
        cluster.elect(1);
        cluster.write_for(30).await;
        assert!(leader.control.back_up().await.unwrap_err().to_string().contains("on all members"));
        assert_eq!(clear_text(&archive).await, [""; 0]);
    });
}

#[test]
fn keys_after_none_only_decrypt() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, [1; 32]).unwrap();
    let keys = Keys::read(&format!("none,{}", file.path().display())).unwrap();
    assert!(
        keys.flag() == KeyFlag::Off && !keys.encrypts() && keys.has(&super::keys([1]).first().unwrap().id())
    );
    assert_eq!(Keys::read("").unwrap().flag(), KeyFlag::Unset, "an unset variable is no choice");
}

#[test]
fn a_restored_cluster_inherits_protection_and_an_unrelated_one_does_not() {
    const OF_SNAPSHOT: u8 = 4;
    simulate(async || {
        let bucket = Bucket::new();
        let archive = bucket.archive(keys([1]));
        let cluster = Cluster::new(1, 0, bucket.began);
        let process = cluster.start(0, &archive, &keeping(Some("all=90d")));
        process.control.back_up().await.unwrap();
        let parent = Parent { timeline: process.control.status().timeline.unwrap(), index: 1, revision: 1 };
        process.stop().await;
        for (id, parent, key, expected) in [
            (1, Some(parent), None, None),
            (2, Some(parent), Some(2), "all=90d".parse().ok()),
            (3, None, None, Some(Retention::default())),
            (OF_SNAPSHOT, None, None, None),
        ] {
            let archive = Archive::of(&Objects::of(bucket.store.clone()), CLUSTER + u64::from(id), keys(key));
            let cluster = Cluster::new(1, id, bucket.began);
            let mut member = cluster.member(0);
            (member.beginning.parent, member.beginning.is_restored) = (parent, id == OF_SNAPSHOT);
            let written = cluster.start_as(member, &archive, &keeping(None)).control.back_up().await;
            assert_eq!((written.is_ok(), recorded(&archive).await), (expected.is_some(), expected), "{id}");
        }
    });
}

#[test]
fn the_first_leader_inherits_from_the_other_voters() {
    for (has_key_file, retention) in [(true, None), (false, "all=90d".parse().ok())] {
        simulate(async || {
            let bucket = Bucket::new();
            let archive = bucket.archive(keys(None));
            let cluster = Cluster::new(1, 0, bucket.began);
            let of_other = bucket.archive(keys(has_key_file.then_some(1)));
            cluster.record_flags(2, &of_other, &Plan { retention, ..plan() });
            let written = cluster.start(0, &archive, &keeping(None)).control.back_up().await;
            assert_eq!((written.is_err(), recorded(&archive).await), (has_key_file, retention));
            assert_eq!(clear_text(&archive).await.is_empty(), has_key_file);
        });
    }
}

#[test]
fn a_leader_without_a_key_stops_writing_once_another_member_starts_with_one() {
    simulate(async || {
        let bucket = Bucket::new();
        let archive = bucket.archive(keys(None));
        let cluster = Cluster::new(1, 0, bucket.began);
        let leader = cluster.start(0, &archive, &plan());
        leader.control.back_up().await.unwrap();
        let before = clear_text(&archive).await;
        cluster.record_flags(1, &bucket.archive(keys([1])), &plan());
        cluster.write_for(200).await;
        assert!(leader.control.status().error.unwrap().contains("another member"));
        assert!(leader.stop().await.is_some());
        assert_eq!(clear_text(&archive).await, before);
    });
}

/// Returns whether a promoted cluster without flags has written backups at another URL, and its retention
/// once it has a key.
fn promote_to_another_url(is_copy: bool) -> (bool, Option<Retention>) {
    simulate(async || {
        let bucket = Bucket::new();
        let other = Bucket::new();
        other.store.rename("other");
        let cluster = Cluster::new(1, 0, bucket.began);
        cluster
            .start(0, &bucket.archive(keys([1])), &keeping(Some("all=90d")))
            .control
            .back_up()
            .await
            .unwrap();
        let promoted = cluster.promoted(1, 1, is_copy);
        let bare = promoted.start(0, &other.archive(keys(None)), &keeping(None)).control.back_up().await;
        let archive = other.archive(keys([2]));
        promoted.start(0, &archive, &keeping(None)).control.back_up().await.unwrap();
        (bare.is_ok(), recorded(&archive).await)
    })
}

#[test]
fn the_encryption_and_the_retention_travel_with_the_data_to_another_url() {
    let expected = (false, "all=90d".parse().ok());
    assert_eq!([false, true].map(promote_to_another_url), [expected; 2]);
    PLANTED.set(Some(Fault::IgnoresRecordedPolicy));
    assert_eq!(promote_to_another_url(false), (true, Some(Retention::default())));
}

#[test]
fn an_explicit_retention_applies_and_is_inherited_exactly() {
    simulate(async || {
        let bucket = Bucket::new();
        let archive = bucket.archive(keys(None));
        let cluster = Cluster::new(1, 0, bucket.began);
        for (retention, kept) in [(Some("4"), 4), (None, 4), (Some("2"), 2), (None, 2)] {
            let process: Process = cluster.start(0, &archive, &keeping(retention));
            cluster.elect(0);
            for _ in 0..5 {
                cluster.write_for(10).await;
                process.control.back_up().await.unwrap();
            }
            sleep(Duration::from_secs(30)).await;
            assert_eq!(bucket.names("full").await.len(), kept, "{retention:?}");
            process.stop().await;
        }
    });
}
