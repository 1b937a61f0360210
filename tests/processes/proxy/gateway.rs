//! The TCP gateway.

use std::collections::BTreeSet;

use anyhow::Result;
use tests::{Port, Proxy, Server, support, wait_for};

/// Starts a server that has its name as the value of a key.
async fn named(name: &str) -> Result<(Server, tempfile::TempDir)> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--unsafe-no-fsync"])?;
    server.client().await?.put("name", name, None).await?;
    Ok((server, directory))
}

/// The name of the server that answers on a new connection.
async fn answers(gateway: &Proxy) -> Result<String> {
    let answer = tokio::time::timeout(tests::TIMEOUT, gateway.client().await?.get("name", None)).await??;
    Ok(answer.kvs()[0].value_str()?.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_go_to_endpoints_that_respond() -> Result<()> {
    let (one, _one) = named("one").await?;
    let (other, _other) = named("other").await?;
    let endpoints = [one.endpoint(), other.endpoint().replace("http://", "")];
    let gateway = Proxy::start("gateway", &endpoints, &["--retry-delay", "100ms"])?;
    let all = async || {
        let mut found = BTreeSet::new();
        for _ in 0..4 {
            found.insert(answers(&gateway).await.ok()?);
        }
        Some(found)
    };
    assert_eq!(all().await.unwrap().len(), 2);
    // The gateway passes on any protocol.
    assert!(support::get(gateway.client_port(), "/version")?.body.contains("etcdserver"));

    let stopped = one.kill()?;
    assert_eq!(all().await.unwrap(), BTreeSet::from(["other".to_owned()]));
    let _one = stopped.start()?;
    wait_for("both are used again", async || all().await.filter(|found| found.len() == 2)).await?;
    for words in ["deactivated endpoint", "\"activated\""] {
        wait_for(words, async || gateway.log().iter().any(|line| line.contains(words)).then_some(())).await?;
    }
    assert!(gateway.terminate()?.success());
    Ok(())
}

/// etcd's gateway refuses connections for a minute after its only endpoint was down for a moment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_endpoint_is_used_as_soon_as_it_returns() -> Result<()> {
    let (server, _directory) = named("only").await?;
    let gateway = Proxy::start("gateway", &[server.endpoint()], &["--retry-delay", "1h"])?;
    let stopped = server.kill()?;
    assert!(answers(&gateway).await.is_err());
    let _server = stopped.start()?;
    assert_eq!(answers(&gateway).await?, "only");
    Ok(())
}

#[test]
fn a_gateway_to_itself_is_refused() -> Result<()> {
    let port = Port::reserve()?;
    for listen in ["127.0.0.1", "0.0.0.0", ""] {
        let output = std::process::Command::new(tests::binary())
            .args(["gateway", "start", "--listen-addr", &format!("{listen}:{}", port.number())])
            .args(["--endpoints", &format!("http://localhost:{}", port.number())])
            .output()?;
        let words = String::from_utf8(output.stderr)?;
        assert!(words.contains("should not resolve to the gateway listen addr"), "{words}");
        assert_eq!(output.status.code(), Some(1));
    }
    Ok(())
}
