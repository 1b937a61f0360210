//! Both directions of a WebSocket, for one task. A long message is sent in fragments while it is produced.
//!
//! The library accepts only whole messages, so this writes the frames of a long one itself (RFC 6455, section 5.4). The
//! library writes while it reads, to answer pings. So reading pauses during a fragment, and what the library has queued
//! is flushed before one begins.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, ready};

use bytes::{Buf as _, BufMut as _};
use futures_util::{SinkExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::io::AsyncWrite as _;
use tokio_websockets::{Error, Message, WebSocketStream};

use crate::json::metered::Metered;

type Stream = WebSocketStream<Metered>;

/// The opcodes of a frame, and the bit that marks the last one of a message.
const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const FINAL: u8 = 0x80;

/// A WebSocket that one task reads and writes.
pub(super) struct Duplex {
    stream: Mutex<Stream>,
    is_within_frame: AtomicBool,
    /// Set once the client has sent a close frame or an invalid one. No data may follow the response to that.
    is_closing: AtomicBool,
}

impl Duplex {
    pub(super) fn new(stream: Stream) -> Duplex {
        Duplex { stream: Mutex::new(stream), is_within_frame: false.into(), is_closing: false.into() }
    }

    /// The next message of the client.
    pub(super) async fn next(&self) -> Option<Result<Message, Error>> {
        let next = poll_fn(|context| match self.is_within_frame.load(Ordering::Relaxed) {
            true => Poll::Pending,
            false => self.stream.lock().poll_next_unpin(context),
        });
        let next = next.await;
        self.stream.lock().get_mut().end_message();
        if !matches!(&next, Some(Ok(message)) if !message.is_close()) && !self.is_refused() {
            self.is_closing.store(true, Ordering::Relaxed);
        }
        next
    }

    /// Whether reading has failed because the budget had no room for a message.
    pub(super) fn is_refused(&self) -> bool {
        self.stream.lock().get_ref().is_refused()
    }

    /// Sends a part of a text message. A character may be split between two parts.
    pub(super) async fn send(&self, text: Vec<u8>, is_first: bool, is_last: bool) -> Result<(), Error> {
        poll_fn(|context| {
            ready!(self.stream.lock().poll_flush_unpin(context))?;
            Poll::Ready(match self.is_closing.load(Ordering::Relaxed) {
                true => Err(Error::AlreadyClosed),
                false => Ok(()),
            })
        })
        .await?;
        let frame = frame(&text, is_first, is_last);
        drop(text);
        let mut rest = &frame[..];
        self.is_within_frame.store(true, Ordering::Relaxed);
        poll_fn(|context| {
            let mut stream = self.stream.lock();
            while !rest.is_empty() {
                match ready!(Pin::new(stream.get_mut()).poll_write(context, rest))? {
                    0 => return Poll::Ready(Err(Error::Io(io::ErrorKind::WriteZero.into()))),
                    written => rest.advance(written),
                }
            }
            ready!(Pin::new(stream.get_mut()).poll_flush(context))?;
            self.is_within_frame.store(false, Ordering::Relaxed);
            // For the reader, which may have paused.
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

/// A frame of a server, which has no mask.
fn frame(text: &[u8], is_first: bool, is_last: bool) -> Vec<u8> {
    let mut frame = Vec::with_capacity(10 + text.len());
    frame.put_u8(if is_first { TEXT } else { CONTINUATION } | if is_last { FINAL } else { 0 });
    match text.len() {
        length @ ..126 => frame.put_u8(length as u8),
        length @ ..0x1_0000 => {
            frame.put_u8(126);
            frame.put_u16(length as u16);
        }
        length => {
            frame.put_u8(127);
            frame.put_u64(length as u64);
        }
    }
    frame.put_slice(text);
    frame
}
