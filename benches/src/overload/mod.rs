//! Measures a member under careless clients, with `--memory-limit 256MiB` and 200 MB of data.
//!
//! Each load ([`loads`]) runs against a new process on a copy of the same data, beside a modest client ([`bystander`]).
//! Its *peak* is measured first, with one caller per core. Then all its callers run, and their useful throughput is
//! compared with that peak. The mix runs all loads that keep the data at once, on three members: its useful throughput is
//! the sum of the fractions of their peaks that they reach.

mod bystander;
mod clients;
mod loads;

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::StatusRequest;
use testkit::Signal;

use self::bystander::{LEASES, Noticed};
use self::clients::{Crowd, Target, drive};
pub(crate) use self::loads::LOADS;
use self::loads::{Data, Load, MIX};
use crate::client::ask_any;
use crate::compare::CAIRN;
use crate::process::{First, Program, Server};
use crate::procfs::Probe;

/// Cairn's `--memory-limit`, in MiB.
const LIMIT_MIB: u64 = 256;

/// A server is killed when it has more memory, as a container would be.
const KILL_BYTES: u64 = 4 << 30;

/// The other targets.
const MAX_P99: Duration = Duration::from_millis(100);
const MIN_USEFUL: f64 = 0.8;
const MAX_COST: f64 = 0.02;

/// How long the peak of a load is measured.
const PEAK_WINDOW: Duration = Duration::from_millis(800);

/// The name that selects the comparison of `--overload enforce` with `off`.
const COST: &str = "cost";

/// The parameters of the measurement.
pub(crate) struct Task {
    pub(crate) systems: Vec<(&'static str, Program)>,
    /// The names of the loads; by default all but the optional ones.
    pub(crate) loads: Option<Vec<String>>,
    /// How long each load runs.
    pub(crate) window: Duration,
    pub(crate) cores: usize,
    /// Whether a missed target is a failure.
    pub(crate) check: bool,
}

/// The names that `--loads` accepts.
pub(crate) fn names() -> Vec<&'static str> {
    LOADS.iter().map(|load| load.name).chain([MIX, COST]).collect()
}

/// Measures and prints. Returns false if `check` is set and Cairn misses a target.
///
/// # Errors
/// A server does not start, or does not accept its data.
pub(crate) fn run(task: &Task) -> Result<bool> {
    let is_chosen = |name: &str, by_default: bool| {
        task.loads.as_ref().map_or(by_default, |names| names.iter().any(|chosen| chosen == name))
    };
    println!(
        "| load | server | peak memory | leases lost of {LEASES} | elections | bystander's p99 | useful throughput | missed |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    let mut is_met = true;
    for (system, program) in &task.systems {
        let is_cairn = *system == CAIRN;
        let mut program = program.clone();
        program.flags.extend(is_cairn.then(|| format!("--memory-limit={LIMIT_MIB}MiB")));
        let mut print = |name: &str, figures: Result<Figures>| {
            let missed = figures.as_ref().map_or_else(|error| format!("failed: {error:#}"), Figures::missed);
            is_met &= !is_cairn || missed.is_empty();
            let cells = figures.map_or_else(|_| " | | | |".to_owned(), |figures| figures.cells());
            println!("| {name} | {system} | {cells} | {missed} |");
        };
        let served = || LOADS.iter().filter(|load| is_cairn || !load.needs_cairn);
        for data in [Data::Pods, Data::Keys] {
            let loads: Vec<&Load> = served()
                .filter(|load| load.data == data && is_chosen(load.name, !load.is_optional))
                .collect();
            if loads.is_empty() {
                continue;
            }
            let mut server = Server::start(&program)?;
            data.fill(server.addresses()?[0])?;
            save(&mut server)?;
            for load in loads {
                restore(&mut server)?;
                print(load.name, measure(task, &server, &[load]));
            }
        }
        if is_chosen(MIX, true) {
            let mut server = Server::start(&Program { members: program.members.max(3), ..program.clone() })?;
            Data::Mix.fill(server.addresses()?[0])?;
            server.start_again(First::Read)?;
            print(MIX, measure(task, &server, &served().filter(|load| load.is_in_mix).collect::<Vec<_>>()));
        }
    }
    for (_, program) in task.systems.iter().filter(|(system, _)| *system == CAIRN && is_chosen(COST, true)) {
        is_met &= cost(task, program)?;
    }
    Ok(is_met || !task.check)
}

/// Stops the server, and keeps a copy of its data.
fn save(server: &mut Server) -> Result<()> {
    (0..server.size()).try_for_each(|member| server.stop_member(member))?;
    server.probe().data_dirs.iter().try_for_each(|data| copy(data, &data.with_extension("saved")))
}

/// Starts the server on that copy.
fn restore(server: &mut Server) -> Result<()> {
    server.wipe()?;
    server.probe().data_dirs.iter().try_for_each(|data| copy(&data.with_extension("saved"), data))?;
    server.start_again(First::Put).map(drop)
}

/// Copies a directory, and waits for the disk, so that the copy does not delay the syncs of a measurement.
fn copy(from: &Path, to: &Path) -> Result<()> {
    ensure!(
        Command::new("cp").arg("-a").args([from, to]).status()?.success(),
        "cannot copy {}",
        from.display()
    );
    Command::new("sync").arg("-f").arg(to).status()?;
    Ok(())
}

/// The result of one load.
struct Figures {
    /// The most anonymous memory of a member, in bytes.
    memory: u64,
    /// None if the server was killed.
    noticed: Option<Noticed>,
    /// None for a single member, which needs no election.
    elections: Option<u64>,
    /// The fraction of the peak; none for loads that do no repeatable work.
    useful: Option<f64>,
}

impl Figures {
    fn cells(&self) -> String {
        let Some(Noticed { p99, lost }) = self.noticed else {
            return format!("killed at {} GiB | - | - | - | -", KILL_BYTES >> 30);
        };
        let elections = self.elections.map_or("-".to_owned(), |elections| elections.to_string());
        let useful = self.useful.map_or("-".to_owned(), |useful| format!("{:.0}%", 100.0 * useful));
        format!(
            "{} MiB | {lost} | {elections} | {:.0} ms | {useful}",
            self.memory >> 20,
            p99.as_secs_f64() * 1e3
        )
    }

    fn missed(&self) -> String {
        let missed = [
            ("memory", self.memory > LIMIT_MIB << 20),
            ("leases", self.noticed.is_some_and(|noticed| noticed.lost > 0)),
            ("elections", self.elections.is_some_and(|elections| elections > 0)),
            ("p99", self.noticed.is_some_and(|noticed| noticed.p99 > MAX_P99)),
            ("throughput", self.useful.is_some_and(|useful| useful < MIN_USEFUL)),
        ];
        missed
            .iter()
            .filter(|(_, is_missed)| *is_missed)
            .map(|(name, _)| *name)
            .collect::<Vec<_>>()
            .join(", ")
    }
}

/// Runs these loads at once against the leader.
fn measure(task: &Task, server: &Server, loads: &[&Load]) -> Result<Figures> {
    let mut target = Target { address: server.addresses()?[0], token: None };
    for load in loads {
        (load.prepare)(&mut target)?;
    }
    let term = || {
        Ok::<_, anyhow::Error>(
            ask_any(&[target.address], async |connection| {
                connection
                    .clone()
                    .with_token(target.token.clone())
                    .maintenance()
                    .status(StatusRequest {})
                    .await
            })?
            .into_inner()
            .raft_term,
        )
    };
    let (first_term, is_done) = (term()?, AtomicBool::new(false));
    let (memory, outcome) = std::thread::scope(|scope| {
        let (probe, is_done) = (server.probe(), &is_done);
        let memory = scope.spawn(move || watch_memory(&probe, is_done));
        let outcome = overload(task, &target, loads);
        is_done.store(true, Ordering::Relaxed);
        (memory.join().ok(), outcome)
    });
    let memory = memory.context("the memory was not measured")?;
    if memory > KILL_BYTES {
        return Ok(Figures { memory, noticed: None, elections: None, useful: None });
    }
    let (noticed, useful) = outcome?;
    let elections = if server.size() > 1 { Some(term()? - first_term) } else { None };
    Ok(Figures { memory, noticed: Some(noticed), elections, useful })
}

/// Measures the peak of each load, and then runs all. Returns the sum of their fractions of their peaks.
fn overload(task: &Task, target: &Target, loads: &[&Load]) -> Result<(Noticed, Option<f64>)> {
    let mut crowds: Vec<Crowd> = loads.iter().map(|load| (load.crowd)()).collect();
    let mut peaks = Vec::new();
    for crowd in &crowds {
        let few = Crowd { callers: task.cores, connections: task.cores, ..crowd.clone() };
        peaks.push(if crowd.is_repeatable() { drive(target, &[few], PEAK_WINDOW)?[0] } else { 0.0 });
    }
    if loads.len() > 1 {
        // One caller per core uses the whole capacity.
        crowds.iter_mut().for_each(|crowd| crowd.callers = crowd.callers.max(5 * task.cores));
    }
    let (rates, noticed) = bystander::beside(target, || drive(target, &crowds, task.window))?;
    let fractions = rates.iter().zip(peaks).filter(|(_, peak)| *peak > 0.0).map(|(rate, peak)| rate / peak);
    Ok((noticed, fractions.reduce(|sum, fraction| sum + fraction)))
}

/// Returns the most anonymous memory of any member until `is_done`. Kills a member that passes [`KILL_BYTES`].
fn watch_memory(probe: &Probe, is_done: &AtomicBool) -> u64 {
    let mut peak = 0;
    while !is_done.load(Ordering::Relaxed) && peak <= KILL_BYTES {
        for &pid in &probe.pids {
            let bytes = Probe { pids: vec![pid], data_dirs: Vec::new() }.anonymous().unwrap_or(0);
            peak = peak.max(bytes);
            if bytes > KILL_BYTES {
                // The id is still that of the member, since nothing waits for the process meanwhile.
                let _ = testkit::signal(pid, Signal::KILL);
            }
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    peak
}

/// Compares the work per CPU second with `--overload enforce` and `off`, without overload. True if the target is met.
fn cost(task: &Task, program: &Program) -> Result<bool> {
    const ROUNDS: usize = 5;
    let start = |mode: &str| {
        let flags = [format!("--memory-limit={LIMIT_MIB}MiB"), format!("--overload={mode}")];
        let server =
            Server::start(&Program { flags: [&program.flags[..], &flags].concat(), ..program.clone() })?;
        let target = Target { address: server.addresses()?[0], token: None };
        loads::fill_for_cost(target.address)?;
        Ok::<_, anyhow::Error>((server, target))
    };
    let servers = [start("enforce")?, start("off")?];
    println!(
        "\n| without overload | cost of `--overload enforce` in CPU time, median | lowest | highest |\n|---|---|---|---|"
    );
    let mut is_met = true;
    for (name, crowd) in loads::modest() {
        let mut costs = Vec::new();
        for round in 0..ROUNDS {
            let mut efficiency = [0.0; 2];
            for at in [round % 2, 1 - round % 2] {
                let (server, target) = &servers[at];
                let cpu = || server.probe().cpu_seconds().context("the CPU time cannot be read");
                let before = cpu()?;
                let rate = drive(target, std::slice::from_ref(&crowd), task.window / 5)?[0];
                efficiency[at] = rate / (cpu()? - before);
            }
            costs.push(efficiency[1] / efficiency[0] - 1.0);
        }
        costs.sort_by(f64::total_cmp);
        let [median, lowest, highest] = [ROUNDS / 2, 0, ROUNDS - 1].map(|at| 100.0 * costs[at]);
        println!("| {name} | {median:+.1}% | {lowest:+.1}% | {highest:+.1}% |");
        is_met &= costs[ROUNDS / 2] <= MAX_COST;
    }
    Ok(is_met)
}
