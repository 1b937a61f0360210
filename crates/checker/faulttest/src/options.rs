//! The flags of `cairn check linearizability`, and their validation.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use go_compat::flags::{Flag, Flags, Kind, flag, switch, text};
use history_checker::Workload;
use process_harness::Distance;
use tty::shell::quoted;

use crate::schedule::Fault;

/// The text of `--help`.
pub const DESCRIPTION: &str = "\
Starts a cluster of real processes, injects faults while clients work on it, and checks every response.
Flags after -- go to the servers.
With --endpoints, it uses your cluster instead: it injects no faults, and removes its keys at the end.
The exit code is 0 for no violation, 1 for a violation, and 2 for no verdict or an error.

Workloads: registers, appends, locks, elections, watches, set, leases, kubernetes, transactions
Faults: kill, kill-leader, kill-all, kill-defrag, kill-compact, pause, pause-leader, pause-all, partition,
partition-leader, bridge, link, one-way, slow, snapshot, compact, defrag, transfer, replace, resize,
split, ring, bitflip, truncate, overlap";

/// The examples of `--help`.
pub const EXAMPLES: &str = "  cairn check linearizability
  cairn check linearizability --server /usr/bin/etcd --faults kill,partition -- --pre-vote=false";

/// The flags of the command, besides those of etcdctl.
pub static FLAGS: [Flag; 16] = [
    flag("seconds", Kind::Uint, "60", "how long the test clients run, in seconds"),
    flag("members", Kind::Uint, "3", "number of members, from 1 to 9"),
    text("server", "test this binary of etcd or Cairn; repeat it for a mixed cluster"),
    text(
        "round-trip",
        "simulated round-trip time between members, such as 40ms, or one per member: 2ms,2ms,80ms",
    ),
    flag("workloads", Kind::Words, "", "workloads to run or check (default: all)"),
    flag("faults", Kind::Words, "", "faults to inject, or none (default: all)"),
    flag("seed", Kind::Uint, "0", "repeat the schedule of faults of an earlier run"),
    flag(
        "rate",
        Kind::Uint,
        "0",
        "maximum operations per second, at least 50 (default: 1000, or 200 with --endpoints)",
    ),
    flag(
        "prefix",
        Kind::Text,
        "history/",
        "the test writes its keys under a new random prefix below this prefix",
    ),
    text("out", "new directory for histories, logs and the report (default: linearizability-<id>)"),
    text("history", "run no test, but check the recorded run in this directory, or a history.edn of Jepsen"),
    switch(
        "serializable",
        "use serializable reads, which can be stale, to show that the check finds violations",
    ),
    // `--unguarded`, `--from-now` and `--replicas` are for Cairn's own tests. `PLANTED` describes the first
    // two. `--replicas` sends the clients to replicas, which are servers that copy the cluster without being
    // members.
    switch("unguarded", "").hidden(),
    switch("from-now", "").hidden(),
    switch("replicas", "").hidden(),
    // The command passes this flag to its own child processes, which become the servers. The value is the
    // command's process ID.
    flag(crate::child::FLAG, Kind::Uint, "0", "").hidden(),
];

/// The flags that configure the cluster which the command starts. They have no effect with `--endpoints`.
const LOCAL_CLUSTER_FLAGS: [&str; 5] = ["members", "server", "round-trip", "faults", "replicas"];

/// Server flags that are refused, because they could point a test server, and so the faults, at real data or
/// real peers.
const FORBIDDEN_SERVER_FLAGS: [&str; 4] = ["data-dir", "wal-dir", "config-file", "initial-cluster"];

/// The flags that make the clients commit a mistake on purpose, to show that the check finds it. With
/// `serializable`, reads bypass the leader. With `unguarded`, the holder of a lock writes without comparing
/// its fencing token. With `from-now`, a watcher resumes at the current revision instead of after its last
/// event.
const PLANTED: [&str; 3] = ["serializable", "unguarded", "from-now"];

/// The largest value of `--round-trip`. With this round trip the servers get an election timeout of 5 s, with
/// which a cluster still recovers within the time that the nemesis allows.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(500);

/// The validated command line: what to record or check.
#[derive(Clone, Debug)]
pub struct Options {
    /// True with `--history`, which checks a recorded run and starts no new one.
    pub is_recorded: bool,
    /// True with `--endpoints`, which tests the user's cluster. `ETCDCTL_ENDPOINTS` alone does not count,
    /// since it does not show that the user wants this load on that cluster.
    pub is_external: bool,
    /// The cluster ID that the endpoints must report, from `--cluster`.
    pub(crate) cluster_id: Option<u64>,
    pub(crate) directory: PathBuf,
    pub(crate) workloads: Option<Vec<Workload>>,
    /// How long the clients run.
    pub(crate) length: Duration,
    pub(crate) members: usize,
    /// The simulated round-trip times between the members.
    pub(crate) distance: Distance,
    /// Whether the clients use six replicas instead of the members.
    pub(crate) has_replicas: bool,
    /// The binaries under test; empty for this binary.
    pub(crate) servers: Vec<PathBuf>,
    pub(crate) server_flags: Vec<String>,
    pub(crate) faults: Vec<Fault>,
    /// Whether the user has named the faults in `--faults`, as opposed to getting all of them.
    pub(crate) has_explicit_faults: bool,
    pub(crate) seed: u64,
    /// The maximum number of operations per second, for all clients together.
    pub(crate) rate: u32,
    pub(crate) prefix: String,
    pub(crate) planted: Vec<&'static str>,
    /// The command that repeats the run, without credentials.
    pub(crate) command: String,
}

impl Options {
    /// Validates a parsed command line. `server_flags` are the arguments after `--`.
    ///
    /// # Errors
    /// Fails if a value is invalid, or if a flag would have no effect.
    pub fn read(flags: &Flags, server_flags: &[String]) -> Result<Self> {
        check_combination(flags, server_flags)?;
        let is_external = flags.is_given("endpoints");
        let number = |name: &str, range: RangeInclusive<u64>| {
            let value = Some(flags.uint(name)).filter(|value| range.contains(value));
            value.with_context(|| format!("--{name} must be from {} to {}", range.start(), range.end()))
        };
        let members = number("members", 1..=9)? as usize;
        let servers: Vec<PathBuf> = flags.each("server").into_iter().map(PathBuf::from).collect();
        ensure!(
            servers.len() <= members,
            "there are more --server flags than members; pass at most one --server per member, or raise \
             --members"
        );
        // This random number names the run's directory and key prefix, and yields the default seed.
        let id = getrandom::u32()
            .map_err(|error| anyhow!("cannot get random numbers from the operating system: {error}"))?;
        let seed = if flags.is_given("seed") { flags.uint("seed") } else { u64::from(id % 1_000_000) };
        // At most one of `--history` and `--out` is given, so the concatenation is the value of that flag.
        let directory = [flags.text("history"), flags.text("out")].concat();
        let cluster_id = flags.is_given("cluster").then(|| u64::from_str_radix(flags.text("cluster"), 16));
        Ok(Self {
            is_recorded: flags.is_given("history"),
            is_external,
            cluster_id: cluster_id.transpose().context("--cluster needs a hexadecimal ID")?,
            directory: if directory.is_empty() { format!("linearizability-{id:08x}") } else { directory }
                .into(),
            workloads: choose(
                flags,
                "workloads",
                &Workload::ALL.map(|workload| (workload, workload.name())),
            )?,
            length: Duration::from_secs(number("seconds", 1..=86_400)?),
            members,
            distance: Distance { round_trips: round_trips(flags, members)?, bits_per_second: None },
            has_replicas: flags.is_set("replicas"),
            servers,
            server_flags: server_flags.to_vec(),
            faults: faults(flags, members)?,
            has_explicit_faults: flags.is_given("faults") && flags.text("faults") != "all",
            seed,
            rate: match (flags.is_given("rate"), is_external) {
                (true, _) => number("rate", 50..=10_000)? as u32,
                (false, true) => 200,
                (false, false) => 1_000,
            },
            prefix: format!("{}/{id:08x}/", flags.text("prefix").trim_end_matches('/')),
            planted: PLANTED.into_iter().filter(|name| flags.is_set(name)).collect(),
            command: command(flags, seed, server_flags),
        })
    }

    pub(crate) fn workloads(&self) -> &[Workload] {
        self.workloads.as_deref().unwrap_or(&Workload::ALL)
    }

    /// Whether the clients are to make this mistake, which is one of [`PLANTED`].
    pub(crate) fn plants(&self, mistake: &str) -> bool {
        self.planted.contains(&mistake)
    }
}

/// Refuses flags that are empty, unsafe, or without effect in the chosen mode.
fn check_combination(flags: &Flags, server_flags: &[String]) -> Result<()> {
    for name in flags.known().iter().map(|flag| flag.name).filter(|name| flags.is_given(name)) {
        let is_own = FLAGS.iter().any(|own| own.name == name);
        let needs_value = is_own || name == "endpoints";
        ensure!(!needs_value || !flags.text(name).is_empty(), "--{name} must not be empty");
        ensure!(name != "write-out", "this command has no --write-out; scripts can use its exit code");
        if flags.is_given("history") {
            ensure!(
                ["history", "workloads"].contains(&name),
                "--{name} has no effect with --history, which only checks a recorded run; remove --{name}"
            );
        } else if flags.is_given("endpoints") {
            let chooses_no_faults = name == "faults" && flags.text(name) == "none";
            ensure!(
                !LOCAL_CLUSTER_FLAGS.contains(&name) || chooses_no_faults,
                "--{name} has no effect with --endpoints, where you run the servers and inject the faults; \
                 remove one of the two flags"
            );
        } else {
            ensure!(is_own, "--{name} needs --endpoints");
        }
    }
    for word in server_flags.iter().filter(|word| word.starts_with('-')) {
        let name = word.trim_start_matches('-').split('=').next().unwrap_or_default();
        ensure!(
            !FORBIDDEN_SERVER_FLAGS.contains(&name),
            "--{name} cannot be passed to the servers, since the test chooses their files and peers; remove \
             that flag"
        );
    }
    match server_flags.first() {
        Some(word) if !word.starts_with('-') => {
            bail!("unexpected argument {word:?}; after --, pass only flags for the servers")
        }
        Some(_) if flags.is_given("history") || flags.is_given("endpoints") => {
            bail!(
                "flags after -- have no effect, since the command starts no servers with --history or \
                 --endpoints; remove those flags"
            )
        }
        _ => Ok(()),
    }
}

/// The items that a flag names, in the order of `all`. Returns `None` if the flag is absent or has the value
/// `all`.
fn choose<T: Copy>(flags: &Flags, flag: &str, all: &[(T, &str)]) -> Result<Option<Vec<T>>> {
    if !flags.is_given(flag) || flags.text(flag) == "all" {
        return Ok(None);
    }
    let words = flags.words(flag);
    let names: Vec<&str> = all.iter().map(|(_, name)| *name).collect();
    if let Some(unknown) = words.iter().find(|word| !names.contains(&word.as_str())) {
        bail!("unknown value {unknown:?} in --{flag}; choose from {}", names.join(", "));
    }
    let chosen = all.iter().filter(|(_, name)| words.iter().any(|word| word == name));
    Ok(Some(chosen.map(|(item, _)| *item).collect()))
}

fn round_trips(flags: &Flags, members: usize) -> Result<Vec<Duration>> {
    if !flags.is_given("round-trip") {
        return Ok(Vec::new());
    }
    ensure!(members > 1 || flags.is_set("replicas"), "--round-trip has no effect with one member");
    let parse = |word: &str| {
        let nanos = go_compat::duration::parse(word).ok().and_then(|nanos| u64::try_from(nanos).ok());
        let time = nanos.map(Duration::from_nanos).filter(|time| *time <= MAX_ROUND_TRIP);
        time.with_context(|| format!("--round-trip must be from 0ms to {MAX_ROUND_TRIP:?}, not {word:?}"))
    };
    let times: Vec<Duration> = flags.text("round-trip").split(',').map(parse).collect::<Result<_>>()?;
    ensure!(
        [1, members].contains(&times.len()),
        "--round-trip needs one duration for all members, or one for each of the {members} members"
    );
    Ok(times)
}

fn faults(flags: &Flags, members: usize) -> Result<Vec<Fault>> {
    if flags.is_given("endpoints") || flags.text("faults") == "none" {
        return Ok(Vec::new());
    }
    let mut faults = match choose(flags, "faults", &Fault::ALL)? {
        Some(chosen) => match chosen.iter().find(|fault| fault.min_members() > members) {
            Some(fault) => bail!(
                "the fault {} needs at least {} members; raise --members, or remove that fault from --faults",
                fault.name(),
                fault.min_members()
            ),
            None => chosen,
        },
        None if flags.is_set("replicas") => vec![Fault::Kill, Fault::Pause, Fault::Partition, Fault::Compact],
        None => Fault::ALL.map(|(fault, _)| fault).into(),
    };
    faults.retain(|fault| fault.min_members() <= members);
    ensure!(
        !faults.contains(&Fault::Overlap) || faults.iter().any(|fault| fault.can_follow()),
        "--faults overlap needs a second fault that can begin while another is active; add one, such as kill \
         or partition"
    );
    Ok(faults)
}

/// Builds the command line that repeats this run. It omits the endpoints and the credentials.
fn command(flags: &Flags, seed: u64, server_flags: &[String]) -> String {
    let mut words = vec!["cairn check linearizability".to_owned()];
    words.push(if flags.is_given("endpoints") {
        "--endpoints …".to_owned()
    } else {
        format!("--seed {seed}")
    });
    for Flag { name, kind, .. } in FLAGS.iter().filter(|flag| !["seed", "out"].contains(&flag.name)) {
        match kind {
            Kind::Bool => words.extend(flags.is_set(name).then(|| format!("--{name}"))),
            _ => words.extend(flags.each(name).iter().map(|value| format!("--{name} {}", quoted(value)))),
        }
    }
    words.extend(server_flags.first().map(|_| "--".to_owned()));
    words.extend(server_flags.iter().map(|word| quoted(word)));
    words.join(" ")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read(line: &str) -> Result<Options> {
        static ETCDCTL: [Flag; 3] = [text("password", ""), text("endpoints", ""), text("user", "")];
        let mut flags = Flags::new(FLAGS.iter().chain(&ETCDCTL).collect());
        let rest = flags.parse(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>()).unwrap();
        Options::read(&flags, &rest)
    }

    #[test]
    fn a_flag_without_an_effect_is_refused() {
        for (wrong, right) in [
            ("--user a:b", "--user a:b --endpoints x"),
            ("--endpoints x --faults kill", "--endpoints x --faults none"),
            ("--endpoints x -- --pre-vote", "-- --pre-vote"),
            ("--history d --seconds 5", "--history d --workloads set"),
            ("--members 1 --faults bridge", "--members 1"),
            ("--faults ring", "--faults ring --members 5"),
            ("--faults overlap,compact", "--faults overlap,kill"),
            ("--members 2 --faults link", "--faults link"),
            ("--members 1 --server a --server b", "--server a --server b"),
            ("--workloads sets", "--workloads all"),
            ("--workloads=", "--seed 0"),
            ("--seconds 0", "--seconds 1"),
            ("--round-trip 40", "--round-trip 40ms"),
            ("--round-trip 40s", "--round-trip 0.5s"),
            ("--round-trip 2ms,80ms", "--round-trip 2ms,2ms,80ms"),
            ("--round-trip 2ms --members 1", "--round-trip 2ms --members 2"),
            ("--round-trip 2ms --endpoints x", "--round-trip 0"),
            ("d", "--out d"),
            ("--endpoints=", "--endpoints x --password="),
            ("-- --data-dir=/var/lib/etcd", "-- --initial-cluster-token=data-dir"),
        ] {
            assert!(read(wrong).is_err(), "{wrong}");
            read(right).unwrap();
        }
    }

    #[test]
    fn the_printed_command_repeats_the_run_and_has_no_password() {
        let first = read("--out d --faults pause,kill --serializable -- --pre-vote").unwrap();
        let second = read(first.command.strip_prefix("cairn check linearizability").unwrap()).unwrap();
        assert_eq!((first.seed, first.faults, first.command), (second.seed, second.faults, second.command));
        assert!(!read("--endpoints x --user ann:secret").unwrap().command.contains("secret"));
    }

    #[test]
    fn a_trailing_slash_in_the_prefix_is_optional() {
        for line in ["--prefix /a", "--prefix /a/"] {
            assert_eq!(read(line).unwrap().prefix.rsplitn(3, '/').last(), Some("/a"));
        }
    }

    #[test]
    fn the_help_lists_all_workloads_and_faults() {
        let help = DESCRIPTION.replace('\n', " ");
        assert!(help.contains(&Workload::ALL.map(Workload::name).join(", ")));
        assert!(help.contains(&Fault::ALL.map(|(_, name)| name).join(", ")));
    }
}
