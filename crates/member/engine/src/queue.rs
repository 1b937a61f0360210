//! A queue between two threads: one adds items, the other takes all of them at once.

use parking_lot::{Condvar, Mutex};

/// A queue without a limit of its own. Raft bounds the contents instead: Raft limits both the bytes that are
/// not committed yet, and the committed entries that are not applied yet.
pub struct Queue<T> {
    inner: Mutex<Inner<T>>,
    arrived: Condvar,
}

struct Inner<T> {
    items: Vec<T>,
    closed: bool,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self { inner: Mutex::new(Inner { items: Vec::new(), closed: false }), arrived: Condvar::new() }
    }
}

impl<T> Queue<T> {
    /// Adds an item, and wakes the other thread if it waits.
    pub fn push(&self, item: T) {
        let was_empty = {
            let mut inner = self.inner.lock();
            let was_empty = inner.items.is_empty();
            inner.items.push(item);
            was_empty
        };
        if was_empty {
            self.arrived.notify_one();
        }
    }

    /// Ends the queue: the other thread takes what is in it, and stops.
    pub fn close(&self) {
        self.inner.lock().closed = true;
        self.arrived.notify_all();
    }

    /// True if the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.inner.lock().items.is_empty()
    }

    /// Takes all items, without waiting.
    pub fn take_now(&self) -> Vec<T> {
        std::mem::take(&mut self.inner.lock().items)
    }

    /// Waits until the queue has items, and then swaps all of them into `items`, which must be empty. Returns
    /// false once the queue is closed and empty.
    pub fn take(&self, items: &mut Vec<T>) -> bool {
        let mut inner = self.inner.lock();
        while inner.items.is_empty() {
            if inner.closed {
                return false;
            }
            self.arrived.wait(&mut inner);
        }
        std::mem::swap(&mut inner.items, items);
        true
    }
}
