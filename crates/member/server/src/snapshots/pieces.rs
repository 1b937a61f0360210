//! Cuts a database into pieces while it is made, for a receiver that may be slow.

use std::io::{self, Write};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

/// The longest time that a receiver may take for a piece. The state that is being read holds disk space.
const TIMEOUT: Duration = Duration::from_secs(300);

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
    /// Makes a message of a piece.
    wrap: Wrap,
    /// The bytes of a piece.
    size: usize,
    piece: BytesMut,
}

impl<'a, T, Wrap: FnMut(Bytes) -> T> Pieces<'a, T, Wrap> {
    pub(super) fn new(to: &'a mpsc::Sender<T>, size: usize, wrap: Wrap) -> io::Result<Self> {
        let channel = Channel { to, runtime: Builder::new_current_thread().enable_time().build()? };
        Ok(Pieces { channel, wrap, size, piece: BytesMut::with_capacity(size) })
    }

    /// Sends the rest, and returns the channel for what follows.
    pub(super) fn end(mut self) -> io::Result<Channel<'a, T>> {
        self.flush()?;
        Ok(self.channel)
    }

    fn send_piece(&mut self) -> io::Result<()> {
        let piece = std::mem::replace(&mut self.piece, BytesMut::with_capacity(self.size));
        self.channel.send((self.wrap)(piece.freeze()))
    }
}

impl<T, Wrap: FnMut(Bytes) -> T> Write for Pieces<'_, T, Wrap> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(self.size - self.piece.len());
        self.piece.extend_from_slice(&bytes[..taken]);
        if self.piece.len() == self.size {
            self.send_piece()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.piece.is_empty() { Ok(()) } else { self.send_piece() }
    }
}
