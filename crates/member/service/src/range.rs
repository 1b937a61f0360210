//! Range and RangeStream: a read round, the permission check, and the selection of records in the index.
//!
//! The records are not read here. A transport reads them while it sends them, so that a long list needs
//! little memory.

use std::sync::Arc;
use std::time::Duration;

use admission::{PACED_KEYS, Permit};
use api::Error as Etcd;
use api::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use apply::{Body, LongBody, permission};
use mvcc::Selected;
use prost::Message as _;

use crate::access::{LongCall, Reader, Right};
use crate::flow::{self, Flow, LONG_READ_KEYS, Reads};
use crate::{Call, Error, ReadSteps, RequestEvent, ServiceHost, floors, header, operations};

/// The result of a range, before its records are read.
pub struct Selection {
    /// The records, the count and the revision.
    pub selected: Selected,
    /// The memory for the response, if it was reserved before the keys were selected.
    pub permit: Option<Permit>,
}

impl Selection {
    /// The number of records, and their bytes in a response.
    pub fn extent(&self) -> (usize, usize) {
        let records = &self.selected.records;
        // Each record is preceded by a tag of one byte, and by its length as a varint.
        let encoded = |length: usize| 2 + (length | 1).ilog2() as usize / 7 + length;
        (records.len(), records.lengths().map(encoded).sum())
    }

    /// Reads all records into a response.
    pub(crate) async fn read(self, host: &impl ServiceHost, flow: &Flow) -> Result<RangeResponse, Error> {
        let header = Some(header(host, self.selected.revision));
        match read_whole(flow, long_body(self.selected, header)).await? {
            Body::Range(response) => Ok(response),
            _ => Err(Error::UnexpectedReply),
        }
    }
}

/// Reads all records into a response.
pub(crate) async fn read_whole(flow: &Flow, long: LongBody) -> Result<Body, Error> {
    Ok(flow.read_rows(long.bytes(), long, |long| long.clone().read()).await?.0?)
}

/// The response to a range, with its records unread.
pub fn long_body(selected: Selected, header: Option<ResponseHeader>) -> LongBody {
    let Selected { records, count, more, .. } = selected;
    let outline = Body::Range(RangeResponse { header, kvs: Vec::new(), more, count });
    // A range has a single list of records, in slot 0.
    LongBody { outline, lists: vec![(0, Arc::new(records))] }
}

/// `KV/Range`.
pub async fn range(host: &impl ServiceHost, call: &Call, request: &RangeRequest) -> Result<Selection, Error> {
    call.record_operation(|| operations::range(request));
    if !request.serializable && host.is_learner() && !host.serves_reads_as_learner() {
        return Err(Etcd::NotSupportedForLearner.into());
    }
    apply::check::range(request)?;
    let _in_flight = flow::admit_call(host, call, &request.key, || request.encoded_len())?;
    let mut steps = ReadSteps::at(host.now());
    let outcome = run_steps(host, call, request, &mut steps).await;
    let event = RequestEvent::Range { request, steps, outcome: outcome.as_ref() };
    host.observe(&event);
    call.observe(&event);
    outcome
}

/// As [`range`], with all records read into the response. For short results.
pub async fn range_whole(
    host: &impl ServiceHost,
    call: &Call,
    request: &RangeRequest,
) -> Result<RangeResponse, Error> {
    range(host, call, request).await?.read(host, &Flow::of(host, call, &request.key)).await
}

async fn run_steps(
    host: &impl ServiceHost,
    call: &Call,
    request: &RangeRequest,
    steps: &mut ReadSteps,
) -> Result<Selection, Error> {
    // Planted: range-without-round.
    if request.serializable {
        // Runs a read round only if this member has not applied the requested revision yet.
        crate::consensus::reach_revision(host, request.revision).await?;
    } else if !planted::is("range-without-round") {
        // Runs the read round. Its end time is recorded in `steps` even if it has failed.
        let agreed = crate::consensus::read_keys(host).await;
        *steps = ReadSteps { began: steps.began, ..ReadSteps::at(host.now()) };
        agreed?;
    }
    // kube-apiserver coordinates its compactions through one fixed key. If a tenant's user reads that key,
    // the request is redirected to the tenant's own copy of it.
    let renamed = floors::alias(host, call, &request.key, &request.range_end)
        .map(|key| Box::new(RangeRequest { key, ..request.clone() }));
    let request = renamed.as_deref().unwrap_or(request);
    // Checks the caller's permission. `reader` repeats the check after the selection.
    let reader = Reader::of(host, call, &[permission::range(request)])?;
    floors::check_range(host, call, request)?;
    steps.permitted = host.now();
    steps.read = steps.permitted;
    let selection = select(host, request, || Flow::of(host, call, &request.key), &mut steps.read).await?;
    reader.check_again(host)?;
    Ok(selection)
}

/// Starts `KV/RangeStream`. The transport then calls [`select`] for each chunk, and uses the returned
/// [`LongCall`] to check the caller's permission again.
pub async fn begin_stream(
    host: &impl ServiceHost,
    call: &Call,
    request: &RangeRequest,
) -> Result<LongCall, Error> {
    call.record_operation(|| operations::range(request));
    apply::check::range_stream(request)?;
    let _in_flight = flow::admit_call(host, call, &request.key, || request.encoded_len())?;
    if request.serializable {
        crate::consensus::reach_revision(host, request.revision).await?;
    } else {
        crate::consensus::read_keys(host).await?;
    }
    let caller = LongCall::of(host, call, Right::Read(request.key.clone(), request.range_end.clone()))?;
    floors::check_range(host, call, request)?;
    Ok(caller)
}

/// Selects the records of a range in the index. A short selection runs on this thread, and a long one waits
/// for its turn on another thread. `now` has the time of the start, and is set to the time of the end.
pub async fn select(
    host: &impl ServiceHost,
    request: &RangeRequest,
    flow: impl Fn() -> Flow,
    now: &mut Duration,
) -> Result<Selection, Error> {
    let store = &host.shared().store;
    let query = apply::read::query(request);
    let cost = store.cost(&query);
    let (result, permit) = if cost.keys <= LONG_READ_KEYS {
        // A selection of medium length first lets the other clients of this shard have their share of the
        // thread.
        if cost.keys >= PACED_KEYS {
            let flow = Box::new(flow());
            flow.pace(cost.keys).await;
        }
        // `choose` runs the selection on this thread, from the caches. After a cache miss it calls `repeat`,
        // which runs the selection on a thread that may wait for the disk. Only a selection that sorts by
        // value reads stored records, and so can miss.
        let repeat = |query| {
            let store = store.clone();
            flow().read_disk(cost.bytes, query, move |query| store.select(query))
        };
        (Reads::of(host).choose(query, |query| store.select(query), repeat).await?.0, None)
    } else {
        let store = store.clone();
        Box::pin(flow().select(cost, move || store.select(&query))).await?
    };
    let began = std::mem::replace(now, host.now());
    host.observe(&RequestEvent::Selected { is_ok: result.is_ok(), took: *now - began });
    Ok(Selection { selected: result?, permit })
}
