//! Work with low priority.
//!
//! Backups, states for other members, defragmentation and hashes run on threads of their own that yield the processor, and
//! through `backend::throttle` the disk: files are read in order, and writes are synced in steps.

use std::io;
use std::time::Instant;

use tokio::sync::{Semaphore, oneshot};

use crate::spawn;

/// The jobs on the whole store that may run at the same time. Others wait.
static TURNS: Semaphore = Semaphore::const_new(8);

/// The nice value of this work: it gets a tenth of the time of a core that others need too. With the lowest priority it
/// might never end on a machine that is always busy.
const RANK: i32 = 10;

/// Lowers the priority of the calling thread. Only for threads that do nothing else, since a process without privileges
/// cannot raise it again.
pub fn give_way() {
    platform::set_thread_nice(RANK);
}

/// Frees the space of removed files by dropping them, one after the other, on a thread of its own: for a gibibyte a disk
/// needs half a second, in which the caller could neither acknowledge nor send heartbeats. A file of the log is freed as
/// a whole, since many small pieces delay the syncs of a disk with discard for far longer.
pub(crate) fn free<File: Send + 'static>(files: Vec<File>) {
    if files.is_empty() {
        return;
    }
    let sweep = move || {
        give_way();
        for file in files {
            let began = Instant::now();
            drop(file);
            backend::pause(4 * began.elapsed());
        }
    };
    // Without a thread the files are freed here, as the closure is dropped.
    if let Err(error) = spawn::thread("sweeper", sweep) {
        tracing::warn!(%error, "no thread for giving back the space of old files");
    }
}

/// Runs `work` on a thread of its own with low priority: it reads or rewrites the whole store.
///
/// # Errors
/// The system has no thread for it, or the work has panicked.
pub async fn run<T: Send + 'static>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let work = || {
        give_way();
        work()
    };
    run_soon(name, work).await
}

/// As [`run`] with the usual priority, for work of a few seconds that a client waits for: on a busy machine low priority
/// would make a minute of them.
///
/// # Errors
/// Those of [`run`].
pub async fn run_soon<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let interrupted = || io::Error::other("the work was interrupted");
    let turn = TURNS.acquire().await.map_err(|_| interrupted())?;
    let (done, result) = oneshot::channel();
    spawn::thread(name, move || {
        // Held until the work ends, even if its caller has gone.
        let _turn = turn;
        let _ = done.send(work());
    })?;
    result.await.map_err(|_| interrupted())
}
