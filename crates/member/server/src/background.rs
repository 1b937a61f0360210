//! The threads of background jobs. The jobs [throttle themselves](backend::pace) so that clients get the disk
//! and the processor first.
//!
//! The threads have the normal scheduling priority. With a lower priority, backups fall minutes behind on a
//! busy machine, and a job that holds a lock delays the requests that need it.

use std::io;

use backend::pace::{self, Pace};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinError;
use wal::DiskFile;

use crate::member::Member;
use crate::spawn;

/// Limits how many jobs that read or rewrite the whole store run at the same time. Further jobs wait.
static STORE_JOBS: Semaphore = Semaphore::const_new(8);

/// Limits how many reports are produced at the same time, so that a file system that hangs occupies few
/// threads.
static REPORTS: Semaphore = Semaphore::const_new(8);

/// Frees the space of removed files in steps, on a thread of its own. A disk needs half a second to free a
/// gibibyte, and a caller that did so itself could meanwhile neither acknowledge entries nor send heartbeats.
pub(crate) fn free(pace: Pace, files: Vec<Box<dyn DiskFile>>) {
    if files.is_empty() {
        return;
    }
    let sweep = move || {
        let _throttled = pace.enter();
        for file in files.into_iter().filter_map(DiskFile::into_file) {
            // If this fails, the space is freed when the file is closed.
            let _ = pace::free_space(&file);
        }
    };
    // If the thread cannot be started, the closure is dropped here, which closes the files and frees their
    // space at once.
    if let Err(error) = spawn::thread("sweeper", sweep) {
        tracing::warn!(
            %error,
            "cannot start a thread to free the space of old files gradually; freeing it at once instead"
        );
    }
}

/// Runs `work`, which reads or rewrites the whole store, on a thread of its own.
///
/// # Errors
/// The thread cannot be started, or the work has panicked.
pub async fn run<T: Send + 'static>(
    name: &str,
    pace: Pace,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let interrupted = || io::Error::other("the background job was interrupted");
    let permit = STORE_JOBS.acquire().await.map_err(|_| interrupted())?;
    let (done, result) = oneshot::channel();
    spawn::thread(name, move || {
        // The permit is held until the work finishes, even if the caller no longer waits.
        let _permit = permit;
        let _throttled = pace.enter();
        let _ = done.send(work());
    })?;
    result.await.map_err(|_| interrupted())
}

/// Runs short work on a thread that may block, for a caller on a shard. Shards must not access files, or take
/// locks that background jobs hold. A panic of the work is resumed in the caller.
pub(crate) async fn with_files<T: Send + 'static>(
    member: &Member,
    work: impl FnOnce(&Member) -> T + Send + 'static,
) -> T {
    let member = member.this().expect("a member lives as long as its tasks");
    match spawn::blocking(move || work(&member)).await.map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Produces a report for a client, such as the metrics, on a thread that may block. Reloads the TLS files
/// first, so that the report shows the current certificates.
pub async fn report<T: Send + 'static>(
    member: &Member,
    work: impl FnOnce(&Member) -> T + Send + 'static,
) -> T {
    crate::certificates::reload(member).await;
    let permit = REPORTS.acquire().await;
    let work_with_permit = move |member: &Member| {
        let _permit = permit;
        work(member)
    };
    with_files(member, work_with_permit).await
}
