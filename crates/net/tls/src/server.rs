//! The server's side of a TLS connection.

use std::fmt;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::Ticketer;
use rustls::server::{NoServerSessionStorage, ProducesTickets};
use rustls::sign::SingleCertAndKey;
use rustls::{NamedGroup, ServerConfig, SupportedProtocolVersion};
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

use crate::address::{self, System};
use crate::certificate::Certificate;
use crate::material::{self, Revoked};
use crate::reload::Reloading;
use crate::revocation::RevocationList;
use crate::tickets::Tickets;
use crate::verify::{ClientVerifier, RefusalSlot, Rules};
use crate::{CertificateFiles, Client, Error, Expiry, Settings, Socket, Stream, key_exchange};

/// The time limit of a handshake, the same as in etcd.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long [`close`] waits for more bytes from the client before it closes the socket (the same time as in
/// Go's gRPC).
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

const TIMED_OUT: &str = "TLS handshake timed out";

/// The first byte of a handshake.
pub(crate) const HANDSHAKE_RECORD: u8 = 22;

/// Does the handshake on accepted connections. Clones share their state.
#[derive(Clone)]
pub struct Server(Arc<Inner>, Option<EarlyHandshake>);

/// Special handling for one connection that has arrived before the process serves, such as a health probe. It
/// is stored in a clone of the [`Server`] that is used only for that connection.
#[derive(Clone)]
enum EarlyHandshake {
    /// The handshake offers only HTTP/1.1.
    Http1,
    /// The handshake is done, and this is its result.
    Established(Arc<parking_lot::Mutex<Option<Stream>>>),
}

struct Inner {
    /// The parsed files. Their method `now_or_before` returns the last version that could be read.
    credentials: Arc<Reloading<Credentials>>,
    revoked: Option<Arc<RevocationList>>,
    /// The pair of `--client-cert-file`. A server does not present this pair, but the process cannot restart
    /// if it is invalid. So it is reloaded too, only to report its errors.
    client_pair: Option<Arc<Reloading<()>>>,
    /// Whether a client must connect from an address that its certificate names.
    check_addresses: bool,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Server")
    }
}

/// A refused connection.
#[derive(Debug)]
pub struct Rejection {
    /// The client's address, if it has one.
    pub remote: Option<SocketAddr>,
    /// The reason.
    pub why: String,
}

impl Rejection {
    /// Logs the rejection, with `message` as the message.
    pub fn log(&self, message: &str) {
        // A client on a Unix socket has no address, and is logged as `@`, as in Go.
        let remote = self.remote.map_or_else(|| "@".to_owned(), |remote| remote.to_string());
        // Load balancers and Kubernetes probe a port every few seconds without sending anything.
        if self.why.to_ascii_lowercase().ends_with("eof") {
            tracing::debug!("remote-addr" = remote, error = self.why, "{message}");
        } else {
            tracing::warn!("remote-addr" = remote, error = self.why, "{message}");
        }
    }
}

impl Server {
    /// A server with these protocols (ALPN), the preferred one first. Its files are read at once.
    ///
    /// # Errors
    /// The settings or one of the files are invalid.
    pub fn new(settings: Settings, protocols: &[&str]) -> Result<Server, Error> {
        settings.check()?;
        let weak = settings.ciphers.weak();
        if !weak.is_empty() {
            tracing::warn!("cipher-suites" = weak.join(","), "ignoring insecure cipher suites");
        }
        let load = |(cert, key): (PathBuf, PathBuf)| {
            Reloading::new(vec![cert.clone(), key.clone()], move || material::pair(&cert, &key).map(drop))
                .loaded()
        };
        let client_pair =
            settings.client_cert_file.clone().zip(settings.client_key_file.clone()).map(load).transpose()?;
        let protocols: Vec<Vec<u8>> = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        let revoked = RevocationList::of(&settings)?;
        let check_addresses = settings.check_addresses;
        let files: Vec<PathBuf> = [&settings.cert_file, &settings.key_file, &settings.trusted_ca_file]
            .into_iter()
            .flatten()
            .cloned()
            .collect();
        let list = revoked.as_ref().map(|list| Arc::clone(&list.file));
        let credentials =
            Reloading::new(files, move || Credentials::new(&settings, &protocols, list.clone())).loaded()?;
        Ok(Server(Arc::new(Inner { credentials, revoked, client_pair, check_addresses }), None))
    }

    /// Loads the files that have changed, as each handshake does. It waits at most a second for a file system
    /// that hangs.
    pub async fn reload(&self) {
        let Inner { credentials, revoked, client_pair, .. } = &*self.0;
        let list = OptionFuture::from(revoked.as_ref().map(|list| list.file.reload()));
        let pair = OptionFuture::from(client_pair.as_ref().map(Reloading::reload));
        tokio::join!(credentials.reload(), list, pair);
    }

    /// If signing with the key in use is unsafe, the reason.
    pub fn weakness(&self) -> Option<String> {
        self.0.credentials.now_or_before().ok()?.weakness.clone()
    }

    /// When the certificates in use expire. `now` is in seconds since 1970.
    pub fn expiries(&self, now: i64) -> Vec<Expiry> {
        self.0
            .credentials
            .now_or_before()
            .map(|credentials| credentials.files.expiries(now))
            .unwrap_or_default()
    }

    /// Why files could not be loaded by the last [`Server::reload`].
    pub fn failures(&self) -> Vec<String> {
        let Inner { credentials, revoked, client_pair, .. } = &*self.0;
        let list = revoked.as_ref().and_then(|list| list.file.failure());
        credentials
            .failure()
            .into_iter()
            .chain(client_pair.as_deref().and_then(Reloading::failure))
            .chain(list)
            .collect()
    }

    /// The number of certificates on the last version of the revocation list that could be read.
    pub fn revoked(&self) -> usize {
        self.0.revoked.as_ref().and_then(|list| list.file.now_or_before().ok()).map_or(0, |list| list.0.len())
    }

    /// If the revocation list has never been readable, the reason. The server has then rejected every client.
    pub async fn unread_list(&self) -> Option<String> {
        let file = &self.0.revoked.as_ref().filter(|list| list.file.now_or_before().is_err())?.file;
        file.reload().await;
        let error = file.now_or_before().err()?;
        Some(file.failure().unwrap_or_else(|| error.to_string()))
    }

    /// Whether the certificate of a connection to this peer port proves that the caller is a peer. `None`
    /// without a certificate.
    ///
    /// `clients` is the server of the client port. If the client port trusts the certificate too, the caller
    /// could be a mere client. The certificate then proves a peer in only two cases: it is valid for servers
    /// and names a host, or this peer port accepts only a list of allowed names.
    pub fn proves_peer(&self, stream: &Stream, clients: Option<&Server>) -> Option<bool> {
        let Stream::Tls(stream, _) = stream else { return None };
        self.chain_proves_peer(stream.get_ref().1.peer_certificates()?, clients)
    }

    /// Like [`Server::proves_peer`], for the certificate that `client` would present.
    pub fn would_prove_peer(&self, client: &Client, clients: Option<&Server>) -> Option<bool> {
        self.chain_proves_peer(&client.chain(), clients)
    }

    fn chain_proves_peer(&self, chain: &[CertificateDer<'_>], clients: Option<&Server>) -> Option<bool> {
        let rules = |server: &Server| server.0.credentials.now_or_before().ok()?.rules.clone();
        Some(rules(self)?.is_for_peers(chain, clients.and_then(rules).as_deref()))
    }

    /// Performs the handshake on a connection, and checks the client's certificate.
    ///
    /// # Errors
    /// The certificate is missing or refused, or the handshake fails or times out. The connection is closed.
    pub async fn accept(&self, socket: Socket) -> Result<Stream, Rejection> {
        let remote = socket.remote();
        timeout(HANDSHAKE_TIMEOUT, self.handshake(socket, remote))
            .await
            .unwrap_or_else(|_| Err(TIMED_OUT.to_owned()))
            .map_err(|why| Rejection { remote, why })
    }

    /// Boxes the future of [`Server::try_accept`], since each crate that awaits an `async fn` compiles it
    /// again.
    #[inline(never)]
    fn handshake(&self, socket: Socket, remote: Option<SocketAddr>) -> BoxFuture<'_, Result<Stream, String>> {
        Box::pin(self.try_accept(socket, remote))
    }

    async fn try_accept(&self, socket: Socket, remote: Option<SocketAddr>) -> Result<Stream, String> {
        let start = read_hello(socket).await?;
        self.reload().await;
        let credentials = self.0.credentials.now_or_before().map_err(|error| error.to_string())?;
        // rustls's errors cannot carry a text, so the verifier stores its reason for a refusal in this slot.
        let why = RefusalSlot::default();
        let offered = start.client_hello().named_groups().unwrap_or_default();
        let mut config = credentials.config(offered, why.clone()).map_err(|error| error.to_string())?;
        if let Some(EarlyHandshake::Http1) = self.1 {
            config.alpn_protocols = vec![b"http/1.1".into()];
        }
        let accepting = start.into_stream(Arc::new(config)).into_fallible();
        let stream = match accepting.await {
            Ok(stream) => stream,
            Err((error, socket)) => {
                close(socket).await;
                return Err(why.of(&error));
            }
        };
        let presented = stream.get_ref().1.peer_certificates().unwrap_or_default();
        if let (true, Some(remote), Some(presented)) = (self.0.check_addresses, remote, presented.first()) {
            let names = Certificate::read(presented)?.names;
            if let Err(why) = address::check(&names, remote.ip(), &System).await {
                close(stream).await;
                return Err(why);
            }
        }
        Ok(Stream::secure(stream.into(), self.0.revoked.as_deref()))
    }
}

/// Reads the first message of a client.
async fn read_hello(socket: Socket) -> Result<StartHandshake<Socket>, String> {
    let mut reading = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), socket);
    let read = (&mut reading).await;
    // The acceptor still owns the socket only after an error.
    if let Some(socket) = reading.take_io() {
        close(socket).await;
    }
    read.map_err(|error| match error.kind() {
        ErrorKind::UnexpectedEof => "tls handshake eof".to_owned(),
        _ => RefusalSlot::default().of(&error),
    })
}

/// Closes a connection after the client had time to read the last message. If unread bytes were left when it
/// is closed, the system would reset the connection, and the client would lose that message. So this discards
/// what the client sends, until the client closes or is silent for [`CLOSE_TIMEOUT`]. A client that keeps
/// sending prolongs the wait, so the caller must limit the total time.
pub async fn close(mut connection: impl AsyncRead + AsyncWrite + Unpin) {
    const MAX_DRAINED_BYTES: u64 = 64 * 1024;
    if let Ok(Ok(())) = timeout(CLOSE_TIMEOUT, connection.shutdown()).await {
        let mut rest = connection.take(MAX_DRAINED_BYTES);
        let mut ignored = vec![0; 4096];
        while let Ok(Ok(1..)) = timeout(CLOSE_TIMEOUT, rest.read(&mut ignored)).await {}
    }
}

/// The contents of a server's files.
struct Credentials {
    files: CertificateFiles,
    /// If signing with the key is unsafe, the reason.
    weakness: Option<String>,
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static SupportedProtocolVersion>,
    protocols: Vec<Vec<u8>>,
    pair: Arc<SingleCertAndKey>,
    /// The rules for clients' certificates; `None` if clients need no certificate.
    rules: Option<Arc<Rules>>,
    /// The keys that encrypt session tickets. They rotate every six hours.
    ticket_keys: Arc<dyn ProducesTickets>,
}

impl Credentials {
    fn new(
        settings: &Settings,
        protocols: &[Vec<u8>],
        revoked: Option<Arc<Reloading<Revoked>>>,
    ) -> Result<Credentials, Error> {
        let (Some(cert), Some(key)) = (&settings.cert_file, &settings.key_file) else {
            return Err(Error::Settings("no TLS certificate and key are configured".to_owned()));
        };
        let rules = settings.requires_client_cert().then(|| Rules::new(settings, revoked)).transpose()?;
        let (pair, weakness) = material::pair(cert, key)?;
        let credentials = Credentials {
            files: CertificateFiles::in_use(settings, Some((cert, &*pair)), rules.as_ref()),
            weakness,
            provider: settings.provider(),
            versions: settings.versions.list(),
            protocols: protocols.to_vec(),
            pair: Arc::new(SingleCertAndKey::from(pair)),
            rules: rules.map(Arc::new),
            ticket_keys: Ticketer::new().map_err(|error| Error::Settings(error.to_string()))?,
        };
        // Build a configuration once, so that invalid settings fail now and not at a handshake.
        credentials
            .config(&[], RefusalSlot::default())
            .map_err(|error| Error::Settings(error.to_string()))?;
        Ok(credentials)
    }

    /// The configuration of one connection, whose client has `offered` these key exchange groups. If the
    /// handshake refuses the client, the verifier stores the reason in `why`.
    fn config(&self, offered: &[NamedGroup], why: RefusalSlot) -> Result<ServerConfig, rustls::Error> {
        let kx_groups = key_exchange::for_client(offered);
        let provider = CryptoProvider { kx_groups, ..CryptoProvider::clone(&self.provider) };
        let builder =
            ServerConfig::builder_with_provider(Arc::new(provider)).with_protocol_versions(&self.versions)?;
        let clients = self.rules.clone().map(|rules| Arc::new(ClientVerifier::new(rules, why)));
        let builder = match clients.clone() {
            Some(clients) => builder.with_client_cert_verifier(clients),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::clone(&self.pair) as _);
        config.alpn_protocols.clone_from(&self.protocols);
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.ticketer = Arc::new(Tickets { keys: Arc::clone(&self.ticket_keys), client_verifier: clients });
        config.send_tls13_tickets = 1;
        Ok(config)
    }
}

/// Accepts the connections of one address, with TLS, without, or both.
#[derive(Clone, Debug)]
pub struct Acceptor {
    /// Whether connections without TLS are accepted.
    pub plain: bool,
    /// Does the handshakes; none without TLS.
    pub tls: Option<Server>,
}

impl Acceptor {
    /// An acceptor without TLS.
    pub fn plain() -> Acceptor {
        Acceptor { plain: true, tls: None }
    }

    /// An acceptor that requires TLS.
    pub fn tls(server: Server) -> Acceptor {
        Acceptor { plain: false, tls: Some(server) }
    }

    /// The same acceptor, whose handshakes choose HTTP/1.1.
    pub(crate) fn for_http1(&self) -> Acceptor {
        let tls = self.tls.clone().map(|server| Server(server.0, Some(EarlyHandshake::Http1)));
        Acceptor { plain: self.plain, tls }
    }

    /// Whether a connection may still begin with a ClientHello.
    pub(crate) fn awaits_hello(&self) -> bool {
        matches!(self.tls, Some(Server(_, None)))
    }

    /// An acceptor that resumes `stream`, whose handshake was done early, instead of doing a new handshake.
    /// The returned acceptor's `accept` must be given another handle of the socket that `stream` uses.
    pub(crate) fn continuing(self, stream: Stream) -> Acceptor {
        match self.tls {
            Some(server) if stream.is_secure() => Acceptor::tls(Server(
                server.0,
                Some(EarlyHandshake::Established(Arc::new(Some(stream).into()))),
            )),
            _ => self,
        }
    }

    /// Whether connections can be served at once, since none has a handshake.
    pub fn is_plain_only(&self) -> bool {
        self.plain && self.tls.is_none()
    }

    /// Performs the handshake in a task of its own, and passes the connection to `accepted`. Logs a rejection
    /// with `message` as the message.
    ///
    /// Concurrent handshakes are limited only by the limit of open connections. After a member's restart,
    /// thousands of clients may connect at once, and clients on a busy machine are silent for seconds. With a
    /// lower limit, those silent clients would delay all others.
    pub fn accept_apart(
        self,
        socket: Socket,
        message: &'static str,
        accepted: impl FnOnce(Stream) + Send + 'static,
    ) {
        tokio::spawn(async move {
            match self.accept(socket).await {
                Ok(stream) => accepted(stream),
                Err(rejection) => rejection.log(message),
            }
        });
    }

    /// Performs the handshake, if there is one.
    ///
    /// # Errors
    /// As [`Server::accept`].
    pub async fn accept(&self, socket: Socket) -> Result<Stream, Rejection> {
        let Some(server) = &self.tls else { return Ok(Stream::Plain(socket)) };
        if let Some(EarlyHandshake::Established(stream)) = &server.1
            && let Some(Stream::Tls(mut stream, revocation)) = stream.lock().take()
        {
            // The handshake was done early on another handle of this socket. Continue that session on the
            // given handle.
            *stream.get_mut().0 = socket;
            return Ok(Stream::Tls(stream, revocation));
        }
        // Wait for the first byte before setting up TLS, so that a silent client costs little.
        let why = match timeout(HANDSHAKE_TIMEOUT, socket.peek()).await {
            Ok(Ok(Some(first))) if self.plain && first != HANDSHAKE_RECORD => {
                return Ok(Stream::Plain(socket));
            }
            Ok(Ok(Some(_))) => return server.accept(socket).await,
            Ok(Ok(None)) => "EOF".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(_) if self.plain => "the client connected, but sent no data before the timeout".to_owned(),
            Err(_) => TIMED_OUT.to_owned(),
        };
        Err(Rejection { remote: socket.remote(), why })
    }
}
