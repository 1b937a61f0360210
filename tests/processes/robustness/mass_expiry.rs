//! Very many leases that expire at the same moment are revoked in batches, while puts go on.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use etcd_client::{Client, EventType, GetOptions, PutOptions, WatchOptions};

use crate::support::{count, start_dev};

/// The number of tasks that grant leases.
const GRANTERS: usize = 64;

/// A TTL that does not pass in real time.
const TTL: Duration = Duration::from_secs(3_600);

/// Grants so many leases, and attaches a key to each.
async fn grant(client: &Client, prefix: &str, leases: usize, ttl: Duration) -> Result<()> {
    let granter = async |first: usize| {
        let mut client = client.clone();
        for number in (first..leases).step_by(GRANTERS) {
            let id = client.lease_grant(i64::try_from(ttl.as_secs())?, None).await?.id();
            client.put(format!("{prefix}{number:07}"), "v", Some(PutOptions::new().with_lease(id))).await?;
        }
        anyhow::Ok(())
    };
    futures_util::future::try_join_all((0..GRANTERS).map(granter)).await?;
    Ok(())
}

/// Reads the deletions of so many keys from a revision on. Returns the span of their revisions.
async fn deletions(client: &Client, from: i64, keys: usize) -> Result<Range<i64>> {
    let options = WatchOptions::new().with_prefix().with_start_revision(from);
    let mut watch = client.clone().watch("leased/", Some(options)).await?;
    let mut revisions = Vec::new();
    while revisions.len() < keys {
        for event in watch.message().await?.context("the watch goes on")?.events() {
            assert_eq!(event.event_type(), EventType::Delete);
            revisions.push(event.kv().context("a key")?.mod_revision());
        }
    }
    assert!(revisions.is_sorted_by(|one, next| one < next), "each lease has a revision of its own");
    Ok(revisions[0]..revisions[keys - 1])
}

/// Without batches, all revocations would enter the log together, and no put could get a revision between
/// them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_that_expire_in_the_same_second_do_not_block_puts() -> Result<()> {
    const KEPT: usize = 1_000;
    let leases = count("CAIRN_TEST_LEASES", 12_000);
    let (cluster, mut client) = start_dev().await?;
    let cluster = Arc::new(cluster);
    grant(&client, "kept/", KEPT, 100 * TTL).await?;
    let counted = || Some(GetOptions::new().with_prefix().with_count_only());
    // An attempt shows nothing if this test is stalled during all revocations.
    for _ in 0..5 {
        grant(&client, "leased/", leases, TTL).await?;
        let before = client.get("leased/", counted()).await?;
        assert_eq!(before.count(), i64::try_from(leases)?);
        let from = before.header().context("a header")?.revision() + 1;

        let cluster = Arc::clone(&cluster);
        let expiry = tokio::task::spawn_blocking(move || cluster.advance(TTL));
        let mut putter = client.clone();
        let mut puts = Vec::new();
        let putting = async {
            while !expiry.is_finished() {
                puts.push(putter.put("other", "v", None).await?.header().context("a header")?.revision());
            }
            Ok(())
        };
        let (span, ()) = tokio::try_join!(deletions(&client, from, leases), putting)?;
        assert_eq!(expiry.await??.expired_leases, leases);
        assert_eq!(client.get("leased/", counted()).await?.count(), 0);
        assert_eq!(client.leases().await?.leases().len(), KEPT, "the others are still there");
        if puts.iter().any(|revision| span.contains(revision)) {
            return Ok(());
        }
    }
    bail!("every put waited for all revocations")
}
