//! Counts the bytes of a connection, and stops reading from a client that does not read its responses. If the
//! memory budget decides that the client has stalled for too long, writing fails, which closes the
//! connection.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use admission::{Budget, Connection};
use prometheus::{IntCounter, IntGauge};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::stall::Stall;

/// The most bytes that are read while writes are blocked. Reading then stops, since each further request
/// would add another response that cannot be sent.
const MAX_READ_WHILE_BLOCKED: usize = 64 << 10;

/// After this many bytes have been read without a pause, one read returns `Pending`, so that the requests in
/// these bytes are started before more are read.
const MAX_READ_BEFORE_YIELD: usize = 64 << 10;

/// Counters of connections and their bytes.
#[derive(Clone, Debug)]
pub struct TrafficCounters {
    /// The bytes received from clients.
    pub received: IntCounter,
    /// The bytes sent to clients.
    pub sent: IntCounter,
    /// The open connections.
    pub open: IntGauge,
}

/// A socket that counts all bytes on the wire, frames and headers included. etcd counts only the bytes of
/// messages.
pub(crate) struct Counted<T> {
    inner: T,
    counters: TrafficCounters,
    connection: Connection,
    budget: Option<Budget>,
    /// Counts the seconds for which writes have been blocked.
    stall: Stall,
    /// The bytes that have been read since writes became blocked.
    read_while_blocked: usize,
    /// The bytes that were read since a read was last pending.
    read_since_yield: usize,
    /// The thread whose runtime polls the socket.
    thread: usize,
    /// Registers the socket with the runtime of the current thread.
    reregister: fn(&mut T) -> io::Result<()>,
}

impl<T> Drop for Counted<T> {
    fn drop(&mut self) {
        self.counters.open.dec();
    }
}

impl<T> Counted<T> {
    pub(crate) fn new(
        inner: T,
        counters: TrafficCounters,
        connection: Connection,
        budget: Option<Budget>,
    ) -> Self {
        counters.open.inc();
        Self {
            inner,
            counters,
            connection,
            budget,
            stall: Stall::default(),
            read_while_blocked: 0,
            read_since_yield: 0,
            thread: 0,
            reregister: |_| Ok(()),
        }
    }

    /// Makes the socket follow its task when the task moves to another thread. `thread` is the thread whose
    /// runtime polls the socket now, and `reregister` moves the socket to the current runtime. If the socket
    /// stayed behind, each request would wake both the old and the new thread.
    pub(crate) fn following(mut self, thread: usize, reregister: fn(&mut T) -> io::Result<()>) -> Self {
        (self.thread, self.reregister) = (thread, reregister);
        self
    }
}

impl<T: Unpin> Counted<T> {
    /// Runs one write, counts its bytes, and records whether it was blocked. Fails if writes have been
    /// blocked for too long.
    fn write(
        &mut self,
        context: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut T>, &mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let written = write(Pin::new(&mut self.inner), context);
        self.connection.record_write(written.is_pending());
        if let Some(budget) = self.budget.as_ref().filter(|_| written.is_pending()) {
            while self.stall.poll_tick(context).is_ready() {
                if budget.should_cancel_response(&self.connection, self.stall.seconds) {
                    return Poll::Ready(Err(io::Error::new(
                        io::ErrorKind::TimedOut,
                        "the client has stopped reading responses",
                    )));
                }
            }
        }
        if let Poll::Ready(Ok(bytes)) = written {
            self.stall = Stall::default();
            self.counters.sent.inc_by(bytes as u64);
            // Reading was suspended while writes were blocked, so wake the task to resume it.
            if std::mem::take(&mut self.read_while_blocked) >= MAX_READ_WHILE_BLOCKED {
                context.waker().wake_by_ref();
            }
        }
        written
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Counted<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let current_thread = executor_pool::current();
        // If the task has moved to another thread, move the socket too. A write that waits on the old runtime
        // must then be polled again.
        if std::mem::replace(&mut self.thread, current_thread) != current_thread
            && (self.reregister)(&mut self.inner).is_ok()
        {
            context.waker().wake_by_ref();
        }
        if self.read_while_blocked >= MAX_READ_WHILE_BLOCKED {
            // No waker is needed here: the blocked write wakes the task when it can continue.
            return Poll::Pending;
        }
        if self.read_since_yield >= MAX_READ_BEFORE_YIELD {
            self.read_since_yield = 0;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.inner).poll_read(context, buffer);
        let length = buffer.filled().len() - before;
        if length > 0 {
            self.counters.received.inc_by(length as u64);
            self.connection.record_read(length);
        }
        self.read_since_yield = if read.is_ready() { self.read_since_yield + length } else { 0 };
        self.read_while_blocked += if self.connection.is_blocked() { length } else { 0 };
        read
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Counted<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write(context, |inner, context| inner.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(context, |inner, context| inner.poll_write_vectored(context, pieces))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // TLS may buffer the last bytes of a write, so a blocked flush counts as a blocked write.
        match Pin::new(&mut self.inner).poll_flush(context) {
            Poll::Ready(flushed) if !self.connection.is_blocked() => Poll::Ready(flushed),
            flushed => self.write(context, |_, _| flushed.map_ok(|()| 0)).map_ok(drop),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn connections_and_both_directions_are_counted() {
        let (near, mut far) = tokio::io::duplex(64);
        let counter = |name: &str| IntCounter::new(name, "bytes").unwrap();
        let open = IntGauge::new("open", "connections").unwrap();
        let counters =
            TrafficCounters { received: counter("received"), sent: counter("sent"), open: open.clone() };
        let mut near = Counted::new(near, counters, Connection::new(String::new()), None);
        far.write_all(b"hello").await.unwrap();
        let mut five = [0; 5];
        near.read_exact(&mut five).await.unwrap();
        near.write_all(b"bye").await.unwrap();
        assert_eq!((near.counters.received.get(), near.counters.sent.get(), open.get()), (5, 3, 1));

        // Reading stops while the client reads nothing, and continues afterwards.
        near.write_all(&[0; 61]).await.unwrap();
        assert!(near.write_u8(0).now_or_never().is_none());
        for _ in 0..MAX_READ_WHILE_BLOCKED / 64 {
            far.write_all(&[0; 64]).await.unwrap();
            near.read_exact(&mut [0; 64]).await.unwrap();
        }
        far.write_u8(7).await.unwrap();
        assert!(tokio::task::unconstrained(near.read_u8()).now_or_never().is_none());
        far.read_u8().await.unwrap();
        near.write_u8(0).await.unwrap();
        assert_eq!(near.read_u8().await.unwrap(), 7);
        drop(near);
        assert_eq!(open.get(), 0);
    }
}
