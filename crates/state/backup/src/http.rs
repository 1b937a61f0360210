//! The HTTP client for buckets. `object_store` implements their protocols; connections, proxies and certificates are handled
//! here, with the TLS client that the rest of Cairn uses.

use std::error::Error as StdError;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use futures_util::stream;
use http::header::{IF_NONE_MATCH, PROXY_AUTHORIZATION};
use http::{Method, StatusCode, Uri};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector as TcpConnector};
use hyper_util::client::legacy::{Client, Error as ClientFailure};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpResponseBody, HttpService,
};
use tls::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::timeout;
use tower_service::Service;

/// The timeout for a connection, including its TLS handshake.
const CONNECT: Duration = Duration::from_secs(10);

/// How long a server may send nothing.
const SILENCE: Duration = Duration::from_secs(30);

/// The slowest upload that does not time out, in bytes per second.
const SLOWEST: usize = 100_000;

const NO_AWS: &str =
    "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE, or give this machine a role";

/// The paths at which the library asks a metadata service when it has no credentials, and the advice if that fails.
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
    pub(crate) proxies: Arc<Matcher>,
}

impl Connector {
    /// The proxy for a URL. This machine and its metadata service cannot be reached through a proxy.
    pub(crate) fn proxy(&self, to: &Uri) -> Option<Intercept> {
        let is_local = match host(to).parse() {
            Ok(IpAddr::V4(address)) => address.is_loopback() || address.is_link_local(),
            // EC2 has its metadata service in fd00:ec2::/32.
            Ok(IpAddr::V6(address)) => address.is_loopback() || address.segments()[..2] == [0xfd00, 0xec2],
            Err(_) => matches!(host(to), "localhost" | "metadata.google.internal"),
        };
        self.proxies.intercept(to).filter(|_| !is_local)
    }

    async fn dial(&self, to: Uri) -> io::Result<Dialled> {
        let is_secure = to.scheme_str() == Some("https");
        let mut tcp = TcpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let proxy = self.proxy(&to);
        let socket = match &proxy {
            None => tcp.call(to.clone()).await.map_err(|error| io::Error::other(causes(&error)))?,
            Some(proxy) => {
                let connected = through(proxy, tcp, is_secure.then(|| to.clone())).await;
                connected.map_err(|why| io::Error::other(format!("proxy {}: {why}", proxy.uri())))?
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

/// Adds to a failed handshake how to trust a server. The library's option for that has no effect on our connections.
fn with_advice(error: io::Error) -> io::Error {
    if !error.to_string().contains("certificate") {
        return error;
    }
    let advice =
        "name the server's CA with ca_bundle=FILE in the URL; allow_invalid_certificates is not supported";
    io::Error::new(error.kind(), format!("{error}; {advice}"))
}

/// Connects to a proxy, and through it with CONNECT if there is a `tunnel`.
async fn through(
    proxy: &Intercept,
    mut tcp: TcpConnector,
    tunnel: Option<Uri>,
) -> Result<TokioIo<tokio::net::TcpStream>, String> {
    if proxy.uri().scheme_str() != Some("http") {
        return Err(
            "only http:// proxies are supported; NO_PROXY lists the hosts to reach directly".to_owned()
        );
    }
    let Some(to) = tunnel else {
        return tcp.call(proxy.uri().clone()).await.map_err(|error| causes(&error));
    };
    let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp);
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    tunnel.call(to).await.map_err(|error| causes(&error))
}

fn host(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']')
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(SILENCE)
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
            let dialled = timeout(CONNECT, connector.dial(to)).await;
            dialled.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map(TokioIo::new)
        })
    }
}

#[derive(Debug)]
struct Requests {
    client: Client<Connector, HttpRequestBody>,
    connector: Connector,
}

#[async_trait]
impl HttpService for Requests {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let sending = Duration::from_secs((request.body().content_length() / SLOWEST) as u64);
        let metadata = METADATA.iter().find(|(path, _)| request.uri().path().starts_with(path));
        let rejections = rejections(&request);
        // With TLS the proxy gets its credentials with CONNECT, and the server must not see them.
        if request.uri().scheme_str() == Some("http")
            && let Some(proxy) = self.connector.proxy(request.uri())
            && let Some(credentials) = proxy.basic_auth()
        {
            request.headers_mut().insert(PROXY_AUTHORIZATION, credentials.clone());
        }
        let response = timeout(SILENCE + sending, self.client.request(request)).await;
        let response = response.map_err(|_| silent()).and_then(|response| response.map_err(failure));
        if let Some((_, advice)) = metadata
            && response.as_ref().map_or(true, |response| response.status() == StatusCode::NOT_FOUND)
        {
            let error =
                io::Error::new(io::ErrorKind::NotFound, format!("there are no credentials: {advice}"));
            return Err(HttpError::new(HttpErrorKind::Unknown, error));
        }
        let response = response?;
        if rejections.contains(&response.status().as_u16()) {
            return Err(HttpError::new(HttpErrorKind::Unknown, Unsupported(response.status())));
        }
        Ok(response.map(|body| HttpResponseBody::new(StreamBody::new(stream::try_unfold(body, next_frame)))))
    }
}

/// The statuses with which S3-compatible servers reject the optional feature that a request uses, if it uses one.
fn rejections(request: &HttpRequest) -> &'static [u16] {
    match *request.method() {
        Method::PUT if request.headers().contains_key(IF_NONE_MATCH) => &[400, 405, 501],
        Method::POST if request.uri().query() == Some("delete") => &[400, 404, 405, 501],
        _ => &[],
    }
}

/// The server has rejected a conditional write or a bulk delete. The library neither retries this error nor hides its type.
#[derive(Debug)]
struct Unsupported(StatusCode);

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the server rejects the request with status {}", self.0)
    }
}

impl StdError for Unsupported {}

/// True if a request may succeed without its optional feature.
pub(crate) fn is_unsupported(error: &object_store::Error) -> bool {
    use object_store::Error::{NotImplemented, NotSupported};
    matches!(error, NotImplemented { .. } | NotSupported { .. })
        || chain(error).any(|error| error.is::<Unsupported>())
}

/// The next frame of a response, and the rest.
async fn next_frame(mut body: Incoming) -> Result<Option<(Frame<bytes::Bytes>, Incoming)>, HttpError> {
    match timeout(SILENCE, body.frame()).await {
        Err(_) => Err(silent()),
        Ok(None) => Ok(None),
        Ok(Some(Ok(frame))) => Ok(Some((frame, body))),
        Ok(Some(Err(error))) => {
            Err(HttpError::new(HttpErrorKind::Interrupted, io::Error::other(causes(&error))))
        }
    }
}

fn silent() -> HttpError {
    HttpError::new(
        HttpErrorKind::Timeout,
        io::Error::new(io::ErrorKind::TimedOut, "the store does not answer"),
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
