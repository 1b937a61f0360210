//! Opens the data directory of a member, or creates it.
//!
//! [`controllers::startup`] has the steps of a start. This module gives them access to the files, and checks
//! the directories.
//!
//! The term and the vote are synced before any response that depends on them is sent. A member whose log is
//! shorter than what it once acknowledged would break Raft's safety. So a member with a wiped disk does not
//! come back under the same ID: it is removed and added again, and its peers refuse it until then
//! ([`controllers::identity`]).
//!
//! Every member executes an entry in the same way, or not at all. This version may be unable to read an
//! entry: an entry type, a request or a membership change of a later version, or a higher cluster version.
//! The member then stops before that entry and logs it. A later version continues from there.
//!
//! A failed write or sync stops the process and is never retried. The only exception is the preparation of
//! the WAL's next segment: if that fails, the current segment grows until a retry succeeds.
//!
//! A process that restarts without a reboot cannot know which unsynced writes in the page cache have reached
//! the disk. So the WAL writes its last batch again, and syncs it, before it trusts what it reads. redb has
//! no such step: if the sync of a flush fails, the process restarts without a reboot, and the power then
//! fails, redb's file may not open. The member then refuses to start, and logs the reason.

pub(crate) mod conversion;
pub(crate) mod db_hard_link;
pub(crate) mod first_start;
mod first_state;
pub(crate) mod force_new_cluster;
pub(crate) mod forgotten_force;
pub(crate) mod mismatch;
pub(crate) mod own_backups;
pub(crate) mod supervisors;
pub(crate) mod urls;

use std::fmt;
use std::io::{self, BufReader};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use apply::{Member as Other, Quota};
use backend::{Backend, Options, Target};
use controllers::startup::{self, DataDirectory, FirstLog, StartupError, StoredMember};
use datadir::{DataDir, DirectoryIds, MemberState};
use engine::Node;
use raft::{Entry, Index, SnapshotMeta, Term};
use replica::wire::Position;
use wal::{Disk, Guard, Wal, WalError};

use crate::bootstrap::first_start::FirstStart;
use crate::config::{Compression, Config};
use crate::membership::shared_secret;
use crate::repair::{check_forced_start, move_record};
use crate::snapshots;

const DAMAGED_FILE: &str = "this file is damaged, so the member cannot start. Check the disk. Then replace \
    the member, or start all members with --auto-repair. In a single-member cluster, restore a backup \
    instead. If this member has the only copy of the data, delete this file, and start it with \
    --force-new-cluster";

/// The reason why a member could not start. Nothing on disk was changed, unless the message states otherwise.
#[derive(Debug)]
pub enum StartError {
    /// A directory or file could not be created, opened or locked.
    Io(PathBuf, io::Error),
    /// Another process uses the data directory.
    InUse(PathBuf),
    /// The directory has files that Cairn did not write. The string explains what is wrong at the path.
    NotOurs(PathBuf, String),
    /// The member's files are incomplete or outdated. The string explains what is wrong at the path.
    Damaged(PathBuf, String),
    /// etcd's data directory could not be converted, and is unchanged.
    Takeover(migrate::Error),
    /// The log could not be read or created.
    Wal(wal::WalError),
    /// redb's file could not be opened.
    Backend(backend::Error),
    /// The data in redb is invalid for the state machine.
    Machine(apply::Failure),
    /// The data in the WAL is invalid for raft.
    Raft(String),
    /// The cluster cannot be created or joined; the text is etcd's.
    Cluster(String),
    /// This member was removed from its cluster, and must not return with its old data.
    Removed(u64),
}

impl StartError {
    /// True if the member's files are corrupt, truncated, missing or outdated, so that a repair can help.
    pub fn is_damage(&self) -> bool {
        use apply::Failure;
        match self {
            Self::Wal(error) => error.is_damage(),
            Self::Backend(error) | Self::Machine(Failure::Backend(error)) => {
                matches!(error, backend::Error::Corrupt(_))
            }
            Self::Machine(Failure::Store(error)) => {
                matches!(error, mvcc::ReadError::Storage(backend::Error::Corrupt(_)))
            }
            Self::Machine(failure) => matches!(failure, Failure::Damaged { .. } | Failure::Membership(_)),
            Self::Raft(_) | Self::Damaged(..) => true,
            _ => false,
        }
    }
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(path, error) => write!(f, "{}: {error}", path.display()),
            Self::InUse(path) => {
                write!(f, "data directory {} is in use by another process", path.display())
            }
            Self::NotOurs(path, what) | Self::Damaged(path, what) => write!(f, "{}: {what}", path.display()),
            Self::Takeover(error) => write!(f, "{error}"),
            Self::Wal(error) => write!(f, "write-ahead log: {error}"),
            Self::Backend(error) => write!(f, "backend: {error}"),
            Self::Machine(error) => write!(f, "cannot load the state from the database: {error}"),
            Self::Raft(error) => write!(f, "raft: {error}"),
            Self::Cluster(message) => f.write_str(message),
            // Start scripts search the output for etcd's message, so the text begins with it.
            Self::Removed(id) => write!(
                f,
                "member {id:x}: the member has been permanently removed from the cluster; data-dir used by this \
                 member must be removed. If it has the only copy of the data, first run `cairn snapshot \
                 restore` on a copy of its member/cairn.redb"
            ),
        }
    }
}

impl std::error::Error for StartError {}

impl From<datadir::Error> for StartError {
    fn from(error: datadir::Error) -> Self {
        match error {
            datadir::Error::Io(_, path, error) => Self::Io(path, error),
            datadir::Error::InUse(path) => Self::InUse(path),
            datadir::Error::Damaged(path) => Self::Damaged(path, DAMAGED_FILE.to_owned()),
        }
    }
}

impl From<migrate::Error> for StartError {
    fn from(error: migrate::Error) -> Self {
        match error {
            migrate::Error::Refused(path, why) => Self::NotOurs(path, why),
            error => Self::Takeover(error),
        }
    }
}

/// Formats a Unix time in seconds for use in a file name.
pub(crate) fn file_time(time: i64) -> String {
    backup::time_text(time).replace(':', "")
}

/// Returns the contents of an optional file. If the file is damaged or unreadable, logs a warning and returns
/// None.
pub(crate) fn or_warn<T>(read: Result<Option<T>, datadir::Error>) -> Option<T> {
    read.inspect_err(|error| {
        tracing::warn!(
            %error,
            "cannot read or write an optional file in the data directory; continuing without it. Check the \
             disk"
        )
    })
    .ok()
    .flatten()
}

/// What decides the order of a process's entries: Raft on a member, and the source on a replica.
pub(crate) enum Ordering {
    Raft(Box<Node>),
    /// The replica's source decides. The fields are the entries of the WAL that are not applied yet, and the
    /// position of the last entry on disk.
    Source(Vec<Entry>, Position),
}

/// A member or a replica whose data directory is open, and that does not run yet.
pub struct Opened {
    /// The database.
    pub backend: Backend,
    /// The state machine and the WAL.
    pub stored: StoredMember,
    /// What the data directory records besides the database and the WAL.
    pub state: MemberState,
    /// The IDs of data directories that the member presents to its peers. The peers use these IDs to detect
    /// an emptied disk.
    pub directory_ids: DirectoryIds,
    /// True at the first start of a member.
    pub is_new: bool,
    /// The other members, if this member has just joined and its log does not list them yet.
    pub remotes: Vec<Other>,
    /// The lock on the data directory, which is held for as long as the member runs.
    pub lock: Box<dyn Guard>,
}

/// Creates the directories that are missing, and locks the data directory for this process.
fn create_and_lock(dir: &DataDir) -> Result<Box<dyn Guard>, StartError> {
    dir.create()?;
    let lock = dir.lock()?;
    dir.create_wal_parent()?;
    Ok(lock)
}

/// Closes the database after a failed start. redb writes while it closes, and panics at some damaged pages.
/// That panic must not hide the error of the start.
struct CloseGuard(Option<Backend>);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        let backend = self.0.take();
        let _ = catch_unwind(AssertUnwindSafe(|| drop(backend)));
    }
}

/// Opens the data directory after [`crate::prepare`], and creates it if it is missing.
///
/// # Errors
/// The files are damaged or do not belong together, the cluster refuses a new member, or the disk has failed.
pub fn open(config: &Config) -> Result<Opened, StartError> {
    let dir = config.dir();
    let lock = create_and_lock(&dir)?;
    let is_new = !dir.wal_exists()?;
    if config.duties.force_new_cluster {
        check_forced_start(config, is_new).map_err(StartError::Cluster)?;
    }
    let mut closing = CloseGuard(None);
    let (stored, remotes) = open_stored(config, &mut closing, is_new)?;
    let backend = closing.0.clone().expect("the database is open");
    write_readme(&dir);
    // Moves the record of a repair from the path that earlier releases used.
    move_record(config);
    backend.set_wal_disk(backend::pace::Disk::at(&config.wal_dir()));
    // Records whether this start has `--force-new-cluster`, so that the next start can detect a leftover
    // flag.
    forgotten_force::record(config);
    // A data directory is *unused* if no leader has written to its log. That holds for a new log, and for one
    // that starts in term 1 and has no entries, as after a restore or when an initial member was created. A
    // forced start uses even such a log.
    let has_first_state = stored.log_start.1 == Term(1) && stored.log.entries.is_empty();
    let is_unused = is_new || has_first_state && !config.duties.force_new_cluster;
    let state = dir.state()?;
    for file in &state.unreadable {
        tracing::warn!(
            error = file.error,
            "cannot read a file in the data directory; continuing without it. Check the disk"
        );
    }
    let directory_ids = first_state::directory_ids(config, &state, is_unused);
    Ok(Opened { backend, stored, state, directory_ids, is_new, remotes, lock })
}

/// Opens the database into `closing`, and reads or creates the WAL. Also returns the members that a new log
/// does not name yet.
fn open_stored(
    config: &Config,
    // The caller owns the guard, so that the database is closed safely after an error here.
    closing: &mut CloseGuard,
    is_new: bool,
) -> Result<(StoredMember, Vec<Other>), StartError> {
    let dir = config.dir();
    let state = dir.state()?;
    // What is at `member/snap/db`, the path of etcd's database, before the database is opened.
    let at_etcd_path = dir.db_hard_link()?;
    let backend = closing.0.insert(open_backend(config, is_new)?);
    let mut files = MemberFiles { config, dir, remotes: Vec::new() };
    let stored = startup::recover(&mut files, &config.duties, backend, machine_options(config));
    if let Err(OpenError::Startup(StartupError::Removed(id))) = stored {
        controllers::joining::removed::record_removal(&files.dir, &config.duties.rejoin_token, id);
    }
    let stored = stored.map_err(|error| error.into_start_error(config))?;
    // Creates or repairs the hard link at etcd's path, if the member needs one.
    db_hard_link::keep(config, &state, at_etcd_path);
    Ok((stored, files.remotes))
}

/// Opens a member that has its data, for a step before its start. The database is closed afterwards, without
/// a flush.
fn with_stored<T>(
    config: &Config,
    step: impl FnOnce(&Backend, &mut StoredMember) -> Result<T, StartError>,
) -> Result<T, StartError> {
    let _lock = config.dir().lock()?;
    let mut closing = CloseGuard(None);
    let (mut stored, _) = open_stored(config, &mut closing, false)?;
    step(closing.0.as_ref().expect("the database is open"), &mut stored)
}

/// Restores Raft for a member, or the log position for a replica.
pub(crate) fn ordering(
    config: &Config,
    (id, machine, wal): (u64, &apply::Machine, &Wal),
    (log_start, log): ((Index, Term), wal::Recovered),
    state: &MemberState,
    is_replica: bool,
) -> Result<Ordering, StartError> {
    if is_replica {
        let position = last_position(wal, log.entries.last(), log_start);
        return Ok(Ordering::Source(log.entries, position));
    }
    let mut raft = startup::raft_config(&config.duties, id, crate::run::random());
    raft.limits = crate::memory::raft_limits(config, raft.limits);
    let node = startup::restore_node(raft, machine, (log_start, log), state, &config.duties);
    let mut node = node.map_err(|error| startup_error(config, error))?;
    // Committed entries that wait to be applied may occupy only the log's share of the memory limit.
    node.limit_backlog(crate::memory::shares(config).log);
    Ok(Ordering::Raft(Box::new(node)))
}

fn open_backend(config: &Config, is_new: bool) -> Result<Backend, StartError> {
    let opened = catch_unwind(AssertUnwindSafe(|| config.dir().open_database(backend_options(config))));
    let opened = opened.unwrap_or_else(|_| {
        Err(backend::Error::Corrupt("the storage engine (redb) cannot parse the file".into()))
    });
    // An existing member's file was a valid database once, so an unknown format means damage.
    let opened = opened.map_err(|error| if is_new { error } else { error.for_known_store() });
    opened.map_err(StartError::Backend)
}

/// Reads the stored state of a member that does not run yet, without applying any entry.
pub(crate) fn read_stored(config: &Config, backend: &Backend) -> Result<StoredMember, StartError> {
    let mut files = MemberFiles { config, dir: config.dir(), remotes: Vec::new() };
    let stored = startup::recover(&mut files, &config.duties, backend, machine_options(config));
    stored.map_err(|error| error.into_start_error(config))
}

/// The log position of a replica: that of `last`, the last unapplied entry of the WAL, or else
/// `(index, term)`, the entry that its store has applied. That entry is read from the WAL if possible, for
/// its checksum.
fn last_position(wal: &Wal, last: Option<&Entry>, (index, term): (Index, Term)) -> Position {
    let stored = || wal.reader().read(Index(index.0.saturating_sub(1)), index, 0).ok().flatten()?.1.pop();
    let position = last.cloned().or_else(stored).as_ref().map(Position::of);
    position.unwrap_or(Position { index: index.0, term: term.0, checksum: None })
}

/// Applies all entries of the WAL.
pub(crate) fn replay(
    config: &Config,
    backend: &Backend,
    stored: &mut StoredMember,
) -> Result<(), StartError> {
    controllers::recovery::apply_all(backend, &mut stored.machine, &stored.log.entries)
        .map_err(|error| startup_error(config, error))
}

/// For a replica that joins its cluster as a member and keeps its data: gets its member ID, and writes the
/// files of a first start, except the WAL.
pub(crate) fn prepare_join(config: &Config) -> Result<FirstLog, StartError> {
    let mut files = MemberFiles { config, dir: config.dir(), remotes: Vec::new() };
    let first = files.prepare_first_start().map_err(|error| error.into_start_error(config))?;
    // Creates the directory IDs, as for a log to which no leader has written.
    first_state::directory_ids(config, &files.dir.state()?, true);
    Ok(first)
}

/// The data directory of a member that starts.
struct MemberFiles<'a> {
    config: &'a Config,
    dir: DataDir,
    /// Set at a first start: the members that the log does not name yet.
    remotes: Vec<Other>,
}

/// A [`StartError`], or an error that becomes one with the paths of the files.
#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error(transparent)]
    Files(#[from] StartError),
    #[error(transparent)]
    Startup(#[from] StartupError),
}

impl OpenError {
    fn into_start_error(self, config: &Config) -> StartError {
        match self {
            OpenError::Files(error) => error,
            OpenError::Startup(error) => startup_error(config, error),
        }
    }
}

/// Adds the paths of the files to an error.
pub(crate) fn startup_error(config: &Config, error: StartupError) -> StartError {
    match error {
        // `start` normally detects a lost WAL, but cannot while another process has the database open.
        StartupError::WalMissing(_) => StartError::Wal(WalError::Missing(config.wal_dir())),
        StartupError::Wal(error) if error.is_damage() => {
            let what = format!("write-ahead log: {error}. {}", migrate::rescue_advice(&config.dir()));
            StartError::Damaged(config.data_dir.clone(), what)
        }
        StartupError::Wal(error) => StartError::Wal(error),
        StartupError::Metadata(_) => StartError::NotOurs(config.wal_dir(), error.to_string()),
        StartupError::Machine(failure) => StartError::Machine(failure),
        StartupError::Removed(id) => StartError::Removed(id),
        StartupError::Version(reason) => StartError::Cluster(reason),
        StartupError::Raft(error) => StartError::Raft(error.to_string()),
        StartupError::OtherHistory => migrate::other_history(&config.dir()).into(),
        StartupError::State(error) => error.into(),
    }
}

impl DataDirectory for MemberFiles<'_> {
    type Error = OpenError;

    fn wal(&self) -> (Arc<dyn Disk>, &Path, wal::Options) {
        (self.dir.disk(), self.dir.wal(), crate::test_settings::wal_options(&self.dir))
    }

    fn has_wal(&self) -> Result<bool, OpenError> {
        Ok(self.dir.wal_exists().map_err(StartError::from)?)
    }

    fn prepare_first_start(&mut self) -> Result<FirstLog, OpenError> {
        let first_start = first_start::decide(self.config).map_err(StartError::Cluster)?;
        shared_secret::inherit(self.config, &first_start.remotes).map_err(StartError::Cluster)?;
        first_state::record(self.config, &first_start).map_err(StartError::from)?;
        for dir in [self.dir.member(), self.dir.wal()] {
            sync_above(&*self.dir.disk(), dir)?;
        }
        let FirstStart { id, cluster_id, hard_state, entries, remotes } = first_start;
        self.remotes = remotes;
        Ok(FirstLog { id, cluster_id, hard_state, entries })
    }

    fn check_wal(&self, metadata: &[u8]) -> Result<(), OpenError> {
        let Some(expected) = self.dir.state().map_err(StartError::from)?.identity.log_id else {
            return Ok(());
        };
        migrate::check_log_id(metadata, expected, &self.dir).map_err(|error| match error {
            migrate::LogIdError::Damaged(error) => StartError::from(error).into(),
            migrate::LogIdError::OtherLog(error) => StartError::from(error).into(),
        })
    }

    fn finish_install(&self, backend: &Backend, snapshot: Option<&SnapshotMeta>) -> Result<(), OpenError> {
        Ok(finish_install(self.config, backend, snapshot)?)
    }
}

/// Writes a README that explains how to make a backup, for an operator who looks for etcd's `member/snap/db`.
/// Errors are ignored, so that a member starts on a full disk.
fn write_readme(dir: &DataDir) {
    const README: &str = "These are the files of a Cairn member. A copy of them is not a backup, and etcd \
        cannot read them.\n\
        Use `etcdctl snapshot save FILE` while the member runs: etcd and Cairn can restore that file.\n";
    if let Ok(file) = dir.disk().create(&dir.member().join("README.txt")) {
        let _ = file.write_at(README.as_bytes(), 0);
    }
}

/// Installs a snapshot that has a record in the log and is not in the store yet. Then removes all other files
/// of snapshots.
fn finish_install(
    config: &Config,
    backend: &Backend,
    snapshot: Option<&SnapshotMeta>,
) -> Result<(), StartError> {
    let dir = config.snapshot_dir();
    config.dir().disk().create_dir(&dir).map_err(|error| StartError::Io(dir.clone(), error))?;
    // A snapshot that was already converted is *kept* beside the database, and is installed from there.
    // Otherwise the received file is converted now.
    if let Some(meta) = snapshot
        && !apply::snapshot::finish_kept(backend, meta.index).map_err(StartError::Machine)?
    {
        let path = snapshots::incoming_path(&dir, meta.index);
        let body = config.dir().file_system().open_to_read(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => StartError::Damaged(
                path.clone(),
                "this snapshot file is missing, but the WAL refers to it, so the member cannot start. \
                 Replace the member, or start all members with --auto-repair. If it has the only copy of \
                 the data, run `cairn snapshot restore` on a copy of its member/cairn.redb"
                    .to_owned(),
            ),
            _ => StartError::Io(path.clone(), error),
        })?;
        tracing::info!(
            path = %path.display(), index = meta.index.0,
            "finishing the interrupted installation of a snapshot"
        );
        let members =
            snapshots::incoming_members(&dir, meta.index).map_err(|error| StartError::Io(path, error))?;
        let arrived = apply::snapshot::Received { meta, members: &members };
        apply::snapshot::finish(backend, BufReader::new(body), arrived, Target::Beside)
            .map_err(StartError::Machine)?;
    }
    backend.remove_kept(None).map_err(StartError::Backend)?;
    snapshots::clean(&config.dir()).map_err(|error| StartError::Io(dir, error))
}

fn machine_options(config: &Config) -> apply::Options {
    apply::Options {
        lease: lease::Config {
            checkpoint_interval: Some(config.checkpoint_interval),
            ..lease::Config::for_elections(config.duties.election_ticks(), config.duties.heartbeat)
        },
        quota: Quota::from_flag(config.quota_bytes),
        token_ttl: config.auth_token_ttl,
    }
}

pub(crate) fn backend_options(config: &Config) -> Options {
    let shares = crate::memory::shares(config);
    let flush_bytes = crate::flush_thread::flush_bytes(shares.write_buffer, crate::run::random());
    Options {
        cache_bytes: shares.cache,
        buffer_bytes: shares.write_buffer,
        flush_bytes,
        compresses: config.compression == Compression::Zstd,
        ..Options::default()
    }
}

/// Syncs the ancestors of a new member's directory, so that a power cut cannot lose synced files together
/// with their directory. Only a failure at the parent is an error: the directories further up may belong to
/// other users.
fn sync_above(disk: &dyn Disk, dir: &Path) -> Result<(), StartError> {
    let named = |dir: &Path| if dir.as_os_str().is_empty() { PathBuf::from(".") } else { dir.to_owned() };
    for (distance, above) in dir.ancestors().skip(1).map(named).enumerate() {
        match disk.sync_dir(&above) {
            Err(error) if distance == 0 => return Err(StartError::Io(above, error)),
            Err(_) => break,
            Ok(()) => {}
        }
    }
    Ok(())
}
