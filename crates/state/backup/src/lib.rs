//! Backups to a folder or a bucket, and point-in-time restore.
//!
//! # Problem
//!
//! A snapshot from an hour ago lacks an hour. The log has that hour, but members drop their logs, and all
//! members may be lost at once. Tools that follow a cluster with watches miss leases, users and alarms.
//!
//! # Idea
//!
//! The leader writes a **full backup** from time to time, which is an etcd snapshot. In between it writes
//! **increments**: the committed log entries themselves. A restore applies them to the full backup with the
//! code that members use, up to the requested point in time. A **manifest** lists a full backup and the
//! increments after it.
//!
//! ```text
//!   full ──increment──increment──increment──▶                    manifest 1 ┐ one timeline
//!                        full ──increment──increment──▶          manifest 2 ┘
//!                                        └─ restore ─▶ full ──increment──▶    the next timeline
//! ```
//!
//! After a cluster is created again, restored, or started with `--force-new-cluster`, it often has the same
//! id, but has other entries at the same indexes. The backups of one log are a **timeline**. Each timeline
//! has a random identity, and entries of two timelines are never combined.
//!
//! # Properties
//!
//! 1. **Exact or refused.** A request returns the state that it names, or an error with the cause and the
//!    ranges that can be restored.
//! 2. **Reported means restorable.** The status and the listed ranges include only what has all its objects,
//!    and the leader restores its own backups on a schedule.
//! 3. **Nothing deletes what a retained point in time needs**, whatever runs at the same time.
//! 4. **A missing flag lowers no protection.** A member without a key writes no clear text into encrypted
//!    backups. A member without a retention setting deletes nothing that the cluster's retention keeps.
//! 5. **A planned stop loses nothing.** Each member that stops saves all that it has applied.
//! 6. **An absent location is not an empty one.** Nothing is written to a location that is away (such as an
//!    unmounted share), and the backups have no gap while a running member has the entries. Every other gap
//!    is reported.
//!
//! Properties 4 and 6 rest on the cluster's **record** of its backups. The record is replicated state, and
//! has the backups' location, encryption and retention: see [`apply::backups`].
//!
//! No property needs conditional writes, locks or correct clocks. `tests/model.rs` checks the first three
//! under concurrent faults, `tests/protection.rs` the fourth, the simulator's `planned-stop` the fifth, and
//! `tests/outages.rs` the last.
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | object | A file in the backup directory, or an object in the bucket. Each cluster ID has its own *folder* of objects. |
//! | state | The cluster's data after one Raft entry. It is identified by the entry's index, the revision and a time. |
//! | writer | One leader in one term, with a random ID. It works in *rounds*: check the folder, upload new entries, publish a manifest. |
//! | moment | A [`Moment`]: the index, the revision and the time of a state. |
//! | time index | A member's samples of when each state was current. The writer reads it as `source.moments()`. `newest(time)` returns the last applied state; a caller that needs no time passes 0. |
//! | source | The variable `source` is the member in which the writer runs ([`Source`]). It is unrelated to a *source cluster*. |
//! | archive, catalog | An [`Archive`] reads and writes the objects of one cluster. A [`Catalog`] is a listing of that folder, with the parsed manifests (`entries`) and the files in `published` (`markers`). |
//! | store | The member's database, in a replay. The type [`Store`], and `store` in `objects`, mean the directory or bucket of the backups instead. |
//! | head, end | A head is a manifest that no other one follows. A timeline's `end` is its newest manifest, and `last()` is its last state. |
//! | closed | A manifest is closed if its writer has recorded in it that it stops. |
//! | range | Consecutive states that can all be restored, given by the first and the last one. |
//! | first release | The first release of Cairn. Its *legacy* manifests name no timeline and no writer. |
//! | planted fault | A deliberate bug that only this crate's tests can enable. `is_planted(…)` is always false in the product. |
//! | part | An increment, as a manifest lists it ([`Part`]). |
//! | route | A full backup, and the increments that lead from it to a requested state. A *replay* applies them. |
//! | marker, note | A small object in the subfolder `published`. A marker shows that a manifest was written. A note is a message between processes. The *location marker* is another object, which identifies the backup location. |
//! | group | The manifests of one writer that begin at the same point. Each replaces the earlier ones. |
//! | segment | A manifest that omits the older increments, so that a round need not rewrite the whole list. |
//! | tail | The increments that a stopping member uploads after the last manifest. |
//! | fingerprint | A hash of the last entries up to an index. Equal fingerprints prove that two logs are the same up to there. |
//! | span, period | A span is the seconds during which one state was current. A period summarizes consecutive spans. |
//! | gap | Revisions that the backups should have, but that cannot be restored. |
//! | defect | An object that is missing or damaged. A manifest in that condition is *broken*. |
//! | latest, retired | A timeline is latest if no later one has replaced it. An operator retires a timeline so that restores ignore it. |
//! | source cluster, copy | A copy is a cluster that was restored, promoted or cloned from a source cluster, which may still be running. Two timelines that are written at the same time *compete*. |
//! | drill | A test restore of the newest backup, which the leader runs on a schedule. |
//! | uptime | The seconds for which the cluster has run. Backups age by uptime, not by a wall clock. |
//! | pace | The rate limit of a background job, which pauses so that clients' disk syncs are not delayed. |
//!
//! # Modules
//!
//! | module | contents |
//! |---|---|
//! | `writer`, `session`, `drill` | when a leader writes, which timeline it writes, and how it proves its backups |
//! | `tail` | what each member adds when it stops |
//! | `location`, `volume` | whether a directory or a bucket is the cluster's, is away, or was emptied |
//! | `gaps` | which revisions are reported as lost |
//! | `protection` | what a member without `--backup-key-file` or `--backup-retention` does |
//! | `folder_checks`, `members` | how much of the folder a leader reads, and whether all members share it |
//! | `attempts` | why a job waits after a process has died during it |
//! | `source`, `control` | what the writer needs from its member, and what it offers |
//! | `catalog`, `timeline` | what a folder contains, and in which order |
//! | `choice`, `relatives` | which of the clusters at a URL a request means |
//! | `unattended`, `liveness` | what a starting machine may restore, and whether a cluster still runs |
//! | `search`, `times` | from a request to a route of objects |
//! | `replay`, `extract`, `verify`, `thread` | from a route to a store or a snapshot, to keys, or to a list of problems |
//! | `history`, `observer` | which changes the backups have, and how `cairn log` and `cairn undo` follow them |
//! | `saved_log` | the entries that a forced start or a promotion reads from the backups |
//! | `changes` | what has changed within one revision |
//! | `budget` | how a drill stays within the memory and the disk of its member |
//! | `prune`, `retention`, `prune_schedule`, `schedule` | what is deleted, when a leader deletes, and when backups are due |
//! | `origin` | what a restored member knows about its state |
//! | `archive`, `manifest`, `segments`, `increment`, `codec`, `encryption`, `checksum` | the objects and their formats |
//! | `legacy` | how the folders of releases before 0.7.0 are read |
//! | `source_cluster` | whether the cluster from before a restore runs again |
//! | `ancestry`, `predecessor` | what a new timeline finds of earlier ones, and what its leader reports |
//! | `protected_timelines` | which timelines a start or a restore may drop only if an operator requests it |
//! | `objects`, `folder`, `http`, `proxy` | folders and buckets |

mod ancestry;
mod archive;
mod attempts;
mod budget;
mod catalog;
mod changes;
mod checksum;
mod choice;
mod codec;
mod control;
mod drill;
mod encryption;
mod error;
mod extract;
#[cfg(any(test, feature = "simulated"))]
mod failing_store;
mod folder;
mod folder_checks;
mod gaps;
mod history;
mod http;
mod increment;
mod legacy;
mod liveness;
mod location;
mod manifest;
mod members;
mod objects;
mod observer;
mod origin;
mod planted;
mod predecessor;
mod protected_timelines;
mod protection;
mod proxy;
mod prune;
mod prune_schedule;
mod relatives;
mod replay;
mod retention;
mod saved_log;
mod schedule;
mod search;
mod segments;
mod session;
mod source;
mod source_cluster;
mod tail;
mod thread;
mod timeline;
mod times;
mod unattended;
mod verify;
mod volume;
mod write_behind;
mod writer;

pub use archive::{Archive, PendingFull};
pub use attempts::Job;
pub use budget::{Budget, drill_memory};
pub use catalog::Catalog;
pub use changes::Changes;
pub use choice::{Caveat, Choice, Store, described};
pub use control::{Control, RequestError, Status};
pub use datadir::{Failover, Origin};
pub use encryption::Keys;
pub use error::Error;
pub use extract::{KeyFilter, get, preview};
#[cfg(any(test, feature = "simulated"))]
pub use failing_store::{FailingStore, Mounted, Usage};
pub use gaps::Gap;
pub use history::History;
pub use location::Place;
pub use manifest::{Full, Id, Manifest, Member, Parent, Part, Stored};
pub use objects::{Objects, Pieces};
pub use observer::{Observer, Written};
pub use origin::{default_bump, state_digest};
pub use predecessor::{Unrestored, unrestored};
pub use protected_timelines::own_backups;
pub use protection::Protection;
pub use prune::{Removed, Surplus, retire};
pub use replay::{DECOMPRESSING, Progress, Rebuilt, rebuild, replay_for_drill, save};
pub use retention::Retention;
pub use saved_log::SavedLog;
pub use schedule::{Schedule, seconds};
pub use search::{RestorePoint, Until, Wanted, find};
pub use source::{DataOrigin, Source};
pub use source_cluster::SourceCluster;
pub use thread::on_thread;
pub use time_index::{Moment, TimeIndex, time_text, unix_time};
pub use timeline::{Route, Target, Timeline};
pub use unattended::{EmptyMachine, Unattended};
pub use verify::{Verified, verify};
pub use writer::{Plan, SILENCE, Unsaved, run};

#[cfg(test)]
mod tests;
