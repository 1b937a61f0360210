//! The streams and watchers of a hub, their registration and their queues.
//!
//! The [hub](crate::Hub) tracks the revision and the time, and decides what is due. This type keeps the
//! tables consistent.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::arena::{Arena, Key};
use crate::frame::Identity;
use crate::hub::{Counts, StreamId};
use crate::interest::Interest;
use crate::options::Options;
use crate::registry::{Registry, Slot};
use crate::stream::{Item, Stream};
use crate::watcher::{SyncState, Watcher};

/// Invariant: `synced` holds exactly the synced watchers.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    pub(crate) options: Options,
    /// The cluster, member, term and leader for the headers of responses.
    pub(crate) identity: Identity,
    pub(crate) streams: Arena<Stream>,
    pub(crate) watchers: Arena<Watcher>,
    pub(crate) synced: Registry,
    /// Streams with watchers that receive progress notifications, by the time of the next one.
    pub(crate) deadlines: BTreeSet<(Duration, Key)>,
    /// A summary of the watched keys, by which the thread that applies writes to the store decides whether to
    /// wake this hub.
    pub(crate) interest: Arc<Interest>,
    /// The streams that have new responses and were not reported to the hub's caller yet.
    pub(crate) woken: Vec<StreamId>,
    pub(crate) counts: Counts,
}

impl Subscriptions {
    /// Queues a response without events.
    pub(crate) fn push(&mut self, stream: Key, item: Item) {
        let Some(open) = self.streams.get_mut(stream) else { return };
        open.push_response(item);
        self.wake(stream);
    }

    /// Marks a stream as having something to send, for [`crate::Hub::take_woken`].
    pub(crate) fn wake(&mut self, stream: Key) {
        let open = &mut self.streams[stream];
        if !open.is_woken {
            open.is_woken = true;
            self.woken.push(StreamId(stream));
        }
    }

    /// Registers an unregistered watcher as synced.
    pub(crate) fn add_synced(&mut self, key: Key) {
        let watcher = &mut self.watchers[key];
        let slot = self.synced.add(&watcher.request.range, watcher.request.filters, key);
        watcher.sync = SyncState::Synced(slot);
    }

    /// Registers an unregistered watcher as unsynced. It reads history from `position` on.
    pub(crate) fn add_unsynced(&mut self, key: Key, position: i64) {
        let watcher = &mut self.watchers[key];
        watcher.min_revision = watcher.min_revision.max(position);
        let stream = watcher.stream;
        let position = watcher.min_revision;
        let group = self.streams[stream].unsynced.at(position);
        self.add_to_group(stream, group, key);
        self.wake(stream);
    }

    /// Adds an unregistered watcher to a group.
    pub(crate) fn add_to_group(&mut self, stream: Key, group: Key, key: Key) {
        let watcher = &mut self.watchers[key];
        let members = &mut self.streams[stream].unsynced.groups[group].members;
        let slot = members.add(&watcher.request.range, watcher.request.filters, key);
        watcher.sync = SyncState::Unsynced { group, slot };
    }

    /// Unregisters a watcher.
    pub(crate) fn unregister(&mut self, key: Key) {
        let watcher = &mut self.watchers[key];
        let stream = watcher.stream;
        match std::mem::replace(&mut watcher.sync, SyncState::Unregistered) {
            SyncState::Synced(slot) => {
                // A registry fills the freed slot with another watcher, whose recorded slot must then be
                // updated.
                if let Some(moved) = self.synced.remove(slot) {
                    self.watchers[moved].sync = SyncState::Synced(slot);
                }
            }
            SyncState::Unsynced { group, slot } => self.leave_group(stream, group, slot),
            SyncState::Unregistered => {}
        }
    }

    fn leave_group(&mut self, stream: Key, group: Key, slot: Slot) {
        let unsynced = &mut self.streams[stream].unsynced;
        let members = &mut unsynced.groups[group].members;
        if let Some(moved) = members.remove(slot) {
            self.watchers[moved].sync = SyncState::Unsynced { group, slot };
        } else if members.is_empty() {
            unsynced.remove(group);
        }
    }

    /// Removes a watcher and its queue. The watcher's ID stays in the stream's map of watch IDs, and the
    /// caller decides whether to remove it there.
    pub(crate) fn remove_watcher(&mut self, key: Key) {
        self.unregister(key);
        let Some(watcher) = self.watchers.remove(key) else { return };
        self.interest.remove(&watcher.request.range);
        let stream = &mut self.streams[watcher.stream];
        stream.active -= 1;
        stream.watcher_bytes -= watcher.request.memory();
        for queued in watcher.queue {
            stream.waiting -= queued.responses as usize;
            self.counts.pending_events -= queued.unsent_events();
            self.counts.pending_bytes -= stream.memory.release(queued);
        }
        // A watcher's `floor` is the lowest revision that a progress response may report to it. The stream's
        // progress requests no longer wait for the hub to reach this watcher's floor.
        stream.progress_requests.remove_floor(watcher.floor);
        if watcher.request.progress_notify {
            stream.notify_watchers -= 1;
            if stream.notify_watchers == 0 {
                self.deadlines.remove(&(stream.deadline, watcher.stream));
            }
        }
    }
}
