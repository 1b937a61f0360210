//! The settings of a member. The binary fills them from flags, environment and YAML.
//!
//! A new flag is a row in the table of flags (`settings/flags/table.rs`) and a field with the same name and
//! default, here or in [`ControllerSettings`].

use std::path::PathBuf;
use std::time::Duration;

use controllers::ControllerSettings;
use datadir::{DataDir, Local};
use serde::Deserialize;
use service::AuthToken;
use smart_default::SmartDefault;

use crate::access::passwords::DEFAULT_COST;
use crate::access_log::AccessLog;

/// `--initial-cluster-state`: the meaning of an empty data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterState {
    /// A new cluster.
    #[default]
    New,
    /// A new member of an existing cluster.
    Existing,
}

/// `--compression`: the form in which large values are stored in the database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    /// Uncompressed.
    #[default]
    None,
    /// With zstd, and dictionaries that the member trains.
    Zstd,
}

/// The settings of one member. Most fields have the name and the default of their flag. A field with
/// `#[serde(skip)]` has no single flag, and the binary sets it.
#[derive(Clone, Debug, Deserialize, SmartDefault)]
#[serde(default, rename_all = "kebab-case")]
pub struct Config {
    /// The member's name and addresses, and the settings of membership, leadership, compaction and repair.
    pub duties: ControllerSettings,
    /// `--data-dir`.
    pub data_dir: PathBuf,
    /// `--wal-dir`; without it the WAL is in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// `--initial-cluster-state`; used only at the first start.
    #[serde(rename = "initial-cluster-state")]
    pub cluster_state: ClusterState,
    /// `--initial-cluster-token`: part of the cluster's id.
    #[serde(rename = "initial-cluster-token")]
    #[default = "etcd-cluster"]
    pub cluster_token: String,
    /// `--no-takeover`: leave a data directory of etcd alone, and refuse to start on it.
    pub no_takeover: bool,
    /// The program runs under the name `etcd`, so scripts for etcd may look at its files.
    #[serde(skip)]
    pub is_named_etcd: bool,
    /// `--restore-if-empty`: restore the newest backup instead of creating an empty cluster.
    pub restore_if_empty: bool,
    /// `--allow-empty-start`: create an empty cluster even if `--backup-url` has backups of this cluster with
    /// data.
    pub allow_empty_start: bool,
    /// `--ignore-unreadable-backups`: let a forced start, a promotion or a first start go on although the
    /// backups cannot be read.
    pub ignore_unreadable_backups: bool,
    /// `--v2-deprecation`: any value but `write-only` lets a conversion drop the keys of the v2 API.
    #[default(vec!["write-only".to_owned()])]
    pub v2_deprecation: Vec<String>,
    /// `--replica-of`: the peer URLs of a replica's sources, best first.
    #[serde(skip)]
    pub replica_of: Vec<String>,
    /// `--replica-max-lag`: the time after which a replica that is cut off no longer counts as current.
    #[default(Duration::from_secs(5))]
    pub replica_max_lag: Duration,
    /// `--learner-reads`: serve watches and linearizable reads even while this member is a learner.
    pub learner_reads: bool,
    /// `--raft-read-timeout`: the time without data after which a peer's connection is closed.
    #[default(Duration::from_secs(5))]
    pub raft_read_timeout: Duration,
    /// `--raft-write-timeout`: the time that a write to a peer's connection may take.
    #[default(Duration::from_secs(5))]
    pub raft_write_timeout: Duration,
    /// `--bootstrap-timeout`: the timeout of requests to other members at the first start of a cluster.
    #[serde(skip)]
    #[default(Duration::from_secs(1))]
    pub bootstrap_timeout: Duration,
    /// How long a starting member waits to reach its cluster. After that time, it serves probes and Cairn's
    /// commands even without the cluster.
    #[serde(skip)]
    #[default(Duration::from_secs(5))]
    pub ready_timeout: Duration,
    /// `--snapshot-count`: entries between two snapshot records in the WAL.
    #[default(10_000)]
    pub snapshot_count: u64,
    /// `--quota-backend-bytes`, or etcd's default; below 0 there is no limit.
    #[serde(rename = "quota-backend-bytes")]
    #[default(apply::quota::DEFAULT_BYTES.cast_signed())]
    pub quota_bytes: i64,
    /// `--max-txn-ops`.
    #[default(128)]
    pub max_txn_ops: usize,
    /// `--max-request-bytes`.
    #[default(1_572_864)]
    pub max_request_bytes: usize,
    /// `--memory-limit`.
    pub memory_limit: admission::MemoryLimit,
    /// `--overload`: whether the memory budget for requests is enforced, only reported, or off.
    pub overload: admission::Mode,
    /// `--priority-prefix`: long requests for keys with this prefix are served first.
    #[default = "/registry/leases/"]
    pub priority_prefix: String,
    /// `--compaction-sleep-interval`: the pause between two steps of a compaction.
    #[serde(rename = "compaction-sleep-interval")]
    #[default(Duration::from_millis(10))]
    pub compaction_sleep: Duration,
    /// The interval at which the free space in the store's file is checked. There is no flag for it; tests
    /// check more often.
    #[serde(skip)]
    #[default(Config::SPACE_INTERVAL)]
    pub space_interval: Duration,
    /// The feature gate `WatchProgressBursts`: after a client's progress request, its watch stream keeps
    /// getting progress notifications for a short time.
    #[serde(skip)]
    #[default(true)]
    pub progress_bursts: bool,
    /// `--scrub-interval`: the shortest time between two background checks of the store and the WAL; zero
    /// means never.
    #[default(Duration::from_secs(30))]
    pub scrub_interval: Duration,
    /// `--compression`.
    pub compression: Compression,
    /// `--watch-progress-notify-interval`.
    #[serde(rename = "watch-progress-notify-interval")]
    #[default(Duration::from_secs(600))]
    pub progress_interval: Duration,
    /// `--warning-apply-duration`.
    #[serde(rename = "warning-apply-duration")]
    #[default(Duration::from_millis(100))]
    pub warning_apply: Duration,
    /// `--warning-unary-request-duration`.
    #[serde(rename = "warning-unary-request-duration")]
    #[default(Duration::from_millis(300))]
    pub warning_request: Duration,
    /// The interval at which the remaining time of long leases is checkpointed. After a leader change, a
    /// lease can outlast its TTL by up to this time. There is no flag for it, as in etcd.
    #[serde(skip)]
    #[default(Config::CHECKPOINT_INTERVAL)]
    pub checkpoint_interval: Duration,
    /// `--auth-token`.
    #[serde(skip)]
    #[default(AuthToken::Simple)]
    pub auth_token: AuthToken,
    /// `--auth-token-ttl`: how long a simple token may go unused.
    #[default(Duration::from_secs(300))]
    pub auth_token_ttl: Duration,
    /// `--bcrypt-cost`.
    #[default(DEFAULT_COST)]
    pub bcrypt_cost: u32,
    /// If set, the member enables authentication before it accepts clients.
    #[serde(skip)]
    pub root_password: Option<crate::RootPassword>,
    /// The warning of `cairn status` for a container whose data directory is not on a volume.
    #[serde(skip)]
    pub volume_warning: Option<String>,
    /// The warning of `cairn status` for a member whose files are not in the directory that its settings
    /// name.
    #[serde(skip)]
    pub directory_warning: Option<String>,
    /// The ports of `--listen-peer-urls`. They distinguish a member from a copy of it that runs on the same
    /// machine.
    #[serde(skip)]
    pub peer_ports: Vec<u16>,
    /// `--client-cert-auth`: clients need a certificate, and its common name is their user name.
    #[serde(skip)]
    pub client_cert_auth: bool,
    /// The TLS of the client port, if it requires certificates.
    #[serde(skip)]
    pub client_tls: Option<tls::Server>,
    /// The certificates for connections to other members.
    #[serde(skip)]
    pub peer_tls: tls::Client,
    /// The TLS servers whose certificates are monitored, each with the kind of its port: `client` or `peer`.
    #[serde(skip)]
    pub certificates: Vec<(&'static str, tls::Server)>,
    /// `--metrics extensive`.
    #[serde(skip)]
    pub extensive_metrics: bool,
    /// `--enable-pprof`: profiles over HTTP.
    #[serde(rename = "enable-pprof")]
    pub pprof: bool,
    /// The destination of traces, with `--enable-distributed-tracing`.
    #[serde(skip)]
    pub traces: Option<Traces>,
    /// `--backup-url` and the other `--backup-*` flags.
    #[serde(skip)]
    pub backup: Option<Backups>,
    /// `--access-log`.
    #[serde(skip)]
    pub access_log: Option<AccessLog>,
    /// `--unsafe-no-fsync`.
    #[serde(rename = "unsafe-no-fsync")]
    pub no_fsync: bool,
    /// The feature gate `StopGRPCServiceOnDefrag`: the health service reports `NOT_SERVING` during a
    /// defragmentation.
    #[serde(skip)]
    pub not_serving_on_defrag: bool,
    /// `--feature-gates`: all feature gates, enabled or not, for the metrics.
    #[serde(skip)]
    pub features: Vec<Feature>,
    /// All flags as `cairn settings` shows them.
    #[serde(skip)]
    pub flags: FlagValues,
    /// The switches with which `cairn dev` injects faults. None in any other process.
    #[serde(skip)]
    pub switches: Option<std::sync::Arc<crate::controls::Switches>>,
    /// The simulated files and network. None outside the simulator.
    #[serde(skip)]
    pub simulation: Option<std::sync::Arc<dyn crate::Simulation>>,
    /// The maximum number of threads that serve connections. Up to two start with the member, and the others
    /// when the load needs them.
    #[serde(skip)]
    #[default(1)]
    pub shards: usize,
}

/// The flags that have an effect, each with one value and without secrets.
#[derive(Clone, Default)]
pub struct FlagValues(pub Vec<api::cairnpb::Setting>);

/// The values are left out, since the other fields of [`Config`] have them.
impl std::fmt::Debug for FlagValues {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FlagValues")
    }
}

/// The destination and the sampling of traces.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Traces {
    /// `--distributed-tracing-address`: the host and port of the collector.
    #[serde(rename = "distributed-tracing-address")]
    pub address: String,
    /// `--distributed-tracing-service-name`.
    #[serde(rename = "distributed-tracing-service-name")]
    pub service_name: String,
    /// `--distributed-tracing-instance-id`; empty if there is none.
    #[serde(rename = "distributed-tracing-instance-id")]
    pub instance_id: String,
    /// `--distributed-tracing-sampling-rate`: how many of a million RPCs are traced, if the client has made
    /// no sampling decision.
    #[serde(rename = "distributed-tracing-sampling-rate")]
    pub per_million: u32,
}

/// Scheduled backups.
#[derive(Clone, Debug)]
pub struct Backups {
    /// `--backup-url`.
    pub to: backup::Objects,
    /// `--backup-key-file`.
    pub keys: backup::Keys,
    /// `--backup-compression`.
    pub zstd: bool,
    /// When backups are written, and which are kept.
    pub plan: backup::Plan,
    /// `--backup-log-bytes`: the most bytes of the WAL that are kept for the backups while the bucket does
    /// not respond.
    pub log_bytes: u64,
}

impl Backups {
    /// The settings of the encryption key and of the retention, which the cluster records so that a later
    /// leader without these flags inherits them.
    pub fn flags(&self) -> apply::backups::Flags {
        let retention = self.plan.retention.map(|retention| retention.to_string());
        apply::backups::Flags { key: self.keys.flag(), retention }
    }

    /// The backups of all clusters at the URL.
    pub fn store(&self) -> backup::Store {
        backup::Store { root: self.to.clone(), keys: self.keys.clone(), cluster: None, report: |_| () }
    }
}

/// One of etcd's feature gates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Feature {
    /// The name of the feature gate.
    pub name: &'static str,
    /// The stage of the feature gate: `ALPHA`, `BETA`, or empty.
    pub stage: &'static str,
    /// True if the feature gate is enabled.
    pub is_on: bool,
}

impl Config {
    /// The shortest TTL of a lease, in seconds. A shorter TTL is raised to it.
    pub fn min_lease_ttl(&self) -> i64 {
        lease::Config::min_ttl_for(self.duties.election_ticks(), self.duties.heartbeat)
    }

    /// The default interval of checkpoints of leases (etcd's number).
    pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);

    /// The default interval at which free space is checked.
    pub const SPACE_INTERVAL: Duration = Duration::from_secs(10);

    /// The defaults of etcd's flags, with one thread for connections.
    pub fn new(data_dir: PathBuf) -> Self {
        Self { data_dir, ..Self::default() }
    }

    /// Removes the settings that a replica must not act on: repairs, backups and the quota. A replica's quota
    /// must not raise an alarm in its cluster.
    pub(crate) fn for_replica(self) -> Self {
        let duties = ControllerSettings { auto_repair: false, ..self.duties };
        Self { duties, quota_bytes: -1, backup: None, ..self }
    }

    /// The data directory, without syncs under `--unsafe-no-fsync`.
    pub fn dir(&self) -> DataDir {
        let dir = DataDir::new(&self.data_dir, self.wal_dir.as_deref());
        match &self.simulation {
            Some(simulation) => dir.on_shared(simulation.file_system()),
            None if self.no_fsync => dir.on(Local::UNSYNCED),
            None => dir,
        }
    }

    /// The directory of the WAL.
    pub fn wal_dir(&self) -> PathBuf {
        self.dir().wal().to_owned()
    }

    /// The directory of snapshots that are sent or received.
    pub fn snapshot_dir(&self) -> PathBuf {
        self.dir().snapshots()
    }

    /// The path of redb's file.
    pub fn backend_path(&self) -> PathBuf {
        self.dir().database()
    }

    /// The time after which the outcome of a request is reported as unknown.
    pub fn request_timeout(&self) -> Duration {
        controllers::request_timeout(self.duties.election_timeout)
    }
}
