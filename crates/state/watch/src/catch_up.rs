//! Reads history for the unsynced watchers of one stream, in bounded steps.
//!
//! A *group* is the unsynced watchers of a stream that need the same revision next, which is the group's
//! *position*. Each step advances one group.

use crate::arena::Key;
use crate::deferred::Reason;
use crate::history::{Chunk, History, HistoryError};
use crate::hub::Hub;
use crate::stream::Item;
use crate::subscriptions::Subscriptions;
use crate::unsynced::CatchUpGroup;

/// Maximum number of revisions that a step covers, however few events they have.
const MAX_SPAN: i64 = 1 << 16;

impl Hub {
    /// Performs one step: reads the next revisions for one group of the stream, and for all groups whose
    /// position is among these revisions.
    ///
    /// # Errors
    /// When history cannot be read. Nothing has changed then, and the step can be repeated.
    pub(crate) fn catch_up(&mut self, stream: Key, history: &dyn History) -> Result<(), HistoryError> {
        self.subs.cancel_compacted(stream, history.compact_revision());
        // `pick` alternates between the group that is furthest behind and the one that is closest to synced.
        if let Some(group) = self.subs.streams[stream].unsynced.pick() {
            self.advance(stream, group, history)?;
        }
        self.respond_to_progress(stream);
        Ok(())
    }

    /// Reads the next revisions for the group `key`, and queues their events or defers the step to the
    /// caller.
    fn advance(&mut self, stream: Key, key: Key, history: &dyn History) -> Result<(), HistoryError> {
        let from = self.subs.streams[stream].unsynced.groups[key].position;
        let chunk = match self.find_by_index(stream, key, history) {
            Ok(Some(chunk)) if chunk.next > from => Ok(chunk),
            Ok(_) => self.scan(stream, key, history),
            Err(failure) => Err(failure),
        };
        match chunk {
            Ok(chunk) if chunk.next > from => self.subs.finish_step(stream, key, &chunk, self.revision),
            // No revision was read, because the first one exceeds the stream's memory limit for a step.
            Ok(_) if self.subs.streams[stream].step_limit.is_some() => {
                self.subs.streams[stream].deferred = Some((key, Reason::Long));
            }
            Err(HistoryError::Uncached) => self.subs.streams[stream].deferred = Some((key, Reason::Uncached)),
            Ok(_) => {
                return Err(HistoryError::Failed(format!("no history was returned for revision {from}")));
            }
            // A compaction has happened since the step began. The watchers that needed the compacted
            // revisions are canceled, and the others continue with the next step.
            Err(HistoryError::Compacted(revision)) if revision > from => {
                self.subs.cancel_compacted(stream, revision);
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    /// Finds the next events of a group through the index, if its keys seldom change, however many revisions
    /// lie between the events. Without this, every stream would scan the whole history after a restart.
    /// `None` if a scan is cheaper.
    fn find_by_index(
        &self,
        stream: Key,
        key: Key,
        history: &dyn History,
    ) -> Result<Option<Chunk>, HistoryError> {
        let stream = &self.subs.streams[stream];
        let options = &self.subs.options;
        let group = &stream.unsynced.groups[key];
        // `step_keys` limits the keys that a step may visit in the index, and each watcher costs at least
        // one.
        if group.members.len() > options.step_keys {
            return Ok(None);
        }
        let ranges: Vec<_> = group.members.ranges().collect();
        let memory = stream.step_limit.unwrap_or(options.step_bytes);
        history.rare_events(&ranges, group.position..=self.revision, memory, options.step_keys)
    }

    /// Scans all rows of the next revisions for a group. Groups whose position is among these revisions are
    /// merged into it first.
    fn scan(&mut self, stream: Key, key: Key, history: &dyn History) -> Result<Chunk, HistoryError> {
        let from = self.subs.streams[stream].unsynced.groups[key].position;
        // `span` is the number of revisions that a step requests.
        let to = self.revision.min(from.saturating_add(self.span - 1));
        self.subs.merge_between(stream, key, from, to);

        let mut rows = 0;
        let members = &self.subs.streams[stream].unsynced.groups[key].members;
        let mut filter = |name: &[u8]| {
            rows += 1;
            members.matches(name)
        };
        let chunk = match self.subs.streams[stream].step_limit {
            Some(limit) => history.short_events(from, to, limit, &mut filter),
            None => history.events(from, to, self.subs.options.step_bytes, &mut filter),
        }?;
        if chunk.next > from {
            self.adapt_span(rows, chunk.next - from, to + 1 - from);
        }
        Ok(chunk)
    }

    /// Adapts the number of revisions per step, so that a step reads about `step_rows` rows. The last step
    /// requested `requested` revisions, and read `read` of them with `rows` rows.
    fn adapt_span(&mut self, rows: usize, read: i64, requested: i64) {
        let rows = i64::try_from(rows).unwrap_or(i64::MAX);
        let target = i64::try_from(self.subs.options.step_rows).unwrap_or(i64::MAX);
        if rows > target {
            self.span = (read.saturating_mul(target) / rows).max(1);
        } else if rows < target / 2 && read == requested && requested >= self.span {
            self.span = (self.span * 2).min(MAX_SPAN);
        }
    }
}

impl Subscriptions {
    /// Queues the events that were read for a group, and advances the group past them. If the group's new
    /// position is beyond `revision`, the hub's current revision, the group's watchers become synced.
    pub(crate) fn finish_step(&mut self, stream: Key, key: Key, chunk: &Chunk, revision: i64) {
        self.deliver_to_group(stream, key, chunk);
        if chunk.next > revision {
            let Some(done) = self.streams[stream].unsynced.remove(key) else { return };
            let watchers = Vec::from_iter(done.members.watchers());
            // The group's registry is freed before the registry of synced watchers grows.
            drop(done);
            for watcher in watchers {
                let state = &mut self.watchers[watcher];
                state.min_revision = state.min_revision.max(chunk.next);
                self.add_synced(watcher);
            }
        } else {
            self.move_to(stream, key, chunk.next);
        }
    }

    /// Merges the groups at positions above `from` and up to `to` into the group `key`.
    fn merge_between(&mut self, stream: Key, key: Key, from: i64, to: i64) {
        while let Some(other) = self.streams[stream].unsynced.between(from, to) {
            if let Some(other) = self.streams[stream].unsynced.remove(other) {
                self.merge(stream, key, &other);
            }
        }
    }

    /// Adds events to the queues of the group's members.
    fn deliver_to_group(&mut self, stream: Key, key: Key, chunk: &Chunk) {
        let unsynced = &mut self.streams[stream].unsynced;
        let mut members = std::mem::take(&mut unsynced.groups[key].members);
        // Delivers the events from the first one (0) on; history was read up to `chunk.next - 1`. The
        // callback would be called for a watcher whose stream has no room.
        self.deliver(&mut members, &chunk.events, 0, Some(chunk.next - 1), &mut |_, _| {
            unreachable!("the events of one step always fit into a queue")
        });
        self.streams[stream].unsynced.groups[key].members = members;
    }

    /// Cancels the stream's watchers whose next revision was compacted, since the events that they need are
    /// lost. Events in their queues are still sent.
    fn cancel_compacted(&mut self, stream: Key, compact_revision: i64) {
        while let Some(key) = self.streams[stream].unsynced.below(compact_revision) {
            let group = &self.streams[stream].unsynced.groups[key];
            let position = group.position;
            let members: Vec<Key> = group.members.watchers().collect();
            for watcher in members {
                let next = self.watchers[watcher].min_revision.max(position);
                self.watchers[watcher].min_revision = next;
                // Planted: such a watcher silently continues after the compacted revisions.
                if next < compact_revision && !planted::is("watch-jumps") {
                    self.unregister(watcher);
                    self.push(stream, Item::Compacted { watcher, compact_revision });
                }
            }
            if self.streams[stream].unsynced.groups.get(key).is_some() {
                self.move_to(stream, key, compact_revision);
            }
        }
    }

    /// Moves a group to `position`, and merges it with the group there, if there is one.
    fn move_to(&mut self, stream: Key, key: Key, position: i64) {
        let unsynced = &mut self.streams[stream].unsynced;
        let Some(other) = unsynced.advance(key, position) else { return };
        if let Some(mut moved) = unsynced.remove(key) {
            moved.position = position;
            self.merge(stream, other, &moved);
        }
    }

    /// Moves the members of a removed group into another one. The removed group's position becomes each
    /// member's minimum revision, so that no member gets earlier events again.
    fn merge(&mut self, stream: Key, into: Key, from: &CatchUpGroup) {
        for watcher in from.members.watchers() {
            let minimum = &mut self.watchers[watcher].min_revision;
            *minimum = (*minimum).max(from.position);
            self.add_to_group(stream, into, watcher);
        }
    }
}
