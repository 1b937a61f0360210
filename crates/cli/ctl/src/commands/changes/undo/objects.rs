//! Decides which version of a Kubernetes object `undo` writes, and in which order.
//!
//! A deletion spans several revisions. The first one sets `deletionTimestamp`, and Kubernetes deletes a
//! version with that mark again as soon as it is restored. Kubernetes' controllers also act on each key at
//! once, so the order of the writes matters.

use std::collections::{BTreeMap, BTreeSet};

use api::cairnpb::Difference;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kubernetes::{Container, Metadata, is_encrypted};

use super::deletion_start::{self, Deletion, is_terminating};
use super::history::History;
use crate::base::failure::Failure;
use crate::reading::roots::Versions as _;
use crate::reading::scope::Scope;
use crate::writing::plan::{Action, Rules, Step};

/// The number of keys whose history is requested concurrently.
const CONCURRENT: usize = 16;

/// The longest chain of owners that is followed. The limit is needed because owners can form a cycle.
const MAX_DEPTH: usize = 16;

/// Whether a key was deleted after its *wanted* version, the one that the undo restores. That includes a key
/// that was created again, and a key that may be marked for deletion. The difference describes the undo, so
/// `before` is the later version, and `after` is the wanted one.
pub(super) fn may_be_deleted(Difference { before, after }: &Difference) -> bool {
    let Some(wanted) = after else { return false };
    let Some(later) = before.as_ref().filter(|later| later.create_revision == wanted.create_revision) else {
        return true;
    };
    is_terminating(&later.value) || is_encrypted(&later.value)
}

/// Leaves the updates of encrypted objects in place, by canceling their steps, unless the object is in a
/// terminating container. Encryption makes a mark look like any other update, so only the deletion of its
/// container is a reason to assume that an object is marked.
///
/// `marked` has the containers with a readable mark, and `suspected` the encrypted ones that may have one.
/// `unreadable` has the keys whose later version is encrypted.
pub(super) fn keep_encrypted_updates(
    steps: &mut [Step],
    unreadable: &BTreeSet<Bytes>,
    marked: &BTreeSet<Container>,
    suspected: &[Container],
) {
    // A suspected Namespace counts as terminating only if its default ServiceAccount (`default_account`) is
    // gone, because the deletion of a Namespace removes that account. `is_lost` tests whether the plan has to
    // put a key back.
    let is_lost = |key: Vec<u8>| steps.iter().any(|step| step.action == Action::PutBack && step.key == key);
    // A definition has no ServiceAccount, so a suspected one always counts.
    let confirmed = suspected.iter().filter(|one| one.default_account().is_none_or(is_lost));
    let terminating = Vec::from_iter(marked.iter().chain(confirmed));
    for step in steps.iter_mut().filter(|step| step.action == Action::Change) {
        // Whether a deletion explains the change: the key is in a terminating container, or is a suspected
        // container itself.
        let is_explained = terminating.iter().any(|one| one.holds(&step.key))
            || suspected.iter().any(|one| step.key == one.key());
        if unreadable.contains(&step.key) && !is_explained {
            step.action = Action::MaybeMarked;
        }
    }
}

/// Changes each step that would restore a terminating object, so that it writes the version from before the
/// deletion began. If that version is compacted, the step writes nothing, unless `--overwrite` names the key.
pub(super) async fn skip_terminating_versions(
    history: History<'_>,
    steps: &mut [Step],
    rules: &Rules,
) -> Result<(), Failure> {
    let revives_terminating = |step: &&mut Step| {
        // A step `revives` a key that was deleted after the wanted version.
        step.action.writes()
            && step.revives
            && step.wanted.as_ref().is_some_and(|wanted| is_terminating(&wanted.value))
    };
    let lookups = steps.iter_mut().filter(revives_terminating).map(|step| async move {
        let Some(wanted) = step.wanted.as_mut() else { return Ok(()) };
        let mut unmarked = None;
        if let Deletion::Began(mark) =
            deletion_start::of_object(history, &step.key, wanted.mod_revision).await?
        {
            unmarked = history.newest(&step.key, mark).await?;
        }
        match unmarked {
            Some(version) => {
                (wanted.value, step.earlier) = (version.value, Some(version.revision));
            }
            // `named` has the keys of `--overwrite`.
            _ if rules.named.contains(&step.key) => {}
            _ => step.action = Action::Terminating,
        }
        Ok(())
    });
    stream::iter(lookups).buffer_unordered(CONCURRENT).try_collect().await
}

/// Sorts the steps into the stages in which they are written. A stage is written completely before the next
/// one begins. Keys that are not Kubernetes objects are all in one stage.
///
/// 1. A Namespace or definition that still exists, because its controller deletes the contents as long as it
///    is terminating.
/// 2. Readable objects, in one stage for each level of ownership. Owners come first, because the garbage
///    collector deletes a dependent whose owner is missing.
/// 3. Encrypted objects, in the order of their creation. Their owners are unknown, but usually older.
/// 4. A Namespace or definition that is put back. It comes last, so that controllers cannot create
///    replacements for objects in it that are not restored yet.
pub(super) fn order(steps: &mut [Step], scope: &Scope) {
    let metadata = |step: &Step| {
        let wanted = step.wanted.as_ref().filter(|_| step.action.writes());
        wanted.and_then(|wanted| kubernetes::metadata(&wanted.value)).map(Box::new)
    };
    let objects: Vec<Option<Box<Metadata>>> = steps.iter().map(metadata).collect();
    let by_uid: BTreeMap<&str, &Metadata> =
        objects.iter().flatten().map(|one| (one.uid.as_str(), &**one)).collect();
    for (step, object) in steps.iter_mut().zip(&objects) {
        // An object's stage is 1 plus the length of its longest chain of owners within the plan.
        let mut generation = Vec::from_iter(object.as_deref());
        step.stage = 1;
        while step.stage < MAX_DEPTH && !generation.is_empty() {
            let owners = generation.iter().flat_map(|one| &one.owners);
            let owners: BTreeMap<_, _> =
                owners.filter_map(|owner| by_uid.get_key_value(owner.uid.as_str())).collect();
            if owners.is_empty() {
                break;
            }
            generation = owners.into_values().copied().collect();
            step.stage += 1;
        }
        if step.wanted.as_ref().and_then(|wanted| scope.container_at(wanted)).is_some() {
            step.stage = if step.action == Action::Change { 0 } else { MAX_DEPTH + 2 };
        } else if step.wanted.as_ref().is_some_and(|wanted| kubernetes::is_encrypted(&wanted.value)) {
            step.stage = MAX_DEPTH + 1;
        }
    }
    steps.sort_by_key(|step| {
        let encrypted = step.wanted.as_ref().filter(|wanted| kubernetes::is_encrypted(&wanted.value));
        (step.stage, encrypted.map(|wanted| wanted.create_revision))
    });
}

#[cfg(test)]
mod tests {
    use api::cairnpb::Difference;
    use api::mvccpb::KeyValue;
    use kubernetes::Selection;

    use super::*;

    #[test]
    fn owners_precede_dependents_and_a_deleted_namespace_is_last() {
        let step = |(name, owner): (&str, &str)| {
            let metadata = format!(r#"{{"uid":"{name}","ownerReferences":[{{"uid":"{owner}"}}]}}"#);
            let value = format!(r#"{{"apiVersion":"v1","kind":"A","metadata":{metadata}}}"#);
            let value = if name.starts_with("secrets") { "k8s:enc:aescbc:v1:key:".to_owned() } else { value };
            let pair = KeyValue {
                key: format!("/registry/{name}").into(),
                value: value.into(),
                create_revision: name.len() as i64,
                ..KeyValue::default()
            };
            let before = name.ends_with("stuck").then(|| KeyValue { value: Bytes::new(), ..pair.clone() });
            Rules::default().step(Difference { before, after: Some(pair) })
        };
        let objects = [
            ("namespaces/stuck", ""),
            ("statefulsets/a/db", "unchanged"),
            ("replicasets/a/web", "statefulsets/a/db"),
            ("pods/a/web", "replicasets/a/web"),
            ("pods/a/circle", "pods/a/circle"),
            ("secrets/a/old", ""),
            ("secrets/a/newer", ""),
            ("namespaces/a", ""),
        ];
        let mut steps: Vec<Step> = objects.into_iter().rev().filter_map(step).collect();
        let selection = Selection { root: kubernetes::ROOT.into(), ..Selection::default() };
        order(&mut steps, &Scope { selection, ..Scope::default() });
        let written: Vec<&[u8]> = steps.iter().map(|step| &step.key[kubernetes::ROOT.len()..]).collect();
        assert_eq!(written, objects.map(|(name, _)| name.as_bytes()));
    }
}
