//! Leases while leaders change: none expires early, every one expires in the end, and only the leader renews them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};
use etcd_client::{Client, PutOptions};
use futures_util::future::try_join_all;
use tests::support::count;
use tests::{Cluster, Plan, System, connect, wait_for, wait_for_within};
use tokio_stream::StreamExt as _;

/// Renews a lease once. Returns the new TTL in seconds.
async fn renew(client: &mut Client, lease: i64) -> Result<i64> {
    let (mut keeper, mut answers) = client.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    Ok(answers.message().await?.context("an answer")?.ttl())
}

/// Renews a lease through a member, and retries while there is no leader.
async fn renew_through(cluster: &Cluster, index: usize, lease: i64) -> Result<i64> {
    let mut last = None;
    let renewed = wait_for("a lease is renewed", async || {
        let renewing = async {
            let mut client = cluster.client_within(&[index], Duration::from_secs(2)).await?;
            renew(&mut client, lease).await
        };
        // A member may still wait for an answer of the old leader.
        let renewing = tokio::time::timeout(Duration::from_secs(1), renewing);
        match renewing.await.map_err(Into::into).and_then(|renewed| renewed) {
            Ok(ttl) => Some(Ok(ttl)),
            // An expired lease cannot be renewed, so retries would not help.
            Err(error) if error.to_string().contains("lease not found") => Some(Err(error)),
            Err(error) => {
                last = Some(error.to_string());
                None
            }
        }
    });
    renewed.await.and_then(|renewed| renewed).with_context(|| format!("through member {index}: {last:?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_renews_and_lists_every_lease() -> Result<()> {
    let cluster = Cluster::start(Plan::of(3)).await?;
    for granted_by in cluster.indexes() {
        let mut client = cluster.client(&[granted_by]).await?;
        let lease = client.lease_grant(100 + granted_by as i64, None).await?.id();
        client.put(format!("k{granted_by}"), "v", Some(PutOptions::new().with_lease(lease))).await?;
        for asked in cluster.indexes() {
            let mut client = cluster.client(&[asked]).await?;
            assert_eq!(renew(&mut client, lease).await?, 100 + granted_by as i64);
            let options = etcd_client::LeaseTimeToLiveOptions::new().with_keys();
            let told = client.lease_time_to_live(lease, Some(options)).await?;
            assert!((95..=100 + granted_by as i64).contains(&told.ttl()), "{} s", told.ttl());
            assert_eq!(told.keys(), [format!("k{granted_by}").into_bytes()]);
            assert!(renew(&mut client, 4711).await.is_err(), "there is no such lease");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_lease_survives_changes_of_the_leader_and_then_expires() -> Result<()> {
    const TTL: i64 = 6;
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let mut client = cluster.client(&[0, 1, 2]).await?;
    let lease = client.lease_grant(TTL, None).await?.id();
    client.put("leased", "v", Some(PutOptions::new().with_lease(lease))).await?;
    for _ in 0..3 {
        let leader = cluster.leader().await?;
        let follower = cluster.others(leader)[0];
        cluster.kill(leader)?;
        assert_eq!(renew_through(&cluster, follower, lease).await?, TTL);
        cluster.restart(leader).await?;
        assert_eq!(renew_through(&cluster, leader, lease).await?, TTL);
    }
    let renewed = Instant::now();
    // Now nobody renews it, and the leader changes once more.
    let leader = cluster.leader().await?;
    let others = cluster.others(leader);
    cluster.kill(leader)?;
    cluster.leader_of(&others).await?;
    let mut client = cluster.client(&others).await?;
    wait_for("the lease ends", async || {
        let found = client.get("leased", None).await.ok()?;
        found.kvs().is_empty().then_some(())
    })
    .await?;
    let lived = renewed.elapsed();
    println!("a lease of {TTL} s lived for {lived:?} over a change of leaders");
    assert!(lived >= Duration::from_secs(TTL as u64), "it ended after {lived:?}");
    cluster.restart(leader).await?;
    cluster.wait_for_same_data(&[0, 1, 2]).await?;
    Ok(())
}

/// A leader that was paused for longer than the TTL of a lease must not revoke it when it resumes: the lease was
/// renewed through the new leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_leader_revokes_no_lease_that_others_renewed() -> Result<()> {
    if System::under_test() == System::Etcd {
        println!("SKIPPED: etcd 3.5.1 does end such leases (etcd-io/etcd 15247)");
        return Ok(());
    }
    const TTL: i64 = 10;
    /// The length of the pause, and of the time after it.
    const BEYOND_TTL: Duration = Duration::from_secs(TTL as u64 + 5);
    /// Renewals come many times in a lease's life.
    const BETWEEN: Duration = Duration::from_millis(200);
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    for _ in 0..2 {
        let leader = cluster.leader().await?;
        let others = cluster.others(leader);
        let mut client = cluster.client(&others).await?;
        // All leases are handled at once: one after the other, a busy machine may need longer than they live.
        let grants = (0..10).map(|_| {
            let mut client = client.clone();
            async move {
                let lease = client.lease_grant(TTL, None).await?.id();
                client.put(format!("leased/{lease}"), "v", Some(PutOptions::new().with_lease(lease))).await?;
                anyhow::Ok(lease)
            }
        });
        let leases = try_join_all(grants).await?;
        let first = leases[0];
        cluster.pause(leader)?;
        let asleep = Instant::now();
        while asleep.elapsed() < BEYOND_TTL {
            let renewed =
                try_join_all(leases.iter().map(|&lease| renew_through(&cluster, others[0], lease))).await;
            assert_eq!(renewed.with_context(|| format!("{:?} asleep", asleep.elapsed()))?, [TTL; 10]);
            tokio::time::sleep(BETWEEN).await;
        }
        // The leader gets a renewal as it resumes, which it may forward or refuse.
        // Nobody waits for that, since the other leases need their renewals meanwhile.
        let sleeper = cluster.endpoint(leader);
        let late = tokio::spawn(async move {
            let asked = Instant::now();
            let renewed = renew(&mut connect(&[sleeper], Duration::from_secs(10)).await?, first).await;
            println!("the resumed leader answers after {:?}: {renewed:?}", asked.elapsed());
            anyhow::Ok(())
        });
        cluster.resume(leader)?;
        let awake = Instant::now();
        while awake.elapsed() < BEYOND_TTL {
            let renewed =
                try_join_all(leases.iter().map(|&lease| renew_through(&cluster, others[1], lease))).await;
            assert_eq!(renewed.with_context(|| format!("{:?} awake", awake.elapsed()))?, [TTL; 10]);
            tokio::time::sleep(BETWEEN).await;
        }
        let all = etcd_client::GetOptions::new().with_prefix().with_count_only();
        assert_eq!(client.get("leased/", Some(all)).await?.count(), 10);
        let revocations = leases.iter().map(|&lease| {
            let mut client = client.clone();
            async move { client.lease_revoke(lease).await }
        });
        try_join_all(revocations).await?;
        late.await??;
    }
    cluster.wait_for_same_data(&[0, 1, 2]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_expire_under_every_leader() -> Result<()> {
    const LEASES: i64 = 200;
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let mut client = cluster.client(&[0, 1, 2]).await?;
    let begun = Instant::now();
    for number in 0..LEASES {
        let lease = client.lease_grant(3, None).await?.id();
        client.put(format!("leased/{number}"), "v", Some(PutOptions::new().with_lease(lease))).await?;
    }
    // The leader is killed when it has revoked some of the leases. The new leader must revoke the rest.
    let (indexes, leader) = (cluster.indexes().collect::<Vec<_>>(), cluster.leader().await?);
    let prefix = || Some(etcd_client::GetOptions::new().with_prefix().with_count_only());
    let mut at_follower = cluster.client(&cluster.others(leader)).await?;
    wait_for_within(Duration::from_secs(30), "leases end", async || {
        at_follower.get("leased/", prefix()).await.ok().filter(|found| found.count() < LEASES)
    })
    .await?;
    assert!(begun.elapsed() >= Duration::from_secs(3));
    cluster.kill(leader)?;
    wait_for("all leases end", async || {
        at_follower.get("leased/", prefix()).await.ok().filter(|found| found.count() == 0)
    })
    .await?;
    wait_for("no lease is left", async || {
        at_follower.leases().await.ok().filter(|left| left.leases().is_empty())
    })
    .await?;
    cluster.restart(leader).await?;
    cluster.wait_for_same_data(&indexes).await?;
    Ok(())
}

/// Grants a lease of 5 s that nobody renews, and changes the leader every two seconds until its key is deleted.
async fn expire_under_changes(
    cluster: &mut Cluster,
    change: impl AsyncFn(&mut Cluster) -> Result<()>,
) -> Result<()> {
    const TTL: u64 = 5;
    let indexes: Vec<usize> = cluster.indexes().collect();
    let mut client = cluster.client(&indexes).await?;
    let begun = Instant::now();
    let lease = client.lease_grant(TTL as i64, None).await?.id();
    client.put("leased", "v", Some(PutOptions::new().with_lease(lease))).await?;
    // If every leader started the lease's time anew, it would never expire.
    for changes in 0..20 {
        let begun_to_wait = Instant::now();
        while begun_to_wait.elapsed() < Duration::from_secs(2) {
            let Ok(found) = client.get("leased", None).await else { continue };
            if found.kvs().is_empty() {
                println!("a lease of {TTL} s lived for {:?} over {changes} changes", begun.elapsed());
                assert!(begun.elapsed() >= Duration::from_secs(TTL), "it ended too early");
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        change(cluster).await?;
    }
    anyhow::bail!("the lease outlives its leaders: {:?}", begun.elapsed())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_expires_under_constant_transfers() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    expire_under_changes(&mut cluster, async |cluster| {
        let leader = cluster.leader().await?;
        let next = cluster.id((leader + 1) % 3);
        // On a busy machine the leader may have changed meanwhile.
        let _ = cluster.client(&[leader]).await?.move_leader(next).await;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_expires_under_constant_restarts() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(1)).await?;
    expire_under_changes(&mut cluster, async |cluster| {
        cluster.terminate(0).await?;
        cluster.restart(0).await
    })
    .await?;
    expire_under_changes(&mut cluster, async |cluster| {
        cluster.kill(0)?;
        cluster.restart(0).await
    })
    .await
}

/// Grants `CAIRN_TEST_LEASES` leases with different TTLs, then transfers the leadership and restarts all members. No
/// lease expires early, and none lives longer than its TTL plus the time without a leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_leases_expire_on_time_after_a_transfer_and_a_restart() -> Result<()> {
    const AT_ONCE: usize = 50;
    // Allowed beyond the time without a leader: remaining times are rounded up to seconds at each change, and the
    // test polls.
    const SLACK: Duration = Duration::from_secs(8);
    let leases = count("CAIRN_TEST_LEASES", 2_000);
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let indexes: Vec<usize> = cluster.indexes().collect();
    let client = cluster.client(&indexes).await?;
    let begun = Instant::now();
    // The last lease is granted before the first may expire.
    let shortest = 10 + leases / 1_000;
    let mut granting = tokio::task::JoinSet::new();
    for first in 0..AT_ONCE {
        let mut client = client.clone();
        granting.spawn(async move {
            let mut granted = Vec::new();
            for number in (first..leases).step_by(AT_ONCE) {
                let (ttl, asked) = ((shortest + number % 30) as u64, Instant::now());
                let id = client.lease_grant(ttl as i64, None).await?.id();
                granted.push((id, asked + Duration::from_secs(ttl)));
            }
            anyhow::Ok(granted)
        });
    }
    let mut ends = BTreeMap::new();
    while let Some(granted) = granting.join_next().await {
        ends.extend(granted??);
    }
    let granted = begun.elapsed();
    assert_eq!(ends.len(), leases);

    let leader = cluster.leader().await?;
    let (next, changed) = (cluster.others(leader)[0], Instant::now());
    cluster.client(&[leader]).await?.move_leader(cluster.id(next)).await?;
    let mut client = cluster.client(&indexes).await?;
    wait_for("a write is accepted", async || client.put("k", "v", None).await.ok()).await?;
    let handed_over = changed.elapsed();

    let stopped = Instant::now();
    for &index in &indexes {
        cluster.terminate(index).await?;
    }
    let down = stopped.elapsed();
    for &index in &indexes {
        cluster.start_member(index)?;
    }
    let mut client = cluster.client(&indexes).await?;
    wait_for("a write is accepted", async || client.put("k", "v", None).await.ok()).await?;
    let restarted = stopped.elapsed();

    let mut latest = Duration::ZERO;
    while !ends.is_empty() {
        let asked = Instant::now();
        let Ok(found) = client.leases().await else { continue };
        let left: BTreeSet<i64> = found.leases().iter().map(|lease| lease.id()).collect();
        let now = Instant::now();
        ends.retain(|id, end| {
            if left.contains(id) {
                latest = latest.max(asked.saturating_duration_since(*end));
                return true;
            }
            assert!(*end <= now, "lease {id:x} ended {:?} early", *end - now);
            false
        });
        assert!(latest <= handed_over + restarted + SLACK, "{} leases are {latest:?} late", ends.len());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    println!(
        "{leases} leases: granted in {granted:?}, writes went on {handed_over:?} after a hand-over; all members \
         stopped in {down:?} and wrote again after {restarted:?}; the last lease ended {latest:?} late"
    );
    Ok(())
}

/// After a change of leader, the log has a checkpoint of every lease, which the next renewal clears. Renewals of one
/// moment share the entries for it, and the request to the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_of_many_leases_share_entries_of_the_log() -> Result<()> {
    const TTL: i64 = 600;
    let leases = i64::try_from(count("CAIRN_TEST_LEASES", 2_000))?;
    let mut cluster = Cluster::start(Plan::of(3).calm()).await?;
    let channel = async |cluster: &Cluster, index| {
        anyhow::Ok(tonic::transport::Channel::from_shared(cluster.endpoint(index))?.connect().await?)
    };
    let leader = cluster.leader().await?;
    let client = LeaseClient::new(channel(&cluster, leader).await?);
    let mut grants = tokio::task::JoinSet::new();
    for first in 1..=50 {
        let mut client = client.clone();
        grants.spawn(async move {
            for id in (first..=leases).step_by(50) {
                client.lease_grant(LeaseGrantRequest { id, ttl: TTL }).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(granted) = grants.join_next().await {
        granted??;
    }
    for asked in cluster.indexes() {
        let leader = cluster.leader().await?;
        wait_for("a second of a lease is over", async || {
            let left = cluster.client(&[leader]).await.ok()?.lease_time_to_live(leases, None).await.ok()?;
            (left.ttl() < TTL - 1).then_some(())
        })
        .await?;
        let next = cluster.others(leader)[0];
        cluster.client(&[leader]).await?.move_leader(cluster.id(next)).await?;
        cluster.leader().await?;
        let index = async |cluster: &Cluster| cluster.status(next).await.map(|status| status.raft_index());
        let before = wait_for("a status", async || index(&cluster).await).await?;
        let requests = tokio_stream::iter(1..=leases).map(|id| LeaseKeepAliveRequest { id });
        let begun = Instant::now();
        let mut client = LeaseClient::new(channel(&cluster, asked).await?);
        let mut answers = client.lease_keep_alive(requests).await?.into_inner();
        for id in 1..=leases {
            let answer = answers.message().await?.context("an answer for each")?;
            assert_eq!((answer.id, answer.ttl), (id, TTL));
        }
        assert!(answers.message().await?.is_none());
        let took = begun.elapsed();
        let entries = wait_for("a status", async || index(&cluster).await).await? - before;
        println!("{leases} renewals through member {asked}, led by {next}: {took:?}, {entries} entries");
        assert!(entries < leases as u64 / 10, "{entries} entries for {leases} renewals");

        // As many clients with a lease each, in the same moment.
        let begun = Instant::now();
        let mut renewals = tokio::task::JoinSet::new();
        for id in 1..=leases {
            let mut client = client.clone();
            renewals.spawn(async move {
                let request = tokio_stream::once(LeaseKeepAliveRequest { id });
                let mut answers = client.lease_keep_alive(request).await?.into_inner();
                let ttl = answers.message().await?.context("an answer")?.ttl;
                // A call that is dropped before its end is reset, and this client ends a connection after a thousand.
                assert!(answers.message().await?.is_none());
                anyhow::Ok(ttl)
            });
        }
        while let Some(renewed) = renewals.join_next().await {
            assert_eq!(renewed??, TTL);
        }
        println!("{leases} clients through member {asked}: {:?}", begun.elapsed());
    }
    Ok(())
}
