//! One member of the cluster, which keeps its name, ports and data across kills and restarts.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use embed::{ControllerSettings, Handle, Listener, Listeners, MemberConfig};
use server::controls::{Controls, Switches};
use socket2::{Domain, Socket, Type};
use tls::{Gate, Traffic};
use tokio::runtime;

use crate::control::Fault;
use crate::error::Error;

/// The connections that may wait to be accepted.
const BACKLOG: i32 = 4096;

/// The lowest cost that bcrypt accepts.
const BCRYPT_COST: u32 = 4;

/// The state of a member, as the controls have set it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Running,
    Faulty(Fault),
    /// A client has removed the member from the cluster.
    Removed,
}

impl State {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Faulty(Fault::Killed) => "killed",
            Self::Faulty(Fault::Paused) => "paused",
            Self::Faulty(Fault::Partitioned) => "partitioned",
            Self::Removed => "removed",
        }
    }
}

/// A port that stays bound while its member is down, so that no other process can bind it.
pub(crate) struct Port {
    address: SocketAddr,
    /// `None` only if the port could not be bound again after a kill.
    socket: Option<Socket>,
}

impl Port {
    fn bind(address: SocketAddr) -> io::Result<Socket> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        Ok(socket)
    }

    /// Binds a port for each member: consecutive ones from `first` on, or free ones if `first` is 0.
    pub(crate) fn consecutive(first: u64, members: usize) -> Result<Vec<Self>, Error> {
        let bind = |offset: usize| {
            if first == 0 {
                return Self::new(0).map_err(Error::io("bind a port"));
            }
            let number = u16::try_from(first.saturating_add(offset as u64)).map_err(|_| {
                Error::Invalid(format!("--port must be at most {}", usize::from(u16::MAX) + 1 - members))
            })?;
            Self::new(number).map_err(|error| Error::Port(number, error))
        };
        (0..members).map(bind).collect()
    }

    /// Binds the port with this number, or a free one for 0.
    fn new(number: u16) -> io::Result<Self> {
        let socket = Self::bind((Ipv4Addr::LOCALHOST, number).into())?;
        let address = socket.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;
        Ok(Self { address, socket: Some(socket) })
    }

    fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    fn listen(&mut self, gate: &Gate) -> io::Result<Listener> {
        let socket = self.socket.take().map_or_else(|| Self::bind(self.address), Ok)?;
        let socket = self.socket.insert(socket);
        socket.listen(BACKLOG)?;
        Ok(Listener::from(TcpListener::from(socket.try_clone()?)).gated(gate.clone()))
    }

    /// Refuses connections from now on. The member must have closed its listener.
    fn refuse(&mut self) {
        // A socket that is bound but does not listen refuses connections, so the listening socket is replaced
        // by such a one.
        self.socket = None;
        self.socket = Self::bind(self.address).ok();
    }
}

/// A running member, from its start until it is killed. Despite the name, it runs in this process.
pub(crate) struct Process {
    pub(crate) handle: Handle,
    /// The runtime of the member's only shard, which is the thread that serves its clients.
    shard: Arc<OnceLock<runtime::Handle>>,
    /// This gate and the next two stall or break the connections of the client, bypass and peer ports.
    clients: Gate,
    bypass: Gate,
    peers: Gate,
}

impl Process {
    pub(crate) fn controls(&self) -> Controls {
        Controls(Arc::clone(self.handle.member()))
    }

    /// Runs an operation on the member's shard.
    pub(crate) async fn run<T, F>(&self, operation: impl FnOnce(Controls) -> F) -> Result<T, server::Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, server::Error>> + Send + 'static,
    {
        let shard = self.shard.get().ok_or(server::Error::Stopped)?;
        shard.spawn(operation(self.controls())).await.unwrap_or(Err(server::Error::Stopped))
    }
}

/// One member.
pub(crate) struct Node {
    pub(crate) name: String,
    /// The member ID; 0 before the first start.
    pub(crate) id: u64,
    pub(crate) state: State,
    /// The flags through which the controls change the running member's behaviour.
    pub(crate) switches: Arc<Switches>,
    pub(crate) process: Option<Process>,
    /// Lets the next start wait until the killed process's database is closed, since a background job may
    /// keep it open a little longer.
    closing: Option<server::Closing>,
    /// Whether the connections to `client` stall, because of the control `hold`.
    is_held: bool,
    client: Port,
    /// A second port for clients, which `hold` does not affect.
    bypass: Port,
    peer: Port,
}

impl Node {
    /// A member that has not started yet.
    pub(crate) fn new(name: String, client: Port) -> io::Result<Self> {
        Ok(Self {
            name,
            id: 0,
            state: State::Faulty(Fault::Killed),
            switches: Arc::default(),
            process: None,
            closing: None,
            is_held: false,
            client,
            bypass: Port::new(0)?,
            peer: Port::new(0)?,
        })
    }

    pub(crate) fn is_held(&self) -> bool {
        self.is_held
    }

    /// Stalls or releases the connections to the client port. A hold outlasts a restart.
    pub(crate) fn hold(&mut self, is_held: bool) {
        self.is_held = is_held;
        self.set(self.state);
    }

    pub(crate) fn bypass_url(&self) -> String {
        self.bypass.url()
    }

    pub(crate) fn client_url(&self) -> String {
        self.client.url()
    }

    pub(crate) fn peer_url(&self) -> String {
        self.peer.url()
    }

    /// Starts the member with its data in a subdirectory of `directory`. `initial_cluster` has the peer URLs
    /// of all members.
    pub(crate) fn start(
        &mut self,
        directory: &Path,
        initial_cluster: &BTreeMap<String, Vec<String>>,
    ) -> Result<(), Error> {
        if let Some(closing) = self.closing.take() {
            // If the old database is still open after the wait, the start below fails with that reason.
            closing.wait(Duration::from_secs(10));
        }
        self.switches.is_killed.store(false, Ordering::Release);
        let [clients, bypass, peers] = [(); 3].map(|()| Gate::default());
        // No request may pass before `set` has applied a hold.
        clients.set(Traffic::Stalls);
        let member = MemberConfig {
            // The name and URLs that the member publishes to the cluster.
            duties: ControllerSettings {
                name: self.name.clone(),
                client_urls: vec![self.client_url()],
                peer_urls: vec![self.peer_url()],
                initial_cluster: initial_cluster.clone(),
                ..Default::default()
            },
            peer_tls: tls::Client::default().gated(peers.clone()),
            switches: Some(Arc::clone(&self.switches)),
            no_fsync: true,
            bcrypt_cost: BCRYPT_COST,
            scrub_interval: Duration::ZERO,
            // All members are created together, so there is no need to check whether the others already know
            // this one.
            bootstrap_timeout: Duration::ZERO,
            // Only the first start (ID 0) waits for the member to be ready. A restarted member may have no
            // quorum, and must still respond to clients at once. If it has a quorum, the control `restart`
            // waits for it instead.
            ready_timeout: if self.id == 0 { Duration::from_secs(60) } else { Duration::ZERO },
            ..MemberConfig::new(directory.join(&self.name))
        };
        let listeners = Listeners {
            client: vec![
                self.client.listen(&clients).map_err(Error::io("listen for clients"))?,
                self.bypass.listen(&bypass).map_err(Error::io("listen for clients"))?,
            ],
            peer: vec![self.peer.listen(&peers).map_err(Error::io("listen for peers"))?],
            ..Listeners::default()
        };
        let shard = Arc::new(OnceLock::new());
        let slot = Arc::clone(&shard);
        let config = embed::Config {
            on_thread_start: Some(Arc::new(move || drop(slot.set(runtime::Handle::current())))),
            ..embed::Config::new(member, listeners)
        };
        let handle = embed::start(config).map_err(|error| Error::Start(self.name.clone(), error))?;
        self.id = handle.member().id();
        self.process = Some(Process { handle, shard, clients, bypass, peers });
        self.set(State::Running);
        Ok(())
    }

    /// Sets the member's state, and applies it to the connections and ports. A killed or removed member is
    /// stopped.
    pub(crate) fn set(&mut self, state: State) {
        self.state = state;
        self.switches.is_paused.store(state == State::Faulty(Fault::Paused), Ordering::Release);
        let Some(process) = &self.process else { return };
        let (clients, peers) = match state {
            State::Running => (Traffic::Flows, Traffic::Flows),
            State::Faulty(Fault::Partitioned) => (Traffic::Flows, Traffic::Stalls),
            State::Faulty(Fault::Paused) => (Traffic::Stalls, Traffic::Stalls),
            State::Faulty(Fault::Killed) | State::Removed => (Traffic::Breaks, Traffic::Breaks),
        };
        self.switches.is_killed.store(peers == Traffic::Breaks, Ordering::Release);
        process.peers.set(peers);
        process.bypass.set(clients);
        process.clients.set(if self.is_held && clients == Traffic::Flows {
            Traffic::Stalls
        } else {
            clients
        });
        // The member is killed or removed.
        if peers == Traffic::Breaks {
            // Without peers the member does not try to transfer its leadership, so the others see a crash.
            process.handle.member().peers().remove_all();
            self.closing = Some(process.handle.member().backend().closing());
            self.process = None;
            self.client.refuse();
            self.bypass.refuse();
            self.peer.refuse();
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.set(State::Faulty(Fault::Killed));
    }
}
