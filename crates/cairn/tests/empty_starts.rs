//! Members without data found no cluster beside its backups.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::net::TcpListener;

use tempfile::TempDir;
use testkit::{Member, Process, Signal, wait_until};

use crate::starts::{CAIRN, Machine};

const WAITS: &str = "waiting for a restore";

/// A folder for backups, its URL, and the line of a member that uses it.
fn folder() -> (TempDir, String, String) {
    let dir = tempfile::tempdir().unwrap();
    let url = format!("file://{}", dir.path().display());
    let line = format!("$0 $@ --unsafe-no-fsync --backup-url={url}");
    (dir, url, line)
}

fn back_up(machine: &Machine, value: &str) {
    machine.put(value);
    wait_until("a backup", || machine.cairn("backup now -w json").contains("\"revision\""));
}

fn lose(machine: &Machine, running: &Process) {
    running.signal(Signal::TERM).unwrap();
    running.wait().unwrap();
    fs::remove_dir_all(machine.path(&format!("{}.etcd", machine.member.name))).unwrap();
}

fn run_and_lose(machine: &Machine, line: &str, value: &str) {
    let running = machine.start(line);
    back_up(machine, value);
    lose(machine, &running);
}

fn waiting(machine: &Machine, line: &str) -> Process {
    let running = machine.spawn(CAIRN, line);
    wait_until(WAITS, || running.log().concat().contains(WAITS));
    running
}

/// The timeline after these words in a message.
fn timeline_after(text: &str, words: &str) -> String {
    let text = Vec::from_iter(text.split_whitespace()).join(" ");
    text.split_once(words).expect(&text).1[..16].to_owned()
}

fn restore(machine: &Machine, url: &str) -> String {
    let name = &machine.member.name;
    let peer = machine.member.advertised();
    machine.cairn(&format!(
        "restore {url} --name={name} --initial-cluster={name}={peer} --initial-advertise-peer-urls={peer}"
    ))
}

#[test]
fn a_member_waits_until_its_backups_are_restored_or_retired() {
    let machine = Machine::new("a");
    let (_dir, url, line) = folder();
    run_and_lose(&machine, &line, "kept");
    let running = waiting(&machine, &line);
    let status = machine.cairn("status");
    assert!(status.contains("--allow-empty-start"), "{status}");
    restore(&machine, &url);
    assert_eq!(machine.value(), "kept");
    back_up(&machine, "restored");
    lose(&machine, &running);

    let running = waiting(&machine, &line);
    machine
        .cairn(&format!("backup retire {} {url}", timeline_after(&running.log().concat(), "backup retire ")));
    assert_eq!(machine.value(), "");
    back_up(&machine, "new");
    lose(&machine, &running);
    run_and_lose(&machine, &format!("{line} --allow-empty-start"), "allowed");
    restore(&machine, &url);
    let _running = machine.start(&line);
    assert_eq!(machine.value(), "allowed");
}

#[test]
fn a_first_start_waits_until_it_can_read_the_backups_and_creates_a_missing_directory() {
    let machine = Machine::new("a");
    fs::write(machine.path("share"), "a file in place of the directory").unwrap();
    let running = machine.spawn(CAIRN, "$0 $@ --backup-url=file://$PWD/share/backups");
    wait_until("it waits", || running.log().concat().contains("waiting for the backups"));
    assert!(machine.cairn("status").contains("--ignore-unreadable-backups"));
    fs::remove_file(machine.path("share")).unwrap();
    back_up(&machine, "first");
    assert!(machine.path("share/backups").is_dir());
}

#[test]
fn a_late_initial_member_joins_once_the_others_run() {
    let mut machines = ["a", "b", "c"].map(Machine::new);
    let (_dir, _, line) = folder();
    Member::form_cluster(machines.iter_mut().map(|machine| &mut machine.member));
    let [a, b, late] = &machines;
    let running = [a, b].map(|machine| machine.spawn(CAIRN, &line));
    back_up(a, "kept");
    drop(running);
    let _late = waiting(late, &line);
    let _running = [a, b].map(|machine| machine.spawn(CAIRN, &line));
    assert_eq!(late.value(), "kept");
}

#[test]
fn join_waits_for_own_backups_under_another_id_only() {
    let [mut a, mut b, neighbour] = ["a", "b", "c"].map(Machine::new);
    let (_dir, url, line) = folder();
    run_and_lose(&a, &line, "kept");
    [a.member.initial_cluster, b.member.initial_cluster] = Default::default();
    let join = format!("{line} --join={},{} --cluster-size=2", a.member.advertised(), b.member.advertised());
    let first = a.spawn(CAIRN, &join);
    let _second = waiting(&b, &join);
    wait_until(WAITS, || first.log().concat().contains(WAITS));
    restore(&a, &url);
    assert_eq!(b.value(), "kept");
    drop(neighbour.start(&line));
}

#[test]
fn backups_found_after_an_empty_start_are_critical_and_need_timeline() {
    let machine = Machine::new("a");
    let (_dir, url, line) = folder();
    run_and_lose(&machine, &line, "kept");
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let running = machine.start(&format!(
        "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b $0 $@ --ignore-unreadable-backups \
         '--backup-url=s3://b?region=r&endpoint=http://{}'",
        silent.local_addr().unwrap()
    ));
    assert!(running.log().concat().contains("it has not responded yet"), "{}", running.log_tail());
    ["more", "than", "before"].into_iter().for_each(|value| machine.put(value));
    drop(running);
    let running = machine.start(&line);
    wait_until("the problem", || machine.cairn("status -w json").contains("BackupNotRestored"));
    assert!(machine.cairn("status").to_lowercase().contains("critical"));
    lose(&machine, &running);

    let unattended = machine.spawn(CAIRN, &format!("{line} --restore-if-empty"));
    wait_until("it asks", || unattended.log().concat().contains("(the older data)"));
    let older = timeline_after(&restore(&machine, &url), "--timeline ");
    restore(&machine, &format!("{url} --timeline={older}"));
    assert_eq!(machine.value(), "kept");
}
