//! The file operations that the log needs, as traits, so that tests and the simulator can replace the real
//! disk.
//!
//! Every method of [`RealDisk`] is one or two system calls; policy belongs to the callers.

use std::fmt;
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt as _, OpenOptionsExt, fchown};
use std::path::Path;

/// The operations on directories: listing, creating, opening, renaming and removing their files.
///
/// After an error of any method the state of the disk is unknown and the log stops, unless the call only
/// prepared a file and the error is temporary (`is_temporary`).
pub trait Disk: Send + Sync {
    /// The names in `dir`, in no particular order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Makes `dir`, if it does not exist. Its parent must.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Makes a new empty file, open for reading and writing; `AlreadyExists` if the name is taken.
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Opens a file that exists, for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Gives a file another name in the same directory. Durable only after [`Disk::sync_dir`].
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a name. Durable only after [`Disk::sync_dir`].
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes the names in `dir` durable as they are now.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Locks `dir` until the returned guard is dropped; `WouldBlock` if another process holds it.
    fn lock(&self, dir: &Path) -> io::Result<Box<dyn Guard>>;
}

/// The lock on a directory; dropping it releases it.
pub trait Guard: Send + Sync {
    /// [`Disk::sync_dir`] for that directory without opening a file, since the process may have no descriptor
    /// left. `None` if this is impossible.
    fn sync_dir(&self) -> Option<io::Result<()>> {
        None
    }
}

/// A file or directory that is locked until this is dropped.
#[derive(Debug)]
pub struct Locked(File);

impl Locked {
    /// Locks `file`; `WouldBlock` if another process holds it.
    ///
    /// # Errors
    /// The file is locked already, or the file system cannot lock.
    pub fn new(file: File) -> io::Result<Locked> {
        match file.try_lock() {
            Ok(()) => Ok(Locked(file)),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

impl Drop for Locked {
    fn drop(&mut self) {
        // Closing the file is not enough: a child process that was just forked still has it open, until it
        // calls exec. If unlocking fails, closing unlocks a little later.
        let _ = self.0.unlock();
    }
}

impl Guard for Locked {
    fn sync_dir(&self) -> Option<io::Result<()>> {
        Some(self.0.sync_all())
    }
}

/// True for errors that may not occur again: too many open files, no space, a signal. This applies to calls
/// that only prepare a file; after a write or a sync the same errors are final.
pub(crate) fn is_temporary(error: &io::Error) -> bool {
    use rustix::io::Errno;
    matches!(
        Errno::from_io_error(error),
        Some(
            Errno::MFILE
                | Errno::NFILE
                | Errno::INTR
                | Errno::NOSPC
                | Errno::DQUOT
                | Errno::NOMEM
                | Errno::NOLCK
        )
    ) || matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::Interrupted)
}

/// Whether a failed read means that the bytes are lost, as with a bad sector.
pub(crate) use platform::is_data_lost as is_lost;

/// One open file.
pub trait DiskFile: Send + Sync {
    /// The size in bytes, allocated space included.
    fn size(&self) -> io::Result<u64>;
    /// Fills `buf` from `offset`; `UnexpectedEof` if the file ends before.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `buf` at `offset`, growing the file if needed. Durable only after
    /// [`DiskFile::sync_data`].
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;
    /// Makes everything written so far durable, and the size if it changed.
    fn sync_data(&self) -> io::Result<()>;
    /// Reserves `size` bytes that read as zeros, and makes the file that long.
    fn allocate(&self, size: u64) -> io::Result<()>;
    /// Cuts the file, or lengthens it with zeros.
    fn set_len(&self, size: u64) -> io::Result<()>;

    /// The underlying file of the operating system, if this is a plain one without a wrapper.
    fn into_file(self: Box<Self>) -> Option<File> {
        None
    }
    /// Locks the file until it is closed, because etcd locks its segments and not the directory; `WouldBlock`
    /// if another process holds the lock.
    fn claim(&self) -> io::Result<()>;
    /// Drops the file's cached pages and turns read-ahead off, because small writes follow. Linux caches what
    /// it reads ahead in large folios, and each write and sync walks over the whole folio that it touches: 25
    /// us for a write instead of 2. May do nothing.
    fn expect_small_writes(&self) {}
    /// False if `path` is known to lead to another file than this one; `NotFound` if it leads to none.
    fn is_at(&self, _path: &Path) -> io::Result<bool> {
        Ok(true)
    }
}

/// If this process runs as root, gives a new file or directory the owner of its parent directory. An operator
/// may start a member as root although it normally runs as a service's user, and that user must still be able
/// to open the file.
pub fn own_as_directory(file: &File, path: &Path) {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let above = path.parent().and_then(|above| above.metadata().ok());
    if let Some(above) = above.filter(|above| above.uid() != 0) {
        // If even root may not change the owner, the file stays root's.
        let _ = fchown(file, Some(above.uid()), Some(above.gid()));
    }
}

/// The file system of this machine.
#[derive(Clone, Copy, Default)]
pub struct RealDisk;

impl fmt::Debug for RealDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RealDisk")
    }
}

/// Only the owner may read what clients stored.
const FILE_MODE: u32 = 0o600;

impl Disk for RealDisk {
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            // No segment has a name that is not UTF-8.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        use std::os::unix::fs::DirBuilderExt;
        match std::fs::DirBuilder::new().mode(0o700).create(dir) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => Ok(()),
            Err(e) => Err(e),
            Ok(()) => File::open(dir).map(|made| own_as_directory(&made, dir)),
        }
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(FILE_MODE).open(path)?;
        own_as_directory(&file, path);
        Ok(Box::new(file))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(OpenOptions::new().read(true).write(true).open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn lock(&self, dir: &Path) -> io::Result<Box<dyn Guard>> {
        // The directory itself is locked: a lock file could not be created on a full disk, and etcd warns
        // about files that it does not know.
        Ok(Box::new(Locked::new(File::open(dir)?)?))
    }
}

impl DiskFile for File {
    fn into_file(self: Box<Self>) -> Option<File> {
        Some(*self)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        File::sync_data(self)
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        // If the disk has too little space, ext4 fails but keeps the part that it could reserve, which leaves
        // the disk full. The database needs that space, so the file is cut back to its former length.
        let before = self.metadata()?.len();
        platform::preallocate(self, size).inspect_err(|_| _ = File::set_len(self, before))
    }

    fn set_len(&self, size: u64) -> io::Result<()> {
        File::set_len(self, size)
    }

    fn claim(&self) -> io::Result<()> {
        // etcd holds a byte-range lock (`fcntl`) on each of its segments. Such a lock does not conflict with
        // `flock`, so a byte-range lock is taken here too.
        let lock = || rustix::fs::fcntl_lock(self, rustix::fs::FlockOperation::NonBlockingLockExclusive);
        match rustix::io::retry_on_intr(lock) {
            Ok(()) => Ok(()),
            Err(rustix::io::Errno::ACCESS | rustix::io::Errno::AGAIN) => {
                Err(io::ErrorKind::WouldBlock.into())
            }
            Err(e) => Err(e.into()),
        }
    }

    fn expect_small_writes(&self) {
        platform::advise(self, platform::Advice::DontNeed);
        platform::advise(self, platform::Advice::Random);
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        let open = self.metadata()?;
        let named = path.metadata()?;
        Ok((open.dev(), open.ino()) == (named.dev(), named.ino()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_lock_ends_with_its_guard_while_another_process_has_the_file_open() {
        let directory = tempfile::tempdir().unwrap();
        let locked = Locked::new(File::open(directory.path()).unwrap()).unwrap();
        // What a process gets that is started now.
        let inherited = locked.0.try_clone().unwrap();
        let refused = RealDisk.lock(directory.path()).err().unwrap();
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);
        drop(locked);
        drop(RealDisk.lock(directory.path()).unwrap());
        drop(inherited);
    }
}
