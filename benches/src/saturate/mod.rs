//! Measures a server that saturates one core.
//!
//! All members run on core 0, and the driver runs on core 1. The driver is so cheap ([`client`]) that the
//! server is the limit. It checks every response, and each comparison of a compare-and-put must succeed.

pub(crate) mod client;

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api::Method;
use api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse};
use bytes::Bytes;
use prost::Message as _;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::ClientConfig;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::PrivateKeyDer;
use testkit::Random;

use crate::compare::ETCD;
use crate::keys::{key, value};
use crate::process::{Program, Server};
use crate::procfs::Probe;
use crate::wire::keys_in_range;
use client::BatchClient;

/// The number of different keys.
const KEYS: u64 = 100_000;

const WARM_UP: Duration = Duration::from_millis(500);

/// What is measured.
pub(crate) struct Load {
    pub(crate) name: &'static str,
    method: Method,
    /// The bytes of a value.
    length: usize,
    connections: usize,
    /// The calls that each connection has in flight.
    depth: usize,
}

const GET: Load = Load { name: "get", method: Method::Range, length: 256, connections: 50, depth: 20 };

/// All loads. The first three are the default.
pub(crate) static LOADS: [Load; 6] = [
    GET,
    Load { name: "put", method: Method::Put, ..GET },
    Load { name: "txn", method: Method::Txn, ..GET },
    Load { name: "put-10k", method: Method::Put, length: 10_000, depth: 4, ..GET },
    Load { name: "get-serial", connections: 1, depth: 1, ..GET },
    Load { name: "put-serial", method: Method::Put, connections: 1, depth: 1, ..GET },
];

/// The parameters of the measurement.
pub(crate) struct Task {
    /// The first is the reference for ratios.
    pub(crate) systems: Vec<(&'static str, Program)>,
    pub(crate) loads: Vec<&'static Load>,
    /// Whether clients connect with mutual TLS.
    pub(crate) tls: bool,
    pub(crate) window: Duration,
}

/// Measures and prints a Markdown table.
pub(crate) fn run(task: &Task) -> Result<()> {
    println!(
        "| Load | Server | Calls/s | Calls per CPU second | Calls/s ÷ first | Peak memory |\n|---|---|---|---|---|---|"
    );
    use_core(1)?;
    for load in &task.loads {
        let mut reference = None;
        for (name, program) in &task.systems {
            let wrapper = ["taskset", "-c", "0"].map(String::from).into();
            let mut server = Server::start(&Program { wrapper, ..program.clone() })?;
            // On a TLS port that also serves HTTP, etcd passes gRPC through Go's HTTP server, which is much
            // slower.
            let tls = task.tls.then(|| require_tls(&mut server, *name == ETCD)).transpose()?;
            let addresses = if task.tls { server.tls_addresses() } else { server.addresses()? };
            let probe = server.probe();
            let (rate, per_cpu) = measure(load, &addresses, tls.as_ref(), &probe, task.window)
                .with_context(|| format!("{} against {name}", load.name))?;
            let ratio = rate / *reference.get_or_insert(rate);
            let memory = probe.peak_rss().unwrap_or(0) / 1_000_000;
            println!("| `{}` | {name} | {rate:.0} | {per_cpu:.0} | {ratio:.2} | {memory} MB |", load.name);
            if load.method == Method::Put
                && load.connections == 1
                && *name == task.systems[task.systems.len() - 1].0
            {
                let rate = bare_puts(server.home(), task.window)?;
                println!("| `{}` | a bare round trip and sync | {rate:.0} | | | |", load.name);
            }
        }
    }
    Ok(())
}

/// Moves the main thread to one core.
fn use_core(core: usize) -> Result<()> {
    let arguments = ["-pc".to_owned(), core.to_string(), std::process::id().to_string()];
    let status = Command::new("taskset")
        .args(arguments)
        .stdout(Stdio::null())
        .status()
        .context("taskset is needed")?;
    ensure!(status.success(), "cannot run on core {core}");
    Ok(())
}

/// Restarts the server with ports that require a client certificate, and returns the settings of such a
/// client.
///
/// With `http_apart`, HTTP gets a port of its own.
pub(crate) fn require_tls(server: &mut Server, http_apart: bool) -> Result<Arc<ClientConfig>> {
    require_tls_with(server, http_apart, KeyPair::generate)
}

/// As [`require_tls`], with keys from this function.
pub(crate) fn require_tls_with(
    server: &mut Server,
    http_apart: bool,
    new_key: fn() -> Result<KeyPair, rcgen::Error>,
) -> Result<Arc<ClientConfig>> {
    let named = |name: &str| {
        let mut parameters = CertificateParams::new([Ipv4Addr::LOCALHOST.to_string()])?;
        parameters.distinguished_name.push(DnType::CommonName, name);
        anyhow::Ok(parameters)
    };
    let mut authority = named("authority")?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, new_key()?)?;
    let key = new_key()?;
    let certificate = named("benches")?.signed_by(&key, &authority)?;
    let mut flags = vec!["--client-cert-auth".to_owned()];
    for (flag, pem) in [
        ("trusted-ca-file", authority.pem()),
        ("cert-file", certificate.pem()),
        ("key-file", key.serialize_pem()),
    ] {
        let path = server.home().join(flag);
        std::fs::write(&path, pem)?;
        flags.push(format!("--{flag}={}", path.display()));
    }
    server.add_tls_ports(flags, http_apart)?;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(authority.der().clone())?;
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    // rustls would offer P-384 first, which few other clients do, and which costs several times as much.
    #[expect(deprecated, reason = "ring is the only provider")]
    let provider = CryptoProvider { kx_groups: vec![ring::kx_group::X25519], ..ring::default_provider() };
    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate.der().clone()], key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// One connection and its keys.
struct Caller {
    client: BatchClient,
    /// For compare-and-puts: the keys that only this caller writes, each with its revision, in the order of
    /// their turns.
    own: VecDeque<(u64, i64)>,
}

/// Returns the calls per second, and per second of the server's CPU time.
fn measure(
    load: &Load,
    addresses: &[SocketAddr],
    tls: Option<&Arc<ClientConfig>>,
    probe: &Probe,
    window: Duration,
) -> Result<(f64, f64)> {
    let keys: Vec<Bytes> = (0..KEYS).map(|number| key("saturate/", number)).collect();
    let value = value(load.length);
    let put = |key: &Bytes| PutRequest { key: key.clone(), value: value.clone(), ..PutRequest::default() };
    let get = |key: &Bytes| RangeRequest { key: key.clone(), ..RangeRequest::default() };
    let mut random = Random::new(1);
    let mut order: Vec<u64> = (0..KEYS).collect();
    order.sort_by_cached_key(|_| random.next_u64());
    if load.method == Method::Range {
        let mut filler = BatchClient::open(addresses[0], tls, Method::Put.path())?;
        for batch in order.chunks(100) {
            batch.iter().try_for_each(|&number| filler.call(&put(&keys[number as usize])))?;
            filler.flush()?;
            filler.responses(|_| Ok(()))?;
        }
    }
    let mut callers = Vec::new();
    for (own, address) in order.chunks(order.len() / load.connections).zip(addresses.iter().cycle()) {
        let client = BatchClient::open(*address, tls, load.method.path())?;
        callers.push(Caller { client, own: own.iter().map(|&number| (number, 0)).collect() });
    }
    let mut run = |time: Duration| {
        let began = Instant::now();
        let mut calls = 0;
        while began.elapsed() < time {
            for Caller { client, own } in &mut callers {
                calls += client.responses(|response| match load.method {
                    Method::Range => (keys_in_range(response) == 1).then_some(()).context("a key is missing"),
                    Method::Txn => {
                        let response = TxnResponse::decode(response)?;
                        ensure!(response.succeeded, "a comparison has failed");
                        own[0].1 = response.header.map_or(0, |header| header.revision);
                        own.rotate_left(1);
                        Ok(())
                    }
                    _ => Ok(()),
                })?;
                for &(number, revision) in own.iter().take(load.depth) {
                    match load.method {
                        Method::Range => client.call(&get(&keys[random.below(keys.len())])),
                        Method::Txn => {
                            let key = &keys[number as usize];
                            client.call(&compare_and_put(revision, put(key), get(key)))
                        }
                        _ => client.call(&put(&keys[random.below(keys.len())])),
                    }?;
                }
                client.flush()?;
            }
        }
        anyhow::Ok((calls as f64, began.elapsed().as_secs_f64()))
    };
    let cpu = || probe.cpu_seconds().context("the server's CPU time is unknown");
    run(WARM_UP)?;
    let before = cpu()?;
    let (calls, seconds) = run(window)?;
    Ok((calls / seconds, calls / (cpu()? - before)))
}

/// Kubernetes' update: a put if the key is unchanged, or else a get.
pub(crate) fn compare_and_put(revision: i64, put: PutRequest, get: RangeRequest) -> TxnRequest {
    let compare = Compare {
        target: CompareTarget::Mod as i32,
        key: put.key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    };
    let only = |request| vec![RequestOp { request: Some(request) }];
    TxnRequest {
        compare: vec![compare],
        success: only(Request::RequestPut(put)),
        failure: only(Request::RequestRange(get)),
    }
}

/// The rate of a server on core 0 that only reads a request, writes it into space that it has allocated,
/// syncs, and responds.
fn bare_puts(directory: &Path, window: Duration) -> Result<f64> {
    const SPACE: usize = 8 << 20;
    let mut file = tempfile::tempfile_in(directory)?;
    file.write_all(&vec![0; SPACE])?;
    file.sync_all()?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut client = TcpStream::connect(listener.local_addr()?)?;
    let (mut socket, _) = listener.accept()?;
    use_core(0)?;
    let server = std::thread::spawn(move || {
        let mut request = [0; 320];
        let mut offset = 0;
        while socket.read_exact(&mut request).is_ok() {
            file.write_all_at(&request, offset as u64)?;
            file.sync_data()?;
            socket.write_all(&request[..64])?;
            offset = (offset + request.len()) % (SPACE - request.len());
        }
        std::io::Result::Ok(())
    });
    use_core(1)?;
    let began = Instant::now();
    let mut calls = 0;
    while began.elapsed() < window {
        client.write_all(&[1; 320])?;
        client.read_exact(&mut [0; 64])?;
        calls += 1;
    }
    let rate = f64::from(calls) / began.elapsed().as_secs_f64();
    drop(client);
    server.join().ok().context("the bare server has panicked")??;
    Ok(rate)
}
