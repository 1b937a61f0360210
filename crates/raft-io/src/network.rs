//! Messages over TCP. Each member connects to each other one, and sends on its own connection only.
//!
//! ```text
//! hello    "cairn-raft 1\n", cluster (8 bytes), sender (8), receiver (8), length (4), sender's address
//! response one byte: 1 if the hello names the responding member's cluster and ID, else 0
//! then     messages, each after its length (4 bytes)
//! ```

use raft::{Body, Message, NodeId, Raft, cluster_id};
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::net::{TcpListener, TcpStream, ToSocketAddrs as _};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

const VERSION: &[u8] = b"cairn-raft 1\n";

/// The most messages that may wait for one member. Further ones are dropped, and Raft resends what it needs.
const MAX_QUEUED: usize = 1000;

/// The time limit for a connection and its hello, and for each write.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The pause between two attempts to reach a member.
const PAUSE: Duration = Duration::from_millis(100);

/// The most incoming connections at a time, from members or from any other process.
const MAX_CONNECTIONS: usize = 1000;

/// Sends messages to other members, and receives theirs.
pub struct Network {
    shared: Arc<Shared>,
}

struct Shared {
    cluster: u64,
    id: NodeId,
    address: String,
    links: Mutex<BTreeMap<NodeId, Link>>,
    /// The newest connection from each member.
    incoming: Mutex<BTreeMap<NodeId, TcpStream>>,
    on_event: Box<dyn Fn(Event) + Send + Sync>,
}

struct Link {
    address: String,
    messages: SyncSender<Message>,
}

/// What happens in the network. [`Event::tell`] passes it to Raft.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A message of another member.
    Received(Message),
    /// Messages to the member `to` were lost.
    Lost {
        /// The receiver.
        to: NodeId,
        /// True if a snapshot was among them.
        snapshot: bool,
    },
    /// A process of another cluster was refused.
    Stranger(Stranger),
}

/// A process with which a hello has failed. Either the two processes were started with different initial
/// members, or the connection has reached a process with another ID than expected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stranger {
    /// The ID of the process, as far as it is known.
    pub id: NodeId,
    /// The address of the process.
    pub address: String,
}

impl fmt::Display for Stranger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Stranger { id, address } = self;
        write!(
            f,
            "refused member {id} at {address}: it was started with a different list of initial members, or \
             has a different ID"
        )
    }
}

impl std::error::Error for Stranger {}

impl Event {
    /// Passes the event to Raft.
    ///
    /// # Errors
    /// If the event is a [`Stranger`], which Raft cannot handle. Report it to the operator.
    pub fn tell(self, raft: &mut Raft) -> Result<(), Stranger> {
        match self {
            Event::Received(message) => raft.step(message),
            Event::Lost { to, snapshot } => {
                raft.report_unreachable(to);
                if snapshot {
                    raft.report_snapshot(to, false);
                }
            }
            Event::Stranger(stranger) => return Err(stranger),
        }
        Ok(())
    }
}

impl Network {
    /// Listens at `address`, and connects to the `initial_members`, given by their IDs and addresses. All
    /// members must be given the same list, also those that join later: a process with another list is
    /// refused.
    ///
    /// `on_event` is called on other threads; it is best to put the event into a channel.
    ///
    /// # Errors
    /// If the address cannot be listened at.
    pub fn start(
        id: NodeId,
        address: &str,
        initial_members: &BTreeMap<NodeId, String>,
        on_event: impl Fn(Event) + Send + Sync + 'static,
    ) -> io::Result<Network> {
        let listener = TcpListener::bind(address)?;
        let list: Vec<_> =
            initial_members.iter().map(|(id, address)| (*id, address.as_bytes().into())).collect();
        let shared = Arc::new(Shared {
            cluster: cluster_id(&list),
            id,
            address: address.to_owned(),
            links: Mutex::default(),
            incoming: Mutex::default(),
            on_event: Box::new(on_event),
        });
        initial_members.iter().for_each(|(id, address)| shared.add(*id, address));
        let accepting = Arc::clone(&shared);
        thread::spawn(move || accepting.accept(&listener));
        Ok(Network { shared })
    }

    /// Sets the address of a member that joins. It is enough to call this on the member that proposes the
    /// configuration change: the others learn the address when the new member connects to them.
    pub fn add(&self, id: NodeId, address: &str) {
        self.shared.add(id, address);
    }

    /// Forgets a member that was removed.
    pub fn remove(&self, id: NodeId) {
        lock(&self.shared.links).remove(&id);
    }

    /// Queues messages to be sent. A message is dropped if its receiver is unknown, or if that receiver's
    /// queue is full.
    pub fn send(&self, messages: Vec<Message>) {
        let links = lock(&self.shared.links);
        for message in messages {
            let to = message.to;
            let snapshot = matches!(message.body, Body::Snapshot(_));
            let sent = links.get(&to).is_some_and(|link| link.messages.try_send(message).is_ok());
            if snapshot && !sent {
                (self.shared.on_event)(Event::Lost { to, snapshot });
            }
        }
    }
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Network").field("id", &self.shared.id).finish_non_exhaustive()
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        lock(&self.shared.links).clear();
    }
}

impl Shared {
    fn add(self: &Arc<Self>, id: NodeId, address: &str) {
        let mut links = lock(&self.links);
        if id == self.id || links.get(&id).is_some_and(|link| link.address == address) {
            return;
        }
        let (messages, waiting) = sync_channel(MAX_QUEUED);
        links.insert(id, Link { address: address.to_owned(), messages });
        let shared = Arc::clone(self);
        let address = address.to_owned();
        thread::spawn(move || shared.send_all(id, &address, &waiting));
    }

    /// Sends the queued messages to one member, until that member is removed.
    fn send_all(&self, to: NodeId, address: &str, waiting: &Receiver<Message>) {
        let mut connection = None;
        let mut pause = PAUSE;
        while let Ok(message) = waiting.recv() {
            // The messages that are already queued are sent with the same flush.
            let batch: Vec<Message> =
                std::iter::once(message).chain(waiting.try_iter().take(MAX_QUEUED)).collect();
            if connection.is_none() {
                let connected = self.connect(to, address);
                // After a refusal the pause is longer, since the operator has to correct the configuration
                // first.
                let refused =
                    connected.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied);
                pause = if refused { TIMEOUT } else { PAUSE };
                connection = connected.ok();
            }
            let sent = connection.as_mut().is_some_and(|stream| {
                batch.iter().try_for_each(|message| write(stream, message)).is_ok() && stream.flush().is_ok()
            });
            if !sent {
                connection = None;
                thread::sleep(pause);
                let lost = batch.into_iter().chain(waiting.try_iter());
                let snapshots = lost.filter(|message| matches!(message.body, Body::Snapshot(_))).count();
                (self.on_event)(Event::Lost { to, snapshot: snapshots > 0 });
            }
        }
    }

    fn connect(&self, to: NodeId, address: &str) -> io::Result<BufWriter<TcpStream>> {
        let place = address.to_socket_addrs()?.next().ok_or(io::ErrorKind::AddrNotAvailable)?;
        let mut stream = TcpStream::connect_timeout(&place, TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let numbers = [self.cluster, self.id.0, to.0].map(u64::to_be_bytes);
        let length = (self.address.len() as u32).to_be_bytes();
        stream.write_all(&[VERSION, numbers.as_flattened(), &length, self.address.as_bytes()].concat())?;
        let mut response = [0];
        stream.read_exact(&mut response)?;
        if response != [1] {
            (self.on_event)(Event::Stranger(Stranger { id: to, address: address.to_owned() }));
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok(BufWriter::new(stream))
    }

    fn accept(self: &Arc<Self>, listener: &TcpListener) {
        // Each connection's thread holds a clone, so the reference count is the number of connections plus
        // one.
        let open = Arc::new(());
        for stream in listener.incoming() {
            // At the limit of connections or of file descriptors, wait for other connections to close.
            let (Ok(stream), true) = (stream, Arc::strong_count(&open) <= MAX_CONNECTIONS) else {
                thread::sleep(PAUSE);
                continue;
            };
            let shared = Arc::clone(self);
            let open = Arc::clone(&open);
            thread::spawn(move || {
                // A closed connection is normal: its sender opens another one.
                let _ = shared.receive(stream);
                drop(open);
            });
        }
    }

    fn receive(self: &Arc<Self>, mut stream: TcpStream) -> io::Result<()> {
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut version = [0; VERSION.len()];
        stream.read_exact(&mut version)?;
        let [cluster, from, to] = [read_u64(&mut stream)?, read_u64(&mut stream)?, read_u64(&mut stream)?];
        if version != VERSION {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let address = String::from_utf8_lossy(&bytes(&mut stream)?).into_owned();
        let belongs = cluster == self.cluster && to == self.id.0;
        stream.write_all(&[u8::from(belongs)])?;
        if !belongs {
            (self.on_event)(Event::Stranger(Stranger { id: NodeId(from), address }));
            return Ok(());
        }
        if !lock(&self.links).contains_key(&NodeId(from)) {
            self.add(NodeId(from), &address);
        }
        if let Some(before) = lock(&self.incoming).insert(NodeId(from), stream.try_clone()?) {
            // The sender has abandoned its previous connection, which may already be closed.
            let _ = before.shutdown(std::net::Shutdown::Both);
        }
        stream.set_read_timeout(None)?;
        let mut stream = BufReader::new(stream);
        loop {
            let message = Message::decode(&bytes(&mut stream)?).map_err(io::Error::other)?;
            (self.on_event)(Event::Received(message));
        }
    }
}

fn write(stream: &mut impl Write, message: &Message) -> io::Result<()> {
    let bytes = message.encode();
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    stream.write_all(&length.to_be_bytes())?;
    stream.write_all(&bytes)
}

fn read_u64(stream: &mut impl Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    stream.read_exact(&mut bytes)?;
    Ok(u64::from_be_bytes(bytes))
}

/// Reads a length and as many bytes. Memory grows with what arrives, and not with what is announced.
fn bytes(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = u64::from(u32::from_be_bytes(length));
    let mut bytes = Vec::new();
    stream.by_ref().take(length).read_to_end(&mut bytes)?;
    if bytes.len() as u64 == length { Ok(bytes) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use raft::Term;
    use std::sync::mpsc::channel;

    /// Free addresses below the ephemeral ports.
    fn free_addresses() -> impl Iterator<Item = String> {
        let first = std::process::id().wrapping_mul(83);
        let ports = (0..).map(move |at| 10_000 + (first.wrapping_add(at) % 20_000) as u16);
        ports.map(|port| format!("127.0.0.1:{port}")).filter(|address| TcpListener::bind(address).is_ok())
    }

    fn message(from: u64, to: u64) -> Message {
        Message { to: NodeId(to), from: NodeId(from), term: Term(1), body: Body::TimeoutNow }
    }

    #[test]
    fn members_exchange_messages_and_other_clusters_are_refused() {
        let addresses: Vec<String> = free_addresses().take(4).collect();
        let address = |id: u64| addresses[id as usize - 1].clone();
        let initial_members: BTreeMap<NodeId, String> = [1, 2].map(|id| (NodeId(id), address(id))).into();
        let start = |id: u64, initial_members: &BTreeMap<NodeId, String>| {
            let (sender, events) = channel();
            let tell = move |event| drop(sender.send(event));
            (Network::start(NodeId(id), &address(id), initial_members, tell).unwrap(), events)
        };
        let (first, heard_by_first) = start(1, &initial_members);
        let (_second, heard_by_second) = start(2, &initial_members);
        first.send(vec![message(1, 2)]);
        assert_eq!(heard_by_second.recv().unwrap(), Event::Received(message(1, 2)));

        // A member that joins has the same list. The others learn its address from itself.
        let (third, heard_by_third) = start(3, &initial_members);
        third.send(vec![message(3, 1)]);
        assert_eq!(heard_by_first.recv().unwrap(), Event::Received(message(3, 1)));
        first.send(vec![message(1, 3)]);
        assert_eq!(heard_by_third.recv().unwrap(), Event::Received(message(1, 3)));

        // This one has founded a cluster of its own.
        let (fourth, heard_by_fourth) = start(4, &[(NodeId(4), address(4))].into());
        fourth.add(NodeId(1), &address(1));
        fourth.send(vec![message(4, 1)]);
        let stranger = |id: u64| Event::Stranger(Stranger { id: NodeId(id), address: address(id) });
        assert_eq!(heard_by_first.recv().unwrap(), stranger(4));
        assert_eq!(heard_by_fourth.recv().unwrap(), stranger(1));
    }
}
