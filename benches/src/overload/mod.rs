//! Measures a member under careless clients, with `--memory-limit 256MiB` and 200 MB of data.
//!
//! Each load ([`loads`]) runs against a new process on a copy of the same data, beside a modest client
//! ([`bystander`]). Its *peak* is measured first, with one caller per core. Then all its callers run, and
//! their useful throughput is compared with that peak. The mix runs all loads that keep the data at once, on
//! three members: its useful throughput is the sum of the fractions of their peaks that they reach.

mod bystander;
mod clients;
mod loads;
mod table;

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::StatusRequest;
use testkit::Signal;

use self::bystander::Noticed;
use self::clients::{Crowd, Target, drive};
pub(crate) use self::loads::LOADS;
use self::loads::{Data, Load, MIX};
use self::table::{Figures, Table};
use crate::client::ask_any;
use crate::compare::CAIRN;
use crate::process::{First, Program, Server};
use crate::procfs::Probe;

/// Cairn's `--memory-limit`, in MiB.
const LIMIT_MIB: u64 = 256;

/// A server is killed when it has more memory, as a container would be.
const KILL_BYTES: u64 = 4 << 30;

/// A server is also killed when a load has not ended so long after its window, so that no request can hang
/// for ever.
const KILL_AFTER: Duration = Duration::from_secs(60);

/// The target for the cost of `--overload enforce`.
const MAX_COST: f64 = 0.02;

/// How long the peak of a load is measured.
const PEAK_WINDOW: Duration = Duration::from_secs(1);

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

impl Task {
    fn has(&self, name: &str, by_default: bool) -> bool {
        self.loads.as_ref().map_or(by_default, |names| names.iter().any(|chosen| chosen == name))
    }
}

/// Measures, and prints tables in Markdown. Returns false if `check` is set and Cairn misses a target.
///
/// # Errors
/// Cairn does not start for the comparison of costs. Other failures are reported with the table.
pub(crate) fn run(task: &Task) -> Result<bool> {
    let mut table = Table::default();
    for (system, program) in &task.systems {
        let is_cairn = *system == CAIRN;
        let mut program = program.clone();
        program.flags.extend(is_cairn.then(|| format!("--memory-limit={LIMIT_MIB}MiB")));
        let served = || LOADS.iter().filter(|load| is_cairn || !load.needs_cairn);
        for data in [Data::Pods, Data::Keys] {
            let mut loads = served()
                .filter(|load| load.data == data && task.has(load.name, !load.is_optional))
                .peekable();
            let Some(first) = loads.peek() else { continue };
            match filled(&program, data).and_then(|mut server| save(&mut server).map(|()| server)) {
                Ok(mut server) => loads.for_each(|load| {
                    let figures = restore(&mut server).and_then(|()| measure(task, &server, &[load]));
                    table.add(load.name, system, figures);
                }),
                Err(error) => table.add(first.name, system, Err(error)),
            }
        }
        if task.has(MIX, true) {
            let loads: Vec<&Load> = served().filter(|load| load.is_in_mix).collect();
            let cluster = filled(&Program { members: program.members.max(3), ..program.clone() }, Data::Mix);
            table.add(MIX, system, cluster.and_then(|cluster| measure(task, &cluster, &loads)));
        }
    }
    let mut is_met = table.print(&task.systems.iter().map(|(system, _)| *system).collect::<Vec<_>>());
    for (_, program) in task.systems.iter().filter(|(system, _)| *system == CAIRN && task.has(COST, true)) {
        is_met &= cost(task, program)?;
    }
    Ok(is_met || !task.check)
}

/// A new server with this data.
fn filled(program: &Program, data: Data) -> Result<Server> {
    let server = Server::start(program)?;
    data.fill(server.addresses()?[0])?;
    Ok(server)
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

/// Runs these loads at once against the leader.
fn measure(task: &Task, server: &Server, loads: &[&Load]) -> Result<Figures> {
    let mut target = Target { address: server.addresses()?[0], token: None };
    let is_done = AtomicBool::new(false);
    let deadline = Instant::now() + task.window + KILL_AFTER;
    let (memory, outcome) = std::thread::scope(|scope| {
        let probe = server.probe();
        let is_done = &is_done;
        let memory = scope.spawn(move || watch_memory(&probe, is_done, deadline));
        let outcome = loads.iter().try_for_each(|load| (load.prepare)(&mut target)).and_then(|()| {
            let first_term = term(&target)?;
            Ok((first_term, overload(task, &target, loads)?))
        });
        is_done.store(true, Ordering::Relaxed);
        (memory.join().ok(), outcome)
    });
    let memory = memory.context("the memory was not measured")?;
    if memory > KILL_BYTES {
        return Ok(Figures { memory, noticed: None, elections: None, useful: None });
    }
    let (first_term, (noticed, useful)) = outcome?;
    let elections = if server.size() > 1 { Some(term(&target)? - first_term) } else { None };
    Ok(Figures { memory, noticed: Some(noticed), elections, useful })
}

fn term(target: &Target) -> Result<u64> {
    let status = ask_any(&[target.address], async |connection| {
        connection.clone().with_token(target.token.clone()).maintenance().status(StatusRequest {}).await
    });
    Ok(status?.into_inner().raft_term)
}

/// Measures the peak of each load, and then runs all. Returns the sum of their fractions of their peaks. The
/// modest clients run in both phases, since they need CPU time too.
fn overload(task: &Task, target: &Target, loads: &[&Load]) -> Result<(Noticed, Option<f64>)> {
    let mut crowds: Vec<Crowd> = loads.iter().map(|load| (load.crowd)()).collect();
    if loads.len() > 1 {
        // One caller per core uses the whole capacity.
        crowds.iter_mut().for_each(|crowd| crowd.callers = crowd.callers.max(5 * task.cores));
    }
    let (fractions, noticed) = bystander::beside(target, |begin| {
        let mut peaks = Vec::new();
        for crowd in &crowds {
            let few = Crowd { callers: task.cores, connections: task.cores, ..crowd.clone() };
            peaks.push(if crowd.is_repeatable() {
                drive(target, &[few], PEAK_WINDOW, &|| ())?[0]
            } else {
                0.0
            });
        }
        let rates = drive(target, &crowds, task.window, begin)?.into_iter();
        Ok(rates.zip(peaks).filter(|(_, peak)| *peak > 0.0).map(|(rate, peak)| rate / peak))
    })?;
    Ok((noticed, fractions.reduce(|sum, fraction| sum + fraction)))
}

/// Returns the most anonymous memory of any member until `is_done`. Kills all members when one passes
/// [`KILL_BYTES`], or at the deadline.
fn watch_memory(probe: &Probe, is_done: &AtomicBool, deadline: Instant) -> u64 {
    let mut peak = 0;
    while !is_done.load(Ordering::Relaxed) {
        let memory = |&pid: &u32| Probe { pids: vec![pid], data_dirs: Vec::new() }.anonymous();
        // Half of the sum counts too if that passes the mark, so that three members cannot exhaust the
        // machine.
        let together = probe.anonymous().map(|sum| sum / 2).filter(|&half| half > KILL_BYTES);
        peak = probe.pids.iter().filter_map(memory).chain(together).fold(peak, u64::max);
        if peak > KILL_BYTES || Instant::now() > deadline {
            // The ids are still those of the members, since nothing drops the processes meanwhile.
            probe.pids.iter().for_each(|&pid| drop(testkit::signal(pid, Signal::KILL)));
            break;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    peak
}

/// Compares the work per CPU second with `--overload enforce` and `off`, without overload. True if the target
/// is met.
///
/// The speed of a machine drifts, and two processes of one binary differ by their layout in memory. So short
/// windows alternate, and the processes are replaced several times.
fn cost(task: &Task, program: &Program) -> Result<bool> {
    const PAIRS: usize = 4;
    const ROUNDS: usize = 16;
    let start = |mode: &str| {
        let flags = [format!("--memory-limit={LIMIT_MIB}MiB"), format!("--overload={mode}")];
        let server =
            Server::start(&Program { flags: [&program.flags[..], &flags].concat(), ..program.clone() })?;
        let target = Target { address: server.addresses()?[0], token: None };
        loads::fill_for_cost(target.address)?;
        Ok::<_, anyhow::Error>((server, target))
    };
    let mut rows = loads::modest().map(|(name, crowd)| (name, crowd, Vec::new()));
    for _ in 0..PAIRS {
        let servers = [start("enforce")?, start("off")?];
        for (_, crowd, costs) in &mut rows {
            for round in 0..ROUNDS {
                let mut efficiency = [0.0; 2];
                for at in [round % 2, 1 - round % 2] {
                    let (server, target) = &servers[at];
                    let cpu = || server.probe().thread_nanos().context("the CPU time cannot be read");
                    let before = cpu()?;
                    let rate = drive(target, std::slice::from_ref(crowd), task.window / 60, &|| ())?[0];
                    efficiency[at] = rate / (cpu()? as f64 - before as f64);
                }
                costs.push(efficiency[1] / efficiency[0] - 1.0);
            }
        }
    }
    println!(
        "\n| Without overload | CPU time with `enforce`, relative to `off`: median | 95% interval |\n|---|---|---|"
    );
    let mut is_met = true;
    for (name, _, mut costs) in rows {
        costs.sort_by(f64::total_cmp);
        let middle = costs.len() / 2;
        let spread = costs.len().isqrt();
        let [median, lower, upper] = [middle, middle - spread, middle + spread].map(|at| 100.0 * costs[at]);
        println!("| {name} | {median:+.1}% | {lower:+.1}% to {upper:+.1}% |");
        is_met &= costs[middle] <= MAX_COST;
    }
    Ok(is_met)
}
