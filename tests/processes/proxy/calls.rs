//! Calls through the proxy: answers are those of the cluster, and never older than an earlier answer of the
//! proxy.

use anyhow::{Context as _, Result};
use api::etcdserverpb::LeaseKeepAliveRequest;
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::{PutRequest, RangeRequest};
use etcd_client::{
    Client, CompactionOptions, ConnectOptions, GetOptions, LeaderKey, LockOptions, Permission, PutOptions,
};
use tests::support::refusal;
use tests::{Cluster, Plan, Proxy, Server, System, wait_for};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Channel, Endpoint};

use crate::{Proxied, healthy, metric};

async fn channel(endpoint: String) -> Result<Channel> {
    Ok(Endpoint::from_shared(endpoint)?.connect().await?)
}

crate::test_with_both!(every_service_is_there);
async fn every_service_is_there(system: System) -> Result<()> {
    let proxied = Proxied::start(system, &[], &[])?;
    let mut client = proxied.proxy.client().await?;
    client.put("k", "v", None).await?;
    assert_eq!(client.get("k", None).await?.kvs()[0].value(), b"v");
    assert_eq!(client.member_list().await?.members().len(), 1);
    assert_eq!(client.status().await?.version(), "3.7.5");
    assert!(
        client
            .alarm(etcd_client::AlarmAction::Get, etcd_client::AlarmType::None, None)
            .await?
            .alarms()
            .is_empty()
    );
    client.role_add("r").await?;
    assert_eq!(client.role_list().await?.roles(), ["r"]);

    let mut snapshot = client.snapshot().await?;
    let mut bytes = 0;
    while let Some(part) = snapshot.message().await? {
        bytes += part.blob().len();
    }
    assert!(bytes > 4096, "{bytes} bytes");

    let lock = client.lock("l", None).await?;
    let mut other = proxied.proxy.client().await?;
    let waits = tokio::spawn(async move { other.lock("l", Some(LockOptions::new())).await });
    client.unlock(lock.key()).await?;
    assert_ne!(waits.await??.key(), lock.key());

    let lease = client.lease_grant(600, None).await?.id();
    let mut observer = proxied.proxy.client().await?.observe("e").await?;
    let leader: LeaderKey = client.campaign("e", "one", lease).await?.leader().context("a leader")?.clone();
    assert_eq!(observer.message().await?.context("a leader")?.kv().context("a key")?.value(), b"one");
    assert_eq!(client.leader("e").await?.kv().context("a key")?.key(), leader.key());

    let mut kv = KvClient::new(channel(proxied.proxy.endpoint()).await?);
    let range = RangeRequest { key: "k".into(), ..Default::default() };
    let part = kv.range_stream(range).await?.into_inner().message().await?.context("a part")?;
    assert_eq!(part.range_response.context("keys")?.kvs[0].value, "v");
    let large = PutRequest { key: "k".into(), value: vec![0; 2 << 20].into(), ..Default::default() };
    let refused = kv.put(large).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::ResourceExhausted, "{refused:?}");
    assert!(refused.message().starts_with("trying to send message larger than max"), "{refused:?}");
    let refused = kv.range(RangeRequest::default()).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::InvalidArgument, "the code is the member's: {refused:?}");

    let calls = metric(
        proxied.proxy.client_port(),
        "/proxy/metrics",
        r#"grpc_server_started_total{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#,
    )?;
    assert_eq!(calls, 2.0);
    Ok(())
}

crate::test_with_both!(cached_answers_are_never_older_than_returned_revisions);
/// The proxy answers serializable reads from its cache until it has returned a newer revision.
async fn cached_answers_are_never_older_than_returned_revisions(system: System) -> Result<()> {
    let proxied = Proxied::start(system, &[], &[])?;
    let mut client = proxied.proxy.client().await?;
    let mut direct = proxied.server.client().await?;
    let serializable = GetOptions::new().with_serializable();
    let hits = || metric(proxied.proxy.client_port(), "/proxy/metrics", "etcd_grpc_proxy_cache_hits_total");
    // etcd's proxy does not invalidate an open range after a write above its first key.
    let open = || serializable.clone().with_from_key();
    for number in 1..50 {
        let value = number.to_string();
        client.put("m", value.clone(), None).await?;
        for _ in 0..2 {
            let found = client.get("a", Some(open())).await?;
            assert_eq!(found.kvs()[0].value_str()?, value);
            let found = client.get("m", Some(serializable.clone())).await?;
            assert_eq!(found.kvs()[0].value_str()?, value);
        }
        let keys = client.get("m", Some(serializable.clone().with_keys_only())).await?;
        assert!(keys.kvs()[0].value().is_empty(), "the whole question counts");
    }
    assert!(hits()? > 0.0);

    // A newer revision in any answer invalidates the cache, not only that of a write.
    let revision = direct.put("m", "elsewhere", None).await?.header().context("a header")?.revision();
    let linearizable = client.get("?", None).await?;
    assert!(linearizable.header().context("a header")?.revision() >= revision);
    assert_eq!(client.get("m", Some(serializable.clone())).await?.kvs()[0].value(), b"elsewhere");
    // Writes that do not pass the proxy become visible after a while.
    direct.put("m", "unseen", None).await?;
    wait_for("a write of others is seen", async || {
        let found = client.get("m", Some(serializable.clone())).await.ok()?;
        (found.kvs()[0].value() == b"unseen").then_some(())
    })
    .await?;

    let old = || Some(serializable.clone().with_revision(2));
    assert_eq!(client.get("m", old()).await?.kvs()[0].value(), b"1");
    client.compact(20, Some(CompactionOptions::new())).await?;
    let (_, words) = refusal(client.get("m", old()).await);
    assert_eq!(words, "etcdserver: mvcc: required revision has been compacted");
    Ok(())
}

crate::test_with_both!(permissions_apply_to_cached_answers);
/// The cluster checks the permissions of every read.
async fn permissions_apply_to_cached_answers(system: System) -> Result<()> {
    let proxied = Proxied::start(system, &[], &[])?;
    let mut client = proxied.proxy.client().await?;
    client.put("secret", "1", None).await?;
    client.put("open", "1", None).await?;
    for user in ["root", "ann"] {
        client.user_add(user, "pass", None).await?;
        client.role_add(user).await?;
        client.user_grant_role(user, user).await?;
    }
    client.role_grant_permission("ann", Permission::read("open")).await?;
    client.auth_enable().await?;
    let user = async |name: &str| {
        let options = ConnectOptions::new().with_user(name, "pass");
        Client::connect([proxied.proxy.endpoint()], Some(options)).await
    };
    let mut root = user("root").await?;
    let mut ann = user("ann").await?;
    let serializable = || Some(GetOptions::new().with_serializable());
    for _ in 0..3 {
        assert_eq!(root.get("secret", serializable()).await?.kvs().len(), 1);
        assert_eq!(ann.get("open", serializable()).await?.kvs().len(), 1);
        assert_eq!(refusal(ann.get("secret", serializable()).await).1, "etcdserver: permission denied");
        assert_eq!(refusal(client.get("secret", serializable()).await).1, "etcdserver: user name is empty");
    }
    root.role_revoke_permission("ann", "open", None).await?;
    assert_eq!(refusal(ann.get("open", serializable()).await).1, "etcdserver: permission denied");
    healthy(proxied.proxy.client_port(), "/health").await?;
    Ok(())
}

crate::test_with_both!(a_namespace_hides_all_other_keys);
async fn a_namespace_hides_all_other_keys(system: System) -> Result<()> {
    let proxied = Proxied::start(system, &[], &["--namespace", "n/"])?;
    let mut client = proxied.proxy.client().await?;
    let mut direct = proxied.server.client().await?;
    direct.put("k", "outside", None).await?;
    direct.put("n0", "behind it", None).await?;
    let mut watch = client.watch("", Some(etcd_client::WatchOptions::new().with_from_key())).await?;
    assert!(watch.message().await?.context("created")?.created());
    client.put("k", "inside", None).await?;
    assert_eq!(direct.get("n/k", None).await?.kvs()[0].value(), b"inside");
    let all = client.get("\0", Some(GetOptions::new().with_from_key())).await?;
    assert_eq!(all.kvs().iter().map(|pair| pair.key()).collect::<Vec<_>>(), [b"k"]);
    let told = watch.message().await?.context("an event")?;
    assert_eq!(told.events()[0].kv().context("a pair")?.key(), b"k");
    let previous = client.put("k", "2", Some(PutOptions::new().with_prev_key())).await?;
    assert_eq!(previous.prev_key().context("a pair")?.key(), b"k");
    let mut kv = KvClient::new(channel(proxied.proxy.endpoint()).await?);
    let mut parts =
        kv.range_stream(RangeRequest { key: "k".into(), ..Default::default() }).await?.into_inner();
    let part = parts.message().await?.and_then(|part| part.range_response).context("a part")?;
    assert_eq!((&part.kvs[0].key[..], &part.kvs[0].value[..]), (&b"k"[..], &b"2"[..]));
    let lock = client.lock("l", None).await?;
    assert!(lock.key().starts_with(b"l/"));
    assert_eq!(direct.get([b"n/", lock.key()].concat(), None).await?.kvs().len(), 1);
    client.unlock(lock.key()).await?;
    client.delete("\0", Some(etcd_client::DeleteOptions::new().with_from_key())).await?;
    let left = direct.get("\0", Some(GetOptions::new().with_from_key())).await?;
    assert_eq!(left.kvs().iter().map(|pair| pair.key()).collect::<Vec<_>>(), [&b"k"[..], b"n0"]);
    Ok(())
}

crate::test_with_both!(leases_expire_without_their_client);
/// etcd's proxy renews leases by itself, also for disconnected clients.
async fn leases_expire_without_their_client(system: System) -> Result<()> {
    let proxied = Proxied::start(system, &[], &[])?;
    let mut lease = LeaseClient::new(channel(proxied.proxy.endpoint()).await?);
    let mut client = proxied.server.client().await?;
    let id = client.lease_grant(600, None).await?.id();
    let (renew, renewals) = mpsc::unbounded_channel();
    renew.send(LeaseKeepAliveRequest { id })?;
    let mut answers = lease.lease_keep_alive(UnboundedReceiverStream::new(renewals)).await?.into_inner();
    assert_eq!(answers.message().await?.context("an answer")?.ttl, 600);
    let left = client.lease_time_to_live(id, None).await?.ttl();
    assert!(left > 0, "{left}");
    client.lease_revoke(id).await?;
    renew.send(LeaseKeepAliveRequest { id })?;
    assert_eq!(answers.message().await?.context("an answer")?.ttl, 0);

    // Such renewals would come in real time. On a busy machine the lease may expire before its first one.
    let id = wait_for("a short lease is renewed", async || {
        let id = client.lease_grant(1, None).await.ok()?.id();
        renew.send(LeaseKeepAliveRequest { id }).ok()?;
        (answers.message().await.ok()??.ttl > 0).then_some(id)
    })
    .await?;
    drop((renew, answers));
    wait_for("the lease has ended", async || {
        (client.lease_time_to_live(id, None).await.ok()?.ttl() < 0).then_some(())
    })
    .await?;
    Ok(())
}

/// Clients do not notice that a member was killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_survive_a_killed_member() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).flags(&["--unsafe-no-fsync"])).await?;
    let endpoints = cluster.endpoints(&[0, 1, 2]);
    let proxy = Proxy::start("grpc-proxy", &endpoints, &[])?;
    let mut client = proxy.client().await?;
    client.put("k", "0", None).await?;
    let leader = cluster.leader().await?;
    cluster.kill(leader)?;
    for _ in 0..50 {
        assert_eq!(client.get("k", None).await?.kvs()[0].value(), b"0");
    }
    for number in 1..50 {
        // There may be no leader yet.
        wait_for("a write goes through", async || client.put("k", number.to_string(), None).await.ok())
            .await?;
    }
    assert_eq!(client.get("k", None).await?.kvs()[0].value(), b"49");
    Ok(())
}

/// A proxy may start before its cluster, and goes on when the cluster stops.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_waits_for_its_cluster() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let endpoint = server.endpoint();
    let stopped = server.kill()?;
    let proxy = Proxy::start("grpc-proxy", &[endpoint], &[])?;
    let (code, words) = refusal(proxy.client().await?.get("k", None).await);
    assert!(code == 14 && words.contains("connection refused"), "{code} {words}");
    let _server = stopped.start()?;
    proxy.client().await?.put("k", "v", None).await?;
    Ok(())
}

/// A proxy that waited for these calls would end them later, by closing their connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_proxy_closes_long_lived_streams() -> Result<()> {
    let Proxied { server, proxy, directory: _directory } = Proxied::start(System::Cairn, &[], &[])?;
    let mut direct = server.client().await?;
    let mut client = proxy.client().await?;
    let first = direct.lease_grant(600, None).await?.id();
    direct.campaign("leader", "first", first).await?;
    direct.lock("lock", Some(LockOptions::new().with_lease(first))).await?;

    let lease = client.lease_grant(600, None).await?.id();
    let mut watch = client.watch("k", None).await?;
    watch.message().await?;
    let (_keeper, mut renewals) = client.lease_keep_alive(lease).await?;
    let mut leaders = client.observe("leader").await?;
    leaders.message().await?;
    let mut locker = client.clone();
    let options = LockOptions::new().with_lease(lease);
    let lock = tokio::spawn(async move { refusal(locker.lock("lock", Some(options)).await) });
    let campaign = tokio::spawn(async move { refusal(client.campaign("leader", "second", lease).await) });
    wait_for("both calls wait", async || {
        let keys = direct.get("l", Some(GetOptions::new().with_prefix())).await.ok()?;
        (keys.count() == 4).then_some(())
    })
    .await?;

    assert!(proxy.terminate()?.success());
    let streams =
        [refusal(watch.message().await), refusal(renewals.message().await), refusal(leaders.message().await)];
    for end in streams.into_iter().chain([lock.await?, campaign.await?]) {
        assert_eq!(end, (14, "the proxy is stopping".to_owned()));
    }
    Ok(())
}

/// With `--experimental-serializable-ordering` a member that lags cannot make reads go back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serializable_ordering_keeps_reads_from_going_back() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).flags(&["--unsafe-no-fsync"]).links()).await?;
    let leader = cluster.leader().await?;
    let behind = cluster.others(leader)[0];
    cluster.links().set_around(behind, 3, tests::Link::Refused);
    let endpoints = cluster.endpoints(&[0, 1, 2]);
    let in_order = Proxy::start("grpc-proxy", &endpoints, &["--experimental-serializable-ordering"])?;
    let usual = Proxy::start("grpc-proxy", &endpoints, &[])?;
    let mut writer = cluster.client(&[leader]).await?;
    writer.put("k", "new", None).await?;
    let seen = async |proxy: &Proxy| -> Result<Vec<bool>> {
        let mut client = proxy.client().await?;
        wait_for("the write is seen", async || {
            let found = client.get("k", Some(GetOptions::new().with_serializable())).await.ok()?;
            (!found.kvs().is_empty()).then_some(())
        })
        .await?;
        let mut seen = Vec::new();
        for number in 0..30 {
            // Another key each time, so that no answer is cached.
            let options = GetOptions::new().with_serializable().with_limit(number + 1);
            seen.push(!client.get("k", Some(options)).await?.kvs().is_empty());
        }
        Ok(seen)
    };
    assert!(seen(&usual).await?.contains(&false), "a member is behind");
    assert!(!seen(&in_order).await?.contains(&false));
    Ok(())
}

crate::test_with_both!(elections_and_transactions_stay_within_the_namespace);
async fn elections_and_transactions_stay_within_the_namespace(system: System) -> Result<()> {
    use etcd_client::{ProclaimOptions, ResignOptions, Txn, TxnOp, TxnOpResponse};

    let proxied = Proxied::start(system, &[], &["--namespace", "n/"])?;
    let mut client = proxied.proxy.client().await?;
    let mut direct = proxied.server.client().await?;
    // With one lease, the keys of both elections differ only in the namespace.
    let lease = direct.lease_grant(600, None).await?.id();
    let key = format!("e/{lease:x}");
    direct.campaign("e", "outside", lease).await?;
    let leader = client.campaign("e", "first", lease).await?.take_leader().context("a leader")?;
    assert_eq!(leader.key_str()?, key);
    client.proclaim("inside", Some(ProclaimOptions::new().with_leader(leader.clone()))).await?;

    let asked = client.leader("e").await?.take_kv();
    let observed = client.observe("e").await?.message().await?.context("a leader")?.take_kv();
    let txn = Txn::new().and_then([TxnOp::get(key.as_str(), None)]);
    let read = match client.txn(txn).await?.op_responses().pop() {
        Some(TxnOpResponse::Get(found)) => found.kvs().first().cloned(),
        _ => None,
    };
    for pair in [asked, observed, read] {
        let pair = pair.context("a pair")?;
        assert_eq!((pair.key_str()?, pair.value_str()?), (key.as_str(), "inside"));
    }
    client.resign(Some(ResignOptions::new().with_leader(leader))).await?;
    let left = direct.get("", Some(GetOptions::new().with_all_keys())).await?;
    assert_eq!(Vec::from_iter(left.kvs().iter().map(etcd_client::KeyValue::value)), [b"outside"]);
    Ok(())
}
