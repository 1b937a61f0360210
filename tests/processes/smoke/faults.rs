//! Concurrent clients while members are killed. [`Load::finish`] checks that no acknowledged write is lost,
//! that the history is linearizable, and that all members have the same data.

use anyhow::{Context as _, Result};
use tests::{Cluster, Plan};

use crate::client;
use crate::load::{Load, PREFIX};

/// The writes that are acknowledged between two faults.
const WRITES: u64 = 40;

#[tokio::test]
async fn one_member_loses_no_write_when_it_is_killed() -> Result<()> {
    loses_no_write_when_all_are_killed(1).await
}

#[tokio::test]
async fn three_members_lose_no_write_when_all_are_killed() -> Result<()> {
    loses_no_write_when_all_are_killed(3).await
}

async fn loses_no_write_when_all_are_killed(size: usize) -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(size)).await?;
    let all: Vec<usize> = cluster.indexes().collect();
    let load = Load::start(&cluster, &all);
    load.progress(WRITES).await?;
    all.iter().try_for_each(|&index| cluster.kill(index))?;
    all.iter().try_for_each(|&index| cluster.start_member(index))?;
    cluster.ready().await?;
    load.progress(WRITES).await?;
    load.finish(&cluster, &all).await.map(drop)
}

#[tokio::test]
async fn the_history_is_linearizable_while_the_leader_is_killed_and_restarted() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    load.progress(WRITES).await?;
    let leader = cluster.leader().await?;
    cluster.kill(leader)?;
    load.progress(WRITES).await?;
    cluster.restart(leader).await?;
    load.progress(WRITES).await?;
    load.finish(&cluster, &[0, 1, 2]).await.map(drop)
}

#[tokio::test]
async fn a_history_with_values_that_no_client_wrote_is_rejected() -> Result<()> {
    let cluster = Cluster::start(Plan::of(1)).await?;
    let mut unrecorded = client(&cluster, 0).await?;
    for key in 0..10 {
        unrecorded.put(format!("{PREFIX}{key}"), "planted", None).await?;
    }
    let load = Load::start(&cluster, &[0]);
    load.progress(WRITES).await?;
    let error = load.finish(&cluster, &[0]).await.err().context("the history is accepted")?;
    assert!(error.root_cause().to_string().starts_with("no order explains"), "{error:#}");
    Ok(())
}
