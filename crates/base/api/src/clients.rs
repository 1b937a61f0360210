//! The order and the limits of the connections in a [`ClientsResponse`], for one process and for the whole cluster.

use std::cmp::Reverse;

use crate::cairnpb::{ClientConnection, ClientsRequest, ClientsResponse};

/// The most connections in a response, and the most watches.
pub const MAX_ROWS: usize = 10_000;

/// A watch that is behind by less counts as current for the order, since a busy one often has an event under way.
const NOTABLE_LAG_SECONDS: f64 = 2.0;

impl ClientsRequest {
    /// The most connections in the response.
    pub fn connection_limit(&self) -> usize {
        if self.limit == 0 { 100 } else { MAX_ROWS.min(self.limit as usize) }
    }

    /// The most watches that are listed for one connection.
    pub fn watch_limit(&self) -> usize {
        (MAX_ROWS / self.connection_limit()).min(100)
    }
}

impl ClientConnection {
    /// By how many revisions and seconds its slowest watch is behind.
    pub fn lag(&self) -> (i64, f64) {
        self.watches.first().map_or((0, 0.0), |watch| (watch.behind, watch.behind_seconds))
    }
}

impl ClientsResponse {
    /// Adds the connections of another process.
    pub fn add(&mut self, other: ClientsResponse, limit: usize) {
        self.connection_count += other.connection_count;
        self.watch_count += other.watch_count;
        self.connections.extend(other.connections);
        self.keep_first(limit);
    }

    /// Sorts the connections, and keeps at most `limit`.
    pub fn keep_first(&mut self, limit: usize) {
        self.connections.sort_by_key(|connection| {
            let (revisions, seconds) = connection.lag();
            // The age of a revision is unknown, and so 0, if it is older than the process.
            let is_notable = seconds >= NOTABLE_LAG_SECONDS || revisions >= 1_000;
            let lag = if is_notable { revisions } else { 0 };
            Reverse((connection.unread > 0.0, lag, connection.watch_count, connection.requests))
        });
        self.connections.truncate(limit);
    }
}
