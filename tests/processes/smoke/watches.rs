//! Watches of current and of past changes.

use anyhow::{Context as _, Result, ensure};
use etcd_client::{EventType, WatchOptions, WatchResponse, WatchStream};
use tests::{Cluster, Plan, TIMEOUT};

use crate::client;

async fn next_response(watch: &mut WatchStream) -> Result<WatchResponse> {
    let response = tokio::time::timeout(TIMEOUT, watch.message()).await.context("the watch is silent")??;
    let response = response.context("the watch is closed")?;
    ensure!(!response.canceled(), "the watch is canceled: {response:?}");
    Ok(response)
}

/// The next events, at least `count`, as `put KEY=VALUE at REVISION` or `delete KEY at REVISION`.
pub(crate) async fn next_events(watch: &mut WatchStream, count: usize) -> Result<Vec<String>> {
    let mut events = Vec::new();
    while events.len() < count {
        for event in next_response(watch).await?.events() {
            let kv = event.kv().context("an event has a key")?;
            let key = kv.key_str()?;
            let value = kv.value_str()?;
            let revision = kv.mod_revision();
            events.push(match event.event_type() {
                EventType::Put => format!("put {key}={value} at {revision}"),
                EventType::Delete => format!("delete {key} at {revision}"),
            });
        }
    }
    Ok(events)
}

#[tokio::test]
async fn a_watch_receives_every_change_in_order_and_resumes_at_another_member() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let leader = cluster.leader().await?;
    let followers = cluster.others(leader);
    let mut writer = client(&cluster, leader).await?;
    let prefix = WatchOptions::new().with_prefix();

    let mut watch = client(&cluster, followers[0]).await?.watch("watched/", Some(prefix.clone())).await?;
    assert!(next_response(&mut watch).await?.created());
    writer.put("watched/a", "1", None).await?;
    writer.put("other", "", None).await?;
    writer.put("watched/b", "2", None).await?;
    assert_eq!(next_events(&mut watch, 2).await?, ["put watched/a=1 at 2", "put watched/b=2 at 4"]);

    cluster.kill(followers[0])?;
    writer.delete("watched/a", None).await?;
    let resumed = prefix.with_start_revision(5);
    let mut watch = client(&cluster, followers[1]).await?.watch("watched/", Some(resumed)).await?;
    writer.put("watched/b", "3", None).await?;
    assert_eq!(next_events(&mut watch, 2).await?, ["delete watched/a at 5", "put watched/b=3 at 6"]);
    Ok(())
}
