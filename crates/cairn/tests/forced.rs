//! A forgotten `--force-new-cluster` loses no writes, and every other use forces.
#![allow(clippy::unwrap_used)]

use std::process::Command;

use testkit::{Process, output, wait_until};

use crate::starts::{CAIRN, Machine};

const FORCED: &str = "$0 $@ --force-new-cluster --auto-promote --auto-replace";

/// A forced member, and those that have joined it with these further flags.
fn grown<const N: usize>(flags: &str) -> ([Machine; N], Vec<Process>) {
    let mut machines: [Machine; N] = std::array::from_fn(|at| Machine::new(&format!("m{at}")));
    drop(machines[0].start("$0 $@"));
    let mut running = vec![machines[0].start(FORCED)];
    assert!(!is_reported(&machines[0]));
    let line = format!("$0 $@ --join={} --cluster-size=1 {flags}", machines[0].member.advertised());
    for machine in &mut machines[1..] {
        machine.member.initial_cluster.clear();
        running.push(machine.spawn(CAIRN, &line));
    }
    wait_until("all vote", || machines.iter().all(|machine| voters(machine) == N));
    (machines, running)
}

fn voters(machine: &Machine) -> usize {
    machine.cairn("member list").matches(", false").count()
}

fn is_reported(machine: &Machine) -> bool {
    machine.cairn("status -w json").contains("ForceFlagSet")
}

fn assert_forces_at_once(machine: &Machine, line: &str) {
    let log = machine.start(line).log().concat();
    assert!(log.contains("forcing restart member") && !log.contains("waiting for the members"), "{log}");
}

#[test]
fn a_forgotten_flag_keeps_the_members_and_their_writes() {
    let ([a, b, _c], mut running) = grown("");
    let other = Machine::new("other");
    let second_port = other.member.advertised();
    let more_ports = format!("{FORCED} --listen-peer-urls={},{second_port}", a.member.advertised());
    for (value, line) in [("first", FORCED), ("second", &more_ports), ("third", FORCED)] {
        assert!(is_reported(&a));
        running.remove(0);
        b.put(value);
        running.insert(0, a.start(line));
        assert_eq!((a.value(), voters(&a)), (value.to_owned(), 3));
        assert!(running[0].log().concat().contains("delete m0.etcd/member/forced"));
    }
    drop(running);
    for flags in [String::new(), format!("--initial-advertise-peer-urls={}", a.member.advertised())] {
        let copy = Machine::new("m0");
        output(Command::new("cp").arg("-R").args([a.path("m0.etcd"), copy.path("m0.etcd")]));
        assert_forces_at_once(&copy, &format!("{FORCED} {flags}"));
    }
    let unforced = a.spawn(CAIRN, "$0 $@");
    wait_until("it has started", || unforced.log().concat().contains("opened data directory"));
    drop(unforced);
    assert_forces_at_once(&a, FORCED);
    // It has gained no member.
    assert_forces_at_once(&a, FORCED);
}

#[test]
fn an_addition_that_has_cost_the_quorum_is_forced_away_at_once() {
    let ([a], running) = grown("");
    let added = a.cairn(&format!("member add b --peer-urls={}", Machine::new("b").member.advertised()));
    assert!(added.contains("added to cluster"), "{added}");
    drop(running);
    assert_forces_at_once(&a, FORCED);
}

#[test]
fn members_that_all_have_the_flag_find_each_other() {
    let (machines, running) = grown::<2>("--force-new-cluster");
    drop(running);
    let running = machines.each_ref().map(|machine| machine.spawn(CAIRN, FORCED));
    wait_until("both vote", || voters(&machines[0]) == 2);
    drop(running);
    std::fs::remove_file(machines[0].path("m0.etcd/member/forced")).unwrap();
    assert_forces_at_once(&machines[0], FORCED);
}

#[test]
fn one_of_two_voters_yields_to_the_other_and_else_forces_within_seconds() {
    let ([a, b], mut running) = grown("");
    a.put("kept");
    running.remove(0);
    let yielding = a.start(FORCED);
    assert!(yielding.log().concat().contains("ignoring --force-new-cluster") && voters(&a) == 2);
    drop((yielding, running));
    let _stranger = b.start("$0 $@ --data-dir=other");
    let forced = a.start(FORCED);
    assert!(forced.log().concat().contains("no other member has responded within five seconds"));
    assert_eq!((a.value(), voters(&a)), ("kept".to_owned(), 1));
}

#[test]
fn one_of_three_voters_ignores_a_used_flag_until_its_record_is_deleted() {
    let ([a, _b, _c], running) = grown("");
    drop(running);
    let alone = a.spawn(CAIRN, FORCED);
    wait_until("it has started", || alone.log().concat().contains("opened data directory"));
    let log = alone.log().concat();
    assert!(log.contains("ignoring --force-new-cluster") && !log.contains("forcing restart member"), "{log}");
    assert!(log.contains("delete m0.etcd/member/forced"), "{log}");
    drop(alone);
    std::fs::remove_file(a.path("m0.etcd/member/forced")).unwrap();
    assert_forces_at_once(&a, FORCED);
}
