//! Reads a file on threads that must not wait for the disk.
//!
//! Linux can refuse a read that is not in the page cache (`RWF_NOWAIT`). But some file systems do not support
//! that, such as overlayfs and tmpfs, and even a read that Linux refuses can block first, while the device's
//! queue is full. So after a read that has blocked, this module refuses all reads for a hundred times as long
//! as that read lasted.

use std::cell::Cell;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

/// A read that lasts this long has waited, either for the disk or only for a core. [`has_read_from_disk`]
/// decides which.
const SLOW: Duration = Duration::from_micros(500);

/// A read that lasts this long always counts as a wait for the disk, since the kernel's I/O counters miss
/// some file systems.
const VERY_SLOW: Duration = Duration::from_millis(100);

/// After a read has waited for the disk, reads are refused for this many times its duration, but for at most
/// [`LONGEST_PAUSE`]. That period is a *pause*.
const PAUSE_FACTOR: u32 = 100;
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// A file whose reads succeed only if they need not wait for the disk.
#[derive(Debug)]
pub struct CachedFile {
    file: File,
    /// Whether the file system supports `RWF_NOWAIT`. Assumed until a read shows otherwise.
    supports_nowait: AtomicBool,
    opened: Instant,
    /// Until when reads are refused, in microseconds since `opened`.
    paused_until: AtomicU64,
}

impl CachedFile {
    /// Wraps a file. Reads through this handle and its clones no longer update the access time, because that
    /// update can wait for the file system's journal.
    pub fn new(file: File) -> CachedFile {
        crate::keep_access_time(&file);
        CachedFile { file, supports_nowait: true.into(), opened: Instant::now(), paused_until: 0.into() }
    }

    /// Fills `out` from `offset`. Returns false if the read could block, or has failed. The caller then
    /// repeats it as an ordinary read, which reports any error.
    pub fn read(&self, offset: u64, out: &mut [u8]) -> bool {
        self.unless_paused(
            || self.opened.elapsed(),
            has_read_from_disk,
            || {
                if self.supports_nowait.load(Relaxed) {
                    match crate::read_cached(&self.file, offset, out) {
                        Err(error) if error.kind() == ErrorKind::Unsupported => {
                            self.supports_nowait.store(false, Relaxed)
                        }
                        read => return read.is_ok_and(|length| length == out.len()),
                    }
                }
                self.file.read_exact_at(out, offset).is_ok()
            },
        )
    }

    /// Runs `read` unless reads are paused, and begins a pause if it has waited for the disk. Tests replace
    /// `now` and `has_read_from_disk`.
    fn unless_paused(
        &self,
        now: impl Fn() -> Duration,
        has_read_from_disk: impl FnOnce() -> bool,
        read: impl FnOnce() -> bool,
    ) -> bool {
        let began = now();
        if began < Duration::from_micros(self.paused_until.load(Relaxed)) {
            return false;
        }
        let is_read = read();
        let took = now() - began;
        if took >= VERY_SLOW || took >= SLOW && has_read_from_disk() {
            let until = began + took + (took * PAUSE_FACTOR).min(LONGEST_PAUSE);
            self.paused_until.fetch_max(until.as_micros() as u64, Relaxed);
        }
        is_read
    }
}

/// Whether this thread has read from a disk since the last call. True if the system does not report that.
fn has_read_from_disk() -> bool {
    thread_local! {
        static DISK_BYTES_READ: Cell<u64> = const { Cell::new(0) };
    }
    let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
    let bytes = counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok());
    bytes.is_none_or(|bytes| DISK_BYTES_READ.replace(bytes) != bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn disk_waits_pause_reads_and_cpu_waits_do_not() {
        let micros = Duration::from_micros;
        for (took, has_read_from_disk, is_paused) in
            [(20, true, false), (5_000, false, false), (5_000, true, true), (200_000, false, true)]
        {
            let file = CachedFile::new(tempfile::tempfile().unwrap());
            let now = Cell::new(Duration::ZERO);
            let mut waited = Duration::ZERO;
            for _ in 0..100_000 {
                let read = || {
                    now.set(now.get() + micros(took));
                    true
                };
                match file.unless_paused(|| now.get(), || has_read_from_disk, read) {
                    true => waited += micros(took),
                    false => now.set(now.get() + micros(10_000)),
                }
            }
            let share = waited.div_duration_f64(now.get());
            assert!(
                if is_paused { (0.009..0.011).contains(&share) } else { share == 1.0 },
                "{took} us: {share}"
            );
        }
    }

    #[test]
    fn cached_bytes_are_read_whole_or_not_at_all() {
        for folder in [std::env::temp_dir(), "/dev/shm".into()].iter().filter(|folder| folder.exists()) {
            let file = tempfile::tempfile_in(folder).unwrap();
            file.write_all_at(b"cached", 0).unwrap();
            let file = CachedFile::new(file);
            let mut out = [0; 4];
            assert!(file.read(2, &mut out) && &out == b"ched", "{folder:?}");
            assert!(!file.read(3, &mut out), "{folder:?}");
        }
    }
}
