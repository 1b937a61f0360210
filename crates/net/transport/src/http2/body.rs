//! The body of a request.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;

use super::credit::{Credit, Owed};

/// The body of a request over any version of HTTP.
pub struct RequestBody {
    /// The data that arrived with the head or were put back, until they are read.
    first: Bytes,
    rest: Rest,
}

/// The source of the data after `first`.
enum Rest {
    Nothing,
    /// An open stream, and the bytes that are left of its `content-length`. A stream begins with a small
    /// window, which is enlarged once the handler reads the body. The third field tracks that enlargement,
    /// and is `None` after it.
    Http2(RecvStream, Option<u64>, Option<Owed>),
    Http1(Box<Incoming>),
}

/// Reads the next data of a stream, and releases as many bytes of its window, so that the client can send
/// more.
fn poll_data(stream: &mut RecvStream, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
    stream.poll_data(context).map_ok(|data| {
        // This fails only if the stream has ended.
        let _ = stream.flow_control().release_capacity(data.len());
        data
    })
}

impl RequestBody {
    /// Returns the whole body, if it has arrived together with the head and `wanted` returns true for it.
    pub fn take_whole_if(&mut self, wanted: impl FnOnce(&[u8]) -> bool) -> Option<Bytes> {
        (matches!(self.rest, Rest::Nothing) && wanted(&self.first)).then(|| std::mem::take(&mut self.first))
    }

    /// The bytes that h2 has received on the stream, and that were not read yet.
    pub(crate) fn buffered(&mut self) -> usize {
        if let Rest::Http2(stream, ..) = &mut self.rest { stream.flow_control().used_capacity() } else { 0 }
    }

    /// Prepends data that were already read from the body, so that they are read again.
    pub(crate) fn put_back(&mut self, mut data: Vec<u8>) {
        data.extend_from_slice(&self.first);
        self.first = data.into();
    }

    pub(crate) fn http1(body: Incoming) -> RequestBody {
        RequestBody { first: Bytes::new(), rest: Rest::Http1(Box::new(body)) }
    }

    pub(super) fn http2(mut stream: RecvStream, headers: &HeaderMap, credit: &Arc<Credit>) -> RequestBody {
        let mut next = || match poll_data(&mut stream, &mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Some(Ok(data))) => data,
            // Nothing has arrived, or the stream has failed. An error is not lost, since the next poll
            // returns it again.
            _ => Bytes::new(),
        };
        let first = next();
        if stream.is_end_stream() {
            return RequestBody { first, rest: Rest::Nothing };
        }
        let length = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
        let left = length.map(|length| length.saturating_sub(first.len() as u64));
        let rest = Rest::Http2(stream, left, Some(Owed::new(credit)));
        RequestBody { first, rest }
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if !self.first.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.first)))));
        }
        match &mut self.rest {
            Rest::Nothing => Poll::Ready(None),
            Rest::Http2(stream, left, owed) => Poll::Ready(ready!(poll_data(stream, context)).map(|data| {
                let data = data.map_err(io::Error::other)?;
                *left = left.map(|left| left.saturating_sub(data.len() as u64));
                // `grant_after` counts the bytes that were read, and returns true once it has enlarged the
                // window. `owed` is then cleared.
                owed.take_if(|owed| owed.grant_after(data.len(), stream));
                Ok(Frame::data(data))
            })),
            Rest::Http1(body) => Pin::new(&mut **body).poll_frame(context).map_err(io::Error::other),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_empty()
            && match &self.rest {
                Rest::Nothing => true,
                Rest::Http2(stream, ..) => stream.is_end_stream(),
                Rest::Http1(body) => body.is_end_stream(),
            }
    }

    fn size_hint(&self) -> SizeHint {
        let left = match &self.rest {
            Rest::Nothing => Some(0),
            Rest::Http2(_, left, _) => *left,
            Rest::Http1(body) => return body.size_hint(),
        };
        left.map_or_else(SizeHint::default, |left| {
            SizeHint::with_exact(left.saturating_add(self.first.len() as u64))
        })
    }
}
