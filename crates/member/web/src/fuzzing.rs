//! Reads any bytes as JSON, for fuzz targets and for the test that repeats their corpus.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_util::StreamExt as _;
use http_body::{Body, Frame};

use crate::json::Reading;

/// The longest JSON value that is read, in bytes.
const LIMIT: usize = 4096;

/// Reads `input` as the body of a request, and writes the messages as JSON again. The first byte selects the
/// method, the second the size of the pieces in which the body arrives.
///
/// # Panics
/// The result depends on how the body is split, or the JSON that was written does not parse to the same
/// messages.
pub fn json(input: &[u8]) {
    let [method, size, body @ ..] = input else { return };
    let parser = Reading::nth(usize::from(*method), LIMIT);
    let whole = messages(&parser, [Bytes::copy_from_slice(body)]);
    let pieces = messages(&parser, body.chunks(usize::from(*size) + 1).map(Bytes::copy_from_slice));
    // The error for a value that is too long depends on the pieces.
    if body.len() <= LIMIT {
        assert_eq!(whole, pieces);
    }
    for message in whole.0 {
        // `written` converts the encoded message back to JSON.
        let text = parser.written(&message).expect("what was read can be written");
        assert_eq!(messages(&parser, [Bytes::from(text)]).0, [message]);
    }
}

/// The messages of a body, and the error after the last one, if there is one.
fn messages(parser: &Reading<'_>, pieces: impl IntoIterator<Item = Bytes>) -> (Vec<Bytes>, Option<String>) {
    let mut body = parser.requests(Pieces(pieces.into_iter().collect()));
    let mut all = Vec::new();
    loop {
        match body.poll_next_unpin(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Some(Ok(message))) => all.push(message),
            Poll::Ready(Some(Err(status))) => return (all, Some(status.message().to_owned())),
            Poll::Ready(None) => return (all, None),
            Poll::Pending => unreachable!("nobody is waited for"),
        }
    }
}

/// A body that arrives in pieces.
struct Pieces(VecDeque<Bytes>);

impl Body for Pieces {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.pop_front().map(|piece| Ok(Frame::data(piece))))
    }
}

#[cfg(test)]
mod tests {
    /// The corpus of tests/simulation/fuzz.
    #[test]
    fn json_of_the_corpus_is_read_or_refused() {
        testkit::corpus("json", super::json);
    }
}
