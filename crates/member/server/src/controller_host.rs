//! Implements the host traits of [`controllers`] for [`Member`], which gives the controllers their clock,
//! sockets, files and metrics.
//!
//! | Controller | Runs on |
//! |---|---|
//! | Startup | The thread that starts the member |
//! | Recovery | A thread of its own, before the member runs |
//! | Membership | The shard that has the request; periodic work on the first shard |
//! | Ticks and leadership transfer | The clock thread |
//! | Leader placement | The first shard |
//! | Compaction and the quota | The first shard; rows are removed on the compactor thread |
//! | Snapshots for other members | A thread for each transfer |
//! | Corruption checks | The first shard; hashes are computed in the background |
//! | Repair | The first shard, and the main thread while no member runs |
//! | Scrub | The scrub thread |
//! | Backups | The backup thread; its read rounds on the first shard |

use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use api::raft_request::Command;
use apply::Rejection;
use auth::Caller;
use backend::ScrubCursor;
use bytes::Bytes;
use clock::Clock;
use controllers::compaction::CompactionProgress;
use controllers::identity::SharedIdentity;
use controllers::joining::{Joins, Probe};
use controllers::leadership::{self, LeaderState};
use controllers::membership::undecided_learners::PeerPrograms;
use controllers::repair::Repairs;
use controllers::{
    CompactionHost, ControllerSettings, CorruptionHost, IdentityHost, LocalMember, Measurement,
    MembershipHost, Phases, ProposalError, RepairHost, ScrubHost, Signing, Transport,
};
use engine::{Engine, Error};
use http::{HeaderValue, Request, Response};
use mvcc::{HashKv, ReadError};
use peer::client::{self, ClientError, Credentials};
use raft::{Change, Term};
use service::consensus::{self, ProposalMode};

use crate::background;
use crate::compaction::{defragment, kept_history};
use crate::config::Config;
use crate::jobs::Job;
use crate::member::Member;
use crate::spawn;

/// Sends requests to peers over sockets. It needs no running member.
pub(crate) struct PeerClient<'a> {
    credentials: Credentials<'a>,
    created: Instant,
    simulation: Option<&'a dyn crate::Simulation>,
}

impl<'a> PeerClient<'a> {
    pub(crate) fn new(tls: &'a tls::Client, secret: &'a peer::Secret) -> Self {
        PeerClient {
            credentials: Credentials { tls, secret: Some(secret), id: None },
            created: Instant::now(),
            simulation: None,
        }
    }

    /// The client of a process with these settings.
    pub(crate) fn of(config: &'a crate::Config) -> Self {
        let client = PeerClient::new(&config.peer_tls, &config.duties.secret);
        PeerClient { simulation: config.simulation.as_deref(), ..client }
    }
}

impl Clock for PeerClient<'_> {
    fn now(&self) -> Duration {
        self.created.elapsed()
    }

    fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send {
        tokio::time::sleep(time)
    }
}

impl Transport for PeerClient<'_> {
    async fn send(
        &self,
        url: &str,
        request: Request<Bytes>,
        signing: Signing,
        limit: Duration,
    ) -> Result<Response<Bytes>, ClientError> {
        if let Some(simulation) = self.simulation {
            return simulation.send(url, request);
        }
        let secret = self.credentials.secret.filter(|_| signing == Signing::Signed);
        client::send(Credentials { secret, ..self.credentials }, url, request, limit).await
    }

    async fn diagnose(&self, url: &str) -> Probe {
        if self.simulation.is_some() { Probe::Unreachable } else { crate::joining::diagnose(url).await }
    }
}

impl Transport for Member {
    async fn send(
        &self,
        url: &str,
        request: Request<Bytes>,
        signing: Signing,
        limit: Duration,
    ) -> Result<Response<Bytes>, ClientError> {
        PeerClient { credentials: self.credentials(), created: self.started, simulation: None }
            .send(url, request, signing, limit)
            .await
    }
}

impl LocalMember for Member {
    fn engine(&self) -> &Engine {
        self.engine()
    }

    fn settings(&self) -> &ControllerSettings {
        &self.config().duties
    }

    fn phases(&self) -> &Phases {
        &self.phases
    }

    fn unix_time(&self) -> i64 {
        backup::unix_time()
    }

    async fn commit(&self, command: impl Command, only_in: Option<Term>) -> Result<(), ProposalError> {
        let mode = only_in.map_or(ProposalMode::Normal, ProposalMode::InTerm);
        let outcome = consensus::propose(self, &Caller::default(), command, mode).await?;
        outcome.map(drop).map_err(ProposalError::Rejected)
    }

    async fn linearize(&self) -> Result<(), Error> {
        self.linearize().await
    }

    /// Runs a controller's `work`. After a panic, returns the delay before its restart.
    async fn attempt(
        &self,
        controller: &'static str,
        work: Pin<&mut (dyn Future<Output = ()> + '_)>,
    ) -> Result<(), Duration> {
        self.panics.catch(controller, work).await
    }

    fn measure(&self, measurement: Measurement<'_>) {
        let metrics = self.metrics();
        let millis = |time: Duration| time.as_secs_f64() * 1e3;
        match measurement {
            Measurement::LearnerPromoted => metrics.learners_promoted.inc(),
            Measurement::PromotionFailed(error) => {
                metrics.learners_refused.with_label_values(&[error.to_string().as_str()]).inc();
            }
            Measurement::CompactionStep(took, rows) => {
                metrics.compaction_step.observe(millis(took));
                metrics.index_step.observe(millis(took));
                metrics.compacted_keys.inc_by(rows as u64);
            }
            Measurement::CompactionFinished(took) => {
                self.jobs().completed(Job::Compaction);
                metrics.compaction_total.observe(millis(took));
                metrics.compaction_last.set(backup::unix_time());
            }
            Measurement::NospaceCleared => metrics.alarms_lowered.inc(),
            Measurement::ScrubFinished => {
                self.jobs().completed(Job::Scrub);
                metrics.scrub_finished.set(backup::unix_time());
            }
            Measurement::HistoryHashed => self.jobs().completed(Job::Hash),
        }
    }
}

impl MembershipHost for Member {
    async fn propose_change(
        &self,
        change: Change,
        context: Vec<u8>,
        only_in: Option<Term>,
    ) -> Result<Result<Vec<apply::Member>, Rejection>, Error> {
        consensus::propose_change(self, change, context, only_in).await
    }

    fn connected_for(&self, id: u64) -> Option<Duration> {
        self.peers().active_since(id).map(|since| since.elapsed())
    }

    fn connected_url(&self, id: u64) -> Option<String> {
        self.peers().connected_url(id)
    }

    fn raft_status(&self) -> raft::Status {
        engine::status(self)
    }

    /// The best next leader among `candidates`, according to Raft.
    fn successor(&self, candidates: &[raft::NodeId]) -> Option<raft::NodeId> {
        engine::query_raft(self, |raft| raft.successor(candidates))?
    }

    fn round_trip(&self, id: u64) -> Option<Duration> {
        self.peers().round_trip(id)
    }

    fn link_quality(&self, id: u64) -> peer::Quality {
        self.peers().quality(id)
    }

    fn is_unreachable(&self) -> bool {
        self.peers().is_unreachable()
    }

    fn oldest_etcd(&self) -> Option<peer::EtcdVersion> {
        self.peers().oldest_etcd()
    }

    fn transfer_leader(&self, to: u64) {
        leadership::start_transfer(self, to);
    }

    fn leadership(&self) -> &LeaderState {
        &self.leadership
    }

    fn joins(&self) -> &Joins {
        &self.joins
    }

    async fn require_root(&self, token: Option<&str>) -> Result<(), Rejection> {
        Ok(service::access::require_root(self, token).await?)
    }
}

impl PeerPrograms for Member {
    fn urls_of_possible_etcds(&self, may_run: impl Fn(u64) -> bool) -> Vec<String> {
        self.peers().urls_of_possible_etcds(may_run)
    }

    fn urls_of_active_cairns(&self) -> Vec<String> {
        self.peers().urls_of_active_cairns()
    }

    fn removal_probe(&self, id: u64) -> Request<Bytes> {
        self.peers().removal_probe(id)
    }
}

impl CorruptionHost for Member {
    async fn hash_kv(&self, revision: i64) -> Result<HashKv, ReadError> {
        let store = self.store().clone();
        let began = Instant::now();
        // Another member waits for this hash, with a timeout of a few seconds, so the throttling stops after
        // one second.
        let pace = self.backend().pace().hurry_after(Duration::from_secs(1));
        let long_values = controllers::corruption::long_values(self);
        let hash = background::run("hash", pace, move || store.hash_kv_with(revision, long_values)).await;
        let hash = hash.map_err(|error| ReadError::Storage(backend::Error::Storage(error.to_string())))??;
        self.jobs().completed(Job::Hash);
        self.metrics().hash_rev.observe(began.elapsed().as_secs_f64());
        Ok(hash)
    }

    /// The name of the cluster's origin, as a header, so that only members with the same origin compare
    /// hashes.
    fn first_state(&self) -> Option<HeaderValue> {
        self.identity.lock().origin_name()?.parse().ok()
    }

    /// Whether the peer `id` may still have its data from before a restore.
    fn is_unconfirmed(&self, id: u64) -> bool {
        self.identity.lock().origin().unconfirmed.contains(&id)
    }

    fn damage(&self) -> Option<String> {
        self.damage()
    }
}

impl RepairHost for Member {
    type Files = Config;

    fn certificate(&self) -> api::access::Certificate {
        crate::certificates::own(self)
    }

    fn repairs(&self) -> &Repairs {
        &self.repairs
    }

    fn files(&self) -> &Config {
        self.config()
    }

    fn data_dir(&self) -> datadir::DataDir {
        self.config().dir()
    }

    fn refuse_keys(&self, reason: Option<&str>) {
        // With `Some(reason)`, closes the gate because this member's data differ from the majority's. With
        // `None`, clears that cause.
        self.gate().set(crate::GateCause::Differs, reason.map(str::to_owned));
    }

    async fn with_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Config, &Repairs) -> T + Send + 'static,
    ) -> io::Result<T> {
        let member = self.this().expect("a member lives as long as its tasks");
        Ok(spawn::blocking(move || work(member.config(), &member.repairs)).await?)
    }
}

impl IdentityHost for Member {
    fn shared_identity(&self) -> &SharedIdentity {
        &self.identity
    }

    /// Whether this member keeps a connection to `id` as a member of its cluster.
    fn dials(&self, id: u64) -> bool {
        self.peers().status().iter().any(|peer| peer.id == id && peer.is_member)
    }

    /// Closes the gate while a standby is known to have replaced this cluster in a failover, and clears that
    /// cause otherwise.
    fn follow_failover(&self) {
        crate::replicas::gate_abandoned_keys(self);
    }

    fn unix_millis(&self) -> u64 {
        SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
    }
}

impl ScrubHost for Member {
    fn scrub_store(&self, from: &ScrubCursor, bytes: usize) -> Result<Option<ScrubCursor>, backend::Error> {
        self.backend().file().scrub(from, bytes)
    }
}

impl CompactionHost for Member {
    fn compaction(&self) -> &CompactionProgress {
        &self.compaction.progress
    }

    /// Tells the time index that the member has applied all writes that it acknowledged before its restart.
    fn note_caught_up(&self) {
        self.time_index().catch_up(backup::unix_time());
    }

    /// Whether `cairn dev` simulates a full database.
    fn counts_as_full(&self) -> bool {
        self.config().switches.as_ref().is_some_and(|dev| dev.is_full.load(Ordering::Acquire))
    }

    /// The reason why this member lacks the memory or the disk space for kept history, if it does.
    async fn shortage(&self) -> Option<&'static str> {
        background::with_files(self, kept_history::shortage).await
    }

    /// Waits until a compaction to `revision` has removed its rows from the disk.
    async fn removed(&self, revision: i64) {
        defragment::compacted(self, revision).await;
    }

    fn revision_ago(&self, ago: Duration) -> Option<i64> {
        self.time_index().revision_ago(ago)
    }
}
