//! Measures a large database of pods. Each server is filled once, and then goes through all phases.
//!
//! Lower is better in every row. CPU time, written and read bytes are sums over the members.

pub(crate) mod pods;
mod steady;

use std::fs::File;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::{CompactionRequest, RangeRequest, SnapshotRequest};
use bytes::Bytes;
use testkit::Port;

use self::steady::Updates;
use crate::client::{Connection, ask_any, run_calls};
use crate::compare::CAIRN;
use crate::keys;
use crate::process::{First, Member, Program, Server};

type Phase = fn(&mut Run<'_>) -> Result<()>;

/// What follows the filling, in this order. The restore replaces the members.
pub(crate) const PHASES: [(&str, Phase); 8] = [
    ("steady", |run| updates(run, "steady", run.task.rate, run.task.window)),
    ("lull", |run| updates(run, "lull", run.task.rate / 100.0, run.task.window / 4)),
    ("compaction", compaction),
    ("list", list),
    ("snapshot", snapshot),
    ("restart", restarts),
    ("member", new_member),
    ("restore", restore),
];

/// The pods per transaction of the filling. Both servers keep a number of entries, whatever their size.
const FILL_BATCH: usize = 8;

/// More entries than either server keeps, and the time after which etcd has deleted older ones.
const KEPT_ENTRIES: usize = 20_000;
const PURGED: Duration = Duration::from_secs(45);

/// The limit for a new member to serve, and for a backup.
const LIMIT: Duration = Duration::from_secs(3600);

/// Members refuse another one until they have been connected for five seconds.
const CONNECTED: Duration = Duration::from_secs(6);

/// The parameters of the measurement.
pub(crate) struct Task {
    pub(crate) systems: Vec<(&'static str, Program)>,
    pub(crate) gigabytes: f64,
    pub(crate) rate: f64,
    pub(crate) window: Duration,
    pub(crate) watchers: usize,
    pub(crate) skipped: Vec<String>,
    pub(crate) pods: PathBuf,
    pub(crate) has_scheduled_backup: bool,
}

/// One server, and its figures so far.
pub(crate) struct Run<'a> {
    task: &'a Task,
    name: &'static str,
    server: Server,
    values: &'a [Bytes],
    pods: usize,
    updates: Option<Rc<Updates>>,
    figures: Vec<(String, f64)>,
}

/// Measures, and prints a Markdown table.
pub(crate) fn run(task: &Task) -> Result<()> {
    let values = &pods::read(&task.pods)?;
    let mean = values.iter().map(Bytes::len).sum::<usize>() / values.len();
    let pods = (task.gigabytes * 1e9 / mean as f64).ceil() as usize;
    println!("{pods} pods of {mean} bytes on average, with {} different values\n", values.len());
    let mut results = Vec::new();
    for (name, program) in &task.systems {
        let server = Server::start(program)?;
        let mut run = Run { task, name, server, values, pods, updates: None, figures: Vec::new() };
        fill(&mut run)?;
        for (phase, work) in PHASES {
            if !task.skipped.iter().any(|skipped| skipped == phase) {
                // Some kernels evict idle pages within minutes, so a larger filling would end with a colder
                // cache.
                if !matches!(phase, "restart" | "restore") {
                    run.server.probe().warm();
                }
                work(&mut run).with_context(|| format!("{name}, {phase}"))?;
            }
        }
        results.push(run.figures);
    }
    if let [cairn, etcd] = &results[..] {
        println!("| | Cairn | etcd | Ratio |\n|---|---|---|---|");
        for ((row, ours), (_, theirs)) in cairn.iter().zip(etcd) {
            let ratio = if *theirs > 0.01 { format!("{:.2}", ours / theirs) } else { String::new() };
            println!("| {row} | {ours:.2} | {theirs:.2} | {ratio} |");
        }
    } else {
        println!("| | {} |\n|---|---|", task.systems[0].0);
        results.iter().flatten().for_each(|(row, figure)| println!("| {row} | {figure:.2} |"));
    }
    Ok(())
}

impl Run<'_> {
    /// Prints a figure at once too, since a run may fail after hours.
    fn note(&mut self, phase: &str, what: &str, figure: f64) {
        eprintln!("{}, {phase}: {what} {figure:.2}", self.name);
        self.figures.push((format!("{phase}: {what}"), figure));
    }

    fn leader(&self) -> Result<SocketAddr> {
        Ok(self.server.address(self.server.leader()?))
    }

    /// Notes what `work` at the leader costs. Returns its result and the CPU seconds.
    fn measure<T>(&mut self, phase: &str, work: impl FnOnce(SocketAddr) -> Result<T>) -> Result<(T, f64)> {
        let leader = self.leader()?;
        let probe = self.server.probe();
        let usage =
            || [probe.cpu_seconds().unwrap_or(f64::NAN), megabytes(probe.written()), megabytes(probe.read())];
        probe.reset_peak();
        let before = usage();
        let began = Instant::now();
        let result = work(leader)?;
        self.note(phase, "s", began.elapsed().as_secs_f64());
        let after = usage();
        for (at, what) in ["CPU s", "written MB", "read MB"].into_iter().enumerate() {
            self.note(phase, what, after[at] - before[at]);
        }
        Ok((result, after[0] - before[0]))
    }

    /// Notes the file and the memory of the first member.
    fn note_sizes(&mut self, phase: &str) -> Result<()> {
        let probe = self.server.member(0).probe();
        let file = if self.name == CAIRN { "member/cairn.redb" } else { "member/snap/db" };
        let blocks = probe.data_dirs[0].join(file).metadata()?.blocks();
        self.note(phase, "database MB", megabytes(Some(blocks * 512)));
        self.note(phase, "directory MB", megabytes(probe.disk_bytes()));
        self.note(phase, "heap MB", megabytes(probe.anonymous()));
        self.note(phase, "peak RSS MB", megabytes(probe.peak_rss()));
        Ok(())
    }

    /// Fails unless this member serves all pods.
    fn check_pods(&self, address: SocketAddr) -> Result<()> {
        let found = count(address, pods::PREFIX)?;
        ensure!(found == self.pods, "it has {found} of {} pods", self.pods);
        Ok(())
    }
}

fn megabytes(bytes: Option<u64>) -> f64 {
    bytes.map_or(f64::NAN, |bytes| bytes as f64 / 1e6)
}

/// The number of keys with a prefix, by a read that learners serve too.
fn count(address: SocketAddr, prefix: &'static str) -> Result<usize> {
    let request = RangeRequest {
        key: prefix.into(),
        range_end: keys::prefix_end(prefix),
        count_only: true,
        serializable: true,
        ..Default::default()
    };
    let response = ask_any(&[address], async |connection| connection.kv().range(request.clone()).await)?;
    Ok(response.into_inner().count.try_into()?)
}

fn fill(run: &mut Run<'_>) -> Result<()> {
    let all = (0..run.pods).map(pods::key).zip(run.values.iter().cloned().cycle());
    run.measure("fill", |leader| keys::put_in_batches(leader, all, FILL_BATCH))?;
    // Freeing the gigabytes of WAL that the filling leaves can stall a disk, and is no part of the next
    // phase.
    let filler = std::iter::repeat_n((Bytes::from("filler"), Bytes::new()), KEPT_ENTRIES);
    keys::put_in_batches(run.leader()?, filler, 1)?;
    std::thread::sleep(PURGED);
    run.note_sizes("fill")
}

fn updates(run: &mut Run<'_>, phase: &str, rate: f64, duration: Duration) -> Result<()> {
    let updates = run.updates.take().map_or_else(|| Updates::prepare(run.leader()?, run.values), Ok)?;
    let watchers = run.task.watchers;
    let (latencies, cpu) = run.measure(phase, |leader| updates.run(leader, rate, duration, watchers))?;
    run.updates = Some(updates);
    run.note(phase, "CPU µs per update", cpu * 1e6 / latencies.len() as f64);
    for (what, share) in [("p50 ms", 0.5), ("p99 ms", 0.99), ("p99.9 ms", 0.999), ("max ms", 1.0)] {
        let latency = latencies[((latencies.len() - 1) as f64 * share) as usize];
        run.note(phase, what, latency.as_secs_f64() * 1e3);
    }
    run.note_sizes(phase)
}

/// A compaction with its hash. Cairn pauses its hashes after a long one, which a restart ends.
fn compaction(run: &mut Run<'_>) -> Result<()> {
    run.server.start_again(First::Read)?;
    let revision = keys::fill(run.leader()?, "compaction/", 0..1, 1)?;
    let request = CompactionRequest { revision, physical: true };
    let compact =
        |leader| run_calls(async { Ok(Connection::open(leader).await?.kv().compact(request).await?) });
    run.measure("compaction", compact).map(drop)
}

fn list(run: &mut Run<'_>) -> Result<()> {
    let mut listed = 0;
    run.measure("list", |leader| pods::list(leader, false, |_| listed += 1))?;
    ensure!(listed == run.pods, "{listed} of {} pods were listed", run.pods);
    Ok(())
}

fn snapshot(run: &mut Run<'_>) -> Result<()> {
    run.measure("snapshot", |leader| save(leader, &mut io::sink())).map(drop)
}

fn save(address: SocketAddr, to: &mut dyn Write) -> Result<()> {
    run_calls(async {
        let mut maintenance = Connection::open(address).await?.maintenance();
        let mut pieces = maintenance.snapshot(SnapshotRequest {}).await?.into_inner();
        while let Some(piece) = pieces.message().await? {
            to.write_all(&piece.blob)?;
        }
        Ok(())
    })
}

/// Restarts the first member, with and without the check that kubeadm sets.
fn restarts(run: &mut Run<'_>) -> Result<()> {
    let usual = run.server.program().clone();
    let mut checking = usual.clone();
    checking.flags.push("--feature-gates=InitialCorruptCheck=true".to_owned());
    for (cache, is_cold) in [("warm", false), ("cold", true)] {
        for (check, program) in [(", check", &checking), ("", &usual)] {
            run.server.stop_member(0)?;
            run.server.change_program(program);
            let files = run.server.member(0).probe();
            if is_cold {
                files.forget_files()?
            } else {
                files.warm()
            }
            let began = Instant::now();
            run.server.start_member(0)?;
            note_start(run, &format!("restart, {cache}{check}"), 0, began);
        }
    }
    Ok(())
}

fn note_start(run: &mut Run<'_>, phase: &str, member: usize, began: Instant) {
    let probe = run.server.member(member).probe();
    run.note(phase, "s", began.elapsed().as_secs_f64());
    run.note(phase, "CPU s", probe.cpu_seconds().unwrap_or(f64::NAN));
    run.note(phase, "written MB", megabytes(probe.written()));
    run.note(phase, "read MB", megabytes(probe.read()));
    run.note(phase, "heap MB", megabytes(probe.anonymous()));
}

/// Adds a learner, and waits until it serves the last write before that.
fn new_member(run: &mut Run<'_>) -> Result<()> {
    std::thread::sleep(CONNECTED);
    let leader = run.leader()?;
    keys::fill(leader, "last/", 0..1, 1)?;
    let began = Instant::now();
    let learner = run.server.size();
    let address = run.server.add_learner()?;
    std::thread::scope(|scope| -> Result<()> {
        let server = &run.server;
        loop {
            let asking = scope.spawn(move || count(address, "last/").is_ok_and(|found| found == 1));
            // Without a write after its snapshot, a new member of etcd may never respond.
            while !asking.is_finished() {
                keys::fill(leader, "trickle/", 0..1, 1)?;
                std::thread::sleep(Duration::from_millis(100));
            }
            if asking.join().is_ok_and(|serves| serves) {
                return Ok(());
            }
            server.check_runs(learner)?;
            ensure!(began.elapsed() < LIMIT, "the new member does not serve");
        }
    })?;
    note_start(run, "new member", learner, began);
    run.check_pods(address)?;
    run.server.remove_last_member()
}

/// Restarts the members with backups to `url`, and waits until the first one can be restored.
fn scheduled_backup(run: &mut Run<'_>, url: &str) -> Result<()> {
    let Program { binary, mut flags, .. } = run.server.program().clone();
    flags.push(format!("--backup-url={url}"));
    flags.extend(["--backup-compression=zstd", "--backup-drill-schedule=off"].map(String::from));
    run.server.start_with(flags)?;
    let began = Instant::now();
    let mut dry_run = Command::new(binary);
    dry_run.args(["restore", "--dry-run", url]);
    let wait = |_| {
        while !dry_run.output()?.status.success() {
            ensure!(began.elapsed() < LIMIT, "there is no backup");
            std::thread::sleep(Duration::from_millis(500));
        }
        Ok(())
    };
    run.measure("backup", wait).map(drop)
}

/// Saves a backup, removes the members to make room, and starts one member from the backup.
fn restore(run: &mut Run<'_>) -> Result<()> {
    let home = run.server.home().to_owned();
    let backup = home.join("backup");
    let program = run.server.program().clone();
    let command = if run.name == CAIRN && run.task.has_scheduled_backup {
        let url = format!("file://{}", backup.display());
        scheduled_backup(run, &url)?;
        vec!["restore".to_owned(), url]
    } else {
        let mut file = File::create(&backup)?;
        run.measure("backup", |leader| save(leader, &mut file).and_then(|()| Ok(file.sync_all()?)))?;
        vec!["snapshot".to_owned(), "restore".to_owned(), backup.display().to_string()]
    };
    run.server.wipe()?;
    let tool =
        if run.name == CAIRN { program.binary.clone() } else { program.binary.with_file_name("etcdutl") };
    let settings =
        testkit::Member::on_ports("restored", &home.join("restored"), Port::reserve()?, Port::reserve()?);
    let began = Instant::now();
    let restored = Command::new(tool)
        .args(command)
        .args(program.flags.iter().filter(|flag| flag.starts_with("--compression=")))
        .args(["--name", &settings.name, "--initial-cluster", &settings.initial_cluster])
        .args(["--initial-advertise-peer-urls", &settings.peer.url(), "--data-dir"])
        .arg(&settings.directory)
        .output()?;
    ensure!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
    let mut member = Member::new(testkit::Member { log: Some(home.join("log-restored")), ..settings }, None)?;
    member.spawn(&program, Some(&home))?;
    member.await_answer(&program, First::Read)?;
    run.note("restore", "s", began.elapsed().as_secs_f64());
    run.check_pods(member.address())
}
