//! Finds *blockers*: reasons why Kubernetes could not use an object that the plan writes. An undo bypasses
//! the API server and its checks, so a plan with a blocker is written only with `--force`.
//!
//! | module | the object |
//! |---|---|
//! | `encryption` | is encrypted with a key that the API server may no longer have |
//! | `addresses` | is a Service whose IP or node port another Service uses |
//! | `orphans` | lacks its Namespace, its definition or its owner |
//! | `partial_deletions` | is restored to a version from the middle of a deletion, or comes back without the objects that belong to it |

mod addresses;
mod encryption;
mod orphans;
mod partial_deletions;

use std::collections::BTreeMap;

use api::etcdserverpb::RangeRequest;
use api::mvccpb::KeyValue;
use bytes::Bytes;
use change_log::undo::{Command, Extent, Keys};
use kubernetes::{Container, Path};

use super::Undo;
use crate::base::failure::{ERROR, Failure};
use crate::base::human;
use crate::connection::cluster::Cluster;
use crate::connection::differences;
use crate::connection::link::failure;
use crate::writing::consent::Plan as _;
use crate::writing::plan::Step;

/// The number of objects in one response.
const PAGE: i64 = 100;

/// The blockers of a plan.
#[derive(Default)]
pub(super) struct Blockers {
    /// For each key, a map from each reason to the advice for it.
    by_key: BTreeMap<Bytes, BTreeMap<String, String>>,
}

impl Blockers {
    fn add(&mut self, key: &Bytes, reason: String, advice: &str) {
        self.by_key.entry(key.clone()).or_default().insert(reason, advice.to_owned());
    }

    /// What is wrong with a key.
    pub(super) fn reason(&self, key: &Bytes) -> Option<String> {
        self.by_key.get(key).map(|all| Vec::from_iter(all.keys().cloned()).join("; "))
    }

    /// Lists each advice once, below the first object that it applies to. In a long plan, the objects' own
    /// lines have scrolled off the screen.
    pub(super) fn summary(&self) -> String {
        let mut by_advice = BTreeMap::new();
        for (key, all) in &self.by_key {
            for (reason, advice) in all {
                by_advice.entry(advice).or_insert((key, reason, 0)).2 += 1;
            }
        }
        let mut text = String::new();
        for (advice, (key, reason, count)) in by_advice {
            let others = if count > 1 { format!(" (and {} more)", count - 1) } else { String::new() };
            text += &format!("Problem: {}: {reason}{others}.\n    {advice}\n", human::key(key));
        }
        text
    }
}

/// An object that the plan writes.
struct Object<'a> {
    step: &'a Step,
    /// The version that the undo restores.
    wanted: &'a KeyValue,
    path: Path<'a>,
}

impl Undo<'_> {
    fn objects(&self) -> Vec<Object<'_>> {
        let writes = self.steps.iter().filter(|step| step.action.writes());
        let objects = writes.filter_map(|step| {
            let wanted = step.wanted.as_ref()?;
            Some(Object { step, wanted, path: self.scope.path(wanted)? })
        });
        objects.collect()
    }

    /// Finds the blockers that follow from the history. They never change, so they are looked for only once.
    pub(super) async fn past_blockers(&self) -> Result<Blockers, Failure> {
        let mut found = Blockers::default();
        partial_deletions::find(self, &self.objects(), &mut found).await?;
        Ok(found)
    }

    /// Adds the blockers that follow from the cluster's current state. If the plan has any blocker, prints
    /// the plan and fails, unless `--force` is given.
    pub(super) async fn check_blockers(&mut self) -> Result<(), Failure> {
        let mut found = std::mem::take(&mut self.blockers);
        let objects = self.objects();
        encryption::find(self, &objects, &mut found).await?;
        addresses::find(self, &objects, &mut found).await?;
        orphans::find(self, &objects, &mut found).await?;
        self.blockers = found;
        if self.blockers.by_key.is_empty() || self.call.flags.is_set("force") {
            return Ok(());
        }
        self.show()?;
        let count = human::count(self.blockers.by_key.len(), "object", "objects");
        let advice = "Solve each problem above, skip the affected keys with --exclude, or write them anyway \
                      with --force";
        Err(Failure::new(
            ERROR,
            format!("nothing was done: Kubernetes may be unable to use {count}. {advice}"),
        ))
    }

    /// Whether an existing object, last written at revision `existing`, may be newer than a restored version
    /// from revision `wanted`. Always true if the undo reads the backups of another cluster, whose revisions
    /// are not comparable with this cluster's.
    fn may_be_later(&self, existing: i64, wanted: i64) -> bool {
        existing > wanted || self.call.flags.is_given("backup-cluster")
    }

    /// The command that undoes the deletion of a container.
    fn command_for(&self, container: &Container) -> String {
        let command = Command::new(Keys::Container(container.clone()), Extent::LastDeletion);
        // `self.source` has the flags that select the backups.
        Command { flags: self.source.clone(), ..command }.text(&self.cluster.flags)
    }
}

/// Passes the existing keys with a prefix to `wants_more`, until it returns false.
async fn scan(
    cluster: &Cluster,
    prefix: &[u8],
    mut wants_more: impl FnMut(KeyValue) -> bool,
) -> Result<(), Failure> {
    let (key, range_end) = differences::range(&Bytes::copy_from_slice(prefix), false);
    let mut request = RangeRequest { key, range_end, limit: PAGE, ..RangeRequest::default() };
    loop {
        let page = cluster.send(request.clone()).await.map_err(failure)?;
        let Some(last) = page.kvs.last() else { return Ok(()) };
        request.key = [&last.key[..], b"\0"].concat().into();
        if !page.kvs.into_iter().all(&mut wants_more) || !page.more {
            return Ok(());
        }
    }
}
