//! Reserves memory for a long JSON request before the rest of its body is read.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use admission::{Budget, Class, Client, Connection, Overloaded, Permit, Resource};
use api::error::Error as Etcd;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body::{Body, Frame};
use parking_lot::Mutex;
use ports::http_limits::STREAM_WINDOW;
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;

/// A body of at most so many bytes needs no reservation.
const SHORT: usize = 4 << 10;

/// The copies of a request that exist at a time: as text, parsed and encoded, and later as an entry and in the WAL's buffer.
const COPIES: usize = 3;

/// How long an admitted request may take to arrive while others wait for its memory.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// The error of a request for which the budget has no room.
pub(super) fn refusal(_: Overloaded) -> Status {
    Status::resource_exhausted(Etcd::RequestTooManyRequests.to_string())
}

/// The memory of a request. Keep it until the request is executed.
pub(super) type Reservation = Arc<Mutex<Permit>>;

/// The body of a request with one value, which is read only as far as there is memory for it.
pub(super) struct Admitted<B> {
    body: B,
    budget: Budget,
    connection: Option<Connection>,
    /// The length of the body if it is known, else the longest value.
    length: usize,
    received: usize,
    state: State,
    reservation: Reservation,
}

enum State {
    Short,
    /// With the frame that made the body long.
    Waiting(BoxFuture<'static, Result<Permit, Overloaded>>, Option<Frame<Bytes>>),
    Reserved(Pin<Box<Sleep>>),
}

impl<B: Body> Admitted<B> {
    /// For a value of up to `limit` bytes.
    pub(super) fn new(
        body: B,
        request: &http::Request<()>,
        budget: &Budget,
        limit: usize,
    ) -> (Self, Reservation) {
        let length = body.size_hint().upper().map_or(limit, |length| limit.min(length as usize));
        let (budget, connection) = (budget.clone(), request.extensions().get().cloned());
        let (state, reservation) = (State::Short, Reservation::default());
        let admitted = Self {
            body,
            budget,
            connection,
            length,
            received: 0,
            state,
            reservation: Arc::clone(&reservation),
        };
        (admitted, reservation)
    }

    fn reserve(&mut self) -> BoxFuture<'static, Result<Permit, Overloaded>> {
        let connection = self.connection.take().unwrap_or_else(|| Connection::new(String::new()));
        let client = Client { connection, user: String::new(), class: Class::Normal };
        let (budget, length) = (self.budget.clone(), self.length);
        let queued = length.min(STREAM_WINDOW as usize);
        Box::pin(async move { budget.reserve(Resource::Requests, &client, COPIES * length, queued).await })
    }
}

impl<B> Body for Admitted<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::error::Error + Send + Sync + 'static,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        loop {
            if let State::Waiting(permit, frame) = &mut this.state {
                let (permit, frame) = (ready!(permit.as_mut().poll(context)), frame.take());
                this.state = State::Reserved(Box::pin(sleep(SEND_TIMEOUT)));
                *this.reservation.lock() = permit.map_err(refusal)?;
                return Poll::Ready(frame.map(Ok));
            }
            let Poll::Ready(next) = Pin::new(&mut this.body).poll_frame(context) else { break };
            let Some(frame) = next else { return Poll::Ready(None) };
            let frame = frame.map_err(|error| Status::from_error(Box::new(error)))?;
            this.received += frame.data_ref().map_or(0, Bytes::len);
            if this.received <= SHORT || !matches!(this.state, State::Short) {
                return Poll::Ready(Some(Ok(frame)));
            }
            this.state = State::Waiting(this.reserve(), Some(frame));
        }
        while let State::Reserved(timeout) = &mut this.state
            && timeout.as_mut().poll(context).is_ready()
        {
            if this.budget.is_contended(Resource::Requests) {
                let text = "the request arrives too slowly, and other requests wait for its memory";
                return Poll::Ready(Some(Err(Status::unavailable(text))));
            }
            timeout.as_mut().reset(Instant::now() + SEND_TIMEOUT);
        }
        Poll::Pending
    }
}

impl<B> Drop for Admitted<B> {
    /// The value is complete, and may be shorter than was assumed.
    fn drop(&mut self) {
        self.reservation.lock().resize(COPIES * self.received.min(self.length));
    }
}
