//! What `undo` knows about Kubernetes.
//!
//! A deletion takes several revisions. The first sets `deletionTimestamp`, and a version that has it is deleted again as soon as it
//! is back. Controllers also act on each key at once, so the order of the writes matters.

use std::collections::{BTreeMap, BTreeSet};

use api::KeyRange;
use api::cairnpb::{HistoryRequest, Version};
use api::etcdserverpb::RangeRequest;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kubernetes::Metadata;

use super::backup::Backup;
use super::plan::{Action, Rules, Step};
use crate::command::Call;
use crate::failure::{ERROR, Failure};
use crate::inspect::cluster::{Cluster, failure};
use crate::inspect::moment::{KEEP_HISTORY, Typed};
use crate::inspect::scope::Scope;
use crate::inspect::{sheet, shell};

/// The versions in one response.
const PAGE: u32 = 16;

/// The keys whose history is requested at once.
const CONCURRENT: usize = 16;

/// The longest chain of owners that is followed. Owners can form a circle.
const MAX_DEPTH: usize = 16;

pub(super) fn is_terminating(value: &[u8]) -> bool {
    kubernetes::metadata(value).is_some_and(|metadata| metadata.is_terminating)
}

fn namespace_key(root: &[u8], name: &str) -> Bytes {
    [root, b"namespaces/", name.as_bytes()].concat().into()
}

/// What a key's history says about a deletion.
enum Deletion {
    /// The key was neither deleted nor being deleted.
    None,
    /// The deletion began at this revision, and replaced this version.
    Began(i64, Version),
    /// The version before the deletion is compacted.
    Compacted,
}

/// Finds the beginning of the deletion that was under way or complete at revision `at`.
async fn deletion(cluster: &Cluster, key: &Bytes, at: i64) -> Result<Deletion, Failure> {
    let (mut before, mut began) = (at + 1, None);
    loop {
        let request = HistoryRequest { key: key.clone(), with_values: true, limit: PAGE, before };
        let page = cluster.ask(request).await.map_err(failure)?;
        for version in page.versions {
            if !version.deleted && !is_terminating(&version.value) {
                return Ok(began.map_or(Deletion::None, |revision| Deletion::Began(revision, version)));
            }
            (before, began) = (version.revision, Some(version.revision));
        }
        if !page.more {
            return Ok(began.map_or(Deletion::None, |_| Deletion::Compacted));
        }
    }
}

/// Finds the beginning of the newest deletion of a key, even if the key exists again.
async fn last_deletion(cluster: &Cluster, key: &Bytes) -> Result<Deletion, Failure> {
    let request = HistoryRequest { key: key.clone(), with_values: true, limit: 0, before: 0 };
    let versions = cluster.ask(request).await.map_err(failure)?.versions;
    match versions.iter().find(|version| version.deleted || is_terminating(&version.value)) {
        Some(version) => deletion(cluster, key, version.revision).await,
        None => Ok(Deletion::None),
    }
}

/// The revision to go back to for `--namespace`: `to`, or the one before the deletion if the namespace was being deleted then.
/// Without `to`, the namespace must be deleted or terminating now, so that repeating the command changes nothing.
pub(super) async fn namespace_target(
    cluster: &Cluster,
    scope: &Scope,
    to: Option<i64>,
) -> Result<i64, Failure> {
    let namespace = &scope.selection.namespace;
    let key = namespace_key(&scope.selection.root, namespace);
    let (name, at) = (sheet::name(namespace), to.unwrap_or(cluster.revision));
    let newest = HistoryRequest { key: key.clone(), with_values: false, limit: 1, before: at + 1 };
    let exists = cluster.ask(newest).await.map_err(failure)?.versions.first().is_some_and(|one| !one.deleted);
    let why = match (deletion(cluster, &key, at).await?, to) {
        (Deletion::Began(revision, _), _) if exists || to.is_none() => {
            eprintln!("The deletion of namespace {name} began at revision {revision}.");
            return Ok(revision - 1);
        }
        (Deletion::Began(..), Some(to)) => {
            eprintln!(
                "Namespace {name} was already deleted at revision {to}. To undo that deletion, leave out --to."
            );
            return Ok(to);
        }
        (_, Some(to)) => return Ok(to),
        (Deletion::None, None) if exists => match last_deletion(cluster, &key).await? {
            // It was created again, or an undo was interrupted.
            Deletion::Began(revision, _) => format!(
                "namespace {name} is not deleted now. To go back to before its last deletion, add --to {}",
                revision - 1
            ),
            _ => format!(
                "namespace {name} is not deleted. To undo changes in it, add --to with a revision or a time"
            ),
        },
        (_, None) => format!(
            "the history has no deletion of namespace {name} from its beginning. If it is compacted, add --backup-url, and --to with a time before the deletion. {KEEP_HISTORY}"
        ),
    };
    Err(Failure::new(ERROR, format!("nothing was done: {why}")))
}

/// Reads the backups at `to`. As [`namespace_target`] does, it goes further back while the Namespace of `--namespace` is
/// terminating there, one version for each reading.
pub(super) async fn read_backup(
    call: &Call,
    cluster: &Cluster,
    scope: &Scope,
    to: Typed<'_>,
) -> Result<Backup, Failure> {
    let (key, range_end) = scope.range();
    let namespace = namespace_key(&scope.selection.root, &scope.selection.namespace);
    // A printed command keeps its revisions.
    let can_move = !scope.selection.namespace.is_empty()
        && !call.flags.is_given("seen")
        && KeyRange::from_request(&key, &range_end).contains(&namespace);
    let keys = RangeRequest { key, range_end, ..RangeRequest::default() };
    let (mut backup, name) =
        (Backup::read(call, cluster, to, keys.clone()).await?, sheet::name(&scope.selection.namespace));
    while let Some(pair) = backup.pairs.get(&namespace).filter(|pair| can_move && is_terminating(&pair.value))
    {
        let earlier = (pair.mod_revision - 1).to_string();
        eprintln!(
            "Namespace {name} was being deleted at revision {}; going back to {earlier}.",
            backup.revision
        );
        drop(backup);
        backup = Backup::read(call, cluster, Typed { flag: "to", text: &earlier }, keys.clone()).await?;
    }
    if can_move && !backup.pairs.contains_key(&namespace) {
        eprintln!(
            "Namespace {name} did not exist at revision {}. If it was deleted by then, choose an earlier --to.",
            backup.revision
        );
    }
    Ok(backup)
}

/// Makes the steps that would bring back a terminating object write the version from before its deletion began. Without that
/// version they write nothing, unless `--overwrite` names the key. A backup has no earlier versions.
pub(super) async fn skip_terminating_versions(
    history: Option<&Cluster>,
    steps: &mut [Step],
    rules: &Rules,
) -> Result<(), Failure> {
    let lookups =
        steps.iter_mut().filter(|step| step.action.writes() && step.revives).map(|step| async move {
            let Some(wanted) = step.wanted.as_mut().filter(|wanted| is_terminating(&wanted.value)) else {
                return Ok(());
            };
            let found = match history {
                Some(cluster) => deletion(cluster, &step.key, wanted.mod_revision).await?,
                None => Deletion::Compacted,
            };
            match found {
                Deletion::Began(_, version) => {
                    (wanted.value, step.earlier) = (version.value, Some(version.revision));
                }
                _ if rules.named.contains(&step.key) => {}
                _ => step.action = Action::Terminating,
            }
            Ok(())
        });
    stream::iter(lookups).buffer_unordered(CONCURRENT).try_collect().await
}

/// Marks the objects that are put back into a terminating namespace, or whose owners are all deleted, unless the plan has these too.
/// Warns of namespaces that stay deleted.
pub(super) async fn mark_doomed(cluster: &Cluster, scope: &Scope, steps: &mut [Step]) {
    let written = steps.iter().filter(|step| step.action.writes() && step.wanted.is_some());
    let planned: BTreeSet<Bytes> = written.map(|step| step.key.clone()).collect();
    // The newest version of each key that was looked up; none if it never existed.
    let mut newest: BTreeMap<Bytes, Option<Version>> = BTreeMap::new();
    let mut look_up = async |key: &Bytes| {
        if !newest.contains_key(key) {
            let request = HistoryRequest { key: key.clone(), with_values: true, limit: 1, before: 0 };
            // The user may be allowed to read only the prefix.
            newest.insert(
                key.clone(),
                cluster.ask(request).await.ok().and_then(|mut page| page.versions.pop()),
            );
        }
        newest[key].clone()
    };
    let mut missing = BTreeSet::new();
    for step in steps.iter_mut().filter(|step| step.action.writes() && step.revives) {
        let Some((wanted, path)) = step.wanted.as_ref().and_then(|pair| Some((pair, scope.path(pair)?)))
        else {
            continue;
        };
        let namespace = namespace_key(path.root, path.namespace);
        if !path.namespace.is_empty()
            && !planned.contains(&namespace)
            && let Some(version) = look_up(&namespace).await
        {
            missing.extend(
                version
                    .deleted
                    .then(|| (sheet::name(path.namespace), shell::undo_namespace(path.root, path.namespace))),
            );
            if is_terminating(&version.value) {
                step.doomed_by = Some(namespace);
                continue;
            }
        }
        let owners = kubernetes::metadata(&wanted.value).map_or(Vec::new(), |metadata| metadata.owners);
        let mut deleted = Vec::new();
        for owner in &owners {
            let keys: Vec<Bytes> = path.keys_of(owner).into_iter().map(Bytes::from).collect();
            if keys.iter().any(|key| planned.contains(key)) {
                break;
            }
            for key in keys {
                let Some(version) = look_up(&key).await else { continue };
                let found = kubernetes::metadata(&version.value);
                let is_gone = version.deleted
                    || found.is_some_and(|found| found.is_terminating || found.uid != owner.uid);
                deleted.extend(is_gone.then_some(key));
                break;
            }
        }
        step.doomed_by = deleted.first().filter(|_| deleted.len() == owners.len()).cloned();
    }
    for (name, undo) in missing {
        eprintln!(
            "Namespace {name} is deleted, and is not selected. `{undo}` puts it back with its objects."
        );
    }
}

/// Sorts the steps into the stages in which they are written. Other keys than Kubernetes' are all in one stage.
///
/// 1. A Namespace that still exists, because its controller deletes the contents as long as it is terminating.
/// 2. Owners before their dependents, which the garbage collector would delete.
/// 3. Encrypted objects, whose owners are unknown.
/// 4. A Namespace that is put back. Until then, controllers cannot create replacements for what is still missing in it.
pub(super) fn order(steps: &mut [Step], scope: &Scope) {
    let metadata = |step: &Step| {
        let wanted = step.wanted.as_ref().filter(|_| step.action.writes());
        wanted.and_then(|wanted| kubernetes::metadata(&wanted.value))
    };
    let objects: Vec<Option<Metadata>> = steps.iter().map(metadata).collect();
    let by_uid: BTreeMap<&str, &Metadata> =
        objects.iter().flatten().map(|one| (one.uid.as_str(), one)).collect();
    for (step, object) in steps.iter_mut().zip(&objects) {
        let mut generation = Vec::from_iter(object);
        step.stage = 1;
        while step.stage < MAX_DEPTH {
            let owners = generation.iter().flat_map(|one| &one.owners);
            let owners: BTreeMap<_, _> =
                owners.filter_map(|owner| by_uid.get_key_value(owner.uid.as_str())).collect();
            if owners.is_empty() {
                break;
            }
            generation = owners.into_values().copied().collect();
            step.stage += 1;
        }
        if step.wanted.as_ref().and_then(|wanted| scope.path(wanted)).is_some_and(|path| path.is_namespace())
        {
            step.stage = if step.action == Action::Change { 0 } else { MAX_DEPTH + 2 };
        } else if step.wanted.as_ref().is_some_and(|wanted| kubernetes::is_encrypted(&wanted.value)) {
            step.stage = MAX_DEPTH + 1;
        }
    }
    steps.sort_by_key(|step| step.stage);
}

#[cfg(test)]
mod tests {
    use api::cairnpb::Difference;
    use api::mvccpb::KeyValue;
    use kubernetes::Selection;

    use super::*;

    #[test]
    fn owners_are_written_before_their_dependents_and_a_missing_namespace_last() {
        let step = |(name, owner): (&str, &str)| {
            let metadata = format!(r#"{{"uid":"{name}","ownerReferences":[{{"uid":"{owner}"}}]}}"#);
            let value = format!(r#"{{"apiVersion":"v1","kind":"A","metadata":{metadata}}}"#);
            let value = if name.starts_with("secrets") { "k8s:enc:aescbc:v1:key:".to_owned() } else { value };
            let pair = KeyValue {
                key: format!("/registry/{name}").into(),
                value: value.into(),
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
            ("secrets/a/encrypted", ""),
            ("namespaces/a", ""),
        ];
        let mut steps: Vec<Step> = objects.into_iter().rev().filter_map(step).collect();
        let selection = Selection { root: kubernetes::ROOT.into(), ..Selection::default() };
        order(&mut steps, &Scope { prefix: Bytes::new(), is_exact: false, selection });
        let written: Vec<&[u8]> = steps.iter().map(|step| &step.key[kubernetes::ROOT.len()..]).collect();
        assert_eq!(written, objects.map(|(name, _)| name.as_bytes()));
    }
}
