//! Makes the same calls to both servers, whose metrics are compared afterwards.

use anyhow::{Context as _, Result};
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::*;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::call::{Call, Side};

/// The number of watch streams that stay open.
pub(crate) const OPEN_WATCHES: usize = 3;

/// Open streams. They end when this is dropped.
pub(crate) struct Open {
    _watches: Vec<(UnboundedSender<WatchRequest>, Streaming<WatchResponse>)>,
    _renewal: (UnboundedSender<LeaseKeepAliveRequest>, Streaming<LeaseKeepAliveResponse>),
}

/// Makes all calls, some of which are refused, and leaves streams open.
pub(crate) async fn run(side: &mut Side) -> Result<Open> {
    let put = |key: &str, lease| {
        Call::Put(PutRequest { key: key.to_owned().into(), value: "v".into(), lease, ..Default::default() })
    };
    let range = |revision| RangeRequest { key: "k".into(), revision, ..Default::default() };
    let txn = |operations: Vec<Request>| {
        let success = operations.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
        Call::Txn(TxnRequest { success, ..Default::default() })
    };
    let compact = || Call::Compact(CompactionRequest { revision: 4, physical: true });
    let grant = |id| Call::LeaseGrant(LeaseGrantRequest { ttl: 600, id });
    let mut calls: Vec<Call> = (0..20).map(|_| put("k", 0)).collect();
    calls.extend([
        put("k", 77),
        Call::Range(range(0)),
        Call::Range(range(1_000)),
        Call::DeleteRange(DeleteRangeRequest { key: "k".into(), ..Default::default() }),
        txn(vec![Request::RequestRange(range(0))]),
        txn(vec![
            Request::RequestPut(PutRequest { key: "a".into(), ..Default::default() }),
            Request::RequestRange(range(0)),
        ]),
        compact(),
        compact(),
        grant(7),
        grant(8),
        Call::LeaseRevoke(LeaseRevokeRequest { id: 7 }),
        Call::LeaseRevoke(LeaseRevokeRequest { id: 7 }),
        Call::LeaseTimeToLive(LeaseTimeToLiveRequest { id: 8, keys: true }),
        Call::LeaseLeases,
        Call::LeaseKeepAlive(vec![8, 8, 9]),
        Call::HashKv(HashKvRequest::default()),
        Call::MemberList(MemberListRequest::default()),
        Call::Status,
        Call::Defragment,
    ]);
    // Adding something that exists fails with a code that counts as a failure.
    calls.extend((0..20).map(|_| grant(8)));
    for call in &calls {
        side.call(call).await;
    }
    let channel = side.channel_of(0);
    drop(watch(&channel).await?);
    let mut watches = Vec::new();
    for _ in 0..OPEN_WATCHES {
        watches.push(watch(&channel).await?);
    }
    Ok(Open { _watches: watches, _renewal: renew(&channel).await? })
}

async fn watch(channel: &Channel) -> Result<(UnboundedSender<WatchRequest>, Streaming<WatchResponse>)> {
    let (requests, queue) = unbounded_channel();
    let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
    requests.send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })?;
    let answers = WatchClient::new(channel.clone()).watch(UnboundedReceiverStream::new(queue)).await?;
    let mut answers = answers.into_inner();
    answers.message().await?.context("a watcher")?;
    Ok((requests, answers))
}

async fn renew(
    channel: &Channel,
) -> Result<(UnboundedSender<LeaseKeepAliveRequest>, Streaming<LeaseKeepAliveResponse>)> {
    let (requests, queue) = unbounded_channel();
    requests.send(LeaseKeepAliveRequest { id: 8 })?;
    let mut client = LeaseClient::new(channel.clone());
    let mut answers = client.lease_keep_alive(UnboundedReceiverStream::new(queue)).await?.into_inner();
    answers.message().await?.context("a renewal")?;
    Ok((requests, answers))
}
