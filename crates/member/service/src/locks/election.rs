//! The Election service: the oldest key below a name belongs to the leader, and its value is what the leader
//! proclaims.
//!
//! A [`Session`] makes the requests in the name of the client. Its method `lease` returns the given lease ID,
//! or grants a new lease if that ID is 0. `nested` gives the error of such an inner request the gRPC code
//! that etcd returns for it.

use std::sync::Arc;

use admission::{Permit, Resource, StreamBuffer};
use api::etcdserverpb::{TxnRequest, WatchCreateRequest, WatchResponse};
use api::mvccpb::event::EventType;
use api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use bytes::Bytes;
use futures_util::{Stream, stream};

use super::queue::{self, LockWaiter};
use super::session::{Session, nested, next_frame};
use super::{LockHost, txn};
use crate::flow::{self, Flow, SHORT_RESPONSE};
use crate::{Call, Error};

/// A response, with the permit for the memory of its decoded and its encoded form. A short response needs no
/// permit.
pub type Reserved<T> = (T, Option<Permit>);

/// `Election/Campaign`.
pub async fn campaign(
    host: &Arc<impl LockHost>,
    call: &Call,
    request: CampaignRequest,
) -> Result<CampaignResponse, Error> {
    let memory = flow::admit_waiter(&**host, call)?;
    let session = Session::open(host, call)?;
    let CampaignRequest { name, lease, value } = request;
    let lease = session.lease(lease).await?;
    let mut waiter = LockWaiter::join(session, memory, &name, lease, &value).await?;
    waiter.wait().await?;
    let leader = LeaderKey { name, key: waiter.key.clone(), rev: waiter.revision, lease };
    Ok(CampaignResponse { header: waiter.header, leader: Some(leader) })
}

/// `Election/Proclaim`.
pub async fn proclaim(
    host: &Arc<impl LockHost>,
    call: &Call,
    request: ProclaimRequest,
) -> Result<ProclaimResponse, Error> {
    let _in_flight = flow::admit_call(&**host, call, b"", || request.value.len())?;
    let session = Session::open(host, call)?;
    let LeaderKey { key, rev, lease, .. } = request.leader.ok_or(Error::LeaderKeyMissing)?;
    let put = TxnRequest {
        compare: vec![txn::created_at(&key, rev)],
        success: vec![txn::put(&key, &request.value, session.lease(lease).await?)],
        failure: Vec::new(),
    };
    let response = session.txn(put).await?;
    if response.succeeded {
        Ok(ProclaimResponse { header: response.header })
    } else {
        Err(Error::NotElectedLeader)
    }
}

/// `Election/Leader`.
pub async fn leader(
    host: &Arc<impl LockHost>,
    call: &Call,
    request: LeaderRequest,
) -> Result<Reserved<LeaderResponse>, Error> {
    let _in_flight = flow::admit_call(&**host, call, b"", || request.name.len())?;
    let session = Session::open(host, call)?;
    let flow = Flow::of(&**host, call, b"");
    let (leader, permit) = current_leader(&session, &flow, &request.name).await?;
    if leader.kv.is_some() { Ok((leader, permit)) } else { Err(Error::NoElectedLeader) }
}

/// `Election/Observe`. Each item of the stream has at least one response. The next item is read only when the
/// client is ready for it.
pub fn observe<H: LockHost>(
    host: &Arc<H>,
    call: &Call,
    request: LeaderRequest,
) -> Result<impl Stream<Item = Result<Reserved<Vec<LeaderResponse>>, Error>> + Send + use<H>, Error> {
    let observer = Observer {
        session: Session::open(host, call)?,
        // The budget may delay the reservations of a `started` flow, but does not refuse them.
        flow: Flow::of(&**host, call, b"").started(),
        name: request.name,
        leader: None,
        _memory: flow::admit_waiter(&**host, call)?,
    };
    Ok(stream::try_unfold(observer, |mut observer| async { Ok(Some((observer.next().await?, observer))) }))
}

/// `Election/Resign`.
pub async fn resign(
    host: &Arc<impl LockHost>,
    call: &Call,
    request: ResignRequest,
) -> Result<ResignResponse, Error> {
    let _in_flight = flow::admit_call(&**host, call, b"", || 0)?;
    let session = Session::open(host, call)?;
    let LeaderKey { key, rev, .. } = request.leader.ok_or(Error::LeaderKeyMissing)?;
    Ok(ResignResponse { header: queue::remove(&session, &key, rev).await? })
}

/// Reserves the memory to read and to encode `bytes` bytes, unless the response is short.
async fn reserve(flow: &Flow, bytes: usize) -> Result<Option<Permit>, Error> {
    if bytes <= SHORT_RESPONSE {
        return Ok(None);
    }
    Ok(Some(flow.reserve(Resource::Responses, 2 * bytes, 0).await?))
}

/// Reads the current leader of the election `name`. The response has no key if there is no leader.
async fn current_leader(
    session: &Session<impl LockHost>,
    flow: &Flow,
    name: &Bytes,
) -> Result<Reserved<LeaderResponse>, Error> {
    let mut selection = session.range(txn::oldest(name)).await?;
    // The selection's permit is released before the response's memory is reserved, because calls that wait
    // for memory while they hold a permit could deadlock.
    selection.permit = None;
    // `extent` returns the number of records and their bytes.
    let permit = reserve(flow, selection.extent().1).await?;
    let mut range = selection.read(&*session.host, flow).await.map_err(nested)?;
    Ok((LeaderResponse { header: range.header, kv: range.kvs.pop() }, permit))
}

/// The state of `Observe`.
struct Observer<H: LockHost> {
    session: Session<H>,
    flow: Flow,
    name: Bytes,
    /// Watches the key of the leader that was sent last, until that key is deleted or the watcher is
    /// canceled.
    leader: Option<H::Watch>,
    _memory: StreamBuffer,
}

impl<H: LockHost> Observer<H> {
    /// Waits for the next values of the leader's key, or for the next leader.
    async fn next(&mut self) -> Result<Reserved<Vec<LeaderResponse>>, Error> {
        while let Some(watch) = &self.leader {
            let (WatchResponse { header, events, canceled, .. }, permit) = self.receive(watch).await?;
            let count = events.len();
            let puts = events.into_iter().take_while(|event| event.r#type() == EventType::Put);
            let values: Vec<_> = puts.map(|event| LeaderResponse { header, kv: event.kv }).collect();
            // Fewer puts than events means that the leader's key was deleted.
            if canceled || values.len() < count {
                self.leader = None;
            }
            if !values.is_empty() {
                return Ok((values, permit));
            }
        }
        loop {
            let (mut leader, mut permit) = current_leader(&self.session, &self.flow, &self.name).await?;
            if leader.kv.is_none() {
                (leader, permit) = self.first_after(txn::revision(leader.header.as_ref())).await?;
            }
            if let Some(pair) = &leader.kv {
                // The key is copied, because a slice would keep the buffer with the value alive.
                let key = Bytes::copy_from_slice(&pair.key);
                self.leader = Some(self.watch((key, Bytes::new()), txn::revision(leader.header.as_ref())));
                return Ok((vec![leader], permit));
            }
        }
    }

    /// The election had no candidate at `revision`. Waits for the first candidate after that revision. The
    /// response has no key if the watcher is canceled, for example by a compaction.
    async fn first_after(&self, revision: i64) -> Result<Reserved<LeaderResponse>, Error> {
        // Watches all keys with the prefix `name/`.
        let watch = self.watch(txn::below(&self.name), revision);
        loop {
            let (WatchResponse { mut header, events, canceled, .. }, permit) = self.receive(&watch).await?;
            let put = events.into_iter().find(|event| event.r#type() == EventType::Put);
            let kv = put.and_then(|event| event.kv);
            if let (Some(header), Some(pair)) = (&mut header, &kv) {
                // The header gets the revision of this put, since the watch response may have later events as
                // well.
                header.revision = pair.mod_revision;
            }
            if kv.is_some() || canceled {
                return Ok((LeaderResponse { header, kv }, permit));
            }
        }
    }

    fn watch(&self, (key, range_end): (Bytes, Bytes), after: i64) -> H::Watch {
        let start_revision = after + 1;
        self.session.watch(&[WatchCreateRequest { key, range_end, start_revision, ..Default::default() }])
    }

    /// Receives the next response of a watcher. The response is decoded only once its memory is reserved;
    /// until then it shares its events with all other watchers.
    async fn receive(&self, watch: &H::Watch) -> Result<Reserved<WatchResponse>, Error> {
        let frame = next_frame(watch).await?;
        let permit = reserve(&self.flow, frame.encoded_len()).await?;
        Ok((frame.to_message(), permit))
    }
}
