//! Sorts and truncates the list of client connections in a [`ClientsResponse`], which `cairn clients` prints.
//! The same rules apply to one process and to the whole cluster.

use std::cmp::Reverse;

use crate::cairnpb::{ClientConnection, ClientsRequest, ClientsResponse};

/// The most connections that a response lists. The same limit applies to the total of their listed watches.
pub const MAX_ROWS: usize = 10_000;

/// A watch that lags by fewer seconds is sorted as if it were current, since a busy watch often has an event
/// in flight.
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
    /// By how many revisions and seconds the connection's slowest watch is behind.
    pub fn lag(&self) -> (i64, f64) {
        // The watches are sorted, with the slowest first.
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

    /// Sorts the connections, and keeps the first `limit`. Clients that do not read come first, then those
    /// with lagging watches, then those with the most watches and requests.
    pub fn keep_first(&mut self, limit: usize) {
        self.connections.sort_by_key(|connection| {
            let (revisions, seconds) = connection.lag();
            // If a watch is at a revision from before the start of the process, its lag in seconds is
            // reported as 0. So a large lag in revisions is notable too.
            let is_notable = seconds >= NOTABLE_LAG_SECONDS || revisions >= 1_000;
            let lag = if is_notable { revisions } else { 0 };
            // `unread` is the number of seconds for which the client has not read its responses.
            Reverse((connection.unread > 0.0, lag, connection.watch_count, connection.requests))
        });
        self.connections.truncate(limit);
    }
}
