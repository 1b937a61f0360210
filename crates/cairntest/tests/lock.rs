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
