//! Clusters of etcd that have grown as under k3s or Talos: servers ask to join as learners at the same time,
//! and etcd refuses all but one.

use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use etcd_client::{MemberAddOptions, Permission};
use tests::support::retry;
use tests::{Cluster, System, connect_as, wait_for};

use crate::load::{Load, PREFIX};
use crate::mixed::wait_for_same_members;
use crate::moving::{Migration, ROOT, ask_for_names, plan, start, start_as};

/// The user of the load.
const WRITER: (&str, &str) = ("writer", "secret");

/// The writes that have to be acknowledged after each step.
const WRITES: u64 = 100;

/// Grows a lone etcd to this size. While a member in `contested` is a learner, all later ones ask to join.
async fn grow(etcd: System, size: usize, contested: &[usize]) -> Result<Cluster> {
    let mut cluster = start(plan(&[etcd]).quick_elections().flags(&["--bcrypt-cost=4"])).await?;
    let mut client = cluster.client(&[0]).await?;
    (1..size).try_for_each(|_| cluster.expect(etcd).map(drop))?;
    let learner = || Some(MemberAddOptions::new().with_is_learner());
    let second = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    for index in 1..size {
        let url = cluster.advertised_peer(index);
        let added =
            retry("a learner is added", async || client.member_add([url.clone()], learner()).await).await?;
        for later in (index + 1..size).filter(|_| contested.contains(&index)) {
            let refusal = client.member_add([cluster.advertised_peer(later)], learner()).await.err();
            ensure!(format!("{refusal:?}").contains("too many learner members"), "{refusal:?}");
        }
        let refused_in = second();
        let members = (0..=index).map(|member| format!("m{member}={}", cluster.advertised_peer(member)));
        cluster.set_joining(index, Vec::from_iter(members).join(","));
        cluster.start_member(index)?;
        let id = added.member().context("a member")?.id();
        retry("the learner is promoted", async || client.member_promote(id).await).await?;
        // A member's ID depends on the second in which it was added.
        wait_for("the next second", async || (second() > refused_in).then_some(())).await?;
    }
    cluster.ready().await?;
    wait_for_same_members(&cluster, &Vec::from_iter(cluster.indexes())).await?;
    Ok(cluster)
}

async fn assert_refuses_learner(cluster: &Cluster, at: usize, url: &str) -> Result<()> {
    let mut client = cluster.client(&[at]).await?;
    wait_for("etcd refuses the learner", async || {
        let added = client.member_add([url], Some(MemberAddOptions::new().with_is_learner())).await;
        format!("{added:?}").contains("too many learner members").then_some(())
    })
    .await
}

async fn switch(cluster: &mut Cluster, index: usize) -> Result<()> {
    cluster.terminate(index).await?;
    start_as(cluster, index, System::Cairn).await?;
    write(cluster, index).await
}

async fn write(cluster: &Cluster, at: usize) -> Result<()> {
    retry("a write", async || anyhow::Ok(cluster.client(&[at]).await?.put("key", "", None).await?))
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_first_learner_that_etcd_refuses_is_in_no_member_list() -> Result<()> {
    let mut cluster = start(plan(&[System::LaterEtcd; 3]).flags(&["--max-learners=0"])).await?;
    cluster.make_leader(2).await?;
    switch(&mut cluster, 0).await?;
    assert_refuses_learner(&cluster, 2, "http://127.0.0.1:1").await?;
    // This one finds the entry in etcd's WAL.
    switch(&mut cluster, 1).await?;
    write(&cluster, 0).await?;
    wait_for_same_members(&cluster, &[0, 1, 2]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_member_that_returns_after_the_last_etcd_adds_no_refused_learner() -> Result<()> {
    let mut cluster = start(plan(&[System::LaterEtcd; 5])).await?;
    let witness = 0;
    let absent = 1;
    let etcds = [2, 3, 4];
    cluster.make_leader(4).await?;
    switch(&mut cluster, witness).await?;
    switch(&mut cluster, absent).await?;
    let mut client = cluster.client(&[4]).await?;
    let learner = || Some(MemberAddOptions::new().with_is_learner());
    retry("a learner is added", async || client.member_add(["http://127.0.0.1:1"], learner()).await).await?;
    write(&cluster, absent).await?;
    cluster.terminate(absent).await?;
    assert_refuses_learner(&cluster, 4, "http://127.0.0.1:2").await?;
    // The others lack that part of the log after their conversion, and would send a snapshot.
    cluster.make_leader(witness).await?;
    for index in etcds {
        switch(&mut cluster, index).await?;
    }
    cluster.start_member(absent)?;
    write(&cluster, absent).await?;
    assert_eq!(cluster.client(&[absent]).await?.member_list().await?.members().len(), 6);
    ensure!(cluster.log(absent).contains("Absent"), "{}", cluster.log_tails());
    Ok(())
}

/// What the etcdctl of that etcd prints for a member.
fn member_list(cluster: &Cluster, etcd: System, index: usize) -> Result<String> {
    let listed = Command::new(etcd.binary()?.with_file_name("etcdctl"))
        .args([
            "member",
            "list",
            "--user=root:secret",
            "--command-timeout=30s",
            "--endpoints",
            &cluster.endpoint(index),
        ])
        .output()?;
    ensure!(listed.status.success(), "{}", String::from_utf8_lossy(&listed.stderr));
    Ok(String::from_utf8(listed.stdout)?)
}

/// Switches the members as `migrate cluster` asks. While each is down, another one is killed, and the command
/// may stop.
async fn migrate(cluster: &mut Cluster, load: &Load, to: System) -> Result<()> {
    let mut flags = vec!["--dry-run=false", "--user=root:secret"];
    flags.extend((to != System::Cairn).then_some("--back"));
    let endpoints = cluster.endpoints(&Vec::from_iter(cluster.indexes()));
    let mut said = String::new();
    let mut step = 0;
    for _ in 0..4 * cluster.size() {
        let mut migration = Migration::start(&endpoints, &flags)?;
        while let Some(index) = migration.names_member().await? {
            if cluster.system(index) == to {
                continue;
            }
            step += 1;
            match step % 2 {
                0 => cluster.kill(index)?,
                _ => cluster.terminate(index).await?,
            }
            let other = cluster.others(index)[step % (cluster.size() - 1)];
            cluster.kill(other)?;
            load.progress(WRITES).await?;
            cluster.start_member(other)?;
            start_as(cluster, index, to).await?;
            load.progress(WRITES).await?;
        }
        let is_done;
        (is_done, said) = migration.ends().await?;
        ensure!(!said.contains("differ between") && !said.contains("different data"), "{said}");
        if is_done {
            ensure!(step == cluster.size(), "{said}");
            return Ok(());
        }
    }
    anyhow::bail!("{said}\n{}", cluster.log_tails())
}

async fn moves_to_cairn_and_back(etcd: System) -> Result<()> {
    let mut cluster = grow(etcd, 5, &[1, 2, 3]).await?;
    let mut client = cluster.client(&[0]).await?;
    client.role_add("load").await?;
    client.role_grant_permission("load", Permission::read_write(PREFIX).with_prefix()).await?;
    client.user_add(WRITER.0, WRITER.1, None).await?;
    client.user_grant_role(WRITER.0, "load").await?;
    ask_for_names(&cluster).await?;
    let all = Vec::from_iter(cluster.indexes());
    let endpoints = cluster.endpoints(&all);
    let members = member_list(&cluster, etcd, 0)?;
    let load = Load::start_as(Some(WRITER), &endpoints);
    for to in [System::Cairn, etcd] {
        migrate(&mut cluster, &load, to).await?;
        for index in cluster.indexes() {
            let listed = member_list(&cluster, etcd, index)?;
            ensure!(listed == members, "member {index} of {to:?} lists\n{listed}and etcd listed\n{members}");
        }
    }
    retry("authentication is disabled", async || {
        anyhow::Ok(connect_as(Some(ROOT), &endpoints, tests::TIMEOUT).await?.auth_disable().await?)
    })
    .await?;
    load.finish(&cluster, &all).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: it kills etcd under load, which needs 3.5.3 or later"]
async fn five_members_of_the_older_etcd_move_to_cairn_and_back() -> Result<()> {
    moves_to_cairn_and_back(System::Etcd).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: it takes minutes"]
async fn five_members_of_the_later_etcd_move_to_cairn_and_back() -> Result<()> {
    moves_to_cairn_and_back(System::LaterEtcd).await
}
