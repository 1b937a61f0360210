//! Restores backups of Cairn and of etcd to clusters of either system.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use etcd_client::{
    Client, CompactionOptions, GetOptions, LeaseGrantOptions, LeaseTimeToLiveOptions, PutOptions,
    WatchOptions,
};
use tests::{Cluster, Plan, System};

const LEASE: i64 = 77;

/// Writes some history: overwritten keys, a deleted one, one with a lease, a compaction, and a user.
async fn live(client: &mut Client) -> Result<()> {
    for number in 0..200 {
        client.put(format!("k{:02}", number % 50), format!("v{number}"), None).await?;
    }
    client.lease_grant(3_600, Some(LeaseGrantOptions::new().with_id(LEASE))).await?;
    client.put("leased", "", Some(PutOptions::new().with_lease(LEASE))).await?;
    let deleted = client.delete("k07", None).await?;
    let revision = deleted.header().context("a header")?.revision();
    client.compact(revision - 20, Some(CompactionOptions::new().with_physical())).await?;
    client.put("last", "", None).await?;
    client.role_add("reader").await?;
    client.user_add("ann", "secret", None).await?;
    client.user_grant_role("ann", "reader").await?;
    Ok(())
}

/// Key, value, lease and revision of every key, and the current revision.
async fn all(client: &mut Client) -> Result<(Vec<(Vec<u8>, Vec<u8>, i64, i64)>, i64)> {
    let found = client.get("", Some(GetOptions::new().with_all_keys())).await?;
    let revision = found.header().context("a header")?.revision();
    let pairs = found.kvs().iter();
    let pairs = pairs.map(|kv| (kv.key().to_vec(), kv.value().to_vec(), kv.lease(), kv.mod_revision()));
    Ok((pairs.collect(), revision))
}

/// Saves a backup of a member as `etcdctl snapshot save` does.
pub(crate) async fn save(client: &mut Client, path: PathBuf) -> Result<PathBuf> {
    let mut pieces = client.snapshot().await?;
    let mut file = Vec::new();
    while let Some(piece) = pieces.message().await? {
        file.extend_from_slice(piece.blob());
    }
    std::fs::write(&path, file)?;
    Ok(path)
}

async fn lease_and_user_are_there(client: &mut Client) -> Result<()> {
    let ann = client.user_get("ann").await?;
    ensure!(ann.roles() == ["reader"], "{ann:?}");
    let told = client.lease_time_to_live(LEASE, Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
    ensure!(told.granted_ttl() == 3_600 && told.keys() == [b"leased".to_vec()], "{told:?}");
    Ok(())
}

fn cairn(size: usize) -> Plan {
    Plan { systems: vec![System::Cairn; size], ..Plan::of(0) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_restored_from_a_backup_accept_a_fourth() -> Result<()> {
    let old = Cluster::start(cairn(1)).await?;
    let client = &mut old.client(&[0]).await?;
    live(client).await?;
    let (keys, revision) = all(client).await?;
    let backup = save(client, old.directory().join("backup.db")).await?;
    client.put("k00", "not in the backup", None).await?;

    let mut new = Cluster::prepare(cairn(3))?;
    for index in new.indexes() {
        new.restore(index, &backup, &["--bump-revision", "1000", "--mark-compacted"])?;
        ensure!(new.restore(index, &backup, &[]).is_err(), "what is there is left alone");
        new.start_member(index)?;
    }
    new.ready().await?;
    let client = &mut new.client(&[0]).await?;
    assert_eq!(all(client).await?, (keys, revision + 1_000));
    lease_and_user_are_there(client).await?;
    let members = client.member_list().await?;
    let mut names: Vec<&str> = members.members().iter().map(|member| member.name()).collect();
    names.sort_unstable();
    assert_eq!(names, ["m0", "m1", "m2"]);
    // A watch from a revision of the old cluster is canceled, since it would miss events.
    let from = WatchOptions::new().with_start_revision(revision + 1);
    let mut watch = client.watch("k00", Some(from)).await?;
    let ended = loop {
        let answer = watch.message().await?.context("an answer")?;
        if answer.canceled() {
            break answer;
        }
        ensure!(answer.created() && answer.events().is_empty(), "{answer:?}");
    };
    assert_eq!(ended.compact_revision(), revision + 1_000);
    new.wait_for_same_data(&[0, 1, 2]).await?;

    // The log begins after the backup, so a new member gets a snapshot.
    let fourth = new.add(System::Cairn, false).await?;
    new.start_member(fourth)?;
    new.ready().await?;
    new.client(&[fourth]).await?.put("k00", "after", None).await?;
    new.wait_for_same_data(&[0, 1, 2, fourth]).await?;
    // A restored member can be restarted.
    new.kill(0)?;
    new.restart(0).await?;
    new.wait_for_same_data(&[0, 1, 2, fourth]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn members_restored_by_etcdutl_and_by_cairn_form_a_cluster() -> Result<()> {
    let old = Cluster::start(cairn(1)).await?;
    let client = &mut old.client(&[0]).await?;
    client.put("k", "v", None).await?;
    let backup = save(client, old.directory().join("backup.db")).await?;
    let mut new =
        Cluster::prepare(Plan { systems: vec![System::Etcd, System::Cairn, System::Cairn], ..Plan::of(0) })?;
    for index in new.indexes() {
        new.restore(index, &backup, &[])?;
    }
    for index in new.indexes() {
        new.start_member(index)?;
    }
    new.ready().await?;
    new.wait_for_same_data(&[0, 1, 2]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_follower_that_etcdutl_has_restored_gets_no_entries_of_the_running_cluster() -> Result<()> {
    let mut cluster = Cluster::start(cairn(3)).await?;
    let leader = cluster.leader().await?;
    let follower = cluster.others(leader)[0];
    let client = &mut cluster.client(&[leader]).await?;
    client.put("k", "v", None).await?;
    let backup = save(client, cluster.directory().join("backup.db")).await?;
    cluster.kill(follower)?;
    std::fs::remove_dir_all(cluster.data_directory(follower))?;
    let mut restore = Command::new(System::LaterEtcd.binary()?.with_file_name("etcdutl"));
    cluster.restore_by(follower, restore.args(["snapshot", "restore"]).arg(&backup))?;
    cluster.start_member(follower)?;
    let is_refused = |log: String| log.contains("refused a member that was restored from another state");
    tests::wait_for("a refusal", async || is_refused(cluster.log(leader)).then_some(())).await?;
    client.put("k", "w", None).await?;
    Ok(())
}

fn etcdutl(etcd: &Path, arguments: &[&str]) -> Result<serde_json::Value> {
    let output = Command::new(etcd.join("etcdutl")).args(arguments).args(["-w", "json"]).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn cairns(arguments: &[&str]) -> Result<serde_json::Value> {
    let output = Command::new(tests::binary()).args(arguments).args(["-w", "json"]).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// From Cairn to etcd and from etcd to Cairn, from a backup and from the database in a data directory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn either_system_restores_backups_of_the_other() -> Result<()> {
    let etcd = tests::etcd_binaries();
    for (from, to) in [(System::Cairn, System::Etcd), (System::Etcd, System::Cairn)] {
        let one = |system| Plan { systems: vec![system], ..Plan::of(0) };
        let mut old = Cluster::start(one(from)).await?;
        let client = &mut old.client(&[0]).await?;
        live(client).await?;
        let before = all(client).await?;
        let hash = client.hash_kv(0).await?;
        let backup = save(client, old.directory().join("backup.db")).await?;
        let path = backup.to_str().context("a printable path")?;
        let theirs = etcdutl(&etcd, &["snapshot", "status", path])?;
        let ours = cairns(&["snapshot", "status", path])?;
        for field in ["hash", "revision", "totalSize"] {
            assert_eq!(theirs[field], ours[field], "{field}");
        }
        assert_eq!(ours["totalKey"], before.0.len());
        assert_eq!(ours["revision"], before.1);
        let hashed = cairns(&["hashkv", path])?;
        assert_eq!(
            (&hashed["hash"], &hashed["compactRevision"]),
            (&hash.hash().into(), &hash.compact_version().into())
        );
        old.terminate(0).await?;
        let mut backups = vec![(backup, &[][..])];
        if from == System::Etcd {
            // The member does not run, so the file has its last commit.
            backups.push((old.data_directory(0).join("member/snap/db"), &["--skip-hash-check"][..]));
        }
        for (backup, flags) in backups {
            let mut new = Cluster::prepare(one(to))?;
            new.restore(0, &backup, flags)?;
            new.start_member(0)?;
            new.ready().await?;
            let client = &mut new.client(&[0]).await?;
            assert_eq!(all(client).await?, before, "{}", backup.display());
            lease_and_user_are_there(client).await?;
            assert_eq!(client.member_list().await?.members().len(), 1);
            let again = client.hash_kv(before.1).await?;
            assert_eq!((again.hash(), again.compact_version()), (hash.hash(), hash.compact_version()));
            let put = client.put("next", "", None).await?;
            assert_eq!(put.header().context("a header")?.revision(), before.1 + 1);
        }
    }
    Ok(())
}
