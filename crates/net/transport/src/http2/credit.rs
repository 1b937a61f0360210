//! Widens the window of single streams.
//!
//! **Problem.** A client with a long round trip needs a wide window to send a long request quickly. But a
//! request that waits for the memory budget is not read, and h2 buffers a whole window of it, so waiting
//! requests need narrow windows. h2 has one size for all streams of a connection.
//!
//! **Idea.** h2 gets the wide size, and this layer below it withholds a part of that, the *credit*, from h2's
//! SETTINGS frame. A stream that is being read gets the credit in a WINDOW_UPDATE. From then on, the client
//! and h2 agree on its window.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::frames::{Frames, MAX_FRAME_SIZE, SETTINGS, WINDOW_UPDATE};

/// The ID of `SETTINGS_INITIAL_WINDOW_SIZE`.
const INITIAL_WINDOW_SIZE: u8 = 4;

/// A stream gets its credit once this many bytes were read from it. A request that has to wait for memory
/// stops being read before this point, so it gets no credit. Even the narrowest window is larger than this
/// amount, so a client can send these bytes without the credit.
const GRANT_AFTER_BYTES: usize = 2 * MAX_FRAME_SIZE;

/// The credit of the streams of a connection.
#[derive(Default)]
pub(super) struct Credit {
    /// The bytes that are withheld from each stream's window. Unset while nothing is withheld.
    bytes: OnceLock<u32>,
    /// The encoded WINDOW_UPDATE frames that wait to be sent.
    updates: Mutex<Vec<u8>>,
    /// The task that writes to the socket, which is woken to send `updates`.
    writer: AtomicWaker,
}

impl Credit {
    /// Withholds `bytes` from the initial window size that h2 sends next. h2 must not change that size again.
    pub(super) fn withhold(&self, bytes: usize) {
        if bytes > 0 {
            self.bytes.get_or_init(|| bytes as u32);
        }
    }
}

/// Tracks a stream that has not received its credit yet. `read` counts the bytes that were read from the
/// stream.
pub(super) struct Owed {
    credit: Arc<Credit>,
    read: usize,
}

impl Owed {
    pub(super) fn new(credit: &Arc<Credit>) -> Owed {
        Owed { credit: Arc::clone(credit), read: 0 }
    }

    /// Counts bytes that were read from the stream. True if that has granted the credit.
    pub(super) fn grant_after(&mut self, bytes: usize, stream: &h2::RecvStream) -> bool {
        self.read = self.read.saturating_add(bytes);
        let credit =
            self.credit.bytes.get().filter(|_| self.read >= GRANT_AFTER_BYTES && !stream.is_end_stream());
        let Some(credit) = credit else { return false };
        let [id, credit] = [stream.stream_id().as_u32(), *credit].map(u32::to_be_bytes);
        // The frame: a payload length of 4, the type, no flags, the stream's ID, and the increment.
        self.credit.updates.lock().extend([0, 0, 4, WINDOW_UPDATE, 0].iter().chain(&id).chain(&credit));
        self.credit.writer.wake();
        true
    }
}

/// The layer between h2 and the socket, which lowers the window in SETTINGS and inserts WINDOW_UPDATE frames.
pub(super) struct Crediting<T> {
    inner: T,
    credit: Arc<Credit>,
    frames: Frames,
    /// Whether the credit has been subtracted from a SETTINGS frame.
    is_withheld: bool,
    /// Bytes that must be written before h2's next write.
    unsent: Vec<u8>,
}

impl<T: AsyncWrite + Unpin> Crediting<T> {
    pub(super) fn new(inner: T, credit: Arc<Credit>) -> Self {
        Self { inner, credit, frames: Frames::default(), is_withheld: false, unsent: Vec::new() }
    }

    fn poll_unsent(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.inner).poll_write(context, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.unsent = self.unsent.split_off(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Crediting<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Crediting<T> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_unsent(context))?;
        let Some(credit) = this.credit.bytes.get().filter(|_| !this.is_withheld) else {
            let written = ready!(Pin::new(&mut this.inner).poll_write(context, bytes))?;
            this.frames.scan(&bytes[..written], |_, _| ());
            return Poll::Ready(Ok(written));
        };
        // The credit is set, but h2's SETTINGS frame with the wide window has not passed yet. Until then each
        // write is buffered in full: after a partial write, that frame could arrive here in two pieces, and
        // could not be edited.
        this.unsent = bytes.to_vec();
        this.frames.scan(bytes, |head, payload| {
            if let (SETTINGS, [0, INITIAL_WINDOW_SIZE, size @ ..]) = (head.kind, &mut this.unsent[payload])
                && let Some(size) = size.first_chunk_mut()
            {
                *size = (u32::from_be_bytes(*size) - credit).to_be_bytes();
                this.is_withheld = true;
            }
        });
        Poll::Ready(Ok(bytes.len()))
    }

    /// Also sends the waiting WINDOW_UPDATE frames. A flush is the right place for them: h2 flushes whenever
    /// its task is polled, and only after whole frames and header blocks, which no other frame may interrupt.
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.is_withheld && this.frames.is_between() {
            this.credit.writer.register(context.waker());
            this.unsent.append(&mut this.credit.updates.lock());
        }
        ready!(this.poll_unsent(context))?;
        Pin::new(&mut this.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_unsent(context))?;
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}
