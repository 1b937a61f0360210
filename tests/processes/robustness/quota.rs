//! An exceeded quota: refused and accepted requests, the alarm, and the recovery.

use anyhow::Result;
use etcd_client::{
    AlarmAction, AlarmOptions, AlarmType, Client, CompactionOptions, Compare, CompareOp, DeleteOptions,
    LeaseGrantOptions, Txn, TxnOp,
};
use tests::{Server, wait_for};

use crate::support::{get, refusal};

const NO_SPACE: (i32, &str) = (8, "etcdserver: mvcc: database space exceeded");

/// All alarms, with the member that raised each.
async fn alarms(client: &mut Client) -> Result<Vec<(u64, AlarmType)>> {
    let listed = client.alarm(AlarmAction::Get, AlarmType::None, None).await?;
    Ok(listed.alarms().iter().map(|alarm| (alarm.member_id(), alarm.alarm())).collect())
}

/// Every member raises the alarm for its own file, so there is at least one.
async fn no_space_alarms(client: &mut Client) -> Result<Vec<u64>> {
    let alarms = alarms(client).await?;
    assert!(!alarms.is_empty());
    assert!(alarms.iter().all(|(_, kind)| *kind == AlarmType::Nospace), "{alarms:?}");
    Ok(alarms.into_iter().map(|(member, _)| member).collect())
}

/// Waits until no member uses more than `bytes`. Other members than the one that was asked compact after the
/// answer.
async fn every_member_has_made_space(client: &mut Client, bytes: i64) -> Result<()> {
    for member in client.member_list().await?.members() {
        let mut of_member = Client::connect(member.client_urls(), None).await?;
        wait_for("a member makes space", async || {
            let used = of_member.status().await.ok()?.raft_used_db_size();
            (used < bytes).then_some(())
        })
        .await?;
    }
    Ok(())
}

async fn refuses_writes_and_says_so(server: &Server, client: &mut Client) -> Result<()> {
    let told = |(code, text): (i32, String)| assert_eq!((code, text.as_str()), NO_SPACE);
    told(refusal(client.put("small", "v", None).await));
    told(refusal(client.txn(Txn::new().and_then([TxnOp::put("small", "v", None)])).await));
    told(refusal(client.lease_grant(100, Some(LeaseGrantOptions::new().with_id(9))).await));
    no_space_alarms(client).await?;
    let status = client.status().await?;
    assert!(status.errors().iter().any(|error| error.contains("NOSPACE")), "{:?}", status.errors());
    let health = get(server.client_port(), "/health")?;
    assert_eq!(
        (health.status, health.body.as_str()),
        (503, "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n")
    );
    assert_eq!(get(server.client_port(), "/health?exclude=NOSPACE")?.status, 200);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_are_refused_until_there_is_space_and_the_alarm_is_disarmed() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let quota = (16 << 20).to_string();
    let server = Server::start(directory.path(), &["--unsafe-no-fsync", "--quota-backend-bytes", &quota])?;
    let mut client = server.client().await?;
    assert_eq!(client.status().await?.db_size_quota(), 16 << 20);
    client.put("small", "first", None).await?;
    let mut written = 0;
    let refused = loop {
        match client.put(format!("big{written}"), vec![b'x'; 900_000], None).await {
            Ok(_) => written += 1,
            refused => break refusal(refused),
        }
        assert!(written <= 20, "18 MB went into a quota of 16 MiB");
    };
    assert_eq!((refused.0, refused.1.as_str()), NO_SPACE);
    assert!(written >= 10, "refused after {written} values of 900 kB in a quota of 16 MiB");
    refuses_writes_and_says_so(&server, &mut client).await?;

    // kube-apiserver begins each compaction with this write. It raises no room for others.
    let kubernetes = |version: i64| {
        let is_last = Compare::version("compact_rev_key", CompareOp::Equal, version);
        let put = TxnOp::put("compact_rev_key", "12", None);
        let get = TxnOp::get("compact_rev_key", None);
        Txn::new().when([is_last]).and_then([put]).or_else([get])
    };
    assert!(client.txn(kubernetes(0)).await?.succeeded());
    refuses_writes_and_says_so(&server, &mut client).await?;
    let large = Txn::new().when([Compare::version("small", CompareOp::Equal, 1)]);
    let large = large.and_then([TxnOp::put("small", "not a number", None)]);
    assert_eq!(refusal(client.txn(large).await).1, NO_SPACE.1);

    // The alarm survives a restart.
    drop(client);
    let server = server.kill()?.start()?;
    let mut client = server.client().await?;
    refuses_writes_and_says_so(&server, &mut client).await?;

    // Requests that free space, or need none, are accepted.
    assert_eq!(client.get("small", None).await?.kvs()[0].value(), b"first");
    client.txn(Txn::new().and_then([TxnOp::get("small", None), TxnOp::delete("big0", None)])).await?;
    let gone = client.delete("big", Some(DeleteOptions::new().with_prefix())).await?;
    assert_eq!(gone.deleted(), written - 1);
    let revision = gone.header().unwrap().revision();
    client.compact(revision, None::<CompactionOptions>).await?;
    // It waits for the compaction.
    client.defragment().await?;
    let status = client.status().await?;
    assert!(status.db_size() < 8 << 20, "the file still takes {} bytes", status.db_size());
    assert_eq!(refusal(client.put("small", "v", None).await).1, NO_SPACE.1, "the alarm is still on");

    every_member_has_made_space(&mut client, 8 << 20).await?;
    for member in no_space_alarms(&mut client).await? {
        let mut of_member = AlarmOptions::new();
        of_member.with_member(member);
        client.alarm(AlarmAction::Deactivate, AlarmType::Nospace, Some(of_member)).await?;
    }
    assert!(alarms(&mut client).await?.is_empty());
    client.put("small", "second", None).await?;
    client.lease_grant(100, None).await?;
    assert_eq!(get(server.client_port(), "/health")?.status, 200);
    assert!(client.status().await?.errors().is_empty());
    Ok(())
}
