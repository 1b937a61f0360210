//! What the clients and the nemesis of a run share.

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

/// [`Run::limit`] on loopback.
pub(crate) const LIMIT: Duration = Duration::from_secs(2);
/// The limit of requests that may read a whole store.
pub(crate) const LONG_LIMIT: Duration = Duration::from_secs(15);
const NEEDS_LOGIN: [api::Error; 3] =
    [api::Error::InvalidAuthToken, api::Error::AuthOldRevision, api::Error::UserEmpty];
const POLL: Duration = Duration::from_millis(25);

pub(crate) struct Run {
    pub(crate) options: Options,
    pub(crate) recorder: Recorder,
    pub(crate) settings: Settings,
    /// The name of each endpoint.
    pub(crate) names: Vec<String>,
    connections: Vec<Mutex<Option<Connection>>>,
    pub(crate) hints: Hints,
    last_value: Cell<i64>,
    is_stopped: Cell<bool>,
}

/// What steers the clients towards hard cases. The verdict depends on none of it.
#[derive(Default)]
pub(crate) struct Hints {
    /// The highest revision of a response.
    pub(crate) revision: Cell<i64>,
    /// The revision of the last deletion of a watched key.
    pub(crate) deleted: Cell<i64>,
    /// The revision of the last known compaction.
    pub(crate) compacted: Cell<i64>,
    /// The number of successful operations that wrote a value.
    pub(crate) writes: Cell<u64>,
    /// Grows shortly before each fault.
    pub(crate) turn: Cell<u64>,
    /// The members that are out of the cluster. Their clients use the next one.
    pub(crate) absent: RefCell<Vec<usize>>,
    /// While this is set, clients begin no operation.
    pub(crate) is_held: Cell<bool>,
}

impl Run {
    pub(crate) fn new(options: &Options, settings: Settings, names: Vec<String>) -> Rc<Self> {
        Rc::new(Self {
            options: options.clone(),
            recorder: Recorder::new(&options.directory),
            settings: Settings { single_connection: true, report: |_| {}, ..settings },
            connections: names.iter().map(|_| Mutex::default()).collect(),
            names,
            hints: Hints::default(),
            last_value: 0.into(),
            is_stopped: false.into(),
        })
    }

    /// The endpoints that clients use.
    pub(crate) fn served(&self) -> Range<usize> {
        (if self.options.has_replicas { self.options.members } else { 0 })..self.names.len()
    }

    /// After this time the outcome of a request counts as unknown. A follower needs two round trips, and may first wait for two.
    pub(crate) fn limit(&self) -> Duration {
        LIMIT + 4 * self.options.distance.longest()
    }

    /// Whether each endpoint completes a linearizable read.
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
    pub(crate) async fn rest(&self, length: Duration) {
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

    /// The number of the current round, if each lasts so many seconds.
    pub(crate) fn round(&self, seconds: u64) -> u64 {
        self.recorder.now().as_secs() / seconds
    }

    pub(crate) fn key(&self, name: &str) -> String {
        format!("{}{name}", self.options.prefix)
    }

    /// The shared connection to an endpoint. A new one has answered a read, so that a dead server causes no unknown outcomes.
    pub(crate) async fn connect(&self, index: usize) -> Result<Connection, Error> {
        let connect = async {
            let mut slot = self.connections[index].lock().await;
            if let Some(connection) = slot.as_ref().filter(|connection| !connection.is_broken.get()) {
                return Ok(connection.clone());
            }
            let endpoint = &self.settings.endpoints[index];
            // The client's own backoff would add half a second to every restart.
            while !self.options.is_external && TcpStream::connect(endpoint).await.is_err() {
                sleep(POLL).await;
            }
            let client = log_in(self.settings.at(endpoint)).await?;
            let connection = Connection { client, limit: self.limit(), is_broken: Rc::default() };
            connection.revision(&self.options.prefix, true).await?;
            Ok(slot.insert(connection).clone())
        };
        let login = if self.options.is_external { self.settings.dial_timeout } else { Duration::ZERO };
        timeout(LIMIT + login, connect).await.unwrap_or(Err(Error::Late))
    }

    /// Sends a request that may be repeated to one endpoint after the other, until one succeeds.
    pub(crate) async fn ask_any<Q: UnaryRequest + Clone>(&self, request: Q) -> Result<Q::Response, Error> {
        let deadline = Instant::now() + LONG_LIMIT;
        let is_passing =
            |error: &Error| error.is_unavailable() || NEEDS_LOGIN.iter().any(|known| error.is(*known));
        let mut index = 0;
        loop {
            match async { self.connect(index % self.names.len()).await?.ask(request.clone()).await }.await {
                Err(error) if is_passing(&error) && Instant::now() < deadline => sleep(4 * POLL).await,
                result => return result,
            }
            index += 1;
        }
    }
}

/// A client with a token. One with a password would log in for each stream, and cost the server a bcrypt each time.
async fn log_in(mut settings: Settings) -> Result<Client, Error> {
    let name = std::mem::take(&mut settings.user);
    let password = std::mem::take(&mut settings.password);
    let client = Client::connect(&settings).await?;
    if name.is_empty() || password.is_empty() {
        return Ok(client);
    }
    match client.ask(AuthenticateRequest { name, password }, None).await {
        Err(error) if error.is(api::Error::AuthNotEnabled) => Ok(client),
        response => Client::connect(&Settings { token: response?.token, ..settings }).await,
    }
}

/// A connection to one server process. Writes of keys are never sent twice.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) client: Client,
    pub(crate) limit: Duration,
    is_broken: Rc<Cell<bool>>,
}

impl Connection {
    pub(crate) async fn ask<Q: UnaryRequest>(&self, request: Q) -> Result<Q::Response, Error> {
        self.ask_within(request, self.limit).await
    }

    pub(crate) async fn ask_within<Q: UnaryRequest>(
        &self,
        request: Q,
        limit: Duration,
    ) -> Result<Q::Response, Error> {
        let result = self.client.ask(request, Some(Instant::now() + limit)).await;
        match &result {
            Ok(_) | Err(Error::Late) => {}
            Err(error) if NEEDS_LOGIN.iter().any(|known| error.is(*known)) => self.is_broken.set(true),
            Err(error @ Error::Refused(status))
                if !error.is_unavailable() || client::is_known(status.message()) => {}
            Err(_) => self.is_broken.set(true),
        }
        result
    }

    /// The current revision, by a read of `key`.
    pub(crate) async fn revision(&self, key: &str, serializable: bool) -> Result<i64, Error> {
        Ok(revision(self.ask(RangeRequest { count_only: true, serializable, ..get(key) }).await?.header))
    }
}
