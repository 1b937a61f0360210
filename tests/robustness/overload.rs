//! Careless clients: the member stays within its memory budget, and serves the others.

use anyhow::Result;
use api::cairnpb::DiffRequest;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest};
use etcd_client::{DeleteOptions, GetOptions, Txn, TxnOp, WatchOptions};
use prost::Message as _;
use tests::{Server, wait_for};

use crate::frames::{DATA, END_HEADERS, END_STREAM, HEADERS, Http2, block, call, frame, message};
use crate::no_panics;
use crate::other_client::OtherClient;
use crate::support::{get, refusal};

const MIB: u64 = 1 << 20;

/// The keys below `/pods/`, and the bytes of each value: 20 MB in all.
const PODS: usize = 2_000;
const VALUE: usize = 10_000;

/// A member with a budget of 32 MiB, and the pods.
async fn start(directory: &std::path::Path) -> Result<Server> {
    with_pods(Server::start(directory, &["--unsafe-no-fsync", "--memory-limit=128MiB"])?).await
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

fn metric(server: &Server, name: &str) -> f64 {
    let metrics = get(server.client_port(), "/metrics").unwrap().body;
    metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
}

fn responses(server: &Server, name: &str) -> f64 {
    metric(server, &format!("cairn_budget_{name}{{resource=\"response_bytes\"}}"))
}

/// The waiting and the refused requests of each client that `cairn top` lists. `cairn status` must list clients, too.
fn listed_clients(server: &Server) -> Result<Vec<(usize, usize)>> {
    let mut rows = Vec::new();
    for command in [&["status"][..], &["top", "--once"]] {
        let flags = ["--endpoints", &server.endpoint(), "--command-timeout", "1m", "--dial-timeout", "1m"];
        let output = std::process::Command::new(tests::binary()).args(command).args(flags).output()?;
        let page = String::from_utf8(output.stdout)?;
        anyhow::ensure!(page.contains("32.0 MiB") && page.contains("REFUSED  CLIENT\n"), "{page}");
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
    let server = start(directory.path()).await?;
    let _connection = never_read(&server, "/etcdserverpb.KV/Range", &all_pods().encode_to_vec(), 1, 200)?;
    let waits = async || matches!(listed_clients(&server).ok()?[..], [(10.., _)]).then_some(());
    wait_for("the client is listed", waits).await
}

/// Sends the same request `calls` times on each of `connections`, and reads nothing.
fn never_read(
    server: &Server,
    path: &str,
    request: &[u8],
    connections: usize,
    calls: u32,
) -> Result<Vec<Http2>> {
    let end = if path.ends_with("Watch") { 0 } else { END_STREAM };
    let frames = (0..calls).flat_map(|number| {
        let stream = 2 * number + 1;
        [
            frame(HEADERS, END_HEADERS, stream, &block(&call(path))),
            frame(DATA, end, stream, &message(request)),
        ]
        .concat()
    });
    let frames: Vec<u8> = frames.collect();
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
    let server = start(directory.path()).await?;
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
        let (used, capacity) = (responses(&server, "used"), responses(&server, "capacity"));
        assert!(0.0 < used && used <= capacity, "{path}: {used} of {capacity}");
        other.end(path, 64 * MIB).await?;
        drop(connections);
        wait_for("the budget is free", async || (responses(&server, "used") == 0.0).then_some(())).await?;
    }
    assert_whole_list(&server).await?;
    no_panics(&server);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_does_not_read_loses_its_call_to_one_that_waits() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = start(directory.path()).await?;
    let _connections = never_read(&server, "/etcdserverpb.KV/Range", &all_pods().encode_to_vec(), 14, 1)?;
    wait_for("a call waits", async || (responses(&server, "waiting_requests") > 0.0).then_some(())).await?;
    assert_whole_list(&server).await?;
    assert!(metric(&server, "cairn_budget_stalled_readers_total") > 0.0);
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
    let server = Server::start(directory.path(), &["--unsafe-no-fsync", "--memory-limit=128MiB"])?;
    let (other, client) = (OtherClient::start(&server).await?, server.client().await?);
    let put = |key| {
        let mut client = client.clone();
        async move { client.put(format!("large/{key}"), vec![7; 500_000], None).await }
    };
    let (done, refused): (Vec<_>, Vec<_>) =
        futures_util::future::join_all((0..100).map(put)).await.into_iter().partition(Result::is_ok);
    other.end("large puts", 128 * MIB).await?;
    assert!(done.len() > 10 && !refused.is_empty(), "{} done", done.len());
    assert_eq!(listed_clients(&server)?, [(0, refused.len())]);
    for result in refused {
        assert_eq!(refusal(result), (8, "etcdserver: too many requests".to_owned()));
    }
    let count =
        client.clone().get("large/", Some(GetOptions::new().with_prefix().with_count_only())).await?.count();
    assert_eq!(count, done.len() as i64);
    assert_eq!(metric(&server, "cairn_budget_used{resource=\"request_bytes\"}"), 0.0);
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
        let (mut values, mut responses) = (Vec::new(), 0);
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
