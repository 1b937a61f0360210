//! Relates the timelines of all clusters at one URL to each other. A restore with other members changes the
//! cluster ID, so one cluster may have backups under several IDs. The IDs that restores connect form a
//! *family*. The family's *successor* is the restored cluster that has replaced all the others.
//!
//! Only the times inside manifests are used, since copying the backups changes the times of their files.

use std::collections::BTreeSet;

use time_index::Moment;

use crate::archive::Archive;
use crate::catalog::Catalog;
use crate::manifest::Id;
use crate::search::{HEARTBEAT, Until, Wanted};
use crate::session::IDLE_HEARTBEAT;

/// A summary of one timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Relative {
    /// The ID of the timeline's cluster.
    pub(crate) cluster: u64,
    /// The timeline's ID.
    pub(crate) timeline: Id,
    /// The timeline's first state.
    begin: Moment,
    /// The timeline's last state.
    pub(crate) end: Moment,
    /// The timeline that this one was restored from.
    parent: Option<Id>,
    /// True if the timeline was retired, or written at the same time as another one.
    may_be_copy: bool,
    /// True if an operator has retired the timeline.
    is_retired: bool,
}

/// All timelines, the oldest of each cluster first.
pub(crate) struct Relatives {
    timelines: Vec<Relative>,
    /// The highest revision in any timeline, including those that have no backup yet.
    pub(crate) highest_revision: i64,
    /// The highest Raft term in any backup.
    pub(crate) highest_term: u64,
}

impl Relatives {
    pub(crate) fn of(clusters: &[(Archive, Catalog)]) -> Relatives {
        let mut all = Vec::new();
        let mut highest_revision = 0;
        let mut highest_term = 0;
        for (archive, catalog) in clusters {
            highest_revision = catalog.highest_revision().max(highest_revision);
            highest_term = catalog.highest_term().max(highest_term);
            all.extend(catalog.timelines().iter().map(|timeline| Relative {
                cluster: archive.cluster,
                timeline: timeline.id,
                begin: timeline.extent().0,
                end: timeline.last(),
                parent: timeline.newest().parent.map(|parent| parent.timeline),
                may_be_copy: timeline.is_retired || timeline.has_competitor,
                is_retired: timeline.is_retired,
            }));
        }
        Relatives { timelines: all, highest_revision, highest_term }
    }

    /// The time by which the source cluster of `successor` must have written to its backups again, if that
    /// source cluster is still running. Until then, it is unknown whether `successor` has replaced the source
    /// cluster or runs beside it.
    pub(crate) fn settled_at(&self, successor: u64) -> i64 {
        // An idle source cluster starts a round when the copy begins its backups, and at the latest
        // `IDLE_HEARTBEAT` seconds after its own last state. That round publishes a manifest within
        // `HEARTBEAT` seconds.
        let began = self.related(successor).map(|one| one.begin.time).max().unwrap_or(0);
        let earlier = self.related(successor).filter(|one| one.cluster != successor);
        earlier
            .map(|one| began.clamp(one.end.time, one.end.time + IDLE_HEARTBEAT) + HEARTBEAT)
            .max()
            .unwrap_or(0)
    }

    /// `cluster`, and all cluster IDs that restores connect with it.
    pub(crate) fn family(&self, cluster: u64) -> BTreeSet<u64> {
        let mut family = BTreeSet::from([cluster]);
        let is_parent = |parent: &Relative, child: &Relative| child.parent == Some(parent.timeline);
        while let Some(next) = self.timelines.iter().find(|one| {
            let mut known = self.timelines.iter().filter(|known| family.contains(&known.cluster));
            !family.contains(&one.cluster)
                && known.any(|known| is_parent(known, one) || is_parent(one, known))
        }) {
            family.insert(next.cluster);
        }
        family
    }

    /// The other cluster IDs from which `cluster` descends by restores. `cluster` was restored from the
    /// timeline `parent`.
    pub(crate) fn ancestors(&self, cluster: u64, parent: Id) -> BTreeSet<u64> {
        let mut found = BTreeSet::from([cluster]);
        while let Some(next) = self.timelines.iter().find(|one| {
            let mut children = self.timelines.iter().filter(|child| found.contains(&child.cluster));
            !found.contains(&one.cluster)
                && (one.timeline == parent || children.any(|child| child.parent == Some(one.timeline)))
        }) {
            found.insert(next.cluster);
        }
        found.remove(&cluster);
        found
    }

    /// The timelines of all IDs in the family of `cluster`.
    fn related(&self, cluster: u64) -> impl Iterator<Item = &Relative> {
        let family = self.family(cluster);
        self.timelines.iter().filter(move |one| family.contains(&one.cluster))
    }

    /// The current ID of a restored cluster: the ID whose timeline began after all other IDs of the family
    /// had stopped writing or were retired. `None` unless there is exactly one.
    pub(crate) fn successor(&self, cluster: u64) -> Option<u64> {
        let is_last = |new: &&Relative| {
            self.related(cluster)
                .all(|old| old.cluster == new.cluster || old.is_retired || old.end.time <= new.begin.time)
        };
        let restored = self.related(cluster).filter(|one| one.parent.is_some() && !one.may_be_copy);
        only(restored.filter(is_last).map(|one| one.cluster).collect())
    }

    /// The IDs in the family of `cluster` that have the requested timeline, revision or time.
    pub(crate) fn having(&self, cluster: u64, wanted: Wanted) -> BTreeSet<u64> {
        let has = |one: &&Relative| match (wanted.timeline, wanted.until) {
            (Some(timeline), _) => one.timeline == timeline,
            (None, Until::Revision(revision) | Until::Within { revision, .. }) => {
                (one.begin.revision..=one.end.revision).contains(&revision)
            }
            (None, Until::Time(time)) => (one.begin.time..=one.end.time).contains(&time),
            (None, Until::Newest | Until::Entry(_)) => false,
        };
        self.related(cluster).filter(has).map(|one| one.cluster).collect()
    }

    /// The cluster ID to read for the `wanted` state: the ID in the family that has this state, or the
    /// successor if none has it. `None` if the family has no successor or several IDs have the state, so that
    /// the operator must choose.
    pub(crate) fn follow(&self, cluster: u64, wanted: Wanted) -> Option<u64> {
        let successor = self.successor(cluster)?;
        let having = self.having(cluster, wanted);
        if having.is_empty() { Some(successor) } else { only(having) }
    }

    /// The timeline with data that ends last in the family of `cluster`. The timeline `found` is left out,
    /// and so is any timeline that may be a copy.
    pub(crate) fn alternative(&self, cluster: u64, found: Id) -> Option<Relative> {
        let family = self.family(cluster);
        // An empty store has revision 1, so a timeline with data ends at a higher one.
        let is_candidate = |one: &&Relative| {
            family.contains(&one.cluster)
                && (one.cluster, one.timeline) != (cluster, found)
                && one.end.revision > 1
                && !one.may_be_copy
        };
        self.timelines.iter().filter(is_candidate).max_by_key(|one| (one.end.time, one.end.revision)).copied()
    }
}

/// The only element of `clusters`, if it has exactly one.
fn only(mut clusters: BTreeSet<u64>) -> Option<u64> {
    clusters.pop_first().filter(|_| clusters.is_empty())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// The timeline of a cluster, whose revisions equal its times.
    fn span(cluster: u64, parent: Option<u64>, begin: i64, end: i64) -> Relative {
        let id = |number: u64| number.to_string().parse::<Id>().unwrap();
        let [begin, end] = [begin, end].map(|time| Moment { time, index: 9, revision: time });
        Relative {
            cluster,
            timeline: id(cluster),
            begin,
            end,
            parent: parent.map(id),
            may_be_copy: false,
            is_retired: false,
        }
    }

    #[test]
    fn a_restore_is_followed_only_if_it_has_replaced_the_cluster() {
        let follow = |later: &[Relative], until: Until| {
            let timelines = [&[span(1, None, 0, 10)][..], later].concat();
            Relatives { timelines, highest_revision: 0, highest_term: 0 }.follow(1, until.into())
        };
        for parent in [1, 2] {
            let twice = [span(2, Some(1), 12, 20), span(3, Some(parent), 20, 30)];
            assert_eq!(follow(&twice, Until::Newest), Some(3));
            assert_eq!(follow(&twice, Until::Time(5)), Some(1));
            assert_eq!(follow(&twice, Until::Revision(15)), Some(2));
            assert_eq!(follow(&twice, Until::Revision(20)), None);
        }
        // A copy that ran beside the original, two copies, and a stranger.
        assert_eq!(follow(&[span(2, Some(1), 8, 20)], Until::Newest), None);
        assert_eq!(follow(&[span(2, Some(1), 12, 20), span(3, Some(1), 15, 30)], Until::Newest), None);
        assert_eq!(follow(&[span(2, None, 12, 20)], Until::Newest), None);
    }

    #[test]
    fn the_alternative_is_the_newest_timeline_with_data_under_any_id_of_the_cluster() {
        let id = |number: u64| number.to_string().parse::<Id>().unwrap();
        let timeline = |cluster, number: u64, parent: Option<u64>, revision| Relative {
            cluster,
            timeline: id(number),
            begin: Moment::default(),
            end: Moment { time: number.cast_signed(), index: 9, revision },
            parent: parent.map(id),
            may_be_copy: number == 6,
            is_retired: number == 6,
        };
        // Restored under another ID, twice started empty, a cluster that has nothing to do with it, and a
        // retired copy.
        let timelines = [
            timeline(1, 1, None, 5),
            timeline(2, 2, Some(1), 90),
            timeline(1, 3, None, 1),
            timeline(1, 4, None, 1),
        ];
        let all = Relatives {
            highest_revision: 700,
            highest_term: 2,
            timelines: [&timelines[..], &[timeline(3, 5, None, 700), timeline(1, 6, None, 80)]].concat(),
        };
        assert_eq!(all.alternative(1, id(4)), Some(timelines[1]));
        assert_eq!(all.alternative(2, id(2)), Some(timelines[0]));
        assert_eq!(all.alternative(3, id(5)), None);
    }
}
