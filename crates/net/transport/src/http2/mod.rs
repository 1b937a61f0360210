//! Serves HTTP/2 with h2.
//!
//! **Problem.** Giving each call its own task, timer and parsed head would cost more CPU time than executing
//! a short call does.
//!
//! **Idea.** One task serves a connection with all its streams. It accepts all requests that have arrived,
//! polls the calls that can proceed, and then writes their responses together.
//!
//! | module | contents |
//! |---|---|
//! | `streams`, `wakers` | run the requests of a connection, with their deadlines |
//! | `head`, `body` | the parts of a request; equal heads are shared |
//! | `response` | sends a response as the windows allow, and counts its memory while the client does not read |
//! | `credit` | widens the window of a stream that is being read |
//! | `keepalive` | pings a silent client |

mod body;
mod credit;
mod head;
mod keepalive;
mod response;
mod streams;
#[cfg(test)]
mod tests;
mod wakers;

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use admission::{Resource, WIDE_STREAM_WINDOW, Windows};
use futures_util::FutureExt as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::coop::has_budget_remaining;
use tokio::time::Instant;

pub use body::RequestBody;
pub use head::RequestHead;
pub(crate) use head::head_bytes;

use crate::Http2;
use crate::handler::{Client, Protocols, RequestHandler};
use crate::http_limits::CONNECTION_WINDOW;
use credit::{Credit, Crediting};
use keepalive::Keepalive;
use streams::Streams;

/// The units of work after which a connection yields to the other connections of its thread. Polling a stream
/// is one unit.
const WORK_PER_TURN: usize = 256;

/// The units of work that one read and one write of the socket count for.
const IO_WORK: usize = 32;

/// The most bytes by which the connection's window grows for requests that wait for memory. An HTTP/2 window
/// cannot exceed 2 GiB.
const MAX_WINDOW_GROWTH: usize = i32::MAX as usize - CONNECTION_WINDOW as usize;

/// How long a client without open streams has to acknowledge the first GOAWAY. An idle client may not read
/// its socket at all.
const GOAWAY_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(500);

/// Serves a connection until it ends. Once `closing` is ready, a first GOAWAY asks the client to send no more
/// requests. A second one names the last request that is served, so that the client can repeat later ones
/// elsewhere.
pub(crate) async fn serve(
    mut socket: impl AsyncRead + AsyncWrite + Unpin,
    settings: Http2,
    handler: impl RequestHandler,
    client: Arc<Client>,
    protocols: Protocols,
    closing: impl Future<Output = ()>,
) -> io::Result<()> {
    let mut stream_window = handler.budget().map_or(WIDE_STREAM_WINDOW, |budget| budget.stream_window());
    // h2 has one window size for all streams. `Crediting` hides a part of it (the credit) from the client,
    // and grants that part only to streams whose request is being read.
    let credit = Arc::new(Credit::default());
    let handshake =
        Box::pin(settings.builder(stream_window).handshake(Crediting::new(&mut socket, Arc::clone(&credit))));
    let mut connection = handshake.await.map_err(io::Error::other)?;
    let mut keepalive =
        connection.ping_pong().and_then(|pings| Keepalive::new(pings, &settings, &client.connection));
    let account = client.connection.clone();
    let mut window = CONNECTION_WINDOW;
    let mut closing = pin!(closing.fuse());
    let mut goaway_timer = None;
    // The bytes that had arrived from the client when the first GOAWAY was sent.
    let mut received_at_goaway = None;
    let mut streams = Streams::new(handler, client, protocols, Arc::clone(&credit));
    let mut requests = VecDeque::new();
    // A turn is the connection's work until it yields. The closure is ready with false once the connection
    // has ended, and with true if the connection has more to do after yielding.
    let mut turn = |context: &mut Context<'_>| {
        if closing.as_mut().poll(context).is_ready() {
            connection.graceful_shutdown();
            goaway_timer = Some(Box::pin(tokio::time::sleep(GOAWAY_TIMEOUT)));
            received_at_goaway = Some(account.received());
        }
        let mut work = 0;
        loop {
            // Requests that wait for memory (`Resource::Queue`) stay unread. The connection's window grows by
            // their bytes, so that they do not block other streams.
            let target_window =
                CONNECTION_WINDOW + account.held(Resource::Queue).min(MAX_WINDOW_GROWTH) as u32;
            if std::mem::replace(&mut window, target_window) != target_window {
                connection.set_target_window_size(target_window);
            }
            // This reads and writes the socket.
            while let Poll::Ready(next) = connection.poll_accept(context) {
                let Some(request) = next else { return Poll::Ready(Ok(false)) };
                requests.push_back(request.map_err(io::Error::other)?);
            }
            // For a client that sends long requests, the budget may widen the windows of streams: to
            // `initial` for every stream, and to `wide` for one that is being read. Both are 0 until the
            // budget does so.
            let Windows { initial, reading: wide } = account.windows();
            // `set_initial_window_size` fails until the client has acknowledged the first settings, and is
            // then retried in a later turn.
            if wide > stream_window && connection.set_initial_window_size(wide as u32).is_ok() {
                credit.withhold(wide.saturating_sub(initial.max(stream_window)));
                stream_window = wide;
                // Wake the task, so that its next poll sends the new SETTINGS frame.
                context.waker().wake_by_ref();
            }
            // If the client has not acknowledged the GOAWAY in time and has no open stream, close without
            // waiting for it.
            if goaway_timer
                .take_if(|timer| timer.poll_unpin(context).is_ready() && !connection.has_streams())
                .is_some()
            {
                connection.abrupt_shutdown(h2::Reason::NO_ERROR);
                continue;
            }
            let now = Instant::now();
            if let Some(keepalive) = &mut keepalive {
                keepalive.poll(context, now)?;
            }
            // This ends the calls whose deadline has passed. If such a call queues a response, h2 wakes this
            // task to write it.
            streams.poll_timer(context);
            // `sleep` returns true if no stream can proceed, and then registers this task to be woken.
            if requests.is_empty() && streams.sleep(context) {
                requests.shrink_to(64);
                return Poll::Pending;
            }
            // `has_budget_remaining` is about tokio's cooperative scheduling, not about memory.
            let must_yield = work >= WORK_PER_TURN || !has_budget_remaining();
            // Requests that h2 has accepted are started before the task yields, because the memory budget
            // counts a request only once it has started.
            if must_yield && requests.is_empty() {
                return Poll::Ready(Ok::<_, io::Error>(true));
            }
            work += IO_WORK + streams.run(&mut requests, now.into_std(), WORK_PER_TURN, RequestHandler::call);
            if must_yield {
                return Poll::Ready(Ok(true));
            }
        }
    };
    while std::future::poll_fn(&mut turn).await? {
        tokio::task::yield_now().await;
    }
    drop(connection);
    // A client that has sent anything since the GOAWAY, such as window updates, is still reading, so wait for
    // it to close. Waiting for an idle client would only delay the shutdown.
    if received_at_goaway.is_some_and(|received| account.received() > received) {
        tls::close(socket).await;
    }
    Ok(())
}
