//! Runs a member inside a Rust program: [`start`] takes a [`Config`] and returns a [`Handle`].
//!
//! This is the only place where a member is assembled from `server` and `web`. The `cairn` binary,
//! `cairn dev` and the tests all use it. It leaves the process to its caller: it installs no signal handler,
//! never exits, and changes no resource limit of the process. Log events go to the caller's `tracing`
//! subscriber, if there is one. A process can run any number of members.
//!
//! A member has its own threads and runtimes. The async methods of [`Handle`] work on any executor.
//!
//! `examples/embedded.rs` is a complete program.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::{fmt, io};

use server::{Server, Serving};
use tokio::sync::{Mutex, mpsc, watch};
use web::MemberPorts;

pub use server::{Config as MemberConfig, ControllerSettings, Member, StartError, ThreadFailure};
pub use tls::Listener;
pub use web::{Listeners, Settings as PortSettings};

/// Everything that a member needs to start.
pub struct Config {
    /// The settings of the member. Each field has the name and the default of its flag.
    pub member: MemberConfig,
    /// The settings of its ports.
    pub ports: PortSettings,
    /// The sockets on which it serves, already bound.
    pub listeners: Listeners,
    /// Called on each thread that serves connections, inside its Tokio runtime, before it serves.
    pub on_thread_start: Option<Arc<dyn Fn() + Send + Sync>>,
}

impl Config {
    /// A member on the given sockets, with the default settings for its ports.
    pub fn new(member: MemberConfig, listeners: Listeners) -> Self {
        Self { member, ports: PortSettings::default(), listeners, on_thread_start: None }
    }

    /// A cluster of one member on two free ports of 127.0.0.1. The data directory is created if it does not
    /// exist.
    ///
    /// # Errors
    /// A port cannot be bound.
    pub fn local(data_dir: impl Into<PathBuf>) -> io::Result<Self> {
        // Port 0 lets the system choose a free port. The two `false` arguments leave address and port reuse
        // off.
        let bind = || transport::bind((Ipv4Addr::LOCALHOST, 0).into(), false, false);
        let urls =
            |socket: &TcpListener| socket.local_addr().map(|address| vec![format!("http://{address}")]);
        let client = bind()?;
        let peer = bind()?;
        let defaults = MemberConfig::new(data_dir.into());
        let member = MemberConfig {
            // `duties` has the member's name, its URLs and its settings for membership.
            duties: ControllerSettings {
                client_urls: urls(&client)?,
                peer_urls: urls(&peer)?,
                initial_cluster: BTreeMap::from([(defaults.duties.name.clone(), urls(&peer)?)]),
                ..defaults.duties
            },
            ..defaults
        };
        let listeners =
            Listeners { client: vec![client.into()], peer: vec![peer.into()], ..Listeners::default() };
        Ok(Self::new(member, listeners))
    }
}

/// The reason why a member could not start.
#[derive(Debug)]
pub enum Error {
    /// The data directory could not be opened, or the cluster could not be created or joined.
    Start(StartError),
    /// The operating system refused the resources for a runtime.
    Runtime(io::Error),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start(error) => error.fmt(f),
            Self::Runtime(error) => write!(f, "cannot start a runtime: {error}"),
        }
    }
}

impl std::error::Error for Error {}

/// The reason why a running member cannot continue. The caller should stop it.
#[derive(Clone, Debug)]
pub enum Ended {
    /// One of the member's threads failed, for example because of a disk error.
    Failed(Arc<ThreadFailure>),
    /// The member was removed from its cluster.
    Removed,
}

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(failure) => failure.fmt(f),
            Self::Removed => f.write_str("the member was removed from its cluster"),
        }
    }
}

impl std::error::Error for Ended {}

/// Opens the data directory and starts a member. Returns before the member has a leader; see
/// [`Handle::ready`].
///
/// The call blocks while the data are read, so an async program should make it on a thread that may block.
///
/// # Errors
/// See [`Error`]. The sockets are closed after an error.
pub fn start(mut config: Config) -> Result<Handle, Error> {
    let role = server::prepare(&mut config.member, &mut server::Embedded).map_err(Error::Start)?;
    start_with(role, config, || ()).map(|(handle, ())| handle)
}

/// As [`start`], for a caller that has run [`server::prepare`] itself. Calls `before_serving` after the data
/// is read and before the first connection is accepted.
///
/// # Errors
/// As for [`start`].
pub fn start_with<T>(
    role: server::Role,
    config: Config,
    before_serving: impl FnOnce() -> T,
) -> Result<(Handle, T), Error> {
    let Config { member, ports, listeners, on_thread_start } = config;
    let (report, receiver) = mpsc::unbounded_channel();
    let mut server = Server::start_as(role, member, report).map_err(Error::Start)?;
    let member = Arc::clone(server.member());
    let (set_serving, serving) = watch::channel(false);
    let ports = MemberPorts::new(Arc::clone(&member), listeners, ports, move || {
        set_serving.send_replace(true);
    });
    // When the member stops, its ports are closed to clients before any stream is ended.
    let ports_to_close = ports.clone();
    server.send_clients_away_with(move || ports_to_close.close());
    // The result of `before_serving` is returned to the caller together with the handle.
    let prepared = before_serving();
    let served = server.serve(move |shard| -> Serving {
        let ports = ports.clone();
        let on_thread_start = on_thread_start.clone();
        Box::pin(async move {
            if let Some(callback) = on_thread_start {
                callback();
            }
            ports.serve(shard).await;
        })
    });
    let failures = Mutex::new(Failures { receiver, first: None });
    let handle = Handle { server: Some(server), member, serving, failures };
    served.map(|()| (handle, prepared)).map_err(Error::Runtime)
}

/// How long [`Handle::stop`] waits for background jobs to close the database.
const CLOSE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// A running member. Dropping the handle stops the member, as [`Handle::stop_before_exit`] does.
#[must_use = "the member stops when its handle is dropped"]
pub struct Handle {
    /// None once the member has stopped.
    server: Option<Server>,
    member: Arc<Member>,
    /// True once clients are served.
    serving: watch::Receiver<bool>,
    failures: Mutex<Failures>,
}

/// The failures of a member's threads. Only the first is reported, since it causes the others.
struct Failures {
    receiver: mpsc::UnboundedReceiver<ThreadFailure>,
    first: Option<Arc<ThreadFailure>>,
}

impl Failures {
    fn first_so_far(&mut self) -> Option<Arc<ThreadFailure>> {
        if self.first.is_none() {
            self.first = self.receiver.try_recv().ok().map(Arc::new);
        }
        self.first.clone()
    }
}

impl Handle {
    /// The member's state: its configuration, Raft status and metrics.
    pub fn member(&self) -> &Arc<Member> {
        &self.member
    }

    /// The URLs that the member advertises to clients.
    pub fn client_urls(&self) -> &[String] {
        &self.member.config().duties.client_urls
    }

    /// Waits until the cluster has a leader and this member serves all requests. There is no time limit.
    ///
    /// # Errors
    /// The member has failed, or was removed from its cluster, before it became ready.
    pub async fn ready(&self) -> Result<(), Ended> {
        let mut serving = self.serving.clone();
        tokio::select! {
            biased;
            ended = self.ended() => Err(ended),
            Ok(_) = serving.wait_for(|serving| *serving) => Ok(()),
        }
    }

    /// The blocking form of [`Handle::ready`].
    ///
    /// # Errors
    /// As for [`Handle::ready`].
    pub fn wait_until_ready(&self) -> Result<(), Ended> {
        block_on(self.ready())
    }

    /// Waits until the member cannot continue. A healthy member never completes this future.
    pub async fn ended(&self) -> Ended {
        tokio::select! {
            biased;
            failure = self.failed() => Ended::Failed(failure),
            () = self.member.removed() => Ended::Removed,
        }
    }

    /// Waits until one of the member's threads fails.
    pub async fn failed(&self) -> Arc<ThreadFailure> {
        let mut failures = self.failures.lock().await;
        if failures.first.is_none() {
            failures.first = failures.receiver.recv().await.map(Arc::new);
        }
        match &failures.first {
            Some(failure) => Arc::clone(failure),
            None => unreachable!("the server holds a sender while the handle exists"),
        }
    }

    /// Stops the member: transfers its leadership, closes its connections and flushes its data. When this
    /// returns, its files and ports are released, so a member can start on the same directory. The caller
    /// must not keep a clone of [`Handle::member`], which holds the database open; this call waits up to a
    /// minute for such a clone to be dropped.
    ///
    /// # Errors
    /// The first failure of a thread, before or during the stop.
    pub fn stop(mut self) -> Result<(), Ended> {
        let closing = self.shut_down();
        let stopped = self.stop_before_exit();
        if closing.is_some_and(|closing| !closing.wait(CLOSE_TIMEOUT)) {
            tracing::warn!("the database is still open after the member has stopped");
        }
        stopped
    }

    /// As [`Handle::stop`], but does not wait for a background job, such as a hash, that holds the database
    /// open.
    ///
    /// # Errors
    /// As for [`Handle::stop`].
    pub fn stop_before_exit(mut self) -> Result<(), Ended> {
        self.shut_down();
        self.failures.get_mut().first_so_far().map_or(Ok(()), |failure| Err(Ended::Failed(failure)))
    }

    /// Leaves the member's threads running, for a caller that is about to exit or to replace its process.
    /// Every acknowledged write is already in the WAL.
    pub fn detach(mut self) {
        self.server = None;
    }

    /// Stops the member if it still runs. Returns a value with which the caller can wait until the database
    /// is closed.
    fn shut_down(&mut self) -> Option<server::Closing> {
        let server = self.server.take()?;
        if self.failures.get_mut().first_so_far().is_some() {
            // A failed member must send nothing more to its peers.
            self.member.peers().remove_all();
        }
        Some(server.stop())
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shut_down();
    }
}

/// Runs a future that needs no runtime. Unlike Tokio's `block_on`, it can be called inside one.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    // `unconstrained` turns off Tokio's cooperative budget, which could not be refilled while this thread
    // blocks.
    let mut future = pin!(tokio::task::coop::unconstrained(future));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}
