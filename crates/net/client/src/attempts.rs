//! Decides which endpoint gets a call or a stream, and whether it is retried.
//!
//! 1. Each attempt goes to the next open connection of the pool, and waits for one if necessary.
//! 2. A connection on which an attempt broke, or stayed silent for too long, is retired.
//! 3. A request that no server has processed is sent again.
//! 4. A request with an unknown outcome is sent again only as far as its [`Repeat`] allows.

use std::error::Error as _;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::{Method, MethodKind};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, FuturesUnordered};
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::{Code, ConnectError, Status};

use crate::connection::Connection;
use crate::{Client, Error, FailedAttempt, rpc_message};

/// The maximum number of attempts for a call.
pub(crate) const ATTEMPTS: usize = 100;
/// The pause between rounds of attempts. A round has as many attempts as a majority has endpoints: two, if
/// there are three endpoints.
const BACKOFF: Duration = Duration::from_millis(25);
/// The pause that replaces [`BACKOFF`] for a stream that is reopened. It is longer, since reopening can cost
/// a login.
const STREAM_BACKOFF: Duration = Duration::from_millis(100);

/// How many times a request with an unknown outcome may be sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// The request must not be executed twice.
    Never,
    /// Once for each endpoint. That gets past a failed member, but does not wait long for a quorum.
    OncePerEndpoint,
    /// Up to [`ATTEMPTS`] times, as etcd's client repeats reads.
    Often,
    /// Without limit, for a stream that continues where the last one ended.
    Always,
}

impl Repeat {
    /// The policy that is safe for every request of `method`.
    pub(crate) fn of(method: Method) -> Repeat {
        if method.is_repeatable() { Repeat::Often } else { Repeat::Never }
    }
}

/// The attempts for one call or stream.
pub(crate) struct Attempts {
    client: Client,
    method: Method,
    repeat: Repeat,
    /// The deadline of the whole call, if it has one.
    until: Option<Instant>,
    /// Whether a proxy forwards the call for its own client. That client gets an error if there is no
    /// connection within `dial_timeout`.
    is_forwarded: bool,
    /// The position of the last attempt's endpoint. The next attempt prefers the other endpoints.
    last: Option<usize>,
    failures: usize,
    /// The number of failures with an unknown outcome.
    unknown_outcomes: usize,
}

impl Attempts {
    pub(crate) fn new(client: &Client, method: Method, repeat: Repeat, until: Option<Instant>) -> Attempts {
        let client = client.clone();
        Attempts {
            client,
            method,
            repeat,
            until,
            is_forwarded: false,
            last: None,
            failures: 0,
            unknown_outcomes: 0,
        }
    }

    /// The attempts for a call that a proxy forwards.
    pub(crate) fn forwarded(client: &Client, method: Method) -> Attempts {
        Attempts { is_forwarded: true, ..Attempts::new(client, method, Repeat::of(method), None) }
    }

    /// Makes one attempt after the other, until one succeeds or none may follow.
    pub(crate) async fn run<T, F: Future<Output = Result<T, Status>>>(
        &mut self,
        mut attempt: impl FnMut(Connection) -> F,
    ) -> Result<T, Error> {
        loop {
            let connection = self.next().await?;
            let result = with_deadline(self.until, attempt(connection.clone())).await;
            match result.unwrap_or_else(|| Err(Status::deadline_exceeded("context deadline exceeded"))) {
                Ok(result) => return Ok(result),
                Err(status) => self.failed(&connection, status)?,
            }
        }
    }

    /// Runs overlapping attempts, for a request that may be executed any number of times. After `patience`
    /// without a result, the next attempt begins. The earlier attempts continue, because their members may
    /// only be slow. The first attempt uses `connection`, if it is given.
    pub(crate) async fn race<T, F: Future<Output = Result<T, Status>>>(
        &mut self,
        patience: Duration,
        mut connection: Option<Connection>,
        mut attempt: impl FnMut(Connection) -> F,
    ) -> Result<T, Error> {
        let mut running = FuturesUnordered::new();
        // The time at which the newest attempt's `patience` ends, and that attempt's connection. `None` once
        // that attempt has failed or the time has passed, so that the next attempt can begin.
        let mut newest = None;
        loop {
            if let Some(connection) = connection.take() {
                let id = (Instant::now() + patience, connection.clone());
                newest = Some(id.clone());
                running.push(attempt(connection).map(move |result| (id, result)));
            }
            let silent_at = newest.as_ref().map(|(time, _)| *time);
            tokio::select! {
                biased;
                Some(((time, used), result)) = running.next() => match result {
                    Ok(result) => return Ok(result),
                    Err(status) => {
                        self.failed(&used, status)?;
                        newest.take_if(|(newest, _)| *newest == time);
                    }
                },
                next = self.next(), if silent_at.is_none() => connection = Some(next?),
                () = sleep_until(silent_at.unwrap_or_else(Instant::now)), if silent_at.is_some() => {
                    if let Some((_, silent)) = newest.take() {
                        silent.retire();
                    }
                }
            }
        }
    }

    /// Makes attempts to open a stream. A bidirectional stream is retried only if no attempt has consumed any
    /// of `requests`.
    pub(crate) async fn open<T, F: Future<Output = Result<T, Status>>>(
        &mut self,
        mut requests: BoxStream<'static, Bytes>,
        mut attempt: impl FnMut(Connection, BoxStream<'static, Bytes>) -> F,
    ) -> Result<T, Error> {
        if self.method.kind() != MethodKind::BidiStream {
            let only = requests.next().await;
            return self.run(move |connection| attempt(connection, stream::iter(only.clone()).boxed())).await;
        }
        loop {
            let connection = self.next().await?;
            // The attempt removes `requests` from this slot only when it first polls them. So if they are
            // still there after a failure, none was consumed, and the next attempt can have them.
            let unread = Arc::new(Mutex::new(Some(requests)));
            let take = move || unread.lock().unwrap_or_else(PoisonError::into_inner).take();
            let lazy_requests = stream::iter(std::iter::once_with(take.clone()).flatten()).flatten();
            let status = match attempt(connection.clone(), Box::pin(lazy_requests)).await {
                Ok(result) => return Ok(result),
                Err(status) => status,
            };
            let error = Error::Refused(for_caller(&status));
            self.failed(&connection, status)?;
            requests = take().ok_or(error)?;
        }
    }

    /// The connection for the next attempt.
    ///
    /// # Errors
    /// No connection opens in time, or the TLS settings are wrong.
    pub(crate) async fn next(&mut self) -> Result<Connection, Error> {
        let pool = self.client.pool();
        if self.failures > 0 && self.failures.is_multiple_of(pool.names().len() / 2 + 1) {
            sleep(if self.repeat == Repeat::Always { STREAM_BACKOFF } else { BACKOFF }).await;
        }
        let dial_deadline = || Instant::now() + self.client.inner.settings.dial_timeout;
        let until = self.is_forwarded.then(dial_deadline).or(self.until);
        match with_deadline(until, pool.pick(self.last)).await {
            Some(picked) => {
                let (at, connection) = picked?;
                self.last = Some(at);
                Ok(connection)
            }
            None if self.is_forwarded => Err(Error::Refused(Status::unavailable(pool.connection_error()))),
            None => {
                self.report(&Status::deadline_exceeded(pool.connection_error()));
                Err(Error::Late)
            }
        }
    }

    /// Records the failure of an attempt.
    ///
    /// # Errors
    /// The request must not be retried. Returns the error for the caller.
    pub(crate) fn failed(&mut self, connection: &Connection, status: Status) -> Result<(), Error> {
        // Only a status that was made from a local transport error has a source.
        let is_broken = status.source().is_some();
        if is_broken {
            connection.retire();
        }
        let endpoints = self.client.pool().names().len();
        // If a member fails a write that has certainly had no effect, it explains why in this header. No
        // other response has the header.
        let reason = status.metadata().get(api::error::REASON_HEADER);
        // If a member has declined the request without processing it, only another endpoint can help.
        let is_declined =
            endpoints > 1 && (reason.is_some() || status.message() == api::error::NOT_PROCESSED);
        let is_unsent = was_not_processed(&status) || is_declined;
        // A proxy passes the status on unchanged, since its clients need etcd's text.
        let reason = reason.filter(|_| !self.is_forwarded);
        let status = match reason.and_then(|reason| reason.to_str().ok()) {
            // The member's status code is chosen to suit etcd's Go client. The callers of this client retry
            // on `Unavailable`, so they get that code instead, with the reason as the message.
            Some(reason) => Status::unavailable(reason),
            None => for_caller(&status),
        };
        self.report(&status);
        self.failures += 1;
        if self.until.is_some_and(|until| until <= Instant::now()) {
            return Err(Error::Late);
        }
        let is_at_learner = endpoints > 1 && status.message() == api::Error::NotSupportedForLearner.message();
        let is_unprocessed = is_unsent || is_at_learner;
        self.unknown_outcomes += usize::from(!is_unprocessed);
        let is_unavailable = status.code() == Code::Unavailable;
        let is_safe = match self.repeat {
            Repeat::Never => false,
            Repeat::OncePerEndpoint => is_unavailable && self.unknown_outcomes <= endpoints,
            Repeat::Often => is_unavailable,
            Repeat::Always => is_unavailable || is_closed_by_proxy(&status),
        };
        let has_attempts = self.repeat == Repeat::Always || self.failures < ATTEMPTS;
        // With `single_connection`, a broken connection is not replaced, so a retry could only fail.
        let has_connection = !(is_broken && self.client.inner.settings.single_connection);
        if (is_unprocessed || is_safe) && has_attempts && has_connection {
            return Ok(());
        }
        Err(Error::Refused(status))
    }

    /// Reports a failed attempt to the settings' callback. As in etcd's client, failures of streams are not
    /// reported, except for streams that a proxy forwards.
    fn report(&self, status: &Status) {
        if self.is_forwarded || self.method.kind() == MethodKind::Unary {
            let settings = &self.client.inner.settings;
            (settings.report)(&FailedAttempt {
                endpoint: settings.endpoints.first().map_or("", String::as_str),
                method: self.method.path(),
                attempt: self.failures,
                error: &rpc_message(status),
            });
        }
    }
}

/// The status for the caller, without the headers of the response. A broken connection is `Unavailable`, as
/// in Go's gRPC.
fn for_caller(status: &Status) -> Status {
    match std::iter::successors(status.source(), |error| (*error).source()).last() {
        Some(cause) => Status::unavailable(format!("error reading from server: {cause}")),
        None => {
            Status::with_details(status.code(), status.message(), Bytes::copy_from_slice(status.details()))
        }
    }
}

/// Whether a proxy between client and server has closed the stream. HAProxy, for example, closes an idle
/// stream without a status, or resets it.
fn is_closed_by_proxy(status: &Status) -> bool {
    matches!(status.code(), Code::Cancelled | Code::Internal)
        || status.code() == Code::Unknown && status.message().contains("missing grpc-status")
}

/// Whether a request was certainly not sent, or was refused by HTTP/2, so that even a write may be retried.
fn was_not_processed(status: &Status) -> bool {
    std::iter::successors(status.source(), |error| (*error).source()).any(|error| {
        let is_canceled = error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled);
        // h2 returns a server's GOAWAY as an error only for the streams that the server will not process.
        let is_refused = error.downcast_ref::<h2::Error>().is_some_and(|error| {
            error.is_remote() && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM))
        });
        // The call that gets the last stream ID of a connection fails before its body is sent. h2 reports
        // that only in the error's text.
        let has_no_stream_id = error.is::<h2::Error>() && error.to_string().ends_with("stream ID overflowed");
        is_canceled || is_refused || has_no_stream_id || error.is::<ConnectError>()
    })
}

/// Returns the result of `work`, or `None` if the deadline `until` passes first.
async fn with_deadline<T>(until: Option<Instant>, work: impl Future<Output = T>) -> Option<T> {
    match until {
        Some(until) => timeout_at(until, work).await.ok(),
        None => Some(work.await),
    }
}

#[cfg(test)]
mod faults;
#[cfg(test)]
mod frames;
