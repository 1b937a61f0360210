//! The order in which the watchers of one stream send their events.
//!
//! Each watcher with queued events has one turn, and sends one response in it. While the stream keeps up, that turn is at the
//! [`Position`] of the watcher's next event, so no header is ahead of another synced watcher's events. While the stream is behind, a
//! watcher that has had its turn goes to the back, so a quiet one waits for one response of each other watcher at most.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::arena::Key;

/// The place of events among the responses of their stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    /// The number of responses without events that were queued before them.
    pub(crate) barriers: u64,
    /// Their revision. Events from history count as just behind the published ones that were queued before, and so delay none.
    pub(crate) revision: i64,
}

/// The watchers of a stream that have queued events, and some that were removed since.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    /// Turns at the same position are in the order of their numbers.
    heap: BinaryHeap<Reverse<(Position, u64, Key)>>,
    added: u64,
}

impl Turns {
    pub(crate) fn add(&mut self, position: Position, watcher: Key) {
        self.added += 1;
        self.heap.push(Reverse((position, self.added, watcher)));
    }

    /// The next turn.
    pub(crate) fn first(&self) -> Option<(Position, Key)> {
        self.heap.peek().map(|&Reverse((position, _, watcher))| (position, watcher))
    }

    /// Removes the next turn.
    pub(crate) fn take(&mut self) {
        self.heap.pop();
    }

    pub(crate) fn len(&self) -> usize {
        self.heap.len()
    }
}
