//! Parses peer URLs, and opens TCP, Unix and TLS connections to peers.

use std::error::Error;
use std::fmt;
use std::io::{self, IoSlice};
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use http::uri::{Authority, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::rt::TokioIo;
use tls::{Socket, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tokio::time::{Sleep, sleep, timeout};
use tower::{Service as _, service_fn};

/// The time limit of a TLS handshake.
const HANDSHAKE: Duration = Duration::from_secs(10);

/// The idle time after which the kernel sends TCP keep-alive probes (etcd's figure).
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// A connection, wrapped for hyper.
pub(crate) type Connection = TokioIo<PeerStream>;

/// The address of a peer.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Address {
    is_secure: bool,
    place: Place,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Place {
    /// A host, without brackets, and a port.
    Network(String, u16),
    /// A socket in the file system.
    File(PathBuf),
}

impl Place {
    /// The host and port as a URL has them, or the socket's path.
    fn authority(&self) -> String {
        match self {
            Place::Network(host, port) if host.contains(':') => format!("[{host}]:{port}"),
            Place::Network(host, port) => format!("{host}:{port}"),
            Place::File(path) => path.display().to_string(),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.place.authority())
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl Address {
    /// Parses `http://host:port` or `https://host:port`, ignoring any path, or `unix://path` or
    /// `unixs://path`.
    pub(crate) fn of(url: &str) -> Result<Address, String> {
        let (scheme, rest) = url.split_once("://").ok_or_else(|| format!("{url}: the URL has no scheme"))?;
        if let "unix" | "unixs" = scheme {
            return match rest {
                "" => Err(format!("{url}: the URL has no socket path")),
                path => Ok(Address { is_secure: scheme == "unixs", place: Place::File(path.into()) }),
            };
        }
        let uri: Uri = url.parse().map_err(|error| format!("{url}: {error}"))?;
        let (is_secure, default_port) = match uri.scheme_str() {
            Some("http") => (false, 80),
            Some("https") => (true, 443),
            _ => return Err(format!("{url}: the scheme must be http, https, unix or unixs")),
        };
        let authority = uri.authority().map(Authority::host).filter(|host| !host.is_empty());
        let host = authority.ok_or_else(|| format!("{url}: the URL has no host"))?;
        // An IPv6 address has brackets in a URL, but the resolver expects none.
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        Ok(Address { is_secure, place: Place::Network(host, uri.port_u16().unwrap_or(default_port)) })
    }

    /// The inverse of [`Address::of`].
    pub(crate) fn url(&self) -> String {
        let scheme = if matches!(self.place, Place::File(_)) { "unix" } else { "http" };
        format!("{scheme}{}://{self}", if self.is_secure { "s" } else { "" })
    }

    /// The value of the Host header.
    pub(crate) fn authority(&self) -> String {
        match &self.place {
            Place::Network(..) => self.to_string(),
            Place::File(_) => "localhost".to_owned(),
        }
    }

    /// The name that the peer's certificate must have.
    fn host(&self) -> &str {
        match &self.place {
            Place::Network(host, _) => host,
            // A socket's path may have the form of a host and port, as in `unixs://localhost:7`.
            Place::File(path) => {
                let name = path.to_str().and_then(|path| path.split_once(':'));
                name.map_or("localhost", |(name, _)| name)
            }
        }
    }
}

/// Opens a connection to `address`. Connecting may take up to `limit`, and a TLS handshake up to
/// [`HANDSHAKE`] in addition.
pub(crate) async fn dial(address: &Address, tls: &tls::Client, limit: Duration) -> io::Result<Stream> {
    let dialed = timeout(limit, socket(&address.place, limit)).await;
    // `adopt` lets `cairn dev` stall or break the connection, with or without TLS.
    let socket = tls.adopt(dialed.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?);
    if !address.is_secure {
        return Ok(Stream::Plain(socket));
    }
    let secured = timeout(HANDSHAKE, tls.connect(socket, address.host())).await;
    secured.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Opens a TCP or Unix socket, without TLS.
async fn socket(place: &Place, limit: Duration) -> io::Result<Socket> {
    match place {
        Place::Network(..) => {
            let mut connector = HttpConnector::new_with_resolver(service_fn(async |name: Name| {
                dns::lookup_cached(name.as_str(), 0).await.map(Vec::into_iter)
            }));
            // Messages are batched before they are written, so Nagle's algorithm would only delay them.
            connector.set_nodelay(true);
            connector.set_keepalive(Some(KEEP_ALIVE));
            connector.set_keepalive_interval(Some(KEEP_ALIVE));
            // The limit is divided among the host's addresses, so that an address that does not respond
            // leaves time for the next.
            connector.set_connect_timeout((limit != Duration::MAX).then_some(limit));
            let target =
                Uri::builder().scheme("http").authority(place.authority()).path_and_query("/").build();
            let target = target.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
            let stream = connector.call(target).await.map_err(|error| cause(&error))?;
            Ok(stream.into_inner().into())
        }
        Place::File(path) => Ok(UnixStream::connect(path).await?.into()),
    }
}

/// The kernel's error for a failed connection, which shows whether the peer's process has exited.
fn cause(error: &(dyn Error + 'static)) -> io::Error {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(cause) = error.downcast_ref::<io::Error>() {
            let code = cause.raw_os_error();
            return code.map_or_else(
                || io::Error::new(cause.kind(), cause.to_string()),
                io::Error::from_raw_os_error,
            );
        }
        next = error.source();
    }
    io::Error::other(error.to_string())
}

/// The interval at which delayed TCP acknowledgements are enabled again, since the kernel resets that option.
/// A connection without a read for this long counts as idle.
const DELAYED_ACK_INTERVAL: Duration = Duration::from_millis(10);

/// A connection that fails if the peer reads nothing for too long. It delays TCP acknowledgements, since
/// acknowledging each of a peer's many small messages at once would cost about 2.5% of the members' work
/// under load.
pub(crate) struct PeerStream {
    inner: Stream,
    /// How long the next write may wait.
    limit: Box<dyn Fn() -> Duration + Send + Sync>,
    /// The deadline of the write that is blocked, if any.
    until: Option<Pin<Box<Sleep>>>,
    /// When delayed acknowledgements were last enabled, or when the connection became busy.
    ack_delayed_at: Instant,
    /// When the connection was last read.
    read: Instant,
}

impl PeerStream {
    pub(crate) fn new(inner: Stream, limit: impl Fn() -> Duration + Send + Sync + 'static) -> PeerStream {
        let now = Instant::now();
        PeerStream { inner, limit: Box::new(limit), until: None, ack_delayed_at: now, read: now }
    }

    /// Polls a write operation, and fails it once it has been blocked for the time limit.
    fn write<R>(
        &mut self,
        context: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut Stream>, &mut Context<'_>) -> Poll<io::Result<R>>,
    ) -> Poll<io::Result<R>> {
        let written = write(Pin::new(&mut self.inner), context);
        if written.is_ready() {
            self.until = None;
            return written;
        }
        let until = self.until.get_or_insert_with(|| Box::pin(sleep((self.limit)())));
        match until.as_mut().poll(context) {
            Poll::Ready(()) => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            Poll::Pending => Poll::Pending,
        }
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = std::task::ready!(Pin::new(&mut self.inner).poll_read(context, buffer));
        let now = Instant::now();
        // On an idle connection, the interval only starts again. On a busy one, delayed acknowledgements are
        // enabled once in each interval.
        if now - self.read >= DELAYED_ACK_INTERVAL {
            self.ack_delayed_at = now;
        } else if now - self.ack_delayed_at >= DELAYED_ACK_INTERVAL {
            self.ack_delayed_at = now;
            self.inner.acknowledge_late();
        }
        self.read = now;
        Poll::Ready(read)
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write(context, |inner, context| inner.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(context, |inner, context| inner.poll_write_vectored(context, pieces))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write(context, |inner, context| inner.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write(context, |inner, context| inner.poll_shutdown(context))
    }
}
