//! The medium of a redb database: a file or the simulator's disk, with the checksums of its pages, its length, the
//! number of bytes written, and the [pace](crate::pace) of background threads.
//!
//! Many answers contain the store's size, so the length is kept in an atomic and needs no system call.

use crate::checksums::Checksums;
use crate::error::{Error, read_failed};
use crate::held_pages::HeldPages;
use crate::pace::{self, STEP};
use parking_lot::RwLock;
use redb::{BackendError, StorageBackend};
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// The most bytes that are held back, unless redb's cache is smaller. A flush that gives way writes less.
const HELD_BYTES: usize = 12 << 20;

#[derive(Debug)]
pub(crate) struct Medium {
    inner: Box<dyn StorageBackend>,
    checksums: Checksums,
    length: Arc<AtomicU64>,
    written: Arc<AtomicU64>,
    /// What a thread that gives way has written. These pages are not committed, so only the writer reads them.
    held: RwLock<HeldPages>,
    most_held: usize,
    unsynced: AtomicUsize,
}

impl Medium {
    pub(crate) fn new(inner: Box<dyn StorageBackend>, cache: usize) -> io::Result<Medium> {
        let length = Arc::new(AtomicU64::new(inner.len()?));
        let (checksums, written, held, unsynced) = Default::default();
        Ok(Medium { inner, checksums, length, written, held, most_held: cache.min(HELD_BYTES), unsynced })
    }

    /// Writes the held pages that `next` selects, until it selects none.
    fn write_held(&self, next: impl Fn(&HeldPages) -> Option<u64>) -> io::Result<()> {
        loop {
            let Some(offset) = next(&self.held.read()) else { return Ok(()) };
            let page = self.held.write().take(offset);
            self.write_in_steps(offset, &page)?;
        }
    }

    fn write_in_steps(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.unsynced.load(Ordering::Relaxed) + data.len() > STEP && pace::is_giving_way() {
            pace::on_disk(STEP, || self.sync())?;
        }
        self.unsynced.fetch_add(data.len(), Ordering::Relaxed);
        self.inner.write(offset, data)
    }

    fn sync(&self) -> io::Result<()> {
        self.unsynced.store(0, Ordering::Relaxed);
        platform::sync_data(|| self.inner.sync_data())
    }

    /// The number of bytes written so far.
    pub(crate) fn written(&self) -> Arc<AtomicU64> {
        self.written.clone()
    }

    /// The current length in bytes.
    pub(crate) fn length(&self) -> Arc<AtomicU64> {
        self.length.clone()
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
        let read = pace::on_disk(out.len(), || self.inner.read(offset, out));
        read.map_err(|error| match read_failed(offset, &error) {
            Error::Corrupt(what) => damaged(what),
            _ => error,
        })?;
        self.checksums.check_read(offset, out).map_err(|damage| damaged(damage.to_string()))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.write_held(HeldPages::first)?;
        self.inner.set_len(len)?;
        self.length.store(len, Ordering::Relaxed);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.write_held(HeldPages::first)?;
        pace::on_disk(self.unsynced.load(Ordering::Relaxed), || self.sync())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.write_held(|held| held.overlapping(offset, data.len()))?;
        self.checksums.note_write(offset, data);
        self.written.fetch_add(data.len() as u64, Ordering::Relaxed);
        if !pace::is_giving_way() {
            return self.write_in_steps(offset, data);
        }
        self.held.write().insert(offset, data);
        pace::worked(data.len());
        self.write_held(|held| held.first().filter(|_| held.bytes() > self.most_held))
    }

    fn close(&self) -> io::Result<()> {
        // Pages that are still held belong to no commit.
        self.inner.close()
    }

    // The locks exclude other processes, so all of them are passed on.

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
