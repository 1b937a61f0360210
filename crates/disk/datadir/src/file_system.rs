//! The file system operations that a data directory needs beyond those of the WAL, and their implementation
//! on this machine.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, lchown, symlink};
use std::path::{Component, Path, PathBuf};

use backend::Storage;
use platform::SpaceGuard;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use rustix::process::geteuid;
use wal::{Disk, DiskFile, Guard, Locked, RealDisk};

/// What a name in a directory stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A file of this size.
    File(u64),
    /// A directory.
    Directory,
    /// A symbolic link to this path.
    Link(PathBuf),
}

/// A [`Disk`] with directories and links. [`Disk::rename`] also moves files and directories to other
/// directories; overlayfs returns `CrossesDevices` for a directory of a lower layer. A change of a name is
/// durable only after [`Disk::sync_dir`].
pub trait FileSystem: Disk {
    /// The contents of a file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;
    /// Opens a file that may be large, or read-only.
    fn open_to_read(&self, path: &Path) -> io::Result<Box<dyn ReadSeek>>;
    /// Reads at most `length` bytes from the beginning of a file.
    fn read_start(&self, path: &Path, length: usize) -> io::Result<Vec<u8>> {
        let mut start = Vec::new();
        self.open_to_read(path)?.take(length as u64).read_to_end(&mut start).map(|_| start)
    }
    /// Creates a file that only its owner can read, and checks that the disk has room for `bytes`. A later
    /// write to the file fails if it would leave the disk nearly full.
    fn create_large(&self, path: &Path, bytes: u64) -> io::Result<Box<dyn LargeFile>>;
    /// Fails if the disk of `dir` has less free space than a member needs for its next writes.
    fn check_reserve(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }
    /// Takes the lock that etcd takes on its database; `WouldBlock` if another process has it.
    fn lock_file(&self, path: &Path) -> io::Result<Box<dyn Guard>>;
    /// Where the backend stores the database at `path`: a real file, or a simulated one.
    fn storage(&self, path: &Path) -> io::Result<Storage>;
    /// The options of a WAL on this file system.
    fn wal_options(&self) -> wal::Options {
        wal::Options::default()
    }
    /// Creates the hard link `name` to `file`. `name` must not exist.
    fn hard_link(&self, file: &Path, name: &Path) -> io::Result<()>;
    /// True if both paths lead to one file.
    fn is_same_file(&self, one: &Path, other: &Path) -> bool {
        one == other
    }
    /// The kind of the file at `path`. If its last component is a symbolic link, the link is not followed.
    fn kind(&self, path: &Path) -> io::Result<Kind>;
    /// The absolute form of a path that need not exist, without links and `..`.
    fn resolve(&self, path: &Path) -> io::Result<PathBuf>;
    /// Creates a directory that only its owner can read, and its missing parents.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Creates a symbolic link to `target`.
    fn link(&self, target: &Path, path: &Path) -> io::Result<()>;
    /// Exchanges two names atomically; `Unsupported` if the file system cannot.
    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()>;
    /// Removes a directory with its contents.
    fn remove_all(&self, dir: &Path) -> io::Result<()>;
    /// Copies a file, a link or a directory, with its mode and owner. A file's data are copied and synced; a
    /// directory is copied without its entries.
    fn copy(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Gives `dir` and everything in it the owner of `model`, since root may work on the member of a service
    /// that runs as another user.
    fn own_as(&self, model: &Path, dir: &Path) -> io::Result<()>;
    /// False if `path` is known to belong to another user than root.
    fn belongs_to_root(&self, _path: &Path) -> bool {
        true
    }
    /// True if both directories exist, on different mounts.
    fn are_mounted_apart(&self, _one: &Path, _other: &Path) -> bool {
        false
    }
}

/// A file that is open for reading.
pub trait ReadSeek: Read + Seek + Send {}

impl<T: Read + Seek + Send> ReadSeek for T {}

/// A file that is being written.
pub trait LargeFile: Write + Seek + Send {
    /// Makes its contents durable.
    fn sync(&self) -> io::Result<()>;
}

impl LargeFile for SpaceGuard {
    fn sync(&self) -> io::Result<()> {
        self.file().sync_all()
    }
}

/// The file system of this machine.
#[derive(Clone, Copy, Debug)]
pub struct Local {
    syncs: bool,
}

impl Local {
    /// The normal file system, on which syncs reach the disk.
    pub const SYNCED: Local = Local { syncs: true };
    /// For `--unsafe-no-fsync`: syncs do nothing, so the last changes are lost if the machine crashes.
    pub const UNSYNCED: Local = Local { syncs: false };

    fn wrap(self, file: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        if self.syncs { file } else { Box::new(UnsyncedFile(file)) }
    }
}

impl FileSystem for Local {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Box<dyn ReadSeek>> {
        Ok(Box::new(File::open(path)?))
    }

    fn create_large(&self, path: &Path, bytes: u64) -> io::Result<Box<dyn LargeFile>> {
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(path)?;
        let guard = SpaceGuard::new(file);
        guard.check_room(bytes)?;
        Ok(Box::new(guard))
    }

    fn check_reserve(&self, dir: &Path) -> io::Result<()> {
        SpaceGuard::leaving(File::open(dir)?, SpaceGuard::RESERVE).check_room(0)
    }

    fn lock_file(&self, path: &Path) -> io::Result<Box<dyn Guard>> {
        // NFS grants the lock only for a file that is open for writing.
        Ok(Box::new(Locked::new(File::options().read(true).write(true).open(path)?)?))
    }

    fn storage(&self, path: &Path) -> io::Result<Storage> {
        Ok(Storage::File(path.to_owned()))
    }

    fn hard_link(&self, file: &Path, name: &Path) -> io::Result<()> {
        fs::hard_link(file, name)
    }

    fn is_same_file(&self, one: &Path, other: &Path) -> bool {
        let id = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
        id(one).is_some_and(|one| id(other) == Some(one))
    }

    fn kind(&self, path: &Path) -> io::Result<Kind> {
        Ok(match path.symlink_metadata()? {
            found if found.is_dir() => Kind::Directory,
            found if found.is_symlink() => Kind::Link(fs::read_link(path)?),
            found => Kind::File(found.len()),
        })
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let mut resolved = PathBuf::new();
        for component in std::path::absolute(path)?.components() {
            if component == Component::ParentDir {
                resolved.pop();
            } else {
                resolved.push(component);
                resolved = resolved.canonicalize().unwrap_or(resolved);
            }
        }
        Ok(resolved)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        dir.parent().map_or(Ok(()), fs::create_dir_all)?;
        DirBuilder::new().recursive(true).mode(0o700).create(dir)
    }

    fn link(&self, target: &Path, path: &Path) -> io::Result<()> {
        symlink(target, path)
    }

    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()> {
        renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE).map_err(|errno| match errno {
            Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP => io::ErrorKind::Unsupported.into(),
            errno => errno.into(),
        })
    }

    fn are_mounted_apart(&self, one: &Path, other: &Path) -> bool {
        // Device numbers do not reveal a bind mount. But Linux refuses a rename across mounts before it
        // checks that the file exists, so renaming a missing file tests this without any effect.
        let renamed = fs::rename(one.join(".no-such-file"), other.join(".no-such-file"));
        renamed.is_err_and(|error| error.kind() == io::ErrorKind::CrossesDevices)
    }

    fn belongs_to_root(&self, path: &Path) -> bool {
        !path.metadata().is_ok_and(|found| found.uid() != 0)
    }

    fn remove_all(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir_all(dir)
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        let original = from.symlink_metadata()?;
        match self.kind(from)? {
            Kind::File(_) => fs::copy(from, to).and_then(|_| File::open(to)?.sync_all())?,
            Kind::Directory => {
                fs::create_dir(to).and_then(|()| fs::set_permissions(to, original.permissions()))?
            }
            Kind::Link(target) => symlink(target, to)?,
        }
        if geteuid().is_root() { lchown(to, Some(original.uid()), Some(original.gid())) } else { Ok(()) }
    }

    fn own_as(&self, model: &Path, dir: &Path) -> io::Result<()> {
        let owner = model.metadata().map(|model| (model.uid(), model.gid()))?;
        // Only root can change owners, so for other users there is nothing to do.
        let mut left = Vec::from_iter(geteuid().is_root().then(|| dir.to_owned()));
        while let Some(path) = left.pop() {
            let found = path.symlink_metadata()?;
            if (found.uid(), found.gid()) != owner {
                lchown(&path, Some(owner.0), Some(owner.1))?;
            }
            if found.is_dir() {
                left.extend(self.list(&path)?.into_iter().map(|name| path.join(name)));
            }
        }
        Ok(())
    }
}

impl Disk for Local {
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.create_dir(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(self.wrap(RealDisk.create(path)?))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(self.wrap(RealDisk.open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if self.syncs { RealDisk.sync_dir(dir) } else { Ok(()) }
    }

    fn lock(&self, dir: &Path) -> io::Result<Box<dyn Guard>> {
        let guard = RealDisk.lock(dir)?;
        Ok(if self.syncs { guard } else { Box::new(UnsyncedGuard(guard)) })
    }
}

/// Holds the lock on a directory, and skips the syncs of that directory.
struct UnsyncedGuard(#[expect(dead_code, reason = "kept for as long as the lock lasts")] Box<dyn Guard>);

impl Guard for UnsyncedGuard {}

/// A file whose syncs do nothing.
struct UnsyncedFile(Box<dyn DiskFile>);

impl DiskFile for UnsyncedFile {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_at(buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        self.0.allocate(size)
    }

    fn set_len(&self, size: u64) -> io::Result<()> {
        self.0.set_len(size)
    }

    fn claim(&self) -> io::Result<()> {
        self.0.claim()
    }

    fn expect_small_writes(&self) {
        self.0.expect_small_writes();
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        self.0.is_at(path)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_copy_keeps_its_kind_contents_mode_and_owner() -> io::Result<()> {
        let temporary = tempfile::tempdir()?;
        let [file, directory, link] = ["file", "directory", "link"].map(|name| temporary.path().join(name));
        fs::write(&file, "data")?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600))?;
        DirBuilder::new().mode(0o700).create(&directory)?;
        symlink("file", &link)?;
        let describe = |path: &Path| {
            let about = path.symlink_metadata()?;
            io::Result::Ok((
                Local::SYNCED.kind(path)?,
                fs::read(path).ok(),
                about.mode(),
                about.uid(),
                about.gid(),
            ))
        };
        for (owner, from) in (1..).zip([file, directory, link]) {
            if geteuid().is_root() {
                lchown(&from, Some(owner), Some(owner + 10))?;
            }
            let to = from.with_extension("copy");
            Local::SYNCED.copy(&from, &to)?;
            assert_eq!(describe(&to)?, describe(&from)?);
        }
        Ok(())
    }
}
