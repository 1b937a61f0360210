//! Forwards calls of other clients with their metadata, without decoding messages.

use std::error::Error as _;
use std::sync::Arc;

use api::Method;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use tokio::time::{sleep, timeout};
use tonic::metadata::MetadataMap;
use tonic::{Code, ConnectError, Extensions, Request, Response, Status, Streaming};

use crate::pool::{Picked, Pool};
use crate::raw::Raw;
use crate::{ATTEMPTS, BACKOFF, Client, cause, path, rpc_words};

impl Client {
    /// Forwards a unary call. It is repeated at other endpoints if that is safe.
    ///
    /// # Errors
    /// The cluster refuses it, or cannot be reached within `dial_timeout`.
    pub fn forward<'a>(
        &'a self,
        method: Method,
        metadata: &'a MetadataMap,
        question: Bytes,
    ) -> BoxFuture<'a, Result<Response<Bytes>, Status>> {
        Box::pin(async move {
            let mut attempts = Attempts::new(self, method);
            loop {
                let picked = attempts.next().await?;
                let asked = async {
                    let request = with_metadata(metadata, question.clone());
                    self.grpc(&picked).await?.unary(request, path(method), Raw).await
                };
                match asked.await {
                    Ok(answer) => return Ok(answer),
                    Err(status) => attempts.failed(&picked, status).await?,
                }
            }
        })
    }

    /// Forwards a call with one request and a stream of answers.
    ///
    /// # Errors
    /// As [`Client::forward`].
    pub fn forward_answers<'a>(
        &'a self,
        method: Method,
        metadata: &'a MetadataMap,
        question: Bytes,
    ) -> BoxFuture<'a, Result<Streaming<Bytes>, Status>> {
        Box::pin(async move {
            let mut attempts = Attempts::new(self, method);
            loop {
                let picked = attempts.next().await?;
                let asked = async {
                    let request = with_metadata(metadata, question.clone());
                    self.grpc(&picked).await?.server_streaming(request, path(method), Raw).await
                };
                match asked.await {
                    Ok(answers) => return Ok(answers.into_inner()),
                    Err(status) => attempts.failed(&picked, status).await?,
                }
            }
        })
    }

    /// Forwards a stream of requests and its answers. It is not repeated.
    ///
    /// # Errors
    /// As [`Client::forward`].
    pub fn forward_stream<'a>(
        &'a self,
        method: Method,
        metadata: &'a MetadataMap,
        questions: BoxStream<'static, Bytes>,
    ) -> BoxFuture<'a, Result<Streaming<Bytes>, Status>> {
        Box::pin(async move {
            let mut attempts = Attempts::new(self, method);
            let picked = attempts.next().await?;
            let asked = async {
                let request = with_metadata(metadata, questions);
                self.grpc(&picked).await?.streaming(request, path(method), Raw).await
            };
            match asked.await {
                Ok(answers) => Ok(answers.into_inner()),
                Err(status) => Err(attempts.note_failure(&picked, status).await),
            }
        })
    }
}

fn with_metadata<T>(metadata: &MetadataMap, message: T) -> Request<T> {
    Request::from_parts(metadata.clone(), Extensions::default(), message)
}

/// The attempts for a call, at one endpoint after the other.
struct Attempts<'a> {
    client: &'a Client,
    pool: Arc<Pool>,
    method: Method,
    made: usize,
}

impl<'a> Attempts<'a> {
    fn new(client: &'a Client, method: Method) -> Attempts<'a> {
        Attempts { client, pool: client.pool(), method, made: 0 }
    }

    async fn next(&mut self) -> Result<Picked, Status> {
        if self.made > 0 && self.made.is_multiple_of(self.pool.names().len() / 2 + 1) {
            sleep(BACKOFF).await;
        }
        self.made += 1;
        let limit = self.client.inner.settings.dial_timeout;
        timeout(limit, self.pool.pick()).await.map_err(|_| Status::unavailable(self.pool.trouble()))
    }

    /// Records a failed attempt.
    ///
    /// # Errors
    /// The call must not be repeated.
    async fn failed(&self, picked: &Picked, status: Status) -> Result<(), Status> {
        let is_unsent = was_not_sent(&status);
        let status = self.note_failure(picked, status).await;
        let may_retry = match status.code() {
            // Such as wrong TLS settings, which no retry corrects.
            Code::FailedPrecondition => false,
            code => is_unsent || code == Code::Unavailable && self.method.is_repeatable(),
        };
        if self.made < ATTEMPTS && may_retry { Ok(()) } else { Err(status) }
    }

    /// Reports a failure, and replaces the connection if it broke. Returns the status for the caller.
    async fn note_failure(&self, picked: &Picked, status: Status) -> Status {
        let status = match cause(&status) {
            Some(cause) => {
                let words = format!("error reading from server: {cause}");
                self.pool.lost(picked, cause);
                match self.pool.lacks_tls(picked).await {
                    Some(words) => Status::failed_precondition(words),
                    None => Status::unavailable(words),
                }
            }
            // Without the headers of the answer.
            None => Status::with_details(
                status.code(),
                status.message(),
                Bytes::copy_from_slice(status.details()),
            ),
        };
        self.client.note(self.method, self.made - 1, &rpc_words(&status));
        status
    }
}

/// Whether a request was certainly not sent, so that it may be repeated whatever it is.
fn was_not_sent(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        let is_canceled = error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled);
        if is_canceled || error.is::<ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}
