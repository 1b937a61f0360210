//! Rows for clusters: a client of a follower, a paused follower, and a new member.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use super::kv;
use super::subject::{Settings, Subject, VALUE};
use super::updates::Updates;
use super::upkeep::{Baseline, STORE};
use crate::histograms::gauge;
use crate::metric::{Metric, Sample};
use crate::process::Server;

/// The time without calls. The kernel counts CPU time in hundredths of a second.
const REST: Duration = Duration::from_secs(60);

/// Lets the members alone.
pub(super) fn idle(subject: &mut Subject<'_>, _: &Settings) -> Result<Sample> {
    let began = Instant::now();
    let before = subject.probe.cpu_seconds();
    std::thread::sleep(REST);
    let used = subject.probe.cpu_seconds().zip(before).map(|(now, before)| now - before);
    let mut sample = Sample::default();
    sample.set(Metric::Idle, used.map(|used| used / began.elapsed().as_secs_f64()));
    sample.set(Metric::PeakRss, subject.probe.peak_rss().map(|bytes| bytes as f64));
    Ok(sample)
}

pub(super) fn put_one(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.addresses.rotate_left(1);
    kv::put_one(subject, settings)
}

pub(super) fn get_one(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.addresses.rotate_left(1);
    kv::get_one(subject, settings)
}

pub(super) fn put_many(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    with_and_without(subject, |subject| kv::put_many(subject, settings))
}

pub(super) fn put_rate(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    with_and_without(subject, |subject| kv::put_at(subject, settings, RATE))
}

/// The rate that a cluster on a small machine answers without a queue.
const RATE: f64 = 1000.0;

/// Runs a load twice, the second time with a paused follower. That one has no clients, so both runs use the
/// same members.
fn with_and_without(
    subject: &mut Subject<'_>,
    mut load: impl FnMut(&mut Subject<'_>) -> Result<Sample>,
) -> Result<Sample> {
    let last = subject.addresses.pop().context("there are several members")?;
    let before = load(subject)?;
    let server = subject.own_server()?;
    let follower =
        (0..server.size()).find(|member| server.address(*member) == last).context("its address is known")?;
    server.signal(follower, Signal::STOP)?;
    let during = load(subject);
    // The follower is killed soon. But a stopped process would block the job control of a shell.
    subject.own_server()?.signal(follower, Signal::CONT)?;
    let mut sample = during?;
    let over = |metric: Metric| Some(sample.get(metric)? / before.get(metric)?);
    let speed = over(Metric::Throughput);
    let slowdown = over(Metric::P99);
    sample.set(Metric::SpeedRatio, speed);
    sample.set(Metric::P99Before, before.get(Metric::P99));
    let p99 = sample.get(Metric::P99);
    sample.set(Metric::P99During, p99);
    sample.set(Metric::Slowdown, slowdown);
    Ok(sample)
}

/// The limit for a new member to become a voter.
const VOTER_LIMIT: Duration = Duration::from_secs(3600);
/// The interval at which a new member is looked at, and the looks between two attempts to promote it.
const LOOK: Duration = Duration::from_millis(20);
const LOOKS: u32 = 50;

/// Adds a learner to a cluster with a full store, and promotes it as soon as the leader agrees.
pub(super) fn new_member(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.fill_store(settings, STORE)?;
    let updates = Updates::prepare(subject, RATE, VALUE)?;
    let baseline = Baseline::measure(subject, settings, updates)?;
    let server = subject.server.take().context("this row needs a server that the driver starts itself")?;
    let mut installing = Duration::ZERO;
    let mut sample = baseline.against(subject, || {
        installing = become_voter(server)?;
        Ok(())
    })?;
    sample.set(Metric::Installing, installing.as_secs_f64());
    // The next row has the members that this one had.
    server.remove_last_member()?;
    subject.server = Some(server);
    Ok(sample)
}

/// Returns how long the new member made a state of the snapshot.
fn become_voter(server: &mut Server) -> Result<Duration> {
    let begun = Instant::now();
    let address = server.add_learner()?;
    let mut installing = Duration::ZERO;
    let mut looked = Instant::now();
    for look in 1.. {
        std::thread::sleep(LOOK);
        // It may not serve yet.
        let busy =
            gauge(address, "etcd_server_snapshot_apply_in_progress_total").is_ok_and(|busy| busy > 0.0);
        if busy {
            installing += looked.elapsed();
        }
        looked = Instant::now();
        if look % LOOKS == 0 && server.promote_last_member().is_ok() {
            break;
        }
        ensure!(begun.elapsed() < VOTER_LIMIT, "the new member does not become a voter");
    }
    Ok(installing)
}
