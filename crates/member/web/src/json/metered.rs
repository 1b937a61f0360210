//! Wraps the socket of a WebSocket, and reserves memory for a message while it arrives. The reservation must
//! happen at this level, because the WebSocket library returns only whole messages.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use admission::StreamBuffer;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A socket that fails to read if the budget has no room for the current message.
pub(super) struct Metered {
    socket: TokioIo<Upgraded>,
    /// The reservation for the longest message so far.
    buffer: StreamBuffer,
    /// The bytes that were read since the last message ended.
    received: usize,
    /// Set once a message has not fitted into the budget. From then on, every read fails.
    is_refused: bool,
}

impl Metered {
    pub(super) fn new(socket: TokioIo<Upgraded>, buffer: StreamBuffer) -> Metered {
        Metered { socket, buffer, received: 0, is_refused: false }
    }

    /// Call this after each complete message, so that the next one is counted from zero.
    pub(super) fn end_message(&mut self) {
        self.received = 0;
    }

    pub(super) fn is_refused(&self) -> bool {
        self.is_refused
    }
}

impl AsyncRead for Metered {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = into.filled().len();
        ready!(Pin::new(&mut this.socket).poll_read(context, into))?;
        this.received += into.filled().len() - before;
        this.is_refused |= this.buffer.fit(this.received).is_err();
        Poll::Ready(if this.is_refused { Err(io::ErrorKind::OutOfMemory.into()) } else { Ok(()) })
    }
}

impl AsyncWrite for Metered {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
