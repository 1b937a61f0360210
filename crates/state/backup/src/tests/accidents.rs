//! Single accidents, each with the result that an operator must get. The model checks that nothing is wrong;
//! these check that what can be served is served, and that refusals name their cause.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use api::key_range::KeyRange;
use api::problems::Kind;
use tokio::time::sleep;

use super::cluster::{Cluster, EPOCH, Process, State, open_snapshot, scratch};
use super::{Bucket, CLUSTER, Damage, keys, plan, simulate};
use crate::{
    Archive, Catalog, Error, Keys, Manifest, Objects, Plan, RestorePoint, Schedule, Surplus, Timeline, Until,
    Wanted,
};

/// A cluster whose member 0 has written backups for a while.
struct Scene {
    bucket: Bucket,
    archive: Archive,
    cluster: Arc<Cluster>,
    process: Process,
}

impl Scene {
    async fn after(seconds: u64, plan: &Plan) -> Scene {
        let bucket = Bucket::new();
        let archive = bucket.archive(Keys::default());
        let cluster = Cluster::new(seconds, 0, bucket.began);
        let process = cluster.start(0, &archive, plan);
        cluster.write_for(seconds).await;
        wait(45).await;
        Scene { bucket, archive, cluster, process }
    }

    async fn timelines(&self) -> Vec<Timeline> {
        Catalog::load(&self.archive).await.unwrap().timelines()
    }

    async fn refusal(&self, until: Until) -> String {
        restore(&self.archive, until.into()).await.map(|(found, _)| found).unwrap_err().to_string()
    }

    async fn assert_newest_is_restored(&self) {
        assert_eq!(restore(&self.archive, Until::Newest.into()).await.unwrap().1, self.cluster.last());
    }
}

async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

async fn restore(archive: &Archive, wanted: Wanted) -> Result<(RestorePoint, State), Error> {
    let work = scratch();
    let file = work.path().join("saved");
    let found = crate::save(archive, wanted, work.path(), &file, &mut |_, _, _| {}).await?;
    Ok((found, State::of(&open_snapshot(&file))))
}

#[test]
fn every_entry_revision_and_second_is_restored_across_leader_changes() {
    simulate(async || {
        let scene = Scene::after(100, &plan()).await;
        let Scene { archive, cluster, .. } = &scene;
        let _others = [1, 2].map(|id| cluster.start(id, archive, &plan()));
        for leader in [1, 2, 0, 2] {
            cluster.elect(leader);
            cluster.write_for(50).await;
        }
        wait(45).await;
        let [timeline] = &scene.timelines().await[..] else { panic!("one timeline") };
        let [(from, to)] = timeline.ranges(&Default::default())[..] else { panic!("no gap") };
        assert_eq!(to.index, cluster.index());
        for index in from.index..=to.index {
            let truth = cluster.state(index).unwrap();
            let (found, pairs) =
                crate::get(archive, Until::Entry(index).into(), &KeyRange::all()).await.unwrap();
            assert_eq!((found.moment.revision, &pairs), (truth.revision, &truth.keys), "entry {index}");
            if index % 10 == 0 {
                assert_eq!(restore(archive, Until::Entry(index).into()).await.unwrap().1, truth);
                assert_eq!(
                    restore(archive, Until::Revision(truth.revision).into()).await.unwrap().1.keys,
                    truth.keys
                );
            }
        }
        for time in from.time + 2..=to.time {
            let revision = crate::find(archive, Until::Time(time).into()).await.unwrap().moment.revision;
            assert!(
                (cluster.revision_at(time - 1)..=cluster.revision_at(time)).contains(&revision),
                "at {time}"
            );
        }
        assert!(scene.refusal(Until::Time(from.time - 9)).await.contains("before the first backup"));
        let exact = format!(
            "the backups end at {}; for their newest state, give revision {} instead of the time (for a \
             restore, also add --index {})",
            crate::time_text(to.time),
            to.revision,
            to.index
        );
        assert!(scene.refusal(Until::Time(to.time + 9)).await.contains(&exact));
        let verified =
            crate::verify(archive, (None, true), scratch().path(), &mut |_, _, _| {}).await.unwrap();
        assert!(
            verified.problems.is_empty()
                && verified.lines[0].contains("and its incremental backups give the same state as"),
            "{verified:?}"
        );
    });
}

#[test]
fn each_damaged_or_missing_object_is_named_or_avoided() {
    simulate(async || {
        let Scene { bucket, archive, cluster, .. } = Scene::after(160, &plan()).await;
        let end = Catalog::load(&archive).await.unwrap().timelines().remove(0).end;
        let needed = [end.name.path(), end.manifest.log.last().unwrap().name.clone()];
        for name in needed.iter().chain([&end.manifest.full.name]) {
            for damage in Damage::ALL {
                let whole = bucket.damage(name, damage).await;
                match restore(&archive, Until::Newest.into()).await {
                    Ok((_, state)) => {
                        assert!(!needed.contains(name) && state == cluster.last(), "{name} {damage:?}")
                    }
                    Err(error) => {
                        let why = error.to_string();
                        assert!(
                            needed.contains(name) && why.contains(name) && why.contains("(revisions"),
                            "{why}"
                        );
                    }
                }
                let verified =
                    crate::verify(&archive, (None, false), scratch().path(), &mut |_, _, _| {}).await;
                assert!(verified.unwrap().problems.concat().contains(name), "{name} {damage:?}");
                bucket.put(name, whole).await;
            }
        }
    });
}

#[test]
fn a_time_in_a_gap_is_refused() {
    simulate(async || {
        let scene = Scene::after(400, &plan()).await;
        let second = scene.timelines().await[0].manifests().nth(1).unwrap().full.clone();
        Surplus::named(&scene.archive, &second.name).await.unwrap().delete(&scene.archive).await.unwrap();
        assert_eq!(scene.timelines().await[0].ranges(&Default::default()).len(), 2);
        assert!(scene.refusal(Until::Time(second.time + 60)).await.contains("not known"));
        let revision = scene.cluster.revision_at(second.time + 60);
        assert!(scene.refusal(Until::Revision(revision)).await.contains("no backup covers it"));
        scene.assert_newest_is_restored().await;
    });
}

#[test]
fn a_wrong_clock_or_absent_leader_affects_only_its_own_times() {
    simulate(async || {
        let scene = Scene::after(60, &plan()).await;
        let cluster = &scene.cluster;
        let mut unknown = Vec::new();
        let mut known = Vec::new();
        for offset in [-1_000_000_000, 3_000_000_000] {
            cluster.set_clock(0, offset);
            unknown.push(cluster.time() + 15);
            cluster.write_for(30).await;
            cluster.set_clock(0, 0);
            cluster.write_for(120).await;
            known.push(cluster.time() - 10);
        }
        let _next = cluster.start(1, &scene.archive, &plan());
        scene.process.control.flush().await.unwrap();
        cluster.pause(1, true);
        unknown.push(cluster.time() + 8);
        cluster.write_for(12).await;
        cluster.elect(1);
        cluster.write_for(60).await;
        for time in known.into_iter().chain([unknown[0] - 30]) {
            let revision =
                crate::find(&scene.archive, Until::Time(time).into()).await.unwrap().moment.revision;
            assert!(
                (cluster.revision_at(time - 1)..=cluster.revision_at(time)).contains(&revision),
                "at {time}"
            );
        }
        for time in unknown {
            match crate::find(&scene.archive, Until::Time(time).into()).await {
                Ok(found) => assert_eq!(found.moment.revision, cluster.revision_at(time)),
                Err(error) => assert!(error.to_string().contains("not known"), "{error}"),
            }
        }
    });
}

#[test]
fn a_copy_with_the_same_url_is_reported_and_never_wins_or_prunes() {
    for is_clone in [false, true] {
        simulate(async || {
            let scene = Scene::after(300, &plan()).await;
            let before: Vec<_> =
                scene.timelines().await[0].manifests().map(|one| one.full.name.clone()).collect();
            let copy =
                if is_clone { scene.cluster.cloned(5, 1) } else { Cluster::new(5, 1, scene.bucket.began) };
            let greedy = Plan { retention: "1".parse().ok(), ..plan() };
            let rehearsal = copy.start(0, &scene.archive, &greedy);
            tokio::join!(copy.write_for(200), scene.cluster.write_for(200));
            let [original] = rehearsal.control.status().conflicts[..] else { panic!("one conflict") };
            assert!(rehearsal.control.status().problems().any(|(kind, _)| kind == Kind::BackupConflict));
            let why = crate::retire(&scene.archive, original, |_| {}).await.unwrap_err().to_string();
            assert!(why.contains("is running"), "{why}");
            drop(rehearsal);
            wait(45).await;
            let status = scene.process.control.status();
            assert!(status.problem().unwrap().contains("cairn backup retire"), "{status:?}");
            assert_eq!(scene.refusal(Until::Newest).await.matches("--timeline").count(), 2);
            let fulls = scene.bucket.names("full").await;
            assert!(before.iter().all(|name| fulls.contains(name)));

            crate::retire(&scene.archive, status.conflicts[0], |_| {}).await.unwrap();
            scene.assert_newest_is_restored().await;
            let competitors =
                crate::find(&scene.archive, Until::Newest.into()).await.unwrap().retired_competitors;
            assert_eq!(
                competitors.iter().map(|(timeline, _)| *timeline).collect::<Vec<_>>(),
                status.conflicts
            );
            let of_copy = Wanted { timeline: Some(status.conflicts[0]), until: Until::Newest };
            let (found, state) = restore(&scene.archive, of_copy).await.unwrap();
            assert_eq!(Some(state), copy.state(found.moment.index));
            wait(30).await;
            assert_eq!(scene.process.control.status().problem(), None);
        });
    }
}

#[test]
fn a_replaced_timeline_stays_restorable_until_it_expires() {
    simulate(async || {
        let Scene { bucket, archive, cluster: old, .. } = Scene::after(300, &plan()).await;
        let time = old.time() - 100;
        wait(10).await;
        let new = Cluster::new(9, 1, bucket.began);
        let process = new.start(0, &archive, &plan());
        new.write_for(200).await;
        process.control.flush().await.unwrap();
        assert_eq!(restore(&archive, Until::Newest.into()).await.unwrap().1, new.last());
        let (found, state) = restore(&archive, Until::Time(time).into()).await.unwrap();
        assert_eq!((Some(state), found.is_latest_timeline), (old.state(found.moment.index), false));
        let twice = restore(&archive, Until::Revision(20).into()).await;
        assert!(matches!(twice, Err(Error::Ambiguous(_))), "both timelines have it");

        // In a folder, files can be given an age.
        let dir = scratch();
        let root =
            Objects::open(&format!("file://{}", dir.path().display()), &tls::Client::default()).unwrap();
        let folder = Archive::of(&root, CLUSTER, Keys::default());
        bucket.put("log/orphan", vec![1]).await;
        let misdated = format!("log/{:020}-orphan", new.index() + 1);
        bucket.put(&misdated, vec![1]).await;
        bucket.put("log/pending", vec![1]).await;
        bucket.put("published/orphan.deleted", Vec::new()).await;
        bucket.put("published/pending.deleted", Vec::new()).await;
        let names = bucket.names("").await;
        for name in &names {
            folder.objects.put(name, archive.objects.get(name).await.unwrap().into()).await.unwrap();
        }
        let counts = async || {
            let surplus = Surplus::of(&folder, None, "1".parse().unwrap()).await.unwrap();
            surplus.delete(&folder).await.unwrap();
            let timelines = Catalog::load(&folder).await.unwrap().timelines();
            timelines.iter().map(|timeline| timeline.manifests().count()).collect::<Vec<_>>()
        };
        assert_eq!(counts().await, [3, 1], "the earlier timeline was written less than a day ago");
        let path = |name: &str| dir.path().join(format!("{CLUSTER:016x}/{name}"));
        for name in
            names.iter().filter(|name| name.contains(&found.timeline.to_string()) || name.contains("orphan"))
        {
            std::fs::File::open(path(name))
                .unwrap()
                .set_modified(SystemTime::now() - Duration::from_secs(90_000))
                .unwrap();
        }
        assert_eq!(counts().await, [3, 1], "only a clock says that a day has passed");
        let end = Catalog::load(&folder).await.unwrap().timelines().remove(1).end;
        let mut later = Manifest { uptime: Some(90_000), ..Manifest::clone(&end.manifest) };
        let (file, bytes) = later.encode(end.name.timeline, end.name.writer, end.name.sequence + 1).unwrap();
        folder.write_manifest(&file, bytes).await.unwrap();
        assert_eq!(counts().await, [1, 1]);
        assert!(path(&misdated).exists(), "its manifest may still arrive");
        assert!(!path("log/orphan").exists() && path("log/pending").exists());
        assert!(!path("published/orphan.deleted").exists() && path("published/pending.deleted").exists());
        let of_old = Wanted { timeline: Some(found.timeline), until: Until::Newest };
        assert_eq!(restore(&folder, of_old).await.unwrap().1, old.last());
    });
}

#[test]
fn a_forced_new_cluster_begins_a_timeline_that_names_its_parent() {
    simulate(async || {
        let Scene { archive, cluster, .. } = Scene::after(60, &plan()).await;
        let branch = cluster.index();
        let mut member = cluster.member(1);
        member.beginning.is_forced = true;
        cluster.elect(1);
        let _process = cluster.start_as(member, &archive, &plan());
        cluster.write_for(60).await;
        cluster.elect(1);
        cluster.write_for(60).await;
        let [old, new] = &Catalog::load(&archive).await.unwrap().timelines()[..] else {
            panic!("two timelines")
        };
        let parent = new.newest().parent.unwrap();
        assert_eq!(
            (parent.timeline, parent.index, old.is_latest, new.is_latest),
            (old.id, branch, false, true)
        );
    });
}

#[test]
fn after_a_key_change_the_new_key_restores_the_newest_state_and_both_restore_all() {
    simulate(async || {
        let bucket = Bucket::new();
        let cluster = Cluster::new(3, 0, bucket.began);
        for key in [None, Some(1), Some(2)] {
            cluster.elect(0);
            let process = cluster.start(0, &bucket.archive(keys(key)).compressed(key == Some(2)), &plan());
            cluster.write_for(60).await;
            process.control.flush().await.unwrap();
            assert_eq!(
                restore(&bucket.archive(keys(key)), Until::Newest.into()).await.unwrap().1,
                cluster.last()
            );
            cluster.write_for(10).await;
        }
        for wrong in [None, Some(1)] {
            let refused = restore(&bucket.archive(keys(wrong)), Until::Newest.into()).await;
            assert!(matches!(&refused, Err(Error::Key(why)) if why.contains("--key-file")), "{refused:?}");
        }
        let both = bucket.archive(keys([2, 1]));
        let verified = crate::verify(&both, (None, true), scratch().path(), &mut |_, _, _| {}).await.unwrap();
        assert!(
            verified.problems.is_empty() && !verified.lines.concat().contains("no point in time"),
            "{verified:?}"
        );
    });
}

#[test]
fn the_leader_replaces_a_backup_that_is_deleted_or_that_fails_the_drill() {
    simulate(async || {
        let plan = Plan { schedule: Schedule::Every(86_400), drills: Some(Schedule::Every(100)), ..plan() };
        let scene = Scene::after(60, &plan).await;
        for name in scene.bucket.names("").await {
            scene.bucket.damage(&name, Damage::Delete).await;
        }
        wait(30).await;
        scene.assert_newest_is_restored().await;
        wait(120).await;
        let drilled = scene.process.control.status().drilled.unwrap();
        scene.bucket.damage(&scene.bucket.names("full").await[0], Damage::Flip).await;
        while scene.process.control.status().drill_failures == 0 {
            assert!(scene.cluster.time() < drilled + 110, "the next drill finds it");
            wait(1).await;
        }
        assert!(scene.process.control.status().problems().any(|(kind, _)| kind == Kind::BackupDrillFails));
        wait(10).await;
        scene.assert_newest_is_restored().await;
        wait(150).await;
        let status = scene.process.control.status();
        assert!(status.problem().is_none() && status.drilled > Some(drilled), "{status:?}");
        assert_eq!(status.unregistered, [1, 2], "no other member has this folder");
        // The next leader knows when the last drill was.
        let next = scene.cluster.start(1, &scene.archive, &plan);
        scene.cluster.elect(1);
        wait(5).await;
        assert_eq!(next.control.status().drilled, status.drilled);
    });
}

#[test]
fn the_leader_replaces_a_backup_in_which_a_verification_has_found_damage() {
    for is_restarted in [false, true] {
        simulate(async || {
            let plan = Plan { schedule: Schedule::Every(86_400), ..plan() };
            let mut scene = Scene::after(30, &plan).await;
            scene.bucket.damage(scene.bucket.names("log").await.last().unwrap(), Damage::Flip).await;
            crate::verify(&scene.archive, (None, false), scratch().path(), &mut |_, _, _| {}).await.unwrap();
            if is_restarted {
                scene.process = scene.cluster.start(0, &scene.archive, &plan);
            }
            scene.cluster.write();
            scene.process.control.flush().await.unwrap();
            scene.assert_newest_is_restored().await;
        });
    }
}

#[test]
fn a_paused_leader_that_stops_late_causes_no_conflict() {
    for unsaved in [0, 2] {
        simulate(async || {
            let scene = Scene::after(30, &plan()).await;
            let cluster = &scene.cluster;
            (0..unsaved).for_each(|_| cluster.write());
            cluster.pause(0, true);
            cluster.elect(1);
            cluster.write();
            cluster.start(1, &scene.archive, &plan()).control.flush().await.unwrap();
            scene.process.finish();
            wait(10).await;
            scene.assert_newest_is_restored().await;
        });
    }
}

#[test]
fn a_late_manifest_after_a_leader_change_causes_no_conflict() {
    simulate(async || {
        let mut scene = Scene::after(30, &plan()).await;
        let slow = scene.bucket.store.client(|| async {
            wait(100).await;
            false
        });
        let plan = Plan { schedule: Schedule::Every(86_400), ..plan() };
        let slow = Archive::of(&Objects::of(Arc::new(slow)), CLUSTER, Keys::default());
        scene.process = scene.cluster.start(0, &slow, &plan);
        scene.cluster.write();
        let before = scene.bucket.names("log").await;
        while scene.bucket.names("log").await == before {
            wait(10).await;
        }
        scene.cluster.elect(1);
        let _next = scene.cluster.start(1, &scene.archive, &plan);
        wait(700).await;
        scene.assert_newest_is_restored().await;
    });
}

#[test]
fn a_stopping_leader_distinguishes_a_copy_from_its_successor() {
    simulate(async || {
        let scene = Scene::after(30, &plan()).await;
        let copy = scene.cluster.cloned(5, 1);
        copy.elect(1);
        copy.start(1, &scene.archive, &plan()).control.flush().await.unwrap();
        scene.cluster.write();
        scene.process.finish();
        wait(10).await;
        let timelines = scene.timelines().await;
        assert!(
            timelines.len() == 2
                && timelines.iter().any(|timeline| timeline.last().index == scene.cluster.index())
        );
    });
}

#[test]
fn a_damaged_manifest_of_an_earlier_timeline_does_not_affect_the_latest_one() {
    simulate(async || {
        let Scene { bucket, archive, process, .. } = Scene::after(30, &plan()).await;
        drop(process);
        let first = Catalog::load(&archive).await.unwrap().timelines()[0].newest().log.last().unwrap().first;
        let earlier = bucket.names("manifest").await;
        // An increment of the earlier timeline begins where the new timeline ends.
        let new = Cluster::new(9, 1, bucket.began);
        (new.index() + 1..first).for_each(|_| new.write());
        new.start(0, &archive, &plan()).control.back_up().await.unwrap();
        for name in earlier {
            bucket.damage(&name, Damage::Flip).await;
        }
        assert_eq!(restore(&archive, Until::Newest.into()).await.unwrap().1, new.last());
    });
}

#[test]
fn an_idle_cluster_keeps_its_full_backup_and_its_times_stay_restorable() {
    simulate(async || {
        let scene = Scene::after(100, &plan()).await;
        wait(1_000).await;
        let before = scene.bucket.names("").await.len();
        wait(1_800).await;
        assert_eq!(scene.bucket.names("").await.len(), before);
        let (_, state) =
            restore(&scene.archive, Until::Time(scene.cluster.time() - 305).into()).await.unwrap();
        assert_eq!(state, scene.cluster.last());
        let full = scene.process.control.back_up().await.unwrap();
        assert_eq!(crate::find(&scene.archive, Until::Newest.into()).await.unwrap().route.full, full);
        let follower = scene.cluster.start(1, &scene.archive, &plan());
        assert!(follower.control.back_up().await.unwrap_err().to_string().contains("not the leader"));
    });
}

#[test]
fn a_stopping_leader_writes_a_last_increment() {
    simulate(async || {
        let scene = Scene::after(30, &plan()).await;
        scene.cluster.write();
        scene.process.finish();
        wait(1).await;
        scene.assert_newest_is_restored().await;
    });
}

#[test]
fn a_log_that_is_gone_counts_as_a_gap_in_the_same_timeline() {
    simulate(async || {
        let scene = Scene::after(30, &plan()).await;
        let lost = scene.cluster.index() + 2;
        (0..5).for_each(|_| scene.cluster.write());
        scene.cluster.drop_log();
        scene.cluster.write_for(60).await;
        wait(45).await;
        let status = scene.process.control.status();
        assert_eq!((status.gaps_found, status.failures, scene.timelines().await.len()), (1, 0, 1));
        assert_eq!(status.gaps, scene.timelines().await[0].gaps(&Default::default()));
        assert!(scene.refusal(Until::Entry(lost)).await.contains("no backup covers it"));
        scene.assert_newest_is_restored().await;
    });
}

#[test]
fn increments_continue_while_full_backups_fail() {
    simulate(async || {
        let scene = Scene::after(30, &plan()).await;
        scene.cluster.fail_full_backups();
        scene.cluster.write_for(300).await;
        wait(25).await;
        assert!(scene.process.control.status().failures > 0);
        scene.assert_newest_is_restored().await;
    });
}

#[test]
fn a_second_restore_passes_the_revisions_of_the_first() {
    const BILLION: u64 = 1_000_000_000;
    for (revision, highest, bump) in
        [(5, 5, 1), (5, 90_000, 1), (2, 1_000_000_030, 2), (90_000, 1_000_000_030, 2)]
    {
        assert_eq!(crate::default_bump(revision, highest), bump * BILLION, "{revision} of {highest}");
    }
}

#[test]
fn after_a_clock_was_ahead_each_time_is_exact_or_listed_as_unknown() {
    for offset in [15, 200, -15, 3_000_000_000] {
        simulate(async || {
            let scene = Scene::after(30, &plan()).await;
            let cluster = &scene.cluster;
            for (offset, seconds) in [(0, 10), (offset, 30), (0, 300)] {
                cluster.set_clock(0, offset);
                cluster.write_for(seconds).await;
            }
            scene.process.control.flush().await.unwrap();
            let timeline = scene.timelines().await.remove(0);
            let [range] = timeline.ranges(&Default::default())[..] else { panic!("no gap") };
            let unknown = timeline.unknown_times(range);
            assert!(unknown.last().is_some_and(|(_, until)| *until < range.1.time - 30), "{unknown:?}");
            for time in (range.0.time + 2..=range.1.time).step_by(2) {
                let is_listed = unknown.iter().any(|(from, until)| (*from..=*until).contains(&time));
                match crate::find(&scene.archive, Until::Time(time).into()).await {
                    Ok(found) => assert!(
                        (cluster.revision_at(time - 2)..=cluster.revision_at(time))
                            .contains(&found.moment.revision),
                        "{offset} at {time}"
                    ),
                    Err(error) => assert!(is_listed, "{offset} at {time}: {error}"),
                }
            }
        });
    }
}

#[test]
fn a_manifest_that_is_lost_with_its_marker_is_noticed_by_its_increment() {
    simulate(async || {
        let Scene { bucket, archive, cluster, process } = Scene::after(30, &plan()).await;
        cluster.write();
        process.control.flush().await.unwrap();
        drop(process);
        let end = Catalog::load(&archive).await.unwrap().timelines().remove(0).end;
        for folder in ["manifest", "published"] {
            bucket.damage(&format!("{folder}/{}", end.name.file), Damage::Delete).await;
        }
        let why = crate::find(&archive, Until::Newest.into()).await.unwrap_err().to_string();
        assert!(why.contains(&end.manifest.log.last().unwrap().name), "{why}");
        let verified = crate::verify(&archive, (None, false), scratch().path(), &mut |_, _, _| {}).await;
        assert_eq!(verified.unwrap().problems, [why]);
        crate::find(&archive, Until::Entry(cluster.index() - 1).into()).await.unwrap();
    });
}

#[test]
fn a_restore_waits_for_the_source_of_a_fresh_copy() {
    let cases = [(false, false), (true, false), (true, true)];
    for ((is_clone, has_stopped), kind) in
        cases.into_iter().flat_map(|case| [0, 1, 2].map(|kind| (case, kind)))
    {
        simulate(async || {
            let scene = Scene::after(30, &plan()).await;
            scene.process.control.flush().await.unwrap();
            let before = Until::Time(EPOCH + 10);
            if has_stopped {
                scene.process.finish();
                wait(1).await;
            }
            let copy =
                if is_clone { scene.cluster.cloned(5, 1) } else { Cluster::new(5, 1, scene.bucket.began) };
            while copy.last().revision <= scene.cluster.last().revision {
                copy.write();
            }
            let process = copy.start(0, &scene.archive, &plan());
            process.control.back_up().await.unwrap();
            wait(3).await;
            process.control.flush().await.unwrap();
            crate::search::settle(&scene.archive, before.into(), |_| {
                panic!("the copy does not have this time")
            })
            .await
            .unwrap();
            let until =
                [Until::Newest, Until::Time(copy.time() - 1), Until::Revision(copy.last().revision)][kind];
            let mut has_waited = false;
            crate::search::settle(&scene.archive, until.into(), |_| has_waited = true).await.unwrap();
            let is_refused =
                matches!(crate::find(&scene.archive, until.into()).await, Err(Error::Ambiguous(_)));
            assert_eq!((has_waited, is_refused), (!has_stopped, !has_stopped), "{until:?}");
        });
    }
}

#[test]
fn restoring_a_state_of_a_copy_requires_its_timeline() {
    for is_retired in [true, false] {
        simulate(async || {
            let Scene { bucket, archive, cluster, process } = Scene::after(30, &plan()).await;
            let copy = Cluster::new(5, 1, bucket.began);
            let staging = copy.start(0, &archive, &plan());
            tokio::join!(copy.write_for(45), cluster.write_for(45));
            let timeline = process.control.status().conflicts[0];
            drop(process);
            copy.write_for(200).await;
            staging.control.flush().await.unwrap();
            drop(staging);
            let moments = [Until::Time(copy.time() - 20), Until::Revision(copy.last().revision)];
            if is_retired {
                crate::retire(&archive, timeline, |_| {}).await.unwrap();
            } else {
                let restored = Cluster::new(6, 2, bucket.began);
                restored.start(0, &archive, &plan()).control.back_up().await.unwrap();
            }
            for until in moments {
                let why = crate::find(&archive, until.into()).await.unwrap_err().to_string();
                assert!(
                    why.contains(&timeline.to_string()) && why.contains("retired") == is_retired,
                    "{why}"
                );
                crate::find(&archive, Wanted { timeline: Some(timeline), until }).await.unwrap();
            }
        });
    }
}

#[test]
fn a_timeline_without_a_full_backup_is_neither_skipped_nor_are_its_revisions_repeated() {
    simulate(async || {
        let Scene { bucket, archive, cluster: old, process } = Scene::after(30, &plan()).await;
        drop(process);
        let new = Cluster::new(9, 1, bucket.began);
        while new.last().revision <= old.last().revision {
            new.write();
        }
        new.fail_full_backups();
        let process = new.start(0, &archive, &plan());
        wait(5).await;
        drop(process);
        let timeline = Catalog::load(&archive).await.unwrap().timelines()[0].id;
        let why = crate::find(&archive, Until::Newest.into()).await.unwrap_err().to_string();
        assert!(
            why.contains("a later timeline began") && why.contains(&format!("--timeline {timeline}")),
            "{why}"
        );
        let (found, state) =
            restore(&archive, Wanted { timeline: Some(timeline), until: Until::Newest }).await.unwrap();
        assert_eq!((state, found.highest_revision), (old.last(), new.last().revision));
        // The other cluster was only a copy.
        old.start(0, &archive, &plan()).control.flush().await.unwrap();
        crate::find(&archive, Until::Newest.into()).await.unwrap();
    });
}

#[test]
fn a_marker_that_arrives_after_its_manifest_was_deleted_reports_no_loss() {
    simulate(async || {
        let Scene { bucket, archive, cluster, process } = Scene::after(300, &plan()).await;
        drop(process);
        let pruned = Catalog::load(&archive).await.unwrap().timelines().remove(0).entries.remove(1);
        let marker = format!("published/{}", pruned.name.file);
        bucket.damage(&marker, Damage::Delete).await;
        Surplus::named(&archive, &pruned.manifest.full.name).await.unwrap().delete(&archive).await.unwrap();
        bucket.put(&marker, Vec::new()).await;
        let verified = crate::verify(&archive, (None, true), scratch().path(), &mut |_, _, _| {}).await;
        assert_eq!(verified.unwrap().problems, [""; 0]);
        let _process = cluster.start(0, &archive, &plan());
        wait(5).await;
        assert!(!bucket.names("published").await.contains(&marker), "the next leader removes it");
    });
}

/// Writes `manifest` as the first release would, in a history of its own or not.
async fn write_as_first_release(bucket: &Bucket, manifest: &Manifest, history: u32) {
    let manifest = Manifest { history, after: Default::default(), ..manifest.clone() };
    let bytes = serde_json::to_vec(&manifest).unwrap();
    let full = manifest.full.index;
    let last = manifest.end().index;
    let sum = crate::manifest::digest(&bytes);
    bucket
        .put(&format!("manifest/{history:04}-{full:020}-{last:020}-0000000001-{}.json", &sum[..16]), bytes)
        .await;
}

#[test]
fn pruning_and_new_timelines_of_the_first_release_are_recognized() {
    simulate(async || {
        let Scene { bucket, archive, cluster, process } = Scene::after(200, &plan()).await;
        drop(process);
        let mut newest = Catalog::load(&archive).await.unwrap().timelines()[0].newest().clone();
        // It deletes manifests, but knows no markers.
        for name in bucket.names("manifest").await {
            bucket.damage(&name, Damage::Delete).await;
        }
        write_as_first_release(&bucket, &newest, 0).await;
        let own = format!("0000-{:020}", newest.full.index);
        for name in bucket.names("published").await.iter().filter(|name| name.contains(&own)) {
            bucket.damage(name, Damage::Delete).await;
        }
        let catalog = Catalog::load(&archive).await.unwrap();
        assert!(catalog.broken.is_empty() && !catalog.pruned.is_empty(), "{:?}", catalog.broken);
        let process = cluster.start(0, &archive, &plan());
        wait(45).await;
        drop(process);
        assert_eq!(Catalog::load(&archive).await.unwrap().pruned, []);

        // A downgrade by a restore.
        newest.full.time = cluster.time() + 1;
        write_as_first_release(&bucket, &newest, 1).await;
        let timelines = Catalog::load(&archive).await.unwrap().timelines();
        assert_eq!(timelines.iter().map(|timeline| timeline.is_latest).collect::<Vec<_>>(), [false, true]);
    });
}

#[test]
fn a_new_leader_reports_only_an_unshared_folder_at_once() {
    for is_shared in [true, false] {
        simulate(async || {
            let scene = Scene::after(10, &plan()).await;
            let own = Bucket::new().archive(Keys::default());
            let next = scene.cluster.start(1, if is_shared { &scene.archive } else { &own }, &plan());
            let _third = scene.cluster.start(2, &scene.archive, &plan());
            wait(1).await;
            // As a leader of an earlier release may have done just now.
            scene.bucket.damage("member/0000000000000002", Damage::Delete).await;
            scene.cluster.elect(1);
            wait(4).await;
            assert_eq!(next.control.status().unregistered, if is_shared { vec![] } else { vec![0, 2] });
        });
    }
}

#[test]
fn a_member_is_reported_only_while_it_has_another_folder() {
    simulate(async || {
        let scene = Scene::after(10, &plan()).await;
        let unregistered = || scene.process.control.status().unregistered;
        let [_second, third] = [1, 2].map(|id| scene.cluster.start(id, &scene.archive, &plan()));
        wait(35).await;
        for name in scene.bucket.names("member").await {
            scene.bucket.damage(&name, Damage::Delete).await;
        }
        for _ in 0..1_000 {
            assert!(unregistered().is_empty());
            wait(1).await;
        }
        third.finish();
        scene.cluster.pause(2, true);
        wait(2).await;
        scene.cluster.pause(2, false);
        let _moved = scene.cluster.start(2, &Bucket::new().archive(Keys::default()), &plan());
        wait(15).await;
        assert_eq!(unregistered(), [2]);
    });
}
