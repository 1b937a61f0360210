//! The controllers of a member, which do all its work besides serving clients and running Raft.
//!
//! Each controller is code over a small trait that provides its time and I/O. `server` implements the traits
//! with threads, sockets and files, and `sim` with simulated ones, so the simulator runs the code that ships.
//!
//! | Module | Controller | Needs |
//! |---|---|---|
//! | [`start`] | Decides the kind of a start | Nothing |
//! | [`startup`] | Creates or reads the WAL, and restores Raft | [`startup::DataDirectory`] |
//! | [`recovery`] | Copies the entries that have survived elsewhere, and forces a new cluster | [`recovery::survivors::Survivor`] |
//! | [`membership`] | Adds, removes and promotes members, and maintains the cluster version | [`MembershipHost`] |
//! | [`joining`] | Finds the cluster of a machine without data, and decides on admissions and repairs | [`MembershipHost`] |
//! | [`identity`] | Admits or refuses peers, and stops a member that has the wrong data directory | [`IdentityHost`] |
//! | [`leadership`] | Ticks, transfers the leadership, and keeps an unfit member from leading or voting | [`MembershipHost`] |
//! | [`compaction`] | Compacts on schedule and behind the kept history, removes compacted rows, and clears the alarm `NOSPACE` | [`CompactionHost`] |
//! | [`tenants`] | Creates, changes and removes tenants | [`MembershipHost`] |
//! | [`capabilities`] | Checks that all members understand one of Cairn's own entries | [`MembershipHost`] |
//! | [`snapshots`] | Sends and receives snapshots for lagging members | [`engine::Host`] |
//! | [`corruption`] | Compares the data of all members, raises the alarm `CORRUPT`, and keeps a diverged member from serving | [`CorruptionHost`] |
//! | [`scrub`] | Checks the checksums of this member's files | [`ScrubHost`] |
//! | [`repair`] | Replaces a damaged member | [`RepairHost`] |
//! | [`backups`] | Reaches the quorum for the backup writer, and checks its restore drills | [`LocalMember`] |
//! | [`waits`] | Reports work that keeps failing, with the next step | [`LocalMember`] |
//! | [`calls`] | Encodes the HTTP requests that the controllers of different members exchange | [`Transport`] |
//!
//! [`run`] starts the controllers in order. The backup writer is in the crate `backup`.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | host | The value that implements a controller's trait: the member that it runs on |
//! | read round | One Raft ReadIndex request, and the wait until that index is applied ([`LocalMember::linearize`]) |
//! | published | A member has published itself once its name and client URLs are in the member list. It has then *started* |
//! | process number | A random number that identifies one run of a process |
//! | origin | The state with which a member's log began: the empty one, or a restored one |
//! | replica, standby | A server that copies a cluster without being a member. A standby is a replica that is kept for promotion |
//! | fence | The state in which a cluster refuses writes because a replica is promoted |
//! | incarnation | The ID by which replicas recognize a cluster. A restore, a forced start or a promotion changes it |
//! | forced start | A start with `--force-new-cluster` |
//! | repair, successor | A damaged member is removed, and its machine rejoins without data as a new member, the successor |
//! | hand over | A leader hands over by transferring its leadership. A cluster hands over by letting a promoted replica take its place, and is then *replaced* |
//! | failover | The promotion of a standby without the consent of its cluster, which may be lost |
//! | lineage | The replicated record of the incarnation, the fence and any handover (`cluster.lineage`) |
//! | tenancy | The replicated record of the tenants, the compaction floors and `--keep-history` (`cluster.tenancy`) |
//! | floor | The revision below which a client's reads fail as compacted, although `--keep-history` still keeps the data |
//! | time index | A member's stored samples of which revision was current at which time |
//! | sums | Running checksums of what a member has applied, which members compare |
//! | diverged | A member is diverged if its data differs from that of a majority of the voters |
//! | scrub | A slow background check of the checksums in a member's files |
//! | restore drill | A trial restore of the backups, whose result is only checked |
//! | phases | The flags that a starting member sets one after the other: `identified`, `checked`, `published` ([`Phases`]) |
//! | `waits::report` | Records the error or the success of retried work, so that `cairn status` shows what keeps failing |
//! | aligned tick | A time that is a multiple of an interval. Periodic tasks sleep until one, so that they share a wake-up |
//! | cluster secret | The shared secret with which members sign their requests |
//! | planted bug | A deliberate bug behind `planted::is`, which only test builds can enable, to prove that a test detects it |
//!
//! A run of the simulator must be repeatable, so every `select!` here is `biased`.

pub mod backups;
pub mod calls;
pub mod capabilities;
pub mod compaction;
pub mod corruption;
pub mod identity;
pub mod joining;
pub mod leadership;
mod lifecycle;
mod local;
pub mod membership;
mod phases;
pub mod recovery;
pub mod repair;
pub mod scrub;
mod settings;
pub mod snapshots;
pub mod start;
pub mod startup;
pub mod tenants;
pub mod waits;

pub use calls::{Signing, Transport};
pub use compaction::CompactionHost;
pub use corruption::CorruptionHost;
pub use datadir::Action;
pub use identity::IdentityHost;
pub use lifecycle::{ControllerFailure, resume, run};
pub use local::{LocalMember, Measurement, ProposalError, optional, sleep_until_aligned_tick};
pub use membership::MembershipHost;
pub use phases::{Latch, Phases};
pub use repair::RepairHost;
pub use scrub::ScrubHost;
pub use settings::{AutoCompaction, ControllerSettings, request_timeout};
