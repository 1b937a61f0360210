//! What a member does with each combination of the files in its data directory. `state_files.txt` is the
//! record.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;

use server::{Config, StartError};

use crate::support::{MemberSetup, RunningMember, leader, start_cluster, stop_all, with_duties};

/// The files that give a reason to distrust the data, or that record an unfinished operation. Each list has
/// the alternatives for one file.
const COMBINED: [&[&str]; 5] = [
    &["lost-entries"],
    &["outdated", "outdated=text"],
    &["outvoted"],
    &["handed-over=7"],
    &["raise-revision=0"],
];

/// The files with contents. Each is tried alone: once damaged, and once unreadable.
const WITH_CONTENTS: [&str; 12] = [
    "origin",
    "directory-ids",
    "log-id",
    "outdated",
    "moments",
    "repair.json",
    "replica",
    "handed-over",
    "standbys",
    "former-sources",
    "raise-revision",
    "rejoin-token",
];

fn cases() -> Vec<Vec<String>> {
    let mut cases = vec![Vec::new()];
    for alternatives in COMBINED {
        let without = cases.clone();
        for file in alternatives {
            cases.extend(without.iter().map(|case| [&case[..], &[(*file).to_owned()]].concat()));
        }
    }
    for file in WITH_CONTENTS {
        cases.extend(["damaged", "unreadable"].map(|fault| vec![format!("{file}={fault}")]));
    }
    cases
}

fn create(member: &Path, file: &str) {
    let sealed = |json: &str| format!("{json}\n{:08x}\n", crc32c::crc32c(json.as_bytes()));
    let (name, kind) = file.split_once('=').unwrap_or((file, ""));
    let path = member.join(name);
    let _ = fs::remove_file(&path);
    match kind {
        // Reading a directory fails for root too.
        "unreadable" => fs::create_dir(path),
        "7" => fs::write(path, sealed("7")),
        "0" => fs::write(path, sealed(r#"{"highest":0,"parent":null}"#)),
        text => fs::write(path, text),
    }
    .unwrap();
}

/// Replaces the data directory by a copy of `original` that also has these files.
fn reset(setup: &MemberSetup, original: &Path, files: &[String]) {
    fs::remove_dir_all(&setup.data_dir).unwrap();
    testkit::output(Command::new("cp").arg("-R").args([original, &setup.data_dir]));
    files.iter().for_each(|file| create(&setup.data_dir.join("member"), file));
}

fn start(setup: &MemberSetup, config: Config) -> String {
    let describe = |running: RunningMember| {
        let member = running.member();
        let findings = [
            (member.raft().is_recovering(), " no-vote"),
            (member.gate().is_closed(), " no-keys"),
            (member.store().current_revision() > 1_000, " raised"),
        ];
        running.stop();
        findings.iter().filter(|(holds, _)| *holds).fold("runs".to_owned(), |text, (_, word)| text + word)
    };
    let repairing = with_duties(config.clone(), |duties| duties.auto_repair = true);
    let refused = |error: StartError| {
        if server::repair_after(&repairing, &error) { "repaired" } else { "refused" }.to_owned()
    };
    RunningMember::start(setup, setup.listen(), config).map_or_else(refused, describe)
}

#[test]
fn each_combination_of_files_has_its_recorded_decisions() {
    let directory = tempfile::tempdir().unwrap();
    let members = start_cluster(directory.path(), &["a", "b", "c"]);
    members[leader(&members)].put("key", "value").unwrap();
    members[0].get("key").unwrap();
    let setup = &stop_all(members)[0];
    // What a member with --auto-repair knows of its cluster.
    fs::write(setup.data_dir.join("member/repair.json"), r#"{"cluster":1,"member":2,"voters":3}"#).unwrap();
    let original = directory.path().join("original");
    testkit::output(Command::new("cp").arg("-R").args([&setup.data_dir, &original]));

    let forced = || with_duties(setup.config(&[]), |duties| duties.force_new_cluster = true);
    let default_urls = server::ControllerSettings::default().peer_urls;
    let look = || Config {
        peer_ports: vec![1],
        ..with_duties(forced(), |it| it.peer_urls.clone_from(&default_urls))
    };
    let mut record = "files | start | forced start | look at a copy | export\n".to_owned();
    // A start costs a tenth of a second, so only `SEEDS=all` and an update of the record try every case.
    let tries_all = ["SEEDS", "UPDATE_GOLDEN"].iter().any(|name| std::env::var_os(name).is_some());
    for files in cases().into_iter().step_by(if tries_all { 1 } else { 7 }) {
        write!(record, "{}", files.join(" ")).unwrap();
        for config in [setup.config(&[]), forced(), look()] {
            reset(setup, &original, &files);
            write!(record, " | {}", start(setup, config)).unwrap();
        }
        reset(setup, &original, &files);
        let exported =
            migrate::export_in_place(&setup.config(&[]).dir(), Default::default(), &mut |_, _, _| {});
        writeln!(record, " | {}", if exported.is_ok() { "exported" } else { "refused" }).unwrap();
    }
    if tries_all {
        return testkit::golden::file("tests/state_files.txt", &record);
    }
    for line in record.lines() {
        assert!(include_str!("state_files.txt").lines().any(|recorded| recorded == line), "{line}");
    }
}
