//! Chooses among the clusters that have backups at a URL, and tells what an operator may not expect about the result. Every command
//! that reads a state begins here, and so does `unattended`.

use std::fmt;
use std::time::Duration;

use time_index::{Moment, time_text, unix_time};

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog};
use crate::changes::Changes;
use crate::error::Error;
use crate::manifest::Id;
use crate::objects::Objects;
use crate::relatives::Relatives;
use crate::seal::Keys;
use crate::search::{HEARTBEAT, RestorePoint, Until, Wanted, settle};

/// The folder or bucket of the backups, and their keys.
#[derive(Clone, Debug)]
pub struct Store {
    /// The folder or bucket.
    pub root: Objects,
    /// The keys.
    pub keys: Keys,
    /// The cluster that the operator has named.
    pub cluster: Option<u64>,
    /// Prints or logs a remark.
    pub report: fn(&str),
}

/// The cluster that has a wanted state.
pub struct Choice {
    /// Its backups.
    pub archive: Archive,
    /// The state.
    pub wanted: Wanted,
    pub(crate) relatives: Relatives,
    pub(crate) report: fn(&str),
}

impl Store {
    /// The cluster that the operator has named, or all.
    ///
    /// # Errors
    /// The bucket cannot be listed.
    pub async fn all(&self) -> Result<Vec<Archive>, Error> {
        let mut all = Archive::all(&self.root, &self.keys).await?;
        all.retain(|archive| self.cluster.is_none_or(|named| archive.cluster == named));
        Ok(all)
    }

    /// The one cluster, once it is clear which of its timelines has the wanted state.
    ///
    /// # Errors
    /// As for [`Store::archive`].
    pub async fn choose(&self, wanted: Wanted) -> Result<Choice, Error> {
        let archive = self.archive(wanted).await?;
        let explain = |seconds| {
            (self.report)(&format!(
                "the cluster has just restarted, or a copy of it has started; waiting up to {seconds} s to \
                 see whether two clusters write these backups"
            ));
        };
        settle(&archive, wanted, explain).await?;
        Ok(Choice { archive, wanted, relatives: self.relatives().await, report: self.report })
    }

    /// The one cluster with the wanted state.
    ///
    /// # Errors
    /// The bucket failed, there are no backups, or the operator must choose.
    pub async fn archive(&self, wanted: Wanted) -> Result<Archive, Error> {
        let all = self.all().await?;
        let relatives = match &all[..] {
            [any, _, ..] if wanted.timeline.is_none() => self.settled(any.cluster).await,
            _ => Relatives::of(&[]),
        };
        self.among(all, &relatives, wanted).await
    }

    /// Several IDs count as one cluster if restores have given them to it in turn.
    pub(crate) async fn among(
        &self,
        mut all: Vec<Archive>,
        relatives: &Relatives,
        wanted: Wanted,
    ) -> Result<Archive, Error> {
        let [Archive { cluster: any, .. }, _, ..] = all[..] else {
            return all.pop().ok_or_else(|| Error::NotCovered("there are no backups at this URL".to_owned()));
        };
        if let Some(id) = relatives.follow(any, wanted).filter(|_| relatives.family(any).len() == all.len()) {
            (self.report)(&format!(
                "using the backups of cluster {id:x}. Restores have given this cluster several IDs; to use \
                 the backups of another ID, pass --cluster"
            ));
            return Ok(Archive::of(&self.root, id, self.keys.clone()));
        }
        let (mut matching, mut choices) = (Vec::new(), String::new());
        for archive in all {
            let catalog = Catalog::load(&archive).await?;
            if catalog.timelines().is_empty() {
                choices +=
                    &format!("\n(cluster {:x} has not finished its first full backup)", archive.cluster);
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
        matching
            .pop()
            .filter(|_| matching.is_empty())
            .ok_or_else(|| Error::Ambiguous(format!("{why}{choices}")))
    }

    /// The ID under which the running cluster `own` has the wanted state: an earlier one, if only that has it.
    ///
    /// # Errors
    /// Only these other IDs have it, and `own` is not known to have replaced them.
    pub async fn id_with(&self, own: u64, wanted: Wanted) -> Result<u64, Vec<u64>> {
        let having = self.relatives().await.having(own, wanted);
        if having.is_empty() || having.contains(&own) {
            return Ok(own);
        }
        let all = self.settled(own).await;
        all.follow(own, wanted)
            .filter(|_| all.successor(own) == Some(own))
            .ok_or_else(|| Vec::from_iter(having))
    }

    /// Backups of other clusters that cannot be read are reported, but prevent no restore by an operator.
    async fn relatives(&self) -> Relatives {
        let report = |error: &Error| {
            (self.report)(&format!(
                "cannot read the backups of some clusters at this URL; continuing without them: {error}"
            ))
        };
        let mut all = Vec::new();
        for archive in Archive::all(&self.root, &self.keys).await.inspect_err(report).unwrap_or_default() {
            let catalog = Catalog::of_manifests(&archive, &mut Cache::new()).await;
            all.push((archive, catalog.inspect_err(report).unwrap_or_default()));
        }
        Relatives::of(&all)
    }

    /// The relatives, once the original of a cluster that was just restored has had the time to write again.
    async fn settled(&self, cluster: u64) -> Relatives {
        let all = self.relatives().await;
        let Some(successor) = all.successor(cluster) else { return all };
        let left @ 1.. = (all.settled_at(successor) - unix_time()).min(HEARTBEAT) else { return all };
        (self.report)(&format!(
            "cluster {successor:x} was just restored from a backup; waiting {left} s to see whether the \
             original cluster is still running"
        ));
        tokio::time::sleep(Duration::from_secs(left.unsigned_abs())).await;
        self.relatives().await
    }
}

impl Choice {
    /// The ID that the cluster has now. It differs from that of the backups after a restore with other members.
    pub fn present_id(&self) -> u64 {
        self.relatives.successor(self.archive.cluster).unwrap_or(self.archive.cluster)
    }

    /// What the operator may not expect about the state that was found.
    pub fn doubts(&self, found: &RestorePoint) -> Vec<Doubt> {
        let cluster = self.archive.cluster;
        let mut doubts: Vec<Doubt> = found.avoided.iter().cloned().map(Doubt::Avoided).collect();
        if !found.is_latest_timeline {
            let kind = if found.is_retired_timeline { Doubt::Retired } else { Doubt::Earlier };
            doubts.push(kind(cluster, found.timeline));
        }
        let rivals = found.retired_rivals.iter().filter(|_| self.wanted.timeline.is_none());
        doubts.extend(rivals.map(|(timeline, end)| Doubt::RetiredRival(*timeline, *end)));
        // Machines that were started without their data have backed up an empty cluster.
        let other = self
            .relatives
            .alternative(cluster, found.timeline)
            .filter(|_| self.wanted == Until::Newest.into());
        doubts.extend(other.map(|other| match other.cluster == cluster {
            true => Doubt::OtherTimeline(other.timeline, other.end),
            false => Doubt::OtherId(other.cluster, other.timeline, other.end),
        }));
        let full = &found.route.full;
        if self.archive.keys.encrypts() && full.stored.as_ref().is_some_and(|stored| stored.key.is_none()) {
            doubts.push(Doubt::Unencrypted(full.name.clone()));
        }
        let revision = found.moment.revision;
        if !found.changes.listed.is_empty() {
            doubts.push(Doubt::Changed(revision, found.changes.clone()));
        }
        doubts.extend(found.hidden_by.clone().map(|cause| Doubt::Hidden(revision, cause)));
        doubts
    }

    /// Reports the doubts about a state. Returns it with the highest revision and term of all clusters.
    pub fn note(&self, found: RestorePoint) -> RestorePoint {
        self.doubts(&found).iter().for_each(|doubt| (self.report)(&doubt.to_string()));
        RestorePoint {
            highest_revision: found.highest_revision.max(self.relatives.highest_revision),
            highest_term: found.highest_term.max(self.relatives.highest_term),
            ..found
        }
    }
}

/// Why a state may not be the one that the operator expects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// The route avoids this damage.
    Avoided(String),
    /// A later timeline of this cluster has replaced the state's.
    Earlier(u64, Id),
    /// An operator has retired the state's timeline.
    Retired(u64, Id),
    /// A retired timeline was written at the same time, up to this state.
    RetiredRival(Id, Moment),
    /// An earlier timeline has data too, up to this state.
    OtherTimeline(Id, Moment),
    /// The same under another ID of the cluster.
    OtherId(u64, Id, Moment),
    /// A key was given, and this full backup needs none.
    Unencrypted(String),
    /// The revision has earlier states, before these changes.
    Changed(i64, Changes),
    /// This gap or damage may hide a later state of the revision.
    Hidden(i64, String),
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Doubt::Avoided(damage) => {
                write!(f, "{damage}; using other backup files instead, which give the same state")
            }
            Doubt::Earlier(cluster, id) => {
                write!(
                    f,
                    "the selected state is from the earlier timeline {id} of cluster {cluster:x}, not from \
                     its latest timeline"
                )
            }
            Doubt::Retired(cluster, id) => {
                write!(f, "the selected state is from the retired timeline {id} of cluster {cluster:x}")
            }
            Doubt::RetiredRival(id, end) => write!(
                f,
                "the backups also have a retired timeline of another cluster with the same ID, which ends \
                 with {}; --timeline {id} selects that state instead",
                described(*end)
            ),
            Doubt::OtherTimeline(id, end) => write!(
                f,
                "the backups also have an earlier timeline of this cluster, which ends with {}; --timeline \
                 {id} selects that state instead",
                described(*end)
            ),
            Doubt::OtherId(cluster, id, end) => write!(
                f,
                "a restore has changed this cluster's ID, and the backups under the other ID end with {}; \
                 --cluster {cluster:x} --timeline {id} selects that state instead",
                described(*end)
            ),
            Doubt::Unencrypted(name) => {
                write!(
                    f,
                    "backup file {name} is not encrypted, so the encryption key cannot prove that the file \
                     is authentic"
                )
            }
            Doubt::Changed(revision, changes) => write!(
                f,
                "revision {revision} has several states, because changes that write no key do not raise the \
                 revision. Using the last state. For an earlier state, keep --at {revision} and add \
                 --index:{changes}"
            ),
            Doubt::Hidden(revision, cause) => write!(
                f,
                "warning: revision {revision} may have had a later state with the same keys, which is not \
                 restored because {cause}. Check the restored users, roles and leases, and repeat any \
                 compaction"
            ),
        }
    }
}

/// Names a state in a message.
pub fn described(at: Moment) -> String {
    format!("the state of {}, revision {}", time_text(at.time), at.revision)
}
