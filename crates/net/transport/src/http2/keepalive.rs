//! Pings a silent client, and closes its connection if it stays silent.
//!
//! As in Go's server, anything that arrives counts as a response: the ping may wait behind a long download.

use std::io;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use admission::Connection;
use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep, sleep};

use crate::Http2;

pub(super) struct Keepalive {
    pings: PingPong,
    interval: Duration,
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    /// The connection's account, which counts the bytes that it has received.
    connection: Connection,
    /// The connection's count of received bytes at the last poll.
    received_bytes: u64,
    /// When `received_bytes` last changed.
    last_seen: Instant,
    /// Whether the client has been silent for `interval`, so that the timer now runs for `timeout`.
    is_overdue: bool,
    /// Whether a ping was ever sent. h2 allows a further ping only after the previous one was acknowledged.
    has_pinged: bool,
}

impl Keepalive {
    /// Returns `None` if the settings disable keep-alive pings.
    pub(super) fn new(pings: PingPong, settings: &Http2, connection: &Connection) -> Option<Keepalive> {
        let interval = settings.keepalive_interval;
        let timeout = settings.keepalive_timeout;
        let timer = (!interval.is_zero()).then(|| Box::pin(sleep(interval)))?;
        Some(Keepalive {
            pings,
            interval,
            timeout,
            timer,
            connection: connection.clone(),
            received_bytes: 0,
            last_seen: Instant::now(),
            is_overdue: false,
            has_pinged: false,
        })
    }

    /// Sends a ping if one is due, and fails if the client has timed out. Call it after the connection has
    /// read its socket.
    pub(super) fn poll(&mut self, context: &mut Context<'_>, now: Instant) -> io::Result<()> {
        let received_bytes = self.connection.received();
        if received_bytes != self.received_bytes {
            (self.received_bytes, self.last_seen) = (received_bytes, now);
            if std::mem::take(&mut self.is_overdue) {
                self.timer.set(sleep(self.interval));
            }
        }
        while self.timer.as_mut().poll(context).is_ready() {
            if self.is_overdue {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "no response to a keep-alive ping"));
            }
            let left = self.interval.saturating_sub(self.last_seen.elapsed());
            self.is_overdue = left.is_zero();
            if self.is_overdue && (!self.has_pinged || self.pings.poll_pong(context).is_ready()) {
                self.pings.send_ping(Ping::opaque()).map_err(io::Error::other)?;
                self.has_pinged = true;
            }
            self.timer.set(sleep(if self.is_overdue { self.timeout } else { left }));
        }
        Ok(())
    }
}
