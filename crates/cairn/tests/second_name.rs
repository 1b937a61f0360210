//! Scripts for etcd find the data at `member/snap/db`.
#![allow(clippy::unwrap_used)]

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use testkit::{Member, Signal, etcd_binaries, output, wait_until};

use crate::starts::{CAIRN, Machine};

const AS_ETCD: &str = "$0 etcd $@";
const NAME: &str = "a.etcd/member/snap/db";
const DATABASE: &str = "a.etcd/member/cairn.redb";

fn is_linked(machine: &Machine) -> bool {
    let inode = |name| machine.path(name).symlink_metadata().ok().map(|file| (file.ino(), file.nlink()));
    inode(NAME).is_some_and(|(_, names)| names == 2) && inode(NAME) == inode(DATABASE)
}

/// A stopped member with the value `kept`.
fn stopped(line: &str) -> Machine {
    let machine = Machine::new("a");
    let running = machine.start(line);
    machine.put("kept");
    machine.cairn("snapshot save saved.db");
    running.signal(Signal::TERM).unwrap();
    running.wait().unwrap();
    machine
}

fn shell(machine: &Machine, line: &str) {
    output(Command::new("sh").args(["-c", line]).current_dir(machine.path("")));
}

fn assert_serves_linked(machine: &Machine, case: &str) {
    let _running = machine.start("$0 $@");
    assert!(machine.value() == "kept" && is_linked(machine), "{case}");
}

fn restore(machine: &Machine, command: &str) -> String {
    fs::remove_dir_all(machine.path("a.etcd")).unwrap();
    let peer = machine.member.advertised();
    machine
        .cairn(&format!("{command} --name=a --initial-cluster=a={peer} --initial-advertise-peer-urls={peer}"))
}

#[test]
fn only_a_member_that_scripts_for_etcd_may_manage_has_the_file() {
    let machine = stopped("$0 $@");
    assert!(!machine.path(NAME).exists());
    restore(&machine, "snapshot restore saved.db");
    drop(machine.start("$0 $@"));
    assert!(!machine.path(NAME).exists());
    fs::write(machine.path(NAME), "").unwrap();
    assert_serves_linked(&machine, "an empty marker");
    for program in ["etcdutl", "etcdctl"] {
        let log = restore(&machine, &format!("{program} snapshot restore saved.db"));
        assert!(is_linked(&machine), "{log}");
        assert_serves_linked(&machine, program);
    }
    machine.cairn("migrate export --in-place --data-dir a.etcd");
    assert!(!fs::read(machine.path(NAME)).unwrap().starts_with(b"redb"));
    assert_serves_linked(&machine, "a conversion");
    shell(&machine, &format!("rm {NAME} a.etcd/member/second-name"));
    assert_serves_linked(&machine, "a conversion by an earlier release");
    assert!(is_linked(&stopped(AS_ETCD)));
}

#[test]
fn every_copy_of_the_file_has_the_data() {
    for copy in [format!("cp -a {NAME} db"), "tar -C a.etcd/member/snap -c db | tar -x".to_owned()] {
        let machine = stopped(AS_ETCD);
        shell(&machine, &copy);
        let log = restore(&machine, "etcdutl snapshot restore db --skip-hash-check");
        assert_serves_linked(&machine, &log);
    }
}

/// Replaces `member/snap` and `member/wal` by those in another directory, as runbooks for etcd do.
fn put_back(machine: &Machine, from: &str) {
    shell(
        machine,
        &format!("rm -rf a.etcd/member/snap a.etcd/member/wal && cp -R {from}/snap {from}/wal a.etcd/member"),
    );
}

/// The databases that a start has moved aside.
fn replaced(machine: &Machine) -> usize {
    let entries = fs::read_dir(machine.path("a.etcd")).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| !path.ends_with("member") && path.join("cairn.redb").exists()).count()
}

fn run_and_stop(machine: &Machine, value: &str) {
    let running = machine.start(AS_ETCD);
    machine.put(value);
    running.signal(Signal::TERM).unwrap();
    running.wait().unwrap();
}

#[test]
fn a_copy_of_snap_and_wal_is_the_member_wherever_it_is_put_back() {
    let machine = stopped(AS_ETCD);
    shell(&machine, "mkdir copy && cp -R a.etcd/member/snap a.etcd/member/wal copy");
    run_and_stop(&machine, "later");
    put_back(&machine, "copy");
    assert_serves_linked(&machine, "over a later state");
    assert_eq!(replaced(&machine), 1);

    shell(&machine, "rm -r a.etcd");
    run_and_stop(&machine, "another history");
    put_back(&machine, "copy");
    assert_serves_linked(&machine, "over a new installation");
    assert_eq!(replaced(&machine), 1);

    shell(&machine, "rm -r a.etcd && mkdir -p a.etcd/member");
    put_back(&machine, "copy");
    assert_serves_linked(&machine, "into an empty directory");
}

#[test]
fn the_folders_of_a_restore_and_of_etcd_replace_the_members() {
    let machine = stopped(AS_ETCD);
    let peer = machine.member.advertised();
    machine.cairn(&format!(
        "etcdutl snapshot restore saved.db --data-dir=restored --name=a --initial-cluster=a={peer} \
         --initial-advertise-peer-urls={peer}"
    ));
    machine.cairn("migrate export --data-dir a.etcd --to exported");
    run_and_stop(&machine, "later");
    put_back(&machine, "exported/member");
    assert_serves_linked(&machine, "etcd's folders");
    run_and_stop(&machine, "later");
    shell(
        &machine,
        "rm -r a.etcd/member/snap a.etcd/member/wal && mv restored/member/snap restored/member/wal a.etcd/member",
    );
    shell(&machine, "rm restored/member/cairn.redb");
    // A verdict against the former data does not hold for the restored ones.
    fs::write(machine.path("a.etcd/member/outdated"), "").unwrap();
    assert_serves_linked(&machine, "a restore");
    let origin = |dir: &str| fs::read(machine.path(dir).join("member/origin")).unwrap();
    assert_eq!(origin("a.etcd"), origin("restored"));
}

#[test]
fn emptying_snap_and_wal_empties_the_member_but_a_missing_wal_does_not() {
    let machine = stopped(AS_ETCD);
    shell(&machine, "mv a.etcd/member/wal unmounted && mkdir a.etcd/member/wal");
    let (_, log) = machine.spawn(CAIRN, AS_ETCD).refusal().unwrap();
    assert!(log.contains("holds no write-ahead log"), "{log}");
    shell(
        &machine,
        &format!("rm {NAME} && rmdir a.etcd/member/wal && ln -s ../../missing a.etcd/member/wal"),
    );
    let (_, log) = machine.spawn(CAIRN, AS_ETCD).refusal().unwrap();
    assert!(log.contains("holds no write-ahead log"), "{log}");
    shell(&machine, "rm a.etcd/member/wal");
    let _running = machine.start(AS_ETCD);
    assert_eq!((machine.cairn("ctl get key").as_str(), replaced(&machine)), ("", 1));
}

#[test]
fn a_database_is_refused_with_the_wal_of_another_history() {
    let machine = stopped("$0 $@");
    shell(&machine, "mv a.etcd first");
    let running = machine.start("$0 $@");
    (0..5).for_each(|_| machine.put("another history"));
    drop(running);
    shell(
        &machine,
        "mv a.etcd second && cp -R first a.etcd && rm -r a.etcd/member/wal && cp -R second/member/wal a.etcd/member",
    );
    let (_, log) = machine.spawn(CAIRN, "$0 $@").refusal().unwrap();
    assert!(log.contains("belongs to another history"), "{log}");
    assert!(
        machine.cairn("migrate export --in-place --data-dir a.etcd").contains("belongs to another history")
    );
    shell(&machine, &format!("cp {DATABASE} copy.db"));
    restore(&machine, "snapshot restore copy.db");
    let _running = machine.start("$0 $@");
    assert_eq!(machine.value(), "kept");
}

#[test]
fn a_start_links_the_file_again_and_deletes_no_other_state() {
    let machine = stopped(AS_ETCD);
    let others = || fs::read_dir(machine.path("a.etcd/member/snap")).unwrap().count() - 1;
    shell(&machine, &format!("cp {NAME} old.db && mv a.etcd original && cp -R original a.etcd"));
    assert_serves_linked(&machine, "a copy of the directory");
    assert_eq!(others(), 0);
    shell(&machine, &format!("mv old.db {NAME}"));
    assert_serves_linked(&machine, "a backup");
    assert_eq!(others(), 1);

    shell(
        &machine,
        &format!("mv {NAME} last.db && rm -r a.etcd && mkdir -p a.etcd/member/snap && mv last.db {NAME}"),
    );
    let (_, log) = machine.spawn(CAIRN, "$0 etcd $@ --force-new-cluster").refusal().unwrap();
    assert!(log.contains(&format!("cairn snapshot restore {NAME}")), "{log}");
}

#[test]
fn a_defragmentation_leaves_no_name_of_the_old_file() {
    let machine = stopped(AS_ETCD);
    let check = |command: &str| {
        let old = File::open(machine.path(NAME)).unwrap();
        let log = machine.cairn(command);
        assert!(old.metadata().unwrap().nlink() == 0 && is_linked(&machine), "{log}");
    };
    check("etcdutl defrag --data-dir a.etcd");
    let _running = machine.start(AS_ETCD);
    check("ctl defrag");
}

#[test]
fn the_name_follows_a_snapshot_from_the_leader() {
    let leader = stopped("$0 $@");
    let mut joiner = Machine::new("b");
    // The log of a restored member lacks its state.
    restore(&leader, "snapshot restore saved.db");
    let _leader = leader.start("$0 $@ --auto-promote --auto-replace");
    joiner.member.initial_cluster.clear();
    let join = format!("--data-dir=a.etcd --join={} --cluster-size=1", leader.member.advertised());
    let running = joiner.spawn(CAIRN, &format!("{AS_ETCD} {join}"));
    assert!(joiner.value() == "kept" && is_linked(&joiner));
    assert!(running.log().concat().contains("snapshot"), "{}", running.log_tail());
}

#[test]
fn a_repair_under_any_name_links_the_new_database() {
    is_repaired_after(&format!("rm {DATABASE} {NAME}"));
}

#[test]
fn a_database_with_a_damaged_header_is_not_mistaken_for_etcds() {
    is_repaired_after(&format!("dd if=/dev/zero of={DATABASE} bs=4096 count=1 conv=notrunc"));
}

#[test]
fn a_snapshot_that_is_copied_over_the_file_can_be_restored_from_there() {
    let machine = stopped(AS_ETCD);
    shell(&machine, &format!("cp saved.db {NAME}"));
    let (_, log) = machine.spawn(CAIRN, "$0 etcd $@ --force-new-cluster").refusal().unwrap();
    assert!(log.contains(&format!("cairn snapshot restore {NAME} --data-dir NEW")), "{log}");
    let log = machine.cairn(&format!("snapshot restore {NAME} --data-dir NEW"));
    assert!(machine.path("NEW/member/cairn.redb").exists(), "{log}");
}

fn is_repaired_after(damage: &str) {
    let mut machines = ["a", "b", "c"].map(Machine::new);
    Member::form_cluster(machines.iter_mut().map(|machine| &mut machine.member));
    let mut running = Vec::from_iter(machines.iter().map(|one| one.spawn(CAIRN, "$0 etcd $@ --auto-repair")));
    let [a, ..] = &machines;
    a.put("kept");
    wait_until("it can be repaired", || a.path("a.etcd/member/repair.json").exists());
    running.remove(0);
    shell(a, damage);
    let _repaired = a.spawn(CAIRN, "$0 $@ --auto-repair");
    wait_until("it is repaired", || is_linked(a) && a.cairn("ctl get key --print-value-only") == "kept\n");
}

#[test]
#[ignore = "needs etcd"]
fn etcd_changes_nothing_if_it_is_started_by_mistake() {
    let machine = stopped(AS_ETCD);
    shell(&machine, "cp -a a.etcd before");
    for line in ["$0 $@", "$0 $@ --force-new-cluster"] {
        assert!(!machine.spawn(etcd_binaries().join("etcd"), line).wait().unwrap().success());
        shell(&machine, "diff -r before a.etcd >&2");
    }
    assert_serves_linked(&machine, "after etcd");
}
