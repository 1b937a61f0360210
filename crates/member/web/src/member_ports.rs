//! A member's ports, and when they open.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use server::{Member, Serving};
use tls::Listener;
use transport::{Connections, Dealer, Http2, Port, Protocols, TrafficCounters, queue};

use crate::access::Access;
use crate::answer::MemberAnswer;

/// The sockets of a member.
#[derive(Default)]
pub struct Listeners {
    /// For clients: for all requests, or for gRPC alone if there is `http`.
    pub client: Vec<Listener>,
    /// For clients: for HTTP without gRPC.
    pub http: Vec<Listener>,
    /// For metrics and health alone.
    pub metrics: Vec<Listener>,
    /// For other members.
    pub peer: Vec<Listener>,
}

/// The settings of a member's ports. Each field has the name of its flag.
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
    answer: MemberAnswer,
    /// For the first thread, which accepts.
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
            answer: MemberAnswer::new(&member, &settings, addresses.map(|address| address.port()).collect()),
            connections: Connections::new(settings.http2, counters).on(Arc::clone(member.threads())),
            member,
            accepting: Mutex::new(Some(listeners)),
            ready: Box::new(ready),
        }))
    }

    /// Runs on runtime thread `shard`. The first thread accepts: at once from other members and for
    /// metrics, and from clients once the member is ready. There, it ends when the member has stopped and all connections have ended.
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
        let (dealer, queue) = queue();
        server::serve_peers(Arc::clone(&self.0.member), listeners.peer);
        tokio::spawn(self.0.answer.services().clone().monitor_leader());
        tokio::spawn(self.0.answer.services().clone().monitor_load());
        tokio::spawn(self.0.answer.services().clone().monitor_replica());
        for listener in listeners.metrics {
            let answer = self.0.answer.for_monitoring();
            self.accept(&dealer, Port { listener, protocols: Protocols::Http, answer }, false);
        }
        tokio::spawn(self.clone().accept_clients(dealer, listeners.client, listeners.http));
        tokio::select! {
            biased;
            () = self.0.connections.serve(queue) => {}
            () = server::requests_abandoned(&self.0.member) => {}
        }
    }

    /// Accepts clients once the member is ready. The queue ends with the member.
    async fn accept_clients(self, dealer: Dealer<MemberAnswer>, client: Vec<Listener>, http: Vec<Listener>) {
        let member = &self.0.member;
        tokio::select! {
            biased;
            () = server::ports_closing(member) => return,
            () = member.ready() => {}
            never = log_wait(member) => match never {},
        }
        // A later `auth disable` is meant to open the cluster.
        let is_local_only = server::is_port_unprotected(member);
        let protocols = if http.is_empty() { Protocols::All } else { Protocols::Grpc };
        let client = client.into_iter().map(|listener| (listener, protocols));
        let http = http.into_iter().map(|listener| (listener, Protocols::Http));
        for (listener, protocols) in client.chain(http) {
            self.accept(&dealer, Port { listener, protocols, answer: self.0.answer.clone() }, is_local_only);
        }
        // Without a leader the ports open after a while all the same, but only for operators.
        tokio::select! {
            () = member.published() => (self.0.ready)(),
            () = server::ports_closing(member) => return,
        }
        server::ports_closing(member).await;
    }

    /// Accepts the connections of a port until the member stops. `is_local_only` holds while authentication is off.
    fn accept(&self, dealer: &Dealer<MemberAnswer>, port: Port<MemberAnswer>, is_local_only: bool) {
        let (dealer, member) = (dealer.clone(), Arc::clone(&self.0.member));
        tokio::spawn(async move {
            let wanted = |connection: &tls::Incoming| {
                !is_local_only || connection.is_local() || member.auth().is_enabled()
            };
            dealer.accept_if(port, server::ports_closing(&member), wanted).await;
        });
    }
}

/// Logs why clients are not accepted yet, whenever that changes. `cairn status` shows the last line.
async fn log_wait(member: &Member) -> Infallible {
    let mut logged = String::new();
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let obstacle = server::replica_obstacle(member).or_else(|| server::voting_obstacle(member));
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
