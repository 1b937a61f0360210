//! What clients notice when the leader is killed or stops: no wait for a timeout, and an error for calls that
//! were on their way. `benches failover` measures how long writes pause.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{WatchCreateRequest, WatchRequest};
use etcd_client::GetOptions;
use testkit::Distance;
use tests::support::retry;
use tests::{Cluster, Plan, System, TIMEOUT, wait_for, wait_for_within};
use tokio_stream::StreamExt as _;

use crate::members::metric;

/// Waits until one of these members accepts a write.
async fn next_write(cluster: &Cluster, indexes: &[usize]) -> Result<()> {
    let mut client = cluster.client(indexes).await?;
    let written = retry("a write is accepted", async || client.put("next", "", None).await).await;
    written.map(drop).with_context(|| cluster.log_tails())
}

/// The election timeout is longer than the test waits for the next term, so the refused connections must
/// cause it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_soon_after_the_leader_is_killed() -> Result<()> {
    let plan = match System::under_test() {
        System::Cairn => Plan::of(3).flags(&["--election-timeout=50000"]),
        // etcd does wait for the election timeout.
        System::Etcd | System::LaterEtcd => Plan::of(3),
    };
    let mut cluster = Cluster::start(plan).await?;
    for _ in 0..5 {
        let (leader, term) = cluster.leader_and_term_of(&[0, 1, 2]).await?;
        let others = cluster.others(leader);
        cluster.kill(leader)?;
        wait_for_within(Duration::from_secs(45), "an election begins", async || {
            cluster.status(others[0]).await.filter(|status| status.raft_term() > term)
        })
        .await?;
        // After a split vote, the next election does wait for the timeout.
        let endpoints = cluster.endpoints(&others);
        wait_for_within(3 * TIMEOUT, "there is a leader", async || tests::agreed_leader(&endpoints).await)
            .await?;
        next_write(&cluster, &others).await?;
        cluster.restart(leader).await?;
    }
    cluster.wait_for_same_data(&[0, 1, 2]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs alone: on a starved machine all members are slow, so the leader stays"]
async fn the_leadership_leaves_a_distant_member_and_no_request_fails() -> Result<()> {
    let round_trips = [80, 0, 0].map(Duration::from_millis).to_vec();
    let links = Some(Distance { round_trips, bits_per_second: None });
    let mut cluster = Cluster::start(Plan { systems: vec![System::Cairn; 3], links, ..Plan::of(3) }).await?;
    // The distant member wins an election, because the only other one lacks an entry.
    cluster.make_leader(1).await?;
    cluster.kill(2)?;
    next_write(&cluster, &[1]).await?;
    cluster.kill(1)?;
    cluster.start_member(2)?;
    ensure!(cluster.leader_of(&[0, 2]).await? == 0);
    cluster.restart(1).await?;

    let work = async |index| {
        let mut client = cluster.client(&[index]).await?;
        while ![cluster.id(1), cluster.id(2)].contains(&client.status().await?.leader()) {
            client.put("k", "v", None).await?;
            client.get("k", None).await?;
        }
        anyhow::Ok(())
    };
    let all = async { tokio::try_join!(work(0), work(1), work(2)) };
    tokio::time::timeout(2 * TIMEOUT, all).await.with_context(|| cluster.log_tails())??;
    ensure!(cluster.log(0).contains("a member that reaches a quorum faster"), cluster.log_tails());
    let (_, page) = crate::replicas::cairn(&cluster, 1, "status")?;
    let shown = page.split_once("  from m0, ").and_then(|(_, rest)| rest.split_once(" ms to m"));
    ensure!(shown.context(page.clone())?.0.parse::<f64>()? >= 80.0, page);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_leader_transfers_its_leadership() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    for _ in 0..5 {
        let (leader, term) = cluster.leader_and_term_of(&[0, 1, 2]).await?;
        let others = cluster.others(leader);
        let logged = cluster.log(leader).len();
        cluster.terminate(leader).await?;
        ensure!(cluster.log(leader)[logged..].contains("leadership transfer finished"), cluster.log_tails());
        next_write(&cluster, &others).await?;
        assert_eq!(
            cluster.leader_and_term_of(&others).await?.1,
            term + 1,
            "no election follows the transfer"
        );
        cluster.restart(leader).await?;
    }
    cluster.wait_for_same_data(&[0, 1, 2]).await?;
    Ok(())
}

/// If they waited for the timeout of requests instead, those at the new follower would get
/// `request timed out` without a reason.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_forwarded_to_a_dead_leader_fail_once_another_is_elected() -> Result<()> {
    const WRITES: usize = 20;
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let leader = cluster.leader().await?;
    let others = cluster.others(leader);
    // It gets the writes, and does nothing with them.
    cluster.pause(leader)?;
    let mut writes = tokio::task::JoinSet::new();
    for number in 0..WRITES {
        let mut client = cluster.client(&[others[number % 2]]).await?;
        writes.spawn(async move { client.put(format!("lost/{number}"), "", None).await });
    }
    wait_for("all writes are under way", async || {
        let pending = others.iter().map(|&index| metric(&cluster, index, "etcd_server_proposals_pending"));
        (pending.sum::<Result<usize>>().ok()? == WRITES).then_some(())
    })
    .await?;
    cluster.kill(leader)?;
    while let Some(write) = writes.join_next().await {
        let error = write?.err().context("nobody can know that it is written")?.to_string();
        ensure!(error.contains("previous leader failure"), "{error}");
    }
    // The new leader works, and nobody has given it the old writes in silence.
    let mut client = cluster.client(&others).await?;
    client.put("next", "", None).await?;
    let found = client.get("lost/", Some(GetOptions::new().with_prefix().with_count_only())).await?;
    assert_eq!(found.count(), 0);
    Ok(())
}

/// The watch waits for one election timeout after the loss, and a failed election is repeated after one of
/// the candidate. So the others return with a shorter one, and as a majority.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_requires_a_leader_waits_for_the_election() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).flags(&["--election-timeout=50000"])).await?;
    let leader = cluster.leader().await?;
    let [asked, other] = cluster.others(leader)[..] else { anyhow::bail!("two others") };
    cluster.kill(other)?;
    cluster.kill(leader)?;
    wait_for("the leader is missed", async || {
        cluster.status(asked).await.filter(|status| status.leader() == 0).map(drop)
    })
    .await?;
    let channel = tonic::transport::Channel::from_shared(cluster.endpoint(asked))?.connect().await?;
    let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut request = tonic::Request::new(tokio_stream::once(create).chain(tokio_stream::pending()));
    request.metadata_mut().insert("hasleader", "true".parse()?);
    let mut watch = tokio::spawn(async move {
        let mut answers = WatchClient::new(channel).watch(request).await?.into_inner();
        anyhow::Ok(answers.message().await?.context("an answer")?)
    });
    // A refusal would come at once.
    if let Ok(early) = tokio::time::timeout(Duration::from_millis(300), &mut watch).await {
        anyhow::bail!("it was answered without a leader: {early:?}");
    }
    cluster.flags_mut().push("--election-timeout=1000".to_owned());
    cluster.start_member(leader)?;
    cluster.start_member(other)?;
    let answer = watch.await??;
    assert!(answer.created && !answer.canceled, "{answer:?}");
    Ok(())
}

/// If each call waited for an election timeout, all of them would need several times the test's limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_that_require_a_leader_fail_at_once_if_it_has_long_been_gone() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let options = etcd_client::ConnectOptions::new().with_require_leader(true);
    let mut client = etcd_client::Client::connect([cluster.endpoint(0)], Some(options)).await?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    let has_no_leader = async || cluster.status(0).await.filter(|status| status.leader() == 0);
    wait_for("the leader is missed", has_no_leader).await?;
    let calls = async {
        for _ in 0..3 * TIMEOUT.as_secs() {
            assert_eq!(tests::support::refusal(client.get("k", None).await).1, "etcdserver: no leader");
        }
    };
    tokio::time::timeout(TIMEOUT, calls).await.context("the calls wait")
}

/// The log of a member notes the commit index late, so that alone does not tell what clients were answered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_new_cluster_has_the_last_writes_before_a_power_failure() -> Result<()> {
    const WRITES: i64 = 20;
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let leader = cluster.leader().await?;
    let mut client = cluster.client(&[leader]).await?;
    for number in 0..WRITES {
        client.put(format!("kept/{number}"), "", None).await?;
    }
    for index in cluster.indexes() {
        cluster.kill(index)?;
    }
    cluster.flags_mut().push("--force-new-cluster".to_owned());
    cluster.start_member(leader)?;
    cluster.ready().await?;
    let mut client = cluster.client(&[leader]).await?;
    let found = client.get("kept/", Some(GetOptions::new().with_prefix().with_count_only())).await?;
    assert_eq!(found.count(), WRITES);
    assert_eq!(client.member_list().await?.members().len(), 1);
    Ok(())
}
