//! Closes connections that ping too often, by the rules of Go's gRPC server, which are etcd's.
//!
//! h2 does not report the pings that it acknowledges. So this layer, between h2 and the socket, reads the
//! header (`Head`) of every HTTP/2 frame. It changes no bytes. When it closes a connection, it sends a GOAWAY
//! frame of its own, unless one of h2's frames is only partly written.
//!
//! A ping is a strike if it comes within `--grpc-keepalive-min-time` of the one before. When the server sends
//! data or headers, the strikes are reset, because gRPC clients send pings during a transfer to measure the
//! bandwidth. After the third strike the client gets `too_many_pings`, and the connection is closed. etcd has
//! a stricter rule while a connection has no call: a ping is then a strike if it comes within two hours of
//! the one before. That rule would needlessly disconnect idle clients that use keep-alive, so here
//! `--grpc-keepalive-min-time` applies with and without calls.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::frames::{ClientFrames, DATA, Frames, GOAWAY, HEADERS, Head, PING};

/// The most strikes without a consequence (Go's figure).
const MAX_STRIKES: u32 = 2;

/// The flag of a PING that is an acknowledgment.
const ACK: u8 = 1;
/// HTTP/2's error code for a peer that causes excessive load.
const ENHANCE_YOUR_CALM: u32 = 11;

/// The pings of a client.
#[derive(Debug)]
struct PingCounter {
    min_interval: Duration,
    clock: fn() -> Instant,
    /// The last stream that the client has opened.
    last_stream: u32,
    last_ping: Option<Instant>,
    strikes: u32,
    /// Whether the server has sent data or headers since the last ping.
    sent_data: bool,
}

impl PingCounter {
    fn received(&mut self, head: Head) {
        match head.kind {
            HEADERS => self.last_stream = self.last_stream.max(head.stream),
            PING if head.flags & ACK == 0 => self.pinged((self.clock)()),
            _ => {}
        }
    }

    fn pinged(&mut self, now: Instant) {
        let before = self.last_ping.replace(now);
        if std::mem::take(&mut self.sent_data) {
            self.strikes = 0;
        } else if before.is_some_and(|before| now.duration_since(before) < self.min_interval) {
            self.strikes += 1;
        }
    }

    fn is_over_limit(&self) -> bool {
        self.strikes > MAX_STRIKES
    }
}

/// A connection with a limit on pings.
pub(crate) struct PingLimited<T> {
    inner: T,
    /// None without a limit.
    pings: Option<PingCounter>,
    received_frames: ClientFrames,
    sent_frames: Frames,
    /// Set once the connection is to be closed: the bytes of the GOAWAY frame that are still unsent.
    goaway: Option<Vec<u8>>,
}

impl<T> PingLimited<T> {
    /// `min_interval` is the shortest time between two pings; zero for no limit.
    pub(crate) fn new(inner: T, min_interval: Duration) -> Self {
        Self::with_clock(inner, min_interval, Instant::now)
    }

    fn with_clock(inner: T, min_interval: Duration, clock: fn() -> Instant) -> Self {
        let pings = PingCounter {
            min_interval,
            clock,
            last_stream: 0,
            last_ping: None,
            strikes: 0,
            sent_data: false,
        };
        Self {
            inner,
            pings: (!min_interval.is_zero()).then_some(pings),
            received_frames: ClientFrames::default(),
            sent_frames: Frames::default(),
            goaway: None,
        }
    }

    fn received(&mut self, bytes: &[u8]) {
        let Some(pings) = &mut self.pings else { return };
        self.received_frames.scan(bytes, |head, _| pings.received(head));
        if pings.is_over_limit() {
            let mut goaway = Vec::new();
            // The GOAWAY cannot be sent in the middle of another frame. In that case the connection closes
            // without it.
            if self.sent_frames.is_between() {
                let debug_data = b"too_many_pings";
                // The frame header: the length (3 bytes), the type, no flags, and stream 0.
                goaway.extend([0, 0, 8 + debug_data.len() as u8, GOAWAY, 0, 0, 0, 0, 0]);
                goaway.extend(pings.last_stream.to_be_bytes());
                goaway.extend(ENHANCE_YOUR_CALM.to_be_bytes());
                goaway.extend(debug_data);
            }
            self.goaway = Some(goaway);
        }
    }
}

impl<T: AsyncWrite + Unpin> PingLimited<T> {
    /// Sends the GOAWAY frame, and closes the connection.
    fn close(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(goaway) = &mut self.goaway else { return Poll::Ready(Ok(())) };
        while !goaway.is_empty() {
            let written = ready!(Pin::new(&mut self.inner).poll_write(context, goaway))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            goaway.drain(..written);
        }
        ready!(Pin::new(&mut self.inner).poll_flush(context))?;
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for PingLimited<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.goaway.is_none() {
            let before = buffer.filled().len();
            ready!(Pin::new(&mut self.inner).poll_read(context, buffer))?;
            self.received(&buffer.filled()[before..]);
            if self.goaway.is_none() {
                return Poll::Ready(Ok(()));
            }
            // Requests that arrived with the last ping are dropped.
            buffer.set_filled(before);
        }
        // An empty read ends the connection for h2.
        self.close(context)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for PingLimited<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.goaway.is_some() {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let written = ready!(Pin::new(&mut self.inner).poll_write(context, bytes))?;
        let this = &mut *self;
        if let Some(pings) = &mut this.pings {
            this.sent_frames
                .scan(&bytes[..written], |head, _| pings.sent_data |= matches!(head.kind, DATA | HEADERS));
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        false
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::cell::Cell;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;
    use crate::frames::PREFACE;

    const LEAST: Duration = Duration::from_secs(5);

    thread_local! {
        static NOW: Cell<Instant> = Cell::new(Instant::now());
    }

    fn now() -> Instant {
        NOW.get()
    }

    fn advance(by: Duration) {
        NOW.set(now() + by);
    }

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![0, 0, payload.len() as u8, kind, flags];
        frame.extend(stream.to_be_bytes());
        frame.extend(payload);
        frame
    }

    fn ping() -> Vec<u8> {
        frame(PING, 0, 0, &[7; 8])
    }

    /// A client that has said hello, and the server's end of the connection.
    async fn connected(least: Duration) -> (DuplexStream, PingLimited<DuplexStream>) {
        let (mut client, server) = duplex(1 << 16);
        let mut server = PingLimited::with_clock(server, least, now);
        client.write_all(PREFACE).await.unwrap();
        server.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
        (client, server)
    }

    /// Whether what the client sends arrives.
    async fn arrives(
        client: &mut DuplexStream,
        server: &mut PingLimited<DuplexStream>,
        bytes: &[u8],
    ) -> bool {
        client.write_all(bytes).await.unwrap();
        let mut read = vec![0; bytes.len()];
        match server.read_exact(&mut read).await {
            Ok(_) => {
                assert_eq!(read, bytes, "nothing is changed");
                true
            }
            Err(error) => {
                assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
                false
            }
        }
    }

    async fn last_words(mut client: DuplexStream) -> Vec<u8> {
        let mut debug_data = Vec::new();
        client.read_to_end(&mut debug_data).await.unwrap();
        debug_data
    }

    #[tokio::test]
    async fn a_client_with_too_frequent_pings_is_disconnected() {
        let (mut client, mut server) = connected(LEAST).await;
        assert!(arrives(&mut client, &mut server, &frame(HEADERS, 4, 3, b"head")).await);
        for _ in 0..3 {
            assert!(arrives(&mut client, &mut server, &ping()).await);
            advance(LEAST - Duration::from_millis(1));
        }
        assert!(
            !arrives(&mut client, &mut server, &ping()).await,
            "the first is free, the next two are forgiven"
        );
        assert_eq!(server.write(b"x").await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        let mut expected = frame(GOAWAY, 0, 0, &[0, 0, 0, 3, 0, 0, 0, 11]);
        expected[2] += 14;
        expected.extend(b"too_many_pings");
        assert_eq!(last_words(client).await, expected);
    }

    #[tokio::test]
    async fn pings_at_the_allowed_interval_are_accepted() {
        for has_call in [true, false] {
            let (mut client, mut server) = connected(LEAST).await;
            if has_call {
                assert!(arrives(&mut client, &mut server, &frame(HEADERS, 5, 1, b"")).await);
            }
            for _ in 0..20 {
                assert!(arrives(&mut client, &mut server, &ping()).await);
                advance(LEAST);
            }
        }
    }

    #[tokio::test]
    async fn sent_data_resets_the_count_of_pings() {
        let (mut client, mut server) = connected(LEAST).await;
        assert!(arrives(&mut client, &mut server, &frame(HEADERS, 4, 1, b"")).await);
        for _ in 0..20 {
            assert!(arrives(&mut client, &mut server, &ping()).await);
            server.write_all(&frame(DATA, 0, 1, b"data")).await.unwrap();
        }
        // Acknowledgments do not count as pings.
        for _ in 0..20 {
            assert!(arrives(&mut client, &mut server, &frame(PING, 1, 0, &[7; 8])).await);
        }
    }

    #[tokio::test]
    async fn pings_are_not_limited_without_the_flag_or_on_http_1() {
        let (mut client, mut server) = connected(Duration::ZERO).await;
        for _ in 0..20 {
            assert!(arrives(&mut client, &mut server, &ping()).await);
        }
        let (mut client, server) = duplex(1 << 16);
        let mut server = PingLimited::with_clock(server, LEAST, now);
        assert!(arrives(&mut client, &mut server, b"PRI / HTTP/1.1\r\n").await);
        for _ in 0..20 {
            assert!(arrives(&mut client, &mut server, &ping()).await);
        }
    }
}
