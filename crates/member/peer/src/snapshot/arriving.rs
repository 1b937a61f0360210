//! Passes a database from the task that receives it to a thread that reads it meanwhile.

use std::io::{self, Read};

use bytes::{Buf as _, Bytes};
use tokio::sync::mpsc;

/// The most pieces that may wait for the reader.
const AHEAD: usize = 8;

/// A database that is being received. `read` blocks until more bytes have arrived. It reports the end of the
/// file only if the whole database has arrived and was verified. If the transfer breaks off, it returns an
/// error.
#[derive(Debug)]
pub struct Arriving {
    /// The size of the data, as the sender has announced it
    /// ([`Database::live_bytes`](crate::Database::live_bytes)). It is 0 if the sender runs etcd, which
    /// announces no size.
    pub live_bytes: u64,
    /// The pieces of the database. `None` marks its verified end.
    pieces: mpsc::Receiver<Option<Bytes>>,
    /// The rest of the current piece; `None` at the end.
    rest: Option<Bytes>,
}

/// The other end of an [`Arriving`]. Dropping it breaks off the transfer.
#[derive(Debug)]
pub struct Delivery(mpsc::Sender<Option<Bytes>>);

impl Delivery {
    /// Begins a transfer.
    pub fn begin(live_bytes: u64) -> (Delivery, Arriving) {
        let (sender, pieces) = mpsc::channel(AHEAD);
        (Delivery(sender), Arriving { live_bytes, pieces, rest: Some(Bytes::new()) })
    }

    /// Passes a piece to the reader. Waits while the reader's queue is full.
    ///
    /// # Errors
    /// The reader has given up.
    pub async fn send(&self, piece: Bytes) -> io::Result<()> {
        self.0
            .send(Some(piece))
            .await
            .map_err(|_| io::Error::other("the received snapshot could not be loaded"))
    }

    /// Declares the database complete and verified.
    pub async fn finish(self) {
        // If the reader has given up, it reports its own error.
        let _ = self.0.send(None).await;
    }
}

impl Read for Arriving {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.as_ref().is_some_and(Bytes::is_empty) {
            self.rest = self
                .pieces
                .blocking_recv()
                .ok_or_else(|| io::Error::other("the snapshot transfer has failed"))?;
        }
        let Some(rest) = &mut self.rest else { return Ok(0) };
        let length = rest.len().min(buffer.len());
        rest.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}
