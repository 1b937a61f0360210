//! Wraps the body of a streaming response, so that the call is counted as handled only after its last
//! message.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Frame, SizeHint};
use tonic::Code;
use tonic::body::Body;

use super::message::write_plain;
use super::method::{MethodCounters, code_in};
use super::observer::Observer;

/// The body of a streaming response. If it is dropped before its end, the client has canceled the call.
pub(crate) struct OpenCall {
    body: Body,
    method: Arc<MethodCounters>,
    began: Instant,
    is_over: bool,
    /// Counts the sent messages of a server-streaming method. `None` for bidirectional streams, whose
    /// services count their own.
    messages: Option<MessageCounter>,
    observer: Option<Arc<dyn Observer>>,
}

impl OpenCall {
    pub(crate) fn new(
        body: Body,
        method: Arc<MethodCounters>,
        began: Instant,
        observer: Option<Arc<dyn Observer>>,
    ) -> Self {
        let messages = method.is_server_stream().then(MessageCounter::default);
        Self { body, method, began, is_over: false, messages, observer }
    }

    fn end(&mut self, code: Code, headers: Option<&HeaderMap>) {
        if !std::mem::replace(&mut self.is_over, true) {
            let took = self.began.elapsed();
            self.method.handled(code, took);
            if let Some(observer) = self.observer.take() {
                observer.ended(code, headers, took);
            }
        }
    }
}

impl http_body::Body for OpenCall {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let mut frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(trailers) = frame.as_mut().and_then(|frame| frame.as_mut().ok()?.trailers_mut()) {
            // Removes the needless percent-encoding that tonic adds to `grpc-message`.
            write_plain(trailers);
        }
        match &frame {
            Some(Ok(frame)) => {
                if let Some(trailers) = frame.trailers_ref() {
                    self.end(code_in(trailers), Some(trailers));
                } else if let (Some(data), Some(messages)) = (frame.data_ref(), &mut self.messages) {
                    let sent = messages.count_messages(data);
                    self.method.messages.sent.inc_by(sent);
                }
            }
            Some(Err(status)) => self.end(status.code(), None),
            None => self.end(Code::Ok, None),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.end(Code::Cancelled, None);
    }
}

/// Counts the gRPC messages in a body, however the messages are split across frames. Five bytes precede each
/// message: whether it is compressed, and its length.
#[derive(Default)]
struct MessageCounter {
    prefix: [u8; 5],
    prefix_len: usize,
    /// Bytes of the message under way that are still to come.
    left: usize,
}

impl MessageCounter {
    /// Consumes `data`, the next bytes of the body, and returns the number of messages whose five-byte prefix
    /// is completed in it.
    fn count_messages(&mut self, mut data: &[u8]) -> u64 {
        let mut begun = 0;
        loop {
            let skipped = self.left.min(data.len());
            self.left -= skipped;
            data = &data[skipped..];
            let Some((&byte, rest)) = data.split_first() else { return begun };
            self.prefix[self.prefix_len] = byte;
            self.prefix_len += 1;
            data = rest;
            if self.prefix_len == self.prefix.len() {
                let [_, length @ ..] = self.prefix;
                (self.left, self.prefix_len) = (u32::from_be_bytes(length) as usize, 0);
                begun += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_in_pieces_of_any_size() {
        let mut body = Vec::new();
        for length in [0_usize, 1, 300, 0, 7] {
            body.push(0);
            body.extend_from_slice(&(length as u32).to_be_bytes());
            body.resize(body.len() + length, 0xff);
        }
        for cut in 1..=body.len() {
            let mut counter = MessageCounter::default();
            let count: u64 = body.chunks(cut).map(|piece| counter.count_messages(piece)).sum();
            assert_eq!(count, 5, "in pieces of {cut}");
        }
    }
}
