//! The command line.

use std::ffi::OsString;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use testkit::Distance;

use crate::compare::{CAIRN, ETCD, Source, System, T4};
use crate::conditions::Conditions;
use crate::count;
use crate::failover;
use crate::interfaces;
use crate::overload;
use crate::process::{Program, version};
use crate::procfs::Probe;
use crate::rows::kv::MANY;
use crate::rows::{ROWS, Row, Settings};
use crate::saturate;
use crate::scale;
use crate::takeover;
use crate::tenants;

/// The variable with the directory of etcd's binaries.
const ETCD_BIN_DIR: &str = "CAIRN_ETCD_BIN_DIR";

const EXAMPLES: &str = "\
Examples:
  CAIRN_ETCD_BIN_DIR=/path/to/bin benches compare --quick
  benches compare --rows put-1000,get-1000 --rounds 5 --json result.json
  benches run --endpoint 127.0.0.1:2379 --pid 4711 --data-dir default.etcd
  benches compare --members 3 --round-trip 40ms --bandwidth 100Mbit --sync-time 2ms
  benches run --start cairn --gigabytes 10
  benches failover
  benches takeover
  benches saturate --members 3 --tls
  benches count --against /path/to/older/cairn
  benches overload --only cairn --loads lists,mix
  benches endure --data DIR --minutes 600
  benches run --start cairn --binary target/release/cairn --rows load";

/// A command.
pub(crate) enum Task {
    /// Measure rows.
    Measure(Measure),
    /// Measure how long writes are interrupted by a change of leader, and write the figures to a file.
    Failover(failover::Task, Option<PathBuf>),
    /// Measure a start on the data of the other server.
    Takeover(takeover::Task),
    /// Measure a member under careless clients.
    Overload(overload::Task),
    /// Measure a server that saturates one core.
    Saturate(saturate::Task),
    /// Measure a large database of pods.
    Scale(scale::Task),
    /// Count the instructions and allocations of calls.
    Count(count::Task),
    /// Measure what tenants add to a put.
    Tenants(tenants::Task),
    /// Measure the CPU time of every command and interface.
    Interfaces(Box<interfaces::Task>),
    /// Measure the memory of kept history.
    KeptHistory(Program),
    /// Run the load for profile-guided optimisation.
    Train(Program),
    /// Run the production suite on data that is kept.
    Endure(std::process::Command),
    /// Print the names of the rows.
    ListRows,
}

/// The rows to measure.
pub(crate) struct Measure {
    /// The servers.
    pub(crate) systems: Vec<System>,
    /// The rows.
    pub(crate) rows: Vec<&'static Row>,
    /// The number of rounds.
    pub(crate) rounds: usize,
    /// Durations and sizes.
    pub(crate) settings: Settings,
    /// The network and the disks of the servers.
    pub(crate) conditions: Conditions,
    /// The file for the JSON output; `-` writes it to standard output, instead of the table.
    pub(crate) json: Option<PathBuf>,
    /// Fail when a target is missed or a row fails.
    pub(crate) check: bool,
}

/// Reads the process's arguments; on a usage error it prints and exits with 2.
///
/// # Errors
/// When what the arguments name is not there.
pub(crate) fn parse() -> Result<Task> {
    task(&command().get_matches())
}

fn command() -> Command {
    let path = value_parser!(PathBuf);
    let binary = |name: &'static str| Arg::new(name).long(name).value_name("PATH").value_parser(path.clone());
    let compare =
        measuring(Command::new("compare"))
            .arg(binary("etcd").help(
                "etcd's binary [default: etcd in the directory that CAIRN_ETCD_BIN_DIR names, else in PATH]",
            ))
            .arg(binary("cairn").help("Cairn's binary [default: the one of `cargo build --release`]"))
            .arg(binary("t4").help(
                "t4's binary; it then takes part in the rows of one member that need none of etcd's flags",
            ))
            .about("etcd and Cairn alternately in one run: medians, ratios and targets")
            .arg(flag("check", "exit with 1 when a target is missed or a row fails"));
    let run = measuring(Command::new("run"))
        .about("measure one system: a running endpoint, or a server that the driver starts")
        .arg(Arg::new("endpoint").long("endpoint").value_name("HOST:PORT").conflicts_with_all([
            "start",
            "round-trip",
            "bandwidth",
            "sync-time",
        ]))
        .arg(
            Arg::new("pid")
                .long("pid")
                .value_name("PID")
                .value_parser(value_parser!(u32))
                .requires("endpoint")
                .help("the endpoint's process, for CPU and memory"),
        )
        .arg(
            Arg::new("data-dir")
                .long("data-dir")
                .value_name("DIR")
                .value_parser(path.clone())
                .requires("endpoint")
                .help("the endpoint's data directory, for bytes on disk"),
        )
        .arg(
            Arg::new("start")
                .long("start")
                .value_name("KIND")
                .value_parser([ETCD, CAIRN])
                .required_unless_present("endpoint"),
        )
        .arg(
            Arg::new("binary")
                .long("binary")
                .value_name("PATH")
                .value_parser(path)
                .requires("start")
                .help("what to start [default: as for compare]"),
        );
    let failover = Command::new("failover")
        .about("how long writes pause when the leader is killed, is shut down, or keeps running")
        .arg(Arg::new("etcd").long("etcd").value_name("PATH").value_parser(value_parser!(PathBuf)))
        .arg(Arg::new("cairn").long("cairn").value_name("PATH").value_parser(value_parser!(PathBuf)))
        .arg(
            Arg::new("only")
                .long("only")
                .value_name("SYSTEM")
                .value_parser([ETCD, CAIRN])
                .help("one of the two [default: both]"),
        )
        .arg(count("members", "members of each cluster [default: 3]"))
        .arg(count("times", "number of times to kill, and to shut down, the leader [default: 30]"))
        .arg(
            Arg::new("json")
                .long("json")
                .value_name("FILE")
                .value_parser(value_parser!(PathBuf))
                .help("also write every figure as JSON"),
        )
        .arg(
            Arg::new("scratch")
                .long("scratch")
                .value_name("DIR")
                .value_parser(value_parser!(PathBuf))
                .help("directory for the data [default: the temporary directory]"),
        );
    let path = value_parser!(PathBuf);
    let takeover = Command::new("takeover")
        .about("how long it takes to convert etcd's data directory, and to convert it back")
        .arg(Arg::new("etcd").long("etcd").value_name("PATH").value_parser(path.clone()))
        .arg(Arg::new("cairn").long("cairn").value_name("PATH").value_parser(path.clone()))
        .arg(count("mebibytes", "how much is written first [default: 1024]"))
        .arg(
            Arg::new("scratch")
                .long("scratch")
                .value_name("DIR")
                .value_parser(path)
                .help("directory for the data [default: the temporary directory]"),
        );
    let endure = Command::new("endure")
        .about("soak test on data that is kept between runs: scripts/test/system exec production --data DIR")
        .disable_help_flag(true)
        .arg(
            Arg::new("options")
                .required(true)
                .num_args(1..)
                .allow_hyphen_values(true)
                .value_parser(value_parser!(OsString)),
        );
    Command::new("benches")
        .about("Load driver: measures an etcd-compatible server from outside, and compares Cairn with etcd")
        .after_help(EXAMPLES)
        .subcommand_required(true)
        .subcommand(compare)
        .subcommand(run)
        .subcommand(failover)
        .subcommand(takeover)
        .subcommand(overload_command())
        .subcommand(saturate_command())
        .subcommand(scale_command())
        .subcommand(count_command())
        .subcommand(tenants_command())
        .subcommand(interfaces_command())
        .subcommand(kept_history_command())
        .subcommand(train_command())
        .subcommand(endure)
        .subcommand(Command::new("rows").about("list the rows"))
}

fn overload_command() -> Command {
    let loads: Vec<String> =
        overload::LOADS.iter().map(|load| format!("  {:<16} {}\n", load.name, load.title)).collect();
    Command::new("overload")
        .about(
            "memory, leases and latency under careless clients, with --memory-limit 256MiB on 200 MB of data",
        )
        .after_help(format!(
            "Loads:\n{}  mix              all that delete nothing at once, on three members\n  \
             cost             --overload enforce against off, without overload",
            loads.concat()
        ))
        .args([path("etcd", "PATH"), path("cairn", "PATH"), path("scratch", "DIR")])
        .arg(Arg::new("only").long("only").value_name("SYSTEM").value_parser([ETCD, CAIRN]))
        .arg(
            Arg::new("loads")
                .long("loads")
                .value_name("A,B")
                .value_delimiter(',')
                .value_parser(overload::names())
                .hide_possible_values(true)
                .help("run only these loads"),
        )
        .arg(count("members", "members of each system [default: 1, for the mix 3]"))
        .arg(count("seconds", "duration of each load [default: 6]"))
        .arg(flag("check", "exit with 1 when Cairn misses a target"))
}

fn saturate_command() -> Command {
    let loads = Arg::new("loads").long("loads").value_name("A,B").value_delimiter(',');
    let names = saturate::LOADS.each_ref().map(|load| load.name);
    Command::new("saturate")
        .about("calls per second with all members on one core, and a cheap driver on another")
        .args([path("etcd", "PATH"), path("cairn", "PATH"), path("scratch", "DIR")])
        .arg(Arg::new("only").long("only").value_name("SYSTEM").value_parser([ETCD, CAIRN]))
        .arg(loads.value_parser(names).default_values(["get", "put", "txn"]))
        .arg(count("members", "members of each system [default: 1]"))
        .arg(count("seconds", "duration of each load [default: 3]"))
        .arg(flag("tls", "connect with mutual TLS"))
}

fn scale_command() -> Command {
    let text = |name: &'static str, value: &'static str| Arg::new(name).long(name).value_name(value);
    Command::new("scale")
        .about("a large database of pods: updates, a list, snapshots, restarts, a new member and a restore")
        .args([path("etcd", "PATH"), path("cairn", "PATH"), path("scratch", "DIR")])
        .arg(text("only", "SYSTEM").value_parser([ETCD, CAIRN]))
        .arg(gigabytes("size of the pods").default_value("4"))
        .arg(count("members", "members of each system [default: 1]"))
        .arg(count("rate", "updates per second [default: 1000]"))
        .arg(count("seconds", "duration of the steady updates, which have four compactions [default: 120]"))
        .arg(count("watchers", "watchers of all pods [default: 1]"))
        .arg(text("skip", "A,B").value_delimiter(',').value_parser(scale::PHASES.map(|(name, _)| name)))
        .arg(path("pods", "FILE").required(true).help("the values of the pods, from benches/store-pods"))
        .arg(flag(
            "scheduled-backup",
            "for Cairn, use --backup-url and cairn restore instead of a snapshot file",
        ))
        .arg(
            text("cairn-flag", "FLAG")
                .allow_hyphen_values(true)
                .action(ArgAction::Append)
                .help("a flag that only Cairn gets, such as --compression=zstd"),
        )
}

fn scale_task(matches: &ArgMatches) -> Result<scale::Task> {
    let texts = |name| matches.get_many::<String>(name).into_iter().flatten().cloned();
    let mut systems = selected(matches, [CAIRN, ETCD])?;
    if let Some((CAIRN, program)) = systems.first_mut() {
        program.flags.extend(texts("cairn-flag"));
    }
    Ok(scale::Task {
        systems,
        gigabytes: optional(matches, "gigabytes").context("a size is required")?,
        rate: number(matches, "rate").unwrap_or(1000) as f64,
        window: Duration::from_secs(number(matches, "seconds").unwrap_or(120) as u64),
        watchers: number(matches, "watchers").unwrap_or(1),
        skipped: texts("skip").collect(),
        pods: optional(matches, "pods").context("pods are required")?,
        has_scheduled_backup: matches.get_flag("scheduled-backup"),
    })
}

fn count_command() -> Command {
    let loads = Arg::new("loads").long("loads").value_name("A,B").value_delimiter(',');
    let names = count::LOADS.each_ref().map(|load| load.name);
    Command::new("count")
        .about("instructions and allocations per call, counted by valgrind: repeatable on a busy machine")
        .args([path("cairn", "PATH"), path("scratch", "DIR")])
        .arg(path("against", "PATH").help("another build of Cairn, as the reference"))
        .arg(
            Arg::new("against-flag")
                .long("against-flag")
                .value_name("FLAG")
                .allow_hyphen_values(true)
                .help("a flag that only the reference gets, such as --overload=off"),
        )
        .arg(loads.value_parser(names).default_values(names))
        .arg(path("profiles", "DIR").help("keep the profiles there, for callgrind_annotate"))
}

fn tenants_command() -> Command {
    Command::new("tenants")
        .about("instructions and CPU time per put with no tenant and with 1,000; needs valgrind")
        .args([path("cairn", "PATH"), path("scratch", "DIR")])
        .arg(path("against", "PATH").help("another build of Cairn, which runs with no tenant"))
}

fn interfaces_command() -> Command {
    let patterns = |name: &'static str| Arg::new(name).long(name).value_name("A,B").value_delimiter(',');
    let number = |name: &'static str| Arg::new(name).long(name).value_name("N").default_value("1");
    Command::new("interfaces")
        .about("CPU time of every command and interface beside etcd's, with the worst ratio first")
        .args([path("etcd", "PATH").help("etcdctl and etcdutl must be beside it"), path("cairn", "PATH")])
        .arg(path("scratch", "DIR"))
        .arg(
            patterns("rows")
                .help("run only the rows whose names have these parts, such as get/json or proxy"),
        )
        .arg(patterns("skip").help("leave out the rows whose names have these parts"))
        .arg(flag("list", "only print the names of the rows"))
        .arg(count("rounds", "number of runs of each row [default: 1]"))
        .arg(number("seed").value_parser(value_parser!(u64)).help("the seed of the keys and values"))
        .arg(
            number("scale")
                .value_parser(size)
                .help("multiplies the large inputs and the numbers of requests"),
        )
        .arg(
            path("pods", "FILE").help("the values of the pods, from benches/store-pods [default: generated]"),
        )
        .arg(path("commands", "FILE").help("use it instead of benches/src/interfaces/commands.txt"))
        .arg(path("page", "FILE").conflicts_with("rows").help("rewrite the tables of benches/results.md"))
}

fn interfaces_task(matches: &ArgMatches) -> Result<interfaces::Task> {
    let texts = |name| matches.get_many::<String>(name).into_iter().flatten().cloned().collect();
    Ok(interfaces::Task {
        etcd: program(ETCD, matches, ETCD)?,
        cairn: cairn(matches, CAIRN)?,
        rows: texts("rows"),
        skipped: texts("skip"),
        rounds: number(matches, "rounds").unwrap_or(1),
        seed: optional(matches, "seed").context("a seed is required")?,
        scale: optional(matches, "scale").context("a scale is required")?,
        pods: optional(matches, "pods"),
        commands: optional(matches, "commands"),
        page: optional(matches, "page"),
        lists: matches.get_flag("list"),
    })
}

fn kept_history_command() -> Command {
    Command::new("kept-history")
        .about("memory per version that --keep-history keeps")
        .args([path("cairn", "PATH"), path("scratch", "DIR")])
}

fn train_command() -> Command {
    Command::new("train")
        .about("the mixed load on which scripts/package trains profile-guided optimisation; measures nothing")
        .args([path("cairn", "PATH"), path("scratch", "DIR")])
}

/// The build of Cairn that an argument names.
fn cairn(matches: &ArgMatches, argument: &str) -> Result<Program> {
    program(CAIRN, matches, argument)
}

fn program(name: &'static str, matches: &ArgMatches, argument: &str) -> Result<Program> {
    match started(name, matches, argument)?.source {
        Source::Start(program) => Ok(program),
        Source::Running(..) => bail!("{name} has to be started here"),
    }
}

fn count_task(matches: &ArgMatches) -> Result<count::Task> {
    let program = |argument| cairn(matches, argument);
    let flag = matches.get_one::<String>("against-flag");
    let mut systems = Vec::new();
    if matches.contains_id("against") || flag.is_some() {
        let mut reference = program(if matches.contains_id("against") { "against" } else { "cairn" })?;
        reference.flags.extend(flag.cloned());
        systems.push(("reference", reference));
    }
    systems.push((CAIRN, program("cairn")?));
    let names: Vec<&String> = matches.get_many("loads").into_iter().flatten().collect();
    let loads = count::LOADS.iter().filter(|load| names.iter().any(|name| *name == load.name)).collect();
    Ok(count::Task { systems, loads, profiles: matches.get_one("profiles").cloned() })
}

/// The servers that `--only` selects, in this order.
fn selected(matches: &ArgMatches, names: [&'static str; 2]) -> Result<Vec<(&'static str, Program)>> {
    let only = matches.get_one::<String>("only");
    let mut systems = Vec::new();
    for name in names.into_iter().filter(|name| only.is_none_or(|only| only == name)) {
        if let Source::Start(program) = started(name, matches, name)?.source {
            systems.push((name, program));
        }
    }
    Ok(systems)
}

fn measuring(command: Command) -> Command {
    command
        .arg(
            Arg::new("rows")
                .long("rows")
                .value_name("A,B")
                .help("run only these rows [default: all except the long ones]"),
        )
        .arg(gigabytes(
            "database size for the large-database rows, which share one data set; other rows are skipped",
        ))
        .arg(count("rounds", "number of runs of each row [default: 3, quick or with a size 1]"))
        .arg(
            Arg::new("seconds")
                .long("seconds")
                .value_name("S")
                .value_parser(value_parser!(f64))
                .help("length of each window [default: 5, quick 1]"),
        )
        .arg(count("warmup", "seconds of load before each window [default: 3, quick 0.3]"))
        .arg(count("members", "members of each system that is started here [default: 1]"))
        .arg(quantity("round-trip", "ms", 5e3, "between any two servers, such as 40ms").requires("members"))
        .arg(
            quantity("bandwidth", "Mbit", 1e5, "per second, from each server to each other, such as 100Mbit")
                .requires("members"),
        )
        .arg(quantity("sync-time", "ms", 5e3, "added to each sync of a server, such as 2ms; needs strace"))
        .arg(count("threads", "driver threads [default: one per core, at most 4]"))
        .arg(count("clients", "clients in the rows with 1,000 [default: 1000]"))
        .arg(flag("quick", "short windows, one round, a tenth of the keys in the big rows"))
        .arg(
            Arg::new("json").long("json").value_name("FILE").value_parser(value_parser!(PathBuf)).help(
                "also write everything, every round included, as JSON; - prints it instead of the table",
            ),
        )
        .arg(
            Arg::new("scratch")
                .long("scratch")
                .value_name("DIR")
                .value_parser(value_parser!(PathBuf))
                .help("where servers started here keep their data [default: the temporary directory]"),
        )
}

/// A positive number that is followed by its unit.
fn quantity(name: &'static str, unit: &'static str, most: f64, help: &'static str) -> Arg {
    let parse = move |text: &str| {
        let number = text.strip_suffix(unit).and_then(|number| number.parse::<f64>().ok());
        number
            .filter(|number| (0.001..=most).contains(number))
            .with_context(|| format!("must be from 0.001{unit} to {most}{unit}"))
    };
    Arg::new(name).long(name).value_name("AMOUNT").value_parser(parse).help(help)
}

fn conditions(matches: &ArgMatches) -> Conditions {
    let time = |name| optional::<f64>(matches, name).map(|millis| Duration::from_secs_f64(millis / 1e3));
    let distance = Distance {
        round_trips: Vec::from_iter(time("round-trip")),
        bits_per_second: optional::<f64>(matches, "bandwidth").map(|megabits| (megabits * 1e6) as u64),
    };
    Conditions {
        distance: (distance != Distance::default()).then_some(distance),
        sync_time: time("sync-time").unwrap_or_default(),
    }
}

fn gigabytes(help: &'static str) -> Arg {
    Arg::new("gigabytes").long("gigabytes").value_name("G").value_parser(size).help(help)
}

fn size(text: &str) -> Result<f64> {
    let gigabytes: f64 = text.parse()?;
    ensure!((0.001..=10_000.0).contains(&gigabytes), "must be between 0.001 and 10000");
    Ok(gigabytes)
}

fn path(name: &'static str, value: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value).value_parser(value_parser!(PathBuf))
}

fn flag(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}

fn count(name: &'static str, help: &'static str) -> Arg {
    let positive = value_parser!(u32).range(1..);
    Arg::new(name).long(name).value_name("N").value_parser(positive).help(help)
}

fn task(matches: &ArgMatches) -> Result<Task> {
    match matches.subcommand() {
        Some(("compare", matches)) => {
            let mut systems = vec![started(ETCD, matches, "etcd")?, started(CAIRN, matches, "cairn")?];
            if matches.contains_id("t4") {
                systems.insert(1, started(T4, matches, "t4")?);
            }
            Ok(Task::Measure(measure(matches, systems, matches.get_flag("check"))?))
        }
        Some(("run", matches)) => {
            let system = match matches.get_one::<String>("start").map(String::as_str) {
                Some(ETCD) => started(ETCD, matches, "binary")?,
                Some(_) => started(CAIRN, matches, "binary")?,
                None => endpoint(matches)?,
            };
            Ok(Task::Measure(measure(matches, vec![system], false)?))
        }
        Some(("failover", matches)) => {
            let mut systems = selected(matches, [ETCD, CAIRN])?;
            for (_, program) in &mut systems {
                program.members = number(matches, "members").unwrap_or(3);
            }
            let times = number(matches, "times").unwrap_or(30);
            Ok(Task::Failover(failover::Task { systems, times }, matches.get_one("json").cloned()))
        }
        Some(("takeover", matches)) => {
            let program = |name| program(name, matches, name);
            let mebibytes = number(matches, "mebibytes").unwrap_or(1024) as u64;
            Ok(Task::Takeover(takeover::Task { etcd: program(ETCD)?, cairn: program(CAIRN)?, mebibytes }))
        }
        Some(("overload", matches)) => Ok(Task::Overload(overload::Task {
            systems: selected(matches, [CAIRN, ETCD])?,
            loads: matches.get_many("loads").map(|names| names.cloned().collect()),
            window: Duration::from_secs(number(matches, "seconds").unwrap_or(6) as u64),
            cores: cores(),
            check: matches.get_flag("check"),
        })),
        Some(("saturate", matches)) => {
            let names: Vec<&String> = matches.get_many("loads").into_iter().flatten().collect();
            Ok(Task::Saturate(saturate::Task {
                systems: selected(matches, [ETCD, CAIRN])?,
                loads: saturate::LOADS
                    .iter()
                    .filter(|load| names.iter().any(|name| *name == load.name))
                    .collect(),
                tls: matches.get_flag("tls"),
                window: Duration::from_secs(number(matches, "seconds").unwrap_or(3) as u64),
            }))
        }
        Some(("scale", matches)) => scale_task(matches).map(Task::Scale),
        Some(("count", matches)) => count_task(matches).map(Task::Count),
        Some(("tenants", matches)) => {
            let against = matches.contains_id("against").then(|| cairn(matches, "against")).transpose()?;
            Ok(Task::Tenants(tenants::Task { cairn: cairn(matches, "cairn")?, against }))
        }
        Some(("interfaces", matches)) => Ok(Task::Interfaces(Box::new(interfaces_task(matches)?))),
        Some(("kept-history", matches)) => cairn(matches, "cairn").map(Task::KeptHistory),
        Some(("train", matches)) => cairn(matches, "cairn").map(Task::Train),
        Some(("endure", matches)) => {
            let mut suite = std::process::Command::new(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/../tests/kubernetes/production/production.sh"
            ));
            suite.env("CAIRN_BIN", find_cairn(&std::env::current_exe()?));
            suite.args(matches.get_raw("options").into_iter().flatten());
            Ok(Task::Endure(suite))
        }
        _ => Ok(Task::ListRows),
    }
}

/// The memory freed by a start may go back to the host of a virtual machine two seconds later. That blocks
/// the disk for 20 ms and more, and must not count for a server.
const WARM_UP: Duration = Duration::from_secs(3);

fn measure(matches: &ArgMatches, systems: Vec<System>, check: bool) -> Result<Measure> {
    let quick = matches.get_flag("quick");
    let seconds = matches.get_one::<f64>("seconds").copied().unwrap_or(if quick { 1.0 } else { 5.0 });
    ensure!(seconds > 0.0 && seconds <= 3600.0, "--seconds must be above 0 and at most 3600");
    let gigabytes = matches.get_one("gigabytes").copied();
    let warmup = number(matches, "warmup").map(|seconds| Duration::from_secs(seconds as u64));
    let settings = Settings {
        threads: number(matches, "threads").unwrap_or_else(|| cores().min(4)),
        warmup: warmup.unwrap_or(if quick { Duration::from_millis(300) } else { WARM_UP }),
        window: Duration::from_secs_f64(seconds),
        reduced: quick,
        gigabytes,
        members: members(matches),
        clients: number(matches, "clients").unwrap_or(MANY),
    };
    Ok(Measure {
        systems,
        rows: rows(matches.get_one::<String>("rows").map(String::as_str), gigabytes.is_some())?,
        rounds: number(matches, "rounds").unwrap_or(if quick || gigabytes.is_some() { 1 } else { 3 }),
        settings,
        conditions: conditions(matches),
        json: matches.get_one("json").cloned(),
        check,
    })
}

/// The rows that are named, or else all that fit. `sized`: the size of the store was chosen.
fn rows(wanted: Option<&str>, sized: bool) -> Result<Vec<&'static Row>> {
    let Some(wanted) = wanted else {
        let fits = |row: &&Row| if sized { row.shares_store } else { !row.long };
        return Ok(ROWS.iter().filter(fits).collect());
    };
    let find = |name: &str| {
        let row = ROWS.iter().find(|row| row.name == name.trim());
        let row = row.with_context(|| format!("no row named {name:?}; `benches rows` lists them"))?;
        ensure!(!sized || row.shares_store, "the size of {} is fixed: leave out --gigabytes", row.name);
        Ok(row)
    };
    wanted.split(',').map(find).collect()
}

fn started(name: &'static str, matches: &ArgMatches, argument: &str) -> Result<System> {
    let given = optional::<PathBuf>(matches, argument);
    let own = std::env::current_exe()?;
    let binary = given.unwrap_or_else(|| if name == ETCD { find_etcd() } else { find_cairn(&own) });
    let is_t4 = name == T4;
    let version = version(&binary, if is_t4 { "version" } else { "--version" });
    let version = Some(version.with_context(|| missing(name, &binary))?);
    let scratch = optional(matches, "scratch");
    let members = members(matches);
    let gigabytes = optional(matches, "gigabytes").unwrap_or(0.0);
    let program = Program {
        binary,
        is_t4,
        scratch,
        members,
        flags: vec![quota(gigabytes)],
        wrapper: Vec::new(),
        conditions: conditions(matches),
    };
    Ok(System { name, version, source: Source::Start(program) })
}

/// A quota for this much live data: some versions of everything, in a store that is not packed.
fn quota(gigabytes: f64) -> String {
    format!("--quota-backend-bytes={:.0}", (gigabytes * 4.0 + 8.0) * 1e9)
}

fn members(matches: &ArgMatches) -> usize {
    optional::<u32>(matches, "members").map_or(1, |members| members as usize)
}

fn missing(name: &str, binary: &Path) -> String {
    let hint = match name {
        ETCD => format!("give --etcd or set {ETCD_BIN_DIR}"),
        T4 => "scripts/install/t4 builds it, and prints its path".to_owned(),
        _ => "build it with `cargo build --release` or give --cairn".to_owned(),
    };
    format!("{} does not run: {hint}", binary.display())
}

fn find_etcd() -> PathBuf {
    match std::env::var_os(ETCD_BIN_DIR) {
        Some(dir) => PathBuf::from(dir).join("etcd"),
        None => "etcd".into(),
    }
}

/// The server of the same build. Cargo puts this driver, as an example, one directory below.
fn find_cairn(driver: &Path) -> PathBuf {
    let beside = driver.with_file_name("cairn");
    match driver.parent().and_then(Path::parent).map(|build| build.join("cairn")) {
        Some(above) if !beside.exists() => above,
        _ => beside,
    }
}

fn endpoint(matches: &ArgMatches) -> Result<System> {
    let given = matches.get_one::<String>("endpoint").context("an endpoint is required")?;
    let probe = Probe {
        pids: matches.get_one("pid").copied().into_iter().collect(),
        data_dirs: matches.get_one("data-dir").cloned().into_iter().collect(),
    };
    let source = Source::Running(address(given)?, probe);
    Ok(System { name: "endpoint", version: Some(given.clone()), source })
}

/// `host:port`, with or without `http://`.
fn address(text: &str) -> Result<SocketAddr> {
    if text.starts_with("https://") {
        bail!("{text}: the driver speaks plain HTTP/2 only");
    }
    let bare = text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/');
    let mut found = bare.to_socket_addrs().with_context(|| format!("{text} is not HOST:PORT"))?;
    found.next().with_context(|| format!("{text} has no address"))
}

/// An argument that some commands do not have.
fn optional<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, name: &str) -> Option<T> {
    matches.try_get_one(name).ok().flatten().cloned()
}

fn number(matches: &ArgMatches, name: &str) -> Option<usize> {
    matches.get_one::<u32>(name).map(|number| *number as usize)
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        command().debug_assert();
    }

    fn parsed(arguments: &[&str]) -> Result<Task> {
        task(&command().try_get_matches_from(arguments)?)
    }

    #[test]
    fn an_endpoint_takes_a_url_or_an_address() {
        for endpoint in ["http://127.0.0.1:2379", "127.0.0.1:2379", "http://127.0.0.1:2379/"] {
            let Ok(Task::Measure(measure)) = parsed(&["benches", "run", "--endpoint", endpoint]) else {
                panic!("{endpoint} was refused");
            };
            let Source::Running(address, _) = measure.systems[0].source else { panic!("not running") };
            assert_eq!(address, "127.0.0.1:2379".parse().unwrap());
        }
        assert!(parsed(&["benches", "run", "--endpoint", "https://127.0.0.1:2379"]).is_err());
        assert!(parsed(&["benches", "run"]).is_err());
    }

    #[test]
    fn quick_sets_what_is_not_given() {
        let base = ["benches", "run", "--endpoint", "127.0.0.1:1", "--quick"];
        let Ok(Task::Measure(quick)) = parsed(&base) else { panic!("refused") };
        assert_eq!((quick.rounds, quick.settings.reduced), (1, true));
        assert_eq!(quick.rows.len(), ROWS.iter().filter(|row| !row.long).count());
        let more = [&base[..], &["--rounds=4", "--seconds", "2.5", "--rows", "put-1, load"]].concat();
        let Ok(Task::Measure(given)) = parsed(&more) else { panic!("refused") };
        assert_eq!((given.rounds, given.settings.window), (4, Duration::from_millis(2500)));
        assert_eq!(given.rows.iter().map(|row| row.name).collect::<Vec<_>>(), ["put-1", "load"]);
    }

    #[test]
    fn a_chosen_size_leaves_rows_of_fixed_size_out() {
        let base = ["benches", "run", "--endpoint", "127.0.0.1:1", "--gigabytes=0.5"];
        let Ok(Task::Measure(sized)) = parsed(&base) else { panic!("refused") };
        assert_eq!((sized.rounds, sized.settings.gigabytes), (1, Some(0.5)));
        assert_eq!(sized.rows.len(), 11);
        assert!(parsed(&[&base[..], &["--rows=put-hashkv"]].concat()).is_ok());
        assert!(parsed(&[&base[..], &["--rows=put-1"]].concat()).is_err());
    }

    #[test]
    fn cairn_is_found_beside_the_driver_and_above_examples() {
        let build = tempfile::tempdir().unwrap();
        let driver = build.path().join("examples/benches");
        std::fs::create_dir(build.path().join("examples")).unwrap();
        assert_eq!(find_cairn(&driver), build.path().join("cairn"));
        std::fs::write(driver.with_file_name("cairn"), "").unwrap();
        assert_eq!(find_cairn(&driver), driver.with_file_name("cairn"));
    }

    #[test]
    fn endure_passes_its_options_to_the_production_suite() {
        let line = ["benches", "endure", "--data", "d", "--cairn=/bin/true", "--help"];
        let Ok(Task::Endure(suite)) = parsed(&line) else { panic!("refused") };
        assert!(Path::new(suite.get_program()).is_file());
        assert_eq!(suite.get_args().collect::<Vec<_>>(), line[2..]);
    }

    #[test]
    fn both_servers_get_the_network_and_the_disks() {
        let base = ["benches", "compare", "--etcd=/bin/true", "--cairn=/bin/true", "--members=3"];
        let given = ["--round-trip=350ms", "--bandwidth=100Mbit", "--sync-time=2.5ms"];
        let Ok(Task::Measure(measure)) = parsed(&[&base[..], &given].concat()) else { panic!("refused") };
        assert!(measure.conditions.describe().contains("350ms and 100 Mbit/s"));
        for system in measure.systems {
            let Source::Start(program) = system.source else { panic!("running") };
            let launch = testkit::Member::new("m", Path::new("d")).unwrap().launch(&program.binary, &[]);
            let line = program.conditions.apply(launch).arguments.join(" ");
            assert!(
                line.contains("=2500us /bin/true --heartbeat-interval=350 --election-timeout=3500"),
                "{line}"
            );
        }
        for wrong in ["--round-trip=40", "--bandwidth=0Mbit", "--sync-time=NaNms"] {
            assert!(parsed(&[&base[..], &[wrong]].concat()).is_err(), "{wrong}");
        }
        assert!(parsed(&["benches", "run", "--endpoint=127.0.0.1:1", "--sync-time=2ms"]).is_err());
    }

    #[test]
    fn nonsense_is_refused() {
        let base = ["benches", "run", "--endpoint", "127.0.0.1:1"];
        for wrong in ["--rows=nope", "--rounds=0", "--seconds=0", "--seconds=NaN", "--threads=-1", "--x"] {
            assert!(parsed(&[&base[..], &[wrong]].concat()).is_err(), "{wrong}");
        }
    }
}
