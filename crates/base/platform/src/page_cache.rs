//! Reads a file on threads that must not wait for the disk.
//!
//! Linux can refuse a read that is not in the page cache. Some file systems cannot tell, such as overlayfs and tmpfs, and even a
//! refusal waits while the device's queue is full. So after a read that has waited, all reads are refused for a hundred times as long.

use std::cell::Cell;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

/// A read that takes so long has waited for the disk, or only for a core.
const SLOW: Duration = Duration::from_micros(500);

/// One that takes so long counts as a wait in any case, since the kernel does not count the bytes of all file systems.
const VERY_SLOW: Duration = Duration::from_millis(100);

/// Reads are refused for this multiple of a wait, within a limit.
const PAUSE_FACTOR: u32 = 100;
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// The part of a file that is in the page cache.
#[derive(Debug)]
pub struct CachedFile {
    file: File,
    /// Whether the file system can refuse a read.
    can_refuse: AtomicBool,
    opened: Instant,
    /// In microseconds since then.
    paused_until: AtomicU64,
}

impl CachedFile {
    /// Reads of this handle and its clones no longer change the file's access time, which can wait for a journal.
    pub fn new(file: File) -> CachedFile {
        crate::keep_access_time(&file);
        CachedFile { file, can_refuse: true.into(), opened: Instant::now(), paused_until: 0.into() }
    }

    /// Fills `out`. False if that could wait, or has failed; an ordinary read then reports the error.
    pub fn read(&self, offset: u64, out: &mut [u8]) -> bool {
        self.unless_paused(
            || self.opened.elapsed(),
            has_fetched,
            || {
                if self.can_refuse.load(Relaxed) {
                    match crate::read_cached(&self.file, offset, out) {
                        Err(error) if error.kind() == ErrorKind::Unsupported => {
                            self.can_refuse.store(false, Relaxed)
                        }
                        read => return read.is_ok_and(|length| length == out.len()),
                    }
                }
                self.file.read_exact_at(out, offset).is_ok()
            },
        )
    }

    fn unless_paused(
        &self,
        now: impl Fn() -> Duration,
        has_fetched: impl FnOnce() -> bool,
        read: impl FnOnce() -> bool,
    ) -> bool {
        let began = now();
        if began < Duration::from_micros(self.paused_until.load(Relaxed)) {
            return false;
        }
        let is_read = read();
        let took = now() - began;
        if took >= VERY_SLOW || took >= SLOW && has_fetched() {
            let until = began + took + (took * PAUSE_FACTOR).min(LONGEST_PAUSE);
            self.paused_until.fetch_max(until.as_micros() as u64, Relaxed);
        }
        is_read
    }
}

/// Whether this thread has read from a disk since it last asked. True if the system does not tell.
fn has_fetched() -> bool {
    thread_local! {
        static FETCHED: Cell<u64> = const { Cell::new(0) };
    }
    let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
    let bytes = counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok());
    bytes.is_none_or(|bytes| FETCHED.replace(bytes) != bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn waits_take_a_hundredth_of_the_time_and_a_busy_core_pauses_nothing() {
        let micros = Duration::from_micros;
        for (took, has_fetched, is_paused) in
            [(20, true, false), (5_000, false, false), (5_000, true, true), (200_000, false, true)]
        {
            let (file, now) = (CachedFile::new(tempfile::tempfile().unwrap()), Cell::new(Duration::ZERO));
            let mut waited = Duration::ZERO;
            for _ in 0..100_000 {
                let read = || {
                    now.set(now.get() + micros(took));
                    true
                };
                match file.unless_paused(|| now.get(), || has_fetched, read) {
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
            let (file, mut out) = (CachedFile::new(file), [0; 4]);
            assert!(file.read(2, &mut out) && &out == b"ched", "{folder:?}");
            assert!(!file.read(3, &mut out), "{folder:?}");
        }
    }
}
