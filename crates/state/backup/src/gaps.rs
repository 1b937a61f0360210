//! The revisions that the backups should have, but that cannot be restored.
//!
//! A gap arises when the WAL has dropped entries before they were backed up, or when objects are lost. A
//! listing alone cannot show gaps: pruning also leaves holes between old backups, and deletes the manifests
//! that reveal a loss. So when the leader finds a gap, it records the gap in the manifests that it writes.
//! `cairn status`, the metrics and `cairn backup list` all read them through [`current`].

use std::fmt;

use serde::{Deserialize, Serialize};
use time_index::Moment;

use crate::retention::Retention;
use crate::timeline::{Defects, Timeline};
use crate::times::Uptime;

/// The fewest seconds for which a gap is reported, even if the retention is shorter.
const MIN_REPORTED_SECONDS: i64 = 3_600;

/// Consecutive revisions that cannot be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The first lost revision.
    pub first: i64,
    /// The last lost revision.
    pub last: i64,
    /// The uptime of the timeline at the end of the gap, in seconds.
    pub(crate) uptime: i64,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first == self.last {
            true => write!(f, "revision {}", self.first),
            false => write!(f, "revisions {} to {}", self.first, self.last),
        }
    }
}

impl Gap {
    /// Whether the retention would have deleted the gap's revisions anyway by the uptime `now`.
    pub(crate) fn has_aged_out(self, now: i64, retention: Retention) -> bool {
        // `retention.all` is the seconds for which every point in time is kept.
        now - self.uptime > retention.all.max(MIN_REPORTED_SECONDS)
    }

    /// Whether the two gaps have a revision in common.
    pub(crate) fn overlaps(self, other: Gap) -> bool {
        self.first <= other.last && other.first <= self.last
    }
}

/// The parts of `gaps` that lie outside the restorable `ranges`, in order and without overlaps.
pub(crate) fn current(mut gaps: Vec<Gap>, ranges: &[(Moment, Moment)]) -> Vec<Gap> {
    for (from, to) in ranges {
        // The parts of a gap before and after this range. Either may be empty.
        let around = |gap: Gap| {
            [
                Gap { last: gap.last.min(from.revision - 1), ..gap },
                Gap { first: gap.first.max(to.revision + 1), ..gap },
            ]
        };
        gaps = gaps.into_iter().flat_map(around).filter(|gap| gap.first <= gap.last).collect();
    }
    gaps.retain(|gap| gap.first <= gap.last);
    gaps.sort_by_key(|gap| gap.first);
    // Merge the gaps that overlap or touch.
    gaps.dedup_by(|next, gap| {
        let is_adjacent = next.first <= gap.last + 1;
        if is_adjacent {
            *gap = Gap { last: gap.last.max(next.last), uptime: gap.uptime.max(next.uptime), ..*gap };
        }
        is_adjacent
    });
    gaps
}

impl Timeline {
    /// The gaps of this timeline that have not aged out: those that leaders have recorded in its newest
    /// manifest, and those that the `defects` cause.
    pub fn gaps(&self, defects: &Defects) -> Vec<Gap> {
        let uptime = Uptime::of(self);
        let now = uptime.total();
        let mut gaps = self.newest().gaps.clone();
        for manifest in self.manifests() {
            if manifest.objects().any(|(name, _)| defects.contains_key(name)) {
                let first = manifest.full.revision;
                let last = manifest.end().revision;
                // Add all revisions of the manifest. `current` then removes those that can still be restored.
                gaps.push(Gap { first, last, uptime: now - uptime.since(manifest) });
            }
        }
        let retention = self.retention().unwrap_or_default();
        gaps.retain(|gap| !gap.has_aged_out(now, retention));
        current(gaps, &self.ranges(defects))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_lost_revisions_outside_the_ranges_are_gaps() {
        let spans = Vec::from_iter((1..=5).flat_map(|first| (first..=5).map(move |last| (first, last))));
        let at = |revision| Moment { revision, ..Moment::default() };
        for &one in &spans {
            for &other in &spans {
                for &(from, to) in &spans {
                    let lost = [one, other].map(|(first, last)| Gap { first, last, uptime: 0 });
                    let found = current(lost.to_vec(), &[(at(from), at(to))]);
                    let is_lost =
                        |revision: &i64| lost.iter().any(|gap| (gap.first..=gap.last).contains(revision));
                    let expected = (1..=5).filter(is_lost).filter(|revision| !(from..=to).contains(revision));
                    assert!(
                        found.iter().flat_map(|gap| gap.first..=gap.last).eq(expected),
                        "{lost:?}: {found:?}"
                    );
                    assert!(found.windows(2).all(|pair| pair[0].last + 1 < pair[1].first), "{found:?}");
                }
            }
        }
    }
}
