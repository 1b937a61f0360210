//! Removes compacted versions from the database in batches, and then repacks the remaining values to free
//! their space.

use std::time::Duration;

use api::human_size;
use apply::Failure;
use backend::Repacking;
use mvcc::ProgressState;

use super::CompactionHost;
use crate::Measurement;

/// The minimum time between two hashes of the history, as a multiple of the time that the first of them took.
/// So if a client compacts a large store every second, some compactions are not hashed, so that the disk does
/// not stay busy.
const HASH_PAUSE_FACTOR: u32 = 20;

/// If hashing takes no longer than this, it happens at every compaction.
const SHORT_HASH: Duration = Duration::from_millis(50);

/// What the caller waits for before the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Rows were removed or moved, and more follow: pause if clients use the store.
    AfterThrottle,
    /// No rows could be removed yet: pause.
    AfterSleep,
    /// The compaction is complete: wait until the next one is requested, but at most some seconds, so that a
    /// postponed hash is still computed.
    OnRequest,
}

/// The state of the thread that removes rows.
#[derive(Default)]
pub struct Compactor {
    /// When the first step of this compaction began.
    began: Option<Duration>,
    /// The rows that this compaction has removed.
    removed: usize,
    /// The progress of moving the remaining values together, which frees the space between them.
    repacking: Repacking,
    /// Whether this process has finished a compaction. After a start, the last compaction is run once more.
    /// It usually finds no rows, because it was complete before the restart, and is then not reported again.
    has_finished_one: bool,
    /// The earliest time at which the history may be hashed again.
    next_hash: Duration,
}

impl Compactor {
    /// Removes one batch of rows. It blocks on the disk, and the member must stop if it fails.
    pub fn step(&mut self, host: &impl CompactionHost) -> Result<NextStep, Failure> {
        let compaction_began = *self.began.get_or_insert(host.now());
        self.hash_history(host)?;
        let (revision, step) = {
            // No snapshot may be installed during the step.
            let _exclusive = host.compaction().exclude();
            // The revision is read before the step, because the step does not cover a compaction that is
            // requested while it runs.
            let began = host.now();
            let revision = host.store().compact_revision();
            let step = host.store().compact_step(host.settings().compaction_batch)?;
            // The metrics leave out steps without work: those with no compaction pending, and the empty first
            // one after a start.
            if step.rows > 0 || host.compaction().is_due(revision) && self.has_finished_one {
                host.measure(Measurement::CompactionStep(host.now() - began, step.rows));
            }
            (revision, step)
        };
        self.removed += step.rows;
        Ok(match step.state {
            ProgressState::More if step.rows > 0 => NextStep::AfterThrottle,
            ProgressState::More => NextStep::AfterSleep,
            ProgressState::Done => {
                // `finish` returns true only the first time for a revision, so each compaction is reported
                // once.
                if host.compaction().finish(revision) && (self.has_finished_one || self.removed > 0) {
                    report(host, revision, host.now() - compaction_began, self.removed);
                }
                let backend = host.engine().backend();
                if self.removed > 0 {
                    backend.plan_repacking(&mut self.repacking).map_err(Failure::Backend)?;
                }
                (self.began, self.removed, self.has_finished_one) = (None, 0, true);
                let has_moved = backend.repack_step(&mut self.repacking).map_err(Failure::Backend)?;
                if has_moved { NextStep::AfterThrottle } else { NextStep::OnRequest }
            }
        })
    }

    /// Hashes the history before a compaction, for the leader's comparison and for later requests for the
    /// hash at that revision.
    fn hash_history(&mut self, host: &impl CompactionHost) -> Result<(), Failure> {
        let began = host.now();
        if !host.settings().compact_hash_check || began < self.next_hash {
            return Ok(());
        }
        if let Some(hash) = host.store().hash_before_compaction()? {
            let took = host.now() - began;
            host.measure(Measurement::HistoryHashed);
            if took > SHORT_HASH {
                self.next_hash = host.now() + took * HASH_PAUSE_FACTOR;
            }
            tracing::info!(
                hash = hash.hash,
                revision = hash.revision,
                "compact-revision" = hash.compact_revision,
                ?took,
                "storing new hash"
            );
        }
        Ok(())
    }
}

/// Counts and logs a complete compaction.
fn report(host: &impl CompactionHost, revision: i64, took: Duration, removed: usize) {
    host.measure(Measurement::CompactionFinished(took));
    let size = host.engine().backend().size();
    let in_use = host.engine().backend().file().bytes_in_use();
    tracing::info!(
        "compact-revision" = revision,
        ?took,
        "number-of-keys-compacted" = removed,
        "current-db-size-bytes" = size,
        "current-db-size" = human_size(size),
        "current-db-size-in-use-bytes" = in_use,
        "current-db-size-in-use" = human_size(in_use),
        "finished scheduled compaction"
    );
}
