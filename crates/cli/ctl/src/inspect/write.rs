//! Writes the steps of a plan.
//!
//! Each key has a small transaction that compares its revision with the one that was seen, and many of these are sent in one request.
//! So a key that was written meanwhile stays, the others are still put back, and repeating a request or the whole command is safe.

use std::collections::BTreeSet;
use std::pin::pin;

use api::UnaryRequest;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseLeasesRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use go::flags::Flags;

use super::plan::{Action, Rules, Step};
use super::quota;
use crate::client::Error;
use crate::failure::{ERROR, Failure, INTERRUPTED, takes_escapes};
use crate::inspect::cluster::{Cluster, failure};
use crate::inspect::sheet;
use crate::signals::Signals;

/// The bytes of keys and values in one request, well below `--max-request-bytes`. A longer value is sent alone.
const BATCH_BYTES: usize = 512 << 10;

/// How often a request is retried because a lease has expired meanwhile.
const ATTEMPTS: usize = 10;

/// How far the writing got.
#[derive(Default)]
pub(super) struct Progress {
    /// The number of steps whose result is known.
    pub(super) steps: usize,
    /// Why it stopped before the last step.
    pub(super) stop: Option<Failure>,
}

/// The leases that exist.
pub(super) async fn leases(cluster: &Cluster) -> Result<BTreeSet<i64>, Failure> {
    let response = cluster.ask(LeaseLeasesRequest {}).await.map_err(failure)?;
    Ok(response.leases.into_iter().map(|lease| lease.id).collect())
}

/// The most steps in a request, by `--max-txn-ops`.
pub(super) fn batch(flags: &Flags) -> usize {
    usize::try_from(flags.uint("max-txn-ops") - 1).unwrap_or(usize::MAX)
}

/// Divides a plan into requests, and shows the progress. The plan can arrive in parts.
pub(super) struct Batches<'a> {
    signals: Signals,
    is_interrupted: bool,
    /// The most steps in a request.
    batch: usize,
    /// The command that resumes the plan, until it is printed.
    resume: Option<&'a str>,
    total: usize,
    pub(super) progress: Progress,
}

impl<'a> Batches<'a> {
    pub(super) fn new(total: usize, batch: usize, resume: Option<&'a str>) -> Result<Self, Failure> {
        let signals = Signals::catch()?;
        Ok(Batches { signals, is_interrupted: false, batch, resume, total, progress: Progress::default() })
    }

    /// Passes the steps to `send`, a request's worth at a time. After a signal it finishes the request that is under way, and
    /// stops.
    pub(super) async fn write(
        &mut self,
        steps: &mut [Step],
        mut send: impl AsyncFnMut(&mut [Step]) -> Result<Written, Failure>,
    ) {
        let first = self.progress.steps;
        while self.progress.steps < first + steps.len() && self.progress.stop.is_none() {
            if self.is_interrupted {
                self.progress.stop = Some(Failure::new(INTERRUPTED, "interrupted"));
                break;
            }
            let rest = &mut steps[self.progress.steps - first..];
            let count = batch_length(rest, self.batch);
            let writes = |steps: &[Step]| steps.iter().any(|step| step.action.writes());
            if let Some(resume) = self.resume.take_if(|_| writes(&rest[..count]) && writes(&rest[count..])) {
                // Printed first, because a process that is killed prints nothing.
                let erase = if takes_escapes() { "\r\x1b[K" } else { "" };
                eprintln!("{erase}If it is interrupted, this resumes it: {resume}");
            }
            let mut writing = pin!(send(&mut rest[..count]));
            let written = tokio::select! {
                written = &mut writing => written,
                () = self.signals.come() => {
                    self.is_interrupted = true;
                    writing.await
                }
            };
            match written {
                // The members have a low `--max-request-bytes` or `--max-txn-ops`.
                Ok(Written::TooLarge) => self.batch = count / 2,
                Ok(Written::Done(_)) => self.progress.steps += count,
                Err(failure) => self.progress.stop = Some(failure),
            }
            if takes_escapes() {
                let done = sheet::number(self.progress.steps as i64);
                eprint!("\rWriting: {done} of {}", sheet::count(self.total, "key", "keys"));
            }
        }
        if takes_escapes() {
            eprint!("\r\x1b[K");
        }
    }
}

/// How many of the first steps fit into one request; at least one.
fn batch_length(steps: &[Step], batch: usize) -> usize {
    let mut bytes = 0;
    let fitting = steps.iter().take(batch).take_while(|step| {
        // The key is in the comparison, the write and the read.
        bytes += 3 * step.key.len() + step.wanted.as_ref().map_or(0, |wanted| wanted.value.len()) + 64;
        bytes <= BATCH_BYTES && step.stage == steps[0].stage
    });
    fitting.count().max(1)
}

/// The result of a request.
pub(super) enum Written {
    /// With the revision that it created, if it changed a key.
    Done(Option<i64>),
    /// It was refused for its size, or for the number of its operations.
    TooLarge,
}

fn is_too_large(error: &Error) -> bool {
    error.is(api::Error::RequestTooLarge)
        || error.is(api::Error::TooManyOps)
        || matches!(error, Error::Refused(status) if status.message().contains("message larger than max"))
}

/// Sends a write. None if it is too large for the members, or for the command's own `--max-request-bytes`.
pub(super) async fn send<Q: UnaryRequest + Clone>(
    cluster: &Cluster,
    request: Q,
) -> Result<Option<Q::Response>, Error> {
    if request.encoded_len() > cluster.settings.max_request_bytes {
        return Ok(None);
    }
    cluster
        .ask(request)
        .await
        .map(Some)
        .or_else(|error| if is_too_large(&error) { Ok(None) } else { Err(error) })
}

/// Writes the steps in one request. [`Written::TooLarge`] only if there are several.
pub(super) async fn write_batch(
    cluster: &Cluster,
    steps: &mut [Step],
    rules: &mut Rules,
) -> Result<Written, Failure> {
    match (write_compared(cluster, steps, rules).await?, steps) {
        (Written::TooLarge, [step]) => write_too_large(cluster, step, rules).await.map(Written::Done),
        (written, _) => Ok(written),
    }
}

/// A value can fit into a put, but not into a transaction. A put compares nothing, so the key must be named by `--overwrite`.
async fn write_too_large(cluster: &Cluster, step: &mut Step, rules: &Rules) -> Result<Option<i64>, Failure> {
    if let Some(wanted) = step.wanted.as_ref().filter(|_| rules.named.contains(&step.key)) {
        match send(cluster, put(wanted)).await {
            Ok(Some(response)) => return Ok(response.header.map(|header| header.revision)),
            Ok(None) => {}
            Err(error) => return Err(quota::explain(cluster, std::slice::from_ref(step), error).await),
        }
    }
    step.action = Action::TooLarge;
    Ok(None)
}

async fn write_compared(
    cluster: &Cluster,
    steps: &mut [Step],
    rules: &mut Rules,
) -> Result<Written, Failure> {
    for _ in 0..ATTEMPTS {
        let each: Vec<TxnRequest> = steps.iter().filter(|step| step.action.writes()).map(request).collect();
        let is_nested = each.len() > 1;
        // A single one is not nested, so that it fits any `--max-txn-ops`.
        let all = match <[TxnRequest; 1]>::try_from(each) {
            Ok([one]) => one,
            Err(each) if each.is_empty() => return Ok(Written::Done(None)),
            Err(each) => {
                let success = each.into_iter().map(|one| operation(Request::RequestTxn(one))).collect();
                TxnRequest { success, ..TxnRequest::default() }
            }
        };
        let response = match send(cluster, all).await {
            Ok(Some(response)) => response,
            Ok(None) => return Ok(Written::TooLarge),
            Err(error) if error.is(api::Error::LeaseNotFound) => {
                rules.leases = leases(cluster).await?;
                rules.expire(steps);
                continue;
            }
            Err(error) => return Err(quota::explain(cluster, steps, error).await),
        };
        let nested = response.responses.iter().filter_map(|result| match &result.response {
            Some(Response::ResponseTxn(txn)) => Some(txn),
            _ => None,
        });
        let results: Vec<_> = if is_nested { nested.collect() } else { vec![&response] };
        let mut revision = None;
        for (step, txn) in steps.iter_mut().filter(|step| step.action.writes()).zip(results) {
            match txn.responses.first().and_then(|first| first.response.as_ref()) {
                Some(Response::ResponseRange(found)) => step.overtaken_by(found.kvs.first()),
                _ => revision = response.header.map(|header| header.revision),
            }
        }
        return Ok(Written::Done(revision));
    }
    Err(Failure::new(ERROR, "leases expire faster than their keys can be put back"))
}

/// The transaction for one key. It only reads the key if that is no longer what was seen.
pub(super) fn request(step: &Step) -> TxnRequest {
    let key = || step.key.clone();
    let compare = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::ModRevision(step.seen)),
    };
    let write = match &step.wanted {
        Some(wanted) => Request::RequestPut(put(wanted)),
        None => Request::RequestDeleteRange(DeleteRangeRequest { key: key(), ..Default::default() }),
    };
    let read = Request::RequestRange(RangeRequest { key: key(), ..Default::default() });
    TxnRequest { compare: vec![compare], success: vec![operation(write)], failure: vec![operation(read)] }
}

fn put(KeyValue { key, value, lease, .. }: &KeyValue) -> PutRequest {
    PutRequest { key: key.clone(), value: value.clone(), lease: *lease, ..Default::default() }
}

pub(super) fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}
