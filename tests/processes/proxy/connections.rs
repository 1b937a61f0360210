//! The proxy's connections to clients and to members: TLS settings, keepalive and limits.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::version::{TLS12, TLS13};
use rustls::{CipherSuite, ClientConfig, ClientConnection, RootCertStore, SupportedProtocolVersion};
use tests::authority::{Authority, Subject};
use tests::support::refusal;
use tests::{Proxy, Server, Signal};

/// Does a handshake with one version and, for TLS 1.2, one suite.
fn handshake(
    port: u16,
    ca: &Path,
    version: &'static SupportedProtocolVersion,
    suite: CipherSuite,
) -> Result<()> {
    #[expect(deprecated, reason = "this client needs no post-quantum key exchange")]
    let mut provider = rustls::crypto::ring::default_provider();
    provider.cipher_suites.retain(|known| known.suite() == suite || known.tls13().is_some());
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca)?)?;
    let config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[version])?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let mut client = ClientConnection::new(Arc::new(config), ServerName::try_from("localhost")?)?;
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(tests::TIMEOUT))?;
    while client.is_handshaking() {
        client.complete_io(&mut stream)?;
    }
    Ok(())
}

#[test]
fn tls_versions_and_suites_follow_the_flags() -> Result<()> {
    const ALLOWED: CipherSuite = CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256;
    const OTHER: CipherSuite = CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384;
    let directory = tempfile::tempdir()?;
    let authority = Authority::new("authority");
    let ca = directory.path().join("ca.crt");
    authority.write(&ca);
    let names = &["127.0.0.1", "localhost"][..];
    let (cert, key) =
        authority.issue(Subject { names, ..Subject::default() }).write(directory.path(), "proxy");
    let files = [format!("--cert-file={}", cert.display()), format!("--key-file={}", key.display())];
    let server = Server::start(&directory.path().join("data"), &["--unsafe-no-fsync"])?;
    let start = |more: &[&str]| {
        let flags: Vec<&str> = files.iter().map(String::as_str).chain(more.iter().copied()).collect();
        Proxy::start("grpc-proxy", &[server.endpoint()], &flags)
    };
    let older = start(&[
        "--tls-max-version=TLS1.2",
        "--listen-cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    ])?;
    let port = older.client_port();
    handshake(port, &ca, &TLS12, ALLOWED).context("the suite that is named")?;
    assert!(handshake(port, &ca, &TLS12, OTHER).is_err());
    assert!(handshake(port, &ca, &TLS13, OTHER).is_err());
    let newer = start(&["--tls-min-version=TLS1.3"])?;
    handshake(newer.client_port(), &ca, &TLS13, OTHER).context("the only version")?;
    assert!(handshake(newer.client_port(), &ca, &TLS12, ALLOWED).is_err());
    Ok(())
}

#[test]
fn a_client_that_ignores_pings_is_disconnected() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let flags = ["--grpc-keepalive-interval=200ms", "--grpc-keepalive-timeout=200ms"];
    let proxy = Proxy::start("grpc-proxy", &[server.endpoint()], &flags)?;
    let mut silent = TcpStream::connect(("127.0.0.1", proxy.client_port()))?;
    silent.set_read_timeout(Some(tests::TIMEOUT))?;
    // HTTP/2's preface and empty settings.
    silent.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")?;
    if let Err(error) = silent.read_to_end(&mut Vec::new()) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "the connection stays open");
    }
    Ok(())
}

/// The member is paused, so its connections stay open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_ignores_pings_is_replaced_by_another() -> Result<()> {
    let directories = [tempfile::tempdir()?, tempfile::tempdir()?];
    let start = |at: usize| Server::start(directories[at].path(), &["--unsafe-no-fsync"]);
    let hanging = start(0)?;
    let fine = start(1)?;
    // Go's client, too, pings every ten seconds at most.
    let flags = ["--dial-keepalive-time=1s", "--dial-keepalive-timeout=1s", "--permit-without-stream"];
    let proxy = Proxy::start("grpc-proxy", &[hanging.endpoint(), fine.endpoint()], &flags)?;
    let mut client = proxy.client().await?;
    client.get("k", None).await?;
    hanging.signal(Signal::STOP)?;
    // The proxy is connected to one of them.
    for _ in 0..2 {
        tokio::time::timeout(tests::TIMEOUT, client.get("k", None)).await.context("it hangs, too")??;
    }
    hanging.signal(Signal::CONT)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_size_of_messages_is_limited() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let flags = ["--max-send-bytes=2000", "--max-recv-bytes=1000"];
    let proxy = Proxy::start("grpc-proxy", &[server.endpoint()], &flags)?;
    let mut client = proxy.client().await?;
    client.put("k", vec![b'x'; 1_500], None).await?;
    let (code, words) = refusal(client.put("k", vec![b'x'; 2_000], None).await);
    assert!(code == 8 && words.starts_with("trying to send message larger than max (2"), "{code} {words}");
    let (code, words) = refusal(client.get("k", None).await);
    assert!(code == 8 && words.starts_with("grpc: received message larger than max (1"), "{code} {words}");
    Ok(())
}
