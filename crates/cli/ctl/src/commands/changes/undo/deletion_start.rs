//! Finds the revision at which Kubernetes began to delete an object: the write that *marked* it with a
//! `deletionTimestamp`.
//!
//! Encryption hides the mark. For a container (a Namespace or a CustomResourceDefinition), the history of
//! other keys then rules out the writes that cannot be the mark:
//!
//! - No object is created in the container after the mark.
//! - Soon after the mark, Kubernetes deletes a Namespace's default ServiceAccount (the *account*), and does
//!   not create it again.
//! - The container's controller writes its status after the mark, so the last of several writes is not the
//!   mark.
//!
//! If several writes remain, the operator chooses.

use api::cairnpb::{HistoryRequest, Version};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use kubernetes::{Container, Path};

use super::history::History;
use crate::base::failure::Failure;
use crate::reading::roots::Versions as _;

/// The number of versions in one response, if their values are requested.
const PAGE: u32 = 16;

/// The seconds within which Kubernetes is assumed to act on a mark.
pub(super) const SOON: i64 = 300;

/// `MARKED` has the resources that are nearly always marked before they are deleted, and `UNMARKED` those
/// that rarely are.
const MARKED: [&str; 3] = ["pods", "persistentvolumeclaims", "persistentvolumes"];
pub(super) const UNMARKED: [&str; 2] = ["secrets", "configmaps"];

pub(super) fn is_terminating(value: &[u8]) -> bool {
    kubernetes::metadata(value).is_some_and(|metadata| metadata.is_terminating)
}

/// What the history shows about the deletion that was under way or complete at some revision.
pub(super) enum Deletion {
    /// The key was neither deleted nor being deleted.
    None,
    /// The deletion began at this revision.
    Began(i64),
    /// The version before the deletion is compacted.
    Compacted,
    /// Each of these encrypted versions can be the mark. The oldest is first.
    Unclear(Vec<Version>),
}

/// Finds the start of the deletion of an unencrypted object, as of revision `at`.
pub(super) async fn of_object(history: History<'_>, key: &Bytes, at: i64) -> Result<Deletion, Failure> {
    let mut before = at + 1;
    let mut began = None;
    loop {
        let request = HistoryRequest { key: key.clone(), with_values: true, limit: PAGE, before };
        let page = history.versions(request).await?;
        for version in page.versions {
            if !version.deleted && !is_terminating(&version.value) {
                return Ok(began.map_or(Deletion::None, Deletion::Began));
            }
            (before, began) = (version.revision, Some(version.revision));
        }
        if !page.more {
            return Ok(began.map_or(Deletion::None, |_| Deletion::Compacted));
        }
    }
}

/// Finds the start of the deletion of a container, encrypted or not, as of revision `at`.
pub(super) async fn of_container(
    history: History<'_>,
    container: &Container,
    at: i64,
) -> Result<Deletion, Failure> {
    let key = Bytes::from(container.key());
    let request = HistoryRequest { key: key.clone(), with_values: true, limit: 2, before: at + 1 };
    let page = history.versions(request).await?;
    let stored = page.versions.iter().find(|version| !version.deleted);
    if !stored.is_some_and(|version| kubernetes::is_encrypted(&version.value)) {
        return of_object(history, &key, at).await;
    }
    let versions = versions_since(history, &key, 0).await?;
    // An incarnation is a run of versions from one creation of the key to its deletion.
    let mut incarnations = versions.split_inclusive(|version| version.deleted);
    let incarnation = incarnations.rfind(|incarnation| incarnation[0].revision <= at).unwrap_or_default();
    let mut marks = possible_marks(history, container, incarnation, page.compact_revision).await?;
    // To choose among several possible marks, the operator passes the revision just before one of them. So if
    // `at` is such a revision, the container counts as intact, even if another possible mark is older.
    let is_chosen = marks.iter().any(|mark| mark.revision == at + 1);
    if is_chosen || marks.first().is_none_or(|first| first.revision > at) {
        return Ok(Deletion::None);
    }
    let is_certain = marks.len() == 1;
    marks.retain(|mark| mark.revision > page.compact_revision);
    Ok(match marks.first() {
        None => Deletion::Compacted,
        Some(mark) if is_certain => Deletion::Began(mark.revision),
        Some(_) => Deletion::Unclear(marks),
    })
}

/// Finds the start of the newest deletion of a container, even if the container exists again.
pub(super) async fn last_of(history: History<'_>, container: &Container) -> Result<Deletion, Failure> {
    match last_trace(history, container).await? {
        Some(version) => of_container(history, container, version.revision).await,
        None => Ok(Deletion::None),
    }
}

/// The newest trace of a container's deletion: a version of its key that is a deletion, or that has a visible
/// mark.
pub(super) async fn last_trace(
    history: History<'_>,
    container: &Container,
) -> Result<Option<Version>, Failure> {
    let request = HistoryRequest { key: container.key().into(), with_values: true, limit: 0, before: 0 };
    let versions = history.versions(request).await?.versions;
    Ok(versions.into_iter().find(|version| version.deleted || is_terminating(&version.value)))
}

/// Returns the versions that can be the mark of a container's deletion. `incarnation` has the container's
/// versions from its creation to its deletion, or to the present if it still exists. `compacted` is the
/// revision of the last compaction.
async fn possible_marks(
    history: History<'_>,
    container: &Container,
    incarnation: &[Version],
    compacted: i64,
) -> Result<Vec<Version>, Failure> {
    let end = incarnation.last().filter(|last| last.deleted);
    let until = end.map_or(history.revision(), |end| end.revision);
    let created = incarnation.first().map_or(0, |first| first.create_revision);
    let account = match container.default_account() {
        Some(key) => history.newest(&key, until + 1).await?,
        None => None,
    };
    let has_account = account.as_ref().is_some_and(|account| !account.deleted);
    // The revision at which Kubernetes deleted the default ServiceAccount of this incarnation of the
    // container.
    let account_deleted_at =
        account.filter(|one| one.deleted && one.revision > created).map(|one| one.revision);
    // Only a deletion through Kubernetes has a mark. Such a deletion removes the default ServiceAccount, and
    // deletes one key per revision, unlike `etcdctl del --prefix`.
    let is_by_kubernetes = match end {
        Some(end) => !has_account && !history.is_bulk(end.revision).await?,
        None => account_deleted_at.is_some(),
    };
    let is_update = |one: &&Version| one.version > 1 && one.revision < account_deleted_at.unwrap_or(until);
    let updates =
        if is_by_kubernetes { Vec::from_iter(incarnation.iter().filter(is_update)) } else { Vec::new() };
    // The updates are checked from the newest to the oldest, until one of the rules in the module's header
    // excludes the rest.
    let mut marks: Vec<Version> = Vec::new();
    let mut last_creation = 0;
    for update in updates.into_iter().rev() {
        let is_compacted = update.revision <= compacted;
        // An update is too early if it is compacted, or if the next possible mark did not follow soon.
        let is_too_early = marks.last().is_some_and(|next| is_compacted || !is_soon(update, next));
        if update.revision < last_creation || account_deleted_at.is_some() && is_too_early {
            break;
        }
        marks.push(update.clone());
        if !is_compacted {
            // The objects that existed before this update and were deleted by `until`.
            let objects = history.lost(container, update.revision - 1, until).await?;
            last_creation = objects.iter().map(|pair| pair.create_revision).fold(last_creation, i64::max);
        }
    }
    marks.reverse();
    // The last of several writes is the controller's status update. If the account was deleted, `is_update`
    // has already excluded all writes after that deletion, and this rule is not applied.
    if account_deleted_at.is_none() && marks.len() > 1 {
        marks.pop();
    }
    // Without any mark, the deletion began with the removal of the container's key.
    Ok(if marks.is_empty() { Vec::from_iter(end.cloned()) } else { marks })
}

/// If `pair`, a version of an encrypted object, is likely to be marked, returns the revision that deleted the
/// object. A mark is likely if `pair` is the last version before a deletion, and either the deletion followed
/// soon or the resource is in [`MARKED`]. An object's first version and the resources in [`UNMARKED`] never
/// count as marked.
pub(super) async fn likely_end(
    history: History<'_>,
    path: &Path<'_>,
    pair: &KeyValue,
) -> Result<Option<i64>, Failure> {
    if pair.version == 1 || path.is_one_of(&UNMARKED) {
        return Ok(None);
    }
    let versions = versions_since(history, &pair.key, pair.mod_revision).await?;
    let [own, next, ..] = &versions[..] else { return Ok(None) };
    let is_likely = next.deleted && (path.is_one_of(&MARKED) || is_soon(own, next));
    Ok(is_likely.then_some(next.revision))
}

/// Whether `later` was written within [`SOON`] of `earlier`. Also true if a time is unknown.
fn is_soon(earlier: &Version, later: &Version) -> bool {
    earlier.time == 0 || later.time - earlier.time <= SOON
}

/// The versions of a key from a revision on, without values. The oldest is first.
async fn versions_since(history: History<'_>, key: &Bytes, first: i64) -> Result<Vec<Version>, Failure> {
    let mut versions: Vec<Version> = Vec::new();
    let mut before = 0;
    loop {
        let request = HistoryRequest { key: key.clone(), with_values: false, limit: 0, before };
        let page = history.versions(request).await?;
        before = page.versions.last().map_or(0, |oldest| oldest.revision);
        versions.extend(page.versions.into_iter().filter(|version| version.revision >= first));
        if !page.more || before <= first {
            versions.reverse();
            return Ok(versions);
        }
    }
}
