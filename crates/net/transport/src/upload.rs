//! Manages long requests while they wait for memory, and while they arrive. An *upload* is a long request
//! that has been granted its memory, and is still arriving.
//!
//! **Problem.** A request that waits for memory is not read, so that it occupies only the window of its
//! stream. But a proxy may have one buffer for all streams of a client. Unread requests fill that buffer, and
//! block the uploads whose memory they wait for.
//!
//! **Idea.** When the uploads stop advancing, a request that waits for their memory is read too, which frees
//! the proxy's buffer. The request keeps its place in the queue of requests that wait for memory. If the
//! uploads of its connection stay stopped, and the budget for waiting requests (`Resource::Queue`) has no
//! room for the whole request, it is refused.
//!
//! Each connection, and the budget as a whole, has [`Arrivals`] counters: `open` is the number of uploads,
//! and `steps` grows whenever data arrive. `stops` and `long_stops` grow whenever a waiting request finds
//! that the uploads have stopped, for one tick or for [`BLOCKED_TICKS`].

use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use admission::{Arrivals, Budget, Class, Client, Connection, Overloaded, Permit, Resource};
use http_body_util::BodyExt as _;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::RequestBody;
use crate::stall::Stall;

/// The interval at which a waiting request checks the uploads. After one tick without progress the request is
/// read into spare memory, if there is any. It is not refused yet, since a long round trip can cause such a
/// pause too.
const TICK: Duration = Duration::from_millis(100);

/// After this many ticks without progress on its own connection, a waiting request is read, or refused if
/// memory is short.
const BLOCKED_TICKS: u32 = 20;

/// A client counts as distant, and gets wider windows, if its request needs at least this long for each
/// window's worth of bytes.
const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(20);

/// This many bytes on a connection count as progress for all its uploads, which take turns on the link. Pings
/// and lease renewals alone stay below it.
const PROGRESS_BYTES: u64 = 16 << 10;

/// Awaits the `memory` for a body of at most `length` bytes. What is read meanwhile stays in `body`.
///
/// # Errors
/// The request blocks its connection, and there is no room to read it.
pub async fn wait_for_memory<T>(
    (budget, connection): (&Budget, &Connection),
    body: &mut RequestBody,
    length: usize,
    memory: impl Future<Output = T>,
) -> Result<T, Overloaded> {
    // A request that fits into the window of its stream arrives in full, and so cannot block a proxy.
    let beyond_window = length.saturating_sub(budget.window_of(connection));
    if beyond_window == 0 {
        return Ok(memory.await);
    }
    let mut read_so_far = Vec::new();
    let read_ahead = async {
        let _permit = Box::pin(reserve_once_blocked(budget, connection, body, beyond_window)).await?;
        read_so_far.reserve_exact(length);
        // An error only ends this loop, and need not be kept: the next reader of the body finds that it ends
        // early.
        while read_so_far.len() < length
            && let Some(Ok(frame)) = body.frame().await
        {
            read_so_far.extend_from_slice(&frame.into_data().unwrap_or_default());
            connection.arrivals().steps.fetch_add(1, Relaxed);
        }
        std::future::pending().await
    };
    let outcome = tokio::select! {
        biased;
        memory = memory => Ok(memory),
        refusal = read_ahead => refusal,
    };
    body.put_back(read_so_far);
    outcome
}

/// Waits until the uploads whose memory this request needs have stopped. Then reserves `bytes` of the budget,
/// into which the request can be read while it waits.
async fn reserve_once_blocked(
    budget: &Budget,
    connection: &Connection,
    body: &mut RequestBody,
    bytes: usize,
) -> Result<Permit, Overloaded> {
    let client = Client { connection: connection.clone(), user: String::new(), class: Class::Normal };
    let own_uploads = connection.arrivals();
    let mut buffered = None;
    // The consecutive ticks in which the uploads of this connection have made no progress.
    let mut ticks = 0;
    loop {
        // Bytes that arrive for this waiting request are progress too: a slow link can be busy for long with
        // filling the windows of such requests.
        if buffered.replace(body.buffered()) != buffered {
            own_uploads.steps.fetch_add(1, Relaxed);
        }
        // Watch the uploads of this connection or, if it has none, those of all connections. A proxy may
        // spread the requests of one client over several connections.
        let is_own = own_uploads.open.load(Relaxed) > 0;
        let awaited = if is_own { own_uploads } else { budget.arrivals() };
        let [steps, stops, long_stops] =
            [&awaited.steps, &awaited.stops, &own_uploads.long_stops].map(|count| count.load(Relaxed));
        sleep(TICK).await;
        let has_stopped = awaited.open.load(Relaxed) > 0 && awaited.steps.load(Relaxed) == steps;
        ticks = if has_stopped && is_own { ticks + 1 } else { 0 };
        // Share the finding with all waiting requests. Reading this request lets the uploads advance a
        // little, which would hide the stall from the others.
        awaited.stops.fetch_add(has_stopped.into(), Relaxed);
        own_uploads.long_stops.fetch_add((ticks == BLOCKED_TICKS).into(), Relaxed);
        // After a long stop the request must be read, or else be refused: `charge` fails if memory is short.
        // The same applies if the client has sent more than its announced window, which h2 permits because
        // its own limit is wider (see `http2/credit.rs`). After a short stop, the request is read only if
        // there is spare memory.
        if own_uploads.long_stops.load(Relaxed) > long_stops || body.buffered() > budget.window_of(connection)
        {
            return budget.charge(Resource::Queue, &client, bytes);
        }
        if awaited.stops.load(Relaxed) > stops
            && let Some(room) = budget.try_read_ahead(&client, bytes)
        {
            return Ok(room);
        }
    }
}

/// Tracks a request that has been granted its memory and is still arriving. Drop it when the request is
/// complete.
pub struct Upload {
    budget: Budget,
    connection: Connection,
    /// Whether the memory comes from a shared pool, so that other requests may have to wait for it.
    is_shared: bool,
    began: Instant,
    arrived: usize,
    stall: Stall,
    /// The bytes that the connection had received at the last progress.
    received: u64,
}

impl Upload {
    /// An upload on this connection, into this memory.
    pub fn new(budget: Budget, connection: Connection, memory: &Permit) -> Upload {
        let is_shared = memory.is_shared();
        let began = Instant::now();
        let stall = Stall::default();
        let mut upload = Upload { budget, connection, is_shared, began, arrived: 0, stall, received: 0 };
        upload.count(|arrivals| arrivals.open.fetch_add(1, Relaxed));
        upload.progress(0);
        upload
    }

    /// Applies `change` to the counters of the connection and of the budget, if other requests may be waiting
    /// for this upload's memory.
    fn count<T>(&self, change: impl Fn(&Arrivals) -> T) {
        if self.is_shared {
            change(self.connection.arrivals());
            change(self.budget.arrivals());
        }
    }

    /// Records that `bytes` more bytes of the request have arrived.
    pub fn progress(&mut self, bytes: usize) {
        self.arrived += bytes;
        self.count(|arrivals| arrivals.steps.fetch_add(1, Relaxed));
        (self.stall.seconds, self.received) = (0, self.connection.received());
    }

    /// Polls the stall timer while no data arrive. Ready with an error if the request must be canceled.
    pub fn poll_stalled(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        while !self.budget.should_cancel_upload(&self.connection, self.stall.seconds) {
            ready!(self.stall.poll_tick(context));
            if self.connection.received() >= self.received + PROGRESS_BYTES {
                (self.stall.seconds, self.received) = (0, self.connection.received());
            }
        }
        Poll::Ready(Status::unavailable(
            "the request was canceled, because the client sent it too slowly while other requests were \
             waiting for memory; retry it",
        ))
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.count(|arrivals| arrivals.open.fetch_sub(1, Relaxed));
        // The time for each window of data estimates the client's round trip. A request within one window
        // gives no estimate.
        if let Some(per_window) =
            self.began.elapsed().checked_div((self.arrived / self.budget.stream_window()) as u32)
        {
            // Sets the final size of this connection's windows, unless an earlier upload has done so.
            self.budget.settle_window(&self.connection, per_window >= DISTANT_ROUND_TRIP);
        }
    }
}
