//! This process as a source of replicas, and as a replica. [`replica`] has the design.
//!
//! A replica is a [`Member`] without Raft and without peers. It has the same files, threads and services.
//!
//! | module | contents |
//! |---|---|
//! | `link` | requests to sources, over the peer protocol |
//! | `source` | responses to replicas |
//! | `transfers` | snapshots for replicas |
//! | `follower` | connects the pipeline of a replica to its source |
//! | `record`, `directory` | the role of a data directory, and its changes at a start |
//! | `hashes` | compares the data of a replica with the cluster's |
//! | `standby` | the problems that a replica reports to its source |
//! | `promotion`, `checks` | the steps of `cairn replica promote`, and the checks before them |
//! | `catch_up` | takes the newer entries that have survived elsewhere, before an unplanned promotion |
//! | `retirement`, `rejoin` | makes a member that has handed over a replica of its successor, and a member again |

mod catch_up;
pub(crate) mod checks;
pub(crate) mod directory;
mod fetch;
pub(crate) mod follower;
mod hashes;
mod link;
pub(crate) mod promotion;
mod rejoin;
pub(crate) mod retirement;
pub(crate) mod source;
pub mod standby;
mod transfers;

use std::io;
use std::time::Duration;

use api::cairnpb::{Promotion, Replica};
use controllers::Latch;
use datadir::ReplicaRecord;
use parking_lot::Mutex;
use replica::{Feed, Upstream};
use tokio::sync::Semaphore;
use wal::LogReader;

use self::follower::Follower;
use self::hashes::ClusterHash;
use self::transfers::Transfers;
use crate::member::Member;
use crate::spawn;

/// The time for the last responses of a process, such as that to `cairn replica promote`.
const LAST_RESPONSES: Duration = Duration::from_millis(200);

/// What a process needs as a source of replicas, and as a replica.
pub struct Replication {
    pub(crate) feed: Feed,
    /// None on a member.
    pub(crate) follower: Option<Follower>,
    /// How this member came from a replica, if it did.
    promotion: Option<Promotion>,
    transfers: Transfers,
    pub(crate) cluster_hash: ClusterHash,
    /// None once the process stops.
    log: Mutex<Option<LogReader>>,
    /// Replicas read the log on disk one at a time.
    log_turn: Semaphore,
    /// When this process learned that its cluster has handed over.
    handed_over: Mutex<Option<Duration>>,
    /// Held while the [`Record`] changes.
    record_turn: Mutex<()>,
    /// Replicas must turn to other sources.
    leaving: Latch,
    /// By the ID of a replica: its overlapping responses are encoded one at a time, since each further thread keeps about 10 MiB.
    encoding: [tokio::sync::Mutex<()>; 16],
    /// Clients must turn to other endpoints.
    closing: Latch,
    /// The next start changes the role or the data of this process.
    restart: Latch,
}

impl Replication {
    pub(crate) fn new(
        follower: Option<Follower>,
        promotion: Option<Promotion>,
        log: LogReader,
    ) -> Replication {
        Replication {
            feed: Feed::default(),
            follower,
            promotion,
            transfers: Transfers::default(),
            log: Mutex::new(Some(log)),
            log_turn: Semaphore::new(1),
            handed_over: Mutex::new(None),
            cluster_hash: ClusterHash::default(),
            record_turn: Mutex::default(),
            leaving: Latch::default(),
            encoding: Default::default(),
            closing: Latch::default(),
            restart: Latch::default(),
        }
    }

    /// Whether this process is a replica.
    pub fn is_replica(&self) -> bool {
        self.follower.is_some()
    }

    /// Waits until this process must change its role, or fetch its data again. The caller must stop it and start it again.
    pub async fn needs_restart(&self) {
        self.restart.wait().await;
    }

    /// The reader of the WAL, until the process stops.
    pub(crate) fn log(&self) -> Option<LogReader> {
        self.log.lock().clone()
    }

    pub(crate) fn upstream(&self) -> Option<&Upstream> {
        self.follower.as_ref().map(|follower| &follower.upstream)
    }

    /// Ends the tasks of a replica, and releases the files.
    pub(crate) fn stop(&self) {
        if let Some(follower) = &self.follower {
            follower.stop.set();
        }
        self.transfers.clear();
        *self.log.lock() = None;
    }
}

/// This replica, if it is one, and the replicas that follow this process or did so recently.
pub fn replicas(member: &Member) -> Vec<Replica> {
    match member.replication.upstream() {
        Some(upstream) => upstream.reports(member),
        None => member.replication.feed.replicas(member.now()),
    }
}

/// Why this replica is not current. None if it is, and for a member.
pub fn replica_obstacle(member: &Member) -> Option<String> {
    let upstream = member.replication.upstream().filter(|upstream| !upstream.is_current(member.now()))?;
    let problems = match (upstream.problems(), upstream.source_url()) {
        (problems, Some(url)) if problems.is_empty() => {
            format!("it is waiting for Raft log entries from {url}")
        }
        (problems, None) if problems.is_empty() => {
            "it is connecting to a source, or fetching a snapshot".to_owned()
        }
        (problems, _) => problems.join("; "),
    };
    Some(format!("this replica is not current with its cluster: {problems}"))
}

/// Whether the cluster has handed over, so that watches would be silent for ever. A replica first gets `--replica-max-lag` to
/// become the successor, or to find it.
pub fn is_superseded(member: &Member) -> bool {
    let grace =
        if member.replication.is_replica() { member.config().replica_max_lag } else { Duration::ZERO };
    member.replication.handed_over.lock().is_some_and(|since| member.now().saturating_sub(since) >= grace)
}

/// Waits until the ports for clients must close. Clients do not repeat a refused write, but they avoid an endpoint without a
/// connection.
pub async fn ports_closing(member: &Member) {
    clock::race(member.stopping(), member.replication.closing.wait()).await;
}

/// Sends the replicas of a stopping process to other sources. They get a moment for that, since a command whose connection breaks
/// cannot be repeated.
pub(crate) async fn dismiss(member: &Member) {
    let Replication { feed, leaving, restart, .. } = &member.replication;
    leaving.set();
    if feed.has_followers(member.now()) && !restart.is_set() {
        // The longest round trip that the election timeout allows, or that the earth has.
        tokio::time::sleep((member.config().duties.peer_timeout() / 2).min(Duration::from_secs(1))).await;
    }
}

/// Waits until open requests must not delay a change of role any longer. Those that wait for the old cluster would never end.
pub async fn requests_abandoned(member: &Member) {
    member.replication.restart.wait().await;
    member.stopping().await;
    tokio::time::sleep(LAST_RESPONSES).await;
}

/// Reads the record of this replica.
fn read_record(member: &Member) -> io::Result<ReplicaRecord> {
    Ok(member.config().dir().state()?.role.replica.ok_or(io::ErrorKind::NotFound)?)
}

/// Changes the record of this replica, durably.
async fn change_record(
    member: &Member,
    change: impl FnOnce(&mut ReplicaRecord) + Send + 'static,
) -> io::Result<()> {
    let member = member.this().ok_or(io::ErrorKind::Interrupted)?;
    spawn::blocking(move || {
        let _turn = member.replication.record_turn.lock();
        let changed = member.config().dir().update(|state| state.role.replica.as_mut().map(change))?;
        Ok(changed.ok_or(io::ErrorKind::NotFound)?)
    })
    .await?
}

/// The seconds since the stored time at which this replica was current.
fn stored_age(config: &crate::Config) -> Result<Option<i64>, datadir::Error> {
    let stored = config.dir().read_current_at()?;
    Ok(stored.and_then(|time| backup::unix_time().checked_sub(time)).filter(|age| *age >= 0))
}

/// Makes all that is applied durable in the store, so that a start can replace the WAL.
async fn flush(member: &Member) -> io::Result<()> {
    let backend = member.backend().clone();
    spawn::blocking(move || backend.flush_all().map(drop).map_err(io::Error::other)).await?
}

/// Follows a possible change of the lineage. A member that has handed over closes its ports, and notes that on disk for a later
/// start with `--replica-of`.
pub(crate) fn follow_lineage(member: &Member) {
    gate_abandoned_keys(member);
    let successor = member.cluster().lineage.successor();
    if let Some(follower) = &member.replication.follower {
        follower.incarnation.send_replace(successor.is_none().then(|| member.cluster().lineage.incarnation));
    }
    let has_changed = {
        let since = &mut *member.replication.handed_over.lock();
        let before = *since;
        *since = successor.map(|_| before.unwrap_or(member.now()));
        before != *since
    };
    if let Some(successor) = successor.filter(|_| has_changed && !member.replication.is_replica()) {
        tracing::warn!(
            "the cluster has handed over to a promoted replica, which replaces it; this member serves no \
             clients until it reaches the promoted replica and restarts as a replica of it"
        );
        if member.cluster().lineage.fence.as_ref().is_some_and(|fence| fence.peer_urls.is_empty()) {
            tracing::warn!(
                "this member cannot find the promoted replica automatically, because the promotion has \
                 recorded no URL; restart this member with --replica-of set to the promoted replica's peer \
                 URL"
            );
        }
        member.replication.closing.set();
        if let Err(error) = member.config().dir().update(|state| state.role.handed_over = Some(successor)) {
            tracing::warn!(
                %error,
                "cannot record the promotion of a replica in the data directory; to run as a replica later, \
                 this member will need an empty data directory"
            );
        }
    }
}

/// Serves no keys while their history is known to be abandoned: in a failover, or by the source of this replica.
pub(crate) fn gate_abandoned_keys(member: &Member) {
    // Read first, since it ends once the fence is there.
    let unfenced = member.identity.replaced_by();
    let fence = member.cluster().lineage.fence.clone().filter(|fence| fence.is_failover);
    let standby = fence.map(|fence| fence.name).or(unfenced);
    let failover = standby
        .map(|name| format!("standby {name} has replaced this cluster in a failover; see `cairn status`"));
    let refusal = member.replication.upstream().and_then(Upstream::abandonment);
    let reason =
        failover.or(refusal.map(|refusal| format!("this replica's history is abandoned: {refusal}")));
    if member.gate().set(crate::GateCause::Abandoned, reason.clone())
        && let Some(reason) = reason
    {
        tracing::warn!(reason, "refusing reads, writes and watches");
    }
}

/// A random number that is not 0.
pub(crate) fn random_id() -> u64 {
    crate::run::random().max(1)
}
