//! The system calls that differ between operating systems.
//!
//! `linux.rs` has every call that only Linux offers. `portable.rs` has a fallback with the same signature for
//! each, and is compiled on Linux too, so that it is linted and tested there. No other crate of the server
//! depends on the target system. Files in `/proc` and `/sys` are read where they are needed; their absence
//! leaves a metric or a limit unset.
//!
//! # Syncs
//!
//! On macOS, `fsync` does not flush the drive's cache. The standard library's [`File::sync_all`] and
//! [`File::sync_data`] use `fcntl(F_FULLFSYNC)` there, so Cairn and redb sync only through these two.

#[cfg(target_os = "linux")]
mod linux;
mod page_cache;
#[cfg_attr(target_os = "linux", allow(dead_code, unreachable_pub))]
mod portable;
mod space;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

#[cfg(target_os = "linux")]
pub use linux::*;
pub use page_cache::CachedFile;
#[cfg(not(target_os = "linux"))]
pub use portable::*;
use rustix::io::Errno;
pub use space::{SpaceGuard, free_bytes, may_compress, spare_root_blocks};

/// How a file will be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advice {
    /// With read-ahead.
    Normal,
    /// Without read-ahead.
    Random,
    /// The file will not be read soon, so its cached pages can be dropped.
    DontNeed,
}

/// How long this thread has waited for a CPU core in total; zero if the system does not report it.
pub fn preempted_time() -> Duration {
    thread_local! {
        static SCHEDULER_TIMES: Option<File> = File::open("/proc/thread-self/schedstat").ok();
    }
    let nanos = SCHEDULER_TIMES.with(|file| {
        let mut text = [0; 64];
        let length = file.as_ref()?.read_at(&mut text, 0).ok()?;
        std::str::from_utf8(&text[..length]).ok()?.split(' ').nth(1)?.parse().ok()
    });
    Duration::from_nanos(nanos.unwrap_or(0))
}

static IS_THROWAWAY: AtomicBool = AtomicBool::new(false);

/// Declares that no file of this process has to outlive it. [`sync_all`], [`sync_data`] and [`preallocate`]
/// do nothing from then on. Only `cairn dev` calls this, and it cannot be undone.
pub fn make_files_throwaway() {
    IS_THROWAWAY.store(true, Ordering::Relaxed);
}

fn unless_throwaway(call: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    if IS_THROWAWAY.load(Ordering::Relaxed) { Ok(()) } else { call() }
}

/// [`File::sync_all`], unless files are throwaway.
pub fn sync_all(file: &File) -> io::Result<()> {
    unless_throwaway(|| file.sync_all())
}

/// Runs `sync`, which syncs the data of a file, unless files are throwaway.
pub fn sync_data(sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    unless_throwaway(sync)
}

/// Makes a file at least `size` bytes long, with zeros, and reserves the space where the system can. Fails
/// with [`io::ErrorKind::StorageFull`] if `size` more bytes would leave the file system (`space::room`) with
/// less free space than twice [`SpaceGuard::RESERVE`].
pub fn preallocate(file: &File, size: u64) -> io::Result<()> {
    unless_throwaway(|| match space::room(file) {
        Some(free) if free < size + 2 * SpaceGuard::RESERVE => Err(Errno::NOSPC.into()),
        _ => allocate(file, size),
    })
}

/// Whether a failed read means that the bytes are lost. A bad sector is `EIO` or `ENODATA`; file systems
/// report a failed checksum as `EIO`, `EILSEQ`, `EBADMSG` or, on Linux, `EUCLEAN` (`CORRUPT_FILE_SYSTEM`).
pub fn is_data_lost(error: &io::Error) -> bool {
    let lost = [Errno::IO, Errno::NODATA, Errno::ILSEQ, Errno::BADMSG];
    Errno::from_io_error(error)
        .is_some_and(|errno| lost.contains(&errno) || Some(errno) == CORRUPT_FILE_SYSTEM)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::Write as _;

    use super::*;

    #[test]
    fn allocation_appends_zeros_and_never_truncates() {
        for allocate in [allocate, portable::allocate] {
            let mut file = tempfile::NamedTempFile::new().unwrap();
            file.write_all(b"abc").unwrap();
            allocate(file.as_file(), 5).unwrap();
            allocate(file.as_file(), 1).unwrap();
            assert_eq!(std::fs::read(file.path()).unwrap(), b"abc\0\0");
        }
    }

    #[test]
    fn a_removed_file_is_taken_only_without_a_reader() {
        for is_read in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("file");
            let scratch = dir.path().join("scratch");
            std::fs::write(&path, "abc").unwrap();
            std::fs::create_dir(&scratch).unwrap();
            let _reader = is_read.then(|| File::open(&path).unwrap());
            match remove_and_take(&path, &scratch) {
                Ok(taken) => assert!(taken.is_none() == is_read && !path.exists() && !scratch.exists()),
                Err(error) => assert!(error.kind() == io::ErrorKind::Unsupported && path.exists(), "{error}"),
            }
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn partitions_and_volumes_lead_to_their_devices() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path| dir.path().join(path);
        for path in ["sda/sda1/partition", "sda/sda2/partition", "dm-0/slaves"] {
            std::fs::create_dir_all(at(path)).unwrap();
        }
        std::os::unix::fs::symlink(at("sda/sda2"), at("dm-0/slaves/sda2")).unwrap();
        assert_eq!(devices_below(&at("sda/sda1")), ["sda"]);
        assert_eq!(devices_below(&at("dm-0")), ["sda", "dm-0"]);
        assert!(devices_below(&at("unknown")).is_empty());
    }
}
