//! Backups that the leader writes by itself, whoever it is, and the way back to any moment.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tests::{Cluster, Plan, System, wait_for};
use tokio::task::JoinSet;

/// Runs a command of the binary under test, and returns what it prints.
fn cairn(arguments: &[&str]) -> Result<String> {
    let output = Command::new(tests::binary()).args(arguments).output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{arguments:?}: {error}");
    Ok(String::from_utf8(output.stdout)?)
}

fn json(arguments: &[&str]) -> Result<Value> {
    Ok(serde_json::from_str(&cairn(arguments)?)?)
}

/// The newest revision that can be restored.
fn newest(url: &str) -> Result<i64> {
    let list = json(&["backup", "list", "--backup-url", url, "-w", "json"])?;
    let backups = list[0]["backups"].as_array().cloned().unwrap_or_default();
    let revisions = backups.iter().flat_map(|backup| {
        let log = backup["log"].as_array().cloned().unwrap_or_default();
        log.into_iter().chain([backup["full"].clone()]).filter_map(|part| part["revision"].as_i64())
    });
    Ok(revisions.max().unwrap_or(0))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_keys_are_restored_although_the_leader_died_meanwhile() -> Result<()> {
    let store = tempfile::tempdir()?;
    let url = format!("file://{}/backups", store.path().display());
    let plan = Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) };
    let mut cluster = Cluster::start(plan.flags(&["--backup-url", &url])).await?;
    let client = &mut cluster.client(&[0, 1, 2]).await?;
    wait_for("the first full backup", async || newest(&url).ok().filter(|found| *found > 0)).await?;

    client.put("greeting", "hello", None).await?;
    let leader = cluster.leader().await?;
    cluster.kill(leader)?;
    let others = cluster.others(leader);
    cluster.leader_of(&others).await?;
    let client = &mut cluster.client(&others).await?;
    client.put("greeting", "from the next leader", None).await?;
    let wanted = client.hash_kv(0).await?;
    let revision = wanted.header().context("a header")?.revision();
    client.delete("greeting", None).await?;
    // An increment is written after 10 MiB, or after 20 seconds.
    for _ in 0..12 {
        client.put("large", vec![7; 1 << 20], None).await?;
    }
    let last = client.get("greeting", None).await?.header().context("a header")?.revision();
    wait_for("the increments of the next leader", async || newest(&url).ok().filter(|found| *found == last))
        .await?;

    let at = revision.to_string();
    let got = cairn(&["backup", "get", "greeting", "--backup-url", &url, "--at", &at, "--print-value-only"])?;
    assert_eq!(got, "from the next leader\n");
    let file = store.path().join("saved.db");
    let file = file.to_str().context("a printable path")?;
    cairn(&["backup", "save", file, "--backup-url", &url, "--at", &at])?;
    let hash = json(&["hashkv", file, "-w", "json"])?;
    assert_eq!(
        (hash["hash"].as_u64(), hash["hashRevision"].as_i64()),
        (Some(wanted.hash().into()), Some(revision))
    );
    cairn(&["backup", "verify", "--backup-url", &url])?;

    let mut restored = Cluster::prepare(Plan { systems: vec![System::Cairn], ..Plan::of(0) })?;
    restored.restore_by(0, Command::new(tests::binary()).args(["restore", &url, "--at", &at]))?;
    restored.start_member(0)?;
    restored.ready().await?;
    let client = &mut restored.client(&[0]).await?;
    let found = client.get("greeting", None).await?;
    assert_eq!(found.kvs()[0].value(), b"from the next leader");
    ensure!(found.header().context("a header")?.revision() > revision + 1_000_000, "revisions rise");
    Ok(())
}

fn lone() -> Plan {
    Plan { systems: vec![System::Cairn], ..Plan::of(0) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_now_reaches_the_leader_through_any_member() -> Result<()> {
    let store = tempfile::tempdir()?;
    let url = format!("file://{}/backups", store.path().display());
    let plan = Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) };
    let mut cluster =
        Cluster::start(plan.flags(&["--backup-url", &url, "--backup-compression=zstd"])).await?;
    let leader = cluster.leader().await?;
    let follower = cluster.others(leader)[0];
    let value = b"k8s\0\xff\xfe\n\x80";
    let put = cluster.client(&[follower]).await?.put("secret", &value[..], None).await?;
    let endpoints = format!("--endpoints={}", cluster.endpoint(follower));
    let written =
        wait_for("a backup", async || json(&["backup", "now", &endpoints, "-w", "json"]).ok()).await?;
    assert_eq!(written["revision"], put.header().context("a header")?.revision());
    wait_for("only the leader to report that backups work", async || {
        let page = |member| {
            let port = cluster.endpoint(member).rsplit(':').next()?.parse().ok()?;
            Some(tests::support::get(port, "/readyz?verbose").ok()?.body)
        };
        let pages: String = (0..3).filter_map(page).collect();
        let counts = ["[+]backup ok", "[?]backup unknown"].map(|line| pages.matches(line).count());
        (counts == [1, 2]).then_some(())
    })
    .await?;
    // It needs no scratch space, and prints bytes.
    let mut get = Command::new(tests::binary());
    get.args(["backup", "get", "secret", "--backup-url", &url, "--print-value-only"])
        .env("TMPDIR", "/nonexistent");
    assert_eq!(get.output()?.stdout, [&value[..], b"\n"].concat());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_write_before_sigterm_is_restored_and_a_second_restore_repeats_no_revision() -> Result<()> {
    let store = tempfile::tempdir()?;
    let url = format!("file://{}/backups", store.path().display());
    let mut cluster = Cluster::start(lone().flags(&["--backup-url", &url])).await?;
    wait_for("the first full backup", async || newest(&url).ok().filter(|found| *found > 0)).await?;
    let put = cluster.client(&[0]).await?.put("state", "last", None).await?;
    let revision = put.header().context("a header")?.revision();
    cluster.terminate(0).await?;
    let mut seen = revision;
    for _ in 0..2 {
        std::fs::remove_dir_all(cluster.data_directory(0))?;
        cluster.restore_by(
            0,
            Command::new(tests::binary()).args([
                "restore",
                "--backup-url",
                &url,
                "--at",
                &revision.to_string(),
            ]),
        )?;
        cluster.restart(0).await?;
        let client = &mut cluster.client(&[0]).await?;
        let found = client.get("state", None).await?;
        assert_eq!(found.kvs()[0].value(), b"last");
        ensure!(found.header().context("a header")?.revision() > seen, "revisions rise");
        seen = client.put("state", "later", None).await?.header().context("a header")?.revision();
        cairn(&["backup", "now", "--endpoints", &cluster.endpoint(0)])?;
        cluster.terminate(0).await?;
    }
    let lives = &json(&["backup", "list", "--backup-url", &url, "-w", "json"])?[0]["lives"];
    assert_eq!((&lives[2]["parent"]["life"], &lives[2]["latest"]), (&lives[0]["id"], &Value::Bool(true)));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_restored_from_another_state_is_refused() -> Result<()> {
    let store = tempfile::tempdir()?;
    let url = format!("file://{}/backups", store.path().display());
    let old = Cluster::start(lone().flags(&["--backup-url", &url])).await?;
    cairn(&["backup", "now", "--endpoints", &old.endpoint(0)])?;
    for value in ["one", "two"] {
        old.client(&[0]).await?.put("state", value, None).await?;
    }
    cairn(&["backup", "now", "--endpoints", &old.endpoint(0)])?;
    let mut new = Cluster::prepare(Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) })?;
    for (member, revision) in [(0, "3"), (1, "3"), (2, "2")] {
        new.restore_by(member, Command::new(tests::binary()).args(["restore", &url, "--at", revision]))?;
        new.start_member(member)?;
    }
    new.leader_of(&[0, 1]).await?;
    let is_refused = |log: String| log.contains("restored from different states");
    wait_for("a refusal", async || is_refused(new.log(2)).then_some(())).await?;
    // Its start compares its hash with the others'.
    new.flags_mut().push("--feature-gates=InitialCorruptCheck=true".to_owned());
    new.kill(2)?;
    new.start_member(2)?;
    wait_for("a refused comparison", async || {
        let is_refused =
            |line: &str| line.contains("requested-revision") && line.contains("different states");
        (0..3).any(|member| new.log(member).lines().any(is_refused)).then_some(())
    })
    .await?;
    new.client(&[0]).await?.put("state", "three", None).await?;
    new.wait_for_same_data(&[0, 1]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_without_a_quorum_saves_the_last_write_and_an_unrestored_member_is_refused() -> Result<()> {
    let store = tempfile::tempdir()?;
    let url = format!("file://{}/backups", store.path().display());
    let plan = Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) };
    let mut cluster = Cluster::start(plan.flags(&["--backup-url", &url])).await?;
    let endpoint = cluster.endpoint(0);
    wait_for("a backup", async || cairn(&["backup", "now", "--endpoints", &endpoint]).ok()).await?;
    let leader = cluster.leader().await?;
    cluster.client(&[leader]).await?.put("state", "last", None).await?;
    for follower in cluster.others(leader) {
        cluster.kill(follower)?;
    }
    cluster.terminate(leader).await?;
    ensure!(!cluster.log(leader).contains("cannot back up the last writes"), "a false warning");
    assert_eq!(cairn(&["backup", "get", "state", "--backup-url", &url, "--print-value-only"])?, "last\n");

    for member in [0, 1] {
        std::fs::remove_dir_all(cluster.data_directory(member))?;
        cluster.restore_by(member, Command::new(tests::binary()).args(["restore", &url]))?;
    }
    for member in [0, 1] {
        cluster.start_member(member)?;
    }
    let leader = cluster.leader_of(&[0, 1]).await?;
    cluster.start_member(2)?;
    let is_refused = |log: String| log.contains("refused a member that was restored from another state");
    wait_for("a refusal", async || is_refused(cluster.log(leader)).then_some(())).await?;
    cluster.client(&[leader]).await?.put("state", "restored", None).await?;
    cluster.wait_for_same_data(&[0, 1]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unrestored_member_without_a_known_first_state_is_refused() -> Result<()> {
    let store = tempfile::tempdir()?;
    let url = format!("file://{}/backups", store.path().display());
    let plan = Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) };
    let mut cluster = Cluster::start(plan.flags(&["--backup-url", &url])).await?;
    cluster.client(&[0]).await?.put("state", "good", None).await?;
    let endpoint = cluster.endpoint(0);
    wait_for("a backup", async || cairn(&["backup", "now", "--endpoints", &endpoint]).ok()).await?;
    for _ in 0..20 {
        cluster.client(&[2]).await?.put("state", "bad", None).await?;
    }
    for member in cluster.indexes() {
        cluster.kill(member)?;
    }
    // The directories of etcd and of earlier releases do not have this file.
    std::fs::remove_file(cluster.data_directory(2).join("member/began-empty"))?;
    for member in [0, 1] {
        std::fs::remove_dir_all(cluster.data_directory(member))?;
        cluster.restore_by(member, Command::new(tests::binary()).args(["restore", &url, "--at=2"]))?;
    }
    // Its log is the longest, so it would win an election with one restored member.
    for member in [2, 0] {
        cluster.start_member(member)?;
    }
    let is_refused = |log: String| log.contains("refused a member that was restored from another state");
    wait_for("a refusal", async || is_refused(cluster.log(0)).then_some(())).await?;
    cluster.start_member(1)?;
    let leader = cluster.leader_of(&[0, 1]).await?;
    assert_eq!(cluster.client(&[leader]).await?.get("state", None).await?.kvs()[0].value(), b"good");
    cluster.wait_for_same_data(&[0, 1]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_follow_a_restore_that_changed_the_cluster_id() -> Result<()> {
    let store = tempfile::tempdir()?;
    let url = format!("file://{}", store.path().display());
    let put_and_back_up = async |cluster: &Cluster, value: &str| -> Result<()> {
        let at = format!("--endpoints={}", cluster.endpoint(0));
        cairn(&["put", "owner", value, &at])?;
        wait_for("a backup", async || cairn(&["backup", "now", &at]).ok()).await.map(drop)
    };
    let mut lost = Cluster::start(lone().flags(&["--backup-url", &url])).await?;
    put_and_back_up(&lost, "ann").await?;
    put_and_back_up(&lost, "bob").await?;
    lost.kill(0)?;
    // Otherwise commands wait to see whether it writes again.
    let age = ["-exec", "touch", "-t", "202001010000", "{}", "+"];
    ensure!(Command::new("find").arg(store.path()).args(age).status()?.success());
    let mut restored = Cluster::prepare(lone().flags(&["--backup-url", &url]))?;
    restored.restore_by(0, Command::new(tests::binary()).args(["restore", &url, "--at", "2"]))?;
    restored.start_member(0)?;
    restored.ready().await?;
    put_and_back_up(&restored, "eve").await?;
    assert_eq!(json(&["backup", "list", &url, "-w", "json"])?.as_array().map(Vec::len), Some(2));

    cairn(&["backup", "verify", &url])?;
    assert_eq!(cairn(&["backup", "get", "owner", &url, "--raw"])?, "eve");
    assert_eq!(cairn(&["backup", "get", "owner", &url, "--raw", "--at", "3"])?, "bob");
    let at = format!("--endpoints={}", restored.endpoint(0));
    cairn(&["undo", "owner", "--to", "3", "--backup-url", &url, "--yes", &at])?;
    assert_eq!(cairn(&["get", "owner", &at])?, "owner\nbob\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revision_keeps_a_user_deleted_and_the_printed_index_brings_a_role_back() -> Result<()> {
    let store = tempfile::tempdir()?;
    let url = format!("file://{}", store.path().display());
    let mut cluster = Cluster::start(lone().flags(&["--backup-url", &url])).await?;
    let at = format!("--endpoints={}", cluster.endpoint(0));
    let ask = |line: &str| cairn(&Vec::from_iter(line.split(' ').chain([&*at])));
    wait_for("a backup", async || ask("backup now").ok()).await?;
    for line in [
        "user add ann --no-password",
        "role add app",
        "put k good",
        "user delete ann",
        "role delete app",
        "put k bad",
    ] {
        ask(line)?;
    }
    cluster.terminate(0).await?;
    let dry_run = Command::new(tests::binary()).args(["restore", &url, "--at=2", "--dry-run"]).output()?;
    let note = String::from_utf8(dry_run.stderr)?;
    let line =
        note.lines().find(|line| line.ends_with("before role \"app\" was deleted")).context(note.clone())?;
    for (index, roles) in [(0, ""), (2, "app\n")] {
        std::fs::remove_dir_all(cluster.data_directory(0))?;
        let index = line.split_whitespace().take(index);
        cluster.restore_by(0, Command::new(tests::binary()).args(["restore", &url, "--at=2"]).args(index))?;
        cluster.restart(0).await?;
        assert_eq!([ask("get k")?, ask("user list")?, ask("role list")?], ["k\ngood\n", "", roles]);
        cluster.terminate(0).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_backups_have_every_acknowledged_write_if_the_leaders_stop_costs_the_quorum() -> Result<()> {
    let store = tempfile::tempdir()?;
    let url = format!("file://{}", store.path().display());
    let plan = Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) };
    let mut cluster = Cluster::start(plan.flags(&["--backup-url", &url])).await?;
    let endpoint = cluster.endpoint(0);
    wait_for("a backup", async || cairn(&["backup", "now", "--endpoints", &endpoint]).ok()).await?;
    let acknowledged = Arc::new(AtomicI64::new(0));
    let mut writers = JoinSet::new();
    for member in cluster.indexes() {
        let mut client = cluster.client(&[member]).await?;
        let highest = Arc::clone(&acknowledged);
        writers.spawn(async move {
            while let Ok(put) = client.put("key", "", None).await {
                highest.fetch_max(put.header().map_or(0, |header| header.revision()), Ordering::Relaxed);
            }
        });
    }
    wait_for("writes", async || (acknowledged.load(Ordering::Relaxed) > 20).then_some(())).await?;
    let leader = cluster.leader().await?;
    let mut order = cluster.others(leader);
    order.insert(1, leader);
    for member in order {
        cluster.terminate(member).await?;
    }
    writers.shutdown().await;
    let restored = json(&["backup", "get", "key", &url, "-w", "json"])?["header"]["revision"].as_i64();
    let acknowledged = acknowledged.load(Ordering::Relaxed);
    ensure!(restored >= Some(acknowledged), "{restored:?} of {acknowledged}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_logs_the_revisions_that_unreachable_backups_lack() -> Result<()> {
    let store = tempfile::tempdir()?;
    let folder = store.path().join("backups");
    let mut cluster =
        Cluster::start(lone().flags(&["--backup-url", &format!("file://{}", folder.display())])).await?;
    let endpoint = cluster.endpoint(0);
    wait_for("a backup", async || cairn(&["backup", "now", "--endpoints", &endpoint]).ok()).await?;
    std::fs::rename(&folder, store.path().join("moved"))?;
    std::fs::write(&folder, "no folder")?;
    for _ in 0..3 {
        cluster.client(&[0]).await?.put("key", "", None).await?;
    }
    cluster.terminate(0).await?;
    let log = cluster.log(0);
    ensure!(
        log.lines().any(|line| line.contains("cannot back up the last writes") && line.contains("2 to 4")),
        "{log}"
    );
    Ok(())
}
