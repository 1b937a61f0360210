//! The queues and the state that the threads of one member share.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use apply::{Machine, Shared};
use backend::Backend;
use parking_lot::Mutex;
use raft::{Index, LogRead, ReadId, Term};

use crate::apply_queue::ApplyQueue;
use crate::apply_worker::ApplyWorker;
use crate::error::Error;
use crate::inbox::Inbox;
use crate::log_writer::LogJob;
use crate::lost_leader::LostLeader;
use crate::mailbox::Mailbox;
use crate::node::Node;
use crate::proposal::{MAX_SHARDS, ProposalResult, RequestId};
use crate::queue::Queue;
use crate::raft_status::RaftStatus;
use crate::stall::{Stall, Waits};

/// The pipeline of one member: the queues between its steps. The steps are functions with a [`crate::Host`].
pub struct Engine {
    pub(crate) id: u64,
    pub(crate) cluster_id: u64,
    pub(crate) settings: Settings,
    pub(crate) backend: Backend,
    pub(crate) shared: Shared,
    pub(crate) status: RaftStatus,
    pub(crate) inbox: Inbox,
    /// Held by the thread that runs raft. `None` if the host gets committed entries elsewhere.
    pub(crate) node: Option<Mutex<Node>>,
    /// Set if a thread has panicked while it ran raft. `node` must then not be used again.
    pub(crate) broken: AtomicBool,
    pub(crate) log_queue: Queue<LogJob>,
    /// Set while the WAL exceeds its size limit.
    pub(crate) is_log_too_large: AtomicBool,
    pub(crate) log_reads: Queue<LogRead>,
    pub(crate) apply_queue: ApplyQueue,
    pub(crate) mailboxes: Vec<Mailbox>,
    /// Read rounds that a quorum has confirmed, each with its read index. A round ends once its index is
    /// applied.
    waiting_reads: Mutex<Vec<(Index, ReadId)>>,
    /// The term in which this member, as the leader, decides when leases expire.
    primary_term: AtomicU64,
    /// The time at which this member last learned of a change of the leader.
    pub(crate) leader_changed: Mutex<Option<Duration>>,
    /// The leader that this member has lost most recently. It is remembered until the requests that were sent
    /// to it have been ended with an error.
    pub(crate) lost_leader: Mutex<Option<LostLeader>>,
    /// The election timeout in ticks.
    pub(crate) election_ticks: u64,
}

/// The parts of a pipeline. `N` is `()` for [`Engine::without_raft`].
pub struct Parts<N = Node> {
    /// The member's id.
    pub id: u64,
    /// The cluster ID.
    pub cluster_id: u64,
    /// The store.
    pub backend: Backend,
    /// The replicated state's writer.
    pub machine: Machine,
    /// The replicated state, for readers.
    pub shared: Shared,
    /// Raft.
    pub node: N,
    /// The number of shards, which are the threads that serve clients.
    pub shards: usize,
    /// The limits of the pipeline.
    pub settings: Settings,
}

/// Limits of a pipeline. A member with little memory lowers the defaults.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The most entries in a run: enough to share wake-ups, and few enough that the first result does not
    /// wait long.
    pub run: usize,
    /// The bytes of events that may wait for a busy shard. Beyond this, the shard reads them from history
    /// instead.
    pub mailbox_bytes: usize,
    /// The bytes of proposals that may wait for Raft before new ones are refused. Waiting messages from other
    /// members are limited to half as many bytes.
    pub inbox_bytes: usize,
    /// The most lease checkpoints in one entry, when a leader checkpoints all leases at once. The default
    /// makes an entry of about 150 kB, which is applied in a few milliseconds.
    pub checkpoints_per_entry: usize,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            run: 128,
            mailbox_bytes: 32 << 20,
            inbox_bytes: crate::inbox::MAX_WAITING_BYTES,
            checkpoints_per_entry: 10_000,
        }
    }
}

impl Engine {
    /// An idle pipeline. The first [`crate::drive`] applies the entries in the log that the machine has not
    /// applied.
    pub fn new(parts: Parts) -> Engine {
        let Parts { id, cluster_id, backend, machine, shared, node, shards, settings } = parts;
        let parts = Parts { id, cluster_id, backend, machine, shared, node: (), shards, settings };
        let engine = Engine::without_raft(parts, node.election_ticks);
        engine.status.set_alone(node.votes_alone());
        Engine { node: Some(Mutex::new(node)), ..engine }
    }

    /// A pipeline that only applies and serves. Its host takes proposals and read rounds from the [`Inbox`],
    /// and provides committed entries through [`crate::commit`]. `election_ticks` is the cluster's election
    /// timeout.
    pub fn without_raft(parts: Parts<()>, election_ticks: u64) -> Engine {
        let Parts { id, cluster_id, backend, machine, shared, node: (), shards, settings } = parts;
        assert!(shards <= MAX_SHARDS, "{shards} shards, but request IDs support at most {MAX_SHARDS}");
        assert!(
            settings.run > 0 && settings.checkpoints_per_entry > 0,
            "`run` and `checkpoints_per_entry` must be positive: {settings:?}"
        );
        let applied = machine.applied().0;
        let status = RaftStatus::default();
        status.set_committed(applied.0);
        status.set_applied(applied.0);
        Engine {
            id,
            cluster_id,
            settings,
            backend,
            shared,
            status,
            inbox: Inbox::new(applied, settings.inbox_bytes),
            election_ticks,
            node: None,
            broken: AtomicBool::new(false),
            log_queue: Queue::default(),
            is_log_too_large: AtomicBool::new(false),
            log_reads: Queue::default(),
            apply_queue: ApplyQueue::new(ApplyWorker::new(machine, shards)),
            mailboxes: (0..shards).map(|_| Mailbox::new(settings.mailbox_bytes)).collect(),
            waiting_reads: Mutex::default(),
            primary_term: AtomicU64::new(0),
            leader_changed: Mutex::default(),
            lost_leader: Mutex::default(),
        }
    }

    /// The member's id.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The cluster's ID.
    pub fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    /// The store on disk.
    pub fn backend(&self) -> &Backend {
        &self.backend
    }

    /// The replicated state, for readers.
    pub fn shared(&self) -> &Shared {
        &self.shared
    }

    /// Raft's term, leader and indexes.
    pub fn status(&self) -> &RaftStatus {
        &self.status
    }

    /// Publishes for how long this member has been waiting for its disks, threads and peers, as measured by
    /// the host. Call it before each [`crate::tick`].
    pub fn set_waits(&self, waits: Waits) {
        *self.status.waits.lock() = waits;
        self.inbox.set_waits(waits);
    }

    /// How this member must react to having been blocked for the durations in `waits`, such as by declining
    /// the leadership.
    pub fn consequences(&self, waits: Waits) -> Stall {
        waits.consequences(self.election_ticks, self.status.is_leader(), self.status.is_alone())
    }

    /// Raft's inputs. Call [`crate::drive`] after adding one.
    pub fn inbox(&self) -> &Inbox {
        &self.inbox
    }

    /// Writes that wait for the log.
    pub fn log_queue(&self) -> &Queue<LogJob> {
        &self.log_queue
    }

    /// Reads of the log for other members.
    pub fn log_reads(&self) -> &Queue<LogRead> {
        &self.log_reads
    }

    /// Entries and snapshots that wait to be applied.
    pub fn apply_queue(&self) -> &ApplyQueue {
        &self.apply_queue
    }

    /// The mailboxes of the shards.
    pub fn mailboxes(&self) -> &[Mailbox] {
        &self.mailboxes
    }

    /// The term in which this member became the *primary*: the leader that decides when leases expire. Valid
    /// only while this member is the primary.
    pub fn primary_term(&self) -> Term {
        Term(self.primary_term.load(Ordering::Acquire))
    }

    pub(crate) fn set_primary_term(&self, term: Term) {
        self.primary_term.store(term.0, Ordering::Release);
    }

    /// The ids and the term in the headers of watch responses.
    pub fn identity(&self) -> watch::Identity {
        watch::Identity {
            cluster_id: self.cluster_id,
            member_id: self.id,
            raft_term: self.status.term(),
            leader_id: self.status.leader(),
        }
    }

    /// Responds to a proposal that will not be applied.
    pub fn post_result(&self, id: RequestId, result: ProposalResult) {
        if let Some(mailbox) = self.mailboxes.get(id.shard()) {
            mailbox.post_results(&mut vec![(id, result)]);
        }
    }

    /// Ends a read round at once.
    pub fn post_read(&self, id: ReadId, result: Result<(), Error>) {
        // The low 8 bits of a read ID are the number of its shard.
        if let Some(mailbox) = self.mailboxes.get((id.0 & 0xff) as usize) {
            mailbox.post_read(id.0, result);
        }
    }

    /// Ends a read round that a quorum has confirmed, now or once `index` is applied.
    pub fn confirm_read(&self, id: ReadId, index: Index) {
        // The lock orders this read of `applied` with the applying thread's update: either the index is
        // applied already, or `release_reads` finds the round in the list.
        let mut waiting = self.waiting_reads.lock();
        if self.status.applied() >= index.0 {
            drop(waiting);
            self.post_read(id, Ok(()));
        } else {
            waiting.push((index, id));
        }
    }

    /// Ends the read rounds whose read index is applied.
    pub(crate) fn release_reads(&self, applied: Index) {
        let published = self.status.applied();
        assert!(applied.0 <= published, "reads are released at entry {applied}, and {published} is applied");
        let mut waiting = self.waiting_reads.lock();
        waiting.retain(|(index, id)| {
            let wait = *index > applied;
            if !wait {
                self.post_read(*id, Ok(()));
            }
            wait
        });
    }
}
