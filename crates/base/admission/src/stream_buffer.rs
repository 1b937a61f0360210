//! The receive buffer of a stream of requests, such as a watch stream or a WebSocket.

use crate::budget::{Budget, Class, Client, Overloaded, Permit};
use crate::connection::Connection;

/// A message of at most so many bytes needs no reservation.
const SHORT: usize = 16 << 10;

/// The copies of a message that exist at a time: as received, and decoded.
const COPIES: usize = 2;

/// The memory of an open watch stream: its task, its headers and its queues.
const STREAM_BYTES: usize = 8 << 10;

/// Reserves the memory for the longest message of a stream. A buffer does not shrink while its stream is open, which may be
/// for days, so it counts as [`Resource::Watchers`](crate::Resource::Watchers) and never waits.
pub struct StreamBuffer {
    budget: Budget,
    client: Client,
    permit: Permit,
    /// The memory of the stream without messages.
    own: usize,
    longest: usize,
}

impl StreamBuffer {
    /// The buffer of a new stream on this connection.
    pub fn new(budget: &Budget, connection: Option<&Connection>) -> StreamBuffer {
        let connection = connection.cloned().unwrap_or_else(|| Connection::new(String::new()));
        let client = Client { connection, user: String::new(), class: Class::Normal };
        StreamBuffer { budget: budget.clone(), client, permit: Permit::default(), own: 0, longest: SHORT }
    }

    /// Counts the stream apart from the watchers of its connection, so that those do not displace it. Call it first.
    pub fn with_priority(mut self) -> StreamBuffer {
        self.client.class = Class::Priority;
        self
    }

    /// Also reserves the memory of an open stream without messages, for a kind of which one connection may have many.
    ///
    /// # Errors
    /// The budget has no room. The stream must end.
    pub fn with_stream(self) -> Result<StreamBuffer, Overloaded> {
        self.with_own(STREAM_BYTES)
    }

    /// The same for a stream that occupies so many bytes.
    ///
    /// # Errors
    /// The budget has no room. The stream must end.
    pub fn with_own(mut self, bytes: usize) -> Result<StreamBuffer, Overloaded> {
        self.own = bytes;
        self.budget.hold_watchers(&self.client, &mut self.permit, bytes).map(|()| self)
    }

    /// Makes room for a message of so many bytes.
    ///
    /// # Errors
    /// The budget has no room. The stream must end.
    pub fn fit(&mut self, message: usize) -> Result<(), Overloaded> {
        if message > self.longest {
            self.budget.hold_watchers(&self.client, &mut self.permit, self.own + COPIES * message)?;
            self.longest = message;
        }
        Ok(())
    }
}
