//! Long requests that wait for memory, over different links.

use std::sync::LazyLock;

use h2::SendStream;
use http_body_util::BodyExt as _;

use super::*;

const MIB: usize = 1 << 20;
const FRAME: usize = 16 << 10;

/// The first window is 64 KiB, and memory is short from 85 MiB.
const LIMIT: Option<usize> = Some(128 * MIB);

static VALUE: LazyLock<Bytes> = LazyLock::new(|| (0..MIB).map(|at| (at % 251) as u8).collect());

/// Receives [`VALUE`] as a member does.
pub(super) async fn receive(budget: Budget, client: admission::Client, mut body: RequestBody) -> Status {
    let memory = budget.reserve(Resource::Requests, &client, 3 * MIB, budget.window_of(&client.connection));
    let Ok(Ok(permit)) = crate::wait_for_memory((&budget, &client.connection), &mut body, MIB, memory).await
    else {
        return Status::resource_exhausted("");
    };
    let mut upload = crate::Upload::new(budget, client.connection, &permit);
    let mut value = Vec::new();
    while let Some(Ok(frame)) = body.frame().await {
        upload.progress(frame.data_ref().unwrap().len());
        value.extend_from_slice(frame.data_ref().unwrap());
    }
    if value == *VALUE { Status::ok("") } else { Status::data_loss("") }
}

fn budget_with(used: usize) -> Budget {
    let budget = Budget::new(Mode::Enforce, LIMIT, 1);
    budget.measured(LIMIT, Some(used));
    budget
}

async fn client_of(budget: &Budget) -> SendRequest<Bytes> {
    let (client, connection) = connect(budget, 100).await;
    tokio::spawn(connection);
    client
}

fn begin(client: &mut SendRequest<Bytes>, path: &str) -> (ResponseFuture, SendStream<Bytes>) {
    client.send_request(request(path).body(()).unwrap(), false).unwrap()
}

#[derive(Clone, Copy, PartialEq)]
enum Link {
    /// It needs so many milliseconds for a frame, and skips streams whose window is full.
    Direct(u64),
    /// A frame for a full window blocks all streams.
    Proxy,
}

/// Sends `count` uploads on each connection, a frame of each in turn. Returns how many succeed, and how many
/// are refused.
async fn burst(clients: &mut [SendRequest<Bytes>], count: usize, link: Link) -> (usize, usize) {
    let calls = (0..count * clients.len()).map(|at| begin(&mut clients[at / count], "/upload"));
    let (responses, mut streams): (Vec<_>, VecDeque<_>) =
        calls.map(|(response, stream)| (response, (stream, VALUE.clone()))).unzip();
    let began = Instant::now();
    let mut skipped = 0;
    while let Some((mut stream, mut rest)) = streams.pop_front() {
        assert!(began.elapsed() < 1_000 * SECOND, "the uploads block each other");
        if std::future::poll_fn(|context| stream.poll_reset(context)).now_or_never().is_some() {
            continue;
        }
        stream.reserve_capacity(FRAME.min(rest.len()));
        let frame = rest.split_to(stream.capacity());
        skipped = if frame.is_empty() { skipped + 1 } else { 0 };
        if skipped == 0 {
            stream.send_data(frame, rest.is_empty()).unwrap();
        }
        match link {
            Link::Direct(time) if skipped == 0 => sleep(Duration::from_millis(time)).await,
            _ if skipped > streams.len() => sleep(Duration::from_millis(1)).await,
            _ => {}
        }
        if skipped > 0 && link == Link::Proxy {
            streams.push_front((stream, rest));
        } else if !rest.is_empty() {
            streams.push_back((stream, rest));
        }
    }
    let responses = futures_util::future::try_join_all(responses).await.unwrap();
    let with = |code| responses.iter().filter(|response| response.headers()["grpc-status"] == code).count();
    (with("0"), with("8"))
}

#[tokio::test(start_paused = true)]
async fn requests_that_wait_do_not_block_a_proxy() {
    for connections in [1, 20] {
        let budget = budget_with(20 * MIB);
        let began = Instant::now();
        let mut clients = futures_util::future::join_all((0..connections).map(|_| client_of(&budget))).await;
        assert_eq!(burst(&mut clients, 20 / connections, Link::Proxy).await, (20, 0));
        assert!(
            budget.usage(Resource::Requests).delayed > 0 && began.elapsed() < SECOND,
            "{:?}",
            began.elapsed()
        );
        assert_eq!(budget.usage(Resource::Queue).used, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn requests_that_block_a_proxy_are_refused_only_beyond_the_free_memory() {
    let budget = budget_with(70 * MIB);
    let began = Instant::now();
    let (done, refused) = burst(&mut [client_of(&budget).await], 30, Link::Proxy).await;
    assert!((14..=16).contains(&done) && done + refused == 30, "{done} done, {refused} refused");
    assert!(began.elapsed() < 4 * SECOND, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_slow_direct_client_may_send_more_than_the_free_memory() {
    for link in [Link::Direct(1), Link::Direct(200)] {
        assert_eq!(burst(&mut [client_of(&budget_with(70 * MIB)).await], 30, link).await, (30, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_stops_sending_causes_no_refusal_for_another() {
    let budget = budget_with(90 * MIB);
    let stopped = begin(&mut client_of(&budget).await, "/upload");
    tokio::spawn(sleep(9 * SECOND).map(|()| drop(stopped)));
    sleep(SECOND).await;
    assert_eq!(burst(&mut [client_of(&budget).await], 5, Link::Direct(1)).await, (5, 0));
}

#[tokio::test(start_paused = true)]
async fn the_first_long_request_settles_the_window_and_it_never_shrinks() {
    // The limit in MiB, the first requests with their link, and the windows of an unread and a read stream in
    // KiB.
    for (limit, count, link, window, wide) in [
        (512, 1, Link::Direct(1), 256, 256),
        (512, 1, Link::Direct(2), 256, 1024),
        (512, 20, Link::Direct(2), 256, 1024),
        (2048, 1, Link::Direct(2), 512, 4096),
        (8192, 1, Link::Direct(1), 2048, 2048),
    ] {
        let budget = Budget::new(Mode::Enforce, Some(limit * MIB), 1);
        let mut clients = [client_of(&budget).await];
        assert_eq!(burst(&mut clients, count, link).await, (count, 0));
        budget.measured(Some(limit * MIB), Some(budget.mark()));
        assert_eq!(burst(&mut clients, 5, Link::Direct(2)).await, (5, 0));
        let (_response, mut unread) = begin(&mut clients[0], "/");
        unread.reserve_capacity(1 << 30);
        sleep(SECOND).await;
        assert_eq!(unread.capacity() >> 10, window, "{count} requests at {limit} MiB");
        let (_response, mut read) = begin(&mut clients[0], "/upload");
        read.send_data(VALUE.slice(..64 << 10), false).unwrap();
        read.reserve_capacity(1 << 30);
        sleep(SECOND).await;
        assert_eq!(read.capacity() >> 10, wide - 64, "{count} requests at {limit} MiB");
    }
}

#[tokio::test(start_paused = true)]
async fn distant_and_near_clients_can_queue_equally_many_requests() {
    for first in [Link::Direct(1), Link::Direct(10)] {
        // 3.3 MiB are free: enough for 30 windows of 64 KiB, but not of 256 KiB.
        let mut clients = [client_of(&budget_with(82 * MIB)).await];
        assert_eq!(burst(&mut clients, 1, first).await, (1, 0));
        assert_eq!(burst(&mut clients, 30, Link::Direct(1)).await, (30, 0));
    }
}

/// The pipe is shorter than a frame, so the credit must find its place between partial writes.
#[tokio::test(start_paused = true)]
async fn streams_continue_in_both_directions_while_their_windows_widen() {
    for pipe in [101, 4_099] {
        let (near, far) = tokio::io::duplex(pipe);
        start(far, &budget_with(0), Http2::default());
        let (mut client, connection) = h2::client::handshake(near).await.unwrap();
        tokio::spawn(connection);
        let echoes = [0, 10, 15, 20].map(|pause| {
            let (response, mut stream) = begin(&mut client, "/stream");
            tokio::spawn(async move {
                let mut body = response.await.unwrap().into_body();
                let mut echoed = Vec::new();
                for end in (1..=100).map(|piece| piece * 10_000) {
                    sleep(Duration::from_millis(pause)).await;
                    stream.send_data(VALUE.slice(echoed.len()..end), false).unwrap();
                    while echoed.len() < end {
                        let data = body.data().await.unwrap().unwrap();
                        body.flow_control().release_capacity(data.len()).unwrap();
                        echoed.extend_from_slice(&data);
                    }
                }
                assert!(VALUE.starts_with(&echoed));
            })
        });
        assert_eq!(burst(&mut [client], 1, Link::Direct(10)).await, (1, 0));
        tokio::time::timeout(100 * SECOND, futures_util::future::try_join_all(echoes))
            .await
            .unwrap()
            .unwrap();
    }
}
