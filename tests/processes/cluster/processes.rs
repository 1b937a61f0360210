//! Members that are killed and paused under load.

use anyhow::{Context as _, Result};
use tests::{Cluster, Plan};

use crate::load::Load;

/// So many writes that every client has made several.
const WRITES: u64 = 100;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeatedly_killed_leaders_lose_nothing() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).flags(&["--snapshot-count", "500"])).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    for _ in 0..4 {
        load.progress(WRITES).await?;
        let leader = cluster.leader().await?;
        cluster.kill(leader)?;
        load.progress(WRITES).await?;
        cluster.restart(leader).await?;
    }
    load.progress(WRITES).await?;
    load.finish(&cluster, &[0, 1, 2]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeatedly_killed_followers_lose_nothing() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    for _ in 0..2 {
        let leader = cluster.leader().await?;
        for follower in cluster.others(leader) {
            load.progress(WRITES).await?;
            cluster.kill(follower)?;
            load.progress(WRITES).await?;
            cluster.restart(follower).await?;
        }
    }
    load.finish(&cluster, &[0, 1, 2]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_all_members_at_once_loses_nothing() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).flags(&["--snapshot-count", "200"])).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    for _ in 0..3 {
        load.progress(WRITES).await?;
        for index in cluster.indexes() {
            cluster.kill(index)?;
        }
        for index in cluster.indexes() {
            cluster.start_member(index)?;
        }
        cluster.ready().await?;
    }
    load.progress(WRITES).await?;
    load.finish(&cluster, &[0, 1, 2]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_leader_is_replaced_and_returns_as_a_follower() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).quick_elections()).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    for _ in 0..3 {
        load.progress(WRITES).await?;
        let leader = cluster.leader().await?;
        cluster.pause(leader)?;
        let others = cluster.others(leader);
        cluster.leader_of(&others).await?;
        load.progress(WRITES).await?;
        cluster.resume(leader)?;
        cluster.leader().await?;
    }
    load.progress(WRITES).await?;
    load.finish(&cluster, &[0, 1, 2]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_follower_delays_no_write_and_catches_up() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let (leader, term) = cluster.leader_and_term_of(&[0, 1, 2]).await?;
    let follower = cluster.others(leader)[0];
    let load = Load::start(&cluster, &cluster.others(follower));
    for _ in 0..3 {
        cluster.pause(follower)?;
        load.progress(WRITES).await?;
        cluster.resume(follower)?;
        load.progress(WRITES).await?;
    }
    load.finish(&cluster, &[0, 1, 2]).await?;
    assert_eq!(cluster.leader_and_term_of(&[0, 1, 2]).await?, (leader, term));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_under_load_loses_nothing() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let load = Load::start(&cluster, &[0, 1, 2]);
    for round in 0..2 {
        for index in cluster.indexes() {
            load.progress(WRITES).await?;
            if round == 0 {
                cluster.terminate(index).await?;
            } else {
                // A rolling restart with SIGKILL.
                cluster.kill(index)?;
            }
            load.progress(WRITES).await?;
            cluster.restart(index).await?;
        }
    }
    load.finish(&cluster, &[0, 1, 2]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_members_continue_without_two() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(5)).await?;
    let load = Load::start(&cluster, &[0, 1, 2, 3, 4]);
    load.progress(WRITES).await?;
    let leader = cluster.leader().await?;
    let other = cluster.others(leader)[0];
    cluster.kill(leader)?;
    cluster.pause(other)?;
    load.progress(WRITES).await?;
    cluster.start_member(leader)?;
    cluster.resume(other)?;
    cluster.ready().await?;
    load.progress(WRITES).await?;
    load.finish(&cluster, &[0, 1, 2, 3, 4]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_leaves_no_core_file() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(1)).await?;
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", cluster.pid(0)?))?;
    let core = limits.lines().find(|line| line.starts_with("Max core file size")).context("a limit")?;
    let numbers: Vec<&str> = core.split_whitespace().skip(4).take(2).collect();
    // At 1 the kernel does not hand it to another program either. The maximum may forbid even that.
    let none = if numbers[1] == "0" { "0" } else { "1" };
    assert_eq!(numbers[0], none, "{core}");
    Ok(())
}
