//! Judges a recorded run of `cairn check linearizability`.
//!
//! The verdict depends only on the files of the run, so it can be repeated. This crate shares no code with the store or
//! its client. Clients turn to new keys every few seconds, and each such *round* is a file that is judged alone. That
//! bounds the time of a search and the memory, however long the run is.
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
//! A rule reports only what no correct server can do, however slow it is. What a run lacks for a verdict is a *doubt*
//! (`verdict`). `jepsen` judges a single file from another tool by the same models.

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
pub use jepsen::judge_history;
pub use journal::{Exit, Injection, JOURNAL, Journal};
pub use members::MEMBERS;
pub use traffic::{Interval, Latencies, NodeTraffic, Traffic};
pub use verdict::{Judgment, Tally, Verdict, judge};
pub use workload::Workload;

/// All times are nanoseconds since the clients started.
pub const SECOND: u64 = 1_000_000_000;

/// A time in seconds.
pub fn seconds(time: u64) -> f64 {
    time as f64 / SECOND as f64
}
