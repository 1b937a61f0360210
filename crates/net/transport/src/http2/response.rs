//! Sends a response as the windows allow.
//!
//! A long response or a stream reserves its own memory, and is read only as fast as the client reads. A
//! *short* response is in memory as a whole. If it cannot be sent at once, it waits in the connection's
//! [`Backlog`], and counts against the memory budget. If the budget has no room for it, the connection's new
//! unary calls are refused before they have any effect. The connection's streaming calls, such as lease
//! renewals, continue.

use std::collections::{BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::SystemTime;

use admission::{Budget, Class, Connection, Permit, Resource};
use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, DATE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderValue, Response};
use http_body::{Body as _, Frame};
use tonic::Status;
use tonic::body::Body;

use crate::calls;

/// The most bytes of a connection's short responses that h2 may buffer until the socket has room. Further
/// responses wait in the [`Backlog`].
const MAX_BUFFERED: usize = 64 << 10;

/// The memory that a stream with an unsent response occupies in addition to the response's bytes.
const STREAM_BYTES: usize = 1 << 10;

/// A body yields to other streams once it has sent both this many frames and [`BYTES_PER_TURN`] bytes, so
/// that even small frames fill a write to the socket.
const FRAMES_PER_TURN: usize = 64;
const BYTES_PER_TURN: usize = 32 << 10;

const FRAME_HEADER: usize = 9;

/// The responses of a connection that wait for its client.
pub(super) struct Backlog {
    budget: Option<Budget>,
    client: admission::Client,
    /// The number of waiting responses.
    responses: usize,
    /// The number of waiting responses for which the budget had no room.
    excess: usize,
    /// Whether the client has read from any waiting response since the last tick, which is the check for
    /// stalled clients that runs once a second. The responses share the connection's window, so a read from
    /// one of them counts as progress for all of them.
    pub(super) has_moved: bool,
    /// The bytes of the short responses that h2 buffers.
    buffered: Arc<AtomicUsize>,
    /// The streams that wait until h2 buffers less, in order. A stream is identified by its *slot*, its index
    /// in the connection's table of streams.
    turns: VecDeque<usize>,
    /// The slots in `turns`, for finding duplicates.
    waiting: BTreeSet<usize>,
}

/// A part of a short response that h2 buffers, with the counter [`Backlog::buffered`]. h2 drops the part once
/// it is written, which subtracts it from that counter.
struct Buffered(Bytes, Arc<AtomicUsize>);

impl AsRef<[u8]> for Buffered {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Buffered {
    fn drop(&mut self) {
        self.1.fetch_sub(STREAM_BYTES + self.0.len(), Ordering::Relaxed);
    }
}

/// The place of a response in a [`Backlog`].
#[derive(Default)]
struct Unsent {
    _permit: Permit,
    /// Whether the budget had no room for the response.
    is_excess: bool,
    stalled_seconds: u32,
}

impl Backlog {
    pub(super) fn new(budget: Option<Budget>, connection: Connection) -> Backlog {
        let client = admission::Client { connection, user: String::new(), class: Class::Normal };
        Backlog {
            budget,
            client,
            responses: 0,
            excess: 0,
            has_moved: false,
            buffered: Arc::default(),
            turns: VecDeque::new(),
            waiting: BTreeSet::new(),
        }
    }

    fn has_room(&self) -> bool {
        self.buffered.load(Ordering::Relaxed) < MAX_BUFFERED
    }

    /// Whether a response that has waited for the socket may continue.
    pub(super) fn has_turn(&self) -> bool {
        !self.turns.is_empty() && self.has_room()
    }

    /// Removes and returns the slot of the next response that may continue.
    pub(super) fn next_turn(&mut self) -> Option<usize> {
        let slot = self.has_turn().then(|| self.turns.pop_front())??;
        self.waiting.remove(&slot);
        Some(slot)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.responses == 0
    }

    /// Whether the budget had no room for some waiting response, so that new unary calls must be refused.
    pub(super) fn is_full(&self) -> bool {
        self.excess > 0
    }

    /// Counts a response that has to wait. `short` is its length, if it has no reservation of its own.
    fn add(&mut self, short: Option<usize>) -> Unsent {
        let mut unsent = Unsent::default();
        if let (Some(budget), Some(bytes)) = (&self.budget, short.map(|length| STREAM_BYTES + length)) {
            let permit = budget.try_reserve(Resource::Calls, &self.client, bytes);
            unsent.is_excess = permit.is_none();
            // The response exists already, so it is counted even if the budget has no room.
            unsent._permit = permit.unwrap_or_else(|| budget.count_call(&self.client, bytes));
        }
        self.responses += 1;
        self.excess += usize::from(unsent.is_excess);
        unsent
    }

    /// Call this when a response no longer waits, or has ended in any way.
    pub(super) fn remove(&mut self, response: &mut Sender) {
        if let Some(unsent) = response.unsent.take() {
            self.responses -= 1;
            self.excess -= usize::from(unsent.is_excess);
        }
    }
}

/// A response whose headers were sent.
pub(super) struct Sender {
    stream: SendStream<Bytes>,
    /// The rest of the response. `None` if `data` is the only message of a successful call.
    body: Option<Body>,
    /// What is left of the last frame of the body.
    data: Bytes,
    /// Whether the response is in memory as a whole, and has no reservation of its own.
    is_short: bool,
    /// Whether this is the response to a gRPC call, and not a page.
    is_call: bool,
    /// The response's place in the backlog, while it waits for the client.
    unsent: Option<Box<Unsent>>,
}

impl Sender {
    /// Begins the response of a successful call, whose only message is `data`. None if the client has reset
    /// the stream.
    pub(super) fn message(respond: &mut SendResponse<Bytes>, data: Bytes) -> Option<Sender> {
        let mut head = Response::new(());
        head.headers_mut().insert(CONTENT_TYPE, const { HeaderValue::from_static(calls::CONTENT_TYPE) });
        let stream = respond.send_response(head, false).ok()?;
        Some(Sender { stream, body: None, data, is_short: true, is_call: true, unsent: None })
    }

    /// Begins any response. None if the stream has ended.
    pub(super) fn response(respond: &mut SendResponse<Bytes>, response: Response<Body>) -> Option<Sender> {
        let (head, body) = response.into_parts();
        let is_empty = body.is_end_stream();
        let is_short = body.size_hint().exact().is_some();
        let is_call = calls::is_grpc(&head.headers);
        let stream = respond.send_response(Response::from_parts(head, ()), is_empty).ok()?;
        (!is_empty).then(|| Sender {
            stream,
            body: Some(body),
            data: Bytes::new(),
            is_short,
            is_call,
            unsent: None,
        })
    }

    /// Sends more of the response. Ready once the stream has closed, with an error if the client has closed
    /// it.
    pub(super) fn poll(
        &mut self,
        slot: usize,
        backlog: &mut Backlog,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), h2::Error>> {
        // Check for a reset before polling the body. Otherwise a bidirectional stream would see the reset as
        // an error of its requests, and not as a cancellation.
        if self.body.is_some() && self.stream.poll_reset(context)?.is_ready() {
            return Poll::Ready(Ok(()));
        }
        let mut frames = 0;
        let mut bytes = 0;
        while frames < FRAMES_PER_TURN || bytes < BYTES_PER_TURN {
            while !self.data.is_empty() {
                if self.send(slot, backlog, context)?.is_pending() {
                    if self.unsent.is_none() {
                        self.unsent = Some(Box::new(backlog.add(self.is_short.then_some(self.data.len()))));
                    }
                    return self.stream.poll_reset(context).map_ok(drop);
                }
            }
            backlog.remove(self);
            let Some(body) = &mut self.body else {
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert(Status::GRPC_STATUS, const { HeaderValue::from_static("0") });
                return Poll::Ready(self.stream.send_trailers(trailers));
            };
            let Poll::Ready(frame) = Pin::new(body).poll_frame(context) else {
                return self.stream.poll_reset(context).map_ok(drop);
            };
            // The cases are: data, trailers, a failed body, and the end of a body without trailers.
            return Poll::Ready(match frame.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => {
                    (frames, bytes) = (frames + 1, bytes + FRAME_HEADER + data.len());
                    self.data = data;
                    continue;
                }
                Some(Ok(Err(frame))) => self.stream.send_trailers(frame.into_trailers().unwrap_or_default()),
                Some(Err(_)) => Err(Reason::INTERNAL_ERROR.into())
                    .inspect_err(|_| self.stream.send_reset(Reason::INTERNAL_ERROR)),
                None => self.stream.send_data(Bytes::new(), true),
            });
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Waits until the windows have room for at least one of `bytes` bytes, and returns how many fit.
    fn poll_capacity(&mut self, bytes: usize, context: &mut Context<'_>) -> Poll<Result<usize, h2::Error>> {
        self.stream.reserve_capacity(bytes);
        loop {
            if let capacity @ 1.. = self.stream.capacity() {
                return Poll::Ready(Ok(capacity.min(bytes)));
            }
            ready!(self.stream.poll_capacity(context)).ok_or(Reason::CANCEL)??;
        }
    }

    /// Passes only as much of `data` to h2 as the windows allow. The rest stays here, where it can be dropped
    /// if the response is canceled. Each call of this method starts a new DATA frame.
    fn send(
        &mut self,
        slot: usize,
        backlog: &mut Backlog,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), h2::Error>> {
        if self.is_short && !backlog.has_room() {
            // Queue this stream for its turn, unless it is queued already.
            backlog.turns.extend(backlog.waiting.insert(slot).then_some(slot));
            return Poll::Pending;
        }
        let length = ready!(self.poll_capacity(self.data.len().min(MAX_BUFFERED), context))?;
        backlog.has_moved |= self.unsent.is_some();
        // Move the whole buffer if it fits: after a split, the empty remainder would keep the data and their
        // reservation alive.
        let mut part = if length == self.data.len() {
            std::mem::take(&mut self.data)
        } else {
            self.data.split_to(length)
        };
        if self.is_short {
            backlog.buffered.fetch_add(STREAM_BYTES + length, Ordering::Relaxed);
            part = Bytes::from_owner(Buffered(part, Arc::clone(&backlog.buffered)));
        }
        Poll::Ready(self.stream.send_data(part, false))
    }

    /// Counts a second of waiting. Returns whether the response must be canceled because the client does not
    /// read. Seconds in which the whole socket is blocked do not count here, because the module `traffic`
    /// closes such a connection.
    pub(super) fn tick(&mut self, backlog: &Backlog) -> bool {
        let (Some(unsent), Some(budget)) = (&mut self.unsent, &backlog.budget) else { return false };
        let connection = &backlog.client.connection;
        let is_not_stalled = backlog.has_moved || connection.is_blocked();
        unsent.stalled_seconds = if is_not_stalled { 0 } else { unsent.stalled_seconds + 1 };
        budget.should_cancel_response(connection, unsent.stalled_seconds)
    }

    /// Ends the stream of a client that does not read.
    pub(super) fn cancel(&mut self) {
        let status = Status::unavailable("the response was canceled because the client did not read it");
        let mut trailers = HeaderMap::new();
        if !self.is_call
            || status.add_header(&mut trailers).is_err()
            || self.stream.send_trailers(trailers).is_err()
        {
            self.stream.send_reset(Reason::CANCEL);
        }
    }
}

/// Adapts the response to a request that is not a gRPC call: adds the headers that hyper adds over HTTP/1.1,
/// removes those that HTTP/2 forbids, and drops the body for a HEAD request.
pub(super) fn page(mut response: Response<Body>, is_head: bool) -> Response<Body> {
    if let Ok(date) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now())) {
        response.headers_mut().entry(DATE).or_insert(date);
    }
    if let Some(length @ 1..) = response.body().size_hint().exact() {
        response.headers_mut().entry(CONTENT_LENGTH).or_insert(length.into());
    }
    for http1_only_header in [CONNECTION, TRANSFER_ENCODING, UPGRADE] {
        response.headers_mut().remove(http1_only_header);
    }
    if is_head { response.map(|_| Body::empty()) } else { response }
}
