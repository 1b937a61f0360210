//! Whether memory and disk usage stay the same, over all runs on the same data.
//!
//! Each run leaves out its first minutes. The others are kept beside the data, and the next run adds its own. The lowest
//! value in the last third of all these minutes is compared with the lowest in the first third: copies of the store and
//! busy minutes come and go, but what grows leaves its lowest value behind, also from run to run.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// The minutes that a run leaves out: caches fill, and the first compactions come.
pub(super) const WARM_UP: u64 = 5;

/// The fewest minutes that are judged.
const FEWEST: usize = 9;

/// The limits for the last third over the first. A store may come to have a fifth of free space.
const FLAT_MEMORY: f64 = 1.1;
const FLAT_DISK: f64 = 1.25;

/// The file beside the data.
const FILE: &str = "minutes";

/// A minute of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Minute {
    /// The highest memory of each member, in bytes.
    pub(super) memory: Vec<u64>,
    /// The disk usage of each member, in bytes.
    pub(super) disk: Vec<u64>,
}

/// The minutes of all runs on the same data.
pub(super) struct Minutes {
    file: PathBuf,
    all: Vec<Minute>,
}

impl Minutes {
    /// Reads those of earlier runs in `home`.
    ///
    /// # Errors
    /// The file cannot be read, or holds something else.
    pub(super) fn read(home: &Path) -> Result<Minutes> {
        let file = home.join(FILE);
        let text = if file.exists() { std::fs::read_to_string(&file)? } else { String::new() };
        let all = text.lines().map(parse).collect::<Option<_>>();
        let all = all.with_context(|| format!("{} does not contain per-minute samples", file.display()))?;
        Ok(Minutes { file, all })
    }

    /// Begins anew, since the store has become another.
    ///
    /// # Errors
    /// The file cannot be removed.
    pub(super) fn clear(&mut self) -> Result<()> {
        self.all.clear();
        if self.file.exists() {
            std::fs::remove_file(&self.file)?;
        }
        Ok(())
    }

    /// Adds a minute, here and in the file.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(super) fn add(&mut self, minute: Minute) -> Result<()> {
        let figures: Vec<String> = minute.memory.iter().chain(&minute.disk).map(u64::to_string).collect();
        let mut file = File::options().create(true).append(true).open(&self.file)?;
        writeln!(file, "{}", figures.join(" "))?;
        self.all.push(minute);
        Ok(())
    }

    /// The number of minutes.
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// How each member's memory and disk usage have grown; None if there are too few minutes.
    pub(super) fn growth(&self) -> Option<[Growth; 2]> {
        let third = self.all.len() / 3;
        let (first, last) = (&self.all[..third], &self.all[self.all.len() - third..]);
        let of = |figures: fn(&Minute) -> &Vec<u64>, limit| {
            let lowest = |minutes: &[Minute], member: usize| {
                minutes.iter().map(|minute| figures(minute)[member]).min().unwrap_or(0) as f64
            };
            let members = 0..self.all.first().map_or(0, |minute| figures(minute).len());
            let over_first = members.map(|member| lowest(last, member) / lowest(first, member)).collect();
            Growth { over_first, limit }
        };
        let both = || [of(|minute| &minute.memory, FLAT_MEMORY), of(|minute| &minute.disk, FLAT_DISK)];
        (self.all.len() >= FEWEST).then(both)
    }
}

/// How a figure has grown.
#[derive(Debug, PartialEq)]
pub(super) struct Growth {
    /// For each member the last third over the first.
    pub(super) over_first: Vec<f64>,
    /// The limit for what is flat.
    pub(super) limit: f64,
}

impl Growth {
    /// True if no member's has grown.
    pub(super) fn is_flat(&self) -> bool {
        self.over_first.iter().all(|growth| *growth <= self.limit)
    }
}

/// Memory of each member, and then disk usage of each.
fn parse(line: &str) -> Option<Minute> {
    let figures: Vec<u64> = line.split(' ').map(|figure| figure.parse().ok()).collect::<Option<_>>()?;
    let (memory, disk) = figures.split_at(figures.len() / 2);
    (memory.len() == disk.len()).then(|| Minute { memory: memory.to_vec(), disk: disk.to_vec() })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn minute(memory: u64, disk: u64) -> Minute {
        Minute { memory: vec![500, memory], disk: vec![disk, 9000] }
    }

    #[test]
    fn growth_counts_over_all_runs_and_a_peak_does_not() {
        let home = tempfile::tempdir().unwrap();
        for run in 0..3 {
            let mut minutes = Minutes::read(home.path()).unwrap();
            assert_eq!(minutes.len(), run as usize * 4);
            assert_eq!(minutes.growth(), None);
            for _ in 0..3 {
                minutes.add(minute(100 + run * 10, 7000)).unwrap();
            }
            minutes.add(minute(100 + run * 10, 20_000)).unwrap();
        }
        let mut minutes = Minutes::read(home.path()).unwrap();
        let [memory, disk] = minutes.growth().unwrap();
        assert_eq!((&memory.over_first, &disk.over_first), (&vec![1.0, 1.2], &vec![1.0, 1.0]));
        assert!(!memory.is_flat() && disk.is_flat());
        minutes.clear().unwrap();
        assert_eq!(Minutes::read(home.path()).unwrap().len(), 0);
    }

    #[test]
    fn a_file_with_something_else_is_refused() {
        let home = tempfile::tempdir().unwrap();
        for wrong in ["1 2 3\n", "1 x\n", "\n"] {
            std::fs::write(home.path().join(FILE), wrong).unwrap();
            assert!(Minutes::read(home.path()).is_err(), "{wrong:?}");
        }
    }
}
