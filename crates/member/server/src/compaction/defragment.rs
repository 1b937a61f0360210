//! Waits for physical compactions, and runs the defragmentations that clients request.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::compaction::free_space::warn_of_decompression;
use crate::jobs::Job;
use crate::member::Member;
use crate::spawn;

/// The interval at which a defragmentation checks whether an earlier defragmentation or compaction has
/// finished.
const BUSY_POLL: Duration = Duration::from_millis(20);

/// Waits until a compaction to `revision` has removed its rows from the disk.
pub(crate) async fn compacted(member: &Member, revision: i64) {
    member.compaction.progress.finished(revision).await;
    let backend = member.backend().clone();
    // The error is ignored here, because the flusher reports a failure of the backend and stops the member.
    let _ = spawn::blocking(move || {
        let _giving_way = backend.give_way();
        backend.flush_all()
    })
    .await;
}

/// Rewrites the store's file without its free space, after the compactions that were requested before and
/// after any other defragmentation. It does so even for little gain, since free pages still hold deleted
/// values. Blocks the calling thread.
pub fn defragment(member: &Member) -> Result<(), backend::Error> {
    let _running = Defragmentation::new(&member.defragmentations.0);
    let started = Instant::now();
    finish_compaction(member)?;
    let file = member.backend().file();
    // With compression turned off, the rewrite of a compressed database makes it grow.
    warn_of_decompression(member.config(), file.footprint());
    loop {
        match file.defragment() {
            Err(backend::Error::Busy) => std::thread::sleep(BUSY_POLL),
            done => break done?,
        }
    }
    member.jobs().completed(Job::Defragmentation);
    member.metrics().backend_defrag.observe(started.elapsed().as_secs_f64());
    member.metrics().defrag_blocking.observe(member.backend().file().defragment_blocked().as_secs_f64());
    Ok(())
}

/// Waits until the rows of the last compaction are removed from the disk.
fn finish_compaction(member: &Member) -> Result<(), backend::Error> {
    let revision = member.store().compact_revision();
    member.compaction.request();
    while member.compaction.progress.is_due(revision) {
        if member.phases.stopping.is_set() {
            return Err(backend::Error::Storage("the member is stopping".to_owned()));
        }
        std::thread::sleep(BUSY_POLL);
    }
    member.backend().flush_all().map(drop)
}

/// The number of running defragmentations.
#[derive(Default)]
pub struct Defragmentations(watch::Sender<usize>);

impl Defragmentations {
    /// The number of defragmentations that are running now.
    pub fn running(&self) -> usize {
        *self.0.borrow()
    }

    /// A receiver that is notified when the number changes.
    pub fn subscribe(&self) -> watch::Receiver<usize> {
        self.0.subscribe()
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
