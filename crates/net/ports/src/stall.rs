//! Counts the seconds for which a client makes no progress. The memory budget decides when that is too long.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use admission::{Budget, Connection};
use tokio::time::{Sleep, sleep};
use tonic::Status;

const SECOND: Duration = Duration::from_secs(1);

/// So many bytes on a connection are progress for all its uploads, which take turns on the link. Pings and renewals are fewer.
const FRAME_BYTES: u64 = 16 << 10;

/// A wait for a client. Ticks are counted, so that a pause of this process is not held against the client.
#[derive(Default)]
pub(crate) struct Stall {
    timer: Option<Pin<Box<Sleep>>>,
    pub(crate) seconds: u32,
}

impl Stall {
    /// Ready after each further second.
    pub(crate) fn poll_tick(&mut self, context: &mut Context<'_>) -> Poll<()> {
        ready!(self.timer.get_or_insert_with(|| Box::pin(sleep(SECOND))).as_mut().poll(context));
        (self.timer, self.seconds) = (None, self.seconds.saturating_add(1));
        Poll::Ready(())
    }
}

/// A request that has its memory, and is still arriving.
pub struct Upload {
    budget: Budget,
    connection: Connection,
    stall: Stall,
    /// The bytes that the connection had received at the last progress.
    received: u64,
}

impl Upload {
    /// An upload of `length` bytes on this connection.
    pub fn new(budget: Budget, connection: Connection, length: usize) -> Upload {
        connection.record_upload(length);
        Upload { budget, received: connection.received(), connection, stall: Stall::default() }
    }

    /// Call this when data have arrived.
    pub fn progress(&mut self) {
        (self.stall.seconds, self.received) = (0, self.connection.received());
    }

    /// Call this while no data arrive. Ready with the error if the request must end.
    pub fn poll_stalled(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        while !self.budget.gives_up_sender(&self.connection, self.stall.seconds) {
            ready!(self.stall.poll_tick(context));
            if self.connection.received() >= self.received + FRAME_BYTES {
                self.progress();
            }
        }
        Poll::Ready(Status::unavailable(
            "the request arrives too slowly, and other requests wait for its memory",
        ))
    }
}
