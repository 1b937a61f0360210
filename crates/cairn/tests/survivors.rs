//! A forced start and a promotion keep the writes that have survived, and repeat no revision.
#![allow(clippy::unwrap_used)]

use std::net::TcpListener;
use std::process::Command;

use testkit::{Member, Process, etcd_binaries, output, wait_until};

use crate::starts::{CAIRN, Machine};

pub(crate) const FORCED: &str = "--force-new-cluster";
pub(crate) const SECRET: &str = "ETCD_CLUSTER_SECRET=the-secret-of-these-machines";
const BILLION: i64 = 1_000_000_000;

/// Founders that run with `line`, and have a key.
pub(crate) fn founded<const N: usize>(line: &str) -> ([Machine; N], Vec<Process>) {
    let mut machines: [Machine; N] = std::array::from_fn(|at| Machine::new(&format!("m{at}")));
    Member::form_cluster(machines.iter_mut().map(|machine| &mut machine.member));
    let running = machines.iter().map(|machine| machine.spawn(CAIRN, line)).collect();
    machines[0].put("old");
    machines.iter().for_each(|machine| assert_eq!(machine.value(), "old"));
    (machines, running)
}

pub(crate) fn revision(machine: &Machine) -> i64 {
    let response: serde_json::Value = serde_json::from_str(&machine.cairn("ctl get key -w json")).unwrap();
    response["header"]["revision"].as_i64().unwrap()
}

pub(crate) fn back_up(machines: &[&Machine]) {
    wait_until("a backup", || machines.iter().any(|one| !one.cairn("backup now").contains("Error")));
}

fn backup_flag(folder: &tempfile::TempDir) -> String {
    format!("--backup-url=file://{}", folder.path().display())
}

#[test]
fn a_forced_member_takes_the_writes_in_the_backups_and_leaves_one_history() {
    let folder = tempfile::tempdir().unwrap();
    let line = format!("$0 $@ {} --keep-history=1h --auto-promote --auto-replace", backup_flag(&folder));
    let ([a, b, c], mut running) = founded(&line);
    back_up(&[&a, &b, &c]);
    running.remove(0);
    b.put("saved");
    let lease = b.cairn("ctl lease grant 600").split(' ').nth(1).unwrap().to_owned();
    b.cairn(&format!("ctl put leased value --lease={lease}"));
    back_up(&[&b, &c]);
    let seen = revision(&b);
    drop(running);

    let forced = a.start(&format!("{line} {FORCED}"));
    assert_eq!((a.value(), revision(&a)), ("saved".to_owned(), seen + BILLION));
    assert!(a.cairn(&format!("ctl lease timetolive {lease} --keys")).contains("[leased]"));
    assert!(a.cairn(&format!("ctl get key --rev={seen}")).contains("has been compacted"));
    assert!(a.cairn("history key --values").contains("old"), "the kept history stays");
    drop(forced);
    let _running = a.start(&line);
    assert_eq!(revision(&a), seen + BILLION);

    let mut joiner = Machine::new("joiner");
    joiner.member.initial_cluster.clear();
    let _joined = joiner.start(&format!("{line} --join={} --cluster-size=1", a.member.advertised()));
    wait_until("it votes", || a.cairn("member list").matches(", false").count() == 2);
    assert_eq!((joiner.value(), revision(&joiner)), ("saved".to_owned(), seen + BILLION));
    back_up(&[&a, &joiner]);
    let listed = a.cairn(&format!("backup list file://{}", folder.path().display()));
    let timelines = Vec::from_iter(listed.lines().filter(|line| line.starts_with("timeline ")));
    assert!(timelines[1].contains(timelines[0].split(' ').nth(1).unwrap()), "{listed}");
}

#[test]
fn a_forced_cluster_whose_first_backup_comes_after_a_restart_is_the_one_to_restore() {
    let folder = tempfile::tempdir().unwrap();
    let line = format!("$0 $@ {}", backup_flag(&folder));
    let ([a, b, c], running) = founded(&line);
    back_up(&[&a, &b, &c]);
    drop(running);
    drop(a.start(&format!("$0 $@ {FORCED}")));
    let _running = a.start(&line);
    a.put("recovered");
    back_up(&[&a]);
    let said = a.cairn(&format!("restore file://{} --data-dir=restored", folder.path().display()));
    assert!(said.contains(&format!("revision {}", revision(&a))) && a.path("restored").exists(), "{said}");
}

#[test]
fn a_forced_member_fetches_a_running_members_writes_by_default() {
    let ([a, b, _c], mut running) = founded("$0 $@");
    running.remove(0);
    b.put("new");
    running.pop();
    let older = copy_of(&a);
    let _older = older.start(&format!("$0 $@ {FORCED} --force-new-cluster-drop-writes"));
    let _forced = a.start(&format!("$0 $@ {FORCED}"));
    assert_eq!([older.value(), a.value()], ["old", "new"]);
    assert!(revision(&older) > BILLION && revision(&a) > BILLION);
}

#[test]
fn a_forced_start_stops_beside_a_member_that_cannot_send_its_newer_writes() {
    let ([a, b, _c], mut running) = founded("$0 $@ --bcrypt-cost=4");
    running.remove(0);
    b.put("new");
    for step in ["user add root:secret", "user grant-role root root", "auth enable"] {
        assert!(!b.cairn(&format!("ctl {step}")).contains("Error"), "{step}");
    }
    running.pop();
    let (_, log) = a.spawn(CAIRN, &format!("$0 $@ {FORCED}")).refusal().unwrap();
    for part in [&b.member.advertised(), "start that member with", "add --force-new-cluster-drop-writes"] {
        assert!(log.contains(part), "{part}: {log}");
    }
    // It is still a member of its cluster.
    let _running = a.start("$0 $@");
    wait_until("it has the writes", || {
        a.cairn("ctl get key --print-value-only --user=root:secret") == "new\n"
    });
}

#[test]
#[ignore = "needs etcd"]
fn a_forced_start_stops_beside_a_member_of_etcd_that_has_newer_writes() {
    let mut machines = ["a", "b", "c"].map(Machine::new);
    Member::form_cluster(machines.iter_mut().map(|machine| &mut machine.member));
    let [a, b, c] = &machines;
    let etcd = b.spawn(etcd_binaries().join("etcd"), "$0 $@");
    let [own, other] = [a, c].map(|machine| machine.spawn(CAIRN, "$0 $@"));
    a.put("old");
    drop(own);
    b.put("new");
    drop(other);
    let (_, log) = a.spawn(CAIRN, &format!("$0 $@ {FORCED}")).refusal().unwrap();
    assert!(log.contains(&format!("the member at {} has newer writes", b.member.advertised())), "{log}");
    drop(etcd);
}

#[test]
fn one_of_two_voters_keeps_its_revisions_and_a_silent_bucket_holds_up_nothing() {
    let ([a, _b], running) = founded("$0 $@");
    let seen = revision(&a);
    drop(running);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let bucket = format!("s3://bucket?endpoint=http://{}&region=x", silent.local_addr().unwrap());
    let keys = "AWS_ACCESS_KEY_ID=id AWS_SECRET_ACCESS_KEY=key";
    let forced = a.start(&format!("{keys} $0 $@ {FORCED} '--backup-url={bucket}'"));
    assert!(forced.log().concat().contains("any newer writes in the backups are left out"));
    assert_eq!(revision(&a), seen);
    assert_eq!(a.cairn(&format!("ctl get key --rev={seen} --print-value-only")), "old\n");
}

#[test]
fn a_forced_copy_raises_its_revision_only_as_the_real_member() {
    let ([a, b, _c], mut running) = founded("$0 $@");
    a.put("last");
    running.remove(0);
    b.put("elsewhere");
    let look = Machine::new("look");
    let client = look.member.client.url();
    let peer = look.member.advertised();
    let line = format!(
        "$0 --data-dir={} {FORCED} --listen-peer-urls={peer} --listen-client-urls={client} \
         --advertise-client-urls={client}",
        a.path("m0.etcd").display()
    );
    for _ in 0..2 {
        let _looking = look.start(&line);
        assert_eq!(look.value(), "last");
        assert!(look.cairn("history key --values").contains("old") && revision(&look) < BILLION);
    }
    drop(running);
    let _member = a.start("$0 $@");
    assert!(a.value() == "last" && revision(&a) > BILLION);
}

/// A copy of a machine's data directory, on a machine with other addresses.
fn copy_of(original: &Machine) -> Machine {
    let copy = Machine::new("m0");
    output(Command::new("cp").arg("-R").args([original.path("m0.etcd"), copy.path("m0.etcd")]));
    copy
}

/// Forces an old copy of the first machine beside its running cluster, which has overwritten and compacted
/// the key.
fn an_old_copy_keeps_its_history<const N: usize>() {
    let folder = tempfile::tempdir().unwrap();
    let line = format!("$0 $@ {}", backup_flag(&folder));
    let (machines, mut running) = founded::<N>(&line);
    let original = &machines[0];
    original.put("copied");
    running.remove(0);
    let copy = copy_of(original);
    running.push(original.start(&line));
    original.put("mistake");
    original.cairn(&format!("ctl compact {}", revision(original)));
    back_up(&machines.each_ref());

    let (_, log) = copy.spawn(CAIRN, &format!("{line} {FORCED}")).refusal().unwrap();
    for part in ["its cluster has a leader", "--listen-peer-urls=", "--force-new-cluster-drop-writes"] {
        assert!(log.contains(part), "{part}: {log}");
    }
    let client = copy.member.client.url();
    let peer = copy.member.advertised();
    let _looking = copy.start(&format!(
        "$0 --data-dir=m0.etcd {FORCED} --listen-peer-urls={peer} --listen-client-urls={client} \
         --advertise-client-urls={client}"
    ));
    assert_eq!(copy.value(), "copied");
    assert!(copy.cairn("history key --values").contains("old"));
}

#[test]
fn a_forced_copy_takes_nothing_from_a_cluster_that_has_a_leader() {
    an_old_copy_keeps_its_history::<3>();
}

#[test]
fn a_forced_copy_ignores_the_backups_of_its_running_source() {
    an_old_copy_keeps_its_history::<1>();
}

#[test]
fn a_second_forced_survivor_is_refused_beside_the_first_one_and_beside_its_backups() {
    let folder = tempfile::tempdir().unwrap();
    let line = format!("{SECRET} $0 $@ {}", backup_flag(&folder));
    let ([a, b, c], running) = founded(&line);
    // A standby gives the cluster an incarnation, which the first forced start replaces.
    drop(standby("standby", &a, ""));
    back_up(&[&a, &b, &c]);
    drop(running);
    let first = a.start(&format!("{line} {FORCED}"));
    a.put("first");
    back_up(&[&a]);

    let (_, log) = b.spawn(CAIRN, &format!("{SECRET} $0 $@ {FORCED}")).refusal().unwrap();
    assert!(log.contains("member m0 has newer writes") && log.contains("keep using its cluster"), "{log}");
    drop(first);
    let (_, log) = b.spawn(CAIRN, &format!("{line} {FORCED}")).refusal().unwrap();
    assert!(log.contains("cairn restore --timeline"), "{log}");
    let _dropping = b.start(&format!("{line} {FORCED} --force-new-cluster-drop-writes"));
    assert!(b.value() == "old" && revision(&b) > 2 * BILLION);
}

#[test]
fn a_restored_snapshot_is_forced_beside_the_backups_of_a_raised_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let line = format!("$0 $@ {} {FORCED}", backup_flag(&folder));
    let ([a, _b, _c], running) = founded("$0 $@");
    a.cairn("snapshot save saved.db");
    drop(running);
    let forced = a.start(&line);
    a.put("later");
    back_up(&[&a]);
    drop(forced);
    std::fs::remove_dir_all(a.path("m0.etcd")).unwrap();
    let peer = a.member.advertised();
    let founders = &a.member.initial_cluster;
    a.cairn(&format!(
        "snapshot restore saved.db --name=m0 --initial-cluster={founders} --initial-advertise-peer-urls={peer}"
    ));
    let _restored = a.start(&line);
    assert_eq!(a.value(), "old");
}

/// A replica of `source`, and the line with which it runs.
pub(crate) fn standby(name: &str, source: &Machine, flags: &str) -> (Machine, String, Process) {
    let mut machine = Machine::new(name);
    machine.member.initial_cluster.clear();
    let line = format!("{SECRET} $0 $@ {flags} --replica-of={}", source.member.advertised());
    let running = machine.start(&line);
    assert_eq!(machine.value(), "old");
    (machine, line, running)
}

/// Starts a replica whose source is lost, and promotes it.
fn promoted(standby: &Machine, line: &str, flags: &str) -> Process {
    let running = standby.spawn(CAIRN, line);
    wait_until("it responds", || standby.cairn("ctl get key --consistency=s").contains("old"));
    let said = standby.cairn(&format!("replica promote{flags}"));
    assert!(said.contains("Promoted"), "{said}");
    running
}

#[test]
fn a_promotion_takes_the_writes_of_another_replica() {
    let ([member], running) = founded(&format!("{SECRET} $0 $@"));
    let (ahead, _, _follows) = standby("ahead", &member, "");
    let (behind, line, follows) = standby("behind", &member, "");
    let record = || std::fs::read_to_string(behind.path("behind.etcd/member/replica")).unwrap();
    wait_until("it knows the other replica", || record().contains(&ahead.member.advertised()));
    drop(follows);
    member.put("new");
    assert_eq!(ahead.value(), "new");
    drop(running);
    let _promoted = promoted(&behind, &line, " --failover");
    assert_eq!(behind.value(), "new");
}

#[test]
fn a_promotion_fetches_the_writes_in_the_backups_by_default() {
    let folder = tempfile::tempdir().unwrap();
    let ([member], running) = founded(&format!("{SECRET} $0 $@ {}", backup_flag(&folder)));
    back_up(&[&member]);
    let (first, first_line, _) = standby("first", &member, &backup_flag(&folder));
    let (second, second_line, _) = standby("second", &member, &backup_flag(&folder));
    member.put("new");
    back_up(&[&member]);
    drop(running);
    let running = promoted(&first, &first_line, " --failover --force");
    assert_eq!(first.value(), "new");
    drop(running);
    let _older = promoted(&second, &second_line, " --failover --drop-writes");
    assert_eq!(second.value(), "old");
}
