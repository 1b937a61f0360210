//! A stop by a signal: without waiting for clients, with exit code 0, and without losing data.

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Result;
use etcd_client::GetOptions;
use rustix::process::Signal;
use tests::{Server, TIMEOUT, wait_for};

use crate::frames::{
    DATA, END_HEADERS, GOAWAY, HEADERS, PREFACE, SETTINGS, block, call, frame, message, read_until,
};

/// Puts to a key that was put once, until the server stops. Returns the number of all its acknowledged puts.
async fn put(mut client: etcd_client::Client, key: String, total: Arc<AtomicUsize>) -> usize {
    let mut acknowledged = 1;
    while client.put(key.clone(), (acknowledged + 1).to_string(), None).await.is_ok() {
        acknowledged += 1;
        total.fetch_add(1, Ordering::Relaxed);
    }
    acknowledged
}

async fn ends_well(signal: Signal) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let mut client = server.client().await?;
    let lease = client.lease_grant(3_600, None).await?.id();
    let mut watches = Vec::new();
    let mut keepers = Vec::new();
    for _ in 0..20 {
        let mut client = server.client().await?;
        watches.push(client.watch("nothing", None).await?);
        let (mut keeper, mut answers) = client.lease_keep_alive(lease).await?;
        keeper.keep_alive().await?;
        answers.message().await?;
        keepers.push((keeper, answers));
    }
    // Silent connections, over HTTP/1.1 and HTTP/2.
    let silent: Vec<_> =
        (0..20).map(|_| TcpStream::connect(("127.0.0.1", server.client_port()))).collect::<Result<_, _>>()?;
    let peers = TcpStream::connect(("127.0.0.1", server.peer_port()))?;
    // A watcher that does not read its events, and an incomplete request.
    let deaf = server.client().await?.watch("big", None).await?;
    for _ in 0..20 {
        client.put("big", vec![b'x'; 1 << 20], None).await?;
    }
    let mut half = TcpStream::connect(("127.0.0.1", server.client_port()))?;
    half.write_all(b"POST /version HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\nhalf")?;
    let total = Arc::new(AtomicUsize::new(0));
    let mut writers = Vec::new();
    for number in 0..16 {
        let mut client = server.client_with_deadline().await?;
        let key = format!("k{number:02}");
        // Every key exists, however late its writer runs.
        client.put(key.clone(), "1", None).await?;
        writers.push(tokio::spawn(put(client, key, Arc::clone(&total))));
    }
    wait_for("puts are acknowledged", async || (total.load(Ordering::Relaxed) >= 200).then_some(())).await?;

    server.signal(signal)?;
    let (stopped, status, log) = server.fails().await?;
    assert_eq!(status.code(), Some(0), "{status}");
    // The clients stay connected, so a server that waited for them would give up, and exit without this line.
    assert!(log.iter().any(|line| line.contains("closed etcd server")), "{log:#?}");
    let mut acknowledged = Vec::new();
    for writer in writers {
        acknowledged.push(writer.await?);
    }
    drop((watches, keepers, silent, peers, deaf, half));

    let server = stopped.start()?;
    let mut client = server.client().await?;
    let found = client.get("k", Some(GetOptions::new().with_prefix())).await?;
    assert_eq!(found.count(), 16);
    for (kv, acknowledged) in found.kvs().iter().zip(acknowledged) {
        let value: usize = kv.value_str()?.parse()?;
        // One more put may have taken effect without an answer.
        assert!((acknowledged..=acknowledged + 1).contains(&value), "{value}, {acknowledged} acknowledged");
        assert_eq!(kv.version(), i64::try_from(value)?);
    }
    assert_eq!(client.leases().await?.leases().len(), 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_stops_the_server_although_clients_stay() -> Result<()> {
    ends_well(Signal::TERM).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigint_stops_the_server_although_clients_stay() -> Result<()> {
    ends_well(Signal::INT).await
}

#[tokio::test]
async fn an_idle_server_exits_at_once_and_can_be_restarted() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut server = Server::start(directory.path(), &[])?;
    for round in 1..=3 {
        let (stopped, status) = server.terminate()?;
        assert_eq!(status.code(), Some(0), "round {round}");
        server = stopped.start()?;
    }
    Ok(())
}

/// etcd's Go client logs in before it resumes a watch. A token of the stopping process would end that watch
/// for good.
#[test]
fn a_client_gets_goaway_before_its_watch_closes() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let watch = [
        PREFACE,
        &frame(SETTINGS, 0, 0, &[]),
        &frame(HEADERS, END_HEADERS, 1, &block(&call("/etcdserverpb.Watch/Watch"))),
        // A request that creates a watcher of the key `k`.
        &frame(DATA, 0, 1, &message(b"\x0a\x03\x0a\x01k")),
    ]
    .concat();
    let mut connections = Vec::new();
    for _ in 0..20 {
        let mut connection = TcpStream::connect(("127.0.0.1", server.client_port()))?;
        connection.set_read_timeout(Some(TIMEOUT))?;
        connection.write_all(&watch)?;
        read_until(&mut connection, |frame| frame.kind == DATA)?;
        connections.push(connection);
    }

    server.signal(Signal::TERM)?;
    for connection in &mut connections {
        // The trailers of the watch are a HEADERS frame.
        assert_eq!(read_until(connection, |frame| [GOAWAY, HEADERS].contains(&frame.kind))?.kind, GOAWAY);
    }
    Ok(())
}
