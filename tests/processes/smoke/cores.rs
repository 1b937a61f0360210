//! A member on a machine with many cores.

use anyhow::{Context as _, Result};
use tests::{Cluster, Plan, TIMEOUT};

use crate::client;

async fn start(flags: &[&str], variable: (&str, &str)) -> Result<Cluster> {
    let mut plan = Plan::of(1).flags(flags);
    let variables = [("GOMAXPROCS", "64"), ("CAIRN_TEST_SHUFFLE", "0"), variable];
    plan.environment.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    Cluster::start(plan).await
}

/// The number of shards that have started.
fn shards(cluster: &mut Cluster) -> Result<usize> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", cluster.pid(0)?))?.flatten();
    let names = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("comm")).ok());
    Ok(names.filter(|name| name.starts_with("shard-")).count())
}

#[tokio::test]
async fn watches_get_every_event_while_their_connections_move() -> Result<()> {
    let mut cluster = start(&["--memory-limit=256MiB"], ("CAIRN_TEST_SHUFFLE", "1")).await?;
    let mut clients = Vec::new();
    for _ in 0..5 {
        let mut client = client(&cluster, 0).await?;
        let mut stream = client.watch("key", None).await?;
        assert!(stream.message().await?.context("a response")?.created());
        clients.push((client, stream));
    }
    for round in 0..100 {
        clients[round % 5].0.put("key", round.to_string(), None).await?;
        for (_, stream) in &mut clients {
            let response = tokio::time::timeout(TIMEOUT, stream.message()).await??.context("an event")?;
            assert_eq!(response.events()[0].kv().context("a key")?.value_str()?, round.to_string());
        }
    }
    assert_eq!(shards(&mut cluster)?, 4, "one for each 64 MiB");
    cluster.terminate(0).await?;
    assert!(!cluster.log(0).contains("panicked"));
    Ok(())
}

#[tokio::test]
async fn an_idle_member_starts_few_shards_and_is_profiled_without_a_temporary_directory() -> Result<()> {
    let mut cluster = start(&["--memory-limit=2GiB", "--enable-pprof"], ("TMPDIR", "/nonexistent")).await?;
    // Two, unless stalls of the machine have counted as load.
    assert!(shards(&mut cluster)? <= 4);
    let port = cluster.endpoint(0).rsplit(':').next().context("a port")?.parse()?;
    assert_eq!(tests::support::get(port, "/debug/pprof/profile?seconds=1")?.status, 200);
    Ok(())
}
