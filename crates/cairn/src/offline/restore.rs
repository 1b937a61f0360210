//! Creates a member from a backup.
//!
//! 1. Checks the arguments. Another thread checks the file's SHA-256 during the next two steps.
//! 2. Writes the store beside the destination: see [`apply::restore`]. A store that was rebuilt from
//!    scheduled backups is only moved.
//! 3. Opens the store as a start would, so that nothing is restored that cannot be served. If a replay of
//!    backups has built the key index, that index is reused.
//! 4. Writes the member's identity and its WAL: see [`migrate::write_restored`].
//! 5. Moves the member into place: see [`datadir::Restoring`].
//!
//! An error before the last step leaves nothing behind. A signal empties the working directories, but leaves
//! them in place as evidence of the unfinished restore, so that no empty member starts at the destination.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use backend::Backend;
use backup::{Archive, Moment, Parent, Rebuilt, RestorePoint, Wanted, time_text, unix_time};
use ctl::cleanup::{Unfinished, uninterrupted};
use datadir::{Data, DataDir, FileSystem as _, Listing, Local, Workspace};
use migrate::{Phase, Progress, ProgressReader, RestoredMember};
use raft::{SnapshotMeta, Term};

use super::error::Error;
use super::{checksum, kind};

/// What to restore. The names and URLs of the members are already checked.
#[derive(Clone, Debug, Default)]
pub struct Restore {
    /// The path of the file to restore.
    pub snapshot: PathBuf,
    /// Set if `snapshot` is a store that was rebuilt from scheduled backups for this member.
    pub rebuilt: Option<Rebuilt>,
    /// The WAL directory of the member whose database is restored, if it is not beside the database.
    pub etcd_wal_dir: Option<PathBuf>,
    /// The name of the new member.
    pub name: String,
    /// The peer URLs of all members of the new cluster, by name.
    pub members: BTreeMap<String, Vec<String>>,
    /// The cluster token.
    pub token: String,
    /// The new data directory. It does not exist or is empty.
    pub data_dir: PathBuf,
    /// Accept a data directory that already has files other than `member`, as the start of a member does.
    pub allows_other_files: bool,
    /// The directory for the new WAL, if it is not in the data directory. It must be absent or empty.
    pub wal_dir: Option<PathBuf>,
    /// Accept a file without a SHA-256, or with a wrong one.
    pub skip_hash_check: bool,
    /// Give the database the hard link `member/snap/db`, which scripts for etcd expect after a restore.
    pub has_db_hard_link: bool,
    /// Store long values as `--compression zstd` does.
    pub compresses: bool,
    /// Increase revisions by this number, and compact everything before.
    pub bump: Option<u64>,
    /// The timeline and the state in the scheduled backups from which `snapshot` was rebuilt.
    pub parent: Option<Parent>,
    /// The highest Raft term that the former cluster is known to have had.
    pub after_term: Option<u64>,
    /// How the newest backups of the former cluster are protected.
    pub protection: backup::Protection,
}

impl Restore {
    /// Builds the member's store from scheduled backups, in `scratch`. The caller then calls
    /// [`Restore::continue_from`] and [`restore`].
    pub(crate) async fn rebuild(
        &mut self,
        archive: &Archive,
        wanted: Wanted,
        scratch: &RestoreScratch,
        progress: backup::Progress<'_>,
    ) -> Result<RestorePoint, backup::Error> {
        self.snapshot = scratch.path().join("cairn.redb");
        let (found, rebuilt) =
            backup::rebuild(archive, wanted, scratch.path(), (&self.snapshot, self.store()), progress)
                .await?;
        self.rebuilt = Some(rebuilt);
        Ok(found)
    }

    /// The directories of the new member.
    fn place(&self) -> DataDir {
        DataDir::new(&self.data_dir, self.wal_dir.as_deref())
    }

    /// The options of the new member's store.
    fn store(&self) -> backend::Options {
        backend::Options { compresses: self.compresses, ..backend::Options::sequential() }
    }

    /// Records which state of the scheduled backups is restored, so that the new member's revisions and terms
    /// exceed those that clients have seen.
    pub(crate) fn continue_from(&mut self, found: &RestorePoint, bump: u64) {
        let Moment { index, revision, .. } = found.moment;
        self.bump = Some(bump).filter(|bump| *bump > 0);
        self.parent = Some(Parent { timeline: found.timeline, index, revision });
        self.after_term = Some(found.highest_term);
        self.protection = found.protection;
    }
}

/// A directory for scratch files on the file system of the new member.
pub(crate) struct RestoreScratch {
    dir: Workspace,
    /// A guard that makes SIGINT and SIGTERM empty the directory before the process exits.
    _emptied_on_signals: Unfinished,
}

impl RestoreScratch {
    pub(crate) fn new(options: &Restore) -> Result<RestoreScratch, Error> {
        let dir = options.place().restore_scratch()?;
        Ok(RestoreScratch {
            _emptied_on_signals: Unfinished::contents(dir.path().to_owned(), Workspace::abandon),
            dir,
        })
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// How far the term of a restored member is above [`Restore::after_term`]. The gap allows for elections that
/// no backup has recorded. A restore keeps the cluster ID, and clients such as Patroni reject a lower term
/// than they have seen under that ID.
const TERM_GAP: u64 = 1_000;

/// A restored member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The member id.
    pub member_id: u64,
    /// The cluster id.
    pub cluster_id: u64,
    /// The current revision.
    pub revision: i64,
    /// If the source was a `cairn.redb`, the last revision in that database. The member that wrote it may
    /// have acknowledged later revisions.
    pub rescued_revision: Option<i64>,
}

/// Creates the member.
///
/// # Errors
/// The source or the destination is unusable. No member was created.
pub fn restore(options: &Restore, progress: Progress<'_>) -> Result<Restored, Error> {
    let initial_members = server::initial_members(&options.members, &options.token)
        .map_err(|error| Error::Members(error.to_string()))?;
    let own = initial_members.values().find(|member| member.name == options.name).ok_or_else(|| {
        Error::Members(format!(
            "couldn't find local name {:?} in the initial cluster configuration",
            options.name
        ))
    })?;
    let ids: Vec<u64> = initial_members.keys().copied().collect();
    let member_id = own.id;
    let cluster_id = server::cluster_id(&ids);
    let initial_members: Vec<apply::Member> = initial_members.into_values().collect();
    make_room(options)?;
    let file = File::open(&options.snapshot).map_err(Error::io("open", &options.snapshot))?;
    if options.rebuilt.is_none() {
        if kind::is_cairn_database(&file) {
            return restore_database(options, progress);
        }
        kind::check(&options.snapshot, &file)?;
        // A stopped etcd member's database may lack writes that are only in its WAL.
        migrate::check_complete(&options.snapshot, options.etcd_wal_dir.as_deref())?;
    }

    // The member is built in working directories beside the destination, which `commit` renames.
    let staged = options.place().stage_restore()?;
    let workspaces = staged.workspaces().iter();
    let _emptied_on_signals =
        Vec::from_iter(workspaces.map(|dir| Unfinished::contents(dir.path().to_owned(), Workspace::abandon)));
    let new = staged.dir();

    let term = options.after_term.map(|highest| Term(highest.saturating_add(TERM_GAP)));
    let member = RestoredMember { id: member_id, cluster_id, parent: options.parent, term };
    let mut write = || {
        let load = |backend| load(options, &file, backend, &initial_members, progress);
        Ok(migrate::write_restored(new, member, options.store(), load)?.store.current_revision())
    };
    let revision = match options.skip_hash_check || options.rebuilt.is_some() {
        true => write()?,
        false => checksum::check_during(&options.snapshot, &file, write)?,
    };
    if options.has_db_hard_link
        && let Err(error) = new.create_db_hard_link()
    {
        tracing::warn!(%error, "the restored member has no file member/snap/db");
    }
    uninterrupted(|| staged.commit())?;
    Ok(Restored { member_id, cluster_id, revision, rescued_revision: None })
}

/// Fills the store of the new member, and opens it.
fn load(
    options: &Restore,
    file: &File,
    backend: Backend,
    initial_members: &[apply::Member],
    mut progress: Progress<'_>,
) -> Result<(SnapshotMeta, apply::Shared), Error> {
    let restored = if let Some(Rebuilt { index, .. }) = options.rebuilt {
        let state = backend.adopt(&options.snapshot, index).map_err(Error::Backend)?;
        apply::restore_received(&backend, state, initial_members, options.bump, &options.protection.into())
    } else {
        let file = ProgressReader::new(file, Phase::Reading, &mut progress);
        apply::restore(
            &backend,
            file.map_err(Error::io("read", &options.snapshot))?,
            initial_members,
            options.bump,
        )
    };
    let restored = restored.map_err(Error::State)?;
    let total = backend.size();
    progress(Phase::Opening, 0, total);
    let rows = options.rebuilt.clone().and_then(|rebuilt| rebuilt.rows);
    let shared = restored.open(backend, rows).map_err(Error::State)?;
    progress(Phase::Opening, total, total);
    Ok((restored.meta, shared))
}

/// Restores a `cairn.redb`: [`migrate::rescue`] writes its state to a temporary snapshot, which is then
/// restored. No SHA-256 is needed, since the database's pages have checksums.
fn restore_database(options: &Restore, progress: Progress<'_>) -> Result<Restored, Error> {
    let scratch = RestoreScratch::new(options)?;
    let rescued = migrate::rescue(&options.snapshot, options.etcd_wal_dir.as_deref(), scratch.path())?;
    let options =
        Restore { snapshot: rescued.snapshot, etcd_wal_dir: None, skip_hash_check: true, ..options.clone() };
    Ok(Restored { rescued_revision: Some(rescued.revision), ..restore(&options, progress)? })
}

/// Moves aside the files that a failed first start has left. They are not deleted, since a valuable database
/// that cannot be opened looks the same.
pub(super) fn set_aside_unused(dir: &DataDir) -> Result<(), Error> {
    if !dir.member().exists() {
        return Ok(());
    }
    let _lock = dir.lock()?;
    if !matches!(dir.contents()?.data, Data::None | Data::Unused) {
        // An operator has restored a member meanwhile.
        return Err(Error::DataDir(dir.root().to_owned()));
    }
    let kept = dir.set_aside(time_text(unix_time()).replace(':', ""))?;
    tracing::info!(path = %kept.display(), "moved old files aside before the restore; they are left from an \
        unfinished first start, or are an unreadable database without a WAL");
    Ok(())
}

/// Prepares the destination: moves aside the files of a failed first start, and checks that the data
/// directory and the WAL directory have no other files.
pub(crate) fn make_room(options: &Restore) -> Result<(), Error> {
    let place = options.place();
    // No member has run here: `member` is empty, or has only the database of a failed first start.
    let is_unused =
        |found: Listing| found.contents().is_vacant() && (found.member.is_empty() || place.has_database());
    if server::listing(&place).is_ok_and(is_unused) {
        set_aside_unused(&place)?;
    }
    let data = resolve(&options.data_dir)?;
    let log = options.wal_dir.as_deref().map(resolve).transpose()?;
    if !options.allows_other_files && !is_free(&options.data_dir, log.as_deref()) {
        return Err(Error::DataDir(options.data_dir.clone()));
    }
    let Some((dir, log)) = options.wal_dir.as_deref().zip(log) else { return Ok(()) };
    if !is_free(dir, None) {
        return Err(Error::WalDir(dir.to_owned()));
    }
    if data.join("member").starts_with(&log) {
        let why = std::io::Error::other("--wal-dir must not contain the member's other files");
        return Err(Error::Io("mkdir", dir.to_owned(), why));
    }
    Ok(())
}

/// Whether a member can be restored into `dir`. The directory must be absent, or contain only `lost+found`,
/// Cairn's leftover working files, and a directory that is or contains `wal`. `wal` is the resolved path of a
/// separate WAL directory.
fn is_free(dir: &Path, wal: Option<&Path>) -> bool {
    match dir.read_dir() {
        Ok(mut entries) => entries.all(|entry| {
            entry.is_ok_and(|entry| {
                let name = entry.file_name();
                let name = name.to_string_lossy();
                let leads_to = |wal: &Path| resolve(&entry.path()).is_ok_and(|path| wal.starts_with(path));
                // A new ext4 volume has the directory `lost+found`.
                name == "lost+found"
                    || name.starts_with(ctl::scratch::PREFIX)
                    || DataDir::is_leftover(&name)
                    || (name != "member" && wal.is_some_and(leads_to))
            })
        }),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound && !dir.is_symlink(),
    }
}

fn resolve(path: &Path) -> Result<PathBuf, Error> {
    Local::SYNCED.resolve(path).map_err(Error::io("stat", path))
}
