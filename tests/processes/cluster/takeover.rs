//! Cairn starts on data directories of etcd, and etcd on those of Cairn.
//!
//! A lone etcd has the version in `CAIRN_ETCD_BIN_DIR`, members of clusters have the one in
//! `CAIRN_CLUSTER_ETCD_BIN_DIR`.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, ensure};
use etcd_client::{Client, CompactionOptions, DeleteOptions, GetOptions, PutOptions, Txn, TxnOp};
use tests::{Cluster, Plan, Server, System, wait_for, wait_for_same_data};

use crate::commands;
use crate::load::Load;
use crate::mixed::{joint_version, wait_for_same_members, wait_for_version};

const WRITES: u64 = 100;

/// Runs a program to its end. Returns its output.
fn run(program: &Path, line: &[&str]) -> Result<String> {
    let output = Command::new(program).args(line).output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    ensure!(output.status.success(), "{line:?}: {}", text(&output.stderr));
    Ok(text(&output.stdout))
}

/// Converts a data directory of Cairn back to etcd's format.
fn export(directory: &Path) -> Result<String> {
    let directory = directory.to_str().context("a printable name")?;
    run(tests::binary(), &["migrate", "export", "--in-place", "--data-dir", directory])
}

/// Writes from several clients until the server is killed. Returns the acknowledged keys.
async fn write_until_killed(server: Server) -> Result<(tests::Stopped, Vec<String>)> {
    let stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Arc::new(Mutex::new(Vec::new()));
    let mut clients = Vec::new();
    for number in 0..8 {
        let mut client = server.client().await?;
        let stop = Arc::clone(&stop);
        let acknowledged = Arc::clone(&acknowledged);
        clients.push(tokio::spawn(async move {
            for turn in 0.. {
                let key = format!("load/{number}/{turn}");
                if stop.load(Ordering::Relaxed) || client.put(key.clone(), "v", None).await.is_err() {
                    break;
                }
                acknowledged.lock().expect("nobody panics with the keys").push(key);
            }
        }));
    }
    let count = || acknowledged.lock().expect("nobody panics with the keys").len();
    wait_for("some writes are acknowledged", async || (count() > 500).then_some(())).await?;
    let stopped = server.kill()?;
    stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.await?;
    }
    let keys = acknowledged.lock().expect("nobody panics with the keys").clone();
    Ok((stopped, keys))
}

/// Deletes a key and puts it again in one transaction, which etcd allows if the deletion has no end. Its own
/// compaction to the returned revision would remove the key.
async fn replace_in_one_revision(client: &mut Client) -> Result<i64> {
    client.put("z", "old", None).await?;
    let delete = TxnOp::delete("z", Some(DeleteOptions::new().with_from_key()));
    let both = client.txn(Txn::new().and_then([delete, TxnOp::put("z", "new", None)])).await?;
    Ok(both.header().context("a header")?.revision())
}

async fn holds_all(client: &mut Client, keys: &[String]) -> Result<()> {
    let all = client.get("load/", Some(GetOptions::new().with_prefix().with_keys_only())).await?;
    let found: std::collections::BTreeSet<&str> =
        all.kvs().iter().filter_map(|kv| kv.key_str().ok()).collect();
    let lost: Vec<&String> = keys.iter().filter(|key| !found.contains(key.as_str())).collect();
    ensure!(lost.is_empty(), "{} of {} acknowledged writes are lost: {lost:?}", lost.len(), keys.len());
    Ok(())
}

/// etcd commits its database every 100 ms, so the last acknowledged writes are only in its log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_killed_etcd_continues_as_cairn_and_back() -> Result<()> {
    let etcd = System::LaterEtcd.binary()?;
    let directory = tempfile::tempdir()?;
    let flags = ["--snapshot-count", "200", "--wal-dir"];
    let log = directory.path().join("log");
    let flags = [&flags[..], &[log.to_str().context("a printable name")?]].concat();
    let data = directory.path().join("data");
    let server = Server::start_etcd(&data, &flags)?;
    let mut client = server.client().await?;
    let lease = client.lease_grant(600, None).await?.id();
    client.put("leased", "v", Some(PutOptions::new().with_lease(lease))).await?;
    client.role_add("reader").await?;
    client.user_add("somebody", "secret", None).await?;
    client.user_grant_role("somebody", "reader").await?;
    let replaced = replace_in_one_revision(&mut client).await?;
    let members = client.member_list().await?.members().to_vec();
    let (stopped, keys) = write_until_killed(server).await?;

    let server = stopped.start_with(tests::binary())?;
    let mut client = server.client().await?;
    holds_all(&mut client, &keys).await?;
    client.compact(replaced, Some(CompactionOptions::new().with_physical())).await?;
    let kept = client.get("z", None).await?;
    ensure!(kept.kvs().first().is_some_and(|kv| kv.value() == b"new"), "{kept:?}");
    let of_lease = client.lease_time_to_live(lease, None).await?;
    ensure!((500..=600).contains(&of_lease.ttl()), "{of_lease:?}");
    ensure!(client.user_get("somebody").await?.roles() == ["reader"]);
    let now = client.member_list().await?.members().to_vec();
    ensure!(now == members, "{now:?}, {members:?}");
    client.put("load/cairn", "v", None).await?;
    let (stopped, status) = server.terminate()?;
    ensure!(status.success(), "{status}");

    let wal_dir = log.to_str().context("a printable name")?;
    let data = data.to_str().context("a printable name")?;
    run(tests::binary(), &["migrate", "export", "--in-place", "--data-dir", data, "--wal-dir", wal_dir])?;
    let server = stopped.start_with(&etcd)?;
    let mut client = server.client().await?;
    let keys = [keys, vec!["load/cairn".to_owned()]].concat();
    holds_all(&mut client, &keys).await?;
    let now = client.member_list().await?.members().to_vec();
    ensure!(now == members, "{now:?}, {members:?}");
    ensure!(client.lease_time_to_live(lease, None).await?.ttl() > 500);
    Ok(())
}

/// Restoring a backup is the most common recovery. Either server can be started after it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn cairn_starts_on_a_directory_restored_by_etcdutl() -> Result<()> {
    let etcd = System::LaterEtcd.binary()?;
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name).to_string_lossy().into_owned();
    let backup = path("backup");
    let first = path("first");
    let second = path("second");
    let server = Server::start_etcd(Path::new(&first), &[])?;
    let mut client = server.client().await?;
    for number in 0..20 {
        client.put(format!("load/{number}"), "v", None).await?;
    }
    run(&etcd.with_file_name("etcdctl"), &["--endpoints", &server.endpoint(), "snapshot", "save", &backup])?;
    drop(server);
    run(&etcd.with_file_name("etcdutl"), &["snapshot", "restore", &backup, "--data-dir", &second])?;
    let server = Server::start(Path::new(&second), &[])?;
    let mut client = server.client().await?;
    let all = client.get("load/", Some(GetOptions::new().with_prefix().with_count_only())).await?;
    ensure!(all.count() == 20, "{}", all.count());
    client.put("load/after", "v", None).await?;
    Ok(())
}

/// Each member is stopped, and started as the other server in the same directory. The member list does not
/// change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn members_of_a_running_cluster_change_server_in_place() -> Result<()> {
    change_server_in_place(System::Etcd).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn members_of_the_latest_etcd_change_server_in_place() -> Result<()> {
    change_server_in_place(System::LaterEtcd).await
}

/// To Cairn and back under load, which loses no acknowledged write.
async fn change_server_in_place(etcd: System) -> Result<()> {
    let version = &joint_version(etcd);
    let all = [0, 1, 2];
    let plan = Plan { systems: vec![etcd; 3], ..Plan::of(0) }.flags(&["--snapshot-count", "1000"]);
    let mut cluster = Cluster::start(plan).await?;
    wait_for_version(&cluster, &all, version).await?;
    let load = Load::start(&cluster, &all);
    load.progress(WRITES).await?;
    for (system, back) in [(System::Cairn, false), (etcd, true)] {
        // The leader is the last one.
        for _ in all {
            let leader = cluster.leader().await?;
            let old = |index: &usize| cluster.system(*index) != system;
            let next = all.iter().copied().filter(old).min_by_key(|index| *index == leader);
            let index = next.context("one that has not changed")?;
            cluster.terminate(index).await?;
            if back {
                export(cluster.data_directory(index))?;
            }
            cluster.set_system(index, system);
            cluster.restart(index).await?;
            load.progress(WRITES).await?;
            wait_for_same_members(&cluster, &all).await?;
        }
        // Otherwise etcd could not be started again.
        wait_for_version(&cluster, &all, version).await?;
    }
    load.finish(&cluster, &all).await?;
    Ok(())
}

/// A former etcd cluster keeps its version until an operator finishes the migration.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn the_cluster_version_rises_when_the_migration_is_finished() -> Result<()> {
    let version = joint_version(System::Etcd);
    let mut cluster = Cluster::start(Plan { systems: vec![System::Etcd], ..Plan::of(0) }).await?;
    wait_for_version(&cluster, &[0], &version).await?;
    cluster.client(&[0]).await?.put("k", "v", None).await?;
    cluster.terminate(0).await?;
    cluster.set_system(0, System::Cairn);
    cluster.restart(0).await?;
    wait_for_version(&cluster, &[0], &version).await?;
    let kept = cluster.data_directory(0).join("member").join("etcd-before-cairn");
    ensure!(kept.join("snap").join("db").exists(), "{}", kept.display());
    let finish = format!("cairn migrate finish --endpoints {}", cluster.endpoint(0));
    let shown = commands::run(&format!("{finish} --dry-run"))?.ok()?;
    let minor = version.trim_end_matches(".0");
    ensure!(shown.contains(&format!("m0 (Cairn)\nThe cluster version is {minor}.")), "{shown}");
    let declined = commands::on_terminal(&finish, "\n")?;
    ensure!(declined.code == 1 && declined.out.contains(&shown), "{declined:?}");
    ensure!(!declined.out.contains("success") && !shown.contains("success"), "{declined:?}");
    commands::run(&finish)?.ok()?;
    wait_for_version(&cluster, &[0], "3.7.0").await?;

    let clean = format!("cairn migrate clean --data-dir {}", cluster.data_directory(0).display());
    let name = kept.display().to_string();
    ensure!(commands::run(&format!("{clean} --dry-run"))?.ok()?.contains(&name));
    ensure!(commands::on_terminal(&clean, "\n")?.out.contains(&name) && kept.exists());
    ensure!(commands::on_terminal(&clean, "y\n")?.code == 0 && !kept.exists());
    wait_for_same_data(&cluster.endpoints(&[0])).await?;
    Ok(())
}
