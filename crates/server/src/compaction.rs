//! Compaction: the requests that wait until rows are removed, and the thread that removes them.

pub(crate) mod auto_compaction;
pub(crate) mod compactor;
pub(crate) mod defragment;
pub(crate) mod free_space;
pub(crate) mod quota;

use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

/// The state that compaction requests and the compactor share.
pub(crate) struct Compaction {
    wanted: Mutex<bool>,
    changed: Condvar,
    finished: watch::Sender<i64>,
    /// Locked during a step, and during an install.
    quiet: Mutex<()>,
}

impl Compaction {
    pub(crate) fn new() -> Self {
        Self {
            wanted: Mutex::new(false),
            changed: Condvar::new(),
            finished: watch::Sender::new(-1),
            quiet: Mutex::new(()),
        }
    }

    /// Wakes the compactor after a compaction was applied.
    pub(crate) fn request(&self) {
        *self.wanted.lock() = true;
        self.changed.notify_all();
    }

    /// Excludes steps of the compactor during an install.
    pub(crate) fn exclude(&self) -> parking_lot::MutexGuard<'_, ()> {
        self.quiet.lock()
    }

    /// Sleeps between two steps.
    pub(crate) fn wait(&self, pause: Duration) {
        std::thread::sleep(pause);
    }

    /// Sleeps until a request, at most for `limit`.
    pub(crate) fn wait_for_request(&self, limit: Duration) {
        let mut wanted = self.wanted.lock();
        if !*wanted {
            self.changed.wait_for(&mut wanted, limit);
        }
        *wanted = false;
    }

    /// Notes that all versions below `revision` are removed; true if that is new.
    pub(crate) fn finish(&self, revision: i64) -> bool {
        self.finished.send_if_modified(|finished| {
            let news = *finished < revision;
            *finished = (*finished).max(revision);
            news
        })
    }

    /// True if versions below `revision` may still have to be removed.
    pub(crate) fn is_due(&self, revision: i64) -> bool {
        *self.finished.borrow() < revision
    }

    /// Waits until all versions below `revision` are removed.
    pub(crate) async fn finished(&self, revision: i64) {
        // The sender lives as long as `self`, so waiting can only end by the condition.
        let _ = self.finished.subscribe().wait_for(|finished| *finished >= revision).await;
    }
}
