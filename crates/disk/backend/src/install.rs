//! Installs the state of another member. A *state* is the whole contents of a store, and a snapshot's *body*
//! is a state as it is transferred.
//!
//! There are three steps. A crash after any of them leaves either the old state or the new one, complete:
//!
//! 1. [`Backend::receive`] writes the snapshot's body to a new file beside the old one and makes it durable.
//!    Reads and writes continue; a failure only costs the new file.
//! 2. [`Backend::install`] renames it over the old file and syncs the directory. Flushes wait from here on.
//! 3. [`Installed::publish`] shows it to readers. This cannot fail. The write buffer of the old state is
//!    dropped, since the snapshot is newer.
//!
//! The caller records the snapshot in the Raft log before step 2, so after a crash the next start needs the
//! new state. If the caller has no copy of the body, [`Incoming::keep`] lets the new file outlive the
//! process, and [`Backend::find_kept`] finds it at the next start.
//!
//! Reads that have begun keep the old file open until they finish. During the last two steps, the caller must
//! ensure that no entry is applied and no compaction runs. This module itself locks out defragmentations and
//! other installs.

use crate::backend::{Shared, Writer};
use crate::body::{Filling, RowBytes, read_bolt};
use crate::buffer::Generation;
use crate::error::{Error, failed, io_failed};
use crate::export::Sink as _;
use crate::flush::{Commit, Live, Packing};
use crate::medium::Medium;
use crate::open::{self, INSTALLING, KEPT, Opened};
use crate::tables::{Consistent, RowKey, Table, TableOp, position};
use crate::view::{Durable, Snapshot, View};
use crate::written::Cause;
use crate::{Backend, pairs};
use bytes::Bytes;
use parking_lot::MutexGuard;
use redb::{Database, ReadableTable as _, StorageBackend};
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The location of a new state, and how it replaces the old one.
pub enum Target<'a> {
    /// A file beside the store's own, which is renamed over it.
    Beside,
    /// For a store that is not a file.
    Custom {
        /// An empty medium for the new state.
        medium: Box<dyn StorageBackend>,
        /// Durably makes the medium the one that the next start opens. Called at most once, when the medium
        /// is complete and synced.
        install: Box<dyn FnOnce() -> io::Result<()> + Send + 'a>,
    },
}

/// Creates the media that can replace a [`Storage::Replaceable`](crate::Storage::Replaceable).
pub trait Siblings: std::fmt::Debug + Send + Sync {
    /// A [`Target::Custom`] with an empty medium.
    ///
    /// # Errors
    /// The disk has failed.
    fn create(&self) -> io::Result<Target<'static>>;
}

impl Target<'_> {
    /// Memory, which a restart loses.
    pub fn memory() -> Target<'static> {
        let medium = Box::new(redb::backends::InMemoryBackend::new());
        Target::Custom { medium, install: Box::new(|| Ok(())) }
    }
}

impl std::fmt::Debug for Target<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Target::Beside => "Beside",
            Target::Custom { .. } => "Custom",
        })
    }
}

/// How a new state replaces the old one on disk.
enum Switch<'a> {
    /// Rename the file `from` to `to`. `number` distinguishes the files of the states that this process
    /// receives.
    Rename {
        from: PathBuf,
        to: PathBuf,
        number: usize,
    },
    Call(Box<dyn FnOnce() -> io::Result<()> + Send + 'a>),
}

/// A state whose pairs are arriving. Dropping it deletes it.
pub struct Receiving<'a> {
    backend: Backend,
    /// Writes the arriving pairs, the keys and values of etcd's buckets, to `database`.
    filling: Filling,
    database: Arc<Database>,
    medium: Medium,
    switch: Switch<'a>,
    temporary: Temporary,
}

/// A complete, durable state that is not installed yet. Dropping it deletes it, unless it is kept.
pub struct Incoming<'a> {
    new: NewState,
    switch: Switch<'a>,
    temporary: Temporary,
}

/// A state that is installed on disk and not yet in memory. Dropping it without [`Installed::publish`] closes
/// the store.
pub struct Installed<'a> {
    backend: &'a Backend,
    // Excludes defragmentations and other installs.
    _copying: MutexGuard<'a, ()>,
    writer: MutexGuard<'a, Writer>,
    new: Option<NewState>,
}

/// An open state with its metadata.
struct NewState {
    database: Arc<Database>,
    medium: Medium,
    durable: Arc<Durable>,
    live: Live,
    at: Consistent,
    /// The last row.
    newest: Option<RowKey>,
}

/// A temporary file that is removed on drop. If that fails, the next install or start removes it.
struct Temporary(Option<PathBuf>);

impl Drop for Temporary {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            let _ = open::remove_stale(path);
        }
    }
}

impl Backend {
    /// Writes `body`, an etcd backend file, to `target` as the state at the log position `at`. The Raft
    /// configuration in `at` replaces the one in the body.
    ///
    /// # Errors
    /// [`Error::Body`] when the body is damaged, has unknown contents, or is of another index or term;
    /// [`Error::Storage`] when the target fails. Nothing has changed then.
    pub fn receive<'a>(
        &self,
        mut body: impl Read + Seek,
        at: Consistent,
        target: Target<'a>,
    ) -> Result<Incoming<'a>, Error> {
        self.check_room_for_bolt(&mut body)?;
        let mut new = self.begin_receiving(target)?;
        read_bolt(body, &mut new.filling)?;
        new.finish(Some(at))
    }

    /// As [`Backend::receive`], for the output of [`Export::write_pairs`](crate::Export::write_pairs). It
    /// succeeds only after `body` has reported its end.
    ///
    /// # Errors
    /// As those of [`Backend::receive`].
    pub fn receive_pairs<'a>(
        &self,
        body: &mut dyn Read,
        at: Consistent,
        target: Target<'a>,
    ) -> Result<Incoming<'a>, Error> {
        let mut new = self.begin_receiving(target)?;
        pairs::read(body, &mut new.filling)?;
        new.finish(Some(at))
    }

    /// Like [`Backend::receive`], for a body at any log position. The new state has no position, since it
    /// begins another log.
    ///
    /// # Errors
    /// As those of [`Backend::receive`].
    pub fn receive_anew(&self, mut body: impl Read + Seek) -> Result<Incoming<'static>, Error> {
        self.check_room_for_bolt(&mut body)?;
        let mut new = self.begin_receiving(Target::Beside)?;
        read_bolt(body, &mut new.filling)?;
        new.finish(None)
    }

    /// Like [`Backend::receive_anew`], but takes an existing store instead of copying a body. That store must
    /// be closed, at `index`, and on the same file system. Its file is renamed or deleted.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if that store is damaged or at another index, [`Error::Storage`] if the disk fails.
    pub fn adopt(&self, file: &Path, index: u64) -> Result<Incoming<'static>, Error> {
        let to = self
            .shared
            .path
            .clone()
            .ok_or_else(|| Error::Storage("the database is not stored in a file".into()))?;
        let new = NewState {
            at: Consistent::default(),
            ..NewState::open(file, index, self.shared.options.cache_bytes)?
        };
        let switch = Switch::Rename { from: file.to_owned(), to, number: 0 };
        let mut incoming = Incoming { new, switch, temporary: Temporary(Some(file.to_owned())) };
        incoming.amend(&Vec::from_iter(position(&Consistent::default())))?;
        Ok(incoming)
    }

    /// Checks the disk space for a bbolt body. The body's length includes free pages, so if that length does
    /// not fit, the bytes of the rows are summed and checked instead.
    fn check_room_for_bolt(&self, mut body: impl Read + Seek) -> Result<(), Error> {
        self.file().check_room(body.seek(io::SeekFrom::End(0)).unwrap_or(0)).or_else(|_| {
            let mut rows = RowBytes(0);
            read_bolt(body, &mut rows)?;
            self.file().check_room(rows.0)
        })
    }

    /// As [`Backend::receive`], for a caller that has the pairs of the body one by one.
    ///
    /// # Errors
    /// [`Error::Storage`] when the target fails.
    pub fn begin_receiving<'a>(&self, target: Target<'a>) -> Result<Receiving<'a>, Error> {
        self.shared.health.check()?;
        let cache = self.shared.options.cache_bytes;
        let target = match (target, &self.shared.siblings) {
            (Target::Beside, Some(siblings)) => {
                siblings.create().map_err(|error| Error::Storage(error.to_string()))?
            }
            (target, _) => target,
        };
        let (opened, switch, temporary) = match target {
            Target::Beside => {
                let to = self.shared.path.clone();
                let to = to.ok_or_else(|| Error::Storage("the database is not stored in a file".into()))?;
                let number = self.shared.received.fetch_add(1, Ordering::Relaxed);
                let from = open::sibling(&to, &format!("{INSTALLING}{number}"));
                let temporary = Temporary(Some(from.clone()));
                let opened = open::create_draft(&from, cache, |file| Some(platform::SpaceGuard::new(file)))?;
                (opened, Switch::Rename { from, to, number }, temporary)
            }
            Target::Custom { medium, install } => {
                (open::open_custom(medium, cache)?, Switch::Call(install), Temporary(None))
            }
        };
        let database = Arc::new(opened.database);
        let medium = opened.medium;
        let filling = Filling::begin(&database, self.shared.options)?;
        Ok(Receiving { backend: self.clone(), filling, database, medium, switch, temporary })
    }

    /// The state at this index that an earlier process has [kept](Incoming::keep), if there is one.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if its file is damaged, [`Error::Storage`] if the disk fails.
    pub fn find_kept(&self, index: u64) -> Result<Option<Incoming<'static>>, Error> {
        let Some(to) = self.shared.path.clone() else { return Ok(None) };
        let Some(from) = open::siblings(&to, &[&kept_suffix(index)])?.pop() else { return Ok(None) };
        let new = NewState::open(&from, index, self.shared.options.cache_bytes);
        let new = new.map_err(|error| error.for_known_store().in_file(&from))?;
        Ok(Some(Incoming { new, switch: Switch::Rename { from, to, number: 0 }, temporary: Temporary(None) }))
    }

    /// Removes the [kept](Incoming::keep) states at this index, or all kept states if `index` is `None`.
    ///
    /// # Errors
    /// If the disk fails. The handle stays valid.
    pub fn remove_kept(&self, index: Option<u64>) -> Result<(), Error> {
        let Some(path) = &self.shared.path else { return Ok(()) };
        let suffix = index.map_or_else(|| KEPT.to_owned(), kept_suffix);
        open::siblings(path, &[&suffix])?.iter().try_for_each(|file| open::remove_stale(file))
    }

    /// Makes a received state the one that the next start opens. A running defragmentation or migration is
    /// cancelled. Flushes wait until the state is published.
    ///
    /// # Errors
    /// When the disk fails. The store is closed then, because it is unknown which state is installed.
    pub fn install(&self, incoming: Incoming<'_>) -> Result<Installed<'_>, Error> {
        let Incoming { new, switch, mut temporary } = incoming;
        let Shared { installs, copying, health, writer, .. } = &*self.shared;
        // A running defragmentation stops when it sees a waiting install in this counter, and so releases the
        // lock `copying`.
        installs.fetch_add(1, Ordering::Relaxed);
        let copying = copying.lock();
        installs.fetch_sub(1, Ordering::Relaxed);
        let mut writer = writer.lock();
        health.guard(|| match switch {
            Switch::Rename { from, to, .. } => {
                crate::db_hard_link::replace(&to, &from)?;
                open::sync_parent(&to)
            }
            Switch::Call(install) => install().map_err(|error| {
                Error::Storage(format!("cannot replace the old database with the received snapshot: {error}"))
            }),
        })?;
        // The file is the store now, and must not be deleted.
        temporary.0 = None;
        writer.inode = self.shared.path.as_deref().and_then(crate::scrub::inode);
        Ok(Installed { backend: self, _copying: copying, writer, new: Some(new) })
    }
}

impl<'a> Receiving<'a> {
    /// Adds a pair of one of etcd's buckets. Rows must come in order.
    ///
    /// # Errors
    /// As those of [`Backend::receive`].
    pub fn put(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.filling.put(bucket, key, value)
    }

    /// Makes the new state durable at the log position `expected`. With `None`, the state has no position, as
    /// for [`Backend::receive_anew`].
    ///
    /// # Errors
    /// As those of [`Backend::receive`].
    pub fn finish(mut self, expected: Option<Consistent>) -> Result<Incoming<'a>, Error> {
        let at = expected.clone().unwrap_or_default();
        // Planted: the new state keeps the old one's index.
        let old = planted::is("old-index-after-install").then(|| self.backend.consistent());
        let store = (&*self.database, &self.medium);
        let (live, newest) = self.filling.finish(store, expected.as_ref(), old.as_ref().unwrap_or(&at))?;
        let Receiving { backend, database, medium, switch, temporary, .. } = self;
        // The guard that fails writes before the disk is full applies only while the state is incomplete.
        *medium.space.lock() = None;
        let durable = Arc::new(Durable::of(&database, &medium)?);
        backend.shared.disk.add(Cause::Snapshot, medium.written.load(Ordering::Relaxed));
        Ok(Incoming { new: NewState { database, medium, durable, live, at, newest }, switch, temporary })
    }
}

fn kept_suffix(index: u64) -> String {
    format!("{KEPT}-{index:016x}-")
}

impl NewState {
    fn open(path: &Path, index: u64, cache: usize) -> Result<NewState, Error> {
        let Opened { database, medium, .. } = open::open_file(path, cache)?;
        let (at, live) = open::read_position(&database)?;
        if at.index != index {
            return Err(Error::Corrupt(format!(
                "the received snapshot is at the unexpected index {}",
                at.index
            )));
        }
        let database = Arc::new(database);
        let durable = Arc::new(Durable::of(&database, &medium)?);
        let newest = durable.rows.last().map_err(failed)?.map(|(key, _)| *key.value());
        Ok(NewState { database, medium, durable, live, at, newest })
    }
}

impl Incoming<'_> {
    /// Keeps the state's file, even across a crash, until it is installed or [`Backend::remove_kept`] is
    /// called. Does nothing for a custom medium, which its owner must keep.
    ///
    /// # Errors
    /// If the disk fails. The file is not kept then.
    pub fn keep(&mut self) -> Result<(), Error> {
        let Switch::Rename { from, to, number } = &mut self.switch else { return Ok(()) };
        // Two leaders may send states at the same index. `number` in the name keeps one state from replacing
        // the other's file.
        let kept = open::sibling(to, &format!("{}{number}", kept_suffix(self.new.at.index)));
        std::fs::rename(&*from, &kept).map_err(|error| io_failed("cannot rename", from, &error))?;
        from.clone_from(&kept);
        // If the sync fails, the file is deleted under its new name.
        self.temporary.0 = Some(kept);
        open::sync_parent(to)?;
        self.temporary.0 = None;
        Ok(())
    }

    /// The rows of the new state.
    pub fn view(&self) -> View {
        View::new(Arc::new(self.snapshot()), Arc::default())
    }

    /// One entry of a table of the new state.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn table_get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let stored = self.new.durable.table(table)?;
        let stored = stored.get(key).map_err(failed)?;
        Ok(stored.map(|value| Bytes::copy_from_slice(value.value())))
    }

    /// Visits every entry of a table of the new state in key order: `(key, value)`.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn scan_table(&self, table: Table, mut visit: impl FnMut(&[u8], &[u8])) -> Result<(), Error> {
        for entry in self.new.durable.table(table)?.iter().map_err(failed)? {
            let (key, value) = entry.map_err(failed)?;
            visit(key.value(), value.value());
        }
        Ok(())
    }

    /// The position of the new state in the log.
    pub fn consistent(&self) -> &Consistent {
        &self.new.at
    }

    /// The key of the last row of the new state.
    pub fn newest_row(&self) -> Option<&RowKey> {
        self.new.newest.as_ref()
    }

    /// Durably changes tables of the new state before it is installed.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn amend(&mut self, ops: &[TableOp]) -> Result<(), Error> {
        let mut commit = Commit::begin(&self.new.database, self.new.live)?;
        commit.change_tables(ops)?;
        self.new.live = commit.finish()?;
        self.new.durable = Arc::new(Durable::of(&self.new.database, &self.new.medium)?);
        Ok(())
    }

    fn snapshot(&self) -> Snapshot {
        Snapshot { generations: Vec::new(), durable: self.new.durable.clone() }
    }
}

impl Installed<'_> {
    /// Shows the new state to all handles on the store, and drops the write buffer of the old one.
    pub fn publish(mut self) {
        let Some(NewState { database, medium, durable, live, at, .. }) = self.new.take() else { return };
        let shared = &*self.backend.shared;
        let young = Arc::new(Generation::new());
        let old = {
            let mut queue = shared.queue.lock();
            let mut overlay = shared.overlay.lock();
            queue.reset(young.clone(), at.index, &mut overlay);
            shared.buffered.store(0, Ordering::Relaxed);
            shared.buffered_live.store(0, Ordering::Relaxed);
            shared.publish_live(live);
            *shared.consistent.lock() = at;
            let snapshot = Arc::new(Snapshot { generations: vec![young], durable });
            std::mem::replace(&mut *shared.snapshot.write(), snapshot)
        };
        self.writer.replace_database(database, medium, live, old.generations.iter().cloned());
        self.writer.packing = Packing::new(&shared.options);
        // The measured ratio of file bytes to live bytes was that of the old file.
        shared.forget_density();
        drop(old);
        shared.flush_signal.notify_writer();
    }
}

impl Drop for Installed<'_> {
    fn drop(&mut self) {
        if self.new.is_some() {
            self.backend
                .shared
                .health
                .fail(Error::Storage("the installation of a snapshot was interrupted".into()));
        }
    }
}
