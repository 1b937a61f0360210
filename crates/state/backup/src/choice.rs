//! Chooses among the clusters that have backups at a URL, and lists the caveats of the selected state for the
//! operator. Every command that reads a state begins here, and so does `--restore-if-empty` (`unattended`).
//!
//! A restore with other members gives a cluster a new ID, so one cluster can have backups under several IDs:
//! see `relatives`.

use std::fmt;
use std::time::Duration;

use time_index::{Moment, time_text, unix_time};

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog};
use crate::changes::Changes;
use crate::encryption::Keys;
use crate::error::Error;
use crate::manifest::Id;
use crate::objects::Objects;
use crate::relatives::Relatives;
use crate::search::{HEARTBEAT, RestorePoint, Until, Wanted, settle};

/// The folder or bucket of the backups, and their encryption keys.
#[derive(Clone, Debug)]
pub struct Store {
    /// The folder or bucket.
    pub root: Objects,
    /// The keys that decrypt the backups.
    pub keys: Keys,
    /// The cluster that the operator has named.
    pub cluster: Option<u64>,
    /// Prints or logs a remark.
    pub report: fn(&str),
}

/// The cluster whose backups have the requested state.
pub struct Choice {
    /// The backups of that cluster.
    pub archive: Archive,
    /// The requested state.
    pub wanted: Wanted,
    /// The timelines of all clusters at the URL, and how restores connect them.
    pub(crate) relatives: Relatives,
    pub(crate) report: fn(&str),
}

impl Store {
    /// Returns the backups of the cluster that the operator has named, or of all clusters if none is named.
    ///
    /// # Errors
    /// The bucket cannot be listed.
    pub async fn all(&self) -> Result<Vec<Archive>, Error> {
        let mut all = Archive::all(&self.root, &self.keys).await?;
        all.retain(|archive| self.cluster.is_none_or(|named| archive.cluster == named));
        Ok(all)
    }

    /// Selects the cluster as [`Store::archive`] does, and then waits until it is clear which of its
    /// timelines has the requested state.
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
        // If a copy of the cluster may just have started, wait until its source cluster would have written
        // again.
        settle(&archive, wanted, explain).await?;
        Ok(Choice { archive, wanted, relatives: self.relatives().await, report: self.report })
    }

    /// Returns the backups of the only cluster that has the requested state.
    ///
    /// # Errors
    /// The bucket failed, there are no backups, or the operator must choose.
    pub async fn archive(&self, wanted: Wanted) -> Result<Archive, Error> {
        let all = self.all().await?;
        // With several clusters at the URL, determine which of their IDs are related by restores.
        let relatives = match &all[..] {
            [any, _, ..] if wanted.timeline.is_none() => self.settled(any.cluster).await,
            _ => Relatives::of(&[]),
        };
        self.select_archive(all, &relatives, wanted).await
    }

    /// Selects one of the archives in `all`. Several IDs count as one cluster if successive restores have
    /// given them to it.
    pub(crate) async fn select_archive(
        &self,
        mut all: Vec<Archive>,
        relatives: &Relatives,
        wanted: Wanted,
    ) -> Result<Archive, Error> {
        // With fewer than two archives there is nothing to choose.
        let [Archive { cluster: any, .. }, _, ..] = all[..] else {
            return all.pop().ok_or_else(|| Error::NotCovered("there are no backups at this URL".to_owned()));
        };
        // If restores connect all IDs (they are one *family*), use the ID that has the wanted state, or else
        // the current ID.
        if let Some(id) = relatives.follow(any, wanted).filter(|_| relatives.family(any).len() == all.len()) {
            (self.report)(&format!(
                "using the backups of cluster {id:x}. Restores have given this cluster several IDs; to use \
                 the backups of another ID, pass --cluster"
            ));
            return Ok(Archive::of(&self.root, id, self.keys.clone()));
        }
        let mut matching = Vec::new();
        let mut choices = String::new();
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
                    let from = time_text(from.time);
                    let to = time_text(to.time);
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

    /// Returns the cluster ID whose backups have the requested state. That is `own`, the ID of the running
    /// cluster, unless only an earlier ID has the state.
    ///
    /// # Errors
    /// Lists the other IDs that have the state, if `own` is not known to have replaced them.
    pub async fn id_with(&self, own: u64, wanted: Wanted) -> Result<u64, Vec<u64>> {
        // The IDs that restores connect with `own`, and whose backups have the wanted state.
        let having = self.relatives().await.having(own, wanted);
        if having.is_empty() || having.contains(&own) {
            return Ok(own);
        }
        let all = self.settled(own).await;
        // Use the only ID that has the state, provided that `own` is the *successor*: the current ID, which
        // has replaced all related IDs.
        all.follow(own, wanted)
            .filter(|_| all.successor(own) == Some(own))
            .ok_or_else(|| Vec::from_iter(having))
    }

    /// Reads the timelines of all clusters at the URL. Unreadable backups are reported and skipped, so that
    /// they do not prevent an operator's restore.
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

    /// Reads the timelines of all clusters at the URL. If `cluster` was just restored, this first waits until
    /// its source cluster would have written again if it were running.
    async fn settled(&self, cluster: u64) -> Relatives {
        let all = self.relatives().await;
        let Some(successor) = all.successor(cluster) else { return all };
        // The seconds that are left to wait. `HEARTBEAT` is the time within which a running leader writes
        // again.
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
    /// The ID that the cluster has now. After a restore with other members, it differs from the ID of the
    /// selected backups.
    pub fn present_id(&self) -> u64 {
        self.relatives.successor(self.archive.cluster).unwrap_or(self.archive.cluster)
    }

    /// What the operator may not expect about the state that was found.
    pub fn caveats(&self, found: &RestorePoint) -> Vec<Caveat> {
        let cluster = self.archive.cluster;
        let mut caveats: Vec<Caveat> = found.avoided.iter().cloned().map(Caveat::Avoided).collect();
        if !found.is_latest_timeline {
            let kind = if found.is_retired_timeline { Caveat::Retired } else { Caveat::Earlier };
            caveats.push(kind(cluster, found.timeline));
        }
        let competitors = found.retired_competitors.iter().filter(|_| self.wanted.timeline.is_none());
        caveats.extend(competitors.map(|(timeline, end)| Caveat::RetiredCompetitor(*timeline, *end)));
        // The newest timeline may come from machines that were started without their data, and so have backed
        // up an empty cluster. So an older timeline with data is mentioned.
        let other = self
            .relatives
            .alternative(cluster, found.timeline)
            .filter(|_| self.wanted == Until::Newest.into());
        caveats.extend(other.map(|other| match other.cluster == cluster {
            true => Caveat::OtherTimeline(other.timeline, other.end),
            false => Caveat::OtherId(other.cluster, other.timeline, other.end),
        }));
        let full = &found.route.full;
        if self.archive.keys.encrypts() && full.stored.as_ref().is_some_and(|stored| stored.key.is_none()) {
            caveats.push(Caveat::Unencrypted(full.name.clone()));
        }
        let revision = found.moment.revision;
        if !found.changes.listed.is_empty() {
            caveats.push(Caveat::Changed(revision, found.changes.clone()));
        }
        caveats.extend(found.hidden_by.clone().map(|cause| Caveat::Hidden(revision, cause)));
        caveats
    }

    /// Reports the caveats of `found`. Returns `found` with the highest revision and term of all clusters at
    /// the URL.
    pub fn report_caveats(&self, found: RestorePoint) -> RestorePoint {
        self.caveats(&found).iter().for_each(|caveat| (self.report)(&caveat.to_string()));
        RestorePoint {
            highest_revision: found.highest_revision.max(self.relatives.highest_revision),
            highest_term: found.highest_term.max(self.relatives.highest_term),
            ..found
        }
    }
}

/// Why a state may not be the one that the operator expects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caveat {
    /// The route avoids a damaged object, which the text describes.
    Avoided(String),
    /// A later timeline has replaced the selected one. Has the cluster ID and the selected timeline.
    Earlier(u64, Id),
    /// An operator has retired the selected timeline. Has the cluster ID and that timeline.
    Retired(u64, Id),
    /// A competing timeline, now retired, was written at the same time. Has its ID and its last state.
    RetiredCompetitor(Id, Moment),
    /// An earlier timeline has data too. Has its ID and its last state.
    OtherTimeline(Id, Moment),
    /// A timeline under another ID of the cluster has data too. Has that cluster ID, the timeline and its
    /// last state.
    OtherId(u64, Id, Moment),
    /// A key was given, but the named full backup is not encrypted.
    Unencrypted(String),
    /// The revision has earlier states, from before the listed changes.
    Changed(i64, Changes),
    /// A gap or a damaged object, which the text describes, may hide a later state of the revision.
    Hidden(i64, String),
}

impl fmt::Display for Caveat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Caveat::Avoided(damage) => {
                write!(f, "{damage}; using other backup files instead, which give the same state")
            }
            Caveat::Earlier(cluster, id) => {
                write!(
                    f,
                    "the selected state is from the earlier timeline {id} of cluster {cluster:x}, not from \
                     its latest timeline"
                )
            }
            Caveat::Retired(cluster, id) => {
                write!(f, "the selected state is from the retired timeline {id} of cluster {cluster:x}")
            }
            Caveat::RetiredCompetitor(id, end) => write!(
                f,
                "the backups also have a retired timeline of another cluster with the same ID, which ends \
                 with {}; --timeline {id} selects that state instead",
                described(*end)
            ),
            Caveat::OtherTimeline(id, end) => write!(
                f,
                "the backups also have an earlier timeline of this cluster, which ends with {}; --timeline \
                 {id} selects that state instead",
                described(*end)
            ),
            Caveat::OtherId(cluster, id, end) => write!(
                f,
                "a restore has changed this cluster's ID, and the backups under the other ID end with {}; \
                 --cluster {cluster:x} --timeline {id} selects that state instead",
                described(*end)
            ),
            Caveat::Unencrypted(name) => {
                write!(
                    f,
                    "backup file {name} is not encrypted, so the encryption key cannot prove that the file \
                     is authentic"
                )
            }
            Caveat::Changed(revision, changes) => write!(
                f,
                "revision {revision} has several states, because changes that write no key do not raise the \
                 revision. Using the last state. For an earlier state, keep --at {revision} and add \
                 --index:{changes}"
            ),
            Caveat::Hidden(revision, cause) => write!(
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
