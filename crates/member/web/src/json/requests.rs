//! Converts the body of a request from JSON values to protobuf messages.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use admission::StreamBuffer;
use bytes::Bytes;
use futures_util::Stream;
use http_body::Body;
use prost_reflect::MessageDescriptor;
use tonic::Status;

use crate::json::split::{Splitter, Text};
use crate::json::{admitted, translate};

/// The messages in a body of JSON values.
pub(crate) struct Requests<B> {
    /// The HTTP body, or None once it has ended.
    body: Option<B>,
    /// Splits the bytes of the body into JSON values.
    values: Splitter,
    kind: MessageDescriptor,
    /// The memory reservation of a stream. It is None for a single value, whose body reserves its own memory.
    buffer: Option<StreamBuffer>,
}

impl<B> Requests<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::error::Error + Send + Sync + 'static,
{
    /// Reads JSON values of up to `limit` bytes from `body`, each as a message of the type `kind`.
    pub(super) fn new(body: B, kind: MessageDescriptor, limit: usize) -> Self {
        Self { body: Some(body), values: Splitter::new(limit), kind, buffer: None }
    }

    /// Makes the stream reserve the memory of its longest value in `buffer`. The stream then fails if there
    /// is no room.
    pub(super) fn within(self, buffer: StreamBuffer) -> Self {
        Self { buffer: Some(buffer), ..self }
    }

    /// The first value; `null` if there is none.
    pub(super) async fn first(mut self) -> Result<Text, Status> {
        let first = std::future::poll_fn(|context| self.poll_value(context)).await;
        first.unwrap_or(Ok(Text { bytes: Bytes::from_static(b"null"), parsed: 0 }))
    }

    fn poll_value(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Text, Status>>> {
        loop {
            match self.values.next() {
                Ok(Some(value)) => return Poll::Ready(Some(Ok(value))),
                Ok(None) => {}
                Err(status) => return Poll::Ready(Some(Err(status))),
            }
            if let Some(buffer) = &mut self.buffer {
                // Reserve memory for the bytes of the value that has not arrived in full yet.
                buffer.fit(self.values.incomplete()).map_err(admitted::refusal)?;
            }
            let Some(body) = &mut self.body else { return Poll::Ready(None) };
            match ready!(Pin::new(body).poll_frame(context)) {
                Some(Ok(frame)) => {
                    if let Ok(piece) = frame.into_data() {
                        self.values.push(&piece);
                    }
                }
                Some(Err(error)) => {
                    self.body = None;
                    // The status keeps the error as its source, by which the metrics distinguish a failed
                    // connection from an invalid message.
                    return Poll::Ready(Some(Err(Status::from_error(Box::new(error)))));
                }
                None => {
                    self.body = None;
                    return Poll::Ready(self.values.finish().transpose());
                }
            }
        }
    }

    fn encode(&mut self, value: &Text) -> Result<Bytes, Status> {
        if let Some(buffer) = &mut self.buffer {
            // `parsed` is an estimate of the memory that parsing this value needs.
            buffer.fit(value.parsed).map_err(admitted::refusal)?;
        }
        translate::to_protobuf(&self.kind, &value.bytes)
    }
}

impl<B> Stream for Requests<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::error::Error + Send + Sync + 'static,
{
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Poll::Ready(ready!(self.poll_value(context)).map(|value| self.encode(&value?)))
    }
}
