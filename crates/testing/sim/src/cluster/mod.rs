//! A cluster of whole members from one seed, and what must stay true of it.
//!
//! # Problem
//! A cluster keeps its guarantees only if raft, the log, the state machine, the store, the watchers, the
//! leases and the order in which all of them are driven do so together, while machines stop, clocks drift and
//! networks fail. No list of tests names the histories in which they do not.
//!
//! # Idea
//! The shipping pipeline runs here on simulated threads, with a simulated clock, network and disk: `service`,
//! `controllers`, `engine`, and below it `wal`, `apply`, `backend` with redb, `mvcc`, `lease`, `watch`. A
//! `World` takes the next event off a queue and gives it to the thread that handles it; new events go to the
//! queue. Wherever a scheduler could suspend a real thread, a random number decides whether that happens. One
//! seed decides everything: sizes, clients, faults, delays. So a run can be repeated, and its trace, a hash
//! of everything that happened, shows whether it was the same.
//!
//! ```text
//!   clients, watchers, lease clients ─────► members ──messages──► network ──► members
//!            ▲                            │  │
//!            └────────────answers─────────┘  ├──writes──► disk ◄── crashes, errors, full, slow
//!                                            └──entries──► machine, store, hub
//! ```
//!
//! Each run begins with [`Fault`]s. Then a majority is healthy and must make progress. Then clients stop, and
//! all members are compared.
//!
//! | checked | how |
//! |---|---|
//! | election safety, log matching, votes | every write of every log is compared with all others |
//! | leader completeness | a new leader has the last entry committed in an earlier term |
//! | state machine safety | each entry has one outcome, one set of changes, one revision, everywhere |
//! | correct outcomes | a plain model applies the log too, and has the same hash and revisions |
//! | acknowledged is durable | an answer needs a quorum of synced disks; a start finds all synced entries |
//! | linearizable | [`linearizability`] |
//! | watches | every response against all of history: ordered, unique, atomic, complete, progress, `prev_kv` |
//! | leases | none expires early, or much too late, however often leaders change; log and members agree on them |
//! | authentication | a login or a request with a token succeeds or is denied as the log says |
//! | locks, elections | the holder has the oldest key, which stays until it is released; canceled calls leave none |
//! | tenants, floors | every state has the same at each entry; no floor falls; a read fails below its caller's floor, and only there |
//! | damage | the scrub finds it, and never reports any on a healthy disk |
//! | snapshots | index, revision, leases and configuration are those of that entry |
//! | equal history, equal hash | `HashKV` at equal revisions, all along |
//! | progress | every client gets answers from a healthy majority; at the end every member has applied the whole log |
//!
//! Imports go up this table only:
//!
//! | file | what |
//! |---|---|
//! | `plan` | what a seed decides |
//! | `network`, `pending` | the simulated network, and `async` code in simulated time; the disk and the clock are `crate::{disk, queue}` |
//! | `permissions`, `floors`, `checks` | invariants |
//! | `requests`, `event` | requests of clients, and all other events |
//! | `env` | the state that all threads share |
//! | `controller_host` | the settings, connections and files of a member's controllers |
//! | `member` | a member and its parts, opened from a disk |
//! | `sim_thread` | threads that run one at a time |
//! | `executor` | the `async` tasks of a member's shards: timers, proposals, requests to peers |
//! | `host` | the clock, network and disk of a member's pipeline |
//! | `service_host`, `streams`, `lock_host` | consensus, peers and watch streams for the shipped request path |
//! | `disk_reads` | the repetition of reads that have missed the caches |
//! | `etcd` | members that stand for etcd, and the questions that the others ask them |
//! | `peers` | the admission of streams between members |
//! | `request_handler`, `tasks` | the steps that each thread of a member calls |
//! | `workload`, `lease_clients`, `watchers` | clients of the cluster |
//! | `queries` | ranges with all their options, compared with the model |
//! | `applicants` | machines without data that look for their cluster |
//! | `world` | machines, processes, clients, and the event loop |
//! | `authentication` | clients that log in, and an administrator who changes their password and permission |
//! | `faults`, `joining` | the handling of faults, and of machines that find their cluster by themselves |
//! | `healing`, `repairs`, `leader_changes`, `links`, `backups` | runs of their own: lost disks, damaged members, a lease under many leaders, cut links, a store of backups that fails |
//! | `bad_disks` | runs of their own: slow disks on all members, a rolled-back disk, a cloned disk |
//! | `distance` | a run of its own: lasting round trips, bandwidths and sync times |
//! | `round_trips` | a run of its own: each request at each of three members needs one round trip |
//! | `bad_links` | a run of its own: lasting faults of single links |
//! | `placement` | runs of their own: the choice of the leader if some members are far away, or lack the key of the backups |
//! | `late_members` | runs of their own: a member that needs a snapshot, leaders that resume after an election |
//! | `histories`, `operator` | runs of their own: machines that are restored, emptied or run alone, and a promoted standby |
//! | `restores` | a run of its own: machines with `--restore-if-empty` lose all disks, and start in any order |
//! | `empty_starts` | a run of its own: machines without data start beside the backups of their cluster |
//! | `planned_stops` | a run of its own: all members of a cluster with backups get SIGTERM, in any order |
//! | `locks` | a run of its own: clients of a lock and an election |
//! | `late_leases` | runs of their own: leases beside blocked shards, and renewals during an election |
//! | `abandoned` | a run of its own: clients of locks that time out, retry and give up |
//! | `quotas` | a run of its own: the limits of tenants, the early removal of history, and the alarm NOSPACE |
//! | `tenants` | a run of its own, and part of some runs of `repairs` and `backups`: kept history, and tenants that compact and read it |
//! | `misses` | a run of its own: writes, compactions, snapshots and crashes between a miss and its repetition |
//! | `mixed` | a run of its own: learners that etcd refuses, while it responds and while it is silent |
//! | `seeds` | many seeds, and planted bugs |
//!
//! # The faults
//!
//! A run is a storm of at least six kinds of faults out of 30 (links, disks, clocks, processes, membership),
//! then a quiet phase in which a majority must make progress. A third of the faults hits the leader, a third
//! the machine that was hit last. In half of the runs one member misses the end and returns when nobody
//! writes any more. A third of the runs has authentication, and in a quarter reads miss the caches.
//!
//! Each seed then runs over distance and over bad links, and one of the other [`scenarios`], in turn.
//! `cargo sim only NAME SEED` runs one alone.
//!
//! Known, and as in etcd: of two members of which one is removed and stops before the other has heard that
//! the removal is committed, the other waits for ever.

mod abandoned;
mod applicants;
mod authentication;
mod backups;
mod bad_disks;
mod bad_links;
mod checks;
mod controller_host;
mod differences;
mod disk_reads;
mod distance;
mod emptied_store;
mod empty_starts;
mod env;
mod etcd;
mod event;
mod executor;
mod faults;
mod floors;
mod healing;
mod histories;
mod host;
mod joining;
mod late_leases;
mod late_members;
mod leader_changes;
mod lease_clients;
pub mod links;
mod lock_host;
mod locks;
pub(crate) mod member;
mod misses;
mod mixed;
mod network;
mod operator;
mod peers;
mod pending;
mod permissions;
mod placement;
mod plan;
mod planned_stops;
mod queries;
mod quotas;
mod repairs;
mod request_handler;
mod requests;
mod restores;
mod round_trips;
mod scaling;
pub mod seeds;
mod service_host;
mod sim_thread;
mod streams;
mod tasks;
mod tenants;
mod watchers;
mod workload;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};

pub use applicants::RepairCounts;
pub use disk_reads::MissCounts;
pub use etcd::DoubtCounts;
pub use floors::FloorCounts;
pub use plan::{Etcd, Fault, FaultCounts, Misses, Plan, Time};
pub use world::Report;

/// Runs the history of a seed.
type Scenario = fn(u64) -> checks::Checked;

/// The storm of all faults, and the runs with faults or clients of their own.
const SCENARIOS: &[(&str, Scenario)] = &[
    ("storm", |seed| world::World::new(seed).run().map(drop)),
    ("distance", distance::run),
    ("bad-links", bad_links::run),
    ("replicas", |seed| crate::replicas::run(seed, 20).map(drop).map_err(checks::Violation)),
    ("slow-link", |seed| crate::replicas::slow_link(seed).map(drop).map_err(checks::Violation)),
    ("restored-source", |seed| crate::replicas::restored(seed).map_err(checks::Violation)),
    ("promotion", |seed| crate::replicas::promotion::run(seed).map(drop).map_err(checks::Violation)),
    ("identity", |seed| crate::identity::run(seed).map(drop).map_err(checks::Violation)),
    ("round-trips", round_trips::run),
    ("lease-expiry", leader_changes::expire_a_lease),
    ("short-pauses", leader_changes::pause_an_idle_leader),
    ("late-snapshot", late_members::return_with_a_snapshot),
    ("deposed-leaders", late_members::resume_deposed_leaders),
    ("join", |seed| healing::run(seed).map(drop)),
    ("replacements", healing::replace_members),
    ("scaling", scaling::run),
    ("repair", |seed| repairs::run(seed).map(drop)),
    ("cold-damage", repairs::cold_damage),
    ("slow-disks", bad_disks::slow),
    ("slow-everything", bad_disks::slow_everything),
    ("rolled-back-disk", bad_disks::rolled_back),
    ("cloned-disk", bad_disks::cloned),
    ("wrong-hashes", bad_disks::wrong_hashes),
    ("old-difference", differences::run),
    ("emptied-store", emptied_store::run),
    ("backups", backups::run),
    ("locks", locks::run),
    ("abandoned", abandoned::run),
    ("blocked-shards", late_leases::block_shards),
    ("forwarded-renewals", late_leases::follow_the_leader),
    ("tenants", |seed| tenants::run(seed).map(drop)),
    ("quotas", quotas::run),
    ("operator", operator::mistakes),
    ("incomplete-restore", operator::incomplete_restore),
    ("growth", operator::growth),
    ("failover", operator::failover),
    ("placement", placement::run),
    ("backup-key", placement::follow_key),
    ("restore-if-empty", restores::run),
    ("empty-start", empty_starts::run),
    ("planned-stop", planned_stops::run),
    ("cache-misses", |seed| misses::run(seed).map(drop)),
    ("beside-etcd", |seed| mixed::run(seed).map(drop)),
    ("recovery", |seed| crate::recovery::run(seed).map(drop).map_err(checks::Violation)),
    ("starts", |seed| crate::starts::run(seed).map_err(checks::Violation)),
    ("killed-promotion", |seed| crate::starts::kill_a_promotion(seed).map_err(checks::Violation)),
];

/// The names of the scenarios.
pub fn scenarios() -> impl Iterator<Item = &'static str> {
    SCENARIOS.iter().map(|(name, _)| *name)
}

/// Runs the storm of a seed, its runs over distance and bad links, and then one of the other scenarios.
/// Returns the report of the storm.
///
/// # Errors
/// A description of what was wrong.
pub fn run(seed: u64) -> Result<Report, String> {
    let report = storm(seed)?;
    run_scenario("distance", seed)?;
    run_scenario("bad-links", seed)?;
    // The clusters of the replicas and of the identities are models.
    let others = &SCENARIOS[7..];
    run_scenario(others[(seed % others.len() as u64) as usize].0, seed).map(|()| report)
}

/// Runs only the storm of a seed.
///
/// # Errors
/// A description of what was wrong.
pub fn storm(seed: u64) -> Result<Report, String> {
    describe_failure(|| world::World::new(seed).run())
}

/// Runs one of the [`scenarios`].
///
/// # Errors
/// A description of what was wrong.
pub fn run_scenario(name: &str, seed: u64) -> Result<(), String> {
    let (_, run) = SCENARIOS.iter().find(|(known, _)| *known == name).ok_or("there is no such scenario")?;
    describe_failure(|| run(seed)).map_err(|error| format!("{name}: {error}"))
}

/// Runs only the part of a history in which machines find their cluster by themselves, and lose disks.
/// Returns how many members were repaired.
///
/// # Errors
/// A description of what was wrong.
pub fn join(seed: u64) -> Result<u64, String> {
    describe_failure(|| healing::run(seed))
}

/// Runs only the part of a history in which members are damaged, two at a time, and are repaired.
///
/// # Errors
/// A description of what was wrong.
pub fn repair(seed: u64) -> Result<RepairCounts, String> {
    describe_failure(|| repairs::run(seed))
}

/// Runs only the part of a history in which members keep history, and tenants compact and read it.
///
/// # Errors
/// A description of what was wrong.
pub fn tenants(seed: u64) -> Result<FloorCounts, String> {
    describe_failure(|| tenants::run(seed))
}

/// Runs only the part of a history in which many reads miss the caches.
///
/// # Errors
/// A description of what was wrong.
pub fn cache_misses(seed: u64) -> Result<MissCounts, String> {
    describe_failure(|| misses::run(seed))
}

/// Runs only the part of a history in which etcd refuses learners.
///
/// # Errors
/// A description of what was wrong.
pub fn beside_etcd(seed: u64) -> Result<DoubtCounts, String> {
    describe_failure(|| mixed::run(seed))
}

/// Turns a violation or a panic into text.
fn describe_failure<T>(run: impl FnOnce() -> Result<T, checks::Violation>) -> Result<T, String> {
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(result)) => Ok(result),
        Ok(Err(violation)) => Err(violation.0),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Err(format!("panic: {}", text.unwrap_or_default()))
        }
    }
}
