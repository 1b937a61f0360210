//! Checks a recorded run of `cairn check linearizability`.
//!
//! The verdict depends only on the files of the run, so the check can be repeated. This crate shares no code
//! with the server or its client. A *workload* is a kind of client. Its clients move to new keys every few
//! seconds, and each such *round* has a history file that is checked on its own. That bounds the search time
//! and the memory, however long the run is.
//!
//! The histories are in Jepsen's format: lines of EDN, where an operation is invoked and then succeeds,
//! fails, or has an unknown outcome. A *finding* is the violation of a named rule, and its *witnesses* are
//! the operations that prove it. The *culprit* is the witness whose response the others rule out. An
//! operation A *precedes* an operation B if A succeeded before B began. A *may affect* B if A has not failed
//! and began before B ended. The *journal* records all events of a run other than operations.
//!
//! | file | contents | module |
//! |---|---|---|
//! | `registers/`, `locks/`, `elections/` | operations for which an order is searched | `models`, `observers` |
//! | `appends/` | transactions on lists | `lists` |
//! | `transactions/` | transactions that read and overwrite keys | `transactions` |
//! | `watches/`, `kubernetes/` | writes, reads and watches with revisions | `revisions` |
//! | `set/` | elements that are added and never removed | `set` |
//! | `leases/` | keys with leases | `leases` |
//! | `members.edn` | the revision and the hash of each member at the end | `members` |
//! | `run.edn` | the settings, the faults, and servers that exited | `journal` |
//!
//! A rule reports only what no correct server can do, however slow it is. A run that has no violation but too
//! little evidence is *undecided*, and `verdict` lists the reasons. `jepsen` checks a single file from
//! another tool with the same models.

pub mod edn;
mod findings;
mod history;
mod jepsen;
mod journal;
mod leases;
mod lists;
mod members;
mod models;
mod observers;
mod revisions;
mod set;
#[cfg(test)]
mod tests;
mod traffic;
mod transactions;
mod verdict;
mod workload;

pub use findings::{Finding, Witness};
pub use jepsen::check_jepsen_history;
pub use journal::{Exit, Injection, JOURNAL, Journal};
pub use members::MEMBERS;
pub use traffic::{Interval, Latencies, NodeTraffic, Traffic};
pub use verdict::{CheckedRun, HistoryVerdict, Tally, check_run};
pub use workload::Workload;

/// One second. All times in this crate are nanoseconds since the clients started.
pub const SECOND: u64 = 1_000_000_000;

/// Converts nanoseconds to seconds.
pub fn seconds(time: u64) -> f64 {
    time as f64 / SECOND as f64
}
