//! The medium of a redb database: a file or the simulator's disk, with the checksums of its pages, its length, the
//! number of bytes written, and the [pace](crate::pace) of background threads.
//!
//! Many answers contain the store's size, so the length is kept in an atomic and needs no system call.

use crate::checksums::Checksums;
use crate::error::{Error, read_failed};
use crate::held_pages::HeldPages;
use crate::pace::{self, STEP};
use parking_lot::{Mutex, RwLock};
use redb::{BackendError, StorageBackend};
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::{Builder, JoinHandle};

/// The most bytes that are held back, unless redb's cache is smaller. A flush that gives way writes less.
const HELD_BYTES: usize = 12 << 20;

#[derive(Debug)]
pub(crate) struct Medium {
    inner: Arc<dyn StorageBackend>,
    checksums: Checksums,
    length: Arc<AtomicU64>,
    written: Arc<AtomicU64>,
    /// What a thread that gives way has written. These pages are not committed, so only the writer reads them.
    held: RwLock<HeldPages>,
    most_held: usize,
    unsynced: AtomicUsize,
    /// See [`Medium::is_draft`].
    is_draft: Arc<AtomicBool>,
    /// The last sync of a draft.
    syncing: Mutex<Option<JoinHandle<io::Result<()>>>>,
}

impl Medium {
    pub(crate) fn new(inner: Box<dyn StorageBackend>, cache: usize) -> io::Result<Medium> {
        let length = Arc::new(AtomicU64::new(inner.len()?));
        let (checksums, written, held, unsynced, is_draft, syncing) = Default::default();
        Ok(Medium {
            inner: inner.into(),
            checksums,
            length,
            written,
            held,
            most_held: cache.min(HELD_BYTES),
            unsynced,
            is_draft,
            syncing,
        })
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
        let mut syncing = self.syncing.lock();
        if let Some(last) = syncing.take() {
            last.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        let inner = self.inner.clone();
        let sync = move || platform::sync_data(|| inner.sync_data());
        if !self.is_draft.load(Ordering::Relaxed) || pace::is_giving_way() {
            return sync();
        }
        *syncing = Some(Builder::new().name("sync".to_owned()).spawn(sync)?);
        Ok(())
    }

    /// While this is set, a sync runs beside the next writes, and the next sync reports its result. That is only
    /// for a file that a crash discards.
    pub(crate) fn is_draft(&self) -> Arc<AtomicBool> {
        self.is_draft.clone()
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Fails every second sync, beginning with the first.
    #[derive(Debug, Default)]
    struct Flaky(AtomicBool);

    impl StorageBackend for Flaky {
        fn len(&self) -> io::Result<u64> {
            Ok(0)
        }
        fn read(&self, _: u64, _: &mut [u8]) -> io::Result<()> {
            Ok(())
        }
        fn set_len(&self, _: u64) -> io::Result<()> {
            Ok(())
        }
        fn write(&self, _: u64, _: &[u8]) -> io::Result<()> {
            Ok(())
        }
        fn sync_data(&self) -> io::Result<()> {
            if self.0.fetch_not(Ordering::Relaxed) { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
        }
    }

    #[test]
    fn the_failed_sync_of_a_draft_fails_the_next_one() {
        let medium = Medium::new(Box::new(Flaky::default()), 0).unwrap();
        medium.is_draft().store(true, Ordering::Relaxed);
        medium.sync_data().unwrap();
        medium.is_draft().store(false, Ordering::Relaxed);
        assert_eq!([(); 3].map(|()| medium.sync_data().is_ok()), [false, true, false]);
    }
}
