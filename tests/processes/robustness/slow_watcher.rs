//! Clients that never read use bounded memory and delay no other client.

use anyhow::{Context as _, Result};
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request::RequestUnion};
use etcd_client::{CompactionOptions, PutOptions, WatchOptions};
use tests::Server;
use tonic::transport::Endpoint;

use crate::support::{metric, wait_for_slow_watchers};

/// The bytes of events that the member queues for a stream.
const QUEUE_BYTES: usize = 8 << 20;

/// Fails unless so many watchers of one stream have fallen behind, and their queue of events of `length`
/// bytes is bounded.
async fn are_left_behind(server: &Server, watchers: usize, length: usize) -> Result<()> {
    wait_for_slow_watchers(server, watchers).await?;
    // The watchers share their events, and each counts them.
    let queued = metric(server, "etcd_debugging_mvcc_pending_events_total") as usize;
    assert!(queued <= watchers * (QUEUE_BYTES / length + 1), "{queued} events are queued");
    Ok(())
}

/// Puts `puts` values of `length` bytes, and waits after each until another watcher has its event.
async fn pass(server: &Server, puts: usize, length: usize) -> Result<()> {
    let mut reads = server.client().await?.watch("k", Some(WatchOptions::new())).await?;
    assert!(reads.message().await?.is_some_and(|message| message.created()));
    let mut writer = server.client().await?;
    for _ in 0..puts {
        let value = vec![b'x'; length];
        let acknowledged = writer.put("k", value, Some(PutOptions::new())).await?;
        let revision = acknowledged.header().context("a header")?.revision();
        let message = tokio::time::timeout(tests::TIMEOUT, reads.message());
        let message = message.await.context("a watcher that reads is kept waiting")??;
        let events = message.as_ref().context("the watch goes on")?.events();
        assert_eq!(events.len(), 1);
        assert_eq!(events[0].kv().map(|kv| kv.mod_revision()), Some(revision));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_that_never_reads_costs_bounded_memory() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--quota-backend-bytes", "-1", "--unsafe-no-fsync"])?;
    let never_read = server.client().await?.watch("k", Some(WatchOptions::new())).await?;
    pass(&server, 128, 1 << 20).await?;
    are_left_behind(&server, 1, 1 << 20).await?;
    drop(never_read);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_watchers_on_an_unread_stream_cost_bounded_memory() -> Result<()> {
    const WATCHERS: usize = 300;
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--quota-backend-bytes", "-1", "--unsafe-no-fsync"])?;
    let channel = Endpoint::from_shared(server.endpoint())?.connect().await?;
    let requests: Vec<WatchRequest> = (0..WATCHERS)
        .map(|number| {
            // Some watchers start in the past, some request previous values, and some watch a range.
            let create = WatchCreateRequest {
                key: "k".into(),
                range_end: if number % 2 == 0 { Default::default() } else { "l".into() },
                start_revision: if number % 3 == 0 { 1 } else { 0 },
                prev_kv: number % 5 == 0,
                fragment: number % 7 == 0,
                ..Default::default()
            };
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
        })
        .collect();
    let requests = tokio_stream::StreamExt::chain(tokio_stream::iter(requests), tokio_stream::pending());
    let mut client = WatchClient::new(channel);
    let never_read = client.watch(requests).await?.into_inner();
    // 64 MiB for each watcher, which would be 19 GiB for all of them.
    pass(&server, 512, 128 << 10).await?;
    are_left_behind(&server, WATCHERS, 128 << 10).await?;
    drop(never_read);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_watcher_is_canceled_by_a_compaction_and_skips_nothing() -> Result<()> {
    const PUTS: i64 = 1_000;
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--quota-backend-bytes", "-1", "--unsafe-no-fsync"])?;
    let mut slow = server.client().await?.watch("k", Some(WatchOptions::new().with_prefix())).await?;
    assert!(slow.message().await?.is_some_and(|message| message.created()));
    let mut client = server.client().await?;
    for number in 0..PUTS {
        client.put(format!("k{number}"), vec![b'x'; 64 << 10], None).await?;
        if number % 100 == 99 {
            client.compact(number, Some(CompactionOptions::new().with_physical())).await?;
        }
    }
    // It gets the events that were already sent, in order, and is then canceled.
    let mut next = 2;
    loop {
        let message = slow.message().await?.context("the watch goes on")?;
        for event in message.events() {
            assert_eq!(event.kv().map(|kv| kv.mod_revision()), Some(next));
            next += 1;
        }
        if message.canceled() {
            assert!(next < message.compact_revision(), "it had all up to {next}");
            assert_eq!(message.compact_revision(), PUTS - 1);
            break;
        }
        assert!(next < PUTS, "64 MiB were on their way to one that does not read");
    }
    Ok(())
}
