//! Careless clients: the member stays within its memory budget, and serves the others.

use anyhow::Result;
use api::cairnpb::DiffRequest;
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
};
use etcd_client::{DeleteOptions, GetOptions, LeaseTimeToLiveOptions, PutOptions, Txn, TxnOp, WatchOptions};
use prost::Message as _;
use tests::{Server, wait_for};
use tonic::transport::Channel;

use crate::frames::{
    ACK, DATA, END_HEADERS, END_STREAM, HEADERS, Http2, INITIAL_WINDOW, PING, PREFACE, SETTINGS,
    WINDOW_UPDATE, block, call, frame, message, read_until,
};
use crate::no_panics;
use crate::other_client::OtherClient;
use crate::support::{metric, post, refusal};

const MIB: u64 = 1 << 20;

/// The keys below `/pods/`, and the bytes of each value: 20 MB in all.
const PODS: usize = 2_000;
const VALUE: usize = 10_000;

/// A member with the pods, and with memory to spare.
async fn start(directory: &std::path::Path) -> Result<Server> {
    with_pods(Server::start(directory, &["--unsafe-no-fsync", "--memory-limit=512MiB"])?).await
}

/// A member that is short of memory because of its keys, so that each kind of work has only its floor of 2
/// MiB.
async fn start_short(directory: &std::path::Path) -> Result<Server> {
    start_short_with(directory, &[]).await
}

async fn start_short_with(directory: &std::path::Path, flags: &[&str]) -> Result<Server> {
    let server = Server::start(directory, &[&["--unsafe-no-fsync", "--memory-limit=64MiB"], flags].concat())?;
    let mut client = server.client().await?;
    for key in 128..184 {
        client.put(vec![key; 1_000_000], "", None).await?;
    }
    wait_for("memory is short", async || (responses(&server, "withheld") > 0.0).then_some(())).await?;
    Ok(server)
}

async fn with_pods(server: Server) -> Result<Server> {
    let mut client = server.client().await?;
    for first in (0..PODS).step_by(100) {
        let puts = (first..first + 100)
            .map(|key| TxnOp::put(format!("/pods/{key:05}"), vec![key as u8; VALUE], None));
        client.txn(Txn::new().and_then(puts.collect::<Vec<_>>())).await?;
    }
    Ok(server)
}

fn responses(server: &Server, name: &str) -> f64 {
    metric(server, &format!("cairn_budget_{name}{{resource=\"response_bytes\"}}"))
}

/// The waiting and the refused requests of each client that `cairn top` lists. `cairn status` must list
/// clients, too.
fn listed_clients(server: &Server) -> Result<Vec<(usize, usize)>> {
    let mut rows = Vec::new();
    for command in [&["status"][..], &["top", "--once"]] {
        let flags = ["--endpoints", &server.endpoint(), "--command-timeout", "1m", "--dial-timeout", "1m"];
        let output = std::process::Command::new(tests::binary()).args(command).args(flags).output()?;
        let page = String::from_utf8(output.stdout)?;
        anyhow::ensure!(page.contains("42.7 MiB") && page.contains("REFUSED  CLIENT\n"), "{page}");
        let table = page.lines().skip_while(|line| !line.ends_with("CLIENT")).skip(1);
        let counts = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, waiting, refused, client] if client.starts_with("127.0.0.1:") => {
                Some((waiting.parse().ok()?, refused.parse().ok()?))
            }
            _ => None,
        };
        rows = table.map_while(counts).collect();
    }
    Ok(rows)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_and_top_name_the_client_that_waits() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = with_pods(start_short(directory.path()).await?).await?;
    let _connection = never_read(&server, "/etcdserverpb.KV/Range", &all_pods().encode_to_vec(), 1, 200)?;
    let waits = async || matches!(listed_clients(&server).ok()?[..], [(10.., _)]).then_some(());
    wait_for("the client is listed", waits).await
}

/// The frames of the first calls of a connection, all with the same request.
fn same_calls(path: &str, request: &[u8], calls: u32) -> Vec<u8> {
    (0..calls).flat_map(|number| one_call(2 * number + 1, path, request)).collect()
}

fn one_call(stream: u32, path: &str, request: &[u8]) -> Vec<u8> {
    let end = if path.ends_with("Watch") { 0 } else { END_STREAM };
    [frame(HEADERS, END_HEADERS, stream, &block(&call(path))), frame(DATA, end, stream, &message(request))]
        .concat()
}

/// Sends the same request `calls` times on each of `connections`, and reads nothing.
fn never_read(
    server: &Server,
    path: &str,
    request: &[u8],
    connections: usize,
    calls: u32,
) -> Result<Vec<Http2>> {
    let frames = same_calls(path, request, calls);
    let connect = |_| {
        let mut connection = Http2::connect(server.client_port(), &[])?;
        connection.send(&frames)?;
        Ok(connection)
    };
    (0..connections).map(connect).collect()
}

fn all_pods() -> RangeRequest {
    RangeRequest { key: "/pods/".into(), range_end: "/pods0".into(), ..RangeRequest::default() }
}

fn txn(operations: Vec<Request>) -> Vec<u8> {
    let success = operations.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
    TxnRequest { success, ..TxnRequest::default() }.encode_to_vec()
}

fn list_and_put() -> Vec<u8> {
    let put = PutRequest { key: "seen".into(), ..PutRequest::default() };
    txn(vec![Request::RequestRange(all_pods()), Request::RequestPut(put)])
}

async fn assert_whole_list(server: &Server) -> Result<()> {
    let mut kv = server.client().await?.kv_client().max_decoding_message_size(usize::MAX);
    let list = kv.get("/pods/", Some(GetOptions::new().with_prefix())).await?;
    assert_eq!(list.kvs().len(), PODS);
    assert!(list.kvs().iter().enumerate().all(|(key, pair)| pair.value() == vec![key as u8; VALUE]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_responses_that_are_not_read_wait_within_the_budget() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = with_pods(start_short(directory.path()).await?).await?;
    let RangeRequest { key, range_end, .. } = all_pods();
    let diff = DiffRequest {
        key: key.clone(),
        range_end: range_end.clone(),
        from_revision: 1,
        ..Default::default()
    };
    let create =
        WatchCreateRequest { key, range_end, start_revision: 1, prev_kv: true, ..Default::default() };
    let watch = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    for (path, request) in [
        ("/etcdserverpb.KV/Range", all_pods().encode_to_vec()),
        ("/etcdserverpb.KV/RangeStream", all_pods().encode_to_vec()),
        ("/etcdserverpb.KV/Txn", txn(vec![Request::RequestRange(all_pods())])),
        ("/etcdserverpb.KV/Txn", list_and_put()),
        ("/etcdserverpb.Watch/Watch", watch.encode_to_vec()),
        ("/cairnpb.Inspect/Diff", diff.encode_to_vec()),
    ] {
        let mut other = OtherClient::start(&server).await?;
        // 4 GB in all.
        let connections = never_read(&server, path, &request, 4, 50)?;
        wait_for("calls wait", async || (responses(&server, "waiting_requests") >= 30.0).then_some(()))
            .await?;
        other.served(20).await?;
        let used = responses(&server, "used");
        let capacity = responses(&server, "capacity");
        assert!(0.0 < used && used <= capacity, "{path}: {used} of {capacity}");
        other.end().await?;
        drop(connections);
        wait_for("the budget is free", async || (responses(&server, "used") == 0.0).then_some(())).await?;
    }
    assert_whole_list(&server).await?;
    no_panics(&server);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_call_is_canceled_in_favor_of_a_waiting_call() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = with_pods(start_short(directory.path()).await?).await?;
    // About 50 of these lists fit into the floor.
    let _connections = never_read(&server, "/etcdserverpb.KV/Range", &all_pods().encode_to_vec(), 1, 70)?;
    wait_for("a call waits", async || (responses(&server, "waiting_requests") > 0.0).then_some(())).await?;
    assert_whole_list(&server).await?;
    assert!(metric(&server, "cairn_budget_stalled_readers_total") > 0.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_stream_is_ended_and_a_blocked_connection_is_closed() -> Result<()> {
    use std::io::Write as _;
    let directory = tempfile::tempdir()?;
    let server = with_pods(start_short(directory.path()).await?).await?;
    let lists = same_calls("/etcdserverpb.KV/Range", &all_pods().encode_to_vec(), 20);
    let window = |bytes: u32| frame(WINDOW_UPDATE, 0, 0, &bytes.to_be_bytes());
    let mut blocked = Http2::connect(server.client_port(), &[(INITIAL_WINDOW, 1 << 30)])?;
    blocked.send(&[&window(1 << 30)[..], &lists].concat())?;
    // This client reads its socket, but never opens the window of a stream.
    let mut stalled = std::net::TcpStream::connect(("127.0.0.1", server.client_port()))?;
    stalled.set_read_timeout(Some(tests::TIMEOUT))?;
    stalled
        .write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[]), &frame(SETTINGS, ACK, 0, &[]), &lists].concat())?;
    for (kind, flag) in [(HEADERS, END_STREAM), (PING, ACK)] {
        read_until(&mut stalled, |frame| frame.kind == kind && frame.flags & flag != 0)?;
        stalled.write_all(&frame(PING, 0, 0, &[0; 8]))?;
    }
    drop(stalled);
    wait_for("the blocked connection is closed", async || blocked.send(&window(1)).err().map(drop)).await?;
    wait_for("the budget is free", async || (responses(&server, "used") == 0.0).then_some(())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_responses_that_are_not_read_do_not_keep_the_budget() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = start_short(directory.path()).await?;
    server.client().await?.put("large", vec![7; 200_000], None).await?;
    let get = RangeRequest { key: "large".into(), ..RangeRequest::default() };
    let _connection = never_read(&server, "/etcdserverpb.KV/Range", &get.encode_to_vec(), 1, 25)?;
    let is_ended = || metric(&server, "cairn_budget_stalled_readers_total") > 0.0;
    wait_for("no call waits", async || {
        (is_ended() && responses(&server, "waiting_requests") == 0.0).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_modest_client_reads_history_and_lists_beside_stalled_replays() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = start(directory.path()).await?;
    let mut client = server.client().await?;
    let values: Vec<Vec<u8>> =
        (0..50).map(|at| vec![at; if at % 25 == 7 { 100_000 } else { 2_000 }]).collect();
    for value in &values {
        client.put("modest", value.clone(), None).await?;
    }
    let RangeRequest { key, range_end, .. } = all_pods();
    let create = WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
    let replay = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let _connections = never_read(&server, "/etcdserverpb.Watch/Watch", &replay.encode_to_vec(), 100, 1)?;
    let watchers = || metric(&server, "etcd_debugging_mvcc_watcher_total");
    wait_for("the watchers exist", async || (watchers() == 100.0).then_some(())).await?;
    let mut stream = client.watch("modest", Some(WatchOptions::new().with_start_revision(1))).await?;
    let mut seen = Vec::new();
    while seen.len() < values.len() {
        let response = tokio::time::timeout(tests::TIMEOUT, stream.message()).await??.unwrap();
        seen.extend(response.events().iter().map(|event| event.kv().unwrap().value().to_vec()));
    }
    assert!(seen == values);
    let page = GetOptions::new().with_prefix().with_limit(200);
    let page = client.get("/pods/", Some(page)).await?;
    assert!(
        page.kvs()
            .iter()
            .map(|pair| pair.value())
            .eq(&(0..200).map(|key| vec![key; VALUE]).collect::<Vec<_>>())
    );
    assert_eq!(metric(&server, "cairn_budget_stalled_readers_total"), 0.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_of_leases_users_and_versions_wait_within_the_budget() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = start_short(directory.path()).await?;
    let mut client = server.client().await?;
    let grant = |_| {
        let mut client = client.clone();
        async move { client.lease_grant(600, None).await }
    };
    let id = futures_util::future::try_join_all((0..400).map(grant)).await?[0].id();
    let keys: Vec<String> = (0..1_200).map(|at| format!("{at:0200}")).collect();
    for part in keys.chunks(120) {
        let puts = part.iter().map(|key| TxnOp::put(key.clone(), "", Some(PutOptions::new().with_lease(id))));
        client.txn(Txn::new().and_then(puts.collect::<Vec<_>>())).await?;
    }
    let listed = client.lease_time_to_live(id, Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
    assert!(listed.keys().iter().eq(keys.iter().map(String::as_bytes)));
    assert_eq!(client.leases().await?.leases().len(), 400);
    let with_keys = api::etcdserverpb::LeaseTimeToLiveRequest { id, keys: true }.encode_to_vec();
    for name in 0..10 {
        client.role_add(format!("{name:020000}")).await?;
    }
    let history = api::cairnpb::HistoryRequest { key: "a".into(), ..Default::default() }.encode_to_vec();
    for (path, request) in [
        ("/etcdserverpb.Lease/LeaseTimeToLive", with_keys),
        ("/etcdserverpb.Lease/LeaseLeases", Vec::new()),
        ("/etcdserverpb.Auth/RoleList", Vec::new()),
        ("/cairnpb.Inspect/History", history),
    ] {
        let delayed = responses(&server, "delayed_total");
        let calls = if request.is_empty() { 1_000 } else { 50 };
        let _connection = never_read(&server, path, &request, 1, calls)?;
        wait_for(path, async || (responses(&server, "delayed_total") > delayed).then_some(())).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_values_that_are_copied_count_against_the_budget() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync", "--memory-limit=64MiB"])?;
    let mut client = server.client().await?;
    for key in 0..26 {
        client.put(key.to_string(), vec![7; 1_000_000], None).await?;
    }
    let create = WatchCreateRequest { key: "0".into(), prev_kv: true, ..Default::default() };
    let watch = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let _connections = never_read(&server, "/etcdserverpb.Watch/Watch", &watch.encode_to_vec(), 20, 1)?;
    let watchers = || metric(&server, "etcd_debugging_mvcc_watcher_total");
    wait_for("the watchers exist", async || (watchers() == 20.0).then_some(())).await?;
    let touch = |keys: usize| {
        let puts =
            (0..keys).map(|key| TxnOp::put(key.to_string(), "", Some(PutOptions::new().with_ignore_value())));
        Txn::new().and_then(puts.collect::<Vec<_>>())
    };
    let (code, text) = refusal(client.txn(touch(26)).await);
    assert!(code == 8 && text.starts_with("the transaction needs about 49 MiB"), "{text}");
    client.txn(touch(2)).await?;
    assert_eq!(client.get("1", None).await?.kvs()[0].version(), 2);
    wait_for("previous values are counted", async || (responses(&server, "used") > 0.0).then_some(())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn campaigns_that_wait_do_not_hold_the_memory_of_requests() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync", "--memory-limit=64MiB"])?;
    let mut campaigns = tokio::task::JoinSet::new();
    for _ in 0..20 {
        let mut client = server.client().await?;
        let lease = client.lease_grant(600, None).await?.id();
        campaigns.spawn(async move { client.campaign("election", vec![7; 100_000], lease).await });
    }
    let mut client = server.client().await?;
    let count = GetOptions::new().with_prefix().with_count_only();
    let are_waiting =
        async || (client.get("election", Some(count.clone())).await.ok()?.count() == 20).then_some(());
    wait_for("all campaigns wait", are_waiting).await?;
    assert_eq!(metric(&server, "cairn_budget_used{resource=\"request_bytes\"}"), 0.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_streams_beyond_the_budget_are_refused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = start_short(directory.path()).await?;
    let _connection = never_read(&server, "/etcdserverpb.Watch/Watch", &[], 1, 1_000)?;
    let refused = || metric(&server, "cairn_budget_refused_total{resource=\"watcher_bytes\"}");
    wait_for("streams are refused", async || (refused() > 0.0).then_some(())).await?;
    let mut client = server.client().await?;
    let lease = client.lease_grant(600, None).await?.id();
    assert_eq!(client.lease_keep_alive(lease).await?.0.id(), lease, "renewals are served");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_queues_behind_an_unread_snapshot() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = start(directory.path()).await?;
    let snapshots = |name| metric(&server, &format!("cairn_budget_{name}{{resource=\"snapshots\"}}"));
    let _connections = never_read(&server, "/etcdserverpb.Maintenance/Snapshot", &[], 8, 1)?;
    wait_for("all turns are taken", async || (snapshots("used") == 8.0).then_some(())).await?;
    let mut pieces = server.client().await?.snapshot().await?;
    let mut bytes = 0;
    while let Some(piece) = pieces.message().await? {
        bytes += piece.blob().len();
    }
    assert!(bytes > PODS * VALUE);
    assert_eq!((snapshots("delayed_total"), snapshots("refused_total")), (1.0, 0.0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hash_does_not_wait_for_all_those_of_another_connection() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = start(directory.path()).await?;
    let hashes = |name| metric(&server, &format!("cairn_budget_{name}{{resource=\"hashes\"}}"));
    let mut client = server.client().await?;
    // In the order of arrival, none would wait after this hash. That also happens if this test is stalled.
    wait_for("a hash overtakes others", async || {
        let before = hashes("delayed_total");
        let _connection = never_read(&server, "/etcdserverpb.Maintenance/HashKV", &[], 1, 400).unwrap();
        let have_arrived = async || (hashes("delayed_total") > before + 200.0).then_some(());
        wait_for("the hashes wait", have_arrived).await.unwrap();
        client.hash_kv(0).await.unwrap();
        (hashes("waiting_requests") > 0.0).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_writes_take_turns_while_many_are_in_the_log() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--election-timeout=50000"])?;
    // There is no quorum from now on, so every put waits.
    server.client().await?.member_add(["http://127.0.0.1:1"], None).await?;
    let put = PutRequest { key: "a".into(), ..PutRequest::default() };
    let _connection = never_read(&server, "/etcdserverpb.KV/Put", &put.encode_to_vec(), 1, 4_000)?;
    let waiting = || metric(&server, "cairn_budget_waiting_requests{resource=\"long_writes\"}");
    // 1,024 need no turn, and there are 1,000 turns.
    wait_for("the other puts wait", async || (waiting() > 1_900.0).then_some(())).await?;
    assert!(metric(&server, "etcd_server_proposals_pending") < 2_100.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_is_admitted_while_other_calls_of_its_connection_are_refused() -> Result<()> {
    use std::io::Write as _;
    let directory = tempfile::tempdir()?;
    let server = start_short_with(directory.path(), &["--election-timeout=50000"]).await?;
    // There is no quorum from now on, so only a call that is refused gets a response.
    server.client().await?.member_add(["http://127.0.0.1:1"], None).await?;
    let get = RangeRequest { key: "a".into(), ..RangeRequest::default() }.encode_to_vec();
    let revoke = LeaseRevokeRequest { id: 1 }.encode_to_vec();
    let gets = same_calls("/etcdserverpb.KV/Range", &get, 3_000);
    let mut connection = std::net::TcpStream::connect(("127.0.0.1", server.client_port()))?;
    connection.set_read_timeout(Some(tests::TIMEOUT))?;
    connection
        .write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[]), &frame(SETTINGS, ACK, 0, &[]), &gets].concat())?;
    read_until(&mut connection, |frame| frame.stream == 5_999)?;
    connection.write_all(&one_call(6_001, "/etcdserverpb.Lease/LeaseRevoke", &revoke))?;
    let is_proposed = async || (metric(&server, "etcd_server_proposals_pending") == 1.0).then_some(());
    wait_for("the revocation is proposed", is_proposed).await?;
    assert!(metric(&server, "cairn_budget_refused_total{resource=\"call_bytes\"}") > 0.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn observers_of_a_long_value_hold_memory_only_until_it_is_sent() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync", "--memory-limit=64MiB"])?;
    let mut client = server.client().await?;
    let lease = client.lease_grant(600, None).await?.id();
    let leader = client.campaign("e", vec![1; 100_000], lease).await?.take_leader().unwrap();
    let mut observers = Vec::new();
    for _ in 0..200 {
        let mut observer = client.observe("e").await?;
        assert_eq!(observer.message().await?.unwrap().kv().unwrap().value(), [1; 100_000]);
        observers.push(observer);
    }
    let options = etcd_client::ProclaimOptions::new().with_leader(leader);
    // On another connection: the values that are not read yet can fill the client's window before the
    // response is sent.
    server.client().await?.proclaim(vec![2; 100_000], Some(options)).await?;
    for next in futures_util::future::join_all(observers.iter_mut().map(|one| one.message())).await {
        assert_eq!(next?.unwrap().kv().unwrap().value(), [2; 100_000]);
    }
    assert!(metric(&server, "cairn_budget_used{resource=\"watcher_bytes\"}") < 2.0 * MIB as f64);
    wait_for("all is sent", async || (responses(&server, "used") == 0.0).then_some(())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_calls_beyond_the_budget_are_refused_and_other_clients_are_served() -> Result<()> {
    use futures_util::StreamExt as _;
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--memory-limit=64MiB", "--election-timeout=50000"])?;
    let mut client = server.client().await?;
    // There is no quorum from now on, so every put waits.
    client.member_add(["http://127.0.0.1:1"], None).await?;
    let put = |_| {
        let mut client = client.clone();
        async move { client.put("a", vec![7; 3_500], None).await }
    };
    let mut puts: futures_util::stream::FuturesUnordered<_> = (0..10_000).map(put).collect();
    assert_eq!(refusal(puts.next().await.unwrap()), (8, "etcdserver: too many requests".to_owned()));
    assert!(metric(&server, "cairn_budget_refused_total{resource=\"call_bytes\"}") > 0.0);
    server.client().await?.get("a", Some(GetOptions::new().with_serializable())).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_reads_nothing_for_transactions_with_lists() -> Result<()> {
    const CALLS: u32 = 100;
    let directory = tempfile::tempdir()?;
    // Without a budget all of them enter the log at once.
    let server = with_pods(Server::start(directory.path(), &["--overload=off"])?).await?;
    let mut client = server.client().await?;
    let _connections = never_read(&server, "/etcdserverpb.KV/Txn", &list_and_put(), 1, CALLS)?;
    let applied = async || {
        client
            .get("seen", None)
            .await
            .ok()?
            .kvs()
            .first()
            .filter(|seen| seen.version() == i64::from(CALLS))
            .map(drop)
    };
    wait_for("all are applied", applied).await?;
    let server = server.kill()?.start()?;
    let seen = server.client().await?.get("seen", None).await?;
    assert_eq!(seen.kvs()[0].version(), i64::from(CALLS));
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid()))?;
    let peak =
        status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")).unwrap();
    assert!(peak.parse::<u64>()? << 10 < 300 * MIB, "{peak} KiB for lists of 2 GB");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_puts_wait_or_are_refused_before_the_log() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = start_short(directory.path()).await?;
    let other = OtherClient::start(&server).await?;
    let client = server.client().await?;
    let put = |key| {
        let mut client = client.clone();
        async move { client.put(format!("large/{key}"), vec![7; 500_000], None).await }
    };
    let (done, refused): (Vec<_>, Vec<_>) =
        futures_util::future::join_all((0..100).map(put)).await.into_iter().partition(Result::is_ok);
    other.end().await?;
    assert!(done.len() > 5 && !refused.is_empty(), "{} done", done.len());
    assert_eq!(listed_clients(&server)?, [(0, refused.len())]);
    tests::wait_for_problem(&server.endpoint(), "Overloaded", true).await?;
    for result in refused {
        assert_eq!(refusal(result), (8, "etcdserver: too many requests".to_owned()));
    }
    let count =
        client.clone().get("large/", Some(GetOptions::new().with_prefix().with_count_only())).await?.count();
    assert_eq!(count, done.len() as i64);
    assert_eq!(metric(&server, "cairn_budget_used{resource=\"request_bytes\"}"), 0.0);
    Ok(())
}

/// As behind a proxy, the rest of the first put comes only after the whole second one, which waits for the
/// memory of the first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_that_waits_does_not_block_the_one_before_it() -> Result<()> {
    use std::io::Write as _;
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync", "--memory-limit=64MiB"])?;
    let put = PutRequest { key: "key".into(), value: vec![0; 1_500_000].into(), ..Default::default() };
    let json = format!(r#"{{"key":"a2V5","value":"{}"}}"#, "A".repeat(2_000_000));
    for (head, body) in [
        (block(&call("/etcdserverpb.KV/Put")), message(&put.encode_to_vec())),
        (block(&call("/v3/kv/put")[..4]), json.into_bytes()),
    ] {
        let mut socket = std::net::TcpStream::connect(("127.0.0.1", server.client_port()))?;
        socket.set_read_timeout(Some(tests::TIMEOUT))?;
        socket.write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat())?;
        let (start, rest) = body.split_at(10_000);
        for stream in [1, 3] {
            socket.write_all(
                &[frame(HEADERS, END_HEADERS, stream, &head), frame(DATA, 0, stream, start)].concat(),
            )?;
        }
        for stream in [3, 1] {
            let mut window = 65_535 - start.len();
            for piece in rest.chunks(10_000) {
                while window < piece.len() {
                    let next = read_until(&mut socket, |frame| frame.stream != 0)?;
                    assert_eq!(next.kind, WINDOW_UPDATE, "a put has ended early");
                    if next.stream == stream {
                        window += u32::from_be_bytes(next.payload[..].try_into()?) as usize;
                    }
                }
                window -= piece.len();
                socket.write_all(&frame(DATA, 0, stream, piece))?;
            }
            socket.write_all(&frame(DATA, END_STREAM, stream, &[]))?;
        }
        for _ in 0..2 {
            read_until(&mut socket, |frame| frame.stream != 0 && frame.flags & END_STREAM != 0)?;
        }
    }
    let found = server.client().await?.get("key", None).await?;
    assert!(found.kvs()[0].version() == 4 && found.kvs()[0].value() == put.value);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_prefix_reaches_its_client_and_its_watchers_with_all_previous_values() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = start(directory.path()).await?;
    let client = server.client().await?;
    let mut streams = Vec::new();
    for options in [WatchOptions::new(), WatchOptions::new().with_fragment()] {
        let mut watches = client.watch_client().max_decoding_message_size(usize::MAX);
        let mut stream = watches.watch("/pods/", Some(options.with_prefix().with_prev_key())).await?;
        assert!(stream.message().await?.unwrap().created());
        streams.push(stream);
    }
    let mut kv = client.kv_client().max_decoding_message_size(usize::MAX);
    let deleted = kv.delete("/pods/", Some(DeleteOptions::new().with_prefix().with_prev_key())).await?;
    let expected: Vec<Vec<u8>> = (0..PODS).map(|key| vec![key as u8; VALUE]).collect();
    assert!(deleted.prev_kvs().iter().map(|pair| pair.value()).eq(&expected));
    for (mut stream, is_whole) in streams.into_iter().zip([true, false]) {
        let mut values = Vec::new();
        let mut responses = 0;
        while values.len() < PODS {
            let response = stream.message().await?.unwrap();
            values.extend(response.events().iter().map(|event| event.prev_kv().unwrap().value().to_vec()));
            responses += 1;
        }
        assert!(values == expected);
        assert_eq!(responses == 1, is_whole, "{responses} responses");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_deletions_reach_watchers_and_leases_and_survive_a_restart() -> Result<()> {
    const KEYS: usize = 6_000;
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let mut client = server.client().await?;
    let leases = [client.lease_grant(600, None).await?.id(), client.lease_grant(600, None).await?.id()];
    let key = |number: usize| format!("/k/{number:04}");
    for first in (0..KEYS).step_by(120) {
        let put = |at| {
            TxnOp::put(key(at), "v", Some(PutOptions::new().with_lease(leases[usize::from(at % 5 == 0)])))
        };
        client.txn(Txn::new().and_then((first..first + 120).map(put).collect::<Vec<_>>())).await?;
    }
    let mut stream = client.watch("/k/", Some(WatchOptions::new().with_prefix().with_prev_key())).await?;
    assert!(stream.message().await?.unwrap().created());
    let deleted = client.delete("/k/", Some(DeleteOptions::new().with_range(key(2_000)))).await?;
    assert_eq!(deleted.deleted(), 2_000);
    // The key has left its lease, so the revocation must not delete it.
    client.put(key(1), "again", None).await?;
    client.lease_revoke(leases[0]).await?;
    for expected in
        [(0..2_000).collect(), vec![1], (2_000..KEYS).filter(|at| at % 5 != 0).collect::<Vec<_>>()]
    {
        let events = stream.message().await?.unwrap();
        let keys = events.events().iter().map(|event| event.kv().unwrap().key_str().unwrap());
        assert!(keys.eq(expected.iter().map(|&at| key(at))));
        assert!(
            expected.len() == 1
                || events.events().iter().all(|event| event.prev_kv().unwrap().value() == b"v")
        );
    }
    let left = client.lease_time_to_live(leases[1], Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
    assert_eq!(left.keys().len(), 800);
    let server = server.kill()?.start()?;
    let count = GetOptions::new().with_prefix().with_count_only();
    assert_eq!(server.client().await?.get("/k/", Some(count)).await?.count(), 801);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_deletion_takes_each_key_from_its_own_lease() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let mut client = server.client().await?;
    let leases = [client.lease_grant(600, None).await?.id(), client.lease_grant(600, None).await?.id()];
    for first in (0..6_000).step_by(120) {
        let put = |at: usize| {
            TxnOp::put(format!("{at:04}"), "", Some(PutOptions::new().with_lease(leases[at % 2])))
        };
        client.txn(Txn::new().and_then((first..first + 120).map(put).collect::<Vec<_>>())).await?;
    }
    client.delete("0", Some(DeleteOptions::new().with_range("5998"))).await?;
    for (lease, key) in leases.into_iter().zip(["5998", "5999"]) {
        let left = client.lease_time_to_live(lease, Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
        assert_eq!(left.keys(), [key.as_bytes()]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_bodies_are_read_only_within_the_budget() -> Result<()> {
    use std::io::{Read as _, Write as _};
    let directory = tempfile::tempdir()?;
    let server = start_short(directory.path()).await?;
    let requests = |name| metric(&server, &format!("cairn_budget_{name}{{resource=\"request_bytes\"}}"));
    let body = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(200_000));
    let (first, rest) = body.as_bytes().split_at(10_000);
    let mut connections = Vec::new();
    for _ in 0..12 {
        let mut connection = std::net::TcpStream::connect(("127.0.0.1", server.client_port()))?;
        write!(
            connection,
            "POST /v3/kv/put HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n",
            body.len()
        )?;
        connection.write_all(first)?;
        connections.push(connection);
    }
    wait_for("requests wait", async || (requests("delayed_total") >= 3.0).then_some(())).await?;
    assert!(requests("used") <= requests("capacity"));
    let finish = |mut connection: std::net::TcpStream| {
        let mut status = [0; 12];
        connection.write_all(rest).and_then(|()| connection.read_exact(&mut status)).ok().map(|()| status)
    };
    let served = std::thread::scope(|scope| {
        let threads: Vec<_> = connections.into_iter().map(|one| scope.spawn(move || finish(one))).collect();
        threads
            .into_iter()
            .filter_map(|thread| thread.join().unwrap())
            .filter(|status| status.ends_with(b"200"))
            .count()
    });
    // On a slow machine, those that were admitted first may have timed out.
    assert!(served >= 3, "{served}");
    wait_for("the budget is free", async || (requests("used") == 0.0).then_some(())).await
}

/// A transaction with `width` nested ones, each with `width` nested ones, each with `width` of these.
fn nested(width: usize, operation: Request) -> Vec<u8> {
    let level = |inner: Request| {
        let success = vec![RequestOp { request: Some(inner) }; width];
        Request::RequestTxn(TxnRequest { success, ..TxnRequest::default() })
    };
    txn(vec![level(level(operation)); width])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_of_tiny_operations_reserve_their_decoded_size() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = start_short(directory.path()).await?;
    let requests = |name| metric(&server, &format!("cairn_budget_{name}{{resource=\"request_bytes\"}}"));
    let get = || Request::RequestRange(RangeRequest { key: "a".into(), ..RangeRequest::default() });
    let mut kv = KvClient::new(Channel::from_shared(server.endpoint())?.connect().await?);
    let refused = kv.txn(TxnRequest::decode(&nested(30, get())[..])?).await.unwrap_err();
    assert!(refused.message().starts_with("the transaction needs about 27 MiB"), "{refused}");
    let json = format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(30_000));
    let refused = post(server.client_port(), "/v3/kv/txn", &json)?.body;
    assert!(refused.contains("the request needs about 25 MiB"), "{refused}");

    // Each has 60 kB, and needs twice the memory that there is for requests.
    let request = TxnRequest::decode(&nested(20, get())[..])?;
    let call = |_| {
        let mut kv = kv.clone();
        let request = request.clone();
        async move { kv.txn(request).await }
    };
    // They wait only if they overlap at the server, and a client on a busy machine may send them too slowly.
    wait_for("two of four wait", async || {
        let before = requests("delayed_total");
        let responses = futures_util::future::try_join_all((0..4).map(call)).await.unwrap();
        assert!(responses.iter().all(|response| response.get_ref().responses.len() == 20));
        (requests("delayed_total") >= before + 2.0).then_some(())
    })
    .await?;
    let inner = format!(
        r#"{{"request_txn":{{"success":[{}]}}}}"#,
        [r#"{"request_range":{"key":"YQ=="}}"#; 50].join(",")
    );
    let json = format!(r#"{{"success":[{}]}}"#, vec![inner; 50].join(","));
    assert_eq!(
        post(server.client_port(), "/v3/kv/txn", &json)?.body.matches("response_range").count(),
        2_500
    );
    wait_for("the budget is free", async || (requests("used") == 0.0).then_some(())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_watchers_that_do_not_read_hold_little_text() -> Result<()> {
    use std::io::Write as _;
    const WATCHERS: usize = 30;
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync", "--memory-limit=256MiB"])?;
    let create = r#"{"create_request":{"key":"YQ=="}}"#;
    let watch = |_| {
        let mut connection = std::net::TcpStream::connect(("127.0.0.1", server.client_port()))?;
        let head = "POST /v3/watch HTTP/1.1\r\nhost: localhost\r\ncontent-length";
        write!(connection, "{head}: {}\r\n\r\n{create}", create.len()).map(|()| connection)
    };
    let _connections = (0..WATCHERS).map(watch).collect::<Result<Vec<_>, _>>()?;
    let watchers = || metric(&server, "etcd_debugging_mvcc_watcher_total") as usize;
    wait_for("the watchers exist", async || (watchers() == WATCHERS).then_some(())).await?;
    let mut other = OtherClient::start(&server).await?;
    let mut client = server.client().await?;
    // More than the system buffers for a connection.
    for _ in 0..6 {
        client.put("a", vec![7; 1_400_000], None).await?;
    }
    let sent = || metric(&server, "etcd_network_client_grpc_sent_bytes_total");
    let mut before = 0.0;
    while sent() - before > 1e6 {
        before = sent();
        other.served(50).await?;
    }
    other.end_bounded("JSON watchers", 80 * MIB).await?;
    assert!(responses(&server, "used") > 0.0, "their pieces stay reserved");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_index_is_reported_at_the_next_start() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = start_short(directory.path()).await?;
    assert_eq!(server.client().await?.get(vec![130; 1_000_000], None).await?.kvs().len(), 1);
    let is_reported = |server: &Server| server.log().iter().any(|line| line.contains("needed-limit"));
    assert!(!is_reported(&server));
    let server = server.terminate()?.0.start()?;
    wait_for("the limit is reported", async || is_reported(&server).then_some(())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_connection_is_refused_nothing_while_memory_is_free() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync", "--memory-limit=512MiB"])?;
    let client = server.client().await?;
    // Those that wait hold more than the first window of the connection.
    let put = async |_| client.clone().put("large", vec![7; 300_000], None).await;
    futures_util::future::try_join_all((0..500).map(put)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_are_refused_while_memory_is_short_until_some_are_canceled() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = start_short(directory.path()).await?;
    let used = || metric(&server, "cairn_budget_used{resource=\"watcher_bytes\"}");
    let key = vec![b'k'; 100_000];
    let mut client = server.client().await?;
    let mut stream = client.watch(key.clone(), None).await?;
    let mut created = 0;
    let refusal = loop {
        let response = stream.message().await?.unwrap();
        if response.canceled() {
            break response;
        }
        created += 1;
        assert!(created < 100);
        stream.watch(key.clone(), None).await?;
    };
    assert_eq!((refusal.created(), refusal.cancel_reason()), (true, "etcdserver: too many requests"));
    for id in 0..5 {
        stream.cancel(id).await?;
        assert!(stream.message().await?.unwrap().canceled());
    }
    stream.watch(key, None).await?;
    assert!(!stream.message().await?.unwrap().canceled(), "canceled watchers make room");
    drop((stream, client));
    wait_for("the budget is free", async || (used() == 0.0).then_some(())).await
}
