//! A stream that keeps up gets one response per revision and watcher, each in its own frame. One that is
//! behind gets batches. The same checks run against etcd.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use etcd_client::{Client, PutOptions};
use futures_util::future::try_join_all;
use testkit::Random;
use tests::{Cluster, Plan, Proxy, Server};
use tokio::task::block_in_place;

use crate::watch_client::{Interface, WatchClient};

const INTERFACES: [Interface; 3] = [Interface::Grpc, Interface::Json, Interface::WebSocket];
const BUSY: [u8; 3] = *b"/b/";
const QUIET: [u8; 3] = *b"/q/";

/// So many responses can wait in etcd while a stream keeps up.
const ETCD_BUFFER: u64 = 128;

/// Writes `count` keys at once, and deletes them at once by revoking their leases if `expires`. Returns the
/// sorted revisions.
async fn burst(writer: &Client, count: u64, size: usize, expires: bool) -> Result<Vec<i64>> {
    let write = async |number: u64| {
        let mut writer = writer.clone();
        let lease = if expires { writer.lease_grant(600, None).await?.id() } else { 0 };
        let options = PutOptions::new().with_lease(lease);
        let mut put = writer.put(format!("/b/{number}"), vec![b'v'; size], Some(options)).await?;
        let revoked = if expires { writer.lease_revoke(lease).await?.take_header() } else { None };
        anyhow::Ok(Vec::from_iter(
            put.take_header().into_iter().chain(revoked).map(|header| header.revision()),
        ))
    };
    let mut revisions = try_join_all((0..count).map(write)).await?.concat();
    revisions.sort_unstable();
    Ok(revisions)
}

/// The client takes only one response from a frame, and one event from a response. It reads after a random
/// number of bursts.
async fn keeps_up(writer: &Client, interface: Interface, port: u16, seed: u64) -> Result<()> {
    let mut random = Random::new(seed);
    let watchers = 1 + random.below(3);
    let mut client = block_in_place(|| WatchClient::open(interface, port, &vec![BUSY; watchers as usize]))?;
    for _ in 0..5 {
        let bursts = 1 + random.below(3);
        let mut written = Vec::new();
        for _ in 0..bursts {
            let count = 1 + random.below(ETCD_BUFFER / 2 / watchers / bursts);
            written.extend(burst(writer, count, random.below(200) as usize, random.below(2) == 0).await?);
        }
        let (mut seen, mut received) = (BTreeMap::<i64, Vec<i64>>::new(), 0);
        while received < written.len() * watchers as usize {
            let frame = block_in_place(|| client.frame())?;
            received += frame.iter().map(|response| response.revisions.len()).sum::<usize>();
            if let Some(response) = frame.first() {
                seen.entry(response.watcher).or_default().extend(response.revisions.first());
            }
        }
        let expected = BTreeMap::from_iter((1..=watchers as i64).map(|id| (id, written.clone())));
        assert_eq!(seen, expected, "{interface:?}, seed {seed}");
    }
    Ok(())
}

/// The client reads nothing during the writes, which make more responses than all buffers between it and the
/// server hold.
async fn falls_behind(writer: &Client, interface: Interface, port: u16) -> Result<()> {
    const WATCHERS: usize = 50;
    let mut client = block_in_place(|| WatchClient::open(interface, port, &[BUSY; WATCHERS]))?;
    let mut written = Vec::new();
    for _ in 0..400 {
        written.extend(burst(writer, 5, 100, false).await?);
    }
    let events = written.len() * WATCHERS;
    let mut is_waiting = interface == Interface::Grpc;
    if is_waiting {
        client.create(777, QUIET)?;
    }
    let (mut seen, mut received, mut responses) = (BTreeMap::<i64, Vec<i64>>::new(), 0, 0);
    while received < events || is_waiting {
        for response in block_in_place(|| client.frame())? {
            responses += 1;
            received += response.revisions.len();
            if response.is_created {
                ensure!(responses < events / 20, "a new watcher has waited for {responses} responses");
                is_waiting = false;
            } else {
                ensure!(
                    response.revisions.last().is_some_and(|last| *last <= response.header),
                    "{response:?}"
                );
                seen.entry(response.watcher).or_default().extend(response.revisions);
            }
        }
    }
    ensure!(seen.values().all(|revisions| *revisions == written), "{interface:?}");
    ensure!(responses < events / 2, "{interface:?}: {responses} responses for {events} events");
    Ok(())
}

async fn follows_the_rule(writer: &Client, interfaces: &[Interface], port: u16) -> Result<()> {
    for &interface in interfaces {
        for seed in 0..4 {
            keeps_up(writer, interface, port, seed).await?;
        }
        falls_behind(writer, interface, port).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_a_member() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    follows_the_rule(&server.client().await?, &INTERFACES, server.client_port()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn of_etcd() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start_etcd(directory.path(), &["--unsafe-no-fsync"])?;
    follows_the_rule(&server.client().await?, &INTERFACES, server.client_port()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_a_replica() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1).flags(&["--unsafe-no-fsync"])).await?;
    let replica = cluster.add_replica(&[0]).await?;
    let port = cluster.endpoint(replica).rsplit_once(':').context("a port")?.1.parse()?;
    follows_the_rule(&cluster.client(&[replica]).await?, &INTERFACES, port).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_the_proxy() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let proxy = Proxy::start("grpc-proxy", &[server.endpoint()], &[])?;
    follows_the_rule(&proxy.client().await?, &[Interface::Grpc], proxy.client_port()).await
}
