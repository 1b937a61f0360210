//! Members whose files are missing, or whose data directory has the right IDs and the wrong history.

use std::fs;
use std::path::Path;
use std::time::Duration;

use server::{Config, StartError};

use crate::availability::copy_directory;
use crate::support::{
    MemberSetup, RunningMember, join, ready, restart, start_cluster, start_cluster_with,
    start_cluster_with_elections, stop_all, wait_until,
};

const SEGMENT: &str = "member/wal/0000000000000000-0000000000000000.wal";
const DATABASE: &str = "member/cairn.redb";

/// Waits until each member has stored the IDs of the others' directories.
fn wait_until_acquainted(members: &[RunningMember]) {
    for running in members {
        let path = running.setup.data_dir.join("member/directory-ids");
        for other in members.iter().filter(|other| other.id() != running.id()) {
            let key = format!("\"{}\":", other.id());
            wait_until("the directory is known", || fs::read_to_string(&path).unwrap().contains(&key));
        }
    }
}

fn start_emptied(setup: &MemberSetup, cluster: &[MemberSetup]) -> RunningMember {
    fs::remove_dir_all(&setup.data_dir).unwrap();
    RunningMember::start(setup, setup.listen(), setup.config(cluster)).unwrap()
}

fn replace_directory(setup: &MemberSetup, image: &Path) {
    fs::remove_dir_all(&setup.data_dir).unwrap();
    copy_directory(image, &setup.data_dir);
}

fn expect_damage(mut running: RunningMember, words: &str) {
    let failure = running.failure();
    assert!(failure.contains(words) && running.member().damage().is_some(), "{failure}");
    running.stop_failed();
}

fn refusal(setup: &MemberSetup) -> StartError {
    RunningMember::start(setup, setup.listen(), setup.config(std::slice::from_ref(setup))).err().unwrap()
}

#[test]
fn an_image_from_the_time_of_a_single_voter_stops_whatever_its_term() {
    let directory = tempfile::tempdir().unwrap();
    let a = start_cluster(directory.path(), &["a"]).remove(0).stop();
    let image = directory.path().join("image");
    copy_directory(&a.data_dir, &image);
    let mut members = vec![restart(&a)];
    ready(&members);
    let (b, listener) = MemberSetup::new(directory.path(), "b");
    let urls = vec![b.url.clone()];
    // A learner first: a second voter takes the quorum away, and its start then waits for a request timeout.
    members[0]
        .run(move |member| async move { controllers::membership::add(&*member, &urls, true).await.unwrap() });
    members.push(join(&b, listener, &[a.clone(), b.clone()]).unwrap());
    ready(&members);
    let id = members[1].id();
    wait_until("it is promoted", || {
        members[0].run(move |member| async move {
            controllers::membership::promote(&*member, id, None).await.is_ok()
        })
    });
    wait_until("it knows of its vote", || !members[1].member().is_learner());
    wait_until_acquainted(&members);
    stop_all(members);

    for elections in [0, 5] {
        replace_directory(&a, &image);
        for _ in 0..elections {
            let alone = [restart(&a)];
            ready(&alone);
            stop_all(alone.into());
        }
        let other = restart(&b);
        let outdated = restart(&a);
        expect_damage(outdated, "the directory is an old image");
        other.stop();
        let error = refusal(&a);
        assert!(error.is_damage() && error.to_string().contains("member/outdated"), "{error}");
        assert!(fs::read_to_string(a.data_dir.join("member/repair.json")).unwrap().contains(&b.url));
    }
    fs::remove_file(a.data_dir.join("member/outdated")).unwrap();
    let kept = restart(&a);
    wait_until("the advice works", || kept.put("k", "v").is_ok());
    kept.stop();
}

#[test]
fn the_disk_of_an_earlier_cluster_stops_only_its_own_member() {
    for took_part in [true, false] {
        let directory = tempfile::tempdir().unwrap();
        let earlier = start_cluster_with_elections(directory.path(), &["a", "b", "c"], |config| config);
        // Its log is longer than the later ones.
        (0..20).for_each(|_| wait_until("it writes", || earlier[0].put("k", "old").is_ok()));
        wait_until_acquainted(&earlier);
        let setups = stop_all(earlier);
        let image = directory.path().join("image");
        copy_directory(&setups[0].data_dir, &image);
        let rebuilt = &setups[usize::from(!took_part)..];
        rebuilt.iter().for_each(|setup| fs::remove_dir_all(&setup.data_dir).unwrap());
        // No port is open before its member runs, so each finds the others down or new.
        let start =
            |setup: &MemberSetup| RunningMember::start(setup, setup.listen(), setup.config(&setups)).unwrap();
        let members: Vec<RunningMember> = rebuilt.iter().map(start).collect();
        wait_until("it writes", || members[0].put("k", "new").is_ok());
        wait_until_acquainted(&members);
        stop_all(members);

        replace_directory(&setups[0], &image);
        let foreign = restart(&setups[0]);
        let b = restart(&setups[1]);
        wait_until("both say why they elect no leader", || {
            [&foreign, &b].iter().all(|running| server::withheld_vote_reason(running.member()).is_some())
        });
        let majority = vec![b, restart(&setups[2])];
        expect_damage(foreign, "a majority of the voting members has a different cluster history");
        for running in &majority {
            wait_until("it serves", || running.get("k").is_ok_and(|value| value.as_deref() == Some("new")));
            assert!(running.member().damage().is_none() && !running.member().raft().is_recovering());
        }
        stop_all(majority);
    }
}

#[test]
fn an_emptied_member_does_not_elect_one_that_lags() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_cluster_with_elections(directory.path(), &["a", "b", "c"], |config| config);
    wait_until_acquainted(&members);
    let c = members.remove(2).stop();
    wait_until("a and b write", || members[0].put("k", "v").is_ok());
    let mut setups = stop_all(members);
    setups.push(c);

    let emptied = start_emptied(&setups[1], &setups);
    let lagging = restart(&setups[2]);
    let failures = || lagging.member().peers().status().iter().map(|peer| peer.sent_failures).sum::<u64>();
    wait_until("c has asked for votes", || {
        failures() >= 4 && server::withheld_vote_reason(lagging.member()).is_some()
    });
    assert_eq!(lagging.member().raft().leader(), 0);
    let complete = restart(&setups[0]);
    expect_damage(emptied, "was started with an emptied directory");
    wait_until("the write is there", || lagging.get("k").is_ok_and(|value| value.is_some()));
    stop_all(vec![complete, lagging]);
}

type Accident = fn(&Path);

const ACCIDENTS: [(&str, Accident); 4] = [
    ("deleted", |path| fs::remove_file(path).unwrap()),
    ("emptied", |path| fs::write(path, "").unwrap()),
    ("truncated", |path| fs::File::options().write(true).open(path).unwrap().set_len(100).unwrap()),
    ("replaced", |path| {
        fs::write(path.with_extension("other"), "other contents").unwrap();
        fs::rename(path.with_extension("other"), path).unwrap();
    }),
];

#[test]
fn a_missing_truncated_or_replaced_file_is_damage_at_the_start() {
    for (name, (what, accident)) in
        [SEGMENT, DATABASE].iter().flat_map(|name| ACCIDENTS.map(|one| (name, one)))
    {
        let directory = tempfile::tempdir().unwrap();
        let setup = start_cluster(directory.path(), &["a"]).remove(0).stop();
        accident(&setup.data_dir.join(name));
        let error = refusal(&setup);
        assert!(error.is_damage(), "{name} {what}: {error}");
        // What is left does not look like a new member either.
        [SEGMENT, DATABASE].iter().for_each(|name| _ = fs::remove_file(setup.data_dir.join(name)));
        assert!(refusal(&setup).is_damage(), "{name} {what}");
    }
}

#[test]
fn a_missing_truncated_or_replaced_file_is_damage_for_the_scrub() {
    for (name, (what, accident)) in
        [SEGMENT, DATABASE].iter().flat_map(|name| ACCIDENTS.map(|one| (name, one)))
    {
        let directory = tempfile::tempdir().unwrap();
        let settings = |config| Config { scrub_interval: Duration::from_millis(2), ..config };
        let running = start_cluster_with(directory.path(), &["a"], settings).remove(0);
        let member = running.member();
        member.backend().flush_all().unwrap();
        wait_until("a pass has ended", || member.metrics().scrub_finished.get() > 0);
        assert_eq!(member.damage(), None);
        accident(&running.setup.data_dir.join(name));
        wait_until(&format!("{name} is found {what}"), || member.damage().is_some());
        assert!(
            server::damage_advice(&**member).contains("snapshot save"),
            "a single member cannot be repaired"
        );
        running.stop_failed();
    }
}
