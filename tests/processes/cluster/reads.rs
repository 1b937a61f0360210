//! No linearizable read returns a state from before it was sent.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::cluster_client::ClusterClient;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::maintenance_client::MaintenanceClient;
use api::etcdserverpb::request_op::Request as Operation;
use api::etcdserverpb::{
    AlarmRequest, AuthStatusRequest, AuthUserListRequest, CompactionRequest, Compare, HashKvRequest,
    LeaseLeasesRequest, LeaseTimeToLiveRequest, MemberListRequest, RangeRequest, RequestOp, SnapshotRequest,
    StatusRequest, TxnRequest,
};
use api::v3electionpb::LeaderRequest;
use api::v3electionpb::election_client::ElectionClient;
use etcd_client::GetOptions;
use tests::support::retry;
use tests::{Cluster, Link, Plan, Signal, TIMEOUT, wait_for};
use tonic::transport::Endpoint;

/// The number of reads that wait for the paused leader.
const READS: usize = 50;

/// How long a request waits that must not succeed.
const UNANSWERED: Duration = Duration::from_secs(3);

/// A resumed member answers waiting reads with the current state, or with an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deposed_leader_returns_no_stale_read_after_a_pause() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).quick_elections()).await?;
    let mut answered = 0;
    for round in 0..5_i64 {
        let leader = cluster.leader().await?;
        let others = cluster.others(leader);
        let mut before = Vec::new();
        // The connections exist before the pause, so requests wait in their sockets.
        for _ in 0..READS {
            let mut client = cluster.client(&[leader]).await?;
            retry("the old value is written", async || client.put("k", "old", None).await).await?;
            before.push(client);
        }
        cluster.pause(leader)?;
        cluster.leader_of(&others).await?;
        let mut writer = cluster.client(&others).await?;
        let written =
            retry("the new value is written", async || writer.put("k", format!("new {round}"), None).await)
                .await?;
        let revision = written.header().context("a header")?.revision();
        // All of these reads are sent after the write was acknowledged.
        let reads: Vec<_> = before
            .into_iter()
            .map(|mut client| tokio::spawn(async move { client.get("k", None).await }))
            .collect();
        // Most of them should have reached the paused member's sockets, but none has to.
        tokio::time::sleep(Duration::from_millis(20)).await;
        cluster.resume(leader)?;
        for read in reads {
            // An error is allowed.
            let Ok(answer) = read.await? else { continue };
            answered += 1;
            let found = answer.kvs().first().context("the key is there")?;
            // A write that has failed may take effect later.
            assert!(found.mod_revision() >= revision, "{found:?} after a write at {revision}");
            assert!(answer.header().context("a header")?.revision() >= revision);
        }
        cluster.leader().await?;
    }
    println!("{answered} of {} reads were answered", 5 * READS);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_never_go_back_under_short_pauses_of_the_leader() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).quick_elections()).await?;
    let mut client = cluster.client(&[0, 1, 2]).await?;
    let acknowledged = |put: &etcd_client::PutResponse| put.header().map_or(0, |header| header.revision());
    let mut last =
        acknowledged(&retry("a first write", async || client.put("k", "first", None).await).await?);
    for round in 0..20_u64 {
        let leader = cluster.leader().await?;
        let mut at_leader = cluster.client(&[leader]).await?;
        let mut at_other = cluster.client(&[cluster.others(leader)[0]]).await?;
        cluster.signal(leader, Signal::STOP)?;
        let reader = tokio::spawn(async move { at_leader.get("k", None).await });
        // Pauses of about an election timeout.
        tokio::time::sleep(Duration::from_millis(100 * (round % 20))).await;
        let put = at_other.put("k", round.to_string(), None);
        cluster.signal(leader, Signal::CONT)?;
        // The write may be lost between two leaders. Its outcome is unknown then.
        let written = put.await.ok().map(|put| acknowledged(&put));
        if let Ok(answer) = reader.await? {
            let revision = answer.header().context("a header")?.revision();
            assert!(revision >= last, "revision {revision} after {last} was acknowledged");
        }
        let after = wait_for("a member reads", async || at_other.get("k", None).await.ok()).await?;
        let revision = after.header().context("a header")?.revision();
        if let Some(written) = written {
            assert!(after.kvs()[0].mod_revision() >= written, "{after:?} after a write at {written}");
            assert!(revision >= written, "revision {revision} after {written} was acknowledged");
        }
        last = revision;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_member_serves_only_serializable_reads() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).links()).await?;
    let leader = cluster.leader().await?;
    let alone = cluster.others(leader)[0];
    let mut client = cluster.client(&[leader]).await?;
    client.put("k", "old", None).await?;
    cluster.wait_for_same_data(&[0, 1, 2]).await?;
    cluster.links().set_around(alone, 3, Link::Stalled);
    client.put("k", "new", None).await?;
    let mut at_alone = cluster.client(&[alone]).await?;
    let serializable = at_alone.get("k", Some(GetOptions::new().with_serializable())).await?;
    assert_eq!(serializable.kvs()[0].value_str()?, "old");
    let linearizable = tokio::time::timeout(UNANSWERED, at_alone.get("k", None)).await;
    assert!(!matches!(linearizable, Ok(Ok(_))), "it cannot know");
    cluster.links().heal();
    cluster.leader().await?;
    assert_eq!(at_alone.get("k", None).await?.kvs()[0].value_str()?, "new");
    Ok(())
}

/// The requests that name a revision, and a snapshot.
#[derive(Clone, Copy, Debug)]
enum AtRevision {
    Range,
    Stream,
    Txn,
    Hash,
    Snapshot,
    Compact,
}

impl AtRevision {
    const ALL: [Self; 6] = [Self::Range, Self::Stream, Self::Txn, Self::Hash, Self::Snapshot, Self::Compact];

    /// Sends the request to `endpoint`. A snapshot must contain `value`.
    async fn send(self, endpoint: String, revision: i64, value: &str) -> Result<()> {
        let channel = Endpoint::from_shared(endpoint)?.connect().await?;
        let mut kv = KvClient::new(channel.clone());
        let mut maintenance = MaintenanceClient::new(channel);
        let range = RangeRequest { key: "k".into(), revision, serializable: true, ..Default::default() };
        match self {
            Self::Range => ensure!(kv.range(range).await?.into_inner().kvs[0].value == value),
            Self::Stream => _ = kv.range_stream(range).await?.into_inner().message().await?,
            Self::Txn => {
                let success = vec![RequestOp { request: Some(Operation::RequestRange(range)) }];
                kv.txn(TxnRequest { success, ..Default::default() }).await?;
            }
            Self::Hash => _ = maintenance.hash_kv(HashKvRequest { revision }).await?,
            Self::Compact => _ = kv.compact(CompactionRequest { revision, physical: false }).await?,
            Self::Snapshot => {
                let mut pieces = maintenance.snapshot(SnapshotRequest {}).await?.into_inner();
                let mut file = Vec::new();
                while let Some(piece) = pieces.message().await? {
                    file.extend(piece.blob);
                }
                ensure!(file.windows(value.len()).any(|bytes| bytes == value.as_bytes()), "it lacks {value}");
            }
        }
        Ok(())
    }
}

/// Over slow links, a follower acknowledges a write before the leader, the other follower and a replica have
/// applied it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_member_or_replica_rejects_an_acknowledged_revision_as_future() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(3).links()).await?;
    let leader = cluster.leader().await?;
    let [writer, other] = cluster.others(leader)[..] else { anyhow::bail!("two others") };
    let replica = cluster.add_replica(&[other]).await?;
    for member in [writer, other] {
        cluster.links().set_both(leader, member, Link::Slow(Duration::from_millis(40)));
    }
    let mut client = cluster.client(&[writer]).await?;
    for request in AtRevision::ALL {
        for reader in [leader, other, replica] {
            let value = format!("the value for {request:?} at {reader}");
            let revision = client.put("k", &*value, None).await?.header().context("a header")?.revision();
            request.send(cluster.endpoint(reader), revision, &value).await.context(value)?;
        }
    }
    let ahead = AtRevision::Range.send(cluster.endpoint(other), 1000, "").await;
    ensure!(format!("{ahead:?}").contains("future revision"), "{ahead:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_only_a_revision_ahead_of_the_member_fails() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).quick_elections()).await?;
    let mut client = cluster.client(&[0]).await?;
    let put = retry("the key is written", async || client.put("k", "the value", None).await).await?;
    let revision = put.header().context("a header")?.revision();
    cluster.kill(1)?;
    cluster.kill(2)?;
    for request in [AtRevision::Range, AtRevision::Stream, AtRevision::Txn, AtRevision::Hash] {
        request.send(cluster.endpoint(0), revision, "the value").await?;
        let ahead = request.send(cluster.endpoint(0), revision + 100, "").await;
        ensure!(format!("{ahead:?}").contains("future revision"), "{request:?}: {ahead:?}");
    }
    AtRevision::Snapshot.send(cluster.endpoint(0), 0, "the value").await
}

/// A read that waited for a round would outlast the test, since the election timeout is 50 seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_at_an_applied_revision_needs_no_round_trip() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).flags(&["--election-timeout=50000"])).await?;
    let put = cluster.client(&[0]).await?.put("k", "v", None).await?;
    let revision = put.header().context("a header")?.revision();
    cluster.pause(1)?;
    cluster.pause(2)?;
    for request in [AtRevision::Range, AtRevision::Stream, AtRevision::Txn] {
        tokio::time::timeout(TIMEOUT, request.send(cluster.endpoint(0), revision, "v")).await??;
    }
    Ok(())
}

/// Whether a member answers a call without its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum By {
    /// The answer may be old, or is about the member itself.
    Member,
    /// The leader was asked, or a majority has the request in its log.
    Leader,
}

/// All calls whose answers tell something about the cluster, at a member that is cut off and knows an old
/// state. The table in the crate `grpc` says the same.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_listed_rpcs_are_served_without_the_leader() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).links()).await?;
    let leader = cluster.leader().await?;
    let alone = cluster.others(leader)[0];
    let mut client = cluster.client(&[leader]).await?;
    client.put("k", "old", None).await?;
    cluster.wait_for_same_data(&[0, 1, 2]).await?;
    cluster.links().set_around(alone, 3, Link::Stalled);
    client.put("k", "new", None).await?;
    client.lease_grant(600, None).await?;

    let channel = Endpoint::from_shared(cluster.endpoint(alone))?.connect().await?;
    let kv = KvClient::new(channel.clone());
    let lease = LeaseClient::new(channel.clone());
    let members = ClusterClient::new(channel.clone());
    let maintenance = MaintenanceClient::new(channel.clone());
    let auth = AuthClient::new(channel.clone());
    let election = ElectionClient::new(channel.clone());
    let range = |serializable| RangeRequest { key: "k".into(), serializable, ..Default::default() };
    let read = |serializable| RequestOp { request: Some(Operation::RequestRange(range(serializable))) };
    let was_old = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Value.into(),
        key: "k".into(),
        range_end: Default::default(),
        target_union: Some(TargetUnion::Value("old".into())),
    };
    let txn = |compare: &[Compare], success: &[RequestOp], failure: &[RequestOp]| TxnRequest {
        compare: compare.to_vec(),
        success: success.to_vec(),
        failure: failure.to_vec(),
    };
    let mut calls = tokio::task::JoinSet::new();
    macro_rules! call {
        ($by:expr, $name:literal, $client:ident.$method:ident($request:expr)) => {{
            let mut client = $client.clone();
            let mut request = tonic::Request::new($request);
            request.set_timeout(if $by == By::Member { TIMEOUT } else { UNANSWERED });
            calls.spawn(async move { ($name, $by, client.$method(request).await.map(drop)) });
        }};
    }
    call!(By::Member, "a serializable range", kv.range(range(true)));
    call!(By::Leader, "a range", kv.range(range(false)));
    call!(By::Member, "a serializable stream", kv.range_stream(range(true)));
    call!(By::Leader, "a stream", kv.range_stream(range(false)));
    call!(By::Member, "a serializable transaction", kv.txn(txn(&[], &[read(true)], &[])));
    call!(By::Leader, "a transaction that reads", kv.txn(txn(&[], &[read(true), read(false)], &[])));
    call!(By::Leader, "comparisons alone", kv.txn(txn(std::slice::from_ref(&was_old), &[], &[])));
    call!(By::Leader, "comparisons", kv.txn(txn(&[was_old], &[read(true)], &[read(true)])));
    call!(By::Leader, "an empty transaction", kv.txn(TxnRequest::default()));
    call!(By::Leader, "leases", lease.lease_leases(LeaseLeasesRequest {}));
    call!(By::Leader, "a lease", lease.lease_time_to_live(LeaseTimeToLiveRequest { id: 7, keys: true }));
    call!(By::Member, "members", members.member_list(MemberListRequest { linearizable: false }));
    call!(By::Leader, "members of now", members.member_list(MemberListRequest { linearizable: true }));
    call!(By::Leader, "alarms", maintenance.alarm(AlarmRequest::default()));
    call!(By::Member, "status", maintenance.status(StatusRequest {}));
    call!(By::Member, "hash", maintenance.hash_kv(HashKvRequest::default()));
    call!(By::Member, "backup", maintenance.snapshot(SnapshotRequest {}));
    call!(By::Leader, "whether authentication is on", auth.auth_status(AuthStatusRequest {}));
    call!(By::Leader, "users", auth.user_list(AuthUserListRequest {}));
    call!(By::Leader, "the leader of an election", election.leader(LeaderRequest { name: "e".into() }));
    while let Some(call) = calls.join_next().await {
        let (name, by, outcome) = call?;
        match by {
            By::Member => assert!(outcome.is_ok(), "{name}: {outcome:?}"),
            By::Leader => {
                let error = outcome.expect_err(name);
                let words = format!("{name}: {error}");
                // "no leader" of an election is an answer: its name has no keys.
                assert!(!words.contains("election: no leader") && !words.contains("not found"), "{words}");
            }
        }
    }
    cluster.links().heal();
    Ok(())
}
