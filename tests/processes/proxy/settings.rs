//! The flags of `grpc-proxy`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request::RequestUnion};
use etcd_client::GetOptions;
use tests::authority::{Authority, Subject};
use tests::support::{get, request};
use tests::{Cluster, Plan, Port, Proxy, Server, System, wait_for};
use tonic::transport::Endpoint;

use crate::{Proxied, healthy};

/// Runs `etcdctl` of this binary. Returns true if it succeeded, and its output with its errors.
fn ctl(endpoint: &str, flags: &[&str], line: &str) -> Result<(bool, String)> {
    ctl_within("1m", endpoint, flags, line)
}

/// True if a read fails. A client whose handshake fails tries again until its timeout, so that is short.
fn is_refused(endpoint: &str, flags: &[&str]) -> Result<bool> {
    Ok(!ctl_within("3s", endpoint, flags, "get k")?.0)
}

fn ctl_within(limit: &str, endpoint: &str, flags: &[&str], line: &str) -> Result<(bool, String)> {
    let output = std::process::Command::new(tests::binary())
        .args(["ctl", "--command-timeout", limit, "--dial-timeout", limit, "--endpoints", endpoint])
        .args(flags)
        .args(line.split(' '))
        .output()?;
    let text = String::from_utf8(output.stdout)? + &String::from_utf8(output.stderr)?;
    Ok((output.status.success(), text))
}

fn file(directory: &Path, name: &str) -> String {
    directory.join(name).display().to_string()
}

/// TLS to clients and to members, with certificates of two authorities.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_of_the_proxy_use_tls() -> Result<()> {
    let keep = tempfile::tempdir()?;
    let keep = keep.path();
    let inner = Authority::new("inner");
    let outer = Authority::new("outer");
    inner.write(&keep.join("inner.crt"));
    outer.write(&keep.join("outer.crt"));
    let names = &["127.0.0.1", "localhost"][..];
    inner.issue(Subject { common_name: "member", names, serial: 1 }).write(keep, "member");
    inner.issue(Subject { common_name: "", names, serial: 2 }).write(keep, "proxy");
    inner.issue(Subject { common_name: "root", names, serial: 3 }).write(keep, "named");
    outer.issue(Subject { common_name: "proxy", names, serial: 4 }).write(keep, "listen");
    outer.issue(Subject { common_name: "ann", names, serial: 5 }).write(keep, "ann");
    outer.issue(Subject { common_name: "bob", names, serial: 6 }).write(keep, "bob");
    let (revoked, _) = outer.revoke(&[6]);
    std::fs::write(keep.join("crl"), revoked)?;
    let path = |name: &str| file(keep, name);

    let port = Port::reserve()?;
    let secure = port.url().replace("http:", "https:");
    let directory = tempfile::tempdir()?;
    let _server = Server::start_configured(directory.path(), |_, peers| {
        let flags = [
            ("data-dir", file(directory.path(), "data")),
            ("listen-client-urls", secure.clone()),
            ("advertise-client-urls", secure.clone()),
            ("listen-peer-urls", peers.to_owned()),
            ("initial-advertise-peer-urls", peers.to_owned()),
            ("initial-cluster", format!("default={peers}")),
            ("cert-file", path("member.crt")),
            ("key-file", path("member.key")),
            ("trusted-ca-file", path("inner.crt")),
        ];
        (flags.iter().map(|(name, value)| format!("--{name}={value}")).collect(), Vec::new())
    })?;
    let metrics = Port::reserve()?;
    let flags = |cert: &str| {
        [
            ("cert", path(&format!("{cert}.crt"))),
            ("key", path(&format!("{cert}.key"))),
            ("cacert", path("inner.crt")),
            ("cert-file", path("listen.crt")),
            ("key-file", path("listen.key")),
            ("trusted-ca-file", path("outer.crt")),
            ("client-crl-file", path("crl")),
            ("listen-cipher-suites", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256".to_owned()),
            ("tls-max-version", "TLS1.2".to_owned()),
            ("metrics-addr", metrics.url()),
        ]
        .map(|(name, value)| format!("--{name}={value}"))
    };
    let start = |flags: &[String]| {
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        Proxy::start("grpc-proxy", std::slice::from_ref(&secure), &flags)
    };
    let refused = start(&flags("named")).err().context("it is a user's")?.to_string();
    assert!(refused.contains("did not become ready"), "{refused}");
    let proxy = start(&flags("proxy"))?;
    let endpoint = proxy.endpoint().replace("http:", "https:");
    let as_whom = |name: &str| {
        [("cacert", "outer.crt".to_owned()), ("cert", format!("{name}.crt")), ("key", format!("{name}.key"))]
            .map(|(flag, name)| format!("--{flag}={}", path(&name)))
    };
    let ann = as_whom("ann");
    let bob = as_whom("bob");
    assert_eq!(ctl(&endpoint, &ann.each_ref().map(String::as_str), "put k v")?, (true, "OK\n".to_owned()));
    assert!(is_refused(&endpoint, &bob.each_ref().map(String::as_str))?, "that certificate is revoked");
    assert!(is_refused(&endpoint, &[&format!("--cacert={}", path("outer.crt"))])?, "nobody in particular");
    // Health of the cluster, which the proxy asks with its certificate, and of the proxy.
    assert!(healthy(metrics.number(), "/metrics").await?.contains("etcd_server_has_leader 1"));
    assert!(get(metrics.number(), "/proxy/metrics")?.body.contains("etcd_grpc_proxy_cache_hits_total"));
    assert!(healthy(metrics.number(), "/proxy/health").await?.contains("\"true\""));
    assert_eq!(get(metrics.number(), "/debug/pprof/")?.status, 404);
    // Clients of a proxy that was not told of TLS are told why they get nothing.
    let told_nothing = Proxy::start("grpc-proxy", &[secure.replace("https://", "")], &[])?;
    let (is_served, said) = ctl(&told_nothing.endpoint(), &[], "put k v")?;
    assert!(!is_served && said.contains(&format!("use {secure}")), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_proxy_generates_a_certificate_on_request() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let data = file(directory.path(), "proxy-data");
    let flags = ["--auto-tls", "--data-dir", &data, "--self-signed-cert-validity", "2"];
    let proxy = Proxy::start("grpc-proxy", &[server.endpoint()], &flags)?;
    assert!(Path::new(&data).join("fixtures/proxy/cert.pem").exists());
    let endpoint = proxy.endpoint().replace("http:", "https:");
    assert!(ctl(&endpoint, &["--insecure-skip-tls-verify"], "put k v")?.0);
    assert!(is_refused(&endpoint, &[])?);
    Ok(())
}

crate::test_with_both!(health_is_that_of_the_cluster);
async fn health_is_that_of_the_cluster(system: System) -> Result<()> {
    let proxied = Proxied::start(system, &[], &["--enable-pprof"])?;
    let port = proxied.proxy.client_port();
    for path in ["/health", "/proxy/health"] {
        assert_eq!(healthy(port, path).await?, r#"{"health":"true","reason":""}"#);
        assert_eq!(request(port, "POST", path)?.status, 405);
    }
    assert!(get(port, "/debug/pprof/cmdline")?.body.contains("grpc-proxy"));
    assert!(healthy(port, "/metrics").await?.contains("etcd_server_has_leader 1"));
    assert_eq!(get(port, "/nosuch")?.status, 404);
    let _stopped = proxied.server.kill()?;
    let ill = get(port, "/health")?;
    assert!(
        ill.status == 503 && ill.body.starts_with(r#"{"health":"false","reason":"GET ERROR:"#),
        "{ill:?}"
    );
    assert_eq!(get(port, "/metrics")?.status, 500);
    drop(proxied.directory);
    Ok(())
}

crate::test_with_both!(a_proxy_registers_and_leaves);
/// The entry has the format of etcd's resolver, and is deleted when the proxy stops.
async fn a_proxy_registers_and_leaves(system: System) -> Result<()> {
    let url = "127.0.0.1:4242";
    let flags = ["--resolver-prefix", "___proxies", "--resolver-ttl", "600", "--advertise-client-url", url];
    let proxied = Proxied::start(system, &[], &flags)?;
    let mut direct = proxied.server.client().await?;
    let mut entries = async || {
        let found = direct.get("___proxies/", Some(GetOptions::new().with_prefix())).await.ok()?;
        Some(found.kvs().iter().map(|pair| (pair.key().to_vec(), pair.value().to_vec())).collect::<Vec<_>>())
    };
    let found =
        wait_for("the proxy is there", async || entries().await.filter(|found| !found.is_empty())).await?;
    let [(key, value)] = &found[..] else { panic!("{found:?}") };
    assert_eq!(key, b"___proxies/127.0.0.1:4242");
    let value = String::from_utf8(value.clone())?;
    assert!(value.starts_with(r#"{"Op":0,"Addr":"127.0.0.1:4242","Metadata":"{\"name\":\""#), "{value}");
    let members = proxied.proxy.client().await?.member_list().await?;
    assert_eq!(members.members().iter().flat_map(|member| member.client_urls()).collect::<Vec<_>>(), [url]);
    assert!(proxied.proxy.terminate()?.success());
    assert_eq!(entries().await, Some(Vec::new()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_discovered_from_one_endpoint() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).flags(&["--unsafe-no-fsync"])).await?;
    let flags = ["--endpoints-auto-sync-interval", "100ms"];
    let proxy = Proxy::start("grpc-proxy", &cluster.endpoints(&[0]), &flags)?;
    let mut client = proxy.client().await?;
    client.put("k", "v", None).await?;
    // The proxy has asked the first member once all three are known.
    let mut asked = std::collections::BTreeSet::new();
    wait_for("all members are asked", async || {
        asked.insert(client.status().await.ok()?.header()?.member_id());
        (asked.len() == 3).then_some(())
    })
    .await?;
    let changed = |line: &String| line.contains("the cluster's endpoints have changed");
    wait_for("the change is logged", async || proxy.log().iter().any(changed).then_some(())).await?;
    cluster.kill(0)?;
    wait_for("another one answers", async || client.get("k", None).await.ok()).await?;
    Ok(())
}

fn watching() -> impl tokio_stream::Stream<Item = WatchRequest> {
    let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    tokio_stream::StreamExt::chain(tokio_stream::iter([request]), tokio_stream::pending())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_and_pings_of_clients_are_limited() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let flags = ["--max-concurrent-streams", "1", "--grpc-keepalive-min-time", "1h"];
    let proxy = Proxy::start("grpc-proxy", &[server.endpoint()], &flags)?;
    let polite = Endpoint::from_shared(proxy.endpoint())?.connect().await?;
    let mut watch = WatchClient::new(polite.clone()).watch(watching()).await?.into_inner();
    assert!(watch.message().await?.context("an answer")?.created);
    let second =
        async move { WatchClient::new(polite).watch(watching()).await?.into_inner().message().await };
    assert!(tokio::time::timeout(Duration::from_millis(500), second).await.is_err(), "there is one stream");

    let pinging = Endpoint::from_shared(proxy.endpoint())?
        .http2_keep_alive_interval(Duration::from_millis(20))
        .keep_alive_while_idle(true);
    let mut watch = WatchClient::new(pinging.connect().await?).watch(watching()).await?.into_inner();
    let ended = async { while let Ok(Some(_)) = watch.message().await {} };
    tokio::time::timeout(tests::TIMEOUT, ended).await.context("too many pings are put up with")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_are_logged_without_secrets() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    let flags = ["--experimental-enable-grpc-logging", "--debug"];
    let proxy = Proxy::start("grpc-proxy", &[server.endpoint()], &flags)?;
    let mut client = proxy.client().await?;
    client.put("k", "v", None).await?;
    client.user_add("ann", "hushhush", None).await?;
    wait_for("both are in the log", async || {
        let log = proxy.log().join("\n");
        assert!(!log.contains("hushhush"), "{log}");
        (log.contains(r#"{\"key\":\"aw==\",\"value\":\"dg==\"}"#) && log.contains("UserAdd")).then_some(())
    })
    .await?;
    Ok(())
}
