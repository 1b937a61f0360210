//! Flushes and compacts the store of a replay on another thread, while the next entries are applied.

use std::thread::{Builder, JoinHandle};

use backend::Backend;
use mvcc::{ProgressState, Store};

use crate::error::Error;

/// The most rows that one compaction step removes. A row is one revision of one key in the store.
pub(crate) const COMPACTION_ROWS: usize = 4_096;

/// A compaction step may only search the store's key index, and remove no rows. After one flush, at most this
/// many such steps are taken.
const SEARCH_STEPS: usize = 64;

/// A thread that runs one flush and a part of the compaction. Dropping the handle waits for the thread.
pub(crate) struct WriteBehind(Option<JoinHandle<Result<(), Error>>>);

impl WriteBehind {
    /// Starts a thread that flushes the completed batches of entries from the store's write buffer, and then
    /// removes up to twice as many compacted rows as it has flushed. So the store does not grow as long as
    /// there are compacted rows to remove.
    pub(crate) fn start(backend: Backend, store: Store) -> Result<WriteBehind, Error> {
        let write = move || {
            let mut rows = 2 * backend.flush_all().map_err(Error::local)?.rows;
            let mut searches = SEARCH_STEPS;
            while rows > 0 && searches > 0 {
                let step = store.compact_step(rows.min(COMPACTION_ROWS)).map_err(Error::local)?;
                if step.state == ProgressState::Done {
                    break;
                }
                rows = rows.saturating_sub(step.rows);
                searches -= usize::from(step.rows == 0);
            }
            Ok(())
        };
        Ok(WriteBehind(Some(Builder::new().name("flusher".to_owned()).spawn(write).map_err(Error::local)?)))
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.0.as_ref().is_none_or(JoinHandle::is_finished)
    }

    pub(crate) fn wait(mut self) -> Result<(), Error> {
        self.0
            .take()
            .map_or(Ok(()), |thread| thread.join().unwrap_or_else(|cause| std::panic::resume_unwind(cause)))
    }
}

impl Drop for WriteBehind {
    fn drop(&mut self) {
        // The handle is dropped without `wait` only if the replay has already failed, so the thread's result
        // is not needed.
        let _ = self.0.take().map(JoinHandle::join);
    }
}
