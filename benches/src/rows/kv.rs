//! Puts, gets, pages and transactions.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::Result;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};
use bytes::Bytes;
use tonic::Status;

use super::subject::{CONNECTIONS, Settings, Subject, VALUE};
use crate::client::call_raw;
use crate::engine::{Plan, Shard, measure};
use crate::keys::{key, prefix_end, value};
use crate::load::{Caller, Clients, Load, Step, closed_loop, connect, histogram, nanos, offer, total};
use crate::metric::Sample;
use crate::wire::keys_in_range;

pub(super) const ONE: Clients = Clients { callers: 1, connections: 1 };
/// The number of clients in the project's targets.
pub(crate) const MANY: usize = 1000;
/// Fewer callers for answers of 150 kB: a thousand would measure socket buffers.
const READERS: Clients = Clients { callers: 50, connections: CONNECTIONS };

/// The number of different keys in puts.
pub(super) const PUT_KEYS: u64 = 100_000;
/// The number of different keys in gets.
const GET_KEYS: u64 = 10_000;
const PAGE_KEYS: u64 = 100_000;
const PAGE: u64 = 500;
/// Puts per second of the open loop.
pub(super) const RATE: f64 = 5000.0;
/// A rate that etcd sustains from 1,000 connections on two cores. A queue of requests would add to its
/// memory.
const SUSTAINED_RATE: f64 = 2000.0;
/// The rate for a cluster on a machine with two cores. At 2,000 etcd has a queue, and its median is 50 ms.
const RATE_OF_SEVERAL: f64 = 1000.0;

pub(super) fn put_one(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    put(subject, settings, ONE, VALUE)
}

pub(super) fn put_many(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    put(subject, settings, settings.many(), VALUE)
}

/// Puts with values of this length.
pub(super) fn put(
    subject: &mut Subject<'_>,
    settings: &Settings,
    clients: Clients,
    length: usize,
) -> Result<Sample> {
    subject.probe.reset_peak();
    let load = closed_loop(&subject.plan(settings), &subject.probe, clients, async |mut caller: Caller| {
        let mut kv = caller.connection.kv();
        let value = value(length);
        Ok(async move || {
            let key = key("put/", caller.random.below(PUT_KEYS));
            kv.put(PutRequest { key, value: value.clone(), ..Default::default() }).await?;
            Ok(Step::Completed)
        })
    })?;
    subject.sample(&load)
}

pub(super) fn put_rate(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    put_at(subject, settings, if subject.addresses.len() == 1 { RATE } else { RATE_OF_SEVERAL })
}

/// Each client has a connection. All servers get the same number of puts, so that their memory can be
/// compared.
pub(super) fn put_from_many(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let rate = if subject.addresses.len() == 1 { SUSTAINED_RATE } else { RATE_OF_SEVERAL };
    put_on(subject, settings, settings.clients, rate)
}

/// Puts at this rate.
pub(super) fn put_at(subject: &mut Subject<'_>, settings: &Settings, rate: f64) -> Result<Sample> {
    put_on(subject, settings, CONNECTIONS, rate)
}

fn put_on(subject: &mut Subject<'_>, settings: &Settings, connections: usize, rate: f64) -> Result<Sample> {
    offered(subject, &subject.plan(settings), rate, async |shard| putters(shard, connections).await)
}

/// Measures an open loop. `calls` prepares the calls of each thread.
pub(super) fn offered<C>(
    subject: &Subject<'_>,
    plan: &Plan,
    rate: f64,
    calls: impl AsyncFn(&Shard<'_>) -> Result<Vec<C>> + Sync,
) -> Result<Sample>
where
    C: AsyncFn() -> Result<(), Status> + 'static,
{
    subject.probe.reset_peak();
    let rate = rate / plan.threads as f64;
    let (usage, parts) = measure(plan, &subject.probe, async |shard: Shard<'_>| {
        let calls = calls(&shard).await?;
        let window = shard.ready()?;
        let mut operations = 0;
        let mut latencies = histogram();
        for call in offer(window, rate, Arc::new(AtomicBool::new(false)), calls).await? {
            // All calls that were due in the window count. Without the late answers, a stall would not show.
            if window.holds(call.due) {
                operations += 1;
                latencies.saturating_record(nanos(call.latency));
            }
        }
        Ok((operations, latencies))
    })?;
    subject.sample(&total(usage, parts))
}

/// The calls of an open loop, one for each connection of this thread.
pub(super) async fn putters(
    shard: &Shard<'_>,
    connections: usize,
) -> Result<Vec<impl AsyncFn() -> Result<(), Status> + use<>>> {
    let connections = connect(shard, connections).await?;
    let first = shard.index as u64 * 1000;
    Ok(connections
        .into_iter()
        .zip(first..)
        .map(|(connection, seed)| {
            let random = std::cell::RefCell::new(testkit::Random::new(seed));
            let kv = connection.kv();
            let value = value(VALUE);
            async move || {
                let key = key("put/", random.borrow_mut().below(PUT_KEYS));
                kv.clone().put(PutRequest { key, value: value.clone(), ..Default::default() }).await?;
                Ok(())
            }
        })
        .collect())
}

pub(super) fn get_one(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    get(subject, settings, ONE, false)
}

pub(super) fn get_many(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    get(subject, settings, settings.many(), false)
}

pub(super) fn get_serializable(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    get(subject, settings, settings.many(), true)
}

fn get(
    subject: &mut Subject<'_>,
    settings: &Settings,
    clients: Clients,
    serializable: bool,
) -> Result<Sample> {
    subject.fill("get/", 0..GET_KEYS, VALUE)?;
    subject.probe.reset_peak();
    let load = closed_loop(&subject.plan(settings), &subject.probe, clients, async |mut caller: Caller| {
        let mut kv = caller.connection.kv();
        Ok(async move || {
            let key = key("get/", caller.random.below(GET_KEYS));
            let answer = kv.range(RangeRequest { key, serializable, ..Default::default() }).await?;
            expect(answer.get_ref().kvs.len(), 1)
        })
    })?;
    subject.sample(&load)
}

pub(super) fn pages(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.fill("page/", 0..PAGE_KEYS, VALUE)?;
    read_pages(subject, settings, READERS, "page/", PAGE_KEYS)
}

/// Pages that begin at random ones of so many keys.
pub(super) fn read_pages(
    subject: &Subject<'_>,
    settings: &Settings,
    clients: Clients,
    prefix: &'static str,
    keys: u64,
) -> Result<Sample> {
    subject.probe.reset_peak();
    let load: Load =
        closed_loop(&subject.plan(settings), &subject.probe, clients, async |mut caller: Caller| {
            let mut client = caller.connection.raw();
            Ok(async move || {
                let first = caller.random.below(keys - PAGE);
                let key = key(prefix, first);
                let range_end = prefix_end(prefix);
                let request = RangeRequest { key, range_end, limit: PAGE as i64, ..Default::default() };
                let page = call_raw(&mut client, "/etcdserverpb.KV/Range", request).await?;
                expect(keys_in_range(&page), PAGE as usize)
            })
        })?;
    subject.sample(&load)
}

/// Whole lists, one after the other.
pub(super) fn lists(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    const KEYS: u64 = 50_000;
    subject.fill("lists/", 0..KEYS, 1 << 10)?;
    subject.probe.reset_peak();
    let load = closed_loop(&subject.plan(settings), &subject.probe, ONE, async |caller: Caller| {
        let mut client = caller.connection.raw();
        Ok(async move || {
            let request =
                RangeRequest { key: key("lists/", 0), range_end: prefix_end("lists/"), ..Default::default() };
            let list = call_raw(&mut client, "/etcdserverpb.KV/Range", request).await?;
            expect(keys_in_range(&list), KEYS as usize)
        })
    })?;
    subject.sample(&load)
}

pub(super) fn compare_and_put(
    subject: &mut Subject<'_>,
    settings: &Settings,
    clients: Clients,
    length: usize,
) -> Result<Sample> {
    subject.probe.reset_peak();
    let load = closed_loop(&subject.plan(settings), &subject.probe, clients, async |caller: Caller| {
        let mut kv = caller.connection.kv();
        let value = value(length);
        let key = key("txn/", caller.index as u64);
        // Each caller has its own key, so the comparison succeeds, except for the first one on a used server.
        // Its failure branch returns the revision.
        let mut known = 0;
        Ok(async move || {
            let answer = kv.txn(update(&key, &value, known)).await?.into_inner();
            known = match answer.responses.into_iter().next().and_then(|op| op.response) {
                Some(Response::ResponsePut(_)) => answer.header.map_or(0, |header| header.revision),
                Some(Response::ResponseRange(range)) => range.kvs.first().map_or(0, |kv| kv.mod_revision),
                _ => return Err(Status::data_loss("a txn response matches neither branch")),
            };
            Ok(Step::Completed)
        })
    })?;
    subject.sample(&load)
}

/// Kubernetes' update: a put if the key has the revision `known`, or else a get.
pub(crate) fn update(key: &Bytes, value: &Bytes, known: i64) -> TxnRequest {
    let put = PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
    let get = RangeRequest { key: key.clone(), ..Default::default() };
    TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Mod as i32,
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(known)),
            ..Default::default()
        }],
        success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
        failure: vec![RequestOp { request: Some(Request::RequestRange(get)) }],
    }
}

pub(super) fn mix(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.fill("get/", 0..GET_KEYS, VALUE)?;
    subject.probe.reset_peak();
    let load =
        closed_loop(&subject.plan(settings), &subject.probe, settings.many(), async |mut caller: Caller| {
            let mut kv = caller.connection.kv();
            let value = value(VALUE);
            Ok(async move || {
                let key = key("get/", caller.random.below(GET_KEYS));
                if caller.random.below(10) == 0 {
                    kv.put(PutRequest { key, value: value.clone(), ..Default::default() }).await?;
                    return Ok(Step::Completed);
                }
                let answer = kv.range(RangeRequest { key, ..Default::default() }).await?;
                expect(answer.get_ref().kvs.len(), 1)
            })
        })?;
    subject.sample(&load)
}

/// Checks the number of keys in an answer.
pub(super) fn expect(got: usize, wanted: usize) -> Result<Step, Status> {
    if got == wanted {
        return Ok(Step::Completed);
    }
    Err(Status::data_loss(format!("{got} keys in a response that should have {wanted}")))
}
