//! Gathers small writes to a connection.
//!
//! If a socket supports vectored writes, h2 writes each payload of more than 256 bytes separately, so many
//! small responses that are ready together would need a system call each. This layer buffers small writes
//! until the next flush. A large write is sent together with the buffered bytes, without being copied.
//!
//! h2 also flushes after each payload of a kibibyte or more, even if further frames are queued. This layer
//! skips such a flush. That is safe, because h2 flushes again when it has no more frames, and whenever its
//! task is polled.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The most bytes that are buffered: room for two HTTP/2 frames with the default 16 KiB of payload, and their
/// headers.
const MAX_HELD: usize = 33 << 10;

/// The largest buffer that an idle connection keeps.
const MAX_IDLE_CAPACITY: usize = 16 << 10;

/// h2 passes a payload of at least this many bytes in a write of its own, and then flushes.
const LONG_PAYLOAD: usize = 1 << 10;

/// Holds small writes back until a flush, or until there are [`MAX_HELD`] bytes of them.
pub(crate) struct Coalesced<T> {
    inner: T,
    held: Vec<u8>,
    /// How many bytes of `held` were sent.
    sent: usize,
    /// Whether the next flush is skipped.
    skips_flush: bool,
}

impl<T: AsyncWrite + Unpin> Coalesced<T> {
    pub(crate) fn new(inner: T) -> Self {
        Self { inner, held: Vec::new(), sent: 0, skips_flush: false }
    }

    /// Sends the held bytes and as much of `next` as the socket accepts. Returns how much of `next` that was.
    fn send(&mut self, context: &mut Context<'_>, next: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            let held = &self.held[self.sent..];
            let pieces = [IoSlice::new(held), IoSlice::new(next)];
            let held_length = held.len();
            let total_length = held.len() + next.len();
            if total_length == 0 {
                return Poll::Ready(Ok(0));
            }
            let written = ready!(Pin::new(&mut self.inner).poll_write_vectored(context, &pieces))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            if written < held_length {
                self.sent += written;
                continue;
            }
            self.held.clear();
            self.sent = 0;
            if written > held_length || next.is_empty() {
                return Poll::Ready(Ok(written - held_length));
            }
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Coalesced<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Coalesced<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let held = self.held.len();
        let capacity = self.held.capacity();
        self.skips_flush = bytes.len() >= LONG_PAYLOAD && held + bytes.len() <= MAX_HELD;
        if held + bytes.len() <= MAX_HELD {
            // Once the buffer must grow beyond a small size, it grows to its full size in one step.
            if held + bytes.len() > capacity.max(MAX_IDLE_CAPACITY / 2) {
                self.held.reserve_exact(MAX_HELD - held);
            }
            self.held.extend_from_slice(bytes);
            return Poll::Ready(Ok(bytes.len()));
        }
        self.send(context, bytes)
    }

    /// Returns false, so that h2 copies small payloads into its own buffer and passes them in one write.
    fn is_write_vectored(&self) -> bool {
        false
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.skips_flush) {
            // Wake the task, so that h2 flushes again and the held bytes are not left behind.
            context.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        ready!(self.send(context, &[]))?;
        if self.held.capacity() > MAX_IDLE_CAPACITY {
            self.held = Vec::new();
        }
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.send(context, &[]))?;
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

    use super::*;

    /// Counts the writes that arrive, and takes a few bytes of each at most.
    struct Narrow {
        to: DuplexStream,
        writes: usize,
        width: usize,
    }

    impl AsyncWrite for Narrow {
        fn poll_write(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            let some = &bytes[..bytes.len().min(self.width)];
            let written = Pin::new(&mut self.to).poll_write(context, some);
            self.writes += usize::from(written.is_ready());
            written
        }

        fn poll_write_vectored(
            self: Pin<&mut Self>,
            context: &mut Context<'_>,
            pieces: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            let some: Vec<u8> =
                pieces.iter().flat_map(|piece| piece.iter().copied()).take(self.width).collect();
            self.poll_write(context, &some)
        }

        fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.to).poll_flush(context)
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.to).poll_shutdown(context)
        }
    }

    fn pair(width: usize, room: usize) -> (Coalesced<Narrow>, DuplexStream) {
        let (near, far) = tokio::io::duplex(room);
        (Coalesced::new(Narrow { to: near, writes: 0, width }), far)
    }

    #[tokio::test]
    async fn small_writes_are_combined_at_the_flush() {
        let (mut near, mut far) = pair(usize::MAX, 1 << 20);
        for _ in 0..20 {
            near.write_all(&[7; 300]).await.unwrap();
        }
        assert_eq!(near.inner.writes, 0);
        near.flush().await.unwrap();
        assert_eq!(near.inner.writes, 1);
        near.flush().await.unwrap();
        assert_eq!(near.inner.writes, 1, "nothing waits any more");
        let mut total_length = [0; 6_000];
        far.read_exact(&mut total_length).await.unwrap();
        assert_eq!(total_length, [7; 6_000]);
    }

    #[tokio::test]
    async fn long_payloads_are_combined_until_a_flush_follows_a_flush() {
        let (mut near, _far) = pair(usize::MAX, 1 << 20);
        for _ in 0..10 {
            near.write_all(&[7; 3_000]).await.unwrap();
            near.flush().await.unwrap();
        }
        assert_eq!(near.inner.writes, 0);
        near.flush().await.unwrap();
        assert_eq!((near.inner.writes, near.held.capacity()), (1, 0));
    }

    #[tokio::test]
    async fn a_large_write_is_sent_at_once_after_waiting_ones() {
        let (mut near, mut far) = pair(usize::MAX, 1 << 20);
        near.write_all(b"head").await.unwrap();
        near.write_all(&[1; MAX_HELD]).await.unwrap();
        assert_eq!(near.inner.writes, 1);
        let mut head = [0; 4];
        far.read_exact(&mut head).await.unwrap();
        assert_eq!(&head, b"head");
    }

    #[tokio::test]
    async fn every_byte_arrives_once_and_in_order_after_partial_writes() {
        for (width, room) in [(7, 1 << 20), (300, 64), (5_000, 100), (usize::MAX, 1_000)] {
            let (mut near, mut far) = pair(width, room);
            let total_length: Vec<u8> = (0..60_000_u32).map(|number| (number % 251) as u8).collect();
            let sent = total_length.clone();
            let writer = tokio::spawn(async move {
                let mut rest = &sent[..];
                let mut length = 1;
                while !rest.is_empty() {
                    let (piece, after) = rest.split_at(rest.len().min(length));
                    near.write_all(piece).await.unwrap();
                    if length % 3 == 0 {
                        near.flush().await.unwrap();
                    }
                    (rest, length) = (after, length * 7 % 40_009);
                }
                near.shutdown().await.unwrap();
            });
            let mut came = Vec::new();
            far.read_to_end(&mut came).await.unwrap();
            writer.await.unwrap();
            assert!(came == total_length, "width {width}, room {room}");
        }
    }
}
