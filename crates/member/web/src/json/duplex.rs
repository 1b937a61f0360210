//! Both directions of a WebSocket, for one task. A long message is one frame, which is sent while it is
//! produced.
//!
//! The WebSocket library sends only whole messages, so this module writes the frames itself (RFC 6455,
//! section 5.2). The library also writes while it reads, in order to respond to pings. So reading pauses
//! during a frame, and the library's queue is flushed before a frame begins.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Poll, ready};

use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::{SinkExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::io::AsyncWrite as _;
use tokio_websockets::{Error, Message, WebSocketStream};

use crate::json::metered::Metered;

/// A WebSocket whose socket reserves memory for each message while it arrives.
type Stream = WebSocketStream<Metered>;

/// The first byte of a frame that contains a whole text message: the FIN bit and the text opcode.
const WHOLE_TEXT: u8 = 0x81;

/// An HTTP extension of a call that is made over a WebSocket. Through it, the response body announces the
/// length of a message that it yields in several parts.
#[derive(Clone, Default)]
pub(super) struct LongFrame(Arc<Mutex<Option<usize>>>);

impl LongFrame {
    /// Makes the next `length` bytes of the body one message.
    pub(super) fn begin(&self, length: usize) {
        *self.0.lock() = Some(length);
    }

    /// Returns and clears the announced length.
    pub(super) fn take(&self) -> Option<usize> {
        self.0.lock().take()
    }
}

/// A WebSocket that one task reads and writes.
pub(super) struct Duplex {
    stream: Mutex<Stream>,
    /// The remaining bytes of the frame that is being sent. 0 between frames.
    frame_bytes_left: AtomicUsize,
    /// Set once the client has sent a close frame or an invalid one. The library then responds with a close
    /// frame, after which no data may be sent.
    is_closing: AtomicBool,
}

impl Duplex {
    pub(super) fn new(stream: Stream) -> Duplex {
        Duplex { stream: Mutex::new(stream), frame_bytes_left: 0.into(), is_closing: false.into() }
    }

    /// The next message of the client.
    pub(super) async fn next(&self) -> Option<Result<Message, Error>> {
        let next = poll_fn(|context| match self.frame_bytes_left.load(Ordering::Relaxed) > 0 {
            true => Poll::Pending,
            false => self.stream.lock().poll_next_unpin(context),
        });
        let next = next.await;
        // `Metered` counts the received bytes of each message to reserve its memory. This resets the count
        // for the next message.
        self.stream.lock().get_mut().end_message();
        // A close frame, an error or the end of the stream forbids further sending. A refusal by the budget
        // is the exception, because its error must still be sent to the client.
        if !matches!(&next, Some(Ok(message)) if !message.is_close()) && !self.is_refused() {
            self.is_closing.store(true, Ordering::Relaxed);
        }
        next
    }

    /// Whether reading has failed because the budget had no room for a message.
    pub(super) fn is_refused(&self) -> bool {
        self.stream.lock().get_ref().is_refused()
    }

    /// Sends a text message, or its next part. The first of several parts must come with the `length` of the
    /// whole message.
    pub(super) async fn send(&self, text: Bytes, length: Option<usize>) -> Result<(), Error> {
        let mut rest = text;
        if self.frame_bytes_left.load(Ordering::Relaxed) == 0 {
            poll_fn(|context| self.stream.lock().poll_flush_unpin(context)).await?;
            if self.is_closing.load(Ordering::Relaxed) {
                return Err(Error::AlreadyClosed);
            }
            let length = length.unwrap_or(rest.len());
            let frame_header = frame_header(length);
            self.frame_bytes_left.store(frame_header.len() + length, Ordering::Relaxed);
            rest = [&frame_header, &rest[..]].concat().into();
        }
        let frame_bytes_left = self.frame_bytes_left.load(Ordering::Relaxed).checked_sub(rest.len());
        let frame_bytes_left =
            frame_bytes_left.ok_or_else(|| io::Error::other("a frame does not have its announced length"))?;
        poll_fn(|context| {
            let mut stream = self.stream.lock();
            while !rest.is_empty() {
                match ready!(Pin::new(stream.get_mut()).poll_write(context, &rest))? {
                    0 => return Poll::Ready(Err(Error::Io(io::ErrorKind::WriteZero.into()))),
                    written => rest.advance(written),
                }
            }
            ready!(Pin::new(stream.get_mut()).poll_flush(context))?;
            self.frame_bytes_left.store(frame_bytes_left, Ordering::Relaxed);
            // `next` returns `Pending` during a frame without registering a waker. It runs in this same task,
            // so waking the task lets it read again.
            context.waker().wake_by_ref();
            Poll::Ready(Ok(()))
        })
        .await
    }

    /// Sends a close frame.
    pub(super) async fn close(&self) -> Result<(), Error> {
        poll_fn(|context| self.stream.lock().poll_close_unpin(context)).await
    }
}

/// The start of a server's frame, which has no mask.
fn frame_header(length: usize) -> Vec<u8> {
    let mut frame_header = vec![WHOLE_TEXT];
    match length {
        ..126 => frame_header.put_u8(length as u8),
        126..0x1_0000 => {
            frame_header.put_u8(126);
            frame_header.put_u16(length as u16);
        }
        _ => {
            frame_header.put_u8(127);
            frame_header.put_u64(length as u64);
        }
    }
    frame_header
}
