//! What the functions of this crate need from the process that runs them.

use std::net::SocketAddr;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use admission::Budget;
use api::etcdserverpb::{
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, ResponseHeader, TxnRequest,
};
use api::raft_request::Op;
use apply::{Body, Reply, Shared};
use clock::Clock;
use engine::{Applying, ProposalResult, RaftStatus, RequestId};
use raft::Proposal;
use tokio::sync::oneshot;

use crate::consensus::Outcome;
use crate::gate::KeyGate;
use crate::leases::{LeaseError, LeaseIds};
use crate::locks::Places;
use crate::quota::QuotaExceptions;
use crate::range::Selection;
use crate::renewals::{Clearings, ForwardedRenewals, Renewed};
use crate::renewers::Renewers;
use crate::tenants::Meters;
use crate::{AuthToken, Error, Wait};

/// Access to the replicated log and to the leader.
pub trait Consensus {
    /// The term, the leader, and the committed and applied indexes.
    fn status(&self) -> &RaftStatus;

    /// Appends the entry that `encode` makes for a new request ID. The receiver completes when the entry is
    /// applied here, or has failed. `wait` has the conditions under which the wait ends early: by default,
    /// when the caller is canceled or the request times out.
    ///
    /// Entries that one thread submits without yielding enter the log in that order.
    fn submit_entry(
        &self,
        wait: Wait,
        encode: impl FnOnce(RequestId) -> Result<Proposal, engine::Error>,
    ) -> Result<oneshot::Receiver<ProposalResult>, engine::Error>;

    /// Runs a read round (ReadIndex): completes when all entries that were committed before this call are
    /// applied here.
    fn read_index(&self) -> impl Future<Output = Result<(), engine::Error>> + Send;

    /// Completes when the leader differs from the one at the time of this call.
    fn next_leader(&self) -> impl Future<Output = ()> + Send;

    /// Makes one attempt, of at most `limit`, to have the leader renew the leases `ids`
    /// ([`crate::renewals::renew_as_leader`]). If `confirms` has a Raft term, this member confirms the leader
    /// of that term with its own read round, so that the leader needs no read round. Returns `None` if the
    /// attempt should be retried.
    fn renew_at_leader(
        &self,
        ids: &[i64],
        confirms: Option<u64>,
        limit: Duration,
    ) -> impl Future<Output = Option<Vec<Renewed>>> + Send;

    /// Makes one attempt to have the leader call [`crate::leases::time_to_live_as_leader`]. `Ok(None)` if it
    /// should be retried.
    fn time_to_live_at_leader(
        &self,
        request: LeaseTimeToLiveRequest,
        limit: Duration,
    ) -> impl Future<Output = Result<Option<LeaseTimeToLiveResponse>, LeaseError>> + Send;
}

/// A process that serves clients.
pub trait ServiceHost: Consensus + Clock {
    /// The state of this crate.
    fn service(&self) -> &Service;

    /// The replicated state, as it is applied here.
    fn shared(&self) -> &Shared;

    /// The bytes of the database that count against the quota.
    fn bytes_in_use(&self) -> u64;

    /// The major, minor and patch number of the oldest release among the members that are known to run etcd.
    fn oldest_etcd(&self) -> Option<(u64, u64, u64)> {
        None
    }

    /// The memory limit of the process, if it has one and refuses requests that would exceed it.
    fn enforced_memory_limit(&self) -> Option<usize> {
        None
    }

    /// Whether large writes should wait for a flush.
    fn is_write_buffer_filling(&self) -> bool {
        false
    }

    /// Whether the restrictions of a learner apply.
    fn is_learner(&self) -> bool;

    /// Whether a learner serves watches and linearizable reads, which etcd's learners refuse.
    fn serves_reads_as_learner(&self) -> bool {
        false
    }

    /// For a replica, the entry with which it lists itself first in `MemberList`, so that clients that follow
    /// the list keep using it. `None` for a member.
    fn as_replica(&self) -> Option<api::etcdserverpb::Member> {
        None
    }

    /// Completes when the process begins to stop.
    fn stopping(&self) -> impl Future<Output = ()> + Send;

    /// Starts to remove the rows of a compaction that was applied. With `physical`, completes when they are
    /// gone from the disk.
    fn remove_compacted(&self, revision: i64, physical: bool) -> impl Future<Output = ()> + Send;

    /// Starts a task that runs [`crate::renewals::forward`].
    fn spawn_renewal_forwarder(&self);

    /// Hashes a password. Returns `current` if that is already a hash of this password with the configured
    /// cost, and otherwise a hash with a new salt.
    fn hash_password(
        &self,
        password: String,
        current: Option<String>,
    ) -> impl Future<Output = Result<String, Error>> + Send;

    /// Whether `password` matches `hash`. The check must take equally long if there is no hash, so that its
    /// duration does not reveal which users exist. Checks are scheduled fairly between `client` addresses.
    /// `on_wrong` is called if the password does not match. It runs on the checking thread, so that a client
    /// cannot prevent that call by canceling a slow login.
    fn verify_password(
        &self,
        client: Option<SocketAddr>,
        password: String,
        hash: Option<String>,
        on_wrong: impl FnOnce() + Send + 'static,
    ) -> impl Future<Output = Result<bool, engine::Error>> + Send;

    /// Fills `bytes` with unpredictable values. Returns false if the source of randomness has failed.
    fn fill_random(&self, bytes: &mut [u8]) -> bool;

    /// Records a finished step of a request in the metrics, and logs the step if it was slow.
    fn observe(&self, _event: &RequestEvent<'_>) {}
}

/// Work that would block a thread that serves clients.
pub type BlockingJob = Box<dyn FnOnce() + Send>;

/// The settings that requests depend on.
pub struct ServiceSettings {
    /// The member ID in response headers and alarms.
    pub member_id: u64,
    /// The cluster ID in response headers.
    pub cluster_id: u64,
    /// `--max-request-bytes`.
    pub max_request_bytes: usize,
    /// `--max-txn-ops`.
    pub max_txn_ops: usize,
    /// `--election-timeout`.
    pub election_timeout: Duration,
    /// How long a request may wait for the leader.
    pub request_timeout: Duration,
    /// `--auth-token`.
    pub auth_token: AuthToken,
    /// `--client-cert-auth`.
    pub client_cert_auth: bool,
    /// `--priority-prefix`.
    pub priority_prefix: String,
    /// The memory budget for requests and responses.
    pub budget: Budget,
    /// Runs a job on a thread that serves no clients.
    pub spawn_blocking: fn(BlockingJob),
    /// Like `spawn_blocking`, for a job that waits for the disk.
    pub spawn_disk_read: fn(BlockingJob),
}

/// The state that the requests of one process share.
pub struct Service {
    pub(crate) settings: ServiceSettings,
    /// The number of reads and writes in flight.
    pub(crate) calls: AtomicUsize,
    pub(crate) lease_ids: LeaseIds,
    /// Renewed leases whose checkpoints wait to be cleared through the log. A checkpoint is a lease's
    /// remaining time as recorded in the log, which a renewal makes obsolete.
    pub(crate) clearings: Clearings,
    /// Renewals that wait to be forwarded to the leader.
    pub(crate) forwarded: ForwardedRenewals,
    /// Limits how often kube-apiserver's compaction counter may be written despite a full quota.
    pub(crate) quota_exceptions: QuotaExceptions,
    /// The writes in flight and the write rate of each tenant.
    pub(crate) meters: Meters,
    /// The keys that this member's calls have in the queues of locks and elections.
    pub(crate) places: Places,
    /// The clients that renew leases.
    pub renewers: Renewers,
    /// Refuses requests for keys while this process's state is corrupt or abandoned.
    /// A replica's state is abandoned if its cluster has continued with another history, as after a restore.
    pub gate: KeyGate,
}

impl Service {
    /// A service without requests.
    pub fn new(settings: ServiceSettings) -> Service {
        Service {
            settings,
            calls: AtomicUsize::new(0),
            lease_ids: LeaseIds::default(),
            clearings: Clearings::default(),
            forwarded: ForwardedRenewals::default(),
            quota_exceptions: QuotaExceptions::default(),
            meters: Meters::default(),
            places: Places::default(),
            renewers: Renewers::default(),
            gate: KeyGate::default(),
        }
    }
}

/// Runs `work` through `spawn`, and waits for its result.
pub(crate) async fn run_blocking<T: Send + 'static>(
    spawn: fn(BlockingJob),
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let (sender, result) = oneshot::channel();
    spawn(Box::new(move || _ = sender.send(work())));
    result.await.map_err(|_| Error::Interrupted)
}

/// The header of a response. A `revision` of 0 means the current one.
pub fn header(host: &impl ServiceHost, revision: i64) -> ResponseHeader {
    let settings = &host.service().settings;
    ResponseHeader {
        cluster_id: settings.cluster_id,
        member_id: settings.member_id,
        revision: if revision == 0 { host.shared().store.current_revision() } else { revision },
        raft_term: host.status().term(),
        leader_id: host.status().leader(),
    }
}

/// When each step of a read ended, on the host's clock. A step that was not reached has the time of the one
/// before it.
#[derive(Clone, Copy, Debug)]
pub struct ReadSteps {
    /// The start of the read.
    pub began: Duration,
    /// The end of the read round.
    pub agreed: Duration,
    /// The end of the permission check.
    pub permitted: Duration,
    /// The end of the read.
    pub read: Duration,
}

impl ReadSteps {
    pub(crate) fn at(now: Duration) -> ReadSteps {
        ReadSteps { began: now, agreed: now, permitted: now, read: now }
    }
}

/// A finished step of a request, for metrics, logs and traces. Times are on the host's clock. Each variant
/// names its receiver: the host ([`ServiceHost::observe`]), the call's observer, or both.
#[allow(missing_docs)]
pub enum RequestEvent<'a> {
    /// For the host: a proposal was refused or lost.
    ProposalFailed,
    /// For the host: a command was applied here, or has failed. `entry` is empty if it was refused before it
    /// was encoded.
    Proposed {
        op: Op,
        entry: &'a [u8],
        began: Duration,
        outcome: &'a Result<(Outcome, Option<Applying>), engine::Error>,
    },
    /// For the call: its command was applied here, or has failed. `applying` is None unless it was applied.
    Executed {
        op: Op,
        entry: &'a [u8],
        began: Duration,
        applying: Option<Applying>,
        reply: Result<&'a Reply, &'a Error>,
    },
    /// For the host: keys were selected in the index.
    Selected { is_ok: bool, took: Duration },
    /// For both: a `Range` request has ended.
    Range { request: &'a RangeRequest, steps: ReadSteps, outcome: Result<&'a Selection, &'a Error> },
    /// For both: a read-only transaction has ended.
    ReadTxn { request: &'a TxnRequest, steps: ReadSteps, outcome: Result<&'a Body, &'a Error> },
    /// For the call: this many renewals have arrived.
    RenewalsReceived(usize),
    /// For the host: this member has renewed a lease as the leader.
    LeaseRenewed,
}
