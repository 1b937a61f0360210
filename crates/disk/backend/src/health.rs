//! Remembers a failure of the disk.
//!
//! After a failed call the state of the disk is unknown: a second fsync may succeed although the first one
//! lost pages. So every later call returns the first failure, until a new process reads what is on the disk.

use crate::cached::{self, Miss};
use crate::error::Error;
use parking_lot::Mutex;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

#[derive(Default)]
pub(crate) struct Health {
    /// The store's file, for the messages that report damage.
    path: Option<PathBuf>,
    failure: OnceLock<Error>,
    /// The first damage. It is kept apart from `failure`, because redb fails all calls after damage, and
    /// another thread may record such a secondary failure first.
    damage: OnceLock<Error>,
    /// Damage that was found in a value which no client was reading, as during an export. The store stays
    /// open.
    cold_damage: OnceLock<Error>,
    /// Set when a snapshot was sent with compressed values that this member did not verify, until the
    /// receiver confirms it.
    pub(crate) has_unconfirmed_snapshot: AtomicBool,
    /// Set if a call has panicked. redb panics on damage that an earlier release has copied into a page with
    /// a valid checksum.
    has_panicked: AtomicBool,
    /// A sender for each [`Closing`]. The senders are dropped with the last user of the database, which ends
    /// the waits.
    closers: Mutex<Vec<Sender<Infallible>>>,
}

/// Waits for the last handle of a store to be dropped, without keeping the store open itself.
pub struct Closing(Receiver<Infallible>);

impl Closing {
    /// Waits until the file is closed and can be opened again. False if a handle is left after `timeout`.
    pub fn wait(&self, timeout: Duration) -> bool {
        self.0.recv_timeout(timeout) == Err(RecvTimeoutError::Disconnected)
    }
}

impl Health {
    pub(crate) fn closing(&self) -> Closing {
        let (sender, receiver) = mpsc::channel();
        self.closers.lock().push(sender);
        Closing(receiver)
    }

    pub(crate) fn new(path: Option<PathBuf>) -> Health {
        Health { path, ..Health::default() }
    }

    /// Fails if any call failed before.
    pub(crate) fn check(&self) -> Result<(), Error> {
        match self.damage.get().or(self.failure.get()) {
            None => Ok(()),
            Some(failure) => Err(Error::Poisoned(failure.to_string())),
        }
    }

    fn in_file(&self, error: Error) -> Error {
        match &self.path {
            Some(path) => error.in_file(path),
            None => error,
        }
    }

    /// Like [`Health::fail`], except that damage is only recorded, and leaves the store open.
    pub(crate) fn report(&self, error: Error) -> Error {
        match error {
            Error::Corrupt(_) => self.cold_damage.get_or_init(|| self.in_file(error)).clone(),
            _ => self.fail(error),
        }
    }

    /// Records a failure; the first one stays.
    pub(crate) fn fail(&self, error: Error) -> Error {
        let error = self.in_file(error);
        if let Error::Corrupt(_) = error {
            let _ = self.damage.set(error.clone());
        }
        let _ = self.failure.set(error.clone());
        error
    }

    /// Makes one call to the disk, unless one failed before, and records a failure.
    pub(crate) fn guard<T>(&self, call: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        self.check()?;
        let _panic_recorder = RecordPanic(&self.has_panicked);
        call().map_err(|error| self.fail(error))
    }

    /// Like [`Health::guard`], for a read that may fail with [`Error::Uncached`] (`cached.rs`). Such a miss
    /// is not a failure of the store.
    pub(crate) fn guard_read<T>(&self, read: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        self.guard(|| match cached::catch(read) {
            Ok(result) => result.map(Ok),
            // Planted: miss-closes-the-store.
            Err(Miss) if planted::is("miss-closes-the-store") => Err(Error::Uncached),
            Err(Miss) => Ok(Err(Error::Uncached)),
        })?
    }

    /// Describes the damage that was found in the store, if any.
    pub(crate) fn damage(&self) -> Option<String> {
        match self.damage.get().or(self.cold_damage.get()) {
            Some(damage) => Some(damage.to_string()),
            _ if self.has_panicked.load(Ordering::Relaxed) => {
                Some("the storage engine (redb) cannot parse the database file".to_owned())
            }
            _ => None,
        }
    }
}

/// Sets its flag if it is dropped during a panic.
struct RecordPanic<'a>(&'a AtomicBool);

impl Drop for RecordPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.store(true, Ordering::Relaxed);
        }
    }
}
