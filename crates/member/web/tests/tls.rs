//! The client port with TLS: which clients are accepted, and as which users.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use api::authpb::{Permission, UserAddOptions};
use api::cairnpb::inspect_client::InspectClient;
use api::cairnpb::{ClientsRequest, OverviewRequest};
use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, PutRequest, RangeRequest,
};
use http::Uri;
use hyper_util::rt::TokioIo;
use server::Config;
use tempfile::TempDir;
use tests::authority::{Authority, Subject, replace};
use tls::{Acceptor, Client, Listener, Server, Settings, Stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use transport::Http2;
use web::{Access, Listeners, Names};

use crate::common::{TIMEOUT, config};

/// A member's ports.
struct Ports {
    acceptor: Acceptor,
    client_cert_auth: bool,
    json_cert_users: Vec<String>,
    access: Access,
    more: Vec<Listener>,
    /// The port for HTTP only.
    http: Vec<Listener>,
    /// The port for metrics and health.
    metrics: Vec<Listener>,
    /// The URL of another member that does not exist, so that there is no leader, and no client is accepted.
    absent: Option<&'static str>,
}

impl Ports {
    fn with(acceptor: Acceptor) -> Ports {
        Ports {
            acceptor,
            client_cert_auth: false,
            json_cert_users: Vec::new(),
            access: Access::default(),
            more: Vec::new(),
            http: Vec::new(),
            metrics: Vec::new(),
            absent: None,
        }
    }

    /// Runs the member while `work` does.
    fn open(self, work: impl AsyncFnOnce(SocketAddr)) {
        let directory = tempfile::tempdir().unwrap();
        let mut config = Config { client_cert_auth: self.client_cert_auth, ..config(directory.path()) };
        if let Some(url) = self.absent {
            config.duties.initial_cluster.insert("absent".to_owned(), vec![url.to_owned()]);
            config.ready_timeout = Duration::from_secs(3600);
        }
        let socket = transport::bind((Ipv4Addr::LOCALHOST, 0).into(), false, false).unwrap();
        let address = socket.local_addr().unwrap();
        let mut client = self.more;
        client.push(Listener::tcp(socket, self.acceptor));
        let http2 = Http2 { keepalive_min_time: Duration::ZERO, ..Http2::default() };
        let ports = web::Settings {
            http2,
            access: self.access,
            json_cert_users: self.json_cert_users,
            ..web::Settings::default()
        };
        let listeners = Listeners { client, http: self.http, metrics: self.metrics, peer: Vec::new() };
        let member = embed::start(embed::Config { ports, ..embed::Config::new(config, listeners) }).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            tokio::time::timeout(TIMEOUT, work(address)).await.expect("everything has happened in time");
        });
        member.stop().unwrap();
    }
}

struct Certificates {
    dir: TempDir,
    authority: Authority,
}

impl Certificates {
    fn new() -> Certificates {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::new("authority");
        authority.write(&dir.path().join("ca.crt"));
        Certificates { dir, authority }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn server(&self, client_cert_auth: bool) -> Server {
        self.server_with_list(client_cert_auth, None)
    }

    /// A server with this list of revoked certificates.
    fn server_with_list(&self, client_cert_auth: bool, crl_file: Option<PathBuf>) -> Server {
        let pair = self.authority.issue(Subject { names: &["localhost"], ..Subject::default() });
        let (cert, key) = pair.write(self.dir.path(), "server");
        let trusted_ca_file = client_cert_auth.then(|| self.path("ca.crt"));
        let settings = Settings {
            cert_file: Some(cert),
            key_file: Some(key),
            trusted_ca_file,
            client_cert_auth,
            crl_file,
            ..Settings::default()
        };
        Server::new(settings, &["h2", "http/1.1"]).unwrap()
    }

    /// A client whose certificate has this name, or without a certificate.
    fn client(&self, name: Option<&str>) -> Client {
        let shown = name.map(|common_name| {
            let pair = self.authority.issue(Subject { common_name, ..Subject::default() });
            pair.write(self.dir.path(), &format!("client-{common_name}"))
        });
        let (cert_file, key_file) = shown.unzip();
        let trusted_ca_file = Some(self.path("ca.crt"));
        Client::new(Settings { cert_file, key_file, trusted_ca_file, ..Settings::default() }).unwrap()
    }
}

async fn connect(client: &Client, to: SocketAddr) -> std::io::Result<Stream> {
    client.connect(TcpStream::connect(to).await?.into(), "localhost").await
}

/// A channel over TLS.
async fn channel(client: &Client, to: SocketAddr) -> Channel {
    let client = client.clone();
    let connector = tower::service_fn(move |_: Uri| {
        let client = client.clone();
        async move { connect(&client, to).await.map(TokioIo::new) }
    });
    // The connector does the handshake, whatever the scheme.
    Endpoint::from_static("http://localhost").connect_with_connector(connector).await.unwrap()
}

/// Sends a request over HTTP/1.1. Returns the status and the body.
async fn ask(
    mut stream: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
    head: &str,
    body: &str,
) -> (u16, String) {
    let length = body.len();
    let request = format!("{head}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    let mut told = Vec::new();
    // An error at the end of the connection does not matter.
    let _ = stream.read_to_end(&mut told).await;
    let told = String::from_utf8(told).unwrap();
    let (head, body) = told.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

const HEALTH: &str = "GET /health HTTP/1.1\r\nHost: elsewhere";
const PUT: &str = "POST /v3/kv/put HTTP/1.1\r\nHost: elsewhere";

fn put(key: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: "v".into(), ..PutRequest::default() }
}

async fn enable_auth(root: Channel) {
    let mut auth = AuthClient::new(root);
    auth.role_add(AuthRoleAddRequest { name: "root".into() }).await.unwrap();
    auth.role_add(AuthRoleAddRequest { name: "writer".into() }).await.unwrap();
    let perm = Permission { perm_type: 2, key: "a".into(), range_end: "".into() };
    auth.role_grant_permission(AuthRoleGrantPermissionRequest { name: "writer".into(), perm: Some(perm) })
        .await
        .unwrap();
    for (user, role) in [("root", "root"), ("ann", "writer"), ("bob", "writer")] {
        let options = Some(UserAddOptions { no_password: user != "bob" });
        let name = user.to_owned();
        let password = if user == "bob" { "b".to_owned() } else { String::new() };
        let request = AuthUserAddRequest { name, password, options, ..Default::default() };
        auth.user_add(request).await.unwrap();
        let request = AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        auth.user_grant_role(request).await.unwrap();
    }
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
}

#[test]
fn a_client_certificate_that_expires_soon_is_reported_by_its_name() {
    let certificates = Certificates::new();
    let ports = Ports { client_cert_auth: true, ..Ports::with(Acceptor::tls(certificates.server(true))) };
    // The certificates of tests last a day.
    ports.open(async |client| {
        let [root, ann] = ["root", "ann"].map(|name| certificates.client(Some(name)));
        let root = channel(&root, client).await;
        let ann = channel(&ann, client).await;
        enable_auth(root.clone()).await;
        KvClient::new(ann.clone()).put(put("a")).await.unwrap();
        let refused = InspectClient::new(ann.clone()).clients(ClientsRequest::default()).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied);

        let mut inspect = InspectClient::new(root);
        let problems = inspect.overview(OverviewRequest {}).await.unwrap().into_inner().problems;
        let of_ann = problems.iter().find(|problem| problem.text.contains("\"ann\"")).unwrap();
        assert_eq!((of_ann.name.as_str(), of_ann.severity.as_str()), ("ClientCertificateExpires", "warning"));
        assert!(of_ann.text.contains("of a client at 127.0.0.1 expires within"), "{of_ann:?}");
        let listed = inspect.clients(ClientsRequest::default()).await.unwrap().into_inner().connections;
        assert!(listed.iter().all(|connection| connection.certificate_expiry > 0));
        assert_eq!(Vec::from_iter(listed.into_iter().map(|one| one.client.unwrap().user)), ["root", "ann"]);
    });
}

#[test]
fn the_name_in_a_certificate_is_the_user() {
    let certificates = Certificates::new();
    let ports = Ports { client_cert_auth: true, ..Ports::with(Acceptor::tls(certificates.server(true))) };
    ports.open(async |client| {
        let [root, ann, nobody] = ["root", "ann", ""].map(|name| certificates.client(Some(name)));
        enable_auth(channel(&root, client).await).await;
        let mut of_ann = KvClient::new(channel(&ann, client).await);
        of_ann.put(put("a")).await.unwrap();
        let refused = of_ann.put(put("b")).await.unwrap_err();
        assert_eq!((refused.code(), refused.message()), (Code::PermissionDenied, "etcdserver: permission denied"));
        KvClient::new(channel(&root, client).await).put(put("b")).await.unwrap();
        let refused = KvClient::new(channel(&nobody, client).await).put(put("a")).await.unwrap_err();
        let denied = (Code::PermissionDenied, "etcdserver: permission denied");
        assert_eq!((refused.code(), refused.message()), denied, "nobody has that name");
        // With TLS 1.3 the client notices at its first request.
        if let Ok(mut stream) = connect(&certificates.client(None), client).await {
            let unheard = stream.write_all(b"x").await.is_err() || stream.read_exact(&mut [0]).await.is_err();
            assert!(unheard, "one without a certificate");
        }

        // JSON requests need a token and say so, but `/health` is answered.
        let body = r#"{"key":"YQ==","value":"dg=="}"#;
        let (status, told) = ask(connect(&ann, client).await.unwrap(), PUT, body).await;
        const PASSED_OVER: &str =
            "CommonName of client sending a request against gateway will be ignored and not used as expected\n";
        assert_eq!((status, told.as_str()), (400, PASSED_OVER));
        let (status, _) = ask(connect(&ann, client).await.unwrap(), HEALTH, "").await;
        assert_eq!(status, 200);
        // With a token, or to get one, the name does not matter.
        let login = "POST /v3/auth/authenticate HTTP/1.1\r\nHost: elsewhere";
        let secret = r#"{"name":"bob","password":"b"}"#;
        let (status, told) = ask(connect(&ann, client).await.unwrap(), login, secret).await;
        assert_eq!(status, 200, "{told}");
        let token = told.split('"').skip_while(|word| *word != "token").nth(2).unwrap();
        for header in ["Authorization", "Grpc-Metadata-Token"] {
            let put = format!("{PUT}\r\n{header}: {token}");
            let (status, told) = ask(connect(&ann, client).await.unwrap(), &put, body).await;
            assert_eq!(status, 200, "{told}");
        }
        let (status, told) = ask(connect(&nobody, client).await.unwrap(), PUT, body).await;
        assert!(status == 400 && told.contains("user name is empty"), "{status} {told}");
    });
}

#[test]
fn json_certificate_login_needs_a_listed_user_and_direct_request() {
    use futures_util::{SinkExt as _, StreamExt as _};
    let certificates = Certificates::new();
    let json_cert_users = ["ann", "*", ""].map(str::to_owned).into();
    let ports = Ports {
        client_cert_auth: true,
        json_cert_users,
        ..Ports::with(Acceptor::tls(certificates.server(true)))
    };
    ports.open(async |address| {
        let [root, ann, nobody] = ["root", "ann", ""].map(|name| certificates.client(Some(name)));
        enable_auth(channel(&root, address).await).await;
        let permitted = r#"{"key":"YQ=="}"#;
        let other = r#"{"key":"Yg=="}"#;
        let plain = ("accept", "*/*");
        let guards = [
            "origin",
            "sec-fetch-site",
            "forwarded",
            "via",
            "x-forwarded-for",
            "x-forwarded-host",
            "x-real-ip",
        ];
        let cases = [
            (&ann, plain, permitted, "revision"),
            (&ann, plain, other, "permission denied"),
            (&ann, ("authorization", "wrong.1"), permitted, "invalid auth token"),
            (&root, plain, permitted, "CommonName"),
            (&nobody, plain, permitted, "user name is empty"),
        ];
        for (client, (name, value), body, expected) in
            cases.into_iter().chain(guards.map(|name| (&ann, (name, "null"), permitted, "CommonName")))
        {
            let stream = async || connect(client, address).await.unwrap();
            let (_, response) = ask(stream().await, &format!("{PUT}\r\n{name}: {value}"), body).await;
            assert!(response.contains(expected), "{name}: {response}");

            let socket =
                tokio_websockets::ClientBuilder::from_uri(Uri::from_static("ws://localhost/v3/kv/put"));
            let socket = socket.add_header(name.parse().unwrap(), value.parse().unwrap()).unwrap();
            match socket.connect_on(stream().await).await {
                Ok((mut socket, _)) => {
                    socket.send(tokio_websockets::Message::text(body)).await.unwrap();
                    let response = socket.next().await.unwrap().unwrap();
                    assert!(response.as_text().unwrap().contains(expected), "{name}: {response:?}");
                }
                Err(error) => assert_eq!(expected, "CommonName", "{name}: {error}"),
            }
        }
    });
}

#[test]
fn a_missing_or_foreign_client_certificate_is_named_at_once() {
    let certificates = Certificates::new();
    let foreign = Certificates::new();
    let (cert, key) = foreign.authority.issue(Subject::default()).write(foreign.dir.path(), "client");
    let trusted_ca_file = Some(certificates.path("ca.crt"));
    let foreign =
        Settings { cert_file: Some(cert), key_file: Some(key), trusted_ca_file, ..Settings::default() };
    let ports = Ports { client_cert_auth: true, ..Ports::with(Acceptor::tls(certificates.server(true))) };
    ports.open(async |address| {
        let endpoint = format!("https://localhost:{}", address.port());
        let with = |tls| client::Settings {
            endpoints: vec![endpoint.clone()],
            tls,
            dial_timeout: TIMEOUT,
            ..client::Settings::default()
        };
        assert_eq!(client::explain(&with(certificates.client(Some("ann"))), &endpoint).await, None);
        for settings in [with(certificates.client(None)), with(Client::new(foreign).unwrap())] {
            let advice = client::explain(&settings, &endpoint).await.unwrap();
            assert!(advice.ends_with("--cert and --key"), "{advice}");
            let client = client::Client::connect(&settings).await.unwrap();
            let error = client.call(api::etcdserverpb::StatusRequest {}, None).await.unwrap_err();
            assert_eq!(error.to_string(), advice);
        }
    });
}

#[test]
fn host_names_are_checked_on_connections_without_tls() {
    let certificates = Certificates::new();
    let path = certificates.path("socket");
    let ports = Ports {
        access: Access { hosts: Names::new(["known".to_owned()]), ..Access::default() },
        more: vec![Listener::unix(&path, Acceptor::plain()).unwrap()],
        ..Ports::with(Acceptor { plain: true, tls: Some(certificates.server(false)) })
    };
    ports.open(async |client| {
        let (status, _) = ask(TcpStream::connect(client).await.unwrap(), HEALTH, "").await;
        assert_eq!(status, 421);
        let (status, _) = ask(connect(&certificates.client(None), client).await.unwrap(), HEALTH, "").await;
        assert_eq!(status, 200, "whoever asks over TLS has looked at a certificate");
        let known = HEALTH.replace("elsewhere", "known");
        let (status, _) = ask(UnixStream::connect(&path).await.unwrap(), &known, "").await;
        assert_eq!(status, 200);

        // All these listeners serve the same member.
        KvClient::new(channel(&certificates.client(None), client).await).put(put("k")).await.unwrap();
        let socket = path.clone();
        let connector = tower::service_fn(move |_: Uri| {
            let socket = socket.clone();
            async move { UnixStream::connect(socket).await.map(TokioIo::new) }
        });
        let local =
            Endpoint::from_static("http://localhost").connect_with_connector(connector).await.unwrap();
        let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        assert_eq!(KvClient::new(local).range(range.clone()).await.unwrap().into_inner().count, 1);
        let plain = Endpoint::from_shared(format!("http://{client}")).unwrap().connect().await.unwrap();
        assert_eq!(KvClient::new(plain).range(range).await.unwrap().into_inner().count, 1);
    });
    assert!(!path.exists(), "a socket ends with its member");
}

/// The status and the headers of an HTTP/2 request that is not gRPC.
async fn ask_no_call(mut channel: Channel, path: &str) -> (u16, http::HeaderMap) {
    let request = http::Request::get(path).body(tonic::body::Body::empty()).unwrap();
    std::future::poll_fn(|context| tower::Service::poll_ready(&mut channel, context)).await.unwrap();
    let (head, _) = tower::Service::call(&mut channel, request).await.unwrap().into_parts();
    (head.status.as_u16(), head.headers)
}

#[test]
fn grpc_and_http_may_have_listeners_of_their_own() {
    let certificates = Certificates::new();
    let either = || Acceptor { plain: true, tls: Some(certificates.server(false)) };
    let socket = transport::bind((Ipv4Addr::LOCALHOST, 0).into(), false, false).unwrap();
    let web = socket.local_addr().unwrap();
    let ports = Ports { http: vec![Listener::tcp(socket, either())], ..Ports::with(either()) };
    let stranger = certificates.client(None);
    ports.open(async |client| {
        let plain = async |to: SocketAddr| {
            Endpoint::from_shared(format!("http://{to}")).unwrap().connect().await.unwrap()
        };
        for calls in [plain(client).await, channel(&stranger, client).await] {
            KvClient::new(calls.clone()).put(put("k")).await.unwrap();
            let (status, headers) = ask_no_call(calls, "/health").await;
            assert_eq!((status, headers["grpc-status"].as_bytes()), (415, b"3".as_slice()));
        }
        for is_secure in [false, true] {
            // The answer, if there is one, is not HTTP/1.1.
            let mut told = Vec::new();
            if is_secure {
                let mut stream = connect(&stranger, client).await.unwrap();
                stream.write_all(format!("{HEALTH}\r\n\r\n").as_bytes()).await.unwrap();
                stream.flush().await.unwrap();
                let _ = stream.read_to_end(&mut told).await;
            } else {
                let mut stream = TcpStream::connect(client).await.unwrap();
                stream.write_all(format!("{HEALTH}\r\n\r\n").as_bytes()).await.unwrap();
                let _ = stream.read_to_end(&mut told).await;
            }
            assert!(!told.starts_with(b"HTTP/1"), "{}", String::from_utf8_lossy(&told));
        }

        let body = r#"{"key":"aw=="}"#;
        let range = PUT.replace("put", "range");
        let (status, told) = ask(TcpStream::connect(web).await.unwrap(), &range, body).await;
        assert!(status == 200 && told.contains(r#""version":"2""#), "{status} {told}");
        let (status, _) = ask(connect(&stranger, web).await.unwrap(), HEALTH, "").await;
        assert_eq!(status, 200);
        // Either way a connection may become a WebSocket.
        const SOCKET: &[u8] =
            b"GET /v3/watch HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
            Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
        const AGREED: &[u8] = b"HTTP/1.1 101 Switching Protocols\r\n";
        let mut told = vec![0; AGREED.len()];
        let mut stream = TcpStream::connect(web).await.unwrap();
        stream.write_all(SOCKET).await.unwrap();
        stream.read_exact(&mut told).await.unwrap();
        assert_eq!(told, AGREED);
        let mut stream = connect(&stranger, web).await.unwrap();
        stream.write_all(SOCKET).await.unwrap();
        stream.flush().await.unwrap();
        stream.read_exact(&mut told).await.unwrap();
        assert_eq!(told, AGREED);
        // HTTP/2 works over TLS only.
        let secure = channel(&stranger, web).await;
        assert_eq!(ask_no_call(secure.clone(), "/health").await.0, 200);
        let refused = KvClient::new(secure).put(put("k")).await.unwrap_err();
        assert!(refused.message().contains("404 Not Found"), "{refused}");
        let refused = KvClient::new(plain(web).await).put(put("k")).await.unwrap_err();
        assert!(!refused.message().contains("404 Not Found"), "{refused}");
    });
}

/// A listener for metrics, and its address.
fn metrics_port(acceptor: Acceptor) -> (Listener, SocketAddr) {
    let socket = transport::bind((Ipv4Addr::LOCALHOST, 0).into(), false, false).unwrap();
    let address = socket.local_addr().unwrap();
    (Listener::tcp(socket, acceptor), address)
}

async fn get(address: SocketAddr, path: &str) -> (u16, String) {
    let head = format!("GET {path} HTTP/1.1\r\nHost: elsewhere");
    ask(TcpStream::connect(address).await.unwrap(), &head, "").await
}

#[test]
fn metrics_and_health_may_have_listeners_of_their_own() {
    let certificates = Certificates::new();
    let path = certificates.path("socket");
    let (open, plain) = metrics_port(Acceptor::plain());
    let (locked, secure) = metrics_port(Acceptor::tls(certificates.server(false)));
    let ports = Ports {
        metrics: vec![open, locked, Listener::unix(&path, Acceptor::plain()).unwrap()],
        access: Access { hosts: Names::new(["known".to_owned()]), ..Access::default() },
        ..Ports::with(Acceptor::plain())
    };
    let stranger = certificates.client(None);
    ports.open(async |client| {
        // Clients are accepted once there is a leader.
        let known = "GET /health HTTP/1.1\r\nHost: known";
        assert_eq!(ask(TcpStream::connect(client).await.unwrap(), known, "").await.0, 200);
        for (path, text) in [
            ("/metrics", "\netcd_server_has_leader 1\n"),
            ("/health", r#"{"health":"true","reason":""}"#),
            ("/livez", "ok\n"),
            ("/readyz?verbose", "[+]data_corruption ok\n"),
            ("/readyz/linearizable_read", "ok\n"),
        ] {
            // No list of hosts applies here.
            let (status, told) = get(plain, path).await;
            assert!(status == 200 && told.contains(text), "{path}: {status} {told}");
        }
        for path in
            ["/", "/version", "/metrics/", "/v3/kv/put", "/debug/vars", "/debug/pprof/", "/raft", "/x%00y"]
        {
            assert_eq!(get(plain, path).await, (404, "404 page not found\n".to_owned()), "{path}");
        }
        for method in ["POST", "OPTIONS", "BREW"] {
            let head = HEALTH.replace("GET", method);
            assert_eq!(ask(TcpStream::connect(plain).await.unwrap(), &head, "").await.0, 405, "{method}");
        }
        assert_eq!(ask(TcpStream::connect(plain).await.unwrap(), PUT, "{}").await.0, 404);

        let (status, told) = ask(connect(&stranger, secure).await.unwrap(), HEALTH, "").await;
        assert!(status == 200 && told.contains("true"), "{status} {told}");
        let local = UnixStream::connect(&path).await.unwrap();
        assert_eq!(ask(local, HEALTH, "").await.0, 200);
        // HTTP/2 takes TLS there, and gRPC calls are not served.
        let newer = channel(&stranger, secure).await;
        assert_eq!(ask_no_call(newer.clone(), "/health").await.0, 200);
        let refused = KvClient::new(newer).put(put("k")).await.unwrap_err();
        assert!(refused.message().contains("404 Not Found"), "{refused}");

        // Invalid bytes, and TLS on a port without it and vice versa, only end their connection.
        for (address, noise) in [
            (plain, &b"\x16\x03\x01\x00\x05hello\r\n\r\n"[..]),
            (plain, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"),
            (plain, b"GET /metrics HTTP/9.9\r\n\r\n"),
            (secure, b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n"),
            (secure, b"\x16\x03\x01\x00\x05hello"),
        ] {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let mut told = Vec::new();
            let _ = stream.write_all(noise).await;
            let _ = stream.shutdown().await;
            let _ = stream.read_to_end(&mut told).await;
            assert!(!told.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&told));
        }
        assert_eq!(get(plain, "/health").await.0, 200);

        // The client port still serves all of it to the allowed hosts.
        let known = HEALTH.replace("elsewhere", "known").replace("/health", "/metrics");
        let (status, told) = ask(TcpStream::connect(client).await.unwrap(), &known, "").await;
        assert!(status == 200 && told.contains("etcd_server_has_leader"), "{status}");
    });
    assert!(!path.exists(), "a socket ends with its member");
}

#[test]
fn metrics_and_health_are_served_without_a_leader() {
    let (open, plain) = metrics_port(Acceptor::plain());
    let ports = Ports {
        metrics: vec![open],
        // This address is reserved for documentation.
        absent: Some("http://192.0.2.1:2380"),
        ..Ports::with(Acceptor::plain())
    };
    ports.open(async |_client| {
        let (status, told) = get(plain, "/health").await;
        assert_eq!((status, told.as_str()), (503, "{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n"));
        let (status, told) = get(plain, "/metrics").await;
        assert!(status == 200 && told.contains("\netcd_server_has_leader 0\n"), "{status}");
    });
}

/// Clients that send nothing, or half a handshake, do not block others.
#[test]
fn half_open_connections_block_no_client() {
    const SILENT: usize = 1_500;
    let certificates = Certificates::new();
    let ports = Ports::with(Acceptor::tls(certificates.server(false)));
    ports.open(async |client| {
        let mut silent = Vec::new();
        for number in 0..SILENT {
            let mut stream = TcpStream::connect(client).await.unwrap();
            if number % 2 == 0 {
                stream.write_all(&[22, 3, 1, 0, 200, 1]).await.unwrap();
            }
            silent.push(stream);
        }
        let mut kv = KvClient::new(channel(&certificates.client(None), client).await);
        kv.put(put("k")).await.unwrap();
        // The oldest connections were closed.
        let end = silent[0].read(&mut [0; 64]).await;
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
        kv.put(put("k")).await.unwrap();
    });
}

#[test]
fn an_open_connection_ends_with_its_certificate() {
    let certificates = Certificates::new();
    let list = certificates.path("revoked.crl");
    replace(&list, &certificates.authority.revoke(&[6]).0);
    let server = certificates.server_with_list(true, Some(list.clone()));
    Ports::with(Acceptor::tls(server)).open(async |client| {
        let holder = |serial, name: &str| {
            let pair = certificates.authority.issue(Subject { serial, ..Subject::default() });
            let (cert, key) = pair.write(certificates.dir.path(), name);
            let trusted_ca_file = Some(certificates.path("ca.crt"));
            let files = Settings {
                cert_file: Some(cert),
                key_file: Some(key),
                trusted_ca_file,
                ..Settings::default()
            };
            Client::new(files).unwrap()
        };
        let mut lost = connect(&holder(7, "seven"), client).await.unwrap();
        let mut other = KvClient::new(channel(&holder(8, "eight"), client).await);
        other.put(put("k")).await.unwrap();
        lost.write_all(format!("{HEALTH}\r\n\r\n").as_bytes()).await.unwrap();
        assert!(lost.read(&mut [0; 4096]).await.unwrap() > 0, "it is served, and may stay idle");
        replace(&list, &certificates.authority.revoke(&[6, 7]).0);
        let mut rest = Vec::new();
        // Closed without a farewell, which is an error in TLS.
        let _ = lost.read_to_end(&mut rest).await;
        other.put(put("k")).await.unwrap();
    });
}
