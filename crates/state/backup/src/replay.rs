//! Rebuilds a state: opens a full backup, and applies the entries after it with the code that members use. The clock stands
//! still meanwhile, so no lease expires. Compacted versions are removed at every flush, so the state is never much larger
//! than the member's was.
//!
//! The full backup is written to the store while it arrives. Nothing reads that store before the checksum has matched.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use apply::snapshot::{self, Received};
use apply::{Machine, Options, Shared};
use backend::pace;
use backend::{Backend, Incoming, Receiving, Storage};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use moments::Moment;
use mvcc::{HashKv, IndexedRows, ProgressState};
use platform::SpaceGuard;
use raft::{ConfState, Entry, Index, SnapshotMeta, Term};
use tempfile::NamedTempFile;

use crate::archive::Archive;
use crate::error::Error;
use crate::manifest::{Full, Part};
use crate::room::Room;
use crate::search::{RestorePoint, Search, Wanted};
use crate::timeline::{Route, Target};

/// The compacted rows that are removed in one step.
const COMPACTION_ROWS: usize = 4_096;

/// The name of the store in a scratch directory.
const STORE: &str = "state.redb";

/// Reports progress: the step, and how many of how many bytes are done.
pub type Progress<'a> = &'a mut dyn FnMut(&str, u64, u64);

/// The step that reads a compressed full backup. It is first reported before anything is written.
pub const DECOMPRESSING: &str = "decompressing";

/// What is known about the store of [`rebuild`].
#[derive(Clone, Debug)]
pub struct Rebuilt {
    /// Its last entry.
    pub index: u64,
    /// Its rows, if a replay has needed their index.
    pub rows: Option<IndexedRows>,
}

/// Writes the wanted state to `file` as a store, which [`Backend::adopt`] gives to a new member. `scratch` is a directory on the
/// same file system. The file appears only when it is complete.
///
/// # Errors
/// Those of [`save`].
pub async fn rebuild(
    archive: &Archive,
    wanted: Wanted,
    scratch: &Path,
    (file, options): (&Path, backend::Options),
    progress: Progress<'_>,
) -> Result<(RestorePoint, Rebuilt), Error> {
    let mut rows = None;
    let found = by_any_route(archive, wanted, scratch, async |route, work| {
        let base = Base::download(archive, &route.full, work, options, Room::Unlimited, progress).await?;
        let reached = if route.log.is_empty() {
            base.close()?;
            (route.full.index, route.full.revision)
        } else {
            let mut replay = base.open(Room::Unlimited)?;
            let reached = replay.complete(archive, route, progress).await?;
            rows = Some(replay.shared.store.indexed_rows());
            reached
        };
        std::fs::rename(work.join(STORE), file).map_err(cannot_write(file))?;
        Ok(reached)
    })
    .await?;
    let index = found.moment.index;
    Ok((found, Rebuilt { index, rows }))
}

/// Writes the wanted state to `file` as an etcd snapshot. `scratch` is a directory on the same file system with room for the
/// state twice. The file appears only when it is complete, and only its owner can read it.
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
    by_any_route(archive, wanted, scratch, async |route, work| {
        let mut made = NamedTempFile::new_in(work).map_err(cannot_write(scratch))?;
        let reached = write(archive, route, work, made.as_file_mut(), progress).await?;
        made.as_file().sync_all().map_err(cannot_write(file))?;
        made.persist(file).map_err(cannot_write(file))?;
        Ok(reached)
    })
    .await
}

/// Tries routes until one has no damage. Each attempt gets an empty directory, and returns the index and the revision of its state.
async fn by_any_route(
    archive: &Archive,
    wanted: Wanted,
    scratch: &Path,
    mut attempt: impl AsyncFnMut(&Route, &Path) -> Result<(u64, i64), Error>,
) -> Result<RestorePoint, Error> {
    let mut search = Search::new(archive, wanted);
    loop {
        let found = search.next().await?;
        let work = tempfile::tempdir_in(scratch).map_err(cannot_write(scratch))?;
        match attempt(&found.route, work.path()).await {
            Ok((index, revision)) => {
                return Ok(RestorePoint { moment: Moment { index, revision, ..found.moment }, ..found });
            }
            Err(error) => search.reject(error)?,
        }
    }
}

/// Rebuilds the end of a route in the empty directory `scratch`, and returns the hash of its keys.
///
/// # Errors
/// An object is damaged or missing, or the disk failed. [`Error::Skipped`] as soon as `room` refuses.
pub async fn rehearse(
    archive: &Archive,
    route: &Route,
    scratch: &Path,
    room: Room<'_>,
) -> Result<HashKv, Error> {
    let mut replay = Replay::download(archive, &route.full, scratch, room, &mut |_, _, _| {}).await?;
    replay.follow(archive, &route.log, route.target, |entry| entry, &mut |_, _, _| {}).await?;
    replay.hash()
}

/// Returns the index and the revision of the state that was written.
async fn write(
    archive: &Archive,
    route: &Route,
    scratch: &Path,
    file: &mut File,
    progress: Progress<'_>,
) -> Result<(u64, i64), Error> {
    if route.log.is_empty() {
        let mut to = guard(file, scratch, route.full.size)?;
        let copy = |bytes: &[u8]| to.write_all(bytes).map_err(cannot_write(scratch));
        read(archive, &route.full, Room::Unlimited, progress, copy).await?;
        return Ok((route.full.index, route.full.revision));
    }
    let mut replay = Replay::download(archive, &route.full, scratch, Room::Unlimited, progress).await?;
    let reached = replay.complete(archive, route, progress).await?;
    let size = replay.backend.size();
    progress("writing", 0, size);
    let taken = snapshot::take(&replay.backend).map_err(Error::local)?;
    taken
        .write_to(BufWriter::new(guard(file, scratch, taken.live_bytes())?))
        .map_err(cannot_write(scratch))?
        .flush()
        .map_err(cannot_write(scratch))?;
    bolt::digest::append(file).map_err(cannot_write(scratch))?;
    progress("writing", size, size);
    Ok(reached)
}

/// Reads a full backup. Its bytes are valid only if this succeeds.
async fn read(
    archive: &Archive,
    full: &Full,
    room: Room<'_>,
    progress: Progress<'_>,
    mut visit: impl FnMut(&[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut steps = room.steps();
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

/// As [`read`], pair by pair: `(bucket, key, value)`.
pub(crate) async fn read_pairs(
    archive: &Archive,
    full: &Full,
    room: Room<'_>,
    progress: Progress<'_>,
    mut visit: impl FnMut(&[u8], &[u8], &[u8]) -> Result<(), backend::Error>,
) -> Result<(), Error> {
    let mut scan = bolt::Scan::default();
    let blame = |error| failed(&full.name, &apply::Failure::Backend(error));
    read(archive, full, room, progress, |bytes| scan.add(bytes, &mut visit).map_err(blame)).await?;
    scan.finish(&mut visit).map_err(blame)
}

/// The guard of a file that will have at least so many bytes.
fn guard(file: &File, dir: &Path, bytes: u64) -> Result<SpaceGuard, Error> {
    let guard = file.try_clone().map(SpaceGuard::new);
    guard.and_then(|guard| guard.check_room(bytes).map(|()| guard)).map_err(cannot_write(dir))
}

pub(crate) fn cannot_write<E: std::fmt::Display>(path: &Path) -> impl FnOnce(E) -> Error {
    move |error| Error::Local(format!("cannot write to {}: {error}", path.display()))
}

/// The state of a full backup, beside the empty store that it will replace.
pub(crate) struct Base<'a> {
    full: &'a Full,
    meta: SnapshotMeta,
    backend: Backend,
    incoming: Incoming<'static>,
    /// Of the store, if that is a file.
    path: Option<PathBuf>,
}

impl<'a> Base<'a> {
    /// Writes it to the empty directory `scratch`.
    async fn download(
        archive: &Archive,
        full: &'a Full,
        scratch: &Path,
        options: backend::Options,
        room: Room<'_>,
        progress: Progress<'_>,
    ) -> Result<Self, Error> {
        let path = scratch.join(STORE);
        let backend = Backend::open(Storage::File(path.clone()), options).map_err(cannot_write(scratch))?;
        // The pages of a backup are at least half full. The store checks the free space while it grows.
        backend.file().check_room(full.size / 2).map_err(Error::local)?;
        let mut state = backend.begin_receiving(backend::Target::Beside).map_err(Error::local)?;
        read_pairs(archive, full, room, progress, |bucket, key, value| state.put(bucket, key, value)).await?;
        Ok(Base { path: Some(path), ..Base::new(full, backend, state)? })
    }

    /// `state` has the pairs of `full`.
    pub(crate) fn new(full: &'a Full, backend: Backend, state: Receiving<'static>) -> Result<Self, Error> {
        let damaged = |why: &str| Error::damaged(&full.name, why);
        if full.index == 0 {
            return Err(damaged("its manifest says that nothing had been applied"));
        }
        let conf_state = bytes_of(&full.conf_state).and_then(|bytes| ConfState::decode(&bytes).ok());
        let conf_state = conf_state.ok_or_else(|| damaged("its manifest has no members"))?;
        let meta = SnapshotMeta { conf_state, index: Index(full.index), term: Term(full.term) };
        let incoming = snapshot::complete(state, Received::from(&meta));
        let incoming = incoming.map_err(|failure| failed(&full.name, &failure))?;
        Ok(Base { full, meta, backend, incoming, path: None })
    }

    /// Installs it without building its index.
    fn close(self) -> Result<(), Error> {
        self.backend.install(self.incoming).map(backend::Installed::publish).map_err(Error::local)
    }

    /// Installs it, so that entries can be applied.
    pub(crate) fn open(self, room: Room<'_>) -> Result<Replay<'_>, Error> {
        let Base { full, meta, backend, incoming, path } = self;
        let (mut machine, shared) =
            Machine::open(backend.clone(), Options::default()).map_err(Error::local)?;
        room.check_state(&incoming)?;
        let prepared = snapshot::load(incoming, meta);
        machine.install(prepared.map_err(|failure| failed(&full.name, &failure))?).map_err(Error::local)?;
        let space = path.map(File::open).transpose().map_err(Error::local)?.map(SpaceGuard::new);
        let replay = Replay { machine, shared, backend, room, space };
        replay.check_revision(&full.name, full.revision)?;
        Ok(replay)
    }
}

/// A state machine that is moved forward through increments.
pub(crate) struct Replay<'a> {
    machine: Machine,
    pub(crate) shared: Shared,
    backend: Backend,
    room: Room<'a>,
    /// For the store, if that is a file.
    space: Option<SpaceGuard>,
}

impl<'a> Replay<'a> {
    /// Opens a full backup in a store in the empty directory `scratch`.
    pub(crate) async fn download(
        archive: &Archive,
        full: &Full,
        scratch: &Path,
        room: Room<'a>,
        progress: Progress<'_>,
    ) -> Result<Self, Error> {
        Base::download(archive, full, scratch, room.options(), room, progress).await?.open(room)
    }

    /// Applies the increments of a route durably. Returns the index and the revision at its end.
    async fn complete(
        &mut self,
        archive: &Archive,
        route: &Route,
        progress: Progress<'_>,
    ) -> Result<(u64, i64), Error> {
        self.follow(archive, &route.log, route.target, |entry| entry, progress).await?;
        self.flush()?;
        Ok((self.state().index, self.state().revision))
    }

    /// The last applied entry and the revision after it, without a time.
    pub(crate) fn state(&self) -> Moment {
        Moment { time: 0, index: self.machine.applied().0.0, revision: self.shared.store.current_revision() }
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
        let (mut done, total) = (0, log.iter().map(|part| part.size).sum());
        let mut steps = self.room.steps();
        self.room.check_increments(log)?;
        let applied = log.iter().take_while(|part| part.last <= self.state().index).count();
        let mut increments = pin!(archive.read_increments(&log[applied..], self.room.buffer_bytes() as u64));
        for (number, part) in log.iter().enumerate() {
            progress("applying", done, total);
            done += part.size;
            if number < applied || target.is_reached_by(self.state()) {
                continue;
            }
            let Some(increment) = increments.try_next().await? else { break };
            for entry in increment.entries {
                if entry.index.0 > self.state().index && !target.is_reached_by(self.state()) {
                    steps.advance(entry.size())?;
                    pace::worked(entry.size());
                    self.apply(&adapt(entry), part)?;
                }
            }
            self.machine.seal();
            if self.state().index == part.last {
                self.check_revision(&part.name, part.revision)?;
            }
        }
        if !target.is_reached_by(self.state()) || target.is_passed_by(self.state()) {
            return Err(Error::Local(format!(
                "the replay ended at {:?} instead of {target:?}",
                self.state()
            )));
        }
        Ok(())
    }

    fn apply(&mut self, entry: &Entry, part: &Part) -> Result<(), Error> {
        let (index, term) = self.machine.applied();
        if entry.index != index.next() || entry.term < term {
            let why =
                format!("entry {} of term {} cannot follow {index} of term {term}", entry.index, entry.term);
            return Err(Error::damaged(&part.name, why));
        }
        self.machine.apply(entry, Duration::ZERO).map_err(|failure| failed(&part.name, &failure))?;
        if self.is_buffer_full() { self.flush() } else { Ok(()) }
    }

    fn is_buffer_full(&self) -> bool {
        self.backend.buffered_bytes() >= self.room.options().flush_bytes
    }

    /// Writes what was applied to the store, and removes the versions that were compacted.
    fn flush(&mut self) -> Result<(), Error> {
        self.machine.seal();
        loop {
            let step = self.shared.store.compact_step(COMPACTION_ROWS).map_err(Error::local)?;
            let is_done = step.state == ProgressState::Done;
            if is_done || self.is_buffer_full() {
                if let Some(space) = &mut self.space {
                    space.admit(self.backend.buffered_bytes()).map_err(Error::local)?;
                }
                self.backend.flush_all().map_err(Error::local)?;
            }
            if is_done {
                return Ok(());
            }
        }
    }

    fn check_revision(&self, name: &str, expected: i64) -> Result<(), Error> {
        match self.state().revision {
            found if found == expected => Ok(()),
            found => Err(Error::damaged(name, format!("it leads to revision {found} instead of {expected}"))),
        }
    }
}

/// Blames the object, unless the scratch store has failed.
fn failed(name: &str, failure: &apply::Failure) -> Error {
    match failure {
        apply::Failure::Backend(backend::Error::Storage(_)) => Error::local(failure),
        failure => Error::damaged(name, failure),
    }
}

/// Decodes hexadecimal digits.
fn bytes_of(text: &str) -> Option<Vec<u8>> {
    let pairs = text.as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).ok());
    pairs.map(|pair| pair.and_then(|pair| u8::from_str_radix(pair, 16).ok())).collect()
}
