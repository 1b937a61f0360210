//! The proxies in front of Cairn and of real etcd.
#![allow(clippy::unwrap_used)]

mod calls;
mod command_line;
mod connections;
mod gateway;
mod settings;
mod watches;

use anyhow::Result;
use tests::{Proxy, Server, System};

/// Declares the tests `NAME::cairn` and `NAME::etcd`, which call the function `NAME` with the system behind
/// the proxy.
macro_rules! test_with_both {
    ($name:ident) => {
        mod $name {
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn cairn() -> anyhow::Result<()> {
                super::$name(tests::System::Cairn).await
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "needs etcd"]
            async fn etcd() -> anyhow::Result<()> {
                super::$name(tests::System::Etcd).await
            }
        }
    };
}
use test_with_both;

/// A proxy in front of a new server.
struct Proxied {
    server: Server,
    proxy: Proxy,
    directory: tempfile::TempDir,
}

impl Proxied {
    fn start(system: System, server_flags: &[&str], proxy_flags: &[&str]) -> Result<Self> {
        let start = if system == System::Etcd { Server::start_etcd } else { Server::start };
        let directory = tempfile::tempdir()?;
        let server =
            start(directory.path(), &[&["--unsafe-no-fsync", "--bcrypt-cost=4"], server_flags].concat())?;
        let proxy = Proxy::start("grpc-proxy", &[server.endpoint()], proxy_flags)?;
        Ok(Self { server, proxy, directory })
    }
}

/// The value of a metric without labels at a path of a port.
fn metric(port: u16, path: &str, name: &str) -> Result<f64> {
    let page = tests::support::get(port, path)?.body;
    let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(line.unwrap_or_default().parse().unwrap_or(f64::NAN))
}

/// Waits until a path returns 200, and returns its body. The proxy gives the cluster only a second for a
/// health check.
async fn healthy(port: u16, path: &str) -> Result<String> {
    let check = async || tests::support::get(port, path).ok().filter(|response| response.status == 200);
    Ok(tests::wait_for(path, check).await?.body)
}
