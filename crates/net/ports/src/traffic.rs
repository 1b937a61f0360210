//! Counts the bytes of a connection.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use admission::Connection;
use prometheus::{IntCounter, IntGauge};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Counters of connections and their bytes.
#[derive(Clone, Debug)]
pub struct TrafficCounters {
    /// From clients.
    pub received: IntCounter,
    /// To clients.
    pub sent: IntCounter,
    /// The open connections.
    pub open: IntGauge,
}

/// Counts all bytes on the wire, frames and headers included. etcd counts those of messages alone.
pub(crate) struct Counted<T> {
    inner: T,
    counters: TrafficCounters,
    connection: Connection,
}

impl<T> Drop for Counted<T> {
    fn drop(&mut self) {
        self.counters.open.dec();
    }
}

impl<T> Counted<T> {
    pub(crate) fn new(inner: T, counters: TrafficCounters, connection: Connection) -> Self {
        counters.open.inc();
        Self { inner, counters, connection }
    }
}

impl<T: Unpin> Counted<T> {
    fn write(
        &mut self,
        write: impl FnOnce(Pin<&mut T>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let written = write(Pin::new(&mut self.inner));
        self.connection.record_write(written.is_pending());
        if let Poll::Ready(Ok(bytes)) = written {
            self.counters.sent.inc_by(bytes as u64);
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
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.inner).poll_read(context, buffer);
        self.counters.received.inc_by((buffer.filled().len() - before) as u64);
        read
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Counted<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write(|inner| inner.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(|inner| inner.poll_write_vectored(context, pieces))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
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

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn connections_and_both_directions_are_counted() {
        let (near, mut far) = tokio::io::duplex(64);
        let counter = |name: &str| IntCounter::new(name, "bytes").unwrap();
        let open = IntGauge::new("open", "connections").unwrap();
        let counters =
            TrafficCounters { received: counter("received"), sent: counter("sent"), open: open.clone() };
        let mut near = Counted::new(near, counters, Connection::new(String::new()));
        far.write_all(b"hello").await.unwrap();
        let mut five = [0; 5];
        near.read_exact(&mut five).await.unwrap();
        near.write_all(b"bye").await.unwrap();
        assert_eq!((near.counters.received.get(), near.counters.sent.get(), open.get()), (5, 3, 1));
        drop(near);
        assert_eq!(open.get(), 0);
    }
}
