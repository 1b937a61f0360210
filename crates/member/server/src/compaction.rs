//! The thread that runs [`controllers::compaction::compactor`], which removes compacted rows from the
//! database. The submodules manage the free space that this leaves, and the room for kept history.

pub(crate) mod defragment;
pub(crate) mod free_space;
pub(crate) mod kept_history;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use apply::Failure;
use controllers::compaction::CompactionProgress;
use controllers::compaction::compactor::{Compactor, NextStep};
use parking_lot::{Condvar, Mutex};

use crate::member::Member;

/// The interval at which an idle compactor runs anyway, to compute the hash of a compaction if it has
/// postponed that.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// The state that requests and the compactor's thread share.
#[derive(Default)]
pub(crate) struct Compaction {
    pub(crate) progress: CompactionProgress,
    /// The recent peak of the disk space that temporary files occupy.
    temporary_space: Mutex<kept_history::RecentPeak>,
    is_requested: Mutex<bool>,
    requested: Condvar,
}

impl Compaction {
    /// Wakes the compactor after a compaction was applied.
    pub(crate) fn request(&self) {
        *self.is_requested.lock() = true;
        self.requested.notify_all();
    }

    fn wait_for_request(&self) {
        let mut is_requested = self.is_requested.lock();
        if !*is_requested {
            self.requested.wait_for(&mut is_requested, IDLE_INTERVAL);
        }
        *is_requested = false;
    }
}

/// Removes compacted rows until `stop` is set.
pub(crate) fn run(member: &Member, stop: &AtomicBool) -> Result<(), Failure> {
    let _giving_way = member.backend().give_way();
    let mut compactor = Compactor::default();
    let pause = member.config().compaction_sleep;
    while !stop.load(Ordering::Acquire) {
        match compactor.step(member)? {
            // `AfterThrottle` asks for a pause only while this thread gives way to clients. `AfterSleep`
            // always asks for one.
            NextStep::AfterThrottle if !backend::pace::is_giving_way() => {}
            NextStep::AfterThrottle | NextStep::AfterSleep => std::thread::sleep(pause),
            NextStep::OnRequest => {
                member.compaction.wait_for_request();
                // If a compaction still has rows to remove (`is_due`), the next step may hash the history for
                // the corruption check. The compaction is flushed to the database first, because a restarted
                // member does not hash a compaction that it finds there. So if the hashing crashes the
                // process, the restart does not crash again.
                if member.compaction.progress.is_due(member.store().compact_revision()) {
                    member.backend().flush_all().map_err(Failure::Backend)?;
                }
            }
        }
    }
    Ok(())
}
