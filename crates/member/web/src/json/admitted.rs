//! Reserves memory for a long JSON request: before the rest of its body is read, and again before it is
//! parsed.

use std::any::Any;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use admission::{Budget, Class, Client, Connection, Overloaded, PACED_KEYS, Permit, Resource};
use api::error::Error as Etcd;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body::{Body, Frame};
use parking_lot::Mutex;
use prost_reflect::MessageDescriptor;
use tonic::Status;

use crate::json::split::Text;
use crate::json::translate;

/// A body of at most this many bytes needs no reservation.
const MAX_UNRESERVED_BYTES: usize = 4 << 10;

/// The most copies of a request that exist at the same time. At first these are the JSON text, the parsed
/// form and the encoded message. The log entry and the copy in the WAL's buffer come later, and replace the
/// first two.
const COPIES: usize = 3;

/// Parsing this many bytes, of the text and of the parsed form together, costs about as much as visiting one
/// key.
const BYTES_PER_KEY: usize = 50;

/// A value that costs more keys than this, which is about a millisecond, is parsed on another thread.
const LONG_PARSE_KEYS: usize = 20_000;

/// The sender of a request, as the budget knows it. The user is empty, because it is not identified yet.
pub(super) fn client(request: &http::Request<()>) -> Client {
    let connection = request.extensions().get().cloned().unwrap_or_else(|| Connection::new(String::new()));
    Client { connection, user: String::new(), class: Class::Normal }
}

/// Converts a JSON value to an encoded message. A long value is parsed on another thread, once `reservation`
/// has room for its parsed form.
pub(super) async fn parse(
    (budget, client): (&Budget, &Client),
    reservation: &Reservation,
    kind: &MessageDescriptor,
    Text { bytes, parsed }: Text,
) -> Result<Bytes, Status> {
    // `bytes` is the JSON text, and `parsed` an estimate of the memory that its parsed form needs. `kind` is
    // the type of the message.
    let length = bytes.len();
    let cost_in_keys = (bytes.len() + parsed) / BYTES_PER_KEY;
    if cost_in_keys <= LONG_PARSE_KEYS {
        // Work that costs less than `PACED_KEYS` is too short to be worth pacing.
        if cost_in_keys >= PACED_KEYS {
            Box::pin(budget.pace(client, cost_in_keys)).await;
        }
        return translate::to_protobuf(kind, &bytes);
    }
    if parsed > budget.largest_request() {
        return Err(Status::resource_exhausted(format!(
            "the request needs about {} MiB of memory to be parsed, which is too much for the \
             --memory-limit; split the request, or raise the limit",
            parsed >> 20
        )));
    }
    // The permit for the received text is enlarged by the memory of the parsed form.
    let received = std::mem::take(&mut *reservation.lock());
    let mut permit =
        Box::pin(budget.enlarge_request(client, received, length, parsed)).await.map_err(refusal)?;
    // A turn on a worker thread is the resource `Reads`. With 0 queued bytes, the wait for it is not refused.
    let turn = Box::pin(budget.reserve(Resource::Reads, client, cost_in_keys, 0)).await.map_err(refusal)?;
    let kind = kind.clone();
    let reservation = Arc::clone(reservation);
    let parse = tokio::task::spawn_blocking(move || {
        // The turn and the memory last until the work ends, even if the call is canceled.
        let _turn = turn;
        let message = translate::to_protobuf(&kind, &bytes);
        permit.resize(COPIES * length);
        *reservation.lock() = permit;
        message
    });
    parse.await.map_err(|_| Status::internal("parsing was interrupted"))?
}

/// The error of a request for which the budget has no room.
pub(super) fn refusal(_: Overloaded) -> Status {
    Status::resource_exhausted(Etcd::RequestTooManyRequests.to_string())
}

/// The memory of a request. Keep it until the request is executed.
pub(super) type Reservation = Arc<Mutex<Permit>>;

/// The body of a request with one value, which is read only as far as there is memory for it.
pub(super) struct Admitted<B> {
    /// The body, or None while the request waits for memory, and after a refusal.
    body: Option<B>,
    budget: Budget,
    client: Client,
    /// The length of the body if it is known, and otherwise the limit for a value.
    length: usize,
    received: usize,
    state: State<B>,
    reservation: Reservation,
}

enum State<B> {
    /// At most [`MAX_UNRESERVED_BYTES`] bytes have arrived, so nothing is reserved yet.
    Short,
    /// The request waits for memory. The frame is the one that has made the body longer than
    /// [`MAX_UNRESERVED_BYTES`].
    Waiting(BoxFuture<'static, Result<(Permit, Option<B>), Overloaded>>, Option<Frame<Bytes>>),
    /// The memory is reserved. The `Upload` tracks the request's progress, and detects a client that stalls.
    Reserved(transport::Upload),
}

impl<B: Body + Send + 'static> Admitted<B> {
    /// Wraps the body of a request whose value may have up to `limit` bytes.
    pub(super) fn new(body: B, client: Client, budget: &Budget, limit: usize) -> (Self, Reservation) {
        let length = body.size_hint().upper().map_or(limit, |length| limit.min(length as usize));
        let state = State::Short;
        let reservation = Reservation::default();
        let admitted = Self {
            body: Some(body),
            budget: budget.clone(),
            client,
            length,
            received: 0,
            state,
            reservation: Arc::clone(&reservation),
        };
        (admitted, reservation)
    }

    /// Returns a future that waits for the request's memory. It takes the body, and returns it with the
    /// permit.
    fn reserve(&mut self) -> BoxFuture<'static, Result<(Permit, Option<B>), Overloaded>> {
        let budget = self.budget.clone();
        let client = self.client.clone();
        let length = self.length;
        let mut body = self.body.take();
        // While the request waits, the client can send at most one HTTP/2 window of it.
        let queued = length.min(budget.window_of(&client.connection));
        Box::pin(async move {
            let memory = budget.reserve(Resource::Requests, &client, COPIES * length, queued);
            // The downcast succeeds for the body of an HTTP request. `wait_for_memory` may read such a body
            // ahead, so that it does not block other streams of its connection.
            let permit = match <dyn Any>::downcast_mut(&mut body) {
                Some(Some(body)) => {
                    transport::wait_for_memory((&budget, &client.connection), body, length, memory).await??
                }
                // The body comes from a WebSocket, which can simply wait, because it shares its connection
                // with no other request.
                _ => memory.await?,
            };
            Ok((permit, body))
        })
    }
}

impl<B> Body for Admitted<B>
where
    B: Body<Data = Bytes> + Send + Unpin + 'static,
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
                let permit = ready!(permit.as_mut().poll(context));
                let frame = frame.take();
                this.state = State::Short;
                let (permit, body) = permit.map_err(refusal)?;
                let connection = this.client.connection.clone();
                this.state =
                    State::Reserved(transport::Upload::new(this.budget.clone(), connection, &permit));
                (*this.reservation.lock(), this.body) = (permit, body);
                return Poll::Ready(frame.map(Ok));
            }
            let Some(body) = &mut this.body else { return Poll::Ready(None) };
            let Poll::Ready(next) = Pin::new(body).poll_frame(context) else { break };
            let Some(frame) = next else { return Poll::Ready(None) };
            let frame = frame.map_err(|error| Status::from_error(Box::new(error)))?;
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            this.received += bytes;
            if let State::Reserved(upload) = &mut this.state {
                upload.progress(bytes);
            }
            if this.received <= MAX_UNRESERVED_BYTES || !matches!(this.state, State::Short) {
                return Poll::Ready(Some(Ok(frame)));
            }
            this.state = State::Waiting(this.reserve(), Some(frame));
        }
        match &mut this.state {
            State::Reserved(upload) => upload.poll_stalled(context).map(|status| Some(Err(status))),
            _ => Poll::Pending,
        }
    }
}

impl<B> Drop for Admitted<B> {
    /// Shrinks the reservation to the bytes received, since the value may be shorter than was assumed.
    fn drop(&mut self) {
        self.reservation.lock().resize(COPIES * self.received.min(self.length));
    }
}
