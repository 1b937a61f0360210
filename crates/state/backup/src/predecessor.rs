//! Tells a cluster that has begun empty of the backups that were there before it.

use crate::archive::Archive;
use crate::catalog::{Cache, Catalog};
use crate::error::Error;
use crate::liveness::await_sign;
use crate::manifest::Id;
use crate::objects::Objects;
use crate::seal::Keys;
use crate::search::HEARTBEAT;
use crate::{Moment, time_text};

/// Older backups whose data a cluster lacks.
#[derive(Clone, Debug)]
pub struct Unrestored {
    /// What they have, and the ways on.
    pub text: String,
    /// Whether they are known to be the cluster's own, and to be left out by accident.
    pub is_own: bool,
}

/// What the timeline `own` of `cluster` has recorded as left out. If it [`is_unchosen`](crate::Beginning::is_unchosen), also the last
/// timeline that had ended before it, unless it continues that one. Revisions show that: a timeline that only follows a gap begins at
/// no lower revision than its predecessor's last.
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
    let Some(founded) = timelines.iter().find(|one| one.id == own) else { return Ok(None) };
    if let Some(older) = founded.left_out(&timelines).first() {
        return Ok(Some(describe(older.id, older.last(), true, None)));
    }
    if !is_unchosen || founded.newest().parent.is_some() {
        return Ok(None);
    }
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
        let ahead = timelines.into_iter().filter(|one| one.last().revision > begin.revision);
        older.extend(ahead.map(|one| (archive.cluster, one)));
    }
    let last = older.into_iter().max_by_key(|(_, one)| one.last().time).filter(|(_, one)| !one.is_retired);
    Ok(last.map(|(other, one)| {
        let is_own = other != cluster && one.has_one_of(&founded.newest().members);
        describe(one.id, one.last(), is_own, (other != cluster && !is_own).then_some(other))
    }))
}

/// `stranger` is the ID of a cluster that may only share the URL.
fn describe(id: Id, end: Moment, is_own: bool, stranger: Option<u64>) -> Unrestored {
    let dismiss = match stranger {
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
