//! The client's side of a TLS connection.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::OptionFuture;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, SupportedProtocolVersion};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio_rustls::TlsConnector;

use crate::material;
use crate::reload::Reloading;
use crate::revocation::RevocationList;
use crate::verify::{RefusalSlot, Rules, ServerVerifier};
use crate::{CertificateFiles, Error, Expiry, Gate, Settings, Socket, Stream};

/// Makes TLS connections to servers. Clones share their state. The default client has no certificate and
/// trusts the system's CAs.
#[derive(Clone)]
pub struct Client {
    /// See [`Client::number`].
    number: u64,
    /// The parsed files. Their method `now_or_before` returns the last version that could be read.
    credentials: Arc<Reloading<Credentials>>,
    revoked: Option<Arc<RevocationList>>,
    /// The name that servers' certificates must have, instead of the host's.
    expected_name: Option<String>,
    gate: Option<Gate>,
    /// The protocols that are offered by ALPN.
    protocols: &'static [&'static str],
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Client({})", self.number)
    }
}

impl Default for Client {
    fn default() -> Client {
        Client::with_lazy_files(Settings::default(), None)
    }
}

impl Client {
    /// A client with these settings. Its files are read at once.
    ///
    /// # Errors
    /// The settings or one of the files are invalid.
    pub fn new(settings: Settings) -> Result<Client, Error> {
        // Settings count as empty if they have no certificate and no key of their own.
        if !settings.is_empty() {
            settings.check()?;
        } else if settings.trusted_ca_file.is_none() {
            // The system's CAs are slow to read, and may never be needed.
            return Ok(Client::with_lazy_files(settings, None));
        } else if settings.self_signed {
            // With self-signed certificates nothing else reads the CA file. It is read here only so that an
            // invalid file is still reported.
            material::trusted_cas(settings.trusted_ca_file.as_deref())?;
        }
        let revoked = RevocationList::of(&settings)?;
        let client = Client::with_lazy_files(settings, revoked);
        Ok(Client { credentials: client.credentials.loaded()?, ..client })
    }

    /// Offers these protocols (ALPN), the preferred one first. The new client shares the parsed files with
    /// this one, so this also works if the files are pipes, which can be read only once.
    pub fn speaking(&self, protocols: &'static [&'static str]) -> Client {
        Client { number: next_number(), protocols, ..self.clone() }
    }

    /// Requires this name in servers' certificates, instead of the host's.
    pub fn expecting(self, name: String) -> Client {
        Client { number: next_number(), expected_name: Some(name), ..self }
    }

    /// Puts the connections that pass through [`Client::adopt`] behind a gate.
    pub fn gated(self, gate: Gate) -> Client {
        Client { number: next_number(), gate: Some(gate), ..self }
    }

    /// Puts a new connection behind this client's gate, if it has one. Call it before the handshake, and also
    /// for connections without TLS.
    pub fn adopt(&self, socket: Socket) -> Socket {
        Gate::wrap(self.gate.as_ref(), socket)
    }

    /// A client whose files are read only when it first needs them.
    fn with_lazy_files(settings: Settings, revoked: Option<Arc<RevocationList>>) -> Client {
        let files: Vec<PathBuf> = [
            &settings.cert_file,
            &settings.key_file,
            &settings.client_cert_file,
            &settings.client_key_file,
            &settings.trusted_ca_file,
        ]
        .into_iter()
        .flatten()
        .cloned()
        .collect();
        let list = revoked.clone();
        let credentials = Reloading::new(files, move || Credentials::new(&settings, list.as_deref()));
        Client {
            number: next_number(),
            credentials,
            revoked,
            expected_name: None,
            gate: None,
            protocols: &[],
        }
    }

    /// Loads the files that have changed, as each handshake does. It waits at most a second for a file system
    /// that hangs.
    pub async fn reload(&self) {
        let list = OptionFuture::from(self.revoked.as_ref().map(|list| list.file.reload()));
        tokio::join!(self.credentials.reload(), list);
    }

    /// If signing with the key in use is unsafe, the reason.
    pub fn weakness(&self) -> Option<String> {
        self.credentials.now_or_before().ok()?.weakness.clone()
    }

    /// When the certificates in use expire. `now` is in seconds since 1970.
    pub fn expiries(&self, now: i64) -> Vec<Expiry> {
        self.credentials
            .now_or_before()
            .map(|credentials| credentials.files.expiries(now))
            .unwrap_or_default()
    }

    /// The error of the last [`Client::reload`], if it could not load the files.
    pub fn failure(&self) -> Option<String> {
        self.credentials.failure()
    }

    /// A number that identifies this client within the process. Only its clones have the same number.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The certificates that this client presents.
    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.credentials.now_or_before().map(|credentials| credentials.chain.clone()).unwrap_or_default()
    }

    /// Performs the handshake with a host: a name, or an address without brackets. There is no time limit.
    ///
    /// # Errors
    /// One side does not trust the other, or this side's files cannot be read.
    pub async fn connect(&self, socket: Socket, host: &str) -> io::Result<Stream> {
        self.reload().await;
        let credentials =
            self.credentials.now_or_before().map_err(|error| io::Error::other(error.to_string()))?;
        let host = self.expected_name.as_deref().unwrap_or(host);
        // Certificates list names without the trailing dot of a fully qualified name.
        let host = dns::without_zone(host.strip_suffix('.').unwrap_or(host));
        let name = ServerName::try_from(host.to_owned()).map_err(|_| {
            io::Error::new(io::ErrorKind::InvalidInput, format!("invalid host name for TLS: {host:?}"))
        })?;
        // rustls's errors cannot carry a text, so the verifier stores its reason for a refusal in this slot.
        let why = RefusalSlot::default();
        let mut config = credentials.config(why.clone()).map_err(io::Error::other)?;
        config.alpn_protocols = self.protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        let connecting = TlsConnector::from(Arc::new(config)).connect(name, socket);
        let stream = connecting.await.map_err(|error| io::Error::new(error.kind(), why.of(&error)))?;
        Ok(Stream::secure(stream.into(), self.revoked.as_deref()))
    }
}

fn next_number() -> u64 {
    static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
    NEXT_NUMBER.fetch_add(1, Ordering::Relaxed)
}

/// The contents of a client's files.
struct Credentials {
    files: CertificateFiles,
    /// If signing with the key is unsafe, the reason.
    weakness: Option<String>,
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static SupportedProtocolVersion>,
    chain: Vec<CertificateDer<'static>>,
    /// The client's certificate and key, if it has them.
    pair: Option<Arc<SingleCertAndKey>>,
    /// The rules for servers' certificates; `None` if those are not checked.
    rules: Option<Arc<Rules>>,
}

impl Credentials {
    fn new(settings: &Settings, revoked: Option<&RevocationList>) -> Result<Credentials, Error> {
        let presented = match (&settings.client_cert_file, &settings.client_key_file) {
            (Some(cert), Some(key)) => Some((cert, key)),
            _ => settings.cert_file.as_ref().zip(settings.key_file.as_ref()),
        };
        let (pair, weakness) = presented.map(|(cert, key)| material::pair(cert, key)).transpose()?.unzip();
        let revoked = revoked.map(|list| Arc::clone(&list.file));
        let rules = (!settings.self_signed).then(|| Rules::new(settings, revoked)).transpose()?;
        let own = presented.map(|(cert, _)| cert).zip(pair.as_deref());
        let credentials = Credentials {
            files: CertificateFiles::in_use(settings, own, rules.as_ref()),
            weakness: weakness.flatten(),
            provider: settings.provider(),
            versions: settings.versions.list(),
            chain: pair.iter().flat_map(|pair| pair.cert.clone()).collect(),
            pair: pair.map(|pair| Arc::new(SingleCertAndKey::from(pair))),
            rules: rules.map(Arc::new),
        };
        // Build a configuration once, so that invalid settings fail now and not at a handshake.
        credentials.config(RefusalSlot::default()).map_err(|error| Error::Settings(error.to_string()))?;
        Ok(credentials)
    }

    /// The configuration of one connection. If the server's certificate is refused, the verifier stores the
    /// reason in `why`.
    fn config(&self, why: RefusalSlot) -> Result<ClientConfig, rustls::Error> {
        let builder = ClientConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&self.versions)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ServerVerifier { rules: self.rules.clone(), why }));
        let mut config = match &self.pair {
            Some(pair) => builder.with_client_cert_resolver(Arc::clone(pair) as _),
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}
