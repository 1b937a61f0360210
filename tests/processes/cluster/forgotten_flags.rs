//! A member that was set up again, and lacks a flag of the others.

use anyhow::{Result, ensure};
use tests::{Cluster, Plan, System, wait_for};

use crate::replicas::cairn;

const SECRET: &str = "a-confidential-value";

/// A cluster with backups, in which `flags` are the last flags.
fn prepare(size: usize, flags: &[&str]) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(Plan { systems: vec![System::Cairn; size], ..Plan::of(0) })?;
    let files = cluster.directory().display().to_string();
    std::fs::write(format!("{files}/key"), "k".repeat(64))?;
    cluster.flags_mut().push(format!("--backup-url=file://{files}/backups"));
    cluster.flags_mut().extend(flags.iter().map(|flag| flag.replace("FILES", &files)));
    Ok(cluster)
}

async fn back_up(cluster: &Cluster, at: usize) -> Result<()> {
    wait_for("a backup", async || cairn(cluster, at, "backup now").ok().filter(|(is_done, _)| *is_done))
        .await
        .map(drop)
}

fn has_clear_text(cluster: &Cluster) -> Result<bool> {
    let mut grep = std::process::Command::new("grep");
    Ok(grep.args(["-rqsF", SECRET]).arg(cluster.directory().join("backups")).status()?.success())
}

fn list(cluster: &Cluster) -> Result<String> {
    let url = format!("file://{}/backups", cluster.directory().display());
    let output = std::process::Command::new(tests::binary()).args(["backup", "list", &url]).output()?;
    Ok(String::from_utf8(output.stdout)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_the_key_serves_and_leaves_the_backups_to_one_that_has_it() -> Result<()> {
    let mut cluster = prepare(3, &["--backup-key-file=FILES/key"])?;
    cluster.start_member(0)?;
    cluster.flags_mut().pop();
    cluster.start_member(1)?;
    cluster.start_member(2)?;
    cluster.ready().await?;
    back_up(&cluster, 0).await?;

    cluster.make_leader(1).await?;
    cluster.client(&[1]).await?.put("key", SECRET, None).await?;
    back_up(&cluster, 1).await?;
    assert_eq!(cluster.leader().await?, 0);

    cluster.kill(0)?;
    let leader = cluster.leader_of(&[1, 2]).await?;
    cluster.client(&[1]).await?.put("other", SECRET, None).await?;
    let names_flag = |(is_done, text): &(bool, String)| !is_done && text.contains("--backup-key-file=none");
    wait_for("the refusal", async || cairn(&cluster, leader, "backup now").ok().filter(names_flag)).await?;
    let (_, status) = cairn(&cluster, leader, "status")?;
    ensure!(status.contains("BackupFails") && !status.contains("not encrypted"), "{status}");
    cluster.terminate(leader).await?;
    ensure!(!has_clear_text(&cluster)?);

    // The key is lost.
    cluster.flags_mut().push("--backup-key-file=none".to_owned());
    cluster.terminate(3 - leader).await?;
    cluster.start_member(1)?;
    cluster.start_member(2)?;
    wait_for("the refusal", async || cairn(&cluster, leader, "backup now").ok().filter(names_flag)).await?;
    ensure!(!has_clear_text(&cluster)?, "the stopped member still has a key");
    cluster.start_member(0)?;
    back_up(&cluster, leader).await?;
    ensure!(has_clear_text(&cluster)?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promoted_standby_inherits_the_encryption() -> Result<()> {
    for promotion in ["replica promote --planned", "replica promote --failover"] {
        let mut cluster = prepare(1, &["--backup-key-file=FILES/key"])?;
        let secret = cluster.directory().join("key");
        cluster.flags_mut().insert(0, format!("--cluster-secret-file={}", secret.display()));
        cluster.start_member(0)?;
        cluster.ready().await?;
        cluster.client(&[0]).await?.put("key", SECRET, None).await?;
        back_up(&cluster, 0).await?;
        cluster.flags_mut().pop();
        let standby = cluster.add_replica(&[0]).await?;
        if !promotion.ends_with("--planned") {
            cluster.kill(0)?;
        }
        let promote = async || cairn(&cluster, standby, promotion).ok().filter(|(is_done, _)| *is_done);
        wait_for("the promotion", promote).await?;
        let has_result = |(is_done, text): &(bool, String)| *is_done || text.contains("--backup-key-file");
        wait_for("a result", async || cairn(&cluster, standby, "backup now").ok().filter(has_result)).await?;
        ensure!(!has_clear_text(&cluster)?, "{promotion}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promoted_standby_needs_no_key_beside_the_encrypted_backups_of_another_cluster() -> Result<()> {
    let mut stranger = prepare(1, &["--backup-key-file=FILES/key"])?;
    stranger.start_member(0)?;
    stranger.ready().await?;
    back_up(&stranger, 0).await?;
    for promotion in ["replica promote --planned", "replica promote --failover"] {
        let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
        cluster.flags_mut().push(format!("--backup-url=file://{}/backups", stranger.directory().display()));
        let standby = cluster.add_replica(&[0]).await?;
        if !promotion.ends_with("--planned") {
            cluster.kill(0)?;
        }
        let promote = async || cairn(&cluster, standby, promotion).ok().filter(|(is_done, _)| *is_done);
        wait_for("the promotion", promote).await?;
        back_up(&cluster, standby).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_the_retention_inherits_it_from_a_voter_and_then_from_the_backups() -> Result<()> {
    const INHERITED: &str = "the retention is newest=1,all=90d,";
    let mut cluster = prepare(3, &["--preferred-leaders=m1", "--backup-retention=all=90d"])?;
    cluster.start_member(0)?;
    cluster.flags_mut().pop();
    cluster.start_member(1)?;
    cluster.ready().await?;
    cluster.make_leader(1).await?;
    back_up(&cluster, 1).await?;
    ensure!(list(&cluster)?.contains(INHERITED), "{}", list(&cluster)?);

    cluster.terminate(0).await?;
    cluster.terminate(1).await?;
    cluster.start_member(1)?;
    cluster.start_member(2)?;
    back_up(&cluster, 1).await?;
    ensure!(list(&cluster)?.contains(INHERITED), "{}", list(&cluster)?);
    Ok(())
}
