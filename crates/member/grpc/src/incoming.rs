//! Reserves memory for a long request before it is received.
//!
//! A gRPC message begins with its length. While a request waits, HTTP/2's window of its stream holds back the rest of it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use admission::{Connection, Overloaded, Permit, Resource, StreamBuffer};
use api::{Method, MethodKind};
use bytes::{Buf as _, Bytes};
use http_body::{Body as _, Frame};
use ports::http_limits::STREAM_WINDOW;
use server::Member;
use service::Call;
use service::flow::{self, Flow, RequestMemory};
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;

use crate::segments::PREFIX;

/// A request of at most so many bytes needs no reservation.
const SHORT: usize = 4 << 10;

/// The copies of a request that exist at a time: as received, as an entry, and in the buffer of the WAL.
const COPIES: usize = 3;

/// How long an admitted request may take to arrive while others wait for its memory.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

type Error = Box<dyn std::error::Error + Send + Sync>;
type Next = Option<Result<Frame<Bytes>, Error>>;

/// The body of a gRPC request.
pub(crate) struct RequestBody {
    /// The first bytes, and what followed them if that was no data.
    head: Bytes,
    after_head: Option<Box<Next>>,
    rest: ports::RequestBody,
    timeout: Option<(Pin<Box<Sleep>>, Flow)>,
    stream: Option<Box<Messages>>,
}

/// Finds the length of each message of a stream, and reserves the buffer for it.
struct Messages {
    buffer: StreamBuffer,
    limit: usize,
    /// The start of a prefix.
    prefix: Vec<u8>,
    /// The bytes of the current message that have not arrived.
    left: usize,
}

impl Messages {
    fn pass(&mut self, mut data: &[u8]) -> Result<(), Overloaded> {
        while !data.is_empty() {
            let skipped = self.left.min(data.len());
            self.left -= skipped;
            let (prefix, rest) =
                data[skipped..].split_at((PREFIX - self.prefix.len()).min(data.len() - skipped));
            self.prefix.extend_from_slice(prefix);
            data = rest;
            if let Some(&[_, length @ ..]) = self.prefix.first_chunk::<PREFIX>() {
                self.left = u32::from_be_bytes(length) as usize;
                self.prefix.clear();
                // tonic refuses a message that is too long, without reading it.
                self.buffer.fit(if self.left <= self.limit { self.left } else { 0 })?;
            }
        }
        Ok(())
    }
}

impl RequestBody {
    pub(crate) fn new(rest: ports::RequestBody) -> RequestBody {
        RequestBody { head: Bytes::new(), after_head: None, rest, timeout: None, stream: None }
    }

    /// Takes the only message, if all of the request was read with its length, and it has at most `limit` bytes.
    pub(crate) fn take_whole(&mut self, limit: usize) -> Option<Bytes> {
        (self.rest.is_end_stream() && is_one_message(&self.head, limit))
            .then(|| unframed(std::mem::take(&mut self.head)))
    }

    /// The length of the first message with its prefix, if that has been read and announces at most `limit` bytes.
    pub(crate) fn announced_length(&self, limit: usize) -> Option<usize> {
        let [_, length @ ..] = *self.head.first_chunk::<PREFIX>()?;
        let length = u32::from_be_bytes(length) as usize;
        (length <= limit).then_some(PREFIX + length)
    }

    /// The length of the first message, which is `limit` for a compressed one. None if there is no message.
    async fn message_length(&mut self, limit: usize) -> Option<usize> {
        while self.head.len() < PREFIX {
            match std::future::poll_fn(|context| {
                Pin::new(&mut self.rest).poll_frame(context).map_err(Error::from)
            })
            .await
            {
                Some(Ok(frame)) if frame.is_data() => {
                    let data = frame.into_data().ok()?;
                    self.head =
                        if self.head.is_empty() { data } else { [&self.head[..], &data].concat().into() };
                }
                other => {
                    self.after_head = Some(Box::new(other));
                    return None;
                }
            }
        }
        let [is_compressed, length @ ..] = *self.head.first_chunk::<PREFIX>()?;
        Some(if is_compressed == 0 { u32::from_be_bytes(length) as usize } else { limit })
    }
}

/// Whether these bytes are exactly one uncompressed message of at most `limit` bytes.
fn is_one_message(bytes: &[u8], limit: usize) -> bool {
    matches!(bytes.split_first_chunk::<PREFIX>(), Some((&[0, length @ ..], message))
        if u32::from_be_bytes(length) as usize == message.len() && message.len() <= limit)
}

fn unframed(mut framed: Bytes) -> Bytes {
    framed.advance(PREFIX);
    framed
}

/// Takes the only request of a call, if it has arrived completely and needs no reservation.
pub(crate) fn take_short(method: Method, body: &mut ports::RequestBody) -> Option<Bytes> {
    if method.kind() == MethodKind::BidiStream || waits_long(method) {
        return None;
    }
    body.take_whole_if(|bytes| is_one_message(bytes, SHORT - 1)).map(unframed)
}

/// Waits until there is memory for the one message of a request, of at most `limit` bytes. Hold the permit until the request
/// is executed.
async fn admit_one(
    flow: impl FnOnce() -> Flow,
    body: &mut RequestBody,
    limit: usize,
) -> Result<Permit, Status> {
    // tonic refuses a message that is missing or too long, without reading it.
    let Some(length) = body.message_length(limit).await.filter(|length| (SHORT..=limit).contains(length))
    else {
        return Ok(Permit::default());
    };
    let (flow, queued) = (flow(), length.min(STREAM_WINDOW as usize));
    let permit = Box::pin(flow.reserve(Resource::Requests, COPIES * length, queued)).await?;
    if body.head.len() < PREFIX + length {
        body.timeout = Some((Box::pin(sleep(SEND_TIMEOUT)), flow));
    }
    Ok(permit)
}

fn overloaded(refusal: Overloaded) -> Status {
    flow::overloaded(refusal).into()
}

/// What a call holds until it is executed.
#[derive(Default)]
pub(crate) struct Admitted {
    _allowance: Permit,
    _memory: Option<RequestMemory>,
    _buffer: Option<Box<StreamBuffer>>,
}

fn stream_buffer(member: &Member, connection: &Connection) -> StreamBuffer {
    StreamBuffer::new(member.memory().budget(), Some(connection))
}

/// Whether a request may wait for days. It must not delay other requests meanwhile, so it counts like a stream.
fn waits_long(method: Method) -> bool {
    matches!(method, Method::Lock | Method::Campaign)
}

fn admit_waiting(member: &Member, connection: &Connection, length: usize) -> Result<Admitted, Status> {
    let mut buffer = stream_buffer(member, connection);
    buffer.fit(length).map_err(overloaded)?;
    Ok(Admitted { _buffer: Some(Box::new(buffer)), ..Admitted::default() })
}

/// Reserves the memory for the only request of a gRPC call, of at most `limit` bytes.
pub(crate) async fn admit(
    member: &Member,
    call: &mut Call,
    connection: &Connection,
    body: &mut RequestBody,
    limit: usize,
) -> Result<Admitted, Status> {
    if waits_long(call.method) {
        let length = body.message_length(limit).await.filter(|&length| length <= limit);
        return admit_waiting(member, connection, length.unwrap_or(0));
    }
    let permit = admit_one(|| Flow::of(member, call, b""), body, limit).await?;
    if !permit.is_shared() {
        return Ok(Admitted { _allowance: permit, ..Admitted::default() });
    }
    Ok(hold(call, Some(RequestMemory(Arc::new(permit.into())))))
}

/// Holds the memory of a long request. Only a write gets it as a part of its call, since a stream keeps its call until it ends.
fn hold(call: &mut Call, memory: Option<RequestMemory>) -> Admitted {
    if matches!(call.method, Method::Put | Method::DeleteRange | Method::Txn) {
        call.memory.clone_from(&memory);
    }
    Admitted { _memory: memory, ..Admitted::default() }
}

/// Takes over the memory that the JSON gateway has reserved before it read a request of `length` bytes.
pub(crate) fn admit_received(
    member: &Member,
    call: &mut Call,
    connection: &Connection,
    memory: Option<RequestMemory>,
    length: usize,
) -> Result<Admitted, Status> {
    if !waits_long(call.method) {
        return Ok(hold(call, memory));
    }
    let admitted = admit_waiting(member, connection, length)?;
    if let Some(RequestMemory(of_gateway)) = memory {
        *of_gateway.lock() = Permit::default();
    }
    Ok(admitted)
}

/// Makes a stream of gRPC requests reserve its buffer, for messages of at most `limit` bytes. It also reserves its own
/// memory; streams of renewals count apart from watchers.
pub(crate) fn admit_stream(
    member: &Member,
    method: Method,
    connection: &Connection,
    body: &mut RequestBody,
    limit: usize,
) -> Result<(), Status> {
    let buffer = stream_buffer(member, connection);
    let buffer = if method == Method::Watch { buffer } else { buffer.with_priority() };
    let buffer = buffer.with_stream().map_err(overloaded)?;
    body.stream = Some(Box::new(Messages { buffer, limit, prefix: Vec::new(), left: 0 }));
    Ok(())
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Next> {
        if !self.head.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.head)))));
        }
        if let Some(next) = self.after_head.take() {
            return Poll::Ready(*next);
        }
        let next = Pin::new(&mut self.rest).poll_frame(context).map_err(Error::from);
        if let (Poll::Ready(Some(Ok(frame))), Some(messages)) = (&next, &mut self.stream)
            && let Some(Err(refusal)) = frame.data_ref().map(|data| messages.pass(data))
        {
            return Poll::Ready(Some(Err(overloaded(refusal).into())));
        }
        if let (Poll::Pending, Some((timeout, flow))) = (&next, &mut self.timeout) {
            while timeout.as_mut().poll(context).is_ready() {
                if flow.is_contended(Resource::Requests) {
                    let text = "the request arrives too slowly, and other requests wait for its memory";
                    return Poll::Ready(Some(Err(Status::unavailable(text).into())));
                }
                timeout.as_mut().reset(Instant::now() + SEND_TIMEOUT);
            }
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use admission::{Budget, Mode};

    use super::*;

    #[test]
    fn the_longest_message_of_a_stream_is_found_whatever_the_frames() {
        let message = |length: u32| [&[0][..], &length.to_be_bytes(), &vec![0xff; length as usize]].concat();
        let stream = [3, 0, 20_000, 30_000, 7, 40_001, 25_000].map(message).concat();
        for size in [1, 2, 5, 7, 16_384, stream.len()] {
            let budget = Budget::new(Mode::Enforce, 1 << 20, 1);
            let buffer = StreamBuffer::new(&budget, None);
            let mut messages = Messages { buffer, limit: 40_000, prefix: Vec::new(), left: 0 };
            assert_eq!(stream.chunks(size).try_for_each(|data| messages.pass(data)), Ok(()));
            assert_eq!(budget.usage(Resource::Watchers).used, 2 * 30_000, "frames of {size} bytes");
        }
    }
}
