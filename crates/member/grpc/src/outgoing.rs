//! Response bodies whose memory is reserved until it is written to the socket.
//!
//! tonic encodes a whole message before it sends the first byte, and knows nothing of the budget. So a long
//! response is a stream of encoded pieces. Each piece owns its reservation, which HTTP/2 releases by dropping
//! the piece. A body is polled only as fast as its client reads. If the client stops reading, the budget may
//! decide to cancel the response, and the crate `transport` then closes the body.

use admission::Permit;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::StreamBody;
use tonic::Status;
use tonic::body::Body;

/// The size of a piece in bytes. It is small enough that a piece is still in the processor's caches when the
/// kernel copies it to the socket.
pub(crate) const PIECE: usize = 64 << 10;

/// A body of encoded gRPC messages. An error in the stream ends the body, and becomes the status in its
/// trailers.
pub(crate) fn body(pieces: impl Stream<Item = Result<Bytes, Status>> + Send + 'static) -> Body {
    let frames = futures_util::stream::unfold(Some(Box::pin(pieces)), |pieces| async {
        let mut pieces = pieces?;
        Some(match pieces.next().await {
            Some(Ok(piece)) => (Ok(Frame::data(piece)), Some(pieces)),
            Some(Err(status)) => (trailers(&status), None),
            None => (trailers(&Status::ok("")), None),
        })
    });
    Body::new(StreamBody::new(frames.fuse()))
}

pub(crate) fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

/// Bytes that keep a reservation as long as any part of them exists.
struct Charged<R>(Bytes, R);

impl<R> AsRef<[u8]> for Charged<R> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Returns `bytes`, with `owner` kept alive until the last slice of them is dropped.
pub(crate) fn keeping(bytes: Bytes, owner: impl Send + 'static) -> Bytes {
    Bytes::from_owner(Charged(bytes, owner))
}

/// Ties a permit to a piece, after correcting the permit to the piece's size.
pub(crate) fn charge(piece: Bytes, mut permit: Permit) -> Bytes {
    permit.settle(piece.len());
    keeping(piece, permit)
}

/// A body of one piece.
pub(crate) fn whole(piece: Bytes, permit: Permit) -> Body {
    body(futures_util::stream::iter([Ok(charge(piece, permit))]))
}
