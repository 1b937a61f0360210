//! The proxies in front of Cairn, and of real etcd if this machine has it.
#![allow(clippy::unwrap_used)]

mod calls;
mod command_line;
mod connections;
mod gateway;
mod settings;
mod watches;

use std::path::Path;

use anyhow::Result;
use tests::{Proxy, Server, etcd_directory};

/// A proxy in front of a new server.
struct Proxied {
    server: Server,
    proxy: Proxy,
    directory: tempfile::TempDir,
}

/// Starts one for each available kind of server.
fn each(server_flags: &[&str], proxy_flags: &[&str]) -> Result<Vec<Proxied>> {
    type Start = fn(&Path, &[&str]) -> Result<Server>;
    let mut starts: Vec<Start> = vec![Server::start];
    match etcd_directory() {
        Some(_) => starts.push(Server::start_etcd),
        None => eprintln!("SKIPPED: no etcd behind the proxy; see scripts/install/etcd"),
    }
    let started = starts.into_iter().map(|start| {
        let directory = tempfile::tempdir()?;
        let server = start(directory.path(), &[&["--unsafe-no-fsync"], server_flags].concat())?;
        let proxy = Proxy::start("grpc-proxy", &[server.endpoint()], proxy_flags)?;
        Ok(Proxied { server, proxy, directory })
    });
    started.collect()
}

/// The value of a metric without labels at a path of a port.
fn metric(port: u16, path: &str, name: &str) -> Result<f64> {
    let page = tests::support::get(port, path)?.body;
    let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(line.unwrap_or_default().parse().unwrap_or(f64::NAN))
}
