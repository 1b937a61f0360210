//! The settings that duties depend on.

use std::collections::BTreeMap;
use std::time::Duration;

/// The history that automatic compaction keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AutoCompaction {
    /// All of it.
    #[default]
    Off,
    /// The revisions of this time.
    Periodic(Duration),
    /// This number of the latest revisions.
    Revision(i64),
}

/// A subset of `server::Config`, which documents each field under the same name.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct DutySettings {
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    pub join: Vec<String>,
    pub initial_cluster: BTreeMap<String, Vec<String>>,
    pub lone_start_delay: Duration,
    pub secret: peer::Secret,
    pub heartbeat: Duration,
    pub election_timeout: Duration,
    pub election_ticks: u64,
    pub pre_vote: bool,
    pub catchup_entries: u64,
    pub initial_election_tick_advance: bool,
    pub preferred_leaders: Vec<String>,
    pub force_new_cluster: bool,
    pub auto_promote: bool,
    pub auto_replace: bool,
    pub auto_repair: bool,
    pub strict_reconfig_check: bool,
    pub max_learners: usize,
    pub learner_limit: usize,
    pub downgrade_check: Duration,
    pub auto_compaction: AutoCompaction,
    pub keep_history: Duration,
    pub compaction_batch: usize,
    pub compact_hash_check: bool,
    pub compact_hash_check_time: Duration,
    pub initial_corrupt_check: bool,
    pub corrupt_check: Duration,
    pub sum_interval: Duration,
}

impl DutySettings {
    pub(crate) fn request_timeout(&self) -> Duration {
        request_timeout(self.election_timeout)
    }
}

/// The time after which the outcome of a request is reported as unknown: as in etcd, five seconds for a busy disk and two
/// elections.
pub fn request_timeout(election_timeout: Duration) -> Duration {
    Duration::from_secs(5) + 2 * election_timeout
}
