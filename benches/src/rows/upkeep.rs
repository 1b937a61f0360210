//! The effect of work on a whole database on puts at a fixed rate.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::etcdserverpb::{CompactionRequest, DefragmentRequest, HashKvRequest, SnapshotRequest};

use super::kv::putters;
use super::pause::{disturbed, p99_of};
use super::subject::{CONNECTIONS, STORED, STORED_VALUE, Settings, Subject};
use crate::client::{Connection, run_calls};
use crate::engine::{Plan, Run, Shard, Window, measure};
use crate::load::offer;
use crate::metric::{Metric, Sample};

/// Puts per second. It is a fifth of the rate in other rows, since the row measures blocking, not the capacity of two
/// cores that also run the work and the driver.
const RATE: f64 = 1_000.0;
/// The size of the store, unless another is chosen.
pub(super) const STORE: u64 = 1 << 30;
/// The minimum time before and during the work. The host of a virtual disk sometimes blocks for 50 ms, and these
/// calls must be less than one percent.
const AT_LEAST: Duration = Duration::from_secs(20);

/// The pause after filling. The host of a virtual disk writes the data to its own disk half a minute later, and may
/// block for two seconds.
const SETTLE: Duration = Duration::from_secs(60);

/// The time of puts before the measurement. After the first 10,000 a server removes the part of its log that filling has
/// left, perhaps gigabytes, and the disk is busy with that for some seconds.
const WARMUP: Duration = Duration::from_secs(30);

/// How often work can be done with the same effort.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Times {
    Once,
    Often,
}

pub(super) fn snapshot(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.fill_store(settings, STORE)?;
    let address = subject.address();
    beside(subject, settings, Times::Often, || {
        run_calls(async {
            let mut maintenance = Connection::open(address).await?.maintenance();
            let mut pieces = maintenance.snapshot(SnapshotRequest {}).await?.into_inner();
            let mut last = None;
            while let Some(piece) = pieces.message().await? {
                last = Some(piece.remaining_bytes);
            }
            ensure!(last == Some(0), "the snapshot is truncated");
            Ok(())
        })
    })
}

/// Waits for a full backup by `--backup-schedule`, which come a minute apart.
pub(super) fn backup(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.fill_store(settings, STORE)?;
    let server = subject.own_server()?;
    let folder = server.home().join("backups");
    let url = format!("--backup-url=file://{}", folder.display());
    let before = server.start_with(vec![url, "--backup-schedule=1m".to_owned()])?;
    subject.probe = subject.own_server()?.probe();
    let wait = |is_written: bool| {
        let end = Instant::now() + Duration::from_secs(300);
        while is_being_written(&folder)? != is_written {
            ensure!(Instant::now() < end, "no backup in five minutes");
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    };
    let sample = beside_begun(subject, settings, Times::Once, || wait(true), || wait(false))?;
    subject.own_server()?.start_with(before)?;
    Ok(sample)
}

/// Whether a full backup is being written: its file has `#` in its name until it is complete.
fn is_being_written(folder: &Path) -> Result<bool> {
    for cluster in std::fs::read_dir(folder)? {
        for file in std::fs::read_dir(cluster?.path().join("full")).into_iter().flatten() {
            if file?.file_name().to_string_lossy().contains('#') {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

pub(super) fn defragment(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.fill_store(settings, STORE)?;
    let address = subject.address();
    beside(subject, settings, Times::Often, || {
        run_calls(async {
            Connection::open(address).await?.maintenance().defragment(DefragmentRequest {}).await?;
            Ok(())
        })
    })
}

pub(super) fn hash_kv(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.fill_store(settings, STORE)?;
    let address = subject.address();
    beside(subject, settings, Times::Often, || {
        run_calls(async {
            Connection::open(address).await?.maintenance().hash_kv(HashKvRequest { revision: 0 }).await?;
            Ok(())
        })
    })
}

/// Replaces half of the store, and removes the old versions.
pub(super) fn compaction(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let keys = subject.fill_store(settings, STORE)?;
    let revision = subject.fill(STORED, 0..keys / 2, STORED_VALUE)?;
    let address = subject.address();
    beside(subject, settings, Times::Once, || {
        run_calls(async {
            // The physical compaction is answered when the versions are removed.
            let compaction = CompactionRequest { revision, physical: true };
            Connection::open(address).await?.kv().compact(compaction).await?;
            Ok(())
        })
    })
}

/// Measures puts at a fixed rate before `work` and during it.
pub(super) fn beside(
    subject: &Subject<'_>,
    settings: &Settings,
    times: Times,
    work: impl FnMut() -> Result<()> + Send,
) -> Result<Sample> {
    beside_begun(subject, settings, times, || Ok(()), work)
}

/// As [`beside`], for work that begins by itself. `begins` returns when it does.
fn beside_begun(
    subject: &Subject<'_>,
    settings: &Settings,
    times: Times,
    begins: impl FnOnce() -> Result<()> + Send,
    work: impl FnMut() -> Result<()> + Send,
) -> Result<Sample> {
    let (settle, warmup) =
        if settings.reduced { (settings.warmup, settings.warmup) } else { (SETTLE, WARMUP) };
    std::thread::sleep(settle);
    // Some hosts swap out pages that were not read for a minute.
    subject.probe.warm();
    subject.probe.reset_peak();
    let plan = Plan { warmup, run: Run::ToTheEnd, ..subject.plan(settings) };
    let (rate, stop) = (RATE / plan.threads as f64, Arc::new(AtomicBool::new(false)));
    let (open, opened) = channel();
    let (ran, (usage, parts)) = std::thread::scope(|scope| {
        // A separate thread, since to receive a gibibyte would delay the puts of a driver thread.
        let ends = Arc::clone(&stop);
        let worker = scope.spawn(move || {
            let ran = run(&opened, times, begins, work);
            ends.store(true, Ordering::Relaxed);
            ran
        });
        let measured = measure(&plan, &subject.probe, async |shard: Shard<'_>| {
            let calls = putters(&shard, CONNECTIONS).await?;
            let window = shard.ready()?;
            if shard.index == 0 {
                open.send(window)?;
            }
            offer(window, rate, stop.clone(), calls).await
        });
        drop(open);
        let ran = worker.join().map_err(|_| anyhow::anyhow!("the working thread panicked"))?;
        anyhow::Ok((ran?, measured?))
    })?;
    let puts = parts.iter().flatten();
    let before = p99_of(puts.clone(), ran.from, ran.begun);
    let during = p99_of(puts, ran.begun, ran.watched);
    let mut sample = disturbed(subject, &usage, before, during);
    sample.set(Metric::WorkTime, ran.once.as_secs_f64());
    Ok(sample)
}

struct Ran {
    /// The start of the measurement.
    from: Instant,
    begun: Instant,
    /// The duration of the first run.
    once: Duration,
    /// The end of the time that counts as disturbed.
    watched: Instant,
}

/// Waits, and then works until enough puts are measured.
fn run(
    opened: &Receiver<Window>,
    times: Times,
    begins: impl FnOnce() -> Result<()>,
    mut work: impl FnMut() -> Result<()>,
) -> Result<Ran> {
    let from = opened.recv().context("there were no puts to measure")?.start;
    std::thread::sleep((from + AT_LEAST).saturating_duration_since(Instant::now()));
    begins()?;
    let begun = Instant::now();
    work()?;
    let once = begun.elapsed();
    while times == Times::Often && begun.elapsed() < AT_LEAST {
        work()?;
    }
    std::thread::sleep((begun + AT_LEAST).saturating_duration_since(Instant::now()));
    Ok(Ran { from, begun, once, watched: Instant::now() })
}
