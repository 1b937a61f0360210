//! The identity of a running member, and the tasks that gather evidence about it.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use backup::Origin;
use datadir::{DataDir, MemberState};
use parking_lot::{Mutex, MutexGuard};
use peer::{Greeting, Refusal};
use tokio::sync::Notify;

use super::outdated::UnknownPeers;
use super::standbys::SharedStandbys;
use super::{DirectoryIds, Evidence, Identity, IdentityDecision, View, decide};
use super::{directories, machines, origins, outdated, standbys};
use crate::calls::members::PROBE_TIMEOUT;
use crate::{ControllerFailure, Latch, RepairHost, repair};

/// The interval at which a member looks for another cluster, as long as there may be one.
const INTERVAL: Duration = Duration::from_secs(1);

/// The interval of that search while the member's start waits for the result.
const RETRY: Duration = Duration::from_millis(200);

/// What the checks of identity need of a running member.
pub trait IdentityHost: RepairHost {
    /// The identity state that the peer thread and the tasks share.
    fn shared_identity(&self) -> &SharedIdentity;

    /// Whether this member connects to the peer `id`. It may do so before it has applied the peer's addition.
    fn dials(&self, id: u64) -> bool;

    /// The wall clock, in milliseconds since 1970.
    fn unix_millis(&self) -> u64;

    /// Refuses clients if [`SharedIdentity::replaced_by`] names a standby, and stops refusing them otherwise.
    fn follow_failover(&self) {}
}

/// The identity of a running member, which its peer thread and its tasks share.
pub struct SharedIdentity {
    identity: Mutex<Identity>,
    /// The member's data directory.
    pub(crate) dir: DataDir,
    /// Notified when a peer has sent a request.
    pub(super) news: Notify,
    /// The member's state as it was on disk at the start.
    pub at_start: MemberState,
    /// The peers that have sent requests without being in the member list. They can show that this member's
    /// data is outdated, as after a start from an old disk image.
    pub(super) unknown_peers: UnknownPeers,
    /// The replicas that follow this cluster, any of which may be promoted in a failover.
    pub(super) standbys: SharedStandbys,
    /// Set once the data directory records that a peer has run etcd.
    pub(crate) met_etcd: AtomicBool,
    /// When the member began to serve.
    pub(super) serves_since: OnceLock<Duration>,
    /// Set once the member has applied enough of its log to be compared with another cluster.
    pub(super) recovered: Latch,
    /// The unresolved conflict with another cluster that keeps the member from serving.
    conflict: Mutex<Option<String>>,
}

impl SharedIdentity {
    /// The identity of the member that starts in `dir` with this state.
    pub fn new(dir: DataDir, state: MemberState, ids: DirectoryIds) -> SharedIdentity {
        let identity = Identity::new(state.identity.origin.clone(), state.identity.began_empty, ids);
        SharedIdentity {
            identity: Mutex::new(identity),
            standbys: SharedStandbys::new(state.peers.standbys.clone()),
            met_etcd: AtomicBool::new(state.peers.has_met_etcd),
            at_start: state,
            dir,
            news: Notify::new(),
            unknown_peers: UnknownPeers::default(),
            serves_since: OnceLock::new(),
            recovered: Latch::default(),
            conflict: Mutex::default(),
        }
    }

    /// Locks what the member has learned about its own log and those of its peers.
    pub fn lock(&self) -> MutexGuard<'_, Identity> {
        self.identity.lock()
    }

    /// The peer URL of a standby that has replaced this cluster in a failover, as long as this cluster is not
    /// fenced yet.
    pub fn replaced_by(&self) -> Option<String> {
        self.standbys.replaced_by.lock().clone()
    }

    /// The conflict with another cluster that is not decided yet, in words for the operator.
    pub fn conflict(&self) -> Option<String> {
        self.conflict.lock().clone()
    }
}

/// Calls `work` with the identity and the present state of a member.
pub fn with<T>(host: &impl IdentityHost, work: impl FnOnce(&mut Identity, View<'_>) -> T) -> T {
    let view = View {
        id: host.id(),
        cluster_id: host.engine().cluster_id(),
        urls: &host.settings().peer_urls,
        cluster: &host.cluster(),
        has_leader: host.raft().leader() != 0,
        now: host.now(),
    };
    work(&mut host.shared_identity().lock(), view)
}

pub(super) fn evaluate(host: &impl IdentityHost, evidence: Evidence<'_>) -> IdentityDecision {
    with(host, |identity, view| decide(identity, view, evidence))
}

pub(super) fn origin(host: &impl IdentityHost) -> Origin {
    host.shared_identity().lock().origin().clone()
}

/// Changes the member's stored state, on a thread that may block.
pub(super) async fn update(
    host: &impl IdentityHost,
    change: impl FnOnce(&mut MemberState) + Send + 'static,
) -> io::Result<()> {
    let dir = host.shared_identity().dir.clone();
    Ok(host.with_files(move |_, _| dir.update(change)).await??)
}

/// Admits or refuses the request of the peer at `urls`, and wakes the tasks that act on new evidence.
pub fn admit(host: &impl IdentityHost, greeting: Greeting<'_>, urls: Vec<String>) -> Result<(), Refusal> {
    // `has_met` is true if the peer remembers the ID of this member's data directory.
    let (decision, is_unknown, has_met) = with(host, |identity, view| {
        let has_met = super::is_known_by(identity.directories(), greeting.directories);
        (identity.admit(view, greeting), !view.knows(greeting.from), has_met)
    });
    let shared = host.shared_identity();
    // The peer is recorded even if its request was for another member, which may have replaced this member at
    // its URL.
    if is_unknown && decision != Err(Refusal::OtherOrigin) {
        shared.unknown_peers.note(greeting.from, urls, has_met, host.now());
    }
    shared.news.notify_one();
    decision
}

/// What another cluster means for this member, with the explanation for the operator.
pub(super) enum Conflict {
    /// The member must not begin to serve yet.
    Undecided(String),
    /// The member must stop.
    Lost(String),
}

/// Looks once for another cluster, on the machines of `--join` and on the standbys. Returns true if there is
/// none. `limit` is the time limit of each probe.
async fn is_only_cluster(host: &impl IdentityHost, limit: Duration) -> Result<bool, ControllerFailure> {
    let ignores_standbys = planted::is("cut-off-region-serves") && host.phases().published.is_set();
    let standbys = async { if ignores_standbys { None } else { standbys::check(host, limit).await } };
    let (machines, standbys) = tokio::join!(machines::check(host, limit), standbys);
    let mut undecided = None;
    for conflict in [machines, standbys].into_iter().flatten() {
        match conflict {
            Conflict::Lost(reason) => return Err(ControllerFailure::OtherCluster(reason)),
            Conflict::Undecided(reason) => undecided = Some(reason),
        }
    }
    let mut conflict = host.shared_identity().conflict.lock();
    if let Some(reason) = undecided.as_ref().filter(|_| undecided != *conflict) {
        tracing::warn!(reason, "waiting until only one cluster runs");
    }
    *conflict = undecided;
    Ok(conflict.is_none())
}

async fn wait_until_only_cluster(host: &impl IdentityHost, limit: Duration) -> Result<(), ControllerFailure> {
    while !is_only_cluster(host, limit).await? {
        host.sleep(RETRY).await;
    }
    Ok(())
}

/// Waits until no other cluster keeps this member from accepting clients. Each process responds to probes
/// before it sends its own, so of two clusters that start together, at least one detects the other.
pub(crate) async fn check_start(host: &impl IdentityHost) -> Result<(), ControllerFailure> {
    if !planted::is("judged-before-recovery") {
        // The only voter first applies its log, since after a crash only the log may show that it has served,
        // or that its cluster has grown.
        machines::wait_until_recovered(host).await;
    }
    host.shared_identity().recovered.set();
    // A member that was just restored as a cluster of one waits longer for responses, since the old cluster
    // may still run.
    let is_new = with(host, |own, view| own.is_newly_restored(view));
    let limit = if is_new { 5 * PROBE_TIMEOUT } else { PROBE_TIMEOUT };
    wait_until_only_cluster(host, limit).await?;
    host.phases().identified.set();
    Ok(())
}

/// Repeats the checks when the member has caught up and is about to serve. Another cluster may have started
/// during the election.
pub(crate) async fn check_caught_up(host: &impl IdentityHost) -> Result<(), ControllerFailure> {
    outdated::wait_for_unknown_peers(host).await;
    // The time limit is short, because a machine that is switched off has delayed the start once already.
    wait_until_only_cluster(host, PROBE_TIMEOUT.min(host.settings().peer_timeout() / 2)).await?;
    host.shared_identity().serves_since.get_or_init(|| host.now());
    Ok(())
}

/// Runs the identity checks for as long as the member runs. Returns only with a reason why the member must
/// stop.
pub(crate) async fn run(host: &impl IdentityHost) -> ControllerFailure {
    let other_cluster = async {
        host.phases().identified.wait().await;
        // Without `--join`, only a promoted standby can become a second cluster later, so the checks wait
        // until there is a standby.
        if host.settings().join.is_empty() || planted::is("checked-only-at-start") {
            host.shared_identity().standbys.wait_for_any().await;
        }
        loop {
            crate::sleep_until_aligned_tick(host, INTERVAL).await;
            if let Err(failure) = is_only_cluster(host, PROBE_TIMEOUT).await {
                return failure;
            }
        }
    };
    tokio::select! {
        biased;
        reason = directories::monitor(host) => {
            // A majority has another history, so this member may have the only copy of its data.
            // `keep_only_copy` prevents a repair from discarding that data.
            repair::keep_only_copy(host);
            ControllerFailure::Untrusted(reason)
        }
        reason = outdated::monitor(host) => ControllerFailure::Untrusted(reason),
        failure = other_cluster => failure,
        never = origins::monitor(host) => match never {},
    }
}
