//! One watcher: its request, its position, and its queue.

use std::collections::VecDeque;

use crate::arena::Key;
use crate::queued::QueuedDelivery;
use crate::registry::Slot;
use crate::request::WatchRequest;

/// Invariants:
/// * If `queue` is not empty, the watcher has one turn in its stream, not before the position of the first element.
/// * All events in `queue` are older than events that will be added.
/// * The watcher is registered where `sync` says, and nowhere else.
#[derive(Debug)]
pub(crate) struct Watcher {
    pub(crate) stream: Key,
    /// The id in requests and responses.
    pub(crate) id: i64,
    pub(crate) request: WatchRequest,
    /// The next revision that it may receive. Only grows.
    pub(crate) min_revision: i64,
    /// The minimum revision for progress notifications. Does not change.
    pub(crate) floor: i64,
    pub(crate) sync: SyncState,
    pub(crate) queue: VecDeque<QueuedDelivery>,
    /// Whether nothing was sent to it since the last progress interval ended.
    pub(crate) idle: bool,
}

impl Watcher {
    /// Whether a progress notification at the hub's `revision` would be true.
    pub(crate) fn has_reached(&self, revision: i64) -> bool {
        matches!(self.sync, SyncState::Synced(_)) && self.floor <= revision
    }
}

/// The source of a watcher's events.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SyncState {
    /// Published batches.
    Synced(Slot),
    /// History, together with the others of a group.
    Unsynced { group: Key, slot: Slot },
    /// None: it is being moved, or its next revision was compacted and it ends once its queue is sent.
    Unregistered,
}
