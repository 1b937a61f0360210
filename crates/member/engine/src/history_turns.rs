//! Decides which watch stream of a shard reads past events from the database next.
//!
//! A step of reading history takes up to some milliseconds. If a thousand streams are behind, as after a
//! restart of their clients, every one of these streams is ready to take a step, and all other connections of
//! the thread would wait for a thousand steps. So streams take turns: one step is permitted each time that
//! all ready tasks and sockets have been served.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use watch::StreamId;

/// The streams that need to read history, served round-robin.
#[derive(Debug, Default)]
pub(crate) struct HistoryTurns {
    /// The streams that wait for their turn.
    waiting: BTreeSet<StreamId>,
    /// The streams that may read one step as soon as their connections have room.
    permitted: BTreeSet<StreamId>,
    /// The stream that was permitted last.
    last: Option<StreamId>,
}

impl HistoryTurns {
    /// If the stream is permitted to take a step, uses up that permission and returns true. Otherwise adds
    /// the stream to those that wait, and returns false.
    pub(crate) fn take(&mut self, stream: StreamId) -> bool {
        let is_permitted = self.permitted.remove(&stream);
        if !is_permitted {
            self.waiting.insert(stream);
        }
        is_permitted
    }

    /// Permits one more step, and returns the stream that may take it.
    pub(crate) fn permit(&mut self) -> Option<StreamId> {
        let after_last = self.last.and_then(|last| self.waiting.range((Excluded(last), Unbounded)).next());
        let next = *after_last.or_else(|| self.waiting.first())?;
        self.waiting.remove(&next);
        self.permitted.insert(next);
        self.last = Some(next);
        Some(next)
    }

    /// Whether no stream waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Forgets a stream that was closed.
    pub(crate) fn remove(&mut self, stream: StreamId) {
        self.waiting.remove(&stream);
        self.permitted.remove(&stream);
    }
}

#[cfg(test)]
mod tests {
    use watch::Hub;

    use super::*;

    #[test]
    fn streams_take_turns_and_each_permission_is_for_one_step() {
        let mut hub = Hub::new(1);
        let [a, b, c] = [(); 3].map(|()| hub.open_stream());
        let mut turns = HistoryTurns::default();
        assert_eq!(turns.permit(), None);
        for stream in [c, a, b, a] {
            assert!(!turns.take(stream));
        }
        let mut order = Vec::new();
        for _ in 0..6 {
            let next = turns.permit().expect("somebody waits");
            assert!(turns.take(next), "its turn");
            assert!(!turns.take(next), "it waits for the next one");
            order.push(next);
        }
        assert_eq!(order, [a, b, c, a, b, c]);
        turns.remove(a);
        turns.remove(b);
        assert_eq!((turns.permit(), turns.is_empty()), (Some(c), true));
        turns.remove(c);
        assert!(!turns.take(c), "a permission ends with its stream");
    }
}
