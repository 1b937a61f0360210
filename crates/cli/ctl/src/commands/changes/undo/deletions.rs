//! Writes the steps of an undo without reviving keys that were absent at revision `seen`, and that other
//! clients have created and deleted again since.
//!
//! Such a later deletion must stay in effect. But neither a diff nor a transaction's comparison distinguishes
//! a key that stayed absent from one that is absent again, so only the key's history shows it.
//!
//! Whenever other clients write, the histories of a request's keys are read before the request is sent. If
//! another write came between that read and the request, the histories are read again, and a key that was put
//! back over a deletion is deleted again. No history is read as long as the Log RPC, which lists the changes
//! in a key range, shows no deletion in the range of the keys to put back.

use std::collections::BTreeSet;

use api::cairnpb::{HistoryRequest, LogFilter, LogRequest};
use api::etcdserverpb::RangeRequest;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, future, stream};

use crate::base::failure::Failure;
use crate::connection::cluster::Cluster;
use crate::connection::link::failure;
use crate::writing::plan::{Action, Rules, Step};
use crate::writing::revisions::Revisions;
use crate::writing::write::{Batches, Progress, RequestSize, Written, request, write_batch};

/// The number of keys whose history is requested concurrently.
const CONCURRENT: usize = 64;

/// The current revision, by a linearizable read.
pub(super) async fn revision(cluster: &Cluster) -> Result<i64, Failure> {
    let read = RangeRequest { key: Bytes::from_static(b"\0"), count_only: true, ..RangeRequest::default() };
    Ok(cluster.send(read).await.map_err(failure)?.header.unwrap_or_default().revision)
}

/// Finds later deletions for one undo.
pub(super) struct Deletions<'a> {
    pub(super) cluster: &'a Cluster,
    /// The revision at which the plan was made.
    pub(super) seen: i64,
    /// The keys of `--overwrite`, which are put back in any case.
    pub(super) named: BTreeSet<Bytes>,
}

impl Deletions<'_> {
    /// Writes the steps, at most `batch` in the first request. The revisions that the writes create are added
    /// to `written`. `rules` has the flags and leases that decide each key's action, and `resume` is the
    /// printed command that resumes an interrupted undo.
    pub(super) async fn write(
        &self,
        steps: &mut [Step],
        rules: &mut Rules,
        batch: usize,
        written: &mut Revisions,
        resume: Option<&str>,
    ) -> Result<Progress, Failure> {
        let absent = || steps.iter().filter(|step| step.action == Action::PutBack).map(|step| &step.key);
        let untouched =
            absent().min().cloned().zip(absent().max().map(|last| [last, &b"\0"[..]].concat().into()));
        let mut writer =
            Writer { deletions: self, checked: self.cluster.revision, untouched, latest: None, written };
        let mut batches = Batches::new(steps.len(), RequestSize::new(batch, self.cluster.timeout), resume)?;
        batches.write(steps, async |steps: &mut [Step]| writer.write(steps, rules).await).await;
        Ok(batches.progress)
    }

    /// Cancels the steps that would put back a key that was deleted after revision `seen`, and was still
    /// absent at revision `at`. Returns their keys.
    pub(super) async fn mark(&self, steps: &mut [Step], at: i64) -> Result<Vec<Bytes>, Failure> {
        let is_absent = |step: &&mut Step| step.action == Action::PutBack && !self.named.contains(&step.key);
        let checks = steps.iter_mut().filter(is_absent).map(|step| async move {
            let request =
                HistoryRequest { key: step.key.clone(), limit: 1, before: at + 1, with_values: false };
            let versions = self.cluster.send(request).await.map_err(failure)?.versions;
            let is_deleted =
                versions.first().is_some_and(|newest| newest.deleted && newest.revision > self.seen);
            if is_deleted {
                step.mark_written_later(None);
            }
            Ok(is_deleted.then(|| step.key.clone()))
        });
        stream::iter(checks).buffer_unordered(CONCURRENT).try_filter_map(future::ok).try_collect().await
    }
}

/// Writes one request after the other, and leaves keys deleted that other clients delete meanwhile.
struct Writer<'a> {
    deletions: &'a Deletions<'a>,
    /// Up to this revision, the steps that are still to be written already account for all deletions by other
    /// clients. It begins as the revision at which the command began.
    checked: i64,
    /// The range of the keys to put back. It becomes `None` once another client may have deleted a key in it.
    untouched: Option<(Bytes, Bytes)>,
    /// The revision of this writer's last write, if no request has followed it. The next write uses it as the
    /// current revision, which saves a read. A read would be no more up to date, since other clients can also
    /// write while its response is under way.
    latest: Option<i64>,
    written: &'a mut Revisions,
}

impl Writer<'_> {
    async fn write(&mut self, steps: &mut [Step], rules: &mut Rules) -> Result<Written, Failure> {
        if !steps.iter().any(|step| step.action.writes()) {
            return Ok(Written::Done(None));
        }
        let before = match self.latest.take() {
            Some(latest) => latest,
            None => revision(self.deletions.cluster).await?,
        };
        self.mark(steps, before).await?;
        let written = write_batch(self.deletions.cluster, steps, rules).await?;
        let Written::Done(Some(revision)) = written else { return Ok(written) };
        self.written.add(revision..=revision);
        // Another client wrote between the check and this write, and may have deleted a key that was just put
        // back.
        if revision > before + 1 {
            let keys = self.mark(steps, revision - 1).await?;
            self.delete_again(keys, revision).await?;
        } else {
            self.latest = Some(revision);
        }
        // If only this writer's own request has followed `checked`, no other client has deleted a key since.
        if self.checked == revision - 1 {
            self.checked = revision;
        }
        Ok(written)
    }

    /// Cancels the steps of deleted keys and returns these keys, as [`Deletions::mark`] does. Reads no
    /// history if no key can have been deleted between `checked` and `at`.
    async fn mark(&mut self, steps: &mut [Step], at: i64) -> Result<Vec<Bytes>, Failure> {
        // One Log request can prove that no key in the range was deleted since `checked`, which saves reading
        // each key's history.
        if let Some(range) = self.untouched.take_if(|_| at > self.checked) {
            let (key, range_end) = range.clone();
            let filter = Some(LogFilter { deletions_only: true, ..LogFilter::default() });
            let from_revision = self.checked + 1;
            let to_revision = at;
            let request = LogRequest {
                key,
                range_end,
                from_revision,
                to_revision,
                limit: 1,
                oldest_first: true,
                filter,
            };
            let log = self.deletions.cluster.send(request).await;
            if log.is_ok_and(|log| {
                log.entries.is_empty() && log.next_revision == 0 && log.compact_revision < from_revision
            }) {
                (self.checked, self.untouched) = (at, Some(range));
            }
        }
        if at == self.checked { Ok(Vec::new()) } else { self.deletions.mark(steps, at).await }
    }

    /// Deletes the keys that were put back at `revision`, unless they were written since.
    async fn delete_again(&mut self, keys: Vec<Bytes>, revision: i64) -> Result<(), Failure> {
        for key in keys {
            let step = Step::new(key, Action::Delete, None, revision);
            let response = self.deletions.cluster.send(request(&step)).await.map_err(failure)?;
            if let Some(header) = response.header.filter(|_| response.succeeded) {
                self.written.add(header.revision..=header.revision);
            }
        }
        Ok(())
    }
}
