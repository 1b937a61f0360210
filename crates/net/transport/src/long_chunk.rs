//! Sends several frames of a response body as one chunk of HTTP/1.1, a *long chunk*. A *frame* is what one
//! poll of the body returns.
//!
//! Some clients parse each chunk by itself, so a chunk must be a whole message. hyper makes a chunk of each
//! frame, but a long message cannot be one frame, because it is never in memory as a whole. So the frames of
//! a long chunk bypass hyper. They are written when hyper flushes the socket, which it does only after it has
//! written all its own bytes. Meanwhile the body is pending, so hyper adds no bytes.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use http_body::{Body as _, Frame};
use parking_lot::Mutex;
use tokio::io::AsyncWrite;
use tonic::Status;
use tonic::body::Body;

/// An extension of each HTTP/1.1 request, by which the body of its response chooses the length of a chunk.
#[derive(Clone, Default)]
pub struct LongChunk(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The bytes of the open chunk that the body has not returned yet.
    left: usize,
    /// What the next flush writes: at most one frame, with the chunk's framing.
    unsent: BytesMut,
}

impl LongChunk {
    /// Makes the next `length` bytes of the body one chunk. Call it during the poll of the body that returns
    /// the first of these bytes. The last byte must end a frame, and the body must have no exact size.
    pub fn begin(&self, length: usize) {
        let mut state = self.0.lock();
        assert!(length > 0 && state.left == 0, "{length} bytes begin before the last {}", state.left);
        state.left = length;
        state.unsent.extend_from_slice(format!("{length:X}\r\n").as_bytes());
    }

    /// The body that hyper gets: the frames that are not in a long chunk.
    pub(crate) fn filter(self, body: Body) -> Body {
        // A body of known size is sent with `Content-Length`, and has no chunks.
        if body.size_hint().exact().is_some() { body } else { Body::new(Filtered { body, chunk: self }) }
    }

    /// Writes the frame that waits.
    pub(crate) fn poll_write(
        &self,
        mut socket: Pin<&mut dyn AsyncWrite>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let unsent = &mut self.0.lock().unsent;
        while !unsent.is_empty() {
            match ready!(socket.as_mut().poll_write(context, unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written if written < unsent.len() => unsent.advance(written),
                _ => {
                    *unsent = BytesMut::new();
                    // Wake the task, so that it polls the body for the next frame.
                    context.waker().wake_by_ref();
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// A response body that diverts the frames of a long chunk into [`State::unsent`], and passes all other
/// frames to hyper.
struct Filtered {
    body: Body,
    chunk: LongChunk,
}

impl http_body::Body for Filtered {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // The previous frame is not written yet. `LongChunk::poll_write` wakes the task once it is.
        if !self.chunk.0.lock().unsent.is_empty() {
            return Poll::Pending;
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context)).transpose()?;
        let mut state = self.chunk.0.lock();
        if state.left == 0 {
            return Poll::Ready(frame.map(Ok));
        }
        let Some(data) = frame.as_ref().and_then(Frame::data_ref).filter(|data| data.len() <= state.left)
        else {
            return Poll::Ready(Some(Err(Status::internal(
                "an HTTP chunk of the response does not match its declared length",
            ))));
        };
        state.left -= data.len();
        let end: &[u8] = if state.left == 0 { b"\r\n" } else { b"" };
        state.unsent.reserve(data.len() + end.len());
        state.unsent.extend_from_slice(data);
        state.unsent.extend_from_slice(end);
        // hyper does not flush after every poll of the body, but does each time that it is woken.
        context.waker().wake_by_ref();
        Poll::Pending
    }
}
