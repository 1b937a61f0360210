//! A failover stops the old cluster and a drill does not. No replica serves an abandoned history.
#![allow(clippy::unwrap_used)]

use std::fs;

use testkit::{Member, Process, wait_until};

use crate::starts::{CAIRN, Machine};

const LINE: &str = "ETCD_CLUSTER_SECRET=the-secret-of-both-regions $0 $@ --data-dir=data";

fn replica(name: &str, source: &Machine) -> Machine {
    let mut machine = Machine::new(name);
    machine.member.initial_cluster.clear();
    machine.member.sources = source.member.advertised();
    machine
}

fn until_says(machine: &Machine, command: &str, words: &str) {
    wait_until(&format!("`{command}` prints {words:?}"), || machine.cairn(command).contains(words));
}

fn assert_says(machine: &Machine, command: &str, words: &str) {
    let text = machine.cairn(command);
    assert!(text.contains(words), "{command}: {text}");
}

const STALE_READ: &str = "ctl get key --consistency=s --command-timeout=1s";

/// A standby that its running member has recorded.
fn standby_of(member: &Machine) -> (Machine, Process) {
    member.put("old");
    let standby = replica("standby", member);
    let running = standby.start(LINE);
    wait_until("the standby has reported", || member.path("data/member/standbys").exists());
    (standby, running)
}

#[test]
fn a_failover_fences_the_old_cluster_until_it_is_reverted() {
    let member = Machine::new("a");
    let running = member.start(LINE);
    let (standby, _promoted) = standby_of(&member);
    drop(running);
    for command in ["replica promote", "replica promote --force"] {
        assert_says(&standby, command, "Add --failover");
    }
    for flags in ["--failover --copy", "--planned --drop-writes"] {
        assert_says(&standby, &format!("replica promote {flags}"), "cannot be combined");
    }
    assert_says(&standby, "replica promote --failover", "The old members stop serving");
    standby.put("new");

    let running = member.start(LINE);
    assert_says(&member, "ctl put key lost --command-timeout=1s", "Error");
    assert_says(&member, STALE_READ, "has replaced this cluster");
    assert_says(&member, "status", "standby has replaced this cluster in a failover");
    assert_says(&member, "snapshot save kept.db", "Snapshot saved");
    assert_says(&member, "replica promote --revert", "The fence is lifted");
    assert_eq!(member.value(), "old");
    drop(running);
    // A member asks its standbys before it serves.
    let _running = member.start(LINE);
    assert_says(&member, "ctl put key chosen", "OK");
}

#[test]
fn a_forced_start_does_not_escape_a_failover() {
    let member = Machine::new("a");
    let running = member.start(LINE);
    let (standby, _promoted) = standby_of(&member);
    drop(running);
    assert_says(&standby, "replica promote --failover", "Promoted");
    let _forced = member.start(&format!("{LINE} --force-new-cluster"));
    assert_says(&member, STALE_READ, "has replaced this cluster");
    assert_says(&member, "replica promote --revert", "The fence is lifted");
    assert_says(&member, "ctl put key chosen", "OK");
}

#[test]
fn a_copy_stops_no_cluster_even_if_that_was_down() {
    let member = Machine::new("a");
    let running = member.start(LINE);
    let (standby, _promoted) = standby_of(&member);
    drop(running);
    assert_says(&standby, "replica promote --copy", "The old members are not fenced");
    let _running = member.start(LINE);
    assert_says(&member, "ctl put key production", "OK");
}

/// One member runs the last release if `CAIRN_RELEASED_BIN` names it, since the fence is an entry that it
/// knows.
#[test]
fn a_failover_fences_a_cluster_that_is_serving() {
    let released = std::env::var_os("CAIRN_RELEASED_BIN").unwrap_or_else(|| CAIRN.into());
    let mut members = [Machine::new("a"), Machine::new("b")];
    Member::form_cluster(members.iter_mut().map(|machine| &mut machine.member));
    let _running = [members[0].spawn(CAIRN, LINE), members[1].spawn(released, LINE)];
    let (standby, _promoted) = standby_of(&members[0]);
    assert_says(&standby, "replica promote --force --failover", "Promoted");
    until_says(&members[1], "ctl endpoint status", "fenced");
    members.iter().for_each(|machine| assert_says(machine, "ctl put key lost --command-timeout=1s", "Error"));
    assert_says(&members[1], "replica promote --revert", "The fence is lifted");
    members.iter().for_each(|machine| machine.put("chosen"));
}

#[test]
fn replicas_serve_during_an_outage_and_not_after_a_restore_of_their_source() {
    let member = Machine::new("a");
    let running = member.start(LINE);
    member.put("good");
    member.cairn("snapshot save good.db");
    member.put("mistake");
    let upper = replica("upper", &member);
    let lower = replica("lower", &upper);
    let upper_running = upper.start(LINE);
    let _lower_running = lower.start(LINE);
    let watch = format!("$0 ctl watch key --rev=1 --endpoints={} >&2", lower.member.client.url());
    let watching = lower.spawn(CAIRN, &watch);
    wait_until("the watch has begun", || watching.log().concat().contains("mistake"));
    let watchers = || lower.cairn("status -w json").contains("\"watchers\":1");
    wait_until("the watch is counted", watchers);
    drop(running);
    until_says(&upper, "ctl get key --command-timeout=1s", "Error");
    [&upper, &lower].into_iter().for_each(|machine| assert_says(machine, STALE_READ, "mistake"));

    fs::rename(member.path("data"), member.path("before")).unwrap();
    member.cairn("snapshot restore good.db --data-dir=data");
    let restored = member.start(LINE);
    [&upper, &lower].into_iter().for_each(|machine| until_says(machine, STALE_READ, "abandoned"));
    wait_until("the watch has ended", || !watchers());
    assert_says(&upper, "snapshot save kept.db", "Snapshot saved");

    let is_stored = || fs::read_to_string(upper.path("data/member/replica")).unwrap().contains("abandoned");
    wait_until("the refusal is stored", is_stored);
    drop((restored, upper_running));
    let _upper_running = upper.spawn(CAIRN, LINE);
    until_says(&upper, STALE_READ, "abandoned");

    let running = member.start(&LINE.replace("=data", "=before"));
    [&upper, &lower].into_iter().for_each(|machine| until_says(machine, STALE_READ, "mistake"));
    drop(running);
    let restored = member.start(LINE);
    until_says(&upper, STALE_READ, "abandoned");
    drop(restored);
    assert_says(&upper, "replica promote --failover", "Promoted");
    assert_eq!(upper.value(), "mistake");
}
