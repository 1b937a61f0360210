//! Selects one of the clusters that have backups at a URL.

use backup::{Archive, Catalog, Keys, Moment, Objects, RestorePoint, Until, Wanted, time_text};
use ctl::{Failure, Relatives};

/// The folder or bucket of the backups, and their keys.
pub(crate) struct Store {
    pub(crate) root: Objects,
    pub(crate) keys: Keys,
    /// `--cluster`; may be empty.
    pub(crate) cluster: String,
    /// Prints or logs a remark.
    pub(crate) report: fn(&str),
}

impl Store {
    /// The clusters that `--cluster` allows.
    pub(crate) async fn all(&self) -> Result<Vec<Archive>, Failure> {
        let wanted = &self.cluster;
        let mut all = Archive::all(&self.root, &self.keys).await?;
        if !wanted.is_empty() {
            let id = u64::from_str_radix(wanted, 16);
            let id = id.map_err(|_| Failure::args(format!("{wanted:?} is not a cluster ID")))?;
            all.retain(|archive| archive.cluster == id);
        }
        Ok(all)
    }

    /// The one cluster, once it is clear which of its timelines has the wanted state.
    pub(crate) async fn settled(&self, wanted: Wanted) -> Result<Archive, Failure> {
        let archive = self.with(wanted).await?;
        let explain = |seconds| {
            (self.report)(&format!(
                "the cluster has just restarted, or a copy of it has started; waiting up to {seconds} s for another writer"
            ));
        };
        backup::settle(&archive, wanted, explain).await?;
        Ok(archive)
    }

    /// Reports what the operator may not expect about a result. Returns it with the highest revision of all clusters.
    pub(crate) async fn note(&self, archive: &Archive, found: RestorePoint, wanted: Wanted) -> RestorePoint {
        for damage in &found.avoided {
            (self.report)(&format!("{damage}; other objects lead to the same state"));
        }
        if !found.is_latest_timeline {
            let kind = if found.is_retired_timeline { "retired" } else { "earlier" };
            (self.report)(&format!(
                "this state is of the {kind} timeline {} of cluster {:x}",
                found.timeline, archive.cluster
            ));
        }
        for (timeline, end) in found.retired_rivals.iter().filter(|_| wanted.timeline.is_none()) {
            (self.report)(&format!(
                "another cluster with this ID was retired with {}; --timeline {timeline} selects that one instead",
                described(*end)
            ));
        }
        let relatives = Relatives::load(&self.root, &self.keys, self.report).await;
        // Machines that were started without their data have backed up an empty cluster.
        match relatives
            .alternative(archive.cluster, found.timeline)
            .filter(|_| wanted == Until::Newest.into())
        {
            Some(other) if other.cluster == archive.cluster => (self.report)(&format!(
                "this cluster began a new timeline after {}; --timeline {} selects that state instead",
                described(other.end),
                other.timeline
            )),
            Some(other) => (self.report)(&format!(
                "a restore has changed this cluster's ID, and the other ID has {}; --cluster {:x} --timeline {} selects that state instead",
                described(other.end),
                other.cluster,
                other.timeline
            )),
            None => {}
        }
        let is_plain = found.route.full.stored.as_ref().is_some_and(|stored| stored.key.is_none());
        if is_plain && archive.has_keys() {
            (self.report)(&format!(
                "{} is not encrypted, so the key does not vouch for it",
                found.route.full.name
            ));
        }
        RestorePoint {
            highest_revision: found.highest_revision.max(relatives.highest_revision),
            highest_term: found.highest_term.max(relatives.highest_term),
            ..found
        }
    }

    /// The one of several IDs that has the wanted state, if restores have given them to one cluster in turn.
    async fn followed(&self, all: &[Archive], wanted: Wanted) -> Option<Archive> {
        let any = all.first()?.cluster;
        let relatives = Relatives::settled(&self.root, &self.keys, any, self.report).await;
        let id = relatives.follow(any, wanted).filter(|_| relatives.family(any).len() == all.len())?;
        (self.report)(&format!(
            "using the backups of cluster {id:x}; --cluster selects another ID of this restored cluster"
        ));
        all.iter().find(|archive| archive.cluster == id).cloned()
    }

    /// The one cluster with the wanted state.
    pub(crate) async fn with(&self, wanted: Wanted) -> Result<Archive, Failure> {
        let (mut matching, mut choices) = (Vec::new(), String::new());
        let mut all = self.all().await?;
        if all.len() <= 1 {
            return all.pop().ok_or_else(|| Failure::from("there are no backups".to_owned()));
        }
        if wanted.timeline.is_none()
            && let Some(archive) = self.followed(&all, wanted).await
        {
            return Ok(archive);
        }
        for archive in all {
            let catalog = Catalog::load(&archive).await?;
            if catalog.timelines().is_empty() {
                choices += &format!("\n({:x} has not finished its first full backup)", archive.cluster);
            }
            for one in catalog.timelines() {
                if Some(one.id) == wanted.timeline {
                    matching.push(archive.clone());
                }
                for (from, to) in one.ranges(&catalog.known_defects(&one)) {
                    let (from, to) = (time_text(from.time), time_text(to.time));
                    choices += &format!("\n{:x} from {from} to {to}", archive.cluster);
                }
            }
        }
        let why = "there are backups of several clusters; pass --cluster with one of these IDs:";
        matching.pop().filter(|_| matching.is_empty()).ok_or_else(|| Failure::from(format!("{why}{choices}")))
    }
}

pub(crate) fn described(at: Moment) -> String {
    format!("the state of {}, revision {}", time_text(at.time), at.revision)
}
