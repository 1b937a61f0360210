//! The state that a process needs in order to be a replica, or the source of replicas. The crate [`replica`]
//! has the design.
//!
//! A replica is a [`Member`] without Raft and without peers. It has the same files, threads and services.
//!
//! | module | contents |
//! |---|---|
//! | `link` | requests to sources, over the peer protocol |
//! | `source` | responses to replicas |
//! | `transfers` | snapshots for replicas |
//! | `fetch` | downloads a snapshot for this replica |
//! | `follower` | connects the pipeline of a replica to its source |
//! | `directory` | the role of a data directory, and its changes at a start |
//! | `hashes` | compares the data of a replica with the cluster's |
//! | `standby` | the problems that a replica reports to its source |
//! | `promotion`, `checks` | the steps of `cairn replica promote`, and the checks before them |
//! | `catch_up` | fetches the newer entries that have survived elsewhere, before an unplanned promotion |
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

/// The time that a process gets for its last responses before it changes its role, such as the response to
/// `cairn replica promote`.
const LAST_RESPONSES: Duration = Duration::from_millis(200);

/// What a process needs as a source of replicas, and as a replica.
pub struct Replication {
    pub(crate) feed: Feed,
    /// The state of this process as a replica, or None on a member.
    pub(crate) follower: Option<Follower>,
    /// The promotion that has turned this process from a replica into a member, if there was one.
    promotion: Option<Promotion>,
    transfers: Transfers,
    pub(crate) cluster_hash: ClusterHash,
    /// The reader of the WAL, or None once the process stops.
    log: Mutex<Option<LogReader>>,
    /// Lets only one replica at a time read the WAL on disk.
    log_turn: Semaphore,
    /// When this process learned that its cluster has handed over.
    handed_over: Mutex<Option<Duration>>,
    /// Held while the [`ReplicaRecord`] on disk changes.
    record_turn: Mutex<()>,
    /// Set when this process stops, so that its replicas switch to other sources.
    leaving: Latch,
    /// Locks, chosen by a replica's ID, under which the overlapping responses to one replica are encoded one
    /// at a time. Encoding them in parallel would use more threads, each of which keeps about 10 MiB.
    encoding: [tokio::sync::Mutex<()>; 16],
    /// Set when the client ports must close, so that clients switch to other endpoints.
    closing: Latch,
    /// Set when this process must restart, in order to change its role or to replace its data.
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

    /// Waits until this process must change its role, or fetch its data again. The caller must then stop this
    /// process's [`Member`], and start it again.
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

    /// Stops the tasks of a replica, and releases the files.
    pub(crate) fn stop(&self) {
        if let Some(follower) = &self.follower {
            follower.stop.set();
        }
        self.transfers.clear();
        *self.log.lock() = None;
    }
}

/// The status of this process if it is a replica, and of the replicas that follow it or did so recently.
pub fn replicas(member: &Member) -> Vec<Replica> {
    match member.replication.upstream() {
        Some(upstream) => upstream.reports(member),
        None => member.replication.feed.replicas(member.now()),
    }
}

/// Explains why this replica is not current. Returns None if it is current, or if this process is a member.
pub fn replica_lag_reason(member: &Member) -> Option<String> {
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

/// Whether the cluster has handed over to a promoted replica, so that watches here would never get another
/// event. On a replica this becomes true only `--replica-max-lag` after the handover, which gives that
/// replica time to be promoted itself, or to find the promoted one.
pub fn is_superseded(member: &Member) -> bool {
    let grace =
        if member.replication.is_replica() { member.config().replica_max_lag } else { Duration::ZERO };
    member.replication.handed_over.lock().is_some_and(|since| member.now().saturating_sub(since) >= grace)
}

/// Waits until the client ports must close. Closing them matters because clients do not retry a refused write
/// elsewhere, but do avoid an endpoint that refuses connections.
pub async fn ports_closing(member: &Member) {
    clock::race(member.stopping(), member.replication.closing.wait()).await;
}

/// Sends the replicas of a stopping process to other sources, and waits briefly for them to switch. They
/// should switch before the connections break, because a replica cannot retry a write that it has forwarded
/// on a broken connection.
pub(crate) async fn dismiss(member: &Member) {
    let Replication { feed, leaving, restart, .. } = &member.replication;
    leaving.set();
    if feed.has_followers(member.now()) && !restart.is_set() {
        // Waits long enough for one round trip to the replicas: half the timeout for peers, but at most a
        // second.
        tokio::time::sleep((member.config().duties.peer_timeout() / 2).min(Duration::from_secs(1))).await;
    }
}

/// Waits until the open requests must be abandoned, which is [`LAST_RESPONSES`] after this process has begun
/// to stop for a restart. Requests that wait for the old cluster would never finish.
pub async fn requests_abandoned(member: &Member) {
    member.replication.restart.wait().await;
    member.stopping().await;
    tokio::time::sleep(LAST_RESPONSES).await;
}

/// Reads this replica's record from the data directory: its identity, and the stage that it has reached.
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

/// The seconds since this replica was last current, according to the time stored in its data directory.
fn stored_age(config: &crate::Config) -> Result<Option<i64>, datadir::Error> {
    let stored = config.dir().read_current_at()?;
    Ok(stored.and_then(|time| backup::unix_time().checked_sub(time)).filter(|age| *age >= 0))
}

/// Flushes all applied entries to the database, so that the next start can replace the WAL.
async fn flush(member: &Member) -> io::Result<()> {
    let backend = member.backend().clone();
    spawn::blocking(move || backend.flush_all().map(drop).map_err(io::Error::other)).await?
}

/// Reacts to a possible change of the cluster's lineage. A member whose cluster has handed over closes its
/// client ports, and records the handover on disk for a later start with `--replica-of`.
pub(crate) fn follow_lineage(member: &Member) {
    gate_abandoned_keys(member);
    // The incarnation to which this cluster has handed over, if it has.
    let successor = member.cluster().lineage.successor();
    if let Some(follower) = &member.replication.follower {
        follower.incarnation.send_replace(successor.is_none().then(|| member.cluster().lineage.incarnation));
    }
    // Updates the time of the handover, and finds whether the handover has just become known or was undone.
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

/// Refuses requests for keys while this process's history is known to be abandoned: a standby has replaced
/// the cluster in a failover, or this replica's source has refused it for that reason.
pub(crate) fn gate_abandoned_keys(member: &Member) {
    // `unfenced` is the standby that has replaced this cluster, and becomes None once the cluster is fenced.
    // It is read before the fence: in the other order, a fence that is raised between the two reads would be
    // missed by both.
    let unfenced = member.identity.replaced_by();
    let fence = member.cluster().lineage.fence.clone().filter(|fence| fence.is_failover);
    let standby = fence.map(|fence| fence.name).or(unfenced);
    let failover = standby
        .map(|name| format!("standby {name} has replaced this cluster in a failover; see `cairn status`"));
    let refusal = member.replication.upstream().and_then(Upstream::abandonment);
    let reason =
        failover.or(refusal.map(|refusal| format!("this replica's history is abandoned: {refusal}")));
    // `set` returns whether the gate has changed, so the warning is logged only once.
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
