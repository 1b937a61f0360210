//! Forwards the calls of a proxy's clients with their metadata, without decoding the messages.

use api::Method;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Response, Status, Streaming};

use crate::attempts::Attempts;
use crate::raw::Raw;
use crate::{Client, Error, path};

impl Client {
    /// Forwards a unary call. The call is retried at other endpoints if repeating it is safe. The codec `Raw`
    /// passes the messages through as bytes.
    ///
    /// # Errors
    /// The cluster refuses the call, or cannot be reached within `dial_timeout`.
    pub fn forward<'a>(
        &'a self,
        method: Method,
        metadata: &'a MetadataMap,
        message: Bytes,
    ) -> BoxFuture<'a, Result<Response<Bytes>, Status>> {
        let attempt = move |connection| {
            let request = with_metadata(metadata, message.clone());
            async move { self.grpc(&connection).await?.unary(request, path(method), Raw).await }
        };
        Box::pin(async move { Attempts::forwarded(self, method).run(attempt).await.map_err(status) })
    }

    /// Forwards a call with one request and a stream of responses.
    ///
    /// # Errors
    /// The same as for [`Client::forward`].
    pub fn forward_server_stream<'a>(
        &'a self,
        method: Method,
        metadata: &'a MetadataMap,
        message: Bytes,
    ) -> BoxFuture<'a, Result<Streaming<Bytes>, Status>> {
        self.forward_stream(method, metadata, Box::pin(stream::iter([message])))
    }

    /// Forwards a stream of requests and its responses.
    ///
    /// # Errors
    /// The same as for [`Client::forward`].
    pub fn forward_stream<'a>(
        &'a self,
        method: Method,
        metadata: &'a MetadataMap,
        requests: BoxStream<'static, Bytes>,
    ) -> BoxFuture<'a, Result<Streaming<Bytes>, Status>> {
        let attempt =
            move |connection, requests| self.stream_at(connection, method, with_metadata(metadata, requests));
        Box::pin(
            async move { Attempts::forwarded(self, method).open(requests, attempt).await.map_err(status) },
        )
    }
}

fn with_metadata<T>(metadata: &MetadataMap, message: T) -> Request<T> {
    Request::from_parts(metadata.clone(), Extensions::default(), message)
}

/// Converts this client's error into the status that the proxy returns to its own client.
fn status(error: Error) -> Status {
    match error {
        Error::Refused(status) => status,
        Error::Settings(message) => Status::failed_precondition(message),
        Error::Late => Status::deadline_exceeded(error.to_string()),
    }
}
