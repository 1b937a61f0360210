//! The queue through which the shared watches on the cluster (*feeds*) notify one client's stream of new
//! events.

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The IDs of a stream's watchers whose feeds may have new events.
#[derive(Default)]
pub(super) struct Mailbox {
    watchers: Mutex<Vec<i64>>,
    news: Notify,
}

impl Mailbox {
    pub(super) fn put(&self, watch_id: i64) {
        self.watchers.lock().push(watch_id);
        self.news.notify_one();
    }

    /// Waits for a watcher to be put in.
    pub(super) async fn filled(&self) {
        self.news.notified().await;
    }

    pub(super) fn take_all(&self) -> Vec<i64> {
        std::mem::take(&mut self.watchers.lock())
    }
}
