//! Watchers grouped by range and filters.
//!
//! The matching events of a group are collected once, whatever its size. Groups of single keys
//! are found by hash, those of ranges in an interval tree. The hash function has fixed keys and nothing
//! iterates over the map, so results do not depend on its order.

use std::collections::HashMap;
use std::collections::hash_map::DefaultHasher;
use std::hash::BuildHasherDefault;
use std::ops::Range;

use api::key_range::KeyRange;
use bytes::Bytes;
use mvcc::{Events, Span};

use crate::arena::Key;
use crate::intervals::Intervals;
use crate::request::Filters;

/// The position of a watcher in a registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slot {
    group: u32,
    index: u32,
}

/// Watchers with the same range and filters.
#[derive(Debug)]
pub(crate) struct Group {
    range: KeyRange,
    filters: Filters,
    /// The watchers. Their order is deterministic: it depends only on the sequence of additions and removals.
    pub(crate) members: Vec<Key>,
    /// Positions of matching events in the current batch; empty between batches.
    hits: Vec<Range<usize>>,
}

impl Group {
    /// Records that the events at `positions` are in this group's range, unless its filters drop them.
    /// `tombstone` is true for deletions. Returns true if they are the group's first hits in this batch.
    fn hit(&mut self, tombstone: bool, positions: Range<usize>) -> bool {
        if positions.is_empty() || !self.filters.pass(tombstone) {
            return false;
        }
        let is_first = self.hits.is_empty();
        match self.hits.last_mut() {
            Some(last) if last.end == positions.start => last.end = positions.end,
            Some(_) => self.hits.push(positions),
            // Most groups get one run of events, and a first push would allocate room for four.
            None => self.hits = vec![positions],
        }
        is_first
    }
}

/// One binary search for a group's range in packed deletions costs as much as this many lookups, where a
/// lookup finds the groups that match one key.
const LOOKUPS_PER_SEARCH: usize = 8;

const NO_GROUP: u32 = u32::MAX;

/// The groups of one range, one for each set of filters; [`NO_GROUP`] where there is none.
#[derive(Clone, Copy, Debug)]
struct Groups([u32; Filters::KINDS]);

impl Default for Groups {
    fn default() -> Self {
        Groups([NO_GROUP; Filters::KINDS])
    }
}

/// A set of watchers that finds those matching an event.
#[derive(Debug, Default)]
pub(crate) struct Registry {
    keys: HashMap<Bytes, Groups, BuildHasherDefault<DefaultHasher>>,
    ranges: Intervals<Groups>,
    groups: Vec<Group>,
    /// The unused positions in `groups`.
    free: Vec<u32>,
    len: usize,
}

impl Registry {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds a watcher.
    pub(crate) fn add(&mut self, range: &KeyRange, filters: Filters, watcher: Key) -> Slot {
        let groups = match range {
            KeyRange::Key(key) => self.keys.entry(key.clone()).or_default(),
            KeyRange::Range { start, end } => self.ranges.entry(start, Some(end)),
            KeyRange::From(start) => self.ranges.entry(start, None),
            KeyRange::Empty => unreachable!("an empty range is refused before it gets here"),
        };
        let group = &mut groups.0[filters.kind()];
        if *group == NO_GROUP {
            let new = Group { range: range.clone(), filters, members: Vec::new(), hits: Vec::new() };
            *group = match self.free.pop() {
                Some(slot) => {
                    self.groups[slot as usize] = new;
                    slot
                }
                None => {
                    self.groups.push(new);
                    u32::try_from(self.groups.len() - 1).expect("fewer than 2^32 groups")
                }
            };
        }
        let group = *group;
        let members = &mut self.groups[group as usize].members;
        members.push(watcher);
        self.len += 1;
        Slot { group, index: u32::try_from(members.len() - 1).expect("fewer than 2^32 watchers") }
    }

    /// Removes the watcher at a position. If another watcher moves to this position, returns that watcher's
    /// handle.
    pub(crate) fn remove(&mut self, slot: Slot) -> Option<Key> {
        let group = &mut self.groups[slot.group as usize];
        group.members.swap_remove(slot.index as usize);
        self.len -= 1;
        if let Some(&moved) = group.members.get(slot.index as usize) {
            return Some(moved);
        }
        if self.len == 0 {
            // An empty registry frees its memory, since all its watchers may be moving to another registry,
            // which needs as much.
            *self = Registry::default();
        } else if group.members.is_empty() {
            self.remove_group(slot.group);
        }
        None
    }

    fn remove_group(&mut self, slot: u32) {
        let group = &mut self.groups[slot as usize];
        let range = std::mem::replace(&mut group.range, KeyRange::Empty);
        (group.members, group.hits) = (Vec::new(), Vec::new());
        let kind = group.filters.kind();
        self.free.push(slot);
        // Clears this group's entry for its range, and returns whether the range has no group left.
        let clear_entry = |groups: Option<&mut Groups>| {
            groups.is_some_and(|groups| {
                groups.0[kind] = NO_GROUP;
                groups.0.iter().all(|&group| group == NO_GROUP)
            })
        };
        match &range {
            KeyRange::Key(key) => {
                if clear_entry(self.keys.get_mut(key)) {
                    self.keys.remove(key);
                }
            }
            KeyRange::Range { start, end } => {
                if clear_entry(self.ranges.get_mut(start, Some(end))) {
                    self.ranges.remove(start, Some(end));
                }
            }
            KeyRange::From(start) => {
                if clear_entry(self.ranges.get_mut(start, None)) {
                    self.ranges.remove(start, None);
                }
            }
            KeyRange::Empty => {}
        }
    }

    /// Whether any watcher's range contains the key.
    pub(crate) fn matches(&self, key: &[u8]) -> bool {
        // `stab` visits the ranges that contain the key, and returns false as soon as the callback does.
        self.keys.contains_key(key) || !self.ranges.stab(key, |_| false)
    }

    /// The groups that match at least one of `events` from position `from` on, each with the positions of its
    /// events, in the order of their first event. Groups with the same events are adjacent.
    pub(crate) fn match_events(&mut self, events: &Events, from: usize) -> Vec<(u32, Vec<Range<usize>>)> {
        let Registry { keys, ranges, groups, .. } = self;
        // The groups that have matched at least one event.
        let mut touched = Vec::new();
        let mut position = from;
        for span in events.spans(from..events.len()) {
            let (tombstone, count) = match &span {
                Span::One(event) => (event.tombstone, 1),
                Span::Packed(deletions) => (true, deletions.count()),
            };
            match span {
                // Packed keys are sorted. So with few groups, one binary search for each group is cheaper
                // than one lookup for each deleted key.
                Span::Packed(deletions) if groups.len() * LOOKUPS_PER_SEARCH < count => {
                    for (number, group) in (0..).zip(groups.iter_mut()) {
                        let Range { start, end } = deletions.positions(&group.range);
                        touched.extend(group.hit(true, position + start..position + end).then_some(number));
                    }
                }
                _ => (position..position + count).for_each(|at| {
                    let mut record_hit = |found: &Groups| {
                        for &group in found.0.iter().filter(|&&group| group != NO_GROUP) {
                            touched
                                .extend(groups[group as usize].hit(tombstone, at..at + 1).then_some(group));
                        }
                        true
                    };
                    let key = events.key(at);
                    if let Some(found) = keys.get(&key[..]) {
                        record_hit(found);
                    }
                    ranges.stab(&key, record_hit);
                }),
            }
            position += count;
        }
        let bounds = |run: &Range<usize>| (run.start, run.end);
        let hits = |group: u32| groups[group as usize].hits.iter().map(bounds);
        touched.sort_by(|&one, &other| hits(one).cmp(hits(other)));
        let take = |group: u32| (group, std::mem::take(&mut groups[group as usize].hits));
        touched.into_iter().map(take).collect()
    }

    /// The watchers of a group.
    pub(crate) fn members(&self, group: u32) -> &[Key] {
        &self.groups[group as usize].members
    }

    /// The ranges of all groups.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.groups.iter().filter(|group| !group.members.is_empty()).map(|group| &group.range)
    }

    /// All watchers, group by group.
    pub(crate) fn watchers(&self) -> impl Iterator<Item = Key> {
        self.groups.iter().flat_map(|group| group.members.iter().copied())
    }
}
