//! Finds the keys that were absent at the revision that was seen, and have been created and deleted again since.
//!
//! Such a deletion must stay. But neither a diff nor the comparison of a transaction tells an absent key from one that is absent
//! again, so only the key's history shows it.

use std::collections::BTreeSet;

use api::cairnpb::HistoryRequest;
use api::etcdserverpb::RangeRequest;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, future, stream};

use super::plan::{Action, Step};
use crate::failure::Failure;
use crate::inspect::cluster::{Cluster, failure};

/// The keys whose history is requested at once.
const CONCURRENT: usize = 64;

/// The current revision, by a linearizable read.
pub(super) async fn revision(cluster: &Cluster) -> Result<i64, Failure> {
    let read = RangeRequest { key: Bytes::from_static(b"\0"), count_only: true, ..RangeRequest::default() };
    Ok(cluster.ask(read).await.map_err(failure)?.header.unwrap_or_default().revision)
}

/// The search for one undo.
pub(super) struct Deletions<'a> {
    pub(super) cluster: &'a Cluster,
    /// The revision that was seen.
    pub(super) seen: i64,
    /// The keys of `--overwrite`, which are put back in any case.
    pub(super) named: BTreeSet<Bytes>,
}

impl Deletions<'_> {
    /// Marks the steps whose key was deleted after the revision that was seen, and was still absent at revision `at`. Returns
    /// their keys.
    pub(super) async fn mark(&self, steps: &mut [Step], at: i64) -> Result<Vec<Bytes>, Failure> {
        let is_absent = |step: &&mut Step| step.action == Action::PutBack && !self.named.contains(&step.key);
        let checks = steps.iter_mut().filter(is_absent).map(|step| async move {
            let request =
                HistoryRequest { key: step.key.clone(), limit: 1, before: at + 1, with_values: false };
            let versions = self.cluster.ask(request).await.map_err(failure)?.versions;
            let is_deleted =
                versions.first().is_some_and(|newest| newest.deleted && newest.revision > self.seen);
            if is_deleted {
                step.overtaken_by(None);
            }
            Ok(is_deleted.then(|| step.key.clone()))
        });
        stream::iter(checks).buffer_unordered(CONCURRENT).try_filter_map(future::ok).try_collect().await
    }
}
