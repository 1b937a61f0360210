//! How closely continuous backups to a folder follow the writes.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};

use super::subject::{Settings, Subject, revision};
use super::updates::{POD, Updates, wait_for};
use crate::histograms::{exported, gauge};
use crate::load::{Load, histogram, nanos};
use crate::metric::{Metric, Sample};

pub(super) const NO_DRILL: &str = "--backup-drill-schedule=off";

/// Updates per second: 20 MB.
const RATE: f64 = 2_000.0;
/// The bytes of a burst. They fit into the default `--backup-log-bytes`.
const BURST: u64 = 300_000_000;

/// Steady writes for four windows.
pub(super) fn lag(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let updates = Updates::prepare(subject, RATE, POD)?;
    Folder::with_backup(subject, settings)?;
    let seconds = 4.0 * settings.window.as_secs_f64();
    let (mut sample, polls) = follow(subject, settings, &updates, |poll| poll.at >= seconds)?;
    sample.set(Metric::BackupLag, longest_lag(&polls));
    Ok(sample)
}

/// A burst at full speed, and then steady writes until the burst can be restored.
pub(super) fn backlog(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let updates = Updates::prepare(subject, RATE, POD)?;
    Folder::with_backup(subject, settings)?;
    let bytes = settings.sized(BURST);
    let first = revision(subject.address())?;
    let last = subject.fill("burst/", 0..bytes / POD as u64, POD)?;
    let missing = (last - restorable(subject.address())?) as f64 / (last - first) as f64;
    let (mut sample, polls) = follow(subject, settings, &updates, |poll| poll.restorable >= last)?;
    sample.set(Metric::Backlog, missing * bytes as f64);
    sample.set(Metric::WorkTime, polls.last().map(|poll| poll.at));
    sample.set(Metric::BackupPause, longest_pause(&polls));
    Ok(sample)
}

/// The leader's revisions, `at` seconds after the first update.
struct Poll {
    at: f64,
    written: i64,
    restorable: i64,
}

/// Sends updates, and polls the leader meanwhile.
fn follow(
    subject: &Subject<'_>,
    settings: &Settings,
    updates: &Updates,
    is_last: impl Fn(&Poll) -> bool + Sync,
) -> Result<(Sample, Vec<Poll>)> {
    let address = subject.address();
    let mut polls = Vec::new();
    let ((), usage, calls) = updates.beside(subject, || {
        let begun = Instant::now();
        wait_for("the backup", 4 * settings.window + settings.job_limit(), || {
            let at = begun.elapsed().as_secs_f64();
            polls.push(Poll { at, restorable: restorable(address)?, written: revision(address)? });
            Ok(polls.last().is_some_and(&is_last))
        })
    })?;
    ensure!(gauge(address, "cairn_backup_gaps_total")? == 0.0, "the backups have a gap");
    let mut latencies = histogram();
    calls.iter().for_each(|call| latencies.saturating_record(nanos(call.latency)));
    let mut sample = subject.sample(&Load { operations: calls.len() as u64, latencies, usage })?;
    sample.set(Metric::MemoryShare, subject.memory_share());
    Ok((sample, polls))
}

/// The greatest age of a write that could not be restored.
fn longest_lag(polls: &[Poll]) -> f64 {
    let lag = |now: &Poll| Some(now.at - polls.iter().find(|then| then.written > now.restorable)?.at);
    polls.iter().filter_map(lag).fold(0.0, f64::max)
}

/// The longest time in which the restorable revision did not advance.
fn longest_pause(polls: &[Poll]) -> f64 {
    let pauses = polls.chunk_by(|one, next| one.restorable == next.restorable);
    pauses.map(|pause| pause[pause.len() - 1].at - pause[0].at).fold(0.0, f64::max)
}

/// The newest revision that can be restored, or 0.
fn restorable(leader: SocketAddr) -> Result<i64> {
    Ok(exported(leader, "cairn_backup_newest_revision")?.unwrap_or(0.0) as i64)
}

/// Waits until the leader reports a backup.
pub(super) fn await_backup(leader: SocketAddr, settings: &Settings) -> Result<()> {
    wait_for("the full backup", settings.job_limit(), || Ok(restorable(leader)? > 0))
}

/// Runs `cairn backup now`.
pub(super) fn back_up_now(subject: &mut Subject<'_>) -> Result<()> {
    let endpoints = format!("--endpoints=http://{}", subject.address());
    let binary = &subject.own_server()?.program().binary;
    let output = Command::new(binary).args(["backup", "now", &endpoints]).env_clear().output()?;
    ensure!(output.status.success(), "cairn backup now: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// The backup folder of a server, on the disk of its data.
pub(super) struct Folder(PathBuf);

impl Folder {
    /// Removes the backups of an earlier round.
    pub(super) fn empty(subject: &mut Subject<'_>) -> Result<Folder> {
        let path = std::path::absolute(subject.own_server()?.home().join("backups"))?;
        if path.exists() {
            std::fs::remove_dir_all(&path)?;
        }
        std::fs::create_dir(&path)?;
        // The file system must not free their space during a measurement.
        std::fs::File::open(&path)?.sync_all()?;
        Ok(Folder(path))
    }

    /// Switches backups on, and waits for the first. Only the newest full backup is kept.
    pub(super) fn with_backup(subject: &mut Subject<'_>, settings: &Settings) -> Result<Folder> {
        let folder = Folder::empty(subject)?;
        subject.restart_cairn(settings, &[&folder.flag(), NO_DRILL, "--backup-retention=1"])?;
        await_backup(subject.address(), settings)?;
        Ok(folder)
    }

    pub(super) fn flag(&self) -> String {
        format!("--backup-url=file://{}", self.0.display())
    }

    pub(super) fn full_backups(&self) -> Result<usize> {
        let clusters = std::fs::read_dir(&self.0)?.flatten();
        Ok(clusters.flat_map(|cluster| std::fs::read_dir(cluster.path().join("full"))).flatten().count())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lag and the pause with one poll and ten writes per second.
    fn figures(restorable: [i64; 5]) -> (f64, f64) {
        let poll = |(at, restorable): (i64, i64)| Poll { at: at as f64, written: 10 * at, restorable };
        let polls: Vec<Poll> = (0..).zip(restorable).map(poll).collect();
        (longest_lag(&polls), longest_pause(&polls))
    }

    #[test]
    fn a_slow_backup_lags_and_a_stalled_one_also_pauses() {
        assert_eq!(figures([0, 10, 20, 30, 40]), (0.0, 0.0));
        assert_eq!(figures([0, 1, 2, 3, 4]), (3.0, 0.0));
        assert_eq!(figures([0, 0, 0, 0, 40]), (2.0, 3.0));
    }
}
