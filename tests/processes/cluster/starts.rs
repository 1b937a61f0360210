//! A member that has not reached its cluster since its start serves operators, and attracts no client.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use etcd_client::GetOptions;
use tests::support::get;
use tests::{Cluster, Plan, TIMEOUT, wait_for};
use tls::Stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::commands::run;

/// What a gRPC client sends before the server's greeting: HTTP/2's preface, and empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// The type of the frame with which a server greets, and its position.
const SETTINGS: u8 = 4;
const TYPE_AT: usize = 3;

/// A serializable read of the key `k`, as JSON.
const RANGE: &str = r#"{"key":"aw==","serializable":true}"#;

/// The ways to connect to a member.
#[derive(Clone)]
struct Dialer {
    plain: u16,
    secure: u16,
    tls: tls::Client,
}

impl Dialer {
    fn new(cluster: &Cluster, certificates: &Path) -> Result<Dialer> {
        let port = |url: String| anyhow::Ok(url.rsplit_once(':').context("a port")?.1.parse()?);
        let tls = tls::Client::new(tls::Settings {
            cert_file: Some(certificates.join("root.crt")),
            key_file: Some(certificates.join("root.key")),
            trusted_ca_file: Some(certificates.join("ca.crt")),
            ..tls::Settings::default()
        })?;
        Ok(Dialer { plain: port(cluster.endpoint(0))?, secure: port(cluster.secure_endpoint(0))?, tls })
    }

    /// Connects with TLS if there are `protocols` to offer.
    async fn dial(&self, protocols: Option<&'static [&'static str]>) -> Result<Stream> {
        let port = if protocols.is_some() { self.secure } else { self.plain };
        let socket = TcpStream::connect(("127.0.0.1", port)).await?.into();
        Ok(match protocols {
            Some(protocols) => self.tls.speaking(protocols).connect(socket, "localhost").await?,
            None => Stream::Plain(socket),
        })
    }

    async fn greeting(self, protocols: Option<&'static [&'static str]>) -> Result<()> {
        let mut stream = self.dial(protocols).await?;
        let mut head = [0; TYPE_AT + 1];
        stream.write_all(PREFACE).await?;
        stream.read_exact(&mut head).await?;
        ensure!(head[TYPE_AT] == SETTINGS, "{head:?}");
        Ok(())
    }

    /// Sends a request as a browser does, and checks that the response has `expected`.
    async fn http(self, line: &str, body: &str, expected: &str) -> Result<()> {
        self.http_offering(&["h2", "http/1.1"], line, body, expected).await
    }

    /// The same for a client that offers these protocols.
    async fn http_offering(
        self,
        protocols: &'static [&'static str],
        line: &str,
        body: &str,
        expected: &str,
    ) -> Result<()> {
        let mut stream = self.dial(Some(protocols)).await?;
        let Stream::Tls(session, _) = &stream else { anyhow::bail!("no TLS") };
        ensure!(session.get_ref().1.alpn_protocol() == Some(b"http/1.1"), "HTTP/2 would have to wait");
        let headers = format!("Host: localhost\r\nCairn-Console: 1\r\nContent-Length: {}", body.len());
        stream.write_all(format!("{line} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes()).await?;
        let mut response = Vec::new();
        // The connection may end without TLS's alert.
        let _ = stream.read_to_end(&mut response).await;
        let response = String::from_utf8_lossy(&response);
        ensure!(response.contains(expected), "{line}: {response}");
        Ok(())
    }
}

/// Waits until the first member has given up on its cluster, and has opened its ports.
async fn ports_open(port: u16) -> Result<()> {
    let has_metrics = async || get(port, "/metrics").is_ok_and(|page| page.status == 200).then_some(());
    wait_for("the member serves its metrics", has_metrics).await
}

/// A cluster with the key `k`, of which only the first member has started again.
async fn restarted_alone(plan: Plan) -> Result<Cluster> {
    let mut cluster = Cluster::start(plan.quick_elections()).await?;
    let mut client = cluster.client(&[0]).await?;
    tests::support::retry("the key is written", async || client.put("k", "v", None).await).await?;
    cluster.terminate(0).await?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    cluster.start_member(0)?;
    ports_open(cluster.endpoint(0).rsplit_once(':').context("a port")?.1.parse()?).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_wait_for_the_cluster_while_operators_are_served() -> Result<()> {
    let directory = tempfile::tempdir()?;
    crate::tls::certificates(directory.path());
    let mut cluster = restarted_alone(Plan::of(3).security(directory.path().to_owned())).await?;
    let dialer = Dialer::new(&cluster, directory.path())?;

    let mut clients = JoinSet::new();
    for protocols in [None, Some(&["h2"][..]), Some(&["h2", "http/1.1"]), Some(&[])] {
        clients.spawn(dialer.clone().greeting(protocols));
    }
    // Rust's gRPC waits only for the handshake of TLS.
    let rust = dialer.clone();
    clients.spawn(async move { rust.dial(Some(&["h2"])).await.map(drop) });

    dialer.clone().http("POST /v3/kv/range", RANGE, "etcdserver: request timed out").await?;
    dialer.clone().http("GET /livez", "", " 200 ").await?;
    dialer.clone().http("GET /health", "", "RAFT NO LEADER").await?;
    dialer.clone().http("GET /metrics", "", "etcd_server_has_leader 0").await?;
    dialer.clone().http("GET /console/", "", "<html").await?;
    dialer.clone().http("POST /console/api/kv/range", RANGE, r#""value":"dg==""#).await?;
    // A browser's certificate signs it in. That of a proxy, which offers only HTTP/1.1, does not.
    let session = "POST /console/api/session";
    dialer.clone().http(session, "{}", r#""certificate":"root""#).await?;
    // The second list has the bytes of an entry `h2`, as a random key may.
    for protocols in [&["http/1.1"][..], &["http/1.1", "\x02h2"]] {
        dialer.clone().http_offering(protocols, session, "{}", r#""certificate":"""#).await?;
    }
    let folder = directory.path().display();
    let files = format!("--cacert {folder}/ca.crt --cert {folder}/root.crt --key {folder}/root.key");
    for endpoint in [cluster.endpoint(0), format!("{} {files}", cluster.secure_endpoint(0))] {
        let status = run(&format!("cairn status --dial-timeout 1m --endpoints {endpoint}"))?;
        ensure!(status.out.contains("1 key") && status.out.contains("cannot reach a quorum"), "{status:?}");
        run(&format!("cairn snapshot save {folder}/saved.db --endpoints {endpoint}"))?.ok()?;
        let etcdctl = format!("cairn ctl get k --consistency=s --command-timeout 1s --endpoints {endpoint}");
        run(&etcdctl)?.fails_with("context deadline exceeded")?;
    }
    let early = clients.try_join_next();
    ensure!(early.is_none(), "a client has not waited: {early:?}");

    cluster.start_member(1)?;
    timeout(TIMEOUT, clients.join_all()).await?.into_iter().collect::<Result<()>>()?;
    // A later loss of the quorum turns no client away.
    cluster.kill(1)?;
    let has_no_leader = async || cluster.status(0).await.filter(|status| status.leader() == 0);
    wait_for("the leader is missed", has_no_leader).await?;
    let found = cluster.client(&[0]).await?.get("k", Some(GetOptions::new().with_serializable())).await?;
    ensure!(found.count() == 1);
    Ok(())
}

/// Some clients send calls before the server's greeting. These must not run once the cluster is back, if the
/// client has given up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_connection_is_closed_when_its_client_cancels_a_call() -> Result<()> {
    const RST_STREAM: &[u8] = b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\x08";
    let cluster = restarted_alone(Plan::of(3)).await?;
    let mut socket = TcpStream::connect(cluster.endpoint(0).trim_start_matches("http://")).await?;
    socket.write_all(&[PREFACE, RST_STREAM].concat()).await?;
    let received = timeout(TIMEOUT, socket.read(&mut [0])).await?;
    ensure!(!matches!(received, Ok(1)), "the client is greeted");
    Ok(())
}

/// The first member stays cut off, so a command that chose it would time out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_with_several_endpoints_avoids_the_member() -> Result<()> {
    let mut cluster = restarted_alone(Plan::of(3).links()).await?;
    cluster.links().set_around(0, 3, tests::Link::Refused);
    cluster.start_member(1)?;
    cluster.start_member(2)?;
    cluster.leader_of(&[1, 2]).await?;
    let endpoints = cluster.endpoints(&[0, 1, 2]).join(",");
    for _ in 0..12 {
        run(&format!("cairn lease grant 60 --command-timeout 1m --endpoints {endpoints}")).and_then(
            |ran| (ran.code == 0 && ran.err.is_empty()).then_some(()).context(format!("{ran:?}")),
        )?;
    }
    cluster.client(&[1]).await?.put("k", "new", None).await?;
    let get = format!("cairn get k --consistency=s --print-value-only --endpoints {endpoints}");
    wait_for("a serializable read at another member", async || {
        run(&get).ok().filter(|ran| ran.out == "new\n")
    })
    .await
    .map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_member_does_not_keep_the_connections_of_clients_that_left() -> Result<()> {
    let directory = tempfile::tempdir()?;
    crate::tls::certificates(directory.path());
    let mut cluster = Cluster::prepare(Plan::of(3).security(directory.path().to_owned()))?;
    cluster.start_member(0)?;
    let dialer = Dialer::new(&cluster, directory.path())?;
    ports_open(dialer.plain).await?;
    let descriptors = format!("/proc/{}/fd", cluster.pid(0)?);
    let open = || std::fs::read_dir(&descriptors).map_or(0, Iterator::count);
    let before = open();
    let mut clients = JoinSet::new();
    for protocols in [None, Some(&["h2"][..])].repeat(50) {
        clients.spawn(dialer.clone().greeting(protocols));
    }
    wait_for("the clients wait", async || (open() > before + 90).then_some(())).await?;
    ensure!(timeout(Duration::from_millis(300), clients.join_next()).await.is_err(), "a client is greeted");
    clients.shutdown().await;
    wait_for("their connections are closed", async || (open() < before + 10).then_some(())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_restarts_during_an_outage_serves_its_data() -> Result<()> {
    let mut cluster = Cluster::start_with_secret(Plan::of(1)).await?;
    cluster.client(&[0]).await?.put("k", "v", None).await?;
    let replica = cluster.add_replica(&[0]).await?;
    cluster.client(&[replica]).await?.get("k", None).await?;
    cluster.terminate(replica).await?;
    cluster.kill(0)?;
    cluster.start_member(replica)?;
    let serializable = GetOptions::new().with_serializable();
    wait_for("the replica serves", async || {
        let found = cluster.client(&[replica]).await.ok()?.get("k", Some(serializable.clone())).await.ok()?;
        (found.count() == 1).then_some(())
    })
    .await
}
