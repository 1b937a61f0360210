//! The account of a client connection: the resources that it holds, and whether its client still sends and
//! reads.
//!
//! A *window* is HTTP/2's flow-control window of a stream. An *upload* is a long request that is still
//! arriving. A *pool* is the amount of one resource that all connections share.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;

use crate::budget::{Class, POOLS, Resource};

/// The bytes that a connection gets even while memory is short.
pub(crate) const ALLOWANCE: usize = 128 << 10;

/// The largest reservation that can come from the allowance, in bytes.
pub const SMALL: usize = 48 << 10;

/// A client connection. Clones are the same connection.
#[derive(Clone, Debug)]
pub struct Connection(Arc<Account>);

#[derive(Debug, Default)]
struct Account {
    id: u64,
    /// The address of the client, for operators.
    address: String,
    /// The bytes of the allowance that requests and responses use.
    allowance: AtomicUsize,
    /// Notified when a part of the allowance is released.
    returned: Notify,
    /// The amount that the connection holds of each pool, for each of the two priorities ([`Class`]).
    held: [[AtomicUsize; 2]; POOLS.len()],
    /// The number of [`OpenList`]s.
    lists: AtomicUsize,
    /// The bytes that were read from the socket.
    received: AtomicU64,
    arrivals: Arrivals,
    windows: OnceLock<Windows>,
    /// Whether the last write found no room in the socket.
    is_blocked: AtomicBool,
    unblocked: Notify,
}

/// The bytes to which the window of a stream may grow.
#[derive(Clone, Copy, Debug, Default)]
pub struct Windows {
    /// The window of a new stream, which also applies while its request waits for memory.
    pub initial: usize,
    /// The window of a stream once the member reads its request.
    pub reading: usize,
}

/// Counters with which requests that wait for memory detect whether the uploads ahead of them still advance.
#[derive(Debug, Default)]
pub struct Arrivals {
    /// The number of uploads that hold memory of a shared pool.
    pub open: AtomicUsize,
    /// Incremented whenever bytes arrive for an upload that `open` counts, or for a request that waits for
    /// memory.
    pub steps: AtomicU64,
    /// Incremented whenever a waiting request finds that the uploads have made no progress.
    pub stops: AtomicU64,
    /// Incremented whenever a waiting request finds that the uploads have made no progress for a long time.
    pub long_stops: AtomicU64,
}

/// A number of bytes from a connection's allowance, which are released when this is dropped.
pub(crate) struct Allowance(Connection, usize);

/// A guard for a range response that is being sent. After a compaction such a list retains old pages of the
/// database, so it may not stall forever.
pub struct OpenList(Connection);

impl Connection {
    /// A new connection from `address`.
    pub fn new(address: String) -> Connection {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Connection(Arc::new(Account { id: NEXT.fetch_add(1, Relaxed), address, ..Account::default() }))
    }

    /// A number that no other connection of this process has.
    pub fn id(&self) -> u64 {
        self.0.id
    }

    pub(crate) fn address(&self) -> &str {
        &self.0.address
    }

    /// The counter of what this connection holds of a resource, for one class of requests.
    pub(crate) fn account(&self, resource: Resource, class: Class) -> &AtomicUsize {
        &self.0.held[resource as usize][class as usize]
    }

    /// The amount of a resource that the connection holds in shared pools, without its allowance.
    pub fn held(&self, resource: Resource) -> usize {
        self.0.held[resource as usize].iter().map(|held| held.load(Relaxed)).sum()
    }

    pub(crate) fn try_allowance(&self, bytes: usize) -> Option<Allowance> {
        let add = |used: usize| Some(used + bytes).filter(|&used| used <= ALLOWANCE);
        self.0.allowance.fetch_update(SeqCst, SeqCst, add).ok().map(|_| Allowance(self.clone(), bytes))
    }

    /// Waits until the allowance has room for `bytes`, and reserves them. Waiters need not be served fairly
    /// here, because the allowance is only a shortcut past the fair queue of a pool.
    pub(crate) async fn allowance(&self, bytes: usize) -> Allowance {
        loop {
            if let Some(allowance) = self.try_allowance(bytes) {
                return allowance;
            }
            self.0.returned.notified().await;
        }
    }

    /// Records that a list is being sent, until the result is dropped.
    pub fn open_list(&self) -> OpenList {
        self.0.lists.fetch_add(1, Relaxed);
        OpenList(self.clone())
    }

    pub(crate) fn has_open_list(&self) -> bool {
        self.0.lists.load(Relaxed) > 0
    }

    /// Records that bytes were read from the socket.
    pub fn record_read(&self, bytes: usize) {
        self.0.received.fetch_add(bytes as u64, Relaxed);
    }

    /// The bytes that were read from the socket.
    pub fn received(&self) -> u64 {
        self.0.received.load(Relaxed)
    }

    /// The progress of this connection's uploads.
    pub fn arrivals(&self) -> &Arrivals {
        &self.0.arrivals
    }

    /// Widens the windows of this connection's streams, after the connection's first long request. Only the
    /// first call has an effect.
    pub(crate) fn widen_once(&self, windows: Windows) {
        self.0.windows.get_or_init(|| windows);
    }

    /// The widened windows of this connection's streams. Both are 0 until they are widened.
    pub fn windows(&self) -> Windows {
        self.0.windows.get().copied().unwrap_or_default()
    }

    /// Records a write to the socket. `is_blocked` means that the socket had no room for the write.
    pub fn record_write(&self, is_blocked: bool) {
        if self.is_blocked() != is_blocked {
            self.0.is_blocked.store(is_blocked, SeqCst);
            self.0.unblocked.notify_waiters();
        }
    }

    /// Whether the last write was blocked.
    pub fn is_blocked(&self) -> bool {
        self.0.is_blocked.load(SeqCst)
    }

    /// Waits until a write finds room in the socket again. Returns at once if the last write was not blocked.
    pub async fn unblocked(&self) {
        loop {
            let changed = self.0.unblocked.notified();
            if !self.is_blocked() {
                return;
            }
            changed.await;
        }
    }
}

impl Allowance {
    pub(crate) fn resize(&mut self, bytes: usize) {
        let account = &self.0.0;
        let before = std::mem::replace(&mut self.1, bytes);
        // If the amount shrinks, the wrapping difference subtracts.
        account.allowance.fetch_add(bytes.wrapping_sub(before), SeqCst);
        if bytes < before {
            account.returned.notify_one();
        }
    }
}

impl Drop for Allowance {
    fn drop(&mut self) {
        self.resize(0);
    }
}

impl Drop for OpenList {
    fn drop(&mut self) {
        self.0.0.lists.fetch_sub(1, Relaxed);
    }
}
