//! Shows operators the watchers of a stream, and how far each is behind.

use api::key_range::KeyRange;

use crate::hub::{Hub, StreamId};
use crate::watcher::SyncState;

impl Hub {
    /// Visits up to `most` watchers of a stream, from the ID `from` on, and returns the ID of the first
    /// watcher after them, if there is one.
    ///
    /// `visit` gets a watcher's key range, and the oldest revision that may have an unsent event for that
    /// watcher. The revision is `None` if all published events were sent.
    pub fn visit_watchers(
        &self,
        stream: StreamId,
        from: i64,
        most: usize,
        mut visit: impl FnMut(&KeyRange, Option<i64>),
    ) -> Option<i64> {
        let open = self.subs.streams.get(stream.0)?;
        let mut watchers = open.watchers.range(from..);
        // A watcher that a compaction has canceled keeps its ID, but has no handle, and is skipped.
        for key in watchers.by_ref().take(most).filter_map(|(_, key)| *key) {
            let watcher = &self.subs.watchers[key];
            // The next revision that an unsynced watcher will read from history.
            let in_history = match watcher.sync {
                SyncState::Unsynced { group, .. } => Some(open.unsynced.groups[group].position),
                SyncState::Synced(_) | SyncState::Unregistered => None,
            };
            let queued = watcher.queue.front().map(|queued| queued.position.revision);
            visit(&watcher.request.range, queued.or(in_history));
        }
        watchers.next().map(|(&id, _)| id)
    }
}
