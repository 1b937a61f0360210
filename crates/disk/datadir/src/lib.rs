//! The data directory of a member or a replica.
//!
//! Besides its database and its WAL, a member has small *state files* that record its role, its identity and
//! what has happened to it. They decide whether the member may vote, so each must survive a crash whole, and
//! a damaged file must not be read as another value. Together they are one [`MemberState`]. No other crate
//! names these files, and one table decides what each state [permits](MemberState::permits).
//!
//! ```text
//! DATA/member/cairn.redb    the database
//! DATA/member/wal/          the WAL, unless --wal-dir or a link puts it elsewhere
//! DATA/member/snap/         snapshots in transfer
//! DATA/member/snap/db       a hard link to the database, for scripts that expect etcd's file there
//! DATA/member/NAME          the state files
//! ```
//!
//! Runbooks for etcd move `member` away and expect an empty directory. So nothing is stored beside `member`,
//! except by a [`Replacement`] of it or a restore. [`Listing::contents`] decides what a directory holds.
//!
//! One checksummed superblock would be simpler than separate files, but Cairn's previous release must be able
//! to open the directory after a rollback. So the names and encodings are those of that release.
//!
//! All I/O goes through a [`FileSystem`], so the simulator can cut the power at every step.
//!
//! # Terms
//!
//! - A *replica* copies a cluster from its *sources* without being a member. A *standby* is a replica that is
//!   kept in order to be *promoted* to the first member of a new cluster.
//! - In a *handover*, the old cluster is *fenced* (it refuses writes) and passes all its data to the promoted
//!   replica.
//! - An *incarnation* is a number that distinguishes a cluster from its successors with the same cluster ID.
//! - A *conversion* rewrites etcd's data directory in Cairn's format, and an *export* does the reverse.
//! - A *forced start* is a start with `--force-new-cluster`.
//! - `planted::is` enables a deliberate bug, in test builds only.
//! - A *repair* sets a damaged member's data aside, and lets the member join its cluster again.

mod contents;
mod db_hard_link;
mod file_system;
mod replacement;
mod restore;
mod state;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use backend::{Backend, LogPosition};
use wal::{Disk, Guard};

pub use contents::{Contents, Data, Listing, Presence};
pub use db_hard_link::DbHardLink;
pub use file_system::{FileSystem, Kind, LargeFile, Local, ReadSeek};
pub use replacement::{Kept, Replacement, Staged};
pub use restore::{Restoring, Workspace};
pub use state::files::{Fact, Unreadable};
pub use state::origin::{BackupId, Failover, Origin, Parent};
pub use state::permissions::{Action, Condition, Denied, Explanation};
pub use state::repair::{LastRepair, RepairRecord, RepairStage};
pub use state::replica::{CatchUp, CompetingReplica, LearnedPeers, ReplicaRecord, ReplicaStage, SourceRole};
pub use state::{
    Addresses, Deployment, DirectoryIds, Distrust, HeldRestore, Identity, MemberState, Operations, Outdated,
    Peers, Raise, Role, RoleKind, Standbys,
};

/// The name of Cairn's database in `member`.
const DATABASE: &str = "cairn.redb";
/// The name of etcd's database in `member/snap`.
const ETCD_DATABASE: &str = "db";

/// The reason why an operation on a data directory failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A system call failed: what it was to do, the path, and the error.
    #[error("cannot {0} {path}: {2}", path = .1.display())]
    Io(&'static str, PathBuf, io::Error),
    /// Another process has locked this data directory.
    #[error("data directory {} is in use by another process", .0.display())]
    InUse(PathBuf),
    /// This file fails its checksum or cannot be decoded, or the disk has lost it.
    #[error("{} is damaged", .0.display())]
    Damaged(PathBuf),
}

impl Error {
    /// Returns a closure for `map_err` that adds the failed operation and its path to an I/O error.
    fn io<'a>(doing: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> Error + 'a {
        move |error| Error::Io(doing, path.to_owned(), error)
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        let kind = match &error {
            Error::Io(_, _, cause) => cause.kind(),
            Error::InUse(_) => io::ErrorKind::WouldBlock,
            Error::Damaged(_) => io::ErrorKind::InvalidData,
        };
        io::Error::new(kind, error)
    }
}

/// The paths of a member on a file system. It holds no open file and no cache.
#[derive(Clone)]
pub struct DataDir {
    fs: Arc<dyn FileSystem>,
    root: PathBuf,
    member: PathBuf,
    wal: PathBuf,
}

impl DataDir {
    /// The directory of `--data-dir` and `--wal-dir` on this machine. An empty `wal_dir` counts as not given.
    pub fn new(data_dir: &Path, wal_dir: Option<&Path>) -> DataDir {
        let member = data_dir.join("member");
        let wal = match wal_dir.filter(|dir| !dir.as_os_str().is_empty()) {
            // A name without a directory has an empty parent, which cannot be opened for a sync.
            Some(name) if name.parent() == Some(Path::new("")) => Path::new(".").join(name),
            Some(dir) => dir.to_owned(),
            None => member.join("wal"),
        };
        DataDir { fs: Arc::new(Local::SYNCED), root: data_dir.to_owned(), member, wal }
    }

    /// Returns this directory with the same paths on another file system.
    #[must_use]
    pub fn on(self, fs: impl FileSystem + 'static) -> DataDir {
        self.on_shared(Arc::new(fs))
    }

    /// This directory on a file system that is shared.
    #[must_use]
    pub fn on_shared(self, fs: Arc<dyn FileSystem>) -> DataDir {
        DataDir { fs, ..self }
    }

    /// The file system.
    pub fn file_system(&self) -> &dyn FileSystem {
        &*self.fs
    }

    /// Opens the database, or creates it.
    pub fn open_database(&self, options: backend::Options) -> Result<Backend, backend::Error> {
        self.open_database_at(&self.database(), options)
    }

    /// Opens the database at `path`, which need not be the member's own.
    pub fn open_database_at(
        &self,
        path: &Path,
        options: backend::Options,
    ) -> Result<Backend, backend::Error> {
        let storage = self.fs.storage(path).map_err(|error| backend::Error::Storage(error.to_string()))?;
        Backend::open(storage, options)
    }

    /// Reads how far the database at `path` has applied its log. Returns `None` if the file is not an intact
    /// database of Cairn. The file stays unchanged, and another process may have it open.
    pub fn log_position(&self, path: &Path) -> Result<Option<LogPosition>, Error> {
        let Some(file) = found(self.fs.open_to_read(path)).map_err(Error::io("open", path))? else {
            return Ok(None);
        };
        let file = RefCell::new(file);
        let read_at = |bytes: &mut [u8], at| {
            let mut file = file.borrow_mut();
            file.seek(io::SeekFrom::Start(at))?;
            file.read_exact(bytes)
        };
        match LogPosition::of_file(&read_at) {
            Ok(position) => Ok(Some(position)),
            Err(backend::Error::Storage(error)) => {
                Err(Error::Io("read", path.to_owned(), io::Error::other(error)))
            }
            Err(_) => Ok(None),
        }
    }

    /// True if the database can be read, and has applied entries.
    pub fn has_applied_entries(&self) -> bool {
        matches!(self.log_position(&self.database()), Ok(Some(position)) if position.index > 0)
    }

    /// Returns a copy that uses the given path in place of `DATA/member`, and has its WAL in `wal` below that
    /// path.
    #[must_use]
    pub fn with_member(&self, member: PathBuf) -> DataDir {
        DataDir { wal: member.join("wal"), member, ..self.clone() }
    }

    /// The disk, for the WAL.
    pub fn disk(&self) -> Arc<dyn Disk> {
        self.fs.clone()
    }

    /// `--data-dir`.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The directory `member`.
    pub fn member(&self) -> &Path {
        &self.member
    }

    /// The directory of the WAL.
    pub fn wal(&self) -> &Path {
        &self.wal
    }

    /// Cairn's database.
    pub fn database(&self) -> PathBuf {
        self.member.join(DATABASE)
    }

    /// The directory of snapshots that are sent or received.
    pub fn snapshots(&self) -> PathBuf {
        self.member.join("snap")
    }

    /// etcd's database.
    pub fn etcd_database(&self) -> PathBuf {
        self.snapshots().join(ETCD_DATABASE)
    }

    /// The directory for the restore drill, which restores a backup as a test.
    pub fn drill(&self) -> PathBuf {
        self.member.join("drill")
    }

    /// True if the WAL has a segment, and its directory can be read.
    pub fn has_wal(&self) -> bool {
        self.wal_exists().unwrap_or(false)
    }

    /// Whether the WAL has a segment. Use this where an I/O error must not count as a missing WAL.
    pub fn wal_exists(&self) -> Result<bool, Error> {
        self.has_segments(&self.wal)
    }

    /// True if the WAL has no segment, and nothing suggests that its disk is merely unmounted. The signs of
    /// an unmounted disk are a missing WAL directory outside `member`, or a broken link. A bare mount point
    /// cannot be distinguished from an emptied directory.
    pub fn is_wal_removed(&self) -> Result<bool, Error> {
        // The WAL's disk counts as mounted in two cases: the WAL directory exists, or its path is inside
        // `member` and nothing is there, not even a broken link.
        let is_absent_inside_member = self.wal.starts_with(&self.member) && !self.exists(&self.wal)?;
        let is_mounted = is_absent_inside_member
            || self.size(&self.wal)?.is_some()
            || planted::is("unmounted-wal-empties");
        Ok(is_mounted && !self.has_segments(&self.wal)? && !self.has_segments(&self.member.join("wal"))?)
    }

    /// True if Cairn's database exists, and its directory can be read.
    pub fn has_database(&self) -> bool {
        self.database_exists().unwrap_or(false)
    }

    /// Whether Cairn's database exists. Use this where an I/O error must not count as a missing database.
    pub fn database_exists(&self) -> Result<bool, Error> {
        Ok(self.size(&self.database())?.is_some())
    }

    /// True if etcd's database exists. An empty file, which scripts and release 0.7.0 create, does not count.
    pub fn has_etcd_database(&self) -> bool {
        self.size(&self.etcd_database()).is_ok_and(|size| size > Some(0)) && !self.has_db_hard_link()
    }

    /// True if `member/snap/db` is a database of Cairn. A hard link to the member's own database counts even
    /// if its header is damaged.
    pub fn has_db_hard_link(&self) -> bool {
        self.fs.is_same_file(&self.etcd_database(), &self.database())
            || self.fs.read_start(&self.etcd_database(), 4).is_ok_and(|start| start == b"redb")
    }

    /// Creates the data directory and `member`, if they are missing.
    pub fn create(&self) -> Result<(), Error> {
        self.fs.create_dir_all(&self.root).map_err(Error::io("create", &self.root))?;
        self.create_dir(&self.member)
    }

    /// Creates the directory above that of the WAL, if it is missing.
    pub fn create_wal_parent(&self) -> Result<(), Error> {
        let parent = self.wal.parent().filter(|parent| !matches!(self.size(parent), Ok(Some(_))));
        parent.map_or(Ok(()), |parent| self.fs.create_dir_all(parent).map_err(Error::io("create", parent)))
    }

    /// Removes the segments of the WAL durably, for a replica or a promotion that begins a new one.
    pub fn remove_wal(&self) -> Result<(), Error> {
        let names = self.list(&self.wal)?;
        let mut segments = names.iter().filter(|name| name.ends_with(".wal"));
        segments.try_for_each(|name| self.remove_file(&self.wal.join(name)))
    }

    /// Locks `member` until the guard is dropped. Every process that runs, converts or replaces a member
    /// holds this lock.
    pub fn lock(&self) -> Result<Box<dyn Guard>, Error> {
        self.lock_dir(&self.member)
    }

    /// The directory of the WAL, if it is not within `member`. It may be on another file system.
    pub fn separate_wal(&self) -> Result<Option<PathBuf>, Error> {
        let wal = self.resolve(&self.wal)?;
        let member = self.resolve(&self.member)?;
        Ok(Some(wal).filter(|wal| !wal.starts_with(member)))
    }

    // ---- calls of the file system, with the path in each error

    fn lock_dir(&self, dir: &Path) -> Result<Box<dyn Guard>, Error> {
        self.fs.lock(dir).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => Error::InUse(self.root.clone()),
            _ => Error::Io("lock", dir.to_owned(), error),
        })
    }

    /// The names in a directory; none if it does not exist.
    pub fn list(&self, dir: &Path) -> Result<Vec<String>, Error> {
        Ok(found(self.fs.list(dir)).map_err(Error::io("open", dir))?.unwrap_or_default())
    }

    fn has_segments(&self, dir: &Path) -> Result<bool, Error> {
        Ok(contents::has_segments(&self.list(dir)?))
    }

    fn kind(&self, path: &Path) -> Result<Option<Kind>, Error> {
        found(self.fs.kind(path)).map_err(Error::io("stat", path))
    }

    fn exists(&self, path: &Path) -> Result<bool, Error> {
        Ok(self.kind(path)?.is_some())
    }

    /// The size of the file at `path`, following links: 0 for a directory, and `None` if nothing is there.
    fn size(&self, path: &Path) -> Result<Option<u64>, Error> {
        // The path is resolved only if it is itself a link. Resolving a path below /proc/PID/root would drop
        // that prefix, and the result would name a file of another mount namespace.
        let kind = match self.kind(path)? {
            Some(Kind::Link(_)) => self.kind(&self.resolve(path)?)?,
            kind => kind,
        };
        Ok(match kind {
            Some(Kind::File(size)) => Some(size),
            Some(Kind::Directory) => Some(0),
            Some(Kind::Link(_)) | None => None,
        })
    }

    fn resolve(&self, path: &Path) -> Result<PathBuf, Error> {
        self.fs.resolve(path).map_err(Error::io("stat", path))
    }

    fn create_dir(&self, dir: &Path) -> Result<(), Error> {
        self.fs.create_dir(dir).map_err(Error::io("create", dir))
    }

    /// Renames durably. Without the syncs, a crash could lose this rename although a later change of the
    /// directory survives.
    fn rename(&self, from: &Path, to: &Path) -> Result<(), Error> {
        self.fs.rename(from, to).map_err(Error::io("rename", from))?;
        self.sync_parent(to)?;
        if from.parent() == to.parent() { Ok(()) } else { self.sync_parent(from) }
    }

    /// Removes a file durably, if it exists.
    fn remove_file(&self, path: &Path) -> Result<(), Error> {
        let removed = found(self.fs.remove(path)).map_err(Error::io("remove", path))?;
        removed.map_or(Ok(()), |()| self.sync_parent(path))
    }

    /// Removes a directory with its contents durably, if it exists.
    fn remove_all(&self, dir: &Path) -> Result<(), Error> {
        let removed = found(self.fs.remove_all(dir)).map_err(Error::io("remove", dir))?;
        removed.map_or(Ok(()), |()| self.sync_parent(dir))
    }

    fn sync_tree(&self, dir: &Path) -> Result<(), Error> {
        for path in self.list(dir)?.iter().map(|name| dir.join(name)) {
            if self.kind(&path)? == Some(Kind::Directory) {
                self.sync_tree(&path)?;
            }
        }
        self.sync(dir)
    }

    /// Gives `dir` and everything in it the owner of `model`.
    fn own_as(&self, model: &Path, dir: &Path) -> Result<(), Error> {
        self.fs.own_as(model, dir).map_err(Error::io("change the owner of", dir))
    }

    fn sync(&self, dir: &Path) -> Result<(), Error> {
        self.fs.sync_dir(dir).map_err(Error::io("sync", dir))
    }

    fn sync_parent(&self, path: &Path) -> Result<(), Error> {
        self.sync(path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new(".")))
    }
}

/// Turns the error for a path that does not exist into `Ok(None)`.
fn found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}
