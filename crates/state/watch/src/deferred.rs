//! Steps through history that the hub leaves to its caller, who reads them on another thread and returns
//! their events.
//!
//! A step is deferred if it would wait for the disk, or if its first revision is *long*: the events of that
//! revision need more memory than the stream's [limit](Hub::limit_steps), as when a million keys are deleted.
//! A revision cannot be split between responses, so the caller measures a long revision and reserves its
//! memory.

use api::key_range::KeyRange;
use mvcc::{ReadError, Store};

use crate::arena::Key;
use crate::history::{Chunk, History, HistoryError};
use crate::hub::{Hub, StreamId};
use crate::registry::Registry;

/// Why a step is deferred: its rows are not cached, or its first revision is too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Uncached,
    Long,
}

/// A step that the caller must read: the next revisions that one group of unsynced watchers needs.
#[derive(Debug)]
pub struct DeferredStep {
    group: Key,
    reason: Reason,
    /// The first revision to read.
    revision: i64,
    /// The hub's revision, which is the last one that the step may read.
    newest: i64,
    ranges: Vec<KeyRange>,
    /// The most keys that the step may visit in the index to find its events. If that is not enough, it scans
    /// all rows instead.
    step_keys: usize,
}

impl DeferredStep {
    /// Whether the step's first revision is known to be too long for [`DeferredStep::read_short`].
    pub fn is_long(&self) -> bool {
        self.reason == Reason::Long
    }

    /// Reads as many whole revisions as fit into `max_memory` bytes. Returns None if the first revision alone
    /// does not fit, or if it is compacted.
    ///
    /// # Errors
    /// When history cannot be read.
    pub fn read_short(
        &self,
        history: &dyn History,
        max_memory: usize,
    ) -> Result<Option<Chunk>, HistoryError> {
        let ranges = Vec::from_iter(&self.ranges);
        let from = self.revision;
        let to = self.newest;
        // The changes are found through the index if the keys seldom change, and otherwise by a scan.
        let chunk = match history.rare_events(&ranges, from..=to, max_memory, self.step_keys) {
            Ok(Some(chunk)) => Ok(chunk),
            Ok(None) => {
                let watched = self.watched();
                history.short_events(from, to, max_memory, &mut |key| watched.matches(key))
            }
            Err(error) => Err(error),
        };
        match chunk {
            Err(HistoryError::Compacted(_)) => Ok(None),
            chunk => Ok(Some(chunk?).filter(|chunk| chunk.next > from)),
        }
    }

    /// Estimates the cost of reading the first revision: the number of keys that are visited, and the memory
    /// that the events occupy until they are sent.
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

    /// Reads the events of the first revision. None if it was compacted meanwhile: the next step cancels its
    /// watchers.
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

    /// A registry of the step's ranges, which serves only to test whether a key is in any of them.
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

    /// Returns the stream's last step, if it was deferred. The caller must create no watcher on the stream
    /// until it has called [`Hub::supply`].
    pub fn take_deferred_step(&mut self, stream: StreamId) -> Option<DeferredStep> {
        let open = self.subs.streams.get_mut(stream.0)?;
        let (group, reason) = open.deferred.take()?;
        let waiting = open.unsynced.groups.get(group)?;
        Some(DeferredStep {
            group,
            reason,
            newest: self.revision,
            step_keys: self.subs.options.step_keys,
            revision: waiting.position,
            ranges: waiting.members.ranges().cloned().collect(),
        })
    }

    /// Queues the events that were read for a deferred step.
    pub fn supply(&mut self, stream: StreamId, step: &DeferredStep, chunk: &Chunk) {
        // The group may be gone, if its watchers have lost their permission meanwhile.
        let Some(group) =
            self.subs.streams.get(stream.0).and_then(|open| open.unsynced.groups.get(step.group))
        else {
            return;
        };
        assert!(
            group.position == step.revision && (step.revision + 1..=step.newest + 1).contains(&chunk.next),
            "a group at revision {} got the events from {} to {}",
            group.position,
            step.revision,
            chunk.next
        );
        self.subs.finish_step(stream.0, step.group, chunk, self.revision);
        self.respond_to_progress(stream.0);
    }
}
