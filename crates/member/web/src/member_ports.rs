//! Serves a member's ports, and decides when each of them opens.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use server::{Member, Serving};
use tls::Listener;
use transport::{Connections, Http2, Port, Protocols, QueueSender, TrafficCounters, queue};

use crate::access::Access;
use crate::handler::MemberHandler;

/// The sockets of a member.
#[derive(Default)]
pub struct Listeners {
    /// The client ports. They serve all requests, or only gRPC if `http` is not empty.
    pub client: Vec<Listener>,
    /// The client ports that serve HTTP without gRPC.
    pub http: Vec<Listener>,
    /// The ports that serve only metrics and health.
    pub metrics: Vec<Listener>,
    /// The ports for other members.
    pub peer: Vec<Listener>,
}

/// The settings of a member's ports. They are deserialized from the names of their flags.
#[derive(Clone, Debug, Deserialize)]
pub struct Settings {
    /// The settings of HTTP/2.
    pub http2: Http2,
    /// The rules for HTTP requests that are not gRPC.
    pub access: Access,
    /// `--enable-grpc-gateway`: whether the API is served as JSON, too.
    #[serde(rename = "enable-grpc-gateway")]
    pub json: bool,
    /// `--enable-console`: whether browsers get the console, which calls the API as JSON.
    #[serde(rename = "enable-console")]
    pub console: bool,
    /// `--enable-console-writes`: whether the console can create, edit, delete and restore keys.
    #[serde(rename = "enable-console-writes")]
    pub console_writes: bool,
    /// `--json-cert-users`: the users whose client certificates log them in below `/v3/`.
    #[serde(rename = "json-cert-users")]
    pub json_cert_users: Vec<String>,
}

impl Default for Settings {
    /// The defaults of the flags.
    fn default() -> Self {
        Self {
            http2: Http2::default(),
            access: Access::default(),
            json: true,
            console: true,
            console_writes: false,
            json_cert_users: Vec::new(),
        }
    }
}

/// Serves a member's ports on its runtime threads.
#[derive(Clone)]
pub struct MemberPorts(Arc<Inner>);

struct Inner {
    member: Arc<Member>,
    connections: Connections,
    handler: MemberHandler,
    /// The listeners, until the first thread moves them out. Only that thread accepts connections.
    accepting: Mutex<Option<Listeners>>,
    ready: Box<dyn Fn() + Send + Sync>,
}

impl MemberPorts {
    /// Ports on bound sockets. `ready` is called once all kinds of requests can be served.
    pub fn new(
        member: Arc<Member>,
        listeners: Listeners,
        settings: Settings,
        ready: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        let metrics = member.metrics();
        let counters = TrafficCounters {
            received: metrics.client_received.clone(),
            sent: metrics.client_sent.clone(),
            open: metrics.client_connections.clone(),
        };
        let addresses = listeners.client.iter().chain(&listeners.http).filter_map(Listener::address);
        Self(Arc::new(Inner {
            handler: MemberHandler::new(
                &member,
                &settings,
                addresses.map(|address| address.port()).collect(),
            ),
            connections: Connections::new(settings.http2, counters).on(Arc::clone(member.threads())),
            member,
            accepting: Mutex::new(Some(listeners)),
            ready: Box::new(ready),
        }))
    }

    /// Serves the ports on runtime thread `shard`. Only the first thread accepts connections: at once on the
    /// peer and metrics ports, and on the client ports once the member is ready. On the first thread, the
    /// returned future completes when the member has stopped and all connections have closed. On other
    /// threads the future completes at once.
    pub fn serve(self, shard: usize) -> Serving {
        Box::pin(self.serve_shard(shard))
    }

    /// Asks all clients to send no more requests.
    pub fn close(&self) {
        self.0.connections.close();
    }

    async fn serve_shard(self, shard: usize) {
        let listeners = self.0.accepting.lock().take_if(|_| shard == 0);
        let Some(listeners) = listeners else { return };
        let (queue_sender, queue) = queue();
        server::serve_peers(Arc::clone(&self.0.member), listeners.peer);
        tokio::spawn(self.0.handler.services().clone().monitor_leader());
        tokio::spawn(self.0.handler.services().clone().monitor_load());
        tokio::spawn(self.0.handler.services().clone().monitor_replica());
        for listener in listeners.metrics {
            let handler = self.0.handler.for_monitoring();
            self.accept(&queue_sender, Port { listener, protocols: Protocols::Http, handler }, false);
        }
        tokio::spawn(self.clone().accept_clients(queue_sender, listeners.client, listeners.http));
        // Wait until all connections have closed. If the process stops in order to change its role between
        // member and replica, its open requests are abandoned instead: they wait for the old cluster, and
        // would never finish.
        tokio::select! {
            biased;
            () = self.0.connections.serve(queue) => {}
            () = server::requests_abandoned(&self.0.member) => {}
        }
    }

    /// Accepts clients once the member is ready. It holds `queue_sender`, which distributes the connections,
    /// until the ports close.
    async fn accept_clients(
        self,
        queue_sender: QueueSender<MemberHandler>,
        client: Vec<Listener>,
        http: Vec<Listener>,
    ) {
        let member = &self.0.member;
        tokio::select! {
            biased;
            () = server::ports_closing(member) => return,
            () = member.ready() => {}
            never = log_wait(member) => match never {},
        }
        // A port is unprotected if it was opened to the network because a root password is configured, but
        // that password has not turned authentication on. It then accepts only local clients until
        // authentication is on. This is decided once, at the start, because a later `auth disable` is meant
        // to open the cluster to all clients.
        let is_local_only = server::is_port_unprotected(member);
        let protocols = if http.is_empty() { Protocols::All } else { Protocols::Grpc };
        let client = client.into_iter().map(|listener| (listener, protocols));
        let http = http.into_iter().map(|listener| (listener, Protocols::Http));
        for (listener, protocols) in client.chain(http) {
            self.accept(
                &queue_sender,
                Port { listener, protocols, handler: self.0.handler.clone() },
                is_local_only,
            );
        }
        // Without a leader, `member.ready()` completes after a timeout, so that operators can inspect the
        // member. Ordinary requests cannot be served then. So the callback `ready` waits until the member has
        // published its attributes through Raft, which shows that it has reached its cluster.
        tokio::select! {
            () = member.published() => (self.0.ready)(),
            () = server::ports_closing(member) => return,
        }
        server::ports_closing(member).await;
    }

    /// Accepts the connections of a port until the member stops. With `is_local_only`, remote connections are
    /// refused while authentication is off.
    fn accept(
        &self,
        queue_sender: &QueueSender<MemberHandler>,
        port: Port<MemberHandler>,
        is_local_only: bool,
    ) {
        let queue_sender = queue_sender.clone();
        let member = Arc::clone(&self.0.member);
        tokio::spawn(async move {
            let is_allowed = |connection: &tls::Incoming| {
                !is_local_only || connection.is_local() || member.auth().is_enabled()
            };
            queue_sender.accept_if(port, server::ports_closing(&member), is_allowed).await;
        });
    }
}

/// Logs why clients are not accepted yet, whenever that changes. `cairn status` shows the most recently
/// logged reason.
async fn log_wait(member: &Member) -> Infallible {
    let mut logged = String::new();
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let obstacle = server::replica_lag_reason(member).or_else(|| server::withheld_vote_reason(member));
        let reason = obstacle.unwrap_or_else(|| match member.raft().leader() {
            0 => "there is no leader; a majority of the voting members must run and reach each other"
                .to_owned(),
            _ => "this member is catching up with the leader, or checking its data".to_owned(),
        });
        if reason != logged {
            tracing::info!(reason, "waiting for its cluster");
            logged = reason;
        }
    }
}
