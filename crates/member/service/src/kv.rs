//! Put, DeleteRange, Txn and Compact. Each write is validated, admitted to the budget and the quota, and
//! executed through the log.

use admission::{PACED_KEYS, Permit, SMALL};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, PutRequest, ResponseHeader, TxnRequest,
};
use apply::{Body, LongBody, Rejection, Reply, permission};
use mvcc::{Cost, Store};
use prost::Message as _;

use crate::access::{self, Reader};
use crate::consensus::execute;
use crate::flow::{self, Flow, LONG_READ_KEYS, Reads};
use crate::operations::{self, TxnOperations};
use crate::tenants::{self, Write};
use crate::{
    Call, EncodedTxn, Error, ReadSteps, RequestEvent, ServiceHost, cost, floors, header, mixed_cluster,
    quota, range,
};

/// A transaction with at most this many operations is decoded without a reservation.
const MAX_UNRESERVED_OPERATIONS: usize = 32;

/// A transaction with more operations than this is decoded, checked and read on another thread.
const THREAD_OPERATIONS: usize = 1_000;

/// The result of a request that may return records. The records of a [`Body::Long`] are not read yet.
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
    pub async fn into_whole(self, host: &impl ServiceHost, call: &Call) -> Result<Body, Error> {
        let body = match self.body {
            // A write has taken effect, so its response is not refused.
            Body::Long(long) => range::read_whole(&Flow::of(host, call, b"").started(), *long).await?,
            body => body,
        };
        with_header(body, self.header)
    }
}

/// Sets the header of the response to a put, a deletion or a transaction.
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
pub async fn put(host: &impl ServiceHost, call: &Call, mut request: PutRequest) -> Result<KvReply, Error> {
    // kube-apiservers agree on compactions through one key, the compaction counter. For a tenant's user,
    // `floors::rename` replaces that key by the tenant's own counter, here and in the other writes.
    floors::rename(host, call, &mut request.key, &[]);
    call.record_operation(|| operations::put(&request.key));
    apply::check::put(&request)?;
    let _in_flight = flow::admit_call(host, call, &request.key, || request.encoded_len())?;
    let _reserved = tenants::admit(host, call, Write::Put(&request)).await?;
    quota::check(host, apply::quota::put_cost(&request)).await?;
    // The bytes of the stored record that a put with `ignore_value` copies.
    let copied_bytes = cost::kept_by_put(&host.shared().store, &request);
    let permits = flow::admit_write(host, call, &request.key, cost::copy(copied_bytes)).await?;
    // A large write waits while the backend's flush is behind. A put is large if its request has reserved
    // memory, or if it copies a value so long that it needed a turn. This wait follows the wait for the turn,
    // so that only few calls poll for the flush at once.
    if call.memory.is_some() || copied_bytes > 0 && permits.has_turn() {
        Box::pin(flow::wait_for_flush(host, call)).await;
    }
    permits.hold_until_applied(call);
    let (header, body) = execute(host, call, request).await?;
    call.record(|details| details.bytes += body.size());
    Ok(KvReply { header, body, permit: permits.applied() })
}

/// `KV/DeleteRange`.
pub async fn delete_range(
    host: &impl ServiceHost,
    call: &Call,
    mut request: DeleteRangeRequest,
) -> Result<KvReply, Error> {
    floors::rename(host, call, &mut request.key, &request.range_end);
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

/// `KV/Txn`. A transaction with many operations reserves their memory before it is decoded.
pub async fn txn(host: &impl ServiceHost, call: &Call, request: EncodedTxn) -> Result<KvReply, Error> {
    match request.operations(MAX_UNRESERVED_OPERATIONS) {
        ..=MAX_UNRESERVED_OPERATIONS => decoded_txn(host, call, request.decode()?).await,
        _ => Box::pin(long_txn(host, call, request)).await,
    }
}

/// `KV/Txn`, for a request that is already decoded, so that no memory needs to be reserved for decoding it.
pub async fn decoded_txn(
    host: &impl ServiceHost,
    call: &Call,
    request: TxnRequest,
) -> Result<KvReply, Error> {
    let max_ops = host.service().settings.max_txn_ops;
    let is_observed = call.direct_observer().is_some();
    run_txn(host, call, CheckedTxn::of(&host.shared().store, request, max_ops, is_observed)).await
}

async fn long_txn(host: &impl ServiceHost, call: &Call, request: EncodedTxn) -> Result<KvReply, Error> {
    let flow = Flow::of(host, call, b"");
    let length = request.encoded_len();
    let mut count = request.operations(THREAD_OPERATIONS);
    if count > THREAD_OPERATIONS {
        let request = request.clone();
        // Scanning 100 bytes of the encoding costs about as much as visiting one key.
        count = flow.read(length / 100, move || request.operations(usize::MAX)).await?;
    }
    flow::check_decoded(host, count * cost::OPERATION_BYTES)?;
    let call = flow.reserve_decoded(call, length, count * cost::OPERATION_BYTES).await?;
    let store = host.shared().store.clone();
    let max_ops = host.service().settings.max_txn_ops;
    let is_observed = call.direct_observer().is_some();
    let memory = call.memory.clone();
    let check = move || {
        // The closure owns the reservation, so the memory stays reserved until the other thread has finished,
        // even if the call is canceled.
        let checked = request.decode().map(|request| CheckedTxn::of(&store, request, max_ops, is_observed));
        (checked, memory)
    };
    let keys = cost::operations(count).keys;
    let (checked, _) = if count > THREAD_OPERATIONS {
        // The call holds its memory now, so it waits for its turn instead of being refused.
        flow.started().read(keys, check).await?
    } else {
        flow.pace(keys).await;
        check()
    };
    run_txn(host, &call, checked?).await
}

/// A transaction with the results of its validation and estimation. This work precedes admission and grows
/// with the number of operations, so it may run on another thread.
struct CheckedTxn {
    request: TxnRequest,
    /// None if the call is not observed.
    operations: Option<TxnOperations>,
    estimate: Result<Estimate, Rejection>,
}

#[derive(Clone, Copy)]
struct Estimate {
    /// The number of comparisons and operations.
    count: usize,
    /// For a transaction that may write: its cost, and the bytes of the stored values that its puts copy for
    /// `ignore_value`.
    write: Option<(Cost, usize)>,
}

impl CheckedTxn {
    fn of(store: &Store, request: TxnRequest, max_ops: usize, is_observed: bool) -> CheckedTxn {
        let estimate = apply::check::txn(&request, max_ops).map(|()| {
            let count = cost::count_operations(&request);
            let write = (!apply::txn::is_read_only(&request)).then(|| {
                let copied_bytes = cost::kept_values(store, &request);
                (
                    [cost::txn(store, &request), cost::copy(copied_bytes), cost::operations(count)]
                        .into_iter()
                        .sum(),
                    copied_bytes,
                )
            });
            Estimate { count, write }
        });
        CheckedTxn { operations: is_observed.then(|| TxnOperations::of(&request)), request, estimate }
    }
}

async fn run_txn(host: &impl ServiceHost, call: &Call, txn: CheckedTxn) -> Result<KvReply, Error> {
    let CheckedTxn { mut request, operations, estimate } = txn;
    if let Some(observer) = call.direct_observer().filter(|observer| observer.is_logged()) {
        observer.details().named = operations::named_by(&request).into();
    }
    // Renames the compaction counter for a tenant. `reads_history` is whether any range names the revision at
    // which it reads.
    let reads_history = estimate.is_ok() && floors::rename_in_txn(host, call, &mut request);
    let admit = |estimate: Estimate| {
        let length = || request.encoded_len() + estimate.count * cost::OPERATION_BYTES / 4;
        Ok((estimate, flow::admit_call(host, call, cost::first_key(&request), length)?))
    };
    let reply = match estimate.map_err(Error::from).and_then(admit) {
        Err(error) => Err(error),
        Ok((Estimate { count, write: None }, _in_flight)) => {
            read_txn(host, call, &mut request, count, reads_history).await
        }
        Ok((Estimate { write: Some((cost, copied_bytes)), .. }, _in_flight)) => {
            write_txn(host, call, request, cost, copied_bytes, reads_history).await
        }
    };
    if let Some(operations) = operations {
        let operations = operations.of_body(reply.as_ref().ok().map(|reply| &reply.body));
        // The bytes of a transaction are counted per operation, so the call's own count is reset.
        call.record(|details| (details.operations, details.bytes) = (operations.into(), 0));
    }
    reply
}

/// Refuses a transaction that cannot fit the memory limit, and returns the cost to reserve. A transaction is
/// never refused on the estimate alone: if the estimate is too large, its keys are counted exactly.
async fn check_memory(
    host: &impl ServiceHost,
    call: &Call,
    request: &TxnRequest,
    estimate: Cost,
    copied_bytes: usize,
) -> Result<Cost, Error> {
    if flow::check_txn(host, estimate, copied_bytes).is_ok() {
        return Ok(estimate);
    }
    // Permissions are checked first, because a refusal for the size would reveal something about the keys.
    access::allow_before_limit(host, call, &permission::txn(request)).await?;
    let flow = Box::new(Flow::of(host, call, cost::first_key(request)));
    let counted = Box::new((host.shared().store.clone(), request.clone(), call.memory.clone()));
    let count = move || {
        // The closure owns the request's reservation, so the memory stays reserved until the other thread has
        // finished, even if the call is canceled.
        let (store, request, _memory) = *counted;
        cost::counted_memory(&store, &request)
    };
    let cost = Cost { memory: Box::pin(flow.read(estimate.keys, count)).await?, ..estimate };
    flow::check_txn(host, cost, copied_bytes).map(|()| cost)
}

async fn write_txn(
    host: &impl ServiceHost,
    call: &Call,
    mut request: TxnRequest,
    cost: Cost,
    copied_bytes: usize,
    reads_history: bool,
) -> Result<KvReply, Error> {
    if reads_history {
        // The caller's floor may have been raised through another member.
        Box::pin(host.read_index()).await?;
        floors::hide_history(host, call, &mut request)?;
    }
    // kube-apiserver panics if its compaction counter has vanished, as it does when the client joins or
    // leaves a tenant. So the counter is created first.
    if let Some(creation) = floors::missing_counter(host, &request) {
        Box::pin(quota::execute_txn(host, call, creation)).await?;
    }
    let cost = check_memory(host, call, &request, cost, copied_bytes).await?;
    // While a member runs etcd, a transaction that etcd might apply differently is checked before the
    // proposal.
    if mixed_cluster::concerns_txn(host, &request) {
        Box::pin(mixed_cluster::check_txn(host, call, &request, cost)).await?;
    }
    let _reserved = tenants::admit(host, call, Write::Txn(&request)).await?;
    let permits = flow::admit_write(host, call, cost::first_key(&request), cost).await?;
    // Only a large write waits for a flush: one that has reserved memory from the shared budget, or copies
    // stored values.
    if call.memory.as_ref().is_some_and(|memory| memory.0.lock().is_shared()) || copied_bytes > 0 {
        Box::pin(flow::wait_for_flush(host, call)).await;
    }
    permits.hold_until_applied(call);
    let (header, body) = quota::execute_txn(host, call, request).await?;
    let permit = permits.applied();
    let body = match body {
        // The response to many operations can be large even without records. It is wrapped as a long
        // response, so that it keeps its permit until it is sent.
        Body::Txn(response) if permit.is_some() && response.encoded_len() > SMALL => {
            Body::Long(Box::new(LongBody { outline: Body::Txn(response), lists: Vec::new() }))
        }
        body => body,
    };
    Ok(KvReply { header, body, permit })
}

/// Serves a read-only transaction without the log. `count` is the number of its comparisons and operations.
async fn read_txn(
    host: &impl ServiceHost,
    call: &Call,
    request: &mut TxnRequest,
    count: usize,
    reads_history: bool,
) -> Result<KvReply, Error> {
    let mut steps = ReadSteps::at(host.now());
    if apply::txn::is_serializable(request) {
        crate::consensus::reach_revision(host, highest_revision(request)).await?;
    } else {
        crate::consensus::read_keys(host).await?;
        steps = ReadSteps { began: steps.began, ..ReadSteps::at(host.now()) };
    }
    if reads_history {
        floors::hide_history(host, call, request)?;
    }
    let reply = read_txn_locally(host, call, request, count, &mut steps).await;
    steps.read = host.now();
    let event = RequestEvent::ReadTxn { request, steps, outcome: reply.as_ref().map(|reply| &reply.body) };
    host.observe(&event);
    call.observe(&event);
    reply
}

/// The highest revision that a serializable transaction reads at. Such a transaction has only ranges.
fn highest_revision(request: &TxnRequest) -> i64 {
    let revisions = request.success.iter().chain(&request.failure).map(|op| match &op.request {
        Some(Request::RequestRange(range)) => range.revision,
        _ => 0,
    });
    revisions.max().unwrap_or(0)
}

async fn read_txn_locally(
    host: &impl ServiceHost,
    call: &Call,
    request: &TxnRequest,
    count: usize,
    steps: &mut ReadSteps,
) -> Result<KvReply, Error> {
    let reader = Reader::of(host, call, &permission::txn(request))?;
    steps.permitted = host.now();
    let store = &host.shared().store;
    let ranges = cost::txn(store, request);
    let cost: Cost = [ranges, cost::operations(count)].into_iter().sum();
    let cost = check_memory(host, call, request, cost, 0).await?;
    let (reply, permit) = if ranges.keys <= LONG_READ_KEYS && count <= THREAD_OPERATIONS {
        if cost.keys >= PACED_KEYS {
            Flow::of(host, call, cost::first_key(request)).pace(cost.keys).await;
        }
        // The read first runs here, from the caches. After a miss, `repeat` runs it on a thread that may wait
        // for the disk.
        let repeat = |()| {
            let flow = Flow::of(host, call, cost::first_key(request));
            let store = store.clone();
            let request = request.clone();
            flow.read_disk(cost.bytes, (), move |_| apply::txn::read_only(&store, &request))
        };
        (Reads::of(host).choose((), |_| apply::txn::read_only(store, request), repeat).await?.0, None)
    } else {
        let flow = Flow::of(host, call, cost::first_key(request));
        let store = store.clone();
        let request = request.clone();
        Box::pin(flow.select(cost, move || apply::txn::read_only(&store, &request))).await?
    };
    let Reply { revision, body } = reply?;
    reader.check_again(host)?;
    Ok(KvReply { header: header(host, revision), body, permit })
}

/// `KV/Compact`. While history is kept it raises the caller's floor. For etcd's clients, `physical` only
/// means to wait for the removal. So kept history is erased only if the call also has the metadata that
/// `cairn compact --physical` sends.
pub async fn compact(
    host: &impl ServiceHost,
    call: &Call,
    request: CompactionRequest,
) -> Result<CompactionResponse, Error> {
    call.record(|details| details.request = format!("compaction:<{}>", api::loggable::compaction(&request)));
    let _in_flight = flow::admit_call(host, call, b"", || 0)?;
    let cluster = host.shared().cluster.get();
    let caller = access::caller(host, call)?;
    access::allow_compaction(host, &cluster, &caller)?;
    if request.physical && call.wants_kept_history {
        access::allow(host, &caller, &[permission::Need::Root])?;
    } else {
        if let Some(raise) = cluster.tenancy.raise_floor(&caller.user, request.revision) {
            return Ok(CompactionResponse { header: Some(execute(host, call, raise).await?.0) });
        }
        // No floor was raised, so history is not being kept. But the caller may still have a floor from a
        // time when history was kept, and revisions up to that floor count as compacted.
        if floors::of_user(host, &caller.user).is_some_and(|floor| request.revision <= floor) {
            return Err(Rejection::Compacted.into());
        }
    }
    let (header, Body::Compaction(_)) = execute(host, call, request).await? else {
        return Err(Error::UnexpectedReply);
    };
    host.remove_compacted(request.revision, request.physical).await;
    Ok(CompactionResponse { header: Some(header) })
}
