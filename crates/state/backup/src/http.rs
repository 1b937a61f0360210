//! The HTTP client for buckets. The library `object_store` implements the buckets' protocols. This module
//! handles connections, proxies and certificates, with the TLS client that the rest of Cairn uses.

use std::error::Error as StdError;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream;
use http::header::{IF_NONE_MATCH, PROXY_AUTHORIZATION, USER_AGENT};
use http::{HeaderValue, Method, StatusCode, Uri};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector as TcpConnector};
use hyper_util::client::legacy::{Client, Error as ClientFailure};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpResponseBody, HttpService,
};
use tls::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::timeout;
use tower_service::Service;

use crate::proxy::{Proxies, Proxy, host};

/// The timeout for a connection, including its TLS handshake.
const CONNECT: Duration = Duration::from_secs(10);

/// How long a request may make no progress. There is no limit for its whole duration.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the request that completes a multipart upload may make no progress. Joining the parts may last
/// minutes.
const COMPLETION: Duration = Duration::from_secs(600);

/// The bytes of a request that sockets may buffer. Their progress cannot be observed, so the timeout is
/// extended by the time to send them.
const BUFFERED: usize = 4 << 20;
/// The lowest assumed rate of an upload, in bytes per second.
const MIN_BYTES_PER_SECOND: usize = 100_000;

/// The size of the pieces in which a request's body is sent. Each piece that the connection accepts counts as
/// progress.
const PIECE: usize = 64 << 10;

/// The advice for an operator who has no AWS credentials.
const NO_AWS: &str =
    "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE, or give this machine an IAM role";

/// The paths at which the library queries a cloud's metadata service when it has no credentials, each with
/// the advice to print if the query fails.
const METADATA: [(&str, &str); 4] = [
    ("/latest/api/token", NO_AWS),
    ("/latest/meta-data/iam/", NO_AWS),
    ("/computeMetadata/v1/", "set GOOGLE_APPLICATION_CREDENTIALS, or give this machine a service account"),
    (
        "/metadata/identity/",
        "set AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN, or give this machine a managed identity",
    ),
];

/// Creates the library's HTTP clients, and their connections.
#[derive(Clone, Debug)]
pub(crate) struct Connector {
    pub(crate) tls: tls::Client,
    pub(crate) proxies: Arc<Proxies>,
    pub(crate) connect_timeout: Duration,
    /// How long a request may make no progress.
    pub(crate) stall_timeout: Duration,
    pub(crate) user_agent: Option<HeaderValue>,
}

impl Connector {
    pub(crate) fn new(tls: tls::Client) -> Connector {
        let proxies = Arc::default();
        Connector { tls, proxies, connect_timeout: CONNECT, stall_timeout: STALL_TIMEOUT, user_agent: None }
    }

    /// Connects to the server of `to`, directly or through a proxy, with TLS for `https`.
    async fn dial(&self, to: Uri) -> io::Result<Dialled> {
        let is_secure = to.scheme_str() == Some("https");
        let mut tcp = TcpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let proxy = self.proxies.of(&to).map_err(io::Error::other)?;
        let socket = match &proxy {
            None => tcp.call(to.clone()).await.map_err(|error| io::Error::other(causes(&error)))?,
            Some(proxy) => {
                let connected = through(proxy, tcp, is_secure.then(|| to.clone())).await;
                connected.map_err(|why| io::Error::other(format!("proxy {}: {why}", proxy.uri)))?
            }
        };
        let socket = socket.into_inner().into();
        Ok(match is_secure {
            true => Dialled {
                stream: self.tls.connect(socket, host(&to)).await.map_err(with_advice)?,
                is_proxy: false,
            },
            false => Dialled { stream: Stream::Plain(socket), is_proxy: proxy.is_some() },
        })
    }
}

/// If a TLS handshake has failed because of a certificate, adds advice on how to trust the server's CA.
fn with_advice(error: io::Error) -> io::Error {
    if !error.to_string().contains("certificate") {
        return error;
    }
    let advice = "to trust the server's CA, add ca_bundle=FILE to the query of the backup URL";
    io::Error::new(error.kind(), format!("{error}; {advice}"))
}

/// Connects to a proxy, and through it with CONNECT if there is a `tunnel`.
async fn through(
    proxy: &Proxy,
    mut tcp: TcpConnector,
    tunnel: Option<Uri>,
) -> Result<TokioIo<tokio::net::TcpStream>, String> {
    let Some(to) = tunnel else {
        return tcp.call(proxy.uri.clone()).await.map_err(|error| causes(&error));
    };
    let mut tunnel = Tunnel::new(proxy.uri.clone(), tcp);
    if let Some(credentials) = &proxy.credentials {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    tunnel.call(to).await.map_err(|error| causes(&error))
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(STALL_TIMEOUT)
            .build(self.clone());
        Ok(HttpClient::new(Requests { client, connector: self.clone() }))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Dialled>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let dialled = timeout(connector.connect_timeout, connector.dial(to)).await;
            dialled.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map(TokioIo::new)
        })
    }
}

/// Sends the library's requests, with timeouts that run only while nothing is transferred.
#[derive(Debug)]
struct Requests {
    client: Client<Connector, Upload>,
    connector: Connector,
}

#[async_trait]
impl HttpService for Requests {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let stall_timeout = self.connector.stall_timeout.max(if is_completion(&request) {
            COMPLETION
        } else {
            Duration::ZERO
        });
        let length = request.body().content_length();
        // The time that the bytes in the socket buffers may need to reach the server.
        let sending = Duration::from_secs((length.min(BUFFERED) / MIN_BYTES_PER_SECOND) as u64);
        let metadata = METADATA.iter().find(|(path, _)| request.uri().path().starts_with(path));
        let rejections = rejections(&request);
        let proxy = self.connector.proxies.of(request.uri());
        let proxy = proxy.map_err(|why| HttpError::new(HttpErrorKind::Unknown, io::Error::other(why)))?;
        // With TLS the proxy gets its credentials with CONNECT, and the server must not see them.
        if request.uri().scheme_str() == Some("http")
            && let Some(credentials) = proxy.and_then(|proxy| proxy.credentials)
        {
            request.headers_mut().insert(PROXY_AUTHORIZATION, credentials);
        }
        request.headers_mut().extend(self.connector.user_agent.clone().map(|agent| (USER_AGENT, agent)));
        let progress = Arc::new(Notify::new());
        let request =
            request.map(|body| Upload { body, rest: Bytes::new(), length, progress: Arc::clone(&progress) });
        let response =
            while_progressing(self.client.request(request), &progress, stall_timeout + sending).await;
        let response = response.ok_or_else(timed_out).and_then(|response| response.map_err(failure));
        // The library queries a metadata service only as its last source of credentials. If that service is
        // absent, report the missing credentials instead.
        if let Some((_, advice)) = metadata
            && response.as_ref().map_or(true, |response| response.status() == StatusCode::NOT_FOUND)
        {
            let error = io::Error::new(
                io::ErrorKind::NotFound,
                format!("there are no credentials for the bucket: {advice}"),
            );
            return Err(HttpError::new(HttpErrorKind::Unknown, error));
        }
        let response = response?;
        if rejections.contains(&response.status().as_u16()) {
            return Err(HttpError::new(HttpErrorKind::Unknown, Unsupported(response.status())));
        }
        let frames = |body| stream::try_unfold(body, move |body| next_frame(body, stall_timeout));
        Ok(response.map(|body| HttpResponseBody::new(StreamBody::new(frames(body)))))
    }
}

/// True for the request that joins the parts of an upload.
fn is_completion(request: &HttpRequest) -> bool {
    let query = request.uri().query().unwrap_or_default();
    request.method() == Method::POST && query.contains("uploadId=") || query.contains("comp=blocklist")
}

/// The body of a request, which reports each piece that the connection accepts.
struct Upload {
    body: HttpRequestBody,
    /// The unsent bytes of the last frame.
    rest: Bytes,
    /// The number of unsent bytes of the whole body.
    length: usize,
    progress: Arc<Notify>,
}

impl Body for Upload {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        while self.rest.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)?) else {
                return Poll::Ready(None);
            };
            self.rest = frame.into_data().unwrap_or_default();
        }
        let length = self.rest.len().min(PIECE);
        self.length = self.length.saturating_sub(length);
        self.progress.notify_one();
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.length == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.length as u64)
    }
}

/// Runs `work`. Returns `None` if it reports no progress for `limit`.
async fn while_progressing<T>(
    work: impl Future<Output = T>,
    progress: &Notify,
    limit: Duration,
) -> Option<T> {
    tokio::select! {
        biased;
        done = work => Some(done),
        () = async { while timeout(limit, progress.notified()).await.is_ok() {} } => None,
    }
}

/// If `request` uses an optional feature, which is a conditional write or a bulk delete, returns the statuses
/// with which servers reject that feature.
fn rejections(request: &HttpRequest) -> &'static [u16] {
    match *request.method() {
        Method::PUT if request.headers().contains_key(IF_NONE_MATCH) => &[400, 405, 501],
        Method::POST if request.uri().query() == Some("delete") => &[400, 404, 405, 501],
        Method::POST if request.uri().query().is_some_and(|query| query.contains("comp=batch")) => {
            &[400, 403, 404, 405, 501]
        }
        _ => &[],
    }
}

/// The server has rejected a conditional write or a bulk delete. The library does not retry this error, and
/// keeps it in its chain of sources, where [`is_unsupported`] finds it.
#[derive(Debug)]
struct Unsupported(StatusCode);

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the object storage server rejected the request with status {}", self.0)
    }
}

impl StdError for Unsupported {}

/// True if `error` means that the optional feature of a request is not supported, so that the request may
/// succeed without that feature.
pub(crate) fn is_unsupported(error: &object_store::Error) -> bool {
    use object_store::Error::{NotImplemented, NotSupported};
    matches!(error, NotImplemented { .. } | NotSupported { .. })
        || chain(error).any(|error| error.is::<Unsupported>())
}

/// Returns the next frame of a response, and the remaining body.
async fn next_frame(
    mut body: Incoming,
    stall_timeout: Duration,
) -> Result<Option<(Frame<Bytes>, Incoming)>, HttpError> {
    match timeout(stall_timeout, body.frame()).await {
        Err(_) => Err(timed_out()),
        Ok(None) => Ok(None),
        Ok(Some(Ok(frame))) => Ok(Some((frame, body))),
        Ok(Some(Err(error))) => {
            Err(HttpError::new(HttpErrorKind::Interrupted, io::Error::other(causes(&error))))
        }
    }
}

fn timed_out() -> HttpError {
    HttpError::new(
        HttpErrorKind::Timeout,
        io::Error::new(io::ErrorKind::TimedOut, "the request to the bucket timed out"),
    )
}

fn failure(error: ClientFailure) -> HttpError {
    let kind = if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Request };
    // The outermost message is only "client error".
    HttpError::new(kind, io::Error::other(causes(error.source().unwrap_or(&error))))
}

/// An error with all its sources, which the library would not print.
fn causes(error: &(dyn StdError + 'static)) -> String {
    chain(error).map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// An error, followed by its sources.
fn chain<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// A connection to a server or a proxy.
pub(crate) struct Dialled {
    stream: Stream,
    /// True if requests go to a proxy, which needs their absolute URLs.
    is_proxy: bool,
}

impl Connection for Dialled {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_proxy)
    }
}

impl AsyncRead for Dialled {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, into)
    }
}

impl AsyncWrite for Dialled {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_upload_times_out_only_without_progress() {
        for (pause, expected) in [(STALL_TIMEOUT / 2, Some(20 * PIECE)), (STALL_TIMEOUT * 2, None)] {
            let length = 20 * PIECE;
            let progress = Arc::new(Notify::new());
            let body = vec![0; length].into();
            let mut upload = Upload { body, rest: Bytes::new(), length, progress: Arc::clone(&progress) };
            let sending = async {
                let mut sent = 0;
                while let Some(frame) = upload.frame().await {
                    sent += frame.unwrap().into_data().unwrap().len();
                    tokio::time::sleep(pause).await;
                }
                sent
            };
            assert_eq!(while_progressing(sending, &progress, STALL_TIMEOUT).await, expected);
        }
    }
}
