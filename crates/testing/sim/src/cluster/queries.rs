//! Ranges with all their options and read-only transactions, each compared with the model at the revision of
//! its response.

use std::time::Duration;

use api::Method;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{Compare, RangeRequest, RangeResponse, RequestOp, TxnRequest};
use api::mvccpb::KeyValue;
use apply::{Body, Rejection};
use bytes::{BufMut as _, Bytes, BytesMut};
use clock::Clock;
use mvcc::{ReadError, Selected};
use prost::Message as _;
use service::flow::Flow;
use service::{Error, range};

use super::checks::{Checked, Violation, ensure};
use super::request_handler::{admit_root, serve};
use super::requests::{ClientAnswer, ClientRequest};
use super::sim_thread::Thread;
use crate::Random;
use crate::model::Model;

/// Sends a random query about these keys to the member of `thread`, and checks its response.
pub(crate) async fn query(thread: &Thread<'_>, keys: (Bytes, Bytes), seed: u64) {
    let mut random = Random::new(seed);
    let request = range_request(&mut random, keys, thread.member.shared().store.current_revision());
    let is_past = request.revision != 0;
    let result = match random.below(3) {
        0 => check_txn(thread, request, &mut random).await,
        1 => check_parts(thread, request, random.below(50_000)).await,
        _ => check_pages(thread, request).await,
    };
    let checked = match result {
        Ok(checked) => checked,
        Err(Error::Member(_)) => Ok(()),
        Err(Error::Read(ReadError::Compacted { .. }) | Error::Rejected(Rejection::Compacted)) if is_past => {
            Ok(())
        }
        Err(error) => Err(Violation(format!("a read at member {} fails: {error}", thread.member.id))),
    };
    thread.env(|env| env.check(checked));
}

/// Reads serializably at the newest revision that any member has applied. That is no future revision, unless
/// the member of `thread` has waited an election timeout for a leader.
pub(crate) async fn query_fresh_revision(thread: &Thread<'_>, (key, range_end): (Bytes, Bytes), seed: u64) {
    let (revision, election_timeout) = thread.env(|env| (env.checks.revision(), env.plan.election_timeout()));
    let request = RangeRequest { key, range_end, revision, serializable: true, ..RangeRequest::default() };
    let began = Clock::now(thread);
    let result = match Random::new(seed).below(3) {
        0 => check_serializable_txn(thread, request).await,
        1 => check_stream(thread, request).await,
        _ => check_pages(thread, request).await,
    };
    let has_waited = Clock::now(thread) - began >= Duration::from_micros(election_timeout);
    let checked = match result {
        Ok(checked) => checked,
        Err(Error::Member(_)) => Ok(()),
        Err(Error::Read(ReadError::Compacted { .. }) | Error::Rejected(Rejection::Compacted)) => Ok(()),
        Err(Error::Read(ReadError::Future { .. }) | Error::Rejected(Rejection::FutureRevision))
            if has_waited =>
        {
            Ok(())
        }
        Err(error) => {
            let member = thread.member.id;
            Err(Violation(format!(
                "a read of the acknowledged revision {revision} at member {member} fails: {error}"
            )))
        }
    };
    thread.env(|env| env.check(checked));
}

async fn check_serializable_txn(thread: &Thread<'_>, range: RangeRequest) -> Result<Checked, Error> {
    let ranges = [RangeRequest { revision: 0, ..range.clone() }, range.clone()];
    let success = ranges.map(|range| RequestOp { request: Some(Request::RequestRange(range)) }).into();
    let request = ClientRequest::Txn(TxnRequest { success, ..TxnRequest::default() });
    let ClientAnswer::Done(reply) = serve(thread, request).await? else { return Err(Error::UnexpectedReply) };
    let Body::Txn(txn) = &reply.body else { return Err(Error::UnexpectedReply) };
    let Some(Response::ResponseRange(response)) = &txn.responses[1].response else {
        return Err(Error::UnexpectedReply);
    };
    Ok(thread.env(|env| compare(&env.checks.model, &range, reply.revision, response)))
}

/// Selects the first chunk of a streamed range, as a transport does.
async fn check_stream(thread: &Thread<'_>, request: RangeRequest) -> Result<Checked, Error> {
    let call = admit_root(thread, Method::RangeStream).await?;
    range::begin_stream(thread, &call, &request).await?;
    let flow = || Flow::of(thread, &call, &request.key);
    let count = range::select(thread, &request, flow, &mut Clock::now(thread)).await?.selected.count;
    Ok(thread.env(|env| {
        let expected = inside(&env.checks.model, &request, request.revision).len() as i64;
        ensure!(count == expected, "the stream of {request:?} counts {count} keys instead of {expected}");
        Ok(())
    }))
}

fn range_request(random: &mut Random, (key, range_end): (Bytes, Bytes), current: i64) -> RangeRequest {
    let mut past = |one_in| if random.one_in(one_in) { 1.max(current - random.below(30)) } else { 0 };
    let revision = past(3);
    let min_mod_revision = past(8);
    let max_create_revision = past(8);
    RangeRequest {
        key,
        range_end,
        revision,
        min_mod_revision,
        max_create_revision,
        limit: [0, 0, 2, 300][random.below(4) as usize],
        sort_target: if random.one_in(2) { 0 } else { random.below(5) },
        sort_order: random.below(3),
        serializable: !random.one_in(3),
        keys_only: random.one_in(5),
        count_only: random.one_in(10),
        ..RangeRequest::default()
    }
}

/// A list in the order of the keys goes on for some pages, at the revision of the first.
async fn check_pages(thread: &Thread<'_>, mut request: RangeRequest) -> Result<Checked, Error> {
    for page in 0..3 {
        let response =
            match range::range_whole(thread, &admit_root(thread, Method::Range).await?, &request).await {
                Err(Error::Read(ReadError::Compacted { .. })) if page > 0 => break,
                response => response?,
            };
        let revision = response.header.unwrap_or_default().revision;
        let checked = thread.env(|env| compare(&env.checks.model, &request, revision, &response));
        let is_paged =
            response.more && request.sort_target == 0 && request.sort_order() != SortOrder::Descend;
        let Some(last) = response.kvs.last().filter(|_| is_paged && checked.is_ok()) else {
            return Ok(checked);
        };
        request.key = [&last.key[..], b"\0"].concat().into();
        request.revision = if request.revision == 0 { revision } else { request.revision };
    }
    Ok(Ok(()))
}

/// The records are written in parts of so many bytes, as by a transport. Each part may miss the caches.
async fn check_parts(thread: &Thread<'_>, request: RangeRequest, bytes: usize) -> Result<Checked, Error> {
    /// The tag of `kvs` in a response.
    const KVS: u8 = 0x12;
    let call = admit_root(thread, Method::Range).await?;
    let mut selected = range::range(thread, &call, &request).await?.selected;
    let flow = Flow::of(thread, &call, &request.key);
    let mut encoded = Vec::new();
    let mut next = 0;
    while next < selected.records.len() {
        let is_whole = selected.records.is_faster_at_once(bytes);
        let part = selected.records.part(next, if is_whole { usize::MAX } else { bytes });
        let from = part.start;
        let to = part.end;
        let write = move |selected: &mut Selected| {
            let prefix = |length, out: &mut BytesMut| {
                out.put_u8(KVS);
                prost::encode_length_delimiter(length, out).expect("the buffer grows");
            };
            let mut out = BytesMut::new();
            selected.records.write(from..to, &mut out, prefix).map(|()| out)
        };
        let written;
        (written, selected) = flow.read_rows(bytes, selected, write).await?;
        encoded.extend_from_slice(&written?);
        next = to;
    }
    let mut response =
        RangeResponse { count: selected.count, more: selected.more, ..RangeResponse::default() };
    response.merge(&encoded[..]).map_err(Error::Malformed)?;
    Ok(thread.env(|env| compare(&env.checks.model, &request, selected.revision, &response)))
}

/// The condition that each key of a range has a greater value or version.
pub(crate) fn all_exceed(range: &RangeRequest, bound: TargetUnion) -> Compare {
    let target =
        if let TargetUnion::Value(_) = bound { CompareTarget::Value } else { CompareTarget::Version };
    Compare {
        result: CompareResult::Greater.into(),
        target: target.into(),
        key: range.key.clone(),
        range_end: range.range_end.clone(),
        target_union: Some(bound),
    }
}

/// The transaction compares the values of the range, so it reads rows before it chooses its branch.
async fn check_txn(thread: &Thread<'_>, range: RangeRequest, random: &mut Random) -> Result<Checked, Error> {
    let bound = Bytes::from(["", "2", "5"][random.below(3) as usize]);
    let version = random.below(2);
    let bounds = [TargetUnion::Version(version), TargetUnion::Value(bound.clone())];
    let conditions = bounds.map(|bound| all_exceed(&range, bound)).into();
    let ops = vec![RequestOp { request: Some(Request::RequestRange(range.clone())) }];
    let request = TxnRequest { compare: conditions, success: ops.clone(), failure: ops };
    let ClientAnswer::Done(reply) = serve(thread, ClientRequest::Txn(request)).await? else {
        return Err(Error::UnexpectedReply);
    };
    let Body::Txn(txn) = &reply.body else { return Err(Error::UnexpectedReply) };
    let Some(Response::ResponseRange(response)) = &txn.responses[0].response else {
        return Err(Error::UnexpectedReply);
    };
    Ok(thread.env(|env| {
        let found = inside(&env.checks.model, &range, reply.revision);
        let holds = !found.is_empty() && found.iter().all(|kv| kv.version > version && kv.value > bound);
        ensure!(
            txn.succeeded == holds,
            "a transaction takes the wrong branch at revision {}",
            reply.revision
        );
        compare(&env.checks.model, &range, reply.revision, response)
    }))
}

fn inside(model: &Model, request: &RangeRequest, revision: i64) -> Vec<KeyValue> {
    let mut found = model.at(revision);
    found.retain(|kv| kv.key == request.key || (&request.key..&request.range_end).contains(&&kv.key));
    found
}

/// `current` is the revision in the header of the response.
fn compare(model: &Model, request: &RangeRequest, current: i64, response: &RangeResponse) -> Checked {
    let mut kvs = inside(model, request, if request.revision == 0 { current } else { request.revision });
    let count = kvs.len() as i64;
    kvs.retain(|kv| {
        !request.count_only
            && kv.mod_revision >= request.min_mod_revision
            && (request.max_create_revision == 0 || kv.create_revision <= request.max_create_revision)
    });
    kvs.sort_by(|one, other| {
        let order = match request.sort_target() {
            SortTarget::Key => one.key.cmp(&other.key),
            SortTarget::Version => one.version.cmp(&other.version),
            SortTarget::Create => one.create_revision.cmp(&other.create_revision),
            SortTarget::Mod => one.mod_revision.cmp(&other.mod_revision),
            SortTarget::Value => one.value.cmp(&other.value),
        };
        if request.sort_order() == SortOrder::Descend { order.reverse() } else { order }
    });
    let more = request.limit > 0 && kvs.len() > request.limit as usize;
    if more {
        kvs.truncate(request.limit as usize);
    }
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
    let wrong = response.kvs.iter().zip(&kvs).find(|(found, expected)| found != expected);
    ensure!(
        (response.count, response.more, &response.kvs) == (count, more, &kvs),
        "at revision {current}, {request:?} returns {} of {} keys instead of {} of {count}; the first difference is {wrong:?}",
        response.kvs.len(),
        response.count,
        kvs.len()
    );
    Ok(())
}
