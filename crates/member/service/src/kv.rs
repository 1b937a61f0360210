//! Put, DeleteRange, Txn and Compact. Each write is validated, admitted to the budget and the quota, and executed through the log.

use admission::{PACED_KEYS, Permit};
use api::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, PutRequest, ResponseHeader, TxnRequest,
};
use apply::{Body, Reply, permission};
use prost::Message as _;

use crate::access::Reader;
use crate::consensus::execute;
use crate::flow::{self, Flow, LONG_READ_KEYS, WritePermits};
use crate::operations::{self, TxnOperations};
use crate::{Call, Error, ReadSteps, RequestEvent, ServiceHost, cost, header, quota};

/// What an operation of a transaction occupies beside its encoding, when it is decoded and again in the response.
const OPERATION_BYTES: usize = 256;

/// The result of a request that may return records. Those of a [`Body::Long`] are not read yet.
pub struct KvReply {
    /// The header of the response.
    pub header: ResponseHeader,
    /// The response, without its header.
    pub body: Body,
    /// The memory for the response, if it was reserved in advance.
    pub permit: Option<Permit>,
}

impl KvReply {
    /// The response with its header and all of its records. For short results.
    pub fn into_whole(self) -> Result<Body, Error> {
        let body = match self.body {
            Body::Long(long) => long.read()?,
            body => body,
        };
        with_header(body, self.header)
    }
}

/// Sets the header of a response of this module.
pub fn with_header(mut body: Body, header: ResponseHeader) -> Result<Body, Error> {
    let field = match &mut body {
        Body::Put(response) => &mut response.header,
        Body::DeleteRange(response) => &mut response.header,
        Body::Txn(response) => &mut response.header,
        _ => return Err(Error::UnexpectedReply),
    };
    *field = Some(header);
    Ok(body)
}

/// `KV/Put`.
pub async fn put(host: &impl ServiceHost, call: &Call, request: PutRequest) -> Result<KvReply, Error> {
    call.record_operation(|| operations::put(&request.key));
    apply::check::put(&request)?;
    let _in_flight = flow::admit_call(host, call, &request.key, || request.encoded_len())?;
    quota::check(host, apply::quota::put_cost(&request)).await?;
    if call.memory.is_some() {
        Box::pin(flow::wait_for_flush(host)).await;
    }
    WritePermits::default().hold_until_applied(call);
    let (header, body) = execute(host, call, request).await?;
    call.record(|details| details.bytes += body.size());
    Ok(KvReply { header, body, permit: None })
}

/// `KV/DeleteRange`.
pub async fn delete_range(
    host: &impl ServiceHost,
    call: &Call,
    request: DeleteRangeRequest,
) -> Result<KvReply, Error> {
    call.record_operation(|| operations::delete(&request));
    apply::check::delete_range(&request)?;
    let _in_flight = flow::admit_call(host, call, &request.key, || request.encoded_len())?;
    let cost = cost::delete(&host.shared().store, &request);
    let permits = flow::admit_write(host, call, &request.key, cost).await?;
    permits.hold_until_applied(call);
    let (header, body) = execute(host, call, request).await?;
    if let Body::DeleteRange(response) = body.outline() {
        call.record(|details| {
            details.operations.iter_mut().for_each(|one| one.deleted = response.deleted);
            details.bytes += body.size();
        });
    }
    Ok(KvReply { header, body, permit: permits.applied() })
}

/// `KV/Txn`.
pub async fn txn(host: &impl ServiceHost, call: &Call, request: TxnRequest) -> Result<KvReply, Error> {
    let operations = call.direct_observer().map(|_| TxnOperations::of(&request));
    let checked = apply::check::txn(&request, host.service().settings.max_txn_ops).map_err(Error::from);
    let length = || request.encoded_len() + OPERATION_BYTES * (request.success.len() + request.failure.len());
    let admit = |()| flow::admit_call(host, call, cost::first_key(&request), length);
    let reply = match checked.and_then(admit) {
        Err(error) => Err(error),
        Ok(_in_flight) if apply::txn::is_read_only(&request) => read_txn(host, call, &request).await,
        Ok(_in_flight) => write_txn(host, call, request).await,
    };
    if let Some(operations) = operations {
        let operations = operations.of_body(reply.as_ref().ok().map(|reply| &reply.body));
        // Each operation has its own bytes.
        call.record(|details| (details.operations, details.bytes) = (operations, 0));
    }
    reply
}

async fn write_txn(host: &impl ServiceHost, call: &Call, request: TxnRequest) -> Result<KvReply, Error> {
    let kept = cost::kept_values(&host.shared().store, &request);
    let cost = [cost::txn(&host.shared().store, &request), cost::copy(kept), cost::operations(&request)]
        .into_iter()
        .sum();
    flow::check_txn(host, cost, kept)?;
    if call.memory.is_some() || kept > 0 {
        Box::pin(flow::wait_for_flush(host)).await;
    }
    let permits = flow::admit_write(host, call, cost::first_key(&request), cost).await?;
    permits.hold_until_applied(call);
    let (header, body) = quota::execute_txn(host, call, request).await?;
    Ok(KvReply { header, body, permit: permits.applied() })
}

async fn read_txn(host: &impl ServiceHost, call: &Call, request: &TxnRequest) -> Result<KvReply, Error> {
    let mut steps = ReadSteps::at(host.now());
    if !apply::txn::is_serializable(request) {
        host.read_index().await?;
        steps = ReadSteps { began: steps.began, ..ReadSteps::at(host.now()) };
    }
    let reply = read_txn_locally(host, call, request, &mut steps).await;
    steps.read = host.now();
    let event = RequestEvent::ReadTxn { request, steps, outcome: reply.as_ref().map(|reply| &reply.body) };
    host.observe(&event);
    call.observe(&event);
    reply
}

async fn read_txn_locally(
    host: &impl ServiceHost,
    call: &Call,
    request: &TxnRequest,
    steps: &mut ReadSteps,
) -> Result<KvReply, Error> {
    let reader = Reader::of(host, call, &permission::txn(request))?;
    steps.permitted = host.now();
    let store = &host.shared().store;
    let cost = cost::txn(store, request);
    flow::check_txn(host, cost, 0)?;
    let (reply, permit) = if cost.keys <= LONG_READ_KEYS {
        if cost.keys >= PACED_KEYS {
            Flow::of(host, call, cost::first_key(request)).pace(cost.keys).await;
        }
        (apply::txn::read_only(store, request), None)
    } else {
        let flow = Flow::of(host, call, cost::first_key(request));
        let (store, request) = (store.clone(), request.clone());
        Box::pin(flow.select(cost, move || apply::txn::read_only(&store, &request))).await?
    };
    let Reply { revision, body } = reply?;
    reader.check_again(host)?;
    Ok(KvReply { header: header(host, revision), body, permit })
}

/// `KV/Compact`.
pub async fn compact(
    host: &impl ServiceHost,
    call: &Call,
    request: CompactionRequest,
) -> Result<CompactionResponse, Error> {
    let (header, Body::Compaction(_)) = execute(host, call, request).await? else {
        return Err(Error::UnexpectedReply);
    };
    host.remove_compacted(request.revision, request.physical).await;
    Ok(CompactionResponse { header: Some(header) })
}
