//! Turns for work that runs on the thread of its connection.
//!
//! A list of 1,000 keys is too short to be worth another thread. But thousands of them can be ready at once,
//! and the thread would read no socket until all are done. So each thread has a *pool*: the amount of work,
//! in keys, that it may do between two polls of its sockets. Work takes a *grant* from that pool, and the
//! pool is refilled after a poll.

use std::cell::Cell;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::budget::{Client, Resource};
use crate::pool::{Grant, Pool, Usage};

/// The work between two polls, in keys visited: about a millisecond.
const KEYS_PER_POLL: usize = 20_000;

/// The cost, in keys, from which work needs a turn. Cheaper work lasts about as long as receiving its
/// request.
pub const PACED_KEYS: usize = 256;

/// The state of one thread's pacing.
struct Pacer {
    pool: Arc<Pool>,
    /// The grants for the work since the last poll of the sockets. Dropping them refills the pool.
    spent: Arc<Mutex<Vec<Grant>>>,
    /// Whether a [`Refill`] task runs on this thread.
    is_refilling: Cell<bool>,
}

thread_local! {
    static PACER: Pacer = {
        // With `None` the pool does not measure memory, so `KEYS_PER_POLL` is its only limit.
        let pool = Pool::new(Resource::Reads, KEYS_PER_POLL, None);
        Pacer { pool, spent: Arc::default(), is_refilling: Cell::new(false) }
    };
}

/// Waits until the calling thread may do work of this cost. Outside a runtime it returns at once.
pub(crate) async fn turn(client: &Client, cost: usize) {
    let Ok(runtime) = Handle::try_current() else { return };
    // The task may move to another thread while it waits. Its grant must still go to this thread's `spent`
    // list, because only this thread refills this pool. So both are cloned now.
    let (pool, spent) = PACER.with(|pacer| (Arc::clone(&pacer.pool), Arc::clone(&pacer.spent)));
    let amount = cost.min(KEYS_PER_POLL);
    let fits = |usage: &mut Usage| usage.waiting == 0 && pool.fits(usage, client, amount);
    let grant = match pool.grant_if(client, amount, fits) {
        Some(grant) => grant,
        None => {
            if !PACER.with(|pacer| pacer.is_refilling.replace(true)) {
                runtime.spawn(Refill.run());
            }
            pool.grant(client, amount, cost).await
        }
    };
    spent.lock().push(grant);
}

/// The task that refills the pool after each poll, while any work waits.
struct Refill;

impl Refill {
    async fn run(self) {
        loop {
            // Yielding lets the runtime poll its sockets.
            tokio::task::yield_now().await;
            drop(PACER.with(|pacer| std::mem::take(&mut *pacer.spent.lock())));
            if PACER.with(|pacer| pacer.pool.usage().waiting == 0) {
                return;
            }
        }
    }
}

impl Drop for Refill {
    fn drop(&mut self) {
        // If the thread is exiting, its thread-local value may be gone.
        let _ = PACER.try_with(|pacer| pacer.is_refilling.set(false));
    }
}
