//! The KV service except `Range`, which [`crate::range`] serves.

use std::sync::Arc;
use std::time::Instant;

use admission::Permit;
use api::etcdserverpb::kv_server::Kv;
use api::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use api::raft_request::Command;
use apply::{Body, LongBody, Reply, permission};
use ports::calls::Stats;
use server::Member;
use tonic::{Extensions, Request, Response, Status};

use crate::access::{LongCall, Reader, Right};
use crate::facts::{self, TxnOperations};
use crate::flow::{self, Flow, LONG_READ_KEYS, WritePermits};
use crate::incoming::RequestMemory;
use crate::long_response::LongResponse;
use crate::segments::Segments;
use crate::trace::Trace;
use crate::{Answer, cost, outgoing, propose, propose_counted, range, slow, stats, status, stream_range};

/// Reads and writes of keys.
pub(crate) struct KvService {
    pub(crate) member: Arc<Member>,
}

#[tonic::async_trait]
impl Kv for KvService {
    /// For locks and elections. Clients' calls go to [`range::serve`], which builds no message.
    async fn range(&self, request: Request<RangeRequest>) -> Answer<RangeResponse> {
        let (_, extensions, request) = request.into_parts();
        let found = range::answer(&self.member, &extensions, &request).await?;
        let header = self.member.header(found.selected.revision);
        let body = Body::Long(Box::new(range::long_body(found.selected, None)));
        self.respond(&extensions, Executed { header, body, stats: None, permit: found.permit }).await
    }

    /// The chunks replace this stream in the response.
    type RangeStreamStream = tokio_stream::Empty<Result<RangeStreamResponse, Status>>;

    async fn range_stream(&self, request: Request<RangeRequest>) -> Answer<Self::RangeStreamStream> {
        let (_, extensions, request) = request.into_parts();
        facts::note(&extensions, |learned| learned.operation(facts::range(&request)));
        apply::check::range_stream(&request).map_err(status::rejection)?;
        if !request.serializable {
            self.member.linearize().await.map_err(status::server)?;
        }
        let right = Right::Read(request.key.clone(), request.range_end.clone());
        let caller = LongCall::of(&self.member, &extensions, right)?;
        let facts = facts::of(&extensions).cloned();
        let chunks = stream_range::chunks(Arc::clone(&self.member), caller, facts, request);
        Ok(outgoing::replace(tokio_stream::empty(), chunks))
    }

    async fn put(&self, request: Request<PutRequest>) -> Answer<PutResponse> {
        let (_, extensions, request) = request.into_parts();
        facts::note(&extensions, |learned| learned.operation(facts::put(&request.key)));
        apply::check::put(&request).map_err(status::rejection)?;
        crate::quota::check(&self.member, apply::quota::put_cost(&request)).await?;
        let executed = self.write(&extensions, request, WritePermits::default()).await?;
        facts::note(&extensions, |learned| learned.bytes += executed.body.size());
        self.respond(&extensions, executed).await
    }

    async fn delete_range(&self, request: Request<DeleteRangeRequest>) -> Answer<DeleteRangeResponse> {
        let (_, extensions, request) = request.into_parts();
        facts::note(&extensions, |learned| learned.operation(facts::delete(&request)));
        apply::check::delete_range(&request).map_err(status::rejection)?;
        let cost = cost::delete(self.member.store(), &request);
        let permits = flow::admit_write(&self.member, &extensions, &request.key, cost).await?;
        let executed = self.write(&extensions, request, permits).await?;
        if let Body::DeleteRange(response) = executed.body.outline() {
            facts::note(&extensions, |learned| {
                learned.operations.iter_mut().for_each(|delete| delete.deleted = response.deleted);
                learned.bytes += executed.body.size();
            });
        }
        self.respond(&extensions, executed).await
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Answer<TxnResponse> {
        let (_, extensions, request) = request.into_parts();
        let operations = facts::of(&extensions).map(|_| TxnOperations::of(&request));
        let executed = self.execute_txn(&extensions, request).await;
        if let Some(operations) = operations {
            let operations = operations.of_body(executed.as_ref().ok().map(|executed| &executed.body));
            // Each operation has its own bytes.
            facts::note(&extensions, |learned| (learned.operations, learned.bytes) = (operations, 0));
        }
        self.respond(&extensions, executed?).await
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> Answer<CompactionResponse> {
        let (_, extensions, request) = request.into_parts();
        let (revision, physical) = (request.revision, request.physical);
        match propose(&self.member, &extensions, request).await? {
            (header, Body::Compaction(mut response)) => {
                self.member.wake_compactor();
                if physical {
                    self.member.compacted(revision).await;
                }
                response.header = Some(header);
                Ok(Response::new(response))
            }
            (_, other) => Err(crate::unexpected(&other)),
        }
    }
}

impl KvService {
    async fn execute_txn(&self, extensions: &Extensions, request: TxnRequest) -> Result<Executed, Status> {
        apply::check::txn(&request, self.member.config().max_txn_ops).map_err(status::rejection)?;
        if apply::txn::is_read_only(&request) {
            return self.read_txn(extensions, &request).await;
        }
        let kept = cost::kept_values(self.member.store(), &request);
        let work = [cost::txn(self.member.store(), &request), cost::copy(kept)].into_iter().sum();
        flow::check_txn(&self.member, work, kept)?;
        let permits = flow::admit_write(&self.member, extensions, cost::first_key(&request), work).await?;
        let cost = apply::quota::txn_cost(&request);
        if apply::quota::counts(&request) && self.member.makes_exception(cost) {
            return self.member.despite_quota(self.write(extensions, request, permits)).await;
        }
        crate::quota::check(&self.member, cost).await?;
        self.write(extensions, request, permits).await
    }

    /// Proposes a write. An entry stays in the log when its call is canceled, so a long one keeps its turn and its memory
    /// until it is applied. Otherwise clients with short deadlines could fill the log.
    async fn write(
        &self,
        extensions: &Extensions,
        request: impl Command + Send + Sync + 'static,
        permits: WritePermits,
    ) -> Result<Executed, Status> {
        if permits.is_empty() && extensions.get::<RequestMemory>().is_none() {
            let (header, body, stats) = propose_counted(&self.member, extensions, request).await?;
            return Ok(Executed { header, body, stats, permit: None });
        }
        let (member, extensions) = (Arc::clone(&self.member), extensions.clone());
        flow::to_the_end(async move {
            let (header, body, stats) = propose_counted(&member, &extensions, request).await?;
            Ok(Executed { header, body, stats, permit: permits.applied() })
        })
        .await
    }

    async fn read_txn(&self, extensions: &Extensions, request: &TxnRequest) -> Result<Executed, Status> {
        let began = Instant::now();
        let mut agreed = began;
        if !apply::txn::is_serializable(request) {
            agreed = self.member.linearize_since(began).await.map_err(status::server)?;
        }
        let mut permitted = agreed;
        let mut outcome = self.read_txn_here(extensions, request, &mut permitted).await;
        let body = outcome.as_ref().map(|executed| &executed.body);
        // As in etcd, the metric and the warning leave out the read round.
        let took = agreed.elapsed();
        self.member.metrics().answered_read_only(outcome.is_ok(), took);
        if took > self.member.config().warning_apply {
            slow::read_txn(&self.member, request, body, took);
        }
        if agreed - began + took > server::TRACED {
            slow::trace_txn([began, agreed, permitted]);
        }
        if let Some(trace) = extensions.get::<Trace>() {
            let error = outcome.as_ref().err().map(Status::message);
            trace.txn(request, [began, agreed, permitted], error);
        }
        if stats::are_needed(began, self.member.config().warning_request) {
            let stats = stats::of_txn(request, body.ok());
            match &mut outcome {
                Ok(executed) => executed.stats = Some(stats),
                Err(status) => _ = status.set_source(Arc::new(stats)),
            }
        }
        outcome
    }

    async fn read_txn_here(
        &self,
        extensions: &Extensions,
        request: &TxnRequest,
        permitted: &mut Instant,
    ) -> Result<Executed, Status> {
        let reader = Reader::of(&self.member, extensions, &permission::txn(request))?;
        *permitted = Instant::now();
        let cost = cost::txn(self.member.store(), request);
        flow::check_txn(&self.member, cost, 0)?;
        let (reply, permit) = if cost.keys <= LONG_READ_KEYS {
            (apply::txn::read_only(self.member.store(), request), None)
        } else {
            let flow = Flow::of(&self.member, extensions, cost::first_key(request));
            let (store, request) = (self.member.store().clone(), request.clone());
            Box::pin(flow.select(cost, move || apply::txn::read_only(&store, &request))).await?
        };
        let Reply { revision, body } = reply.map_err(status::read)?;
        if let Body::Txn(response) = body.outline() {
            self.member.metrics().count_read_only(response);
        }
        reader.check_again(&self.member)?;
        Ok(Executed { header: self.member.header(revision), body, stats: None, permit })
    }

    /// The response to a request that was executed. A long one has no records, and its body is replaced by one that has.
    async fn respond<M: KvResponse>(&self, extensions: &Extensions, executed: Executed) -> Answer<M> {
        let Executed { header, body, stats, permit } = executed;
        let mut response = match body {
            // Locks and elections have no facts, and need the message itself.
            Body::Long(long) if facts::of(extensions).is_some() => {
                let message = M::of(long.outline, header)?;
                let segments =
                    Segments::of(&LongBody { outline: message.clone().into_body(), lists: long.lists });
                // A write has taken effect, so its response is not refused.
                let flow = Flow::of(&self.member, extensions, b"").started();
                let long = Box::pin(LongResponse::admit(segments, flow, permit)).await?;
                outgoing::replace(message, long.into_body(&self.member)?)
            }
            body => Response::new(M::of(read_whole(body)?, header)?),
        };
        if let Some(stats) = stats {
            response.extensions_mut().insert(Arc::new(stats));
        }
        Ok(response)
    }
}

/// Reads the records of a long response into it.
pub(crate) fn read_whole(body: Body) -> Result<Body, Status> {
    match body {
        Body::Long(long) => long.read().map_err(status::store),
        body => Ok(body),
    }
}

/// A request that was executed.
struct Executed {
    header: ResponseHeader,
    body: Body,
    /// For the log, if it was slow.
    stats: Option<Stats>,
    /// The memory for its response, if that was reserved before.
    permit: Option<Permit>,
}

/// A response that may have records.
trait KvResponse: Clone + Send {
    /// The response in a body, with its header.
    fn of(body: Body, header: ResponseHeader) -> Result<Self, Status>;

    fn into_body(self) -> Body;
}

macro_rules! kv_responses {
    ($($variant:ident($response:ident)),*) => {$(
        impl KvResponse for $response {
            fn of(body: Body, header: ResponseHeader) -> Result<Self, Status> {
                match body {
                    Body::$variant(response) => Ok($response { header: Some(header), ..response }),
                    other => Err(crate::unexpected(&other)),
                }
            }

            fn into_body(self) -> Body {
                Body::$variant(self)
            }
        }
    )*};
}

kv_responses!(Range(RangeResponse), Put(PutResponse), DeleteRange(DeleteRangeResponse), Txn(TxnResponse));
