//! The member as the host of `service`: it connects requests to the shard of the calling thread, to the
//! leader and to the metrics.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use api::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use api::raft_request::{Command, Op};
use apply::{Body, Shared};
use auth::{Identity, Readable};
use engine::{Engine, Error, ProposalResult, RaftStatus, RequestId};
use raft::Proposal;
use service::consensus::{self, Outcome};
use service::leases::LeaseError;
use service::locks::LockHost;
use service::renewals::Renewed;
use service::watches::HubStream;
use service::{Consensus, RequestEvent, Service, ServiceHost, ServiceSettings, Wait};
use tokio::sync::oneshot;
use watch::{Frame, Hub, StreamId};

use crate::access::passwords::cost_of;
use crate::calls::leases::{request_renewals, request_time_to_live};
use crate::member::Member;
use crate::shard::Shard;
use crate::{Config, Memory, WatchStream, slow};

/// The time after which a read round counts as slow (etcd's number).
const SLOW_READ: Duration = Duration::from_secs(1);

pub(crate) fn new_service(config: &Config, engine: &Engine, memory: &Memory) -> Service {
    Service::new(ServiceSettings {
        member_id: engine.id(),
        cluster_id: engine.cluster_id(),
        max_request_bytes: config.max_request_bytes,
        max_txn_ops: config.max_txn_ops,
        election_timeout: config.duties.election_timeout,
        request_timeout: config.request_timeout(),
        auth_token: config.auth_token.clone(),
        client_cert_auth: config.client_cert_auth,
        priority_prefix: config.priority_prefix.clone(),
        budget: memory.budget().clone(),
        spawn_blocking: |job| drop(tokio::task::spawn_blocking(job)),
        spawn_disk_read: crate::spawn::disk_reads(
            memory.budget().usage(admission::Resource::DiskReads).capacity,
        ),
    })
}

impl clock::Clock for Member {
    fn now(&self) -> Duration {
        self.now()
    }

    fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send {
        tokio::time::sleep(time)
    }
}

/// Proposals and read rounds that the member itself makes, for example for its controllers.
impl Member {
    /// Proposes a command without a user, and waits until it is applied here.
    pub async fn propose(&self, command: impl Command) -> Result<Outcome, Error> {
        consensus::propose_anonymously(self, command).await
    }

    /// Waits until all entries that were committed before this call are applied here (ReadIndex, Raft thesis
    /// §6.4).
    pub async fn linearize(&self) -> Result<(), Error> {
        if self.replication.upstream().is_some_and(|upstream| !upstream.is_current(self.now())) {
            self.metrics().read_indexes_failed.inc();
            return Err(Error::NoLeader);
        }
        let began = Instant::now();
        let confirmed = Shard::with(Shard::read).await.unwrap_or(Err(Error::Stopped));
        if began.elapsed() > SLOW_READ {
            self.metrics().slow_read_indexes.inc();
        }
        if confirmed.is_err() {
            self.metrics().read_indexes_failed.inc();
        }
        confirmed
    }
}

/// The ID and the peer URLs of the leader. There are no URLs if there is no leader.
fn leader_urls(member: &Member) -> (u64, Vec<String>) {
    let leader = member.raft().leader();
    (
        leader,
        member
            .cluster()
            .members
            .get(&leader)
            .map(|leader| controllers::membership::urls_of(member, leader))
            .unwrap_or_default(),
    )
}

impl Consensus for Member {
    fn status(&self) -> &RaftStatus {
        self.raft()
    }

    fn submit_entry(
        &self,
        wait: Wait,
        encode: impl FnOnce(RequestId) -> Result<Proposal, Error>,
    ) -> Result<oneshot::Receiver<ProposalResult>, Error> {
        // `cairn dev` imitates a crash by refusing all proposals.
        if self.config().switches.as_ref().is_some_and(|dev| dev.is_killed.load(Ordering::Acquire)) {
            return Err(Error::Stopped);
        }
        Shard::with(|shard| shard.propose(wait, encode))
    }

    fn read_index(&self) -> impl Future<Output = Result<(), Error>> + Send {
        self.linearize()
    }

    fn next_leader(&self) -> impl Future<Output = ()> + Send {
        self.leadership.next_leader()
    }

    async fn renew_at_leader(
        &self,
        ids: &[i64],
        confirms: Option<u64>,
        limit: Duration,
    ) -> Option<Vec<Renewed>> {
        // `follower` is set only in a replica, which forwards the request to its source.
        if let Some(follower) = &self.replication.follower {
            return follower.renew(self, ids).await;
        }
        let (leader, urls) = leader_urls(self);
        for url in urls {
            if let Ok(Some(renewed)) =
                request_renewals(self.credentials(), (leader, &url), ids, confirms, limit).await
            {
                return Some(renewed);
            }
        }
        None
    }

    async fn time_to_live_at_leader(
        &self,
        request: LeaseTimeToLiveRequest,
        limit: Duration,
    ) -> Result<Option<LeaseTimeToLiveResponse>, LeaseError> {
        if let Some(follower) = &self.replication.follower {
            return follower.time_to_live(self, request).await;
        }
        let (leader, urls) = leader_urls(self);
        for url in urls {
            if let Some(response) =
                request_time_to_live(self.credentials(), (leader, &url), request, limit).await?
            {
                return Ok(Some(response));
            }
        }
        Ok(None)
    }
}

impl ServiceHost for Member {
    fn service(&self) -> &Service {
        &self.service
    }

    fn shared(&self) -> &Shared {
        self.engine().shared()
    }

    fn bytes_in_use(&self) -> u64 {
        self.backend().size_in_use()
    }

    fn oldest_etcd(&self) -> Option<(u64, u64, u64)> {
        self.peers().oldest_etcd()
    }

    fn enforced_memory_limit(&self) -> Option<usize> {
        self.memory().limit().filter(|_| self.config().overload == admission::Mode::Enforce)
    }

    fn is_write_buffer_filling(&self) -> bool {
        self.config().overload == admission::Mode::Enforce && self.backend().is_half_full()
    }

    fn is_learner(&self) -> bool {
        Member::is_learner(self)
    }

    fn serves_reads_as_learner(&self) -> bool {
        self.config().learner_reads
    }

    fn as_replica(&self) -> Option<api::etcdserverpb::Member> {
        let controllers::ControllerSettings { name, peer_urls, client_urls, .. } = &self.config().duties;
        self.replication.is_replica().then(|| api::etcdserverpb::Member {
            id: self.id(),
            name: name.clone(),
            peer_ur_ls: peer_urls.clone(),
            client_ur_ls: client_urls.clone(),
            is_learner: false,
        })
    }

    fn stopping(&self) -> impl Future<Output = ()> + Send {
        Member::stopping(self)
    }

    async fn remove_compacted(&self, revision: i64, physical: bool) {
        self.compaction.request();
        if physical {
            crate::compaction::defragment::compacted(self, revision).await;
        }
    }

    fn spawn_renewal_forwarder(&self) {
        if let Some(member) = self.this() {
            tokio::spawn(async move { service::renewals::forward(&*member).await });
        }
    }

    async fn hash_password(
        &self,
        password: String,
        current: Option<String>,
    ) -> Result<String, service::Error> {
        self.passwords.hash(password, current).await
    }

    async fn verify_password(
        &self,
        client: Option<std::net::SocketAddr>,
        password: String,
        hash: Option<String>,
        on_wrong: impl FnOnce() + Send + 'static,
    ) -> Result<bool, Error> {
        // Finds the highest bcrypt cost among the users' hashes. Each password check lasts at least as long
        // as one of that cost, so that its duration reveals nothing.
        let cost = |store: &auth::Store| {
            store.password_hashes().filter_map(|hash| cost_of(str::from_utf8(hash).ok()?)).max()
        };
        let highest_cost = self.auth().read(cost).unwrap_or(0);
        self.passwords.verify(client, password, hash, highest_cost, on_wrong).await
    }

    fn fill_random(&self, bytes: &mut [u8]) -> bool {
        getrandom::fill(bytes).is_ok()
    }

    fn observe(&self, event: &RequestEvent<'_>) {
        let metrics = self.metrics();
        match *event {
            RequestEvent::ProposalFailed => metrics.proposals_failed.inc(),
            RequestEvent::Proposed { op, entry, began, outcome } => {
                let took = self.now() - began;
                // Requests that are refused at once are not timed.
                if !matches!(outcome, Err(Error::TooManyRequests)) {
                    metrics.responded(op, outcome.is_ok(), took);
                }
                // The steps of a slow proposal are logged.
                if took > slow::TRACED {
                    let applied = outcome.as_ref().ok();
                    let reply = applied.and_then(|(outcome, _)| outcome.as_ref().ok());
                    slow::proposed(entry, began, took, applied.and_then(|(_, applying)| *applying), reply);
                }
            }
            // A range has selected its keys in the index.
            RequestEvent::Selected { is_ok, took } => {
                metrics.ranges.inc();
                metrics.ranged(is_ok, took);
            }
            RequestEvent::Range { request, steps, outcome } => {
                metrics.responded(Op::Range, outcome.is_ok(), steps.read - steps.began);
                slow::range(self, request, steps, outcome);
            }
            RequestEvent::ReadTxn { request, steps, outcome } => {
                // As in etcd, the duration excludes the read round, which ended at `steps.agreed`.
                metrics.responded_read_only(outcome.is_ok(), steps.read - steps.agreed);
                // The outline is the response without its key-value records, which are not needed for
                // counting.
                if let Ok(Body::Txn(response)) = outcome.map(Body::outline) {
                    metrics.count_read_only(response);
                }
                slow::read_txn(self, request, steps, outcome);
            }
            RequestEvent::LeaseRenewed => metrics.leases_renewed.inc(),
            RequestEvent::Executed { .. } | RequestEvent::RenewalsReceived(_) => {}
        }
    }
}

impl LockHost for Member {
    type Watch = WatchStream;

    fn open_watch(self: Arc<Self>) -> WatchStream {
        WatchStream::open(self)
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(task);
        }
    }
}

impl HubStream for WatchStream {
    fn lock(&self) -> impl Sized {
        WatchStream::lock(self)
    }

    fn set_user(&self, identity: Identity) -> Readable {
        self.set_user(identity)
    }

    fn with<T>(&self, f: impl FnOnce(&mut Hub, StreamId, i64) -> T) -> T {
        self.with(f)
    }

    fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        self.poll_next(context)
    }
}
