//! The pipeline of one member: propose, read, persist, apply, respond, flush.
//!
//! # Problem
//!
//! The work that Raft requests must be done in a certain order, on several threads, while clients wait. A
//! mistake in that order shows once in a million requests, and only if one thread overtakes another at the
//! wrong time.
//!
//! # Idea
//!
//! Each step of the pipeline is a function that any thread may call. It gets a [`Host`], which has the clock,
//! the peers and the files, and writes logs and metrics. A server calls the steps on real threads. The
//! simulator calls the same steps on simulated ones, and decides at every [`Host::pause`] which of them runs
//! next.
//!
//! ```text
//!  shards ──inbox──▶ (raft) ──log queue──▶ log ──inbox──▶ (raft) ──apply queue──▶ apply
//!    ◀──mailbox───── results, events ───────────────────────────────────────────────┤
//!                          log: drop segments ◀── flusher ◀── write buffer ◀────────┘
//! ```
//!
//! Every queue is emptied as a whole. So one wake-up, one append to the log, one sync and one batch of
//! results serve all requests that are waiting, and a single request is not delayed.
//!
//! A *shard* is a single-threaded runtime that serves client connections. A *read round* is one ReadIndex
//! request, which the linearizable reads of a shard share. A *run* is a group of consecutive entries that are
//! applied together. The *machine* is the replicated state machine, and the *lessor* is its table of leases.
//! `planted::is` enables a deliberate bug, in test builds only. A shard's *hub* holds its watchers, and its
//! *mailbox* queues results and events for it. A *replica* follows the cluster's log without being a Raft
//! member. A *tick* is one heartbeat interval of Raft's clock.
//!
//! | step | called by |
//! |---|---|
//! | [`Shard::poll`], [`Shard::sweep`] | the thread of the clients' connections |
//! | [`drive`] runs raft and applies small jobs | any thread that has added an input to the [`Inbox`] |
//! | [`LogWriter::write`] | the thread of the log |
//! | [`run_apply_thread`] | the thread "apply", for jobs that may take long |
//! | [`Flusher::flush_if_due`], [`read_log`], [`tick`] | threads of their own |
//!
//! # Two halves
//!
//! The pipeline is split at the committed entry. The first half orders requests, and is the only one that
//! uses Raft. The second half applies entries and serves clients, and runs without the first
//! ([`Engine::without_raft`]).
//!
//! | | modules |
//! |---|---|
//! | ordering | `node`, `drive`, `log_reader` |
//! | to ordering: proposals, read rounds, applied indexes | `inbox` |
//! | from ordering: entries, snapshots, the leader; read indexes | `committed`; [`Engine::confirm_read`] |
//! | applying and serving | `apply_queue`, `apply_worker`, `shard`, `reads`, `mailbox`, `leases`, `flusher` |
//!
//! # A write with one voter
//!
//! [`Node`] owns Raft. It receives what has happened ([`Inputs`]), and returns what is to be done
//! ([`raft::Ready`]), without threads, clock or I/O. Inputs and outputs have Raft's own names.
//!
//! | input | ready |
//! |---|---|
//! | `proposals: [a, b]` | `persist: 3` with the entries `4: a, 5: b` |
//! | `proposals: [c]` | `persist: 4` with `6: c`: it does not wait for the first write |
//! | `persisted: 3` | `committed: [4: a, 5: b]`: a single voter commits what is durable, and nothing else |
//! | `applied: 5` | nothing; but these entries may be dropped from memory |
//! | `persisted: 4` | `committed: [6: c]` |
//!
//! With more voters, `messages` come together with `persist`, and `committed` follows when the entries are
//! durable on a majority.
//!
//! # What a node adds to a raft
//!
//! - A leader whose disk does not respond for an election timeout transfers its leadership to a member whose
//!   disk is known to be faster. If all disks are slow, it remains the leader.
//! - A member declines the leadership while it cannot apply entries, or while the others cannot connect to it
//!   ([`Stall`]).
//! - Proposals of other members wait while no leader accepts them.
//! - A member that is far behind in applying delays its acknowledgements, and then accepts no entries
//!   ([`Node::limit_backlog`]).
//! - The only voter leads at once when it starts.
//! - The commit index of a configuration change is synced, and a leader applies the change only when a
//!   majority has that index on its disk.
//!
//! # Locks
//!
//! A thread that holds one of these may take only those below it:
//!
//! | lock | held during |
//! |---|---|
//! | the apply worker | applying a job, which may run raft |
//! | the node | passing the inputs to Raft, and handling what it returns |
//! | the lessor | single operations |
//! | waiting reads | ending read rounds |
//! | inbox, queues, mailboxes | adding and taking items |
//!
//! Only the thread "apply" and [`status`] block on the lock of the apply worker or of the node. All other
//! threads use `try_lock` and leave if it fails, since the holder checks for new work after it has released
//! the lock.
//!
//! # What a host must do
//!
//! A host must stop the member after a failed write: if a [`raft::Persist`] is not durable, no later one may
//! be. The host must also pass a new [`raft::Config::seed`] at every start.

mod apply_queue;
mod apply_worker;
mod committed;
mod drive;
mod engine;
mod error;
mod flusher;
mod history_turns;
mod host;
mod inbox;
mod leases;
mod log_reader;
mod log_writer;
mod lost_leader;
mod mailbox;
mod node;
mod proposal;
mod queue;
mod raft_status;
mod reads;
mod shard;
mod stall;
mod waiter;

pub use apply_queue::{ApplyError, ApplyQueue, apply_waiting, run_apply_thread};
pub use committed::{commit, commit_snapshot, set_leadership};
pub use drive::{drive, query_raft, status};
pub use engine::{Engine, Parts, Settings};
pub use error::Error;
pub use flusher::{FlushPolicy, Flusher};
pub use host::{AppliedEntry, Host, Pause, Synced};
pub use inbox::{Call, Inbox, Inputs};
pub use leases::{MAX_GAP, checkpoint_all_leases, tick};
pub use log_reader::read_log;
pub use log_writer::{LogJob, LogWriter};
pub use mailbox::{Mail, Mailbox};
pub use node::Node;
pub use proposal::{Applying, MAX_SHARDS, ProposalResult, RequestId, internal_caller, internal_proposal};
pub use queue::Queue;
pub use raft_status::{Leadership, RaftStatus};
pub use shard::Shard;
pub use stall::{Stall, Waits};
pub use waiter::Waiter;
