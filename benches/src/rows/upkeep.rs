//! The effect of each background job on updates at a fixed rate.
//!
//! A row measures one window without the job, and then the updates that are due while it runs. A job that no
//! request starts is switched on by a restart in between.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use api::etcdserverpb::{DefragmentRequest, HashKvRequest, SnapshotRequest};

use super::backups::{Folder, NO_DRILL, await_backup, back_up_now};
use super::pause::{disturbed, p99_of};
use super::subject::{STORED, STORED_VALUE, Settings, Subject, compact, revision};
use super::updates::{POD, Updates, wait_for};
use crate::client::{Connection, run_calls};
use crate::histograms::{exported, gauge};
use crate::metric::{Metric, Sample};

/// Updates per second. The rows measure blocking, not the capacity of two cores that also run the job and the
/// driver.
const RATE: f64 = 500.0;
/// The size of the store, unless another is chosen.
pub(super) const STORE: u64 = 1 << 30;
/// A shorter job is measured for this long, so that the p99 is more than one call.
const AT_LEAST: Duration = Duration::from_secs(1);

/// Without it, the hash of the compaction that prepares a round would run in the window without a job.
const NO_HASH: &str = "--feature-gates=CompactHashCheck=false";
const NO_SCRUB: &str = "--scrub-interval=0s";

pub(super) fn snapshot(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    requested(subject, settings, async |connection| {
        let mut pieces = connection.maintenance().snapshot(SnapshotRequest {}).await?.into_inner();
        let mut last = None;
        while let Some(piece) = pieces.message().await? {
            last = Some(piece.remaining_bytes);
        }
        ensure!(last == Some(0), "the snapshot is truncated");
        Ok(())
    })
}

pub(super) fn hash_kv(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    requested(subject, settings, async |connection| {
        connection.maintenance().hash_kv(HashKvRequest { revision: 0 }).await?;
        Ok(())
    })
}

pub(super) fn defragment(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    requested(subject, settings, async |connection| {
        connection.maintenance().defragment(DefragmentRequest {}).await?;
        Ok(())
    })
}

/// Replaces a tenth of the store, and removes the old versions.
pub(super) fn compaction(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let updates = prepare(subject, settings)?;
    let revision = subject.fill(STORED, 0..subject.count(STORED)? / 10, STORED_VALUE)?;
    let address = subject.address();
    Baseline::measure(subject, settings, updates)?.against(subject, || compact(address, revision))
}

/// One pass with short pauses. With the default ones it lasts an hour for each gigabyte.
pub(super) fn scrub(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let updates = prepare(subject, settings)?;
    let baseline = Baseline::measure(subject, settings, updates)?;
    subject.restart_cairn(settings, &["--scrub-interval=1ms"])?;
    let address = subject.address();
    let is_done = || Ok(gauge(address, "cairn_scrub_last_success_timestamp_seconds")? > 0.0);
    baseline.against(subject, || wait_for("the scrub", settings.job_limit(), is_done))
}

/// The first full backup in an empty folder.
pub(super) fn backup(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let updates = prepare(subject, settings)?;
    let baseline = Baseline::measure(subject, settings, updates)?;
    let folder = Folder::empty(subject)?;
    subject.restart_cairn(settings, &[&folder.flag(), NO_DRILL])?;
    let address = subject.address();
    baseline.against(subject, || await_backup(address, settings))
}

/// A drill of a full backup and of the increments of one window.
pub(super) fn drill(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let updates = prepare(subject, settings)?;
    Folder::with_backup(subject, settings)?;
    let baseline = Baseline::measure(subject, settings, updates)?;
    subject.restart_cairn(settings, &["--backup-drill-schedule=* * * * * *"])?;
    let address = subject.address();
    await_backup(address, settings)?;
    let is_done = || {
        ensure!(gauge(address, "cairn_backup_drill_failures")? == 0.0, "the drill failed");
        let skipped = exported(address, r#"cairn_background_skipped{kind="drill"}"#)?;
        ensure!(skipped != Some(1.0), "the drill was skipped");
        Ok(gauge(address, "cairn_backup_drill_timestamp_seconds")? > 0.0)
    };
    baseline.against(subject, || wait_for("the drill", settings.job_limit(), is_done))
}

/// After a second full backup, the leader verifies it and deletes the first.
pub(super) fn pruning(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let updates = prepare(subject, settings)?;
    let folder = Folder::with_backup(subject, settings)?;
    let baseline = Baseline::measure(subject, settings, updates)?;
    let address = subject.address();
    let runs = || exported(address, r#"cairn_background_runs_total{kind="pruning"}"#);
    let before = runs()?;
    back_up_now(subject)?;
    let is_done = || Ok(folder.full_backups()? == 1 && runs()? > before);
    baseline.against(subject, || wait_for("pruning", settings.job_limit(), is_done))
}

/// A job that lasts as long as a request.
fn requested(
    subject: &mut Subject<'_>,
    settings: &Settings,
    request: impl AsyncFnOnce(Connection) -> Result<()> + Send,
) -> Result<Sample> {
    let updates = prepare(subject, settings)?;
    let address = subject.address();
    let job = || run_calls(async { request(Connection::open(address).await?).await });
    Baseline::measure(subject, settings, updates)?.against(subject, job)
}

/// Fills the store, or removes the versions that earlier rounds have added to it.
fn prepare(subject: &mut Subject<'_>, settings: &Settings) -> Result<Updates> {
    subject.restart_cairn(settings, &[NO_HASH, NO_SCRUB])?;
    let updates = Updates::prepare(subject, RATE, POD)?;
    compact(subject.address(), revision(subject.address())?)?;
    subject.fill_store(settings, STORE)?;
    Ok(updates)
}

/// Updates, and their p99 without a job.
pub(super) struct Baseline {
    updates: Updates,
    p99: Option<f64>,
}

impl Baseline {
    pub(super) fn measure(subject: &Subject<'_>, settings: &Settings, updates: Updates) -> Result<Baseline> {
        // Some hosts swap out pages that were not read for a minute.
        subject.probe.warm();
        let p99 = updates.alone(subject, settings)?.get(Metric::P99);
        Ok(Baseline { updates, p99 })
    }

    /// Measures the same updates during `job`.
    pub(super) fn against(
        self,
        subject: &Subject<'_>,
        job: impl FnOnce() -> Result<()> + Send,
    ) -> Result<Sample> {
        subject.probe.reset_peak();
        let ((begun, took), usage, calls) = self.updates.beside(subject, || {
            let begun = Instant::now();
            job()?;
            let took = begun.elapsed();
            std::thread::sleep(AT_LEAST.saturating_sub(took));
            Ok((begun, took))
        })?;
        let during = p99_of(calls.iter(), begun, Instant::now());
        let mut sample = disturbed(subject, &usage, self.p99, during);
        sample.set(Metric::WorkTime, took.as_secs_f64());
        sample.set(Metric::MemoryShare, subject.memory_share());
        Ok(sample)
    }
}
