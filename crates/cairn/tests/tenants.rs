//! The keys that `cairn tenant set` gives to a tenant's user.
#![allow(clippy::unwrap_used)]

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Mutex, mpsc};

use cairntest::Cluster;
use serde_json::{Value, json};
use testkit::TIMEOUT;

const CAIRN: &str = env!("CARGO_BIN_EXE_cairn");

struct Desk(Cluster);

fn command(endpoint: &str, line: &str) -> Command {
    let mut command = Command::new(CAIRN);
    command.env_clear().args(line.split(' '));
    command.args(["--endpoints", endpoint, "--command-timeout=1m", "--dial-timeout=1m"]);
    command
}

impl Desk {
    fn after(lines: &[&str]) -> Desk {
        let desk = Desk(Cluster::start_binary(CAIRN, 1).unwrap());
        lines.iter().for_each(|line| _ = desk.ok(line));
        desk
    }

    fn address(&self) -> &str {
        self.0.endpoints()[0].trim_start_matches("http://")
    }

    fn run(&self, line: &str) -> Output {
        command(self.address(), line).output().unwrap()
    }

    fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn refusal(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(!output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    fn call(&self, path: &str, request: &Value) -> Value {
        let mut stream = TcpStream::connect(self.address()).unwrap();
        let body = request.to_string();
        let head = format!("POST /v3/{path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}", body.len());
        stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
    }

    /// The tenants, the role of `shop`, and the roles of its users.
    fn state(&self) -> Value {
        let roles = ["ann", "bob"].map(|name| self.call("auth/user/get", &json!({ "name": name })));
        json!({
            "tenants": self.call("inspect/overview", &json!({}))["tenants"],
            "roles": self.call("auth/role/list", &json!({}))["roles"],
            "permissions": self.call("auth/role/get", &json!({ "role": "tenant-shop" }))["perm"],
            "users": roles.map(|user| json!([user["roles"], user["message"]])),
        })
    }

    /// Runs a line, and kills it instead of passing on the response to its write number `last`. False if it
    /// has fewer writes.
    fn interrupt(&self, line: &str, last: usize) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let front = listener.local_addr().unwrap();
        let ask = |path: &str, field: &str| self.call(path, &json!({}))[field].clone();
        let version = || [ask("auth/status", "authRevision"), ask("inspect/overview", "tenants")];
        let states = Mutex::new(vec![version()]);
        let (end, ended) = mpsc::channel();
        let is_due = || {
            let mut states = states.lock().unwrap();
            states.push(version());
            states.dedup();
            states.len() > last
        };
        let mut line = command(&front.to_string(), line);
        let mut child = line.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut stdout = child.stdout.take().unwrap();
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let end = &end;
            let is_due = &is_due;
            let is_over = &is_over;
            scope.spawn(move || std::io::copy(&mut stdout, &mut std::io::sink()).map(|_| end.send(false)));
            scope.spawn(move || {
                for near in listener.incoming().take_while(|_| !is_over.load(SeqCst)) {
                    let mut near = near.unwrap();
                    let mut far = TcpStream::connect(self.address()).unwrap();
                    let mut from = near.try_clone().unwrap();
                    let mut to = far.try_clone().unwrap();
                    scope.spawn(move || (std::io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
                    scope.spawn(move || {
                        let mut bytes = [0; 1 << 16];
                        while let Ok(length @ 1..) = far.read(&mut bytes) {
                            if is_due() {
                                let _ = end.send(true);
                                return;
                            }
                            let _ = near.write_all(&bytes[..length]);
                        }
                    });
                }
            });
            let is_interrupted = ended.recv_timeout(TIMEOUT);
            if is_interrupted != Ok(false) {
                child.kill().unwrap();
            }
            let status = child.wait().unwrap();
            is_over.store(true, SeqCst);
            let _ = TcpStream::connect(front);
            assert!(is_interrupted.unwrap() || status.success());
            is_interrupted.unwrap()
        })
    }
}

/// The unit tests of the command's plan do the same for generated states.
#[test]
fn a_command_that_is_killed_after_any_write_and_repeated_ends_as_an_uninterrupted_one() {
    let reader = [
        "tenant set shop --prefix /old/ --quota 1MiB --user ann",
        "role grant-permission tenant-shop read /old/ --prefix",
    ];
    let line = "tenant set shop --prefix /new --quota 2MiB --user bob";
    let whole = Desk::after(&[reader[0], reader[1], line]);
    let role = whole.ok("role get tenant-shop");
    assert_eq!(role.matches("(prefix /new/)").count(), 1, "the role must stay read-only: {role}");
    let expected = whole.state();
    let writes = 9;
    for last in 1..=writes + 1 {
        let desk = Desk::after(&reader);
        assert_eq!(desk.interrupt(line, last), last <= writes, "write {last}");
        desk.ok(line);
        assert_eq!(desk.state(), expected, "write {last}");
    }
}

#[test]
fn a_user_gets_nested_tenants_but_not_one_with_a_longer_name() {
    for names in [["cp1", "cp10"], ["cp10", "cp1"]] {
        let desk = Desk::after(&["user add root:a", "user add cp1:a", "put /cp10/a secret"]);
        for name in names {
            desk.ok(&format!("tenant set {name} --prefix /{name} --quota 1MiB --user {name}"));
        }
        desk.ok("tenant set inner --prefix /cp1/inner --quota 1MiB --user inner");
        assert!(!desk.ok("status").contains("TenantsOverlap"));
        desk.ok("auth enable");
        desk.ok("put /cp1/inner/a b --user cp1:a");
        assert!(desk.refusal("get /cp10/a --user cp1:a").contains("permission denied"));
    }
}

/// A colon would take the tenant's own keys away, and leave it those of the other.
#[test]
fn a_prefix_with_a_slash_is_advised_another_slash() {
    let desk = Desk::after(&[
        "tenant set staging --prefix /job:staging/ --quota 1MiB",
        "tenant set job --prefix /job --quota 1MiB",
    ]);
    assert!(desk.refusal("tenant set job --user bob").ends_with("; use --prefix /job/\n"));
}

#[test]
fn prefixes_nest_behind_a_colon() {
    for (outer, inner) in [("app", "app:cache:"), ("app", "app:cache/"), ("eu:app", "eu:app2")] {
        let desk = Desk::after(&[&format!("tenant set cache --prefix {inner} --quota 1MiB")]);
        let line = format!("tenant set app --quota 1MiB --user ann --prefix {outer}");
        assert!(desk.refusal(&line).ends_with(&format!("; use --prefix {outer}:\n")), "{inner}");
        desk.ok(&format!("{line}:"));
        assert!(!desk.ok("status").contains("TenantsOverlap"));
    }
}

#[test]
fn a_new_user_gets_all_keys_of_the_stored_prefix() {
    let desk = Desk::after(&[
        "user add root:a",
        "user add ann:a",
        "tenant set jobs --prefix /jobs --quota 1MiB",
        "tenant set jobs --user ann",
        "auth enable",
    ]);
    desk.ok("put /jobs-1 a --user ann:a");
}

#[test]
fn another_overlap_is_refused_with_a_step_that_helps_and_changes_nothing() {
    let desk = Desk::after(&[
        "tenant set app --prefix app --quota 1MiB --user ann",
        "tenant set long --prefix job2 --quota 1MiB",
        // Without a user, a tenant exposes nothing.
        "tenant set short --prefix job --quota 1MiB",
    ]);
    let before = desk.state();
    let line = "tenant set shop --prefix app2 --quota 1MiB --user bob";
    let refusal = desk.refusal(line);
    assert!(desk.refusal("tenant set short --user bob").ends_with("; use --prefix job/\n"));
    let direct = desk.call("inspect/tenant", &json!({ "name": "short", "user": "bob" }));
    assert!(direct["message"].as_str().unwrap().contains("covers the prefix job2"), "{direct}");
    assert_eq!(desk.state(), before);
    desk.ok(refusal.split('`').nth(1).unwrap().strip_prefix("cairn ").unwrap());
    desk.ok(line);
}

#[test]
fn a_narrowed_role_is_moved_once_it_has_a_part_of_the_new_prefix() {
    let desk = Desk::after(&[
        "tenant set shop --prefix /old/ --quota 1MiB --user ann",
        "role revoke-permission tenant-shop /old/ --prefix",
        "role grant-permission tenant-shop read /old/public",
    ]);
    let line = "tenant set shop --prefix /new/ --user ann";
    let refusal = desk.refusal(line);
    desk.ok(refusal.split('`').nth(1).unwrap().strip_prefix("cairn ").unwrap());
    desk.ok(line);
    let role = desk.ok("role get tenant-shop");
    assert!(role.matches("(prefix /new/)").count() == 1 && !role.contains("/old/"), "{role}");
}
