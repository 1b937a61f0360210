//! The lives of all clusters at one URL. A restore with other members changes the cluster ID, so one cluster may have several.

use std::collections::BTreeSet;

use backup::{Archive, Catalog, Id, Keys, Moment, Objects};

/// One life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Relative {
    pub(super) cluster: u64,
    pub(super) life: Id,
    /// Its last state.
    pub(super) end: Moment,
    /// The life that it was restored from.
    parent: Option<Id>,
    /// When it was last written, by the bucket's clock.
    written: i64,
    /// True if it was retired, or written at the same time as another life.
    may_be_copy: bool,
}

/// All lives, the oldest of each cluster first.
pub(super) struct Relatives {
    lives: Vec<Relative>,
    /// Includes lives that have no backup yet.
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
            all.extend(catalog.lives().iter().map(|life| Relative {
                cluster: archive.cluster,
                life: life.id,
                end: life.last(),
                parent: life.newest().parent.map(|parent| parent.life),
                written: catalog.written_at(life),
                may_be_copy: life.is_retired || life.has_rival,
            }));
        }
        Relatives { lives: all, highest_revision, highest_term }
    }

    /// The newest state with data, apart from the life `found`, among the clusters that restores connect with `cluster`.
    pub(super) fn alternative(&self, cluster: u64, found: Id) -> Option<Relative> {
        let mut family = BTreeSet::from([cluster]);
        let is_parent = |parent: &Relative, child: &Relative| child.parent == Some(parent.life);
        while let Some(next) = self.lives.iter().find(|one| {
            let mut known = self.lives.iter().filter(|known| family.contains(&known.cluster));
            !family.contains(&one.cluster)
                && known.any(|known| is_parent(known, one) || is_parent(one, known))
        }) {
            family.insert(next.cluster);
        }
        let is_candidate = |one: &&Relative| {
            family.contains(&one.cluster)
                && (one.cluster, one.life) != (cluster, found)
                && one.end.revision > 1
                && !one.may_be_copy
        };
        self.lives.iter().filter(is_candidate).max_by_key(|one| (one.written, one.end.revision)).copied()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_alternative_is_the_newest_life_with_data_under_any_id_of_the_cluster() {
        let id = |number: u64| number.to_string().parse::<Id>().unwrap();
        let life = |cluster, number: u64, parent: Option<u64>, revision| Relative {
            cluster,
            life: id(number),
            end: Moment { time: 0, index: 9, revision },
            parent: parent.map(id),
            written: number.cast_signed(),
            may_be_copy: number == 6,
        };
        // Restored under another ID, twice started empty, a cluster that has nothing to do with it, and a retired copy.
        let lives = [life(1, 1, None, 5), life(2, 2, Some(1), 90), life(1, 3, None, 1), life(1, 4, None, 1)];
        let all = Relatives {
            highest_revision: 700,
            highest_term: 2,
            lives: [&lives[..], &[life(3, 5, None, 700), life(1, 6, None, 80)]].concat(),
        };
        assert_eq!(all.alternative(1, id(4)), Some(lives[1]));
        assert_eq!(all.alternative(2, id(2)), Some(lives[0]));
        assert_eq!(all.alternative(3, id(5)), None);
    }
}
