//! Puts, reads, transactions, deletions and compaction.

use anyhow::Result;
use etcd_client::{Compare, CompareOp, GetOptions, Txn, TxnOp};
use tests::support::refusal;
use tests::{Cluster, Plan};

use crate::{Stored, all_keys, client, revision};

#[tokio::test]
async fn one_member_stores_keys_and_their_history() -> Result<()> {
    stores_keys_and_their_history(1).await
}

#[tokio::test]
async fn three_members_store_keys_and_their_history() -> Result<()> {
    stores_keys_and_their_history(3).await
}

/// Writes through the first member, and reads through the last.
async fn stores_keys_and_their_history(size: usize) -> Result<()> {
    let cluster = Cluster::start(Plan::of(size)).await?;
    let mut writer = client(&cluster, 0).await?;
    let mut reader = client(&cluster, size - 1).await?;
    assert_eq!(reader.member_list().await?.members().len(), size);

    assert_eq!(revision(writer.put("a", "old", None).await?.header())?, 2);
    assert_eq!(revision(writer.put("b", "deleted", None).await?.header())?, 3);
    let swap = Txn::new()
        .when([Compare::value("a", CompareOp::Equal, "old")])
        .and_then([TxnOp::put("a", "new", None), TxnOp::delete("b", None)]);
    assert!(writer.txn(swap.clone()).await?.succeeded());
    assert!(!reader.txn(swap).await?.succeeded());
    let key = "a".to_owned();
    let value = "new".to_owned();
    let current = [Stored { key, value, create_revision: 2, mod_revision: 4, version: 2, lease: 0 }];
    assert_eq!(all_keys(&mut reader).await?, current);

    let earlier = || Some(GetOptions::new().with_revision(3));
    assert_eq!(reader.get("b", earlier()).await?.kvs()[0].value(), b"deleted");
    writer.compact(4, None).await?;
    let (_, text) = refusal(reader.get("b", earlier()).await);
    assert_eq!(text, "etcdserver: mvcc: required revision has been compacted");
    assert_eq!(all_keys(&mut reader).await?, current);
    Ok(())
}
