//! Keeps reads from the disk off the shards, so that one client's cache miss does not block the other clients
//! of its thread.
//!
//! A shard reads only from caches. After a miss, the read is repeated on one of the threads for
//! [`Resource::DiskReads`], in its client's turn. [`Reads::choose`] makes the first attempt, and starts the
//! repetition if it is needed.

use std::pin::Pin;

use admission::{Budget, CALL_BYTES, Resource};
use futures_util::future::{Either, Ready, ok};
use mvcc::{Caches, Miss};

use super::Flow;
use crate::{Error, ServiceHost, TimedWait};

/// The fixed cost of a read from the disk, in bytes: seeking a row takes about as long as transferring this
/// many.
const SEEK_BYTES: usize = 64 << 10;

/// The result of a read, and the state that it was given.
type Read<T, S> = Result<(T, S), Error>;

/// Runs reads on a shard, restricted to caches. The backend's own caches are always used. The kernel's page
/// cache is used too, except while the disk is busy.
#[derive(Clone, Copy)]
pub struct Reads(Caches);

impl Reads {
    /// Determines the usable caches from the host's budget.
    pub fn of(host: &impl ServiceHost) -> Reads {
        Reads::within(&host.service().settings.budget)
    }

    fn within(budget: &Budget) -> Reads {
        Reads(if budget.is_disk_busy() { Caches::Own } else { Caches::All })
    }

    /// Runs `read` at once on this thread, from the caches. On a miss, discards the result and calls
    /// `repeat`, which must repeat the read through [`Flow::read_disk`]. So the request and the handles that
    /// another thread needs are cloned only after a miss. A `read` that misses must leave `state` usable for
    /// the repetition.
    pub fn choose<S, T, W: Future<Output = Read<T, S>>>(
        self,
        mut state: S,
        read: impl FnOnce(&mut S) -> T,
        repeat: impl FnOnce(S) -> W,
    ) -> Either<Ready<Read<T, S>>, Pin<Box<W>>> {
        match mvcc::if_cached(self.0, || read(&mut state)) {
            Ok(result) => Either::Left(ok((result, state))),
            Err(Miss) => Either::Right(Box::pin(repeat(state))),
        }
    }

    /// Runs work that cannot be repeated, without waiting for the disk. The work must itself postpone the
    /// rows that are not cached: a response leaves its records unread, and a watch leaves the read of history
    /// to another thread.
    pub fn without_waiting<T>(self, work: impl FnOnce() -> T) -> T {
        mvcc::without_waiting(self.0, work)
    }
}

impl Flow {
    /// As [`Reads::of`].
    pub fn reads(&self) -> Reads {
        Reads::within(&self.budget)
    }

    /// As [`Reads::choose`], for a read of about `bytes` bytes. After a miss, the same closure `read` runs
    /// again on another thread.
    pub async fn read_rows<S: Send + 'static, T: Send + 'static>(
        &self,
        bytes: usize,
        state: S,
        read: impl Fn(&mut S) -> T + Copy + Send + 'static,
    ) -> Read<T, S> {
        self.reads().choose(state, read, |state| self.clone().read_disk(bytes, state, read)).await
    }

    /// Runs a read of about `bytes` bytes on a thread that may wait for the disk.
    pub async fn read_disk<S: Send + 'static, T: Send + 'static>(
        self,
        bytes: usize,
        mut state: S,
        read: impl FnOnce(&mut S) -> T + Send + 'static,
    ) -> Read<T, S> {
        // A waiting call occupies memory. For a call that may not be refused, this permit counts that memory
        // in the budget. The memory of any other call is counted when the call queues for its turn, and the
        // call is refused if the queue is full.
        let _waiting = (!self.may_be_refused).then(|| self.budget.count_call(&self.client, CALL_BYTES));
        // While this guard exists, the read counts towards the budget's judgement of whether the disk is
        // busy.
        let counted = self.budget.count_disk_read();
        let _wait = TimedWait::begin(self.observer.as_ref(), |times| &mut times.disk);
        let read = move || {
            let _counted = counted;
            (read(&mut state), state)
        };
        self.read_on(Resource::DiskReads, SEEK_BYTES.saturating_add(bytes), read).await
    }
}
