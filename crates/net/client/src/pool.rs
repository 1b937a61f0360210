//! Connections to all endpoints, which are used in turn.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tls::Client as Tls;
use tokio::sync::{Notify, OnceCell, watch};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::endpoint::Endpoint;
use super::{Error, Settings};

/// The first and the longest pause before an endpoint is tried again.
const RETRY: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(20));

/// Connections to all endpoints.
pub(crate) struct Pool {
    state: Arc<State>,
    next: AtomicUsize,
    changes: watch::Receiver<()>,
}

struct State {
    settings: Settings,
    tls: Tls,
    endpoints: Vec<Endpoint>,
    /// For each endpoint whose connection broke, the mistake in the TLS settings for it, if there is one.
    need_tls: Vec<OnceCell<Option<String>>>,
    /// The open connection of each endpoint, with its number.
    channels: Mutex<Vec<Option<(usize, Channel)>>>,
    connections: AtomicUsize,
    /// Why the last attempt to connect failed.
    trouble: Mutex<String>,
    changed: watch::Sender<()>,
    /// Notifies that a request waits for a connection.
    wanted: Notify,
}

/// An open connection. It may have broken since.
pub(crate) struct Picked {
    at: usize,
    number: usize,
    pub(crate) channel: Channel,
}

impl Pool {
    /// Begins to connect.
    ///
    /// # Errors
    /// There is no endpoint.
    pub(crate) fn start(settings: &Settings) -> Result<Pool, Error> {
        let endpoints: Vec<Endpoint> = settings.endpoints.iter().map(|text| Endpoint::parse(text)).collect();
        if endpoints.is_empty() {
            return Err(Error::Settings("etcdclient: no available endpoints".to_owned()));
        }
        let (changed, changes) = watch::channel(());
        let state = Arc::new(State {
            settings: settings.clone(),
            tls: settings.tls.clone(),
            channels: Mutex::new(endpoints.iter().map(|_| None).collect()),
            need_tls: endpoints.iter().map(|_| OnceCell::new()).collect(),
            endpoints,
            trouble: Mutex::default(),
            connections: AtomicUsize::new(0),
            changed,
            wanted: Notify::new(),
        });
        (0..state.endpoints.len()).for_each(|at| state.connect(at, Duration::ZERO));
        Ok(Pool { state, next: AtomicUsize::new(0), changes })
    }

    /// The endpoints as in the settings.
    pub(crate) fn names(&self) -> &[String] {
        &self.state.settings.endpoints
    }

    /// The next open connection. Waits until there is one.
    pub(crate) async fn pick(&self) -> Picked {
        let mut changes = self.changes.clone();
        loop {
            changes.mark_unchanged();
            if let Some(picked) = self.next_open() {
                return picked;
            }
            self.state.wanted.notify_waiters();
            // A connecting task may miss the notification while it is busy.
            let _ = timeout(RETRY.0, changes.changed()).await;
        }
    }

    fn next_open(&self) -> Option<Picked> {
        let channels = self.state.channels.lock().unwrap_or_else(PoisonError::into_inner);
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        let turn = (0..channels.len()).map(|step| (first + step) % channels.len());
        let open = |at: usize| channels[at].clone().map(|(number, channel)| Picked { at, number, channel });
        turn.filter_map(open).next()
    }

    /// Replaces a broken connection.
    pub(crate) fn lost(&self, picked: &Picked, cause: String) {
        if self.state.settings.single_connection {
            return;
        }
        *self.state.trouble.lock().unwrap_or_else(PoisonError::into_inner) = cause;
        let mut channels = self.state.channels.lock().unwrap_or_else(PoisonError::into_inner);
        // Another request may have replaced it already.
        let taken = channels[picked.at].take_if(|(number, _)| *number == picked.number);
        if taken.is_some() {
            self.state.connect(picked.at, RETRY.0);
        }
    }

    /// Diagnoses a broken connection. Returns the mistake if the TLS settings fit none of the endpoints.
    pub(crate) async fn lacks_tls(&self, broken: &Picked) -> Option<String> {
        let State { endpoints, need_tls, settings, .. } = &*self.state;
        let diagnose = || crate::explain::tls_mismatch(&endpoints[broken.at], settings);
        let mistake = match need_tls[broken.at].get() {
            // A certificate may have been renewed since.
            Some(Some(_)) => diagnose().await,
            _ => need_tls[broken.at].get_or_init(diagnose).await.clone(),
        };
        mistake.filter(|_| need_tls.iter().all(|known| matches!(known.get(), Some(Some(_)))))
    }

    /// Why there is no connection, in the words of Go's client.
    pub(crate) fn trouble(&self) -> String {
        let trouble = self.state.trouble.lock().unwrap_or_else(PoisonError::into_inner);
        if trouble.is_empty() {
            return "received context error while waiting for new LB policy update: context deadline exceeded"
                .to_owned();
        }
        format!(
            "latest balancer error: connection error: desc = \"transport: Error while dialing: {trouble}\""
        )
    }
}

impl State {
    fn connect(self: &Arc<State>, at: usize, after: Duration) {
        let state = Arc::downgrade(self);
        tokio::spawn(async move {
            sleep(after).await;
            let mut wait = RETRY.0;
            while !connected(&state, at).await {
                sleep(RETRY.0).await;
                // Waits longer if there are no requests.
                if let Some(state) = state.upgrade() {
                    let _ = timeout(wait, state.wanted.notified()).await;
                }
                wait = (wait * 2).min(RETRY.1);
            }
        });
    }
}

/// Connects to an endpoint, unless the pool was dropped. False if it is to be tried again.
async fn connected(state: &Weak<State>, at: usize) -> bool {
    let Some(state) = state.upgrade() else { return true };
    match state.endpoints[at].connect(&state.tls, &state.settings).await {
        Ok(channel) => {
            let number = state.connections.fetch_add(1, Ordering::Relaxed);
            state.channels.lock().unwrap_or_else(PoisonError::into_inner)[at] = Some((number, channel));
            let _ = state.changed.send(());
            true
        }
        Err(words) => {
            *state.trouble.lock().unwrap_or_else(PoisonError::into_inner) = words;
            false
        }
    }
}
