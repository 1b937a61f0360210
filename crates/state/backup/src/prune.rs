//! Deletes backups. These rules keep it from deleting what a retained state needs, whatever runs at the same
//! time:
//!
//! - The newest backup of a timeline is never pruned, so the manifest that a writer appends to is safe.
//! - A backup is deleted only after the next retained full backup was verified, since the states of a damaged
//!   full backup can be restored only from the backup before it.
//! - A backup's age is the cluster's uptime since the backup, so a clock that jumps ahead expires nothing.
//! - A timeline that another cluster may still write is left alone.
//! - Manifests are deleted first. Then the folder is read again, and only objects that no manifest lists are
//!   deleted.
//! - A tail is deleted only if it continues no timeline, and only while no manifest is broken.
//! - An object that no manifest has listed so far may be waiting for its manifest. It is deleted only after a
//!   day. Since the bucket's clock may be wrong, all writers must also have a later full backup.

use std::collections::BTreeSet;

use time_index::Moment;

use crate::archive::Archive;
use crate::catalog::{
    Cache, Catalog, CatalogEntry, DAMAGED, DELETED, NO_INCREMENTS, RECHECK, RETIRED, damage_note,
    parse_beginning,
};
use crate::error::Error;
use crate::liveness::is_written_again;
use crate::manifest::{Full, Id, Manifest, ManifestName, PUBLISHED, first_index};
use crate::planted::{Fault, is_planted};
use crate::retention::{Dated, Retention};
use crate::search::{HEARTBEAT, Until, Wanted, choose};
use crate::tail::{Tail, TailNoteName};
use crate::timeline::{Defects, Timeline};
use crate::times::Uptime;

/// The seconds for which objects without a manifest, unfinished uploads, tombstones and replaced timelines
/// are not deleted. A *tombstone* records that a manifest was deleted on purpose: see [`delete_manifests`].
pub(crate) const GRACE: i64 = 86_400;

/// The result of a deletion.
#[derive(Debug, Default)]
pub struct Removed {
    /// The deleted objects.
    pub names: Vec<String>,
    /// The first error with which the bucket has refused a deletion.
    pub refused: Option<Error>,
    /// One object whose deletion the bucket has refused.
    pub(crate) kept: Option<String>,
}

impl Removed {
    /// Deletes the objects in `wanted`, and adds the outcome to this result. Returns false if the bucket has
    /// refused to delete any of them.
    async fn delete(&mut self, archive: &Archive, wanted: Vec<String>) -> bool {
        if wanted.is_empty() {
            return true;
        }
        let (names, refused) = archive.objects.delete_all(&wanted).await;
        let is_done = refused.is_none();
        if !is_done && self.refused.is_none() {
            // `names` has the deleted objects in the order of `wanted`, so the first difference is an object
            // that was kept.
            let same = wanted.iter().zip(&names).take_while(|(one, other)| one == other).count();
            (self.refused, self.kept) = (refused, wanted.get(same).cloned());
        }
        self.names.extend(names);
        is_done
    }
}

/// The backups that a retention does not keep.
#[derive(Debug)]
pub struct Surplus {
    catalog: Catalog,
    cache: Cache,
    /// Whether the deletion lists all increments, to find those without a manifest.
    sweeps: bool,
    /// The names of the full backups to delete.
    pub fulls: Vec<String>,
    /// The groups of the manifests to delete.
    groups: BTreeSet<(Id, u64)>,
    /// The damaged or missing full backups that were met, with the cause.
    pub damage: Vec<String>,
    /// The ranges that can be restored now, but not after the deletion. Each is given by the states just
    /// outside it, with `None` for the beginning or the end of the timeline.
    pub lost: Vec<(Option<Moment>, Option<Moment>)>,
}

impl Surplus {
    /// Applies a retention to a timeline, by default the latest one, and to the timelines that were replaced
    /// more than a day ago.
    ///
    /// # Errors
    /// The bucket failed, or it is not clear which timeline is meant.
    pub async fn of(archive: &Archive, timeline: Option<Id>, retention: Retention) -> Result<Surplus, Error> {
        Surplus::read(archive, timeline, retention, Cache::new(), 0).await
    }

    /// Applies a retention like [`Surplus::of`], for a leader, which has most manifests in `cache`. No
    /// listing of the bucket's increments is made, so missing increments go unnoticed, and `lost` may include
    /// ranges that are already lost.
    pub(crate) async fn of_leader(
        archive: &Archive,
        writer: Id,
        retention: Retention,
        cache: Cache,
        sweeps: bool,
    ) -> Result<Surplus, Error> {
        let read = |cache| Surplus::read(archive, Some(writer), retention, cache, NO_INCREMENTS);
        let surplus = match read(cache).await {
            // An object is damaged or missing, so the cached manifests may be outdated.
            Err(error) if error.object().is_some() => read(Cache::new()).await?,
            surplus => surplus?,
        };
        Ok(Surplus { sweeps, ..surplus })
    }

    /// Reads the folder, with the increments from index `from` on, and determines what `retention` does not
    /// keep.
    async fn read(
        archive: &Archive,
        timeline: Option<Id>,
        retention: Retention,
        mut cache: Cache,
        from: u64,
    ) -> Result<Surplus, Error> {
        let is_cached = !cache.is_empty();
        let mut catalog = Catalog::of_manifests(archive, &mut cache).await?;
        catalog.list_objects(archive, from).await?;
        let timelines = catalog.timelines();
        let own = choose(&catalog, &timelines, Wanted { timeline, until: Until::Newest })?;
        let mut fulls = Vec::new();
        let mut groups = BTreeSet::new();
        let mut lost = Vec::new();
        let now = catalog.bucket_time();
        let mut checks = Checks::default();
        // Whether a timeline was replaced more than `GRACE` ago, both by the bucket's clock and by the uptime
        // since.
        let is_ended = |timeline: &&Timeline| {
            let written = catalog.written.get(&timeline.end.name.file);
            !timeline.is_latest
                && written.is_some_and(|written| now - written > GRACE)
                && uptime_after(timeline, &timelines, own) > GRACE
        };
        let earlier =
            timelines.iter().filter(|timeline| own.is_latest && timeline.id != own.id).filter(is_ended);
        for timeline in earlier.chain([own]) {
            // For an earlier timeline: the timeline that has replaced it, and the uptime since.
            let later = Some(own).filter(|own| own.id != timeline.id);
            let later = later.map(|own| (own, uptime_after(timeline, &timelines, own)));
            // Branches of a timeline share their older backups.
            let others = timelines
                .iter()
                .filter(|other| other.id != timeline.id && (other.is_latest || other.id == own.id));
            let shared: BTreeSet<&str> =
                others.flat_map(Timeline::manifests).map(|one| one.full.name.as_str()).collect();
            checks.defects.extend([timeline, own].iter().flat_map(|timeline| catalog.defects(timeline)));
            // Repeated until each full backup that replaces a deleted one has been verified as intact.
            let surplus_fulls = loop {
                let surplus = surplus_of(timeline, later, retention, &checks.defects);
                let mut is_intact = true;
                for full in successors(timeline, &surplus, &checks.defects) {
                    // The manifest may have been damaged since it was cached.
                    if is_cached
                        && let Some(entry) =
                            timeline.entries.iter().rfind(|entry| entry.manifest.full == *full)
                    {
                        archive.read_manifest(&entry.name.path()).await?;
                    }
                    is_intact &= checks.is_intact(archive, full).await?;
                }
                if is_intact {
                    break surplus;
                }
            };
            let surplus =
                timeline.entries.iter().filter(|entry| !shared.contains(entry.manifest.full.name.as_str()));
            for entry in surplus.filter(|entry| surplus_fulls.contains(&entry.manifest.full.name)) {
                fulls.push(entry.manifest.full.name.clone());
                groups.insert(entry.name.group());
            }
            lost.extend(lost_without(timeline, &groups, &checks.defects));
            // A broken manifest stays as evidence of the loss until it is older than all retained backups.
            let oldest = timeline
                .manifests()
                .find(|one| !surplus_fulls.contains(&one.full.name))
                .map(|one| one.full.index);
            let is_old = |name: &&ManifestName| {
                name.timeline == timeline.end.name.timeline
                    && timeline.end.follows(name)
                    && Some(name.full) < oldest
            };
            groups
                .extend(catalog.broken.iter().map(|(name, _)| name).filter(is_old).map(ManifestName::group));
        }
        fulls.dedup();
        Ok(Surplus { catalog, cache, sweeps: true, fulls, groups, damage: checks.damage, lost })
    }

    /// Selects one full backup by its name, with or without the folder. Verifies that backup and the next
    /// one, since damage in either changes which states the deletion loses.
    ///
    /// # Errors
    /// There is no such backup, or the bucket failed.
    pub async fn named(archive: &Archive, name: &str) -> Result<Surplus, Error> {
        let catalog = Catalog::load(archive).await?;
        let is_meant = |entry: &&CatalogEntry| {
            let full = &entry.manifest.full.name;
            full == name || full.rsplit('/').next() == Some(name)
        };
        let mut groups: BTreeSet<_> =
            catalog.entries.iter().filter(is_meant).map(|entry| entry.name.group()).collect();
        // The full backup of a broken manifest is unknown, so such a manifest is selected by its own name.
        let broken = catalog.broken.iter().map(|(broken, _)| broken);
        groups.extend(
            broken.filter(|broken| broken.file == name || broken.path() == name).map(ManifestName::group),
        );
        if groups.is_empty() {
            return Err(Error::Settings(format!(
                "there is no full backup {name:?}; `cairn backup list` shows the names"
            )));
        }
        let mut checks = Checks::default();
        let mut lost = Vec::new();
        for timeline in catalog.timelines() {
            let Some(named) = timeline.entries.iter().find(is_meant) else { continue };
            let fulls = timeline.manifests().map(|manifest| &manifest.full);
            for full in fulls.skip_while(|full| full.name != named.manifest.full.name).take(2) {
                checks.is_intact(archive, full).await?;
            }
            let defects: Defects =
                catalog.defects(&timeline).into_iter().chain(checks.defects.clone()).collect();
            lost.extend(lost_without(&timeline, &groups, &defects));
        }
        Ok(Surplus {
            catalog,
            cache: Cache::new(),
            sweeps: true,
            fulls: vec![name.to_owned()],
            groups,
            damage: checks.damage,
            lost,
        })
    }

    /// Deletes the backups with all that only they need, and old objects that belong to no backup.
    ///
    /// # Errors
    /// The bucket cannot be read.
    pub async fn delete(self, archive: &Archive) -> Result<Removed, Error> {
        let Surplus { catalog, mut cache, sweeps, groups, .. } = self;
        let names: Vec<&ManifestName> =
            catalog.names.iter().filter(|name| groups.contains(&catalog.group_of(name))).collect();
        let mut removed = delete_manifests(archive, &catalog, &names).await;
        // The deleted manifests. Their objects are deleted too, unless a remaining manifest or a tail lists
        // them.
        let released: Vec<&CatalogEntry> =
            catalog.entries.iter().filter(|entry| groups.contains(&entry.name.group())).collect();
        let mut unneeded: BTreeSet<&str> = objects_of(released.iter().copied()).collect();
        // `now` is the catalog of the folder after the deletion of the manifests.
        let mut now = Catalog::of_manifests(archive, &mut cache).await?;
        if sweeps {
            now.list_objects(archive, 0).await?;
            unneeded.retain(|name| now.objects.contains_key(*name));
        }
        // A broken manifest may list any object, so no object counts as orphaned while one exists.
        let orphaned_before = if now.broken.is_empty() { now.bucket_time() - GRACE } else { i64::MIN };
        let latest = now.timelines().into_iter().filter(|timeline| timeline.is_latest);
        let newest_full_index = latest.map(|timeline| timeline.newest().full.index).min();
        let old = now.objects.values().filter(|object| {
            let is_past_grace = object.written < orphaned_before;
            let precedes_newest_fulls = first_index(&object.name) < newest_full_index;
            is_past_grace && precedes_newest_fulls || is_planted(Fault::PrunesPendingObjects)
        });
        unneeded.extend(old.map(|object| object.name.as_str()));
        // Two manifests can share an object only if their index ranges overlap.
        let may_share = |kept: &&CatalogEntry| {
            let overlaps = |one: &CatalogEntry| {
                one.manifest.full.index <= kept.name.last && kept.manifest.full.index <= one.name.last
            };
            sweeps || released.iter().copied().any(overlaps)
        };
        for needed in objects_of(now.entries.iter().filter(may_share)) {
            unneeded.remove(needed);
        }
        for part in now.tails.iter().flat_map(|tail| &tail.log) {
            unneeded.remove(part.name.as_str());
        }
        removed.delete(archive, unneeded.into_iter().map(str::to_owned).collect()).await;
        delete_tails(archive, &now, &mut removed).await?;
        // A failure is ignored, since the next run retries.
        let _ = archive.objects.end_stale_uploads(now.bucket_time() - GRACE).await;
        // Four kinds of files in `published` expire. A tombstone (`DELETED`) expires after the grace period,
        // if its manifest's marker is absent. A note of damage (`DAMAGED`) expires once no manifest lists the
        // damaged object. A note that asks the leader to read the folder again (`RECHECK`) expires after the
        // grace period. The note that a timeline has begun expires once a backup has reached the note's
        // revision, and the last manifest of the replaced timeline is gone.
        let is_expired = |(file, written): &(&String, &i64)| match file.strip_suffix(DELETED) {
            Some(marker) => !now.markers.contains_key(marker) && **written < orphaned_before,
            None if file.ends_with(DAMAGED) => {
                !objects_of(now.entries.iter()).any(|name| file.ends_with(&damage_note(name)))
            }
            None if file.starts_with(RECHECK) => **written < orphaned_before,
            None => parse_beginning(file).is_some_and(|(revision, after)| {
                let is_passed = now.entries.iter().any(|entry| entry.manifest.end().revision >= revision);
                is_passed && !now.written.contains_key(after)
            }),
        };
        let expired: Vec<String> =
            now.markers.iter().filter(is_expired).map(|(file, _)| format!("{PUBLISHED}/{file}")).collect();
        if !expired.is_empty() {
            // A tombstone or a note that stays does no harm.
            let _ = archive.objects.delete_all(&expired).await;
        }
        Ok(removed)
    }
}

/// Deletes the tails that continue no timeline. A tail is written after the manifest that it continues, so
/// such a tail cannot become useful later.
async fn delete_tails(archive: &Archive, catalog: &Catalog, removed: &mut Removed) -> Result<(), Error> {
    for file in
        catalog.markers.keys().filter(|file| TailNoteName::parse(file).is_some() && catalog.broken.is_empty())
    {
        if catalog.timelines().iter().flat_map(|timeline| &timeline.tails).any(|tail| tail.file == *file) {
            continue;
        }
        let increments = Tail::read(archive, file).await?.into_iter().flat_map(|tail| tail.log);
        if removed.delete(archive, increments.map(|part| part.name).collect()).await {
            // If the note cannot be deleted, the next run retries.
            let _ = archive.objects.delete(&format!("{PUBLISHED}/{file}")).await;
        }
    }
    Ok(())
}

/// What is known about the full backups on which a deletion relies.
#[derive(Default)]
struct Checks {
    intact: BTreeSet<String>,
    defects: Defects,
    /// The causes of the defects that reading has found.
    damage: Vec<String>,
}

impl Checks {
    /// Reads a full backup, unless it was read before.
    async fn is_intact(&mut self, archive: &Archive, full: &Full) -> Result<bool, Error> {
        if self.intact.contains(&full.name) {
            return Ok(true);
        }
        let why = match archive.check_full(full).await {
            Ok(()) => return Ok(self.intact.insert(full.name.clone())),
            Err(error) if error.is_missing() => format!("{} is missing", full.name),
            Err(error @ Error::Damaged { .. }) => {
                archive.note_damage(&full.name).await;
                error.to_string()
            }
            Err(error) => return Err(error),
        };
        self.damage.push(why.clone());
        self.defects.insert(full.name.clone(), why);
        Ok(false)
    }
}

/// For each surplus backup, the next full backup that is kept and not known to be unusable.
fn successors<'a>(timeline: &'a Timeline, surplus: &BTreeSet<String>, defects: &Defects) -> Vec<&'a Full> {
    let mut found = Vec::new();
    let mut follows_surplus = false;
    for Manifest { full, .. } in timeline.manifests() {
        if surplus.contains(&full.name) {
            follows_surplus = true;
        } else if !defects.contains_key(&full.name) && std::mem::take(&mut follows_surplus) {
            found.push(full);
        }
    }
    found
}

/// The ranges of a timeline that can be restored now, but not without these groups of manifests.
fn lost_without(
    timeline: &Timeline,
    groups: &BTreeSet<(Id, u64)>,
    defects: &Defects,
) -> Vec<(Option<Moment>, Option<Moment>)> {
    let mut rest = timeline.clone();
    rest.entries.retain(|entry| !groups.contains(&entry.name.group()));
    let before = timeline.ranges(defects);
    let after = rest.ranges(defects);
    // Pair the end of each remaining range with the beginning of the next. Such a hole is a loss if it has a
    // state that can be restored now.
    let ends = [None].into_iter().chain(after.iter().map(|(_, to)| Some(*to)));
    let begins = after.iter().map(|(from, _)| Some(*from)).chain([None]);
    let has_states = |(end, begin): &(Option<Moment>, Option<Moment>)| {
        before.iter().any(|(from, to)| {
            let first = end.map_or(from.index, |end| from.index.max(end.index + 1));
            first <= to.index && begin.is_none_or(|begin| first < begin.index)
        })
    };
    ends.zip(begins).filter(has_states).collect()
}

/// The backups of a timeline whose full backup is usable, each with its age. Only these count for a
/// retention. The states of an unusable backup are restored from the backup before it, which therefore gets
/// the younger age.
fn usable<'a>(timeline: &'a Timeline, defects: &Defects) -> Vec<(&'a Manifest, i64)> {
    let uptime = Uptime::of(timeline);
    let mut found = Vec::new();
    for manifest in timeline.manifests() {
        let age = uptime.since(manifest);
        if !defects.contains_key(&manifest.full.name) {
            found.push((manifest, age));
        } else if let Some((_, before)) = found.last_mut() {
            *before = age.min(*before);
        }
    }
    found
}

/// The seconds for which the cluster has run since an earlier timeline: in `own`, and in those between them.
pub(crate) fn uptime_after(earlier: &Timeline, timelines: &[Timeline], own: &Timeline) -> i64 {
    let later = timelines.iter().skip_while(|one| one.id != earlier.id).skip(1);
    let between = later.filter(|one| !one.is_latest && !one.is_retired);
    between.chain([own]).map(|one| Uptime::of(one).total()).sum()
}

/// The full backups of a timeline that the cluster's retention no longer keeps, whatever has happened to
/// their objects. The set is empty if no retention is recorded.
pub(crate) fn expired(timeline: &Timeline, timelines: &[Timeline]) -> BTreeSet<String> {
    let own = timelines.iter().rfind(|own| own.is_latest && !timeline.is_latest);
    let later = own.map(|own| (own, uptime_after(timeline, timelines, own)));
    let retention = own.unwrap_or(timeline).retention();
    retention.map(|retention| surplus_of(timeline, later, retention, &Defects::new())).unwrap_or_default()
}

/// The full backups of a timeline that are not kept, given the timeline that has replaced it and the uptime
/// since.
fn surplus_of(
    timeline: &Timeline,
    later: Option<(&Timeline, i64)>,
    retention: Retention,
    defects: &Defects,
) -> BTreeSet<String> {
    let since = later.map_or(0, |(_, uptime)| uptime);
    let (own, ages): (Vec<_>, Vec<_>) = usable(timeline, defects).into_iter().unzip();
    let dated = |one: &Manifest, age| Dated {
        time: one.full.time,
        age,
        is_counted: one.uptime.is_some(),
        is_extra: one.full.is_extra,
    };
    let earlier = own.iter().zip(ages).map(|(one, age)| dated(one, age + since));
    let later =
        later.into_iter().flat_map(|(later, _)| usable(later, defects)).map(|(one, age)| dated(one, age));
    let backups: Vec<Dated> = earlier.chain(later).collect();
    // The last usable backup of `timeline` stays, and the positions after it belong to the later timeline.
    let surplus = retention.surplus(&backups).into_iter().filter(|at| at + 1 < own.len());
    let mut surplus: BTreeSet<String> = surplus.map(|at| own[at].full.name.clone()).collect();
    // All backups before the oldest retained one are surplus, including unusable ones.
    let oldest = own.iter().find(|one| !surplus.contains(&one.full.name)).map(|one| one.full.index);
    surplus.extend(
        timeline.manifests().filter(|one| Some(one.full.index) < oldest).map(|one| one.full.name.clone()),
    );
    // The backups that lead to the newest state are always kept.
    let last = timeline.furthest().end().index;
    for one in
        timeline.manifests().rfind(|one| one.end().index == last).into_iter().chain([timeline.newest()])
    {
        surplus.remove(&one.full.name);
    }
    surplus
}

fn objects_of<'a>(entries: impl Iterator<Item = &'a CatalogEntry>) -> impl Iterator<Item = &'a str> {
    entries.flat_map(|entry| entry.manifest.objects()).map(|(name, _)| name)
}

/// Deletes manifests, each after its marker.
///
/// A marker that is not there yet may still arrive, and its deleted manifest would then be reported as lost.
/// So a manifest without a marker is deleted only after a *tombstone* was written, a file that records that
/// the deletion is intended.
pub(crate) async fn delete_manifests(
    archive: &Archive,
    catalog: &Catalog,
    wanted: &[&ManifestName],
) -> Removed {
    let mut names = Vec::new();
    // The error of a tombstone that could not be written.
    let mut tombstone_error = None;
    for &name in wanted {
        let tombstone = format!("{}{DELETED}", name.file);
        if !name.is_legacy
            && [&name.file, &tombstone].iter().all(|file| !catalog.markers.contains_key(*file))
            && let Err(error) = archive.objects.put(&format!("{PUBLISHED}/{tombstone}"), Vec::new()).await
        {
            // The other manifests are still deleted, since the write may have failed because the bucket is
            // full.
            tombstone_error = Some(error);
            continue;
        }
        names.push(name);
    }
    let markers = |suffix: &str| -> Vec<String> {
        let files = names.iter().map(|name| format!("{}{suffix}", name.file));
        files
            .filter(|file| catalog.markers.contains_key(file))
            .map(|file| format!("{PUBLISHED}/{file}"))
            .collect()
    };
    // The deleted markers are collected separately, since only manifests are reported as removed.
    let mut unmarked = Removed::default();
    let mut removed = Removed::default();
    if !unmarked.delete(archive, markers("")).await {
        return Removed { names: Vec::new(), ..unmarked };
    }
    if removed.delete(archive, names.iter().map(|name| name.path()).collect()).await {
        // A marker of retirement has no effect without its manifest, so it is deleted too.
        unmarked.delete(archive, markers(RETIRED)).await;
    }
    Removed { refused: removed.refused.or(tombstone_error), ..removed }
}

/// Marks a timeline as retired, so that a restore selects it only with `--timeline`, and it blocks no empty
/// start. Nothing is deleted, and the mark has no effect once the timeline is written again.
///
/// Unless the timeline's leader has recorded its stop, this first waits as long as a running leader needs to
/// write again. `on_wait` is called with the seconds of that wait.
///
/// # Errors
/// There is no such timeline, its cluster is running, or the bucket failed.
pub async fn retire(archive: &Archive, id: Id, on_wait: impl FnOnce(i64)) -> Result<(), Error> {
    let catalog = Catalog::load(archive).await?;
    let timelines = catalog.timelines();
    let timeline = choose(&catalog, &timelines, Wanted { timeline: Some(id), until: Until::Newest })?;
    if !timeline.newest().closed {
        on_wait(HEARTBEAT);
        if is_written_again(archive, &timeline.end.name).await? {
            return Err(Error::Settings(format!(
                "nothing was retired: the cluster of timeline {id} is running, and has just written a \
                 backup. If that cluster is the unwanted copy, stop it and retry. If it is the original, \
                 retire the copy's timeline instead, which the original reports at /readyz?verbose"
            )));
        }
    }
    let broken =
        catalog.broken_heads().map(|(name, _)| name).filter(|name| name.writer == timeline.end.name.writer);
    for name in broken.chain([&timeline.end.name]) {
        archive.objects.put(&format!("{PUBLISHED}/{}{RETIRED}", name.file), Vec::new()).await?;
    }
    Ok(())
}
