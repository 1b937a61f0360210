//! The requests of a Kubernetes cluster with 100,000 nodes, at a share of their rate, on three members with
//! mutual TLS.
//!
//! Such a cluster compacts every five minutes, and an API server that restarts lists nine pods per node. Here
//! one shorter *period* has one compaction and one list. The numbers of pods and nodes shrink with the rate
//! and the period, so each write bears the same share of both.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, RangeRequest, RangeResponse,
    WatchCreateRequest, WatchResponse,
};
use bytes::Bytes;
use prost::Message as _;
use rustls::ClientConfig;
use testkit::Random;
use tokio::time::sleep;
use tonic::Status;

use super::kv::update;
use super::subject::{Settings, Subject};
use super::watch::open_with;
use crate::client::{Connection, call_raw, run_calls};
use crate::engine::Window;
use crate::keys::{key, prefix_end, value};
use crate::load::{Timed, histogram, nanos, offer};
use crate::metric::{Metric, Sample};
use crate::process::{PEER_TLS, Program, Server};
use crate::saturate::require_tls;
use crate::wire::fields;

/// The share of the rate that etcd and the driver sustain on two cores.
const SHARE: f64 = 1.0 / 20.0;

/// The requests that leave together. Members then batch them as they would at the whole rate, where few
/// writes have a sync or a message of their own.
const BURST: usize = 256;

const API_SERVERS: usize = 10;

/// Each API server watches so many kinds that do not change.
const QUIET_KINDS: usize = 50;

/// The Events that share a lease.
const EVENTS_PER_LEASE: u64 = 1_000;

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Lease,
    Pod,
    Node,
    Event,
    Get,
}

/// The requests per second at 100,000 nodes. 500 pods are each created, updated four times and deleted.
const RATES: [(Kind, u64); 5] =
    [(Kind::Lease, 10_000), (Kind::Pod, 3_000), (Kind::Node, 333), (Kind::Event, 2_000), (Kind::Get, 2_000)];

/// The prefix and the size of each kind of object, and the number of those that exist. The first three are
/// watched.
const OBJECTS: [(&str, usize, f64); 4] = [
    ("/registry/leases/", 500, 100_000.0),
    ("/registry/pods/", 10_000, 900_000.0),
    ("/registry/minions/", 10_000, 100_000.0),
    ("/registry/events/", 700, 0.0),
];

/// The serial threads of a member.
const THREADS: [(Metric, &[&str]); 4] = [
    (Metric::PeersThread, &["peers"]),
    (Metric::WriterThreads, &["flusher", "compactor"]),
    (Metric::ApplyThread, &["apply"]),
    (Metric::WalThread, &["wal"]),
];

/// An object that no request is changing. Its revision is 0 if it does not exist.
struct Object {
    key: Bytes,
    revision: i64,
    writes: u64,
}

/// What the API servers share.
struct Cluster {
    idle: RefCell<[Vec<Object>; 3]>,
    values: [Bytes; 4],
    random: RefCell<Random>,
    /// The last number in a key, the number of Events, and their current lease.
    numbered: Cell<u64>,
    events: Cell<(u64, i64)>,
    revision: Cell<i64>,
    writes: Cell<u64>,
    /// The events that the watchers have yet to receive.
    owed: Cell<i64>,
    /// Why a watcher has ended, if one has.
    failure: RefCell<Option<String>>,
}

impl Cluster {
    async fn request(&self, connections: &[Connection]) -> Result<(), Status> {
        let mut draw = self.random.borrow_mut().below(RATES.iter().map(|(_, rate)| rate).sum::<u64>());
        let mut kinds =
            RATES.iter().filter(|(_, rate)| draw.checked_sub(*rate).map(|left| draw = left).is_none());
        match kinds.next().expect("the draw is below the sum").0 {
            Kind::Get => {
                let key = self.with_any(Kind::Pod, |pods, at| pods[at].key.clone())?;
                connections[Kind::Pod as usize]
                    .kv()
                    .range(RangeRequest { key, ..Default::default() })
                    .await?;
            }
            Kind::Event => {
                let connection = &connections[Kind::Event as usize];
                let (count, mut lease) = self.events.get();
                self.events.set((count + 1, lease));
                if count % EVENTS_PER_LEASE == 0 {
                    lease = connection
                        .lease()
                        .lease_grant(LeaseGrantRequest { id: 0, ttl: 3_600 })
                        .await?
                        .get_ref()
                        .id;
                    self.events.set((self.events.get().0, lease));
                }
                self.write(
                    connection,
                    Kind::Event,
                    Object { key: Bytes::new(), revision: 0, writes: 0 },
                    lease,
                )
                .await?;
            }
            kind => {
                let object = self.with_any(kind, Vec::swap_remove)?;
                let object = self.write(&connections[kind as usize], kind, object, 0).await?;
                self.idle.borrow_mut()[kind as usize].push(object);
            }
        }
        Ok(())
    }

    fn with_any<T>(&self, kind: Kind, take: impl FnOnce(&mut Vec<Object>, usize) -> T) -> Result<T, Status> {
        let idle = &mut self.idle.borrow_mut()[kind as usize];
        if idle.is_empty() {
            return Err(Status::resource_exhausted(
                "the cluster does not keep up with this share of the rate",
            ));
        }
        let at = self.random.borrow_mut().below(idle.len());
        Ok(take(idle, at))
    }

    /// Creates, updates or deletes an object with Kubernetes' transaction.
    async fn write(
        &self,
        connection: &Connection,
        kind: Kind,
        mut object: Object,
        lease: i64,
    ) -> Result<Object, Status> {
        if object.revision == 0 {
            let number = self.numbered.replace(self.numbered.get() + 1);
            object.key = key(&format!("{}{:02}/", OBJECTS[kind as usize].0, number % 50), number);
        }
        object.writes += 1;
        let deletes = kind == Kind::Pod && object.revision != 0 && object.writes.is_multiple_of(6);
        let mut txn = update(&object.key, &self.values[kind as usize], object.revision);
        match &mut txn.success[0].request {
            Some(Request::RequestPut(put)) if !deletes => put.lease = lease,
            request => {
                let delete = DeleteRangeRequest { key: object.key.clone(), ..Default::default() };
                *request = Some(Request::RequestDeleteRange(delete));
            }
        }
        let response = connection.kv().txn(txn).await?.into_inner();
        if !response.succeeded {
            return Err(Status::data_loss("an object does not have the revision of its last write"));
        }
        let revision = response.header.map_or(0, |header| header.revision);
        self.revision.set(self.revision.get().max(revision));
        self.writes.update(|writes| writes + 1);
        self.owed.update(|owed| owed + if kind == Kind::Event { 0 } else { API_SERVERS as i64 });
        Ok(Object { revision: if deletes { 0 } else { revision }, ..object })
    }

    /// Creates the objects of a period.
    async fn fill(self: &Rc<Self>, connection: &Connection, period: Duration) -> Result<()> {
        let mut writers = tokio::task::JoinSet::<Result<()>>::new();
        for (kind, writer) in [Kind::Lease, Kind::Pod, Kind::Node]
            .into_iter()
            .flat_map(|kind| (0..25).map(move |at| (kind, at)))
        {
            // Leases are renewed every ten seconds, whatever the period.
            let shorter = if kind == Kind::Lease { 1.0 } else { period.as_secs_f64() / 300.0 };
            let count = (OBJECTS[kind as usize].2 * SHARE * shorter) as u64;
            let cluster = Rc::clone(self);
            let connection = connection.clone();
            writers.spawn_local(async move {
                for number in (writer..count.max(50)).step_by(25) {
                    let new = Object { key: Bytes::new(), revision: 0, writes: number % 5 };
                    let object = cluster.write(&connection, kind, new, 0).await?;
                    cluster.idle.borrow_mut()[kind as usize].push(object);
                }
                Ok(())
            });
        }
        writers.join_all().await.into_iter().collect::<Result<()>>()?;
        self.owed.set(0);
        Ok(())
    }

    /// Connects an API server, which has a connection for each kind, and starts its watchers.
    async fn connect(
        self: &Rc<Self>,
        address: std::net::SocketAddr,
        tls: &Arc<ClientConfig>,
    ) -> Result<Vec<Connection>> {
        let mut connections = Vec::new();
        for (at, (prefix, ..)) in OBJECTS.into_iter().enumerate() {
            let connection = Connection::open_secure(address, tls).await?;
            let prefixes = match at == Kind::Event as usize {
                true => Vec::from_iter((0..QUIET_KINDS).map(|number| format!("/registry/quiet{number}/"))),
                false => vec![prefix.to_owned()],
            };
            for prefix in prefixes {
                let range_end = prefix_end(&prefix);
                let start_revision = self.revision.get() + 1;
                let create = WatchCreateRequest {
                    key: prefix.into(),
                    range_end,
                    start_revision,
                    ..Default::default()
                };
                let create = WatchCreateRequest { prev_kv: true, progress_notify: true, ..create };
                let mut stream = open_with(&connection, Default::default(), [create].into_iter()).await?;
                let cluster = Rc::clone(self);
                tokio::task::spawn_local(async move {
                    // The whole stream moves here, since it must stay open.
                    let stream = &mut stream;
                    let failure = loop {
                        let answer = match stream.answers.message().await {
                            Ok(Some(answer)) => answer,
                            end => break format!("{end:?}"),
                        };
                        let events = fields(&answer).filter(|(number, _)| *number == 11).count();
                        cluster.owed.update(|owed| owed - events as i64);
                        if events == 0
                            && let Ok(response @ WatchResponse { canceled: true, .. }) =
                                WatchResponse::decode(answer)
                        {
                            break format!("{response:?}");
                        }
                    };
                    cluster.failure.replace(Some(failure));
                });
            }
            connections.push(connection);
        }
        Ok(connections)
    }

    /// Offers the requests for a while, and waits for their events.
    async fn run(self: &Rc<Self>, servers: &[Vec<Connection>], length: Duration) -> Result<Vec<Timed>> {
        let cluster = Rc::clone(self);
        let servers = Rc::new(servers.to_vec());
        let burst = async move || {
            let mut requests = tokio::task::JoinSet::new();
            for number in 0..BURST {
                let cluster = Rc::clone(&cluster);
                let servers = Rc::clone(&servers);
                requests.spawn_local(async move { cluster.request(&servers[number % API_SERVERS]).await });
            }
            requests.join_all().await.into_iter().collect()
        };
        let start = Instant::now();
        let rate = RATES.iter().map(|(_, rate)| *rate as f64).sum::<f64>() * SHARE;
        let window = Window { start, end: Some(start + length) };
        let timed = offer(window, rate / BURST as f64, Arc::default(), vec![burst]).await?;
        while self.owed.get() != 0 {
            ensure!(self.failure.borrow().is_none(), "a watcher has ended: {:?}", self.failure.borrow());
            ensure!(
                start.elapsed() < 2 * length + Duration::from_secs(30),
                "{} events are missing",
                self.owed.get()
            );
            sleep(Duration::from_millis(10)).await;
        }
        Ok(timed)
    }

    /// Lists the pods after a quarter of the period, and compacts after half of it.
    async fn list_and_compact(&self, connection: &Connection, period: Duration) -> Result<()> {
        sleep(period / 4).await;
        let prefix = OBJECTS[Kind::Pod as usize].0;
        let mut request = RangeRequest {
            key: prefix.into(),
            range_end: prefix_end(prefix),
            limit: 500,
            ..Default::default()
        };
        loop {
            let page = call_raw(&mut connection.raw(), "/etcdserverpb.KV/Range", request.clone()).await?;
            let page = RangeResponse::decode(page)?;
            let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
            request.key = [&last.key[..], b"\0"].concat().into();
            if request.revision == 0 {
                request.revision = page.header.context("a page without a header")?.revision;
            }
        }
        sleep(period / 5).await;
        let revision = self.revision.get();
        sleep(period / 20).await;
        Ok(connection.kv().compact(CompactionRequest { revision, physical: false }).await.map(drop)?)
    }
}

/// Replaces the server by one whose clients and peers need certificates.
fn secure(server: &mut Server) -> Result<Arc<ClientConfig>> {
    server.kill();
    let flags = [server.program().flags.clone(), vec![PEER_TLS.to_owned()]].concat();
    *server = Server::start(&Program { flags, ..server.program().clone() })?;
    let tls = require_tls(server, true)?;
    let mut flags = server.program().flags.clone();
    flags.retain(|flag| flag != PEER_TLS);
    let of_clients = ["--client-cert-auth", "--trusted-ca-file", "--cert-file", "--key-file"];
    let same = flags.iter().filter(|flag| of_clients.iter().any(|name| flag.starts_with(name)));
    let of_peers = Vec::from_iter(same.map(|flag| flag.replacen("--", "--peer-", 1)));
    server.start_with([flags, of_peers].concat())?;
    Ok(tls)
}

/// One period lasts twelve windows, after half a period of warm-up. Its operations are writes, and its
/// latencies those of whole bursts.
pub(super) fn large_cluster(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let is_cairn = subject.is_cairn;
    let period = 12 * settings.window;
    let server = subject.own_server()?;
    let tls = secure(server)?;
    let probe = server.probe();
    let leader = server.member(server.leader()?).probe();
    let addresses = server.tls_addresses();
    let times = || {
        let serial =
            THREADS.map(|(_, names)| leader.nanos_of_threads(|name| names.contains(&name)).unwrap_or(0));
        probe.cpu_seconds().map(|cpu| (cpu, serial)).context("the server's CPU time is unknown")
    };
    let cluster = Rc::new(Cluster {
        idle: RefCell::default(),
        values: OBJECTS.map(|(_, length, _)| value(length)),
        random: Random::new(1).into(),
        numbered: 0.into(),
        events: Cell::default(),
        revision: 0.into(),
        writes: 0.into(),
        owed: 0.into(),
        failure: RefCell::default(),
    });
    let (before, timed) = run_calls(async {
        let restarting = Connection::open_secure(addresses[0], &tls).await?;
        cluster.fill(&restarting, period).await?;
        let mut servers = Vec::new();
        for address in addresses.iter().cycle().take(API_SERVERS) {
            servers.push(cluster.connect(*address, &tls).await?);
        }
        cluster.run(&servers, period / 2).await?;
        cluster.writes.set(0);
        let before = times()?;
        let (timed, ()) =
            tokio::try_join!(cluster.run(&servers, period), cluster.list_and_compact(&restarting, period))?;
        Ok((before, timed))
    })?;
    let after = times()?;
    let writes = cluster.writes.get() as f64;
    let mut latencies = histogram();
    timed.iter().for_each(|call| latencies.saturating_record(nanos(call.latency)));
    let cpu = after.0 - before.0;
    let mut sample = Sample(
        [
            (Metric::Throughput, writes / period.as_secs_f64()),
            (Metric::Cpu, cpu),
            (Metric::PerCpu, writes / cpu),
        ]
        .into(),
    );
    sample.set_latencies(&latencies);
    sample.set(Metric::PeakRss, probe.peak_rss().map(|bytes| bytes as f64));
    if is_cairn {
        let each = |at: usize| after.1[at].saturating_sub(before.1[at]) as f64 / 1e9 / writes;
        THREADS.iter().enumerate().for_each(|(at, (metric, _))| sample.set(*metric, each(at)));
        sample.set(Metric::Ceiling, 1.0 / (0..THREADS.len()).map(each).fold(0.0, f64::max));
    }
    Ok(sample)
}
