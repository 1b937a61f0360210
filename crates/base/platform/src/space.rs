//! Stops the writing of a large file before its disk is full, since a member exits if one of its own writes
//! finds no space.
//!
//! The length of a file does not predict the space that it occupies: the file system may compress it. So the
//! free space is measured while the file grows. A known length can reject a file in advance only on a file
//! system that never compresses.
//!
//! Free space is always that of the file's directory. XFS and ext4 report a project quota only for
//! directories.

use std::fs::{File, Metadata};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::StatVfs;

/// The most bytes between two measurements.
const MEASURE_EVERY_BYTES: u64 = 1 << 20;

static EXCLUDES_ROOT_BLOCKS: AtomicBool = AtomicBool::new(false);

/// Makes every [`SpaceGuard`] of this process treat the blocks that ext4 reserves for root as unavailable. A
/// running member needs that: ext4's count of these blocks includes some that not even root can use. A large
/// file that relied on them could fill the disk, and the member would exit.
pub fn spare_root_blocks() {
    EXCLUDES_ROOT_BLOCKS.store(true, Ordering::Relaxed);
}

/// The free bytes in `directory`; `None` if the file system does not report them.
pub fn free_bytes(directory: &Path) -> Option<u64> {
    available(rustix::fs::statvfs(directory))
}

/// Whether the file system of this directory may compress files. If not, a file occupies at least its length.
pub fn may_compress(directory: &Path) -> bool {
    !File::open(directory).is_ok_and(|directory| occupies_length(&directory))
}

/// Whether the file is on a file system that is known not to compress.
fn occupies_length(file: &File) -> bool {
    const EXT4_XFS_AND_TMPFS: [i128; 3] = [0xEF53, 0x5846_5342, 0x0102_1994];
    rustix::fs::fstatfs(file).is_ok_and(|disk| EXT4_XFS_AND_TMPFS.contains(&disk.f_type.into()))
}

fn storage_full_error(free: u64, detail: &str) -> io::Error {
    let why =
        format!("No space left on device: stopped writing with {free} bytes of free disk space{detail}");
    io::Error::new(io::ErrorKind::StorageFull, why)
}

fn available(disk: rustix::io::Result<StatVfs>) -> Option<u64> {
    disk.ok().filter(|disk| disk.f_blocks > 0).map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// The directory of an open file, also of a removed one. `None` for a directory, and without `/proc`.
fn directory_of(file: &File) -> Option<PathBuf> {
    let device = file.metadata().ok().filter(Metadata::is_file)?.dev();
    let mut path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()?;
    // The path of a file in another mount namespace may lead to another disk.
    (path.pop() && path.metadata().ok()?.dev() == device).then_some(path)
}

/// The bytes by which `file` may grow. If the process runs as root on ext4, the blocks that are reserved for
/// root count as free, unless [`spare_root_blocks`] was called. Other file systems are excluded, because
/// Btrfs reports unusable blocks as if they were reserved for root.
pub(crate) fn room(file: &File) -> Option<u64> {
    let is_ext4 = || rustix::fs::fstatfs(file).is_ok_and(|disk| disk.f_type == 0xEF53);
    let disk = directory_of(file).map_or_else(|| rustix::fs::fstatvfs(file), rustix::fs::statvfs);
    available(disk.map(|mut disk| {
        if !EXCLUDES_ROOT_BLOCKS.load(Ordering::Relaxed) && rustix::process::geteuid().is_root() && is_ext4()
        {
            disk.f_bavail = disk.f_bfree;
        }
        disk
    }))
}

/// Watches the free space for one file. Write through it, or call [`SpaceGuard::admit`] before each write.
#[derive(Debug)]
pub struct SpaceGuard {
    file: File,
    /// The bytes that must stay free.
    reserve: u64,
    /// The bytes that may be written before the next measurement.
    credit: u64,
    /// The bytes that were admitted since the last sync. The reported free space may not reflect them yet.
    unsynced: u64,
}

impl SpaceGuard {
    /// The bytes that usually stay free.
    pub const RESERVE: u64 = 16 << 20;

    /// A guard that keeps [`SpaceGuard::RESERVE`] free, or a quarter of the present free space if that is
    /// less.
    pub fn new(file: File) -> SpaceGuard {
        let free = room(&file).unwrap_or(0);
        SpaceGuard::leaving(file, Self::RESERVE.min(free / 4))
    }

    /// A guard that keeps `reserve` bytes free.
    pub fn leaving(file: File, reserve: u64) -> SpaceGuard {
        SpaceGuard { file, reserve, credit: 0, unsynced: 0 }
    }

    /// The file.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Fails with [`io::ErrorKind::StorageFull`] if writing `bytes` more would certainly leave less free
    /// space than the reserve. `bytes` must be a lower bound, never an estimate.
    pub fn check_room(&self, bytes: u64) -> io::Result<()> {
        let needed = self.reserve.saturating_add(if occupies_length(&self.file) { bytes } else { 0 });
        match room(&self.file) {
            Some(free) if free < needed => {
                Err(storage_full_error(free, &format!(", since at least {needed} bytes are needed")))
            }
            _ => Ok(()),
        }
    }

    /// Fails with [`io::ErrorKind::StorageFull`] if a write of `bytes` could leave less free space than the
    /// reserve. Otherwise it counts the bytes as written.
    pub fn admit(&mut self, bytes: usize) -> io::Result<()> {
        let bytes = bytes as u64;
        while self.credit < bytes {
            let free = room(&self.file).unwrap_or(u64::MAX);
            self.credit =
                free.saturating_sub(self.reserve + self.unsynced).min(MEASURE_EVERY_BYTES.max(bytes));
            if self.credit < bytes && self.unsynced == 0 {
                return Err(storage_full_error(free, ""));
            } else if self.credit < bytes {
                // Sync and measure again: until then, the free space may or may not reflect the unsynced
                // bytes.
                self.file.sync_data()?;
                self.unsynced = 0;
            }
        }
        self.credit -= bytes;
        self.unsynced += bytes;
        Ok(())
    }
}

impl Write for SpaceGuard {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.admit(bytes.len())?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for SpaceGuard {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn the_space_of_a_file_is_measured_at_its_directory() -> io::Result<()> {
        let temporary = tempfile::tempdir()?;
        let directory = temporary.path().canonicalize()?;
        let path = temporary.path().join("file");
        let file = File::create(&path)?;
        assert_eq!(directory_of(&file).as_ref(), Some(&directory));
        std::fs::remove_file(path)?;
        assert_eq!(directory_of(&file).as_ref(), Some(&directory));
        assert_eq!(directory_of(&File::open(directory)?), None);
        Ok(())
    }
}
