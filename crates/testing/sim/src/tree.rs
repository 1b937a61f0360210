//! Directories and symbolic links on the simulated disk, which has only files.
//!
//! A directory is a file that names the flat directory with its entries, and a link is a file with its
//! target. So renaming a directory changes one name, which survives a crash or not like any other.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use backend::{Siblings, Storage, Target};
use datadir::{FileSystem, Kind, LargeFile, ReadSeek};
use wal::{Disk as _, DiskFile, Guard};

use crate::Disk;
use crate::crash::Change;
use crate::disk::Call;
use crate::file::Stream;

/// What the contents of directories and links begin with.
const DIRECTORY: &str = "\0directory ";
const LINK: &str = "\0link ";

/// The most bytes of a directory or a link. A longer file is not read to find out its kind.
const LONGEST_ENTRY: u64 = 256;

/// What a file system can do with the directory `member`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renames {
    /// Exchange it with another one, as ext4 can.
    Exchange,
    /// Rename it, as NFS can.
    Plain,
    /// Neither, as overlayfs with a lower layer.
    None,
}

/// A file system on a [`Disk`].
#[derive(Clone, Debug)]
pub struct Tree {
    disk: Disk,
    /// The directories that always exist, and are flat directories of the disk.
    volumes: &'static [&'static str],
    /// What it supports.
    pub renames: Renames,
}

impl Tree {
    /// A file system with these volumes, which need no creation.
    pub fn new(disk: Disk, volumes: &'static [&'static str]) -> Tree {
        Tree { disk, volumes, renames: Renames::Exchange }
    }

    fn is_volume(&self, path: &Path) -> bool {
        self.volumes.iter().any(|volume| Path::new(volume) == path)
    }

    /// The path that follows `prefix` in the entry at `path`.
    fn target(&self, path: &Path, prefix: &str) -> Option<PathBuf> {
        let flat = self.flat(path).ok()?;
        self.disk.stat(&flat).filter(|(_, length)| *length <= LONGEST_ENTRY)?;
        let contents = self.disk.read(&flat)?;
        Some(std::str::from_utf8(&contents).ok()?.strip_prefix(prefix)?.into())
    }

    /// The flat directory with the entries of `dir`.
    fn entries(&self, dir: &Path) -> io::Result<PathBuf> {
        if self.is_volume(dir) {
            return Ok(dir.to_owned());
        }
        match self.target(dir, LINK) {
            Some(target) => self.entries(&target),
            None => self.target(dir, DIRECTORY).ok_or(ErrorKind::NotFound.into()),
        }
    }

    /// The name of `path` on the disk.
    fn flat(&self, path: &Path) -> io::Result<PathBuf> {
        let (dir, name) = path.parent().zip(path.file_name()).ok_or(ErrorKind::NotFound)?;
        Ok(self.entries(dir)?.join(name))
    }

    /// Creates a directory or a link. Its contents are durable before it has a name.
    fn create_entry(&self, path: &Path, contents: impl FnOnce(u64) -> String) -> io::Result<()> {
        // Images of the disk outlive their processes, so no counter of a process is unique.
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let flat = self.flat(path)?;
        if self.disk.stat(&flat).is_some() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        let unnamed = PathBuf::from(format!("/#new/{number}"));
        self.disk.write_whole(&unnamed, contents(number).as_bytes())?;
        self.disk.rename(&unnamed, &flat)
    }
}

impl wal::Disk for Tree {
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(&self.entries(dir)?)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        if self.entries(dir).is_ok() {
            return self.disk.create_dir(dir);
        }
        self.create_entry(dir, |number| format!("{DIRECTORY}/#{number}"))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.disk.create(&self.flat(path)?)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.disk.open(&self.flat(path)?)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        // What a restore builds is in the upper layer.
        if self.renames == Renames::None && from.ends_with("member") && !to.ends_with("member") {
            return Err(ErrorKind::CrossesDevices.into());
        }
        if self.entries(to).is_ok() && !self.list(to)?.is_empty() {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }
        self.disk.rename(&self.flat(from)?, &self.flat(to)?)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(&self.flat(path)?)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_dir(&self.entries(dir)?)
    }

    fn lock(&self, dir: &Path) -> io::Result<Box<dyn Guard>> {
        self.disk.lock(&self.entries(dir)?)
    }
}

impl FileSystem for Tree {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        drop(self.disk.call(Call::Other, true)?);
        self.disk.read(&self.flat(path)?).ok_or(ErrorKind::NotFound.into())
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Box<dyn ReadSeek>> {
        Ok(Box::new(Stream { file: self.open(path)?, at: 0 }))
    }

    fn create_large(&self, path: &Path, _: u64) -> io::Result<Box<dyn LargeFile>> {
        Ok(Box::new(Stream { file: self.create(path)?, at: 0 }))
    }

    fn lock_file(&self, path: &Path) -> io::Result<Box<dyn Guard>> {
        self.disk.lock(&self.flat(path)?)
    }

    fn storage(&self, path: &Path) -> io::Result<Storage> {
        drop(self.disk.call(Call::Other, true)?);
        let siblings = SiblingsOf { tree: self.clone(), database: path.to_owned() };
        Ok(Storage::Replaceable(Box::new(self.disk.storage(&self.flat(path)?)), Box::new(siblings)))
    }

    fn wal_options(&self) -> wal::Options {
        wal::Options { segment_bytes: 4096 }
    }

    fn is_same_file(&self, one: &Path, other: &Path) -> bool {
        let stat = |path: &Path| self.disk.stat(&self.flat(path).ok()?);
        stat(one).is_some_and(|one| stat(other) == Some(one))
    }

    fn hard_link(&self, file: &Path, name: &Path) -> io::Result<()> {
        let file = self.flat(file)?;
        let path = self.flat(name)?;
        let mut state = self.disk.call(Call::Other, true)?;
        let inode = state.inode(&file)?;
        state.change(Change::Create { path, inode });
        Ok(())
    }

    fn kind(&self, path: &Path) -> io::Result<Kind> {
        if self.is_volume(path) {
            return Ok(Kind::Directory);
        }
        drop(self.disk.call(Call::Other, true)?);
        let (_, size) = self.disk.stat(&self.flat(path)?).ok_or(ErrorKind::NotFound)?;
        let link = self.target(path, LINK).map(Kind::Link);
        Ok(link.unwrap_or(if self.entries(path).is_ok() { Kind::Directory } else { Kind::File(size) }))
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let follow = |path: PathBuf| self.target(&path, LINK).unwrap_or(path);
        Ok(path.components().fold(PathBuf::new(), |above, name| follow(above.join(name))))
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        if let Some(parent) = dir.parent().filter(|_| self.entries(dir).is_err()) {
            self.create_dir_all(parent)?;
        }
        self.create_dir(dir)
    }

    fn link(&self, target: &Path, path: &Path) -> io::Result<()> {
        assert!(target.is_absolute(), "relative links are not simulated");
        self.create_entry(path, |_| format!("{LINK}{}", target.display()))
    }

    fn exchange(&self, one: &Path, other: &Path) -> io::Result<()> {
        match self.renames {
            Renames::Exchange => {}
            Renames::Plain => return Err(ErrorKind::Unsupported.into()),
            Renames::None => return Err(ErrorKind::CrossesDevices.into()),
        }
        let one = self.flat(one)?;
        let other = self.flat(other)?;
        let mut state = self.disk.call(Call::Other, true)?;
        let first = state.inode(&one)?;
        let second = state.inode(&other)?;
        state.change(Change::Exchange { path: one, inode: second, other: (other, first) });
        Ok(())
    }

    fn remove_all(&self, dir: &Path) -> io::Result<()> {
        if self.kind(dir)? == Kind::Directory {
            self.list(dir)?.iter().try_for_each(|name| self.remove_all(&dir.join(name)))?;
        }
        self.remove(dir)
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        match self.kind(from)? {
            Kind::Directory => self.create_dir(to),
            Kind::Link(target) => self.link(&target, to),
            Kind::File(_) => {
                let copy = self.create(to)?;
                copy.write_at(&self.read(from)?, 0)?;
                copy.sync_data()
            }
        }
    }

    /// The simulated disk has one user.
    fn own_as(&self, _: &Path, _: &Path) -> io::Result<()> {
        Ok(())
    }
}

/// Creates the file that replaces a database.
#[derive(Debug)]
struct SiblingsOf {
    tree: Tree,
    database: PathBuf,
}

impl Siblings for SiblingsOf {
    fn create(&self) -> io::Result<Target<'static>> {
        let tree = self.tree.clone();
        let database = self.database.clone();
        let new = database.with_extension("redb.installing");
        let medium = Box::new(tree.disk.storage(&tree.flat(&new)?));
        let install = Box::new(move || {
            tree.rename(&new, &database)?;
            tree.sync_dir(database.parent().ok_or(ErrorKind::NotFound)?)
        });
        Ok(Target::Custom { medium, install })
    }
}
