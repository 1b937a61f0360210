//! The interface between the pipeline of a member and its surroundings.

use std::sync::Arc;
use std::time::Duration;

use apply::snapshot::Installed;
use apply::{Applied, Cluster, Evidence, Failure, Machine};
use parking_lot::{Mutex, MutexGuard};
use raft::{Entry, Message, NodeId, PersistId, Raft, Ready, Recovery, Refusal, Snapshot};
use wal::DiskFile;

use crate::engine::Engine;
use crate::error::Error;
use crate::raft_status::Leadership;

/// The surroundings of one member's pipeline: clock, peers, files, threads, log and metrics. No call blocks
/// for long; the host has threads of its own for work that takes time.
pub trait Host: Sized {
    /// The pipeline.
    fn engine(&self) -> &Engine;

    /// The time since the process started, by a monotonic clock.
    fn now(&self) -> Duration;

    // ---- peers and files

    /// Queues messages for their receivers; [`Host::send_queued`] follows. The host may delay an append to a
    /// follower for which [`Raft::can_defer_append`] is true, to send it together with later ones.
    fn queue_messages(&self, messages: Vec<Message>, raft: &Raft);

    /// Sends all queued messages, also those of other threads.
    fn send_queued(&self);

    /// Raft has refused a message.
    fn refused(&self, from: NodeId, why: Refusal);

    /// This member's [`Raft::recovery`] has begun, changed or ended. A member is in recovery while it lacks
    /// log entries that it has acknowledged, and does not vote meanwhile. Before this call returns, the host
    /// records on disk whether a recovery is under way. If it finds that record at the next start, it calls
    /// [`crate::Node::begin_recovery`].
    fn recovery_changed(&self, recovery: Option<Recovery>);

    /// True if one of the peers is an etcd member.
    fn has_etcd_peer(&self) -> bool;

    /// Whether learners may be added. False with `--max-learners=0`.
    fn allows_learners(&self) -> bool {
        true
    }

    /// Queries the other members to learn whether the members that run etcd have accepted the learner that
    /// this entry adds. The log does not show their decision, since etcd enforces its own limit on learners
    /// when it applies the entry ([`apply::UndecidedConfChanges`]). Only the thread "apply" calls this. It
    /// blocks for some round trips, or for seconds if a member does not respond.
    fn query_etcd(&self, _learner: u64, _entry: raft::Index) -> Evidence {
        Evidence::NO_ETCD
    }

    /// True if there is a connection from another member.
    fn is_connected(&self, id: NodeId) -> bool;

    /// Whether a quorum of the voters would still be running if this change were applied to the current
    /// membership. Called while Raft runs.
    fn keeps_quorum(&self, _change: &raft::ConfChange) -> bool {
        true
    }

    /// Starts to make a snapshot for a member that needs entries which the log no longer has. Raft gets the
    /// result by [`Raft::provide_snapshot`] or [`Raft::report_snapshot`].
    fn make_snapshot(&self, to: NodeId);

    /// Replaces the machine's state by a snapshot whose body has arrived.
    ///
    /// # Errors
    /// The member must stop.
    fn install(&self, machine: &mut Machine, snapshot: &Snapshot) -> Result<Installed, Failure>;

    /// Frees the space of files that have been removed.
    fn discard(&self, files: Vec<Box<dyn DiskFile>>);

    // ---- facts, to be logged and counted

    /// The term, leader or role has changed.
    fn leadership_changed(&self, before: Leadership, now: Leadership);

    /// An entry was applied.
    fn applied(&self, entry: &AppliedEntry<'_>);

    /// A compaction was applied: its rows can be removed.
    fn compaction_applied(&self);

    /// This number of leases has expired, and their revocations are proposed.
    fn leases_expired(&self, leases: usize);

    /// Called with true when the WAL's thread begins a batch of writes, and with false when it has finished.
    fn log_is_busy(&self, busy: bool);

    /// A batch of writes to the log is durable.
    fn log_synced(&self, synced: &Synced);

    /// The number of watchers of one shard has changed.
    fn watchers_changed(&self, before: watch::Counts, now: watch::Counts);

    /// Returns the error to report for a request that was made at `since` and has timed out.
    fn timeout(&self, since: Duration) -> Error;

    /// The index after which replicas or backups still need the entries of the log.
    fn log_needed_after(&self) -> Option<raft::Index> {
        None
    }

    // ---- threads

    /// Only for [`Engine::without_raft`]: the inbox has inputs, which the host must take soon. Called on any
    /// thread.
    fn inputs_waiting(&self) {}

    /// Called at each tick. Returns the number of ticks for which the thread of a shard has been blocked, for
    /// example by a read of the database.
    fn shard_stall(&self) -> u64 {
        0
    }

    /// Marks a point at which other threads may run. A simulator decides here whether they do; a server does
    /// nothing.
    #[inline(always)]
    fn pause(&self, _before: Pause) {}

    /// Takes a lock that may be held during a [`Host::pause`].
    #[inline(always)]
    fn lock<'a, T: ?Sized>(&self, lock: &'a Mutex<T>) -> MutexGuard<'a, T> {
        lock.lock()
    }

    /// Shows each `Ready` to a simulator's checks.
    #[inline(always)]
    fn observe_ready(&self, _ready: &Ready) {}
}

/// The next step of the calling thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pause {
    /// A step that takes no noticeable time.
    Step,
    /// A sync of the log.
    Sync,
    /// Applying a run of entries, or installing a snapshot.
    Apply,
    /// A flush of the write buffer to the store's file.
    Flush,
}

/// An applied entry and its outcome.
pub struct AppliedEntry<'a> {
    /// The entry.
    pub entry: &'a Entry,
    /// The outcome of the entry.
    pub applied: &'a Applied,
    /// The time spent applying the entry.
    pub took: Duration,
    /// The members before the entry, if it is a configuration change.
    pub before: Option<Arc<Cluster>>,
}

/// A batch of writes to the log that is durable.
#[derive(Clone, Copy, Debug)]
pub struct Synced {
    /// The last of Raft's writes in the batch.
    pub last: Option<PersistId>,
    /// The size of the batch in bytes.
    pub bytes: usize,
    /// The time spent encoding and writing the batch.
    pub writing: Duration,
    /// The time of the sync.
    pub syncing: Duration,
    /// The time spent encoding the WAL record that marks a snapshot, if the batch had one.
    pub encoding_record: Option<Duration>,
}
