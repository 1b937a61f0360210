//! `cairn check linearizability`: runs clients against a cluster while it injects faults, and has
//! `history-checker` check the recorded histories.
//!
//! [`record`] writes a directory, and [`conclude`] reads nothing else. All clients run on one thread and read
//! one clock, before they send a request and after they have its response. A busy machine therefore only
//! makes operations look longer, which can hide a violation but cannot cause one.
//!
//! The terms are mostly Jepsen's. The *nemesis* injects the faults. A *workload* is a kind of client, and a
//! *history* is a file with the operations of its clients. Each workload moves to new keys and a new history
//! every few seconds, which is one *round*. The *journal* records all else: settings, faults and exits. A
//! *planted* mistake is one that the clients make on purpose, to show that the check finds it. A *verdict* is
//! the result of a check: valid, a violation, or undecided. Histories are in EDN, Jepsen's text format.
//! `Worker::operate` runs a closure as one operation, and records its invocation and its outcome: `done` for
//! a success, `Rejected` or `Failed` if it had no effect, and `Unknown` if it may still take effect. *Hints*
//! are observations that steer clients and faults towards hard cases. A member is *retired* while the nemesis
//! keeps it stopped to replace it, and *regular* if no change of membership or damage affects it.
//!
//! | module | contents |
//! |---|---|
//! | `options` | the command line |
//! | `session` | the phases of a run |
//! | `run`, `recorder` | what the clients share, and the files that they write |
//! | `worker`, `workloads/`, `requests` | the clients |
//! | `cluster`, `child` | the servers of the run |
//! | `schedule`, `nemesis/` | which faults come when, and how each is injected |
//! | `comparison` | the members' revisions and hashes at the end |
//! | `summary`, `report/` | the result on the terminal, and `report.html` |

mod child;
mod cluster;
mod comparison;
mod nemesis;
mod options;
mod recorder;
mod report;
mod requests;
mod run;
mod schedule;
mod session;
mod summary;
mod worker;
mod workloads;

use std::io::Write as _;

pub use child::become_server;
pub use options::{DESCRIPTION, EXAMPLES, FLAGS, Options};
pub use session::record;

/// The exit code of a run without a verdict, and of every error.
pub const NO_VERDICT: u8 = history_checker::HistoryVerdict::Unknown as u8;

/// Checks a recorded run or a Jepsen history, prints the result, and returns the exit code.
///
/// # Errors
/// Fails if the directory has no recorded run, or if the file cannot be read.
pub fn conclude(options: &Options) -> anyhow::Result<u8> {
    let jepsen_history = options.directory.join("history.edn");
    let file = if jepsen_history.exists() { &jepsen_history } else { &options.directory };
    let (text, verdict) = if file.is_dir() {
        conclude_run(options)?
    } else {
        let bytes = std::fs::read(file)
            .map_err(|error| anyhow::anyhow!("cannot read {}: {error}", file.display()))?;
        anyhow::ensure!(options.workloads.is_none(), "--workloads has no effect with a single history");
        summary::history(&bytes)
    };
    // A closed pipe must not change the exit code.
    let _ = tty::stdout().write_all(text.as_bytes());
    Ok(verdict as u8)
}

/// Checks the run in a directory, and writes its HTML report. Returns the summary for the terminal, and the
/// verdict.
fn conclude_run(options: &Options) -> anyhow::Result<(String, history_checker::HistoryVerdict)> {
    let checked_run = history_checker::check_run(&options.directory, options.workloads.as_deref())
        .map_err(anyhow::Error::msg)?;
    // The report for a subset of the workloads must not overwrite the report of the whole run.
    let is_partial =
        options.workloads.as_ref().is_some_and(|chosen| *chosen != checked_run.journal.workloads);
    let path = options.directory.join(if is_partial { "report-partial.html" } else { "report.html" });
    let mut text = summary::text(&checked_run);
    match std::fs::write(&path, report::html(&checked_run)) {
        Ok(()) => text += &format!("Report: {}\n", path.display()),
        Err(error) => progress(&format!("Cannot write {}: {error}", path.display())),
    }
    Ok((text, checked_run.verdict))
}

/// Prints a progress message to standard error.
fn progress(line: &str) {
    let _ = writeln!(tty::stderr(), "{line}");
}
