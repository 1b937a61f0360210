//! What the client port would refuse a caller, no route that Cairn has added gives that caller.
//!
//! Every route of [`api::access`] is called on real members, under all settings and by all callers. What each
//! should get is written down here by path, so a route that is missing here fails.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::process::Command;

use api::access::{Port as Kind, Route};
use peer::Secret;
use peer::client::{self, Credentials};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::{Port, Process, TIMEOUT, member_flags, wait_until};

use crate::starts::CAIRN;

const SECRET: &str = "the-secret-of-our-members";
const OPTIONAL_SECRET: &str = "the-secret-of-our-members,unsigned";

/// The holders of certificates: their names, whether they are valid for servers, and whether they name a
/// host.
const HOLDERS: [(&str, bool, bool); 4] =
    [("machine", true, true), ("ann", false, false), ("hostless", true, false), ("serverless", false, true)];

#[derive(Clone, Copy, Debug, PartialEq)]
enum PeerPort {
    Plain,
    OwnCa,
    OneCa,
    /// The peers trust an intermediate CA, and the clients its root.
    Intermediate,
    /// One CA, and a list with all holders.
    Listed,
}

#[derive(Clone, Copy, Debug)]
struct Setup {
    client_certificates: bool,
    peer_port: PeerPort,
    secret: &'static str,
    users: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Caller {
    certificate: Option<&'static str>,
    secret: &'static str,
    is_root: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Served,
    /// A join only into a place that was made, or metrics without the names of tenants.
    Limited,
    Refused,
}

fn expected(kind: Kind, path: &str, setup: Setup, caller: Caller) -> Outcome {
    let served_if = |condition: bool| if condition { Outcome::Served } else { Outcome::Refused };
    let whole_if = |condition: bool| if condition { Outcome::Served } else { Outcome::Limited };
    if kind != Kind::Peer {
        let lacks_certificate = setup.client_certificates && caller.certificate.is_none();
        return match path {
            _ if kind == Kind::Client && lacks_certificate => Outcome::Refused,
            "/v3/" | "/v3beta/" | "/console/api/" => served_if(!setup.users || caller.is_root),
            "/metrics" => whole_if(!setup.users && !lacks_certificate),
            "/console/" | "/version" | "/debug/vars" | "/debug/pprof" | "/debug/pprof/" | "/health"
            | "/livez" | "/livez/" | "/readyz" | "/readyz/" => Outcome::Served,
            _ => panic!("who may call {path}?"),
        };
    }
    let is_shared =
        setup.client_certificates && matches!(setup.peer_port, PeerPort::OneCa | PeerPort::Intermediate);
    let is_peer =
        caller.secret == SECRET || caller.certificate.is_some_and(|name| name == "machine" || !is_shared);
    let is_trusted = is_peer || !setup.users && !setup.client_certificates;
    let is_admitted = match setup.secret {
        "" => is_trusted,
        _ => caller.secret == SECRET,
    };
    let lacks_signature = setup.secret == SECRET && caller.secret.is_empty();
    match path {
        _ if setup.peer_port != PeerPort::Plain && caller.certificate.is_none() => Outcome::Refused,
        "/raft/probing" | "/raft/sending/" | "/members" | "/members/condition" | "/version"
        | "/downgrade/enabled" => Outcome::Served,
        _ if lacks_signature => Outcome::Refused,
        "/raft"
        | "/raft/stream/"
        | "/raft/snapshot"
        | "/raft/snapshot-pairs"
        | "/leases"
        | "/leases/internal"
        | "/leases/batch"
        | "/members/hashkv"
        | "/members/sums"
        | "/applied-members"
        | "/members/keep-history"
        | "/members/latencies"
        | "/members/appointment" => Outcome::Served,
        "/members/promote/" => served_if(is_peer || !setup.users || caller.is_root),
        "/members/times" | "/members/log" | "/members/suspected" => served_if(is_trusted),
        "/members/report" | "/members/authors" => {
            served_if(is_trusted || caller.is_root && !setup.client_certificates)
        }
        "/members/repair" => served_if(is_admitted),
        "/members/join" => whole_if(is_admitted),
        "/replicas/feed" | "/replicas/standbys" => served_if(is_peer),
        _ => panic!("who may call {path}?"),
    }
}

/// Writes `clients.crt` and `peers.crt`, and all holders' certificates under both, as `clients-ann.crt`.
fn issue(dir: &Path, peer_port: PeerPort) {
    let named = |name: &str, hosts: &[String]| {
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params
    };
    let ca = |name| {
        let mut params = named(name, &[]);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    };
    let key = || KeyPair::generate().unwrap();
    let clients = CertifiedIssuer::self_signed(ca("root"), key()).unwrap();
    let other = match peer_port {
        PeerPort::OwnCa => CertifiedIssuer::self_signed(ca("root"), key()).ok(),
        PeerPort::Intermediate => CertifiedIssuer::signed_by(ca("intermediate"), key(), &clients).ok(),
        _ => None,
    };
    for (side, issuer) in [("clients", &clients), ("peers", other.as_ref().unwrap_or(&clients))] {
        fs::write(dir.join(format!("{side}.crt")), issuer.pem()).unwrap();
        for (name, is_server, has_host) in HOLDERS {
            let mut params = named(name, &["127.0.0.1".to_owned()][..has_host.into()]);
            let key = key();
            params.extended_key_usages = [ClientAuth, ServerAuth][..=is_server.into()].to_vec();
            let file = dir.join(format!("{side}-{name}"));
            fs::write(file.with_extension("crt"), params.signed_by(&key, issuer).unwrap().pem()).unwrap();
            fs::write(file.with_extension("key"), key.serialize_pem()).unwrap();
        }
    }
}

/// A cluster of one member, which has the tenant `shop`.
struct Cluster {
    setup: Setup,
    dir: TempDir,
    /// For clients, metrics and peers.
    ports: [Port; 3],
    process: Option<Process>,
    token: String,
}

impl Cluster {
    fn start(setup: Setup, flags: &[&str]) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let ports = [(); 3].map(|()| Port::reserve().unwrap());
        issue(dir.path(), setup.peer_port);
        let mut cluster = Cluster { setup, dir, ports, process: None, token: String::new() };
        cluster.restart(setup.secret, flags);
        if setup.secret == SECRET {
            logs(cluster.process.as_ref().unwrap(), "all members share a secret");
        }
        cluster.cairn("tenant set shop --prefix /shop/ --quota 1MiB");
        cluster
    }

    fn restart(&mut self, secret: &str, extra: &[&str]) {
        self.process = None;
        let peer = self.url(Kind::Peer);
        let dir = self.dir.path();
        let mut flags =
            member_flags("m1", &dir.join("m1"), &self.url(Kind::Client), &peer, &format!("m1={peer}"));
        flags.push(format!("--listen-metrics-urls={}", self.url(Kind::Metrics)));
        let usual = "--auto-replace --enable-pprof --bcrypt-cost=4 --unsafe-no-fsync --heartbeat-interval=10 \
                     --election-timeout=100";
        flags.extend(usual.split(' ').chain(extra.iter().copied()).map(str::to_owned));
        if self.setup.client_certificates {
            flags.extend(self.tls_flags("", "clients", "machine"));
        }
        if self.setup.peer_port != PeerPort::Plain {
            flags.extend(self.tls_flags("peer-", "peers", "machine"));
        }
        if self.setup.peer_port == PeerPort::Listed {
            flags.push(format!("--peer-cert-allowed-cn={}", HOLDERS.map(|(name, ..)| name).join(",")));
        }
        let process = spawn(&flags, secret);
        process.ready().unwrap();
        self.process = Some(process);
    }

    fn tls_flags(&self, prefix: &str, side: &str, holder: &str) -> [String; 3] {
        let at = self.dir.path().join(side).display().to_string();
        [
            format!("--{prefix}cert-file={at}-{holder}.crt"),
            format!("--{prefix}key-file={at}-{holder}.key"),
            format!("--{prefix}trusted-ca-file={at}.crt"),
        ]
    }

    fn url(&self, kind: Kind) -> String {
        let is_secure = [self.setup.client_certificates, false, self.setup.peer_port != PeerPort::Plain];
        let port = &self.ports[kind as usize];
        if is_secure[kind as usize] { port.secure_url() } else { port.url() }
    }

    fn cairn(&self, line: &str) -> String {
        let mut command = Command::new(CAIRN);
        command.args(line.split(' ')).env_clear().env("ETCDCTL_ENDPOINTS", self.url(Kind::Client));
        if self.setup.client_certificates {
            command.args(["--cacert=clients.crt", "--cert=clients-ann.crt", "--key=clients-ann.key"]);
        }
        let output = command.current_dir(&self.dir).output().unwrap();
        assert!(output.status.success() || line == "status", "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// A function that sends one caller's requests to a port. It returns the status, which is 0 without a
    /// response, and the body.
    fn client(&self, kind: Kind, caller: Caller) -> impl Fn(&str, Option<Value>) -> (u16, String) + use<> {
        let side = if kind == Kind::Peer { "peers" } else { "clients" };
        let file = |end| Some(self.dir.path().join(format!("{side}-{}.{end}", caller.certificate?)));
        let trusted_ca_file = Some(self.dir.path().join(format!("{side}.crt")));
        let settings = tls::Settings {
            cert_file: file("crt"),
            key_file: file("key"),
            trusted_ca_file,
            // Each refusal costs a handshake, and the post-quantum one of TLS 1.3 is slow without
            // optimization.
            versions: tls::Versions { min: tls::Version::Tls12, max: tls::Version::Tls12 },
            ..Default::default()
        };
        let tls = tls::Client::new(settings).unwrap();
        let secret = Secret::parse(caller.secret).ok();
        let url = self.url(kind);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let token = self.token.clone();
        move |path, body| {
            let post = |body: Value| client::post(path, "application/json", body.to_string());
            let mut request = body.map_or_else(|| client::get(path), post);
            request.headers_mut().insert("cairn-console", "1".parse().unwrap());
            if caller.is_root {
                let name =
                    if path.starts_with("/console/") { "grpc-metadata-token" } else { "authorization" };
                request.headers_mut().insert(name, token.parse().unwrap());
            }
            let credentials = Credentials { tls: &tls, secret: secret.as_ref(), id: None };
            let response = runtime.block_on(client::send(credentials, &url, request, TIMEOUT));
            response.map_or_else(
                |error| (0, error.to_string()),
                |response| {
                    (response.status().as_u16(), String::from_utf8_lossy(response.body()).into_owned())
                },
            )
        }
    }

    fn enable_authentication(&mut self) {
        let root = json!({"name": "root", "password": "word"});
        let send = self.client(Kind::Client, Caller { certificate: Some("ann"), ..Caller::default() });
        send("/v3/auth/user/add", Some(root.clone()));
        send("/v3/auth/user/grant", Some(json!({"user": "root", "role": "root"})));
        send("/v3/auth/enable", Some(json!({})));
        let login: Value = serde_json::from_str(&send("/v3/auth/authenticate", Some(root)).1).unwrap();
        (self.token, self.setup.users) = (login["token"].as_str().unwrap().to_owned(), true);
    }

    /// All callers that differ at a port.
    fn callers(&self, kind: Kind) -> Vec<Caller> {
        let holders = match kind {
            Kind::Peer if self.setup.peer_port == PeerPort::OneCa => &HOLDERS[..],
            _ if self.url(kind).starts_with("https") => &HOLDERS[..2],
            _ => &[],
        };
        let is_known =
            |secret: &&str| secret.is_empty() || kind == Kind::Peer && self.setup.secret.contains(secret);
        // Without a certificate, the handshake fails whatever else a caller has.
        let mut callers = Vec::from_iter((!holders.is_empty()).then(Caller::default));
        for certificate in
            holders.iter().map(|(name, ..)| Some(*name)).chain(holders.is_empty().then_some(None))
        {
            for secret in ["", SECRET].into_iter().filter(is_known) {
                let tokens = &[false, true][..=self.setup.users.into()];
                callers.extend(tokens.iter().map(|&is_root| Caller { certificate, secret, is_root }));
            }
        }
        callers
    }

    fn check_all_cells(&self) {
        std::thread::scope(|scope| {
            for kind in [Kind::Client, Kind::Metrics, Kind::Peer] {
                for caller in self.callers(kind) {
                    let send = self.client(kind, caller);
                    let setup = self.setup;
                    let paths = Route::ALL
                        .iter()
                        .filter(move |route| route.is_at(kind))
                        .flat_map(|route| route.paths());
                    scope.spawn(move || {
                        for path in paths {
                            let (outcome, response) = call(&send, path);
                            let expected = expected(kind, path, setup, caller);
                            assert_eq!(outcome, expected, "{kind:?} {path} {setup:?} {caller:?}: {response}");
                        }
                    });
                }
            }
        });
    }

    fn reports(&self, problem: &str) -> bool {
        let (_, metrics) = self.client(Kind::Metrics, Caller::default())("/metrics", None);
        metrics.lines().any(|line| line.contains(&format!("name=\"{problem}\"")) && line.ends_with(" 1"))
    }

    /// Starts another machine, with the peer certificate of `holder`.
    fn machine(&self, name: &str, holder: &str, flags: &[String]) -> (Process, [Port; 2]) {
        let ports = [(); 2].map(|()| Port::reserve().unwrap());
        let is_plain = self.setup.peer_port == PeerPort::Plain;
        let peer = if is_plain { ports[1].url() } else { ports[1].secure_url() };
        let mut all = member_flags(name, &self.dir.path().join(name), &ports[0].url(), &peer, "");
        all.retain(|flag| !flag.ends_with('='));
        all.extend(self.tls_flags("peer-", "peers", holder).into_iter().filter(|_| !is_plain));
        all.extend_from_slice(flags);
        all.extend(flags[0].starts_with("--join").then(|| "--cluster-size=1".to_owned()));
        (spawn(&all, ""), ports)
    }
}

fn spawn(flags: &[String], secret: &str) -> Process {
    Process::spawn(Path::new(CAIRN), flags, &[("ETCD_CLUSTER_SECRET".to_owned(), secret.to_owned())]).unwrap()
}

/// Waits for a line with these words.
fn logs(process: &Process, words: &str) -> String {
    let find = || process.log().into_iter().find(|line| line.contains(words));
    wait_until(words, || process.ended().is_some() || find().is_some());
    find().unwrap_or_else(|| panic!("{words:?} is not in {}", process.log_tail()))
}

/// Calls a route with a request that changes nothing. A complaint of its handler about that request counts as
/// served.
fn call(send: &impl Fn(&str, Option<Value>) -> (u16, String), path: &str) -> (Outcome, String) {
    let is_rpc = ["/v3/", "/v3beta/", "/console/api/"].contains(&path);
    let (status, body) = match path {
        _ if is_rpc => send(&format!("{path}inspect/overview"), Some(json!({}))),
        "/livez/" | "/readyz/" => send(&format!("{path}serializable_read"), None),
        "/members/promote/" => send(&format!("{path}1"), Some(json!({}))),
        "/members/join" => send(path, Some(json!({"name": "m1", "peerURLs": ["http://127.0.0.1:1"]}))),
        _ => match send(path, None) {
            (405, _) => send(path, Some(json!({}))),
            response => response,
        },
    };
    assert!(!body.contains("404 page not found"), "{path} has a row, but no handler");
    let outcome = match (path, status) {
        (_, 0 | 401 | 403) | ("/members/promote/", 500) => Outcome::Refused,
        (_, 201..) if is_rpc => Outcome::Refused,
        ("/members/join", _) if body.contains("cairn member add") => Outcome::Limited,
        ("/metrics", _) if !body.contains("shop") && body.contains("tenant=\"#8d9001d3\"") => {
            Outcome::Limited
        }
        _ => Outcome::Served,
    };
    (outcome, format!("{status} {body:.300}"))
}

fn check_setups(client_certificates: bool, peer_ports: &[PeerPort]) {
    for &peer_port in peer_ports {
        // These differ from `OneCa` only in which certificates count, so one secret is enough.
        let is_variant = client_certificates && ![PeerPort::Plain, PeerPort::OneCa].contains(&peer_port);
        for secret in ["", SECRET, OPTIONAL_SECRET].into_iter().take(if is_variant { 1 } else { 3 }) {
            let mut cluster =
                Cluster::start(Setup { client_certificates, peer_port, secret, users: false }, &[]);
            for users in [false, true] {
                if users {
                    cluster.enable_authentication();
                }
                cluster.check_all_cells();
                let is_missing =
                    (users || client_certificates) && secret.is_empty() && peer_port == PeerPort::Plain;
                assert_eq!(cluster.reports("PeerCredentialMissing"), is_missing, "{:?}", cluster.setup);
            }
        }
    }
}

#[test]
fn the_access_table_holds_without_client_certificates() {
    check_setups(false, &[PeerPort::Plain, PeerPort::OwnCa]);
}

#[test]
fn the_access_table_holds_with_client_certificates() {
    check_setups(true, &[PeerPort::Plain, PeerPort::OwnCa, PeerPort::Listed]);
}

#[test]
fn the_access_table_holds_with_one_ca() {
    check_setups(true, &[PeerPort::OneCa, PeerPort::Intermediate]);
}

fn with_certificates(peer_port: PeerPort, flags: &[&str]) -> Cluster {
    Cluster::start(Setup { client_certificates: true, peer_port, secret: "", users: false }, flags)
}

#[test]
fn a_machine_without_a_credential_joins_only_after_member_add() {
    let cluster = with_certificates(PeerPort::Plain, &["--metrics-tenant-names"]);
    assert!(cluster.client(Kind::Metrics, Caller::default())("/metrics", None).1.contains("tenant=\"shop\""));
    let (machine, [_, peer]) = &cluster.machine("m2", "", &[format!("--join={}", cluster.url(Kind::Peer))]);
    logs(machine, "needs the cluster secret or a peer certificate");
    assert_eq!(cluster.cairn("ctl member list").lines().count(), 1);
    cluster.cairn(&format!("ctl member add m2 --learner --peer-urls={}", peer.url()));
    logs(machine, "joining an existing cluster");
}

#[test]
fn a_machine_with_a_peer_certificate_joins_whatever_its_token() {
    let mut cluster = with_certificates(PeerPort::OneCa, &["--initial-cluster-token=production"]);
    cluster.enable_authentication();
    let flags = [format!("--join={}", cluster.url(Kind::Peer))];
    logs(&cluster.machine("m2", "machine", &flags).0, "joining an existing");
}

#[test]
fn a_replica_needs_a_machines_certificate_and_is_logged() {
    let cluster = with_certificates(PeerPort::OneCa, &[]);
    let flags = [format!("--replica-of={}", cluster.url(Kind::Peer))];
    logs(&cluster.machine("of-ann", "ann", &flags).0, "certificate could be a client's");
    let (replica, _ports) = cluster.machine("r1", "machine", &flags);
    replica.ready().unwrap();
    let line = logs(cluster.process.as_ref().unwrap(), "a new replica");
    assert!(["\"r1\"", "127.0.0.1:", "peer certificate"].iter().all(|part| line.contains(part)), "{line}");
}

#[test]
fn status_names_the_secret_if_the_members_certificate_could_be_a_clients() {
    let mut cluster = with_certificates(PeerPort::OneCa, &[]);
    let [cert, key, _] = cluster.tls_flags("peer-client-", "peers", "serverless");
    for secret in ["", SECRET] {
        cluster.restart(secret, &[&cert, &key]);
        let status = cluster.cairn("status").split_whitespace().collect::<Vec<_>>().join(" ");
        let is_named = status.contains("could be a client's") && status.contains("ETCD_CLUSTER_SECRET");
        assert_eq!(is_named, secret.is_empty(), "{status}");
    }
}
