//! Decides whether `--backup-url` leads to the cluster's backups.
//!
//! An unmounted share looks like an empty directory. So the leader writes a *location marker* to its
//! location, an empty object with a random name, and puts that name into the replicated [`Record`]. A
//! location without the marker is *away*, unless there is evidence that it was emptied. The first matching
//! row decides:
//!
//! | `--backup-url` | marker | directory | the leader |
//! |---|---|---|---|
//! | the source cluster's, if this cluster is a copy | | | writes nothing |
//! | not the recorded one, or none is recorded | | | begins there |
//! | the recorded one | exists | | continues |
//! | the recorded one | missing | a bucket, or on the recorded file system | begins anew, and reports the loss |
//! | the recorded one | missing | on a file system that was mounted over the recorded one, with backups | continues these |
//! | the recorded one, inherited by a restore or a promotion | missing | on another file system at or below the recorded mount point, even if it has yet to be created | begins there |
//! | the recorded one | missing | any other, or none | writes nothing |
//!
//! A share can be unmounted at any time, so a [`Guard`] also checks each access to a directory.

use apply::backups::{Location, Record, Volume};
use apply::{Cluster, Published};

use crate::archive::Archive;
use crate::error::Error;
use crate::manifest::{MANIFESTS, cluster_folder};
use crate::planted::{Fault, is_planted};

/// What a URL leads to at present.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// A bucket. A missing object there is really missing, since a bucket cannot be unmounted.
    Bucket,
    /// A directory, with its file system if the operating system reports that.
    Directory(Option<Volume>),
    /// A path at which there is no directory, with the file system on which it would be created.
    Missing(Option<Volume>),
}

impl Place {
    fn volume(&self) -> Option<&Volume> {
        if let Place::Directory(volume) = self { volume.as_ref() } else { None }
    }
}

/// How a location relates to the record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LocationStatus {
    /// The location is the recorded one.
    Recorded,
    /// The location is new to the cluster, which may use it after writing a marker of its own there.
    Unmarked,
    /// The earlier backups at the location are lost. The cluster may write there, once it has a new marker
    /// there.
    Emptied,
    /// The cluster has backups at this URL, but the URL does not lead to them now. The text is the evidence.
    Away(String),
    /// This cluster is a copy, and the location belongs to its source cluster.
    OfSource,
}

impl LocationStatus {
    /// The error to report if the cluster must not write to the location.
    pub(crate) fn refusal(&self) -> Option<Error> {
        match self {
            LocationStatus::Recorded | LocationStatus::Unmarked | LocationStatus::Emptied => None,
            LocationStatus::Away(evidence) => Some(away(evidence)),
            LocationStatus::OfSource => Some(of_source()),
        }
    }
}

fn away(evidence: &str) -> Error {
    Error::Away(format!(
        "this cluster's backups are not at --backup-url, so nothing is written there: {evidence}. The \
         backups continue once you mount the share, move the directory back, or move the leadership to a \
         member that has the share. If they are lost, run `cairn backup now --start-over`"
    ))
}

fn of_source() -> Error {
    Error::Away(
        "this cluster is a copy, and --backup-url is the location of its source, so nothing is written \
         there. Give the copy another --backup-url. If it has replaced its source, run `cairn backup now \
         --start-over`"
            .to_owned(),
    )
}

/// Compares the location of `archive` with the record, and changes nothing. Also returns what the URL leads
/// to.
pub(crate) async fn inspect(archive: &Archive, record: &Record) -> Result<(LocationStatus, Place), Error> {
    let archive = archive.guarded(None);
    let place = archive.root.place().await?;
    let finding = match record.location.as_ref().filter(|location| location.url == archive.root.url()) {
        Some(recorded) => compare(&archive, recorded, record.is_location_inherited, &place).await?,
        None if is_of_source(&archive, record).await? => LocationStatus::OfSource,
        None => LocationStatus::Unmarked,
    };
    require_same(&archive, &place).await?;
    Ok((finding, place))
}

/// Determines the status of a location whose URL is the recorded one, by the table above. `is_inherited`
/// means that a restore or a promotion has taken the record over from another cluster.
async fn compare(
    archive: &Archive,
    recorded: &Location,
    is_inherited: bool,
    place: &Place,
) -> Result<LocationStatus, Error> {
    // A restored cluster may have another ID, and so another folder, than the cluster that has written the
    // marker.
    let is_own_marker = recorded.marker.starts_with(&cluster_folder(archive.cluster));
    if archive.root.exists(&recorded.marker).await? {
        // The marker exists. If another cluster has recorded it, or the backups were copied to another file
        // system, the location still needs a new marker. That marker distinguishes the location from the
        // original backups, which lack it.
        let is_same = is_own_marker && !is_inherited && place.volume() == recorded.volume.as_ref();
        return Ok(if is_same { LocationStatus::Recorded } else { LocationStatus::Unmarked });
    }
    // `emptied` is the status if the marker was deleted, and is not merely unmounted. The loss of another
    // cluster's marker is no evidence that this cluster has lost backups.
    let emptied = if is_own_marker { LocationStatus::Emptied } else { LocationStatus::Unmarked };
    // A promoted or restored cluster may run on a machine with a share of its own. That share is not just
    // unmounted, because the directory would then be on a parent file system, with a shorter mount point than
    // the recorded one.
    let is_own_share = |now: &Volume, before: &Volume| {
        is_inherited && now.id != before.id && now.mount_point.len() >= before.mount_point.len()
    };
    let (now, before) = match (place, &recorded.volume) {
        _ if is_planted(Fault::MissingMeansEmptied) => return Ok(emptied),
        (Place::Bucket, _) => return Ok(emptied),
        (Place::Directory(Some(now)) | Place::Missing(Some(now)), Some(before))
            if is_own_share(now, before) =>
        {
            return Ok(LocationStatus::Unmarked);
        }
        (Place::Missing(_), _) => return Ok(LocationStatus::Away("the directory does not exist".to_owned())),
        (Place::Directory(Some(now)), Some(before)) => (now, before),
        (Place::Directory(_), _) => return Ok(LocationStatus::Away("the directory lacks them".to_owned())),
    };
    // Both mount points are prefixes of the directory's path, so the longer one is mounted below the other.
    let is_mounted_over = now.mount_point.len() > before.mount_point.len();
    Ok(if now.id == before.id {
        emptied
    } else if is_mounted_over && has_backups(archive).await? {
        LocationStatus::Unmarked
    } else if now.mount_point == before.mount_point {
        LocationStatus::Away(format!("they were on another file system than the one at {}", now.mount_point))
    } else {
        LocationStatus::Away(format!(
            "they were on the file system at {}, but the directory is now on the one at {}",
            before.mount_point, now.mount_point
        ))
    })
}

/// Whether this cluster is a copy, and `archive` has the backups of its source.
async fn is_of_source(archive: &Archive, record: &Record) -> Result<bool, Error> {
    match &record.copied_from {
        None => Ok(false),
        Some(_) if is_planted(Fault::CopyWritesToSource) => Ok(false),
        // The source had recorded no location, as under release 0.8.0. A copy has the ID, and so the folder,
        // of its source. So while the copy has recorded no location, any backups in that folder count as the
        // source's.
        Some(source) if source.marker.is_empty() => {
            Ok(record.location.is_none() && has_backups(archive).await?)
        }
        Some(source) => Ok(source.url == archive.root.url() || archive.root.exists(&source.marker).await?),
    }
}

async fn has_backups(archive: &Archive) -> Result<bool, Error> {
    Ok(!archive.objects.list(MANIFESTS).await?.is_empty())
}

/// Fails if a share was mounted or unmounted since `place` was found, so that the steps in between may have
/// seen different directories.
async fn require_same(archive: &Archive, place: &Place) -> Result<(), Error> {
    if archive.root.place().await? == *place {
        return Ok(());
    }
    Err(Error::local("the directory of --backup-url was mounted or unmounted while it was checked"))
}

/// Writes a new location marker at `place`, and creates the directory if that is missing. Earlier markers
/// stay, since restored and copied clusters may have them in their records.
pub(crate) async fn mark(archive: &Archive, place: &Place, unique: u64) -> Result<Location, Error> {
    let root = archive.guarded(None).root;
    let marker = format!("{}/location/{unique:016x}", cluster_folder(archive.cluster));
    root.put(&marker, Vec::new()).await?;
    let now = root.place().await?;
    if !matches!(place, Place::Missing(_)) {
        require_same(archive, place).await?;
    }
    Ok(Location { url: root.url().to_owned(), marker, volume: now.volume().cloned(), follows_loss: false })
}

/// Keeps a member from using a location that the cluster's record does not allow.
#[derive(Clone)]
pub(crate) struct Guard(pub(crate) Published<Cluster>);

impl Guard {
    /// Fails if this cluster is a copy whose leader has not accepted the location at `url`.
    pub(crate) fn check_writable(&self, url: &str) -> Result<(), Error> {
        let is_copy = self.0.read(|cluster| cluster.backups.copied_from.is_some());
        if is_copy && self.marker(url).is_none() { Err(of_source()) } else { Ok(()) }
    }

    /// The marker that the location at `url` must have. None if the record is of another location.
    pub(crate) fn marker(&self, url: &str) -> Option<String> {
        self.0.read(|cluster| {
            let location = cluster.backups.location.as_ref().filter(|location| location.url == url);
            location.map(|location| location.marker.clone())
        })
    }

    /// The error for a directory that lacks its marker.
    pub(crate) fn missing_marker() -> Error {
        away("the directory lacks them")
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use object_store::memory::InMemory;

    use super::*;
    use crate::{Keys, Objects};

    #[tokio::test]
    async fn only_a_restored_or_promoted_cluster_begins_on_a_share_of_its_own() {
        let volume =
            |mount_point: &str, id: &str| Some(Volume { mount_point: mount_point.into(), id: id.into() });
        // Each row has a place without the marker, and whether a cluster with an inherited record begins
        // there.
        for (place, begins) in [
            (Place::Directory(volume("/share", "own")), true),
            (Place::Missing(volume("/share", "own")), true),
            // The share is unmounted.
            (Place::Directory(volume("/", "root")), false),
            (Place::Missing(volume("/", "root")), false),
            // The directory was moved away.
            (Place::Missing(volume("/share", "recorded")), false),
            (Place::Missing(None), false),
        ] {
            let found = place.clone();
            let root = Objects::of(Arc::new(InMemory::new())).as_directory(move || found.clone());
            let archive = Archive::of(&root, 1, Keys::default());
            for is_location_inherited in [false, true] {
                let location = Some(Location {
                    url: root.url().to_owned(),
                    marker: format!("{}/location/1", cluster_folder(1)),
                    volume: volume("/share", "recorded"),
                    follows_loss: false,
                });
                let record = Record { location, is_location_inherited, ..Record::default() };
                let (status, _) = inspect(&archive, &record).await.unwrap();
                assert_eq!(
                    status.refusal().is_none(),
                    begins && is_location_inherited,
                    "{place:?}: {status:?}"
                );
            }
        }
    }
}
