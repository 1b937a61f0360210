//! `cairn slow`, `cairn clients` and `cairn top PREFIX` on a cluster with a replica, also without a quorum.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use tests::support::retry;
use tests::{Cluster, Link, Plan, System};

use crate::commands::{put, run};
use crate::survey::says;

fn plan() -> Plan {
    Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) }
}

/// The cause that is named depends on the load of the machine, so the suite `diagnosis` checks that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_writes_of_a_far_member_are_listed_as_waiting_for_the_quorum() -> Result<()> {
    let mut cluster = Cluster::start(plan().links()).await?;
    cluster.make_leader(0).await?;
    for near in [0, 1] {
        cluster.links().set_both(near, 2, Link::Slow(Duration::from_millis(40)));
    }
    let mut client = cluster.client(&[2]).await?;
    let line = format!("cairn slow --limit 100 --endpoints {}", cluster.endpoint(0));
    retry("a write of m2 is listed", async || {
        for _ in 0..10 {
            put(&mut client, "/far/key".to_owned(), "hunter2").await?;
        }
        let page = run(&line)?.ok()?;
        let is_far_put =
            |row: &str| ["quorum", " m2 ", " Put ", " /far/key "].iter().all(|part| row.contains(part));
        ensure!(page.lines().any(is_far_put) && !page.contains("hunter2"), "{page}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_cover_replicas_and_need_no_quorum() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(plan()).await?;
    let replica = cluster.add_replica(&[0]).await?;
    let at = cluster.endpoints(&[0]);
    let mut client = cluster.client(&[replica]).await?;
    let _watch = client.watch("/config/colour", None).await?;
    let page = says("clients /config/", &at, 0, "1 connection with 1 watch of /config/.").await?;
    ensure!(page.contains(" m3 ") && page.contains(" /config/colour "), "{page}");
    retry("the replica's write is counted", async || {
        put(&mut client, "/config/colour".to_owned(), "").await?;
        let line = format!("cairn top /config/ --by key --once -w json --endpoints {}", at[0]);
        let top: Value = serde_json::from_str(&run(&line)?.ok()?)?;
        let row = &top["per_second"][0];
        let is_counted =
            ["writes", "events", "max_seconds"].iter().all(|column| row[column].as_f64() > Some(0.0));
        ensure!(row["name"] == "/config/colour" && is_counted, "{top}");
        Ok(())
    })
    .await?;

    cluster.kill(2)?;
    let page = says("slow", &at, 1, "Member m2 is down, frozen or cut off.").await?;
    ensure!(page.starts_with("Member m2") && page.contains("Not included: m2: "), "{page}");
    cluster.kill(1)?;
    says("slow -w json", &at, 1, r#""cause":"no-leader","subject":"m1, m2""#).await?;
    says("clients", &at, 1, "Not included: m1: ").await?;
    Ok(())
}
