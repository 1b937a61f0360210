//! etcd's peer protocol, as etcd 3.5 to 3.7 speak it over HTTP/1.1.
//!
//! # Problem
//!
//! Members exchange many small messages, most of them appends, and sometimes a snapshot, whose body this
//! crate calls the *database*. Some members are slow, down, of another version or of another cluster, or were
//! removed. None of that may delay messages to the others. Raft allows messages to be lost if that is
//! reported. The memory for unsent messages must be bounded, and each message should cost few system calls.
//!
//! # Idea
//!
//! One thread serves all peers, so that a batch costs one wake-up, however many peers it is for. A member
//! *dials* a peer to receive messages from it: it requests a stream, and the body of the response never ends.
//! So two members have four streams, two in each direction:
//!
//! ```text
//!              GET /raft/stream/message/1          everything but appends and databases
//!   member 1  ----------------------------->  member 2
//!             <============================   200, and message after message
//!              GET /raft/stream/msgapp/1           appends, in few bytes
//!             <============================
//! ```
//!
//! | message | sent by |
//! |---|---|
//! | append | `msgappv2` stream, if the peer has opened one |
//! | any other, and appends without that stream | `message` stream |
//! | all, without streams | `POST /raft`, one message each, four at a time |
//! | a database | `POST /raft/snapshot`, after its message; `/raft/snapshot-pairs` in Cairn's own format |
//!
//! Every queue has a limit of messages and bytes. Messages that do not fit are lost, which is reported
//! ([`Events::unreachable`]). All messages of one read are one call of [`Events::receive`], and all that wait
//! for a peer are one write.
//!
//! An idle stream carries a heartbeat every few seconds, and is closed if nothing arrives for three such
//! intervals. Streams that end are dialled again for ever. If a host *refuses* connections after all its
//! streams have ended, the process there is dead, and the others need not wait for an election timeout
//! ([`Events::gone`]). A peer that is silent may be alive. If requests that probe it succeed only on a new
//! connection, a firewall may have forgotten the old connections, and the streams are dialled again at once.
//!
//! A *link* is everything that this member keeps for one peer, and the *hub* has all links. The *pipeline*
//! posts single messages to a peer without streams. *Pairs* is Cairn's own snapshot format, a sequence of
//! keys and values.
//!
//! A *probe* is a small periodic request that measures a link. The *cluster secret* is an optional shared
//! secret with which members sign their requests. A member's *origin* is the state with which its log began,
//! such as a restored backup. Peers with different origins refuse each other. *The member* is the rest of
//! this process, which [`Events`] calls back.
//!
//! A copy of a member, started from a cloned disk, has the same id. Each process therefore sends a random
//! number. While a stream from a peer's address is open, requests of any other process with that peer's id
//! are refused.
//!
//! # Sending a batch
//!
//! ```text
//!   any thread: queue() -> queues of links
//!               flush() -> wakes the thread "peers" once
//!   thread "peers": each stream encodes all it has into one piece -> writev
//! ```
//!
//! # What is left out
//!
//! The two streams from before etcd 2.1. Without TLS and without a [`Secret`], any client that knows the
//! cluster ID can post messages: the sender is not authenticated, and [`Events::check_posted`] refuses only
//! some of these messages.
//!
//! # The map
//!
//! | module | what it has |
//! |---|---|
//! | `framing` | the frames of both streams |
//! | `budget` | the memory limit of arriving requests |
//! | `channel` | a bounded queue between threads |
//! | `append_batcher` | delays appends, to join them with the next ones |
//! | `link` | one peer: its queues, addresses and counters |
//! | `hub` | all peers, and the methods that other threads call |
//! | `reader`, `writer` | a stream from and to a peer |
//! | `pipeline` | messages as single requests |
//! | `snapshot` | databases, in both directions |
//! | `probe`, `health` | round-trip times, clocks, and the quality of links |
//! | `serve`, `waiting` | the peer port of a member, and of a machine that is not a member yet |
//! | `connect`, `connection` | connections, and the requests on them |
//! | [`client`] | small requests to a peer |
//! | `paths` | raft's paths |
//! | `secret`, `signature` | what members share, and how requests are signed with it |
//! | `identity`, `post_outcome` | the headers that identify members, and the responses to posted messages |
//! | `clone_detection` | silences a process that runs on a copy of a member's data |

mod append_batcher;
mod budget;
mod channel;
pub mod client;
mod clone_detection;
mod connect;
mod connection;
mod events;
mod framing;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod health;
mod hub;
mod identity;
mod link;
mod paths;
mod pipeline;
mod post_outcome;
mod probe;
mod probe_counts;
mod reader;
mod secret;
mod serve;
mod settings;
mod signature;
mod snapshot;
mod waiting;
mod writer;

use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use api::access::Caller;
use bytes::Bytes;
use http::{Request, Response};
use parking_lot::Mutex;
use raft::{Message, NodeId};
use tokio::runtime;
use tokio::sync::{mpsc, oneshot};

use crate::hub::Hub;

pub use append_batcher::AppendBatcher;
pub use events::{Events, Measured, Receipt, SuspectMessage, TransferError};
pub use health::{Health, Quality};
pub use identity::{Directories, EtcdVersion, Greeting, Refusal};
pub use probe_counts::ProbeCounts;
pub use secret::{Secret, SecretError};
pub use settings::Settings;
pub use snapshot::{Arriving, Database, Delivery};
pub use waiting::respond_to_all;

/// The credentials that the sender of a request to the peer port has proved. The server of the peer port
/// stores them as an extension of the request. The simulator has no such server, and inserts the extension
/// directly.
pub fn caller<B>(request: &Request<B>) -> Caller {
    request.extensions().get().copied().unwrap_or_default()
}

/// The extension of a request with the address of its sender.
#[derive(Clone)]
pub struct Remote(pub Arc<str>);

/// A request to the peer port outside of `/raft`, and the channel for its response.
pub type Other = (Request<Bytes>, oneshot::Sender<Response<Bytes>>);

/// The text of the status 503 for a request outside of `/raft` that the member no longer accepts. The request
/// has had no effect, so it may be repeated.
pub const STOPPING: &str = "server is stopping";

/// The connections to all other members. This is a handle, and clones share it. When the last one is dropped,
/// everything stops.
#[derive(Clone)]
pub struct Peers(Arc<Thread>);

struct Thread {
    /// The state that the thread shares with its callers.
    hub: Arc<Hub>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// The state of one peer. Counters start with the process.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PeerStatus {
    /// The peer's id.
    pub id: u64,
    /// True if it is a member of the cluster.
    pub is_member: bool,
    /// Since when there is a stream from the peer; `None` if there is none.
    pub active_since: Option<Instant>,
    /// The number of streams to the peer, two at most.
    pub listening: usize,
    /// The number of times that the last open stream from the peer has ended.
    pub disconnects: u64,
    /// Bytes of messages and databases sent to it.
    pub sent_bytes: u64,
    /// Bytes of messages and databases it has sent.
    pub received_bytes: u64,
    /// Messages that could not be sent.
    pub sent_failures: u64,
    /// Messages from it that were refused.
    pub received_failures: u64,
    /// The number of databases that are being sent to the peer.
    pub snapshots_sending: u64,
    /// The number of databases that were sent to the peer successfully.
    pub snapshots_sent: u64,
    /// The number of failed transfers to the peer.
    pub snapshot_send_failures: u64,
    /// The number of databases that are being received from the peer.
    pub snapshots_receiving: u64,
    /// The number of databases that were received from the peer.
    pub snapshots_received: u64,
    /// Databases from it that were not received completely.
    pub snapshot_receive_failures: u64,
    /// The smoothed round-trip time, once it is known.
    pub round_trip: Option<Duration>,
    /// The difference between its clock and this member's, once it is known.
    pub clock_difference: Option<Duration>,
}

impl Peers {
    /// Starts the thread "peers", which does the work of all other methods. Removes the files that
    /// interrupted transfers have left in the snapshot directory.
    pub fn start(settings: Settings, events: Arc<dyn Events>) -> io::Result<Peers> {
        snapshot::remove_partial(&settings.snapshot_dir)?;
        let runtime = runtime::Builder::new_current_thread()
            .enable_io()
            .enable_time()
            .thread_name("peers-files")
            .build()?;
        let hub = Arc::new(Hub::new(settings, events, runtime.handle().clone()));
        let thread_hub = Arc::clone(&hub);
        let run = move || {
            runtime.block_on(thread_hub.run());
            // Ends all connections. Does not wait for files that are being written.
            runtime.shutdown_background();
        };
        let thread = thread::Builder::new()
            .name("peers".to_owned())
            // Proposals of other members are decoded here, with transactions as deep as those members accept.
            .stack_size(api::limits::TXN_STACK_BYTES)
            .spawn(run)?;
        Ok(Peers(Arc::new(Thread { hub, thread: Mutex::new(Some(thread)) })))
    }

    /// Serves the peer port: `/raft` and all below it here, other paths by way of `other`.
    pub fn serve(&self, listener: impl Into<tls::Listener>, other: mpsc::Sender<Other>) {
        let hub = &self.0.hub;
        hub.spawn(serve::accept(Arc::clone(hub), listener.into(), other));
    }

    /// Connects to a member of the cluster. Does nothing if the peer is already known as a member.
    pub fn add(&self, id: u64, urls: &[String]) {
        self.0.hub.add(id, urls, true);
    }

    /// Adds a peer that is not yet known to be a member, so that messages can be sent to it.
    pub fn add_remote(&self, id: u64, urls: &[String]) {
        self.0.hub.add(id, urls, false);
    }

    /// Changes a member's URLs.
    pub fn update(&self, id: u64, urls: &[String]) {
        self.0.hub.update(id, urls);
    }

    /// Ends all connections to a member.
    pub fn remove(&self, id: u64) {
        self.0.hub.remove(id);
    }

    /// Ends all connections to all members.
    pub fn remove_all(&self) {
        self.0.hub.remove_all();
    }

    /// Stops the thread, and waits for its end unless called on it.
    pub fn stop(&self) {
        self.0.hub.stop();
        let thread = self.0.thread.lock().take();
        if let Some(thread) = thread
            && thread.thread().id() != thread::current().id()
        {
            // A panic there was reported already.
            let _ = thread.join();
        }
    }

    /// Sends messages without waiting. Those that cannot be sent are lost and reported by
    /// [`Events::unreachable`]; messages to unknown members are lost silently.
    pub fn send(&self, messages: Vec<Message>) {
        self.queue(messages, |_| false);
        self.flush();
    }

    /// The first half of [`Peers::send`]: queues messages in their order. `can_defer_append` returns true for
    /// a member without which a quorum exists (`raft::Raft::can_defer_append`). Appends to such a member may
    /// be delayed by some milliseconds, to be joined with the next ones.
    pub fn queue(&self, messages: Vec<Message>, can_defer_append: impl Fn(NodeId) -> bool) {
        self.0.hub.queue(messages, can_defer_append);
    }

    /// The second, slower half of [`Peers::send`]: sends the messages that any thread has queued.
    pub fn flush(&self) {
        self.0.hub.flush();
    }

    /// Sends a [`raft::Body::Snapshot`] with its database. [`Events::snapshot_sent`] reports the result.
    pub fn send_snapshot(&self, message: Message, database: Database) {
        let hub = &self.0.hub;
        hub.spawn(snapshot::send(Arc::clone(hub), message, database));
    }

    /// Whether this peer can be sent a database with [`Database::is_pairs`].
    pub fn accepts_pairs(&self, id: u64) -> bool {
        self.0.hub.link(id).is_some_and(|link| link.accepts_pairs.load(Ordering::Relaxed))
    }

    /// Counts a message from the peer `from` that this member has refused. Only some refusals are logged.
    pub fn refused(&self, from: NodeId, why: impl fmt::Display) {
        self.0.hub.refused(from.0, &why);
    }

    /// Since when there is a stream from a member.
    pub fn active_since(&self, id: u64) -> Option<Instant> {
        self.0.hub.link(id)?.active_since()
    }

    /// When the last stream from a member ended. None while there is one, and before the first.
    pub fn disconnected_since(&self, id: u64) -> Option<Instant> {
        self.0.hub.link(id)?.disconnected_since()
    }

    /// The URL of an open stream from a member. It is known to work, unlike the URLs in the member list.
    pub fn connected_url(&self, id: u64) -> Option<String> {
        Some(self.0.hub.link(id)?.connected_address()?.url())
    }

    /// True if this member has dialled a peer successfully, but no peer has dialled this member. If that
    /// lasts, the peers have a wrong address for this member.
    pub fn is_unreachable(&self) -> bool {
        let links = self.0.hub.links();
        !links.iter().any(|link| link.is_listening())
            && links.iter().any(|link| link.active_since().is_some())
    }

    /// True while this process sends nothing, because a peer has refused it as a copy of a running member.
    pub fn is_copy(&self) -> bool {
        self.0.hub.clone_detection.is_copy()
    }

    /// The random number of this process.
    pub fn process(&self) -> u64 {
        self.0.hub.settings.process
    }

    /// The random number of a member's process, while a stream from it is open. None for etcd.
    pub fn process_of(&self, id: u64) -> Option<u64> {
        self.0.hub.link(id)?.process()
    }

    /// True if the member `id` has proved that it knows this member's secret.
    pub fn shares_secret(&self, id: u64) -> bool {
        self.0.hub.member(id).is_some_and(|link| link.shares_secret.load(Ordering::Relaxed))
    }

    /// The peer URL at which a member cannot be reached, and the error. That member may still be connected
    /// through a former URL.
    pub fn dial_failure(&self, id: u64) -> Option<String> {
        self.0.hub.member(id)?.dial_failure()
    }

    /// True if the member `id` runs with another secret or with none, although it should have this member's.
    pub fn lacks_secret(&self, id: u64) -> bool {
        let Some(link) = self.0.hub.member(id) else { return false };
        // The peer needs no secret if it runs etcd, which cannot have one, or if this member accepts unsigned
        // requests.
        let is_excused =
            link.program.lock().etcd_version().is_some() || self.0.hub.settings.secret.takes_unsigned();
        link.lacks_secret.load(Ordering::Relaxed) && !is_excused
    }

    /// The shortest round trip of three recent probes that a member has responded to. Load hardly changes it.
    pub fn round_trip(&self, id: u64) -> Option<Duration> {
        self.0.hub.member(id)?.shortest_round_trip()
    }

    /// The results of this member's probes of the member `id` since the last call.
    pub fn take_probe_counts(&self, id: u64) -> ProbeCounts {
        self.0.hub.member(id).map(|link| std::mem::take(&mut *link.probe_counts.lock())).unwrap_or_default()
    }

    /// The quality of the link to the member `id`, according to this member's probes.
    pub fn quality(&self, id: u64) -> Quality {
        let hub = &self.0.hub;
        hub.member(id).map_or(Quality::Uncertain, |link| link.health.lock().quality(hub.now()))
    }

    /// Whether a member is known to run etcd.
    pub fn runs_etcd(&self, id: u64) -> bool {
        self.0.hub.member(id).is_some_and(|link| link.program.lock().etcd_version().is_some())
    }

    /// The oldest release among the peers that are known to run etcd.
    pub fn oldest_etcd(&self) -> Option<EtcdVersion> {
        self.0.hub.oldest_etcd()
    }

    /// The URLs of the peers that run etcd, and of those that have never connected if `may_run` returns true
    /// for them. The result can include peers that are not in the member list that this member has applied.
    pub fn urls_of_possible_etcds(&self, may_run: impl Fn(u64) -> bool) -> Vec<String> {
        let links = self.0.hub.links().into_iter().filter(|link| match *link.program.lock() {
            identity::Program::Etcd(_) => true,
            identity::Program::Unknown => may_run(link.id),
            identity::Program::Cairn => false,
        });
        links.flat_map(|link| link.urls()).collect()
    }

    /// The URLs of the peers from which there is a stream, unless they run etcd.
    pub fn urls_of_active_cairns(&self) -> Vec<String> {
        let links = self.0.hub.links().into_iter().filter(|link| link.status().active_since.is_some());
        links
            .filter(|link| link.program.lock().etcd_version().is_none())
            .flat_map(|link| link.urls())
            .collect()
    }

    /// A request to which etcd responds with 410 if it has removed the member `id`, and with 404 if it does
    /// not know it. etcd has no other call for its removed members. The request names no receiver, so it
    /// opens no stream.
    pub fn removal_probe(&self, id: u64) -> Request<Bytes> {
        let mut request = client::get(&format!("{}{}/{id:x}", paths::STREAM, framing::Kind::Message.path()));
        *request.headers_mut() = identity::introduction(&self.0.hub.settings);
        // With URLs, etcd would begin to connect to `id`.
        request.headers_mut().remove(identity::PEER_URLS);
        request
    }

    /// The state of each peer, in the order of ids.
    pub fn status(&self) -> Vec<PeerStatus> {
        self.0.hub.links().iter().map(|link| link.status()).collect()
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        self.hub.stop();
    }
}
