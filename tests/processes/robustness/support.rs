//! Helpers of several modules.

use anyhow::Result;
use etcd_client::Client;
use tests::Server;
pub(crate) use tests::support::{Rng, count, get, post, refusal, request};

/// The value of a sample at `/metrics`, by its name and labels.
pub(crate) fn metric(server: &Server, name: &str) -> f64 {
    let metrics = get(server.client_port(), "/metrics").unwrap().body;
    metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
}

/// Waits until so many watchers are behind. The member queues no new events for them, and they read the store
/// later.
pub(crate) async fn wait_for_slow_watchers(server: &Server, watchers: usize) -> Result<()> {
    let are_behind = || metric(server, "etcd_debugging_mvcc_slow_watcher_total") == watchers as f64;
    tests::wait_for("the watchers are behind", async || are_behind().then_some(())).await
}

/// Starts `cairn dev`, whose lease clock a test can advance, with `CAIRN_TEST_MEMBERS` members.
pub(crate) async fn start_dev() -> Result<(cairntest::Cluster, Client)> {
    let cluster = cairntest::Cluster::start_binary(tests::binary(), count("CAIRN_TEST_MEMBERS", 1))?;
    let client = Client::connect(&cluster.endpoints()[..1], None).await?;
    Ok((cluster, client))
}
