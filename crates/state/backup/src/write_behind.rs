//! Writes the store of a replay on another thread, while the next entries are applied.

use std::thread::{Builder, JoinHandle};

use backend::Backend;
use mvcc::{ProgressState, Store};

use crate::error::Error;

/// The compacted rows that are removed in one step.
pub(crate) const COMPACTION_ROWS: usize = 4_096;

/// The steps of a compaction that follow a flush even if they remove no rows, but only search the index.
const SEARCH_STEPS: usize = 64;

/// One flush with a part of the compaction. Dropping it waits for them.
pub(crate) struct WriteBehind(Option<JoinHandle<Result<(), Error>>>);

impl WriteBehind {
    /// Flushes what is sealed, and removes up to twice as many compacted rows. So the store does not grow while any are left.
    pub(crate) fn start(backend: Backend, store: Store) -> Result<WriteBehind, Error> {
        let write = move || {
            let (mut rows, mut searches) =
                (2 * backend.flush_all().map_err(Error::local)?.rows, SEARCH_STEPS);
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
        // The replay has failed already.
        let _ = self.0.take().map(JoinHandle::join);
    }
}
