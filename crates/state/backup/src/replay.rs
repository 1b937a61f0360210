//! Rebuilds a state: opens a full backup, and applies the entries after it with the code that members use.
//! The lease clock does not advance meanwhile, so no lease expires. Compacted versions are removed after
//! every flush, so the state is never much larger than the member's was. Except in a drill, which runs inside
//! a member, another thread flushes and compacts, and the store is synced only at the end.
//!
//! The full backup is written to the store while it arrives. Nothing reads that store before the checksum has
//! matched.
//!
//! A flush writes only the changes that were *sealed*, which closes their batch in the write buffer. Only
//! applying an entry shows whether it raises the revision. So the replay to a revision applies one entry too
//! many, and never seals that entry. The store then has the state before it, as after a crash.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use apply::snapshot::{self, Received};
use apply::{Applied, Machine, Options, Shared};
use backend::pace;
use backend::{Backend, Incoming, Receiving, Storage};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use mvcc::{HashKv, IndexedRows, ProgressState};
use platform::SpaceGuard;
use raft::{ConfState, Entry, Index, SnapshotMeta, Term};
use tempfile::{NamedTempFile, TempDir};
use time_index::Moment;

use crate::archive::Archive;
use crate::budget::Budget;
use crate::changes::{Changes, Summary};
use crate::error::Error;
use crate::extract::request_of;
use crate::manifest::{Full, Part};
use crate::observer::{self, Observer, Written};
use crate::search::{Reached, RestorePoint, Search, Wanted};
use crate::timeline::{Route, Target};
use crate::write_behind::{COMPACTION_ROWS, WriteBehind};

/// The name of the store in a scratch directory.
const STORE: &str = "state.redb";

/// A callback for progress. Its arguments are the name of the step, the bytes that are done, and the total
/// bytes.
pub type Progress<'a> = &'a mut dyn FnMut(&str, u64, u64);

/// The name of the step that reads a compressed full backup. The step is first reported before anything is
/// written.
pub const DECOMPRESSING: &str = "decompressing";

/// What is known about the store of [`rebuild`].
#[derive(Clone, Debug)]
pub struct Rebuilt {
    /// The index of the store's last entry.
    pub index: u64,
    /// The store's rows as the key index has them, if the replay has built that index.
    pub rows: Option<IndexedRows>,
}

/// Writes the state that `wanted` selects to `file` as a store, which [`Backend::adopt`] gives to a new
/// member. `scratch` is a directory on the same file system. The file appears only when it is complete.
///
/// # Errors
/// The same as for [`save`].
pub async fn rebuild(
    archive: &Archive,
    wanted: Wanted,
    scratch: &Path,
    (file, options): (&Path, backend::Options),
    progress: Progress<'_>,
) -> Result<(RestorePoint, Rebuilt), Error> {
    let mut rows = None;
    let (found, work) = by_any_route(archive, wanted, scratch, async |route, work| {
        let base =
            LoadedFull::download(archive, &route.full, work, options, Budget::Unlimited, progress).await?;
        if route.log.is_empty() {
            return base.close().map(|()| at_full(route));
        }
        let mut replay = base.open(Budget::Unlimited)?;
        replay.complete(archive, route, progress).await?;
        // The store was written as a scratch file, without syncs. Make it durable now.
        replay.backend.file().keep().map_err(Error::local)?;
        rows = Some(replay.rows());
        Ok(replay.reached())
    })
    .await?;
    std::fs::rename(work.path().join(STORE), file).map_err(cannot_write(file))?;
    let index = found.moment.index;
    Ok((found, Rebuilt { index, rows }))
}

/// Writes the wanted state to `file` as an etcd snapshot. `scratch` is a directory on the same file system
/// with room for the state twice. The file appears only when it is complete, and only its owner can read it.
///
/// # Errors
/// The state is not in the backups, an object that it needs is damaged, or the disk failed.
pub async fn save(
    archive: &Archive,
    wanted: Wanted,
    scratch: &Path,
    file: &Path,
    progress: Progress<'_>,
) -> Result<RestorePoint, Error> {
    let mut made = None;
    let (found, _work) = by_any_route(archive, wanted, scratch, async |route, work| {
        let made = made.insert(NamedTempFile::new_in(work).map_err(cannot_write(scratch))?);
        write(archive, route, work, made.as_file_mut(), progress).await
    })
    .await?;
    let made = made.expect("an attempt has succeeded");
    made.as_file().sync_all().map_err(cannot_write(file))?;
    made.persist(file).map_err(cannot_write(file))?;
    Ok(found)
}

/// Tries routes until one has no damage. Each attempt gets an empty directory of its own. The directory of
/// the successful attempt is returned.
async fn by_any_route(
    archive: &Archive,
    wanted: Wanted,
    scratch: &Path,
    mut attempt: impl AsyncFnMut(&Route, &Path) -> Result<Reached, Error>,
) -> Result<(RestorePoint, TempDir), Error> {
    let mut search = Search::new(archive, wanted);
    loop {
        let found = search.next().await?;
        let work = tempfile::tempdir_in(scratch).map_err(cannot_write(scratch))?;
        match attempt(&found.route, work.path()).await {
            Ok(reached) => return Ok((search.conclude(found, reached)?, work)),
            Err(error) => search.reject(error)?,
        }
    }
}

/// The result of a route without increments.
fn at_full(route: &Route) -> Reached {
    Reached { state: route.full.moment(), changes: Changes::default() }
}

/// Rebuilds the end of a route in the empty directory `scratch`, and returns the hash of its keys.
///
/// # Errors
/// An object is damaged or missing, or the disk failed. [`Error::Skipped`] as soon as the replay would exceed
/// `budget`.
pub async fn replay_for_drill(
    archive: &Archive,
    route: &Route,
    scratch: &Path,
    budget: Budget<'_>,
) -> Result<HashKv, Error> {
    let mut replay = Replay::download(archive, &route.full, scratch, budget, &mut |_, _, _| {}).await?;
    replay.follow(archive, &route.log, route.target, |entry| entry, &mut |_, _, _| {}).await?;
    replay.hash()
}

/// Writes the state at the end of a route as an etcd snapshot.
async fn write(
    archive: &Archive,
    route: &Route,
    scratch: &Path,
    file: &mut File,
    progress: Progress<'_>,
) -> Result<Reached, Error> {
    if route.log.is_empty() {
        let mut to = guard(file, scratch, route.full.size)?;
        let copy = |bytes: &[u8]| to.write_all(bytes).map_err(cannot_write(scratch));
        read(archive, &route.full, Budget::Unlimited, progress, copy).await?;
        return Ok(at_full(route));
    }
    let mut replay = Replay::download(archive, &route.full, scratch, Budget::Unlimited, progress).await?;
    replay.complete(archive, route, progress).await?;
    let size = replay.backend.size();
    progress("writing", 0, size);
    // `take` opens a consistent view of the store, which is written in etcd's snapshot format.
    let taken = snapshot::take(&replay.backend).map_err(Error::local)?;
    taken
        .write_to(BufWriter::new(guard(file, scratch, taken.live_bytes())?))
        .map_err(cannot_write(scratch))?
        .flush()
        .map_err(cannot_write(scratch))?;
    bolt::digest::append(file).map_err(cannot_write(scratch))?;
    progress("writing", size, size);
    Ok(replay.reached())
}

/// Reads a full backup. Its bytes are valid only if this succeeds.
async fn read(
    archive: &Archive,
    full: &Full,
    budget: Budget<'_>,
    progress: Progress<'_>,
    mut visit: impl FnMut(&[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    // Counts the processed bytes, and checks the budget at intervals.
    let mut steps = budget.steps();
    let is_compressed = full.stored.as_ref().is_some_and(|stored| stored.size < full.size);
    let step = if is_compressed { DECOMPRESSING } else { "reading" };
    progress(step, 0, full.size);
    let mut done = 0;
    let sink = |bytes: Bytes| {
        steps.advance(bytes.len())?;
        done += bytes.len() as u64;
        progress(step, done, full.size);
        visit(&bytes)
    };
    archive.read_full(full, sink).await
}

/// Reads a full backup, and calls `visit` with each `(bucket, key, value)` of its bbolt database. The pairs
/// are valid only if this succeeds.
pub(crate) async fn read_pairs(
    archive: &Archive,
    full: &Full,
    budget: Budget<'_>,
    progress: Progress<'_>,
    mut visit: impl FnMut(&[u8], &[u8], &[u8]) -> Result<(), backend::Error>,
) -> Result<(), Error> {
    let mut scan = bolt::Scan::default();
    let blame = |error| failed(&full.name, &apply::Failure::Backend(error));
    read(archive, full, budget, progress, |bytes| scan.add(bytes, &mut visit).map_err(blame)).await?;
    scan.finish(&mut visit).map_err(blame)
}

/// Checks that the disk has room for `bytes`, and returns a writer that keeps checking the free space while
/// `file` grows.
fn guard(file: &File, dir: &Path, bytes: u64) -> Result<SpaceGuard, Error> {
    let guard = file.try_clone().map(SpaceGuard::new);
    guard.and_then(|guard| guard.check_room(bytes).map(|()| guard)).map_err(cannot_write(dir))
}

pub(crate) fn cannot_write<E: std::fmt::Display>(path: &Path) -> impl FnOnce(E) -> Error {
    move |error| Error::Local(format!("cannot write to {}: {error}", path.display()))
}

/// A full backup that is loaded but not installed yet, and the empty store into which it will be installed.
pub(crate) struct LoadedFull<'a> {
    full: &'a Full,
    meta: SnapshotMeta,
    backend: Backend,
    incoming: Incoming<'static>,
    /// The path of the store, if it is a file.
    path: Option<PathBuf>,
}

impl<'a> LoadedFull<'a> {
    /// Downloads `full` into the empty directory `scratch`.
    async fn download(
        archive: &Archive,
        full: &'a Full,
        scratch: &Path,
        options: backend::Options,
        budget: Budget<'_>,
        progress: Progress<'_>,
    ) -> Result<Self, Error> {
        let path = scratch.join(STORE);
        let backend = Backend::open(Storage::File(path.clone()), options).map_err(cannot_write(scratch))?;
        // A snapshot's pages are at least half full, so the store needs at least half its size. The store
        // checks the free space again while it grows.
        backend.file().check_room(full.size / 2).map_err(Error::local)?;
        let mut state = backend.begin_receiving(backend::Target::Beside).map_err(Error::local)?;
        read_pairs(archive, full, budget, progress, |bucket, key, value| state.put(bucket, key, value))
            .await?;
        Ok(LoadedFull { path: Some(path), ..LoadedFull::new(full, backend, state)? })
    }

    /// Completes `state`, which has received all pairs of `full`.
    pub(crate) fn new(full: &'a Full, backend: Backend, state: Receiving<'static>) -> Result<Self, Error> {
        let damaged = |why: &str| Error::damaged(&full.name, why);
        if full.index == 0 {
            return Err(damaged("the manifest of this full backup has the invalid Raft index 0"));
        }
        let conf_state = base16ct::mixed::decode_vec(&full.conf_state)
            .ok()
            .and_then(|bytes| ConfState::decode(&bytes).ok());
        let conf_state =
            conf_state.ok_or_else(|| damaged("the manifest of this full backup has no valid member list"))?;
        let meta = SnapshotMeta { conf_state, index: Index(full.index), term: Term(full.term) };
        let incoming = snapshot::complete(state, Received::from(&meta));
        let incoming = incoming.map_err(|failure| failed(&full.name, &failure))?;
        Ok(LoadedFull { full, meta, backend, incoming, path: None })
    }

    /// Installs the backup without building the key index, for a route without increments.
    fn close(self) -> Result<(), Error> {
        self.backend.install(self.incoming).map(backend::Installed::publish).map_err(Error::local)
    }

    /// Installs the backup and builds the key index, so that entries can be applied.
    pub(crate) fn open(self, budget: Budget<'_>) -> Result<Replay<'_>, Error> {
        let LoadedFull { full, meta, backend, incoming, path } = self;
        let (mut machine, shared) =
            Machine::open(backend.clone(), Options::default()).map_err(Error::local)?;
        budget.check_state(&incoming)?;
        let prepared = snapshot::load(incoming, meta);
        machine.install(prepared.map_err(|failure| failed(&full.name, &failure))?).map_err(Error::local)?;
        let space = path.map(File::open).transpose().map_err(Error::local)?.map(SpaceGuard::new);
        // Except in a drill, the store becomes a scratch file, which is not synced after each flush.
        if let Budget::Unlimited | Budget::Search = budget {
            backend.file().make_scratch();
        }
        let (changes, passed, writing) = Default::default();
        let replay = Replay { writing, machine, shared, backend, budget, space, changes, passed };
        replay.check_revision(&full.name, full.revision)?;
        Ok(replay)
    }
}

/// A state machine that is moved forward through increments.
pub(crate) struct Replay<'a> {
    /// The thread that is flushing and compacting the store, if there is one.
    writing: Option<WriteBehind>,
    machine: Machine,
    pub(crate) shared: Shared,
    backend: Backend,
    budget: Budget<'a>,
    /// Checks the free disk space, if the store is a file.
    space: Option<SpaceGuard>,
    /// The changes by entries that followed the requested revision without raising it.
    changes: Changes,
    /// Set once the machine has passed the requested revision, by applying the entry that raises it. Holds
    /// the last state before that entry, and the rows of that state.
    passed: Option<(Moment, IndexedRows)>,
}

impl<'a> Replay<'a> {
    /// Opens a full backup in a store in the empty directory `scratch`.
    pub(crate) async fn download(
        archive: &Archive,
        full: &Full,
        scratch: &Path,
        budget: Budget<'a>,
        progress: Progress<'_>,
    ) -> Result<Self, Error> {
        LoadedFull::download(archive, full, scratch, budget.options(), budget, progress).await?.open(budget)
    }

    /// Opens a full backup in a temporary file. The file never has a name, so nothing is left of it, however
    /// the process exits.
    pub(crate) async fn unnamed(
        archive: &Archive,
        full: &Full,
        progress: Progress<'_>,
    ) -> Result<Self, Error> {
        let budget = Budget::Search;
        let directory = std::env::temp_dir();
        let refuse = |error| {
            let directory = directory.display();
            Error::Local(format!("cannot write to {directory}: {error}; set TMPDIR to another directory"))
        };
        let file = tempfile::tempfile().map_err(refuse)?;
        let space = SpaceGuard::new(file.try_clone().map_err(refuse)?);
        space.check_room(full.size).map_err(refuse)?;
        let backend = Backend::open(Storage::memory(), budget.options()).map_err(Error::local)?;
        let state = backend::Target::unnamed(file).and_then(|target| backend.begin_receiving(target));
        let mut state = state.map_err(Error::local)?;
        read_pairs(archive, full, budget, progress, |bucket, key, value| state.put(bucket, key, value))
            .await?;
        Ok(Replay { space: Some(space), ..LoadedFull::new(full, backend, state)?.open(budget)? })
    }

    /// Applies the increments of a route, and writes the result to the store.
    async fn complete(
        &mut self,
        archive: &Archive,
        route: &Route,
        progress: Progress<'_>,
    ) -> Result<(), Error> {
        self.follow(archive, &route.log, route.target, |entry| entry, progress).await?;
        // An entry that has passed the requested revision must stay unsealed, so that it is not flushed.
        if self.passed.is_none() {
            self.seal()?;
        }
        self.flush()
    }

    /// The last applied entry and the revision after it, without a time.
    fn applied(&self) -> Moment {
        Moment { time: 0, index: self.machine.applied().0.0, revision: self.shared.store.current_revision() }
    }

    /// The state that the store has after a flush.
    pub(crate) fn reached(&self) -> Reached {
        let state = self.passed.as_ref().map_or(self.applied(), |(state, _)| *state);
        Reached { state, changes: self.changes.clone() }
    }

    /// The rows of the state that [`Replay::reached`] returns.
    fn rows(&self) -> IndexedRows {
        self.passed.as_ref().map_or_else(|| self.shared.store.indexed_rows(), |(_, rows)| rows.clone())
    }

    pub(crate) fn hash(&self) -> Result<HashKv, Error> {
        self.shared.store.hash_kv(0).map_err(Error::local)
    }

    /// Applies increments up to `target`, which they must reach. `adapt` may change each entry first.
    pub(crate) async fn follow(
        &mut self,
        archive: &Archive,
        log: &[Part],
        target: Target,
        adapt: impl Fn(Entry) -> Entry,
        progress: Progress<'_>,
    ) -> Result<(), Error> {
        self.follow_with(archive, (log, target), adapt, None, progress).await
    }

    /// Applies increments like [`Replay::follow`], and passes each revision to `observer`.
    pub(crate) async fn follow_with(
        &mut self,
        archive: &Archive,
        (log, target): (&[Part], Target),
        adapt: impl Fn(Entry) -> Entry,
        mut observer: Option<&mut dyn Observer>,
        progress: Progress<'_>,
    ) -> Result<(), Error> {
        let mut done = 0;
        let total = log.iter().map(|part| part.size).sum();
        let mut steps = self.budget.steps();
        self.budget.check_increments(log)?;
        // The number of increments that the state already includes. They are not downloaded.
        let applied = log.iter().take_while(|part| part.last <= self.applied().index).count();
        let mut increments =
            pin!(archive.read_increments(&log[applied..], self.budget.buffer_bytes() as u64));
        for (number, part) in log.iter().enumerate() {
            progress("applying", done, total);
            done += part.size;
            if number < applied || target.ends_by(self.applied()) {
                continue;
            }
            let Some(increment) = increments.try_next().await? else { break };
            for entry in increment.entries {
                if entry.index.0 > self.applied().index && !target.ends_by(self.applied()) {
                    steps.advance(entry.size())?;
                    pace::worked(entry.size());
                    let entry = adapt(entry);
                    if let Some(observer) = observer.as_mut().filter(|_| observer::may_compact(&entry)) {
                        observer.before_compaction(&self.shared.store)?;
                    }
                    let applied = self.advance(&entry, part, target)?;
                    if let Some(observer) = &mut observer
                        && let Some(written) = Written::of(&entry, &applied, &increment.moments, part)
                    {
                        observer.written(&self.shared.store, written)?;
                    }
                }
            }
            if self.passed.is_none() {
                self.machine.seal();
            }
            if self.applied().index == part.last {
                self.check_revision(&part.name, part.revision)?;
            }
        }
        self.await_writing()?;
        match self.reached().state {
            state if target.matches(state) => Ok(()),
            state => Err(Error::Local(format!(
                "replaying the incremental backups ended at {state:?} instead of the requested {target:?}"
            ))),
        }
    }

    /// Applies an entry on the way to `target`.
    fn advance(&mut self, entry: &Entry, part: &Part, target: Target) -> Result<Applied, Error> {
        let state = self.applied();
        // Once the state has the requested revision, any further entry may raise the revision, and must then
        // not be flushed. So the state before each entry is sealed, and its rows are remembered.
        let applied = if target == Target::Revision(state.revision) {
            self.seal()?;
            let rows = self.rows();
            let before = Summary::of(&self.shared);
            let applied = self.apply(entry, part)?;
            if self.applied().revision > state.revision {
                self.passed = Some((state, rows));
                return Ok(applied);
            }
            let request = request_of(entry).unwrap_or_default();
            self.changes.note(state.index, &before, &Summary::of(&self.shared), &request);
            applied
        } else {
            self.apply(entry, part)?
        };
        self.flush_if_full().map(|()| applied)
    }

    /// Flushes the write buffer if it is full. While another thread is flushing, the buffer may grow to twice
    /// its limit.
    fn flush_if_full(&mut self) -> Result<(), Error> {
        let is_writing = self.writing.as_ref().is_some_and(|writing| !writing.is_finished());
        if self.backend.buffered_bytes() < self.budget.options().flush_bytes * (1 + usize::from(is_writing)) {
            return Ok(());
        }
        // A drill shares its member's resources, and flushes on this thread.
        if let Budget::Shared(_) = self.budget {
            return self.seal().and_then(|()| self.flush());
        }
        self.machine.seal();
        self.await_writing()?;
        self.admit()?;
        self.writing = Some(WriteBehind::start(self.backend.clone(), self.shared.store.clone())?);
        Ok(())
    }

    fn await_writing(&mut self) -> Result<(), Error> {
        self.writing.take().map_or(Ok(()), WriteBehind::wait)
    }

    fn apply(&mut self, entry: &Entry, part: &Part) -> Result<Applied, Error> {
        let (index, term) = self.machine.applied();
        if entry.index != index.next() || entry.term < term {
            let why = format!(
                "Raft entry {} of term {} is out of order: the previous entry is {index} of term {term}",
                entry.index, entry.term
            );
            return Err(Error::damaged(&part.name, why));
        }
        self.machine.apply(entry, Duration::ZERO).map_err(|failure| failed(&part.name, &failure))
    }

    fn is_buffer_full(&self) -> bool {
        self.backend.buffered_bytes() >= self.budget.options().flush_bytes
    }

    /// Ends the batch, and removes the versions that were compacted.
    fn seal(&mut self) -> Result<(), Error> {
        self.await_writing()?;
        self.machine.seal();
        while self.shared.store.compact_step(COMPACTION_ROWS).map_err(Error::local)?.state
            != ProgressState::Done
        {
            if self.is_buffer_full() {
                self.flush()?;
            }
        }
        Ok(())
    }

    /// Writes what is sealed to the store.
    fn flush(&mut self) -> Result<(), Error> {
        self.admit()?;
        self.backend.flush_all().map(drop).map_err(Error::local)
    }

    /// Checks that the disk has room for the write buffer.
    fn admit(&mut self) -> Result<(), Error> {
        let bytes = self.backend.buffered_bytes();
        self.space.as_mut().map_or(Ok(()), |space| space.admit(bytes)).map_err(Error::local)
    }

    fn check_revision(&self, name: &str, expected: i64) -> Result<(), Error> {
        match self.applied().revision {
            found if found == expected => Ok(()),
            found => Err(Error::damaged(
                name,
                format!(
                    "restoring the file gives revision {found}, but its manifest lists revision {expected}"
                ),
            )),
        }
    }
}

/// Converts a failure of the state machine into damage of the object `name`, unless the local store has
/// failed.
fn failed(name: &str, failure: &apply::Failure) -> Error {
    match failure {
        apply::Failure::Backend(backend::Error::Storage(_)) => Error::local(failure),
        failure => Error::damaged(name, failure),
    }
}
