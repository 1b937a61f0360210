//! Real etcd as the other member of a cluster of two: both open streams to each other, etcd is elected with
//! this member's vote, replicates entries, and sends and receives databases.
//!
//! Needs `CAIRN_ETCD_BIN_DIR`.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use crate::common::{TIMEOUT, database, message, wait_until};
use peer::{Events, Measured, Peers, Receipt, Settings, client};
use raft::{
    Body, ConfState, Config, Context, Entry, HardState, Index, Message, NodeId, Raft, Restored, Snapshot,
    SnapshotMeta, Term,
};
use sha1::{Digest as _, Sha1};
use testkit::{Port, Process, etcd_binaries, member_flags};

const TOKEN: &str = "cairn-peer-test";

/// An event of the connection to the peer.
enum PeerEvent {
    Messages(Vec<Message>),
    Snapshot(PathBuf),
    Sent(bool),
    RoundTrip,
}

struct EventSender(Sender<PeerEvent>);

impl EventSender {
    fn send(&self, event: PeerEvent) {
        // The test may have ended.
        let _ = self.0.send(event);
    }
}

impl Events for EventSender {
    fn receive(&self, messages: &mut Vec<Message>) {
        self.send(PeerEvent::Messages(std::mem::take(messages)));
    }
    fn receive_snapshot(&self, _: Message, file: PathBuf, receipt: Receipt) {
        self.send(PeerEvent::Snapshot(file));
        receipt.taken();
    }
    fn is_removed(&self, _: u64) -> bool {
        false
    }
    fn unreachable(&self, _: u64) {}
    fn gone(&self, _: u64) {}
    fn snapshot_sent(&self, _: u64, arrived: bool) {
        self.send(PeerEvent::Sent(arrived));
    }
    fn removed_here(&self) {
        panic!("nobody was removed");
    }
    fn measured(&self, _: u64, what: Measured) {
        if let Measured::RoundTrip(_) = what {
            self.send(PeerEvent::RoundTrip);
        }
    }
}

/// A follower whose disk writes at once, and whose state machine is a list.
struct Follower {
    raft: Raft,
    peers: Peers,
    events: Receiver<PeerEvent>,
    applied: Vec<Entry>,
    snapshots: Vec<PathBuf>,
    sent: Vec<bool>,
    round_trips: usize,
    names: Vec<&'static str>,
}

impl Follower {
    /// A member with the bootstrap entries of etcd for two members. It has been in `term`, and never
    /// campaigns.
    fn raft(id: u64, voters: [u64; 2], term: Term) -> Raft {
        let conf_state = ConfState { voters: voters.map(NodeId).to_vec(), ..ConfState::default() };
        let restored = Restored {
            hard_state: HardState { term, vote: None, commit: Index(2) },
            snapshot: SnapshotMeta { conf_state, index: Index(2), term: Term(1) },
            entries: Vec::new(),
            applied: Index(2),
        };
        let config = Config { election_ticks: 1_000_000, ..Config::new(NodeId(id), 1) };
        Raft::new(config, restored).unwrap()
    }

    /// Handles messages until a condition holds.
    fn run(&mut self, what: &str, condition: impl Fn(&Follower) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !condition(self) {
            assert!(Instant::now() < deadline, "in vain: {what}; heard {:?}", self.names);
            match self.events.recv_timeout(Duration::from_millis(100)) {
                Ok(PeerEvent::Messages(messages)) => {
                    for message in messages {
                        if !self.names.contains(&message.body.name()) {
                            self.names.push(message.body.name());
                        }
                        self.raft.step(message);
                    }
                }
                Ok(PeerEvent::Snapshot(file)) => self.snapshots.push(file),
                Ok(PeerEvent::Sent(arrived)) => self.sent.push(arrived),
                Ok(PeerEvent::RoundTrip) => self.round_trips += 1,
                Err(_) => self.raft.tick(),
            }
            self.handle_ready();
        }
    }

    fn handle_ready(&mut self) {
        while let Some(ready) = self.raft.ready() {
            ready.persist.into_iter().for_each(|persist| self.raft.persisted(persist.id));
            self.peers.send(ready.messages);
            ready.committed.last().into_iter().for_each(|last| self.raft.applied(last.index));
            self.applied.extend(ready.committed);
        }
    }

    fn has_applied(&self, text: &str) -> bool {
        self.applied.iter().any(|entry| entry.data.windows(text.len()).any(|bytes| bytes == text.as_bytes()))
    }
}

struct Cluster {
    dir: PathBuf,
    etcd_url: String,
    our_url: String,
}

impl Cluster {
    fn start_etcd(&self, binary: &Path, client_url: &str) -> Process {
        let founders = format!("it={},us={}", self.etcd_url, self.our_url);
        let mut flags = member_flags("it", &self.dir.join("etcd"), client_url, &self.etcd_url, &founders);
        flags.extend([format!("--initial-cluster-token={TOKEN}"), "--snapshot-count=10".to_owned()]);
        Process::spawn(binary, &flags, &[]).unwrap()
    }

    /// The id that etcd gives a member.
    fn member_id(url: &str) -> u64 {
        first_eight(&[url.as_bytes(), TOKEN.as_bytes()].concat())
    }

    fn id(&self) -> u64 {
        let mut ids = [Cluster::member_id(&self.etcd_url), Cluster::member_id(&self.our_url)];
        ids.sort_unstable();
        first_eight(&ids.map(u64::to_be_bytes).concat())
    }
}

fn first_eight(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(Sha1::digest(bytes)[..8].try_into().unwrap())
}

/// Puts a value through etcd's JSON gateway, on a thread of its own.
fn put(url: &str, value: &str) -> std::thread::JoinHandle<()> {
    // `a2V5` is "key".
    let body = format!("{{\"key\":\"a2V5\",\"value\":\"{}\"}}", base64(value.as_bytes()));
    let url = url.to_owned();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let tls = tls::Client::default();
        let asked = client::send(&tls, &url, client::post("/v3/kv/put", "application/json", body), TIMEOUT);
        let answer = runtime.block_on(asked).unwrap();
        assert_eq!(answer.status(), 200, "{:?}", answer.body());
    })
}

fn base64(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let digits = |three: &[u8]| {
        let number = three.iter().fold(0u32, |number, &byte| number << 8 | u32::from(byte));
        let number = number << (8 * (3 - three.len()));
        (0..4)
            .map(move |at| {
                if at <= three.len() { DIGITS[(number >> (18 - 6 * at)) as usize & 63] as char } else { '=' }
            })
            .collect::<String>()
    };
    bytes.chunks(3).map(digits).collect()
}

#[test]
#[ignore = "needs etcd"]
fn etcd_accepts_this_member_as_a_peer() {
    let bin = etcd_binaries();
    let etcd_binary = bin.join("etcd");
    let ports = [(); 2].map(|()| Port::reserve().unwrap());
    let [etcd_url, client_url] = ports.each_ref().map(Port::url);
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let our_url = format!("http://{}", listener.local_addr().unwrap());
    let cluster = Cluster { dir: dir.path().to_owned(), etcd_url, our_url };
    let it = Cluster::member_id(&cluster.etcd_url);
    let us = Cluster::member_id(&cluster.our_url);
    let etcd = cluster.start_etcd(&etcd_binary, &client_url);

    let (sender, events) = mpsc::channel();
    let snapshots = dir.path().join("our-snapshots");
    let urls = vec![cluster.our_url.clone()];
    let settings = Settings::new(us, cluster.id(), urls, snapshots.clone(), Duration::from_secs(1));
    let peers = Peers::start(settings, Arc::new(EventSender(sender))).unwrap();
    peers.add(it, std::slice::from_ref(&cluster.etcd_url));

    // etcd has opened no stream yet, so messages are posted.
    wait_until("etcd's streams", || peers.active_since(it).is_some());
    let nothing = Body::HeartbeatResponse { context: Context::from([]) };
    peers.send(vec![message(us, it, 1, nothing)]);
    wait_until("an answer to a post", || peers.status()[0].sent_bytes > 0);

    let (other, mut questions) = tokio::sync::mpsc::channel::<peer::Other>(16);
    std::thread::spawn(move || {
        while let Some((request, answer)) = questions.blocking_recv() {
            let text = match request.uri().path() {
                "/version" => "{\"etcdserver\":\"3.5.1\",\"etcdcluster\":\"3.5.0\"}",
                _ => "[]",
            };
            let _ = answer.send(http::Response::new(text.into()));
        }
    });
    peers.serve(listener, other);
    let voters = [it, us];
    let mut follower = Follower {
        raft: Follower::raft(us, voters, Term(1)),
        peers: peers.clone(),
        events,
        applied: Vec::new(),
        snapshots: Vec::new(),
        sent: Vec::new(),
        round_trips: 0,
        names: Vec::new(),
    };

    // etcd requests this member's vote and becomes the leader.
    follower.run("a leader", |follower| follower.raft.leader() == Some(NodeId(it)));
    assert!(["MsgPreVote", "MsgVote", "MsgApp"].iter().all(|name| follower.names.contains(name)));
    follower.run("its listening", |follower| follower.peers.status()[0].listening == 2);

    // etcd commits acknowledged entries, and this member applies the put.
    let value = |number: usize| format!("value-{number}-{}", "x".repeat(number * 100));
    let puts: Vec<_> = (0..30).map(|number| put(&client_url, &value(number))).collect();
    follower.run("all values", |follower| (0..30).all(|number| follower.has_applied(&value(number))));
    let large = "y".repeat(1_000_000);
    let last = put(&client_url, &large);
    follower.run("a large value", |follower| follower.has_applied(&large));
    follower.run("answers", |_| last.is_finished() && puts.iter().all(|put| put.is_finished()));
    puts.into_iter().chain([last]).for_each(|put| put.join().unwrap());
    follower.run("a heartbeat", |follower| follower.names.contains(&"MsgHeartbeat"));

    // This member sends a database of an old term, which etcd receives and ignores.
    let data: Vec<u8> = (0..5_000_000u32).map(|n| (n * 7) as u8).collect();
    let conf_state = ConfState { voters: voters.map(NodeId).to_vec(), ..ConfState::default() };
    let meta = SnapshotMeta { conf_state, index: Index(3), term: Term(1) };
    let snapshot = Body::Snapshot(Snapshot { meta, data: Arc::from([]) });
    peers.send_snapshot(message(us, it, 1, snapshot), database(&data));
    follower.run("its verdict", |follower| !follower.sent.is_empty());
    assert_eq!(follower.sent, [true]);
    let arrived = dir.path().join("etcd/member/snap/0000000000000003.snap.db");
    assert!(fs::read(arrived).unwrap() == data);
    follower.run("a round trip", |follower| follower.round_trips > 0);

    // etcd restarts, and this member has lost all entries after the bootstrap. They are no longer in etcd's
    // log, so it sends a database.
    drop(etcd);
    wait_until("the end of etcd", || peers.active_since(it).is_none());
    let term = follower.raft.hard_state().term;
    follower.raft = Follower::raft(us, voters, term);
    let etcd = cluster.start_etcd(&etcd_binary, &client_url);
    follower.run("a database", |follower| !follower.snapshots.is_empty());
    let file = follower.snapshots.remove(0);
    assert_eq!(file.parent(), Some(snapshots.as_path()));
    let head = fs::read(&file).unwrap();
    assert!(head.len() >= 4096 && head[16..20] == [0xed, 0xda, 0x0c, 0xed], "bbolt's magic number");
    assert!(follower.raft.leader() == Some(NodeId(it)));
    follower.run("it is counted", |_| peers.status()[0].snapshots_received > 0);
    let status = &peers.status()[0];
    assert_eq!((status.snapshots_received, status.received_failures), (1, 0), "{status:?}");
    drop(etcd);
}
