//! Requests on the peer port by strangers: members of other clusters, and bodies that no member sends.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api::raftpb::{self, MessageType};
use prost::Message as _;
use tests::{Cluster, Plan, Server, wait_for};

use crate::no_panics;
use crate::other_client::OtherClient;
use crate::support::{Rng, get};

const MIB: u64 = 1 << 20;

/// The head of a request.
fn head(method: &str, path: &str, headers: &[(&str, &str)], length: u64) -> String {
    let mut head =
        format!("{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {length}\r\n");
    for (name, value) in headers {
        head += &format!("{name}: {value}\r\n");
    }
    head + "\r\n"
}

/// Sends a request and reads the whole answer. Returns its status if there was one.
pub(crate) fn post(
    port: u16,
    path: &str,
    headers: &[(&str, &str)],
    length: u64,
    body: &[u8],
) -> Result<Option<u16>> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(tests::TIMEOUT))?;
    // The server may answer or disconnect before it has read everything.
    let _ = stream
        .write_all(head("POST", path, headers, length).as_bytes())
        .and_then(|()| stream.write_all(body));
    if (body.len() as u64) < length {
        let _ = stream.shutdown(std::net::Shutdown::Write);
    }
    status(&mut stream)
}

fn status(stream: &mut TcpStream) -> Result<Option<u16>> {
    let mut answer = Vec::new();
    match stream.read_to_end(&mut answer) {
        Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
            return Err(error).context("neither answered nor cut off");
        }
        _ => {}
    }
    let text = String::from_utf8_lossy(&answer);
    Ok(text.split(' ').nth(1).and_then(|status| status.parse().ok()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_requests_on_the_peer_port_are_refused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let port = server.peer_port();
    let other = OtherClient::start(&server).await?;
    let cluster = get(port, "/members")?.header("x-etcd-cluster-id").context("a cluster's id")?.to_owned();
    let versions = [("X-Server-Version", "3.7.5"), ("X-Min-Cluster-Version", "3.0.0")];
    let of = |cluster| [&versions[..], &[("X-Etcd-Cluster-ID", cluster), ("X-Server-From", "77")]].concat();
    let stranger = of("deadbeef");
    let insider = of(cluster.as_str());

    // Members of another cluster, and requests without headers, get an error that says so.
    for path in ["/raft", "/raft/snapshot"] {
        assert_eq!(post(port, path, &stranger, 4, b"aaaa")?, Some(412), "{path}");
        assert_eq!(post(port, path, &[], 4, b"aaaa")?, Some(412), "{path}");
    }
    for stream in ["message", "msgapp"] {
        let mut connection = TcpStream::connect(("127.0.0.1", port))?;
        connection.set_read_timeout(Some(tests::TIMEOUT))?;
        let path = format!("/raft/stream/{stream}/77");
        connection.write_all(head("GET", &path, &stranger, 0).as_bytes())?;
        assert_eq!(status(&mut connection)?, Some(412));
    }

    // Requests with the cluster's id are read, and forged messages have no effect.
    let mut rng = Rng(5);
    for length in [0, 1, 8, 100, 5000] {
        let garbage = rng.bytes(length);
        for path in ["/raft", "/raft/snapshot"] {
            let told = post(port, path, &insider, length as u64, &garbage)?;
            assert!(told.is_none_or(|status| status >= 400), "{path}: {told:?}");
        }
    }
    // Wrong lengths of the body, and of the message before a database.
    for length in [u64::MAX, 1 << 63, 65 << 20, 64 << 20, 1000] {
        let body = [&length.to_be_bytes()[..], &[0; 100]].concat();
        let told = post(port, "/raft/snapshot", &insider, 108, &body)?;
        assert!(told.is_none_or(|status| status >= 400), "{length}: {told:?}");
        let told = post(port, "/raft", &insider, length, &body)?;
        assert!(told.is_none_or(|status| status >= 400), "{length}: {told:?}");
    }

    // Thousands of unknown members.
    for number in 0..2_000 {
        let from = format!("{number:x}");
        let urls = format!("http://127.0.0.1:{}", 1 + number % 1000);
        let headers =
            [("X-Etcd-Cluster-ID", cluster.as_str()), ("X-Server-From", &from), ("X-PeerURLs", &urls)];
        post(port, "/raft", &[&versions[..], &headers].concat(), 1, b"a")?;
    }
    other.end_bounded("strangers", 64 * MIB).await?;

    // Too large messages, many at once.
    let other = OtherClient::start(&server).await?;
    let mut open = Vec::new();
    for _ in 0..40 {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_write_timeout(Some(Duration::from_millis(300)))?;
        let path = if open.len() % 2 == 0 { "/raft" } else { "/raft/snapshot" };
        stream.write_all(head("POST", path, &insider, 500 << 20).as_bytes())?;
        open.push(stream);
    }
    let piece = [&(63_u64 << 20).to_be_bytes()[..], &vec![0; 1 << 20]].concat();
    for _ in 0..24 {
        open.retain_mut(|stream| stream.write_all(&piece).is_ok());
    }
    println!("{} of them are still heard", open.len());
    drop(open);
    other.end_bounded("gigantic messages", 400 * MIB).await?;

    let left = std::fs::read_dir(directory.path().join("member").join("snap")).map_or(0, Iterator::count);
    assert_eq!(left, 0, "files of snapshots that never came");
    no_panics(&server);
    Ok(())
}

/// A heartbeat of a leader of a much later term, as bytes.
fn heartbeat(from: u64, to: u64, term: u64) -> Vec<u8> {
    let message = raftpb::Message {
        r#type: Some(MessageType::MsgHeartbeat.into()),
        from: Some(from),
        to: Some(to),
        term: Some(term),
        commit: Some(0),
        ..raftpb::Message::default()
    };
    message.encode_to_vec()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secret_prevents_impersonating_a_stopped_member() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("secret");
    std::fs::write(&file, "the-secret-of-our-members")?;
    let secret = format!("--cluster-secret-file={}", file.display());
    for (flags, is_heard) in [(&[][..], true), (&[secret.as_str()][..], false)] {
        let mut cluster = Cluster::start(Plan::of(3).flags(flags)).await?;
        if !is_heard {
            wait_for("it hears members alone", async || {
                cluster.log(0).contains("all members share a secret").then_some(())
            })
            .await?;
        }
        // It has no leader once the others are dead, also after a restart.
        for index in [1, 2, 0] {
            cluster.kill(index)?;
        }
        cluster.start_member(0)?;
        let client_port: u16 = cluster.endpoint(0).rsplit_once(':').context("a port")?.1.parse()?;
        let exports = |sample: &str| {
            get(client_port, "/metrics").ok()?.body.lines().any(|line| line == sample).then_some(())
        };
        wait_for("no leader", async || exports("etcd_server_has_leader 0")).await?;

        let port: u16 = cluster.peer_endpoint(0).rsplit_once(':').context("a port")?.1.parse()?;
        let id = get(port, "/members")?.header("x-etcd-cluster-id").context("a cluster's id")?.to_owned();
        let dead = cluster.id(1);
        let term = 1_000;
        let from = format!("{dead:x}");
        let headers = [
            ("X-Server-Version", "3.7.5"),
            ("X-Min-Cluster-Version", "3.0.0"),
            ("X-Etcd-Cluster-ID", id.as_str()),
            ("X-Server-From", from.as_str()),
        ];
        let message = heartbeat(dead, cluster.id(0), term);
        let status = post(port, "/raft", &headers, message.len() as u64, &message)?;
        if is_heard {
            assert_eq!(status, Some(204), "without a secret it cannot tell");
            wait_for("it follows", async || exports("etcd_server_leader_changes_seen_total 1")).await?;
        } else {
            assert_eq!(status, Some(401));
            wait_for("it has followed nobody", async || exports("etcd_server_leader_changes_seen_total 0"))
                .await?;
        }
    }
    Ok(())
}
