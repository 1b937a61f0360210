//! Ten times as many watches, leases, connections, users and keys as large clusters have: how long the server
//! takes for them, what memory each needs, and how long a put waits meanwhile.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use api::authpb::{Permission, UserAddOptions, permission::Type};
use api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest,
    AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, PutRequest, RangeRequest,
};
use bytes::Bytes;
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::metadata::MetadataMap;

use super::subject::{Settings, Subject};
use super::watch;
use crate::client::{Connection, call_raw, run_calls};
use crate::keys::{key, prefix_end};
use crate::metric::{Metric, Sample};
use crate::process::First;
use crate::procfs::Probe;
use crate::wire::keys_in_range;

const WATCHES: u64 = 1_000_000;
const WATCH_STREAMS: u64 = 20;

const LEASES: u64 = 200_000;
/// Long enough to grant and renew all of them.
const LEASE_TTL: Duration = Duration::from_secs(60);

const CONNECTIONS: u64 = 5_000;
const USERS: u64 = 50_000;

const KEYS: u64 = 5_000_000;
const KEY_VALUE: usize = 64;
const PAGE: i64 = 1_000;

const REVOKED: u64 = 100_000;
/// A stream on which nothing has come for so long has ended its watches.
const QUIET: Duration = Duration::from_secs(2);

/// The clients that write at the same time.
const WRITERS: u64 = 200;

/// Makes a crowd, and measures the time, the server's CPU time, and what memory each of `count` takes once
/// all are there.
async fn measured<T>(
    probe: &Probe,
    count: u64,
    work: impl Future<Output = Result<T>>,
) -> Result<(T, Sample)> {
    let begun = Instant::now();
    let cpu = probe.cpu_seconds();
    let rss = probe.rss();
    let crowd = work.await?;
    let mut sample = Sample::default();
    sample.set(Metric::WorkTime, begun.elapsed().as_secs_f64());
    sample.set(Metric::Cpu, probe.cpu_seconds().zip(cpu).map(|(now, before)| now - before));
    let growth = probe.rss().zip(rss).map(|(now, before)| now.saturating_sub(before));
    sample.set(Metric::Each, growth.map(|bytes| bytes as f64 / count as f64));
    sample.set(Metric::PeakRss, probe.peak_rss().map(|bytes| bytes as f64));
    Ok((crowd, sample))
}

/// A client on a thread of its own that puts a key, again and again, on as many connections as there are
/// cores.
struct Putter {
    /// The thread ends once this is dropped.
    _alive: Arc<()>,
    thread: std::thread::JoinHandle<Result<Duration>>,
}

impl Putter {
    fn start(address: SocketAddr, credentials: MetadataMap) -> Putter {
        let alive = Arc::new(());
        let is_alive = Arc::downgrade(&alive);
        let thread = std::thread::spawn(move || {
            run_calls(async {
                // A server may serve each connection on one of its threads. The puts are to meet the busy
                // one.
                let mut connections = Vec::new();
                let mut longest = Duration::ZERO;
                for _ in 0..std::thread::available_parallelism()?.get() {
                    connections.push(Connection::open(address).await?);
                }
                for connection in connections.iter().cycle() {
                    if is_alive.strong_count() == 0 {
                        break;
                    }
                    let put = PutRequest { key: "beside".into(), value: "v".into(), ..Default::default() };
                    let begun = Instant::now();
                    // While users change, a put may have to be made again.
                    match connection.kv().put(signed(put, &credentials)).await {
                        Err(status) if status.message().contains("revision of auth store is old") => {}
                        answer => drop(answer?),
                    }
                    longest = longest.max(begun.elapsed());
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                Ok(longest)
            })
        });
        Putter { _alive: alive, thread }
    }

    /// Ends the puts, and returns the longest time that one took.
    fn stop(self) -> Result<f64> {
        drop(self._alive);
        Ok(self.thread.join().map_err(|_| anyhow!("the putting thread panicked"))??.as_secs_f64())
    }
}

fn signed<T>(message: T, credentials: &MetadataMap) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().clone_from(credentials);
    request
}

/// Runs `work` for each number, with so many at a time.
pub(super) async fn for_each(
    address: SocketAddr,
    count: u64,
    at_once: u64,
    work: impl AsyncFn(&Connection, u64) -> Result<()> + Copy + 'static,
) -> Result<()> {
    let mut writers = JoinSet::new();
    let mut connection = Connection::open(address).await?;
    for writer in 0..at_once {
        if writer % 50 == 49 {
            connection = Connection::open(address).await?;
        }
        let connection = connection.clone();
        writers.spawn_local(async move {
            for number in (writer..count).step_by(at_once as usize) {
                work(&connection, number).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(writer) = writers.join_next().await {
        writer??;
    }
    Ok(())
}

async fn all<T: 'static>(mut tasks: JoinSet<Result<T>>) -> Result<Vec<T>> {
    let mut results = Vec::with_capacity(tasks.len());
    while let Some(result) = tasks.join_next().await {
        results.push(result??);
    }
    Ok(results)
}

pub(super) fn watches(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let address = subject.address();
    let probe = &subject.probe;
    let watches = settings.sized(WATCHES);
    probe.reset_peak();
    run_calls(async {
        let putter = Putter::start(address, MetadataMap::new());
        let (_open, mut sample) = measured(probe, watches, async {
            let mut streams = JoinSet::new();
            for stream in 0..WATCH_STREAMS {
                let each = watches / WATCH_STREAMS;
                streams.spawn_local(async move {
                    let keys: Vec<u64> = (stream * each..(stream + 1) * each).collect();
                    let ranges = keys.into_iter().map(|number| (key("watch/", number), Bytes::new()));
                    watch::open(&Connection::open(address).await?, MetadataMap::new(), ranges).await
                });
            }
            all(streams).await
        })
        .await?;
        sample.set(Metric::LongestPut, putter.stop()?);
        Ok(sample)
    })
}

pub(super) fn leases(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let address = subject.address();
    let probe = subject.probe.clone();
    let leases = settings.sized(LEASES);
    probe.reset_peak();
    run_calls(async {
        let ((), granted) = measured(&probe, leases, for_each(address, leases, WRITERS, grant)).await?;
        let begun = Instant::now();
        renew_all(address, leases).await?;
        let renewed = Instant::now();
        tokio::time::sleep_until((begun + LEASE_TTL).into()).await;
        let putter = Putter::start(address, MetadataMap::new());
        let ((), mut sample) = measured(&probe, leases, async {
            while count(address, "lease/").await? > 0 {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Ok(())
        })
        .await?;
        sample.set(Metric::LongestPut, putter.stop()?);
        sample.set(Metric::Renewal, (renewed - begun).as_secs_f64());
        sample.set(Metric::Each, granted.get(Metric::Each));
        Ok(sample)
    })
}

async fn grant(connection: &Connection, number: u64) -> Result<()> {
    let lease = 1 + number as i64;
    let grant = LeaseGrantRequest { id: lease, ttl: LEASE_TTL.as_secs() as i64 };
    connection.lease().lease_grant(grant).await?;
    let put = PutRequest { key: key("lease/", number), value: "v".into(), lease, ..Default::default() };
    connection.kv().put(put).await?;
    Ok(())
}

/// Renews all leases on one stream, as etcd's client does.
async fn renew_all(address: SocketAddr, leases: u64) -> Result<()> {
    let requests = (1..=leases as i64).map(|id| LeaseKeepAliveRequest { id });
    let requests = tokio_stream::iter(requests).chain(tokio_stream::pending());
    let mut client = Connection::open(address).await?.lease();
    let mut answers = client.lease_keep_alive(requests).await?.into_inner();
    for _ in 0..leases {
        let answer = answers.message().await?.context("the stream of renewals has ended")?;
        ensure!(answer.ttl > 0, "lease {} has ended", answer.id);
    }
    Ok(())
}

async fn count(address: SocketAddr, prefix: &str) -> Result<i64> {
    let key = Bytes::copy_from_slice(prefix.as_bytes());
    let range_end = prefix_end(prefix);
    let request = RangeRequest { key, range_end, count_only: true, ..Default::default() };
    Ok(Connection::open(address).await?.kv().range(request).await?.into_inner().count)
}

pub(super) fn connections(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let address = subject.address();
    let probe = &subject.probe;
    let connections = settings.sized(CONNECTIONS);
    probe.reset_peak();
    run_calls(async {
        let putter = Putter::start(address, MetadataMap::new());
        let (_open, mut sample) = measured(probe, connections, async {
            let mut opened = JoinSet::new();
            for _ in 0..connections {
                opened.spawn_local(async move {
                    let connection = Connection::open(address).await?;
                    connection.kv().range(RangeRequest { key: "k".into(), ..Default::default() }).await?;
                    Ok(connection)
                });
            }
            all(opened).await
        })
        .await?;
        sample.set(Metric::LongestPut, putter.stop()?);
        Ok(sample)
    })
}

pub(super) fn users(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let address = subject.address();
    let probe = &subject.probe;
    let users = settings.sized(USERS);
    probe.reset_peak();
    run_calls(async {
        let putter = Putter::start(address, MetadataMap::new());
        let ((), mut sample) = measured(probe, users, for_each(address, users, WRITERS, add_user)).await?;
        sample.set(Metric::LongestPut, putter.stop()?);
        Ok(sample)
    })
}

async fn add_user(connection: &Connection, number: u64) -> Result<()> {
    let name = format!("user{number}");
    let prefix = format!("home/{number}/");
    let options = Some(UserAddOptions { no_password: true });
    add_role(connection, &name, &prefix).await?;
    let mut auth = connection.auth();
    auth.user_add(AuthUserAddRequest { name: name.clone(), options, ..Default::default() }).await?;
    auth.user_grant_role(AuthUserGrantRoleRequest { user: name.clone(), role: name }).await?;
    Ok(())
}

/// Adds a role that may read and write the keys with a prefix.
async fn add_role(connection: &Connection, name: &str, prefix: &str) -> Result<()> {
    let mut auth = connection.auth();
    auth.role_add(AuthRoleAddRequest { name: name.to_owned() }).await?;
    let key = Bytes::copy_from_slice(prefix.as_bytes());
    let range_end = prefix_end(prefix);
    let perm = Some(Permission { perm_type: Type::Readwrite.into(), key, range_end });
    auth.role_grant_permission(AuthRoleGrantPermissionRequest { name: name.to_owned(), perm }).await?;
    Ok(())
}

pub(super) fn keys(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let keys = settings.sized(KEYS);
    subject.own_server()?;
    let empty = subject.probe.rss();
    subject.fill("list/", 0..keys, KEY_VALUE)?;
    // What filling has left in memory is no part of what the keys need.
    let server = subject.own_server()?;
    server.start_again(First::Read)?;
    let probe = server.probe();
    let address = subject.address();
    subject.probe = probe.clone();
    let mut sample = Sample::default();
    let growth = probe.rss().zip(empty).map(|(now, before)| now.saturating_sub(before));
    sample.set(Metric::Each, growth.map(|bytes| bytes as f64 / keys as f64));
    let cpu = probe.cpu_seconds();
    run_calls(async {
        let putter = Putter::start(address, MetadataMap::new());
        let everything = RangeRequest { range_end: prefix_end("list/"), ..Default::default() };
        let mut list = async |metric, request: RangeRequest| {
            let begun = Instant::now();
            let mut from = 0;
            let mut found = 0;
            let mut client = Connection::open(address).await?.raw();
            while found < keys {
                let request = RangeRequest { key: key("list/", from), ..request.clone() };
                let answer = call_raw(&mut client, "/etcdserverpb.KV/Range", request).await?;
                let listed = keys_in_range(&answer) as u64;
                ensure!(listed > 0, "{found} of {keys} keys were listed");
                (from, found) = (from + listed, found + listed);
            }
            sample.set(metric, begun.elapsed().as_secs_f64());
            Ok(())
        };
        list(Metric::KeysOnly, RangeRequest { keys_only: true, ..everything.clone() }).await?;
        list(Metric::Paging, RangeRequest { limit: PAGE, ..everything.clone() }).await?;
        list(Metric::Whole, everything).await?;
        let begun = Instant::now();
        ensure!(count(address, "list/").await? == keys as i64, "some keys are missing");
        sample.set(Metric::Count, begun.elapsed().as_secs_f64());
        sample.set(Metric::LongestPut, putter.stop()?);
        Ok(())
    })?;
    sample.set(Metric::Cpu, probe.cpu_seconds().zip(cpu).map(|(now, before)| now - before));
    sample.set(Metric::PeakRss, probe.peak_rss().map(|bytes| bytes as f64));
    sample.set(Metric::Disk, probe.disk_bytes().map(|bytes| bytes as f64));
    Ok(sample)
}

/// Adds a user with a password, and returns what the user's calls carry once authentication is on.
async fn log_in(connection: &Connection, name: &str) -> Result<MetadataMap> {
    let request = AuthenticateRequest { name: name.to_owned(), password: name.to_owned() };
    let token = connection.auth().authenticate(request).await?.into_inner().token;
    let mut credentials = MetadataMap::new();
    credentials.insert("token", token.parse()?);
    Ok(credentials)
}

pub(super) fn revocation(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let address = subject.address();
    let probe = &subject.probe;
    let watches = settings.sized(REVOKED);
    probe.reset_peak();
    run_calls(async {
        let connection = Connection::open(address).await?;
        add_role(&connection, "reader", "watch/").await?;
        for (name, role) in [("root", "root"), ("reader", "reader")] {
            let mut auth = connection.auth();
            let password = name.to_owned();
            auth.user_add(AuthUserAddRequest { name: name.into(), password, ..Default::default() }).await?;
            auth.user_grant_role(AuthUserGrantRoleRequest { user: name.into(), role: role.into() }).await?;
        }
        connection.auth().auth_enable(AuthEnableRequest {}).await?;
        let root = log_in(&connection, "root").await?;
        let reader = log_in(&connection, "reader").await?;
        let keys: Vec<u64> = (0..watches).collect();
        let ranges = keys.into_iter().map(|number| (key("watch/", number), Bytes::new()));
        let mut watching = watch::open(&Connection::open(address).await?, reader, ranges).await?;

        let putter = Putter::start(address, root.clone());
        tokio::time::sleep(Duration::from_millis(500)).await;
        let revoke = AuthRoleRevokePermissionRequest {
            role: "reader".to_owned(),
            key: "watch/".into(),
            range_end: prefix_end("watch/"),
        };
        let (ended, mut sample) = measured(probe, watches, async {
            connection.auth().role_revoke_permission(signed(revoke, &root)).await?;
            let mut ended = 0;
            let begun = Instant::now();
            let mut last = begun;
            while ended < watches
                && let Ok(answer) = tokio::time::timeout(QUIET, watching.answers.message()).await
            {
                answer?.context("the watch stream has ended")?;
                (ended, last) = (ended + 1, Instant::now());
            }
            Ok(last - begun)
        })
        .await?;
        sample.set(Metric::LongestPut, putter.stop()?);
        sample.set(Metric::WorkTime, ended.as_secs_f64());
        sample.0.remove(&Metric::Each);
        Ok(sample)
    })
}
