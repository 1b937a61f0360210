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
        let is_unprocessed = was_not_processed(&status);
        let status = self.note_failure(picked, status).await;
        let may_retry = match status.code() {
            // Such as wrong TLS settings, which no retry corrects.
            Code::FailedPrecondition => false,
            code => is_unprocessed || code == Code::Unavailable && self.method.is_repeatable(),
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

/// Whether a request was certainly not sent, or was refused by HTTP/2, so that it may be repeated whatever it is.
fn was_not_processed(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        let is_canceled = error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled);
        // A server's GOAWAY is the error only of the streams after the last one that it serves.
        let is_refused = error.downcast_ref::<h2::Error>().is_some_and(|error| {
            error.is_remote() && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM))
        });
        // The call that gets the last stream ID of a connection fails before its body is sent. h2 tells that only in words.
        let is_last = error.is::<h2::Error>() && error.to_string().ends_with("stream ID overflowed");
        if is_canceled || is_refused || is_last || error.is::<ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;
    use std::time::Duration;

    use h2::Reason;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::Settings;

    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const PRIORITY: u8 = 2;
    const RESET: u8 = 3;
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;

    fn frame(kind: u8, stream: u8, words: &[u32]) -> Vec<u8> {
        let head = [0, 0, 4 * words.len() as u8, kind, 0, 0, 0, 0, stream];
        head.into_iter().chain(words.iter().flat_map(|word| word.to_be_bytes())).collect()
    }

    /// Responds to the first of all requests with `first`, and to later ones with nothing. Each ends its connection.
    async fn serve(mut socket: TcpStream, first: Vec<u8>, requests: Arc<AtomicUsize>) -> io::Result<()> {
        socket.write_all(&frame(SETTINGS, 0, &[])).await?;
        let (mut preface, mut head) = ([0; 24], [0; 9]);
        socket.read_exact(&mut preface).await?;
        if !preface.starts_with(b"PRI") {
            return Ok(());
        }
        while head[3] != HEADERS {
            socket.read_exact(&mut head).await?;
            socket.read_exact(&mut vec![0; u16::from_be_bytes([head[1], head[2]]).into()]).await?;
        }
        if requests.fetch_add(1, Ordering::Relaxed) == 0 {
            socket.write_all(&first).await?;
        }
        socket.shutdown().await?;
        socket.read_to_end(&mut Vec::new()).await.map(drop)
    }

    #[tokio::test]
    async fn a_write_is_repeated_only_if_the_member_has_not_processed_it() {
        for (first, attempts) in [
            (frame(GOAWAY, 0, &[0, Reason::NO_ERROR.into()]), 2),
            (frame(RESET, 1, &[Reason::REFUSED_STREAM.into()]), 2),
            (frame(GOAWAY, 0, &[1, Reason::NO_ERROR.into()]), 1),
            (frame(GOAWAY, 0, &[1, Reason::INTERNAL_ERROR.into()]), 1),
            (frame(RESET, 1, &[Reason::CANCEL.into()]), 1),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let endpoints = vec![listener.local_addr().unwrap().to_string()];
            let requests = Arc::new(AtomicUsize::new(0));
            let (response, counter) = (first.clone(), Arc::clone(&requests));
            tokio::spawn(async move {
                while let Ok((socket, _)) = listener.accept().await {
                    tokio::spawn(serve(socket, response.clone(), Arc::clone(&counter)));
                }
            });
            let settings =
                Settings { endpoints, dial_timeout: Duration::from_secs(300), ..Settings::default() };
            let client = Client::connect(&settings).await.unwrap();
            let error = client.forward(Method::Put, &MetadataMap::new(), Bytes::new()).await.unwrap_err();
            assert_eq!(requests.load(Ordering::Relaxed), attempts, "{first:?}: {error}");
        }
    }

    /// Responds to each message with the status `NotFound`, and reports its stream. Leaves the client three stream IDs.
    async fn serve_last_streams(mut socket: TcpStream, streams: mpsc::Sender<u32>) -> io::Result<()> {
        let (mut preface, mut head) = ([0; 24], [0; 9]);
        socket.read_exact(&mut preface).await?;
        if !preface.starts_with(b"PRI") {
            return Ok(());
        }
        // h2 resets a stream that depends on itself, and continues with the IDs after it.
        let used = (i32::MAX - 6).to_be_bytes();
        let skip = [&[0, 0, 5, PRIORITY, 0][..], &used, &used, &[0]].concat();
        socket.write_all(&[frame(SETTINGS, 0, &[]), skip].concat()).await?;
        loop {
            socket.read_exact(&mut head).await?;
            socket.read_exact(&mut vec![0; u16::from_be_bytes([head[1], head[2]]).into()]).await?;
            if head[3] == DATA && head[2] > 0 {
                streams.send(u32::from_be_bytes(head[5..].try_into().unwrap())).unwrap();
                let status = b"\x88\x00\x0bgrpc-status\x015";
                socket.write_all(&[&[0, 0, 16, HEADERS, 5], &head[5..], status].concat()).await?;
            }
        }
    }

    #[tokio::test]
    async fn each_write_arrives_once_when_a_connection_runs_out_of_stream_ids() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoints = vec![listener.local_addr().unwrap().to_string()];
        let (sender, streams) = mpsc::channel();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve_last_streams(socket, sender.clone()));
            }
        });
        let settings = Settings { endpoints, dial_timeout: Duration::from_secs(300), ..Settings::default() };
        let client = Client::connect(&settings).await.unwrap();
        for _ in 0..6 {
            let status = client.forward(Method::Put, &MetadataMap::new(), Bytes::new()).await.unwrap_err();
            assert_eq!(status.code(), Code::NotFound, "{status}");
        }
        let streams = Vec::from_iter(streams.try_iter());
        assert!(streams.len() == 6 && streams[..5].contains(&(i32::MAX as u32 - 2)), "{streams:?}");
    }
}
