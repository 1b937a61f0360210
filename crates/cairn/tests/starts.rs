//! A member never starts on the wrong data.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;
use testkit::{Launch, Member, Process, Signal, etcd_binaries, output, wait_until};

pub(crate) const CAIRN: &str = env!("CARGO_BIN_EXE_cairn");

const MARK: &str = "a.etcd/member/named-by-settings";

/// A working directory, which has the home directory, and the addresses of a member.
pub(crate) struct Machine {
    dir: TempDir,
    pub member: Member,
}

impl Machine {
    pub(crate) fn new(name: &str) -> Machine {
        Machine { dir: tempfile::tempdir().unwrap(), member: Member::new(name, Path::new("")).unwrap() }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs a shell's line, in which `$0` is the program, and `$@` the flags for the name and the addresses.
    pub(crate) fn spawn(&self, program: impl AsRef<Path>, line: &str) -> Process {
        let mut launch: Launch = self.member.launch(program.as_ref(), &[]);
        launch.arguments.retain(|flag| !flag.ends_with('='));
        let script = format!("cd {:?} && exec env HOME=$PWD/home {line}", self.dir.path());
        launch.through("sh", &["-c", &script]).spawn().unwrap()
    }

    pub(crate) fn start(&self, line: &str) -> Process {
        ready(self.spawn(CAIRN, line))
    }

    /// All output of a command, which may fail.
    pub(crate) fn cairn(&self, line: &str) -> String {
        let mut command = Command::new(CAIRN);
        command.args(line.split(' ')).env("ETCDCTL_ENDPOINTS", self.member.client.url());
        let output = command.current_dir(&self.dir).env("HOME", self.path("home")).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    pub(crate) fn put(&self, value: &str) {
        wait_until("a put succeeds", || self.cairn(&format!("ctl put key {value}")) == "OK\n");
    }

    pub(crate) fn value(&self) -> String {
        let mut found = String::new();
        wait_until("a get succeeds", || {
            found = self.cairn("ctl get key --print-value-only");
            !found.contains("Error")
        });
        found.trim().to_owned()
    }

    /// Leaves a stopped member that has the key.
    fn create(&self, line: &str, value: &str) {
        let _running = self.start(line);
        self.put(value);
    }

    /// The same in the default directory, as an earlier release would.
    fn create_unmarked(&self, value: &str) {
        self.create("$0 $@", value);
        fs::remove_file(self.path(MARK)).unwrap();
    }

    /// The value that a start serves, and whether `status` reports its directory.
    fn serves(&self, line: &str) -> (String, bool) {
        let _running = self.start(line);
        (self.value(), self.cairn("status -w json").contains("DataElsewhere"))
    }

    /// The flags that the refusal of a start prints.
    fn advised_flags(&self, line: &str) -> String {
        let (status, log) = self.spawn(CAIRN, line).refusal().unwrap();
        assert_eq!(status.code(), Some(1), "{log}");
        flags_in(&log).to_owned()
    }

    /// Restores `saved.db`.
    fn restore(&self, flags: &str) {
        let peer = self.member.advertised();
        let printed = self.cairn(&format!(
            "snapshot restore saved.db {flags} --initial-cluster=a={peer} --initial-advertise-peer-urls={peer}"
        ));
        assert!(!printed.contains("Error"), "{printed}");
    }
}

fn flags_in(refusal: &str) -> &str {
    refusal.split_once("pass `").and_then(|(_, rest)| rest.split('`').next()).expect(refusal)
}

fn ready(process: Process) -> Process {
    process.ready().unwrap();
    process
}

#[test]
fn a_misread_line_is_refused_with_the_flags_that_open_its_member() {
    for (first, rest, from, to) in [
        ("--data-dir=./etcd", "", "a.etcd", "etcd"),
        ("--data-dir=./etcd", "--wal-dir='my log'", "a.etcd", "etcd"),
        ("--wal-dir=$PWD/cairn/", "", "a.etcd/member/wal", "cairn"),
    ] {
        let machine = Machine::new("a");
        let line = format!("$0 {first} {rest} $@");
        machine.create(&format!("$0 {rest} $@"), "kept");
        fs::remove_file(machine.path(MARK)).unwrap();
        let flags = machine.advised_flags(&line);
        assert!(!machine.path(to).exists(), "{line}");
        assert_eq!(machine.serves(&format!("$0 {flags} $@")), ("kept".into(), false), "{line}");
        fs::rename(machine.path(from), machine.path(to)).unwrap();
        assert_eq!(machine.serves(&line), ("kept".into(), false), "{line}");
    }
}

#[test]
fn a_misread_path_is_refused_by_the_server_and_commands() {
    let machine = Machine::new("a");
    fs::create_dir_all(machine.path("releases/1")).unwrap();
    symlink("releases/1", machine.path("current")).unwrap();
    machine.create_unmarked("kept");
    for (line, from, to) in [
        ("$0 $@ --data-dir=current/../data", "a.etcd", "releases/data"),
        (r"$0 $@ --data-dir=$(printf 'x\377')", "a.etcd", "x\u{fffd}"),
        ("$0 $@ --wal-dir=current/../log", "a.etcd/member/wal", "releases/log"),
        ("$0 --data-dir=./etcd $@ --wal-dir=current/../log", "a.etcd/member/wal", "releases/log"),
        ("$0 --wal-dir=./etcd $@ --data-dir=current/../data", "a.etcd", "releases/data"),
    ] {
        fs::rename(machine.path(from), machine.path(to)).unwrap();
        let flags = machine.advised_flags(line);
        assert_eq!(machine.serves(&format!("$0 {flags} $@")), ("kept".into(), false), "{line}");
        fs::rename(machine.path(to), machine.path(from)).unwrap();
    }
    fs::rename(machine.path("a.etcd"), machine.path("releases/data")).unwrap();
    let refusal = machine.cairn("defrag --data-dir=current/../data");
    assert!(machine.cairn(&format!("defrag {}", flags_in(&refusal))).starts_with("defragmented"));
}

#[test]
fn a_marked_member_is_not_matched_by_other_settings() {
    let machine = Machine::new("a");
    machine.create("$0 $@", "trial");
    for line in ["$0 --data-dir=./etcd $@", "$0 $@ --data-dir=~/data"] {
        assert_eq!(machine.serves(line), (String::new(), false), "{line}");
        if machine.path("a.etcd").exists() {
            assert_eq!(machine.serves("$0 $@"), ("trial".into(), false));
            fs::create_dir(machine.path("~")).unwrap();
            fs::rename(machine.path("a.etcd"), machine.path("~/data")).unwrap();
        }
    }
    // This release itself removes the quotes, until a file has that name.
    fs::rename(machine.path("~/data"), machine.path("quoted")).unwrap();
    fs::create_dir(machine.path("'quoted'")).unwrap();
    assert_eq!(machine.serves(r"$0 $@ --data-dir=\'quoted\'"), ("trial".into(), true));
}

#[test]
fn only_a_first_start_in_the_named_directory_or_a_restore_marks_it() {
    let machine = Machine::new("a");
    let misread = "$0 --data-dir=./etcd $@";
    machine.create_unmarked("kept");
    let running = machine.start("$0 $@");
    machine.cairn("snapshot save saved.db");
    drop(running);
    assert!(machine.advised_flags(misread).ends_with("/a.etcd"), "after a start with other flags");
    fs::remove_dir_all(machine.path("a.etcd")).unwrap();
    machine.restore("--name=a");
    assert_eq!(machine.serves(misread), (String::new(), false), "beside a rehearsal");
    // etcd would use this directory for a name in quotes.
    machine.restore("--name=a --data-dir='a'.etcd");
    fs::rename(machine.path("a.etcd"), machine.path("rehearsal")).unwrap();
    for _ in 0..2 {
        assert_eq!(machine.serves(r"$0 $@ --name=\'a\'"), ("kept".into(), true));
    }
    fs::rename(machine.path("rehearsal"), machine.path("a.etcd")).unwrap();
    assert_eq!(machine.serves("$0 $@"), ("kept".into(), false));
    assert!(machine.path(MARK).exists(), "after a restore and a start with its own flags");
    machine.cairn("migrate export --in-place --data-dir a.etcd");
    assert!(machine.path("a.etcd/member/snap/db").exists() && !machine.path(MARK).exists());
    drop(machine.start("$0 $@"));
    assert!(machine.path(MARK).exists(), "after a takeover");
}

#[test]
fn the_refusal_of_an_invalid_line_also_has_the_flags_of_its_member() {
    let machine = Machine::new("a");
    fs::create_dir(machine.path("etcd")).unwrap();
    let invalid = ["$0 ./etcd $@", "ETCD_DATA_DIR=a.etcd $0 --data-dir=./etcd $@"];
    for line in invalid {
        let (_, log) = machine.spawn(CAIRN, line).refusal().unwrap();
        assert!(!log.contains("first argument"), "{log}");
    }
    machine.create_unmarked("kept");
    for line in invalid {
        let flags = machine.advised_flags(line);
        assert_eq!(machine.serves(&format!("$0 {flags} $@")), ("kept".into(), false), "{line}");
    }
}

#[test]
fn two_members_are_refused_but_not_a_link_or_the_remains_of_a_failed_start() {
    let machine = Machine::new("a");
    let line = "$0 --data-dir=./etcd $@";
    machine.spawn(CAIRN, "$0 $@ --initial-cluster-state=existing").refusal().unwrap();
    assert!(machine.path("a.etcd/member/cairn.redb").exists());
    machine.create(line, "named");
    machine.create_unmarked("other");
    let (_, log) = machine.spawn(CAIRN, line).refusal().unwrap();
    assert!(
        log.contains("/etcd/member or /") && log.contains("/a.etcd/member, and both have member data"),
        "{log}"
    );
    assert_eq!(machine.serves(&format!("$0 {} $@", flags_in(&log))), ("other".into(), false));
    assert_eq!(machine.serves("$0 --data-dir ./etcd $@"), ("named".into(), false));

    let warns =
        || machine.start("$0 $@ --data-dir=new").log().concat().contains("/a.etcd has; to use that data");
    assert_eq!([warns(), warns()], [true, false]);

    machine.cairn("migrate export --in-place --data-dir a.etcd");
    assert_eq!(
        machine.serves(line),
        ("named".into(), false),
        "no earlier release has run in etcd's directory"
    );
    fs::remove_dir_all(machine.path("a.etcd")).unwrap();
    symlink("etcd", machine.path("a.etcd")).unwrap();
    assert_eq!(machine.serves(line), ("named".into(), false));
}

#[test]
fn a_member_is_found_under_each_meaning_of_its_path() {
    let machine = Machine::new("a");
    for dir in ["home", "~", "releases/1", "'empty'"] {
        fs::create_dir_all(machine.path(dir)).unwrap();
    }
    symlink("releases/1", machine.path("current")).unwrap();
    machine.create_unmarked("kept");
    for (flag, place, is_reported) in [
        ("--data-dir=~/data", "home/data", false),
        ("--data-dir=~/data", "~/data", true),
        ("--data-dir=current/../data", "data", false),
        (r"--name=\'a\'", "'a'.etcd", true),
        (r"--data-dir=\'empty\'", "empty", true),
    ] {
        fs::rename(machine.path("a.etcd"), machine.path(place)).unwrap();
        assert_eq!(machine.serves(&format!("$0 $@ {flag}")), ("kept".into(), is_reported), "{flag}");
        if !flag.contains('\'') {
            assert!(machine.cairn(&format!("defrag {flag}")).starts_with("defragmented"), "{flag}");
        }
        fs::rename(machine.path(place), machine.path("a.etcd")).unwrap();
    }
}

#[test]
fn etcdctl_checks_and_restores_a_snapshot_after_flags() {
    let machine = Machine::new("a");
    let running = machine.start("$0 $@");
    machine.put("saved");
    machine.cairn("snapshot save good.db");
    drop(running);
    fs::write(machine.path("cut.db"), &fs::read(machine.path("good.db")).unwrap()[..5000]).unwrap();
    assert!(machine.cairn("etcdctl --write-out=table snapshot status good.db").contains("REVISION"));
    assert!(
        !machine
            .spawn(CAIRN, "$0 etcdctl --write-out=table snapshot status cut.db")
            .wait()
            .unwrap()
            .success()
    );
    let printed = machine.cairn("etcdctl --data-dir=~/new snapshot restore good.db --cacert ca.crt");
    assert!(printed.contains("--cacert has no effect"), "{printed}");
    assert_eq!(machine.serves("$0 $@ --data-dir=home/new"), ("saved".into(), false));
}

#[test]
#[ignore = "needs etcd"]
fn cairn_replaces_etcd_with_the_line_of_microk8s() {
    let line = "$0 --data-dir=$PWD/var/run/etcd $@";
    let etcdctl = |machine: &Machine, words: &[&str]| {
        let mut command = Command::new(etcd_binaries().join("etcdctl"));
        output(
            command.args(["--command-timeout=60s", "--endpoints", &machine.member.client.url()]).args(words),
        )
    };
    for names in [&["a"][..], &["a", "b", "c"]] {
        let mut machines = Vec::from_iter(names.iter().map(|name| Machine::new(name)));
        Member::form_cluster(machines.iter_mut().map(|machine| &mut machine.member));
        let running =
            Vec::from_iter(machines.iter().map(|one| one.spawn(etcd_binaries().join("etcd"), line)));
        let mut running = Vec::from_iter(running.into_iter().map(ready));
        etcdctl(&machines[0], &["put", "key", "of-etcd"]);
        for (machine, process) in machines.iter().zip(&mut running) {
            process.signal(Signal::TERM).unwrap();
            process.wait().unwrap();
            *process = machine.start(line);
            assert_eq!(etcdctl(machine, &["get", "key"]).trim(), "key\nof-etcd");
            assert!(machine.path("var/run/etcd/member/cairn.redb").exists());
        }
    }
}

/// The directories of a process's database and WAL, and the addresses on which it listens.
fn observe(process: &Process) -> BTreeSet<String> {
    let open = fs::read_dir(format!("/proc/{}/fd", process.id())).unwrap();
    let open =
        Vec::from_iter(open.filter_map(|fd| Some(format!("{:?}", fs::read_link(fd.ok()?.path()).ok()?))));
    let mut seen = BTreeSet::new();
    for end in ["/snap/db\"", "/cairn.redb\"", "0.wal\""] {
        seen.extend(open.iter().filter_map(|file| file.strip_suffix(end)).map(str::to_owned));
    }
    let sockets =
        ["tcp", "tcp6"].map(|table| fs::read_to_string(format!("/proc/net/{table}")).unwrap_or_default());
    for row in sockets.concat().lines().map(|row| Vec::from_iter(row.split_whitespace())) {
        if row[3] == "0A" && open.contains(&format!("\"socket:[{}]\"", row[9])) {
            seen.insert(row[1].to_owned());
        }
    }
    seen
}

#[test]
#[ignore = "needs etcd"]
fn directories_and_listeners_are_those_of_etcd() {
    let machine = Machine::new("dev");
    let flags = machine.member.launch(Path::new(""), &[]).arguments;
    let keys =
        flags.iter().filter(|flag| !flag.ends_with('=')).map(|flag| flag[2..].replacen('=', ": ", 1) + "\n");
    let file = String::from_iter(keys) + "data-dir: lib/etcd\n";
    let mut lines =
        Vec::from(["$0 --config-file=./etcd", "$0 --log-outputs=stderr,./cairn $@"].map(str::to_owned));
    for (flag, variable) in [("data-dir", "ETCD_DATA_DIR"), ("wal-dir", "ETCD_WAL_DIR")] {
        for path in ["$PWD/lib/etcd", "lib/cairn/", "lib/etcdctl", "snapshot", r"$(printf 'x\377')"] {
            lines.extend([
                format!("$0 --{flag}={path} $@"),
                format!("$0 -{flag} {path} $@"),
                format!("{variable}={path} $0 $@"),
            ]);
        }
    }
    lines.push("$0 $@ --data-dir current/../data".to_owned());
    for line in lines {
        let [theirs, ours] = [etcd_binaries().join("etcd"), CAIRN.into()].map(|program| {
            fs::remove_dir_all(&machine.dir).unwrap();
            for dir in ["lib/1", "data"] {
                fs::create_dir_all(machine.path(dir)).unwrap();
            }
            symlink("lib/1", machine.path("current")).unwrap();
            fs::write(machine.path("etcd"), &file).unwrap();
            observe(&ready(machine.spawn(program, &line)))
        });
        assert_eq!((ours.len(), &ours), (4, &theirs), "{line}");
    }
}

#[test]
fn machines_of_an_existing_cluster_wait_until_one_has_its_data() {
    let [mut a, mut b] = ["a", "b"].map(Machine::new);
    a.create("$0 $@ --data-dir=unmounted", "kept");
    [a.member.initial_cluster, b.member.initial_cluster] = Default::default();
    let line = format!(
        "$0 $@ --join={},{} --initial-cluster-state=existing",
        a.member.advertised(),
        b.member.advertised()
    );
    let running = [&a, &b].map(|machine| machine.spawn(CAIRN, &line));
    wait_until("both wait", || {
        running.iter().all(|one| one.log().concat().contains("forbids creating an empty cluster"))
    });
    fs::rename(a.path("unmounted"), a.path("a.etcd")).unwrap();
    let _running = running.map(ready);
    assert_eq!(b.value(), "kept");
}

#[test]
fn a_failed_start_elsewhere_does_not_own_the_separate_wal_of_a_member() {
    let machine = Machine::new("a");
    let line = "$0 --data-dir=./etcd --wal-dir=log $@";
    machine.spawn(CAIRN, "$0 $@ --initial-cluster-state=existing").refusal().unwrap();
    machine.create(line, "named");
    assert_eq!(machine.serves(line), ("named".into(), false));
}

#[test]
fn a_restore_sets_aside_the_remains_of_a_failed_start_but_no_member() {
    let machine = Machine::new("a");
    let running = machine.start("$0 $@ --data-dir=first");
    machine.put("saved");
    machine.cairn("ctl snapshot save saved.db");
    drop(running);
    machine.spawn(CAIRN, "$0 $@ --initial-cluster-state=existing").refusal().unwrap();
    let restore = || machine.cairn("snapshot restore saved.db --data-dir a.etcd").contains("not empty");
    assert_eq!([restore(), restore()], [false, true]);
    assert_eq!(machine.serves("$0 $@").0, "saved");
    fs::create_dir_all(machine.path("empty/member")).unwrap();
    machine.cairn("snapshot restore saved.db --data-dir empty");
    assert_eq!(machine.serves("$0 $@ --data-dir empty").0, "saved");
}
