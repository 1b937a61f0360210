//! Range: finds the keys of a range in the index, and writes the response from stored records.

use std::sync::Arc;
use std::time::Instant;

use admission::Permit;
use api::error::Error as Etcd;
use api::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use api::raft_request::Op;
use apply::{Body, LongBody, permission};
use bytes::BufMut;
use mvcc::{Records, Selected};
use prost::Message as _;
use server::Member;
use tonic::{Extensions, Response, Status};

use crate::access::Reader;
use crate::codec::{Wire, delimited_length, varint_length, write_delimited};
use crate::flow::{Flow, LONG_READ_KEYS};
use crate::long_response::LongResponse;
use crate::segments::{KVS, Segments};
use crate::slow::Clock;
use crate::trace::Trace;
use crate::{Answer, facts, outgoing, slow, stats, status};

/// Records of at most so many bytes are sent without a reservation: the call itself occupies as much.
const SHORT: usize = 4 << 10;

/// The result of a range, before its records are read.
pub(crate) struct Found {
    pub(crate) selected: Selected,
    /// The memory for the response, if it was reserved before the keys were selected.
    pub(crate) permit: Option<Permit>,
}

impl Found {
    /// The number of records, and their bytes in a response.
    pub(crate) fn extent(&self) -> (usize, usize) {
        let records = &self.selected.records;
        (records.len(), records.lengths().map(delimited_length).sum())
    }
}

/// The response to a range, with its records unread.
pub(crate) fn long_body(selected: Selected, header: Option<ResponseHeader>) -> LongBody {
    let Selected { records, count, more, .. } = selected;
    let outline = Body::Range(RangeResponse { header, kvs: Vec::new(), more, count });
    LongBody { outline, lists: vec![(0, Arc::new(records))] }
}

/// A `RangeResponse` of stored records.
#[derive(Default)]
pub(crate) struct RangeReply {
    header: ResponseHeader,
    records: Records,
    more: bool,
    count: i64,
}

impl Wire for RangeReply {
    fn length(&self) -> usize {
        let records: usize = self.records.iter().map(|record| delimited_length(record.0.len())).sum();
        let more = if self.more { 2 } else { 0 };
        let count = if self.count == 0 { 0 } else { 1 + varint_length(self.count as u64) };
        delimited_length(self.header.encoded_len()) + records + more + count
    }

    fn write(&self, to: &mut impl BufMut) {
        write_delimited(1, self.header.encoded_len(), to);
        self.header.encode_raw(to);
        for record in &self.records {
            write_delimited(KVS, record.0.len(), to);
            to.put_slice(&record.0);
        }
        if self.more {
            to.put_slice(&[3 << 3, 1]);
        }
        if self.count != 0 {
            to.put_u8(4 << 3);
            prost::encoding::encode_varint(self.count as u64, to);
        }
    }
}

/// Serves one range.
pub(crate) async fn serve(member: Arc<Member>, request: tonic::Request<RangeRequest>) -> Answer<RangeReply> {
    let (_, extensions, request) = request.into_parts();
    let began = Instant::now();
    let mut answered = None;
    let operation = facts::range(&request);
    let mut outcome = match answer(&member, &extensions, &request).await {
        Ok(found) => {
            let Selected { revision, count, more, .. } = found.selected;
            let reply = RangeReply { header: member.header(revision), records: Records::new(), more, count };
            let (_, bytes) = found.extent();
            answered = Some((count, reply.length() + bytes));
            if bytes <= SHORT {
                let records = found.selected.records.into_records().map_err(status::store);
                records.map(|records| Response::new(RangeReply { records, ..reply }))
            } else {
                Box::pin(respond_long(&member, &extensions, &request, found, reply.header)).await
            }
        }
        Err(status) => Err(status),
    };
    facts::note(&extensions, |learned| {
        learned.operation(operation);
        learned.bytes = answered.map_or(0, |(_, length)| length);
    });
    if stats::are_needed(began, member.config().warning_request) {
        stats::of_range(&request, answered).attach(&mut outcome);
    }
    outcome
}

/// A response that reads its records while it is sent. If that takes long, it is logged as a slow read.
async fn respond_long(
    member: &Arc<Member>,
    extensions: &Extensions,
    request: &RangeRequest,
    found: Found,
    header: ResponseHeader,
) -> Answer<RangeReply> {
    let extent = found.extent();
    let message = Segments::of(&long_body(found.selected, Some(header)));
    let mut response =
        LongResponse::admit(message, Flow::of(member, extensions, &request.key), found.permit).await?;
    let (reader, request) = (Arc::clone(member), request.clone());
    response.on_read = Some(Box::new(move |took| {
        if took > reader.config().warning_apply {
            slow::range(&reader, &request, Ok(extent), took);
        }
    }));
    Ok(outgoing::replace(RangeReply::default(), response.into_body(member)?))
}

/// Checks a range and selects its records, and logs and counts it.
pub(crate) async fn answer(
    member: &Arc<Member>,
    extensions: &Extensions,
    request: &RangeRequest,
) -> Result<Found, Status> {
    if !request.serializable && member.is_learner() {
        return Err(status::etcd(Etcd::NotSupportedForLearner));
    }
    apply::check::range(request).map_err(status::rejection)?;
    let mut clock = Clock::new();
    let outcome = timed(member, extensions, request, &mut clock).await;
    let took = clock.read - clock.began;
    member.metrics().answered(Op::Range, outcome.is_ok(), took);
    if took > member.config().warning_apply {
        slow::range(member, request, outcome.as_ref().map(Found::extent), took);
    }
    if let Some(trace) = extensions.get::<Trace>() {
        trace.range(request, &clock, outcome.as_ref().err().map(Status::message));
    }
    if took > server::TRACED {
        slow::trace_range(request, &outcome, &clock);
    }
    outcome
}

/// Reads a range, and notes when each step ended.
async fn timed(
    member: &Arc<Member>,
    extensions: &Extensions,
    request: &RangeRequest,
    clock: &mut Clock,
) -> Result<Found, Status> {
    if !request.serializable {
        let agreed = member.linearize_since(clock.began).await;
        // After a successful round, its end is known without reading the clock.
        clock.agreed = agreed.unwrap_or_else(|_| Instant::now());
        (clock.permitted, clock.read) = (clock.agreed, clock.agreed);
        agreed.map_err(status::server)?;
    }
    let reader = Reader::of(member, extensions, &[permission::range(request)])?;
    clock.permitted = Instant::now();
    clock.read = clock.permitted;
    let flow = || Flow::of(member, extensions, &request.key);
    let found = select(member, request, flow, &mut clock.read).await?;
    reader.check_again(member)?;
    Ok(found)
}

/// Selects the records on this thread, or in its turn on another if that may take long. `clock` is the time at which this
/// begins, and is set to that of its end.
pub(crate) async fn select(
    member: &Arc<Member>,
    request: &RangeRequest,
    flow: impl FnOnce() -> Flow,
    clock: &mut Instant,
) -> Result<Found, Status> {
    member.metrics().ranges.inc();
    let query = apply::read::query(request);
    let cost = member.store().cost(&query);
    let (result, permit) = if cost.keys <= LONG_READ_KEYS {
        (member.store().select(&query), None)
    } else {
        let (store, flow) = (member.store().clone(), flow());
        Box::pin(flow.select(cost, move || store.select(&query))).await?
    };
    let began = std::mem::replace(clock, Instant::now());
    member.metrics().ranged(result.is_ok(), *clock - began);
    Ok(Found { selected: result.map_err(status::store)?, permit })
}
