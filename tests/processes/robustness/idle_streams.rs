//! Calls that stay open and wait, as those of watching clients do, cost little memory each.

use anyhow::{Result, ensure};
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request::RequestUnion};
use tests::{Server, resident_bytes};
use tonic::transport::Endpoint;

use crate::support::metric;

const CONNECTIONS: usize = 20;
const STREAMS: usize = 200;

/// The budget bounds the memory of streams only if it reserves as much as they use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_streams_with_a_watcher_each() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    server.client().await?.get("k", None).await?;
    let before = resident_bytes(server.pid())?;
    let mut open = Vec::new();
    for connection in 0..CONNECTIONS {
        let channel = Endpoint::from_shared(server.endpoint())?.connect().await?;
        for stream in 0..STREAMS {
            let key = format!("{connection}/{stream}").into();
            let create = RequestUnion::CreateRequest(WatchCreateRequest { key, ..Default::default() });
            let request = WatchRequest { request_union: Some(create) };
            let requests =
                tokio_stream::StreamExt::chain(tokio_stream::iter([request]), tokio_stream::pending());
            let mut answers = WatchClient::new(channel.clone()).watch(requests).await?.into_inner();
            ensure!(answers.message().await?.is_some_and(|answer| answer.created), "no watcher");
            open.push(answers);
        }
    }
    let grown = resident_bytes(server.pid())?.saturating_sub(before);
    let reserved = metric(&server, "cairn_budget_used{resource=\"watcher_bytes\"}") as u64;
    println!("{} streams use {grown} bytes, and reserve {reserved}", open.len());
    assert!(reserved < open.len() as u64 * (9 << 10), "each reserves 8 KiB, and 600 bytes for its watcher");
    assert!(grown < reserved, "the streams use {grown} bytes, and reserve {reserved}");
    Ok(())
}

#[test]
fn idle_http_1_connections_do_not_keep_the_buffers_of_long_messages() -> Result<()> {
    use std::io::{BufRead as _, BufReader, Read as _, Write as _};
    const OPEN: u64 = 100;
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let body = format!(r#"{{"key":"aw=="{}}}"#, " ".repeat(500_000));
    let request =
        format!("POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let connect = || {
        let mut stream = BufReader::new(std::net::TcpStream::connect(("127.0.0.1", server.client_port()))?);
        stream.get_mut().write_all(request.as_bytes())?;
        let lines = stream.by_ref().lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        ensure!(head[0] == "HTTP/1.1 200 OK" && !head.contains(&"Connection: close".to_owned()), "{head:?}");
        Ok(stream)
    };
    let _warm: Vec<_> = (0..10).map(|_| connect()).collect::<Result<_>>()?;
    let before = resident_bytes(server.pid())?;
    let _open: Vec<_> = (0..OPEN).map(|_| connect()).collect::<Result<_>>()?;
    let each = resident_bytes(server.pid())?.saturating_sub(before) / OPEN;
    println!("{each} bytes each");
    assert!(each < 128 << 10, "a connection costs {each} bytes");
    Ok(())
}
