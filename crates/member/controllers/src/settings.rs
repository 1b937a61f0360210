//! The settings that controllers depend on.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use smart_default::SmartDefault;

/// The history that automatic compaction keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AutoCompaction {
    /// All of it.
    #[default]
    Off,
    /// The revisions that are at most this old.
    Periodic(Duration),
    /// This number of the latest revisions.
    Revision(i64),
}

/// The part of a member's settings that controllers read. Each field is read from the flag that its comment
/// names, and has the default of that flag. Fields with `serde(skip)` cannot be parsed directly from one
/// flag, so the binary computes them.
#[derive(Clone, Debug, Deserialize, SmartDefault)]
#[serde(default, rename_all = "kebab-case")]
pub struct ControllerSettings {
    /// `--name`.
    #[default = "default"]
    pub name: String,
    /// `--initial-advertise-peer-urls`: the member's id is a hash of them.
    #[serde(skip)]
    #[default(vec!["http://localhost:2380".to_owned()])]
    pub peer_urls: Vec<String>,
    /// `--advertise-client-urls`.
    #[serde(skip)]
    #[default(vec!["http://localhost:2379".to_owned()])]
    pub client_urls: Vec<String>,
    /// `--initial-cluster`: the peer URLs of each member by its name, including this one. Used only at the
    /// first start.
    #[serde(skip)]
    #[default(BTreeMap::from([("default".to_owned(), vec!["http://localhost:2380".to_owned()])]))]
    pub initial_cluster: BTreeMap<String, Vec<String>>,
    /// `--force-new-cluster`: keep what is in the log, and drop all other members.
    pub force_new_cluster: bool,
    /// `--force-new-cluster-drop-writes`: force a new cluster even without the newer writes that backups,
    /// members or replicas have.
    pub force_new_cluster_drop_writes: bool,
    /// `--force-new-cluster` is given, but is left over from an earlier start, so `force_new_cluster` has
    /// been set to false.
    #[serde(skip)]
    pub is_force_ignored: bool,
    /// `--initial-election-tick-advance`: a member that starts and is connected to others waits for one
    /// heartbeat of a leader, not for a whole election timeout, before it campaigns.
    #[default(true)]
    pub initial_election_tick_advance: bool,
    /// `--preferred-leaders`: the names of the members that should lead, best first.
    pub preferred_leaders: Vec<String>,
    /// The feature gate `LeaderPlacement`: the leadership moves to a member that reaches a quorum much
    /// faster.
    #[serde(skip)]
    #[default(true)]
    pub leader_placement: bool,
    /// `--auto-promote`: learners become voters once they have caught up.
    pub auto_promote: bool,
    /// `--auto-replace`: machines without data may join by themselves, and replace dead members.
    pub auto_replace: bool,
    /// The peer URLs of `--join`.
    #[serde(skip)]
    pub join: Vec<String>,
    /// `--rejoin-token`: names one deployment of the data directory, such as a pod. A removed member may join
    /// again only with another token ([`crate::joining::removed`]).
    pub rejoin_token: String,
    /// The host in `client_urls` was not given, but taken from the machine's routes at the start.
    #[serde(skip)]
    pub is_client_host_detected: bool,
    /// `--auto-repair`: a member with damaged data sets that data aside and rejoins empty. A leader with this
    /// flag grants such repairs to other members.
    pub auto_repair: bool,
    /// The secret that the members share: `ETCD_CLUSTER_SECRET`, or what `--cluster-secret-file` holds.
    #[serde(skip)]
    pub secret: peer::Secret,
    /// The client port requires certificates.
    #[serde(skip)]
    pub has_client_certificates: bool,
    /// `--metrics-tenant-names`: the metrics show the names of tenants even to a caller who has no permission
    /// to list tenants.
    pub metrics_tenant_names: bool,
    /// `--strict-reconfig-check`: refuse changes of members that would cost the quorum.
    #[default(true)]
    pub strict_reconfig_check: bool,
    /// How long the only voter waits after a restart before it serves. If its data is an old disk image,
    /// members that were added since can connect meanwhile, and so reveal that the data is outdated.
    #[serde(skip)]
    pub lone_start_delay: Duration,
    /// `--heartbeat-interval`: one tick of the raft clock.
    #[serde(rename = "heartbeat-interval")]
    #[default(Duration::from_millis(100))]
    pub heartbeat: Duration,
    /// `--election-timeout`.
    #[default(Duration::from_secs(1))]
    pub election_timeout: Duration,
    /// `--pre-vote`.
    #[default(true)]
    pub pre_vote: bool,
    /// The feature gate `QuorumShortcuts`: followers count themselves towards the quorum of a read or a
    /// commit.
    #[serde(skip)]
    #[default(true)]
    pub quorum_shortcuts: bool,
    /// `--snapshot-catchup-entries`: the number of already applied entries that the WAL and Raft's memory
    /// keep for lagging followers.
    #[serde(rename = "snapshot-catchup-entries")]
    #[default(5_000)]
    pub catchup_entries: u64,
    /// `--compaction-batch-limit`: rows per step of a compaction.
    #[serde(rename = "compaction-batch-limit")]
    #[default(1_000)]
    pub compaction_batch: usize,
    /// `--downgrade-check-time`: the interval at which a leader checks whether a downgrade is complete; zero
    /// means never.
    #[serde(rename = "downgrade-check-time")]
    #[default(Duration::from_secs(5))]
    pub downgrade_check: Duration,
    /// `--auto-compaction-mode` and `--auto-compaction-retention`.
    #[serde(skip)]
    pub auto_compaction: AutoCompaction,
    /// `--keep-history`: how long versions are kept after a client has compacted them.
    pub keep_history: Duration,
    /// `--backup-key-file` and `--backup-retention`, as far as other members need to know them. None without
    /// `--backup-url`.
    #[serde(skip)]
    pub backups: Option<apply::backups::Flags>,
    /// `--corrupt-check-time`: the interval at which the leader compares all members' data; zero means never.
    #[serde(rename = "corrupt-check-time")]
    pub corrupt_check: Duration,
    /// The feature gate `InitialCorruptCheck`: compare the data with other members' before clients are
    /// served.
    #[serde(skip)]
    pub initial_corrupt_check: bool,
    /// The feature gate `CompactHashCheck`: hash the history at each compaction, and let the leader compare
    /// the hashes.
    #[serde(skip)]
    #[default(true)]
    pub compact_hash_check: bool,
    /// `--compact-hash-check-time`: the interval at which the leader compares the hashes of compactions.
    #[default(Duration::from_secs(60))]
    pub compact_hash_check_time: Duration,
    /// The interval at which the leader compares what members have applied. There is no flag for it; tests
    /// compare more often.
    #[serde(skip)]
    #[default(Duration::from_secs(5))]
    pub sum_interval: Duration,
    /// `--max-learners`: checked before a change is proposed, and by the leader, with its own flag, before
    /// the change enters the log. It is not checked when the entry is applied, because members with different
    /// flags would then diverge.
    #[default(1)]
    pub max_learners: usize,
}

impl ControllerSettings {
    /// Whether `--force-new-cluster` is given. The flag prevents a repair even if this start ignores it: a
    /// repair restarts the process, and the flag could then take effect.
    pub fn has_force_flag(&self) -> bool {
        self.force_new_cluster || self.is_force_ignored
    }

    /// The number of learners that the cluster may have temporarily: `--max-learners`, and one more for a
    /// voter under repair.
    pub fn learner_limit(&self) -> usize {
        self.max_learners.saturating_add(usize::from(self.auto_repair))
    }

    /// The election timeout in ticks.
    pub fn election_ticks(&self) -> u64 {
        let ticks = self.election_timeout.as_millis() / self.heartbeat.as_millis().max(1);
        u64::try_from(ticks).unwrap_or(u64::MAX).max(2)
    }

    /// How long a peer may be silent on a request that needs no work: the election timeout, and at least a
    /// second.
    pub fn peer_timeout(&self) -> Duration {
        self.election_timeout.max(Duration::from_secs(1))
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        request_timeout(self.election_timeout)
    }
}

/// The time after which the outcome of a request is reported as unknown: as in etcd, five seconds for a busy
/// disk and two elections.
pub fn request_timeout(election_timeout: Duration) -> Duration {
    Duration::from_secs(5) + 2 * election_timeout
}
