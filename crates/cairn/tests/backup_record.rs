//! A cluster knows where its backups are and how they are protected, also after a restart, a restore or a
//! promotion.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;
use testkit::{Process, Signal, wait_until};

use crate::starts::{CAIRN, Machine};
use crate::survivors::{FORCED, SECRET, back_up, founded, revision, standby};

const AWAY: &str = "this cluster's backups are not at --backup-url";
const IGNORE: &str = "--ignore-unreadable-backups";

/// A directory for backups, beside a key.
struct Location(TempDir);

impl Location {
    fn new() -> Location {
        let location = Location(tempfile::tempdir().unwrap());
        fs::write(location.0.path().join("key"), [b'k'; 32]).unwrap();
        location
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("backups")
    }

    fn url(&self) -> String {
        format!("file://{}", self.path().display())
    }

    fn flag(&self) -> String {
        format!("--backup-url={}", self.url())
    }

    fn key(&self) -> String {
        self.0.path().join("key").display().to_string()
    }

    fn move_away(&self) {
        fs::rename(self.path(), self.0.path().join("moved")).unwrap();
    }

    fn move_back(&self) {
        assert!(!self.path().exists(), "a member has created the directory again");
        fs::rename(self.0.path().join("moved"), self.path()).unwrap();
    }

    fn has_text(&self, text: &str) -> bool {
        Command::new("grep").args(["-rqsF", text]).arg(self.path()).status().unwrap().success()
    }
}

/// Waits until `cairn backup now` fails with this text, since a new leader may not be ready for it yet.
fn await_refusal(machine: &Machine, text: &str) {
    wait_until(text, || words(&machine.cairn("backup now")).contains(text));
}

fn words(text: &str) -> String {
    Vec::from_iter(text.split_whitespace()).join(" ")
}

fn stop(running: &Process) {
    running.signal(Signal::TERM).unwrap();
    running.wait().unwrap();
}

#[test]
fn backups_pause_while_the_directory_is_away_and_resume_without_gap() {
    let location = Location::new();
    let line = format!("$0 $@ {}", location.flag());
    let ([machine], running) = founded(&line);
    back_up(&[&machine]);
    location.move_away();
    machine.put("meanwhile");
    let meanwhile = revision(&machine);
    machine.put("later");
    await_refusal(&machine, AWAY);
    assert!(machine.cairn("status").contains("none is known to be restorable"));
    stop(&running[0]);
    assert!(running[0].log().concat().contains("cannot back up the last writes"));

    let _running = machine.start(&line);
    await_refusal(&machine, AWAY);
    location.move_back();
    back_up(&[&machine]);
    let read = format!("backup get key {} --at={meanwhile} --print-value-only", location.url());
    assert!(machine.cairn(&read).contains("meanwhile"));
    assert!(!machine.cairn("status -w json").contains("BackupGap"));
}

#[test]
fn lost_backups_restart_on_evidence_or_request_and_stay_reported() {
    for is_emptied in [true, false] {
        let location = Location::new();
        let line = format!("$0 $@ {}", location.flag());
        let ([machine], running) = founded(&line);
        back_up(&[&machine]);
        machine.put("new");
        fs::remove_dir_all(location.path()).unwrap();
        if is_emptied && cfg!(target_os = "linux") {
            fs::create_dir(location.path()).unwrap();
            back_up(&[&machine]);
        } else {
            await_refusal(&machine, "cairn backup now --start-over");
            assert!(machine.cairn("backup now --start-over").starts_with("wrote "));
        }
        let gap = "revisions 1 to 2 cannot be restored";
        assert!(machine.cairn(&format!("backup list {}", location.url())).contains(gap));
        drop(running);
        let _running = machine.start(&line);
        wait_until("the next leader reports the gap", || words(&machine.cairn("status")).contains(gap));
    }
}

#[test]
fn a_leader_that_began_with_a_snapshot_takes_the_missing_entries_from_another_member() {
    let location = Location::new();
    let line = format!("$0 $@ {} --auto-promote --auto-replace --preferred-leaders=new", location.flag());
    let ([old], _running) = founded(&line);
    back_up(&[&old]);
    location.move_away();
    old.put("only-in-the-old-log");
    let missing = revision(&old);
    old.put("later");
    let mut new = Machine::new("new");
    new.member.initial_cluster.clear();
    let _joined = new.start(&format!("{line} --join={} --cluster-size=1", old.member.advertised()));
    wait_until("it leads", || new.cairn("ctl endpoint status").contains(", true, false"));
    location.move_back();
    back_up(&[&new]);
    let read = format!("backup get key {} --at={missing} --print-value-only", location.url());
    assert!(new.cairn(&read).contains("only-in-the-old-log"));
}

#[test]
fn a_forced_start_waits_for_backups_that_are_away_and_then_takes_their_writes() {
    let location = Location::new();
    let line = format!("$0 $@ {}", location.flag());
    let ([a, b, c], mut running) = founded(&line);
    back_up(&[&a, &b, &c]);
    stop(&running.remove(0));
    b.put("saved");
    back_up(&[&b, &c]);
    drop(running);
    location.move_away();
    let forced = a.spawn(CAIRN, &format!("{line} {FORCED}"));
    wait_until("it waits", || forced.log().concat().contains("waiting for the backups"));
    assert!(a.cairn("status").contains(IGNORE));
    location.move_back();
    assert_eq!(a.value(), "saved");
}

#[test]
fn a_forced_start_that_ignores_the_backups_takes_the_writes_of_a_member() {
    let location = Location::new();
    let line = format!("$0 $@ {}", location.flag());
    let ([a, b, c], mut running) = founded(&line);
    back_up(&[&a, &b, &c]);
    stop(&running.remove(0));
    b.put("new");
    running.pop();
    location.move_away();
    let _forced = a.start(&format!("{line} {FORCED} {IGNORE}"));
    assert_eq!(a.value(), "new");
}

#[test]
fn a_failover_with_unreadable_backups_needs_the_flag_to_ignore_them() {
    let location = Location::new();
    let ([member], running) = founded(&format!("{SECRET} $0 $@ {}", location.flag()));
    back_up(&[&member]);
    let (standby, _, _follows) = standby("standby", &member, &location.flag());
    drop(running);
    location.move_away();
    let refusal = standby.cairn("replica promote --failover --command-timeout=5s");
    assert!(refusal.contains(IGNORE) && !refusal.contains("Promoted"), "{refusal}");
    assert!(standby.cairn(&format!("replica promote --failover {IGNORE}")).contains("Promoted"));
    await_refusal(&standby, AWAY);
    location.move_back();
    back_up(&[&standby]);
}

#[test]
fn a_copy_writes_only_to_another_location_than_its_source() {
    let production = Location::new();
    let staging = Location::new();
    let ([member], _running) = founded(&format!("{SECRET} $0 $@ {}", production.flag()));
    back_up(&[&member]);
    let (copy, line, running) = standby("copy", &member, &production.flag());
    assert!(copy.cairn("replica promote --copy").contains("Promoted"));
    copy.put("of-the-drill");
    await_refusal(&copy, "this cluster is a copy");
    stop(&running);
    let _running = copy.start(&line.replace(&production.flag(), &staging.flag()));
    back_up(&[&copy]);
    assert!(staging.has_text("of-the-drill") && !production.has_text("of-the-drill"));
    assert!(!member.cairn(&format!("backup list {}", production.url())).contains("timeline"));
}

#[test]
fn a_cluster_restored_to_before_its_encryption_needs_a_key_or_none_also_at_another_url() {
    let production = Location::new();
    let staging = Location::new();
    let plain = format!("$0 $@ {}", production.flag());
    let ([member], running) = founded(&plain);
    back_up(&[&member]);
    let before = revision(&member);
    member.put("later");
    stop(&running[0]);
    let running =
        member.start(&format!("{plain} --backup-key-file={} --backup-retention=all=90d", production.key()));
    back_up(&[&member]);
    stop(&running);

    let restored = Machine::new("restored");
    let peer = restored.member.advertised();
    restored.cairn(&format!(
        "restore {} --at={before} --name=restored --initial-cluster=restored={peer} \
         --initial-advertise-peer-urls={peer}",
        production.url()
    ));
    let line = format!("$0 $@ {}", staging.flag());
    let running = restored.start(&line);
    assert_eq!(restored.value(), "old");
    restored.put("confidential");
    await_refusal(&restored, "have had encrypted backups");
    stop(&running);
    assert!(!staging.has_text("confidential"));
    let _running = restored.start(&format!("{line} --backup-key-file=none"));
    back_up(&[&restored]);
    assert!(staging.has_text("confidential"));
    assert!(restored.cairn(&format!("backup list {}", staging.url())).contains("all=90d"));
}

#[test]
fn a_misspelled_key_setting_stops_the_backups_and_is_named() {
    let location = Location::new();
    let ([machine], running) =
        founded(&format!("ETCD_BACKUP_KEYFILE={} $0 $@ {}", location.key(), location.flag()));
    machine.put("confidential");
    await_refusal(&machine, "ETCD_BACKUP_KEYFILE");
    stop(&running[0]);
    assert!(!location.has_text("confidential"));
    let _running = machine.start(&format!("ETCD_BACKUP_DIR=/own $0 $@ {}", location.flag()));
    back_up(&[&machine]);
}
