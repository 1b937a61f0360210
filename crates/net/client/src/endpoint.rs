//! An endpoint of a cluster, and connections to it.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use tls::{Client as Tls, Socket, Stream};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::transport::Channel;
use tower::service_fn;

use super::Settings;
use super::connection::{Connection, ConnectionState, Observed};
use go_compat::system_words;

/// The shortest time between two pings, as in Go's gRPC. Servers close a connection whose pings are less than
/// five seconds apart.
const MIN_KEEPALIVE: Duration = Duration::from_secs(10);

/// The bytes that the server may send on all streams before they are read: HTTP/2's maximum, so that one slow
/// reader does not block the other streams.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;

/// The time to connect and to receive the server's greeting, as in Go's gRPC.
const GREETING_TIMEOUT: Duration = Duration::from_secs(20);

/// The address of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    address: Address,
    /// Whether the endpoint uses TLS; `None` if its scheme leaves that to the settings.
    is_secure: Option<bool>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Address {
    /// A host and a port.
    Network(String),
    /// A socket in the file system.
    File(PathBuf),
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.address {
            Address::Network(address) => f.write_str(address),
            Address::File(path) => write!(f, "{}", path.display()),
        }
    }
}

impl Endpoint {
    /// Parses a URL or `host:port`. As in etcd's client, a URL with an unknown scheme is accepted, and only
    /// its host and port are used.
    pub(crate) fn parse(text: &str) -> Endpoint {
        let text = text.trim();
        for (scheme, is_secure) in [("unix:", None), ("unixs:", Some(true))] {
            if let Some(path) = text.strip_prefix(scheme) {
                let path = path.strip_prefix("//").unwrap_or(path);
                return Endpoint { address: Address::File(path.into()), is_secure };
            }
        }
        let (is_secure, rest) = match text.split_once("://") {
            Some(("http", rest)) => (Some(false), rest),
            Some(("https", rest)) => (Some(true), rest),
            Some((_, rest)) => (None, rest),
            None => (None, text),
        };
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        // A user name in the URL is ignored.
        let address = authority.rsplit_once('@').map_or(authority, |(_, address)| address);
        Endpoint { address: Address::Network(address.to_owned()), is_secure }
    }

    /// Whether connections to this endpoint use TLS.
    pub(crate) fn is_secure(&self, settings: &Settings) -> bool {
        self.is_secure.unwrap_or(settings.secure)
    }

    /// Opens a connection, and does the handshake if there is `tls`.
    ///
    /// # Errors
    /// The server cannot be reached, or its certificate is refused.
    pub(crate) fn dial<'a>(&'a self, tls: Option<&'a Tls>) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(self.dial_unboxed(tls))
    }

    async fn dial_unboxed(&self, tls: Option<&Tls>) -> io::Result<Stream> {
        let (socket, host): (Socket, &str) = match &self.address {
            Address::Network(address) => {
                let (host, port) = address
                    .rsplit_once(':')
                    .filter(|(host, _)| !host.contains(':') || host.ends_with(']'))
                    .ok_or_else(|| io::Error::other(format!("address {address}: missing port in address")))?;
                let host = host.trim_start_matches('[').trim_end_matches(']');
                let port: u16 = port.parse().map_err(|_| io::Error::other(format!("unknown port {port}")))?;
                let host = if host.is_empty() { "localhost" } else { host };
                let stream = TcpStream::connect(&dns::lookup(host, port).await?[..]).await?;
                stream.set_nodelay(true)?;
                (stream.into(), host)
            }
            Address::File(path) => {
                // A socket has no host name, so TLS verifies the certificate against the file's name.
                let name = path.file_name().and_then(|name| name.to_str()).unwrap_or("localhost");
                (UnixStream::connect(path).await?.into(), name)
            }
        };
        match tls {
            Some(tls) => tls.connect(socket, host).await,
            None => Ok(Stream::Plain(socket)),
        }
    }

    /// When the server's certificate expires, in seconds since 1970; `None` without TLS or if the server
    /// cannot be reached.
    pub(crate) async fn certificate_end(&self, settings: &Settings) -> Option<i64> {
        let tls = self.is_secure(settings).then_some(&settings.tls)?;
        timeout(settings.dial_timeout, self.dial(Some(tls))).await.ok()?.ok()?.certificate_end()
    }

    /// Whether the server expects TLS although this endpoint is configured without it. Such a server closes
    /// plain connections without any error message.
    pub(crate) async fn needs_tls(&self, settings: &Settings) -> bool {
        if self.is_secure(settings) {
            return false;
        }
        match timeout(settings.dial_timeout, self.dial(Some(&settings.tls))).await {
            Ok(Ok(_)) => true,
            // An error about either side's certificate proves that the server speaks TLS.
            Ok(Err(error)) => ["certificate", "alert"].iter().any(|word| error.to_string().contains(word)),
            Err(_) => false,
        }
    }

    /// Opens a gRPC connection, and waits until the server has greeted or closed it.
    ///
    /// # Errors
    /// The connection has failed. The message has the form of Go's client.
    pub(crate) async fn connect(&self, settings: &Settings) -> Result<Connection, String> {
        let connected = timeout(GREETING_TIMEOUT, self.connect_without_limit(settings)).await;
        connected.unwrap_or_else(|_| Err(format!("{self} does not respond")))
    }

    async fn connect_without_limit(&self, settings: &Settings) -> Result<Connection, String> {
        let is_secure = self.is_secure(settings);
        let authority = match &self.address {
            Address::Network(address) => address.clone(),
            Address::File(_) => "localhost".to_owned(),
        };
        let origin = |scheme: &str| -> Result<Uri, String> {
            let built =
                Uri::builder().scheme(scheme).authority(authority.as_str()).path_and_query("/").build();
            built.map_err(|error| format!("{authority}: {error}"))
        };
        // `dial` below does the TLS handshake. So the channel gets an `http` URI, which keeps tonic from
        // doing a second one.
        let mut builder = Channel::builder(origin("http")?)
            .origin(origin(if is_secure { "https" } else { "http" })?)
            .user_agent(settings.user_agent.as_str())
            .map_err(|error| format!("{}: {error}", settings.user_agent))?
            .initial_stream_window_size(settings.stream_window)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_timeout(settings.keepalive_timeout);
        // A member recognizes a command of `cairn` by this value of an HTTP/2 setting, and serves it even
        // before the member has reached its cluster. A command with several endpoints does not send the
        // value, so that it uses another member instead.
        if settings.is_command && settings.endpoints.len() == 1 {
            builder = builder.http2_max_header_list_size(tls::COMMAND_HEADER_LIST_SIZE);
        }
        if let Some(interval) = keepalive_interval(settings.keepalive_time) {
            builder = builder
                .http2_keep_alive_interval(interval)
                .keep_alive_while_idle(settings.keepalive_while_idle);
        }
        let stream =
            self.dial(is_secure.then_some(&settings.tls)).await.map_err(|error| self.dial_error(&error))?;
        let state = watch::Sender::new(ConnectionState::default());
        let mut socket = Some(TokioIo::new(Observed::new(stream, state.clone())));
        let lost = format!("the connection to {self} was lost");
        // The connector yields the socket only once. The channel calls it again after the connection has
        // broken, and must then fail, since only the pool dials.
        let connector = service_fn(move |_: Uri| {
            std::future::ready(socket.take().ok_or_else(|| io::Error::other(lost.clone())))
        });
        let channel = builder.connect_with_connector(connector).await.map_err(|error| {
            std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string)
        })?;
        Ok(Connection::after_greeting(channel, state).await)
    }

    /// The message for a failed connection, in the form of Go's client.
    pub(crate) fn dial_error(&self, error: &io::Error) -> String {
        match (&self.address, error.raw_os_error()) {
            (Address::Network(address), Some(_)) => {
                format!("dial tcp {address}: connect: {}", system_words(error))
            }
            (Address::Network(address), None) => format!("dial tcp {address}: {error}"),
            (Address::File(path), _) => {
                format!("dial unix {}: connect: {}", path.display(), system_words(error))
            }
        }
    }
}

/// The time between two pings for a value of `--keepalive-time`; `None` for zero, which disables pings.
fn keepalive_interval(flag: Duration) -> Option<Duration> {
    (!flag.is_zero()).then(|| flag.max(MIN_KEEPALIVE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_server_may_send_a_gigabit_per_second_over_100_ms() -> Result<(), Box<dyn std::error::Error>> {
        const IN_FLIGHT: usize = 12_500_000;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let client =
            crate::Client::connect(&Settings::default().at(&listener.local_addr()?.to_string())).await;
        tokio::spawn(async { client?.call(api::etcdserverpb::StatusRequest {}, None).await });
        let socket = listener.accept().await?.0;
        let mut server =
            h2::server::Builder::new().max_send_buffer_size(IN_FLIGHT).handshake::<_, &[u8]>(socket).await?;
        let (_request, mut respond) = server.accept().await.ok_or("no request")??;
        let mut body = respond.send_response(http::Response::new(()), false)?;
        body.reserve_capacity(IN_FLIGHT);
        assert_eq!(body.capacity(), IN_FLIGHT);
        Ok(())
    }

    #[test]
    fn keepalive_pings_are_as_rare_as_servers_demand() {
        let seconds = Duration::from_secs;
        assert_eq!(keepalive_interval(seconds(2)), Some(seconds(10)));
        assert_eq!(keepalive_interval(seconds(30)), Some(seconds(30)));
        assert_eq!(keepalive_interval(Duration::ZERO), None);
    }

    #[test]
    fn endpoints_are_read_as_etcds_client_reads_them() {
        let network =
            |address: &str, is_secure| Endpoint { address: Address::Network(address.to_owned()), is_secure };
        assert_eq!(Endpoint::parse("http://a.example:2379"), network("a.example:2379", Some(false)));
        assert_eq!(Endpoint::parse(" https://[::1]:7/x"), network("[::1]:7", Some(true)));
        assert_eq!(Endpoint::parse("10.0.0.1:2379"), network("10.0.0.1:2379", None));
        assert_eq!(Endpoint::parse("http://ann:pw@a:7?x=/"), network("a:7", Some(false)));
        let file = |path: &str, is_secure| Endpoint { address: Address::File(path.into()), is_secure };
        assert_eq!(Endpoint::parse("unix:///run/x"), file("/run/x", None));
        assert_eq!(Endpoint::parse("unix:x"), file("x", None));
        assert_eq!(Endpoint::parse("unixs://x:0"), file("x:0", Some(true)));
    }
}
