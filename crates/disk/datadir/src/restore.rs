//! Puts a restored member into a data directory that has none.
//!
//! The member is built in `DATA/.restoring`, or in `DATA.restoring` if the data directory does not exist. A
//! WAL that is outside of the data directory, or on another disk that is mounted within the data directory,
//! is built in the same way in or beside the WAL's own directory. These temporary directories are the
//! *working directories* ([`Workspace`]).
//!
//! A restore uses and removes only working directories that [a restore has created](DataDir::is_workspace).
//! If another file already has the name of a working directory, the restore uses that name with `-cairn`
//! appended.
//!
//! The *commit* is the step from which on a restore is finished after a crash. It is the move of the WAL, or
//! the move of `member` if the WAL is within `member`.
//!
//! | step | after a crash |
//! |---|---|
//! | build and sync | no new member starts, until a restore is repeated or the operator removes that directory |
//! | move the WAL, unless it is within `member` | [`DataDir::recover`] continues |
//! | move `member` | [`DataDir::recover`] removes the working directories |

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use wal::Guard;

use crate::state::files::StateFile;
use crate::{DataDir, Error, Kind, found};

/// The suffix of directories under construction.
const BUILDING: &str = ".restoring";

/// The suffix of the directory in which a state is rebuilt from scheduled backups.
const DOWNLOADING: &str = ".downloading";

/// The endings that are appended to either suffix to find a free name, in the order of preference.
const ENDINGS: [&str; 2] = ["", "-cairn"];

/// The empty file that distinguishes a working directory from an operator's directory of that name. It is
/// created first, and removed last.
const MARKER: &str = ".cairn-workspace";

/// The only segment of a restored WAL.
const FIRST_SEGMENT: &str = "0000000000000000-0000000000000000.wal";

/// A locked working directory of a restore. Dropping this value removes the directory. But a directory that
/// an earlier, interrupted restore has left is only emptied, so that it keeps a new member from starting
/// until a restore succeeds.
pub struct Workspace {
    /// The data directory that is being restored.
    place: DataDir,
    path: PathBuf,
    /// True if an earlier restore has left this directory.
    was_left: bool,
    _lock: Box<dyn Guard>,
}

impl Workspace {
    /// Creates the working directory within `target` if that exists, since it may be a mount point, and
    /// otherwise beside it. Removes the files of an earlier attempt.
    fn new(place: &DataDir, target: &Path, suffix: &str) -> Result<Workspace, Error> {
        let [within, beside] = workspaces(target, suffix);
        let (path, was_left) = place.choose(if place.size(target)?.is_some() { within } else { beside })?;
        place.create_all(&path)?;
        let _lock = place.fs.lock(&path).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => Error::InUse(path.clone()),
            _ => Error::Io("lock", path.clone(), error),
        })?;
        place.empty(&path)?;
        let marker = path.join(MARKER);
        let workspace = Workspace { place: place.clone(), path, was_left, _lock };
        place.fs.create(&marker).map_err(Error::io("create", &marker))?;
        place.sync(&workspace.path)?;
        Ok(workspace)
    }

    /// The path of the working directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Empties the working directory at `path` on this machine, for a process that exits without dropping its
    /// `Workspace`.
    pub fn abandon(path: &Path) -> std::io::Result<()> {
        Ok(DataDir::new(path, None).empty(path)?)
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        // After a failure, the next restore or start removes what is left.
        let _ = match self.place.is_committed_in(&self.path) {
            Ok(false) if self.was_left && !self.place.has_database() => self.place.empty(&self.path),
            Ok(false) => self.place.remove_workspace(&self.path),
            Ok(true) | Err(_) => Ok(()),
        };
    }
}

/// A restored member under construction.
pub struct Restoring {
    new: DataDir,
    /// The present and the final path of the directory with the WAL, which is moved before `member`. `None`
    /// if the WAL is within `member`.
    wal: Option<(PathBuf, PathBuf)>,
    /// The working directory for `member`, and then the one for a separate WAL, if any.
    workspaces: Vec<Workspace>,
}

impl Restoring {
    /// The directory of the new member. The caller must sync the files that it creates there, and write the
    /// [log ID](crate::Identity::log_id) that binds the WAL to the member.
    pub fn dir(&self) -> &DataDir {
        &self.new
    }

    /// The working directories that contain the new member's files.
    pub fn workspaces(&self) -> &[Workspace] {
        &self.workspaces
    }

    /// Puts the restored member in place, durably. If this fails, [`DataDir::recover`] leaves the whole
    /// member or none.
    pub fn commit(&self) -> Result<(), Error> {
        let place = &self.workspaces[0].place;
        self.new.update(|state| state.deployment.is_named_by_restore = true)?;
        if place.exists(&place.root)? {
            place.own_as(&place.root, &self.new.root)?;
        }
        self.workspaces.iter().try_for_each(|workspace| place.sync_tree(&workspace.path))?;
        if let Some((built, dir)) = &self.wal {
            place.create_all(&place.root)?;
            place.move_into(built, dir)?;
        }
        place.move_restored(&self.new.root)
    }
}

impl DataDir {
    /// Begins to build a restored member. The caller has checked that this directory has no member.
    pub fn stage_restore(&self) -> Result<Restoring, Error> {
        let root = self.resolve(&self.root)?;
        let wal = self.resolve(&self.wal)?;
        // If the WAL is within the data directory: its relative path, and the first component of that path.
        let inside = wal.strip_prefix(&root).ok().and_then(|path| Some((path, path.iter().next()?)));
        let mut workspaces = vec![Workspace::new(self, &self.root, BUILDING)?];
        let built = workspaces[0].path.clone();
        let (new_wal, moved) = match inside {
            Some((path, top)) if top == "member" => (built.join(path), None),
            // The WAL can be built with the member and renamed only if its top directory does not exist yet.
            // An existing one may be the mount point of another disk.
            Some((path, top)) if !self.exists(&root.join(top))? => {
                (built.join(path), Some((built.join(top), self.root.join(top))))
            }
            _ => {
                workspaces.push(Workspace::new(self, &self.wal, BUILDING)?);
                let new_wal = workspaces[1].path.join("wal");
                (new_wal.clone(), Some((new_wal, self.wal.clone())))
            }
        };
        let new = DataDir { member: built.join("member"), root: built, wal: new_wal, fs: self.fs.clone() };
        self.create_dir(&new.member)?;
        self.create_all(new.wal.parent().unwrap_or(&new.root))?;
        Ok(Restoring { new, wal: moved, workspaces })
    }

    /// Creates a directory for the scratch files of a restore, on the file system of the new member.
    pub fn restore_scratch(&self) -> Result<Workspace, Error> {
        Workspace::new(self, &self.root, DOWNLOADING)
    }

    /// The working directory of a restore that is running or was interrupted.
    pub fn unfinished_restore(&self) -> Option<PathBuf> {
        let all = [BUILDING, DOWNLOADING].into_iter().flat_map(|suffix| workspaces(&self.root, suffix));
        // Two more kinds of directory count as an unfinished restore. One is a directory that cannot be read,
        // since root may have run the restore for a service's user. The other contains `member` but no marker
        // file, since that `member` may also have been restored for this data directory.
        all.flatten()
            .filter(|path| self.is_directory(path))
            .find(|path| self.is_workspace(path).unwrap_or(true) || self.is_directory(&path.join("member")))
    }

    /// Finishes a restore that was interrupted after its commit.
    pub(crate) fn recover_restore(&self) -> Result<(), Error> {
        for built in workspaces(&self.root, BUILDING).into_iter().flatten() {
            if self.is_directory(&built)
                && self.is_committed_in(&built).unwrap_or(false)
                && let Ok(_lock) = self.fs.lock(&built)
            {
                tracing::info!(path = %built.display(), "finishing an interrupted restore");
                self.move_restored(&built)?;
            }
        }
        if self.contents()?.is_restored {
            // A process that was killed may have left its last rename unsynced.
            self.sync(&self.root)?;
            self.remove_workspaces();
        }
        Ok(())
    }

    /// True if the restore in `built` has committed: this data directory has the WAL with that restore's log
    /// ID, and no database yet. The WAL may belong to another member, so it is only read.
    fn is_committed_in(&self, built: &Path) -> Result<bool, Error> {
        let Some(id) = self.with_member(built.join("member")).log_id()? else { return Ok(false) };
        let segment = self.wal.join(FIRST_SEGMENT);
        let mut start = [0; 512];
        let read = found(self.fs.open(&segment).and_then(|file| file.read_at(&mut start, 0)));
        // The log ID is in the WAL's metadata record, near the start of the first segment.
        Ok(read.map_err(Error::io("read", &segment))?.is_some()
            && start.windows(8).any(|bytes| bytes == id.to_le_bytes())
            && self.size(&self.database())?.is_none())
    }

    /// Moves the restored `member` into place. This is the last step of a restore, and can be repeated.
    fn move_restored(&self, built: &Path) -> Result<(), Error> {
        self.create_all(&self.root)?;
        self.sync_name(&self.root)?;
        if self.exists(&self.wal)? {
            // Either the data directory or the WAL's directory may be a new mount that belongs to root. The
            // WAL gets the owner of the first of the two that does not belong to root, since that owner is
            // the service's user.
            if let Some(model) = [&self.root, &self.wal].into_iter().find(|dir| !self.fs.belongs_to_root(dir))
            {
                self.own_as(model, &self.resolve(&self.wal)?)?;
            }
            // A process that was killed may have left the move of the WAL unsynced.
            self.sync(&self.wal)?;
            self.sync_name(&self.wal)?;
            self.sync(&self.root)?;
        }
        // The restored member has the IDs of the member that was here before, but must not continue a repair
        // of that earlier member.
        self.remove_file(&self.path(StateFile::RepairInProgress))?;
        self.rename(&built.join("member"), &self.member)?;
        self.remove_workspaces();
        Ok(())
    }

    /// Removes the working directories that no restore has locked. Errors are ignored, since a leftover harms
    /// no member.
    fn remove_workspaces(&self) {
        for (target, suffix) in [(&self.root, BUILDING), (&self.root, DOWNLOADING), (&self.wal, BUILDING)] {
            let paths = workspaces(target, suffix).into_iter().flatten();
            for path in paths.filter(|path| self.is_workspace(path).unwrap_or(false)) {
                let _ = self.fs.lock(&path).map(|_lock| self.remove_workspace(&path));
            }
        }
    }

    fn remove_workspace(&self, dir: &Path) -> Result<(), Error> {
        self.empty(dir)?;
        self.remove_all(dir)
    }

    /// True for a directory that has the marker file, or is empty, as it is just before the marker is created
    /// and after it is removed. False for a link.
    fn is_workspace(&self, path: &Path) -> Result<bool, Error> {
        if !self.is_directory(path) {
            return Ok(false);
        }
        let names = self.list(path)?;
        Ok(names.is_empty() || names.iter().any(|name| name == MARKER))
    }

    fn is_directory(&self, path: &Path) -> bool {
        matches!(self.kind(path), Ok(Some(Kind::Directory)))
    }

    /// Chooses the path of a working directory: one that an earlier restore has left (with `true`), or else a
    /// free one (with `false`).
    fn choose(&self, paths: [PathBuf; 2]) -> Result<(PathBuf, bool), Error> {
        if let Some(left) = paths.iter().find(|path| self.is_workspace(path).unwrap_or(false)) {
            return Ok((left.clone(), true));
        }
        for path in &paths {
            if !self.exists(path)? {
                return Ok((path.clone(), false));
            }
        }
        let [_, last] = paths;
        let why = "the restore needs this name for its working directory. Rename what is there, and retry";
        Err(Error::Io("mkdir", last, std::io::Error::new(ErrorKind::AlreadyExists, why)))
    }

    /// Renames the directory `from`. An existing `to` may be a mount point, so it gets the contents instead.
    fn move_into(&self, from: &Path, to: &Path) -> Result<(), Error> {
        if self.size(to)?.is_none() {
            return self.rename(from, to);
        }
        self.list(from)?.iter().try_for_each(|name| self.rename(&from.join(name), &to.join(name)))
    }

    /// Removes the contents of a working directory.
    fn empty(&self, dir: &Path) -> Result<(), Error> {
        let remove = |name: &String| {
            let path = dir.join(name);
            match self.kind(&path)? {
                Some(Kind::Directory) => self.remove_all(&path),
                _ => self.fs.remove(&path).map_err(Error::io("remove", &path)).and_then(|()| self.sync(dir)),
            }
        };
        let (marker, others): (Vec<_>, Vec<_>) = self.list(dir)?.into_iter().partition(|name| name == MARKER);
        others.iter().chain(&marker).try_for_each(remove)
    }

    /// Creates a directory with its parents, and makes its name durable.
    fn create_all(&self, dir: &Path) -> Result<(), Error> {
        let missing = Vec::from_iter(dir.ancestors().take_while(|dir| matches!(self.kind(dir), Ok(None))));
        self.fs.create_dir_all(dir).map_err(Error::io("mkdir", dir))?;
        missing.into_iter().try_for_each(|dir| self.sync_parent(dir))
    }

    /// Makes the name of `dir` durable by syncing its parent, since a killed restore may have created `dir`
    /// without that sync. Errors are ignored if the parent cannot be opened or synced, as on a read-only
    /// squashfs root, since the restore cannot have created anything there.
    pub(crate) fn sync_name(&self, dir: &Path) -> Result<(), Error> {
        let harmless = [ErrorKind::PermissionDenied, ErrorKind::InvalidInput, ErrorKind::ReadOnlyFilesystem];
        match self.sync_parent(dir) {
            Err(Error::Io(_, _, error)) if harmless.contains(&error.kind()) => Ok(()),
            synced => synced,
        }
    }
}

/// Where the working directory for `target` may be: the paths within it, and those beside it.
fn workspaces(target: &Path, suffix: &str) -> [[PathBuf; 2]; 2] {
    let names = ENDINGS.map(|ending| format!("{suffix}{ending}"));
    let beside = |name: String| {
        let mut whole = target.file_name().unwrap_or_default().to_os_string();
        whole.push(name);
        target.with_file_name(whole)
    };
    [names.clone().map(|name| target.join(name)), names.map(beside)]
}

/// True if a working directory within its target may have this name.
pub(crate) fn is_working_name(name: &str) -> bool {
    let mut endings = [BUILDING, DOWNLOADING].into_iter().filter_map(|suffix| name.strip_prefix(suffix));
    endings.any(|ending| ENDINGS.contains(&ending))
}
