//! A writer that cuts a snapshot into pieces while it is produced, and sends them to a receiver that may be
//! slow.

use std::io::{self, Write};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

/// The longest time that a receiver may need for one piece. There is a limit because the snapshot's read
/// transaction on the database keeps disk space from being reused.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Pieces are sent in batches of about this many bytes, because waking another thread costs more than copying
/// a short piece.
pub(super) const BATCH: usize = 256 << 10;

/// A channel to a receiver that may have stopped reading.
pub(super) struct Channel<'a, T> {
    to: &'a mpsc::Sender<T>,
    /// A runtime for the timer.
    runtime: Runtime,
}

impl<T> Channel<'_, T> {
    pub(super) fn send(&self, message: T) -> io::Result<()> {
        self.runtime.block_on(self.to.send_timeout(message, TIMEOUT)).map_err(|error| {
            io::Error::other(match error {
                mpsc::error::SendTimeoutError::Closed(_) => "the receiver has disconnected",
                mpsc::error::SendTimeoutError::Timeout(_) => "the receiver has stopped reading",
            })
        })
    }
}

/// A writer to a channel, which waits until the receiver takes the pieces.
pub(super) struct Pieces<'a, T, Wrap: FnMut(Bytes) -> T> {
    channel: Channel<'a, T>,
    /// Turns a piece into a message of the channel.
    wrap: Wrap,
    /// The size of a piece in bytes.
    size: usize,
    /// The bytes that are not sent yet. They are sent when they reach `batch_size`.
    batch: BytesMut,
    batch_size: usize,
}

impl<'a, T, Wrap: FnMut(Bytes) -> T> Pieces<'a, T, Wrap> {
    pub(super) fn new(to: &'a mpsc::Sender<T>, size: usize, wrap: Wrap) -> io::Result<Self> {
        let channel = Channel { to, runtime: Builder::new_current_thread().enable_time().build()? };
        let batch_size = BATCH.next_multiple_of(size);
        Ok(Pieces { channel, wrap, size, batch: BytesMut::with_capacity(batch_size), batch_size })
    }

    /// Sends the remaining bytes, and returns the channel for further messages.
    pub(super) fn end(mut self) -> io::Result<Channel<'a, T>> {
        self.flush()?;
        Ok(self.channel)
    }
}

impl<T, Wrap: FnMut(Bytes) -> T> Write for Pieces<'_, T, Wrap> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(self.batch_size - self.batch.len());
        self.batch.extend_from_slice(&bytes[..taken]);
        if self.batch.len() == self.batch_size {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        let batch = std::mem::replace(&mut self.batch, BytesMut::with_capacity(self.batch_size)).freeze();
        let messages: Vec<T> =
            batch.chunks(self.size).map(|piece| (self.wrap)(batch.slice_ref(piece))).collect();
        messages.into_iter().try_for_each(|message| self.channel.send(message))
    }
}
