//! Objects with the sizes of Kubernetes': puts, disk usage, the start of a full store, and the load of
//! Kubernetes' own tests for etcd.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::{CompactionRequest, DefragmentRequest, PutRequest, StatusRequest};

use super::kv::put;
use super::subject::{self, CONNECTIONS, Settings, Subject};
use super::updates::POD;
use crate::client::{Connection, run_calls};
use crate::engine::{Shard, measure};
use crate::histograms::Histograms;
use crate::keys::{key, value};
use crate::load::{connect, histogram, nanos, offer, total};
use crate::metric::{Metric, Sample};
use crate::process::First;

pub(super) fn put_2k(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    put_many(subject, settings, 2_000)
}

pub(super) fn put_10k(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    put_many(subject, settings, 10_000)
}

/// Puts as fast as the server can, which may be as fast as its disk can.
fn put_many(subject: &mut Subject<'_>, settings: &Settings, length: usize) -> Result<Sample> {
    let disk = subject.probe.disk_speed();
    let began = Instant::now();
    let before = subject.probe.written();
    let mut sample = put(subject, settings, settings.many(), length)?;
    let took = began.elapsed().as_secs_f64();
    let written = subject.probe.written().zip(before).map(|(now, before)| (now - before) as f64 / took);
    sample.set(Metric::DiskShare, written.zip(disk).map(|(written, disk)| written / disk));
    Ok(sample)
}

/// The size of all values in a store.
const STORE: u64 = 400_000_000;

/// After this time all puts are in the database.
const FLUSHED: Duration = Duration::from_secs(10);

pub(super) fn disk_100(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    disk(subject, settings, 100)
}

pub(super) fn disk_2k(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    disk(subject, settings, 2_000)
}

pub(super) fn disk_10k(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    disk(subject, settings, 10_000)
}

pub(super) fn disk_1m(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    disk(subject, settings, 1_000_000)
}

/// Puts keys, overwrites every second one, compacts and defragments.
fn disk(subject: &Subject<'_>, settings: &Settings, length: usize) -> Result<Sample> {
    let keys = settings.sized(STORE) / length as u64;
    let object = (key("disk/", 0).len() + length) as f64;
    let written = subject.probe.written();
    subject.fill("disk/", 0..keys, length)?;
    let revision = subject.fill("disk/", 0..keys / 2, length)?;
    std::thread::sleep(FLUSHED);
    let written = subject.probe.written().zip(written).map(|(now, before)| now - before);
    subject::compact(subject.address(), revision)?;
    let database = run_calls(async {
        let mut maintenance = Connection::open(subject.address()).await?.maintenance();
        maintenance.defragment(DefragmentRequest {}).await?;
        Ok(maintenance.status(StatusRequest {}).await?.into_inner().db_size)
    })?;
    let mut sample = Sample::default();
    let put = (keys + keys / 2) as f64 * object;
    sample.set(Metric::Written, written.map(|bytes| bytes as f64 / put));
    sample.set(Metric::Space, database as f64 / (keys as f64 * object));
    sample.set(Metric::Disk, subject.probe.disk_bytes().map(|bytes| bytes as f64));
    sample.set(Metric::PeakRss, subject.probe.peak_rss().map(|bytes| bytes as f64));
    Ok(sample)
}

/// The keys, the versions of each and their size for a compaction.
const COMPACTED: (u64, u64, usize) = (10_000, 50, 256);

/// Compacts all but the last version of each key on a server that does nothing else.
pub(super) fn compact(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let (keys, versions, length) = COMPACTED;
    let mut revision = 0;
    for _ in 0..versions {
        revision = subject.fill("compact/", 0..settings.sized(keys), length)?;
    }
    std::thread::sleep(FLUSHED);
    let probe = &subject.probe;
    let began = Instant::now();
    let written = probe.written();
    let cpu = probe.cpu_seconds();
    subject::compact(subject.address(), revision)?;
    let took = began.elapsed();
    // The server may make its file smaller now.
    std::thread::sleep(2 * FLUSHED);
    let mut sample = Sample::default();
    sample.set(Metric::CompactionTime, took.as_secs_f64());
    let written = probe.written().zip(written).map(|(now, before)| now - before);
    sample.set(Metric::CompactionWritten, written.map(|bytes| bytes as f64));
    sample.set(Metric::Cpu, probe.cpu_seconds().zip(cpu).map(|(now, before)| now - before));
    sample.set(Metric::Disk, probe.disk_bytes().map(|bytes| bytes as f64));
    Ok(sample)
}

/// Kills a server with many objects, clears the page cache, and starts it again.
pub(super) fn start(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.fill_store(settings, STORE)?;
    std::thread::sleep(FLUSHED);
    let probe = subject.probe.clone();
    let disk = probe.disk_bytes().map(|bytes| bytes as f64);
    let server = subject.own_server()?;
    server.kill();
    probe.forget_files()?;
    let took = server.start_again(First::Read)?;
    let probe = server.probe();
    let mut sample = Sample::default();
    sample.set(Metric::Restart, took.as_secs_f64());
    sample.set(Metric::RestartRss, probe.peak_rss().map(|bytes| bytes as f64));
    sample.set(Metric::StartRead, probe.read().zip(disk).map(|(read, disk)| read as f64 / disk));
    sample.set(Metric::Cpu, probe.cpu_seconds());
    sample.set(Metric::Disk, disk);
    Ok(sample)
}

/// The number of pods, and the number of writes per second.
const PODS: u64 = 10_000;
const POD_RATE: f64 = 600.0;

/// The duration. Kubernetes compacts every 150 seconds.
const PODS_FOR: Duration = Duration::from_secs(150);

/// The load of kubernetes/perf-tests (`clusterloader2/testing/etcd`): three writers with 200 puts per second,
/// a compaction, and a defragmentation. Its results come from the server's histograms.
pub(super) fn pods(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let length = if settings.reduced { PODS_FOR / 10 } else { PODS_FOR };
    let revision = subject.fill("/registry/pods/default/pod-", 0..PODS, POD)?;
    subject.probe.reset_peak();
    let mut plan = subject.plan(settings);
    plan.run = crate::engine::Run::For(length);
    let rate = POD_RATE / plan.threads as f64;
    let address = subject.address();
    let stop = Arc::new(AtomicBool::new(false));
    let before = Histograms::read(address)?;
    let (upkeep, measured) = std::thread::scope(|scope| {
        let upkeep = scope.spawn(|| {
            let begun = Instant::now();
            let wait = |until: Duration| std::thread::sleep(until.saturating_sub(begun.elapsed()));
            run_calls(async {
                let connection = Connection::open(address).await?;
                wait(length / 3);
                connection.kv().compact(CompactionRequest { revision, physical: true }).await?;
                wait(length * 2 / 3);
                Ok(connection.maintenance().defragment(DefragmentRequest {}).await?)
            })
        });
        let measured = measure(&plan, &subject.probe, async |shard: Shard<'_>| {
            let next = std::rc::Rc::new(std::cell::Cell::new(shard.index as u64));
            let step = plan.threads as u64;
            let calls = connect(&shard, CONNECTIONS).await?.into_iter().map(|connection| {
                let kv = connection.kv();
                let value = value(POD);
                let next = next.clone();
                async move || {
                    // The connections write all pods in turn.
                    let number = next.replace(next.get() + step) % PODS;
                    let key = key("/registry/pods/default/pod-", number);
                    kv.clone().put(PutRequest { key, value: value.clone(), ..Default::default() }).await?;
                    Ok(())
                }
            });
            let calls = calls.collect();
            let window = shard.ready()?;
            let mut operations = 0;
            let mut latencies = histogram();
            for call in offer(window, rate, stop.clone(), calls).await? {
                if window.holds(call.due) {
                    operations += 1;
                    latencies.saturating_record(nanos(call.latency));
                }
            }
            Ok((operations, latencies))
        });
        stop.store(true, Ordering::Relaxed);
        (upkeep.join(), measured)
    });
    upkeep.ok().context("the thread that compacts panicked")??;
    let (usage, parts) = measured?;
    let after = Histograms::read(address)?;
    let mut sample = subject.sample(&total(usage, parts))?;
    let p99 = |name: &str| after.quantile_since(&before, name, 0.99);
    sample.set(Metric::LogSync, p99("etcd_disk_wal_fsync_duration_seconds"));
    sample.set(Metric::Commit, p99("etcd_disk_backend_commit_duration_seconds"));
    ensure!(sample.get(Metric::LogSync).is_some(), "the server exports no WAL sync metrics");
    Ok(sample)
}
