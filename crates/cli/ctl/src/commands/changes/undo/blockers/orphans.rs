//! Finds the objects that an undo would restore without their Namespace, without their definition, or without
//! any of their owners.

use std::collections::{BTreeMap, BTreeSet};

use api::cairnpb::Version;
use kubernetes::{Container, Path};

use super::{Blockers, Object, Undo};
use crate::base::failure::Failure;
use crate::base::human;
use crate::commands::changes::undo::container::title;
use crate::commands::changes::undo::deletion_start::{self, Deletion};
use crate::commands::changes::undo::history::History;
use crate::connection::cluster::Cluster;
use crate::reading::roots::{self, Versions as _};

/// The advice for an object whose owners are all deleted.
const OWNER_ADVICE: &str =
    "Undo the deletion of its owner too: use --namespace with a --to from before the owner was deleted.";

/// Adds a blocker to `found` for each restored object whose container or owners stay deleted. A *blocker* is
/// a reason why Kubernetes could not use a restored object. An object's field `wanted` is the version that
/// the undo writes.
pub(super) async fn find(
    undo: &Undo<'_>,
    objects: &[Object<'_>],
    found: &mut Blockers,
) -> Result<(), Failure> {
    let planned: BTreeSet<&[u8]> = objects.iter().map(|one| &one.wanted.key[..]).collect();
    let mut containers: BTreeMap<Container, Vec<_>> = BTreeMap::new();
    let mut owner_cache = BTreeMap::new();
    // The objects that were deleted, as opposed to merely changed.
    let revived = Vec::from_iter(objects.iter().filter(|one| one.step.revives));
    // Objects whose paths differ only in the name have the same containers, which are looked up once for each
    // such group.
    let differ_only_in_name = |one: &&Object<'_>, next: &&Object<'_>| {
        let renamed = Path { name: next.path.name, ..one.path };
        renamed == next.path
    };
    for group in revived.chunk_by(differ_only_in_name) {
        for container in Container::around(&group[0].path) {
            let keys = group.iter().map(|object| &object.wanted.key);
            containers.entry(container).or_default().extend(keys);
        }
    }
    for object in revived {
        if let Some(owner) = lost_owner(undo.cluster, object, &planned, &mut owner_cache).await? {
            found.add(&object.wanted.key, deleted_again_reason(&owner), OWNER_ADVICE);
        }
    }
    // A container that this undo restores, or makes active again, is not missing.
    containers.retain(|one, _| !planned.contains(&one.key()[..]) && !undo.stopped.contains(one));
    for (container, keys) in containers {
        if let Some(reason) = unusable_reason(undo, &container).await? {
            let advice = format!("Undo that deletion first: {}", undo.command_for(&container));
            keys.into_iter().for_each(|key| found.add(key, reason.clone(), &advice));
        }
    }
    Ok(())
}

fn deleted_again_reason(key: &[u8]) -> String {
    format!(
        "will be deleted again, because it belongs to {}, which is deleted or being deleted",
        human::key(key)
    )
}

/// Returns the reason why a container cannot hold objects now: it is deleted, or being deleted.
async fn unusable_reason(undo: &Undo<'_>, container: &Container) -> Result<Option<String>, Failure> {
    let key = container.key();
    // The 0 means no upper bound on the revision.
    let is_deleted = match undo.cluster.newest(&key, 0).await? {
        Some(newest) if !newest.deleted => {
            let deletion =
                deletion_start::of_container(History::Cluster(undo.cluster), container, newest.revision)
                    .await?;
            return Ok((!matches!(deletion, Deletion::None)).then(|| deleted_again_reason(&key)));
        }
        Some(_) => true,
        // The cluster has no version of the container. An undo from a backup can reach back further than the
        // cluster's history, so the container's deletion may be compacted. Such an undo therefore counts the
        // container as deleted, provided that its root is an API server's prefix in the cluster.
        None => undo.backup.is_some() && roots::is_root(undo.cluster, &container.root).await?,
    };
    Ok(is_deleted.then(|| format!("its {} is deleted, and this undo does not restore it", title(container))))
}

/// If all owners of an object are deleted and the plan restores none of them, returns the key of one owner.
/// `newest` caches the newest versions of the keys that were looked up before.
async fn lost_owner(
    cluster: &Cluster,
    object: &Object<'_>,
    planned: &BTreeSet<&[u8]>,
    newest: &mut BTreeMap<Vec<u8>, Option<Version>>,
) -> Result<Option<Vec<u8>>, Failure> {
    let mut lost = None;
    for owner in kubernetes::metadata(&object.wanted.value).map_or(Vec::new(), |metadata| metadata.owners) {
        // An owner reference shows neither the owner's plural name nor whether it is namespaced, so several
        // keys are possible.
        let keys = object.path.keys_of(&owner);
        if keys.iter().any(|key| planned.contains(&key[..])) {
            return Ok(None);
        }
        for key in &keys {
            if !newest.contains_key(key) {
                newest.insert(key.clone(), cluster.newest(key, 0).await?);
            }
        }
        let stored = keys.iter().find_map(|key| Some((key, newest.get(key)?.as_ref()?)));
        let Some((key, version)) = stored else { return Ok(None) };
        let now = kubernetes::metadata(&version.value);
        let is_gone = version.deleted || now.is_some_and(|now| now.is_terminating || now.uid != owner.uid);
        if !is_gone {
            return Ok(None);
        }
        lost.get_or_insert_with(|| key.clone());
    }
    Ok(lost)
}
