//! What etcdctl's commands do better as `cairn`: at members that do not respond, and in pipes.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use testkit::{Port, Process, member_flags};

const CAIRN: &str = env!("CARGO_BIN_EXE_cairn");

fn cairn(dir: &Path, endpoint: &str, line: &str) -> Command {
    let mut command = Command::new(CAIRN);
    command.args(line.split(' ')).env_clear().env("ETCDCTL_ENDPOINTS", endpoint).current_dir(dir);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

#[test]
fn no_command_waits_for_ever_at_a_dead_or_frozen_member() {
    let lines = "snapshot save f,lock a,elect a b,elect -l a,user list,user add a:b,role list,lease list,\
                 lease timetolive 1,lease keep-alive 1,txn,check perf,make-mirror 127.0.0.1:1";
    let dir = tempfile::tempdir().unwrap();
    let dead = Port::reserve().unwrap();
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut running = Vec::new();
    for address in [dead.address(), frozen.local_addr().unwrap()].map(|address| address.to_string()) {
        for line in lines.split(',') {
            let child = cairn(dir.path(), &address, line).arg("--command-timeout=200ms").spawn();
            running.push((line, address.clone(), child.unwrap()));
        }
    }
    for (line, address, mut child) in running {
        testkit::wait_until(line, || child.try_wait().unwrap().is_some());
        let output = child.wait_with_output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains(&format!("Error: context deadline exceeded: {address} ")), "{line}: {error}");
        assert_eq!(output.status.code(), Some(if line.starts_with("snapshot") { 5 } else { 2 }), "{line}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn a_ca_may_come_from_a_pipe() {
    let dir = tempfile::tempdir().unwrap();
    let data = tempfile::tempdir().unwrap();
    let client = Port::reserve().unwrap();
    let peer = Port::reserve().unwrap();
    let flags = member_flags("m1", data.path(), &client.url(), &peer.url(), &format!("m1={}", peer.url()));
    let _member = Process::spawn(Path::new(CAIRN), &flags, &[]).unwrap();
    let command = |line| cairn(dir.path(), &client.url(), line);
    assert!(command("cert client app --dir=.").output().unwrap().status.success());
    for line in ["user list", "migrate cluster --dry-run"] {
        let mut child = command(line).arg("--cacert=/dev/stdin").stdin(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(&fs::read(dir.path().join("ca.crt")).unwrap()).unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    }
}

#[test]
fn a_snapshot_waits_for_a_starting_member_and_goes_into_a_pipe_without_standard_error() {
    let dir = tempfile::tempdir().unwrap();
    let data = tempfile::tempdir().unwrap();
    let client = Port::reserve().unwrap();
    let peer = Port::reserve().unwrap();
    let start = |line| cairn(dir.path(), &client.url(), line).spawn().unwrap();
    // etcdctl ignores this timeout.
    let etcdctl = start("ctl user list --command-timeout=1ms");
    let mut saving = start("snapshot save - --dial-timeout=2m");
    let notice = BufReader::new(saving.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    let flags = member_flags("m1", data.path(), &client.url(), &peer.url(), &format!("m1={}", peer.url()));
    let _member = Process::spawn(Path::new(CAIRN), &flags, &[]).unwrap();
    let [saved, listed] = [saving, etcdctl].map(|child| child.wait_with_output().unwrap());
    assert!(notice.contains("refuses connections"), "{notice}");
    assert!(saved.status.success() && listed.status.success(), "{}, {listed:?}", saved.status);
    assert!(!dir.path().join("-").exists());
    fs::write(dir.path().join("piped.db"), saved.stdout).unwrap();
    for line in [
        "snapshot restore piped.db",
        "ctl snapshot save -",
        "snapshot status ./-",
        "user list --command-timeout=0",
    ] {
        assert!(start(line).wait_with_output().unwrap().status.success(), "{line}");
    }
}

#[test]
fn lock_ends_although_its_member_is_gone_when_the_job_ends() {
    let machine = crate::starts::Machine::new("a");
    let running = machine.start("$0 $@");
    let mut lock =
        cairn(&machine.path(""), &machine.member.client.url(), "lock door --command-timeout=3s --");
    // Its threads stop some time after `kill` has returned.
    let job = "kill -STOP $0; while grep -h ^State /proc/$0/task/*/status | grep -qv T; do :; done";
    let mut lock = lock.args(["sh", "-c", job, &running.id().to_string()]).spawn().unwrap();
    testkit::wait_until("the command ends", || lock.try_wait().unwrap().is_some());
    let error = String::from_utf8(lock.wait_with_output().unwrap().stderr).unwrap();
    assert!(error.ends_with("Error: context deadline exceeded\n"), "{error}");
}
