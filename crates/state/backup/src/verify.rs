//! Checks backups by restoring them.

use std::collections::BTreeSet;
use std::path::Path;

use mvcc::HashKv;
use time_index::time_text;

use crate::archive::Archive;
use crate::budget::Budget;
use crate::catalog::{Catalog, damage_note};
use crate::error::Error;
use crate::manifest::{Id, Manifest, PUBLISHED};
use crate::planted::{Fault, is_planted};
use crate::prune::expired;
use crate::replay::{Progress, Replay, cannot_write};
use crate::search::{Until, Wanted, choose, find};
use crate::timeline::Target;

/// The result of [`verify`].
#[derive(Debug, Default)]
pub struct Verified {
    /// One line for each backup that was restored.
    pub lines: Vec<String>,
    /// What is damaged or missing.
    pub problems: Vec<String>,
}

/// Restores full backups with all their increments. Each full backup is compared with the state that results
/// from the previous full backup and its increments.
///
/// By default, the newest two full backups of each latest timeline are restored. With `all`, every backup of
/// every timeline is. `timeline` restricts the check to one timeline. For the other backups that the
/// retention keeps, only the existence of their objects is checked.
///
/// # Errors
/// The bucket or the disk failed, or a key is missing. Damage is no error, but a part of the result.
pub async fn verify(
    archive: &Archive,
    (timeline, all): (Option<Id>, bool),
    scratch: &Path,
    progress: Progress<'_>,
) -> Result<Verified, Error> {
    let all = all && !is_planted(Fault::VerifiesOnlyNewest);
    let catalog = Catalog::load(archive).await?;
    let mut timelines = catalog.timelines();
    if timeline.is_some() || timelines.iter().all(|timeline| !timeline.is_latest) {
        timelines = vec![choose(&catalog, &timelines, Wanted { timeline, until: Until::Newest })?.clone()];
    } else {
        timelines.retain(|timeline| all || timeline.is_latest);
    }
    let mut verified = Verified::default();
    let mut restored = BTreeSet::new();
    verified.problems.extend(catalog.broken_manifests().map(str::to_owned));
    for timeline in &timelines {
        // If an increment is in no manifest, its manifest is either lost or about to be written. `find` waits
        // for the manifest, and fails if it does not arrive.
        if catalog.unlisted(timeline).is_some() {
            match find(archive, Wanted { timeline: Some(timeline.id), until: Until::Newest }).await {
                Ok(_) => {}
                Err(Error::NotCovered(why)) => verified.problems.push(why),
                Err(error) => return Err(error),
            }
        }
        let manifests: Vec<&Manifest> = timeline.manifests().collect();
        let from = if all { 0 } else { manifests.len().saturating_sub(2) };
        // The hash that the previous backup and its increments have given for the next full backup.
        let mut expected = None;
        for (at, manifest) in manifests.iter().enumerate().skip(from) {
            restored.insert(&manifest.full.name);
            // The catalog joins each segment with the manifest that lists the earlier increments. If a
            // manifest is still not whole, that earlier manifest is lost or was just pruned.
            if !manifest.is_whole() {
                if !was_pruned(archive, Some(&manifest.full.name)).await? {
                    verified.problems.push(manifest.loss());
                }
                expected = None;
                continue;
            }
            let next = manifests.get(at + 1).copied();
            let manifest = &timeline.with_tail(manifest);
            match check(archive, (manifest, next), expected.take(), scratch, &mut verified.lines, progress)
                .await
            {
                Ok(hash) => {
                    expected = hash;
                    // All objects were read without an error, so remove any notes that report them as
                    // damaged.
                    let notes = manifest.objects().map(|(name, _)| damage_note(name));
                    for note in notes.filter(|note| catalog.markers.contains_key(note)) {
                        // The caller may have no permission to delete.
                        let _ = archive.objects.delete(&format!("{PUBLISHED}/{note}")).await;
                    }
                }
                Err(error) if error.is_missing() && was_pruned(archive, error.object()).await? => {}
                Err(error) if error.object().is_some() => {
                    if let Error::Damaged { name, .. } = &error {
                        archive.note_damage(name).await;
                    }
                    verified.problems.push(error.to_string());
                }
                Err(error) => return Err(error),
            }
        }
    }
    verified.problems.dedup();
    let (others, mut losses) = list_others(&catalog, timeline, &restored);
    if !losses.is_empty() {
        // Pruning may have deleted the objects after their manifests were read, so list again.
        let (_, lasting) = list_others(&Catalog::load(archive).await?, timeline, &restored);
        losses.retain(|loss| lasting.contains(loss));
    }
    verified.problems.extend(losses);
    if others > 0 {
        let count = restored.len();
        let total = restored.len() + others;
        let scope = format!(
            "restored {count} of {total} full backups, and only looked for the files of the others; --all restores \
             each one"
        );
        verified.lines.insert(0, scope);
    }
    Ok(verified)
}

/// Checks that the catalog lists all objects of the backups that the retention keeps and that are not in
/// `restored`. Returns their number, and a message for each one that lacks an object. Expired backups are
/// skipped, since a bucket's lifecycle rule may have removed them.
fn list_others(
    catalog: &Catalog,
    only: Option<Id>,
    restored: &BTreeSet<&String>,
) -> (usize, BTreeSet<String>) {
    let timelines = catalog.timelines();
    let mut kept = BTreeSet::new();
    let mut losses = BTreeSet::new();
    for timeline in timelines.iter().filter(|one| only.map_or(!one.is_retired, |id| one.id == id)) {
        let expired = expired(timeline, &timelines);
        for manifest in timeline.manifests() {
            let name = &manifest.full.name;
            if restored.contains(name) || expired.contains(name) {
                continue;
            }
            kept.insert(name);
            let defects = manifest.objects().filter_map(|object| catalog.known_defect(object));
            let first = defects.chain((!manifest.is_whole()).then(|| manifest.loss())).next();
            losses.extend(first.map(|why| {
                format!(
                    "{why}, although the retention keeps that backup. If it cannot be put back, run `cairn \
                     backup delete {name}`"
                )
            }));
        }
    }
    (kept.len(), losses)
}

/// Restores `manifest`, whose full backup must have the hash `expected`. Returns the hash that the full
/// backup of `next` must have, if the increments reach that far.
async fn check(
    archive: &Archive,
    (manifest, next): (&Manifest, Option<&Manifest>),
    expected: Option<HashKv>,
    scratch: &Path,
    lines: &mut Vec<String>,
    progress: Progress<'_>,
) -> Result<Option<HashKv>, Error> {
    let name = &manifest.full.name;
    let end = manifest.end();
    let work = tempfile::tempdir_in(scratch).map_err(cannot_write(scratch))?;
    let mut replay =
        Replay::download(archive, &manifest.full, work.path(), Budget::Unlimited, progress).await?;
    if expected.is_some() && expected != Some(replay.hash()?) {
        return Err(Error::damaged(
            name,
            "this full backup differs from the state that the previous full backup and its incremental \
             backups give",
        ));
    }
    let mut reached = None;
    if let Some(next) = next.filter(|next| next.full.index <= end.index) {
        replay
            .follow(archive, &manifest.log, Target::Entry(next.full.index), |entry| entry, progress)
            .await?;
        reached = Some((&next.full.name, replay.hash()?));
    }
    replay.follow(archive, &manifest.log, Target::Entry(end.index), |entry| entry, progress).await?;
    let time = time_text(end.time);
    let revision = end.revision;
    lines.push(match &reached {
        Some((next, hash)) => {
            format!("{name} and its incremental backups give the same state as {next}: hash {}", hash.hash)
        }
        None => format!(
            "{name} can be restored up to the state of {time}, revision {revision}: hash {}",
            replay.hash()?.hash
        ),
    });
    if let (Some(next), None) = (next, &reached) {
        lines.push(format!(
            "the backups have a gap: no point in time between {time} and {} can be restored",
            time_text(next.full.time)
        ));
    }
    Ok(reached.map(|(_, hash)| hash))
}

/// Reloads the catalog, and returns whether no manifest and no tail lists `object` any longer.
async fn was_pruned(archive: &Archive, object: Option<&str>) -> Result<bool, Error> {
    let catalog = Catalog::load(archive).await?;
    let listed = catalog.entries.iter().flat_map(|entry| entry.manifest.objects());
    let tails = catalog.tails.iter().flat_map(|tail| &tail.log).map(|part| part.name.as_str());
    Ok(listed.map(|(name, _)| name).chain(tails).all(|name| Some(name) != object))
}
