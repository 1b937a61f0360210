//! Reads that fail instead of waiting for the disk, for threads that serve many clients.
//!
//! Within [`without_waiting`], a read of a [`View`](crate::View) that needs the disk returns
//! [`Error::Uncached`](crate::Error::Uncached), and the store stays open. The caller repeats it on another
//! thread.
//!
//! redb closes a database after any error of its medium. So the medium reports a miss by unwinding the stack,
//! up to the view. redb holds only a shared lock at that point, and has changed nothing. The unwinding begins
//! and ends in this file: other code sees a [`Miss`]. In a build with `panic = "abort"`, reads always wait
//! for the disk.

use std::cell::Cell;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use platform::CachedFile;

/// The caches that a read may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caches {
    /// Only the process's own cache. Even a non-blocking read of the page cache starts disk I/O on a miss,
    /// and that can wait if the device's queue is full.
    Own,
    /// The process's own cache and the kernel's page cache.
    All,
}

/// A read needed a page that the caches lack. It has changed nothing, and can be repeated on a thread that
/// may wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Miss;

thread_local! {
    /// The caches to which [`without_waiting`] has restricted reads. `None` outside that function.
    static REQUESTED_CACHES: Cell<Option<Caches>> = const { Cell::new(None) };
    /// The restriction that reads obey. It is a copy of `REQUESTED_CACHES` that is set only within [`catch`],
    /// so that no miss unwinds where nothing would catch it.
    static ENFORCED_CACHES: Cell<Option<Caches>> = const { Cell::new(None) };
    /// Set by each miss, for [`if_cached`].
    static HAS_MISSED: Cell<bool> = const { Cell::new(false) };
}

/// The panic payload that signals a miss.
struct Unwinding;

/// Restores a setting of this thread, also in a panic.
struct Restore(&'static std::thread::LocalKey<Cell<Option<Caches>>>, Option<Caches>);

impl Drop for Restore {
    fn drop(&mut self) {
        self.0.set(self.1);
    }
}

/// Runs `work`, in which reads of views fail unless these caches have their pages.
pub fn without_waiting<T>(caches: Caches, work: impl FnOnce() -> T) -> T {
    let _restore =
        Restore(&REQUESTED_CACHES, REQUESTED_CACHES.replace(cfg!(panic = "unwind").then_some(caches)));
    work()
}

/// Runs `read` within [`without_waiting`], and returns its result.
///
/// # Errors
/// Any read of a view within `read` needed the disk, even if `read` has ignored the resulting error.
pub fn if_cached<T>(caches: Caches, read: impl FnOnce() -> T) -> Result<T, Miss> {
    HAS_MISSED.set(false);
    let result = without_waiting(caches, read);
    if HAS_MISSED.get() { Err(Miss) } else { Ok(result) }
}

/// Whether the current read of this thread may wait for the disk. If not, a [custom](crate::Storage::Custom)
/// medium must report a miss as [`io::ErrorKind::WouldBlock`].
pub fn may_wait() -> bool {
    ENFORCED_CACHES.get().is_none()
}

/// Runs a read of a view, and catches its miss.
pub(crate) fn catch<T>(read: impl FnOnce() -> T) -> Result<T, Miss> {
    let _restore = Restore(&ENFORCED_CACHES, ENFORCED_CACHES.replace(REQUESTED_CACHES.get()));
    catch_unwind(AssertUnwindSafe(read)).map_err(|cause| {
        if !cause.is::<Unwinding>() {
            resume_unwind(cause);
        }
        HAS_MISSED.set(true);
        Miss
    })
}

/// Fills `out` from the `medium`, or from the page cache of its `file` if this thread must not wait. A miss
/// unwinds to [`catch`].
pub(crate) fn read(
    file: Option<&CachedFile>,
    offset: u64,
    out: &mut [u8],
    medium: impl FnOnce(&mut [u8]) -> io::Result<()>,
) -> io::Result<()> {
    let would_block = |error: &io::Error| error.kind() == io::ErrorKind::WouldBlock;
    let cached = match (ENFORCED_CACHES.get(), file) {
        (None, _) => return medium(out),
        (Some(Caches::Own), _) => None,
        (Some(Caches::All), Some(file)) => file.read(offset, out).then_some(Ok(())),
        (Some(Caches::All), None) => Some(medium(out)).filter(|read| !read.as_ref().is_err_and(would_block)),
    };
    cached.unwrap_or_else(|| resume_unwind(Box::new(Unwinding)))
}
