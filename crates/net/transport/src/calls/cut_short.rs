//! Interrupts a streaming response with a gRPC status, for example at its deadline.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::{Body as _, Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;

use super::message::write_plain;

/// Wraps a response so that, once the future `end` completes, its body stops and its trailers carry the
/// status that `end` has returned.
pub fn cut_short(
    response: Response<Body>,
    end: impl Future<Output = Status> + Send + 'static,
) -> Response<Body> {
    // A refused call has no body.
    if response.body().is_end_stream() {
        return response;
    }
    response.map(|body| Body::new(CutShort { body, end: Some(Box::pin(end)) }))
}

struct CutShort {
    body: Body,
    /// The future that interrupts the body; `None` once it has completed.
    end: Option<Pin<Box<dyn Future<Output = Status> + Send>>>,
}

impl http_body::Body for CutShort {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(end) = &mut self.end else { return Poll::Ready(None) };
        if let Poll::Ready(status) = end.as_mut().poll(context) {
            self.end = None;
            // This frees what the call holds, such as its watchers, at once.
            self.body = Body::empty();
            let mut trailers = HeaderMap::new();
            return Poll::Ready(match status.add_header(&mut trailers) {
                Ok(()) => {
                    // Removes the needless percent-encoding that tonic applies to the status message.
                    write_plain(&mut trailers);
                    Some(Ok(Frame::trailers(trailers)))
                }
                Err(status) => Some(Err(status)),
            });
        }
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.end.is_none() || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
