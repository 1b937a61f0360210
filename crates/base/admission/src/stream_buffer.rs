//! Counts the receive buffer of a long-lived stream, such as a watch stream or a WebSocket, against the
//! memory budget.

use crate::budget::{Budget, Class, Client, Overloaded, Permit};
use crate::connection::Connection;

/// A message of at most so many bytes needs no reservation.
const MAX_UNRESERVED_BYTES: usize = 16 << 10;

/// The copies of a message that exist at a time: as received, and decoded.
const COPIES: usize = 2;

/// The memory of an open watch stream: its task, its headers and its queues.
const STREAM_BYTES: usize = 8 << 10;

/// Reserves the memory for the longest message of a stream. A buffer does not shrink while its stream is
/// open, which may be for days, so it counts as [`Resource::Watchers`](crate::Resource::Watchers) and never
/// waits.
pub struct StreamBuffer {
    budget: Budget,
    client: Client,
    permit: Permit,
    /// The memory of the stream without messages.
    overhead: usize,
    /// The length of the longest message that the permit covers.
    longest: usize,
}

impl StreamBuffer {
    /// The buffer of a new stream on this connection.
    pub fn new(budget: &Budget, connection: Option<&Connection>) -> StreamBuffer {
        let connection = connection.cloned().unwrap_or_else(|| Connection::new(String::new()));
        let client = Client { connection, user: String::new(), class: Class::Normal };
        StreamBuffer {
            budget: budget.clone(),
            client,
            permit: Permit::default(),
            overhead: 0,
            longest: MAX_UNRESERVED_BYTES,
        }
    }

    /// Counts the stream in [`Class::Priority`], as locks and elections are counted. The ordinary watchers of
    /// the same connection then cannot use up the allowance that this stream needs. Call this before the
    /// other methods.
    pub fn with_priority(mut self) -> StreamBuffer {
        self.client.class = Class::Priority;
        self
    }

    /// Reserves the fixed overhead of the stream itself (`STREAM_BYTES`), in addition to its messages. Use it
    /// if one connection may open many such streams.
    ///
    /// # Errors
    /// The budget has no room. The stream must end.
    pub fn with_stream(self) -> Result<StreamBuffer, Overloaded> {
        self.with_overhead(STREAM_BYTES)
    }

    /// Like [`StreamBuffer::with_stream`], with an overhead of `bytes`.
    ///
    /// # Errors
    /// The budget has no room. The stream must end.
    pub fn with_overhead(mut self, bytes: usize) -> Result<StreamBuffer, Overloaded> {
        self.overhead = bytes;
        self.budget.hold_watchers(&self.client, &mut self.permit, bytes).map(|()| self)
    }

    /// Grows the reservation, if necessary, to cover a message that is `message` bytes long.
    ///
    /// # Errors
    /// The budget has no room. The stream must end.
    pub fn fit(&mut self, message: usize) -> Result<(), Overloaded> {
        // `hold_watchers` resizes the permit, and fails if memory is short.
        if message > self.longest {
            self.budget.hold_watchers(&self.client, &mut self.permit, self.overhead + COPIES * message)?;
            self.longest = message;
        }
        Ok(())
    }
}
