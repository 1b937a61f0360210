//! Generated histories of a quiet cluster, in which users, leases, alarms and the compacted revision change
//! between two writes. Each restore is compared with the whole state that the cluster had.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::{AuthRoleAddRequest, InternalRaftRequest, PutRequest};
use api::key_range::KeyRange;
use backend::{Backend, Storage};
use testkit::seeds::Sample;
use tokio::time::sleep;

use super::cluster::{Cluster, Dice, State, open_snapshot, scratch};
use super::{Bucket, Damage, keys, plan, simulate};
use crate::{Archive, Catalog, Error, Plan, RestorePoint, Schedule, Until};

/// Runs a history with full backups at random entries. Returns the first entry that is backed up.
async fn history(seed: u64, bucket: &Bucket) -> (Arc<Cluster>, u64) {
    let cluster = Cluster::new(seed, 0, bucket.began);
    let dice = Dice::new(!seed);
    let plan = Plan { schedule: Schedule::Every(86_400), ..plan() };
    let process = cluster.start(0, &bucket.archive(keys(None)), &plan);
    let first = process.control.back_up().await.unwrap().index;
    for _ in 0..70 {
        match dice.below(20) {
            0 => drop(process.control.back_up().await.unwrap()),
            1..7 => cluster.write(),
            _ => cluster.administer(),
        }
        sleep(Duration::from_secs(dice.below(3) * dice.below(6))).await;
    }
    process.control.flush().await.unwrap();
    (cluster, first)
}

/// The state of a saved snapshot.
async fn save(archive: &Archive, until: Until) -> Result<(RestorePoint, State), Error> {
    let work = scratch();
    let file = work.path().join("saved");
    let found = crate::save(archive, until.into(), work.path(), &file, &mut |_, _, _| {}).await?;
    Ok((found, State::of(&open_snapshot(&file))))
}

/// The state of a new member, both with the index of the replay and with one that is read from its store.
async fn rebuild(archive: &Archive, until: Until) -> (RestorePoint, [State; 2]) {
    let work = scratch();
    let options = backend::Options::sequential();
    let file = work.path().join("rebuilt");
    let progress = &mut |_: &str, _, _| {};
    let (found, rebuilt) =
        crate::rebuild(archive, until.into(), work.path(), (&file, options), progress).await.unwrap();
    let store = Backend::open(Storage::File(work.path().join("new")), options).unwrap();
    let members = [apply::Member { id: 99, ..apply::Member::default() }];
    let restored = apply::restore_received(
        &store,
        store.adopt(&file, rebuilt.index).unwrap(),
        &members,
        None,
        &Default::default(),
    )
    .unwrap();
    (found, [rebuilt.rows, None].map(|rows| State::of(&restored.open(store.clone(), rows).unwrap())))
}

#[test]
fn a_revision_selects_its_last_state_and_names_the_earlier_ones() {
    let sample = Sample::of(0..8);
    let mut changed = 0;
    for seed in sample.seeds.clone() {
        simulate(async || {
            let bucket = Bucket::new();
            let archive = bucket.archive(keys(None));
            let (cluster, oldest) = history(seed, &bucket).await;
            let state = |index| cluster.state(index).unwrap();
            for revision in state(oldest).revision..=cluster.last().revision {
                let until = Until::Revision(revision);
                let (first, last) = cluster.entries_of(revision);
                let context = format!("SEED={seed}, revision {revision}");
                let (found, saved) = save(&archive, until).await.unwrap();
                assert_eq!((found.moment.index, &saved), (last, &state(last)), "{context}");
                assert_eq!(found.hidden_by, None, "{context}");
                let (rebuilt, members) = rebuild(&archive, until).await;
                assert_eq!(members, [state(last), state(last)], "{context}");
                for other in [rebuilt, crate::preview(&archive, until.into()).await.unwrap()] {
                    assert_eq!((other.moment, &other.changes), (found.moment, &found.changes), "{context}");
                }
                let (read, pairs) = crate::get(&archive, until.into(), &KeyRange::all()).await.unwrap();
                assert_eq!((read.moment, pairs), (found.moment, saved.keys), "{context}");

                let before = Vec::from_iter(
                    (first.max(oldest)..last).filter(|index| state(*index) != state(index + 1)),
                );
                let listed = Vec::from_iter(found.changes.listed.iter().map(|(index, _)| *index));
                assert_eq!(listed.first(), before.first(), "{context}");
                assert!(
                    listed.iter().all(|index| before.contains(index)),
                    "{context}: {listed:?} of {before:?}"
                );
                if let Some(&index) = listed.last() {
                    assert_eq!(
                        save(&archive, Until::Within { revision, index }).await.unwrap().1,
                        state(index)
                    );
                    changed += 1;
                }
            }
        });
    }
    sample.reached("revisions with several states", changed, 3);
}

#[test]
fn a_time_selects_the_whole_state_of_that_time() {
    for seed in Sample::of(0..8).seeds {
        simulate(async || {
            let bucket = Bucket::new();
            let archive = bucket.archive(keys(None));
            let (cluster, _) = history(seed, &bucket).await;
            let (from, to) = Catalog::load(&archive).await.unwrap().timelines()[0].extent();
            for time in (from.time + 2..to.time).step_by(17) {
                let (found, members) = rebuild(&archive, Until::Time(time)).await;
                let index = found.moment.index;
                assert!(
                    (cluster.index_at(time - 1)..=cluster.index_at(time)).contains(&index),
                    "SEED={seed} at {time}"
                );
                assert_eq!(
                    members.map(Some),
                    [cluster.state(index), cluster.state(index)],
                    "SEED={seed} at {time}"
                );
            }
        });
    }
}

#[test]
fn damage_that_may_hide_a_later_state_is_named_and_prevents_no_restore() {
    let sample = Sample::of(0..8);
    let mut hidden = 0;
    for seed in sample.seeds.clone() {
        simulate(async || {
            let bucket = Bucket::new();
            let archive = bucket.archive(keys(None));
            let (cluster, _) = history(seed, &bucket).await;
            let timeline = Catalog::load(&archive).await.unwrap().timelines().remove(0);
            for (number, part) in timeline.parts(&Default::default()).into_iter().enumerate() {
                let revision = cluster.state(part.first - 1).unwrap().revision;
                let whole = bucket.damage(&part.name, Damage::ALL[number % 3]).await;
                let (found, saved) = save(&archive, Until::Revision(revision)).await.unwrap();
                assert_eq!(Some(saved), cluster.state(found.moment.index), "SEED={seed}, {}", part.name);
                if found.moment.index < cluster.entries_of(revision).1 {
                    assert!(
                        found.hidden_by.is_some_and(|why| why.contains(&part.name)),
                        "SEED={seed}, {}",
                        part.name
                    );
                    hidden += 1;
                }
                bucket.put(&part.name, whole).await;
            }
        });
    }
    sample.reached("hidden states", hidden, 0);
}

#[test]
fn a_revision_is_restored_with_either_of_the_keys_of_its_states() {
    simulate(async || {
        let bucket = Bucket::new();
        let cluster = Cluster::new(1, 0, bucket.began);
        let mut ends = Vec::new();
        for key in [1, 2] {
            cluster.elect(0);
            let process = cluster.start(0, &bucket.archive(keys([key])), &plan());
            process.control.back_up().await.unwrap();
            let put = (key == 1).then(|| PutRequest { key: "key".into(), ..PutRequest::default() });
            let auth_role_add = (key == 2).then(|| AuthRoleAddRequest { name: "late".to_owned() });
            cluster.commit(InternalRaftRequest { put, auth_role_add, ..InternalRaftRequest::default() });
            process.control.flush().await.unwrap();
            ends.push(cluster.last());
        }
        let until = Until::Revision(cluster.last().revision);
        let (found, state) = save(&bucket.archive(keys([1])), until).await.unwrap();
        assert!(
            state == ends[0] && found.hidden_by.is_some_and(|why| why.contains("encrypted with the key"))
        );
        let (found, state) = save(&bucket.archive(keys([2])), until).await.unwrap();
        assert!(state == ends[1] && found.hidden_by.is_none());
        assert!(found.changes.to_string().ends_with("before role \"late\" was added"), "{}", found.changes);
        assert!(matches!(save(&bucket.archive(keys(None)), until).await, Err(Error::Key(_))));

        let wrong = Until::Within { revision: cluster.last().revision - 1, index: cluster.index() };
        let why = save(&bucket.archive(keys([2])), wrong).await.unwrap_err().to_string();
        assert!(why.contains("belongs to revision"), "{why}");
    });
}
