//! The state that a member's threads and services share.

use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use api::etcdserverpb::ResponseHeader;
use apply::{Alarms, Cluster, Shared};
use backend::Backend;
use controllers::Phases;
use controllers::identity::SharedIdentity;
use controllers::joining::Joins;
use controllers::leadership::LeaderState;
use controllers::repair::Repairs;
use controllers::snapshots::Snapshots;
use engine::{Engine, Inbox, RaftStatus};
use lease::Lessor;
use mvcc::Store;
use parking_lot::Mutex;
use peer::Peers;
use peer::client::Credentials;
use time_index::TimeIndex;

use crate::access::auth_log::AuthLog;
use crate::access::passwords::Passwords;
use crate::backups::scheduled::ScheduledBackups;
use crate::compaction::Compaction;
use crate::compaction::defragment::Defragmentations;
use crate::config::Config;
use crate::jobs::Jobs;
use crate::memory::Memory;
use crate::metrics::Metrics;
use crate::panics::Panics;
use crate::replicas::Replication;
use crate::revision_times::TimeIndexFile;

/// The bytes allowed for gRPC around a request (etcd's `grpcOverheadBytes`).
pub const REQUEST_OVERHEAD: usize = 512 * 1024;

/// A running member: its pipeline and its services.
pub struct Member {
    config: Config,
    /// A reference to the member itself, for threads that outlive the call that starts them.
    this: Weak<Member>,
    pub(crate) started: Instant,
    engine: Engine,
    pub(crate) snapshots: Snapshots,
    /// Who made each of the writes that this member served.
    pub authors: crate::Authors,
    /// The time index: which revision was current at which time.
    time_index: TimeIndex,
    /// The file in which the time index is saved for the next start.
    pub(crate) time_index_file: Mutex<Option<TimeIndexFile>>,
    /// The cluster's origin and the random IDs of the members' data directories, by which peers detect an
    /// emptied disk or a second cluster.
    pub(crate) identity: SharedIdentity,
    /// The state of the scheduled backups. Only the leader writes them.
    pub scheduled_backups: ScheduledBackups,
    /// The connections to other members. They are set before Raft runs.
    peers: OnceLock<Peers>,
    /// The state of the requests with which machines join by `--join`.
    pub(crate) joins: Joins,
    /// What this member knows about leaders, and about its own fitness to lead.
    pub leadership: LeaderState,
    pub(crate) auth_log: AuthLog,
    /// Removed members whose connections are still open, and the times of their removal.
    pub(crate) leaving: Mutex<Vec<(u64, Instant)>>,
    pub(crate) compaction: Compaction,
    jobs: Jobs,
    memory: Memory,
    threads: Arc<executor_pool::Threads>,
    metrics: Metrics,
    /// Produces this member's reports for the consoles of its peers.
    pub reports: crate::Reports,
    pub(crate) passwords: Passwords,
    /// The number of running defragmentations.
    pub defragmentations: Defragmentations,
    /// The state of client requests.
    pub(crate) service: service::Service,
    pub(crate) phases: Phases,
    pub(crate) panics: Panics,
    /// The member's latest WAL syncs and leader changes.
    pub recent: crate::Recent,
    pub(crate) vitals: crate::vitals::Vitals,
    /// The open connections of clients.
    pub clients: crate::Clients,
    pub(crate) repairs: Repairs,
    /// This process as a source of replicas, and as a replica.
    pub replication: Replication,
}

impl Member {
    pub(crate) fn new(
        config: Config,
        engine: Engine,
        replication: Replication,
        identity: SharedIdentity,
        this: Weak<Member>,
    ) -> Self {
        let memory = Memory::new(&config);
        Self {
            this,
            service: crate::requests::new_service(&config, &engine, &memory),
            started: Instant::now(),
            auth_log: AuthLog::new(engine.shared().auth.is_enabled()),
            engine,
            snapshots: Snapshots::default(),
            authors: crate::Authors::default(),
            time_index: TimeIndex::default(),
            time_index_file: Mutex::default(),
            identity,
            scheduled_backups: ScheduledBackups::default(),
            peers: OnceLock::new(),
            joins: Joins::default(),
            leadership: LeaderState::default(),
            leaving: Mutex::default(),
            compaction: Compaction::default(),
            reports: crate::Reports::default(),
            jobs: Jobs::default(),
            memory,
            threads: executor_pool::Threads::new(config.shards),
            metrics: Metrics::new(),
            passwords: Passwords::new(config.bcrypt_cost),
            defragmentations: Defragmentations::default(),
            phases: Phases::default(),
            panics: Panics::default(),
            recent: crate::Recent::default(),
            vitals: crate::vitals::Vitals::default(),
            clients: crate::Clients::default(),
            repairs: Repairs::new(crate::run::random()),
            replication,
            config,
        }
    }

    /// A shared reference to this member, for a thread that outlives the call. Returns None if the process is
    /// about to exit.
    pub(crate) fn this(&self) -> Option<Arc<Member>> {
        self.this.upgrade()
    }

    /// Whether this member's probes of the connected member `id` are lost or slow.
    pub fn has_bad_link(&self, id: u64) -> bool {
        self.peers().quality(id) <= peer::Quality::Unsteady && self.peers().dial_failure(id).is_none()
    }

    /// The member's settings.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The settings that clients can notice, each as `name=value`.
    pub fn client_settings(&self) -> Vec<String> {
        api::settings::noticed_by_clients(&self.config.flags.0, self.replication.is_replica())
    }

    /// The status of the background jobs.
    pub fn jobs(&self) -> &Jobs {
        &self.jobs
    }

    /// The threads that serve connections.
    pub fn threads(&self) -> &Arc<executor_pool::Threads> {
        &self.threads
    }

    /// The memory limit, and the budget for requests and responses.
    pub fn memory(&self) -> &Memory {
        &self.memory
    }

    /// The certificate and the cluster secret with which this member authenticates its requests to peers.
    pub(crate) fn credentials(&self) -> Credentials<'_> {
        Credentials {
            tls: &self.config.peer_tls,
            secret: Some(&self.config.duties.secret),
            id: Some(self.id()),
        }
    }

    /// This member's id.
    pub fn id(&self) -> u64 {
        self.engine.id()
    }

    /// The cluster's id.
    pub fn cluster_id(&self) -> u64 {
        self.engine.cluster_id()
    }

    /// Users, roles and tokens.
    pub fn auth(&self) -> &auth::Auth {
        &self.shared().auth
    }

    /// The switch that refuses requests for keys while this process must not serve them.
    pub fn gate(&self) -> &service::gate::KeyGate {
        &self.service.gate
    }

    /// The pipeline.
    pub(crate) fn engine(&self) -> &Engine {
        &self.engine
    }

    pub(crate) fn shared(&self) -> &Shared {
        self.engine.shared()
    }

    /// Keys and values.
    pub fn store(&self) -> &Store {
        &self.shared().store
    }

    /// The leases. Hold the lock only for single operations, because the apply thread needs it too.
    pub fn lessor(&self) -> &Mutex<Lessor> {
        &self.shared().lessor
    }

    /// Members and versions of the cluster, as applied.
    pub fn cluster(&self) -> Arc<Cluster> {
        self.shared().cluster.get()
    }

    /// Alarms, as applied.
    pub fn alarms(&self) -> Arc<Alarms> {
        self.shared().alarms.get()
    }

    /// The quota in bytes, 0 if there is none.
    pub fn quota(&self) -> u64 {
        self.shared().quota.limit().unwrap_or(0)
    }

    /// The store on disk.
    pub fn backend(&self) -> &Backend {
        self.engine.backend()
    }

    /// Raft's term, leader and indexes.
    pub fn raft(&self) -> &RaftStatus {
        self.engine.status()
    }

    /// The member's metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// The monotonic time since the member started. Leases use this clock too.
    pub fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// An instant as a time of [`Member::now`].
    pub fn time_of(&self, instant: Instant) -> Duration {
        instant.saturating_duration_since(self.started)
    }

    pub(crate) fn inbox(&self) -> &Inbox {
        self.engine.inbox()
    }

    /// Runs raft if it has inputs.
    pub(crate) fn drive(&self) {
        engine::drive(self);
    }

    /// The time index: which revision was current at which time, as far as this member knows.
    pub fn time_index(&self) -> &TimeIndex {
        &self.time_index
    }

    /// The connections to other members.
    pub fn peers(&self) -> &Peers {
        self.peers.get().expect("the peers are known before anything runs")
    }

    pub(crate) fn set_peers(&self, peers: Peers) {
        let first = self.peers.set(peers).is_ok();
        assert!(first, "a member has one thread for its peers");
    }

    /// The time since which the member `id` has been connected.
    pub fn active_since(&self, id: u64) -> Option<Instant> {
        self.peers().active_since(id)
    }

    /// Raft's full status. The call waits for Raft's lock, so a thread that is running Raft must not make it.
    pub fn raft_status(&self) -> raft::Status {
        engine::status(self)
    }

    /// How long the write-ahead log has been waiting for its disk, if that wait is longer than an election
    /// timeout.
    pub fn disk_silence(&self) -> Option<Duration> {
        controllers::leadership::stall(self).wal_hangs.then(|| self.leadership.wal_wait.waits(self.now()))
    }

    /// The damage that this member has found in its data.
    pub fn damage(&self) -> Option<String> {
        self.repairs.damage(self.backend())
    }

    /// True if this member has requested its repair, so that its removal is expected.
    pub fn awaits_repair(&self) -> bool {
        controllers::repair::is_requested(self)
    }

    /// Whether the cluster was restored, and no key has changed since.
    pub fn is_unchanged_since_restore(&self) -> bool {
        let backup::Origin { state, revision, .. } = self.identity.lock().origin().clone();
        // Only a restored or promoted cluster has an origin `state`, and a promoted one has a `succession`.
        state.is_some()
            && self.cluster().lineage.succession.is_none()
            && revision == self.store().current_revision()
    }

    /// True if this member is a learner.
    pub fn is_learner(&self) -> bool {
        controllers::membership::is_learner(&self.cluster(), self.id())
    }

    /// Waits until the member begins to stop.
    pub async fn stopping(&self) {
        self.phases.stopping.wait().await;
    }

    /// Waits until the client ports may open: there is a leader, and this member has applied every write that
    /// was acknowledged before its restart. Without a leader the wait times out, so that operators can
    /// inspect the member. Ordinary clients also wait for [`Member::takes_clients`].
    ///
    /// A learner that expects its automatic promotion also waits for that. As a learner it would refuse
    /// watches, and clients do not retry after that refusal.
    ///
    /// If a root password is configured, this then enables authentication.
    pub async fn ready(&self) {
        self.can_serve().await;
        if let Some(password) = &self.config.root_password {
            crate::access::root::enable_authentication(self, password).await;
        }
    }

    async fn can_serve(&self) {
        self.phases.identified.wait().await;
        self.phases.checked.wait().await;
        let limit = self.config.ready_timeout;
        // Whether this member is not a voter yet, and expects its automatic promotion.
        let expects_vote = || {
            let is_voter = self.cluster().members.get(&self.id()).is_some_and(|own| !own.is_learner);
            self.config.duties.auto_promote && !self.replication.is_replica() && !is_voter
        };
        let mut wait = limit;
        while tokio::time::timeout(wait, self.published()).await.is_err() {
            // The wait goes on after the timeout if this member expects its promotion, or may belong to a
            // second cluster.
            if !expects_vote() && self.identity.conflict().is_none() {
                let serves = match self.replication.is_replica() {
                    true => "the data that this replica has",
                    false => "only probes, the console and cairn's commands, until it reaches its cluster",
                };
                return tracing::warn!(serves, "timed out waiting for the ready notification");
            }
            wait = self.config.duties.heartbeat;
        }
        let promotion = async {
            while expects_vote() {
                tokio::time::sleep(self.config.duties.heartbeat).await;
            }
        };
        // The wait is bounded, because a leader with other flags may never promote this learner.
        let _ = tokio::time::timeout(2 * limit, promotion).await;
    }

    /// Waits until the member has reached its cluster once since its start. Until then its data can be of any
    /// age, and clients are better served by the other members. A replica does not wait, because it serves
    /// its data even while the cluster is unreachable.
    pub async fn takes_clients(&self) {
        if !self.replication.is_replica() {
            self.published().await;
        }
    }

    /// Waits until the member's name and URLs are published, without a time limit.
    pub async fn published(&self) {
        self.phases.published.wait().await;
    }

    /// Waits until this member is removed from the cluster, and must stop.
    pub async fn removed(&self) {
        self.phases.removed.wait().await;
    }

    /// The header of a response. A `revision` of 0 means the current revision.
    pub fn header(&self, revision: i64) -> ResponseHeader {
        service::header(self, revision)
    }
}
