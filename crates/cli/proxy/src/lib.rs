//! Proxies for clusters of Cairn or etcd: `gateway` and `grpc-proxy`.
//!
//! **Problem.** Every client adds a connection, watches and reads to the cluster's load, and has to know the
//! members' addresses.
//!
//! **Idea.** `gateway` forwards bytes. `grpc-proxy` forwards RPCs without decoding them, with the client's
//! metadata, so that the cluster checks permissions. It decodes only these requests:
//!
//! | request | the proxy |
//! |---|---|
//! | serializable `Range` | returns a cached response, unless it has already returned a newer revision (`kv`, `cache`) |
//! | `Watch` | coalesces identical watchers into one watch on the cluster (`watch/`) |
//! | `MemberList` | returns the proxies, so that clients keep using them (`cluster`) |
//! | any request with keys | adds `--namespace` to each key (`namespace`) |
//!
//! A *feed* is such a shared watch, with a buffer of its latest events. *Pages* are the plain HTTP paths, as
//! opposed to RPCs. *Upstream* means the cluster behind the proxy.
//!
//! | module | contents |
//! |---|---|
//! | `command` | the command lines |
//! | `discover` | endpoints from SRV records |
//! | `gateway` | the TCP gateway |
//! | `relay` | moves the gateway's bytes between sockets |
//! | `grpc_proxy` | the gRPC proxy: flags, start, stop |
//! | `shards` | the gRPC proxy's threads |
//! | `services` | routes RPCs |
//! | `inflate` | requests that are compressed |
//! | `upstream` | requests to the cluster |
//! | `pages` | metrics and health over HTTP |
//! | `register` | registers the proxy for clients with etcd's resolver |
//! | `seen` | the highest revision in any response |
#![forbid(unsafe_code)]

mod cache;
mod cluster;
mod command;
mod discover;
mod gateway;
mod grpc_proxy;
mod inflate;
mod kv;
mod metrics;
mod namespace;
mod pages;
mod payloads;
mod register;
mod relay;
mod seen;
mod services;
mod shards;
mod upstream;
mod watch;

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;

use discovery::Resolver;
use futures_util::future::LocalBoxFuture;
use tokio::net::lookup_host;

pub use command::{COMMANDS, Command, ParsedCommand, read};

/// A proxy to run.
pub enum Proxy {
    /// `gateway`, which forwards TCP connections.
    Gateway(gateway::Config),
    /// `grpc-proxy`, which forwards gRPC calls.
    Grpc(Box<grpc_proxy::Config>),
}

/// What the surrounding process provides to a proxy: its limits, and its hooks for readiness and shutdown.
pub struct Running {
    /// The maximum number of open connections.
    pub connections: usize,
    /// The maximum number of threads.
    pub threads: usize,
    /// To be called once clients are served.
    pub ready: Box<dyn FnOnce() + Send>,
    /// Completes when the process is to stop.
    pub stopping: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl Proxy {
    /// Whether `--debug` is set.
    pub fn is_debug(&self) -> bool {
        matches!(self, Proxy::Grpc(config) if config.is_debug())
    }

    /// Whether the proxy starts its own threads, and so needs a single-threaded runtime.
    pub fn has_shards(&self) -> bool {
        matches!(self, Proxy::Grpc(_))
    }

    /// Serves until the process stops. The future is boxed, so that it is compiled in this crate, with its
    /// optimisations.
    ///
    /// # Errors
    /// The proxy cannot start.
    #[inline(never)]
    pub fn serve(self, resolver: &Resolver, running: Running) -> LocalBoxFuture<'_, Result<(), String>> {
        match self {
            Proxy::Gateway(config) => Box::pin(async move { config.serve(resolver, running).await }),
            Proxy::Grpc(config) => Box::pin(async move { config.serve(resolver, running).await }),
        }
    }
}

/// Resolves the address to listen at, preferring IPv4. An empty host means all addresses.
async fn address(listen: &str) -> Result<SocketAddr, String> {
    let full = if listen.starts_with(':') { format!("0.0.0.0{listen}") } else { listen.to_owned() };
    let found = lookup_host(&full).await.map_err(|error| format!("listen tcp {listen}: {error}"))?;
    let found: Vec<SocketAddr> = found.collect();
    let best = found.iter().find(|address| address.is_ipv4()).or(found.first());
    best.copied().ok_or_else(|| format!("listen tcp {listen}: no such host"))
}

/// The message for a failure to bind, in the words of Go and so of etcd.
fn bind_error(at: SocketAddr, error: &io::Error) -> String {
    format!("listen tcp {at}: bind: {}", go_compat::system_words(error))
}
