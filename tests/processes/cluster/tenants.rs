//! `--keep-history` and tenants, as clients see them. `tenant_commands.rs` has the command line.

use anyhow::{Context as _, Result, ensure};
use api::cairnpb::inspect_client::InspectClient;
use api::cairnpb::{ChangeTenantRequest, MomentRequest, OverviewRequest, OverviewResponse};
use api::etcdserverpb::RangeRequest;
use api::etcdserverpb::kv_client::KvClient;
use api::tenants::KEPT_HISTORY_HEADER;
use etcd_client::{
    AlarmAction, AlarmType, Client, CompactionOptions, Compare, CompareOp, GetOptions, Permission, Txn,
    TxnOp, TxnOpResponse, WatchOptions,
};
use tests::support::refusal;
use tests::{Cluster, Plan, Proxy, System, TIMEOUT, connect_as, wait_for};
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use crate::members::{KEEP_FEW_ENTRIES, fill_too_much, metric, snapshots_received};
use crate::replicas::cairn;

const KEEP: &str = "--keep-history=1h";
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

fn plan(size: usize, flags: &[&str]) -> Plan {
    Plan { systems: vec![System::Cairn; size], ..Plan::of(0) }.flags(flags)
}

async fn channel(cluster: &Cluster, at: usize) -> Result<Channel> {
    Ok(Endpoint::from_shared(cluster.endpoint(at))?.connect().await?)
}

async fn overview(cluster: &Cluster, at: usize) -> Result<OverviewResponse> {
    Ok(InspectClient::new(channel(cluster, at).await?).overview(OverviewRequest {}).await?.into_inner())
}

async fn until(
    cluster: &Cluster,
    at: usize,
    what: &str,
    holds: impl Fn(&OverviewResponse) -> bool,
) -> Result<()> {
    let look = async || overview(cluster, at).await.ok().filter(&holds);
    wait_for(what, look).await.map(drop).with_context(|| cluster.log_tails())
}

fn keeps(overview: &OverviewResponse) -> bool {
    overview.history.as_ref().is_some_and(|history| history.seconds == 3_600)
}

async fn change(cluster: &Cluster, at: usize, request: ChangeTenantRequest) -> Result<()> {
    InspectClient::new(channel(cluster, at).await?).change_tenant(request).await?;
    Ok(())
}

/// A tenant with the prefix `/NAME/`.
fn tenant(name: &str, quota: i64) -> ChangeTenantRequest {
    let (name, prefix) = (name.to_owned(), Some(format!("/{name}/").into()));
    ChangeTenantRequest { name, prefix, quota: Some(quota), ..ChangeTenantRequest::default() }
}

fn removal(name: &str) -> ChangeTenantRequest {
    ChangeTenantRequest { name: name.to_owned(), remove: true, ..ChangeTenantRequest::default() }
}

fn at(revision: i64) -> Option<GetOptions> {
    Some(GetOptions::new().with_revision(revision))
}

/// The value of `k` at a revision, as Cairn's tools read it.
async fn kept(cluster: &Cluster, member: usize, revision: i64) -> Result<String> {
    let mut request = Request::new(RangeRequest { key: "k".into(), revision, ..RangeRequest::default() });
    request.metadata_mut().insert(KEPT_HISTORY_HEADER, "true".parse()?);
    let found = KvClient::new(channel(cluster, member).await?).range(request).await?.into_inner();
    Ok(String::from_utf8(found.kvs.first().context("no such key")?.value.to_vec())?)
}

/// Puts `k` at the revisions 2 to 9, each with its revision as the value.
async fn write_history(client: &mut Client) -> Result<()> {
    for revision in 2..=9 {
        client.put("k", revision.to_string(), None).await?;
    }
    Ok(())
}

/// The revision of the first event of a watch, or the compact revision with which it ends.
async fn watch_from(client: &mut Client, key: &str, revision: i64) -> Result<Result<i64, i64>> {
    let mut stream = client.watch(key, Some(WatchOptions::new().with_start_revision(revision))).await?;
    loop {
        let response = stream.message().await?.context("the stream has ended")?;
        if let Some(event) = response.events().first() {
            return Ok(Ok(event.kv().context("an event has a pair")?.mod_revision()));
        }
        if response.canceled() {
            return Ok(Err(response.compact_revision()));
        }
    }
}

/// What a client sees around a compaction to revision 5.
async fn transcript(cluster: &Cluster) -> Result<Vec<String>> {
    let mut writer = cluster.client(&[0]).await?;
    let mut client = cluster.client(&[cluster.size() - 1]).await?;
    write_history(&mut writer).await?;
    let mut lines = Vec::new();
    let mut note = |what: String, result: Result<(), etcd_client::Error>| match result {
        Ok(()) => lines.push(format!("{what}: ok")),
        error => lines.push(format!("{what}: {:?}", refusal(error))),
    };
    for revision in [5, 5, 4, 0, -1, 100] {
        note(format!("compact {revision}"), writer.compact(revision, None).await.map(drop));
    }
    for revision in [-1, 0, 1, 4, 5, 6, 100] {
        let get = || TxnOp::get("k", at(revision));
        let never = || [Compare::version("k", CompareOp::Equal, 0)];
        let nested = TxnOp::txn(Txn::new().and_then([get()]));
        let txns = [
            ("read", Txn::new().and_then([get()])),
            ("write", Txn::new().and_then([TxnOp::put("w", "", None), get()])),
            ("nested", Txn::new().and_then([nested])),
            ("not taken", Txn::new().when(never()).and_then([get()]).or_else([TxnOp::put("w", "", None)])),
        ];
        for (kind, txn) in txns {
            note(format!("{kind} {revision}"), client.txn(txn).await.map(drop));
        }
        note(format!("get {revision}"), client.get("k", at(revision)).await.map(drop));
    }
    for revision in [1, 4, 5, 6] {
        lines.push(format!("watch {revision}: {:?}", watch_from(&mut client, "k", revision).await?));
    }
    lines.push(format!("revision {}", client.get("k", None).await?.header().unwrap().revision()));
    Ok(lines)
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_see_the_same_compaction_with_kept_history_and_tools_read_below_it() -> Result<()> {
    let plain = Cluster::start(plan(1, &[])).await?;
    let keeping = Cluster::start(plan(3, &[KEEP])).await?;
    until(&keeping, 0, "history is kept", keeps).await?;
    let expected = transcript(&plain).await?;
    assert!(expected.contains(&"watch 4: Err(5)".to_owned()), "{expected:?}");
    assert_eq!(transcript(&keeping).await?, expected);

    assert_eq!(kept(&keeping, 2, 3).await?, "3");
    assert!(kept(&plain, 0, 3).await.is_err() && overview(&plain, 0).await?.history.is_none());
    keeping.client(&[2]).await?.compact(6, Some(CompactionOptions::new().with_physical())).await?;
    for line in ["ctl compaction --physical 7", "compact 8"] {
        ensure!(cairn(&keeping, 2, line)?.0, "{line}");
    }
    assert_eq!(kept(&keeping, 2, 3).await?, "3", "as in etcd, --physical only waits");
    ensure!(cairn(&keeping, 2, "compact --physical 4")?.0);
    assert!(kept(&keeping, 2, 3).await.is_err(), "Cairn's own command erases");
    let history = overview(&keeping, 2).await?.history.unwrap();
    assert_eq!(history.floor, 8);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_does_not_cache_kept_history_for_other_clients() -> Result<()> {
    let cluster = Cluster::start(plan(1, &[KEEP])).await?;
    until(&cluster, 0, "history is kept", keeps).await?;
    let proxy = Proxy::start("grpc-proxy", &cluster.endpoints(&[0]), &[])?;
    let client = &mut proxy.client().await?;
    write_history(client).await?;
    client.compact(5, None).await?;

    let mut kv = KvClient::new(Endpoint::from_shared(proxy.endpoint())?.connect().await?);
    let range = RangeRequest { key: "k".into(), revision: 3, serializable: true, ..RangeRequest::default() };
    let mut of_tool = Request::new(range.clone());
    of_tool.metadata_mut().insert(KEPT_HISTORY_HEADER, "true".parse()?);
    assert_eq!(kv.range(of_tool).await?.into_inner().kvs[0].value, "3");
    assert_eq!(kv.range(range).await.unwrap_err().message(), COMPACTED);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn history_expires_after_its_time_and_never_beyond_the_floor() -> Result<()> {
    let cluster = Cluster::start(plan(1, &["--keep-history=1s"])).await?;
    let mut client = cluster.client(&[0]).await?;
    write_history(&mut client).await?;
    client.compact(5, None).await?;
    until(&cluster, 0, "the real compaction follows", |overview| overview.compact_revision == 5).await?;
    client.get("k", at(5)).await?;
    assert_eq!(overview(&cluster, 0).await?.history.unwrap().shortfall, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn kept_history_never_fills_the_quota_and_live_keys_still_do() -> Result<()> {
    let cluster = Cluster::start(plan(3, &[KEEP, "--quota-backend-bytes=4000000"])).await?;
    until(&cluster, 0, "history is kept", keeps).await?;
    let mut client = cluster.client(&[0]).await?;
    for _ in 0..200 {
        let revision = client.put("k", vec![b'x'; 100_000], None).await?.header().unwrap().revision();
        client.compact(revision, None).await?;
    }
    assert!(client.alarm(AlarmAction::Get, AlarmType::None, None).await?.alarms().is_empty());
    let OverviewResponse { compact_revision, history, .. } = overview(&cluster, 0).await?;
    let history = history.unwrap();
    assert!(compact_revision > 150 && history.shortfall.contains("quota"), "{compact_revision}, {history:?}");

    for key in 0..100 {
        if let Err(error) = client.put(key.to_string(), vec![b'x'; 100_000], None).await {
            assert!(key > 25 && error.to_string().contains(NO_SPACE), "{key}: {error}");
            break;
        }
    }
    assert!(!client.alarm(AlarmAction::Get, AlarmType::None, None).await?.alarms().is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn kept_history_stays_within_its_share_of_the_memory_limit() -> Result<()> {
    let cluster = Cluster::start(plan(1, &[KEEP, "--memory-limit=64MiB", "--max-txn-ops=1000"])).await?;
    let mut client = cluster.client(&[0]).await?;
    let puts: Vec<TxnOp> = (0..1_000).map(|key| TxnOp::put(key.to_string(), "", None)).collect();
    for _ in 0..160 {
        client.txn(Txn::new().and_then(puts.clone())).await?;
    }
    client.compact(161, None).await?;
    let is_cut = |overview: &OverviewResponse| {
        overview.compact_revision >= 29
            && overview.history.as_ref().unwrap().shortfall.contains("--memory-limit")
    };
    until(&cluster, 0, "131,072 old versions are left at most", is_cut).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_names_of_deleted_keys_count_as_memory_of_kept_history() -> Result<()> {
    let cluster = Cluster::start(plan(1, &[KEEP, "--memory-limit=128MiB"])).await?;
    until(&cluster, 0, "history is kept", keeps).await?;
    let mut client = cluster.client(&[0]).await?;
    for round in 0..50 {
        let put = |key| TxnOp::put(format!("/{round:02}/{key:03}/").repeat(1_000), "", None);
        client.txn(Txn::new().and_then(Vec::from_iter((0..100).map(put)))).await?;
        client.delete("/", Some(etcd_client::DeleteOptions::new().with_prefix())).await?;
    }
    client.compact(101, None).await?;
    until(&cluster, 0, "32 MiB of names are left at most", |overview| overview.compact_revision >= 17).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_tenant_refuses_new_keys_alone_and_can_be_emptied() -> Result<()> {
    let mut cluster = Cluster::start(plan(3, &[])).await?;
    change(&cluster, 0, tenant("a", 100_000)).await?;
    change(&cluster, 0, tenant("a.b", 1 << 30)).await?;
    let nested = ChangeTenantRequest { prefix: Some("/a/in/".into()), ..tenant("in", 1 << 30) };
    change(&cluster, 0, nested).await?;
    let mut client = cluster.client(&[0]).await?;
    let mut other = cluster.client(&[1]).await?;
    let value = |length| vec![b'x'; length];

    let mut writers = tokio::task::JoinSet::new();
    for key in 0..300 {
        let mut client = client.clone();
        writers.spawn(async move { client.put(format!("/a/{key:03}"), vec![b'x'; 980], None).await.is_ok() });
    }
    writers.join_all().await;
    // Writes in flight count twice for a moment, so there may be room left.
    let mut key = 300;
    while client.put(format!("/a/{key}"), value(980), None).await.is_ok() {
        key += 1;
        ensure!(key < 500, "the quota has no effect");
    }
    let OverviewResponse { tenants, advice, alarms, .. } = overview(&cluster, 0).await?;
    let full = tenants.iter().find(|tenant| tenant.name == "a").unwrap();
    assert!((99_000..=101_000).contains(&full.bytes) && full.refusals >= 200, "{full:?}");
    assert!(
        alarms.is_empty() && advice.iter().any(|line| line.starts_with("Tenant a has used")),
        "{advice:?}"
    );
    assert_eq!(metric(&cluster, 0, "cairn_tenant_refusals_total")?, full.refusals as usize);
    assert_eq!(metric(&cluster, 0, "cairn_tenant_quota_nearly_reached")?, 1);

    other.get("/a/", None).await?;
    assert_eq!(refusal(other.put("/a/in/new", value(2_000), None).await), (8, NO_SPACE.to_owned()));
    let create = Txn::new().and_then([TxnOp::put("/a/new", value(2_000), None)]);
    assert_eq!(refusal(other.txn(create).await).1, NO_SPACE);
    other.put("/a.b/new", value(200_000), None).await?;
    other.put("/b", value(200_000), None).await?;
    let leased = Some(etcd_client::PutOptions::new().with_lease(other.lease_grant(600, None).await?.id()));
    assert_eq!(refusal(other.put("/a/event", value(1_010), leased.clone()).await).1, NO_SPACE);
    for server in 0..8 {
        other.put(format!("/a/masterleases/{server}"), value(150), leased.clone()).await?;
    }

    let first = client.get("/a/", Some(GetOptions::new().with_prefix().with_limit(1))).await?;
    let first = first.kvs()[0].key();
    assert_eq!(refusal(other.put(first, value(4_000), None).await).1, NO_SPACE);
    let mut length = 980;
    // Small steps end at a tenth above the quota, and those that can mark an object as deleted at twice that
    // size.
    for (step, end) in [(300, 7_000..13_000), (250, 117_000..123_000)] {
        while length < end.end && other.put(first, value(length + step), None).await.is_ok() {
            length += step;
        }
        assert!(end.contains(&length), "steps of {step} end at {length}");
    }
    other.put(first, value(length), None).await?;

    // A quota below the size still leaves room to mark objects as deleted, and can be set while a member is
    // down.
    cluster.make_leader(0).await?;
    cluster.kill(2)?;
    change(&cluster, 1, ChangeTenantRequest { prefix: None, ..tenant("a", 50_000) }).await?;
    other.put(first, value(length + 100), None).await?;
    client.delete("/a/", Some(etcd_client::DeleteOptions::new().with_prefix())).await?;
    other.put("/a/new", value(40_000), None).await?;
    change(&cluster, 1, removal("a")).await?;
    other.put("/a/large", value(200_000), None).await?;
    Ok(())
}

/// What kube-apiserver does at each interval. Returns whether it was its turn.
async fn compact_as_kubernetes(client: &mut Client, version: i64, revision: i64) -> Result<bool> {
    let txn = Txn::new()
        .when([Compare::version("compact_rev_key", CompareOp::Equal, version)])
        .and_then([TxnOp::put("compact_rev_key", revision.to_string(), None)])
        .or_else([TxnOp::get("compact_rev_key", None)]);
    let response = client.txn(txn).await?;
    if let [TxnOpResponse::Get(found)] = &response.op_responses()[..] {
        ensure!(found.count() == 1, "kube-apiserver panics");
        return Ok(false);
    }
    client.compact(revision, None).await?;
    Ok(true)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_api_server_finds_a_counter_whenever_its_alias_changes() -> Result<()> {
    let cluster = Cluster::start(plan(1, &["--bcrypt-cost=4"])).await?;
    let mut client = cluster.client(&[0]).await?;
    assert!(compact_as_kubernetes(&mut client, 7, 1).await.is_err(), "without tenants, it is as in etcd");
    for name in ["root", "a"] {
        client.user_add(name, "secret", None).await?;
        client.user_grant_role(name, "root").await?;
    }
    change(&cluster, 0, ChangeTenantRequest { user: Some("a".to_owned()), ..tenant("a", 50_000) }).await?;
    client.auth_enable().await?;
    let mut a = connect_as(Some(("a", "secret")), &[cluster.endpoint(0)], TIMEOUT).await?;
    assert!(!compact_as_kubernetes(&mut a, 7, 1).await? && compact_as_kubernetes(&mut a, 1, 1).await?);
    a.auth_disable().await?;
    change(&cluster, 0, removal("a")).await?;
    assert!(
        !compact_as_kubernetes(&mut client, 2, 2).await? && compact_as_kubernetes(&mut client, 1, 2).await?
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_updates_through_all_members_leave_room_for_other_tenants() -> Result<()> {
    let cluster = Cluster::start(plan(3, &["--quota-backend-bytes=4000000"])).await?;
    for name in ["loud", "quiet"] {
        change(&cluster, 0, tenant(name, 1_000_000)).await?;
    }
    let mut client = cluster.client(&[0]).await?;
    client.put("/loud/state", vec![0; 50_000], None).await?;
    let mut writers = tokio::task::JoinSet::new();
    for member in cluster.indexes() {
        let mut client = cluster.client(&[member]).await?;
        client.get("k", None).await?;
        for mut client in vec![client; 40] {
            writers.spawn(async move { client.put("/loud/state", vec![0; 50_000], None).await.is_ok() });
        }
    }
    assert!(writers.join_all().await.contains(&false));
    client.put("/quiet/object", vec![0; 50_000], None).await?;
    client.put("/loud/lease", vec![0; 600], None).await?;
    let OverviewResponse { tenants, alarms, .. } = overview(&cluster, 0).await?;
    assert!(alarms.is_empty() && tenants[0].delays > 0 && tenants[1].delays == 0, "{tenants:?}");
    Ok(())
}

/// The revision at a time, as one process knows it.
async fn revision_at(cluster: &Cluster, member: usize, time: i64) -> Option<i64> {
    let mut inspect = InspectClient::new(channel(cluster, member).await.ok()?);
    Some(inspect.moment(MomentRequest { time, revision: 0 }).await.ok()?.into_inner().revision)
}

#[tokio::test(flavor = "multi_thread")]
async fn times_and_history_outlive_the_members_that_have_seen_them() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(plan(1, &[KEEP, "--replica-max-lag=60s"])).await?;
    let mut client = cluster.client(&[0]).await?;
    write_history(&mut client).await?;
    let known_time = async || {
        let time = overview(&cluster, 0).await.ok()?.clock / 1_000 - 1;
        (revision_at(&cluster, 0, time).await? == 9).then_some(time)
    };
    let time = wait_for("the history is in the past", known_time).await?;
    client.put("k", "later", None).await?;
    let inherited = async |cluster: &Cluster, member| {
        wait_for("it knows the time", async || revision_at(cluster, member, time).await).await
    };

    let second = cluster.add(System::Cairn, false).await?;
    cluster.restart(second).await?;
    assert_eq!(inherited(&cluster, second).await?, 9);
    let standby = cluster.add_replica(&[second]).await?;
    assert_eq!(inherited(&cluster, standby).await?, 9);
    cluster.kill(0)?;
    cluster.kill(second)?;
    let (is_ok, text) = cairn(&cluster, standby, "replica promote --force --failover")?;
    ensure!(is_ok, "{text}");
    assert_eq!(inherited(&cluster, standby).await?, 9);
    assert_eq!(kept(&cluster, standby, 9).await?, "9");
    assert!(kept(&cluster, standby, 11).await.is_err(), "the lost members may have used that revision");
    assert_eq!(refusal(cluster.client(&[standby]).await?.get("k", at(10)).await).1, COMPACTED);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_user_of_a_tenant_compacts_for_itself_alone() -> Result<()> {
    let cluster = Cluster::start(plan(1, &["--bcrypt-cost=4"])).await?;
    let mut client = cluster.client(&[0]).await?;
    for name in ["root", "a", "b", "c"] {
        client.user_add(name, "secret", None).await?;
        client.role_add(name).await?;
        client.user_grant_role(name, name).await?;
        client.role_grant_permission(name, Permission::read_write("k")).await?;
        client.role_grant_permission(name, Permission::read_write(format!("compact_rev_key/{name}"))).await?;
    }
    for name in ["a", "b"] {
        change(&cluster, 0, ChangeTenantRequest { user: Some(name.to_owned()), ..tenant(name, 50_000) })
            .await?;
    }
    write_history(&mut client).await?;
    client.auth_enable().await?;
    let login = async |name| connect_as(Some((name, "secret")), &[cluster.endpoint(0)], TIMEOUT).await;
    let mut root = login("root").await?;
    let mut a = login("a").await?;
    let mut b = login("b").await?;
    let mut c = login("c").await?;

    assert!(compact_as_kubernetes(&mut a, 0, 7).await? && compact_as_kubernetes(&mut b, 0, 4).await?);
    assert!(!compact_as_kubernetes(&mut a, 0, 8).await?, "its own counter has moved");
    assert_eq!(b.get("compact_rev_key", None).await?.kvs()[0].value(), b"4");
    assert_eq!(watch_from(&mut b, "compact_rev_key", 9).await?, Ok(11));
    assert_eq!(root.get("compact_rev_key", None).await?.count(), 0);
    b.compact(5, Some(CompactionOptions::new().with_physical())).await?;
    let (is_done, said) = cairn(&cluster, 0, "compact --physical 6 --user b:secret")?;
    ensure!(!is_done && said.contains("needs the role root"), "{said}");
    root.compact(3, None).await?;
    assert!(refusal(c.compact(9, None).await).1.contains("permission denied"));
    for (client, floor) in [(&mut a, 7), (&mut b, 5), (&mut c, 3), (&mut root, 3)] {
        client.get("k", at(floor)).await?;
        assert_eq!(refusal(client.get("k", at(floor - 1)).await).1, COMPACTED);
        assert_eq!(watch_from(client, "k", floor - 1).await?, Err(floor));
    }
    assert_eq!((a.status().await?.db_size(), a.status().await?.db_size_quota()), (0, 50_000));
    assert!(root.status().await?.db_size() > 0);

    let login = api::etcdserverpb::AuthenticateRequest { name: "a".into(), password: "secret".into() };
    let channel = channel(&cluster, 0).await?;
    let token = api::etcdserverpb::auth_client::AuthClient::new(channel.clone()).authenticate(login).await?;
    let mut request = Request::new(RangeRequest { key: "k".into(), revision: 6, ..RangeRequest::default() });
    request.metadata_mut().insert("token", token.into_inner().token.parse()?);
    request.metadata_mut().insert(KEPT_HISTORY_HEADER, "true".parse()?);
    assert_eq!(
        KvClient::new(channel).range(request).await.unwrap_err().message(),
        COMPACTED,
        "only for root"
    );
    Ok(())
}

/// Checks that a process has the tenant `a`, the floor 5 and the history below it.
async fn has_rules_and_floors(cluster: &Cluster, member: usize) -> Result<()> {
    let mut client = cluster.client(&[member]).await?;
    wait_for("it serves", async || client.get("k", None).await.ok()).await?;
    assert_eq!(refusal(client.get("k", at(4)).await).1, COMPACTED);
    assert_eq!(kept(cluster, member, 4).await?, "4");
    assert_eq!(refusal(client.put("/a/k", vec![0; 20_000], None).await).1, NO_SPACE);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_and_floors_survive_restarts_snapshots_backups_and_a_promotion() -> Result<()> {
    let secret = plan(3, &[KEEP, "--replica-max-lag=60s"]).flags(&KEEP_FEW_ENTRIES).small_segments();
    let mut cluster = Cluster::start_with_secret(secret).await?;
    until(&cluster, 0, "history is kept", keeps).await?;
    cluster.make_leader(0).await?;
    cluster.kill(2)?;
    let mut client = cluster.client(&[0]).await?;
    write_history(&mut client).await?;
    client.compact(5, None).await?;
    change(&cluster, 0, tenant("a", 10_000)).await?;
    fill_too_much(&cluster, &[0, 1]).await?;
    cluster.restart(2).await?;
    has_rules_and_floors(&cluster, 2).await?;
    assert!(snapshots_received(&cluster, 2)? > 0);
    cluster.kill(1)?;
    cluster.restart(1).await?;
    has_rules_and_floors(&cluster, 1).await?;

    let backup = cluster.directory().join("backup.db");
    let (is_ok, text) = cairn(&cluster, 0, &format!("ctl snapshot save {}", backup.display()))?;
    ensure!(is_ok, "{text}");
    let mut restored = Cluster::prepare(plan(1, &[KEEP]))?;
    restored.restore(0, &backup, &[])?;
    restored.restart(0).await?;
    has_rules_and_floors(&restored, 0).await?;
    let (_, status) = cairn(&restored, 0, "status")?;
    assert!(status.contains("History: all revisions (times are known only for the last "), "{status}");

    let standby = cluster.add_replica(&[0, 1, 2]).await?;
    has_rules_and_floors(&cluster, standby).await?;
    let (is_ok, text) = cairn(&cluster, standby, "replica promote --planned")?;
    ensure!(is_ok, "{text}");
    has_rules_and_floors(&cluster, standby).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_crosses_the_revisions_that_restores_have_skipped() -> Result<()> {
    let mut cluster = Cluster::start(plan(1, &[KEEP])).await?;
    let keeps = async || overview(&cluster, 0).await.ok()?.history.filter(|history| history.seconds > 0);
    tests::wait_for("history is kept", keeps).await?;
    for key in ["/first", "/second"] {
        cluster.client(&[0]).await?.put(key, "", None).await?;
        let backup = cluster.directory().join("backup.db");
        ensure!(cairn(&cluster, 0, &format!("ctl snapshot save {}", backup.display()))?.0);
        let mut restored = Cluster::prepare(plan(1, &[KEEP]))?;
        restored.restore(0, &backup, &["--bump-revision=10000000000", "--mark-compacted"])?;
        restored.restart(0).await?;
        cluster = restored;
    }
    let (_, log) = cairn(&cluster, 0, "log /")?;
    ensure!(log.contains("/first") && log.contains("/second"), "{log}");
    Ok(())
}

/// Member 2 runs another program while the others ask for history.
async fn is_refused_beside(mut cluster: Cluster) -> Result<()> {
    let is_refused = |overview: &OverviewResponse| {
        let reason = "member m2 runs etcd";
        !keeps(overview) && overview.advice.iter().any(|line| line.contains(reason))
    };
    until(&cluster, 0, "the flag is refused", is_refused).await?;
    let refusal = change(&cluster, 0, tenant("a", 10_000)).await.unwrap_err().to_string();
    assert!(refusal.contains("member m2 runs etcd"), "{refusal}");
    let mut client = cluster.client(&[0]).await?;
    write_history(&mut client).await?;
    client.compact(5, None).await?;
    assert!(kept(&cluster, 0, 4).await.is_err(), "the compaction is real");
    cluster.wait_for_same_data(&[0, 1, 2]).await?;

    cluster.terminate(2).await?;
    cluster.set_system(2, System::Cairn);
    cluster.set_binary(2, None);
    cluster.restart(2).await?;
    until(&cluster, 0, "history is kept after the upgrade", keeps).await?;
    change(&cluster, 0, tenant("a", 10_000)).await
}

/// Starts the members 0 and 1 with the flag, and member 2 without it.
async fn start_with_flag_on_two(mut cluster: Cluster) -> Result<Cluster> {
    cluster.start_member(2)?;
    cluster.flags_mut().push(KEEP.to_owned());
    cluster.start_member(0)?;
    cluster.start_member(1)?;
    cluster.ready().await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn nothing_is_switched_on_while_a_member_runs_etcd() -> Result<()> {
    let systems = vec![System::Cairn, System::Cairn, System::LaterEtcd];
    is_refused_beside(start_with_flag_on_two(Cluster::prepare(Plan { systems, ..Plan::of(0) })?).await?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_member_that_returns_to_etcd_too_early_is_reported_and_its_rules_can_be_repaired() -> Result<()> {
    let mut cluster = Cluster::start(plan(3, &[])).await?;
    change(&cluster, 0, tenant("a", 10_000)).await?;
    let (is_ok, text) = cairn(&cluster, 0, "migrate cluster --back --dry-run")?;
    assert!(!is_ok && text.contains("turn them off first"), "{text}");
    cluster.make_leader(0).await?;
    let switch = async |cluster: &mut Cluster, system| {
        cluster.terminate(2).await?;
        if system == System::LaterEtcd {
            let mut export = std::process::Command::new(tests::binary());
            export.args(["migrate", "export", "--in-place", "--data-dir"]).arg(cluster.data_directory(2));
            let output = export.output()?;
            ensure!(output.status.success(), "{output:?}");
        }
        cluster.set_system(2, system);
        cluster.restart(2).await
    };
    let status_says = async |cluster: &Cluster, words: &str| {
        wait_for(words, async || cairn(cluster, 0, "status").ok().filter(|(_, text)| text.contains(words)))
            .await
    };
    switch(&mut cluster, System::LaterEtcd).await?;
    status_says(&cluster, "m2: This member runs etcd, so it ignores tenants").await?;
    assert!(change(&cluster, 0, tenant("b", 10_000)).await.is_err());
    change(&cluster, 0, tenant("a", 20_000)).await?;
    cluster.client(&[2]).await?.get("k", None).await?;
    switch(&mut cluster, System::Cairn).await?;
    status_says(&cluster, "different settings for tenant a").await?;
    assert!(cairn(&cluster, 0, "tenant set a")?.0);
    until(&cluster, 2, "it has the new quota", |overview| overview.tenants[0].quota == 20_000).await
}

/// A cluster that has kept history and had a tenant, and has switched both off as the manual says.
async fn switched_off() -> Result<Cluster> {
    let mut cluster = Cluster::start(plan(3, &[KEEP])).await?;
    until(&cluster, 0, "history is kept", keeps).await?;
    change(&cluster, 0, tenant("a", 10_000)).await?;
    let mut client = cluster.client(&[0]).await?;
    write_history(&mut client).await?;
    client.compact(5, None).await?;

    change(&cluster, 0, removal("a")).await?;
    cluster.flags_mut().retain(|flag| flag != KEEP);
    for index in cluster.indexes() {
        assert_eq!(kept(&cluster, index, 4).await?, "4", "a member still asks for it");
        cluster.terminate(index).await?;
        cluster.restart(index).await?;
    }
    for index in cluster.indexes() {
        let is_off =
            |overview: &OverviewResponse| overview.history.is_none() && overview.compact_revision == 5;
        until(&cluster, index, "no history is kept", is_off).await?;
    }
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn kept_history_is_removed_once_no_member_requests_it() -> Result<()> {
    let cluster = switched_off().await?;
    cluster.client(&[0]).await?.compact(6, None).await?;
    assert_eq!(overview(&cluster, 0).await?.compact_revision, 6);
    Ok(())
}
