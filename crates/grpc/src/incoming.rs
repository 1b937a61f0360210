//! Reserves memory for a long request before it is received.
//!
//! A gRPC message begins with its length. While a request waits, HTTP/2's window of its stream holds back the rest of it.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use admission::{Permit, Resource};
use bytes::Bytes;
use http_body::{Body as _, Frame};
use http_body_util::Either;
use hyper::body::Incoming;
use ports::http_limits::STREAM_WINDOW;
use server::Member;
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;
use tonic::body::Body;

use crate::flow::Flow;
use crate::segments::PREFIX;

/// A request of at most so many bytes needs no reservation.
const SHORT: usize = 4 << 10;

/// The copies of a request that exist at a time: as received, as an entry, and in the buffer of the WAL.
const COPIES: usize = 3;

/// How long an admitted request may take to arrive while others wait for its memory.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

type Error = Box<dyn std::error::Error + Send + Sync>;
type Next = Option<Result<Frame<Bytes>, Error>>;

/// The body of any request. It is one type, since the code of some fifty methods is compiled for each.
pub(crate) struct RequestBody {
    /// The first bytes, and what followed them if that was no data.
    head: Bytes,
    after_head: Option<Box<Next>>,
    rest: Either<Incoming, Body>,
    timeout: Option<(Pin<Box<Sleep>>, Flow)>,
}

impl RequestBody {
    pub(crate) fn new(rest: Either<Incoming, Body>) -> RequestBody {
        RequestBody { head: Bytes::new(), after_head: None, rest, timeout: None }
    }

    /// The length of the first message, which is `limit` for a compressed one. None if there is no message.
    async fn message_length(&mut self, limit: usize) -> Option<usize> {
        while self.head.len() < PREFIX {
            match std::future::poll_fn(|context| Pin::new(&mut self.rest).poll_frame(context)).await {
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

/// Waits until there is memory for the one message of a request, of at most `limit` bytes. Hold the permit until the request
/// is executed.
pub(crate) async fn admit(
    member: &Member,
    request: &mut http::Request<RequestBody>,
    limit: usize,
) -> Result<Permit, Status> {
    // The JSON gateway has reserved the memory before it read the request.
    if matches!(request.body().rest, Either::Right(_)) {
        return Ok(Permit::default());
    }
    // tonic refuses a message that is missing or too long, without reading it.
    let Some(length) =
        request.body_mut().message_length(limit).await.filter(|length| (SHORT..=limit).contains(length))
    else {
        return Ok(Permit::default());
    };
    let flow = Flow::of(member, request.extensions(), b"");
    let reserve = flow.reserve(Resource::Requests, COPIES * length, length.min(STREAM_WINDOW as usize));
    let permit = Box::pin(reserve).await?;
    if request.body().head.len() < PREFIX + length {
        request.body_mut().timeout = Some((Box::pin(sleep(SEND_TIMEOUT)), flow));
    }
    Ok(permit)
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
        let next = Pin::new(&mut self.rest).poll_frame(context);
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
