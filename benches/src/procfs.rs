//! CPU time, memory and disk usage of the server, from the kernel.
//!
//! A [`Probe`] may know processes, data directories, both or neither (for a remote endpoint). It returns
//! `None` for unknown values, and sums for several members.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Measures a server or all members of a cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Probe {
    /// Processes to read under `/proc`.
    pub(crate) pids: Vec<u32>,
    /// The data directories.
    pub(crate) data_dirs: Vec<PathBuf>,
}

/// The CPU time of a process to the nanosecond, with its ended threads. An exited child has one until it is
/// reaped.
pub(crate) fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    Ok(nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid.try_into()?))?.now()?.into())
}

impl Probe {
    /// The sum of [`cpu_time`].
    pub(crate) fn cpu_time(&self) -> anyhow::Result<Duration> {
        self.pids.iter().copied().map(cpu_time).sum()
    }

    /// User and system CPU seconds since the process started, all threads, to one clock tick.
    pub(crate) fn cpu_seconds(&self) -> Option<f64> {
        let ticks = self.sum("stat", cpu_ticks)?;
        Some(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
    }

    /// The CPU time of the threads that exist now, in nanoseconds. For intervals of few clock ticks.
    pub(crate) fn thread_nanos(&self) -> Option<u64> {
        self.nanos_of_threads(|_| true)
    }

    /// The same for the threads with certain names.
    pub(crate) fn nanos_of_threads(&self, is_counted: impl Fn(&str) -> bool) -> Option<u64> {
        let nanos = |thread: fs::DirEntry| {
            let read = |name| fs::read_to_string(thread.path().join(name)).ok();
            read("comm").filter(|name| is_counted(name.trim_end()))?;
            read("schedstat")?.split(' ').next()?.parse::<u64>().ok()
        };
        let threads = |pid| fs::read_dir(format!("/proc/{pid}/task")).ok();
        self.pids.iter().map(|pid| Some(threads(pid)?.flatten().filter_map(nanos).sum::<u64>())).sum()
    }

    /// Resets the peak of [`Probe::peak_rss`] to the current value. Without permission, the peak is that
    /// since the start.
    pub(crate) fn reset_peak(&self) {
        for pid in &self.pids {
            let _ = fs::write(format!("/proc/{pid}/clear_refs"), "5");
        }
    }

    /// Highest resident set in bytes since the start or the last reset.
    pub(crate) fn peak_rss(&self) -> Option<u64> {
        self.sum("status", |status| status_bytes(status, "VmHWM"))
    }

    /// Resident set in bytes now.
    pub(crate) fn rss(&self) -> Option<u64> {
        self.sum("status", |status| status_bytes(status, "VmRSS"))
    }

    /// Resident bytes that no file backs.
    pub(crate) fn anonymous(&self) -> Option<u64> {
        self.sum("status", |status| status_bytes(status, "RssAnon"))
    }

    /// Allocated bytes of all files under the data directory.
    pub(crate) fn disk_bytes(&self) -> Option<u64> {
        (!self.data_dirs.is_empty()).then(|| self.data_dirs.iter().map(|dir| allocated(dir)).sum())
    }

    /// Bytes that the processes have written to disk.
    pub(crate) fn written(&self) -> Option<u64> {
        self.sum("io", |io| counter(io, "write_bytes"))
    }

    /// The bytes per second that the disk of the data directory takes from a single writer who syncs as a log
    /// does. None if the directory is unknown, or the disk refuses.
    pub(crate) fn disk_speed(&self) -> Option<f64> {
        let beside = self.data_dirs.first()?.parent()?;
        disk_speed(&mut tempfile::tempfile_in(beside).ok()?).ok()
    }

    /// Bytes that the processes have read from disk, not from the page cache.
    pub(crate) fn read(&self) -> Option<u64> {
        self.sum("io", |io| counter(io, "read_bytes"))
    }

    /// Removes the files in the data directories from the page cache, as after a boot.
    ///
    /// # Errors
    /// A file cannot be read.
    pub(crate) fn forget_files(&self) -> std::io::Result<()> {
        self.data_dirs.iter().try_for_each(|dir| forget(dir))
    }

    /// Reads the files in the data directories into the page cache, where those of a busy server are.
    pub(crate) fn warm(&self) {
        self.data_dirs.iter().for_each(|dir| read(dir));
    }

    /// The sum over all processes; None if one value is missing.
    fn sum(&self, file: &str, figure: impl Fn(&str) -> Option<u64>) -> Option<u64> {
        let read = |pid: &u32| figure(&fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?);
        let figures: Option<Vec<u64>> = self.pids.iter().map(read).collect();
        figures.filter(|figures| !figures.is_empty()).map(|figures| figures.into_iter().sum())
    }
}

/// CPU time of the whole machine since its start, in clock ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Machine {
    all: u64,
    /// Time that the virtual machine wanted and its host used for others.
    stolen: u64,
}

impl Machine {
    /// The current values, if the kernel has them.
    pub(crate) fn now() -> Option<Machine> {
        machine(&fs::read_to_string("/proc/stat").ok()?)
    }

    /// The share of stolen time since `then`.
    pub(crate) fn stolen_since(self, then: Machine) -> Option<f64> {
        let all = self.all.checked_sub(then.all).filter(|all| *all > 0)?;
        Some(self.stolen.saturating_sub(then.stolen) as f64 / all as f64)
    }
}

/// The first line of `/proc/stat`: user, nice, system, idle, iowait, irq, softirq, steal. What follows is
/// part of these.
fn machine(stat: &str) -> Option<Machine> {
    let fields = stat.strip_prefix("cpu ")?.lines().next()?.split_ascii_whitespace().take(8);
    let ticks: Vec<u64> = fields.map(|field| field.parse().ok()).collect::<Option<_>>()?;
    Some(Machine { all: ticks.iter().sum(), stolen: *ticks.get(7)? })
}

/// utime + stime of a `/proc/<pid>/stat` line, in clock ticks.
///
/// The command name may itself hold spaces and parentheses, so fields are counted from the last
/// closing one: utime and stime are then the 12th and 13th.
fn cpu_ticks(stat: &str) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

/// A `Name:   123 kB` line of `/proc/<pid>/status`, in bytes.
fn status_bytes(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

/// A `name: 123` line of `/proc/<pid>/io`.
fn counter(io: &str, name: &str) -> Option<u64> {
    io.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?.trim().parse().ok()
}

fn disk_speed(file: &mut fs::File) -> std::io::Result<f64> {
    const BATCH: usize = 4 << 20;
    const BATCHES: usize = 64;
    let batch = crate::keys::value(BATCH);
    let began = Instant::now();
    for _ in 0..BATCHES {
        file.write_all(&batch)?;
        file.sync_data()?;
    }
    Ok((BATCH * BATCHES) as f64 / began.elapsed().as_secs_f64())
}

fn forget(path: &Path) -> std::io::Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| forget(&entry?.path()));
    }
    let file = fs::File::open(path)?;
    // Unwritten pages cannot be removed.
    file.sync_all()?;
    Ok(rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?)
}

/// Counts allocated blocks, not lengths: a preallocated segment counts, a hole does not. A file that is
/// removed meanwhile counts as empty.
fn allocated(path: &Path) -> u64 {
    let Ok(meta) = fs::symlink_metadata(path) else { return 0 };
    let own = meta.blocks() * 512;
    if !meta.is_dir() {
        return own;
    }
    let Ok(entries) = fs::read_dir(path) else { return own };
    own + entries.flatten().map(|entry| allocated(&entry.path())).sum::<u64>()
}

/// Reads all files. One that is removed meanwhile is skipped.
fn read(path: &Path) {
    if let Ok(entries) = fs::read_dir(path) {
        entries.flatten().for_each(|entry| read(&entry.path()));
    } else if let Ok(file) = fs::File::open(path) {
        // Read-ahead would cache many pages as one, and a later write to one would count for all.
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random);
        let _ = std::io::copy(&mut std::io::BufReader::with_capacity(1 << 20, file), &mut std::io::sink());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_command_name_with_parentheses_does_not_shift_the_fields() {
        let stat = "4711 (odd) (name) S 1 4711 4711 0 -1 4194560 100 0 0 0 250 75 0 0 20 0 9 0 1";
        assert_eq!(cpu_ticks(stat), Some(325));
        assert_eq!(cpu_ticks("4711 (short) S 1 2"), None);
        assert_eq!(cpu_ticks(""), None);
    }

    #[test]
    fn stolen_time_is_a_share_of_all() {
        let then = machine("cpu  10 0 10 70 5 0 0 5 1 0\ncpu0 1 2 3\n").unwrap();
        let now = machine("cpu  30 0 20 100 5 0 5 40 1 0\n").unwrap();
        assert_eq!(then, Machine { all: 100, stolen: 5 });
        assert_eq!(now.stolen_since(then), Some(0.35));
        assert_eq!(now.stolen_since(now), None, "no time has passed");
        assert_eq!(machine("cpu  1 2 3\n"), None);
    }

    #[test]
    fn status_lines_are_matched_whole() {
        let status = "Name:\tetcd\nVmHWMx:\t 9 kB\nVmHWM:\t   1024 kB\nVmRSS:\t     10 kB\n";
        assert_eq!(status_bytes(status, "VmHWM"), Some(1 << 20));
        assert_eq!(status_bytes(status, "VmRSS"), Some(10240));
        assert_eq!(status_bytes(status, "VmSwap"), None);
    }

    #[test]
    fn the_figures_of_processes_are_read_and_added() {
        // It is stopped, so that its memory does not change between two readings.
        let script = ["-c", "echo ready to serve client requests >&2; kill -STOP $$"].map(str::to_owned);
        let process = testkit::Process::spawn(Path::new("/bin/sh"), &script, &[]).unwrap();
        process.ready().unwrap();
        process.signal(testkit::Signal::STOP).unwrap();
        let probe = Probe { pids: vec![process.id()], data_dirs: Vec::new() };
        assert!(probe.cpu_seconds().is_some());
        let rss = probe.rss().unwrap();
        assert!(rss > 0);
        assert!(probe.peak_rss().unwrap() > 0);
        assert_eq!(probe.disk_bytes(), None);
        let twice = Probe { pids: [probe.pids.clone(), probe.pids].concat(), data_dirs: Vec::new() };
        assert!(twice.rss().unwrap() > rss + rss / 2);
    }

    #[test]
    fn the_disk_beside_a_data_directory_has_a_speed() {
        let dir = tempfile::tempdir().unwrap();
        let probe = Probe { pids: Vec::new(), data_dirs: vec![dir.path().join("data")] };
        assert!(probe.disk_speed().is_some());
        assert_eq!(Probe::default().disk_speed(), None);
    }

    #[test]
    fn what_one_member_cannot_tell_nobody_adds_up() {
        let probe = Probe { pids: vec![std::process::id(), u32::MAX], data_dirs: Vec::new() };
        assert_eq!(probe.cpu_seconds(), None);
        assert_eq!(Probe::default().rss(), None);
    }

    #[test]
    fn disk_use_counts_blocks_of_nested_files_and_not_holes() {
        let dir = tempfile::tempdir().unwrap();
        let nested = dir.path().join("member/wal");
        fs::create_dir_all(&nested).unwrap();
        let probe = Probe { pids: Vec::new(), data_dirs: vec![dir.path().to_path_buf()] };
        let empty = probe.disk_bytes().unwrap();
        fs::write(nested.join("segment"), vec![1_u8; 1 << 20]).unwrap();
        let hole = fs::File::create(nested.join("hole")).unwrap();
        hole.set_len(1 << 30).unwrap();
        fs::File::open(nested.join("segment")).unwrap().sync_all().unwrap();
        let used = probe.disk_bytes().unwrap() - empty;
        assert!((1 << 20..1 << 21).contains(&used), "{used}");
    }
}
