//! Writes the responses of the KV service from stored records: short ones in one piece, and others as a
//! [`LongResponse`]. The parameter `record` is not such a record: it is the [`CallRecord`], which collects
//! the facts about a call for the logs.

use std::sync::Arc;

use api::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use apply::{Body, LongBody};
use mvcc::Selected;
use prost::Message as _;
use server::Member;
use service::Call;
use service::flow::{Flow, Reads, SHORT_RESPONSE};
use service::kv::{KvReply, with_header};
use service::range::{self, Selection};
use tonic::Status;

use crate::codec::{delimited_length, write_delimited};
use crate::long_response::LongResponse;
use crate::messages::RpcOutput;
use crate::record::CallRecord;
use crate::sections::{KVS, Sections};
use crate::{stats, status};

/// Serves a range.
pub(crate) async fn range(
    member: &Arc<Member>,
    call: &Call,
    record: &CallRecord,
    request: RangeRequest,
) -> Result<RpcOutput, Status> {
    let selection = range::range(&**member, call, &request).await.map_err(|error| {
        record.set_stats(|| Some(stats::of_range(&request, None)));
        status::of(error)
    })?;
    let Selected { revision, count, more, .. } = selection.selected;
    let header = member.header(revision);
    // The tail is the fields that follow the records in the encoded response.
    let tail = move || RangeResponse { more, count, ..RangeResponse::default() };
    // The extent is the number of records and their encoded size.
    let (_, bytes) = selection.extent();
    let length = delimited_length(header.encoded_len()) + bytes + tail().encoded_len();
    call.record(|details| details.bytes = length);
    let write = move |selection: &mut Selection| {
        let records = &selection.selected.records;
        RpcOutput::written(length, |buffer| {
            // Field 1 is the header.
            write_delimited(1, header.encoded_len(), buffer);
            header.encode_raw(buffer);
            let prefix = |length, buffer: &mut _| write_delimited(KVS, length, buffer);
            records.write(0..records.len(), buffer, prefix).map_err(status::store)?;
            tail().encode_raw(buffer);
            Ok(())
        })
    };
    let output = if bytes <= SHORT_RESPONSE {
        // The records are first read on this thread. If that would wait for the disk, `repeat` reads them on
        // another thread.
        let repeat = |selection| Flow::of(&**member, call, &request.key).read_disk(bytes, selection, write);
        let written = Reads::of(&**member).choose(selection, write, repeat).await;
        written.map_err(status::of).and_then(|(output, _)| output)
    } else {
        Box::pin(long_range(member, call, record, &request, selection, header)).await
    };
    record.set_stats(|| Some(stats::of_range(&request, Some((count, length)))));
    output
}

/// Builds a response that reads its records while it is sent. If the reading lasts long, it is logged as a
/// slow range.
async fn long_range(
    member: &Arc<Member>,
    call: &Call,
    record: &CallRecord,
    request: &RangeRequest,
    selection: Selection,
    header: ResponseHeader,
) -> Result<RpcOutput, Status> {
    let extent = selection.extent();
    let message = Sections::of(&range::long_body(selection.selected, Some(header)));
    let flow = Flow::of(&**member, call, &request.key);
    let mut response = LongResponse::admit(message, flow, selection.permit).await?;
    let member = Arc::clone(member);
    let request = request.clone();
    response.on_read = Some(Box::new(move |took| {
        if took > member.config().warning_apply {
            server::slow_range(&member, &request, Ok(extent), took);
        }
    }));
    Ok(RpcOutput::Body(response.into_body(record.caller.wants_padding)))
}

/// The response to a put, a deletion or a transaction.
pub(crate) async fn respond(
    member: &Arc<Member>,
    call: &Call,
    record: &CallRecord,
    reply: Result<KvReply, service::Error>,
) -> Result<RpcOutput, Status> {
    let KvReply { header, body, permit } = reply.map_err(status::of)?;
    let Body::Long(long) = body else {
        return match with_header(body, header).map_err(status::of)? {
            Body::Put(response) => RpcOutput::message(&response),
            Body::DeleteRange(response) => RpcOutput::message(&response),
            Body::Txn(response) => RpcOutput::message(&response),
            _ => Err(status::of(service::Error::UnexpectedReply)),
        };
    };
    let outline = with_header(long.outline, header).map_err(status::of)?;
    let sections = Sections::of(&LongBody { outline, lists: long.lists });
    // The flow is marked as started, so that the budget does not refuse the response to a write that has
    // already taken effect.
    let flow = Flow::of(&**member, call, b"").started();
    let response = Box::pin(LongResponse::admit(sections, flow, permit)).await?;
    Ok(RpcOutput::Body(response.into_body(record.caller.wants_padding)))
}
