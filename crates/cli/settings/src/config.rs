//! The configuration of a member: flags, checked and typed.
//!
//! `load.rs` is the entry point, and `reading.rs` reads the sources. `Config::new` checks the values
//! (`checks.rs`), and replaces placeholders, such as 0 for a default, by the effective values
//! (`effective.rs`). It then fills each struct field from the flag of the same name (`flags/read.rs`).
//! Nothing here changes a file.

mod backups;
mod checks;
mod cleaned;
pub mod cluster;
pub mod directories;
mod discovery;
mod effective;
pub(crate) mod gates;
pub mod image;
mod in_force;
mod join;
pub mod load;
mod misread;
mod no_effect;
mod paths;
mod reading;
mod replica;
pub mod secret;
mod security;
mod strays;
#[cfg(test)]
mod tests;
pub mod url;
mod yaml;

use std::path::PathBuf;

use serde::Deserialize;
use serde_json::Value;

use self::discovery::Discovery;
use self::join::Join;
use self::load::System;
use crate::flags::{self, Given, Kind};
use crate::invalid::Invalid;
use crate::logging;
use crate::note::{Level, Note};
use security::Security;
use url::Url;
pub use yaml::value::{ValueError, spelled};

/// The settings of a member. Each field has the name of its flag, or holds the settings of another crate.
/// Fields with `#[serde(skip)]` are not read from a single flag, and are set by `Config::new` or `load.rs`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Config {
    /// The settings of the member itself. The binary (`serve.rs` in the crate `cairn`) completes them at the
    /// start.
    pub member: server::Config,
    /// The settings of the member's client ports.
    pub ports: web::Settings,

    /// The listen URLs for peers. Every listen URL is the path of a Unix socket, or has a
    /// [`Url::socket_addr`].
    pub listen_peer_urls: Vec<Url>,
    /// The listen URLs for clients.
    pub listen_client_urls: Vec<Url>,
    /// The listen URLs that serve only HTTP. If there are any, `listen_client_urls` serve only gRPC.
    pub listen_client_http_urls: Vec<Url>,
    /// Additional listen URLs for metrics and health checks.
    pub listen_metrics_urls: Vec<Url>,
    /// The URLs that peers connect to.
    #[serde(rename = "initial-advertise-peer-urls")]
    pub advertise_peer_urls: Vec<Url>,
    /// The URLs that clients connect to.
    pub advertise_client_urls: Vec<Url>,
    /// Set SO_REUSEPORT when listening.
    pub socket_reuse_port: bool,
    /// Set SO_REUSEADDR when listening.
    pub socket_reuse_address: bool,
    /// TLS for listeners and for outgoing connections.
    #[serde(skip)]
    pub security: Security,

    /// `name=url,name=url`. It stays text until [`Config::initial_members`] parses it, because a member with
    /// data ignores it.
    pub initial_cluster: String,
    /// Where to find the members if `initial_cluster` does not name them.
    #[serde(skip)]
    pub discovery: Discovery,
    /// `--join`, which is an alternative to `initial_cluster` and `discovery`.
    #[serde(skip)]
    pub join: Join,
    /// Whether `--auto-promote` is given, with either value. Without the flag, automatic promotion is turned
    /// on for a promoted replica.
    #[serde(skip)]
    pub is_auto_promote_given: bool,
    /// Whether `--auto-replace` is given, with either value. Without the flag, automatic replacement is
    /// turned on for a promoted replica.
    #[serde(skip)]
    pub is_auto_replace_given: bool,
    /// The data directory has no member yet, neither Cairn's nor etcd's.
    #[serde(skip)]
    pub is_vacant: bool,
    /// The file with the cluster secret. The secret itself is in `member`.
    pub cluster_secret_file: Option<PathBuf>,

    /// Where the access log goes; empty if there is none.
    pub access_log: String,
    /// Which requests the access log records.
    pub access_log_level: server::AccessLevel,

    /// The type of authentication tokens, with its options. Some of these name files.
    pub auth_token: String,
    /// Lock the memory of the process.
    pub memory_mlock: bool,
    /// The level, format and outputs of the log.
    #[serde(skip)]
    pub log: logging::Options,
}

/// Where the flags came from. A few of etcd's rules depend on it: for example, a missing
/// `advertise-client-urls` is an error only on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// The command line and the environment.
    CommandLine,
    /// `--config-file`.
    File,
}

/// etcd's message for a missing `--advertise-client-urls`.
const UNSET_ADVERTISE: &str =
    "--advertise-client-urls is required when --listen-client-urls is set explicitly";

/// The flags in the line that etcd logs at the start.
const LOGGED: [&str; 26] = [
    "name",
    "data-dir",
    "wal-dir",
    "heartbeat-interval",
    "election-timeout",
    "snapshot-count",
    "snapshot-catchup-entries",
    "initial-advertise-peer-urls",
    "listen-peer-urls",
    "advertise-client-urls",
    "listen-client-urls",
    "listen-metrics-urls",
    "initial-cluster",
    "initial-cluster-state",
    "initial-cluster-token",
    "quota-backend-bytes",
    "max-request-bytes",
    "max-concurrent-streams",
    "cors",
    "host-whitelist",
    "pre-vote",
    "max-learners",
    "strict-reconfig-check",
    "force-new-cluster",
    "unsafe-no-fsync",
    "discovery-srv",
];

impl Config {
    /// Checks the flags in etcd's order. Also returns the line that etcd logs at the start, with the
    /// settings.
    ///
    /// # Errors
    /// etcd's message for the first invalid setting.
    pub(crate) fn new(
        given: &Given,
        source: Source,
        system: &System,
        notes: &mut Vec<Note>,
    ) -> Result<(Config, Note), Invalid> {
        let log = logging::Options::new(given)?;
        checks::no_pem_values(given)?;
        let join = Join::new(given, source)?;
        let discovery = Discovery::new(given, source)?;
        gates::check(&given.text("feature-gates")).map_err(Invalid::of("feature-gates"))?;
        checks::urls(given)?;
        checks::timing(given)?;
        checks::advertised(given, source, &join)?;
        let auto_compaction = effective::auto_compaction(given, notes)?;
        let security = Security::new(given, source)?;
        checks::ports(given)?;

        // The peer URLs from which a replica copies; empty for a member.
        let replica_of = replica::sources(given)?;
        let is_auto_promote_given = given.has("auto-promote");
        let is_auto_replace_given = given.has("auto-replace");
        // With `--join`, `effective_values` may derive a missing `--advertise-client-urls` from this
        // machine's address. It has done so if the flag is absent here, but present in its result.
        let may_detect_client_host = join.is_on() && !given.has("advertise-client-urls");
        let given = effective::effective_values(given, source, system, &join, &discovery, notes)?;
        checks::directories(&given)?;
        let gates = given.text("feature-gates");
        let config: Config = given.read()?;
        let backup = backups::new(&given, notes)?;
        let member = server::Config {
            duties: server::ControllerSettings {
                backups: backup.as_ref().map(server::Backups::flags),
                auto_compaction,
                initial_corrupt_check: gates::is_on(&gates, "InitialCorruptCheck"),
                compact_hash_check: gates::is_on(&gates, "CompactHashCheck"),
                leader_placement: gates::is_on(&gates, "LeaderPlacement"),
                // Lets followers count themselves towards the quorum of a read or a commit.
                quorum_shortcuts: gates::is_on(&gates, "QuorumShortcuts"),
                join: url::strings(&join.addresses),
                is_client_host_detected: may_detect_client_host && given.has("advertise-client-urls"),
                ..config.member.duties
            },
            // Sends extra progress notifications for a short time after a client's progress request.
            progress_bursts: gates::is_on(&gates, "WatchProgressBursts"),
            not_serving_on_defrag: gates::is_on(&gates, "StopGRPCServiceOnDefrag"),
            features: gates::list(&gates),
            // The effective values of all flags, for `cairn settings`.
            flags: in_force::of(&given, auto_compaction),
            extensive_metrics: given.text("metrics") == "extensive",
            traces: effective::traces(&given)?,
            backup,
            replica_of,
            ..config.member
        };
        backups::check_restore(&member, &config.initial_cluster, &discovery)?;
        let note = starting(&given, &discovery, system.commit);
        Ok((
            Config {
                member,
                security,
                discovery,
                join,
                log,
                is_auto_promote_given,
                is_auto_replace_given,
                ..config
            },
            note,
        ))
    }
}

/// The line that etcd logs at the start, with the settings.
fn starting(given: &Given, discovery: &Discovery, commit: &str) -> Note {
    let note = Note::new(Level::Info, "starting an etcd server")
        .text("etcd-version", api::ETCD_VERSION)
        .text("git-sha", commit)
        .text("cairn-version", env!("CARGO_PKG_VERSION"))
        .with("max-cpu-set", admission::Machine::detect().cores)
        .with("max-cpu-available", std::thread::available_parallelism().map_or(1, usize::from));
    LOGGED
        .into_iter()
        .fold(note, |note, name| note.with(name, shown(given, name)))
        .text("discovery-token", &discovery.service.token)
        .text("discovery-endpoints", &discovery.service.shown_endpoints().join(","))
        .text("discovery-user", discovery.service.shown_user())
}

/// The value of a flag in the log.
fn shown(given: &Given, name: &str) -> Value {
    let Some(flag) = flags::find(name) else { return Value::Null };
    match (given.value(flag), flag.kind) {
        (flags::Value::Bool(value), _) => value.into(),
        (flags::Value::Text(value), _) => api::secrets::shown(name, &value).into(),
        (flags::Value::Number(millis), Kind::Millis) => {
            let nanos = i64::try_from(millis).unwrap_or(i64::MAX).saturating_mul(1_000_000);
            go_compat::duration::show(nanos).into()
        }
        (flags::Value::Number(value), _) => match u64::try_from(value) {
            Ok(value) => value.into(),
            Err(_) => i64::try_from(value).unwrap_or(i64::MIN).into(),
        },
        (flags::Value::Nanos(nanos), _) => go_compat::duration::show(nanos).into(),
        (flags::Value::Urls(urls), _) => url::strings(&urls).into(),
        (flags::Value::Words(words), _) => words.into(),
    }
}

/// The default of `--initial-cluster`.
fn default_cluster() -> &'static str {
    flags::find("initial-cluster").map_or("", |flag| flag.default)
}

/// The path in a flag; None if it is empty.
fn file(given: &Given, name: &str) -> Option<PathBuf> {
    Some(given.text(name)).filter(|path| !path.is_empty()).map(PathBuf::from)
}
