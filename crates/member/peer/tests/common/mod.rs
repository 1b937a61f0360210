//! A member that records events of its peers, and constructors of messages.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

pub mod raw;

use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use peer::{Database, Events, Measured, Other, Peers, Receipt, Settings};
use raft::{Body, ConfState, Entry, EntryKind, Index, Message, NodeId, Snapshot, SnapshotMeta, Term};
use tempfile::TempDir;
pub use testkit::{Port, TIMEOUT, wait_until};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

/// The timeouts of members, unless a test sets others: no test lasts as long.
const NEVER: Duration = Duration::from_secs(3600);

pub const CLUSTER: u64 = 0xc1a5;

#[derive(Default)]
pub struct Seen {
    pub arriving: Vec<(peer::Arriving, Receipt)>,
    pub messages: Vec<Message>,
    /// The number of calls with messages.
    pub batches: usize,
    pub snapshots: Vec<(Message, PathBuf)>,
    /// True if the receipts of databases are kept, so that senders wait.
    pub keeps_receipts: bool,
    pub receipts: Vec<Receipt>,
    pub removed: Vec<u64>,
    pub unreachable: Vec<u64>,
    pub gone: Vec<u64>,
    pub sent: Vec<(u64, bool)>,
    pub removed_here: usize,
    /// The ID of the member that records this.
    pub id: u64,
    pub failed: Vec<String>,
    pub round_trips: Vec<u64>,
    /// True if the next message causes a panic.
    pub fragile: bool,
    /// The member's runtime, once a peer has connected.
    runtime: Option<Handle>,
}

/// All events of a member.
#[derive(Default)]
pub struct Record {
    seen: Mutex<Seen>,
    news: Condvar,
}

impl Record {
    pub fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap()
    }

    fn note(&self, note: impl FnOnce(&mut Seen)) {
        note(&mut self.seen());
        self.news.notify_all();
    }

    /// Waits for a condition.
    pub fn wait(&self, what: &str, condition: impl Fn(&Seen) -> bool) {
        drop(self.once(what, condition));
    }

    /// Waits for a condition, and returns the events.
    pub fn once(&self, what: &str, condition: impl Fn(&Seen) -> bool) -> MutexGuard<'_, Seen> {
        let (seen, late) =
            self.news.wait_timeout_while(self.seen(), TIMEOUT, |seen| !condition(seen)).unwrap();
        assert!(!late.timed_out(), "in vain: {what}");
        seen
    }
}

impl Events for Record {
    fn receive(&self, messages: &mut Vec<Message>) {
        if self.seen().fragile {
            panic!("a broken raft");
        }
        self.note(|seen| {
            seen.batches += 1;
            seen.messages.append(messages);
        });
    }
    fn receive_snapshot(&self, message: Message, file: PathBuf, receipt: Receipt) {
        self.note(|seen| {
            seen.snapshots.push((message, file));
            if seen.keeps_receipts {
                seen.receipts.push(receipt);
            } else {
                receipt.taken();
            }
        });
    }
    fn receive_pairs(&self, _: Message, body: peer::Arriving, receipt: Receipt) {
        self.note(|seen| seen.arriving.push((body, receipt)));
    }
    fn is_removed(&self, id: u64) -> bool {
        self.seen().removed.contains(&id)
    }
    fn unreachable(&self, id: u64) {
        self.note(|seen| seen.unreachable.push(id));
    }
    fn gone(&self, id: u64) {
        self.note(|seen| seen.gone.push(id));
    }
    fn snapshot_sent(&self, to: u64, arrived: bool) {
        self.note(|seen| seen.sent.push((to, arrived)));
    }
    fn removed_here(&self) {
        self.note(|seen| seen.removed_here += 1);
    }
    fn admit(&self, greeting: peer::Greeting<'_>, _: Vec<String>) -> Result<(), peer::Refusal> {
        self.note(|seen| seen.runtime = Some(Handle::current()));
        match greeting {
            _ if self.is_removed(greeting.from) => Err(peer::Refusal::Removed),
            peer::Greeting { to: Some(to), .. } if to != self.seen().id => Err(peer::Refusal::Misaddressed),
            peer::Greeting { is_clone: true, .. } => Err(peer::Refusal::Clone),
            _ => Ok(()),
        }
    }
    fn failed(&self, cause: &str) {
        self.note(|seen| seen.failed.push(cause.to_owned()));
    }
    fn measured(&self, id: u64, what: Measured) {
        if let Measured::RoundTrip(_) = what {
            self.note(|seen| seen.round_trips.push(id));
        }
    }
}

/// The peers' side of a member.
pub struct Member {
    pub id: u64,
    pub url: String,
    pub peers: Peers,
    pub record: Arc<Record>,
    pub dir: TempDir,
    pub other: mpsc::Receiver<Other>,
    /// Keeps other tests from the port after the member has stopped.
    port: Option<Port>,
}

impl Member {
    pub fn start(id: u64) -> Member {
        Member::start_with(id, |_| {})
    }

    pub fn start_with(id: u64, change: impl FnOnce(&mut Settings)) -> Member {
        let port = Port::reserve().unwrap();
        let member = Member::start_on(id, &port, change);
        Member { port: Some(port), ..member }
    }

    /// Starts another process of this member, which has stopped, on the same port.
    pub fn start_again(&self) -> Member {
        Member::start_on(self.id, self.port.as_ref().unwrap(), |_| {})
    }

    fn start_on(id: u64, port: &Port, change: impl FnOnce(&mut Settings)) -> Member {
        Member::start_behind(id, port.url(), TcpListener::bind(("127.0.0.1", port.number())).unwrap(), change)
    }

    pub fn start_behind(
        id: u64,
        url: String,
        listener: impl Into<tls::Listener>,
        change: impl FnOnce(&mut Settings),
    ) -> Member {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = dir.path().join("snap");
        let mut settings = Settings::new(id, CLUSTER, vec![url.clone()], snapshots, NEVER);
        (settings.read_timeout, settings.write_timeout) = (NEVER, NEVER);
        change(&mut settings);
        let record = Arc::new(Record::default());
        record.seen().id = id;
        let peers = Peers::start(settings, Arc::clone(&record) as Arc<dyn Events>).unwrap();
        let (sender, other) = mpsc::channel(16);
        peers.serve(listener, sender);
        Member { id, url, peers, record, dir, other, port: None }
    }

    pub fn add_peer(&self, other: &Member) {
        self.peers.add(other.id, std::slice::from_ref(&other.url));
    }

    /// Advances the clock of this member's timers, and lets those fire that are due. It needs a peer.
    pub fn advance(&self, time: Duration) {
        let runtime = self.record.once("a peer", |seen| seen.runtime.is_some()).runtime.clone().unwrap();
        let advanced = runtime.spawn(async move {
            tokio::task::yield_now().await;
            tokio::time::pause();
            tokio::time::advance(time).await;
            tokio::time::resume();
            tokio::task::yield_now().await;
        });
        runtime.block_on(advanced).unwrap();
    }

    pub fn snapshot_dir(&self) -> PathBuf {
        self.dir.path().join("snap")
    }

    /// The files in the directory of received databases.
    pub fn files(&self) -> Vec<String> {
        let files = std::fs::read_dir(self.snapshot_dir()).unwrap();
        let mut names: Vec<_> = files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    /// Waits until `other` sends by streams.
    pub fn wait_for_streams(&self, other: &Member) {
        wait_until("streams", || {
            other.peers.status().iter().any(|status| status.id == self.id && status.listening == 2)
        });
    }
}

/// Two connected members.
pub fn pair() -> (Member, Member) {
    let one = Member::start(1);
    let two = Member::start(2);
    one.add_peer(&two);
    two.add_peer(&one);
    (one, two)
}

pub fn message(from: u64, to: u64, term: u64, body: Body) -> Message {
    Message { to: NodeId(to), from: NodeId(from), term: Term(term), body }
}

pub fn heartbeat(from: u64, to: u64, commit: u64) -> Message {
    message(from, to, 1, Body::Heartbeat { commit: Index(commit), context: Arc::from([]) })
}

pub fn entry(term: u64, index: u64, data: &[u8]) -> Entry {
    Entry { term: Term(term), index: Index(index), kind: EntryKind::Normal, data: data.into() }
}

/// An append of `count` entries after `prev`, all of `term`.
pub fn append(from: u64, to: u64, term: u64, prev: u64, count: u64, data: &[u8]) -> Message {
    let entries = (1..=count).map(|at| entry(term, prev + at, data)).collect();
    let prev_index = Index(prev);
    let prev_term = Term(if prev == 0 { 0 } else { term });
    message(from, to, term, Body::Append { prev_index, prev_term, entries, commit: Index(prev) })
}

pub fn snapshot(from: u64, to: u64, index: u64) -> Message {
    let conf_state = ConfState { voters: vec![NodeId(1), NodeId(2)], ..ConfState::default() };
    let meta = SnapshotMeta { conf_state, index: Index(index), term: Term(1) };
    message(from, to, 1, Body::Snapshot(Snapshot { meta, data: b"meta".as_slice().into() }))
}

/// A database with these bytes.
pub fn database(data: &[u8]) -> Database {
    let pieces: Vec<_> = data.chunks(100_000).map(<[u8]>::to_vec).collect();
    let (send, receive) = mpsc::channel(pieces.len().max(1));
    pieces.into_iter().for_each(|piece| send.try_send(Ok(piece.into())).unwrap());
    Database { bytes: data.len() as u64, live_bytes: 0, is_pairs: false, pieces: receive }
}
