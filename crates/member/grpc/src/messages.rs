//! The encoded messages of a call, and gRPC's framing around them.

use api::codec::buffers;
use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt as _};
use http::{HeaderMap, HeaderValue};
use http_body_util::{BodyExt as _, Full};
use prost::Message;
use tonic::body::Body;
use tonic::codec::EncodeBody;
use tonic::{Response, Status};
use tonic_prost::ProstEncoder;

use crate::sections::{PREFIX, prefix};

/// The requests of a call as protobuf, without framing.
pub enum RequestMessages {
    /// The only request of a unary or server-streaming method.
    One(Bytes),
    /// The requests of a bidirectional stream.
    Stream(BoxStream<'static, Result<Bytes, Status>>),
}

/// The responses of a call as protobuf.
pub enum ResponseMessages {
    /// A whole response, without framing.
    One(Bytes),
    /// A stream, or a long response in pieces. Each message has gRPC's length prefix, and the trailers
    /// have the status.
    Stream(Body),
}

/// An extension of a request, by which a caller other than a gRPC client (the JSON gateway) asks for
/// previews. Each response of the call then either lies within one frame of the body, or is announced by
/// [`PREVIEW`] and sent twice. So the caller can read any response twice without buffering it.
#[derive(Clone, Copy)]
pub struct WantsPreviews;

/// A marker in place of a message's prefix. It announces that the next response is sent twice.
pub const PREVIEW: [u8; PREFIX] = [2, 0, 0, 0, 0];

fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

impl RequestMessages {
    /// Decodes the only request.
    pub(crate) fn into_one<M: Message + Default>(self) -> Result<M, Status> {
        match self {
            Self::One(bytes) => decode(bytes),
            Self::Stream(_) => Err(Status::internal("the method accepts one request, not a stream")),
        }
    }

    /// Decodes the requests as they arrive.
    pub(crate) fn into_stream<M: Message + Default + 'static>(self) -> BoxStream<'static, Result<M, Status>> {
        match self {
            Self::One(bytes) => futures_util::stream::iter([decode(bytes)]).boxed(),
            Self::Stream(messages) => messages.map(|bytes| decode(bytes?)).boxed(),
        }
    }
}

/// A message with gRPC's framing.
pub(crate) fn framed(message: &impl Message) -> Result<Bytes, Status> {
    let length = message.encoded_len();
    let mut framed = Vec::with_capacity(PREFIX + length);
    framed.extend(prefix(length)?);
    message.encode_raw(&mut framed);
    Ok(framed.into())
}

/// Refuses a message of more than `limit` bytes, with the error message of Go's gRPC library.
pub(crate) fn check_length(length: usize, limit: usize) -> Result<(), Status> {
    if length <= limit {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!("grpc: received message larger than max ({length} vs. {limit})")))
}

/// What the function of an RPC has produced.
pub(crate) enum RpcOutput {
    /// A whole response. Its first [`PREFIX`] bytes are gRPC's framing. gRPC sends all of the bytes and the
    /// JSON gateway skips the framing, so neither has to copy the response.
    Message(Bytes),
    /// Like `Message`, with headers for the response.
    WithMetadata(Bytes, Box<HeaderMap>),
    /// Responses that are framed already.
    Body(Body),
}

impl RpcOutput {
    /// A response of exactly `length` bytes, which `write` appends.
    pub(crate) fn written(
        length: usize,
        write: impl FnOnce(&mut BytesMut) -> Result<(), Status>,
    ) -> Result<Self, Status> {
        let prefix = prefix(length)?;
        let mut framed = BytesMut::with_capacity(PREFIX + length);
        framed.put_slice(&prefix);
        write(&mut framed)?;
        assert_eq!(framed.len(), PREFIX + length, "a response has the length that it announces");
        Ok(Self::Message(framed.freeze()))
    }

    pub(crate) fn message(message: &impl Message) -> Result<Self, Status> {
        Self::written(message.encoded_len(), |buffer| {
            message.encode_raw(buffer);
            Ok(())
        })
    }

    /// A response with its metadata.
    pub(crate) fn response(response: Response<impl Message>) -> Result<Self, Status> {
        let (metadata, message, _) = response.into_parts();
        Ok(match Self::message(&message)? {
            Self::Message(framed) if !metadata.is_empty() => {
                Self::WithMetadata(framed, Box::new(metadata.into_headers()))
            }
            output => output,
        })
    }

    pub(crate) fn stream<M: Message + 'static>(
        messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
    ) -> Self {
        let encoder = ProstEncoder::<M>::new(buffers());
        Self::Body(Body::new(EncodeBody::new_server(encoder, messages, None, Default::default(), None)))
    }
}

/// The gRPC body of a successful call with one framed response.
pub(crate) fn unary_body(framed: Bytes) -> Body {
    let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
    Body::new(Full::new(framed).with_trailers(std::future::ready(Some(Ok(trailers)))))
}
