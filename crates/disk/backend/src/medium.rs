//! The medium of a redb database: a file or the simulator's disk, with the checksums of its pages, its
//! length, the number of bytes written, and the [pace](crate::pace) of background threads.
//!
//! The pages that redb writes are *held back*: they stay in memory until the next sync, or until there are
//! too many, and then reach the file in the order of their offsets (`held_pages.rs`).
//!
//! Many responses contain the store's size, so the length is kept in an atomic and needs no system call.

use crate::cached;
use crate::checksums::Checksums;
use crate::direct::Branches;
use crate::error::{Error, read_failed};
use crate::held_pages::{HeldPages, MAX_RUN};
use crate::pace;
use crate::page::Link;
use crate::sync_step::{MAX_STEP, SyncStep};
use crate::write_behind::WriteBehind;
use parking_lot::{Mutex, RwLock};
use platform::{CachedFile, SpaceGuard};
use redb::{BackendError, StorageBackend};
use std::io;
use std::ops::{Bound, Deref};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// The most bytes that are held back. If redb's cache is smaller, its size is the limit instead. A flush that
/// gives way writes fewer bytes than this.
const HELD_BYTES: usize = 12 << 20;

/// A shared handle to the bytes of a database. redb owns one clone, and does all its I/O through it.
#[derive(Clone, Debug)]
pub(crate) struct Medium(Arc<State>);

impl Deref for Medium {
    type Target = State;

    fn deref(&self) -> &State {
        &self.0
    }
}

#[derive(Debug)]
pub(crate) struct State {
    inner: Arc<dyn StorageBackend>,
    /// Access to the same bytes through the page cache alone, if the medium is a file.
    cached: Option<CachedFile>,
    checksums: Checksums,
    /// A cache of the branch pages that locate long values.
    pub(crate) branches: Branches,
    length: AtomicU64,
    /// The number of bytes written so far.
    pub(crate) written: Arc<AtomicU64>,
    /// The pages that are held back from the file. They are not committed, so only the writer reads them.
    held: RwLock<HeldPages>,
    max_held_bytes: usize,
    disk: pace::Disk,
    /// How many bytes are written between two syncs while the thread gives way.
    step: Mutex<SyncStep>,
    /// The bytes written since the last sync.
    unsynced: AtomicUsize,
    /// Whether the store is a draft. A commit of a draft is not durable: the file is synced only after a
    /// certain number of bytes, and a failed write may be reported only by a later call. This is safe because
    /// a crash discards the file.
    pub(crate) is_draft: AtomicBool,
    /// Whether the store is a *scratch* store: one that a crash discards, and that overwrites most of its
    /// pages. While this is set, nothing is synced.
    pub(crate) is_scratch: AtomicBool,
    /// The background writer, which writes and syncs a draft's pages on other threads.
    background_writer: RwLock<WriteBehind>,
    /// Makes writes fail before the disk is full. Set while the file is a copy that can be abandoned.
    pub(crate) space: Mutex<Option<SpaceGuard>>,
}

impl Medium {
    pub(crate) fn new(
        inner: Box<dyn StorageBackend>,
        cached: Option<CachedFile>,
        disk: pace::Disk,
        cache: usize,
    ) -> io::Result<Medium> {
        let length = AtomicU64::new(inner.len()?);
        let (checksums, written, held, unsynced, is_draft, background_writer) = Default::default();
        Ok(Medium(Arc::new(State {
            branches: Branches::new(cache / 8),
            inner: inner.into(),
            cached,
            checksums,
            length,
            written,
            held,
            max_held_bytes: cache.min(HELD_BYTES),
            disk,
            step: Mutex::default(),
            unsynced,
            is_draft,
            is_scratch: AtomicBool::new(false),
            background_writer,
            space: Mutex::default(),
        })))
    }

    /// Writes the runs that begin at the held pages that `next` selects, until it selects none.
    fn write_held(&self, next: impl Fn(&HeldPages) -> Option<u64>) -> io::Result<()> {
        loop {
            let Some(offset) = next(&self.held.read()) else { return Ok(()) };
            let limit = MAX_RUN.min(self.step.lock().bytes());
            let run = self.held.write().take_run(offset, limit);
            self.write_in_steps(offset, &run)?;
        }
    }

    /// Writes to the file. While clients need the disk for the WAL (`Disk::is_needed`), this first syncs the
    /// file if the write would bring the unsynced bytes above `step`. So no sync of the WAL waits for more
    /// than one step of bytes.
    fn write_in_steps(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let unsynced = self.unsynced.load(Ordering::Relaxed);
        if unsynced > 0 && unsynced + data.len() > self.step.lock().bytes() && self.disk.is_needed() {
            self.sync()?;
        }
        self.await_writes(offset, data.len())?;
        self.admit(data.len())?;
        self.unsynced.fetch_add(data.len(), Ordering::Relaxed);
        self.inner.write(offset, data)
    }

    /// Fails if the space guard does not allow this many more bytes.
    fn admit(&self, bytes: usize) -> io::Result<()> {
        self.space.lock().as_mut().map_or(Ok(()), |space| space.admit(bytes))
    }

    fn sync(&self) -> io::Result<()> {
        self.background_writer.write().await_syncs()?;
        if self.is_scratch.load(Ordering::Relaxed) {
            return Ok(());
        }
        let bytes = self.unsynced.swap(0, Ordering::Relaxed);
        self.disk.sync(bytes, &self.step, || platform::sync_data(|| self.inner.sync_data()))
    }

    /// Waits until the background writer has written any pending pages in this range.
    fn await_writes(&self, offset: u64, length: usize) -> io::Result<()> {
        let is_writing = self.background_writer.read().is_writing(offset, length);
        if is_writing { self.background_writer.write().await_writes() } else { Ok(()) }
    }

    /// The current length in bytes.
    pub(crate) fn length(&self) -> u64 {
        self.length.load(Ordering::Relaxed)
    }

    /// The link to redb's list of tables in the last commit.
    pub(crate) fn catalog(&self) -> Option<Link> {
        self.checksums.catalog()
    }

    /// Reads from the file without checking checksums, and without the pages that are held back.
    pub(crate) fn read_unverified(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let from_medium = |out: &mut [u8]| self.disk.read(out.len(), || self.inner.read(offset, out));
        cached::read(self.cached.as_ref(), offset, out, from_medium)
    }
}

impl StorageBackend for Medium {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        // redb passes this kind of error on, and `error::failed` makes it `Error::Corrupt`.
        let damaged = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
        self.write_held(|held| held.overlapping(offset, out.len()))?;
        self.await_writes(offset, out.len())?;
        self.read_unverified(offset, out).map_err(|error| match read_failed(offset, &error) {
            Error::Corrupt(what) => damaged(what),
            _ => error,
        })?;
        self.checksums.check_read(offset, out).map_err(|damage| damaged(damage.to_string()))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.write_held(HeldPages::first)?;
        self.background_writer.write().await_writes()?;
        self.inner.set_len(len)?;
        self.length.store(len, Ordering::Relaxed);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let is_draft = self.is_draft.load(Ordering::Relaxed);
        // If no client needs the disk, a draft's pages go to the background writer, and the commit does not
        // wait.
        if is_draft && !self.disk.is_needed() {
            self.background_writer.write().await_writes()?;
            self.admit(self.held.read().bytes())?;
            let pages = std::mem::take(&mut *self.held.write());
            let unsynced = self.unsynced.load(Ordering::Relaxed) + pages.bytes();
            let syncs = unsynced >= MAX_STEP;
            self.unsynced.store(if syncs { 0 } else { unsynced }, Ordering::Relaxed);
            return self.background_writer.write().push(self.inner.clone(), pages, syncs);
        }
        self.write_held(HeldPages::first)?;
        if is_draft { Ok(()) } else { self.sync() }
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.write_held(|held| held.overlapping(offset, data.len()))?;
        self.checksums.record_write(offset, data);
        self.written.fetch_add(data.len() as u64, Ordering::Relaxed);
        pace::worked(data.len());
        self.held.write().insert(offset, data);
        self.write_held(|held| held.first().filter(|_| held.bytes() > self.max_held_bytes))
    }

    fn close(&self) -> io::Result<()> {
        // Pages that are still held back belong to no commit, so they are not written. The background writer
        // has only a draft's pages, and a draft is discarded anyway, so its errors are ignored.
        let _ = self.background_writer.write().await_syncs();
        self.inner.close()
    }

    // File locks keep other processes out of the database, so every lock method is forwarded to `inner`.

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.query_lock_range(start, end)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::page::PAGE;
    use redb::backends::InMemoryBackend;
    use std::collections::BTreeMap;

    /// A disk in memory whose call with the number `failing` fails. It counts writes and syncs.
    #[derive(Debug)]
    struct Disk {
        bytes: InMemoryBackend,
        calls: AtomicUsize,
        failing: usize,
    }

    impl Disk {
        fn call(&self) -> io::Result<()> {
            // The caller gets ahead of the threads that write behind it.
            std::thread::yield_now();
            let fails = self.calls.fetch_add(1, Ordering::Relaxed) == self.failing;
            if fails { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
        }
    }

    impl StorageBackend for Disk {
        fn len(&self) -> io::Result<u64> {
            self.bytes.len()
        }
        fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
            self.bytes.read(offset, out)
        }
        fn set_len(&self, length: u64) -> io::Result<()> {
            self.bytes.set_len(length)
        }
        fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
            self.call().and_then(|()| self.bytes.write(offset, data))
        }
        fn sync_data(&self) -> io::Result<()> {
            self.call()
        }
    }

    /// A draft of eight pages after the header, which holds back at most four.
    fn draft(failing: usize) -> Medium {
        let disk = Disk { bytes: InMemoryBackend::new(), calls: AtomicUsize::new(0), failing };
        let medium = Medium::new(Box::new(disk), None, pace::Disk::default(), 4 * PAGE).unwrap();
        medium.set_len(9 * PAGE as u64).unwrap();
        medium.is_draft.store(true, Ordering::Relaxed);
        medium
    }

    #[test]
    fn a_draft_reads_what_was_written_last() {
        let medium = draft(usize::MAX);
        let mut random = testkit::Random::new(1);
        let mut pages = BTreeMap::new();
        let mut found = [0; PAGE];
        for step in 0..5000 {
            let offset = (1 + random.below(8) as u64) * PAGE as u64;
            match (random.below(4), pages.get(&offset)) {
                (0, _) => medium.sync_data().unwrap(),
                (1, Some(byte)) => {
                    medium.read(offset, &mut found).unwrap();
                    assert_eq!(found[0], *byte, "step {step}");
                }
                _ => {
                    medium.write(offset, &[step as u8; PAGE]).unwrap();
                    pages.insert(offset, step as u8);
                }
            }
        }
        medium.is_draft.store(false, Ordering::Relaxed);
        medium.sync_data().unwrap();
        for (offset, byte) in pages {
            medium.inner.read(offset, &mut found).unwrap();
            assert_eq!(found, [byte; PAGE]);
        }
    }

    #[test]
    fn the_last_sync_of_a_draft_fails_if_any_earlier_call_has() {
        // Three commits of one page, of which only the second completes a step, and the last sync.
        const CALLS: usize = 5;
        for failing in 0..=CALLS {
            let medium = draft(failing);
            for page in 1..=3 {
                medium.unsynced.fetch_add(MAX_STEP / 2, Ordering::Relaxed);
                // redb ignores some errors.
                let _ = medium.write(page * PAGE as u64, &[1; PAGE]).and_then(|()| medium.sync_data());
            }
            medium.is_draft.store(false, Ordering::Relaxed);
            let failure = medium.sync_data().err().map(|error| error.kind());
            assert_eq!(failure, (failing < CALLS).then_some(io::ErrorKind::StorageFull), "call {failing}");
        }
    }
}
