//! Writes the steps of a plan.
//!
//! Each key has a small transaction that compares its revision with the one in the plan, and many such
//! transactions are sent in one request. So a key that was written meanwhile is left alone, the other keys
//! are still written, and repeating a request or the whole command is safe.
//!
//! Only one request is in flight, so the keys that are written are always the first ones of the plan. To need
//! few round trips, requests grow while they are quick, and nest their transactions in groups to stay within
//! `--max-txn-ops`.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::{Duration, Instant};

use api::UnaryRequest;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseLeasesRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    TxnResponse,
};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use go_compat::flags::Flags;
use prost::Message as _;
use prost::encoding::{self, WireType};

use super::plan::{Action, Rules, Step};
use super::quota;
use super::rates::Rates;
use crate::base::client::Error;
use crate::base::failure::{ERROR, Failure, INTERRUPTED};
use crate::base::human;
use crate::base::signals::Signals;
use crate::connection::cluster::Cluster;
use crate::connection::link::failure;

/// The most bytes of keys and values in the first request. Later requests have up to twice as many, which is
/// still below the members' default `--max-request-bytes`. A longer value is sent alone.
const BATCH_BYTES: usize = 512 << 10;

/// A request has at most this many times the steps of the first request, because the writes of other clients
/// wait while it is applied.
const MAX_GROWTH: usize = 8;

/// The most attempts of a request that fails because a lease of one of its keys has expired.
const MAX_LEASE_ATTEMPTS: usize = 10;

/// How far the writing of a plan has got.
#[derive(Default)]
pub(crate) struct Progress {
    /// The number of steps whose result is known.
    pub(crate) steps: usize,
    /// Why the writing stopped before the last step.
    pub(crate) stop: Option<Failure>,
}

/// The leases that exist.
pub(crate) async fn leases(cluster: &Cluster) -> Result<BTreeSet<i64>, Failure> {
    let response = cluster.send(LeaseLeasesRequest {}).await.map_err(failure)?;
    Ok(response.leases.into_iter().map(|lease| lease.id).collect())
}

/// The most steps that `--max-txn-ops` allows in a request without nested groups.
pub(crate) fn batch(flags: &Flags) -> usize {
    usize::try_from(flags.uint("max-txn-ops") - 1).unwrap_or(usize::MAX)
}

/// Divides a plan into requests, and shows the progress. The plan can arrive in parts.
pub(crate) struct Batches<'a> {
    signals: Signals,
    is_interrupted: bool,
    size: RequestSize,
    /// The command that resumes the plan. It becomes `None` once it is printed.
    resume: Option<&'a str>,
    total: usize,
    pub(crate) progress: Progress,
}

impl<'a> Batches<'a> {
    pub(crate) fn new(total: usize, size: RequestSize, resume: Option<&'a str>) -> Result<Self, Failure> {
        let signals = Signals::catch()?;
        Ok(Batches { signals, is_interrupted: false, size, resume, total, progress: Progress::default() })
    }

    /// Passes the steps to `send`, as many at a time as fit into one request. After a signal, it finishes the
    /// request that is under way, and stops.
    pub(crate) async fn write(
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
            let count = self.size.of(rest);
            let writes = |steps: &[Step]| steps.iter().any(|step| step.action.writes());
            // A plan that needs more than one writing request can be interrupted halfway.
            if let Some(resume) = self.resume.take_if(|_| writes(&rest[..count]) && writes(&rest[count..])) {
                // The command is printed in advance, because a process that is killed prints nothing.
                if tty::stderr().is_screen() {
                    tty::stderr().progress("");
                }
                eprintln!("If the undo is interrupted, resume it with: {resume}");
            }
            let is_limited =
                |step: &&Step| step.action.writes() && self.size.rates.limit(&step.key).is_some();
            // The bytes of this request to which a tenant's write rate may apply.
            let limited_bytes = rest[..count].iter().filter(is_limited).map(request_bytes).sum();
            let pause = self.size.rates.pause_before(&rest[0].key, limited_bytes);
            if !pause.is_zero() && tokio::time::timeout(pause, self.signals.recv()).await.is_ok() {
                self.is_interrupted = true;
                continue;
            }
            let began = Instant::now();
            let mut writing = pin!(send(&mut rest[..count]));
            let written = tokio::select! {
                written = &mut writing => written,
                () = self.signals.recv() => {
                    self.is_interrupted = true;
                    writing.await
                }
            };
            match written {
                // The members have a low `--max-request-bytes` or `--max-txn-ops`.
                Ok(Written::TooLarge) => self.size.max_accepted_steps = count / 2,
                Ok(Written::Done(revision)) => {
                    self.progress.steps += count;
                    if revision.is_some() {
                        self.size.adapt(began.elapsed());
                        let pause = self.size.rates.pause_after(limited_bytes, began.elapsed());
                        if !pause.is_zero() {
                            tokio::time::sleep(pause).await;
                        }
                    }
                }
                Ok(Written::Throttled(_)) if self.size.retries > 0 => {
                    (self.size.retries, self.size.growth) = (self.size.retries - 1, 1);
                }
                Ok(Written::Throttled(failure)) | Err(failure) => self.progress.stop = Some(failure),
            }
            if tty::stderr().is_screen() {
                let done = human::number(self.progress.steps as i64);
                let total = human::count(self.total, "key", "keys");
                tty::stderr().progress(&format!("Writing: {done} of {total}"));
            }
        }
        if tty::stderr().is_screen() {
            tty::stderr().progress("");
        }
    }
}

/// The size of the next request.
pub(crate) struct RequestSize {
    /// The most steps in the first request.
    first: usize,
    /// The most steps that the members accept, as far as is known.
    max_accepted_steps: usize,
    /// The next request may have this many times the steps of the first one.
    growth: usize,
    /// The number of retries that the next request has if a tenant's write rate throttles it. A request of n
    /// times the first size uses up the rate for n ordinary requests. So the request after it gets n - 1
    /// retries, during which the rate recovers.
    retries: usize,
    timeout: Duration,
    pub(crate) rates: Rates,
}

impl RequestSize {
    /// `batch` is the result of [`batch`], and `timeout` is the timeout of a request.
    pub(crate) fn new(batch: usize, timeout: Duration) -> RequestSize {
        RequestSize {
            first: batch,
            // With two levels of nesting, each level may use half of `--max-txn-ops`: `batch / 2` groups of
            // `batch / 2` steps.
            max_accepted_steps: (batch / 2).saturating_pow(2).max(batch),
            growth: 1,
            retries: 0,
            timeout,
            rates: Rates::default(),
        }
    }

    /// The number of steps, from the start of `steps`, that fit into the next request; at least one.
    fn of(&self, steps: &[Step]) -> usize {
        let mut replaced = 0;
        let grown = steps.iter().take(self.first.saturating_mul(self.growth)).take_while(|step| {
            // A watcher gets all events of a revision in one message, including the values that they replace,
            // and most clients accept at most 4 MiB. So the replaced bytes limit the growth too.
            replaced += step.replaced as usize;
            replaced <= 2 * BATCH_BYTES
        });
        let max_steps = grown.count().max(self.first).min(self.max_accepted_steps);
        let mut bytes = 0;
        let mut limit = BATCH_BYTES * self.growth.min(2);
        let fitting = steps.iter().take(max_steps).take_while(|step| {
            bytes += request_bytes(step);
            limit = limit.min(self.rates.limit(&step.key).unwrap_or(limit));
            // A stage is a part of the plan that must be written before the next part, in an earlier request.
            bytes <= limit && step.stage == steps[0].stage
        });
        fitting.count().max(1)
    }

    /// Adapts the size after a request that needed the time `took`. The size doubles if `took` is less than a
    /// quarter of the timeout, since the doubled request then needs less than half of the timeout. Otherwise
    /// the size is halved.
    fn adapt(&mut self, took: Duration) {
        self.retries = self.growth - 1;
        self.growth =
            if took < self.timeout / 4 { self.growth * 2 } else { self.growth / 2 }.clamp(1, MAX_GROWTH);
    }
}

/// Estimates the bytes that a step adds to a request. The key occurs three times: in the comparison, the
/// write and the read.
fn request_bytes(step: &Step) -> usize {
    3 * step.key.len() + step.wanted.as_ref().map_or(0, |wanted| wanted.value.len()) + 64
}

/// The result of a request.
pub(crate) enum Written {
    /// The request has succeeded. Has the revision that it created, if it changed a key.
    Done(Option<i64>),
    /// The request was refused for its size, or for the number of its operations.
    TooLarge,
    /// The request was refused after it had waited for a tenant's write rate, or for memory.
    Throttled(Failure),
}

fn is_too_large(error: &Error) -> bool {
    error.is(api::Error::RequestTooLarge)
        || error.is(api::Error::TooManyOps)
        || matches!(error, Error::Refused(status) if status.message().contains("message larger than max"))
}

/// Sends an encoded request, which is one of `in_flight` concurrent ones. Returns `None` if it is too large
/// for the members, or for the command's own `--max-request-bytes`.
pub(crate) async fn send<Q: UnaryRequest>(
    cluster: &Cluster,
    in_flight: usize,
    request: Vec<u8>,
) -> Result<Option<Q::Response>, Error> {
    if request.len() > cluster.settings.max_request_bytes {
        return Ok(None);
    }
    cluster
        .send_encoded(in_flight, Q::METHOD, request.into())
        .await
        .map(Some)
        .or_else(|error| if is_too_large(&error) { Ok(None) } else { Err(error) })
}

/// Writes the steps in one request. If the request is too large and has several steps, returns
/// [`Written::TooLarge`], so that the caller splits them. A single step that is too large goes to
/// [`write_too_large`].
pub(crate) async fn write_batch(
    cluster: &Cluster,
    steps: &mut [Step],
    rules: &mut Rules,
) -> Result<Written, Failure> {
    match (write_compared(cluster, steps, rules).await?, steps) {
        (Written::TooLarge, [step]) => write_too_large(cluster, step, rules).await.map(Written::Done),
        (written, _) => Ok(written),
    }
}

/// Writes a value that fits into a put, but not into a transaction. A put compares nothing, so it is used
/// only for a key that `--overwrite` names (`rules.named`). Any other step is marked as too large.
/// `step.wanted` is the version to write.
async fn write_too_large(cluster: &Cluster, step: &mut Step, rules: &Rules) -> Result<Option<i64>, Failure> {
    if let Some(wanted) = step.wanted.as_ref().filter(|_| rules.named.contains(&step.key)) {
        match send::<PutRequest>(cluster, 1, put(wanted).encode_to_vec()).await {
            Ok(Some(response)) => return Ok(response.header.map(|header| header.revision)),
            Ok(None) => {}
            Err(error) => return Err(quota::explain(cluster, std::slice::from_ref(step), error).await),
        }
    }
    step.action = Action::TooLarge;
    Ok(None)
}

/// Writes the steps in one request of transactions, and marks the steps whose keys have changed since the
/// plan was made.
async fn write_compared(
    cluster: &Cluster,
    steps: &mut [Step],
    rules: &mut Rules,
) -> Result<Written, Failure> {
    for _ in 0..MAX_LEASE_ATTEMPTS {
        let each: Vec<&Step> = steps.iter().filter(|step| step.action.writes()).collect();
        if each.is_empty() {
            return Ok(Written::Done(None));
        }
        let response = match send::<TxnRequest>(cluster, 1, grouped(&each)).await {
            Ok(Some(response)) => response,
            Ok(None) => return Ok(Written::TooLarge),
            Err(error) if error.is(api::Error::LeaseNotFound) => {
                rules.leases = leases(cluster).await?;
                // Update the steps whose lease has expired since the plan was made.
                rules.expire(steps);
                continue;
            }
            Err(error) if error.is(api::Error::RequestTooManyRequests) => {
                return Ok(Written::Throttled(quota::explain(cluster, steps, error).await));
            }
            Err(error) => return Err(quota::explain(cluster, steps, error).await),
        };
        let mut revision = None;
        let mut results = Vec::with_capacity(each.len());
        add_results(&response, &mut results);
        for (step, txn) in steps.iter_mut().filter(|step| step.action.writes()).zip(results) {
            match txn.responses.first().and_then(|first| first.response.as_ref()) {
                Some(Response::ResponseRange(found)) => step.mark_written_later(found.kvs.first()),
                _ => revision = response.header.map(|header| header.revision),
            }
        }
        return Ok(Written::Done(revision));
    }
    Err(Failure::new(
        ERROR,
        "the write failed repeatedly, because leases of its keys kept expiring during the attempts",
    ))
}

/// Encodes one transaction that runs these steps in their order. `--max-txn-ops` limits the sum of the
/// lengths of nested lists, so n steps are split into about √n groups of √n transactions.
fn grouped(steps: &[&Step]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(steps.iter().map(|step| request_bytes(step)).sum());
    nest(steps.chunks(steps.len().isqrt().max(1)), &mut encoded, |group, out| {
        nest(group.iter(), out, |step, out| request(step).encode_raw(out));
    });
    encoded
}

/// Encodes a transaction with one nested transaction for each item, which `encode` writes. This is done by
/// hand, because prost would compute the length of each nested message again at every level above it.
fn nest<T>(each: impl ExactSizeIterator<Item = T>, out: &mut Vec<u8>, encode: impl Fn(T, &mut Vec<u8>)) {
    /// The protobuf field numbers of `TxnRequest.success` and `RequestOp.request_txn`.
    const SUCCESS: u32 = 2;
    const REQUEST_TXN: u32 = 4;
    // A single transaction is not nested, so that it fits any `--max-txn-ops`.
    if each.len() == 1 {
        return each.for_each(|one| encode(one, out));
    }
    let mut txn = Vec::new();
    for one in each {
        txn.clear();
        encode(one, &mut txn);
        encoding::encode_key(SUCCESS, WireType::LengthDelimited, out);
        encoding::encode_varint(encoding::bytes::encoded_len(REQUEST_TXN, &txn) as u64, out);
        encoding::bytes::encode(REQUEST_TXN, &txn, out);
    }
}

/// Appends to `results` the response to each step's transaction in a request that was [`grouped`].
fn add_results<'a>(response: &'a TxnResponse, results: &mut Vec<&'a TxnResponse>) {
    for result in &response.responses {
        match &result.response {
            Some(Response::ResponseTxn(txn)) => add_results(txn, results),
            _ => results.push(response),
        }
    }
}

/// Builds the transaction for one key. It writes the key if its revision is still the planned one, and
/// otherwise reads the key.
pub(crate) fn request(step: &Step) -> TxnRequest {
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

pub(crate) fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(4);

    fn steps(count: usize) -> Vec<Step> {
        (0..count).map(|key| Step::new(key.to_string().into(), Action::Delete, None, 1)).collect()
    }

    /// The `--max-txn-ops` that a transaction needs. Adds its keys in their order.
    fn needed(txn: &TxnRequest, keys: &mut Vec<Bytes>) -> usize {
        keys.extend(txn.compare.iter().map(|compare| compare.key.clone()));
        let nested = txn.success.iter().map(|one| match &one.request {
            Some(Request::RequestTxn(nested)) => needed(nested, keys),
            _ => 0,
        });
        txn.success.len() + nested.max().unwrap_or(0)
    }

    #[test]
    fn groups_keep_the_order_and_the_limit_of_operations() {
        for batch in 1..20 {
            for steps in (1..=RequestSize::new(batch, TIMEOUT).max_accepted_steps).map(steps) {
                let mut keys = Vec::new();
                let txn = TxnRequest::decode(&grouped(&Vec::from_iter(&steps))[..]).expect("a transaction");
                let operations = needed(&txn, &mut keys);
                assert!(operations <= batch + 1, "{} steps need {operations}", steps.len());
                assert!(keys.iter().eq(steps.iter().map(|step| &step.key)));
            }
        }
    }

    #[test]
    fn requests_that_replace_long_values_do_not_grow() {
        let size = RequestSize { growth: MAX_GROWTH, ..RequestSize::new(127, TIMEOUT) };
        for (replaced, length) in [(1_000, 1_016), (4_096, 256), (10_000, 127)] {
            let steps = Vec::from_iter(steps(2_000).into_iter().map(|step| Step { replaced, ..step }));
            assert_eq!(size.of(&steps), length);
        }
    }

    #[test]
    fn requests_grow_only_while_they_are_quick() {
        let mut size = RequestSize::new(127, TIMEOUT);
        let steps = steps(2_000);
        for (length, seconds) in [(127, 1), (127, 0), (254, 0), (508, 0), (1_016, 0), (1_016, 1), (508, 0)] {
            assert_eq!(size.of(&steps), length);
            size.adapt(Duration::from_secs(seconds));
        }
    }
}
