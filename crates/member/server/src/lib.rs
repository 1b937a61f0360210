//! A running member: its threads, timers and files, from start to stop.
//!
//! [`engine`] is the *pipeline*: the steps that a request passes inside a member. This crate has the threads
//! that run these steps, and everything around them. The client protocols are in `grpc` and `web`.
//!
//! # Terms
//!
//! - A *host* gives a generic crate (`engine`, `service`, `controllers` or `replica`) its clock, threads,
//!   files and sockets. [`Member`] is the host of all four.
//! - A *controller* is a task that does a member's work besides serving clients and running Raft, such as
//!   compaction or repair. The settings of the controllers are in the field `duties` of [`Config`].
//! - A *shard* is a single-threaded runtime that serves some of the client connections. It must not block.
//! - A *read round* is one ReadIndex request to Raft, which all linearizable reads that wait for it share.
//! - A *replica* copies the committed entries of a cluster and serves clients, but is not a member. It runs
//!   as a [`Member`] without Raft. Its *source* is the member or replica that it copies from. A *standby* is
//!   a replica that is kept in order to be *promoted* to the first member of a new cluster.
//! - A promotion is a *handover* if the old cluster takes part and stops its writes first, and a *failover*
//!   if the old cluster is unreachable. A *fence* is the state in which a cluster refuses writes because of a
//!   promotion.
//! - An *incarnation* is a random number that changes with each promotion or forced start, while the cluster
//!   ID stays. A cluster's *lineage* records these changes.
//! - The *initial members* created the cluster. A *forced start* is a start with `--force-new-cluster`. A
//!   *conversion* rewrites etcd's data directory in Cairn's format. A *repair* replaces a member's corrupt
//!   data with a copy from the other members.
//! - Backups consist of *full backups* and *increments*. A *timeline* is one branch of a cluster's backups, a
//!   *route* is a full backup with the increments that lead to some revision, and a *drill* is a test
//!   restore.
//! - The *time index* maps times to revisions. *Kept history* is history that clients have compacted, but
//!   that `--keep-history` retains.
//! - A *problem* is a named condition that `cairn status` reports, with the operator's next step.
//! - A member's *phases* are flags that are set once: `identified` (no competing cluster was found),
//!   `checked` (the initial corruption check has passed), `published` (its name and URLs are in the member
//!   list, so it has reached its cluster), `stopping` and `removed`.
//! - The *gate* refuses requests for keys while it is *closed*, because the data here must not be served.
//! - A background thread *gives way* while it holds the guard from `give_way()` or `Pace::enter()`: it pauses
//!   regularly, so that clients get the disk and the CPU first.
//! - A replica's `follower` is its state as a replica, and its `upstream` is its connection to its sources. A
//!   replica is *current* while it lags by less than `--replica-max-lag`. The *feed* holds a process's
//!   recently applied entries for its replicas. A cluster is *superseded* after a handover.
//! - The *origin* of a cluster is the state with which it began: empty, restored or promoted.
//! - A *tenant* is a key prefix with its own quota. A client's *floor* is the revision up to which history
//!   counts as compacted for it. A cluster's `tenancy` holds the tenants, the floors and the period of kept
//!   history.
//! - A *scrub* reads the database and the WAL in the background to find corruption.
//! - `planted::is("…")` is true only in a test build that enables this deliberate bug.
//!
//! # Modules
//!
//! | to find | look in |
//! |---|---|
//! | the steps before a member or a replica runs | `start` |
//! | the start and the end of a member, and its threads | `run`, `clock_thread`, `flush_thread` |
//! | the state that threads and services share | `member` |
//! | the member as the host of `service`: proposals, reads and watches | `requests`, `shard`, `watching` |
//! | what the pipeline and the [`controllers`] need from their surroundings | `host`, `controller_host` |
//! | the data directory, new clusters, and the first start of a member | `bootstrap` |
//! | machines that form a cluster by themselves, with `--join` | `joining` |
//! | the HTTP requests between members, with both their client and their server side | `calls` |
//! | connections to peers | `membership` |
//! | snapshots for other members, and for `snapshot save` | `snapshots` |
//! | continuous backups | `backups` |
//! | the compactor, defragmentation and free space | `compaction` |
//! | the files of a repair | `repair` |
//! | replicas, their sources, and promotion | `replicas` |
//! | the search for newer writes before a forced start or a promotion | `survivors` |
//! | password hashing, the log of user changes | `access` |
//! | who did what to which keys | `access_log`, `authors` |
//! | metrics | `metrics` |
//! | when revisions were written, also before the start | `revision_times` |
//! | the log of slow requests, and the measurements that explain them | `slow`, `vitals` |
//! | who is connected, and with which watches and certificates | `clients` |
//! | what `cairn dev` does to a member | `controls` |
//! | background jobs, and their threads | `jobs`, `background` |
//!
//! # Locks
//!
//! The pipeline has its own locks, whose order [`engine`] documents. The pipeline calls `host` while it holds
//! the lock of Raft or of the apply worker. So a thread that holds one of the following locks must not run
//! Raft:
//!
//! | lock | held during |
//! |---|---|
//! | `controllers::compaction`: step | a step of a compaction, or an install; the store's locks may be taken under it |
//! | `controllers::snapshots`: outgoing, accepted | reading or changing the list of transfers |
//! | `controllers::leadership`: elected, heartbeats | reading or changing a time |
//! | `member`: leaving | reading or changing the list |
//!
//! Only the first of these locks allows another lock to be taken under it.

mod access;
mod access_log;
mod authors;
mod background;
mod backups;
mod bootstrap;
mod calls;
mod certificates;
mod clients;
mod clock_thread;
mod compaction;
mod config;
mod controller_host;
pub mod controls;
mod flush_thread;
mod host;
mod jobs;
mod joining;
mod member;
mod membership;
mod memory;
mod metrics;
mod panics;
mod recent;
mod repair;
mod replicas;
mod requests;
mod revision_times;
mod run;
mod shard;
mod simulation;
mod slow;
mod snapshots;
mod spawn;
mod start;
mod survivors;
mod test_settings;
#[cfg(test)]
mod tests;
mod vitals;
mod waits;
mod watching;

pub use crate::backups::empty_machine::EmptyMachine;
pub use crate::joining::{InitialCluster, JoinConfig, JoinError, Joined, find_cluster, respond_to_probes};
pub use crate::revision_times::{UnknownTime, revision_at};
pub use access::root::{
    PasswordLengthError, PasswordSetup, RootPassword, is_port_unprotected, password_advice,
};
pub use access_log::{AccessCounts, AccessEntry, AccessLevel, AccessLog, EXPIRED};
pub use authors::{Authors, LeaseEnd, Writer};
pub use backend::Closing;
pub use background::{report, run as run_in_background};
pub use backups::problems::backup_problems;
pub use backups::scheduled::{BackUpError, BackupHealth, ScheduledBackups, back_up_now, backup_health};
pub use bootstrap::first_start::{MemberIdError, initial_members};
pub use bootstrap::supervisors::supervisor_warning;
pub use bootstrap::{Opened, StartError, open};
pub use calls::authors::AuthorQuery;
pub use calls::log::{Log, LogRequest};
pub use calls::reports::{Process, ReportError, Reports};
pub use calls::serve_peers;
pub use certificates::{certificates, unread_revocation_list, unsafe_keys};
pub use clients::{Clients, OpenConnection, WatchRegistration};
pub use compaction::defragment::{Defragmentations, defragment};
pub use compaction::free_space::{disk_free, disks_free};
pub use compaction::kept_history::kept_history;
pub use config::{Backups, ClusterState, Compression, Config, Feature, FlagValues, Traces};
pub use controllers::backups::LAST_UPLOAD;
pub use controllers::calls::versions::respond as respond_with_version;
pub use controllers::membership::ChangeError;
pub use controllers::membership::downgrade::DowngradeError;
pub use controllers::membership::ids::{cluster_id, member_id};
pub use controllers::repair::damage_advice;
pub use controllers::start::{Step, StepResult};
pub use controllers::{AutoCompaction, ControllerSettings};
pub use engine::{Error, MAX_SHARDS, RaftStatus};
pub use jobs::{Job, JobStatus, Jobs};
pub use member::{Member, REQUEST_OVERHEAD};
pub use membership::voting::withheld_vote_reason;
pub use memory::{Memory, anonymous_bytes};
pub use metrics::histogram::Times;
pub use metrics::scrape::scrape;
pub use metrics::{ETCD_VERSION, Metrics};
pub use peer::Secret;
pub use recent::Recent;
pub use repair::{begin_repair_of, rejoin, repair_advice};
pub use replicas::checks::standby_advice;
pub use replicas::promotion::{PromotionChoices, PromotionError, promote};
pub use replicas::standby;
pub use replicas::{
    Replication, is_superseded, ports_closing, replica_lag_reason, replicas, requests_abandoned,
};
pub use run::{Server, Serving, ThreadFailure};
pub use service::AuthToken;
pub use service::gate::Cause as GateCause;
pub use service::operations::{KeyOperation, OperationKind};
pub use simulation::Simulation;
pub use slow::{READ_STEPS, slow_range};
pub use snapshots::save::{Piece, SaveError, SavedPieces, start_save, start_save_in_turn};
pub use start::{Embedded, Launcher, Role, Waiting, listing, prepare, repair_after, responding};
pub use vitals::{measure_vitals, peer_names};
pub use waits::waits;
pub use watching::WatchStream;

/// The cluster version of a new cluster that this member creates.
pub const CLUSTER_VERSION: &str = "3.7.0";
