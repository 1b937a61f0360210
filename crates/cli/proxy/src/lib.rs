//! Proxies for clusters of Cairn or etcd: `gateway` and `grpc-proxy`.
//!
//! **Problem.** Every client adds a connection, watches and reads to the cluster's load, and has to know the members' addresses.
//!
//! **Idea.** `gateway` forwards bytes. `grpc-proxy` forwards RPCs without decoding them, with the client's metadata, so that
//! the cluster checks permissions. It decodes only these requests:
//!
//! | request | the proxy |
//! |---|---|
//! | serializable `Range` | returns a cached response, unless it has already returned a newer revision (`kv`, `cache`) |
//! | `Watch` | coalesces identical watchers into one watch on the cluster (`watch/`) |
//! | `MemberList` | returns the proxies, so that clients keep using them (`cluster`) |
//! | any request with keys | adds `--namespace` to each key (`namespace`) |
//!
//! | module | contents |
//! |---|---|
//! | `command` | the command lines |
//! | `discover` | endpoints from SRV records |
//! | `gateway` | the TCP gateway |
//! | `relay` | moves its bytes |
//! | `grpc_proxy` | the gRPC proxy: flags, start, stop |
//! | `shards` | its threads |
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

pub use command::{COMMANDS, Command, Verdict, read};

/// A proxy to run.
pub enum Proxy {
    /// Of TCP connections.
    Gateway(gateway::Config),
    /// Of gRPC calls.
    Grpc(Box<grpc_proxy::Config>),
}

/// The process around a proxy.
pub struct Running {
    /// The most open connections.
    pub connections: usize,
    /// The most threads.
    pub threads: usize,
    /// To be called once clients are served.
    pub ready: Box<dyn FnOnce() + Send>,
    /// Ends when the process is to stop.
    pub stopping: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl Proxy {
    /// `--debug`.
    pub fn is_debugged(&self) -> bool {
        matches!(self, Proxy::Grpc(config) if config.is_debugged())
    }

    /// True if it starts its own threads, and needs a runtime with only the calling one.
    pub fn has_shards(&self) -> bool {
        matches!(self, Proxy::Grpc(_))
    }

    /// Serves until the process stops. The future is boxed, so that it is compiled in this crate, with its optimisations.
    ///
    /// # Errors
    /// It cannot start.
    #[inline(never)]
    pub fn serve(self, resolver: &Resolver, running: Running) -> LocalBoxFuture<'_, Result<(), String>> {
        match self {
            Proxy::Gateway(config) => Box::pin(async move { config.serve(resolver, running).await }),
            Proxy::Grpc(config) => Box::pin(async move { config.serve(resolver, running).await }),
        }
    }
}

/// The address to listen at. Without a host it stands for all addresses.
async fn address(listen: &str) -> Result<SocketAddr, String> {
    let full = if listen.starts_with(':') { format!("0.0.0.0{listen}") } else { listen.to_owned() };
    let found = lookup_host(&full).await.map_err(|error| format!("listen tcp {listen}: {error}"))?;
    let found: Vec<SocketAddr> = found.collect();
    let best = found.iter().find(|address| address.is_ipv4()).or(found.first());
    best.copied().ok_or_else(|| format!("listen tcp {listen}: no such host"))
}

fn listen_words(at: SocketAddr, error: &io::Error) -> String {
    format!("listen tcp {at}: bind: {}", go_compat::system_words(error))
}
