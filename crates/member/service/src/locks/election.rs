//! The Election service: the oldest key below a name belongs to the leader, and its value is what the leader proclaims.

use std::sync::Arc;

use api::etcdserverpb::{ResponseHeader, TxnRequest, WatchCreateRequest};
use api::mvccpb::{KeyValue, event::EventType};
use api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use bytes::Bytes;
use tokio::sync::mpsc;

use super::queue::{self, LockWaiter};
use super::session::{Session, next_response};
use super::{LockHost, txn};
use crate::watches::HubStream;
use crate::{Call, Error, flow};

/// The leaders that are read ahead of an observer.
const AHEAD: usize = 1;

/// `Election/Campaign`.
pub async fn campaign(
    host: &Arc<impl LockHost>,
    call: &Call,
    request: CampaignRequest,
) -> Result<CampaignResponse, Error> {
    let _memory = flow::admit_waiter(&**host, call)?;
    let (session, CampaignRequest { name, lease, value }) = (Session::open(host, call)?, request);
    let lease = session.lease(lease).await?;
    let mut waiter = LockWaiter::join(session, &name, lease, &value).await?;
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
    let done = session.txn(put).await?;
    if done.succeeded { Ok(ProclaimResponse { header: done.header }) } else { Err(Error::NotElectedLeader) }
}

/// `Election/Leader`.
pub async fn leader(
    host: &Arc<impl LockHost>,
    call: &Call,
    request: LeaderRequest,
) -> Result<LeaderResponse, Error> {
    let _in_flight = flow::admit_call(&**host, call, b"", || request.name.len())?;
    let (header, leader) = current_leader(&Session::open(host, call)?, &request.name).await?;
    Ok(LeaderResponse { header, kv: Some(leader.ok_or(Error::NoElectedLeader)?) })
}

/// `Election/Observe`. Dropping the receiver cancels it.
pub fn observe(
    host: &Arc<impl LockHost>,
    call: &Call,
    request: LeaderRequest,
) -> Result<mpsc::Receiver<Result<LeaderResponse, Error>>, Error> {
    let session = Session::open(host, call)?;
    let (memory, (sender, leaders)) = (flow::admit_waiter(&**host, call)?, mpsc::channel(AHEAD));
    let mut observer = Observer { sender: sender.clone(), memory };
    host.spawn(async move {
        let send = async {
            if let Err(error) = send_leaders(&session, &request.name, &mut observer).await {
                // The client may have gone.
                let _ = sender.send(Err(error)).await;
            }
        };
        clock::race(sender.closed(), send).await;
    });
    Ok(leaders)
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

/// The leader's key, if there is a leader.
async fn current_leader(
    session: &Session<impl LockHost>,
    name: &Bytes,
) -> Result<(Option<ResponseHeader>, Option<KeyValue>), Error> {
    let mut range = session.range(txn::oldest(name)).await?;
    Ok((range.header, range.kvs.pop()))
}

/// The client of `Observe`.
struct Observer {
    sender: mpsc::Sender<Result<LeaderResponse, Error>>,
    memory: admission::StreamBuffer,
}

impl Observer {
    /// False if the client has gone. Fails if there is no memory for values of this length.
    async fn send(&mut self, response: LeaderResponse) -> Result<bool, Error> {
        // One waits here, one in the channel, and one in the transport.
        let length = response.kv.as_ref().map_or(0, |pair| pair.value.len());
        self.memory.fit(2 * length).map_err(flow::overloaded)?;
        Ok(self.sender.send(Ok(response)).await.is_ok())
    }
}

/// Sends the leader's key whenever it changes, until the client has gone.
async fn send_leaders(
    session: &Session<impl LockHost>,
    name: &Bytes,
    observer: &mut Observer,
) -> Result<(), Error> {
    loop {
        let (header, found) = current_leader(session, name).await?;
        let (header, leader) = match found {
            Some(leader) => (header, leader),
            None => match first(session, name, txn::revision(header.as_ref())).await? {
                Some(candidate) => candidate,
                None => continue,
            },
        };
        let (key, from) = (leader.key.clone(), txn::revision(header.as_ref()) + 1);
        let response = LeaderResponse { header, kv: Some(leader) };
        if !observer.send(response).await? {
            return Ok(());
        }
        follow(watch(session, key, Bytes::new(), from), observer).await?;
    }
}

fn watch<H: LockHost>(session: &Session<H>, key: Bytes, range_end: Bytes, start_revision: i64) -> H::Watch {
    session.watch(&[WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() }])
}

/// The first key below a name that is created after `revision`, at which there was none. None if the watcher is canceled,
/// as by a compaction.
async fn first(
    session: &Session<impl LockHost>,
    name: &Bytes,
    revision: i64,
) -> Result<Option<(Option<ResponseHeader>, KeyValue)>, Error> {
    let (prefix, end) = txn::below(name);
    let watch = watch(session, prefix, end, revision + 1);
    loop {
        let response = next_response(&watch).await?;
        let put = response.events.into_iter().find(|event| event.r#type() == EventType::Put);
        if let Some(pair) = put.and_then(|event| event.kv) {
            let mut header = response.header;
            if let Some(header) = &mut header {
                // The response may have later events as well.
                header.revision = pair.mod_revision;
            }
            return Ok(Some((header, pair)));
        }
        if response.canceled {
            return Ok(None);
        }
    }
}

/// Sends each value of a leader's key until the key is deleted or the watcher is canceled.
async fn follow(watch: impl HubStream, observer: &mut Observer) -> Result<(), Error> {
    loop {
        let response = next_response(&watch).await?;
        for event in response.events {
            if event.r#type() == EventType::Delete {
                return Ok(());
            }
            let changed = LeaderResponse { header: response.header, kv: event.kv };
            if !observer.send(changed).await? {
                return Ok(());
            }
        }
        if response.canceled {
            return Ok(());
        }
    }
}
