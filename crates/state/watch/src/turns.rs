//! The order in which the watchers of one stream send their events.
//!
//! Each watcher with queued events has one turn, and sends one response in it. While the stream keeps up,
//! that turn is at the [`Position`] of the watcher's next event, so no response has a header revision above
//! that of an event which another synced watcher has yet to send. While the stream is behind, a watcher that
//! has had its turn goes to the back, so a watcher with few events waits for at most one response of each
//! other watcher.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::arena::Key;

/// The place of events among the responses of their stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    /// The number of responses without events that were queued before these events.
    pub(crate) barriers: u64,
    /// The revision of the events. Events from history do not use their own, older revision, with which they
    /// would overtake published events. They get the revision of the last published event that was queued,
    /// plus one.
    pub(crate) revision: i64,
}

/// The turns of a stream's watchers that have queued events. A removed watcher's turn stays until it comes
/// up.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    /// A min-heap by position. Turns at the same position are ordered by the sequence number from `added`.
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
