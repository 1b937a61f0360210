//! The account of a client connection: its allowance, and whether its client still reads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

/// The bytes that a connection may hold without a reservation in a pool.
const ALLOWANCE: usize = 128 << 10;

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
    allowance: Mutex<Ledger>,
    reads: AtomicU64,
    writes: AtomicU64,
    is_blocked: AtomicBool,
    unblocked: Notify,
    is_closed: AtomicBool,
    closed: Notify,
}

/// The use of an allowance.
#[derive(Debug, Default)]
struct Ledger {
    used: usize,
    /// By their bytes, then by arrival.
    waiters: BTreeMap<(usize, u64), oneshot::Sender<Allowance>>,
    arrivals: u64,
}

/// The place of a waiter in a [`Ledger`].
struct Place<'a>(&'a Account, (usize, u64));

/// A part of the allowance, which returns when this is dropped.
#[derive(Debug)]
pub(crate) struct Allowance {
    connection: Connection,
    bytes: usize,
}

impl Connection {
    /// A new connection from `address`.
    pub fn new(address: String) -> Connection {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let id = NEXT.fetch_add(1, Ordering::Relaxed);
        Connection(Arc::new(Account { id, address, ..Account::default() }))
    }

    pub(crate) fn id(&self) -> u64 {
        self.0.id
    }

    pub(crate) fn address(&self) -> &str {
        &self.0.address
    }

    pub(crate) fn try_allowance(&self, bytes: usize) -> Option<Allowance> {
        let mut ledger = self.0.allowance.lock();
        (bytes <= SMALL && ledger.used + bytes <= ALLOWANCE).then(|| {
            ledger.used += bytes;
            Allowance { connection: self.clone(), bytes }
        })
    }

    /// Waits until the allowance has room for at most [`SMALL`] bytes. Dropping the future leaves the queue.
    pub(crate) async fn allowance(&self, bytes: usize) -> Allowance {
        assert!(bytes <= SMALL, "{bytes} bytes never fit into the allowance");
        let (granted, grant) = oneshot::channel();
        let place = self.change(|ledger| {
            ledger.arrivals += 1;
            ledger.waiters.insert((bytes, ledger.arrivals), granted);
            (bytes, ledger.arrivals)
        });
        let _place = Place(&self.0, place);
        grant.await.expect("a waiter leaves the queue only with an allowance, or with this future")
    }

    /// Changes the ledger, and grants what fits afterwards.
    fn change<T>(&self, change: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut guard = self.0.allowance.lock();
        let ledger = &mut *guard;
        let (result, mut served) = (change(ledger), Vec::new());
        while let Some(first) =
            ledger.waiters.first_entry().filter(|first| ledger.used + first.key().0 <= ALLOWANCE)
        {
            let ((bytes, _), granted) = first.remove_entry();
            ledger.used += bytes;
            served.push((bytes, granted));
        }
        // An allowance that its waiter no longer wants is dropped here, which takes the lock.
        drop(guard);
        for (bytes, granted) in served {
            let _ = granted.send(Allowance { connection: self.clone(), bytes });
        }
        result
    }

    /// Records that bytes were read from the socket.
    pub fn record_read(&self) {
        self.0.reads.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of such reads.
    pub fn reads(&self) -> u64 {
        self.0.reads.load(Ordering::Relaxed)
    }

    /// Records a write to the socket, which is blocked if the socket had no room.
    pub fn record_write(&self, is_blocked: bool) {
        if self.is_blocked() != is_blocked {
            self.0.is_blocked.store(is_blocked, Ordering::SeqCst);
            self.0.unblocked.notify_waiters();
        }
        self.0.writes.fetch_add(u64::from(!is_blocked), Ordering::Relaxed);
    }

    /// The number of writes that were not blocked.
    pub fn writes(&self) -> u64 {
        self.0.writes.load(Ordering::Relaxed)
    }

    /// Whether the last write was blocked.
    pub fn is_blocked(&self) -> bool {
        self.0.is_blocked.load(Ordering::SeqCst)
    }

    /// Waits until the last write was not blocked.
    pub async fn unblocked(&self) {
        loop {
            let changed = self.0.unblocked.notified();
            if !self.is_blocked() {
                return;
            }
            changed.await;
        }
    }

    /// Makes the server close the connection.
    pub fn close(&self) {
        self.0.is_closed.store(true, Ordering::SeqCst);
        self.0.closed.notify_waiters();
    }

    /// Waits for [`Connection::close`].
    pub async fn closed(&self) {
        let closed = self.0.closed.notified();
        if !self.0.is_closed.load(Ordering::SeqCst) {
            closed.await;
        }
    }
}

impl Allowance {
    pub(crate) fn resize(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        self.connection.change(|ledger| ledger.used = ledger.used - before + bytes);
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.allowance.lock().waiters.remove(&self.1);
    }
}

impl Drop for Allowance {
    fn drop(&mut self) {
        self.resize(0);
    }
}
