//! Chooses the state for `--restore-if-empty`. No operator checks the result before clients use it, so such
//! an *unattended* restore has three properties:
//!
//! 1. **It is never empty by accident.** An empty cluster starts only if the backup location (the *store*)
//!    accepts a write, and no machine sees backups in it other than retired ones.
//! 2. **It never makes a second cluster** beside one that responds, or that this machine has seen running on
//!    other machines.
//! 3. **No crash makes it wait without end.** What a dead leader has not published is left out.
//!
//! `tests/losses.rs` checks them.

use std::collections::BTreeSet;

use futures_util::future::{join_all, try_join_all};

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog, parse_beginning};
use crate::choice::{Choice, Store, described};
use crate::error::Error;
use crate::liveness;
use crate::manifest::{FULLS, Id, LOGS, Member, cluster_folder};
use crate::planted::{Fault, is_planted};
use crate::protected_timelines::check_choice;
use crate::relatives::Relatives;
use crate::search::{Until, Wanted, choose, find};

/// The object by which a machine shows that it can write backups.
const WRITE_TEST: &str = "write-test";

/// A machine that starts without data.
pub trait EmptyMachine {
    /// Whether this machine, or another machine of its `--join`, has the name or a peer URL of `member`.
    fn replaces(&self, member: &Member) -> bool;

    /// The ID and the members of the cluster that responds at a peer URL.
    fn cluster_at(&self, url: &str) -> impl Future<Output = Option<(u64, Vec<Member>)>>;

    /// Queries the other machines of `--join`. Returns the reason if one does not confirm that there are no
    /// backups.
    fn objection(&self) -> impl Future<Output = Option<String>>;

    /// Places a *hold*: records durably, with the reason, that this machine restores nothing from this store
    /// until an operator decides.
    fn hold(&self, reason: &str) -> Result<(), Error>;

    /// Fails if this machine has a hold.
    fn check_not_held(&self) -> Result<(), Error>;
}

/// The state that an unattended restore continues.
pub struct Unattended {
    /// The selected cluster and state.
    pub choice: Choice,
    /// The store's contents when the state was selected.
    seen: Vec<(Archive, Catalog)>,
}

impl Store {
    /// The last published state of a cluster that has stopped. None if an empty cluster may begin.
    ///
    /// # Errors
    /// The machine must wait and retry. The error gives the reason.
    pub async fn unattended(&self, machine: &impl EmptyMachine) -> Result<Option<Unattended>, Error> {
        machine.check_not_held()?;
        let seen = self.read().await?;
        check_silent(&seen, machine).await?;
        self.check_stopped(&seen, machine).await?;
        let choice = self.last_published(&seen).await?;
        // There is nothing to restore. Before an empty cluster begins, check property 1.
        if choice.is_none() && !is_planted(Fault::TrustsEmptyFolder) {
            self.root.put(WRITE_TEST, WRITE_TEST.into()).await.map_err(|error| {
                Error::Local(format!(
                    "--backup-url has no backups and is not writable. Check its permissions, and that its \
                     volume is mounted: {error}"
                ))
            })?;
            // Not every bucket allows deletions.
            let _ = self.root.delete(WRITE_TEST).await;
            machine.objection().await.map_or(Ok(()), |why| Err(Error::Local(why)))?;
        }
        self.check_unchanged(&seen, machine).await?;
        for (archive, _) in &seen {
            log_left_out(archive).await?;
        }
        Ok(choice.map(|choice| Unattended { choice, seen }))
    }

    /// Checks that the cluster has not returned while its state was restored.
    ///
    /// # Errors
    /// The cluster has returned, or the bucket failed.
    pub async fn confirm(&self, chosen: &Unattended, machine: &impl EmptyMachine) -> Result<(), Error> {
        self.check_unchanged(&chosen.seen, machine).await
    }

    /// Whether any cluster has published a backup here that is not retired. A catalog `is_given_up` if it has
    /// only retired timelines.
    ///
    /// # Errors
    /// The folder cannot be read, or has only the remains of backups.
    pub async fn has_backups(&self) -> Result<bool, Error> {
        for archive in self.all().await? {
            let catalog = Catalog::of_manifests(&archive, &mut Cache::new()).await?;
            if has_published(&archive, &catalog).await? && !catalog.is_given_up() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Why an unattended restore would not continue the timeline `own` of `cluster`, if all its disks were
    /// lost now.
    ///
    /// # Errors
    /// The bucket failed.
    pub async fn forecast(&self, cluster: u64, own: Id) -> Result<Option<String>, Error> {
        let all = self.read().await?;
        let outcome = match self.last_published(&all).await {
            Ok(Some(Choice { archive, wanted: Wanted { timeline: Some(other), .. }, .. }))
                if other != own =>
            {
                format!(
                    "restore timeline {other} of cluster {:x} instead of this cluster's own backups",
                    archive.cluster
                )
            }
            Ok(_) => return Ok(None),
            Err(Error::Ambiguous(why) | Error::NotCovered(why)) => {
                // Keep only the first clause of the message. The rest is advice for `cairn restore`.
                format!(
                    "wait for an operator instead of restoring: {}",
                    why.replace(". ", ";").split(';').next().unwrap_or_default()
                )
            }
            Err(error) => return Err(error),
        };
        let others = all.iter().map(|(archive, _)| archive.cluster).filter(|other| *other != cluster);
        let advice = match Vec::from_iter(others.map(cluster_folder)).join(", ").as_str() {
            "" => "Find the other timeline with `cairn backup list`, and retire it if it is not needed"
                .to_owned(),
            others => format!(
                "Give this cluster a --backup-url of its own, or move the directories of the other clusters \
                 out of the backup location: {others}"
            ),
        };
        Ok(Some(format!("If all disks were lost, --restore-if-empty would {outcome}. {advice}.")))
    }

    /// The manifests of all clusters. Any of them may have the newest state, so each must be readable.
    async fn read(&self) -> Result<Vec<(Archive, Catalog)>, Error> {
        let mut all = Vec::new();
        for archive in self.all().await? {
            let catalog = Catalog::of_manifests(&archive, &mut Cache::new()).await?;
            all.push((archive, catalog));
        }
        Ok(all)
    }

    /// Selects the cluster, the timeline and the last entry that was published. Returns `None` if there is
    /// nothing to restore.
    async fn last_published(&self, all: &[(Archive, Catalog)]) -> Result<Option<Choice>, Error> {
        let mut published = Vec::new();
        let relatives = Relatives::of(all);
        for (archive, catalog) in all {
            if has_published(archive, catalog).await? {
                published.push(archive.clone());
            }
        }
        // There is nothing to restore if each cluster has no manifest, or only timelines that an operator has
        // retired.
        if all.iter().all(|(_, catalog)| catalog.names.is_empty() || catalog.is_given_up()) {
            return Ok(None);
        }
        let archive = self.select_archive(published, &relatives, Until::Newest.into()).await?;
        let (_, catalog) =
            all.iter().find(|(one, _)| one.cluster == archive.cluster).expect("it is one of these");
        // A broken manifest that no readable one follows may have the newest state.
        if let Some((_, why)) = catalog.broken_heads().next() {
            // The error of `find` is preferred, since it lists what can still be restored.
            find(&archive, Until::Newest.into()).await?;
            return Err(Error::NotCovered(why.clone()));
        }
        let timelines = catalog.timelines();
        let timeline = choose(catalog, &timelines, Until::Newest.into())?;
        check_choice(&timelines, timeline, Until::Newest.into())?;
        // Revision 1 is an empty store. Do not restore it if a related timeline has data.
        if timeline.last().revision <= 1
            && let Some(other) = relatives.alternative(archive.cluster, timeline.id)
        {
            return Err(Error::Ambiguous(format!(
                "the newest backup is of an empty cluster, to which no key was ever written; to get older \
                 data back, run `cairn restore`, where --timeline {} selects {}",
                other.timeline,
                described(other.end)
            )));
        }
        // Request the last published entry. If a dead leader has left an increment that no manifest lists, a
        // request for the newest state would wait for that manifest forever.
        let until = if is_planted(Fault::AwaitsDeadLeader) {
            Until::Newest
        } else {
            Until::Entry(timeline.last().index)
        };
        Ok(Some(Choice {
            archive,
            wanted: Wanted { timeline: Some(timeline.id), until },
            relatives,
            report: self.report,
        }))
    }

    /// Fails if a cluster responds to a request for a *sign of life*, which is a new manifest or a response
    /// note from its leader (see `liveness`). A cluster is not asked if a restore has continued it under
    /// another ID, and its last manifest is so old that even an idle leader would have published another.
    async fn check_stopped(
        &self,
        all: &[(Archive, Catalog)],
        machine: &impl EmptyMachine,
    ) -> Result<(), Error> {
        let relatives = Relatives::of(all);
        let explain = |seconds| {
            (self.report)(&format!(
                "checking for up to {seconds} s that the cluster which wrote the backups has stopped"
            ))
        };
        // `idle_manifest_in` is the seconds until an idle leader's next manifest is overdue. While it is not
        // negative, the cluster may still run.
        let possibly_running =
            all.iter().filter(|one| !is_replaced(one, &relatives) || one.1.idle_manifest_in() >= 0);
        let checks = possibly_running.map(async |(archive, before)| {
            let now = liveness::await_sign(archive, before, explain).await?;
            check_unwritten(archive, before, now.as_ref().unwrap_or(before), machine).await
        });
        try_join_all(checks).await.map(drop)
    }

    /// Fails if a cluster has written backups since `seen` was read, or responds at a peer URL.
    async fn check_unchanged(
        &self,
        seen: &[(Archive, Catalog)],
        machine: &impl EmptyMachine,
    ) -> Result<(), Error> {
        let all = self.read().await?;
        for (archive, now) in &all {
            let before =
                seen.iter().find(|(one, _)| one.cluster == archive.cluster).map(|(_, before)| before);
            check_unwritten(archive, before.unwrap_or(&Catalog::default()), now, machine).await?;
            let last = |catalog: &Catalog| catalog.latest().map(|timeline| timeline.last().index).max();
            if last(now) > before.and_then(last) {
                let id = archive.cluster;
                return Err(Error::Local(format!(
                    "a member of cluster {id:x} has just stopped and added its last writes to the backups, \
                     so the backups must be read again"
                )));
            }
        }
        check_silent(&all, machine).await
    }
}

/// Whether the cluster has published a manifest. Fails if the folder has backup files, but neither a manifest
/// nor the note that a first timeline has begun: pruning removes that note only after the first manifest, so
/// the manifests must have been lost.
async fn has_published(archive: &Archive, catalog: &Catalog) -> Result<bool, Error> {
    // The note of a first timeline has an empty name in place of the manifest that it follows.
    let is_beginning = catalog.markers.keys().any(|file| matches!(parse_beginning(file), Some((_, ""))));
    let has = async |folder| archive.objects.list(folder).await.map(|objects| !objects.is_empty());
    if catalog.names.is_empty() && !is_beginning && (has(FULLS).await? || has(LOGS).await?) {
        return Err(Error::NotCovered(format!(
            "the directory {:016x} at --backup-url has backup files, but no manifest, so they cannot be \
             restored",
            archive.cluster
        )));
    }
    Ok(!catalog.names.is_empty())
}

/// Whether a restore has continued the cluster under another ID.
fn is_replaced((archive, catalog): &(Archive, Catalog), relatives: &Relatives) -> bool {
    !catalog.awaits_first_backup()
        && relatives.successor(archive.cluster).is_some_and(|new| new != archive.cluster)
}

/// Fails if a member responds at its peer URL. That also finds a cluster without a leader, and one that
/// cannot reach the store.
async fn check_silent(all: &[(Archive, Catalog)], machine: &impl EmptyMachine) -> Result<(), Error> {
    let relatives = Relatives::of(all);
    for (archive, catalog) in
        all.iter().filter(|one| !is_replaced(one, &relatives) && !is_planted(Fault::TrustsSilentWriter))
    {
        let is_beginning = catalog.awaits_first_backup();
        // Both manifests and leaders' response notes name members. Manifests, the files in `catalog.written`,
        // are always considered. Response notes are considered only while the newest timeline has no manifest
        // yet.
        let is_considered = |file: &str| is_beginning || catalog.written.contains_key(file);
        let named = liveness::members(archive, catalog, is_considered).await?;
        let urls = BTreeSet::from_iter(named.iter().flat_map(|member| &member.peer_urls));
        for (url, found) in urls.iter().zip(join_all(urls.iter().map(|url| machine.cluster_at(url))).await) {
            if let Some((_, members)) = found.filter(|(id, _)| *id == archive.cluster) {
                return refuse(archive, &members, &format!("responds at {url}"), machine);
            }
        }
    }
    Ok(())
}

/// Fails if a leader has written between two listings.
async fn check_unwritten(
    archive: &Archive,
    before: &Catalog,
    now: &Catalog,
    machine: &impl EmptyMachine,
) -> Result<(), Error> {
    let known = before.signs_of_life();
    if now.signs_of_life().is_subset(&known) {
        return Ok(());
    }
    let members = liveness::members(archive, now, |file| !known.contains(file)).await?;
    refuse(archive, &members, "writes to this --backup-url", machine)
}

/// Returns the error that a cluster is running, for which `sign` is the evidence.
///
/// If the cluster runs on other machines, this also places a hold, since a later silence may only be a
/// restart of that cluster. No hold is placed if this machine replaces one of the cluster's members, since a
/// later silence then means that the cluster is gone.
fn refuse(
    archive: &Archive,
    members: &[Member],
    sign: &str,
    machine: &impl EmptyMachine,
) -> Result<(), Error> {
    let id = archive.cluster;
    // Older manifests name no members: see `legacy`.
    if !members.is_empty()
        && !members.iter().any(|member| machine.replaces(member))
        && !is_planted(Fault::ForgetsRunningCluster)
    {
        let named =
            Vec::from_iter(members.iter().map(|one| format!("{} at {}", one.name, one.peer_urls.join(","))));
        machine
            .hold(&format!("cluster {id:x} is running on other machines, or was: {}", named.join("; ")))?;
        machine.check_not_held()?;
    }
    Err(Error::Local(format!(
        "cannot restore from --backup-url: cluster {id:x} is running, and {sign}. Join that cluster, stop \
         it, or use another --backup-url"
    )))
}

/// Logs the writes that an unattended restore cannot include.
async fn log_left_out(archive: &Archive) -> Result<(), Error> {
    let catalog = Catalog::load(archive).await?;
    let folder = cluster_folder(archive.cluster);
    if catalog.awaits_first_backup() {
        let revision = catalog.highest_revision();
        tracing::warn!(
            folder,
            revision,
            "the restore skips a timeline whose cluster was lost before its first full backup; that \
             timeline's writes are not restored"
        );
    }
    for (name, _) in catalog.latest().filter_map(|timeline| catalog.unlisted(&timeline)) {
        tracing::warn!(
            folder,
            name,
            "the restore skips an incremental backup that no manifest lists; its writes are not restored"
        );
    }
    Ok(())
}
