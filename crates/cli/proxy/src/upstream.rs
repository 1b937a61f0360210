//! Calls to the cluster.

use std::sync::Arc;

use api::{Method, UnaryRequest};
use bytes::Bytes;
use client::Client;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use tonic::metadata::MetadataMap;
use tonic::{Status, Streaming};

use crate::namespace::{Inward, Namespace, Outward};
use crate::seen::{Seen, header_of};

/// The encoded answers of a call.
pub(crate) type Answers = BoxStream<'static, Result<Bytes, Status>>;

/// The cluster behind the proxy.
#[derive(Clone)]
pub(crate) struct Upstream {
    /// That of the first thread.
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
    /// Those of the cluster, or it cannot be reached.
    pub(crate) async fn pass(
        &self,
        method: Method,
        metadata: &MetadataMap,
        question: Bytes,
    ) -> Result<Bytes, Status> {
        if question.len() > self.max_send {
            let (size, most) = (question.len(), self.max_send);
            return Err(Status::resource_exhausted(format!(
                "trying to send message larger than max ({size} vs. {most})"
            )));
        }
        let answer = self.nearest().forward(method, metadata, question).await?.into_inner();
        self.seen.note(&header_of(&answer));
        Ok(answer)
    }

    /// Forwards a request with keys.
    ///
    /// # Errors
    /// As those of [`Upstream::pass`].
    pub(crate) async fn ask<Q: Inward + UnaryRequest<Response: Outward>>(
        &self,
        metadata: &MetadataMap,
        question: Bytes,
    ) -> Result<Bytes, Status> {
        let question = self.namespace.request::<Q>(question)?;
        self.namespace.answer::<Q::Response>(self.pass(Q::METHOD, metadata, question).await?)
    }

    /// Forwards a request for a stream of answers, without waiting for the first.
    pub(crate) fn stream(&self, method: Method, metadata: MetadataMap, question: Bytes) -> Answers {
        let client = self.nearest();
        let opened = async move { client.forward_answers(method, &metadata, question).await.map(plain) };
        stream::once(opened).try_flatten().boxed()
    }

    /// As [`Upstream::stream`], for a request with keys.
    pub(crate) fn stream_keys<Q: Inward, A: Outward>(
        &self,
        method: Method,
        metadata: MetadataMap,
        question: Bytes,
    ) -> Result<Answers, Status> {
        let question = self.namespace.request::<Q>(question)?;
        let namespace = self.namespace.clone();
        let answers = self.stream(method, metadata, question);
        Ok(answers.map(move |answer| namespace.answer::<A>(answer?)).boxed())
    }

    /// Forwards a stream of requests. It ends with the client's stream.
    pub(crate) fn converse(&self, method: Method, metadata: MetadataMap, questions: Answers) -> Answers {
        let client = self.nearest();
        let questions = questions.take_while(|question| std::future::ready(question.is_ok()));
        let questions = questions.filter_map(|question| std::future::ready(question.ok())).boxed();
        let opened = async move { client.forward_stream(method, &metadata, questions).await.map(plain) };
        stream::once(opened).try_flatten().boxed()
    }
}

/// A stream of answers from the cluster. Its status loses the headers of the connection. If the connection broke, the code
/// makes clients open the stream again.
fn plain(answers: Streaming<Bytes>) -> Answers {
    let convert = |status: Status| match std::error::Error::source(&status) {
        Some(cause) => Status::unavailable(format!("error reading from server: {cause}")),
        None => Status::new(status.code(), status.message()),
    };
    answers.map_err(convert).boxed()
}

/// The metadata with a client's credentials.
pub(crate) const CREDENTIALS: [&str; 2] = ["token", "authorization"];

/// True if a call has credentials.
pub(crate) fn has_credentials(metadata: &MetadataMap) -> bool {
    CREDENTIALS.iter().any(|name| metadata.contains_key(*name))
}
