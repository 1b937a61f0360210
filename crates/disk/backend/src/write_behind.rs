//! Writes and syncs the commits of a draft while the next ones are built.
//!
//! Building a commit, copying its pages into the page cache and syncing them take about equally long, so each
//! has a thread. At most one commit is in each stage.

use crate::held_pages::HeldPages;
use redb::StorageBackend;
use std::io;
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};

type Task<T> = JoinHandle<io::Result<T>>;
/// The thread of the latest sync, if one was started.
type Syncing = Option<Task<()>>;

/// The commits that are not durable yet. After a failure, every call fails, since their pages are lost.
#[derive(Debug, Default)]
pub(crate) struct WriteBehind {
    /// The pages that are being written, and the thread that writes them. That thread takes over `syncing`,
    /// and returns its new value.
    writing: Option<(Arc<HeldPages>, Task<Syncing>)>,
    syncing: Syncing,
    failure: Option<Arc<io::Error>>,
}

impl WriteBehind {
    /// Begins to write `pages` once the earlier ones are written, and then to sync the file if `syncs` is
    /// set.
    pub(crate) fn push(
        &mut self,
        disk: Arc<dyn StorageBackend>,
        pages: HeldPages,
        syncs: bool,
    ) -> io::Result<()> {
        self.await_writes()?;
        let pages = Arc::new(pages);
        let unwritten = pages.clone();
        let last_sync = self.syncing.take();
        let write = move || {
            let written = unwritten.runs().try_for_each(|(offset, run)| disk.write(offset, &run));
            if written.is_ok() && !syncs {
                return Ok(last_sync);
            }
            // The previous sync must end before the next one starts, and before a failure is reported.
            last_sync.map_or(Ok(()), join).and(written)?;
            spawn("sync", move || platform::sync_data(|| disk.sync_data())).map(Some)
        };
        self.writing = Some((pages, self.check(spawn("write", write))?));
        Ok(())
    }

    /// Whether some of these bytes are in pages that are still being written, so that the file may lack them.
    pub(crate) fn is_writing(&self, offset: u64, length: usize) -> bool {
        self.writing.as_ref().is_some_and(|(pages, _)| pages.overlapping(offset, length).is_some())
    }

    /// Waits until the file has all pages.
    pub(crate) fn await_writes(&mut self) -> io::Result<()> {
        let Some((_, writing)) = self.writing.take() else { return self.check(Ok(())) };
        self.syncing = self.check(join(writing))?;
        Ok(())
    }

    /// Waits until all writes and syncs have ended.
    pub(crate) fn await_syncs(&mut self) -> io::Result<()> {
        self.await_writes()?;
        let synced = self.syncing.take().map_or(Ok(()), join);
        self.check(synced)
    }

    /// Returns `result` if no operation has failed so far, including the one that produced `result`.
    /// Otherwise it returns the first failure, which it records.
    fn check<T>(&mut self, result: io::Result<T>) -> io::Result<T> {
        let first = match (result, &self.failure) {
            (Ok(done), None) => return Ok(done),
            (Err(error), None) => self.failure.insert(Arc::new(error)),
            (_, Some(first)) => first,
        };
        Err(io::Error::new(first.kind(), first.clone()))
    }
}

fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<Task<T>> {
    Builder::new().name(name.to_owned()).spawn(work)
}

fn join<T>(task: Task<T>) -> io::Result<T> {
    task.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
