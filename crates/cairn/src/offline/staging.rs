//! Directories that are built under another name and renamed when complete.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use ctl::cleanup::{self, Unfinished, remove, uninterrupted};
use datadir::{DataDir, FileSystem as _, Local, StateFile};
use wal::{Disk as _, Guard, RealDisk};

use super::error::Error;
use super::temporary;

/// The suffix of directories under construction.
const BUILDING: &str = ".restoring";

/// The suffix of the directory in which a state is rebuilt from scheduled backups.
const DOWNLOADING: &str = ".downloading";

/// A directory under construction. It is removed when dropped before its renaming. A signal leaves it empty, for [`check_no_restore`].
pub(crate) struct Staging {
    dir: Unfinished,
    /// Whether an earlier attempt had left it.
    was_left: bool,
    _lock: Box<dyn Guard>,
}

impl Staging {
    /// Creates a directory in which `target` is built.
    pub(crate) fn building(target: &Path) -> Result<Staging, Error> {
        Staging::at(target, BUILDING)
    }

    /// Creates a directory for scratch files on the file system of a new data directory.
    pub(crate) fn scratch(data_dir: &Path) -> Result<Staging, Error> {
        Staging::at(data_dir, DOWNLOADING)
    }

    /// Creates it beside `target`, or within an existing one, which may be a mount point. Removes the remains of an earlier attempt.
    fn at(target: &Path, suffix: &str) -> Result<Staging, Error> {
        let path = if target.exists() { target.join(suffix) } else { with_suffix(target, suffix) };
        let was_left = path.exists();
        make_dir(&path)?;
        let lock = RealDisk.lock(&path).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => Error::InUse(path.clone()),
            _ => Error::Io("lock", path.clone(), error),
        })?;
        cleanup::empty(&path).map_err(Error::io("unlink", &path))?;
        Ok(Staging { dir: Unfinished::marker(path), was_left, _lock: lock })
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Removes what was built. The record of an earlier interruption stays.
    pub(crate) fn abandon(self) {
        if self.was_left && cleanup::empty(self.path()).is_ok() {
            self.dir.keep();
        }
    }

    /// Moves the new member to `place`, and syncs. `log` has the present and the final name of a WAL that moves separately.
    pub(crate) fn publish(self, place: &DataDir, log: Option<(PathBuf, PathBuf)>) -> Result<(), Error> {
        let is_whole = !self.path().starts_with(place.root());
        uninterrupted(|| {
            // The log comes first, since the directory of the store records an interruption: see `finish_restore`.
            let mut published = Published::default();
            if let Some((built, dir)) = log {
                published.add(&built, &dir)?;
                own_log(place, &dir)?;
            }
            let moved =
                if is_whole { rename(self.path(), place.root()) } else { move_member(self.path(), place) };
            moved.map(|()| published.keep())
        })?;
        if is_whole {
            self.dir.keep();
        }
        Ok(())
    }
}

/// Finishes a restore that has crashed between moving its WAL and moving its store. Both were complete and durable by then.
pub(crate) fn finish_restore(place: &DataDir) -> Result<(), Error> {
    for built in places(place.root(), BUILDING) {
        if !place.has_database()
            && server::is_log_bound(&DataDir::new(&built, Some(place.wal())))
            && let Ok(_lock) = RealDisk.lock(&built)
        {
            tracing::info!(path = %built.display(), "finishing an interrupted restore");
            make_dir(place.root())?;
            sync_above(place.root())?;
            own_log(place, place.wal())?;
            sync_dir(place.wal())?;
            move_member(&built, place)?;
            let remains = [places(place.root(), DOWNLOADING), places(place.wal(), BUILDING)];
            for path in remains.iter().flatten().chain([&built]) {
                let _ = remove(path);
            }
        }
    }
    Ok(())
}

/// Moves a new member into an existing data directory.
fn move_member(built: &Path, place: &DataDir) -> Result<(), Error> {
    // The restored member has the IDs of the former one, and must not continue its repair.
    place.remove(StateFile::RepairInProgress)?;
    rename(&built.join("member"), place.member())
}

/// Gives a separate WAL its owner. A new disk belongs to root, and either directory may be one.
fn own_log(place: &DataDir, log: &Path) -> Result<(), Error> {
    let has_user = |dir: &&Path| dir.metadata().is_ok_and(|found| found.uid() != 0);
    [place.root(), log].into_iter().find(has_user).map_or(Ok(()), |model| own_as(model, &resolve(log)?))
}

/// Where the [`Staging`] of `target` may be.
fn places(target: &Path, suffix: &str) -> [PathBuf; 2] {
    [target.join(suffix), with_suffix(target, suffix)]
}

/// The files and directories that have their final names. They are removed when this is dropped, unless they are kept.
#[derive(Default)]
struct Published(Vec<PathBuf>);

impl Published {
    /// Renames the directory `from`. An existing `to` may be a mount point, so it gets the contents instead.
    fn add(&mut self, from: &Path, to: &Path) -> Result<(), Error> {
        if !to.is_dir() {
            return rename(from, to).map(|()| self.0.push(to.to_owned()));
        }
        let names = RealDisk.list(from).map_err(Error::io("open", from))?;
        names.iter().try_for_each(|name| self.add(&from.join(name), &to.join(name)))
    }

    fn keep(mut self) {
        self.0.clear();
    }
}

impl Drop for Published {
    fn drop(&mut self) {
        for path in &self.0 {
            let _ = remove(path);
        }
    }
}

/// True if a member can be restored to `dir`: it does not exist, or has only what Cairn leaves beside `member`, and the way
/// to a separate `wal`, which is a resolved path.
pub(crate) fn is_free(dir: &Path, wal: Option<&Path>) -> bool {
    match fs::read_dir(dir) {
        // The next restore removes the remains of an earlier one. A new ext4 volume is not empty.
        Ok(mut entries) => entries.all(|entry| {
            entry.is_ok_and(|entry| {
                let name = entry.file_name();
                let name = name.to_string_lossy();
                let leads_to = |wal: &Path| resolve(&entry.path()).is_ok_and(|path| wal.starts_with(path));
                [BUILDING, DOWNLOADING, "lost+found"].contains(&&*name)
                    || name.starts_with(temporary::PREFIX)
                    || DataDir::is_leftover(&name)
                    || (name != "member" && wal.is_some_and(leads_to))
            })
        }),
        Err(error) => error.kind() == io::ErrorKind::NotFound && !dir.is_symlink(),
    }
}

/// Checks that a new member may be created in `dir`.
///
/// # Errors
/// A restore to it is running or was interrupted. A new member would serve an empty state in place of the restored one.
pub(crate) fn check_no_restore(dir: &Path) -> Result<(), String> {
    let mut remains = [BUILDING, DOWNLOADING].into_iter().flat_map(|name| places(dir, name));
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

fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to).map_err(Error::io("rename", from))?;
    sync_above(to)
}

fn sync_above(path: &Path) -> Result<(), Error> {
    let above = path.parent().filter(|above| !above.as_os_str().is_empty());
    sync_dir(above.unwrap_or(Path::new(".")))
}
