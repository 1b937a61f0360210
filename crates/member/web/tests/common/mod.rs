//! A member behind real ports, in this process.
#![allow(clippy::unwrap_used, dead_code)]

pub(crate) mod users;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use server::{ClusterState, Config, Member};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::transport::{Channel, Endpoint};
use web::{Access, Listeners, Settings};

/// Settings with timeouts that a busy machine does not reach. That of requests follows from the election
/// timeout.
pub(crate) fn config(directory: &Path) -> Config {
    Config {
        duties: server::ControllerSettings {
            election_timeout: Duration::from_secs(30),
            ..Default::default()
        },
        max_request_bytes: 10_000,
        no_fsync: true,
        shards: 2,
        ready_timeout: TIMEOUT,
        ..Config::new(directory.join("data"))
    }
}

/// The time after which a test counts as hanging.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(300);

/// Runs `work` with a channel to a member. The member stops when `work` calls the function, or after it.
pub(crate) fn with_member<F: Future<Output = ()>>(work: impl FnOnce(Channel, Box<dyn FnOnce() + Send>) -> F) {
    with_ports(async |client, _peer, stop| {
        let channel = Endpoint::from_shared(format!("http://{client}")).unwrap().connect().await.unwrap();
        work(channel, stop).await;
    });
}

/// As [`with_member`], with the addresses of the client port and the peer port.
pub(crate) fn with_ports(work: impl AsyncFnOnce(SocketAddr, SocketAddr, Box<dyn FnOnce() + Send>)) {
    with_settings(Access::default(), true, work);
}

/// As [`with_ports`], with rules for HTTP requests, and with or without JSON.
pub(crate) fn with_settings(
    access: Access,
    json: bool,
    work: impl AsyncFnOnce(SocketAddr, SocketAddr, Box<dyn FnOnce() + Send>),
) {
    with_config(access, json, |_, _| (), work);
}

/// As [`with_settings`]. `change` modifies the member's configuration, and gets its peer address.
pub(crate) fn with_config(
    access: Access,
    json: bool,
    change: impl FnOnce(&mut Config, SocketAddr),
    work: impl AsyncFnOnce(SocketAddr, SocketAddr, Box<dyn FnOnce() + Send>),
) {
    with_running(
        access,
        json,
        change,
        || (),
        async |Running { client, peer, member, stop }| {
            drop(member);
            work(client, peer, stop).await;
        },
    );
}

/// A member that runs, and the addresses of its ports.
pub(crate) struct Running {
    pub(crate) client: SocketAddr,
    pub(crate) peer: SocketAddr,
    pub(crate) member: Arc<Member>,
    pub(crate) stop: Box<dyn FnOnce() + Send>,
}

/// As [`with_config`], with the member itself. Each runtime thread of the member calls `begin` before it
/// serves, which may spawn tasks there.
pub(crate) fn with_running(
    access: Access,
    json: bool,
    change: impl FnOnce(&mut Config, SocketAddr),
    begin: impl Fn() + Clone + Send + Sync + 'static,
    work: impl AsyncFnOnce(Running),
) {
    let directory = tempfile::tempdir().unwrap();
    let [client, peer] =
        [(); 2].map(|()| transport::bind((Ipv4Addr::LOCALHOST, 0).into(), false, false).unwrap());
    let client_address = client.local_addr().unwrap();
    let peer_address = peer.local_addr().unwrap();
    let mut config = config(directory.path());
    change(&mut config, peer_address);
    let handle = embed::start(embed::Config {
        ports: Settings { access, json, ..Settings::default() },
        on_thread_start: Some(Arc::new(begin)),
        ..embed::Config::new(config, listeners(client, peer))
    })
    .unwrap();
    let member = Arc::clone(handle.member());
    let (stop, stopped) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            // An error means that `work` has ended.
            let _ = stopped.recv();
            handle.stop().unwrap();
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let now = stop.clone();
            let work = work(Running {
                client: client_address,
                peer: peer_address,
                member,
                stop: Box::new(move || now.send(()).unwrap()),
            });
            // A test that hangs fails.
            tokio::time::timeout(TIMEOUT, work).await.expect("everything has happened in time");
        });
        drop(stop);
    });
}

fn listeners(client: TcpListener, peer: TcpListener) -> Listeners {
    Listeners { client: vec![client.into()], peer: vec![peer.into()], ..Listeners::default() }
}

/// Runs a second member while `until` does. It was added to the cluster of `founder` with the URL of `peer`.
pub(crate) fn join(peer: TcpListener, founder: &str, until: impl FnOnce()) {
    let directory = tempfile::tempdir().unwrap();
    let own = format!("http://{}", peer.local_addr().unwrap());
    let usual = config(directory.path());
    let config = Config {
        duties: server::ControllerSettings {
            name: "joined".to_owned(),
            peer_urls: vec![own.clone()],
            initial_cluster: BTreeMap::from([
                ("default".to_owned(), vec![founder.to_owned()]),
                ("joined".to_owned(), vec![own]),
            ]),
            ..usual.duties
        },
        cluster_state: ClusterState::Existing,
        ..usual
    };
    let client = transport::bind((Ipv4Addr::LOCALHOST, 0).into(), false, false).unwrap();
    let _member = embed::start(embed::Config::new(config, listeners(client, peer))).unwrap();
    until();
}

/// Sends a request over HTTP/1.1. Returns the status and the body.
pub(crate) async fn ask(address: SocketAddr, request: &str, body: &str) -> (u16, String) {
    let (status, _, body) = ask_with(address, request, &[("Host", "x")], body).await;
    (status, body)
}

/// As [`ask`], with headers. Returns the head of the answer, too.
pub(crate) async fn ask_with(
    address: SocketAddr,
    request: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> (u16, String, String) {
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let length = body.len();
    let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let head =
        format!("{request} HTTP/1.1\r\n{headers}Connection: close\r\nContent-Length: {length}\r\n\r\n");
    stream.write_all((head + body).as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), head.to_owned(), body.to_owned())
}
