//! One watcher: its request, its position, and its queue.

use std::collections::VecDeque;

use crate::arena::Key;
use crate::queued::QueuedDelivery;
use crate::registry::Slot;
use crate::request::WatchRequest;

/// A watcher in a hub.
///
/// Invariants:
///
/// - If `queue` is not empty, the watcher has exactly one turn in its stream's sending order. That turn is
///   not earlier than the place in this order where the first unsent event of `queue` belongs.
/// - All events in `queue` are older than events that will be added.
/// - The watcher is registered as `sync` describes, and nowhere else.
#[derive(Debug)]
pub(crate) struct Watcher {
    pub(crate) stream: Key,
    /// The id in requests and responses.
    pub(crate) id: i64,
    pub(crate) request: WatchRequest,
    /// The lowest revision that the watcher may still receive.
    pub(crate) min_revision: i64,
    /// The lowest revision that a progress notification may report to this watcher. It is fixed at the
    /// creation.
    pub(crate) floor: i64,
    pub(crate) sync: SyncState,
    pub(crate) queue: VecDeque<QueuedDelivery>,
    /// Whether nothing was sent to the watcher since the last progress interval ended.
    pub(crate) idle: bool,
}

impl Watcher {
    /// Whether a progress notification at the hub's `revision` would be correct for this watcher.
    pub(crate) fn has_reached(&self, revision: i64) -> bool {
        matches!(self.sync, SyncState::Synced(_)) && self.floor <= revision
    }
}

/// The source of a watcher's events.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SyncState {
    /// The watcher gets its events from published batches.
    Synced(Slot),
    /// The watcher reads history, together with the other members of its group.
    Unsynced { group: Key, slot: Slot },
    /// The watcher gets no events, for one of two reasons. Either it is being moved between registries, or
    /// its next revision was compacted. In the second case it is canceled once its queue is sent.
    Unregistered,
}
