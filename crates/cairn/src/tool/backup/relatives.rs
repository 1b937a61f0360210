//! The timelines of all clusters at one URL. A restore with other members changes the cluster ID, so one cluster may have several.

use std::collections::BTreeSet;

use backup::{Archive, Catalog, Id, Keys, Moment, Objects};

/// One timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Relative {
    pub(super) cluster: u64,
    pub(super) timeline: Id,
    /// Its last state.
    pub(super) end: Moment,
    /// The timeline that it was restored from.
    parent: Option<Id>,
    /// When it was last written, by the bucket's clock.
    written: i64,
    /// True if it was retired, or written at the same time as another timeline.
    may_be_copy: bool,
}

/// All timelines, the oldest of each cluster first.
pub(super) struct Relatives {
    timelines: Vec<Relative>,
    /// Includes timelines that have no backup yet.
    pub(super) highest_revision: i64,
    pub(super) highest_term: u64,
}

impl Relatives {
    /// Backups of other clusters that cannot be read are reported, but prevent no restore.
    pub(super) async fn load(root: &Objects, keys: &Keys) -> Relatives {
        let report =
            |error: &backup::Error| eprintln!("cannot read the backups of all clusters at this URL: {error}");
        let (mut all, mut highest_revision, mut highest_term) = (Vec::new(), 0, 0);
        for archive in Archive::all(root, keys).await.inspect_err(report).unwrap_or_default() {
            let catalog = Catalog::load(&archive).await.inspect_err(report).unwrap_or_default();
            highest_revision = catalog.highest_revision().max(highest_revision);
            highest_term = catalog.highest_term().max(highest_term);
            all.extend(catalog.timelines().iter().map(|timeline| Relative {
                cluster: archive.cluster,
                timeline: timeline.id,
                end: timeline.last(),
                parent: timeline.newest().parent.map(|parent| parent.timeline),
                written: catalog.written_at(timeline),
                may_be_copy: timeline.is_retired || timeline.has_rival,
            }));
        }
        Relatives { timelines: all, highest_revision, highest_term }
    }

    /// The newest state with data, apart from the timeline `found`, among the clusters that restores connect with `cluster`.
    pub(super) fn alternative(&self, cluster: u64, found: Id) -> Option<Relative> {
        let mut family = BTreeSet::from([cluster]);
        let is_parent = |parent: &Relative, child: &Relative| child.parent == Some(parent.timeline);
        while let Some(next) = self.timelines.iter().find(|one| {
            let mut known = self.timelines.iter().filter(|known| family.contains(&known.cluster));
            !family.contains(&one.cluster)
                && known.any(|known| is_parent(known, one) || is_parent(one, known))
        }) {
            family.insert(next.cluster);
        }
        let is_candidate = |one: &&Relative| {
            family.contains(&one.cluster)
                && (one.cluster, one.timeline) != (cluster, found)
                && one.end.revision > 1
                && !one.may_be_copy
        };
        self.timelines.iter().filter(is_candidate).max_by_key(|one| (one.written, one.end.revision)).copied()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_alternative_is_the_newest_timeline_with_data_under_any_id_of_the_cluster() {
        let id = |number: u64| number.to_string().parse::<Id>().unwrap();
        let timeline = |cluster, number: u64, parent: Option<u64>, revision| Relative {
            cluster,
            timeline: id(number),
            end: Moment { time: 0, index: 9, revision },
            parent: parent.map(id),
            written: number.cast_signed(),
            may_be_copy: number == 6,
        };
        // Restored under another ID, twice started empty, a cluster that has nothing to do with it, and a retired copy.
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
