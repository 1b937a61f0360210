//! Leases that are renewed, are revoked, and expire.

use anyhow::{Context as _, Result};
use etcd_client::{LeaseTimeToLiveOptions, PutOptions, WatchOptions};
use tests::{Cluster, Plan, wait_for};

use crate::watches::next_events;
use crate::{all_keys, client, revision};

#[tokio::test]
async fn a_lease_is_renewed_and_revoked_through_followers() -> Result<()> {
    const TTL: i64 = 3_600;
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let leader = cluster.leader().await?;
    let followers = cluster.others(leader);
    let mut owner = client(&cluster, followers[0]).await?;
    let mut other = client(&cluster, followers[1]).await?;

    let lease = owner.lease_grant(TTL, None).await?.id();
    owner.put("leased", "", Some(PutOptions::new().with_lease(lease))).await?;
    let (mut keeper, mut renewals) = owner.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    assert_eq!(renewals.message().await?.context("a renewal")?.ttl(), TTL);
    let found = other.lease_time_to_live(lease, Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
    assert_eq!((found.granted_ttl(), found.keys()), (TTL, &[b"leased".to_vec()][..]));

    other.lease_revoke(lease).await?;
    assert_eq!(all_keys(&mut owner).await?, []);
    Ok(())
}

#[tokio::test]
async fn an_expired_lease_deletes_its_key() -> Result<()> {
    // No TTL is shorter than an election timeout, and a single member has no election to fear.
    let short = Plan::of(1).flags(&["--heartbeat-interval", "100", "--election-timeout", "1000"]);
    let cluster = Cluster::start(short).await?;
    let mut client = client(&cluster, 0).await?;
    // After a stall, the lease may have expired before the put.
    let (key, put) = wait_for("a key is attached to a lease", async || {
        let lease = client.lease_grant(2, None).await.ok()?.id();
        let key = format!("{lease:x}");
        let put = client.put(key.clone(), "", Some(PutOptions::new().with_lease(lease))).await.ok()?;
        Some((key, revision(put.header()).ok()?))
    })
    .await?;

    let after = WatchOptions::new().with_start_revision(put + 1);
    let mut watch = client.watch(key.clone(), Some(after)).await?;
    let events = next_events(&mut watch, 1).await?;
    assert!(events[0].starts_with(&format!("delete {key} at ")), "{events:?}");
    Ok(())
}
