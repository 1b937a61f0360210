//! Reads rows so that no client waits for another's reads of the disk.
//!
//! A thread that serves many clients reads only from caches. After a miss, the read is repeated on one of the threads for
//! [`Resource::DiskReads`], in its client's turn.

use admission::{Budget, CALL_BYTES, Resource};
use mvcc::Caches;

use super::Flow;
use crate::{Error, ServiceHost};

/// Finding a row on the disk takes about as long as transferring so many bytes.
const SEEK_BYTES: usize = 64 << 10;

/// The caches that a thread of this host may ask without waiting.
pub fn caches(host: &impl ServiceHost) -> Caches {
    caches_of(&host.service().settings.budget)
}

fn caches_of(budget: &Budget) -> Caches {
    if budget.is_disk_busy() { Caches::Own } else { Caches::All }
}

impl Flow {
    /// As [`caches`].
    pub fn caches(&self) -> Caches {
        caches_of(&self.budget)
    }

    /// Runs `read` on this thread if the caches have its rows, and otherwise again on another. It reads about `bytes` bytes, and must
    /// leave `state` fit for that after a failure. Returns the state too.
    pub async fn read_rows<S: Send + 'static, T: Send + 'static>(
        &self,
        bytes: usize,
        mut state: S,
        read: impl Fn(&mut S) -> T + Send + 'static,
    ) -> Result<(T, S), Error> {
        match mvcc::if_cached(self.caches(), || read(&mut state)) {
            Some(result) => Ok((result, state)),
            None => Box::pin(self.clone().read_disk(bytes, move || (read(&mut state), state))).await,
        }
    }

    /// Runs a read of about `bytes` bytes on a thread that may wait for the disk.
    pub async fn read_disk<T: Send + 'static>(
        self,
        bytes: usize,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        // Other calls take a place in the queue, and are refused if there is none.
        let _waiting = (!self.may_be_refused).then(|| self.budget.count_call(&self.client, CALL_BYTES));
        let counted = self.budget.count_disk_read();
        let read = move || {
            let _counted = counted;
            read()
        };
        self.read_on(Resource::DiskReads, SEEK_BYTES.saturating_add(bytes), read).await
    }
}
