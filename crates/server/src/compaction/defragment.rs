//! Physical compactions on request, and defragmentations.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::compaction::free_space::check_room_on_request;
use crate::member::Member;

/// The interval at which a defragmentation checks whether the one or the compaction before it has ended.
const BUSY_POLL: Duration = Duration::from_millis(20);

impl Member {
    /// Waits until a compaction to `revision` has removed its rows from the disk.
    pub async fn compacted(self: &Arc<Self>, revision: i64) {
        self.compaction().progress.finished(revision).await;
        let backend = self.backend().clone();
        // A failure of the backend ends the member, which its flusher reports.
        let _ = tokio::task::spawn_blocking(move || backend.flush_all()).await;
    }

    /// Tells the compactor that a compaction has been applied.
    pub fn wake_compactor(&self) {
        self.compaction().request();
    }

    /// Rewrites the store's file without its free space, after the compactions that were requested before and after any
    /// other defragmentation. Does nothing if there is hardly any. Blocks the calling thread.
    pub fn defragment(&self) -> Result<(), backend::Error> {
        let _running = Defragmentation::new(&self.defragmenting);
        let started = Instant::now();
        self.finish_compaction()?;
        while self.backend().has_free_space() {
            check_room_on_request(self)?;
            match self.backend().defragment() {
                Err(backend::Error::Busy) => std::thread::sleep(BUSY_POLL),
                Err(error) => return Err(error),
                Ok(()) => break,
            }
        }
        self.metrics().backend_defrag.observe(started.elapsed().as_secs_f64());
        self.metrics().defrag_blocking.observe(self.backend().defragment_blocked().as_secs_f64());
        Ok(())
    }

    /// Waits until the rows of the last compaction are removed from the disk.
    fn finish_compaction(&self) -> Result<(), backend::Error> {
        let revision = self.store().compact_revision();
        self.wake_compactor();
        while self.compaction().progress.is_due(revision) {
            if self.phases.stopping.is_set() {
                return Err(backend::Error::Storage("the member is stopping".to_owned()));
            }
            std::thread::sleep(BUSY_POLL);
        }
        self.backend().flush_all().map(drop)
    }

    /// The number of running defragmentations.
    pub fn defragmenting(&self) -> usize {
        *self.defragmenting.borrow()
    }

    /// The same, to wait for a change.
    pub fn defragmentations(&self) -> watch::Receiver<usize> {
        self.defragmenting.subscribe()
    }
}

/// Counts a running defragmentation until it is dropped.
struct Defragmentation<'a>(&'a watch::Sender<usize>);

impl<'a> Defragmentation<'a> {
    fn new(running: &'a watch::Sender<usize>) -> Self {
        running.send_modify(|running| *running += 1);
        Self(running)
    }
}

impl Drop for Defragmentation<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|running| *running -= 1);
    }
}
