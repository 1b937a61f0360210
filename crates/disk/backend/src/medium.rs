//! The medium of a redb database: a file or the simulator's disk, with the checksums of its pages, its length, the
//! number of bytes written, and optional throttling.
//!
//! Many answers contain the store's size, so the length is kept in an atomic and needs no system call.

use crate::checksums::Checksums;
use crate::error::{Error, read_failed};
use crate::throttle::{Pace, STEP, Throttle};
use parking_lot::Mutex;
use redb::{BackendError, StorageBackend};
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

#[derive(Debug)]
pub(crate) struct Medium {
    inner: Box<dyn StorageBackend>,
    checksums: Checksums,
    length: Arc<AtomicU64>,
    written: Arc<AtomicU64>,
    throttling: Arc<Throttling>,
    unsynced: AtomicUsize,
}

/// The switch for throttling the reads and writes of a medium, initially off.
#[derive(Debug)]
pub(crate) struct Throttling {
    on: AtomicBool,
    pace: Mutex<Pace>,
}

impl Throttling {
    pub(crate) fn start(&self, throttle: &Throttle) {
        *self.pace.lock() = Pace::new(throttle.clone());
        self.on.store(true, Ordering::Relaxed);
    }

    pub(crate) fn stop(&self) {
        self.on.store(false, Ordering::Relaxed);
    }

    fn is_on(&self) -> bool {
        self.on.load(Ordering::Relaxed)
    }
}

impl Medium {
    pub(crate) fn new(inner: Box<dyn StorageBackend>) -> io::Result<Medium> {
        let length = Arc::new(AtomicU64::new(inner.len()?));
        let pace = Mutex::new(Pace::new(Throttle::default()));
        let throttling = Arc::new(Throttling { on: AtomicBool::new(false), pace });
        let (checksums, written, unsynced) = Default::default();
        Ok(Medium { inner, checksums, length, written, throttling, unsynced })
    }

    /// The switch for throttling.
    pub(crate) fn throttling(&self) -> Arc<Throttling> {
        self.throttling.clone()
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
        self.inner.read(offset, out).map_err(|error| match read_failed(offset, &error) {
            Error::Corrupt(what) => damaged(what),
            _ => error,
        })?;
        self.checksums.check_read(offset, out).map_err(|damage| damaged(damage.to_string()))?;
        if self.throttling.is_on() {
            self.throttling.pace.lock().count(out.len());
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.inner.set_len(len)?;
        self.length.store(len, Ordering::Relaxed);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        platform::sync_data(|| self.inner.sync_data())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.inner.write(offset, data)?;
        self.checksums.note_write(offset, data);
        self.written.fetch_add(data.len() as u64, Ordering::Relaxed);
        if self.throttling.is_on()
            && self.unsynced.fetch_add(data.len(), Ordering::Relaxed) + data.len() >= STEP
        {
            self.unsynced.store(0, Ordering::Relaxed);
            let throttle = self.throttling.pace.lock().throttle.clone();
            throttle.step(|| self.sync_data())?;
        }
        Ok(())
    }

    fn close(&self) -> io::Result<()> {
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
