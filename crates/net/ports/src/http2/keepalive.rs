//! Pings a client that sends no requests, and ends its connection if it does not respond.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep, sleep};

use crate::Http2;

pub(super) struct Keepalive {
    pings: PingPong,
    interval: Duration,
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    /// When the last request or the last response to a ping arrived.
    pub(super) last_seen: Instant,
    has_pinged: bool,
}

impl Keepalive {
    /// None if the settings disable it.
    pub(super) fn new(pings: PingPong, settings: &Http2) -> Option<Keepalive> {
        let (interval, timeout) = (settings.keepalive_interval, settings.keepalive_timeout);
        let timer = (!interval.is_zero()).then(|| Box::pin(sleep(interval)))?;
        Some(Keepalive { pings, interval, timeout, timer, last_seen: Instant::now(), has_pinged: false })
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        loop {
            if self.has_pinged
                && let Poll::Ready(pong) = self.pings.poll_pong(context)
            {
                pong.map_err(io::Error::other)?;
                (self.has_pinged, self.last_seen) = (false, Instant::now());
                self.timer.set(sleep(self.interval));
            }
            if self.timer.as_mut().poll(context).is_pending() {
                return Ok(());
            }
            if self.has_pinged {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "no response to a keep-alive ping"));
            }
            let left = self.interval.saturating_sub(self.last_seen.elapsed());
            self.has_pinged = left.is_zero();
            if self.has_pinged {
                self.pings.send_ping(Ping::opaque()).map_err(io::Error::other)?;
            }
            self.timer.set(sleep(if self.has_pinged { self.timeout } else { left }));
        }
    }
}
