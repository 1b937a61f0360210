//! The threads of background jobs. They work at the [pace](backend::pace) that gives way to clients.
//!
//! They have the usual priority. With a lower one, backups fall minutes behind on a busy machine, and a job that holds a lock
//! delays the requests that need it.

use std::io;

use backend::pace::{self, Pace};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinError;
use wal::DiskFile;

use crate::member::Member;
use crate::spawn;

/// The jobs on the whole store that may run at the same time. Others wait.
static TURNS: Semaphore = Semaphore::const_new(8);

/// The same for reports, so that a file system that hangs occupies few threads.
static REPORTS: Semaphore = Semaphore::const_new(8);

/// Frees the space of removed files in steps, on a thread of its own: for a gibibyte a disk needs half a second, in which
/// the caller could neither acknowledge nor send heartbeats.
pub(crate) fn free(pace: Pace, files: Vec<Box<dyn DiskFile>>) {
    if files.is_empty() {
        return;
    }
    let sweep = move || {
        let _giving_way = pace.enter();
        for file in files.into_iter().filter_map(DiskFile::into_file) {
            // If this fails, the space is freed when the file is closed.
            let _ = pace::free_space(&file);
        }
    };
    // Without a thread the files are freed here, as the closure is dropped.
    if let Err(error) = spawn::thread("sweeper", sweep) {
        tracing::warn!(
            %error,
            "cannot start a thread to free the space of old files gradually; freeing it at once instead"
        );
    }
}

/// Runs `work` on a thread of its own: it reads or rewrites the whole store.
///
/// # Errors
/// The system has no thread for it, or the work has panicked.
pub async fn run<T: Send + 'static>(
    name: &str,
    pace: Pace,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let interrupted = || io::Error::other("the background job was interrupted");
    let turn = TURNS.acquire().await.map_err(|_| interrupted())?;
    let (done, result) = oneshot::channel();
    spawn::thread(name, move || {
        // Held until the work ends, even if its caller has gone.
        let _turn = turn;
        let _giving_way = pace.enter();
        let _ = done.send(work());
    })?;
    result.await.map_err(|_| interrupted())
}

/// Runs short work that uses files or the locks of optional work, for a caller on a shard. Its panic becomes the caller's.
pub(crate) async fn with_files<T: Send + 'static>(
    member: &Member,
    work: impl FnOnce(&Member) -> T + Send + 'static,
) -> T {
    let member = member.this().expect("a member lives as long as its tasks");
    match spawn::blocking(move || work(&member)).await.map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is ending.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Produces a report for a client, such as the metrics, off the shards and with the TLS files as they are now.
pub async fn report<T: Send + 'static>(
    member: &Member,
    work: impl FnOnce(&Member) -> T + Send + 'static,
) -> T {
    crate::certificates::reload(member).await;
    let turn = REPORTS.acquire().await;
    with_files(member, move |member| (work(member), turn).0).await
}
