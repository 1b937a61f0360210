//! Cairn and real etcd in one cluster: either system leads, follows, joins, and catches up by log and by
//! snapshot. In the end all members have the same data.
//!
//! Needs etcd 3.5 in `CAIRN_CLUSTER_ETCD_BIN_DIR`, and etcdctl in `CAIRN_ETCD_BIN_DIR`.
//! `scripts/install/etcd` installs 3.7.5, and 3.5.1 on request. `CAIRN_TEST_SYSTEM` has no effect here.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use etcd_client::{AlarmAction, AlarmType, Client, PutOptions};
use tests::support::get;
use tests::{Cluster, Plan, System, wait_for};

use System::{Cairn, Etcd, LaterEtcd};

use crate::etcdctl::{etcdctl, run};
use crate::leases::{count_keys, lease_a_key, revoke, time_to_live};
use crate::load::Load;
use crate::members::{KEEP_FEW_ENTRIES, fill, fill_too_much, snapshots_received};

const WRITES: u64 = 100;
/// etcd 3.5 always keeps 5000 entries before a snapshot.
const MORE_THAN_ETCD_KEEPS: usize = 7_000;

/// The cluster version of a cluster of Cairn.
const CAIRNS_VERSION: &str = "3.7.0";

/// The cluster version of this etcd together with Cairn.
pub(crate) fn joint_version(etcd: System) -> String {
    let told = Command::new(etcd.binary().unwrap()).arg("--version").output().unwrap();
    let told = String::from_utf8(told.stdout).unwrap();
    let version = told.lines().find_map(|line| line.strip_prefix("etcd Version: ")).unwrap();
    let parts: Vec<&str> = version.split('.').collect();
    format!("{}.{}.0", parts[0], parts[1])
}

fn plan(systems: &[System]) -> Plan {
    Plan { systems: systems.to_vec(), ..Plan::of(0) }
}

/// The cluster version at a member.
pub(crate) fn cluster_version(cluster: &Cluster, index: usize) -> Result<String> {
    let endpoint = cluster.endpoint(index);
    let (_, port) = endpoint.rsplit_once(':').context("a port")?;
    let told = get(port.parse()?, "/version")?.body;
    let (_, rest) = told.split_once(r#""etcdcluster":""#).with_context(|| told.clone())?;
    Ok(rest.split('"').next().unwrap_or_default().to_owned())
}

pub(crate) async fn wait_for_version(cluster: &Cluster, indexes: &[usize], version: &str) -> Result<()> {
    for &index in indexes {
        wait_for("the cluster's version", async || {
            cluster_version(cluster, index).ok().filter(|told| told == version)
        })
        .await
        .with_context(|| format!("{version} at member {index}: {}", cluster.log_tails()))?;
    }
    Ok(())
}

/// Waits until all members have the same member list, with names and URLs.
pub(crate) async fn wait_for_same_members(cluster: &Cluster, indexes: &[usize]) -> Result<()> {
    let mut told = Vec::new();
    let same = wait_for("all members tell the same of each other", async || {
        told.clear();
        for &index in indexes {
            let mut members = Vec::new();
            let mut client = cluster.client(&[index]).await.ok()?;
            for member in client.member_list().await.ok()?.members() {
                let urls = (member.peer_urls().to_vec(), member.client_urls().to_vec());
                members.push((member.id(), member.name().to_owned(), urls, member.is_learner()));
            }
            members.sort();
            told.push(members);
        }
        let whole = told[0].len() == indexes.len() && told[0].iter().all(|member| !member.2.1.is_empty());
        (whole && told.iter().all(|other| *other == told[0])).then_some(())
    });
    same.await.with_context(|| format!("{told:#x?}"))
}

/// Compacts to the current revision.
async fn compact(client: &mut Client) -> Result<()> {
    let revision = client.put("last", "", None).await?.header().context("a header")?.revision();
    client.compact(revision - 1, None).await?;
    Ok(())
}

/// Sends requests of every kind through one member, so that both systems apply them.
async fn every_kind(client: &mut Client, mark: &str) -> Result<()> {
    use etcd_client::{Compare, CompareOp, Txn, TxnOp};
    let lease = client.lease_grant(600, None).await?.id();
    let key = |name: &str| format!("kinds/{mark}/{name}");
    client.put(key("leased"), "v", Some(PutOptions::new().with_lease(lease))).await?;
    for number in 0..10 {
        client.put(key("many"), number.to_string(), None).await?;
    }
    client.put(key("gone"), "v", None).await?;
    client.delete(key("gone"), None).await?;
    let compare = Compare::version(key("many"), CompareOp::Equal, 10);
    let branch = [TxnOp::put(key("txn"), "v", None), TxnOp::delete(key("many"), None)];
    let txn = client.txn(Txn::new().when([compare]).and_then(branch)).await?;
    ensure!(txn.succeeded(), "ten versions");
    let (mut keeper, mut renewed) = client.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    ensure!(renewed.message().await?.is_some_and(|answer| answer.ttl() == 600), "the lease is renewed");
    ensure!(client.lease_time_to_live(lease, None).await?.ttl() > 300, "the lease lives");
    client.lease_revoke(lease).await?;
    ensure!(client.get(key("leased"), None).await?.count() == 0, "the lease takes its key along");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn both_systems_bootstrap_a_cluster_and_lead_it() -> Result<()> {
    let version = joint_version(Etcd);
    let all = [0, 1, 2];
    let mut cluster = Cluster::start(plan(&[Etcd, Cairn, Etcd])).await?;
    wait_for_version(&cluster, &all, &version).await?;
    wait_for_same_members(&cluster, &all).await?;
    let load = Load::start(&cluster, &all);
    for leader in [1, 0, 1, 2] {
        cluster.make_leader(leader).await?;
        for index in all {
            let mark = format!("{leader}.{index}");
            every_kind(&mut cluster.client(&[index]).await?, &mark).await.with_context(|| mark)?;
        }
        load.progress(WRITES).await?;
    }
    load.finish(&cluster, &all).await?;
    for index in all {
        cluster.make_leader(index).await?;
        compact(&mut cluster.client(&[index]).await?).await?;
        cluster.wait_for_same_data(&all).await?;
    }
    Ok(())
}

/// Leaders and followers of both systems are stopped and paused under a checked load.
///
/// Cairn is killed, and etcd is stopped. An etcd before 3.5.3 that is killed under load may skip an entry
/// (etcd-io/etcd 13766), and then has other revisions than all other members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn both_systems_fail_as_leader_and_as_follower() -> Result<()> {
    let all = [0, 1, 2];
    let mut cluster = Cluster::start(plan(&[Cairn, Etcd, Cairn]).quick_elections()).await?;
    let load = Load::start(&cluster, &all);
    for (leader, victim) in [(0, 0), (1, 1), (0, 1), (1, 0)] {
        cluster.make_leader(leader).await?;
        load.progress(WRITES).await?;
        match cluster.system(victim) {
            Cairn => cluster.kill(victim)?,
            Etcd | LaterEtcd => cluster.terminate(victim).await?,
        }
        load.progress(WRITES).await?;
        cluster.restart(victim).await?;
    }
    for leader in [1, 0] {
        cluster.make_leader(leader).await?;
        cluster.pause(leader)?;
        let others = cluster.others(leader);
        cluster.leader_of(&others).await?;
        load.progress(WRITES).await?;
        cluster.resume(leader)?;
        cluster.leader().await?;
        load.progress(WRITES).await?;
    }
    load.finish(&cluster, &all).await?;
    wait_for_same_members(&cluster, &all).await
}

/// A lease that one system has granted expires on time under a leader of the other, and its key is deleted at
/// all members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn leases_expire_under_the_other_system() -> Result<()> {
    const TTL: i64 = 5;
    let version = joint_version(Etcd);
    let all = [0, 1, 2];
    // The shortest lease, and the time that a new leader of etcd adds to it, depend on the election timeout.
    let mut cluster = Cluster::start(plan(&[Etcd, Cairn, Etcd]).quick_elections()).await?;
    wait_for_version(&cluster, &all, &version).await?;
    for (granting, expiring) in [(0, 1), (1, 0)] {
        cluster.make_leader(granting).await?;
        let mut client = cluster.client(&[2]).await?;
        let (long, _) = lease_a_key(&mut client, "long", 3_600).await?;
        let (short, granted) = lease_a_key(&mut client, "short", TTL).await?;
        cluster.make_leader(expiring).await?;
        wait_for("the lease ends", async || {
            let kept = client.get("short", None).await.ok()?.count();
            (kept == 0).then_some(())
        })
        .await?;
        ensure!(granted.elapsed().as_secs() >= TTL.unsigned_abs(), "it ended after {:?}", granted.elapsed());
        ensure!(time_to_live(&mut client, short).await? == -1, "the lease is gone");
        for index in all {
            let mut client = cluster.client(&[index]).await?;
            ensure!(time_to_live(&mut client, long).await? > 3_000, "the other one is not");
            ensure!(count_keys(&mut client, "long").await? == 1, "nor is its key");
        }
        revoke(&mut client, long).await?;
        cluster.wait_for_same_data(&all).await?;
    }
    Ok(())
}

/// All checks for corruption are on: the initial one, the periodic one, and Cairn's check of compactions.
/// etcdctl compares the hashes of all members too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn neither_system_reports_corruption_in_the_other() -> Result<()> {
    let version = joint_version(Etcd);
    ensure!(version == "3.5.0", "these flags need etcd 3.5 in CAIRN_CLUSTER_ETCD_BIN_DIR");
    let all = [0, 1, 2];
    let mut cluster = Cluster::start(plan(&[Etcd, Cairn, Cairn])).await?;
    wait_for_version(&cluster, &all, &version).await?;
    for (checking, flags) in [
        (0, ["--experimental-initial-corrupt-check", "--experimental-corrupt-check-time=1s", ""]),
        (
            1,
            [
                "--feature-gates=InitialCorruptCheck=true",
                "--corrupt-check-time=1s",
                "--compact-hash-check-time=1s",
            ],
        ),
    ] {
        let mark = format!("before {checking}");
        every_kind(&mut cluster.client(&all).await?, &mark).await?;
        compact(&mut cluster.client(&all).await?).await?;
        hashes_are_equal(&cluster).await?;
        let flags = flags.into_iter().filter(|flag| !flag.is_empty()).map(String::from);
        let usual = cluster.flags_mut().len();
        cluster.flags_mut().extend(flags);
        cluster.make_leader(2).await?;
        cluster.kill(checking)?;
        cluster.restart(checking).await?;
        cluster.flags_mut().truncate(usual);
        let passed = "initial corruption checking passed";
        assert!(cluster.log(checking).contains(passed), "{}", cluster.log_tails());
        cluster.make_leader(checking).await?;
        let logged = |words: &str| cluster.log(checking).matches(words).count();
        // Cairn's log lines have other fields in between.
        let checked = r#""finished peer corruption check","number-of-peers-checked":2"#;
        let checks = || logged(checked);
        wait_for("two checks", async || (checks() >= 2).then_some(())).await?;
        fill(&cluster, &all, 500, 100).await?;
        every_kind(&mut cluster.client(&all).await?, &format!("beside {checking}")).await?;
        compact(&mut cluster.client(&all).await?).await?;
        let now = checks();
        wait_for("another check", async || (checks() > now).then_some(())).await?;
        if cluster.system(checking) == Cairn {
            let compared = "finished compaction hash check";
            let now = logged(compared);
            wait_for("a check of compactions", async || (logged(compared) > now).then_some(())).await?;
        }
        hashes_are_equal(&cluster).await?;
        let alarms = cluster.client(&[0]).await?.alarm(AlarmAction::Get, AlarmType::None, None).await?;
        assert!(alarms.alarms().is_empty(), "{alarms:?}");
        for word in ["found hash mismatch", "found different", "failed to check", "invalid character"] {
            assert_eq!(logged(word), 0, "{word}: {}", cluster.log_tails());
        }
    }
    cluster.wait_for_same_data(&all).await?;
    Ok(())
}

/// `etcdctl endpoint hashkv` of all members, at one revision.
async fn hashes_are_equal(cluster: &Cluster) -> Result<()> {
    let put = cluster.client(&[0]).await?.put("hashed", "", None).await?;
    let revision = put.header().context("a header")?.revision();
    let line = format!("endpoint hashkv --cluster --rev={revision}");
    let mut hashes = Vec::new();
    wait_for("all members tell their hash", async || {
        // A member that lags refuses, and one that still compacts has another hash.
        let told = run(&mut etcdctl(&cluster.endpoints(&[0])), &line).ok()?;
        // After endpoint and hash, later versions print the hash revision, which etcd 3.5 does not return.
        hashes = told.lines().filter_map(|line| Some(line.split(", ").nth(1)?.to_owned())).collect();
        (hashes.len() == cluster.size() && hashes.iter().all(|hash| *hash == hashes[0])).then_some(())
    })
    .await
    .with_context(|| format!("at {revision}: {hashes:?}"))
}

/// The members of an etcd cluster are replaced by Cairn one by one, under load.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_cluster_migrates_from_etcd_to_cairn() -> Result<()> {
    let version = joint_version(Etcd);
    let mut cluster = Cluster::start(plan(&[Etcd; 3]).flags(&["--snapshot-count", "1000"])).await?;
    fill(&cluster, &[0, 1, 2], MORE_THAN_ETCD_KEEPS, 100).await?;
    // A removed etcd does not transfer its leadership.
    cluster.make_leader(1).await?;
    let mut load = Some(Load::start(&cluster, &[0, 1, 2]));
    for leaving in 0..3 {
        if leaving == 2
            && let Some(load) = load.take()
        {
            // The next member to be removed is the last one that these clients know.
            load.finish(&cluster, &[2, 3, 4]).await?;
        }
        cluster.remove(leaving).await?;
        cluster.ended(leaving).await?;
        let joining = cluster.add(Cairn, false).await?;
        cluster.start_member(joining)?;
        let now = cluster.running();
        cluster.leader_of(&now).await?;
        cluster.ready().await?;
        if let Some(load) = &load {
            load.progress(WRITES).await?;
        }
        wait_for_same_members(&cluster, &now).await?;
        if leaving == 0 {
            assert!(snapshots_received(&cluster, joining)? > 0, "{}", cluster.log_tails());
            wait_for_version(&cluster, &now, &version).await?;
            cluster.make_leader(joining).await?;
        }
    }
    // Without an older member, the cluster version rises.
    let mut finish = Command::new(tests::binary());
    finish.args(["migrate", "finish", "--endpoints", &cluster.endpoint(3)]);
    assert!(finish.status()?.success());
    wait_for_version(&cluster, &[3, 4, 5], CAIRNS_VERSION).await?;
    cluster.wait_for_same_data(&[3, 4, 5]).await?;
    // The data came with snapshots, and survives a restart of all members.
    for index in [3, 4, 5] {
        cluster.kill(index)?;
    }
    for index in [3, 4, 5] {
        cluster.start_member(index)?;
    }
    cluster.ready().await?;
    wait_for_same_members(&cluster, &[3, 4, 5]).await?;
    cluster.wait_for_same_data(&[3, 4, 5]).await?;
    Ok(())
}

/// etcd installs Cairn's snapshot, restarts from it, and leads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcd_installs_a_snapshot_of_cairn() -> Result<()> {
    let version = joint_version(Etcd);
    // The first one keeps the cluster at a version that etcd 3.5 can join.
    let few = ["--snapshot-count", "1000"];
    let mut cluster = Cluster::start(plan(&[Etcd, Cairn, Cairn]).flags(&few).small_segments()).await?;
    wait_for_version(&cluster, &[0, 1, 2], &version).await?;
    cluster.make_leader(0).await?;
    // Only Cairn has these flags.
    cluster.flags_mut().extend(KEEP_FEW_ENTRIES.map(str::to_owned));
    for index in [1, 2] {
        cluster.kill(index)?;
        cluster.restart(index).await?;
    }
    let flags = cluster.flags_mut();
    flags.truncate(flags.len() - KEEP_FEW_ENTRIES.len());
    cluster.make_leader(1).await?;
    every_kind(&mut cluster.client(&[1]).await?, "before").await?;

    // One member has missed many entries, and one is new.
    cluster.kill(0)?;
    fill_too_much(&cluster, &[1, 2]).await?;
    let load = Load::start(&cluster, &[1, 2]);
    cluster.start_member(0)?;
    load.progress(WRITES).await?;
    load.finish(&cluster, &[1, 2]).await?;
    // An etcd that gets its own published attributes by a snapshot waits for them until a timeout.
    cluster.ready().await?;
    cluster.wait_for_same_data(&[0, 1, 2]).await?;
    assert!(snapshots_received(&cluster, 0)? >= 1, "{}", cluster.log_tails());
    let joining = cluster.add(Etcd, false).await?;
    cluster.start_member(joining)?;
    cluster.ready().await?;
    let all = [joining, 0, 1, 2];
    cluster.wait_for_same_data(&all).await?;
    assert!(snapshots_received(&cluster, joining)? >= 1, "{}", cluster.log_tails());
    wait_for_same_members(&cluster, &all).await?;

    for index in [0, joining] {
        cluster.kill(index)?;
        cluster.restart(index).await?;
        cluster.make_leader(index).await?;
        let mut client = cluster.client(&[index]).await?;
        every_kind(&mut client, &format!("led by {index}")).await?;
        compact(&mut client).await?;
        cluster.wait_for_same_data(&all).await?;
    }
    wait_for_same_members(&cluster, &all).await
}

/// etcd refuses to join a cluster of a later version. Cairn does the same.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcd_of_an_older_version_does_not_join_a_newer_cluster() -> Result<()> {
    let version = joint_version(Etcd);
    ensure!(version != CAIRNS_VERSION, "this needs an older etcd in CAIRN_CLUSTER_ETCD_BIN_DIR");
    let mut cluster = Cluster::start(plan(&[Cairn])).await?;
    wait_for_version(&cluster, &[0], CAIRNS_VERSION).await?;
    let joining = cluster.add(Etcd, true).await?;
    cluster.start_member(joining)?;
    let status = cluster.ended(joining).await?;
    assert!(!status.success(), "{status}");
    let log = cluster.log(joining);
    assert!(log.contains("incompatible with current running cluster"), "{}", cluster.log_tails());
    Ok(())
}

/// A learner of either system catches up from a leader of the other, and is promoted by it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn learners_are_promoted_by_leaders_of_the_other_system() -> Result<()> {
    let version = joint_version(Etcd);
    let mut cluster = Cluster::start(plan(&[Etcd, Cairn, Etcd])).await?;
    wait_for_version(&cluster, &[0, 1, 2], &version).await?;
    for (leader, system) in [(0, Cairn), (1, Etcd)] {
        cluster.make_leader(leader).await?;
        let learner = cluster.add(system, true).await?;
        cluster.start_member(learner)?;
        cluster.ready().await?;
        let follower = if leader == 0 { 1 } else { 2 };
        let mut client = cluster.client(&[follower]).await?;
        let id = cluster.id(learner);
        wait_for("the learner is promoted", async || client.member_promote(id).await.ok()).await?;
        wait_for("the learner is a voter", async || {
            cluster.status(learner).await.filter(|status| !status.is_learner())
        })
        .await?;
        cluster.make_leader(learner).await?;
        every_kind(&mut cluster.client(&[learner]).await?, &format!("led by {learner}")).await?;
        let all: Vec<usize> = cluster.indexes().collect();
        cluster.wait_for_same_data(&all).await?;
        wait_for_same_members(&cluster, &all).await?;
    }
    Ok(())
}
