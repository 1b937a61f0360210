//! One timeline of a cluster: manifests whose entries all belong to one log, and the routes through them.
//!
//! Increments of different leaders may overlap. They have the same entries at the same indexes, so any
//! sequence without a gap leads to the same state.

use std::collections::BTreeMap;

use time_index::{Moment, time_text};

use crate::catalog::CatalogEntry;
use crate::manifest::{Full, Id, Manifest, Part};
use crate::planted::{Fault, is_planted};
use crate::tail::Tail;

/// The names of the objects that cannot be used, each with the cause.
pub(crate) type Defects = BTreeMap<String, String>;

/// The backups of one Raft log, which begins when a cluster is created, restored or forced.
#[derive(Clone, Debug)]
pub struct Timeline {
    /// The ID by which an operator selects the timeline.
    pub id: Id,
    /// True if no later timeline has replaced this one.
    pub is_latest: bool,
    /// True if an operator has retired the timeline.
    pub is_retired: bool,
    /// True if another timeline was written at the same time, and is not retired. Either may be the copy.
    pub has_competitor: bool,
    /// The newest manifest.
    pub(crate) end: CatalogEntry,
    /// All manifests. Several writers may have one for the same full backup.
    pub(crate) entries: Vec<CatalogEntry>,
    /// The tails that continue the manifests.
    pub(crate) tails: Vec<Tail>,
}

/// A state within a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The state after this entry.
    Entry(u64),
    /// The last state with this revision that the route reaches. Several states can have the same revision,
    /// because changes of users and compactions do not raise it.
    Revision(i64),
}

impl Target {
    /// Whether a replay that has reached `state` needs no further entries for this target.
    pub(crate) fn ends_by(self, state: Moment) -> bool {
        match self {
            Target::Entry(index) => state.index >= index,
            Target::Revision(revision) if is_planted(Fault::StopsAtFirstState) => state.revision >= revision,
            Target::Revision(revision) => state.revision > revision,
        }
    }

    /// Whether `state` has this index or revision.
    pub(crate) fn matches(self, state: Moment) -> bool {
        match self {
            Target::Entry(index) => state.index == index,
            Target::Revision(revision) => state.revision == revision,
        }
    }
}

/// A full backup, and the increments that lead from it to a state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The full backup.
    pub full: Full,
    /// The increments, in order. The last one may have entries beyond the target.
    pub log: Vec<Part>,
    /// The state to which the route leads.
    pub target: Target,
}

impl Route {
    /// The route to the end of a manifest.
    pub(crate) fn of(manifest: &Manifest) -> Route {
        let target = Target::Entry(manifest.end().index);
        Route { full: manifest.full.clone(), log: manifest.log.clone(), target }
    }

    /// The state after the route's last object.
    pub fn end(&self) -> Moment {
        self.log.last().map_or(self.full.moment(), Part::end)
    }
}

impl Timeline {
    pub(crate) fn new(
        id: Id,
        end: CatalogEntry,
        mut entries: Vec<CatalogEntry>,
        is_latest: bool,
    ) -> Timeline {
        // Sort by full backup, and the longest manifest of each full backup last, as `manifests` expects.
        entries.sort_by_key(|entry| {
            let Manifest { full, log, .. } = &*entry.manifest;
            (full.index, full.name.clone(), entry.name.last, entry.name == end.name, log.len())
        });
        Timeline { id, is_latest, is_retired: false, has_competitor: false, end, entries, tails: Vec::new() }
    }

    /// The newest manifest.
    pub fn newest(&self) -> &Manifest {
        &self.end.manifest
    }

    /// The longest manifest of each full backup, the oldest first.
    pub fn manifests(&self) -> impl DoubleEndedIterator<Item = &Manifest> {
        let same_full =
            |one: &CatalogEntry, other: &CatalogEntry| one.manifest.full.name == other.manifest.full.name;
        self.entries.chunk_by(same_full).filter_map(<[CatalogEntry]>::last).map(|entry| &*entry.manifest)
    }

    /// The first and the last state, whether those in between can be restored or not.
    pub(crate) fn extent(&self) -> (Moment, Moment) {
        let first = self.manifests().next().unwrap_or(self.newest());
        (first.full.moment(), self.last())
    }

    /// The manifest that reaches the highest Raft index. An earlier leader's manifest may reach further than
    /// the newest manifest.
    pub(crate) fn furthest(&self) -> &Manifest {
        self.manifests()
            .fold(self.newest(), |last, one| if one.end().index > last.end().index { one } else { last })
    }

    /// The last state.
    pub fn last(&self) -> Moment {
        self.tail_parts()
            .map(Part::end)
            .max_by_key(|end| (end.index, end.time))
            .unwrap_or(self.furthest().end())
    }

    /// The increments of the timeline's tails.
    pub(crate) fn tail_parts(&self) -> impl Iterator<Item = &Part> {
        self.tails.iter().flat_map(|tail| &tail.log)
    }

    /// Returns a copy of `manifest`. If that manifest reaches furthest in the timeline, the increments of the
    /// longest tail are appended.
    pub(crate) fn with_tail(&self, manifest: &Manifest) -> Manifest {
        let mut whole = manifest.clone();
        let end = manifest.end().index;
        let longest = self.tails.iter().max_by_key(|tail| tail.log.last().map(|part| part.last));
        let longest = longest.filter(|_| manifest.full.name == self.furthest().full.name);
        whole.log.extend(longest.iter().flat_map(|tail| &tail.log).filter(|part| part.last > end).cloned());
        whole
    }

    /// The usable increments without duplicates, sorted by their first entry.
    pub(crate) fn parts(&self, defects: &Defects) -> Vec<&Part> {
        let all = self.entries.iter().flat_map(|entry| &entry.manifest.log).chain(self.tail_parts());
        let mut parts: Vec<&Part> = all.filter(|part| !defects.contains_key(&part.name)).collect();
        parts.sort_by_key(|&part| (part.first, part.last, &part.name));
        parts.dedup_by_key(|&mut part| (part.first, &part.name));
        parts
    }

    /// The usable full backups, the oldest first.
    pub(crate) fn fulls<'a>(&'a self, defects: &'a Defects) -> impl DoubleEndedIterator<Item = &'a Full> {
        self.manifests().map(|manifest| &manifest.full).filter(|full| !defects.contains_key(&full.name))
    }

    /// The shortest route to `target`, if there is one. A route to a revision begins at a full backup from
    /// before that revision, and so passes all states of the revision, unless a gap prevents that. This lets
    /// the replay find the same changes regardless of when the full backups were made.
    pub(crate) fn route(&self, target: Target, defects: &Defects) -> Option<Route> {
        let has_target = |(from, to): &(Moment, Moment)| match target {
            Target::Entry(index) => (from.index..=to.index).contains(&index),
            Target::Revision(revision) => (from.revision..=to.revision).contains(&revision),
        };
        let (from, to) = self.ranges(defects).into_iter().rfind(has_target)?;
        let is_before = |full: &&Full| match target {
            Target::Entry(index) => full.index <= index,
            Target::Revision(revision) => full.revision < revision,
        };
        let fulls = || self.fulls(defects).filter(|full| (from.index..=to.index).contains(&full.index));
        let full = fulls().rfind(is_before).or_else(|| fulls().next())?.clone();
        let parts = self.parts(defects);
        let mut route = Route { full, log: Vec::new(), target };
        for part in following(&parts, route.full.index) {
            if target.ends_by(route.end()) {
                break;
            }
            route.log.push(part.clone());
        }
        Some(route)
    }

    /// Whether the entry after `state` is known to have raised the revision. That follows from a later listed
    /// state whose revision has grown by as much as its index, since every entry in between must then have
    /// raised the revision.
    pub(crate) fn is_raised_after(&self, state: Moment) -> bool {
        let fulls = self.manifests().map(|manifest| manifest.full.moment());
        let mut known = self.parts(&Defects::new()).into_iter().map(Part::end).chain(fulls);
        known.any(|later| {
            later.index > state.index
                && later.revision == state.revision.saturating_add_unsigned(later.index - state.index)
        })
    }

    /// The ranges in which every state can be restored.
    pub fn ranges(&self, defects: &BTreeMap<String, String>) -> Vec<(Moment, Moment)> {
        let parts = self.parts(defects);
        let mut ranges: Vec<(Moment, Moment)> = Vec::new();
        for full in self.fulls(defects) {
            // A full backup that lies within the previous range begins no new one.
            if ranges.last().is_none_or(|(_, end)| end.index < full.index) {
                let end = following(&parts, full.index).last().map_or(full.moment(), Part::end);
                // Prefer a manifest's end, which records until when the last state stayed current.
                let known = self.manifests().map(Manifest::end).rfind(|known| known.index == end.index);
                ranges.push((full.moment(), known.unwrap_or(end)));
            }
        }
        ranges
    }

    /// Lists the ranges for a message.
    pub(crate) fn describe(&self, defects: &Defects) -> String {
        let range = |(from, to): &(Moment, Moment)| {
            let begin = time_text(from.time);
            let end = time_text(to.time);
            format!("{begin} to {end} (revisions {} to {})", from.revision, to.revision)
        };
        let ranges: Vec<String> = self.ranges(defects).iter().map(range).collect();
        if ranges.is_empty() { "nothing".to_owned() } else { ranges.join(", ") }
    }
}

/// The increments that continue the log after entry `index` without a gap. `parts` is sorted by the first
/// entry.
pub(crate) fn following<'a>(mut parts: &[&'a Part], mut index: u64) -> impl Iterator<Item = &'a Part> {
    std::iter::from_fn(move || {
        let (candidates, later) = parts.split_at(parts.partition_point(|part| part.first <= index + 1));
        let next =
            candidates.iter().copied().filter(|part| part.last > index).max_by_key(|part| part.last)?;
        (parts, index) = (later, next.last);
        Some(next)
    })
}
