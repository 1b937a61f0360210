//! Warns a cluster that has started empty if its `--backup-url` has older backups, whose data the operator
//! may have meant to restore.

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog};
use crate::encryption::Keys;
use crate::error::Error;
use crate::liveness::await_sign;
use crate::manifest::Id;
use crate::objects::Objects;
use crate::search::HEARTBEAT;
use crate::{Moment, time_text};

/// Older backups whose data a cluster lacks.
#[derive(Clone, Debug)]
pub struct Unrestored {
    /// The message for the operator: where the older backups end, and how to restore or dismiss them.
    pub text: String,
    /// Whether the backups are known to be this cluster's own, and to have been omitted by accident.
    pub is_own: bool,
}

/// Returns older backups whose data the timeline `own` of `cluster` lacks.
///
/// If the manifests of `own` record timelines as unrestored, the result describes the first of them.
/// Otherwise, and only if no operator chose the empty start
/// ([`is_unchosen`](crate::DataOrigin::is_unchosen)), it describes the last timeline that ended before `own`
/// began, at a higher revision than the first of `own`. That drop of the revision shows an empty start, since
/// a timeline that merely continues another one after a gap never begins at a lower revision.
///
/// # Errors
/// The bucket failed.
pub async fn unrestored(
    root: &Objects,
    cluster: u64,
    own: Id,
    is_unchosen: bool,
) -> Result<Option<Unrestored>, Error> {
    let load = async |archive: &Archive| Catalog::of_manifests(archive, &mut Cache::new()).await;
    let catalog = load(&Archive::of(root, cluster, Keys::default())).await?;
    let timelines = catalog.timelines();
    let Some(own_timeline) = timelines.iter().find(|one| one.id == own) else { return Ok(None) };
    // `left_out` returns the timelines that the manifests record as unrestored, unless they are retired.
    if let Some(older) = own_timeline.left_out(&timelines).first() {
        return Ok(Some(describe(older.id, older.last(), true, None)));
    }
    // A timeline with a parent has continued or restored another one, and so has not started empty.
    if !is_unchosen || own_timeline.newest().parent.is_some() {
        return Ok(None);
    }
    let (begin, _) = own_timeline.extent();
    // `begin` is the true beginning of `own` only until its first backup is pruned. With a later `begin`, an
    // unrelated cluster that ran beside this one and has stopped since would look like a predecessor. Nothing
    // was pruned if the oldest remaining manifest covers the cluster's whole uptime, with a tolerance of
    // `HEARTBEAT`, the seconds between two manifests.
    let knows_beginning = own_timeline.manifests().next().is_some_and(|first| {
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
            // The other cluster is no predecessor, and only shares the URL. Either it may have run at the
            // same time as this cluster, or it still runs: its leader has responded to the request of
            // `await_sign` for a sign of life.
            continue;
        }
        let ahead = timelines.into_iter().filter(|one| one.last().revision > begin.revision);
        older.extend(ahead.map(|one| (archive.cluster, one)));
    }
    let last = older.into_iter().max_by_key(|(_, one)| one.last().time).filter(|(_, one)| !one.is_retired);
    Ok(last.map(|(other, one)| {
        // Backups under another ID are this cluster's own if the two clusters have a member in common.
        let is_own = other != cluster && one.has_one_of(&own_timeline.newest().members);
        describe(one.id, one.last(), is_own, (other != cluster && !is_own).then_some(other))
    }))
}

/// Builds the message about the timeline `id`. `unrelated_cluster` is the ID of its cluster, if that cluster
/// may only share the URL.
fn describe(id: Id, end: Moment, is_own: bool, unrelated_cluster: Option<u64>) -> Unrestored {
    let dismiss = match unrelated_cluster {
        None => format!("run `cairn backup retire {id}`"),
        Some(other) => format!("move the directory {other:016x} out of the backup location"),
    };
    let text = format!(
        "This cluster started without the data of older backups at its --backup-url, which end with \
         revision {} at {}. To get that data back, restore the cluster with `cairn restore --timeline \
         {id}`. If the data is not needed, {dismiss}.",
        end.revision,
        time_text(end.time)
    );
    Unrestored { text, is_own }
}
