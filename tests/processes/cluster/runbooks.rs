//! The procedures that etcd, kubeadm and OpenShift publish, step by step, with etcd's own tools on members of
//! Cairn.
//!
//! | project | source |
//! |---|---|
//! | etcd | the operations guide: "Disaster recovery" and "Runtime reconfiguration" |
//! | kubeadm | "Operating etcd clusters for Kubernetes" |
//! | OpenShift | `cluster-restore.sh` and `restore-pod.yaml` of its cluster-etcd-operator |

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use etcd_client::GetOptions;
use futures_util::future::try_join_all;
use tests::{Cluster, Plan, Server, System, wait_for};
use tokio::task::spawn_blocking;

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
    let mut client = cluster.client(&[0]).await?;
    let snapshot = cluster.directory().join("snapshot.db");
    for key in 0..KEYS {
        client.put(format!("key{key}"), "saved", None).await?;
    }
    etcdctl(&cluster, 0, &["snapshot", "save", snapshot.to_str().context("a name")?])?;
    client.put("key-later", "not saved", None).await?;
    Ok((cluster, snapshot))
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

/// Adds a member with `etcdctl`, and starts it with the members that this prints. Returns its ID.
fn add_and_start(cluster: &mut Cluster, through: usize, index: usize, flags: &[&str]) -> Result<String> {
    let name = format!("m{index}");
    let url = cluster.advertised_peer(index);
    let added = etcdctl(cluster, through, &[&["member", "add", &name, "--peer-urls", &url], flags].concat())?;
    let members =
        added.lines().find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER=")).context("no members")?;
    cluster.set_joining(index, members.trim_matches('"').to_owned());
    cluster.start_member(index)?;
    Ok(added.split_whitespace().nth(1).context("no ID")?.to_owned())
}

/// kubeadm and OpenShift add a learner, and promote it once it has caught up.
async fn add_as_learner(cluster: &mut Cluster, through: usize, index: usize) -> Result<()> {
    let id = add_and_start(cluster, through, index, &["--learner"])?;
    let promote = async || etcdctl(cluster, through, &["member", "promote", &id]).ok();
    wait_for("its promotion", promote).await.with_context(|| cluster.log_tails()).map(drop)
}

/// etcd's disaster recovery: every member is restored to `NAME.etcd` with a new token and raised revisions.
/// They then start without any of the `--initial-` flags.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcd_restore_a_cluster() -> Result<()> {
    let (mut cluster, snapshot) = cluster_with_snapshot(3, &[]).await?;
    let members = ALL.map(|index| format!("n{index}={}", cluster.advertised_peer(index))).join(",");
    let mut starts = Vec::new();
    for index in ALL {
        cluster.kill(index)?;
        let name = format!("n{index}");
        let peer = cluster.advertised_peer(index);
        run(tool("etcdutl")?
            .current_dir(cluster.directory())
            .args(["snapshot", "restore"])
            .arg(&snapshot)
            .args(["--name", &name, "--initial-cluster", &members, "--initial-cluster-token", "another"])
            .args([
                "--initial-advertise-peer-urls",
                &peer,
                "--bump-revision=1000000000",
                "--mark-compacted",
            ]))?;
        let data = cluster.directory().join(format!("{name}.etcd"));
        starts.push(move || {
            Server::start_configured(&data, |client, _| {
                let Plan { mut flags, environment, .. } = Plan::of(0);
                flags.extend([
                    format!("--name={name}"),
                    format!("--data-dir={}", data.display()),
                    format!("--listen-client-urls={client}"),
                    format!("--advertise-client-urls={client}"),
                    format!("--listen-peer-urls={peer}"),
                ]);
                (flags, environment)
            })
        });
    }
    let servers = try_join_all(starts.into_iter().map(spawn_blocking)).await?;
    for server in &servers.into_iter().collect::<Result<Vec<Server>>>()? {
        let mut client = server.client().await?;
        let written =
            wait_for("it accepts a write", async || client.put("probe", "", None).await.ok()).await?;
        ensure!(written.header().is_some_and(|header| header.revision() > 1_000_000_000));
        ensure!(client.get("key", Some(GetOptions::new().with_prefix())).await?.count() == KEYS);
    }
    Ok(())
}

/// The same with the tool that each machine happens to have, and one machine comes late.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcd_restore_a_cluster_with_different_tools() -> Result<()> {
    let (mut cluster, snapshot) = cluster_with_snapshot(3, &[]).await?;
    let older = Command::new(System::Etcd.binary()?.with_file_name("etcdutl"));
    ALL.into_iter().try_for_each(|index| cluster.kill(index))?;
    for (index, mut tool) in [Command::new(tests::binary()), tool("etcdutl")?, older].into_iter().enumerate()
    {
        cluster.wipe(index)?;
        cluster.restore_by(index, tool.args(["snapshot", "restore"]).arg(&snapshot))?;
        cluster.start_member(index)?;
        if index > 0 {
            expect_keys(&mut cluster, &ALL[..=index], KEYS).await?;
            ensure!(
                cluster.data_directory(index).join("member/origin").exists(),
                "it passes for an old disk"
            );
        }
    }
    Ok(())
}

/// kubeadm with one control plane node: the restore has no flag but a new `--data-dir`, and the static pod
/// keeps its other flags.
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

/// OpenShift's restore moves only `member` away, since the data directory is a volume, and requires that to
/// be empty then. It restores one host as a new cluster, through a subdirectory. The other hosts lose
/// `member` too, and are added one by one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn openshift_restore_after_member_is_moved_away() -> Result<()> {
    let flags = ["--auto-repair", "--strict-reconfig-check=false"];
    let (mut cluster, snapshot) = cluster_with_snapshot(3, &flags).await?;
    for index in ALL {
        let data = cluster.data_directory(index).to_owned();
        wait_for("it has recorded its cluster", async || {
            data.join("member/repair.json").exists().then_some(())
        })
        .await?;
        cluster.kill(index)?;
        fs::rename(data.join("member"), cluster.directory().join(format!("backup-of-m{index}")))?;
        ensure!(fs::read_dir(&data)?.count() == 0, "something stands beside `member`");
    }
    let data = cluster.data_directory(0).to_owned();
    let url = cluster.advertised_peer(0);
    run(tool("etcdutl")?
        .args(["snapshot", "restore"])
        .arg(&snapshot)
        .args(["--name=m0", &format!("--initial-cluster=m0={url}"), "--initial-cluster-token=another"])
        .args(["--initial-advertise-peer-urls", &url, "--data-dir"])
        .arg(data.join("restore")))?;
    fs::rename(data.join("restore/member"), data.join("member"))?;
    fs::remove_dir(data.join("restore"))?;
    cluster.start_member(0)?;
    expect_keys(&mut cluster, &[0], KEYS).await?;
    for index in [1, 2] {
        add_as_learner(&mut cluster, 0, index).await?;
    }
    expect_keys(&mut cluster, &ALL, KEYS).await
}

/// All three replace a failed member alike: remove it, add one, and start that with an empty directory. In
/// the guides of etcd and Kubernetes it is a voter with another name and address. kubeadm and OpenShift add a
/// learner, which may have the old ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn replace_a_failed_member() -> Result<()> {
    let (mut cluster, _) = cluster_with_snapshot(3, &["--strict-reconfig-check=false"]).await?;
    cluster.make_leader(0).await?;
    let new = cluster.expect(System::under_test())?;
    for (failed, members) in [(1, [0, 2, new]), (2, [0, new, 2])] {
        cluster.kill(failed)?;
        etcdctl(&cluster, 0, &["member", "remove", &format!("{:x}", cluster.id(failed))])?;
        if members.contains(&failed) {
            fs::rename(cluster.data_directory(failed).join("member"), cluster.directory().join("failed"))?;
            add_as_learner(&mut cluster, 0, failed).await?;
        } else {
            add_and_start(&mut cluster, 0, new, &[])?;
        }
        expect_keys(&mut cluster, &members, KEYS + 1).await?;
    }
    Ok(())
}

/// etcd's migration of a member: stop it, copy its data directory, update its peer URL, and start it at the
/// new place.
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
            let url = cluster.change_peer_port(index)?;
            let id = format!("{:x}", cluster.id(index));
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

/// The same command on every machine, without the members' flags, restores as many clusters of one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cairn_refuses_a_second_member_that_was_restored_without_its_flags() -> Result<()> {
    let mut cluster = Cluster::start(Plan { systems: vec![System::Cairn; 2], ..Plan::of(0) }).await?;
    let snapshot =
        crate::backup::save(&mut cluster.client(&[0]).await?, cluster.directory().join("saved")).await?;
    for index in cluster.indexes() {
        cluster.kill(index)?;
        cluster.wipe(index)?;
        let restore = ["snapshot", "restore", "--data-dir"];
        run(Command::new(tests::binary()).args(restore).arg(cluster.data_directory(index)).arg(&snapshot))?;
    }
    cluster.start_member(0)?;
    expect_keys(&mut cluster, &[0], 0).await?;
    cluster.start_member(1)?;
    ensure!(!cluster.ended(1).await?.success() && cluster.log(1).contains("restore each with its --name"));
    expect_keys(&mut cluster, &[0], 0).await
}
