//! The load from which `scripts/package` takes the profile for profile-guided optimisation.
//!
//! The compiler optimises what never runs here for size, so the load is broad. Its sizes and its numbers of
//! keys and clients are not those of any benchmark, so that a measured gain is not peculiar to the training.
//! It measures nothing.

use std::cell::Cell;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use api::Method;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RangeRequest, SnapshotRequest, TxnResponse,
    WatchCreateRequest, WatchRequest,
};
use bytes::Bytes;
use http::uri::PathAndQuery;
use prost::Message;
use rustls::ClientConfig;
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;

use crate::client::{Connection, Raw, run_calls};
use crate::keys::{key, prefix_end, put_all, value};
use crate::process::{PEER_TLS, Program, Server};
use crate::rows::shapes::log_in;
use crate::saturate::client::BatchClient;
use crate::saturate::{compare_and_put, require_tls};
use crate::wire::keys_in_range;

/// The prefix and the number of the keys that always exist.
const STORED: &str = "/registry/configmaps/training/";
const KEYS: u64 = 30_000;

/// The same for keys with large values, which together exceed the caches.
const OBJECTS: &str = "/registry/deployments/training/";
const OBJECT_KEYS: u64 = 7_000;

/// The prefix of the keys that are watched.
const WATCHED: &str = "/registry/pods/training/";

/// The lengths of values.
const SMALL: [usize; 5] = [24, 90, 180, 420, 1_100];
const LARGE: [usize; 3] = [3_000, 7_000, 30_000];

/// The duration of a step.
const STEP: Duration = Duration::from_millis(700);

/// The number of connections, and of the calls that each has in flight.
type Shape = (usize, u64);
const SERIAL: Shape = (1, 1);
const SPARSE: Shape = (3, 1);
const FEW: Shape = (6, 2);
const MANY: Shape = (24, 12);

/// Runs the load on one member and on three with TLS between them, and then every command and interface. All
/// members exit normally, since that writes their profiles.
pub(crate) fn run(program: &Program) -> Result<()> {
    for members in [1, 3] {
        let began = Instant::now();
        let flags = [program.flags.clone(), vec![PEER_TLS.to_owned()]].concat();
        let mut server = Server::start(&Program { members, flags, ..program.clone() })?;
        let small = values(&SMALL);
        let large = values(&LARGE);
        put_all(
            server.address(0),
            (0..OBJECT_KEYS).map(|number| (key(OBJECTS, number), pick(&large, number))),
        )?;
        put_all(server.address(0), (0..KEYS).map(|number| (stored(number), pick(&small, number))))?;
        // After a restart, reads go to the database.
        server.stop()?;
        let tls = require_tls(&mut server, false)?;
        let plain = Clients { addresses: server.addresses()?, tls: None };
        let secure = Clients { addresses: server.tls_addresses(), tls: Some(tls) };
        for clients in [&plain, &secure] {
            reads(clients).context("reads")?;
            writes(clients).context("writes")?;
            watches(&plain.addresses, clients).context("watches")?;
        }
        let leader = plain.addresses[0];
        run_calls(leases(leader)).context("leases")?;
        run_calls(maintenance(leader)).context("maintenance")?;
        run_calls(authenticated(leader)).context("authenticated calls")?;
        server.stop()?;
        println!("trained a cluster of {members} in {:.0} s", began.elapsed().as_secs_f64());
    }
    crate::interfaces::train(program).context("commands and interfaces")
}

/// How to reach the members.
struct Clients {
    addresses: Vec<SocketAddr>,
    tls: Option<Arc<ClientConfig>>,
}

impl Clients {
    /// Makes numbered calls for one step. `check` gets each response with the number of its call.
    fn calls<M: Message>(
        &self,
        method: Method,
        (connections, depth): Shape,
        request: impl Fn(u64) -> M,
        check: impl Fn(u64, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let open = |address: &SocketAddr| BatchClient::open(*address, self.tls.as_ref(), method.path());
        let mut clients: Vec<_> =
            self.addresses.iter().cycle().take(connections).map(open).collect::<Result<_>>()?;
        let began = Instant::now();
        let mut sent = 0;
        let mut received = 0;
        while sent == 0 || received < sent {
            let goes_on = sent == 0 || began.elapsed() < STEP;
            for client in &mut clients {
                client.responses(|response| {
                    received += 1;
                    check(received - 1, response)
                })?;
                if goes_on {
                    (sent..sent + depth).try_for_each(|number| client.call(&request(number)))?;
                    client.flush()?;
                    sent += depth;
                }
            }
        }
        Ok(())
    }

    fn gets(&self, shape: Shape) -> Result<()> {
        let get =
            |number: u64| RangeRequest { serializable: number.is_multiple_of(7), ..get(stored(number)) };
        self.calls(Method::Range, shape, get, |_, response| has_keys(response))
    }

    fn puts(&self, shape: Shape, key: impl Fn(u64) -> Bytes, lengths: &[usize]) -> Result<()> {
        let values = values(lengths);
        self.calls(Method::Put, shape, |number| put(key(number), pick(&values, number)), |_, _| Ok(()))
    }
}

/// The stored keys, in an order that is not theirs.
fn stored(number: u64) -> Bytes {
    key(STORED, number * 7_919 % KEYS)
}

fn values(lengths: &[usize]) -> Vec<Bytes> {
    lengths.iter().copied().map(value).collect()
}

fn pick(values: &[Bytes], number: u64) -> Bytes {
    values[number as usize % values.len()].clone()
}

fn put(key: Bytes, value: Bytes) -> PutRequest {
    PutRequest { key, value, ..PutRequest::default() }
}

fn get(key: Bytes) -> RangeRequest {
    RangeRequest { key, ..RangeRequest::default() }
}

fn has_keys(response: &[u8]) -> Result<()> {
    (keys_in_range(response) > 0).then_some(()).context("a key is missing")
}

fn reads(clients: &Clients) -> Result<()> {
    [MANY, SERIAL, MANY].into_iter().try_for_each(|shape| clients.gets(shape))?;
    let list = |number: u64| RangeRequest {
        range_end: prefix_end(STORED),
        limit: [10, 60, 300, 4_000][number as usize % 4],
        keys_only: number.is_multiple_of(5),
        ..get(stored(number))
    };
    clients.calls(Method::Range, FEW, list, |_, response| has_keys(response))?;
    // As kube-apiserver reads: single objects, pages, and counts.
    let object = |number| get(key(OBJECTS, number * 7_919 % OBJECT_KEYS));
    let page = |number| RangeRequest {
        range_end: prefix_end(OBJECTS),
        limit: 200,
        count_only: number % 2 == 1,
        ..object(number)
    };
    clients.calls(Method::Range, MANY, object, |_, response| has_keys(response))?;
    clients.calls(Method::Range, SERIAL, page, |_, _| Ok(()))?;
    clients.calls(Method::RangeStream, SERIAL, list, |_, _| Ok(()))
}

fn writes(clients: &Clients) -> Result<()> {
    let created = |number| key("/registry/events/training/", number * 7_919 % 1_000_003);
    clients.puts(MANY, created, &SMALL)?;
    clients.puts(SERIAL, stored, &SMALL)?;
    clients.puts(FEW, |number| key("/registry/secrets/training/", number % 700), &LARGE)?;
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| clients.gets(MANY));
        clients.puts(MANY, stored, &SMALL)?;
        reader.join().ok().context("the reader has panicked")?
    })?;
    updates(clients, MANY, "/registry/leases/training/", &SMALL)?;
    updates(clients, MANY, OBJECTS, &LARGE)?;
    let delete = |number: u64| DeleteRangeRequest {
        key: created(number),
        prev_kv: number.is_multiple_of(2),
        ..DeleteRangeRequest::default()
    };
    clients.calls(Method::DeleteRange, FEW, delete, |_, _| Ok(()))
}

/// Kubernetes' compare-and-puts. One that fails learns the key's revision from its get.
fn updates(clients: &Clients, (connections, depth): Shape, prefix: &str, lengths: &[usize]) -> Result<()> {
    let keys = connections as u64 * depth * 3;
    let values = values(lengths);
    let revisions = vec![Cell::new(0); keys as usize];
    let revision = |number: u64| &revisions[(number % keys) as usize];
    let update = |number| {
        let key = key(prefix, number % keys);
        compare_and_put(revision(number).get(), put(key.clone(), pick(&values, number)), get(key))
    };
    clients.calls(Method::Txn, (connections, depth), update, |number, response| {
        let mut txn = TxnResponse::decode(response)?;
        let current = match txn.responses.pop().and_then(|operation| operation.response) {
            Some(Response::ResponseRange(range)) => range.kvs.first().map(|found| found.mod_revision),
            _ => txn.header.map(|header| header.revision),
        };
        revision(number).set(current.context("a transaction has returned no revision")?);
        Ok(())
    })
}

/// Watchers of single keys and of a prefix, while `writers` put and update. Those of the second round resume
/// from an earlier revision.
fn watches(addresses: &[SocketAddr], writers: &Clients) -> Result<()> {
    const STREAMS: u64 = 8;
    const WATCHED_KEYS: u64 = 400;
    let first = run_calls(async { revision(&Connection::open(addresses[0]).await?).await })?;
    for (start_revision, shape, lengths) in
        [(0, FEW, &SMALL[..]), (first, SERIAL, &SMALL), (0, SPARSE, &LARGE), (0, SPARSE, &SMALL)]
    {
        let write = || {
            writers.puts(shape, |number| key(WATCHED, number % WATCHED_KEYS), lengths)?;
            updates(writers, shape, WATCHED, lengths)
        };
        let watch = async |writer_is_done: &dyn Fn() -> bool| {
            let mut streams = JoinSet::new();
            for (stream, address) in (0..STREAMS).zip(addresses.iter().cycle()) {
                let one = |key| WatchCreateRequest { key, start_revision, ..WatchCreateRequest::default() };
                let keys = (stream..WATCHED_KEYS).step_by(3).map(|number| one(key(WATCHED, number)));
                let all = WatchCreateRequest {
                    range_end: prefix_end(WATCHED),
                    prev_kv: stream < 3,
                    progress_notify: true,
                    ..one(WATCHED.into())
                };
                let creates = keys.chain((stream < 4).then_some(all)).collect();
                streams.spawn_local(receive(Connection::open(*address).await?, creates));
            }
            while !writer_is_done() {
                if let Ok(Some(ended)) = tokio::time::timeout(STEP / 50, streams.join_next()).await {
                    ended??;
                }
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let writer = scope.spawn(write);
            run_calls(watch(&|| writer.is_finished()))?;
            writer.join().ok().context("the writer has panicked")?
        })?;
    }
    Ok(())
}

/// Creates watchers on one stream, and receives their events. It returns only errors.
async fn receive(connection: Connection, creates: Vec<WatchCreateRequest>) -> Result<()> {
    let request = |create| WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::iter(creates).map(request).chain(tokio_stream::pending());
    let mut client = connection.raw();
    let path = PathAndQuery::from_static(Method::Watch.path());
    client.ready().await?;
    let responses = client.streaming(tonic::Request::new(requests), path, Raw(PhantomData)).await?;
    let mut responses = responses.into_inner();
    while responses.message().await?.is_some() {}
    bail!("the watch stream has ended")
}

async fn revision(connection: &Connection) -> Result<i64> {
    let response = connection.kv().range(get(stored(0))).await?.into_inner();
    Ok(response.header.context("a response has no header")?.revision)
}

/// Lets 40 clients repeat `round` for one step. It gets a number that is unique.
async fn repeat(round: impl AsyncFn(u64) -> Result<()> + Clone + 'static) -> Result<()> {
    const CLIENTS: u64 = 40;
    let began = Instant::now();
    let mut clients = JoinSet::new();
    for mut number in 0..CLIENTS {
        let round = round.clone();
        clients.spawn_local(async move {
            while number < CLIENTS || began.elapsed() < STEP {
                round(number).await?;
                number += CLIENTS;
            }
            Ok(())
        });
    }
    clients.join_all().await.into_iter().collect()
}

/// Each lease gets a key and is renewed. Half of them are revoked.
async fn leases(address: SocketAddr) -> Result<()> {
    let connection = Connection::open(address).await?;
    let round = async move |number: u64| {
        let mut leases = connection.lease();
        let id = leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await?.into_inner().id;
        connection.kv().put(PutRequest { lease: id, ..put(key("/locks/", number), value(SMALL[0])) }).await?;
        let renewals = tokio_stream::iter([LeaseKeepAliveRequest { id }; 6]);
        let mut responses = leases.lease_keep_alive(renewals).await?.into_inner();
        while let Some(response) = responses.message().await? {
            ensure!(response.ttl > 0, "a lease has expired");
        }
        if number.is_multiple_of(2) {
            leases.lease_revoke(LeaseRevokeRequest { id }).await?;
        }
        Ok(())
    };
    repeat(round.clone()).await?;
    repeat(round).await
}

async fn maintenance(address: SocketAddr) -> Result<()> {
    let connection = Connection::open(address).await?;
    connection.kv().put(put("/large".into(), value(700_000))).await?;
    let revision = revision(&connection).await?;
    connection.kv().compact(CompactionRequest { revision, physical: true }).await?;
    let mut maintenance = connection.maintenance();
    maintenance.defragment(DefragmentRequest {}).await?;
    maintenance.hash_kv(HashKvRequest { revision: 0 }).await?;
    let mut pieces = maintenance.snapshot(SnapshotRequest {}).await?.into_inner();
    while pieces.message().await?.is_some() {}
    Ok(())
}

/// Enables authentication, so it comes last.
async fn authenticated(address: SocketAddr) -> Result<()> {
    let connection = log_in(Connection::open(address).await?, STORED).await?;
    repeat(async move |number| {
        connection.kv().range(get(stored(number))).await?;
        connection.kv().put(put(stored(number), value(SMALL[1]))).await?;
        Ok(())
    })
    .await
}
