//! A running member: its threads, timers and files, from start to stop.
//!
//! [`engine`] has the steps of a request through a member. This crate has the threads that run these steps, and everything
//! around them. The protocols of clients are in `grpc` and `web`.
//!
//! | to find | look in |
//! |---|---|
//! | the steps before a member or a replica runs | `start` |
//! | the start and the end of a member, and its threads | `run`, `clock_thread`, `flush_thread` |
//! | the state that threads and services share | `member` |
//! | the member as the host of `service`: proposals, reads and watches | `requests`, `shard`, `watching` |
//! | what the pipeline and the [`controllers`] need from their surroundings | `host`, `duty_host` |
//! | the data directory, new clusters, and the first start of a member | `bootstrap` |
//! | machines that form a cluster by themselves, with `--join` | `joining` |
//! | what members ask each other over HTTP: paths, answers and requests | `calls` |
//! | connections to peers | `membership` |
//! | snapshots for other members, and for `snapshot save` | `snapshots` |
//! | continuous backups | `backups` |
//! | the compactor, defragmentation and free space | `compaction` |
//! | the files of a repair | `repair` |
//! | replicas, their sources, and promotion | `replicas` |
//! | password hashing, the log of user changes | `access` |
//! | who did what to which keys | `access_log`, `authors` |
//! | metrics | `metrics` |
//! | when revisions were written, also before the start | `moments` |
//! | the log of slow requests, and the measurements that explain them | `slow`, `vitals` |
//! | who is connected, and with which watches and certificates | `clients` |
//! | what `cairn dev` does to a member | `controls` |
//! | background jobs, and their threads | `jobs`, `background` |
//!
//! # Locks
//!
//! The pipeline has its own locks, whose order [`engine`] documents. It calls `host` while it holds the one of raft or of
//! the apply worker. So a thread that holds one of these locks must not run raft:
//!
//! | lock | held during |
//! |---|---|
//! | `controllers::compaction`: step | a step of a compaction, or an install; the store's locks may be taken under it |
//! | `controllers::snapshots`: outgoing, accepted | reading or changing the list of transfers |
//! | `controllers::leadership`: elected, heartbeats | reading or changing a time |
//! | `member`: leaving | reading or changing the list |
//!
//! Under all but the first no other lock is taken.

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
pub mod controls;
mod duty_host;
mod flush_thread;
mod host;
mod jobs;
mod joining;
mod member;
mod membership;
mod memory;
mod metrics;
mod moments;
mod panics;
mod recent;
mod repair;
mod replicas;
mod requests;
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
pub use crate::joining::{InitialCluster, JoinConfig, Joined, answer_probes, find_cluster};
pub use crate::moments::revision_at;
pub use access::root::{PasswordSetup, RootPassword, is_port_unprotected, password_advice};
pub use access_log::{AccessCounts, AccessEntry, AccessLevel, AccessLog, EXPIRED};
pub use authors::{Authors, LeaseEnd, Writer};
pub use backend::Closing;
pub use background::{report, run as run_in_background};
pub use backups::problems::backup_problems;
pub use backups::scheduled::{BackupHealth, ScheduledBackups, back_up_now, backup_health};
pub use bootstrap::first_start::founders;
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
pub use controllers::calls::versions::respond as answer_version;
pub use controllers::membership::ChangeError;
pub use controllers::membership::downgrade::DowngradeError;
pub use controllers::membership::ids::{cluster_id, member_id};
pub use controllers::repair::damage_advice;
pub use controllers::start::{Answer, Step};
pub use controllers::{AutoCompaction, DutySettings};
pub use engine::{Error, MAX_SHARDS, RaftStatus};
pub use jobs::{Job, JobStatus, Jobs};
pub use member::{Member, REQUEST_OVERHEAD};
pub use membership::voting::voting_obstacle;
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
    Replication, is_superseded, ports_closing, replica_obstacle, replicas, requests_abandoned,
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

/// The version of the cluster that this member would found.
pub const CLUSTER_VERSION: &str = "3.7.0";
