//! What clients and operators see of a member whose keys differ from those of the majority.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::process::Command;

use backend::{Backend, Storage};
use testkit::{Member, Process, Signal, output, wait_until};

use crate::starts::{CAIRN, Machine};

fn stop(process: Process) {
    process.signal(Signal::TERM).unwrap();
    process.wait().unwrap();
}

/// Three running members with this line. The last one has lost a key while it was stopped.
fn with_lost_key(line: &str) -> ([Machine; 3], Vec<Process>) {
    let mut machines = ["a", "b", "c"].map(Machine::new);
    Member::form_cluster(machines.iter_mut().map(|machine| &mut machine.member));
    let mut running = Vec::from(machines.each_ref().map(|machine| machine.spawn(CAIRN, line)));
    let last = &machines[2];
    wait_until("a put succeeds", || last.cairn("ctl put lost 1") == "OK\n");
    last.put("1");
    if line.contains("--backup-url") {
        wait_until("there is a backup", || last.cairn("backup now").contains("revision"));
    }
    stop(running.remove(2));
    let store = Storage::File(last.path("c.etcd/member/cairn.redb"));
    let store = Backend::open(store, backend::Options::default()).unwrap();
    store.delete_rows(vec![backend::row_key(2, 0)]);
    store.flush_all().unwrap();
    drop(store);
    running.push(last.spawn(CAIRN, line));
    (machines, running)
}

fn files(directory: &Path) -> String {
    output(Command::new("find").arg(directory).args(["-type", "f"]))
}

#[test]
fn clients_use_the_other_members_and_its_data_can_be_saved_but_is_not_backed_up() {
    let backups = tempfile::tempdir().unwrap();
    let ([a, b, c], mut running) =
        with_lost_key(&format!("$0 $@ --backup-url=file://{}", backups.path().display()));
    wait_until("it refuses", || c.cairn("put key 2").contains("this member serves no keys"));
    let status = a.cairn("status");
    assert!(
        status.contains("Member c has different data") && status.contains("cairn member remove"),
        "{status}"
    );
    let all = [&c, &b, &a].map(|machine| machine.member.client.url()).join(",");
    let with_all = |line: &str| {
        output(Command::new(CAIRN).args(line.split(' ')).arg("--endpoints").arg(&all).env_clear())
    };
    for _ in 0..6 {
        assert_eq!(with_all("ctl get lost --print-value-only").trim(), "1");
        assert_eq!(with_all("ctl put key 3").trim(), "OK");
        assert_eq!(with_all("get lost --print-value-only").trim(), "1");
        assert_eq!(with_all("put key 3").trim(), "OK");
    }
    assert_eq!(a.cairn("ctl alarm list"), "");
    let back = a.cairn("migrate cluster --back --dry-run");
    assert!(back.contains("have different data") && !back.contains("STOP"), "{back}");
    let refusal = c.cairn("snapshot save saved.db");
    assert!(
        refusal.contains("`cairn snapshot save --force FILE`") && !c.path("saved.db").exists(),
        "{refusal}"
    );
    assert!(a.cairn("snapshot save healthy.db").contains("Snapshot saved"));
    c.cairn("snapshot save --force saved.db");
    assert!(c.path("saved.db").exists());

    wait_until("the leader adds a full backup", || {
        let manifests = output(Command::new("grep").args(["-rl", r#""extra": *true"#]).arg(backups.path()));
        !manifests.is_empty()
    });

    // Any other member would upload the last writes when it stops.
    let outvoted = running.remove(2);
    drop(running);
    let before = files(backups.path());
    stop(outvoted);
    let after = files(backups.path());
    assert_eq!(after.lines().find(|file| !before.contains(file)), None);
}

#[test]
fn a_check_of_the_cluster_finds_it_by_its_hash() {
    let ([a, _b, c], _running) = with_lost_key("$0 $@");
    wait_until("it refuses", || c.cairn("put key 2").contains("this member serves no keys"));
    let check = a.cairn("check cluster");
    let line = check.lines().find(|line| line.starts_with("WRONG  data: ")).expect(&check);
    let [a, b, c] = ["a: ", "b: ", "c: "].map(|name| &line.rsplit_once(name).expect(line).1[..8]);
    assert!(a == b && a != c && check.contains("Replace the member whose hash differs"), "{check}");
}

#[test]
fn auto_repair_replaces_it() {
    let ([_a, _b, c], _running) = with_lost_key("$0 $@ --auto-repair");
    wait_until("it has the key", || c.cairn("ctl get lost --print-value-only") == "1\n");
    assert!(!c.path("c.etcd/member/outvoted").exists());
}
