//! Expiry of leases, also after restarts.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use etcd_client::{Client, EventType, GetOptions, LeaseTimeToLiveOptions, PutOptions, WatchOptions};
use tests::{Server, Signal, wait_for};

use crate::support::start_dev;

/// A TTL that does not pass in real time.
const HOUR: i64 = 3_600;

fn on(lease: i64) -> Option<PutOptions> {
    Some(PutOptions::new().with_lease(lease))
}

/// The keys that the first revision after `revision` has deleted, in the order of their events.
async fn deleted_after(client: &mut Client, revision: i64) -> Result<Vec<String>> {
    let options = WatchOptions::new().with_all_keys().with_start_revision(revision + 1);
    let mut watch = client.watch("", Some(options)).await?;
    let mut keys = Vec::new();
    while keys.is_empty() {
        for event in watch.message().await?.context("the watch goes on")?.events() {
            let kv = event.kv().context("a key")?;
            assert_eq!((event.event_type(), kv.mod_revision()), (EventType::Delete, revision + 1));
            keys.push(kv.key_str()?.to_owned());
        }
    }
    Ok(keys)
}

/// Moves keys between two leases, until `short` has `a` and `b`, and `long` has `c`. Returns the last
/// revision.
async fn move_keys(client: &mut Client, short: i64, long: i64) -> Result<i64> {
    for (key, lease) in [("a", short), ("b", long), ("c", short), ("d", short), ("b", short), ("c", long)] {
        client.put(key, "v", on(lease)).await?;
    }
    Ok(client.put("d", "v", None).await?.header().context("a header")?.revision())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_of_an_expired_lease_are_deleted_in_one_revision_in_key_order() -> Result<()> {
    let (cluster, mut client) = start_dev().await?;
    let lease = client.lease_grant(HOUR, None).await?.id();
    for key in ["c", "a", "b"] {
        client.put(key, "v", on(lease)).await?;
    }
    cluster.advance(Duration::from_secs(HOUR as u64))?;
    assert_eq!(deleted_after(&mut client, 4).await?, ["a", "b", "c"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_keeps_leases_and_never_shows_more_time_than_was_granted() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let mut client = server.client().await?;
    let began = Instant::now();
    let short = client.lease_grant(HOUR, None).await?.id();
    let long = client.lease_grant(10 * HOUR, None).await?.id();
    let last = move_keys(&mut client, short, long).await?;
    let shortest = client.lease_grant(1, None).await?.id();
    let server = server.kill()?.start()?;
    let mut client = server.client().await?;
    let left = client.lease_time_to_live(short, Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
    let passed = i64::try_from(began.elapsed().as_secs())? + 1;
    assert_eq!(left.granted_ttl(), HOUR);
    assert!((HOUR - passed..=HOUR + 1).contains(&left.ttl()), "{} s left after {passed} s", left.ttl());
    assert_eq!(left.keys(), [b"a", b"b"]);
    client.lease_revoke(short).await?;
    assert_eq!(deleted_after(&mut client, last).await?, ["a", "b"]);
    // Leases that were recovered from the WAL expire.
    wait_for("the shortest lease expires", async || {
        (client.lease_time_to_live(shortest, None).await.ok()?.ttl() == -1).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_expires_after_a_restart_with_its_current_keys() -> Result<()> {
    let (cluster, mut client) = start_dev().await?;
    let short = client.lease_grant(HOUR, None).await?.id();
    let long = client.lease_grant(10 * HOUR, None).await?.id();
    let last = move_keys(&mut client, short, long).await?;
    for member in cluster.status()?.members {
        cluster.kill(&member.name)?;
    }
    cluster.restart()?;
    cluster.advance(Duration::from_secs(2 * HOUR as u64))?;
    let mut client = Client::connect(cluster.endpoints(), None).await?;
    assert_eq!(deleted_after(&mut client, last).await?, ["a", "b"]);
    assert_eq!(client.leases().await?.leases().iter().map(|lease| lease.id()).collect::<Vec<_>>(), [long]);
    Ok(())
}

/// A member that is stopped, or whose machine is suspended or moved, can renew nothing meanwhile. The subject
/// is real time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn time_in_which_the_member_sleeps_counts_for_no_lease() -> Result<()> {
    const TTL: Duration = Duration::from_secs(3);
    // More than the part of a pause that counts.
    const SLACK: Duration = Duration::from_secs(1);
    let directory = tempfile::tempdir()?;
    // Other members would go on counting.
    let server = Server::start_alone(directory.path(), &[])?;
    let mut client = server.client().await?;
    for _ in 0..5 {
        let began = Instant::now();
        let lease = client.lease_grant(TTL.as_secs() as i64, None).await?.id();
        let put = client.put("kept", "v", on(lease)).await;
        server.signal(Signal::STOP)?;
        let stopped = Instant::now();
        tokio::time::sleep(TTL + SLACK).await;
        let paused = stopped.elapsed();
        server.signal(Signal::CONT)?;
        // This renews the lease once, and fails if it has expired.
        if let Err(error) = client.lease_keep_alive(lease).await {
            // If this test was stalled while the member ran, the lease may have expired rightly.
            assert!(began.elapsed() - paused + SLACK >= TTL, "the pause has counted: {error}");
            continue;
        }
        put?;
        return wait_for("the lease expires without renewals", async || {
            let found = client.get("kept", Some(GetOptions::new().with_count_only())).await.ok()?;
            (found.count() == 0).then_some(())
        })
        .await;
    }
    bail!("the test was stalled in every attempt")
}
