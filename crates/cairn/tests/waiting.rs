//! Every open port of a process that waits responds, and no client takes that process for a member.
#![allow(clippy::unwrap_used)]

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use testkit::{Member, TIMEOUT, wait_until};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::starts::{CAIRN, Machine};

fn request(line: &str) -> String {
    format!("{line} HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\nConnection: close\r\n\r\n{{}}")
}

/// The response, or nothing if the port is closed. `protocols` are offered in a TLS handshake.
fn ask(address: SocketAddr, protocols: Option<&'static [&'static str]>, line: &str) -> String {
    let exchange = async {
        let socket = tokio::net::TcpStream::connect(address).await.ok()?.into();
        let anybody =
            tls::Client::new(tls::Settings { self_signed: true, ..tls::Settings::default() }).unwrap();
        let mut stream = match protocols {
            Some(protocols) => anybody.speaking(protocols).connect(socket, "localhost").await.ok()?,
            None => tls::Stream::Plain(socket),
        };
        stream.write_all(request(line).as_bytes()).await.ok()?;
        stream.flush().await.ok()?;
        let mut response = String::new();
        let _ = stream.read_to_string(&mut response).await;
        Some(response)
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, exchange).await }).expect(line).unwrap_or_default()
}

fn assert_waits(address: SocketAddr, protocols: Option<&'static [&'static str]>, reason: &str) {
    wait_until(reason, || ask(address, protocols, "GET /readyz").contains(reason));
    for (line, status, body) in [
        ("GET /livez", 200, "\r\n\r\nok\n"),
        ("GET /livez/serializable_read?verbose", 200, "ok\n"),
        ("HEAD /readyz", 503, "close\r\n\r\n"),
        ("GET /readyz?exclude=started", 503, "[-]started failed: "),
        ("GET /health", 503, r#"{"health":"false","reason":""#),
        ("GET /metrics", 503, r#"{"code":14,"#),
    ] {
        let response = ask(address, protocols, line);
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")) && response.contains(body),
            "{line}: {response}"
        );
        if let Some(at) = response.find("\r\n\r\n{") {
            serde_json::from_str::<serde_json::Value>(&response[at..]).unwrap();
        }
    }
}

#[test]
fn every_port_responds_whatever_the_process_waits_for() {
    let absent = Machine::new("absent").member;
    let peer = absent.advertised();
    let client = absent.client.address();
    for (flags, reason) in [
        (format!("--join={peer} --cluster-size=1"), "waiting to create or join"),
        (format!("--join={peer} --cluster-size=1 --initial-cluster-state=existing"), "waiting "),
        (format!("--replica-of={peer}"), "waiting for a source"),
        (format!("--discovery-token=t --discovery-endpoints={client}"), "started failed"),
    ] {
        let mut machine = Machine::new("a");
        machine.member.initial_cluster.clear();
        let Member { client: metrics, peer: secure, .. } = Machine::new("ports").member;
        let ports = format!("--auto-tls --listen-metrics-urls={},{}", metrics.url(), secure.secure_url());
        let running = machine.spawn(CAIRN, &format!("$0 $@ {ports} {flags}"));
        wait_until("it listens", || {
            assert!(running.ended().is_none(), "{}", running.log_tail());
            TcpStream::connect(machine.member.peer.address()).is_ok()
        });
        assert_waits(machine.member.client.address(), None, reason);
        assert_waits(metrics.address(), None, reason);
        for protocols in [&["h2", "http/1.1"][..], &[]] {
            assert_waits(secure.address(), Some(protocols), reason);
        }
        let response = ask(machine.member.peer.address(), None, "GET /members");
        assert!(response.starts_with("HTTP/1.1 503 "), "{flags}: {response}");
    }
}

#[test]
fn clients_that_connect_during_the_wait_are_served_after_it() {
    let [mut a, mut b] = ["a", "b"].map(Machine::new);
    let join = format!("$0 $@ --join={},{} --cluster-size=2", a.member.advertised(), b.member.advertised());
    a.member.initial_cluster.clear();
    b.member.initial_cluster.clear();
    let secure = Machine::new("ports").member.client;
    let urls = format!("--auto-tls --listen-client-urls={},{}", a.member.client.url(), secure.secure_url());
    let _a = a.spawn(CAIRN, &format!("{join} {urls}"));
    let address = a.member.client.address();
    assert_waits(address, None, "waiting to create or join");
    let mut json = TcpStream::connect(address).unwrap();
    json.write_all(request("POST /v3/cluster/member/list").as_bytes()).unwrap();
    std::thread::scope(|scope| {
        let grpc = scope.spawn(|| {
            let line = "ctl member list --consistency=s --insecure-skip-tls-verify --dial-timeout=60s --command-timeout=60s";
            let mut command = std::process::Command::new(CAIRN);
            let output = command.args(line.split(' ')).env("ETCDCTL_ENDPOINTS", secure.secure_url()).output().unwrap();
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
        });
        let at = secure.address();
        let early = ["POST /v3/cluster/member/list", "GET /version"]
            .map(|line| scope.spawn(move || ask(at, Some(&["h2", "http/1.1"]), line)));
        assert_waits(at, Some(&["http/1.1"]), "waiting to create or join");
        assert!(a.cairn("status").contains("does not serve clients yet"));
        let _b = b.start(&join);
        let mut response = String::new();
        json.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
        for response in early.map(|asking| asking.join().unwrap()) {
            assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
        }
        let listed = grpc.join().unwrap();
        assert!(listed.contains(&b.member.advertised()) && !listed.contains("retrying"), "{listed}");
    });
}

#[test]
fn the_metrics_port_responds_during_the_wait_for_a_repair() {
    let mut machines = ["a", "b", "c"].map(Machine::new);
    Member::form_cluster(machines.iter_mut().map(|machine| &mut machine.member));
    let running = machines.each_ref().map(|machine| machine.spawn(CAIRN, "$0 $@ --auto-repair"));
    let [a, ..] = &machines;
    wait_until("it can be repaired", || a.path("a.etcd/member/repair.json").exists());
    drop(running);
    std::fs::remove_dir_all(a.path("a.etcd/member/wal")).unwrap();
    let metrics = Machine::new("ports").member.client;
    let _damaged = a.spawn(CAIRN, &format!("$0 $@ --auto-repair --listen-metrics-urls={}", metrics.url()));
    assert_waits(metrics.address(), None, "for its repair");
}
