//! The order in which the watchers of one stream send their events: that of their revisions.
//!
//! Each watcher with queued events has one turn, at the [`Position`] of its next event. It then sends all its events up to the
//! position of the next turn. So the only watcher of a stream sends many revisions in one response, and no header is ahead of
//! another synced watcher's events.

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

    /// Removes the next turn. Returns the last position that its watcher may send.
    pub(crate) fn take(&mut self) -> Option<Position> {
        let Reverse((position, ..)) = self.heap.pop()?;
        Some(limit(position, self.first().map(|(next, _)| next)))
    }

    /// What [`Turns::take`] would return. It visits all turns.
    pub(crate) fn first_limit(&self) -> Option<Position> {
        let first = self.heap.peek()?;
        let others = self.heap.iter().filter(|turn| *turn != first);
        Some(limit(first.0.0, others.map(|Reverse((position, ..))| *position).min()))
    }

    pub(crate) fn len(&self) -> usize {
        self.heap.len()
    }
}

/// The end of a turn: the next one, or the next response without events.
fn limit(turn: Position, next: Option<Position>) -> Position {
    let barrier = Position { revision: i64::MAX, ..turn };
    next.map_or(barrier, |next| next.min(barrier))
}
