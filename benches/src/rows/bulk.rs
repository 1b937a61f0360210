//! Many keys: a million puts with a restart, one big list, and the first put on an empty directory.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use api::etcdserverpb::{PutRequest, RangeRequest};

use super::subject::{Settings, Subject, VALUE};
use crate::client::{Connection, call_raw, run_calls};
use crate::engine::{Plan, Run};
use crate::keys::{key, prefix_end, value};
use crate::load::{Caller, Step, closed_loop};
use crate::metric::{Metric, Sample, median};
use crate::process::First;
use crate::wire::keys_in_range;

const LOAD_KEYS: u64 = 1_000_000;
/// Keys of the big list, of [`LIST_VALUE`] bytes each.
pub(super) const LIST_KEYS: u64 = 50_000;
/// Bytes of a value in the big list.
pub(super) const LIST_VALUE: usize = 1024;
/// The number of starts in a round, of which the median counts.
const STARTS: usize = 3;

pub(super) fn load(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let keys = settings.sized(LOAD_KEYS);
    subject.probe.reset_peak();
    let plan = Plan { warmup: Duration::ZERO, run: Run::ToTheEnd, ..subject.plan(settings) };
    let load = closed_loop(&plan, &subject.probe, settings.many(), async |caller: Caller| {
        let mut kv = caller.connection.kv();
        let value = value(VALUE);
        let mut numbers = (caller.index as u64..keys).step_by(settings.clients);
        Ok(async move || {
            let Some(number) = numbers.next() else { return Ok(Step::Finished) };
            let key = key("load/", number);
            kv.put(PutRequest { key, value: value.clone(), ..Default::default() }).await?;
            Ok(Step::Completed)
        })
    })?;
    let mut sample = subject.sample(&load)?;
    let loading = sample.get(Metric::PeakRss);
    sample.set(Metric::LoadRss, loading);
    if let Some(server) = subject.server.as_deref_mut() {
        server.kill();
        sample.set(Metric::Restart, server.start_again(First::Read)?.as_secs_f64());
        subject.probe = server.probe();
    }
    let found = subject.count("load/")?;
    ensure!(found == keys, "{found} of {keys} acknowledged keys are there");
    // The server holds the keys after a restart too, so the higher peak counts.
    let restarted = subject.probe.peak_rss().map(|bytes| bytes as f64);
    sample.set(Metric::RestartRss, restarted);
    sample.set(Metric::PeakRss, loading.into_iter().chain(restarted).reduce(f64::max));
    Ok(sample)
}

pub(super) fn list(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let keys = settings.sized(LIST_KEYS);
    subject.fill("list/", 0..keys, LIST_VALUE)?;
    let mut sample = grown_by_list(subject, settings, keys as usize)?;
    if let Some(server) = subject.server.as_deref_mut() {
        // Filling and restarting both leave free memory that a list may use unnoticed, but not equally much.
        // The greater growth counts.
        server.start_again(First::Read)?;
        subject.probe = server.probe();
        let again = grown_by_list(subject, settings, keys as usize)?;
        if again.get(Metric::ListGrowth) > sample.get(Metric::ListGrowth) {
            sample = again;
        }
    }
    Ok(sample)
}

fn grown_by_list(subject: &Subject<'_>, settings: &Settings, keys: usize) -> Result<Sample> {
    std::thread::sleep(settings.warmup);
    let probe = &subject.probe;
    let before = probe.rss();
    probe.reset_peak();
    let begun = Instant::now();
    let cpu = probe.cpu_seconds();
    let found = run_calls(list_once(subject.address()))?;
    let took = begun.elapsed().as_secs_f64();
    ensure!(found == keys, "{found} of {keys} keys listed");

    let after = probe.cpu_seconds();
    let peak = probe.peak_rss();
    let mut sample = Sample::default();
    sample.set(Metric::Throughput, 1.0 / took);
    sample.set(Metric::P50, took);
    sample.set(Metric::Cpu, after.zip(cpu).map(|(after, before)| after - before));
    sample.set(Metric::PeakRss, peak.map(|bytes| bytes as f64));
    sample.set(Metric::Disk, probe.disk_bytes().map(|bytes| bytes as f64));
    sample.set(Metric::ListGrowth, peak.zip(before).map(|(peak, before)| peak.saturating_sub(before) as f64));
    Ok(sample)
}

/// Reads all keys of the list in one answer and counts them.
pub(super) async fn list_once(address: std::net::SocketAddr) -> Result<usize> {
    let mut client = Connection::open(address).await?.raw();
    let key = bytes::Bytes::from_static(b"list/");
    let range_end = prefix_end("list/");
    let request = RangeRequest { key, range_end, ..Default::default() };
    Ok(keys_in_range(&call_raw(&mut client, "/etcdserverpb.KV/Range", request).await?))
}

pub(super) fn first_put(subject: &mut Subject<'_>, _: &Settings) -> Result<Sample> {
    let server = subject.own_server()?;
    let mut starts = Vec::new();
    for _ in 0..STARTS {
        server.wipe()?;
        let mut sample = Sample::default();
        sample.set(Metric::FirstPut, server.start_again(First::Put)?.as_secs_f64());
        let probe = server.probe();
        sample.set(Metric::Cpu, probe.cpu_seconds());
        sample.set(Metric::PeakRss, probe.peak_rss().map(|bytes| bytes as f64));
        sample.set(Metric::Disk, probe.disk_bytes().map(|bytes| bytes as f64));
        starts.push(sample);
    }
    Ok(median(&starts))
}
