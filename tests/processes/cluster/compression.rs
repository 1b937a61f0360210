//! Clusters in which some members compress their values.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::DefragmentRequest;
use api::etcdserverpb::maintenance_client::MaintenanceClient;
use redb::ReadableTable as _;
use tests::{Cluster, Plan, System, wait_for};

use crate::backup::save;

const FLAG: &str = "--compression=zstd";

/// What every value repeats, so that only an uncompressed file has it ten thousand times.
const PHRASE: &str = "terminationGracePeriodSeconds";

/// One member that compresses, with enough values for a dictionary. New members get its snapshot.
async fn filled() -> Result<Cluster> {
    let plan = Plan { systems: vec![System::Cairn], ..Plan::of(0) }.flags(&[FLAG]);
    let cluster = Cluster::start_with_secret(plan).await?;
    let mut client = cluster.client(&[0]).await?;
    for number in 0..100 {
        let value: String =
            (0..900).map(|line| format!("{PHRASE}: {}\n", line * line + number / 60)).collect();
        client.put(format!("pod-{number}"), value, None).await?;
    }
    let backup = save(&mut client, cluster.directory().join("backup.db")).await?;
    let mut restored =
        Cluster::start_with_secret(Plan { systems: vec![System::Cairn], ..Plan::of(0) }).await?;
    restored.kill(0)?;
    restored.wipe(0)?;
    restored.restore(0, &backup, &[FLAG])?;
    ensure!(is_compressed(&restored, 0)?);
    restored.flags_mut().push(FLAG.to_owned());
    restored.restart(0).await?;
    Ok(restored)
}

fn database(cluster: &Cluster, index: usize) -> Result<Vec<u8>> {
    Ok(std::fs::read(cluster.data_directory(index).join("member/cairn.redb"))?)
}

fn is_compressed(cluster: &Cluster, index: usize) -> Result<bool> {
    Ok(String::from_utf8_lossy(&database(cluster, index)?).matches(PHRASE).count() < 10_000)
}

fn switch_off(cluster: &mut Cluster) {
    cluster.flags_mut().retain(|flag| flag != FLAG);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_and_replicas_store_a_snapshot_as_their_own_flag_says() -> Result<()> {
    let mut cluster = filled().await?;
    let compressing = cluster.add_replica(&[0]).await?;
    switch_off(&mut cluster);
    let plain = cluster.add_replica(&[0]).await?;
    let member = cluster.add(System::Cairn, false).await?;
    cluster.restart(member).await?;
    cluster.wait_for_same_data(&[0, compressing, plain, member]).await?;
    for index in [compressing, plain, member] {
        assert_eq!(is_compressed(&cluster, index)?, index == compressing, "process {index}");
    }

    cluster.terminate(member).await?;
    for (value, succeeds, compressed) in [("", true, true), ("gzip", false, true), ("none", true, false)] {
        let mut defrag = Command::new(System::Cairn.binary()?);
        defrag.env("ETCD_COMPRESSION", "zstd");
        defrag.args(["defrag", "--compression", value, "--data-dir"]).arg(cluster.data_directory(member));
        assert_eq!(defrag.output()?.status.success(), succeeds, "{value}");
        assert_eq!(is_compressed(&cluster, member)?, compressed, "{value}");
    }
    cluster.restart(member).await?;
    cluster.terminate(0).await?;
    cluster.restart(0).await?;
    let mut status = Command::new(System::Cairn.binary()?);
    status.args(["status", "--command-timeout=1m", "--endpoints", &cluster.endpoint(0)]);
    let advice = "still compressed. To decompress it, run `cairn ctl defrag --command-timeout 1h`";
    let mut advises = || anyhow::Ok(String::from_utf8(status.output()?.stdout)?.contains(advice));
    assert!(advises()?);
    tests::wait_for_problem(&cluster.endpoint(0), "StillCompressed", true).await?;
    // Other defragmentations report success shortly before the deadline, and go on.
    let mut hurried = tonic::Request::new(DefragmentRequest {});
    hurried.set_timeout(Duration::from_millis(20));
    let channel = tonic::transport::Channel::from_shared(cluster.endpoint(0))?.connect().await?;
    let mut maintenance = MaintenanceClient::new(channel);
    if maintenance.defragment(hurried).await.is_err() {
        maintenance.defragment(DefragmentRequest {}).await?;
    }
    assert!(!advises()? && !cluster.log(0).contains("but the defragmentation continues"));
    cluster.wait_for_same_data(&[0, member]).await?;
    cluster.kill(0)?;
    assert!(!is_compressed(&cluster, 0)?);
    Ok(())
}

/// Restarts a member with this flag, and with one wrong byte of a value in a page whose checksum is valid.
async fn damage_a_value(cluster: &mut Cluster, index: usize, flag: &str) -> Result<()> {
    cluster.terminate(index).await?;
    let database = redb::Database::open(cluster.data_directory(index).join("member/cairn.redb"))?;
    let write = database.begin_write()?;
    let mut values = write.open_table(redb::TableDefinition::<u64, &[u8]>::new("values"))?;
    let mut block = values.get(0)?.context("a block")?.value().to_vec();
    block[20] ^= 1;
    values.insert(0, block.as_slice())?;
    drop(values);
    write.commit()?;
    drop(database);
    cluster.flags_mut().push(flag.to_owned());
    cluster.start_member(index)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_value_is_repaired_after_a_scrub_or_a_refused_snapshot() -> Result<()> {
    for scrubs in [true, false] {
        let plan = Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) }.flags(&[FLAG, "--auto-repair"]);
        let mut cluster = Cluster::start_with_secret(plan).await?;
        cluster.client(&[2]).await?.put("pod", PHRASE.repeat(100), None).await?;
        damage_a_value(&mut cluster, 2, if scrubs { "--scrub-interval=1s" } else { "--scrub-interval=0" })
            .await?;
        if !scrubs {
            let replica = cluster.expect_replica(&[2])?;
            cluster.start_member(replica)?;
        }
        let is_repaired = async || cluster.log(2).contains("the member has repaired itself").then_some(());
        wait_for("it is repaired", is_repaired).await.with_context(|| cluster.log_tails())?;
        for index in cluster.indexes() {
            assert_eq!(crate::replicas::value(&cluster, index, "pod").await?, Some(PHRASE.repeat(100)));
        }
    }
    Ok(())
}
