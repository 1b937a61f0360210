//! The listeners of a member, and TLS for its connections.

use std::path::Path;

use settings::config::Config;
use settings::config::url::{Scheme, Url};
use settings::note::{Level, Note};
use tls::{Acceptor, Client, ConnectionLimit, Listener, Server, Settings};
use web::Listeners;

use crate::logging;
use crate::open_files;

/// The ALPN protocols of a port that serves both gRPC and HTTP, preferred first. The next two constants are
/// those of a port for gRPC alone, and of a peer port.
const CLIENT_PROTOCOLS: [&str; 2] = ["h2", "http/1.1"];
const GRPC_PROTOCOLS: [&str; 1] = ["h2"];
const PEER_PROTOCOLS: [&str; 1] = ["http/1.1"];

/// The listeners of a member, and its TLS client for other members.
pub(crate) struct Ports {
    pub(crate) listeners: Listeners,
    /// TLS for connections to other members.
    pub(crate) peer_tls: Client,
    /// True if the common name in a client's certificate counts as the client's user name.
    pub(crate) client_cert_auth: bool,
    /// The TLS server of the client ports, if it requires clients to present a certificate.
    pub(crate) client_tls: Option<Server>,
    /// The TLS servers whose certificates the member monitors, each with its kind of port: `client` or
    /// `peer`.
    pub(crate) certificates: Vec<(&'static str, Server)>,
}

impl Ports {
    /// Reads certificates or creates self-signed ones, and opens all listeners.
    ///
    /// # Errors
    /// A port is in use, a certificate is invalid, or the limit of open files is too low.
    pub(crate) fn open(config: &Config) -> Result<Ports, String> {
        let limits = open_files::limits(config.member.memory_limit)?;
        let invalid = |error: tls::Error| error.to_string();
        let security = &config.security;
        // As in etcd, self-signed certificates are stored in this directory.
        let fixtures = config.member.data_dir.join("fixtures");
        let with_certificate = |kind: &str, auto: bool, settings: &Settings, urls: &[Url]| {
            self_signed(kind, auto, settings, urls, &fixtures.join(kind), security.validity)
        };
        let peer = with_certificate("peer", security.auto_peer, &security.peer, &config.listen_peer_urls)?;
        let http = &config.listen_client_http_urls;
        let client_urls = [config.listen_client_urls.as_slice(), http].concat();
        let client = with_certificate("client", security.auto_client, &security.client, &client_urls)?;
        for (kind, settings) in [("peer", &peer), ("client", &client)] {
            log_tls(kind, settings);
        }
        warn_unused_tls("peer", &peer, &config.listen_peer_urls);
        warn_unused_tls("client", &client, &client_urls);
        let peer_tls = Client::new(peer.clone()).map_err(invalid)?;
        let missing_certificate =
            |url: &Url| format!("cannot listen on TLS for {url}: KeyFile and CertFile are not presented");
        let peer_server = server(&peer, &PEER_PROTOCOLS, &config.listen_peer_urls, missing_certificate)?;
        let missing_certificate = |url: &Url| {
            format!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"
            )
        };
        // If HTTP has URLs of its own, the client URLs serve only gRPC.
        let protocols = if http.is_empty() { &CLIENT_PROTOCOLS[..] } else { &GRPC_PROTOCOLS };
        let client_server = server(&client, protocols, &config.listen_client_urls, missing_certificate)?;
        let http_server = server(&client, &CLIENT_PROTOCOLS, http, missing_certificate)?;
        let metrics_tls = metrics_server(config, &client)?;
        let bind_for_clients = |urls: &[Url], server: &Option<Server>| {
            let ports = bind(config, urls, server.as_ref(), &limits.clients)?.into_iter();
            let ports: std::io::Result<Vec<_>> =
                // Until the member serves, these ports respond with the reason why it is waiting.
                ports.map(|port| port.with_not_ready_handler(logging::waiting::reason)).collect();
            ports.map_err(|error| format!("cannot listen for clients: {error}"))
        };
        let listeners = Listeners {
            client: bind_for_clients(&config.listen_client_urls, &client_server)?,
            http: bind_for_clients(http, &http_server)?,
            metrics: bind_for_clients(&config.listen_metrics_urls, &metrics_tls)?,
            peer: bind(config, &config.listen_peer_urls, peer_server.as_ref(), &limits.peers)?,
        };
        // A self-signed peer certificate is not monitored, because the other members do not verify it.
        let peer_server = peer_server.filter(|_| !peer.self_signed);
        let client_tls =
            client_server.clone().or_else(|| http_server.clone()).filter(|_| client.requires_client_cert());
        let used = [
            ("client", client_server),
            ("client", http_server),
            ("client", metrics_tls),
            ("peer", peer_server),
        ];
        let certificates = used.into_iter().filter_map(|(kind, server)| Some((kind, server?))).collect();
        Ok(Ports { listeners, peer_tls, client_cert_auth: client.client_cert_auth, client_tls, certificates })
    }
}

/// The settings, with a self-signed certificate if `auto` is set and no certificate is given.
fn self_signed(
    kind: &str,
    auto: bool,
    settings: &Settings,
    urls: &[Url],
    dir: &Path,
    years: u64,
) -> Result<Settings, String> {
    if !auto {
        return Ok(settings.clone());
    }
    if !settings.is_empty() {
        let message = format!("ignoring {kind} auto TLS since certs given");
        logging::note(&Note::new(Level::Warn, &message));
        return Ok(settings.clone());
    }
    let on_network = urls.iter().filter(|url| matches!(url.scheme, Scheme::Http | Scheme::Https));
    let hosts: Vec<String> = on_network.map(|url| url.host.clone()).filter(|host| !host.is_empty()).collect();
    let created = tls::self_signed(dir, &hosts, years)
        .map_err(|error| format!("failed to get {kind} self-signed certs: {error}"))?;
    Ok(Settings { ciphers: settings.ciphers.clone(), versions: settings.versions, ..created })
}

/// Logs the files and cipher suites that TLS uses.
fn log_tls(kind: &str, settings: &Settings) {
    if settings.is_empty() {
        return;
    }
    let file = |file: &Option<std::path::PathBuf>| {
        file.as_ref().map_or_else(String::new, |file| file.display().to_string())
    };
    let info = format!(
        "cert = {}, key = {}, client-cert={}, client-key={}, trusted-ca = {}, client-cert-auth = {}, crl-file = {}",
        file(&settings.cert_file),
        file(&settings.key_file),
        file(&settings.client_cert_file),
        file(&settings.client_key_file),
        file(&settings.trusted_ca_file),
        settings.client_cert_auth,
        file(&settings.crl_file)
    );
    logging::note(
        &Note::new(Level::Info, &format!("starting with {kind} TLS"))
            .text("tls-info", &info)
            .with("cipher-suites", settings.ciphers.names().to_vec()),
    );
}

/// Warns of URLs without TLS for which TLS is configured.
fn warn_unused_tls(kind: &str, settings: &Settings, urls: &[Url]) {
    let (scheme, flag, name) = match kind {
        "peer" => ("HTTP", "--peer-client-cert-auth", "peer-url"),
        _ => ("http or unix", "--client-cert-auth", "client-url"),
    };
    for url in urls.iter().filter(|url| !url.is_secure()) {
        let warn = |message: &str| {
            logging::note(&Note::new(Level::Warn, message).text(name, url.as_str()));
        };
        if !settings.is_empty() {
            warn(&format!(
                "scheme is {scheme} while key and cert files are present; ignoring key and cert files"
            ));
        }
        if settings.client_cert_auth {
            warn(&format!(
                "scheme is {scheme} while {flag} is enabled; ignoring client cert auth for this URL"
            ));
        }
    }
}

/// The TLS server for the listeners of `urls`; `None` if no URL uses TLS. `missing_certificate` builds the
/// error for a TLS URL without a certificate.
fn server(
    settings: &Settings,
    protocols: &[&str],
    urls: &[Url],
    missing_certificate: impl Fn(&Url) -> String,
) -> Result<Option<Server>, String> {
    let Some(first) = urls.iter().find(|url| url.is_secure()) else { return Ok(None) };
    if settings.is_empty() {
        return Err(missing_certificate(first));
    }
    Server::new(settings.clone(), protocols).map(Some).map_err(|error| error.to_string())
}

/// TLS for `--listen-metrics-urls`. As in etcd, and unlike at the client port, a client whose certificate
/// names hosts must connect from one of them.
fn metrics_server(config: &Config, client: &Settings) -> Result<Option<Server>, String> {
    let settings = Settings { check_addresses: config.security.check_metrics_addresses, ..client.clone() };
    server(&settings, &CLIENT_PROTOCOLS, &config.listen_metrics_urls, |_| {
        "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url".to_owned()
    })
}

/// Opens one listener for each address, even if several URLs have it.
fn bind(
    config: &Config,
    urls: &[Url],
    server: Option<&Server>,
    limit: &ConnectionLimit,
) -> Result<Vec<Listener>, String> {
    let is_same = |one: &Url, other: &Url| match (one.socket_addr(), other.socket_addr()) {
        // Port 0 selects a new port each time. 0.0.0.0 and [::] count as the same address.
        (Some(one), Some(other)) => {
            let is_same_address =
                one.ip() == other.ip() || one.ip().is_unspecified() && other.ip().is_unspecified();
            one.port() == other.port() && one.port() != 0 && is_same_address
        }
        (None, None) => one.host == other.host,
        _ => false,
    };
    let mut listeners = Vec::new();
    for (at, url) in urls.iter().enumerate() {
        if urls[..at].iter().any(|earlier| is_same(earlier, url)) {
            continue;
        }
        // All URLs with this address. One listener serves them, with and without TLS.
        let here = || urls[at..].iter().filter(|other| other.as_str() == url.as_str() || is_same(url, other));
        let acceptor = Acceptor {
            plain: here().any(|url| !url.is_secure()),
            tls: server.filter(|_| here().any(Url::is_secure)).cloned(),
        };
        listeners.push(listen(config, url, acceptor)?.limited(limit.clone()));
    }
    Ok(listeners)
}

fn listen(config: &Config, url: &Url, acceptor: Acceptor) -> Result<Listener, String> {
    if let Scheme::Unix | Scheme::Unixs = url.scheme {
        return Listener::unix(Path::new(&url.host), acceptor)
            .map_err(|error| format!("listen unix {}: bind: {}", url.host, go_compat::system_words(&error)));
    }
    // `Config::new` has checked that the URL has an address.
    let address = url.socket_addr().ok_or_else(|| format!("cannot listen at {url}"))?;
    // A listener at `0.0.0.0` also accepts IPv6 connections, unless one of the listen URLs has a specific
    // IPv6 address with the same port.
    let urls = [
        &config.listen_client_urls,
        &config.listen_client_http_urls,
        &config.listen_metrics_urls,
        &config.listen_peer_urls,
    ];
    let has_separate_ipv6 = urls
        .into_iter()
        .flatten()
        .filter_map(Url::socket_addr)
        .any(|other| other.is_ipv6() && !other.ip().is_unspecified() && other.port() == address.port());
    // `bind_to` binds exactly this address, while `bind` extends the wildcard to IPv6.
    let bind = if has_separate_ipv6 { transport::bind_to } else { transport::bind };
    bind(address, config.socket_reuse_address, config.socket_reuse_port)
        .map(|listener| Listener::tcp(listener, acceptor))
        .map_err(|error| format!("listen tcp {address}: bind: {}", go_compat::system_words(&error)))
}

/// The client URLs for the log: the kind of traffic, the URL, and whether it uses TLS.
pub(crate) fn client_urls(config: &Config) -> Vec<(&'static str, String, bool)> {
    let list = |traffic: &'static str, urls: &[Url]| -> Vec<_> {
        urls.iter().map(|url| (traffic, url.as_str().to_owned(), url.is_secure())).collect()
    };
    match config.listen_client_http_urls.as_slice() {
        [] => list("grpc+http", &config.listen_client_urls),
        http => [list("grpc", &config.listen_client_urls), list("http", http)].concat(),
    }
}
