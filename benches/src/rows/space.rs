//! The database file over many compaction cycles: its size, and how much of it is copied.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use testkit::Random;

use super::subject::{Settings, Subject, compact};
use super::updates::POD;
use crate::keys::{key, put_all, value};
use crate::metric::{Metric, Sample};

const PREFIX: &str = "space/";
/// The size of the live values.
const LIVE: u64 = 100_000_000;

const ROLLOUTS: usize = 10;
/// The time between two updates in a calm.
const CALM_STEP: Duration = Duration::from_millis(100);

/// The compaction cycles of steady updates. Each writes a quarter of the live data.
const CYCLES: usize = 32;
/// Puts per transaction.
const BATCH: u64 = 50;

/// Each cycle replaces all pods, compacts, and is calm for four windows.
pub(super) fn rollouts(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let keys = settings.sized(LIVE) / POD as u64;
    subject.fill(PREFIX, 0..keys, POD)?;
    let mut file = Database::of(subject)?;
    let mut random = Random::new(1);
    for _ in 0..ROLLOUTS {
        compact(subject.address(), subject.fill(PREFIX, 0..keys, POD)?)?;
        let calm = Instant::now();
        while calm.elapsed() < 4 * settings.window {
            let number = random.below(keys);
            subject.fill(PREFIX, number..number + 1, POD)?;
            std::thread::sleep(CALM_STEP);
            file.poll()?;
        }
    }
    Ok(file.sample(subject))
}

/// Updates random keys. Five times in each window it compacts to the revision at the previous compaction, as
/// kube-apiserver does, so the file must hold the live versions and those of two cycles.
pub(super) fn steady(subject: &mut Subject<'_>, settings: &Settings, length: usize) -> Result<Sample> {
    let keys = settings.sized(LIVE) / length as u64;
    let batches = keys / 4 / BATCH;
    let step = settings.window / 5 / batches as u32;
    let value = value(length);
    let mut revision = subject.fill(PREFIX, 0..keys, length)?;
    let mut file = Database::of(subject)?;
    let mut random = Random::new(1);
    for _ in 0..CYCLES {
        let previous = revision;
        for _ in 0..batches {
            let begun = Instant::now();
            // A transaction may put a key only once.
            let numbers = (0..BATCH).map(|at| random.below(keys / BATCH) * BATCH + at);
            revision =
                put_all(subject.address(), numbers.map(|number| (key(PREFIX, number), value.clone())))?;
            file.poll()?;
            std::thread::sleep(step.saturating_sub(begun.elapsed()));
        }
        compact(subject.address(), previous)?;
    }
    let held = (keys + 2 * batches * BATCH) as f64 * (key(PREFIX, 0).len() + length) as f64;
    let largest = |sizes: &[f64]| sizes.iter().copied().fold(0.0, f64::max);
    let (earlier, last) = file.sizes.split_at(file.sizes.len() / 4 * 3);
    let mut sample = file.sample(subject);
    sample.set(Metric::Held, largest(&file.sizes) / held);
    sample.set(Metric::Growth, largest(last) / largest(earlier));
    Ok(sample)
}

/// Observes the database file. A defragmentation replaces it with a copy, which has another inode.
struct Database {
    path: PathBuf,
    inode: u64,
    /// The allocated bytes at each poll.
    sizes: Vec<f64>,
    copied: f64,
}

impl Database {
    fn of(subject: &Subject<'_>) -> Result<Database> {
        let directory = subject.probe.data_dirs.first().context("the data directory is unknown")?;
        Database::at(directory.join(if subject.is_cairn { "member/cairn.redb" } else { "member/snap/db" }))
    }

    fn at(path: PathBuf) -> Result<Database> {
        let inode = path.metadata().with_context(|| format!("cannot read {}", path.display()))?.ino();
        Ok(Database { path, inode, sizes: Vec::new(), copied: 0.0 })
    }

    fn poll(&mut self) -> Result<()> {
        let file = self.path.metadata()?;
        let size = (file.blocks() * 512) as f64;
        if std::mem::replace(&mut self.inode, file.ino()) != file.ino() {
            self.copied += size;
        }
        self.sizes.push(size);
        Ok(())
    }

    fn sample(&self, subject: &Subject<'_>) -> Sample {
        let mut sample = Sample::default();
        sample.set(Metric::Copied, self.copied);
        sample.set(Metric::Cpu, subject.probe.cpu_seconds());
        sample.set(Metric::PeakRss, subject.probe.peak_rss().map(|bytes| bytes as f64));
        sample.set(Metric::Disk, subject.probe.disk_bytes().map(|bytes| bytes as f64));
        sample
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_file_counts_as_one_copy_and_a_grown_one_as_none() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let path = |name| directory.path().join(name);
        std::fs::write(path("db"), "")?;
        let mut file = Database::at(path("db"))?;
        std::fs::write(path("db"), value(1 << 16))?;
        file.poll()?;
        assert_eq!(file.copied, 0.0);
        std::fs::write(path("copy"), value(1 << 15))?;
        std::fs::rename(path("copy"), path("db"))?;
        file.poll()?;
        file.poll()?;
        assert!(file.copied > 0.0);
        assert_eq!(file.copied, file.sizes[1]);
        Ok(())
    }
}
