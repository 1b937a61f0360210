//! Warns a cluster that has begun empty of the backups that were there before it.

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog};
use crate::error::Error;
use crate::liveness::await_sign;
use crate::manifest::Id;
use crate::objects::Objects;
use crate::seal::Keys;
use crate::search::HEARTBEAT;
use crate::time_text;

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
            || timelines.iter().any(|one| one.last().time > begin.time)
            || await_sign(&archive, catalog, drop).await?.is_some()
        {
            // That cluster only shares the URL.
            continue;
        }
        let ahead = timelines.iter().filter(|one| one.last().revision > begin.revision);
        older.extend(ahead.map(|one| (one.last().time, archive.cluster, one.id, one.last(), one.is_retired)));
    }
    let Some((_, other, id, end, false)) = older.into_iter().max_by_key(|(time, ..)| *time) else {
        return Ok(None);
    };
    let dismiss = match other == cluster {
        true => format!("run `cairn backup retire {id}`"),
        false => format!("move the directory {other:016x} out of the backup location"),
    };
    Ok(Some(format!(
        "This cluster started without the data of older backups at its --backup-url, which end with \
         revision {} at {}. To get that data back, restore the cluster with `cairn restore --timeline \
         {id}`. If the data is not needed, {dismiss}.",
        end.revision,
        time_text(end.time)
    )))
}
