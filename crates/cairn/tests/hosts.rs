//! What containers, service managers and supervisors expect of the process.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

const CAIRN: &str = env!("CARGO_BIN_EXE_cairn");
const ANY_PORT: &str = "http://127.0.0.1:0";
const FIRST_PROCESS: [&str; 4] = ["unshare", "--pid", "--fork", "--kill-child"];
const NOBODY: [&str; 4] = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];

/// A process that is killed when this is dropped.
pub(crate) struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) fn command(directory: &Path, before: &[&str]) -> Command {
    let mut command = Command::new("env");
    command.args(before).arg(CAIRN).current_dir(directory).stderr(Stdio::piped());
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    command
}

pub(crate) fn member(directory: &Path, before: &[&str]) -> Command {
    let mut command = command(directory, before);
    command.args(["--data-dir=data", "--listen-client-urls", ANY_PORT, "--advertise-client-urls", ANY_PORT]);
    command.args(["--listen-peer-urls", ANY_PORT]);
    command
}

/// Starts a member and waits until it serves.
pub(crate) fn serving(command: &mut Command) -> Running {
    let mut running = Running(command.spawn().unwrap());
    let mut log = BufReader::new(running.0.stderr.as_mut().unwrap());
    let mut lines = String::new();
    while !lines.contains("ready to serve client requests") {
        assert_ne!(log.read_line(&mut lines).unwrap(), 0, "{lines}");
    }
    running
}

/// Starts a member that has to exit instead of serving, and returns its log.
pub(crate) fn refusal(command: &mut Command) -> String {
    let mut running = Running(command.spawn().unwrap());
    let mut log = BufReader::new(running.0.stderr.take().unwrap());
    let mut lines = String::new();
    while log.read_line(&mut lines).unwrap() > 0 {
        assert!(!lines.contains("ready to serve client requests"), "{lines}");
    }
    assert_eq!(running.0.wait().unwrap().code(), Some(1), "{lines}");
    lines
}

/// Sends SIGTERM to the child of `unshare`, and returns the exit code.
fn terminate_first_process(mut running: Running) -> Option<i32> {
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", running.0.id())).unwrap();
    kill_process(Pid::from_raw(children.trim().parse().unwrap()).unwrap(), Signal::TERM).unwrap();
    running.0.wait().unwrap().code()
}

#[test]
#[ignore = "needs root"]
fn sigterm_ends_the_first_process_of_a_container() {
    let directory = tempfile::tempdir().unwrap();
    // A client that has no handler of its own, and waits for a server.
    let server = UnixListener::bind(directory.path().join("socket")).unwrap();
    let line = ["ctl", "watch", "key", "--endpoints=unix://socket", "--dial-timeout=60s"];
    let client = Running(command(directory.path(), &FIRST_PROCESS).args(line).spawn().unwrap());
    let _connection = server.accept().unwrap();
    assert_eq!(terminate_first_process(client), Some(143));

    // A member that is still starting: it waits for its configuration.
    assert!(Command::new("mkfifo").arg(directory.path().join("fifo")).status().unwrap().success());
    let starting =
        Running(command(directory.path(), &FIRST_PROCESS).arg("--config-file=fifo").spawn().unwrap());
    let _writer = fs::File::options().write(true).open(directory.path().join("fifo")).unwrap();
    assert_eq!(terminate_first_process(starting), Some(143));

    // One that serves shuts down cleanly.
    assert_eq!(terminate_first_process(serving(&mut member(directory.path(), &FIRST_PROCESS))), Some(0));
}

#[test]
#[ignore = "needs root"]
fn core_files_are_off_under_any_limit_unless_allowed() {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
    for (limit, allow, expected) in [
        ("--core=0:unlimited", "A=1", ("1", true)),
        ("--core=0", "A=1", ("0", false)),
        ("--core=0:unlimited", "CAIRN_CORE_FILES=1", ("unlimited", true)),
    ] {
        let before = [&["env", allow, "prlimit", limit][..], &NOBODY].concat();
        let directory = tempfile::tempdir().unwrap();
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o777)).unwrap();
        let running = serving(&mut member(directory.path(), &before));
        let path = format!("/proc/{}/limits", running.0.id());
        let limits = fs::read_to_string(&path).unwrap();
        let soft = limits.split_once("core file size").unwrap().1.split_whitespace().next().unwrap();
        // The files of a process that cannot be dumped belong to root.
        assert_eq!((soft, fs::metadata(&path).unwrap().uid() != 0), expected, "{limit} {allow}");
    }
}

#[test]
fn a_start_without_threads_names_the_cause() {
    let directory = tempfile::tempdir().unwrap();
    // No machine has room for a stack of this size.
    let output = member(directory.path(), &["RUST_MIN_STACK=1000000000000000000"]).output().unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert_eq!((output.status.code(), output.status.signal()), (Some(1), None), "{log}");
    assert!(log.contains("cannot start a thread"), "{log}");
    assert!(!directory.path().join("data").exists());
}

#[test]
fn the_peer_port_redirects_paths_with_extra_slashes() {
    let directory = tempfile::tempdir().unwrap();
    let _running = serving(member(directory.path(), &[]).arg("--listen-peer-urls=unix://peer:1"));
    for path in ["/version", "/members", "/raft/probing"] {
        let mut connection = UnixStream::connect(directory.path().join("peer:1")).unwrap();
        write!(connection, "GET /{path} HTTP/1.1\r\nHost: peer\r\nConnection: close\r\n\r\n").unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).unwrap();
        assert!(response.to_ascii_lowercase().contains(&format!("\r\nlocation: {path}\r\n")), "{response}");
    }
}

#[test]
fn a_template_without_its_secret_stops_every_start() {
    let directory = tempfile::tempdir().unwrap();
    let start = |secret: &str| {
        let variable = format!("ETCD_CLUSTER_SECRET=# Ansible managed\n{secret}");
        member(directory.path(), &[&variable])
    };
    assert!(refusal(&mut start("")).contains("it is easy to guess"));
    drop(serving(&mut start("0123456789abcdef")));
    assert!(refusal(&mut start("")).contains("it is easy to guess"));
}

/// The start script of a common image follows the log until these words come, and then adds the member again.
#[test]
fn a_removed_member_is_refused_in_etcds_words() {
    let error = server::StartError::Removed(7).to_string();
    assert!(error.contains("the member has been permanently removed from the cluster"), "{error}");
}

#[test]
fn the_image_sets_roots_password_once_before_it_serves() {
    let directory = tempfile::tempdir().unwrap();
    let can_put = |user: &str| {
        let line =
            ["ctl", "put", "a", "b", "--endpoints=unix://client:1", "--dial-timeout=60s", "--user", user];
        command(directory.path(), &[])
            .args(line)
            .arg("--command-timeout=60s")
            .output()
            .unwrap()
            .status
            .success()
    };
    for (data, variables, is_open) in [
        ("used", ["CAIRN_IMAGE=", "ETCD_ROOT_PASSWORD=unused"], true),
        ("used", ["CAIRN_IMAGE=1", "ETCD_ROOT_PASSWORD=unused"], true),
        ("new", ["CAIRN_IMAGE=1", "ETCD_ROOT_PASSWORD=first"], false),
        ("new", ["CAIRN_IMAGE=1", "ETCD_ROOT_PASSWORD=second"], false),
    ] {
        let mut member = member(directory.path(), &variables);
        member.args(["--listen-client-urls=unix://client:1", "--bcrypt-cost=4", "--data-dir"]);
        let _running = serving(member.arg(directory.path().join(data)));
        assert_eq!((can_put(""), can_put("root:first")), (is_open, true), "{variables:?}");
    }
}

#[test]
fn migrate_names_the_data_directory_below_the_given_one() {
    let directory = tempfile::tempdir().unwrap();
    drop(serving(&mut member(directory.path(), &[])));
    for verb in [["export", "--in-place"], ["clean", "--yes"]] {
        let run =
            |dir: &str| command(directory.path(), &[]).arg("migrate").args(verb).arg(dir).output().unwrap();
        let refused = run("--data-dir=.");
        assert!(String::from_utf8_lossy(&refused.stderr).contains("--data-dir ./data?"), "{refused:?}");
        assert!(!refused.status.success() && run("--data-dir=data").status.success());
    }
}

#[test]
fn migrate_to_a_version_needs_a_stopped_member() {
    let directory = tempfile::tempdir().unwrap();
    let run = |dir: &str| {
        let arguments = ["migrate", "--target-version=3.6", "--timeout=1ms", "--data-dir", dir];
        let output = command(directory.path(), &[]).args(arguments).output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let running = serving(&mut member(directory.path(), &[]));
    let beside_member = run("data");
    drop(running);
    for ((is_ok, text), expected) in [
        (beside_member, (false, "in use")),
        (run("data"), (true, "storage version up-to-date")),
        (run("missing"), (false, "missing")),
    ] {
        assert_eq!((is_ok, text.contains(expected.1)), (expected.0, true), "{text}");
    }
}

#[test]
fn a_refused_web_page_is_logged_once_and_its_logged_origin_admits_it() {
    let directory = tempfile::tempdir().unwrap();
    let start = |cors: &str| {
        let flags =
            ["--listen-client-urls=unix://client:1", "--log-outputs=stderr,server.log", "--cors", cors];
        serving(member(directory.path(), &[]).args(flags))
    };
    let is_admitted = |request: &str, origin: &str| {
        let mut connection = UnixStream::connect(directory.path().join("client:1")).unwrap();
        let headers = format!("Host: admin.example\r\nOrigin: {origin}\r\nAccept-Language: en");
        write!(connection, "{request} HTTP/1.0\r\n{headers}\r\n\r\n").unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).unwrap();
        response.to_ascii_lowercase().contains("access-control-allow-origin")
    };
    let pages = [
        ("OPTIONS /v3/kv/range", "chrome-extension://abcdef", "add its origin to --cors"),
        ("GET /version", "http://localhost:3000", "add its origin to --cors"),
        ("POST /v3/kv/range", "null", "add null"),
        ("GET /v3/watch", "https://admin.example:8443", "$host), or add the page's origin to --cors"),
    ];
    let running = start("");
    for (request, origin, _) in pages {
        assert!((0..3).all(|_| !is_admitted(request, origin)), "{origin}");
    }
    let log = || fs::read_to_string(directory.path().join("server.log")).unwrap();
    testkit::wait_until("the last page is logged", || log().contains(pages[3].1));
    drop(running);
    let log = log();
    let lines = Vec::from_iter(log.lines().filter(|line| line.contains("refused a web page")));
    assert_eq!(lines.len(), pages.len(), "{log}");
    for (line, (_, origin, remedy)) in lines.iter().zip(pages) {
        assert!(line.contains(&format!(r#""origin":"{origin}""#)) && line.contains(remedy), "{line}");
    }
    let _running = start(&pages.map(|(_, origin, _)| origin).join(","));
    for (_, origin, _) in pages {
        assert!(is_admitted("OPTIONS /v3/kv/range", origin), "{origin}");
    }
}
