//! Forwards encoded requests to the cluster, and applies the namespace to those with keys.

use std::sync::Arc;

use api::{Method, UnaryRequest};
use bytes::Bytes;
use client::Client;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use tonic::metadata::MetadataMap;
use tonic::{Status, Streaming};

use crate::namespace::{Namespace, RequestWithKeys, ResponseWithKeys};
use crate::seen::{Seen, header_of};

/// A stream of encoded messages, in either direction of a call.
pub(crate) type MessageStream = BoxStream<'static, Result<Bytes, Status>>;

/// The cluster behind the proxy.
#[derive(Clone)]
pub(crate) struct Upstream {
    /// The client of the first thread. Other threads have their own: see [`Upstream::nearest`].
    pub(crate) client: Client,
    pub(crate) namespace: Namespace,
    pub(crate) seen: Arc<Seen>,
    /// `--max-send-bytes`.
    pub(crate) max_send: usize,
}

impl Upstream {
    /// The client whose connections belong to the calling thread.
    pub(crate) fn nearest(&self) -> Client {
        crate::shards::client().unwrap_or_else(|| self.client.clone())
    }

    /// Forwards a request unchanged.
    ///
    /// # Errors
    /// The request is too large, or the cluster returns an error or cannot be reached.
    pub(crate) async fn pass(
        &self,
        method: Method,
        metadata: &MetadataMap,
        request: Bytes,
    ) -> Result<Bytes, Status> {
        if request.len() > self.max_send {
            let size = request.len();
            let most = self.max_send;
            return Err(Status::resource_exhausted(format!(
                "trying to send message larger than max ({size} vs. {most})"
            )));
        }
        let response = self.nearest().forward(method, metadata, request).await?.into_inner();
        // `seen` tracks the newest revision that the proxy has returned, so that its cache and its watches
        // never present an older revision as the current one.
        self.seen.note(&header_of(&response));
        Ok(response)
    }

    /// Forwards a request with keys.
    ///
    /// # Errors
    /// As those of [`Upstream::pass`].
    pub(crate) async fn forward_with_keys<Q: RequestWithKeys + UnaryRequest<Response: ResponseWithKeys>>(
        &self,
        metadata: &MetadataMap,
        request: Bytes,
    ) -> Result<Bytes, Status> {
        let request = self.namespace.request::<Q>(request)?;
        self.namespace.response::<Q::Response>(self.pass(Q::METHOD, metadata, request).await?)
    }

    /// Forwards a request for a stream of responses, without waiting for the first.
    pub(crate) fn stream(&self, method: Method, metadata: MetadataMap, request: Bytes) -> MessageStream {
        let client = self.nearest();
        let opened = async move {
            client.forward_server_stream(method, &metadata, request).await.map(with_client_errors)
        };
        stream::once(opened).try_flatten().boxed()
    }

    /// As [`Upstream::stream`], for a request with keys.
    pub(crate) fn stream_keys<Q: RequestWithKeys, A: ResponseWithKeys>(
        &self,
        method: Method,
        metadata: MetadataMap,
        request: Bytes,
    ) -> Result<MessageStream, Status> {
        let request = self.namespace.request::<Q>(request)?;
        let namespace = self.namespace.clone();
        let responses = self.stream(method, metadata, request);
        Ok(responses.map(move |response| namespace.response::<A>(response?)).boxed())
    }

    /// Forwards a bidirectional stream. The forwarded requests end when the client's stream ends or fails.
    pub(crate) fn forward_bidirectional(
        &self,
        method: Method,
        metadata: MetadataMap,
        requests: MessageStream,
    ) -> MessageStream {
        let client = self.nearest();
        let requests = requests.take_while(|request| std::future::ready(request.is_ok()));
        let requests = requests.filter_map(|request| std::future::ready(request.ok())).boxed();
        let opened =
            async move { client.forward_stream(method, &metadata, requests).await.map(with_client_errors) };
        stream::once(opened).try_flatten().boxed()
    }
}

/// Converts the errors of a stream from the cluster. A status loses the metadata of the upstream connection.
/// A broken connection becomes `Unavailable`, so that clients reopen the stream.
fn with_client_errors(responses: Streaming<Bytes>) -> MessageStream {
    let convert = |status: Status| match std::error::Error::source(&status) {
        Some(cause) => Status::unavailable(format!("error reading from server: {cause}")),
        None => Status::new(status.code(), status.message()),
    };
    responses.map_err(convert).boxed()
}

/// The names of the metadata entries that carry a client's credentials.
pub(crate) const CREDENTIALS: [&str; 2] = ["token", "authorization"];

/// True if a call has credentials.
pub(crate) fn has_credentials(metadata: &MetadataMap) -> bool {
    CREDENTIALS.iter().any(|name| metadata.contains_key(*name))
}
