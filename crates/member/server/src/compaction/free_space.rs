//! Rewrites the store's file when much of it is free, so that nobody has to call Defragment.
//!
//! Requests go on meanwhile. If the process ends during a rewrite, the old file is still in use.

use std::sync::Arc;
use std::time::{Duration, Instant};

use backend::Error;

use crate::background;
use crate::member::Member;

/// Free space that writes will fill within this time is kept.
const SOON: Duration = Duration::from_secs(300);

/// The time after a failed rewrite, which most likely lacked space.
const RETRY: Duration = Duration::from_secs(600);

/// The disk space that a rewrite leaves for the log and the old file: a write that finds none ends the member.
pub(super) const RESERVE: u64 = 128 << 20;

/// The same for one that somebody asks for, on disks that are hardly larger than the store.
const MIN_RESERVE: u64 = 16 << 20;

/// Rewrites a store of an earlier version, and then the file whenever much of it is free, until the member stops.
pub(crate) async fn monitor(member: &Arc<Member>) {
    let interval = member.config().space_interval;
    loop {
        // If the rewrite failed, or another one was running, the store may still be of the earlier version.
        let mut done = rewrite(member, |member| migrate(&member)).await;
        let before = member.backend().written();
        tokio::time::sleep(interval).await;
        let written = member.backend().written().saturating_sub(before);
        let soon = (written as f64 * SOON.as_secs_f64() / interval.as_secs_f64()) as u64;
        done = done && rewrite(member, move |member| give_back(&member, soon)).await;
        if !done {
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// Runs this work on a thread with low priority. True if it has succeeded.
async fn rewrite(
    member: &Arc<Member>,
    work: impl FnOnce(Arc<Member>) -> Result<(), Error> + Send + 'static,
) -> bool {
    let on = Arc::clone(member);
    let done = background::run("free-space", move || work(on)).await;
    match done.map_err(|error| Error::Storage(error.to_string())).flatten() {
        // A client's Defragment is doing the same.
        Ok(()) | Err(Error::Busy) => true,
        Err(error) => {
            tracing::warn!(%error, "failed to defragment the database; keeping the old file");
            false
        }
    }
}

fn migrate(member: &Member) -> Result<(), Error> {
    let backend = member.backend();
    if !backend.file().is_of_earlier_format()? {
        return Ok(());
    }
    let (began, before) = (Instant::now(), backend.size());
    check_room(member)?;
    tracing::info!(size = before, "the database has an old format; converting it");
    let mut told = began;
    backend.file().defragment_with_progress(|rows, of| {
        if told.elapsed() >= Duration::from_secs(5) {
            told = Instant::now();
            tracing::info!(rows, of, "converting the database");
        }
    })?;
    let after = backend.size();
    tracing::info!(before, after, took = ?began.elapsed(), "converted the database; the hash is unchanged");
    Ok(())
}

fn give_back(member: &Member, soon: u64) -> Result<(), Error> {
    let backend = member.backend();
    // A copy made during a compaction would keep the space of its rows, and soon have to be made again.
    if member.compaction.progress.is_due(member.store().compact_revision()) {
        return Ok(());
    }
    // Removed rows count as live until they are flushed. The next check sees that.
    let before = backend.size();
    if !backend.file().is_sparse(soon) {
        return Ok(());
    }
    check_room(member)?;
    if backend.file().reclaim(soon)? {
        tracing::info!(before, after = backend.size(), "defragmented the database automatically");
    }
    Ok(())
}

/// The free bytes on the store's disk; none if the file system does not say.
pub fn disk_free(member: &Member) -> Option<u64> {
    let disk = rustix::fs::statvfs(member.config().backend_path().as_path()).ok()?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Refuses a copy that somebody asks for if it would fill the disk.
pub(crate) fn check_room_on_request(member: &Member) -> Result<(), Error> {
    check_room_with(member, MIN_RESERVE)
}

fn check_room(member: &Member) -> Result<(), Error> {
    check_room_with(member, RESERVE)
}

fn check_room_with(member: &Member, reserve: u64) -> Result<(), Error> {
    let needed = member.backend().size_in_use() / 4 * 5 + reserve;
    // If the file system does not say, try it.
    let Some(free) = disk_free(member).filter(|free| *free < needed) else { return Ok(()) };
    Err(Error::Storage(format!(
        "defragmentation needs {needed} bytes of free disk space, but only {free} are available"
    )))
}
