//! Runs a member in this process: starts it, waits for a signal or an error, and stops it.

use std::convert::Infallible;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use embed::Handle;
use server::{Role, StartError};
use settings::config::Config;
use settings::config::{cluster, url};
use settings::flags;
use settings::note::{Level, Note};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::launcher::Launcher;
use crate::listeners::{self, Ports};
use crate::logging;
use crate::memory;
use crate::{core_files, repair, systemd};

/// How long an orderly stop may take. Then the process exits anyway: acknowledged writes are in the WAL
/// already.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a member runs after its removal from the cluster, so that it can respond to the request and, as
/// leader, inform the other members. etcd uses the same delay.
const REMOVED_DELAY: Duration = Duration::from_secs(1);

/// How long the only voter waits after a restart before it serves. If its data is an old disk image, members
/// that were added since then can connect meanwhile, and so reveal that. Peers dial every 100 ms.
const LONE_START_DELAY: Duration = Duration::from_millis(250);

/// Runs a member until a signal, an error or its removal from the cluster. The exit code is 0 unless it was
/// an error.
pub(crate) fn serve(config: &Config) -> ExitCode {
    core_files::forbid();
    repair::restore_process_name();
    match start(config) {
        Ok(started) => wait(config, started),
        Err(NotStarted::Damaged) => repair::restart_process(),
        Err(NotStarted::Failed(mut error)) => {
            // systemd sets this variable, and its sandbox makes most directories read-only.
            if error.to_lowercase().contains("read-only file system")
                && std::env::var_os("INVOCATION_ID").is_some()
            {
                error += "; under systemd, add the directory to ReadWritePaths= with `systemctl edit cairn`";
            }
            logging::note(
                &Note::new(Level::Fatal, "failed to start").text("error", &api::secrets::in_message(&error)),
            );
            ExitCode::FAILURE
        }
    }
}

/// A running member, and the signal handlers that stop it.
struct Started {
    handle: Handle,
    runtime: Runtime,
    interrupt: Signal,
    terminate: Signal,
}

enum NotStarted {
    /// The data are damaged. The process restarts, and then repairs the member.
    Damaged,
    /// The start has failed with this message.
    Failed(String),
}

impl NotStarted {
    fn after(member: &server::Config, error: &StartError) -> Self {
        // `repair_after` returns whether `--auto-repair` applies to this error.
        if server::repair_after(member, error) { Self::Damaged } else { Self::Failed(error.to_string()) }
    }
}

impl From<String> for NotStarted {
    fn from(error: String) -> Self {
        Self::Failed(error)
    }
}

fn start(config: &Config) -> Result<Started, NotStarted> {
    if config.memory_mlock {
        memory::lock()?;
    }
    log_unused_proxies();
    // The ports come first: a port in use is the most common mistake, and is found without touching the data
    // directory.
    let ports = Ports::open(config)?;
    let mut member = member_config(config, &ports)?;
    member.certificates = ports.certificates.clone();
    // A private key is unsafe if its own signatures can reveal it. Such a key prevents a start only if the
    // data directory has no member yet (`is_vacant`). A member with data starts and reports the key, since
    // its cluster may need its vote.
    if let Some(why) = server::unsafe_keys(&member).pop_first().filter(|_| config.is_vacant) {
        return Err(why.into());
    }
    let mut launcher = Launcher::new(config, ports);
    let role =
        server::prepare(&mut member, &mut launcher).map_err(|error| NotStarted::after(&member, &error))?;
    if matches!(role, Role::Member(Some(_))) {
        // The member is a promoted replica. Other machines must be able to join it even after --replica-of is
        // removed.
        member.duties.auto_promote |= !config.is_auto_promote_given;
        member.duties.auto_replace |= !config.is_auto_replace_given;
    }
    let Ports { listeners, certificates, client_tls, .. } = launcher.take_ports();
    (member.certificates, member.client_tls) = (certificates, client_tls);
    let settings = member.clone();
    let embedded = embed::Config { ports: config.ports.clone(), ..embed::Config::new(member, listeners) };
    let before_serving = || {
        drop(launcher);
        // Signals are caught before the first response, since a script may send a signal as soon as it has
        // that response.
        catch_signals()
    };
    let (handle, signals) =
        embed::start_with(role, embedded, before_serving).map_err(|error| match error {
            embed::Error::Start(error) => NotStarted::after(&settings, &error),
            embed::Error::Runtime(_) => NotStarted::Failed(error.to_string()),
        })?;
    let (runtime, interrupt, terminate) =
        signals.map_err(|error| format!("cannot listen for signals: {error}"))?;
    if config.memory_mlock {
        memory::monitor(handle.member())?;
    }
    for url in &config.listen_metrics_urls {
        tracing::info!(address = %url, "serving metrics");
    }
    Ok(Started { handle, runtime, interrupt, terminate })
}

/// Catches SIGINT and SIGTERM from now on. Returns the runtime that receives them.
fn catch_signals() -> std::io::Result<(Runtime, Signal, Signal)> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let (interrupt, terminate) = {
        let _on = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    ctl::default_signals::suspend();
    Ok((runtime, interrupt, terminate))
}

/// Logs that clients are served, and where: the kind of traffic, the URL, and whether it uses TLS.
fn log_addresses(addresses: &[(&str, String, bool)]) {
    // Scripts and test suites wait for this message.
    tracing::info!("ready to serve client requests");
    for (traffic, address, is_secure) in addresses {
        if *is_secure {
            tracing::info!(traffic, address, "serving client traffic securely");
        } else {
            tracing::info!(
                traffic,
                address,
                "serving client traffic insecurely; this is strongly discouraged!"
            );
        }
    }
}

/// The summary that a terminal shows when the member is ready.
fn welcome(addresses: &[(&str, String, bool)], data_dir: &Path, has_console: bool) -> String {
    // A client cannot connect to the wildcard address.
    let reachable = |url: &str| url.replace("://0.0.0.0:", "://127.0.0.1:").replace("://[::]:", "://[::1]:");
    let url = addresses.first().map(|(_, url, _)| reachable(url)).unwrap_or_default();
    let is_default = ["http://localhost:2379", "http://127.0.0.1:2379"].contains(&url.as_str());
    let endpoints =
        if is_default { String::new() } else { format!(" --endpoints {}", tty::shell::quoted(&url)) };
    let pages = addresses.iter().find(|(traffic, ..)| has_console && traffic.contains("http"));
    let console = pages.map(|(_, url, _)| format!("    console  {}/console/\n", reachable(url)));
    let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    format!(
        "\n  Cairn is ready.\n\n    clients  {url}\n    data     {}\n{}    try      cairn status{endpoints}\n\n",
        data_dir.display(),
        console.unwrap_or_default()
    )
}

/// Logs that HTTP proxies in the environment are not used for peers. etcd does use them, which is rarely
/// intended.
fn log_unused_proxies() {
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let names: Vec<&str> =
        ["HTTP_PROXY", "http_proxy", "HTTPS_PROXY", "https_proxy"].into_iter().filter(is_set).collect();
    if !names.is_empty() {
        tracing::info!(
            environment = names.join(","),
            "proxies from the environment are used only for backups; members connect to each other directly"
        );
    }
}

/// The settings of the member.
fn member_config(config: &Config, ports: &Ports) -> Result<server::Config, String> {
    // A damaged member that has no record of its cluster requests its repair from these members.
    let named = cluster::parse(&config.initial_cluster).unwrap_or_default();
    let member = config.member.clone();
    Ok(server::Config {
        duties: server::ControllerSettings {
            name: member_name(config),
            peer_urls: url::strings(&config.advertise_peer_urls),
            client_urls: url::strings(&config.advertise_client_urls),
            // With the default peer URL, any other member would be on the same machine, so the start need not
            // wait for peers.
            lone_start_delay: match url::strings(&config.advertise_peer_urls) == ["http://localhost:2380"] {
                true => Duration::ZERO,
                false => LONE_START_DELAY,
            },
            initial_cluster: named.iter().map(|(name, urls)| (name.clone(), url::strings(urls))).collect(),
            has_client_certificates: ports.client_tls.is_some(),
            ..member.duties
        },
        auth_token: server::AuthToken::parse(&config.auth_token).map_err(|error| error.to_string())?,
        // The number of threads that serve clients.
        shards: crate::open_files::machine(member.memory_limit).shards(),
        peer_ports: config.listen_peer_urls.iter().map(|url| url.port).collect(),
        peer_tls: ports.peer_tls.clone(),
        client_cert_auth: ports.client_cert_auth,
        access_log: logging::access::open(&config.access_log, config.access_log_level)?,
        ..member
    })
}

/// `--name`. With `--join` or `--replica-of`, where all machines share a command line, the default is the
/// host name.
fn member_name(config: &Config) -> String {
    let is_default = flags::find("name").is_some_and(|flag| flag.default == config.member.duties.name);
    let machine = (is_default && (config.join.is_on() || !config.member.replica_of.is_empty()))
        .then(platform::hostname);
    machine.filter(|name| !name.is_empty()).unwrap_or_else(|| config.member.duties.name.clone())
}

/// Waits until the member has read its certificate revocation lists. Its ports without TLS serve meanwhile.
async fn await_revocation_lists(member: &server::Member) {
    let mut logged = String::new();
    while let Some(error) = server::unread_revocation_list(member).await {
        if error != logged {
            tracing::error!(
                error,
                "not ready: all certificates are rejected until the certificate revocation list (CRL) file \
                 is fixed"
            );
            logged = error;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until the member must stop, and stops it. Restarts the process for a repair or a change of role.
fn wait(config: &Config, started: Started) -> ExitCode {
    let Started { handle, runtime, mut interrupt, mut terminate } = started;
    let member = handle.member();
    let removed = async {
        member.removed().await;
        tokio::time::sleep(REMOVED_DELAY).await;
    };
    let ready = async {
        await_revocation_lists(member).await;
        if handle.ready().await.is_ok() {
            let addresses = listeners::client_urls(config);
            log_addresses(&addresses);
            let has_console = config.ports.json && config.ports.console;
            logging::if_human_readable(|| welcome(&addresses, &member.config().data_dir, has_console));
            systemd::ready();
        }
        std::future::pending::<Infallible>().await
    };
    let mut restarts = false;
    let failure = runtime.block_on(async {
        let name = tokio::select! {
            failure = handle.failed() => return Some(failure.to_string()),
            () = removed => {
                // A removal is a clean exit, unless the member was removed for its own repair. That counts as
                // a failure, which restarts the process.
                return member.awaits_repair().then(|| "the member was removed from the cluster".to_owned());
            }
            // The role has changed between member and replica, which needs a new process.
            () = member.replication.needs_restart() => {
                restarts = true;
                return None;
            }
            never = ready => match never {},
            _ = interrupt.recv() => "interrupt",
            _ = terminate.recv() => "terminated",
        };
        tracing::info!(signal = name, "received signal; shutting down");
        None
    });
    if let Some(error) = failure {
        // `begin_repair_of` returns true if the member is damaged and an automatic repair has begun.
        let repairs = server::begin_repair_of(member);
        match repairs {
            true => tracing::warn!(error, "restarting the member for an automatic repair of its data"),
            false => tracing::error!(error, "the member is exiting because of an error"),
        }
        // The member's threads are left running, because an orderly stop would acknowledge writes that may
        // not be durable.
        handle.detach();
        return if repairs { repair::restart_process() } else { ExitCode::FAILURE };
    }
    if !restarts {
        systemd::stopping();
    }
    let data_dir = member.config().data_dir.display().to_string();
    tracing::info!("data-dir" = data_dir, "closing etcd server");
    let (done, ended) = std::sync::mpsc::channel();
    let stopping = std::thread::Builder::new().name("stop".to_owned()).spawn(move || {
        if let Err(error) = handle.stop_before_exit() {
            tracing::warn!(%error, "the member failed during shutdown");
        }
        let _ = done.send(());
    });
    // A member with backups gets extra time to upload its last writes.
    let for_backups = config.member.backup.as_ref().map_or(Duration::ZERO, |_| server::LAST_UPLOAD);
    match stopping {
        Ok(_) if ended.recv_timeout(STOP_TIMEOUT + for_backups).is_ok() => {
            tracing::info!("data-dir" = data_dir, "closed etcd server")
        }
        _ => tracing::warn!(
            "data-dir" = data_dir,
            "the member did not stop in time; skipping the rest of the graceful shutdown"
        ),
    }
    // A restart for a change of role is skipped if a signal has arrived meanwhile. The next start then
    // finishes the change.
    let is_signalled = async {
        tokio::select! {
            biased;
            _ = interrupt.recv() => true,
            _ = terminate.recv() => true,
            () = tokio::time::sleep(Duration::from_millis(1)) => false,
        }
    };
    if restarts && !runtime.block_on(is_signalled) { repair::restart_process() } else { ExitCode::SUCCESS }
}
