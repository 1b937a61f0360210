//! What a cluster that is about to begin, or has begun empty, needs to know about the backups that were there before it.

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog};
use crate::error::Error;
use crate::manifest::{FULLS, Id, LOGS};
use crate::objects::Objects;
use crate::prune::is_written_again;
use crate::seal::Keys;
use crate::search::HEARTBEAT;
use crate::session::IDLE_HEARTBEAT;
use crate::timeline::Timeline;
use crate::{time_text, unix_time};

/// Whether any cluster has a backup below this folder.
///
/// # Errors
/// The folder cannot be read, or has only the remains of backups.
pub async fn has_backups(root: &Objects) -> Result<bool, Error> {
    for archive in Archive::all(root, &Keys::default()).await? {
        let catalog = Catalog::of_manifests(&archive, &mut Cache::new()).await?;
        let has = async |folder| archive.objects.list(folder).await.map(|objects| !objects.is_empty());
        if !catalog.names.is_empty() {
            return Ok(true);
        }
        if has(FULLS).await? || has(LOGS).await? {
            return Err(Error::NotCovered(format!(
                "the folder {:016x} has backups, but no manifest",
                archive.cluster
            )));
        }
    }
    Ok(false)
}

/// Whether a running cluster writes these backups. `on_wait` is called with the most seconds that this takes, if it has to wait.
///
/// # Errors
/// The bucket failed.
pub async fn is_written(archive: &Archive, on_wait: impl FnOnce(i64)) -> Result<bool, Error> {
    let before = Catalog::of_manifests(archive, &mut Cache::new()).await?;
    let may_run = |timeline: &Timeline| {
        let is_recent = unix_time() - before.written_at(timeline) < IDLE_HEARTBEAT + HEARTBEAT;
        timeline.is_latest && !timeline.newest().closed && is_recent
    };
    let Some(timeline) = before.timelines().into_iter().rfind(may_run) else { return Ok(false) };
    on_wait(HEARTBEAT);
    is_written_again(archive, &timeline.end.name).await
}

/// A warning if the timeline `own` of `cluster` does not continue the last one that had ended before it. Revisions show that: a
/// timeline that only follows a gap begins at no lower revision than its predecessor's last.
///
/// # Errors
/// The bucket failed.
pub async fn unrestored(root: &Objects, cluster: u64, own: Id) -> Result<Option<String>, Error> {
    let load = async |archive: &Archive| Catalog::of_manifests(archive, &mut Cache::new()).await;
    let catalog = load(&Archive::of(root, cluster, Keys::default())).await?;
    let founded = catalog.timelines().into_iter().find(|one| one.id == own && one.newest().parent.is_none());
    let Some(founded) = founded else { return Ok(None) };
    let (begin, _) = founded.extent();
    // Once its first backup is pruned, a neighbour that has stopped since would look like a predecessor.
    let knows_beginning = founded.manifests().next().is_some_and(|first| {
        first.uptime.is_some_and(|uptime| uptime <= first.end().time - begin.time + HEARTBEAT)
    });
    let mut older = Vec::new();
    for archive in Archive::all(root, &Keys::default()).await? {
        let is_own = archive.cluster == cluster;
        let catalog = if is_own { &catalog } else { &load(&archive).await? };
        let mut timelines = catalog.timelines();
        if is_own {
            timelines =
                timelines.into_iter().take_while(|one| one.id != own).filter(|one| !one.is_latest).collect();
        } else if !knows_beginning
            || timelines.iter().any(|one| catalog.written_at(one) > begin.time)
            || is_written(&archive, drop).await?
        {
            // That cluster only shares the URL.
            continue;
        }
        let ahead = timelines.iter().filter(|one| one.last().revision > begin.revision);
        older.extend(
            ahead.map(|one| (catalog.written_at(one), archive.cluster, one.id, one.last(), one.is_retired)),
        );
    }
    let Some((_, other, id, end, false)) = older.into_iter().max_by_key(|(written, ..)| *written) else {
        return Ok(None);
    };
    let dismiss = match other == cluster {
        true => format!("run `cairn backup retire {id}`"),
        false => format!("move the folder {other:016x} out of --backup-url"),
    };
    Ok(Some(format!(
        "This cluster began without the data of older backups, which reach revision {} at {}. To get them back, restore the \
         cluster with `cairn restore --timeline {id}`. If they are not needed, {dismiss}.",
        end.revision,
        time_text(end.time)
    )))
}
