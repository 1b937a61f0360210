//! Reads that fail instead of waiting for the disk, for threads that serve many clients.
//!
//! Within [`without_waiting`], a read of a [`View`](crate::View) that needs the disk returns [`Error::Uncached`], and the store stays
//! open. The caller repeats it on another thread.
//!
//! redb closes a database after any error of its medium. So the medium reports a miss by unwinding the stack, up to the view. redb holds
//! only a shared lock at that point, and has changed nothing. A program that cannot unwind waits for the disk.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use platform::CachedFile;

use crate::error::Error;

/// Where a read may look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caches {
    /// Only in the memory of the process. A miss in the page cache starts a read, which waits if the device's queue is full.
    Own,
    /// Also in the page cache.
    All,
}

thread_local! {
    /// Set within `without_waiting`.
    static WANTED: Cell<Option<Caches>> = const { Cell::new(None) };
    /// The same, but only while a view would catch a miss.
    static ALLOWED: Cell<Option<Caches>> = const { Cell::new(None) };
    static HAS_MISSED: Cell<bool> = const { Cell::new(false) };
}

/// What the stack is unwound with.
struct Miss;

/// Restores a setting of this thread, also in a panic.
struct Restore(&'static std::thread::LocalKey<Cell<Option<Caches>>>, Option<Caches>);

impl Drop for Restore {
    fn drop(&mut self) {
        self.0.set(self.1);
    }
}

/// Runs `work`, in which reads of views fail unless these caches have their pages.
pub fn without_waiting<T>(caches: Caches, work: impl FnOnce() -> T) -> T {
    let _restore = Restore(&WANTED, WANTED.replace(cfg!(panic = "unwind").then_some(caches)));
    work()
}

/// The result of `read`, unless one of its reads would have waited.
pub fn if_cached<T>(caches: Caches, read: impl FnOnce() -> T) -> Option<T> {
    HAS_MISSED.set(false);
    let result = without_waiting(caches, read);
    (!HAS_MISSED.get()).then_some(result)
}

/// Runs a read of a view, and catches its miss.
pub(crate) fn catch<T>(read: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    let _restore = Restore(&ALLOWED, ALLOWED.replace(WANTED.get()));
    catch_unwind(AssertUnwindSafe(read)).unwrap_or_else(|cause| {
        if !cause.is::<Miss>() {
            resume_unwind(cause);
        }
        HAS_MISSED.set(true);
        Err(Error::Uncached)
    })
}

/// Fills `out` from the page cache if this thread must not wait, and unwinds to [`catch`] if that fails. False if the caller has to
/// read. A medium without a file counts as cached.
pub(crate) fn read(file: Option<&CachedFile>, offset: u64, out: &mut [u8]) -> bool {
    match (ALLOWED.get(), file) {
        (None, _) | (Some(Caches::All), None) => false,
        (Some(Caches::All), Some(file)) if file.read(offset, out) => true,
        (Some(_), _) => resume_unwind(Box::new(Miss)),
    }
}
