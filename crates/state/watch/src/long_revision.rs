//! Revisions that are too long for a step through history, such as the deletion of a million keys.
//!
//! A response has whole revisions, so a step cannot end within one. A stream with a [step limit](Hub::limit_steps) stops
//! before such a revision. The caller measures it, reserves its memory, reads it on another thread, and returns it to the hub.

use api::key_range::KeyRange;
use mvcc::{ReadError, Store};

use crate::arena::Key;
use crate::history::{Chunk, History, HistoryError};
use crate::hub::{Hub, StreamId};
use crate::registry::Registry;

/// A revision that some watchers of a stream wait for.
#[derive(Debug)]
pub struct LongRevision {
    group: Key,
    revision: i64,
    ranges: Vec<KeyRange>,
}

impl LongRevision {
    /// The keys that are visited to read it, and the memory that its events occupy until they are sent.
    ///
    /// # Errors
    /// When history cannot be read.
    pub fn measure(&self, store: &Store) -> Result<mvcc::Cost, HistoryError> {
        let watched = self.watched();
        match store.revision_cost(self.revision, &mut |key| watched.matches(key)) {
            Err(ReadError::Compacted { .. }) => Ok(mvcc::Cost::default()),
            cost => Ok(cost?),
        }
    }

    /// Reads its events. None if it was compacted meanwhile: the next step cancels its watchers.
    ///
    /// # Errors
    /// When history cannot be read.
    pub fn read(&self, history: &dyn History) -> Result<Option<Chunk>, HistoryError> {
        let watched = self.watched();
        match history.events(self.revision, self.revision, usize::MAX, &mut |key| watched.matches(key)) {
            Err(HistoryError::Compacted(_)) => Ok(None),
            chunk => chunk.map(Some),
        }
    }

    fn watched(&self) -> Registry {
        let mut watched = Registry::default();
        for range in &self.ranges {
            watched.add(range, crate::Filters::default(), self.group);
        }
        watched
    }
}

impl Hub {
    /// From now on, the events that a step of this stream reads occupy at most `bytes`.
    pub fn limit_steps(&mut self, stream: StreamId, bytes: usize) {
        if let Some(open) = self.subs.streams.get_mut(stream.0) {
            open.step_limit = Some(bytes);
        }
    }

    /// The revision that exceeded the limit in the last step. Create no watcher on the stream until [`Hub::supply`].
    pub fn take_long_revision(&mut self, stream: StreamId) -> Option<LongRevision> {
        let open = self.subs.streams.get_mut(stream.0)?;
        let group = open.stopped.take()?;
        let waiting = open.unsynced.groups.get(group)?;
        Some(LongRevision {
            group,
            revision: waiting.position,
            ranges: waiting.members.ranges().cloned().collect(),
        })
    }

    /// Queues the events that [`LongRevision::read`] has returned.
    pub fn supply(&mut self, stream: StreamId, long: &LongRevision, chunk: &Chunk) {
        // Its watchers may have lost their permission meanwhile.
        let Some(group) =
            self.subs.streams.get(stream.0).and_then(|open| open.unsynced.groups.get(long.group))
        else {
            return;
        };
        assert!(
            group.position == long.revision && chunk.next == long.revision + 1,
            "a group at revision {} got the events from {} to {}",
            group.position,
            long.revision,
            chunk.next
        );
        self.subs.finish_step(stream.0, long.group, chunk, self.revision);
        self.answer_progress(stream.0);
    }
}
