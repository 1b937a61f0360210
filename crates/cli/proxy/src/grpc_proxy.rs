//! `grpc-proxy`: its flags, start and stop.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use client::{Client, FailedAttempt, Settings};
use discovery::Resolver;
use executor_pool::Threads;
use go_compat::flags::Flags;
use tls::{Acceptor, Ciphers, ConnectionLimit, Listener, Server, Version, Versions};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use transport::{Connections, Http2, Port, Protocols, RequestHandler, bind, queue};

use crate::cache::Cache;
use crate::cluster::Members;
use crate::discover::Discovery;
use crate::kv::Ranges;
use crate::metrics::Metrics;
use crate::namespace::Namespace;
use crate::pages::{MetricsPort, Pages};
use crate::payloads::Payloads;
use crate::register::Registry;
use crate::seen::Seen;
use crate::services::{Inner, Services};
use crate::shards;
use crate::upstream::Upstream;
use crate::watch::Feeds;
use crate::{Running, address, bind_error};

/// The protocols for clients with TLS, the preferred one first.
const PROTOCOLS: [&str; 2] = ["h2", "http/1.1"];

/// The timeout for listing the members, with `--endpoints-auto-sync-interval`.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a stopping proxy waits for the removal of its `--resolver-prefix` registration.
const UNREGISTER_TIMEOUT: Duration = Duration::from_secs(3);

/// A timeout that practically never expires.
const FOREVER: Duration = Duration::from_secs(1 << 30);

/// The settings of `grpc-proxy`, from its flags.
#[derive(Clone, Debug)]
pub struct Config {
    listen: String,
    /// `--metrics-addr`: whether the metrics port uses TLS, and its address.
    metrics: Option<(bool, String)>,
    endpoints: Vec<String>,
    discovery: Discovery,
    sync_interval: Duration,
    /// The settings for connections to the cluster, without the endpoints and TLS.
    dial: Settings,
    members_tls: tls::Settings,
    clients_tls: Option<tls::Settings>,
    /// `--auto-tls`.
    auto_tls: AutoTls,
    http2: Http2,
    advertised: String,
    /// `--resolver-prefix` and `--resolver-ttl`.
    resolver: Option<(String, i64)>,
    namespace: Namespace,
    /// `--experimental-serializable-ordering`: whether a serializable read must be at least as new as all
    /// earlier responses of the proxy.
    in_order: bool,
    has_profiles: bool,
    logs_payloads: bool,
    is_debug: bool,
}

impl Config {
    /// # Errors
    /// The flags are invalid. The text is etcd's if it has one.
    pub(crate) fn new(flags: &Flags) -> Result<Config, String> {
        let resolver = resolver(flags)?;
        if !flags.text("experimental-leasing-prefix").is_empty() {
            return Err("--experimental-leasing-prefix is not supported by Cairn: every write to a key would wait \
                        for all proxies that have read it, and for a lease to expire if one of them is down. Remove the flag; \
                        reads are then forwarded to the cluster, and serializable reads are cached"
                .to_owned());
        }
        let duration_of = |name: &str| flags.duration(name);
        let (members_tls, secure) = members_tls(flags)?;
        let (clients_tls, auto_tls) = clients_tls(flags)?;
        let size = |name: &str, usual: usize| match usize::try_from(flags.int(name)) {
            Ok(0) | Err(_) => usual,
            Ok(size) => size,
        };
        let dial = Settings {
            keepalive_time: duration_of("dial-keepalive-time"),
            keepalive_timeout: match duration_of("dial-keepalive-timeout") {
                Duration::ZERO => Duration::from_secs(20),
                timeout => timeout,
            },
            keepalive_while_idle: flags.is_set("permit-without-stream"),
            max_request_bytes: size("max-send-bytes", 2 << 20),
            max_recv_bytes: size("max-recv-bytes", i32::MAX as usize),
            // The HTTP/2 window is small, because each stream of a slow client buffers a full window, and
            // there can be thousands of them.
            stream_window: 1 << 20,
            secure,
            report,
            ..Settings::default()
        };
        let timeout = duration_of("grpc-keepalive-timeout");
        let http2 = Http2 {
            max_concurrent_streams: u32::try_from(flags.uint("max-concurrent-streams")).unwrap_or(u32::MAX),
            keepalive_min_time: duration_of("grpc-keepalive-min-time"),
            keepalive_interval: duration_of("grpc-keepalive-interval"),
            keepalive_timeout: if timeout.is_zero() { FOREVER } else { timeout },
        };
        Ok(Config {
            listen: flags.text("listen-addr").to_owned(),
            metrics: metrics_address(flags.text("metrics-addr"))?,
            endpoints: flags.words("endpoints"),
            discovery: Discovery::new(flags, "cacert"),
            sync_interval: duration_of("endpoints-auto-sync-interval"),
            dial,
            members_tls,
            clients_tls,
            auto_tls,
            http2,
            advertised: flags.text("advertise-client-url").to_owned(),
            resolver,
            namespace: Namespace::new(flags.text("namespace")),
            in_order: flags.is_set("experimental-serializable-ordering"),
            has_profiles: flags.is_set("enable-pprof"),
            logs_payloads: flags.is_set("experimental-enable-grpc-logging"),
            is_debug: flags.is_set("debug"),
        })
    }

    pub(crate) fn is_debug(&self) -> bool {
        self.is_debug
    }

    /// Serves until the process stops. `resolver` is the DNS resolver for SRV records, and is unrelated to
    /// `--resolver-prefix`. `running` has the limits of the process, its callback for readiness, and its stop
    /// signal.
    ///
    /// # Errors
    /// A certificate is invalid, or listening fails.
    pub(crate) async fn serve(self, resolver: &Resolver, running: Running) -> Result<(), String> {
        let to_message = |error: tls::Error| error.to_string();
        let clients_tls = self.clients_tls()?;
        let server =
            clients_tls.map(|settings| Server::new(settings, &PROTOCOLS)).transpose().map_err(to_message)?;
        let limit = ConnectionLimit::new(running.connections);
        let acceptor = |is_secure: bool| match server.clone().filter(|_| is_secure) {
            Some(server) => Acceptor::tls(server),
            None => Acceptor::plain(),
        };
        let listener = listen(&self.listen, acceptor(true), &limit).await?;
        let metrics_port = match &self.metrics {
            Some((true, _)) if server.is_none() => {
                return Err(
                    "--metrics-addr uses https, but no certificate is configured (--cert-file, --key-file)"
                        .to_owned(),
                );
            }
            Some((is_secure, address)) => Some(listen(address, acceptor(*is_secure), &limit).await?),
            None => None,
        };
        let settings = self.dial_settings(resolver).await?;
        let client = connect(&settings, self.sync_interval).await?;
        let metrics = Metrics::new();
        let (stop, stopped) = watch::channel(false);
        let services = self.services(&client, &metrics, stopped.clone())?;
        if self.in_order {
            self.recover_ordering(&services).await;
        }
        let stopping = || {
            let mut stopped = stopped.clone();
            async move {
                // An error means that the sender was dropped, which is a stop too.
                let _ = stopped.wait_for(|stopped| *stopped).await;
            }
        };
        // With `--resolver-prefix`, a task keeps this proxy registered until it stops.
        let registering = services
            .0
            .members
            .registry
            .clone()
            .map(|registry| tokio::spawn(Arc::new(registry).keep(stopping())));
        let pages = services.0.pages.clone();
        let counters = metrics.traffic;
        if let Some(listener) = metrics_port {
            let port = Port { listener, protocols: Protocols::All, handler: MetricsPort(pages) };
            let connections = Connections::new(MetricsPort::HTTP2, counters.clone());
            tokio::spawn(serve(port, connections, stopping()));
        }
        let port = Port { listener, protocols: Protocols::All, handler: services };
        // Client connections are spread over a pool of threads, which grows with the load.
        let threads = Threads::new(running.threads);
        let connections = Connections::new(self.http2.clone(), counters).on(Arc::clone(&threads));
        let serving = tokio::spawn(serve(port, connections, stopping()));
        tracing::info!(address = self.listen, "started gRPC proxy");
        (running.ready)();
        let until_stopped = async {
            running.stopping.await;
            stop.send_replace(true);
            if let Some(registering) = registering {
                let _ = timeout(UNREGISTER_TIMEOUT, registering).await;
            }
            let _ = serving.await;
        };
        let interval = self.sync_interval;
        let connect_again =
            async move || connect(&Settings { endpoints: client.endpoints(), ..settings }, interval).await;
        // `beside` runs until `until_stopped` completes. Meanwhile it starts the pool's other threads as
        // needed, and each of them calls `connect_again` to get its own client of the cluster.
        shards::beside(threads, running.threads, connect_again, until_stopped).await;
        Ok(())
    }

    /// The TLS settings for clients. With `--auto-tls` this creates a certificate.
    fn clients_tls(&self) -> Result<Option<tls::Settings>, String> {
        let Some((dir, years)) = &self.auto_tls else { return Ok(self.clients_tls.clone()) };
        let host = self.listen.rsplit_once(':').map_or("", |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let hosts: Vec<String> = Some(host.to_owned()).filter(|host| !host.is_empty()).into_iter().collect();
        let made = tls::self_signed(dir, &hosts, *years).map_err(|error| error.to_string())?;
        let usual = self.clients_tls.clone().unwrap_or_default();
        Ok(Some(tls::Settings {
            ciphers: usual.ciphers,
            versions: usual.versions,
            crl_file: usual.crl_file,
            ..made
        }))
    }

    async fn dial_settings(&self, resolver: &Resolver) -> Result<Settings, String> {
        let discovered = self.discovery.endpoints(resolver).await?;
        let mut endpoints: Vec<String> = discovered.into_iter().map(|endpoint| endpoint.url).collect();
        if endpoints.is_empty() {
            endpoints.clone_from(&self.endpoints);
        }
        let tls =
            tls::Client::new(self.members_tls.clone()).map_err(|error| error.to_string())?.speaking(&["h2"]);
        Ok(Settings { endpoints, tls, ..self.dial.clone() })
    }

    fn services(
        &self,
        client: &Client,
        metrics: &Metrics,
        stopped: watch::Receiver<bool>,
    ) -> Result<Services, String> {
        let upstream = Upstream {
            client: client.clone(),
            namespace: self.namespace.clone(),
            seen: Arc::new(Seen::default()),
            max_send: self.dial.max_request_bytes,
        };
        let ranges = Ranges {
            upstream: upstream.clone(),
            cache: Arc::new(Cache::default()),
            metrics: metrics.clone(),
            in_order: self.in_order,
        };
        let feeds = Arc::new(Feeds::new(upstream.clone(), metrics.clone()));
        let registry = self.resolver.as_ref().map(|(prefix, ttl)| Registry {
            upstream: upstream.clone(),
            prefix: prefix.clone(),
            address: self.advertised.clone(),
            ttl: *ttl,
        });
        let web = tls::Client::new(self.members_tls.clone()).map_err(|error| error.to_string())?;
        let pages = Pages {
            ranges: ranges.clone(),
            feeds: Arc::clone(&feeds),
            metrics: metrics.clone(),
            web: Arc::new((self.dial.clone(), web.speaking(&["http/1.1"]))),
            has_profiles: self.has_profiles,
        };
        let members = Members { upstream: upstream.clone(), advertised: self.advertised.clone(), registry };
        Ok(Services(Arc::new(Inner {
            upstream,
            ranges,
            feeds,
            members,
            calls: transport::calls::RpcMetrics::new(&metrics.registry, false),
            pages,
            payloads: self.logs_payloads.then(|| Arc::new(Payloads::new())),
            stopped,
        })))
    }

    /// Reads the cluster's revision, so that a restarted proxy returns no response that is older than those
    /// from before the restart.
    async fn recover_ordering(&self, services: &Services) {
        tracing::info!("waiting for linearized read from cluster to recover ordering");
        // The health check's linearizable read records the revision as a side effect.
        while let Err(error) = services.0.pages.read().await {
            tracing::warn!(error, "ordering recovery failed, retrying in 1s");
            sleep(Duration::from_secs(1)).await;
        }
    }
}

async fn listen(at: &str, acceptor: Acceptor, limit: &ConnectionLimit) -> Result<Listener, String> {
    let at = address(at).await?;
    // The two `false` arguments leave `SO_REUSEADDR` and `SO_REUSEPORT` off.
    let listener = bind(at, false, false).map_err(|error| bind_error(at, &error))?;
    tracing::info!(address = %at, "listening for gRPC proxy client requests");
    Ok(Listener::tcp(listener, acceptor).limited(limit.clone()))
}

/// Serves a port until `stopping`, and then until its connections have ended.
async fn serve<A: RequestHandler>(
    port: Port<A>,
    connections: Connections,
    stopping: impl Future<Output = ()>,
) {
    // Accepted connections pass through a queue to the task that serves them.
    let (queue_sender, queue) = queue();
    tokio::join!(queue_sender.accept(port, stopping), connections.serve(queue));
}

/// Connects a client on the calling thread. Unless `sync_interval` is zero, the client updates its endpoints
/// from the member list at that interval.
async fn connect(settings: &Settings, sync_interval: Duration) -> Result<Client, String> {
    let client = Client::connect(settings).await.map_err(|error| error.to_string())?;
    if !sync_interval.is_zero() {
        tokio::spawn(sync_endpoints(client.clone(), sync_interval));
    }
    Ok(client)
}

async fn sync_endpoints(client: Client, interval: Duration) {
    loop {
        sleep(interval).await;
        let before = client.endpoints();
        match client.sync_endpoints(Some(Instant::now() + SYNC_TIMEOUT)).await {
            Ok(()) if client.endpoints() != before => {
                tracing::info!(endpoints = ?client.endpoints(), "the cluster's endpoints have changed");
            }
            Ok(()) => {}
            Err(error) => tracing::info!(%error, "Auto sync endpoints failed."),
        }
    }
}

/// Logs a failed attempt of a request to the cluster. The level is `debug`, since the client gets the final
/// result anyway.
fn report(failed: &FailedAttempt<'_>) {
    let FailedAttempt { endpoint, method, attempt, error } = failed;
    tracing::debug!(target = endpoint, method, attempt, error, "retrying of unary invoker failed");
}

/// Validates and returns `--resolver-prefix` and `--resolver-ttl`, if the proxy is to register itself.
fn resolver(flags: &Flags) -> Result<Option<(String, i64)>, String> {
    let prefix = flags.text("resolver-prefix");
    let ttl = flags.int("resolver-ttl");
    match (prefix.is_empty(), ttl) {
        (false, ..1) => Err(format!("invalid resolver-ttl {ttl}")),
        (true, 1..) => Err("invalid resolver-prefix \"\"".to_owned()),
        (true, _) => Ok(None),
        (false, _) if flags.text("advertise-client-url").is_empty() => {
            Err("invalid advertise-client-url \"\"".to_owned())
        }
        (false, _) => Ok(Some((prefix.to_owned(), ttl))),
    }
}

/// Parses the URL of `--metrics-addr` into whether it uses TLS, and its address. Returns `None` for an empty
/// URL.
fn metrics_address(url: &str) -> Result<Option<(bool, String)>, String> {
    let address = |rest: &str| rest.split('/').next().unwrap_or_default().to_owned();
    match url.split_once("://") {
        None if url.is_empty() => Ok(None),
        Some(("http", rest)) => Ok(Some((false, address(rest)))),
        Some(("https", rest)) => Ok(Some((true, address(rest)))),
        _ => Err(format!("--metrics-addr requires a URL such as http://127.0.0.1:2381, not {url:?}")),
    }
}

fn file(flags: &Flags, name: &str) -> Option<PathBuf> {
    Some(flags.text(name)).filter(|name| !name.is_empty()).map(PathBuf::from)
}

/// The TLS settings for members, and whether endpoints without a scheme use TLS.
fn members_tls(flags: &Flags) -> Result<(tls::Settings, bool), String> {
    let skips_verification = flags.is_set("insecure-skip-tls-verify");
    let settings = tls::Settings {
        cert_file: file(flags, "cert"),
        key_file: file(flags, "key"),
        trusted_ca_file: file(flags, "cacert"),
        // `self_signed` turns off the verification of the members' certificates.
        self_signed: skips_verification,
        ..tls::Settings::default()
    };
    // `is_empty` means that there is neither a certificate nor a key.
    let is_secure = skips_verification || !settings.is_empty() || settings.trusted_ca_file.is_some();
    // Refuse a certificate with a common name: members would treat all clients of the proxy as that user.
    if let Some(cert) = &settings.cert_file {
        let names = tls::common_names(cert).map_err(|error| error.to_string())?;
        if let Some(name) = names.first() {
            return Err(format!("cert has non empty Common Name ({name}): {}", cert.display()));
        }
    }
    Ok((settings, is_secure))
}

/// The directory of a generated certificate, and its validity in years.
type AutoTls = Option<(PathBuf, u64)>;

fn clients_tls(flags: &Flags) -> Result<(Option<tls::Settings>, AutoTls), String> {
    let message = |error: tls::Error| error.to_string();
    let version = |name: &str| {
        let version = Version::parse(flags.text(name));
        version.map_err(|error| format!("{name} is invalid: {error}"))
    };
    let years = flags.uint("self-signed-cert-validity");
    if flags.is_set("auto-tls") && years == 0 {
        return Err("selfSignedCertValidity is invalid,it should be greater than 0".to_owned());
    }
    let min = version("tls-min-version")?;
    let max = version("tls-max-version")?;
    if let (Some(least), Some(most)) = (min, max)
        && least > most
    {
        return Err(format!(
            "min version ({}) is greater than max version ({})",
            flags.text("tls-min-version"),
            flags.text("tls-max-version")
        ));
    }
    let suites: Vec<String> =
        flags.words("listen-cipher-suites").into_iter().filter(|suite| !suite.is_empty()).collect();
    if min == Some(Version::Tls13) && !suites.is_empty() {
        return Err("cipher suites cannot be configured when only TLS1.3 is enabled".to_owned());
    }
    let usual = Versions::default();
    let settings = tls::Settings {
        cert_file: file(flags, "cert-file"),
        key_file: file(flags, "key-file"),
        trusted_ca_file: file(flags, "trusted-ca-file"),
        crl_file: file(flags, "client-crl-file"),
        ciphers: Ciphers::new(suites).map_err(message)?,
        versions: Versions { min: min.unwrap_or(usual.min), max: max.unwrap_or(usual.max) },
        ..tls::Settings::default()
    };
    let is_given = !settings.is_empty() || settings.trusted_ca_file.is_some();
    if !is_given && flags.is_set("auto-tls") {
        let dir = PathBuf::from(flags.text("data-dir")).join("fixtures").join("proxy");
        return Ok((Some(settings), Some((dir, years))));
    }
    Ok((is_given.then_some(settings), None))
}
