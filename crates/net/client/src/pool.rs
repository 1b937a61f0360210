//! Connections to all endpoints, which are used in turn.
//!
//! Each endpoint has a task that dials it, and nothing else dials. The task offers its connection to calls
//! from the server's greeting until the connection is closed or retired, and then dials again. So a member
//! that is stopped, frozen or unreachable gets no new calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use clock::Backoff;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::connection::Connection;
use crate::endpoint::Endpoint;
use crate::explain::tls_mismatch;
use crate::{Error, Settings};

/// The time between two attempts to connect while a call waits.
const RETRY: Duration = Duration::from_millis(250);

/// The times between attempts to connect while no call waits.
const BACKOFF: Backoff = Backoff::new(RETRY, Duration::from_secs(20));

/// Connections to all endpoints.
pub(crate) struct Pool {
    state: Arc<State>,
    /// A counter that selects the endpoint for the next call, round-robin.
    next: AtomicUsize,
    /// The tasks of the endpoints, which end with the pool.
    _tasks: JoinSet<()>,
}

struct State {
    settings: Settings,
    /// The connection state of each endpoint.
    slots: watch::Sender<Vec<Slot>>,
    /// Tells the endpoints' tasks that a call waits for a connection.
    call_waits: Notify,
}

/// The result of the last attempt to connect to an endpoint.
#[derive(Clone)]
enum Slot {
    Dialling,
    Open(Connection),
    Failed {
        message: String,
        at: Instant,
    },
    /// The TLS settings do not match the server's, so a retry cannot help.
    Mismatch {
        message: String,
        dialled_at: Instant,
    },
}

impl Pool {
    /// Begins to connect to all endpoints. As in Go's gRPC, a random one is used first, so that running a
    /// command again can avoid a member that has lost its quorum.
    ///
    /// # Errors
    /// There is no endpoint.
    pub(crate) fn start(settings: &Settings) -> Result<Pool, Error> {
        Pool::start_with(settings, getrandom::u32().expect("the system has random numbers") as usize)
    }

    pub(crate) fn start_with(settings: &Settings, first: usize) -> Result<Pool, Error> {
        let count = settings.endpoints.len();
        if count == 0 {
            return Err(Error::Settings("etcdclient: no available endpoints".to_owned()));
        }
        let slots = watch::Sender::new(vec![Slot::Dialling; count]);
        let state = Arc::new(State { settings: settings.clone(), slots, call_waits: Notify::new() });
        let first = first % count;
        let tasks = (first..first + count).map(|at| Arc::clone(&state).keep_connected(at % count)).collect();
        Ok(Pool { state, next: AtomicUsize::new(first), _tasks: tasks })
    }

    /// The endpoints as in the settings.
    pub(crate) fn names(&self) -> &[String] {
        &self.state.settings.endpoints
    }

    /// The next open connection and the position of its endpoint. Waits until there is one. The endpoint at
    /// position `avoided` is chosen only if no other is open.
    ///
    /// # Errors
    /// The TLS settings fit none of the endpoints.
    pub(crate) async fn pick(&self, avoided: Option<usize>) -> Result<(usize, Connection), Error> {
        let first = avoided.map_or_else(|| self.next.fetch_add(1, Ordering::Relaxed), |at| at + 1);
        if let Some(open) = self.next_open(first) {
            return Ok(open);
        }
        let began = Instant::now();
        let mut changes = self.state.slots.subscribe();
        loop {
            if let Some(open) = self.next_open(first) {
                return Ok(open);
            }
            if let Some(message) = self.mismatch_since(began) {
                return Err(Error::Settings(message));
            }
            self.state.call_waits.notify_waiters();
            // The notification is repeated, since a task misses it while dialling.
            let _ = timeout(RETRY, changes.changed()).await;
        }
    }

    fn next_open(&self, first: usize) -> Option<(usize, Connection)> {
        let slots = self.state.slots.borrow();
        // With `single_connection`, a retired connection is never replaced. It is still returned, so that the
        // call fails at once.
        let is_single = self.state.settings.single_connection;
        (0..slots.len()).map(|step| first.wrapping_add(step) % slots.len()).find_map(|at| match &slots[at] {
            Slot::Open(connection) if is_single || !connection.is_retired() => Some((at, connection.clone())),
            _ => None,
        })
    }

    /// The message of a TLS mismatch, if all endpoints have one and at least one was diagnosed since `time`.
    /// An older diagnosis does not suffice, since a certificate may have been renewed.
    fn mismatch_since(&self, time: Instant) -> Option<String> {
        let mut recent = None;
        for slot in self.state.slots.borrow().iter() {
            let Slot::Mismatch { message, dialled_at } = slot else { return None };
            recent = recent.or((*dialled_at >= time).then(|| message.clone()));
        }
        recent
    }

    /// Why there is no connection, in the form of Go's client.
    pub(crate) fn connection_error(&self) -> String {
        let slots = self.state.slots.borrow();
        let failures = slots.iter().filter_map(|slot| match slot {
            Slot::Failed { message, at } | Slot::Mismatch { message, dialled_at: at } => Some((at, message)),
            Slot::Dialling | Slot::Open(_) => None,
        });
        match failures.max() {
            Some((_, message)) => format!("latest balancer error: connection error: desc = \"{message}\""),
            None => {
                "received context error while waiting for new LB policy update: context deadline exceeded"
                    .to_owned()
            }
        }
    }
}

impl State {
    /// The task of the endpoint at position `at`: dials it, and dials again whenever that fails or the
    /// connection is retired.
    async fn keep_connected(self: Arc<State>, at: usize) {
        let endpoint = Endpoint::parse(&self.settings.endpoints[at]);
        let set = |slot: Slot| self.slots.send_modify(|slots| slots[at] = slot);
        let mut backoff = BACKOFF;
        let mut may_diagnose = true;
        loop {
            let dialled_at = Instant::now();
            let slot = self.connect(&endpoint, dialled_at, &mut may_diagnose).await;
            let call_waits = self.call_waits.notified();
            set(slot.clone());
            if let Slot::Open(connection) = slot {
                if self.settings.single_connection {
                    return;
                }
                connection.retired().await;
                set(Slot::Dialling);
                backoff.reset();
            }
            // Dial again after the backoff. A waiting call shortens the pause, but not below `RETRY`.
            sleep_until(dialled_at + RETRY).await;
            let _ = timeout_at(dialled_at + backoff.next_delay(), call_waits).await;
        }
    }

    /// Makes one attempt to connect. If the server does not greet, this checks for a TLS mismatch.
    ///
    /// After a check that finds no mismatch, `may_diagnose` is false until a connection has opened. The check
    /// opens a connection of its own. Behind a round-robin load balancer with one dead and one live member,
    /// repeated checks could get the live member every time, so that every real attempt to connect would get
    /// the dead one.
    async fn connect(&self, endpoint: &Endpoint, dialled_at: Instant, may_diagnose: &mut bool) -> Slot {
        let failed = |message| Slot::Failed { message, at: Instant::now() };
        let connection = match endpoint.connect(&self.settings).await {
            Ok(connection) => connection,
            Err(message) => return failed(format!("transport: Error while dialing: {message}")),
        };
        let is_greeted = connection.is_greeted();
        if !is_greeted
            && *may_diagnose
            && let Some(message) = tls_mismatch(endpoint, &self.settings).await
        {
            return Slot::Mismatch { message, dialled_at };
        }
        *may_diagnose = is_greeted;
        if is_greeted || self.settings.single_connection {
            return Slot::Open(connection);
        }
        failed(format!("error reading server preface: {endpoint} has closed the connection"))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[tokio::test]
    async fn a_load_balancer_that_alternates_leads_to_its_live_member()
    -> Result<(), Box<dyn std::error::Error>> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let settings = Settings::default().at(&listener.local_addr()?.to_string());
        let pool = Pool::start(&settings).ok().ok_or("no pool")?;
        let mut served = Vec::new();
        for _ in 0..4 {
            drop(listener.accept().await?);
            // A diagnosis sends no HTTP/2.
            if let Ok(mut connection) = h2::server::handshake(listener.accept().await?.0).await {
                served.push(tokio::spawn(async move { while connection.accept().await.is_some() {} }));
                break;
            }
        }
        assert_eq!(served.len(), 1, "each turn of the live member went to a diagnosis");
        assert!(pool.pick(None).await.is_ok_and(|(_, connection)| connection.is_greeted()));
        Ok(())
    }

    #[tokio::test]
    async fn any_endpoint_can_be_the_first() -> Result<(), Error> {
        let settings = Settings { endpoints: vec!["unix:/nonexistent".to_owned(); 3], ..Settings::default() };
        let firsts = (0..200).map(|_| Ok(Pool::start(&settings)?.next.into_inner()));
        assert_eq!(firsts.collect::<Result<BTreeSet<_>, Error>>()?, BTreeSet::from([0, 1, 2]));
        Ok(())
    }
}
