//! Floods of HTTP/2 frames and of calls that are never ended.

use std::io::Write as _;
use std::sync::Arc;

use anyhow::Result;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tests::authority::{Authority, Subject};
use tests::{Port, Server};

use crate::frames::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, HEADERS, Http2, PING, RST_STREAM, SETTINGS, WINDOW_UPDATE,
    block, call, frame, message, tls,
};
use crate::no_panics;
use crate::other_client::{OtherClient, ROUNDS};

const MIB: u64 = 1 << 20;

/// The number of a client's stream, which is odd.
fn stream(number: usize) -> u32 {
    2 * number as u32 + 1
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn floods_of_frames_delay_no_other_client() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let port = server.client_port();
    let range = block(&call("/etcdserverpb.KV/Range"));
    let watch = block(&call("/etcdserverpb.Watch/Watch"));
    let cancel = 8_u32.to_be_bytes();

    // CVE-2023-44487: streams that are reset at once.
    let reset = |headers: &[u8], number: usize| {
        (0..100)
            .flat_map(|more| {
                let stream = stream(100 * number + more);
                [frame(HEADERS, END_HEADERS, stream, headers), frame(RST_STREAM, 0, stream, &cancel)].concat()
            })
            .collect::<Vec<u8>>()
    };
    for (what, headers) in [("reads", &range), ("watches", &watch)] {
        let other = OtherClient::start(&server).await?;
        let (rounds, cut) = Http2::connect(port, &[])?.flood(1000, |number| reset(headers, number));
        println!("rapid reset of {what}: {rounds} hundred, cut: {cut}");
        other.end_bounded("rapid reset", 64 * MIB).await?;
    }

    // CVE-2024-27316: headers without an end, with large and with empty frames.
    for piece in [vec![0; 16 << 10], block(&[("a", "b")]), Vec::new()] {
        let other = OtherClient::start(&server).await?;
        let mut connection = Http2::connect(port, &[])?;
        connection.send(&frame(HEADERS, 0, 1, &range))?;
        let (frames, cut) = connection.flood(1_000_000, |_| frame(CONTINUATION, 0, 1, &piece));
        println!("continuations of {} bytes: {frames}, cut: {cut}", piece.len());
        assert!(cut, "{frames} frames of headers");
        other.end_bounded("endless headers", 64 * MIB).await?;
    }

    // Frames that each need an answer, which the client never reads, and frames without effect.
    let window = [0, 0, 0, 1];
    let kinds: [(&str, Vec<u8>); 6] = [
        ("settings", frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0xff, 0xff])),
        ("pings", frame(PING, 0, 0, &[7; 8])),
        ("priorities", frame(2, 0, 1, &[0, 0, 0, 0, 7])),
        ("unknown frames", frame(0x77, 0xff, 9, &[7; 100])),
        ("window updates", frame(WINDOW_UPDATE, 0, 0, &window)),
        ("resets of nothing", frame(RST_STREAM, 0, 1, &cancel)),
    ];
    for (what, bytes) in kinds {
        let other = OtherClient::start(&server).await?;
        let many = bytes.repeat(500);
        let (rounds, cut) = Http2::connect(port, &[])?.flood(2_000, |_| many.clone());
        println!("{what}: {} cut: {cut}", 500 * rounds);
        other.end_bounded(what, 64 * MIB).await?;
    }

    // Empty data frames in an open call.
    let other = OtherClient::start(&server).await?;
    let mut connection = Http2::connect(port, &[])?;
    connection.send(&frame(HEADERS, END_HEADERS, 1, &watch))?;
    let (rounds, cut) = connection.flood(1_000_000, |_| frame(DATA, 0, 1, &[]).repeat(100));
    println!("empty data: {rounds} hundred, cut: {cut}");
    assert!(cut);
    other.end_bounded("empty data", 64 * MIB).await?;

    // A header that is sent once and referred to ten thousand times.
    let other = OtherClient::start(&server).await?;
    let mut bomb = range.clone();
    // 4,000 bytes with indexing, then references to the newest entry of the table.
    bomb.push(0x40);
    bomb.extend(&block(&[("x", &"y".repeat(4000))])[1..]);
    bomb.extend([0x80 | 62; 10_000]);
    let mut connection = Http2::connect(port, &[])?;
    let (rounds, cut) =
        connection.flood(200, |number| frame(HEADERS, END_HEADERS | END_STREAM, stream(number), &bomb));
    println!("header bombs: {rounds} cut: {cut}");
    other.end_bounded("header bombs", 64 * MIB).await?;
    no_panics(&server);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_calls_delay_no_other_client() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    for path in [
        "/etcdserverpb.KV/Range",
        "/etcdserverpb.Watch/Watch",
        "/etcdserverpb.Lease/LeaseKeepAlive",
        "/etcdserverpb.Nothing/Nothing",
    ] {
        let mut other = OtherClient::start(&server).await?;
        let headers = block(&call(path));
        let mut connection = Http2::connect(server.client_port(), &[])?;
        let begun = message(&[0; 1])[..3].to_vec();
        let (rounds, cut) = connection.flood(100, |number| {
            (0..100)
                .flat_map(|more| {
                    let stream = stream(100 * number + more);
                    [frame(HEADERS, END_HEADERS, stream, &headers), frame(DATA, 0, stream, &begun)].concat()
                })
                .collect()
        });
        println!("{path}: {} calls, cut: {cut}", 100 * rounds);
        other.served(ROUNDS).await?;
        other.end_bounded(path, 512 * MIB).await?;
    }
    no_panics(&server);
    Ok(())
}

/// A server that also listens with TLS, its TLS port, and settings for clients.
fn with_tls(directory: &std::path::Path) -> Result<(Server, Port, Arc<rustls::ClientConfig>)> {
    let authority = Authority::new("authority");
    let names = Subject { common_name: "member", names: &["localhost", "127.0.0.1"], serial: 0 };
    let (certificate, key) = authority.issue(names).write(directory, "member");
    let port = Port::reserve()?;
    let server = Server::start_configured(&directory.join("data"), |client, peer| {
        let secure = format!("https://127.0.0.1:{}", port.number());
        let flags = [
            ("--data-dir", directory.join("data").display().to_string()),
            ("--listen-client-urls", format!("{client},{secure}")),
            ("--advertise-client-urls", client.to_owned()),
            ("--listen-peer-urls", peer.to_owned()),
            ("--initial-advertise-peer-urls", peer.to_owned()),
            ("--initial-cluster", format!("default={peer}")),
            ("--cert-file", certificate.display().to_string()),
            ("--key-file", key.display().to_string()),
        ];
        let flags = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]);
        (flags.chain(["--unsafe-no-fsync".to_owned()]).collect(), Vec::new())
    })?;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.pem().as_bytes())?)?;
    #[expect(deprecated, reason = "ring is the only provider")]
    let mut client = rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    client.alpn_protocols = vec![b"h2".to_vec()];
    Ok((server, port, Arc::new(client)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn floods_over_tls_delay_no_other_client() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (server, port, client) = with_tls(directory.path())?;
    let port = port.number();
    let range = block(&call("/etcdserverpb.KV/Range"));
    let cancel = 8_u32.to_be_bytes();

    let other = OtherClient::start(&server).await?;
    for _ in 0..5 {
        let reset = |number| {
            let stream = stream(number);
            [frame(HEADERS, END_HEADERS, stream, &range), frame(RST_STREAM, 0, stream, &cancel)].concat()
        };
        // A client that cancels calls stays connected. Others are served meanwhile.
        let (rounds, cut) = Http2::connect_tls(port, Arc::clone(&client))?.flood(100_000, reset);
        println!("rapid reset: {rounds} streams, cut: {cut}");
    }
    other.end_bounded("rapid reset", 64 * MIB).await?;

    for (what, bytes) in [
        ("pings", frame(PING, 0, 0, &[7; 8]).repeat(500)),
        ("settings", frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0xff, 0xff]).repeat(500)),
        // A record for each of them.
        ("drops", frame(PING, 0, 0, &[7; 8])),
    ] {
        let other = OtherClient::start(&server).await?;
        let (rounds, cut) = Http2::connect_tls(port, Arc::clone(&client))?.flood(10_000, |_| bytes.clone());
        println!("{what}: {rounds} times {} bytes, cut: {cut}", bytes.len());
        other.end_bounded(what, 64 * MIB).await?;
    }

    // Key updates, each of which must be answered with another one.
    let other = OtherClient::start(&server).await?;
    let mut stream = tls(port, Arc::clone(&client))?;
    let mut updates = 0;
    while updates < 20_000 && stream.conn.refresh_traffic_keys().is_ok() && stream.flush().is_ok() {
        updates += 1;
    }
    println!("key updates: {updates}");
    other.end_bounded("key updates", 64 * MIB).await?;

    // Handshakes followed by a disconnect.
    let other = OtherClient::start(&server).await?;
    for _ in 0..200 {
        drop(tls(port, Arc::clone(&client))?);
    }
    other.end_bounded("handshakes", 64 * MIB).await?;
    no_panics(&server);
    Ok(())
}
