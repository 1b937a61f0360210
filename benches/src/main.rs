//! Measures etcd-compatible servers, and compares Cairn with etcd.
//!
//! A statement such as "twice etcd's puts per CPU second" needs both servers measured in one run, on one
//! machine, by one client. So `compare` starts etcd and Cairn in turn on empty directories, runs the same
//! load on both, and prints medians, ratios, and whether each target of the project is met:
//!
//! ```text
//! export CAIRN_ETCD_BIN_DIR=/path/to/bin
//! cargo measure compare --quick
//! cargo measure --help              # the other commands, which benches/README.md describes
//! ```
//!
//! # Rows
//!
//! A row is a workload ([`rows`]). Each run starts a new server, fills it if necessary, warms up, and then
//! opens a window ([`engine`]). Only the window is measured: responses, their latencies, and the server's CPU
//! time, read from `/proc` at both ends. Peak memory is measured from the end of the filling, and disk usage
//! when the window closes.
//!
//! The most important figure is operations per server CPU second. The driver runs on the same machine, so
//! operations per second depend on the driver too, while CPU time is measured for the server alone. Latencies
//! are affected by everything else on the machine. The report shows the load average and the spread of the
//! rounds.
//!
//! | load | pace | latency counts from |
//! |---|---|---|
//! | closed ([`load::closed_loop`]) | each client waits for its response | the request |
//! | open ([`load::offer`]) | a fixed schedule, whatever the server does | the scheduled time |
//!
//! With `--members 3` each server is a cluster. Clients use all members, a single client uses the leader, and
//! CPU time, memory and disk usage are sums. [`failover`] measures how long a change of leader interrupts
//! writes.
//!
//! # Limits
//!
//! Only [`saturate`] and [`interfaces`] measure TLS, and only the latter authentication. Networks are only
//! imitated ([`conditions`]). The disk cache is not flushed. Both servers write to the same file system. A
//! row with a failed request or a wrong number of keys is reported as failed and not judged.

mod cli;
mod client;
mod compare;
mod conditions;
mod count;
mod engine;
mod failover;
mod histograms;
mod interfaces;
mod interrupt;
mod kept_history;
mod keys;
mod load;
mod metric;
mod overload;
mod process;
mod procfs;
mod report;
mod rows;
mod saturate;
mod scale;
mod takeover;
mod tenants;
mod train;
mod wire;

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};

use cli::{Measure, Task};
use compare::Stores;
use report::Head;

/// It saves CPU time in the driver, which shares its cores with the server.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let done = cli::parse().and_then(|task| match task {
        Task::Measure(task) => measure(&task),
        Task::Failover(task, json) => {
            interrupt::watch()?;
            let figures = failover::run(&task)?;
            if let Some(path) = json {
                let text = serde_json::to_string_pretty(&figures)?;
                std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
            }
            Ok(true)
        }
        Task::Takeover(task) => {
            interrupt::watch()?;
            takeover::run(&task).map(|()| true)
        }
        Task::Overload(task) => {
            interrupt::watch()?;
            overload::run(&task)
        }
        Task::Saturate(task) => {
            interrupt::watch()?;
            saturate::run(&task).map(|()| true)
        }
        Task::Scale(task) => {
            interrupt::watch()?;
            scale::run(&task).map(|()| true)
        }
        Task::Count(task) => {
            interrupt::watch()?;
            count::run(&task).map(|()| true)
        }
        Task::Tenants(task) => {
            interrupt::watch()?;
            tenants::run(&task).map(|()| true)
        }
        Task::Interfaces(task) => {
            interrupt::watch()?;
            interfaces::run(&task)
        }
        Task::KeptHistory(program) => {
            interrupt::watch()?;
            kept_history::run(&program).map(|()| true)
        }
        Task::Train(program) => {
            interrupt::watch()?;
            train::run(&program).map(|()| true)
        }
        Task::Endure(mut suite) => Err(suite.exec()).with_context(|| format!("cannot run {suite:?}")),
        Task::ListRows => {
            rows::ROWS.iter().for_each(|row| println!("{:<22} {}", row.name, row.title));
            Ok(true)
        }
    });
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("benches: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Runs all rows, and prints each when it is done. Returns false if `--check` found a missed target or a
/// failed row.
fn measure(task: &Measure) -> Result<bool> {
    interrupt::watch()?;
    let head = Head {
        systems: &task.systems,
        settings: &task.settings,
        conditions: &task.conditions,
        rounds: task.rounds,
    };
    let only_json = task.json.as_deref() == Some(Path::new("-"));
    let say = |text: String| {
        if !only_json && !text.is_empty() {
            println!("{text}");
        }
    };
    say(report::head(&head));
    let mut outcomes = Vec::new();
    let mut stores = Stores::new();
    for row in &task.rows {
        match compare::run_row(row, &task.systems, task.rounds, &task.settings, &mut stores) {
            Some(outcome) => {
                say(report::row(&outcome));
                outcomes.push(outcome);
            }
            None => say(format!("{}: skipped, because it needs a server started by the driver\n", row.name)),
        }
    }
    say(report::verdicts(&outcomes));
    let (met, judged) = report::score(&outcomes);
    if judged > 0 {
        say(format!("{met} of {judged} targets met"));
    }
    if let Some(path) = &task.json {
        let json = serde_json::to_string_pretty(&report::json(&head, &outcomes))?;
        if only_json {
            println!("{json}");
        } else {
            std::fs::write(path, json).with_context(|| format!("cannot write {}", path.display()))?;
        }
    }
    let failed = outcomes.iter().flat_map(|outcome| &outcome.results).any(|result| result.failure.is_some());
    Ok(!task.check || (met == judged && !failed))
}
