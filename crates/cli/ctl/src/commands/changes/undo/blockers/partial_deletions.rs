//! Finds the objects for which a plan undoes only the last part of a deletion: they would come back still
//! marked for deletion, or, for a container, without their contents.

use std::collections::BTreeMap;

use api::mvccpb::KeyValue;
use bytes::Bytes;
use kubernetes::{Container, is_encrypted};

use super::{Blockers, Object, Undo};
use crate::base::failure::Failure;
use crate::base::human;
use crate::commands::changes::undo::deletion_start::{self, Deletion};

const MAY_BE_MARKED: &str = "is encrypted, and may have been marked for deletion";
/// The advice for an object that may come back marked.
const EARLIER_ADVICE: &str = "Kubernetes deletes a marked object again. Run the undo with a --to before that \
                       revision, and without --seen and --plan.";

/// Adds a *blocker*, a reason to refuse the plan, to `found` for each of `objects` whose deletion the plan
/// undoes only in part. An object's `wanted` is the version that the plan restores.
pub(super) async fn find(
    undo: &Undo<'_>,
    objects: &[Object<'_>],
    found: &mut Blockers,
) -> Result<(), Failure> {
    // The containers that the plan restores, which are of two kinds. Those in `undo.stopped` are terminating,
    // and the plan makes them active again. The others are already deleted, and their step has `revives` set.
    let mut containers = undo.stopped.clone();
    // The other deleted objects that come back, if they are encrypted, so that their mark cannot be read.
    let mut encrypted = Vec::new();
    for object in objects {
        let Some(container) = undo.scope.container_at(object.wanted) else {
            encrypted.extend((object.step.revives && is_encrypted(&object.wanted.value)).then_some(object));
            continue;
        };
        if !object.step.revives && !undo.stopped.contains(&container) {
            continue;
        }
        if let Some(reason) = incomplete_reason(undo, &container, object.wanted).await? {
            let advice = format!("Undo the whole deletion: {}", undo.command_for(&container));
            found.add(&object.wanted.key, reason, &advice);
        }
        containers.insert(container);
    }
    // The encrypted objects that were probably marked at `--to`, by the revision that deleted them.
    let mut by_deletion_revision = BTreeMap::new();
    for Object { wanted, path, .. } in encrypted {
        // If the plan also restores the object's container, whose deletion began after `--to`, then the
        // object was deleted with it, and was not marked at `--to`.
        let is_deleted_with_container = Container::around(path).iter().any(|one| containers.contains(one));
        if !is_deleted_with_container
            && let Some(end) = deletion_start::likely_end(undo.history(), path, wanted).await?
        {
            by_deletion_revision.insert(end, wanted);
        }
    }
    for (end, wanted) in by_deletion_revision {
        // Kubernetes deletes one key per revision. So a revision that deleted several keys (`is_bulk`) did
        // not come from Kubernetes, and no mark preceded it.
        if !undo.history().is_bulk(end).await? {
            found.add(
                &wanted.key,
                format!("{MAY_BE_MARKED} at revision {}", wanted.mod_revision),
                EARLIER_ADVICE,
            );
        }
    }
    Ok(())
}

/// Returns the reason why a container would not be restored completely. Objects that `--kind` or `--exclude`
/// leave out do not count as missing.
async fn incomplete_reason(
    undo: &Undo<'_>,
    container: &Container,
    wanted: &KeyValue,
) -> Result<Option<String>, Failure> {
    if deletion_start::is_terminating(&wanted.value) {
        // The version to restore is marked. That is accepted if the operator names its key with
        // `--overwrite`.
        return Ok((!undo.overwritten.contains(&wanted.key)).then(|| "stays marked for deletion".to_owned()));
    }
    let scope = &undo.scope;
    // The last revision at which the container had all its objects. If it was not being deleted at `--to` and
    // the undo covers its whole root, nothing can be missing.
    let intact_revision = match deletion_start::of_container(undo.history(), container, undo.to).await? {
        Deletion::None if container.root.starts_with(&scope.prefix) => return Ok(None),
        Deletion::None => undo.to,
        Deletion::Began(revision) if !is_encrypted(&wanted.value) => revision - 1,
        _ => return Ok(Some(MAY_BE_MARKED.to_owned())),
    };
    let is_planned = |key: &Bytes| undo.steps.binary_search_by(|step| step.key.cmp(key)).is_ok();
    let mut missing = undo.history().lost(container, intact_revision, undo.current).await?;
    missing.retain(|pair| {
        // An undo leaves Kubernetes' Leases and Events alone by default, so they do not count as missing.
        let is_spared = scope.path(pair).is_some_and(|path| path.is_lease() || path.is_event());
        !is_spared && scope.contains(&pair.key) && !is_planned(&pair.key)
    });
    let count = human::count(missing.len(), "object", "objects");
    Ok(missing.first().map(|one| {
        format!("would be restored without {count} that it contained, such as {}", human::key(&one.key))
    }))
}
