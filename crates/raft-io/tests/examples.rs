//! The programs that the README and the guide of `cairn-raft` show. All members are killed again and again,
//! and nothing that was acknowledged is lost.
#![allow(clippy::unwrap_used)]

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};
use std::{fs, thread};

#[allow(dead_code, unreachable_pub)]
#[path = "../examples/map.rs"]
mod map;

const TIMEOUT: Duration = Duration::from_secs(120);

/// The blocks of Rust in a text of the crate `cairn-raft`.
fn blocks(path: &str) -> Vec<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../raft").join(path);
    let text = fs::read_to_string(path).unwrap();
    let blocks = text.split("\n```").filter_map(|block| {
        let (kind, code) = block.split_once('\n')?;
        kind.starts_with("rust").then(|| code.trim().to_owned())
    });
    blocks.collect()
}

/// A program without the comment above it.
fn program(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples").join(name);
    fs::read_to_string(path).unwrap().split_once("\n\n").unwrap().1.trim().to_owned()
}

#[test]
fn the_readme_and_the_guide_show_these_programs() {
    assert_eq!(
        blocks("README.md").last().unwrap(),
        &program("counter.rs"),
        "README.md and counter.rs differ"
    );
    assert_eq!(blocks("src/guide.md").join("\n\n"), program("map.rs"), "src/guide.md and map.rs differ");
}

/// Three processes of one program, which take lines and print lines.
struct Cluster {
    program: PathBuf,
    directory: tempfile::TempDir,
    addresses: Vec<String>,
    members: Vec<Process>,
}

struct Process {
    child: Child,
    input: ChildStdin,
    lines: Receiver<String>,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Cluster {
    fn start(name: &str) -> Cluster {
        // target/debug/deps/examples-123 is this file.
        let program =
            std::env::current_exe().unwrap().ancestors().nth(2).unwrap().join("examples").join(name);
        assert!(program.exists(), "{} is missing: cargo build --examples", program.display());
        let directory = tempfile::tempdir().unwrap();
        let addresses = free_addresses().take(3).collect();
        let mut cluster = Cluster { program, directory, addresses, members: Vec::new() };
        cluster.kill_all_and_start();
        cluster
    }

    fn kill_all_and_start(&mut self) {
        self.members.iter_mut().for_each(|member| member.child.kill().unwrap());
        self.members.clear();
        self.members = (1..=3).map(|id| self.member(id)).collect();
    }

    fn member(&self, id: usize) -> Process {
        let mut child = Command::new(&self.program)
            .arg(id.to_string())
            .args(&self.addresses)
            .current_dir(&self.directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (sender, lines) = channel();
        let output = BufReader::new(child.stdout.take().unwrap());
        thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Process { input: child.stdin.take().unwrap(), child, lines }
    }

    /// Gives a member this line until one that `wanted` takes comes back.
    fn ask<T>(&mut self, member: usize, line: &str, wanted: impl Fn(&str) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        let Process { input, lines, .. } = &mut self.members[member];
        // Without a leader the line is dropped, so it is repeated with backoff.
        let mut backoff = Duration::from_millis(50);
        while Instant::now() < deadline {
            writeln!(input, "{line}").unwrap();
            let until = Instant::now() + backoff;
            backoff = (backoff * 5 / 4).min(Duration::from_secs(2));
            while let Ok(answer) = lines.recv_timeout(until.saturating_duration_since(Instant::now())) {
                if let Some(found) = wanted(&answer) {
                    return found;
                }
            }
        }
        panic!("no answer to {line:?}");
    }
}

/// Free addresses below the ephemeral ports, so that a restarted member finds its own one free. Each comes
/// once.
fn free_addresses() -> impl Iterator<Item = String> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let first = std::process::id().wrapping_mul(89);
    let numbers = std::iter::repeat_with(|| NEXT.fetch_add(1, Ordering::Relaxed));
    let ports = numbers.map(move |at| 10_000 + (first.wrapping_add(at) % 20_000) as u16);
    ports
        .filter(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok())
        .map(|port| format!("127.0.0.1:{port}"))
}

#[test]
fn the_map_keeps_everything_when_all_members_are_killed() {
    let mut cluster = Cluster::start("map");
    for round in 0..4 {
        let key = format!("key {round}");
        let value = format!("value {round}");
        // What another member reads is acknowledged.
        let expected = format!("{key}: {value}");
        let mut known = false;
        while !known {
            writeln!(cluster.members[round % 3].input, "{key}={value}").unwrap();
            let answer =
                cluster.ask((round + 1) % 3, &key, |line| line.starts_with(&key).then(|| line.to_owned()));
            known = answer == expected;
        }
        cluster.kill_all_and_start();
        for before in 0..=round {
            let (key, expected) = (format!("key {before}"), format!("key {before}: value {before}"));
            let answer =
                cluster.ask(before % 3, &key, |line| line.starts_with(&key).then(|| line.to_owned()));
            assert_eq!(answer, expected, "after round {round}");
        }
    }
}

#[test]
fn the_counter_keeps_its_total_when_all_members_are_killed() {
    let mut cluster = Cluster::start("counter");
    let mut total: u64 = 0;
    for round in 0..4 {
        // A number that arrives twice is counted twice, so the total is only known to be no lower.
        let at_least = total + 1000;
        total = cluster.ask(round % 3, "1000", |line| line.parse().ok().filter(|total| *total >= at_least));
        cluster.kill_all_and_start();
        let found =
            cluster.ask((round + 1) % 3, "0", |line| line.parse().ok().filter(|found| *found >= total));
        total = found;
    }
}
