//! Leases while leaders change: none expires early, every one expires in the end, and only the leader renews
//! them.
//!
//! Tests of the time that a leader passes on, or that it misses in a pause, use real time:
//! `cairn dev advance` would write the remaining times to the log itself. Those tests hold whatever the
//! machine's stalls are.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};
use etcd_client::{Client, GetOptions, PutOptions};
use futures_util::future::try_join_all;
use tests::support::{count, retry};
use tests::{Cluster, Plan, System, TIMEOUT, connect, wait_for, wait_for_same_data, wait_for_within};
use tokio_stream::StreamExt as _;

use crate::dev::{Dev, client_of};

/// Grants a lease and attaches a key. Returns its id, and a time before the grant.
pub(crate) async fn lease_a_key(client: &mut Client, key: &str, ttl: i64) -> Result<(i64, Instant)> {
    retry("a key is leased", async || {
        let asked = Instant::now();
        let lease = client.lease_grant(ttl, None).await?.id();
        client.put(key, "v", Some(PutOptions::new().with_lease(lease))).await?;
        anyhow::Ok((lease, asked))
    })
    .await
}

pub(crate) async fn count_keys(client: &mut Client, prefix: &str) -> Result<i64> {
    let options = GetOptions::new().with_prefix().with_count_only();
    Ok(retry("keys are counted", async || client.get(prefix, Some(options.clone())).await).await?.count())
}

/// The remaining seconds of a lease, or -1 if it has ended.
pub(crate) async fn time_to_live(client: &mut Client, lease: i64) -> Result<i64> {
    Ok(retry("a lease is queried", async || client.lease_time_to_live(lease, None).await).await?.ttl())
}

/// Revokes a lease, unless it has ended.
pub(crate) async fn revoke(client: &mut Client, lease: i64) -> Result<()> {
    retry("a lease is revoked", async || match client.lease_revoke(lease).await {
        Err(error) if !error.to_string().contains("lease not found") => Err(error),
        _ => Ok(()),
    })
    .await
}

/// Renews a lease once. Returns the new TTL in seconds.
async fn renew(client: &mut Client, lease: i64) -> Result<i64> {
    let (mut keeper, mut answers) = client.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    Ok(answers.message().await?.context("an answer")?.ttl())
}

/// Renews a lease at a member, and retries while there is no leader. Returns 0 if the lease has ended.
pub(crate) async fn renew_at(endpoint: &str, lease: i64) -> Result<i64> {
    retry("a lease is renewed", async || {
        let mut client = connect(&[endpoint.to_owned()], TIMEOUT).await?;
        // A member may still wait for a response of the old leader.
        match tokio::time::timeout(Duration::from_secs(1), renew(&mut client, lease)).await? {
            Err(error) if error.to_string().contains("lease not found") => Ok(0),
            renewed => renewed,
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_renews_and_lists_every_lease() -> Result<()> {
    let cluster = Cluster::start(Plan::of(3)).await?;
    for granted_by in cluster.indexes() {
        let key = format!("k{granted_by}");
        let ttl = 600 + granted_by as i64;
        let (lease, _) = lease_a_key(&mut cluster.client(&[granted_by]).await?, &key, ttl).await?;
        for asked in cluster.indexes() {
            let mut client = cluster.client(&[asked]).await?;
            let renewed = Instant::now();
            assert_eq!(renew(&mut client, lease).await?, ttl);
            let options = etcd_client::LeaseTimeToLiveOptions::new().with_keys();
            let told = client.lease_time_to_live(lease, Some(options)).await?;
            let least = ttl - 1 - renewed.elapsed().as_secs().cast_signed();
            assert!((least..=ttl).contains(&told.ttl()), "{} s", told.ttl());
            assert_eq!(told.keys(), [key.as_bytes()]);
            assert!(renew(&mut client, 4711).await.is_err(), "there is no such lease");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_lease_survives_changes_of_the_leader_and_then_expires() -> Result<()> {
    const TTL: i64 = 3_600;
    /// A lease survives this time once, and not twice.
    const MOST: i64 = 3_000;
    let dev = Dev::start()?;
    let (lease, _) = lease_a_key(&mut connect(dev.endpoints(), TIMEOUT).await?, "leased", TTL).await?;
    for _ in 0..3 {
        let [leader, follower, _] = dev.members()?;
        dev.advance(MOST)?;
        dev.kill(&leader)?;
        assert_eq!(renew_at(&follower.endpoint, lease).await?, TTL);
        dev.advance(MOST)?;
        dev.restart()?;
        assert_eq!(renew_at(&leader.endpoint, lease).await?, TTL);
    }
    // Now it is not renewed, and the leader changes once more.
    let [leader, follower, _] = dev.members()?;
    dev.kill(&leader)?;
    let mut client = client_of(&follower).await?;
    dev.advance(MOST)?;
    assert_eq!(count_keys(&mut client, "leased").await?, 1, "it ended too early");
    dev.advance(MOST)?;
    assert_eq!(count_keys(&mut client, "leased").await?, 0);
    dev.restart()?;
    wait_for_same_data(dev.endpoints()).await.map(drop)
}

/// The TTL of the leases whose leader is paused.
const SHORT: Duration = Duration::from_secs(3);

/// Renews leases for longer than they live. Each has the time before its last renewal. Returns false if a
/// stall of the machine has delayed a renewal until its lease expired.
async fn keep_alive(endpoint: &str, leases: &mut [(i64, Instant)]) -> Result<bool> {
    let begun = Instant::now();
    loop {
        let asked = Instant::now();
        let ttls = try_join_all(leases.iter().map(|&(lease, _)| renew_at(endpoint, lease))).await?;
        for ((lease, renewed), &ttl) in leases.iter_mut().zip(&ttls) {
            match ttl {
                0 => ensure!(
                    renewed.elapsed() >= SHORT,
                    "{lease:x} ended {:?} after a renewal",
                    renewed.elapsed()
                ),
                _ => *renewed = asked,
            }
        }
        if ttls.contains(&0) || asked - begun > SHORT + Duration::from_secs(2) {
            return Ok(!ttls.contains(&0));
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// A leader that was paused for longer than the TTL of a lease must not revoke it when it resumes: the lease
/// was renewed through the new leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_leader_revokes_no_lease_that_others_renewed() -> Result<()> {
    if System::under_test() == System::Etcd {
        println!("SKIPPED: etcd 3.5.1 does end such leases (etcd-io/etcd 15247)");
        return Ok(());
    }
    let mut cluster = Cluster::start(Plan::of(3).quick_elections()).await?;
    let mut complete_rounds = 0;
    for _ in 0..20 {
        let leader = cluster.leader().await?;
        let others = cluster.endpoints(&cluster.others(leader));
        let client = connect(&others, TIMEOUT).await?;
        let grants = (0..10).map(async |number| {
            lease_a_key(&mut client.clone(), &format!("leased/{number}"), SHORT.as_secs().cast_signed()).await
        });
        let mut leases = try_join_all(grants).await?;
        cluster.pause(leader).with_context(|| cluster.log_tails())?;
        let have_lived = keep_alive(&others[0], &mut leases).await.context("during the pause")?;
        // The leader gets a renewal as it resumes, which it may forward or refuse. The other renewals do not
        // wait for it.
        let sleeper = cluster.endpoint(leader);
        let first = leases[0].0;
        let late = tokio::spawn(async move { renew(&mut connect(&[sleeper], TIMEOUT).await?, first).await });
        cluster.resume(leader).with_context(|| cluster.log_tails())?;
        if have_lived && keep_alive(&others[1], &mut leases).await.context("after the pause")? {
            let keys = count_keys(&mut client.clone(), "leased/").await?;
            ensure!(keys == 10 || leases[0].1.elapsed() >= SHORT, "{keys} keys are left");
            complete_rounds += 1;
        }
        println!("the resumed leader responds with {:?}", late.await?);
        if complete_rounds == 2 {
            return cluster.wait_for_same_data(&[0, 1, 2]).await.map(drop);
        }
    }
    anyhow::bail!("renewals were too late in nearly all rounds: {}", cluster.log_tails())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_expire_under_every_leader() -> Result<()> {
    const LEASES: i64 = 200;
    const HOUR: i64 = 3_600;
    let dev = Dev::start()?;
    let [_, follower, _] = dev.members()?;
    let mut client = client_of(&follower).await?;
    let grants = (0..LEASES).map(async |number| {
        let ttl = if number % 2 == 0 { HOUR } else { 3 * HOUR };
        lease_a_key(&mut client.clone(), &format!("leased/{number}"), ttl).await
    });
    try_join_all(grants).await?;
    dev.advance(HOUR / 2)?;
    assert_eq!(count_keys(&mut client, "leased/").await?, LEASES);
    // The leader is killed when it has revoked some of the leases. The new leader must revoke the rest.
    dev.advance(HOUR)?;
    assert_eq!(count_keys(&mut client, "leased/").await?, LEASES / 2);
    let [leader, follower, _] = dev.members()?;
    dev.kill(&leader)?;
    dev.advance(2 * HOUR)?;
    let mut client = client_of(&follower).await?;
    assert_eq!(count_keys(&mut client, "leased/").await?, 0);
    assert!(retry("leases are listed", async || client.leases().await).await?.leases().is_empty());
    dev.restart()?;
    wait_for_same_data(dev.endpoints()).await.map(drop)
}

/// Grants a lease of 5 s that is not renewed. Changes the leader whenever it has counted two seconds, until
/// the key is deleted.
async fn expire_under_changes(
    cluster: &mut Cluster,
    change: impl AsyncFn(&mut Cluster) -> Result<()>,
) -> Result<()> {
    const TTL: i64 = 5;
    let mut client = cluster.client(&cluster.indexes().collect::<Vec<_>>()).await?;
    let (lease, granted) = lease_a_key(&mut client, "leased", TTL).await?;
    // If every leader started the lease's time anew, it would never expire.
    for changes in 0..20 {
        let at_first = time_to_live(&mut client, lease).await?;
        wait_for("two seconds of the lease are over", async || {
            time_to_live(&mut client, lease).await.ok().filter(|left| *left < 0 || *left <= at_first - 2)
        })
        .await?;
        if count_keys(&mut client, "leased").await? == 0 {
            println!("a lease of {TTL} s lived for {:?} over {changes} changes", granted.elapsed());
            assert!(granted.elapsed().as_secs() >= TTL.unsigned_abs(), "it ended too early");
            return Ok(());
        }
        change(cluster).await?;
    }
    anyhow::bail!("the lease outlives its leaders: {:?}", granted.elapsed())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_expires_under_constant_transfers() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).quick_elections()).await?;
    expire_under_changes(&mut cluster, async |cluster| {
        let leader = cluster.leader().await?;
        cluster.make_leader((leader + 1) % 3).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_expires_under_constant_restarts() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(1).quick_elections()).await?;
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

/// Grants `CAIRN_TEST_LEASES` leases with different TTLs, then transfers the leadership and restarts all
/// members. No lease gets back the time that it had used, none expires early, and all expire.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_leases_expire_on_time_after_a_transfer_and_a_restart() -> Result<()> {
    const AT_ONCE: usize = 50;
    /// The seconds that all leases have used before the transfer.
    const USED: i64 = 4;
    let count = count("CAIRN_TEST_LEASES", 2_000);
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let mut client = cluster.client(&[0, 1, 2]).await?;
    // The last lease should be granted before the first expires.
    let shortest = i64::try_from(15 + count / 1_000)?;
    let grants = (0..AT_ONCE).map(async |first| {
        let mut client = client.clone();
        let mut granted = Vec::new();
        for number in (first..count).step_by(AT_ONCE) {
            let ttl = shortest + (number % 5) as i64;
            let asked = Instant::now();
            granted.push((client.lease_grant(ttl, None).await?.id(), (ttl, asked)));
        }
        anyhow::Ok(granted)
    });
    let batches = try_join_all(grants).await?;
    let mut leases: BTreeMap<i64, (i64, Instant)> = batches.iter().flatten().copied().collect();
    assert_eq!(leases.len(), count);
    let last = client.lease_grant(shortest, None).await?.id();
    // The remaining time is rounded down.
    wait_for("time is used", async || {
        time_to_live(&mut client, last).await.ok().filter(|left| *left < shortest - USED)
    })
    .await?;

    let leader = cluster.leader().await?;
    cluster.make_leader(cluster.others(leader)[0]).await?;
    for index in cluster.indexes() {
        cluster.terminate(index).await?;
    }
    cluster.indexes().try_for_each(|index| cluster.start_member(index))?;
    let leader = cluster.ready().await?;
    let mut client = cluster.client(&[leader]).await?;
    let checks = batches.iter().map(async |batch| {
        for &(id, (ttl, _)) in batch {
            let left = time_to_live(&mut client.clone(), id).await?;
            ensure!(left <= ttl - USED, "lease {id:x} has {left} of {ttl} s left");
        }
        Ok(())
    });
    try_join_all(checks).await?;

    let limit = TIMEOUT + Duration::from_secs(shortest.unsigned_abs());
    wait_for_within(limit, "all leases expire", async || {
        // The list is long, so it is not read as often as other conditions.
        tokio::time::sleep(Duration::from_millis(200)).await;
        let left: BTreeSet<i64> =
            client.leases().await.ok()?.leases().iter().map(|lease| lease.id()).collect();
        leases.retain(|id, (ttl, asked)| {
            let lived = asked.elapsed();
            assert!(
                left.contains(id) || lived.as_secs() >= ttl.unsigned_abs(),
                "{id:x} ended after {lived:?}"
            );
            left.contains(id)
        });
        leases.is_empty().then_some(())
    })
    .await
}

/// After a change of leader, the log has a checkpoint of every lease, which the next renewal clears. Renewals
/// of one moment share the entries for it, and the request to the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_of_many_leases_share_entries_of_the_log() -> Result<()> {
    const TTL: i64 = 600;
    let leases = i64::try_from(count("CAIRN_TEST_LEASES", 2_000))?;
    let mut cluster = Cluster::start(Plan::of(3)).await?;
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
        cluster.make_leader(next).await?;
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
                // A call that is dropped before its end is reset, and this client ends a connection after a
                // thousand.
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
