//! Deletes backups. These rules keep it from deleting what a kept moment needs, whatever runs at the same time:
//!
//! - The newest backup of a life is never pruned, so neither is what a writer adds to.
//! - A backup is deleted only after the next full backup that is kept was read. If that is damaged, its moments need the older one.
//! - Age is the time for which the cluster has run since, so a clock that jumps ahead expires nothing.
//! - A life that another cluster may still write is left alone.
//! - Manifests are deleted first. Then the folder is read again, and only objects that no manifest lists are deleted.
//! - An object that no deleted manifest listed may be waiting for its manifest. It is deleted only after a day.

use std::collections::BTreeSet;

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog, DAMAGED, DELETED, Entry, RETIRED, damage_note, parse_beginning};
use crate::error::Error;
use crate::life::{Defects, Life};
use crate::manifest::{Full, Id, Manifest, Name, PUBLISHED};
use crate::moment::Moment;
use crate::planted::{Fault, is_planted};
use crate::retention::Retention;
use crate::search::{HEARTBEAT, Until, Wanted, choose};
use crate::times::Uptime;

/// How long objects without a manifest, tombstones, and lives that were replaced are left alone.
const GRACE: i64 = 86_400;

/// The result of a deletion.
#[derive(Debug, Default)]
pub struct Removed {
    /// The deleted objects.
    pub names: Vec<String>,
    /// Why the bucket has kept others. That is no failure, since a bucket may lock objects for a time.
    pub refused: Option<Error>,
}

/// The backups that a retention does not keep.
#[derive(Debug)]
pub struct Surplus {
    catalog: Catalog,
    /// The names of their full backups.
    pub fulls: Vec<String>,
    /// The groups of their manifests.
    groups: BTreeSet<(Id, u64)>,
    /// The damaged or missing full backups that were met, with the cause.
    pub damage: Vec<String>,
    /// For [`Surplus::named`]: the states between which nothing can be restored afterwards, although it can now. None stands for
    /// the beginning or the end of the life.
    pub lost: Vec<(Option<Moment>, Option<Moment>)>,
}

impl Surplus {
    /// Applies a retention to a life, by default the latest one, and to the lives that were replaced more than a day ago.
    ///
    /// # Errors
    /// The bucket failed, or it is not clear which life is meant.
    pub async fn of(archive: &Archive, life: Option<Id>, retention: Retention) -> Result<Surplus, Error> {
        let catalog = Catalog::load(archive).await?;
        let lives = catalog.lives();
        let own = choose(&catalog, &lives, Wanted { life, until: Until::Newest })?;
        let (mut fulls, mut groups) = (Vec::new(), BTreeSet::new());
        let (now, mut checks) = (catalog.bucket_time(), Checks::default());
        let is_ended = |life: &&Life| {
            let written = catalog.written.get(&life.end.name.file);
            !life.is_latest && written.is_some_and(|written| now - written > GRACE)
        };
        let earlier = lives.iter().filter(|life| own.is_latest && life.id != own.id).filter(is_ended);
        for life in earlier.chain([own]) {
            let later = Some(own).filter(|own| own.id != life.id);
            // Branches of a life share their older backups.
            let others =
                lives.iter().filter(|other| other.id != life.id && (other.is_latest || other.id == own.id));
            let shared: BTreeSet<&str> =
                others.flat_map(Life::manifests).map(|one| one.full.name.as_str()).collect();
            checks.defects.extend([life, own].iter().flat_map(|life| catalog.defects(life)));
            let is_surplus = loop {
                let surplus = surplus_of(life, later, retention, &checks.defects);
                let mut is_intact = true;
                for full in successors(life, &surplus, &checks.defects) {
                    is_intact &= checks.is_intact(archive, full).await?;
                }
                if is_intact {
                    break surplus;
                }
            };
            let surplus =
                life.entries.iter().filter(|entry| !shared.contains(entry.manifest.full.name.as_str()));
            for entry in surplus.filter(|entry| is_surplus.contains(&entry.manifest.full.name)) {
                fulls.push(entry.manifest.full.name.clone());
                groups.insert(entry.name.group());
            }
            // A broken manifest stays as evidence until it is older than all that is kept.
            let oldest =
                life.manifests().find(|one| !is_surplus.contains(&one.full.name)).map(|one| one.full.index);
            let is_old = |name: &&Name| {
                name.life == life.end.name.life && life.end.follows(name) && Some(name.full) < oldest
            };
            groups.extend(catalog.broken.iter().map(|(name, _)| name).filter(is_old).map(Name::group));
        }
        fulls.dedup();
        Ok(Surplus { catalog, fulls, groups, damage: checks.damage, lost: Vec::new() })
    }

    /// Selects one full backup by its name, with or without the folder. It reads that backup and the next one: if either is
    /// damaged, the increments of one are needed to restore moments of the other.
    ///
    /// # Errors
    /// There is no such backup, or the bucket failed.
    pub async fn named(archive: &Archive, name: &str) -> Result<Surplus, Error> {
        let catalog = Catalog::load(archive).await?;
        let is_meant = |entry: &&Entry| {
            let full = &entry.manifest.full.name;
            full == name || full.rsplit('/').next() == Some(name)
        };
        let mut groups: BTreeSet<_> =
            catalog.entries.iter().filter(is_meant).map(|entry| entry.name.group()).collect();
        // A broken manifest does not tell its full backup, so it is deleted by its own name.
        let broken = catalog.broken.iter().map(|(broken, _)| broken);
        groups.extend(broken.filter(|broken| broken.file == name || broken.path() == name).map(Name::group));
        if groups.is_empty() {
            return Err(Error::Settings(format!("there is no full backup {name:?}")));
        }
        let (mut checks, mut lost) = (Checks::default(), Vec::new());
        for life in catalog.lives() {
            let Some(named) = life.entries.iter().find(is_meant) else { continue };
            let fulls = life.manifests().map(|manifest| &manifest.full);
            for full in fulls.skip_while(|full| full.name != named.manifest.full.name).take(2) {
                checks.is_intact(archive, full).await?;
            }
            let defects: Defects = catalog.defects(&life).into_iter().chain(checks.defects.clone()).collect();
            let mut rest = life.clone();
            rest.entries.retain(|entry| !groups.contains(&entry.name.group()));
            lost.extend(lost_between(&life.ranges(&defects), &rest.ranges(&defects)));
        }
        Ok(Surplus { catalog, fulls: vec![name.to_owned()], groups, damage: checks.damage, lost })
    }

    /// Deletes the backups with all that only they need, and old objects that belong to no backup.
    ///
    /// # Errors
    /// The bucket cannot be read.
    pub async fn delete(self, archive: &Archive) -> Result<Removed, Error> {
        let Surplus { catalog, groups, .. } = self;
        let names: Vec<&Name> = catalog.names.iter().filter(|name| groups.contains(&name.group())).collect();
        let mut removed = delete_manifests(archive, &catalog, &names).await;
        let released =
            objects_of(catalog.entries.iter().filter(|entry| groups.contains(&entry.name.group())));
        let now = Catalog::load(archive).await?;
        let needed = objects_of(now.entries.iter());
        // What a broken manifest lists is not known.
        let orphaned_before = if now.broken.is_empty() { now.bucket_time() - GRACE } else { i64::MIN };
        let unneeded = now.objects.values().filter(|object| {
            let name = object.name.as_str();
            let is_orphan = object.written < orphaned_before || is_planted(Fault::PrunesPendingObjects);
            !needed.contains(name) && (released.contains(name) || is_orphan)
        });
        let unneeded: Vec<String> = unneeded.map(|object| object.name.clone()).collect();
        let (names, refused) = archive.objects.delete_all(&unneeded).await;
        removed.names.extend(names);
        removed.refused = removed.refused.or(refused);
        let notes: BTreeSet<String> = needed.iter().map(|name| damage_note(name)).collect();
        let is_expired = |(file, written): &(&String, &i64)| match file.strip_suffix(DELETED) {
            Some(marker) => !now.markers.contains_key(marker) && **written < orphaned_before,
            None if file.ends_with(DAMAGED) => !notes.contains(*file),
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
fn successors<'a>(life: &'a Life, surplus: &BTreeSet<String>, defects: &Defects) -> Vec<&'a Full> {
    let (mut found, mut follows_surplus) = (Vec::new(), false);
    for Manifest { full, .. } in life.manifests() {
        if surplus.contains(&full.name) {
            follows_surplus = true;
        } else if !defects.contains_key(&full.name) && std::mem::take(&mut follows_surplus) {
            found.push(full);
        }
    }
    found
}

/// The gaps between the ranges `after` that have states of the ranges `before`.
fn lost_between(
    before: &[(Moment, Moment)],
    after: &[(Moment, Moment)],
) -> Vec<(Option<Moment>, Option<Moment>)> {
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

/// The backups of a life whose full backup is usable, each with its age. Only these count for a retention. The moments of an
/// unusable one belong to the backup before it.
fn usable<'a>(life: &'a Life, defects: &Defects) -> Vec<(&'a Manifest, i64)> {
    let (uptime, mut found) = (Uptime::of(life), Vec::new());
    for manifest in life.manifests() {
        let age = uptime.after(manifest.end().index);
        if !defects.contains_key(&manifest.full.name) {
            found.push((manifest, age));
        } else if let Some((_, before)) = found.last_mut() {
            *before = age.min(*before);
        }
    }
    found
}

/// The full backups of a life that are not kept, given the life that has replaced it.
fn surplus_of(
    life: &Life,
    later: Option<&Life>,
    retention: Retention,
    defects: &Defects,
) -> BTreeSet<String> {
    let since = later.map_or(0, |later| Uptime::of(later).after(0));
    let (own, ages): (Vec<_>, Vec<_>) = usable(life, defects).into_iter().unzip();
    let earlier = own.iter().zip(ages).map(|(one, age)| (one.full.time, age + since));
    let later =
        later.into_iter().flat_map(|later| usable(later, defects)).map(|(one, age)| (one.full.time, age));
    let backups: Vec<(i64, i64)> = earlier.chain(later).collect();
    let surplus = retention.surplus(&backups).into_iter().filter(|at| at + 1 < own.len());
    let mut surplus: BTreeSet<String> = surplus.map(|at| own[at].full.name.clone()).collect();
    let oldest = own.iter().find(|one| !surplus.contains(&one.full.name)).map(|one| one.full.index);
    surplus.extend(
        life.manifests().filter(|one| Some(one.full.index) < oldest).map(|one| one.full.name.clone()),
    );
    // These lead to the newest state.
    let last = life.last().index;
    for one in life.manifests().rfind(|one| one.end().index == last).into_iter().chain([life.newest()]) {
        surplus.remove(&one.full.name);
    }
    surplus
}

fn objects_of<'a>(entries: impl Iterator<Item = &'a Entry>) -> BTreeSet<&'a str> {
    entries.flat_map(|entry| entry.manifest.objects()).map(|(name, _)| name).collect()
}

/// Deletes manifests after their markers.
///
/// A marker that is not there yet may still arrive, and would then report its manifest as lost. So such a manifest is deleted
/// only after a tombstone was written.
pub(crate) async fn delete_manifests(archive: &Archive, catalog: &Catalog, wanted: &[&Name]) -> Removed {
    let (mut names, mut unwritten) = (Vec::new(), None);
    for &name in wanted {
        let tombstone = format!("{}{DELETED}", name.file);
        if !name.is_legacy
            && [&name.file, &tombstone].iter().all(|file| !catalog.markers.contains_key(*file))
            && let Err(error) = archive.objects.put(&format!("{PUBLISHED}/{tombstone}"), Vec::new()).await
        {
            // The others are deleted all the same, since the bucket may be full.
            unwritten = Some(error);
            continue;
        }
        names.push(name);
    }
    if names.is_empty() {
        return Removed { names: Vec::new(), refused: unwritten };
    }
    let markers = |suffix: &str| -> Vec<String> {
        let files = names.iter().map(|name| format!("{}{suffix}", name.file));
        files
            .filter(|file| catalog.markers.contains_key(file))
            .map(|file| format!("{PUBLISHED}/{file}"))
            .collect()
    };
    let (_, refused) = archive.objects.delete_all(&markers("")).await;
    if refused.is_some() {
        return Removed { names: Vec::new(), refused };
    }
    let (names, refused) =
        archive.objects.delete_all(&names.iter().map(|name| name.path()).collect::<Vec<_>>()).await;
    let retired = markers(RETIRED);
    if refused.is_none() && !retired.is_empty() {
        // Such a marker has no effect without its manifest.
        let _ = archive.objects.delete_all(&retired).await;
    }
    Removed { names, refused: refused.or(unwritten) }
}

/// Marks a life as ended, so that it no longer competes with the latest one. Nothing is deleted, and the mark has no effect once
/// the life is written again.
///
/// Unless its leader has recorded that it stopped, this first waits for the time in which a running one writes again. `on_wait` is
/// then called with these seconds.
///
/// # Errors
/// There is no such life, it is the only latest one, its cluster is running, or the bucket failed.
pub async fn retire(archive: &Archive, id: Id, on_wait: impl FnOnce(i64)) -> Result<(), Error> {
    let catalog = Catalog::load(archive).await?;
    let lives = catalog.lives();
    let life = choose(&catalog, &lives, Wanted { life: Some(id), until: Until::Newest })?;
    if !lives.iter().any(|other| other.is_latest && other.id != life.id) {
        return Err(Error::Settings(format!(
            "{id} is the only latest life, so a restore already selects it"
        )));
    }
    if !life.newest().closed {
        on_wait(HEARTBEAT);
        if is_written_again(archive, &life.end.name).await? {
            return Err(Error::Settings(format!(
                "nothing was retired: the cluster of life {id} is running, and has just written a backup. If it is the copy, stop it \
                 first. If it is the original, retire the life that its /readyz?verbose reports"
            )));
        }
    }
    let broken =
        catalog.broken_heads().map(|(name, _)| name).filter(|name| name.writer == life.end.name.writer);
    for name in broken.chain([&life.end.name]) {
        archive.objects.put(&format!("{PUBLISHED}/{}{RETIRED}", name.file), Vec::new()).await?;
    }
    Ok(())
}

/// Whether a manifest continues the life after `end` within the time that a running leader needs for that.
async fn is_written_again(archive: &Archive, end: &Name) -> Result<bool, Error> {
    let mut cache = Cache::new();
    for _ in 0..HEARTBEAT {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        let catalog = Catalog::of_manifests(archive, &mut cache).await?;
        if catalog.entries.iter().any(|entry| entry.name.life == end.life && entry.follows(end)) {
            return Ok(true);
        }
    }
    Ok(false)
}
