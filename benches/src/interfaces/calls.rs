//! The jobs that use gRPC. Unless a job says otherwise, its client waits for each response.

use std::marker::PhantomData;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use api::Method;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::*;
use api::v3electionpb::{CampaignRequest, CampaignResponse, ResignRequest};
use api::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use bytes::Bytes;
use prost::Message as _;
use rustls::client::Resumption;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use super::input::{Input, PREFIX};
use super::jobs::Scene;
use super::stage::PASSWORD;
use crate::client::{Connection, Raw, ask_any, call_raw};
use crate::keys::{self, prefix_end};
use crate::wire::{fields, keys_in_range};

fn all(request: RangeRequest) -> RangeRequest {
    RangeRequest { key: PREFIX.into(), range_end: prefix_end(PREFIX), ..request }
}

/// The number of keys in the response.
async fn ranged(to: &Connection, request: RangeRequest) -> Result<usize> {
    Ok(keys_in_range(&call_raw(&mut to.raw(), Method::Range.path(), request).await?))
}

async fn put(to: &Connection, (key, value): &(Bytes, Bytes)) -> Result<i64> {
    let response =
        to.kv().put(PutRequest { key: key.clone(), value: value.clone(), ..Default::default() }).await?;
    Ok(response.into_inner().header.context("a put has no header")?.revision)
}

async fn grant(to: &Connection) -> Result<i64> {
    Ok(to.lease().lease_grant(LeaseGrantRequest { ttl: 3_600, id: 0 }).await?.get_ref().id)
}

pub(super) fn count_keys(address: SocketAddr, prefix: &str) -> Result<usize> {
    let key = Bytes::from(prefix.to_owned());
    let range_end = prefix_end(prefix);
    let request = RangeRequest { key, range_end, count_only: true, ..Default::default() };
    Ok(ask_any(&[address], async |to| to.kv().range(request.clone()).await)?.get_ref().count as usize)
}

/// Checks that the server has all keys.
pub(super) fn counted(address: SocketAddr, input: &Input) -> Result<()> {
    ensure!(count_keys(address, PREFIX)? == input.pairs.len(), "keys are missing");
    Ok(())
}

pub(super) fn range(at: &Scene<'_>, request: RangeRequest) -> Result<()> {
    at.connected(async |to| {
        ensure!(ranged(&to, all(request)).await? == at.stage.input.pairs.len(), "keys are missing");
        Ok(())
    })
}

/// Filters out all keys but the one that was stored last.
pub(super) fn newest(at: &Scene<'_>) -> Result<()> {
    at.connected(async |to| {
        let request = RangeRequest { min_mod_revision: at.stage.revision, ..Default::default() };
        ensure!(ranged(&to, all(request)).await? == 1, "the filter is not applied");
        Ok(())
    })
}

pub(super) fn count(at: &Scene<'_>) -> Result<()> {
    counted(at.address, at.stage.input)
}

/// Lists all keys in pages of 500.
pub(super) async fn list(to: &Connection, input: &Input) -> Result<()> {
    for page in input.pairs.chunks(500) {
        let request = RangeRequest { key: page[0].0.clone(), limit: 500, ..all(RangeRequest::default()) };
        ensure!(ranged(to, request).await? == page.len(), "a page lacks keys");
    }
    Ok(())
}

pub(super) fn pages(at: &Scene<'_>) -> Result<()> {
    at.connected(async |to| list(&to, at.stage.input).await)
}

pub(super) fn gets(at: &Scene<'_>) -> Result<()> {
    get_each(at, at.stage.input.some(at.scaled(1_000)), false)
}

pub(super) fn serializable_gets(at: &Scene<'_>) -> Result<()> {
    get_each(at, at.stage.input.some(at.scaled(1_000)), true)
}

/// They are serializable, so a proxy can cache the response.
pub(super) fn gets_of_one_key(at: &Scene<'_>) -> Result<()> {
    get_each(at, std::iter::repeat_n(&at.stage.input.pairs[0], at.scaled(1_000)), true)
}

fn get_each<'a>(
    at: &Scene<'_>,
    pairs: impl Iterator<Item = &'a (Bytes, Bytes)>,
    serializable: bool,
) -> Result<()> {
    at.connected(async |to| {
        for (key, _) in pairs {
            let request = RangeRequest { key: key.clone(), serializable, ..Default::default() };
            ensure!(ranged(&to, request).await? == 1, "a key is missing");
        }
        Ok(())
    })
}

pub(super) fn puts(at: &Scene<'_>) -> Result<()> {
    put_each(at, at.stage.input.some(at.scaled(1_000)))
}

/// Puts of 1 MB.
pub(super) fn large_puts(at: &Scene<'_>) -> Result<()> {
    put_each(at, std::iter::repeat_n(&(Bytes::from("large"), keys::value(1_000_000)), at.scaled(30)))
}

fn put_each<'a>(at: &Scene<'_>, pairs: impl Iterator<Item = &'a (Bytes, Bytes)>) -> Result<()> {
    at.connected(async |to| {
        let mut last = 0;
        for pair in pairs {
            let revision = put(&to, pair).await?;
            ensure!(std::mem::replace(&mut last, revision) < revision, "a put has no new revision");
        }
        Ok(())
    })
}

/// 50 clients with a connection each.
pub(super) fn concurrent_puts(at: &Scene<'_>) -> Result<()> {
    at.run(async {
        let mut clients = JoinSet::new();
        for _ in 0..50 {
            let to = Connection::open(at.address).await?;
            let pairs: Vec<_> = at.stage.input.some(at.scaled(40)).cloned().collect();
            clients.spawn_local(async move {
                for pair in &pairs {
                    put(&to, pair).await?;
                }
                Ok(())
            });
        }
        clients.join_all().await.into_iter().collect()
    })
}

/// A watch stream with these watchers, which have all been created. Returns its next responses.
async fn watch(to: &Connection, watchers: Vec<WatchCreateRequest>) -> Result<Streaming<Bytes>> {
    let count = watchers.len();
    let create = |create| WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::iter(watchers).map(create).chain(tokio_stream::pending());
    let mut client = to.raw();
    client.ready().await?;
    let path = http::uri::PathAndQuery::from_static(Method::Watch.path());
    let mut responses =
        client.streaming(tonic::Request::new(requests), path, Raw(PhantomData)).await?.into_inner();
    for _ in 0..count {
        let response = WatchResponse::decode(responses.message().await?.context("the watch has ended")?)?;
        ensure!(response.created && !response.canceled, "a watcher is refused: {}", response.cancel_reason);
    }
    Ok(responses)
}

async fn await_events(responses: &mut Streaming<Bytes>, count: usize) -> Result<()> {
    let mut received = 0;
    while received < count {
        let response = responses.message().await?.context("the watch has ended")?;
        received += fields(&response).filter(|(number, _)| *number == 11).count();
    }
    ensure!(received == count, "{received} events have arrived instead of {count}");
    Ok(())
}

fn watcher(key: &Bytes) -> WatchCreateRequest {
    WatchCreateRequest { key: key.clone(), ..Default::default() }
}

/// One watcher receives the events of all keys.
pub(super) fn history(at: &Scene<'_>) -> Result<()> {
    at.connected(async |to| {
        let range_end = prefix_end(PREFIX);
        let key = Bytes::from(PREFIX);
        let create = WatchCreateRequest { range_end, start_revision: 1, ..watcher(&key) };
        await_events(&mut watch(&to, vec![create]).await?, at.stage.input.pairs.len()).await
    })
}

/// One stream creates watchers of 2,000 keys at once.
pub(super) fn distinct_watchers(at: &Scene<'_>) -> Result<()> {
    let watchers = at.stage.input.some(at.scaled(2_000)).map(|(key, _)| watcher(key)).collect();
    at.connected(async |to| watch(&to, watchers).await.map(drop))
}

/// As Go's client does, one stream creates a watcher once the one before exists.
pub(super) fn successive_watchers(at: &Scene<'_>) -> Result<()> {
    at.connected(async |to| {
        let (requests, stream) = mpsc::unbounded_channel();
        let mut client = to.watch();
        let mut stream = Some(stream);
        let mut responses = None;
        for (key, _) in at.stage.input.some(at.scaled(1_000)) {
            requests.send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(watcher(key))) })?;
            if let Some(stream) = stream.take() {
                responses = Some(client.watch(UnboundedReceiverStream::new(stream)).await?.into_inner());
            }
            let response = responses.as_mut().context("no stream")?.message().await?;
            ensure!(
                response.is_some_and(|response| response.created && !response.canceled),
                "a watcher is refused"
            );
        }
        Ok(())
    })
}

/// One stream has 100 watchers of a key, which is put 200 times.
pub(super) fn equal_watchers(at: &Scene<'_>) -> Result<()> {
    const WATCHERS: usize = 100;
    at.connected(async |to| {
        let pair = &at.stage.input.pairs[0];
        let mut responses = watch(&to, vec![watcher(&pair.0); WATCHERS]).await?;
        for _ in 0..at.scaled(200) {
            put(&to, pair).await?;
            await_events(&mut responses, WATCHERS).await?;
        }
        Ok(())
    })
}

pub(super) fn status(at: &Scene<'_>) -> Result<()> {
    at.connected(async |to| {
        for _ in 0..at.scaled(500) {
            ensure!(to.maintenance().status(StatusRequest {}).await?.get_ref().db_size > 0, "no size");
        }
        Ok(())
    })
}

pub(super) fn hash(at: &Scene<'_>) -> Result<()> {
    at.connected(async |to| {
        ensure!(to.maintenance().hash(HashRequest {}).await?.get_ref().hash != 0, "no hash");
        Ok(())
    })
}

pub(super) fn hash_kv(at: &Scene<'_>) -> Result<()> {
    at.connected(async |to| {
        let response = to.maintenance().hash_kv(HashKvRequest::default()).await?.into_inner();
        ensure!(response.hash_revision == at.stage.revision, "the hash is of another revision");
        Ok(())
    })
}

pub(super) fn snapshot(at: &Scene<'_>) -> Result<()> {
    at.connected(async |to| {
        let mut parts = to.maintenance().snapshot(SnapshotRequest {}).await?.into_inner();
        let mut length = 0;
        while let Some(part) = parts.message().await? {
            length += part.blob.len();
        }
        let least: usize = at.stage.input.pairs.iter().map(|(key, value)| key.len() + value.len()).sum();
        ensure!(length > least, "the snapshot has only {length} bytes");
        Ok(())
    })
}

pub(super) fn defragment(at: &Scene<'_>) -> Result<()> {
    at.connected(async |to| Ok(to.maintenance().defragment(DefragmentRequest {}).await.map(drop)?))
}

/// Removes one old version of each key.
pub(super) fn compact(at: &Scene<'_>) -> Result<()> {
    let revision = at.stage.input.store(at.address)?;
    at.connected(async |to| {
        // Either server writes the new versions to its database for this.
        to.maintenance().defragment(DefragmentRequest {}).await?;
        at.begin()?;
        Ok(to.kv().compact(CompactionRequest { revision, physical: true }).await.map(drop)?)
    })
}

pub(super) fn delete(at: &Scene<'_>) -> Result<()> {
    let input = at.stage.input;
    if count_keys(at.address, PREFIX)? == 0 {
        input.store(at.address)?;
        defragment(at)?;
    }
    at.begin()?;
    at.connected(async |to| {
        let request =
            DeleteRangeRequest { key: PREFIX.into(), range_end: prefix_end(PREFIX), prev_kv: false };
        ensure!(
            to.kv().delete_range(request).await?.get_ref().deleted as usize == input.pairs.len(),
            "keys are left"
        );
        Ok(())
    })
}

/// Each lease is revoked at once.
pub(super) fn grants(at: &Scene<'_>) -> Result<()> {
    at.connected(async |to| {
        for _ in 0..at.scaled(500) {
            to.lease().lease_revoke(LeaseRevokeRequest { id: grant(&to).await? }).await?;
        }
        Ok(())
    })
}

/// A connection and a new lease, which are not measured.
async fn leased(at: &Scene<'_>, address: SocketAddr) -> Result<(Connection, i64)> {
    let to = Connection::open(address).await?;
    let id = grant(&to).await?;
    at.begin().map(|()| (to, id))
}

/// Member 0 is the leader.
pub(super) fn renewals(at: &Scene<'_>, member: usize) -> Result<()> {
    let address = at.stage.server.addresses()?[member];
    at.run(async {
        let (to, id) = leased(at, address).await?;
        let (requests, stream) = mpsc::unbounded_channel();
        requests.send(LeaseKeepAliveRequest { id })?;
        let mut responses =
            to.lease().lease_keep_alive(UnboundedReceiverStream::new(stream)).await?.into_inner();
        for _ in 0..at.scaled(600) {
            ensure!(responses.message().await?.is_some_and(|response| response.ttl > 0), "the lease is lost");
            requests.send(LeaseKeepAliveRequest { id })?;
        }
        Ok(())
    })
}

pub(super) fn times_to_live(at: &Scene<'_>, member: usize) -> Result<()> {
    let address = at.stage.server.addresses()?[member];
    at.run(async {
        let (to, id) = leased(at, address).await?;
        for _ in 0..at.scaled(600) {
            let response = to.lease().lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await?;
            ensure!(response.get_ref().ttl > 0, "the lease is lost");
        }
        Ok(())
    })
}

/// Ten clients with a connection and a lease each take 30 turns.
fn contend(
    at: &Scene<'_>,
    turn: impl AsyncFn(&Connection, i64) -> Result<()> + Copy + 'static,
) -> Result<()> {
    at.run(async {
        let mut clients = JoinSet::new();
        let turns = at.scaled(30);
        for _ in 0..10 {
            let to = Connection::open(at.address).await?;
            clients.spawn_local(async move {
                let lease = grant(&to).await?;
                for _ in 0..turns {
                    turn(&to, lease).await?;
                }
                Ok(())
            });
        }
        clients.join_all().await.into_iter().collect()
    })
}

pub(super) fn locks(at: &Scene<'_>) -> Result<()> {
    contend(at, async |to, lease| {
        let lock =
            call_raw(&mut to.raw(), Method::Lock.path(), LockRequest { name: "lock".into(), lease }).await?;
        let unlock = UnlockRequest { key: LockResponse::decode(lock)?.key };
        Ok(call_raw(&mut to.raw(), Method::Unlock.path(), unlock).await.map(drop)?)
    })
}

pub(super) fn elections(at: &Scene<'_>) -> Result<()> {
    contend(at, async |to, lease| {
        let campaign = CampaignRequest { name: "election".into(), lease, value: "value".into() };
        let won = call_raw(&mut to.raw(), Method::Campaign.path(), campaign).await?;
        let resign = ResignRequest { leader: CampaignResponse::decode(won)?.leader };
        Ok(call_raw(&mut to.raw(), Method::Resign.path(), resign).await.map(drop)?)
    })
}

/// A request that shows that a connection works.
async fn greet(to: &Connection) -> Result<()> {
    ranged(to, RangeRequest { key: "none".into(), ..Default::default() }).await.map(drop)
}

/// Each connection has one request.
pub(super) fn connections(at: &Scene<'_>) -> Result<()> {
    (0..at.scaled(200)).try_for_each(|_| at.connected(async |to| greet(&to).await))
}

/// Each connection has one request. With `resumes`, the client offers to resume an earlier session.
pub(super) fn handshakes(at: &Scene<'_>, resumes: bool) -> Result<()> {
    let mut tls = rustls::ClientConfig::clone(at.stage.tls.as_ref().context("the server has no TLS")?);
    tls.resumption = if resumes { Resumption::default() } else { Resumption::disabled() };
    let tls = Arc::new(tls);
    let address = at.stage.server.tls_addresses()[0];
    let connect = || at.run(async { greet(&Connection::open_secure(address, &tls).await?).await });
    connect()?;
    at.begin()?;
    (0..at.scaled(150)).try_for_each(|_| connect())
}

async fn log_in(to: &Connection) -> Result<http::HeaderValue> {
    let request = AuthenticateRequest { name: "root".into(), password: PASSWORD.into() };
    Ok(to.auth().authenticate(request).await?.get_ref().token.parse()?)
}

pub(super) fn logins(at: &Scene<'_>) -> Result<()> {
    at.connected(async |to| {
        for _ in 0..at.scaled(5) {
            greet(&to.clone().with_token(Some(log_in(&to).await?))).await?;
        }
        Ok(())
    })
}

pub(super) fn gets_with_token(at: &Scene<'_>) -> Result<()> {
    at.connected(async |to| {
        let to = to.clone().with_token(Some(log_in(&to).await?));
        at.begin()?;
        for _ in 0..at.scaled(500) {
            greet(&to).await?;
        }
        Ok(())
    })
}
