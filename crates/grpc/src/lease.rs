//! The Lease service.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use admission::Resource;
use api::error::Error as Etcd;
use api::etcdserverpb::lease_server::Lease;
use api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use apply::Body;
use apply::permission::Need;
use auth::Access;
use bytes::Bytes;
use lease::LeaseId;
use server::{Credentials, KeyOperation, LeaseError, Member, OperationKind};
use tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};

use crate::access::Reader;
use crate::flow::{self, Flow};
use crate::{Answer, facts, keep_alive, long_response, outgoing, propose, status};
use ports::calls::Messages;

/// Keys that are read at a time while the lock of the leases is held.
const KEYS: usize = 1_000;

/// The memory of a key while it is listed, beside two copies of its bytes, and that of a lease.
const KEY_BYTES: usize = 96;
const LEASE_BYTES: usize = 48;

/// A list that occupies more reserves its memory.
const SHORT: usize = 16 << 10;

/// Grants, renews and ends leases.
pub(crate) struct LeaseService {
    pub(crate) member: Arc<Member>,
    pub(crate) messages: Messages,
}

type KeepAlives = Pin<Box<dyn Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Lease for LeaseService {
    type LeaseKeepAliveStream = KeepAlives;

    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> Answer<LeaseGrantResponse> {
        let (_, extensions, mut grant) = request.into_parts();
        if grant.id == 0 {
            // The id is drawn before the proposal, so that it is the same on every member.
            grant.id = self.member.new_lease_id();
        }
        facts::note(&extensions, |learned| learned.lease = grant.id);
        crate::quota::check(&self.member, apply::quota::LEASE_COST).await?;
        match propose(&self.member, &extensions, grant).await? {
            (header, Body::LeaseGrant(mut response)) => {
                response.header = Some(header);
                Ok(Response::new(response))
            }
            (_, other) => Err(crate::unexpected(&other)),
        }
    }

    async fn lease_revoke(&self, request: Request<LeaseRevokeRequest>) -> Answer<LeaseRevokeResponse> {
        let (_, extensions, request) = request.into_parts();
        if let Some(facts) = facts::of(&extensions) {
            let keys = if facts.are_logged() { self.keys(LeaseId(request.id)) } else { Vec::new() };
            facts.note(|learned| (learned.lease, learned.operations) = (request.id, keys));
        }
        match propose(&self.member, &extensions, request).await? {
            (header, Body::LeaseRevoke(mut response)) => {
                response.header = Some(header);
                Ok(Response::new(response))
            }
            (_, other) => Err(crate::unexpected(&other)),
        }
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Answer<KeepAlives> {
        let credentials = request.extensions().get::<Credentials>().cloned().unwrap_or_default();
        let (member, messages) = (Arc::clone(&self.member), self.messages.clone());
        let facts = facts::of(request.extensions()).cloned();
        let answers = keep_alive::answers(member, credentials, facts, messages, request.into_inner());
        let member = Arc::clone(&self.member);
        let stopping = Some(Box::pin(async move { member.stopping().await }) as _);
        Ok(Response::new(Box::pin(UntilStopped { answers: Box::pin(answers), stopping })))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Answer<LeaseTimeToLiveResponse> {
        let (_, extensions, request) = request.into_parts();
        // The remaining time is public; its keys take the permission to read them.
        let lease = Need::Lease(Access::Read, LeaseId(request.id));
        let needs = if request.keys { vec![lease] } else { Vec::new() };
        let reader = Reader::of(&self.member, &extensions, &needs)?;
        let (keys, bytes) = if request.keys { self.extent(LeaseId(request.id)) } else { (0, 0) };
        let member = Arc::clone(&self.member);
        let ask = async move { member.lease_time_to_live(request).await };
        let flow = (bytes > SHORT).then(|| Flow::of(&self.member, &extensions, b""));
        let (response, permit) = match &flow {
            Some(flow) => {
                let permit = flow.reserve(Resource::Responses, bytes, 0).await?;
                flow::to_the_end(async move { (ask.await, permit) }).await
            }
            None => (ask.await, admission::Permit::default()),
        };
        let response = match response {
            Ok(response) => response,
            Err(LeaseError::NotFound) => {
                LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() }
            }
            Err(error) => return Err(status::lease(error)),
        };
        if request.keys {
            reader.check_again(&self.member)?;
            // The leader may have applied keys that this member has not.
            reader.may_read(&self.member, &response.keys)?;
        }
        let response = LeaseTimeToLiveResponse { header: Some(self.member.header(0)), ..response };
        let Some(flow) = flow else { return Ok(Response::new(response)) };
        let body = long_response::encoded(&self.member, flow, response, permit, keys).await?;
        Ok(outgoing::replace(LeaseTimeToLiveResponse::default(), body))
    }

    async fn lease_leases(&self, request: Request<LeaseLeasesRequest>) -> Answer<LeaseLeasesResponse> {
        // Every lease that was granted before this call is in the list.
        self.member.linearize().await.map_err(status::server)?;
        let (member, (_, extensions, _)) = (Arc::clone(&self.member), request.into_parts());
        let (flow, count) = (Flow::of(&member, &extensions, b""), member.lessor().lock().len());
        let list = move || {
            let leases = member.leases();
            if member.auth().is_enabled() {
                // A lease's id may reveal something about its keys.
                let needs: Vec<Need<'_>> = leases.iter().map(|id| Need::Lease(Access::Read, *id)).collect();
                Reader::of(&member, &extensions, &needs)?.check_again(&member)?;
            }
            Ok::<_, Status>(leases.into_iter().map(|id| LeaseStatus { id: id.0 }).collect())
        };
        let response = |leases| LeaseLeasesResponse { header: Some(self.member.header(0)), leases };
        if count * LEASE_BYTES <= SHORT {
            return Ok(Response::new(response(list()?)));
        }
        let permit = flow.reserve(Resource::Responses, count * LEASE_BYTES, 0).await?;
        let (leases, permit) = flow.read(count, move || (list(), permit)).await?;
        let body = long_response::encoded(&self.member, flow, response(leases?), permit, count).await?;
        Ok(outgoing::replace(LeaseLeasesResponse::default(), body))
    }
}

impl LeaseService {
    /// The number of keys of a lease, and the memory for listing them if they are as long as its first ones.
    fn extent(&self, id: LeaseId) -> (usize, usize) {
        let lessor = self.member.lessor().lock();
        let longest = lessor.keys_after(id, None, 16).iter().map(|key| key.len()).max().unwrap_or(0);
        (lessor.key_count(id), lessor.key_count(id) * (KEY_BYTES + 2 * longest))
    }

    /// The deletions of the keys of a lease, which end with it.
    fn keys(&self, id: LeaseId) -> Vec<KeyOperation> {
        let mut keys: Vec<Box<[u8]>> = Vec::new();
        loop {
            // In parts, since the applying thread needs this lock too.
            let part = self.member.lessor().lock().keys_after(id, keys.last().map(AsRef::as_ref), KEYS);
            let is_last = part.len() < KEYS;
            keys.extend(part);
            if is_last {
                break;
            }
        }
        let delete =
            |key| KeyOperation { deleted: 1, ..KeyOperation::on(OperationKind::Delete, Bytes::from(key)) };
        keys.into_iter().map(delete).collect()
    }
}

/// A stream of answers that ends with an error when the member stops.
struct UntilStopped<S> {
    answers: Pin<Box<S>>,
    /// None once it was ready.
    stopping: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl<T, S: Stream<Item = Result<T, Status>>> Stream for UntilStopped<S> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(stopping) = &mut self.stopping else { return Poll::Ready(None) };
        if stopping.as_mut().poll(context).is_ready() {
            self.stopping = None;
            return Poll::Ready(Some(Err(status::etcd(Etcd::Stopped))));
        }
        self.answers.as_mut().poll_next(context)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;
    use tokio_stream::StreamExt as _;

    use super::*;

    #[test]
    fn a_stream_ends_with_its_requests_or_with_the_member() {
        let until = |answers: Vec<Result<i32, Status>>, open: bool| {
            let (stop, stopped) = oneshot::channel::<()>();
            let stopping = Some(Box::pin(stopped.map(|_| ())) as Pin<Box<dyn Future<Output = ()> + Send>>);
            let rest = futures_util::stream::poll_fn(move |_| match open {
                true => Poll::Pending,
                false => Poll::Ready(None),
            });
            let answers = Box::pin(tokio_stream::iter(answers).chain(rest));
            (UntilStopped { answers, stopping }, stop)
        };
        let (mut ended, _stop) = until(vec![Ok(1)], false);
        assert_eq!(ended.next().now_or_never().unwrap().unwrap().unwrap(), 1);
        assert!(ended.next().now_or_never().unwrap().is_none());

        let (mut open, stop) = until(vec![Ok(1)], true);
        assert!(open.next().now_or_never().unwrap().unwrap().is_ok());
        assert!(open.next().now_or_never().is_none());
        stop.send(()).unwrap();
        let end = open.next().now_or_never().unwrap().unwrap().unwrap_err();
        assert_eq!(end.message(), "etcdserver: server stopped");
        assert!(open.next().now_or_never().unwrap().is_none());
    }
}
