//! An example: what happens to a lock when its lease expires.

use std::time::Duration;

use etcd_client::{Client, Compare, CompareOp, LockOptions, Txn, TxnOp};

#[tokio::test]
async fn a_lock_is_lost_when_its_lease_expires() -> Result<(), Box<dyn std::error::Error>> {
    // Outside this repository, use `Cluster::start(1)`.
    let cluster = cairntest::Cluster::start_binary(tests::binary(), 1)?;
    let mut client = Client::connect(cluster.endpoints(), None).await?;
    let lease = client.lease_grant(600, None).await?.id();
    let lock = client.lock("job", Some(LockOptions::new().with_lease(lease))).await?;
    let write_if_locked = Txn::new()
        .when([Compare::version(lock.key(), CompareOp::Greater, 0)])
        .and_then([TxnOp::put("result", "first", None)]);

    cluster.advance(Duration::from_secs(300))?;
    assert!(client.txn(write_if_locked.clone()).await?.succeeded());

    cluster.advance(Duration::from_secs(300))?;
    assert!(!client.txn(write_if_locked).await?.succeeded());
    client.lock("job", None).await?; // The next owner gets the lock at once.
    Ok(())
}

#[tokio::test]
async fn only_the_holder_of_a_lock_learns_that_its_lease_has_expired()
-> Result<(), Box<dyn std::error::Error>> {
    let cluster = cairntest::Cluster::start_binary(tests::binary(), 3)?;
    let mut client = Client::connect(cluster.endpoints(), None).await?;
    let holder = client.lease_grant(600, None).await?.id();
    let other = client.lease_grant(600, None).await?.id();
    let (_holder_requests, mut holder_responses) = client.lease_keep_alive(holder).await?;
    let (mut other_requests, mut other_responses) = client.lease_keep_alive(other).await?;
    client.lock("job", Some(LockOptions::new().with_lease(holder))).await?;

    cluster.expire("job")?;
    let notice = tokio::time::timeout(Duration::from_secs(60), holder_responses.message()).await??;
    assert_eq!(notice.map(|notice| (notice.id(), notice.ttl())), Some((holder, 0)));
    other_requests.keep_alive().await?;
    let renewal = other_responses.message().await?;
    assert_eq!(renewal.map(|renewal| (renewal.id(), renewal.ttl())), Some((other, 600)));
    Ok(())
}
