//! The responses of a call as a body of JSON.

use std::pin::Pin;
use std::task::{Context, Poll};

use http_body::{Body, Frame};
use hyper::body::Bytes;
use tonic::Status;

use crate::json::call::{JsonResponses, Piece};
use crate::json::refusal;

/// An HTTP body with the responses of a call. A stream has a line `{"result": …}` for each response, and a
/// last line `{"error": …}` if it fails. A unary call has only its response. An error in the middle of a
/// response aborts the body, so that no client mistakes a part for the whole. Over HTTP/1.1 each response is
/// one chunk, since some clients parse chunk by chunk.
pub(super) struct Results {
    /// The first piece of JSON text, which the caller has read already to choose the HTTP status.
    first: Option<Piece>,
    /// The remaining responses, or None after the last one.
    responses: Option<JsonResponses>,
    is_stream: bool,
    /// Whether a response has begun, and its last piece has not been sent.
    is_within_response: bool,
}

impl Results {
    /// A body that yields `first`, and then the remaining pieces of `responses`.
    pub(super) fn new(first: Option<Piece>, responses: JsonResponses, is_stream: bool) -> Self {
        Self { first, responses: Some(responses), is_stream, is_within_response: false }
    }

    /// Converts a piece of a response, or an error, to the next bytes of the body.
    fn text(&mut self, piece: Result<Piece, Status>) -> Result<Bytes, Status> {
        let Piece { text, is_last, total } = match piece {
            Ok(piece) => piece,
            Err(status) => {
                self.responses = None;
                return if self.is_within_response {
                    Err(status)
                } else {
                    Ok(refusal::in_stream(&status).into())
                };
            }
        };
        let is_first = !std::mem::replace(&mut self.is_within_response, !is_last);
        let (opening, closing): (&[u8], &[u8]) =
            if self.is_stream { (b"{\"result\":", b"}\n") } else { (b"", b"") };
        // The first piece of a long response carries its `total` length. `begin` announces that length to the
        // connection, so that all pieces of the response form one HTTP chunk or one WebSocket frame. The
        // frame's length excludes the final newline, which a WebSocket message does not have.
        if let Some(total) = total
            && let Some(responses) = &self.responses
        {
            if let Some(chunk) = &responses.chunk {
                chunk.begin(opening.len() + total + closing.len());
            } else if let Some(frame) = &responses.frame {
                frame.begin(opening.len() + total + closing.trim_ascii_end().len());
            }
        }
        if !self.is_stream {
            // A unary call ends with the last piece of its only response.
            self.responses.take_if(|_| is_last);
            return Ok(text.into());
        }
        Ok([if is_first { opening } else { b"" }, &text, if is_last { closing } else { b"" }].concat().into())
    }
}

impl Body for Results {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let piece = match self.first.take() {
            Some(first) => Some(Ok(first)),
            None => match &mut self.responses {
                Some(responses) => std::task::ready!(responses.poll_next(context)),
                None => None,
            },
        };
        Poll::Ready(piece.map(|piece| self.text(piece).map(Frame::data)))
    }
}
