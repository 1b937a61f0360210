//! Tells the member when to measure its memory again, so that an idle one need not poll.

use std::cell::Cell;

use tokio::sync::Notify;

/// A thread reports whenever it has reserved so many more bytes.
const REPORTED_BYTES: usize = 1 << 20;

thread_local! {
    static UNREPORTED: Cell<usize> = const { Cell::new(0) };
}

#[derive(Default)]
pub(crate) struct Growth(Notify);

impl Growth {
    /// Counts bytes that were reserved.
    pub(crate) fn add(&self, bytes: usize) {
        let unreported = UNREPORTED.take().saturating_add(bytes);
        match unreported {
            ..REPORTED_BYTES => UNREPORTED.set(unreported),
            _ => self.0.notify_one(),
        }
    }

    /// Waits for a report. One that was made since the last call counts.
    pub(crate) async fn reported(&self) {
        self.0.notified().await;
    }
}
