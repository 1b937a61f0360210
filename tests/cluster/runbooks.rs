//! The procedures that etcd, kubeadm and OpenShift publish, step by step, with etcd's own tools on members of Cairn.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use etcd_client::GetOptions;
use tests::{Cluster, Plan, System, wait_for};

const ALL: [usize; 3] = [0, 1, 2];

/// The number of keys in the snapshot.
const KEYS: i64 = 5;

fn tool(name: &str) -> Result<Command> {
    Ok(Command::new(System::LaterEtcd.binary()?.with_file_name(name)))
}

fn run(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

fn etcdctl(cluster: &Cluster, at: usize, arguments: &[&str]) -> Result<String> {
    run(tool("etcdctl")?
        .args(["--endpoints", &cluster.endpoint(at), "--command-timeout=60s"])
        .args(arguments))
}

/// A cluster, and a snapshot that lacks its last key.
async fn cluster_with_snapshot(size: usize, flags: &[&str]) -> Result<(Cluster, PathBuf)> {
    let cluster = Cluster::start(Plan::of(size).flags(flags)).await?;
    let (mut client, snapshot) = (cluster.client(&[0]).await?, cluster.directory().join("snapshot.db"));
    for key in 0..KEYS {
        client.put(format!("key{key}"), "saved", None).await?;
    }
    etcdctl(&cluster, 0, &["snapshot", "save", snapshot.to_str().context("a name")?])?;
    client.put("key-later", "not saved", None).await?;
    Ok((cluster, snapshot))
}

fn restore(cluster: &Cluster, index: usize, snapshot: &Path, flags: &[&str]) -> Result<()> {
    cluster
        .restore_by(index, tool("etcdutl")?.args(["snapshot", "restore"]).arg(snapshot).args(flags))
        .map(drop)
}

/// Checks that each of these members accepts a write, and has the same data with so many keys.
async fn expect_keys(cluster: &mut Cluster, members: &[usize], keys: i64) -> Result<()> {
    cluster.leader_of(members).await?;
    for index in members {
        let write = async || cluster.client(&[*index]).await.ok()?.put("probe", "", None).await.ok();
        wait_for("it accepts a write", write).await.with_context(|| cluster.log_tails())?;
        let found =
            cluster.client(&[*index]).await?.get("key", Some(GetOptions::new().with_prefix())).await?;
        ensure!(found.count() == keys, "member {index} has {} keys", found.count());
    }
    cluster.wait_for_same_data(members).await.map(drop)
}

/// etcd's disaster recovery: every member is restored to a new directory, with raised revisions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcd_restore_a_cluster() -> Result<()> {
    let (mut cluster, snapshot) = cluster_with_snapshot(3, &[]).await?;
    for index in ALL {
        cluster.kill(index)?;
        cluster.set_data_directory(index, &cluster.directory().join(format!("m{index}.etcd")));
        restore(&cluster, index, &snapshot, &["--bump-revision=1000000000", "--mark-compacted"])?;
    }
    ALL.into_iter().try_for_each(|index| cluster.start_member(index))?;
    expect_keys(&mut cluster, &ALL, KEYS).await?;
    ensure!(cluster.wait_for_same_data(&ALL).await? > 1_000_000_000);
    Ok(())
}

/// kubeadm with one control plane node: the restore has no flag but a new `--data-dir`, and the static pod keeps its other flags.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn kubeadm_restore_to_another_directory() -> Result<()> {
    let (mut cluster, snapshot) = cluster_with_snapshot(1, &[]).await?;
    let restored = cluster.directory().join("etcd-from-backup");
    run(tool("etcdutl")?.arg("--data-dir").arg(&restored).args(["snapshot", "restore"]).arg(&snapshot))?;
    cluster.terminate(0).await?;
    cluster.set_data_directory(0, &restored);
    cluster.start_member(0)?;
    expect_keys(&mut cluster, &[0], KEYS).await
}

/// OpenShift's restore moves only `member` away, since the data directory is a volume, and requires that to be empty then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn openshift_restore_after_member_is_moved_away() -> Result<()> {
    let (mut cluster, snapshot) = cluster_with_snapshot(3, &["--auto-repair"]).await?;
    for index in ALL {
        let data = cluster.data_directory(index).to_owned();
        wait_for("it has recorded its cluster", async || {
            data.join("member/repair.json").exists().then_some(())
        })
        .await?;
        cluster.kill(index)?;
        fs::rename(data.join("member"), cluster.directory().join(format!("backup-of-m{index}")))?;
        ensure!(fs::read_dir(&data)?.count() == 0, "something stands beside `member`");
        restore(&cluster, index, &snapshot, &[])?;
    }
    ALL.into_iter().try_for_each(|index| cluster.start_member(index))?;
    expect_keys(&mut cluster, &ALL, KEYS).await
}

/// All three replace a failed member alike: remove it, add one, and start that with an empty directory. Here it has the name and
/// the address of the failed one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn replace_a_failed_member() -> Result<()> {
    let (mut cluster, _) = cluster_with_snapshot(3, &["--strict-reconfig-check=false"]).await?;
    cluster.make_leader(0).await?;
    cluster.kill(2)?;
    etcdctl(&cluster, 0, &["member", "remove", &format!("{:x}", cluster.id(2))])?;
    fs::rename(cluster.data_directory(2).join("member"), cluster.directory().join("failed"))?;
    let added = etcdctl(&cluster, 0, &["member", "add", "m2", "--peer-urls", &cluster.advertised_peer(2)])?;
    let members =
        added.lines().find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER=")).context("no members")?;
    cluster.set_joining(2, members.trim_matches('"').to_owned());
    cluster.start_member(2)?;
    expect_keys(&mut cluster, &ALL, KEYS + 1).await
}

/// etcd's migration of a member: stop it, copy its data directory, update its peer URL, and start it at the new place.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcd_move_a_directory_and_change_the_address() -> Result<()> {
    let (mut cluster, _) = cluster_with_snapshot(3, &[]).await?;
    cluster.make_leader(0).await?;
    for (index, changes_address) in [(1, false), (2, true)] {
        cluster.terminate(index).await?;
        let moved = cluster.directory().join(format!("moved-m{index}"));
        run(Command::new("cp").arg("-R").arg(cluster.data_directory(index)).arg(&moved))?;
        cluster.set_data_directory(index, &moved);
        if changes_address {
            let (url, id) = (cluster.change_peer_port(index)?, format!("{:x}", cluster.id(index)));
            etcdctl(&cluster, 0, &["member", "update", &id, "--peer-urls", &url])?;
        }
        cluster.start_member(index)?;
        expect_keys(&mut cluster, &ALL, KEYS + 1).await?;
    }
    // Both moved members count for the quorum.
    cluster.terminate(0).await?;
    expect_keys(&mut cluster, &[1, 2], KEYS + 1).await
}

/// Cairn's own runbook: the first restore prints the others. Clients see no lower term afterwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cairn_restore_a_cluster_with_the_printed_commands() -> Result<()> {
    let bucket = tempfile::tempdir()?;
    let url = format!("file://{}/backups", bucket.path().display());
    let plan = Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) };
    let mut cluster = Cluster::start(plan.flags(&["--backup-url", &url])).await?;
    cluster.client(&[0]).await?.put("key", "saved", None).await?;
    let follower = (cluster.leader().await? + 1) % 3;
    cluster.make_leader(follower).await?;
    let now = ["backup", "now", "--endpoints", &cluster.endpoint(0)];
    wait_for("a backup", async || run(Command::new(tests::binary()).args(now)).ok()).await?;
    let (_, before) = cluster.leader_and_term_of(&ALL).await?;
    ALL.into_iter().try_for_each(|index| cluster.kill(index))?;
    ALL.into_iter().try_for_each(|index| fs::remove_dir_all(cluster.data_directory(index)))?;

    let printed = cluster.restore_by(0, Command::new(tests::binary()).args(["restore", &url]))?;
    for command in printed.lines().filter_map(|line| line.strip_prefix("  cairn ")) {
        run(Command::new("sh").arg("-c").arg(format!("\"$0\" {command}")).arg(tests::binary()))?;
    }
    ensure!(ALL.iter().all(|index| cluster.data_directory(*index).exists()), "{printed}");
    ALL.into_iter().try_for_each(|index| cluster.start_member(index))?;
    expect_keys(&mut cluster, &ALL, 1).await?;
    let (_, after) = cluster.leader_and_term_of(&ALL).await?;
    ensure!(after > before, "the term fell from {before} to {after}");
    Ok(())
}
