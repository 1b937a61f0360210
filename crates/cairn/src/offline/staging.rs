//! Directories that are built under another name and renamed when complete.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use datadir::{DataDir, FileSystem as _, Local};
use wal::{Disk as _, Guard, RealDisk};

use super::error::Error;

/// The suffix of directories under construction.
const BUILDING: &str = ".restoring";

/// The suffix of the directory in which a state is rebuilt from scheduled backups.
const DOWNLOADING: &str = ".downloading";

/// A directory under construction. It is removed when dropped before its renaming.
pub(crate) struct Staging {
    path: PathBuf,
    keep: bool,
    _lock: Box<dyn Guard>,
}

impl Staging {
    /// Creates a directory beside `target`, on the same file system. Removes the remains of an earlier attempt.
    pub(crate) fn beside(target: &Path) -> Result<Staging, Error> {
        Staging::at(with_suffix(target, BUILDING))
    }

    /// Creates a directory for scratch files on the file system of a new data directory. If that exists, it may be a volume
    /// whose parent is read-only, so the files go inside it.
    pub(crate) fn scratch(data_dir: &Path) -> Result<Staging, Error> {
        Staging::at(if data_dir.exists() {
            data_dir.join(DOWNLOADING)
        } else {
            with_suffix(data_dir, DOWNLOADING)
        })
    }

    /// Creates a directory within `dir`.
    pub(crate) fn within(dir: &Path) -> Result<Staging, Error> {
        Staging::at(dir.join(BUILDING))
    }

    fn at(path: PathBuf) -> Result<Staging, Error> {
        make_dir(&path)?;
        let lock = RealDisk.lock(&path).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => Error::InUse(path.clone()),
            _ => Error::Io("lock", path.clone(), error),
        })?;
        for entry in fs::read_dir(&path).map_err(Error::io("open", &path))? {
            let entry = entry.map_err(Error::io("open", &path))?.path();
            let removed = if entry.is_dir() { fs::remove_dir_all(&entry) } else { fs::remove_file(&entry) };
            removed.map_err(Error::io("unlink", &entry))?;
        }
        Ok(Staging { path, keep: false, _lock: lock })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Renames the directory, or `part` of it, to `target`, and syncs.
    pub(crate) fn publish(mut self, part: Option<&str>, target: &Path) -> Result<(), Error> {
        match part {
            Some(part) => rename(&self.path.join(part), target),
            None => rename(&self.path, target).inspect(|()| self.keep = true),
        }
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if !self.keep {
            // The next attempt removes what is left.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// Removes a path when dropped, unless it is kept.
pub(crate) struct RemoveOnDrop<'a>(Option<&'a Path>);

impl<'a> RemoveOnDrop<'a> {
    pub(crate) fn new(path: &'a Path) -> Self {
        RemoveOnDrop(Some(path))
    }

    /// Keeps the path.
    pub(crate) fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for RemoveOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(path) = self.0 {
            let _ = fs::remove_dir_all(path);
        }
    }
}

/// True if a member can be restored to `dir`: it does not exist, or has only what Cairn leaves beside `member`.
pub(crate) fn is_free(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        // The next restore removes the remains of an earlier one. A new ext4 volume is not empty.
        Ok(mut entries) => entries.all(|entry| {
            entry.is_ok_and(|entry| {
                let name = entry.file_name();
                let name = name.to_string_lossy();
                [BUILDING, DOWNLOADING, "lost+found"].contains(&&*name) || DataDir::is_leftover(&name)
            })
        }),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Checks that a new member may be created in `dir`.
///
/// # Errors
/// A restore to it is running or was interrupted. A new member would serve an empty state in place of the restored one.
pub(crate) fn check_no_restore(dir: &Path) -> Result<(), String> {
    let mut remains =
        [BUILDING, DOWNLOADING].into_iter().flat_map(|name| [dir.join(name), with_suffix(dir, name)]);
    remains.find(|path| path.is_dir()).map_or(Ok(()), |path| {
        Err(format!(
            "a restore to {} is running or was interrupted. Wait for it or run it again; to start without the restored data, \
             remove {}",
            dir.display(),
            path.display()
        ))
    })
}

/// Creates a directory that only its owner can read, and its missing parents.
pub(crate) fn make_dir(dir: &Path) -> Result<(), Error> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(Error::io("mkdir", dir))
}

pub(crate) fn sync_dir(dir: &Path) -> Result<(), Error> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(Error::io("sync", dir))
}

/// The absolute form of a path that need not exist, without symbolic links and `..`.
pub(crate) fn resolve(path: &Path) -> Result<PathBuf, Error> {
    Local::SYNCED.resolve(path).map_err(Error::io("stat", path))
}

/// Gives a new directory and everything in it the owner of `model`.
pub(crate) fn own_as(model: &Path, dir: &Path) -> Result<(), Error> {
    Local::SYNCED.own_as(model, dir).map_err(Error::io("chown", dir))
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_os_string();
    name.push(suffix);
    path.with_file_name(name)
}

pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to).map_err(Error::io("rename", from))?;
    let above = to.parent().filter(|above| !above.as_os_str().is_empty());
    sync_dir(above.unwrap_or(Path::new(".")))
}
