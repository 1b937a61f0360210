//! The state that the clients and the nemesis of a run share: the options, the recorder, and a connection to
//! each server.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use api::UnaryRequest;
use api::etcdserverpb::{AuthenticateRequest, RangeRequest};
use client::{Client, Error, Settings};
use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::Options;
use crate::recorder::Recorder;
use crate::requests::{get, revision};

/// The timeout of a request when the members have no simulated distance. See [`Run::request_timeout`].
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of requests that may read a whole database, and of loops that retry a request.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(15);
/// The errors after which a client must log in again.
const NEEDS_LOGIN: [api::Error; 3] =
    [api::Error::InvalidAuthToken, api::Error::AuthOldRevision, api::Error::UserEmpty];
/// The pause between two attempts to reach a local server's port. Other polling loops pause four times as
/// long.
const POLL: Duration = Duration::from_millis(25);

pub(crate) struct Run {
    pub(crate) options: Options,
    pub(crate) recorder: Recorder,
    pub(crate) settings: Settings,
    /// The name of each endpoint.
    pub(crate) names: Vec<String>,
    connections: Vec<Mutex<Option<Connection>>>,
    pub(crate) hints: Hints,
    /// The last result of [`Run::new_value`].
    last_value: Cell<i64>,
    is_stopped: Cell<bool>,
}

/// Observations that steer the clients and the nemesis towards hard cases. The verdict depends on none of
/// them.
#[derive(Default)]
pub(crate) struct Hints {
    /// The highest revision in any response so far.
    pub(crate) revision: Cell<i64>,
    /// The revision of the last deletion of a watched key.
    pub(crate) deleted: Cell<i64>,
    /// The revision of the last known compaction.
    pub(crate) compacted: Cell<i64>,
    /// The number of successful operations that wrote a value.
    pub(crate) writes: Cell<u64>,
    /// A counter that is incremented shortly before each group of faults.
    pub(crate) fault_group: Cell<u64>,
    /// The members that are currently retired or joining. Their clients use the next member instead.
    pub(crate) absent: RefCell<Vec<usize>>,
    /// While this is true, the clients start no new operation.
    pub(crate) are_clients_paused: Cell<bool>,
}

impl Run {
    pub(crate) fn new(options: &Options, settings: Settings, names: Vec<String>) -> Rc<Self> {
        Rc::new(Self {
            options: options.clone(),
            recorder: Recorder::new(&options.directory),
            // Each client stays with one connection, and does not log failed attempts.
            settings: Settings { single_connection: true, report: |_| {}, ..settings },
            connections: names.iter().map(|_| Mutex::default()).collect(),
            names,
            hints: Hints::default(),
            last_value: 0.into(),
            is_stopped: false.into(),
        })
    }

    /// The indexes of the endpoints that the clients use: the replicas if there are any, and otherwise the
    /// members.
    pub(crate) fn client_endpoints(&self) -> Range<usize> {
        (if self.options.has_replicas { self.options.members } else { 0 })..self.names.len()
    }

    /// The time after which the outcome of a request counts as unknown. It allows for four round trips
    /// between members: a request at a follower needs two round trips, and may first have to wait for the two
    /// round trips of an earlier request.
    pub(crate) fn request_timeout(&self) -> Duration {
        REQUEST_TIMEOUT + 4 * self.options.distance.longest()
    }

    /// For each endpoint, whether it completes a linearizable read.
    pub(crate) async fn probe(&self) -> Vec<bool> {
        join_all((0..self.names.len()).map(|index| self.serves(index))).await
    }

    pub(crate) async fn serves(&self, index: usize) -> bool {
        async { self.connect(index).await?.revision(&self.options.prefix, false).await }.await.is_ok()
    }

    pub(crate) fn stop(&self) {
        if !self.is_stopped.replace(true) {
            self.recorder.journal("stop", "nil");
        }
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.get()
    }

    /// Sleeps, but not beyond the end of the run.
    pub(crate) async fn sleep_unless_stopped(&self, length: Duration) {
        let stopped = async {
            while !self.is_stopped() {
                sleep(4 * POLL).await;
            }
        };
        let _ = timeout(length, stopped).await;
    }

    /// A value that no client has written yet, so that a read shows which write it saw.
    pub(crate) fn new_value(&self) -> i64 {
        self.last_value.update(|value| value + 1);
        self.last_value.get()
    }

    /// The number of the current round, for a workload whose rounds last `seconds` each.
    pub(crate) fn round(&self, seconds: u64) -> u64 {
        self.recorder.now().as_secs() / seconds
    }

    pub(crate) fn key(&self, name: &str) -> String {
        format!("{}{name}", self.options.prefix)
    }

    /// Returns the shared connection to an endpoint, and reconnects if it is broken. A new connection must
    /// first complete a read, so that no write goes to a dead server and gets an unknown outcome.
    pub(crate) async fn connect(&self, index: usize) -> Result<Connection, Error> {
        let connect = async {
            let mut slot = self.connections[index].lock().await;
            if let Some(connection) = slot.as_ref().filter(|connection| !connection.is_broken.get()) {
                return Ok(connection.clone());
            }
            let endpoint = &self.settings.endpoints[index];
            // A local server's port is polled, because the client library's backoff would add half a second
            // to every restart.
            while !self.options.is_external && TcpStream::connect(endpoint).await.is_err() {
                sleep(POLL).await;
            }
            let client = log_in(self.settings.at(endpoint)).await?;
            let connection = Connection { client, limit: self.request_timeout(), is_broken: Rc::default() };
            connection.revision(&self.options.prefix, true).await?;
            Ok(slot.insert(connection).clone())
        };
        let extra_time = if self.options.is_external { self.settings.dial_timeout } else { Duration::ZERO };
        timeout(REQUEST_TIMEOUT + extra_time, connect).await.unwrap_or(Err(Error::Late))
    }

    /// Sends an idempotent request. After a transient error, retries at the next endpoint, for at most
    /// [`LONG_TIMEOUT`].
    pub(crate) async fn call_any<Q: UnaryRequest + Clone>(&self, request: Q) -> Result<Q::Response, Error> {
        let deadline = Instant::now() + LONG_TIMEOUT;
        let is_transient =
            |error: &Error| error.is_unavailable() || NEEDS_LOGIN.iter().any(|known| error.is(*known));
        let mut index = 0;
        loop {
            match async { self.connect(index % self.names.len()).await?.call(request.clone()).await }.await {
                Err(error) if is_transient(&error) && Instant::now() < deadline => sleep(4 * POLL).await,
                result => return result,
            }
            index += 1;
        }
    }
}

/// Connects, and exchanges the password for a token once. A client that kept the password would log in for
/// each stream, and cost the server a bcrypt hash each time.
async fn log_in(mut settings: Settings) -> Result<Client, Error> {
    let name = std::mem::take(&mut settings.user);
    let password = std::mem::take(&mut settings.password);
    let client = Client::connect(&settings).await?;
    if name.is_empty() || password.is_empty() {
        return Ok(client);
    }
    match client.call(AuthenticateRequest { name, password }, None).await {
        Err(error) if error.is(api::Error::AuthNotEnabled) => Ok(client),
        response => Client::connect(&Settings { token: response?.token, ..settings }).await,
    }
}

/// A connection to one server process. It never retries a write of keys.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) client: Client,
    /// The timeout of a request.
    pub(crate) limit: Duration,
    is_broken: Rc<Cell<bool>>,
}

impl Connection {
    pub(crate) async fn call<Q: UnaryRequest>(&self, request: Q) -> Result<Q::Response, Error> {
        self.call_within(request, self.limit).await
    }

    /// Sends a request with the given timeout. Marks the connection as broken if the transport failed or a
    /// new login is needed.
    pub(crate) async fn call_within<Q: UnaryRequest>(
        &self,
        request: Q,
        limit: Duration,
    ) -> Result<Q::Response, Error> {
        let result = self.client.call(request, Some(Instant::now() + limit)).await;
        match &result {
            // A timeout (`Late`) does not show that the connection is broken.
            Ok(_) | Err(Error::Late) => {}
            Err(error) if NEEDS_LOGIN.iter().any(|known| error.is(*known)) => self.is_broken.set(true),
            // An error from the server itself shows that the connection works. `Unavailable` can also come
            // from the transport, so it is taken as the server's own error only if its message is one of
            // etcd's.
            Err(error @ Error::Refused(status))
                if !error.is_unavailable() || client::is_known(status.message()) => {}
            Err(_) => self.is_broken.set(true),
        }
        result
    }

    /// Returns the cluster's current revision, from the header of a read of `key`.
    pub(crate) async fn revision(&self, key: &str, serializable: bool) -> Result<i64, Error> {
        Ok(revision(self.call(RangeRequest { count_only: true, serializable, ..get(key) }).await?.header))
    }
}
