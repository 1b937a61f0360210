//! What waits or fails in the background appears in `cairn status` and the metrics, until its cause is gone.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use tests::support::get;
use tests::{Cluster, Plan, Port, wait_for};

use crate::commands::run;
use crate::join::{has_the_data, machine_with, restore_on, voters};

fn cairn(cluster: &Cluster, command: &str) -> Result<String> {
    Ok(run(&format!(
        "cairn {command} --endpoints {} --command-timeout 1m --dial-timeout 1m",
        cluster.endpoint(0)
    ))?
    .out)
}

/// Waits until the first member exports this sample, and returns the output of `status`.
async fn status_at(cluster: &Cluster, sample: &str) -> Result<String> {
    let port = cluster.endpoint(0).rsplit_once(':').context("a port")?.1.parse()?;
    wait_for(sample, async || {
        get(port, "/metrics").ok()?.body.lines().any(|line| line == sample).then_some(())
    })
    .await?;
    cairn(cluster, "status")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_cannot_be_reloaded_is_reported() -> Result<()> {
    let directory = tempfile::tempdir()?;
    crate::tls::certificates(directory.path());
    let cluster = Cluster::start(Plan::of(1).security(directory.path().to_owned())).await?;
    let key = directory.path().join("member.key");
    let own = fs::read(&key)?;
    for wrong in [Vec::new(), fs::read(directory.path().join("ann.key"))?] {
        fs::write(&key, wrong)?;
        for page in
            [status_at(&cluster, "cairn_tls_reload_failing 1").await?, cairn(&cluster, "check cluster")?]
        {
            ensure!(page.matches(&format!("cannot be reloaded: {}", key.display())).count() == 1, "{page}");
        }
    }
    tests::wait_for_problem(&cluster.endpoint(0), "CertificateReloadFails", true).await?;
    fs::write(&key, own)?;
    ensure!(!status_at(&cluster, "cairn_tls_reload_failing 0").await?.contains("reloaded"));
    Ok(())
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_metrics_status_and_the_check_name_the_same_problems() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let backups = folder.path().join("backups");
    let url = format!("--backup-url=file://{}", backups.display());
    let flags = [&url, "--quota-backend-bytes=10000000", "--access-log=/dev/full"];
    let cluster = Cluster::start(Plan::of(1).quick_elections().flags(&flags)).await?;
    wait_for("a file replaces the folder", async || {
        fs::remove_dir_all(&backups).and_then(|()| fs::write(&backups, "")).ok()
    })
    .await?;
    let mut client = cluster.client(&[0]).await?;
    for key in 0..17 {
        client.put(key.to_string(), vec![0; 500_000], None).await?;
    }
    cairn(&cluster, "backup now")?;
    let names = ["BackupFails", "QuotaNearlyReached", "AccessLogLosesLines"];
    for name in names {
        let sample = format!(r#"cairn_problem{{name="{name}",severity="error",subject=""}} 1"#);
        let status = status_at(&cluster, &sample).await?;
        ensure!(status.contains(&format!("[error: {name}]")) && !status.contains("bucket"), "{status}");
    }
    run(&format!("cairn status --endpoints {} --command-timeout 1m", cluster.endpoint(0)))?.ok()?;
    let check = cairn(&cluster, "check cluster")?;
    for name in names {
        ensure!(check.lines().any(|line| line.starts_with("WRONG") && line.contains(name)), "{check}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_url_that_was_changed_too_early_is_reported() -> Result<()> {
    let cluster = Cluster::start(Plan::of(3)).await?;
    let mut client = cluster.client(&[0]).await?;
    let url = cluster.advertised_peer(2);
    client.member_update(cluster.id(2), [url.replace("http:", "https:")]).await?;
    let status = status_at(&cluster, "cairn_server_blocked_tasks 1").await?;
    ensure!(status.contains("Member m2 does not respond at its new peer URL https:"), "{status}");
    let check = cairn(&cluster, "check cluster")?;
    ensure!(check.contains("WRONG  survey") && check.contains("its new peer URL"), "{check}");
    client.member_update(cluster.id(2), [url]).await?;
    ensure!(!status_at(&cluster, "cairn_server_blocked_tasks 0").await?.contains("peer URL"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_its_own_backup_folder_is_reported() -> Result<()> {
    let folders = tempfile::tempdir()?;
    fs::create_dir(folders.path().join("m0"))?;
    std::os::unix::fs::symlink("m0", folders.path().join("m1"))?;
    let flag = format!("--backup-url=file://{}/{{name}}", folders.path().display());
    let mut cluster = Cluster::start(Plan::of(3).flags(&[&flag])).await?;
    cluster.make_leader(0).await?;
    let status = status_at(&cluster, "cairn_server_blocked_tasks 1").await?;
    tests::wait_for_problem(&cluster.endpoint(0), "TaskBlocked", true).await?;
    ensure!(!status.contains("bucket"), "{status}");
    ensure!(status.contains("m2 does not seem to use") && !status.contains("m1 does not"), "{status}");
    let check = cairn(&cluster, "check cluster")?;
    ensure!(
        check.contains("WRONG  survey: m0: Member m2 does not seem to use the same backup location"),
        "{check}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leftover_record_of_a_repair_keeps_no_machine_out_of_a_restored_cluster() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path();
    let ports = [Port::reserve()?, Port::reserve()?, Port::reserve()?];
    let join = ports.each_ref().map(Port::url).join(",");
    for (name, stage, [own, other]) in [("b", "leaving", [1, 2]), ("c", "joining", [2, 1])] {
        let record = serde_json::json!({
            "cluster": 7, "member": 8, "voters": 3, "peer_urls": [ports[own].url()], "others": [ports[0].url(), ports[other].url()],
            "last": {"since": 1, "damage": "a checksum", "former": 8, "stage": stage},
        });
        fs::create_dir(path.join(name))?;
        fs::write(path.join(name).join("repair.json"), record.to_string())?;
    }
    restore_on(path, &["a"]).await?;
    let start = |name, at| machine_with(path, name, &ports[at], &join, &["--auto-repair"], "");
    let (a, b, c) = tokio::try_join!(start("a", 0), start("b", 1), start("c", 2))?;
    voters(&mut a.client().await?, &["a", "b", "c"]).await?;
    has_the_data(&b).await?;
    has_the_data(&c).await
}
