//! The replicated state machine: applies committed log entries.
//!
//! It combines the crates below it: a put attaches its key to a lease, revoking a lease deletes keys, an
//! alarm stops writes. `mvcc` and `lease` do not depend on each other.
//!
//! # Determinism
//!
//! Members apply the same entries in the same order and must reach the same state, byte for byte, whatever
//! their clocks, flags and restarts. So the result of an entry depends on the state and the entry alone; the
//! time only sets deadlines in memory. Invalid commands are rejected, never a reason to panic, and a
//! rejection is an outcome like any other: the applied index moves. A [`Failure`] is local to one member,
//! such as a disk error, and stops that member.
//!
//! The space quota is a flag of each member and therefore must not affect the state. A command above the
//! quota takes effect; its response is an error, and the member raises an alarm through the log, which then
//! stops such commands on all members.
//!
//! # Steps of an entry
//!
//! ```text
//! bytes ── command ──► alarms, permissions allow it? ──► checks ──► mvcc, lease, tables ──► outcome, events
//!                            │no                            │no
//!                            └────────── rejection ◄────────┘    (and the index moves in every case)
//! ```
//!
//! [`Machine::seal`] closes (*seals*) a batch of entries: its rows and table changes reach the disk together
//! with the index of its last entry, in one transaction. After a crash the machine opens at that index, and
//! the log is applied from there.
//!
//! # A transaction, by example
//!
//! ```text
//! revision 5: a=1
//! txn: if value(a) = 1 then put b=2; get b; delete a; get a
//! response at 6: succeeded, put (6), b=2 mod 6 (6), deleted 1 (6), nothing (6)
//! ```
//!
//! Comparisons read revision 5; each operation sees the changes of earlier ones; all changes are revision 6,
//! with sub revisions 0 and 1. In the response, each number in parentheses is the header revision of one
//! operation, and `mod` is the key's modification revision. See [`txn`].
//!
//! # Terms
//!
//! - A *row* is an entry of one of the backend's *tables*, which are etcd's buckets.
//! - A *replica* copies a cluster without being a member. Its *promotion* makes it the first member of a new
//!   cluster. The old cluster is then *fenced*: it refuses writes.
//! - An *incarnation* is a random number that distinguishes clusters with the same cluster ID. A *forced
//!   start* is one with `--force-new-cluster`.
//! - A *tenant* is a key prefix with its own quota. A *floor* is the revision up to which a client sees
//!   history as compacted, while `--keep-history` still retains it.
//! - A *repair* replaces a member's corrupt data. A *conversion* rewrites etcd's data directory in Cairn's
//!   format.
//! - The *lessor* holds the leases, as in etcd.
//! - The *lineage* is a cluster's incarnation and its fence. The *tenancy* is its tenants and floors. A
//!   fenced cluster *hands over* when it finally names the promoted replica as its successor.
//! - A *record* is an encoded `mvccpb.KeyValue`. The *index* of `mvcc` has the metadata of every key in
//!   memory, but no values.
//! - An *op* (`TableOp`) is a put or a deletion of one row. The machine collects ops until the next seal.
//! - The *running sum* is a checksum over the rows that the applied entries write, which members compare.
//! - `planted::is` enables a deliberate bug, in test builds only, to prove that the tests detect it.
//!
//! # Overview
//!
//! | module or type | purpose |
//! |---|---|
//! | [`Machine`] | applies entries |
//! | [`txn`] | the semantics of reads and writes |
//! | [`check`], [`permission`], [`quota`] | validation before a request is proposed, required permissions, the quota |
//! | [`Cluster`], [`Repair`], [`Alarms`] | members and versions, repairs of members, alarms |
//! | [`Lineage`], [`Machine::promote`] | the incarnation of a cluster, its fence, and the promotion of a replica |
//! | [`tenancy`] | tenants, and the compaction floors above the kept history |
//! | [`snapshot`] | exports the state and installs that of another member |
//! | [`for_etcd`] | translates floors and fences for an export to etcd |
//! | [`restore`], [`convert_from_etcd`] | begin a cluster from a backup, or convert etcd's own data |
//! | [`recovery`] | what a restore, a forced start, a promotion, an empty start and an export may do |
//! | [`UndecidedConfChanges`] | configuration changes that etcd may have refused |
//! | [`Sums`] | a running sum over all that was applied, and a checksum of users, roles, leases and members, by which members compare their states |
//! | [`Shared`] | the handle for readers |
#![forbid(unsafe_code)]

mod alarms;
mod authentication;
pub mod check;
mod cluster;
mod command;
mod compare;
mod conversion;
mod extensions;
pub mod for_etcd;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod lists;
mod log_match;
mod machine;
mod member;
pub mod permission;
pub mod quota;
pub mod read;
pub mod recovery;
mod rejection;
mod reply;
mod run;
mod shared;
pub mod snapshot;
mod state_sum;
mod sum;
mod tables;
pub mod txn;
mod undecided_conf_changes;
mod v2;
mod v2_store;

pub use alarms::Alarms;
pub use api::cairnpb::{ChangeFence, FenceAction, StateChange};
pub use cluster::Cluster;
pub use conversion::{ConfigurationMismatch, Membership, StoredMembers, convert_from_etcd, is_v2};
pub use extensions::lineage::{Fence, Lineage, Succession};
pub use extensions::repair::{REPAIR_BLOCKED, Repair};
pub use extensions::restore::{Restored, restore, restore_received};
pub use extensions::{backups, tenancy};
pub use lists::LongBody;
pub use log_match::LogMatch;
pub use machine::{Machine, Options, UnsupportedEntry, admit, read_change};
pub use member::{ChangeContext, Downgrade, Member, from_json, to_json};
pub use quota::Quota;
pub use rejection::{ClientError, Failure, ReadFailure, Rejection};
pub use reply::{Applied, AuthReply, Body, Outcome, Reply};
pub use shared::{Published, Shared};
pub use sum::{Agreement, Mark, STATE_FORMAT, SUM_FORMAT, Sums, compare_states, compare_sums};
pub use undecided_conf_changes::{Correction, Evidence, UndecidedConfChanges};
