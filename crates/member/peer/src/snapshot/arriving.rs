//! Passes a database from the task that receives it to a thread that reads it meanwhile.

use std::io::{self, Read};

use bytes::{Buf as _, Bytes};
use tokio::sync::mpsc;

/// The most pieces that may wait for the reader.
const AHEAD: usize = 8;

/// A database that is being received. Reads block. They report its end only if all of it has arrived and was
/// verified, and an error otherwise.
#[derive(Debug)]
pub struct Arriving {
    /// [`Database::live_bytes`](crate::Database::live_bytes), or 0 from etcd, which does not announce the
    /// size.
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

    /// Waits until the reader has room for a piece.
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
