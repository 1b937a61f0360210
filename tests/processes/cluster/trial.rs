//! `cairn check cluster` tells whether a cluster keeps its promises, and leaves nothing behind.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use etcd_client::{CompactionOptions, GetOptions};
use serde_json::Value;
use tests::{Cluster, Plan, Server, System};

use crate::commands::{put, run};

/// What is wrong by the name of each check, and the exit status.
fn check(cluster: &Cluster, index: usize) -> Result<(BTreeMap<String, String>, Option<i32>)> {
    let line = ["check", "cluster", "-w", "json", "--endpoints", &cluster.endpoint(index)];
    let output = Command::new(tests::binary()).args(line).output()?;
    let findings: Vec<Value> = serde_json::from_slice(&output.stdout)
        .with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
    let wrong = findings.iter().map(|finding| {
        let check = finding["check"].as_str().unwrap_or_default().to_owned();
        ensure!(finding["ok"] == finding["wrong"].as_array().is_some_and(Vec::is_empty), "{finding}");
        ensure!(finding["ok"] == false || finding["seen"] != "", "{finding}");
        Ok((check, finding["wrong"].to_string()))
    });
    Ok((wrong.collect::<Result<_>>()?, output.status.code()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_check_finds_a_silent_member_and_leaves_nothing_behind() -> Result<()> {
    let mut cluster = Cluster::start(Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) }).await?;
    let leader = cluster.leader().await?;
    let (mut wrong, _) = check(&cluster, leader)?;
    // How fast its disk is depends on the machine.
    wrong.retain(|check, _| check != "disks" && check != "warning");
    ensure!(wrong.len() == 6 && wrong.values().all(|wrong| wrong == "[]"), "{wrong:?}");

    let silent = cluster.others(leader)[0];
    cluster.kill(silent)?;
    let (wrong, status) = check(&cluster, leader)?;
    ensure!(status == Some(1) && wrong["members"].contains("refuses connections"), "{status:?}, {wrong:?}");
    ensure!(wrong["reads"] == "[]" && wrong["data"] == "[]", "{wrong:?}");
    let left =
        cluster.client(&[leader]).await?.get("cairn-check/", Some(GetOptions::new().with_prefix())).await?;
    assert_eq!(left.count(), 0);

    cluster.kill(cluster.others(leader)[1])?;
    let (wrong, status) = check(&cluster, leader)?;
    ensure!(status == Some(1) && wrong["writes"].contains("does not accept writes"), "{status:?}, {wrong:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_check_stays_in_its_cluster_whatever_the_member_advertises() -> Result<()> {
    let directories = [tempfile::tempdir()?, tempfile::tempdir()?];
    let other = Server::start(directories[0].path(), &[])?;
    let advertised = format!("--advertise-client-urls={}", other.endpoint());
    let full = Server::start(directories[1].path(), &[&advertised, "--quota-backend-bytes=1000000"])?;
    let client = &mut full.client().await?;
    for _ in 0..6 {
        // The later ones are refused.
        let _ = put(client, "big", &"x".repeat(500_000)).await;
    }
    let check = run(&format!("cairn check cluster --endpoints {}", full.endpoint()))?;
    ensure!(check.code == 1 && check.out.contains("database space exceeded"), "{check:?}");
    run(&format!("cairn status --endpoints {}", full.endpoint()))?.fails_with("alarm NOSPACE")?;
    assert_eq!(put(&mut other.client().await?, "first", "v").await?, 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn members_that_run_etcd_are_checked_too() -> Result<()> {
    let systems = vec![System::Etcd, System::Etcd, System::Cairn];
    let cluster = Cluster::start(Plan { systems, ..Plan::of(0) }).await?;
    for named in [0, 2] {
        let at = format!("--endpoints {} --command-timeout 20s", cluster.endpoint(named));
        let check = run(&format!("cairn check cluster {at}"))?.out;
        ensure!(
            check.contains("3 of 3 respond") && check.contains("3 members have the same data"),
            "{check}"
        );
        let status = run(&format!("cairn status {at}"))?.ok()?;
        ensure!(!status.contains("silent") && status.contains(" leads in term"), "{status}");
    }
    Ok(())
}

/// Without any key, etcd's hash includes the rows that a compaction has yet to delete.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_slow_compaction_of_an_empty_store_is_not_divergence() -> Result<()> {
    let mut cluster = Cluster::start(Plan { systems: vec![System::LaterEtcd; 3], ..Plan::of(0) }).await?;
    // This member deletes one row, and then pauses for longer than the test lasts.
    cluster.terminate(2).await?;
    cluster
        .flags_mut()
        .extend(["--compaction-batch-limit=1", "--compaction-sleep-interval=1h"].map(str::to_owned));
    cluster.start_member(2)?;
    cluster.ready().await?;
    let client = &mut cluster.client(&[0]).await?;
    let mut revision = 0;
    for value in ["1", "2", "3", "4"] {
        revision = put(client, "key", value).await?;
    }
    client.delete("key", None).await?;
    client.compact(revision, Some(CompactionOptions::new().with_physical())).await?;
    let mut slow = cluster.client(&[2]).await?;
    // A linearizable read waits until the member has begun the compaction.
    slow.get("key", None).await?;
    let done = client.hash_kv(0).await?;
    let begun = slow.hash_kv(0).await?;
    ensure!(done.compact_version() == begun.compact_version() && done.hash() != begun.hash());

    let (wrong, _) = check(&cluster, 0)?;
    ensure!(wrong["data"] == "[]", "{wrong:?}");
    Ok(())
}
