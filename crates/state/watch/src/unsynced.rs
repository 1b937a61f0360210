//! Unsynced watchers of one stream, grouped by their position in history.
//!
//! Each group reads history once for all its members. Groups that reach the same position are merged. Steps
//! alternate between the group with the lowest position and the group with the highest position, which is the
//! closest to being synced. So a watcher that is a few revisions behind does not wait for a watcher that is
//! half a million revisions behind.

use std::collections::BTreeMap;

use crate::arena::{Arena, Key};
use crate::registry::Registry;

/// Watchers that have received all their events below `position`.
#[derive(Debug)]
pub(crate) struct CatchUpGroup {
    pub(crate) position: i64,
    pub(crate) members: Registry,
}

/// The groups of a stream.
///
/// Invariant: no two groups have the same position, none is empty, and `order` lists all of them.
#[derive(Debug, Default)]
pub(crate) struct Unsynced {
    pub(crate) groups: Arena<CatchUpGroup>,
    order: BTreeMap<i64, Key>,
    /// Whether the last step went to the highest group. It alternates with each step.
    last_picked_highest: bool,
}

impl Unsynced {
    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// The group at `position`, created if necessary. The caller adds a member to it.
    pub(crate) fn at(&mut self, position: i64) -> Key {
        let Unsynced { groups, order, .. } = self;
        *order
            .entry(position)
            .or_insert_with(|| groups.insert(CatchUpGroup { position, members: Registry::default() }))
    }

    /// The group for the next step.
    pub(crate) fn pick(&mut self) -> Option<Key> {
        self.last_picked_highest = !self.last_picked_highest;
        let end =
            if self.last_picked_highest { self.order.last_key_value() } else { self.order.first_key_value() };
        end.map(|(_, &group)| group)
    }

    /// A group below `position`, if there is one.
    pub(crate) fn below(&self, position: i64) -> Option<Key> {
        let (&lowest, &group) = self.order.first_key_value()?;
        (lowest < position).then_some(group)
    }

    /// A group above `from` and up to `to`, if there is one.
    pub(crate) fn between(&self, from: i64, to: i64) -> Option<Key> {
        // `BTreeMap::range` panics if its end is below its start, so the end is raised to at least
        // `from + 1`. The filter then applies the real bound `to`.
        self.order.range(from + 1..=to.max(from + 1)).next().filter(|&(&at, _)| at <= to).map(|(_, &key)| key)
    }

    /// Removes a group. The caller registers its members elsewhere.
    pub(crate) fn remove(&mut self, group: Key) -> Option<CatchUpGroup> {
        let removed = self.groups.remove(group)?;
        self.order.remove(&removed.position);
        Some(removed)
    }

    /// Moves a group to `position`. If another group is there, returns its key instead, and the caller merges
    /// them.
    pub(crate) fn advance(&mut self, group: Key, position: i64) -> Option<Key> {
        if let Some(&other) = self.order.get(&position) {
            return (other != group).then_some(other);
        }
        let moved = &mut self.groups[group];
        self.order.remove(&moved.position);
        moved.position = position;
        self.order.insert(position, group);
        None
    }
}
