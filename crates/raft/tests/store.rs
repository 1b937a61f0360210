//! Runs the store of `examples/kv` with a process for each member. Clients write over HTTP while a leader is
//! killed, a member joins, another is removed, and all stop at once.
#![allow(clippy::disallowed_methods)] // Processes, threads and deadlines.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

#[allow(dead_code, missing_docs)]
#[path = "../examples/kv/main.rs"]
mod kv;

/// If this variable is set, a process of this binary runs the member with that id.
const MEMBER: &str = "CAIRN_RAFT_TEST_MEMBER";

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
#[ignore = "a member that the other test starts"]
fn member() {
    if let Ok(words) = std::env::var(MEMBER) {
        kv::run(kv::Options::parse(words.split(' ').map(str::to_owned)).unwrap()).unwrap();
    }
}

struct Store {
    directory: tempfile::TempDir,
    founders: String,
    addresses: BTreeMap<u64, String>,
    running: BTreeMap<u64, Child>,
}

impl Store {
    fn new() -> Store {
        let addresses: BTreeMap<u64, String> = (1..=4).zip(free_addresses()).collect();
        let founders: Vec<String> = (1..=3).map(|id| format!("{id}={}", addresses[&id])).collect();
        let directory = tempfile::tempdir().unwrap();
        Store { directory, founders: founders.join(","), addresses, running: BTreeMap::new() }
    }

    fn start(&mut self, id: u64) {
        let data = self.directory.path().join(id.to_string());
        let founders = if id <= 3 { &self.founders } else { "" };
        let member = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "store::member", "--ignored", "--nocapture"])
            .env(MEMBER, format!("{id} {} {} {founders}", self.addresses[&id], data.display()))
            .stdout(Stdio::null())
            .spawn();
        self.running.insert(id, member.unwrap());
    }

    fn kill(&mut self, id: u64) {
        let mut member = self.running.remove(&id).unwrap();
        member.kill().unwrap();
        member.wait().unwrap();
    }

    /// The status of a member. `None` if it does not answer.
    fn status(&self, id: u64) -> Option<serde_json::Value> {
        let (status, text) = ask(&self.addresses[&id], "GET", "/status", "").ok()?;
        (status == 200).then(|| serde_json::from_str(&text).unwrap())
    }

    /// Waits until a member knows a leader.
    fn leader(&self) -> u64 {
        wait_for("a leader", || self.running.keys().find_map(|id| self.status(*id)?["leader"].as_u64()))
    }

    /// Asks one member after the other until one answers with this status.
    fn request_until_status(&self, method: &str, path: &str, body: &str, wanted: u16) -> String {
        wait_for(&format!("{method} {path}"), || {
            self.running.keys().find_map(|id| match ask(&self.addresses[id], method, path, body) {
                Ok((status, text)) if status == wanted => Some(text),
                _ => None,
            })
        })
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        for member in self.running.values_mut() {
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}

/// Free addresses below the ephemeral ports, so that a restarted member finds its own one free.
fn free_addresses() -> impl Iterator<Item = String> {
    let first = std::process::id().wrapping_mul(97);
    let ports = (0..).map(move |at| 10_000 + (first.wrapping_add(at) % 20_000) as u16);
    ports
        .filter(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok())
        .map(|port| format!("127.0.0.1:{port}"))
}

fn ask(address: &str, method: &str, path: &str, body: &str) -> io::Result<(u16, String)> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\ncontent-length: {length}"
    );
    write!(stream, "{head}\r\n\r\n{body}")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (head, text) = answer.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    Ok((status.ok_or(io::ErrorKind::InvalidData)?, text.trim_end().to_owned()))
}

fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(Instant::now() < deadline, "in vain: {what}");
        thread::sleep(Duration::from_millis(10));
    }
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, || condition().then_some(()));
}

/// A client that writes new keys all the time, and records the acknowledged ones.
struct Writer {
    acknowledged: Arc<Mutex<Vec<u64>>>,
    stop: Arc<AtomicBool>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Writer {
    fn start(addresses: Vec<String>) -> Writer {
        let acknowledged = Arc::new(Mutex::new(Vec::new()));
        let stop = Arc::new(AtomicBool::new(false));
        let told = Arc::clone(&acknowledged);
        let stopped = Arc::clone(&stop);
        let write = move || {
            for number in 0.. {
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                let address = &addresses[number as usize % addresses.len()];
                match ask(address, "PUT", &format!("/keys/{number}"), &format!("value {number}")) {
                    Ok((204, _)) => told.lock().unwrap().push(number),
                    // The outcome is unknown, so the key is not checked.
                    _ => thread::sleep(Duration::from_millis(1)),
                }
            }
        };
        Writer { acknowledged, stop, thread: Some(thread::spawn(write)) }
    }

    fn wait_for_more(&self, what: &str) {
        let before = self.acknowledged.lock().unwrap().len();
        wait_until(what, || self.acknowledged.lock().unwrap().len() >= before + 150);
    }

    fn stop(mut self) -> Vec<u64> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
        std::mem::take(&mut self.acknowledged.lock().unwrap())
    }
}

#[test]
fn no_acknowledged_write_is_lost_when_members_die_join_or_leave() {
    let mut store = Store::new();
    (1..=3).for_each(|id| store.start(id));
    store.request_until_status("PUT", "/keys/colour", "green", 204);
    for id in 1..=3 {
        // The member may still be starting, or be without a leader.
        let read =
            || ask(&store.addresses[&id], "GET", "/keys/colour", "").ok().filter(|(status, _)| *status < 500);
        assert_eq!(wait_for("a read", read), (200, "green".to_owned()));
    }
    let writer = Writer::start(store.addresses.values().take(3).cloned().collect());
    writer.wait_for_more("writes");

    let leader = store.leader();
    store.kill(leader);
    writer.wait_for_more("writes without the first leader");

    // The log begins after a snapshot by now, so the fourth member needs one.
    store.start(4);
    store.request_until_status("PUT", "/members/4", &store.addresses[&4].clone(), 204);
    wait_until("the fourth member follows", || {
        let status = store.status(4);
        status.is_some_and(|status| status["leader"].is_u64() && status["snapshot"].as_u64() > Some(0))
    });
    store.request_until_status("DELETE", &format!("/members/{leader}"), "", 204);
    let members: BTreeMap<u64, String> =
        serde_json::from_str(&store.request_until_status("GET", "/members", "", 200)).unwrap();
    let expected = store.addresses.iter().filter(|(id, _)| **id != leader);
    assert!(members.iter().eq(expected), "{members:?}");
    writer.wait_for_more("writes with the fourth member");

    let acknowledged = writer.stop();
    store.request_until_status("DELETE", "/keys/colour", "", 204);
    let running: Vec<u64> = store.running.keys().copied().collect();
    running.iter().for_each(|id| store.kill(*id));
    running.iter().for_each(|id| store.start(*id));
    store.request_until_status("GET", "/keys/colour", "", 404);
    for id in running {
        let status = wait_for("a status", || store.status(id));
        assert!(status["snapshot"].as_u64() > Some(0), "member {id} keeps its whole log");
    }
    for number in acknowledged {
        assert_eq!(
            store.request_until_status("GET", &format!("/keys/{number}"), "", 200),
            format!("value {number}")
        );
    }
}
